//! Nothing that one team applies, deletes or overloads changes what another team's clients, logs or limits see.
//!
//! Team `shop` owns a few hosts and a path prefix within the wildcard of team `blog`, which takes random steps. An app
//! without a team has one more host, on a port of its own.

use std::net::SocketAddr;

use flotilla_chaos_tests::{
    client::get_with_host,
    origin::Http,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    simulation::random::Random,
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::{PROGRAM, production::env_number, teams::User};

const MAX_CONNECTIONS: usize = 100;
const MIRROR: &str = "route = [{ mirror = { pool = \"shadow\" } }]";
/// What `shop` owns, and whether its app serves that on port 8080.
const OWNED: [(&str, &str, bool); 4] = [
    ("shop.example.test", "/", true),
    ("www.example.test", "/shop/", true),
    ("unused.example.test", "/", false),
    ("www.example.test", "/unused/", false),
];

#[derive(Clone, Copy, Debug)]
enum Step {
    Apply {
        hosts: &'static str,
        ports: &'static str,
        feature: &'static str,
    },
    Delete,
    HoldConnections,
    SendOversizedHeads,
    RestartNode,
    /// An admin names a host within the wildcard, on another port.
    NameHost,
    /// An admin adds a user with the name of one in the other team.
    ReuseUserName,
    HoldEventStreams,
    HangProbes,
}

fn step(random: &Random) -> Step {
    let apply = Step::Apply {
        hosts: random.pick(&[
            "'*.example.test'",
            "'www.example.test'",
            "'*.example.test', 'www.example.test'",
        ]),
        ports: random.pick(&["'http:8080'", "'http:8081'", "'http:8080', 'http:8081'"]),
        feature: random.pick(&[
            "",
            MIRROR,
            "limits = { max_connections = 1, max_connections_per_ip = 1 }",
            "limits = { max_header_size = '8KiB', rate = { per_second = 1, per = '1h', ban_for = '1h' } }",
            "access = { deny = ['0.0.0.0/0'] }",
        ]),
    };
    let load = Step::HoldConnections;
    random.pick(&[apply, apply, apply, load, load, Step::SendOversizedHeads, Step::Delete, Step::RestartNode])
}

fn app(name: &str, ports: &str, hosts: &str, targets: [SocketAddr; 2], feature: &str) -> String {
    let shadow = format!("pool.shadow = {{ targets = ['{}'], check = 'none' }}", targets[1]);
    let shadow = if feature == MIRROR { &shadow } else { "" };
    let more = format!("hosts = [{hosts}]\nlog.output = 'none'\ncheck = 'none'\n{feature}\n{shadow}");
    spec::app(name, ports, &targets[..1], &more)
}

/// Returns the connection if the request has succeeded.
async fn request(address: SocketAddr, padding: usize) -> Option<TcpStream> {
    let padding = "x".repeat(padding);
    let head = format!("GET /of-blog HTTP/1.1\r\nhost: www.example.test\r\ncookie: a={padding}\r\n\r\n");
    send(address, &head).await
}

async fn send(address: SocketAddr, head: &str) -> Option<TcpStream> {
    let (mut stream, mut start) = (TcpStream::connect(address).await.ok()?, [0; 12]);
    stream.write_all(head.as_bytes()).await.ok()?;
    stream.read_exact(&mut start).await.ok()?;
    start.ends_with(b"200").then_some(stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_step_of_one_team_is_seen_by_another() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let extra_config = format!("[limits]\nworkers = 1\nmax_connections = {MAX_CONNECTIONS}");
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let owned: String =
        OWNED.map(|(host, path, _)| format!(" --host {host}{}", path.trim_end_matches('/'))).concat();
    for (team, hosts) in
        [("shop", owned.as_str()), ("blog", " --host *.example.test --host www.example.test")]
    {
        let add = format!("team add {team} --port 8080-8081 --target-net 127.0.0.1{hosts}");
        fleet.cli(add.split(' ')).await.assert_exit(0);
    }
    let shop = User::add(&fleet, "ann", "--role deployer --team shop", 0).await;
    let blog = User::add(&fleet, "bob", "--role deployer --team blog", 0).await;
    let [shop_target, shop_shadow, blog_target] = ["shop", "shadow", "blog"].map(Http::start);
    let hung_shadow = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (hosts, targets) =
        ("'shop.example.test', 'www.example.test/shop'", [shop_target.address(), shop_shadow.address()]);
    let file = fleet.file("shop.toml", &app("shop", "'http:8080'", hosts, targets, MIRROR));
    shop.run(&format!("app apply -f {file}")).await.assert_exit(0);
    fleet.apply(&app("login", "'http:8082'", "'login.example.test'", targets, "")).await.assert_exit(0);

    let (random, mut held) = (Random::new(env_number("SEED").unwrap_or(1)), Vec::new());
    let ports = [8080, 8081].map(|port| fleet.node(0).port(port));
    let first = Step::Apply { hosts: "'*.example.test'", ports: "'http:8080', 'http:8081'", feature: MIRROR };
    let steps = [first, Step::NameHost, Step::HoldConnections, Step::SendOversizedHeads, Step::RestartNode];
    let last = [Step::ReuseUserName, Step::HoldEventStreams, Step::HangProbes];
    for (number, step) in steps.into_iter().chain((0..16).map(|_| step(&random))).chain(last).enumerate() {
        eprintln!("step {number}: {step:?}");
        held.clear();
        match step {
            Step::Apply { hosts, ports, feature } => {
                let targets = [blog_target.address(), hung_shadow.local_addr().unwrap()];
                let file = fleet.file("blog.toml", &app("blog", ports, hosts, targets, feature));
                blog.run(&format!("app apply -f {file}")).await.assert_exit(0);
            }
            Step::NameHost => {
                let is_served = async || {
                    get_with_host(ports[0], "git.example.test", "/")
                        .await
                        .is_ok_and(|(_, body)| body.trim() == "blog")
                };
                assert!(is_served().await);
                let output = fleet.apply(&app("git", "'http:8082'", "'git.example.test'", targets, "")).await;
                output.assert_exit(0).assert_contains("team grant blog --host 'git.example.test'");
                fleet.cli("team grant blog --host git.example.test".split(' ')).await.assert_exit(0);
                eventually("the team has the host again", SOON, async || {
                    is_served().await.then_some(()).ok_or("not served")
                })
                .await;
            }
            Step::ReuseUserName => {
                fleet.cli("cluster user add ann --role deployer --team blog".split(' ')).await.assert_exit(1);
            }
            Step::HoldEventStreams => {
                for (team, count) in [("blog", 256), ("shop", 1)] {
                    let add = format!("cluster user add {team} --role viewer --team {team}");
                    let (token, address) =
                        (fleet.cli(add.split(' ')).await.stdout, fleet.node(0).admin_address());
                    let headers =
                        format!("accept: text/event-stream\r\nauthorization: Bearer {}", token.trim());
                    let head = format!("GET /v1/events HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n\r\n");
                    held.push(send(address, &head).await.expect(team));
                    for _ in 1..count {
                        held.extend(send(address, &head).await);
                    }
                }
            }
            Step::HangProbes => {
                let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let probe = |name| format!("{{ name = 'p{name}', interval = '10m', timeout = '10m' }},");
                let probes = |count| format!("probe = [{}]", String::from_iter((0..count).map(probe)));
                let silent = [hung.local_addr().unwrap(); 2];
                let apps = ["a", "b", "c", "d"].map(|name| app(name, "'http:0'", "", silent, &probes(16)));
                let file = fleet.file(
                    "probes.toml",
                    &apps.concat().replace("\"10s\"", "\"1h\"").replace("\"20s\"", "\"2h\""),
                );
                blog.run(&format!("app apply --no-wait -f {file}")).await.assert_exit(0);
                for _ in 0..64 {
                    held.push(tokio::time::timeout(SOON, hung.accept()).await.unwrap().unwrap().0);
                }
                let file = fleet.file("probed.toml", &app("probed", "'http:0'", "", targets, &probes(1)));
                shop.run(&format!("app apply -f {file}")).await.assert_exit(0);
            }
            Step::Delete => drop(blog.run("app delete blog --yes").await),
            Step::HoldConnections => {
                for port in ports.repeat(MAX_CONNECTIONS) {
                    held.extend(request(port, 0).await);
                }
            }
            Step::SendOversizedHeads => {
                for port in ports {
                    assert!(request(port, 70_000).await.is_none());
                }
            }
            Step::RestartNode => {
                fleet.node_mut(0).kill();
                fleet.node_mut(0).start().await;
                eventually("the port is open", SOON, async || TcpStream::connect(ports[0]).await).await;
            }
        }
        let (marker, mirrored) = (format!("of-shop-{number}."), shop_shadow.requests());
        for (host, path, is_served) in OWNED.into_iter().chain([("login.example.test", "/", false)]) {
            for port in ports {
                let response = get_with_host(port, host, &format!("{path}{marker}")).await;
                let body = response.as_ref().map(|(_, body)| body.trim());
                assert_eq!(
                    body == Ok("shop"),
                    is_served && port == ports[0],
                    "{host}{path} on {port}: {response:?}"
                );
                assert_ne!(body, Ok("blog"), "{host}{path} on {port}");
            }
        }
        let log = eventually("the requests are mirrored and logged", SOON, async || {
            let (log, copies) = (shop.run("logs shop").await.stdout, shop_shadow.requests() - mirrored);
            if log.matches(&marker).count() == 2 && copies == 2 {
                Ok(log)
            } else {
                Err(format!("{copies} copies: {log}"))
            }
        })
        .await;
        assert!(
            log.lines().filter(|line| line.contains("127.0.0.1")).all(|line| line.contains("of-shop")),
            "{log}"
        );
        let log = blog.run("logs blog").await.stdout;
        assert!(!log.contains("of-shop"), "{log}");
    }
}

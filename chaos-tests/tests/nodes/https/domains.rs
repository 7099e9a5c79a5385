//! Tests customer domains on real nodes: their states, certificates on demand, teams, and the CAs' budgets.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use flotilla_chaos_tests::{
    client::get_with_host,
    origin, peers,
    poll::eventually,
    process::{Output, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::Cert;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
    process::Command,
    task::JoinSet,
};

use super::{
    acme_server::{AcmeServer, HTTP_PORT, TLS_PORT},
    balancers::{balancer_ip, start_haproxy},
    internal_ca::export_root_ca,
    orders::{ISSUANCE_TIMEOUT, wait_for_https, wait_for_https_on_all_nodes},
};
use crate::{PROGRAM, backup::replace_cluster, http_api, teams::User};

pub(super) fn app(name: &str, tls: &str, target: &origin::Http, domains: &str) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nhosts = [\"{name}.example\"]\nlisten = [\"http:{HTTP_PORT}\", \"https:{TLS_PORT}\"]\n\
         tls = {{ {tls} = true }}\ntargets = [\"{}\"]\ncheck = \"none\"\ndomains = {{ {domains} }}\n",
        target.address()
    )
}

fn acme_settings(ca: &AcmeServer, extra: &str) -> String {
    ca.settings(&format!("dns_servers = [\"{}:8053\"]\n{extra}", ca.address()))
}

async fn run(fleet: &TestFleet, command: &str) -> Output {
    fleet.cli(command.split(' ')).await
}

async fn wait_for_output(fleet: &TestFleet, command: &str, expected: &str) {
    eventually(&format!("`{command}` prints `{expected}`"), ISSUANCE_TIMEOUT, async || {
        let Output { stdout, .. } = run(fleet, command).await;
        if stdout.contains(expected) { Ok(()) } else { Err(stdout) }
    })
    .await;
}

async fn describe(fleet: &TestFleet, host: &str) -> Value {
    run(fleet, &format!("domain describe {host} -o json")).await.assert_exit(0).json()
}

/// Makes one attempt, and returns the body or curl's exit code.
async fn fetch(address: SocketAddr, host: &str, root: &Path) -> Result<String, i32> {
    let (ip, port) = (address.ip(), address.port());
    let mut curl = Command::new("curl");
    curl.args(["-sf", "--max-time", "50", "--cacert"]).arg(root);
    curl.args(["--resolve", &format!("{host}:{port}:{ip}"), &format!("https://{host}:{port}/")]);
    let output = curl.output().await.unwrap();
    match output.status.code().unwrap() {
        0 => Ok(String::from_utf8(output.stdout).unwrap().trim().to_owned()),
        code => Err(code),
    }
}

const HANDSHAKE_FAILED: Result<String, i32> = Err(35);

/// An `ask` endpoint that approves the names that start with `customer`. Returns its URL and the questions.
async fn start_ask_endpoint(fleet: &TestFleet) -> (String, Arc<Mutex<Vec<String>>>, JoinSet<()>) {
    let listener = TcpListener::bind((fleet.spare_address(7), 0)).await.unwrap();
    let (url, questions) =
        (format!("http://{}/ask", listener.local_addr().unwrap()), Arc::<Mutex<Vec<_>>>::default());
    let (log, mut server) = (questions.clone(), JoinSet::new());
    server.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (mut lines, mut host) = (BufReader::new(&mut stream).lines(), String::new());
            while let Some(line) = lines.next_line().await.ok().flatten().filter(|line| !line.is_empty()) {
                host.extend(line.strip_prefix("GET /ask?domain=").and_then(|rest| rest.split(' ').next()));
            }
            let status = if host.starts_with("customer") { 200 } else { 404 };
            log.lock().unwrap().extend((!host.starts_with("flotilla-probe")).then_some(host));
            let _closed = stream
                .write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes())
                .await;
        }
    });
    (url, questions, server)
}

#[tokio::test]
async fn a_domain_is_added_moved_and_removed_without_a_rollout() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let [one, two] = ["one", "two"].map(origin::Http::start);
    let closed = app("closed", "internal", &one, "").replace("domains = {  }", "");
    let apps = [app("one", "internal", &one, ""), app("two", "internal", &two, ""), closed];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let root = export_root_ca(&fleet).await;
    let history = run(&fleet, "app history one -o json").await.assert_exit(0).stdout;
    for (command, exit, error) in [
        ("domain add a.test --app closed", 1, "domains"),
        ("domain add two.example --app one", 1, "two.example"),
        ("domain add a.test *.b.test --app one", 2, "wildcard"),
        ("domain describe a.test", 6, "a.test"),
    ] {
        run(&fleet, command).await.assert_exit(exit).assert_contains(error);
    }

    let file = fleet.file("domains.txt", "\u{feff}A.test.\r\nMüller.test # a comment\r\n");
    let add = format!("domain add -f {file} --app one --wait");
    run(&fleet, &add).await.assert_exit(0).assert_contains("added 2 domains");
    run(&fleet, &add).await.assert_exit(0).assert_contains("no domain was changed");
    wait_for_https_on_all_nodes(&fleet, TLS_PORT, "xn--mller-kva.test", &root, SOON).await;
    let (plain, secure) = (fleet.node(1).port(HTTP_PORT), fleet.node(1).port(TLS_PORT));
    assert_eq!(get_with_host(plain, "a.test", "/").await.unwrap().1.trim(), "one");
    assert_eq!(fetch(secure, "b.test", &root).await, HANDSHAKE_FAILED);
    run(&fleet, "app delete one --yes").await.assert_exit(1).assert_contains("domain remove");

    run(&fleet, "domain add a.test --app two").await.assert_exit(1).assert_contains("--move");
    let expiry = describe(&fleet, "a.test").await["notAfter"].clone();
    run(&fleet, "domain add a.test --app two --move").await.assert_exit(0);
    eventually("the other app serves it", SOON, async || match fetch(secure, "a.test", &root).await {
        Ok(name) if name == "two" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(describe(&fleet, "a.test").await["notAfter"], expiry);

    let admin = fleet.node(1).admin_address();
    let added = http_api::send_json(admin, "POST", "/v1/apps/one/domains", &json!({ "hosts": ["c.test"] }));
    assert_eq!(added["count"], 1);
    wait_for_https(secure, "c.test", &root, SOON).await;
    assert_eq!(http_api::get(admin, "/v1/domains/c.test")["state"], "active");
    assert_eq!(http_api::get(admin, "/v1/domains?app=one&limit=1")["next"], "c.test");
    http_api::send_json(admin, "POST", "/v1/domains/remove", &json!({ "hosts": ["c.test"] }));
    eventually("it is no longer served", SOON, async || match fetch(secure, "c.test", &root).await {
        Err(35) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(run(&fleet, "app history one -o json").await.stdout, history);
    run(&fleet, "audit")
        .await
        .assert_contains("add domain c.test to one")
        .assert_contains("remove domain c.test");
    run(&fleet, "status").await.assert_exit(0).assert_contains("2 active");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn behind_a_balancer_dns_gates_only_the_first_order_of_a_domain() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let front = SocketAddr::from((balancer_ip(&fleet), TLS_PORT));
    let proxies = [HTTP_PORT, TLS_PORT].map(|port| {
        let servers = fleet.port(port).into_iter().enumerate();
        let servers =
            servers.map(|(number, node)| format!(" server n{number} {node} check inter 200ms fall 1\n"));
        format!(
            "listen p{port}\n bind {}:{port}\n option redispatch\n{}",
            front.ip(),
            String::from_iter(servers)
        )
    });
    let _haproxy = start_haproxy(&fleet, &haproxy, &proxies.concat());
    let Some(mut ca) = AcmeServer::resolving_to(&fleet, front.ip()).await else { return };
    ca.validate_renewals().await;
    ca.install_ca(&fleet).await;
    let (target, (url, _, _server)) = (origin::Http::start("web"), start_ask_endpoint(&fleet).await);
    let web = app("web", "acme", &target, &format!("ask = \"{url}\", wait = \"45s\""));
    fleet.apply(&(acme_settings(&ca, "") + &web)).await.assert_exit(0);
    let root = ca.root();
    wait_for_https(front, "web.example", &root, SOON).await;
    assert_eq!(fetch(front, "customer.test", &root).await.as_deref(), Ok("web"));

    let elsewhere = fleet.spare_address(6).to_string();
    ca.set_address("late.test", Some(&elsewhere));
    run(&fleet, "domain add late.test early.test --app web").await.assert_exit(0);
    wait_for_output(&fleet, "domain describe late.test", &format!("found A {elsewhere}")).await;
    let record = json!({ "name": "late.test", "type": "A", "value": front.ip() });
    assert_eq!(describe(&fleet, "late.test").await["records"][0], record);
    run(&fleet, "domain add late.test --app web --wait --timeout 1s")
        .await
        .assert_contains("waiting for DNS");
    wait_for_https(front, "early.test", &root, ISSUANCE_TIMEOUT).await;
    assert_eq!(ca.log().matches("Added order").count(), 3);

    ca.set_address("www.visited.test", Some(&elsewhere));
    run(&fleet, "domain add www.visited.test --app web").await.assert_exit(0);
    wait_for_output(&fleet, "domain describe www.visited.test", "expected CNAME web.example; found A").await;
    ca.set_address("www.visited.test", None);
    assert_eq!(
        fetch(front, "www.visited.test", &root).await.as_deref(),
        Ok("web"),
        "the first visitor is served"
    );

    // The next leader goes on with the checks.
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    ca.set_address("late.test", None);
    wait_for_https(front, "late.test", &root, ISSUANCE_TIMEOUT).await;

    assert!(!ca.log().contains("set INVALID"), "{}", ca.log());

    ca.set_address("early.test", Some(&elsewhere));
    eventually("the CA fails to validate a renewal", ISSUANCE_TIMEOUT, async || {
        let log = ca.log();
        if log.matches("Added order").count() == log.matches("Issued certificate serial").count() {
            run(&fleet, "domain retry early.test --renew").await.assert_exit(0);
        }
        log.contains("set INVALID").then_some(()).ok_or("it has not")
    })
    .await;
    let expiry = describe(&fleet, "early.test").await["notAfter"].clone();
    wait_for_output(&fleet, "domain describe early.test", &format!("found A {elsewhere}")).await;
    wait_for_output(&fleet, "status", "whose renewal fails while DNS leads elsewhere, such as early.test")
        .await;
    // A node stands for a CDN, which passes the challenge on.
    let cdn = fleet.node((leader + 1) % 3).port(TLS_PORT).ip().to_string();
    ca.set_address("late.test", Some(&cdn));
    run(&fleet, "domain retry late.test --renew --wait").await.assert_exit(0);
    let late = describe(&fleet, "late.test").await;
    assert_eq!((&late["state"], &late["found"]), (&json!("active"), &json!(format!("A {cdn}"))));
    assert_eq!(describe(&fleet, "early.test").await["notAfter"], expiry);
    assert_eq!(fetch(front, "early.test", &root).await.as_deref(), Ok("web"));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_handshake_asks_once_and_without_a_leader_only_known_domains_serve() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (target, (url, questions, _server)) = (origin::Http::start("web"), start_ask_endpoint(&fleet).await);
    let with_ask = |url: &str| app("web", "internal", &target, &format!("ask = \"{url}\", wait = \"60s\""));
    fleet.apply(&with_ask(&url)).await.assert_exit(0);
    let root = export_root_ca(&fleet).await;
    for node in fleet.port(TLS_PORT) {
        assert_eq!(fetch(node, "customer-1.test", &root).await.as_deref(), Ok("web"));
        assert_eq!(fetch(node, "scanner.test", &root).await, HANDSHAKE_FAILED);
    }
    for (host, status) in [("customer-3.test", 200), ("plain-scanner.test", 404)] {
        assert_eq!(get_with_host(fleet.node(1).port(HTTP_PORT), host, "/").await.unwrap().0, status);
    }
    assert_eq!(
        *questions.lock().unwrap(),
        ["customer-1.test", "scanner.test", "customer-3.test", "plain-scanner.test"]
    );
    assert_eq!(describe(&fleet, "customer-1.test").await["onDemand"], true);

    fleet.apply(&with_ask(&format!("http://{}/", target.address()))).await.assert_exit(0);
    wait_for_output(&fleet, "status", "approves a random name").await;

    // The node that is left has only its last known good state.
    (0..3).for_each(|node| fleet.node_mut(node).kill());
    fleet.node_mut(0).start().await;
    let node = fleet.node(0).port(TLS_PORT);
    wait_for_https(node, "customer-1.test", &root, SOON).await;
    // A handshake that waited would end with curl's timeout instead.
    assert_eq!(fetch(node, "customer-2.test", &root).await, HANDSHAKE_FAILED);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_budget_outlasts_an_election_and_a_fallback_takes_the_queue() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (leader, target) = (fleet.leader().await, origin::Http::start("web"));
    let node = fleet.node((leader + 1) % 3).port(TLS_PORT);
    let Some(first) = AcmeServer::resolving_to(&fleet, node.ip()).await else { return };
    first.install_ca(&fleet).await;
    let web = app("web", "acme", &target, "");
    fleet
        .apply(&(acme_settings(&first, "max_orders = 3\norder_period = \"30h\"") + &web))
        .await
        .assert_exit(0);
    run(&fleet, "domain add a.test b.test c.test d.test --app web").await.assert_exit(0);
    wait_for_output(&fleet, "status", "2 active, 2 ordering").await;
    fleet.node_mut(leader).kill();
    fleet.leader().await;
    wait_for_output(&fleet, "status", "2 queued, for about").await;
    run(&fleet, "domain list --state ordering").await.assert_contains("the CA's rate limit");
    assert_eq!(first.log().matches("Added order").count(), 3);

    let directory = fleet.directory().join("second");
    let second = AcmeServer::start_at(fleet.spare_address(10), directory, node.ip()).await.unwrap();
    run(&fleet, &format!("secret put second -f {}/ca.pem", second.directory().display()))
        .await
        .assert_exit(0);
    let fallback = format!(
        "max_orders = 3\norder_period = \"30h\"\n\
         fallback = {{ directory = \"https://{}:14000/dir\", ca = \"secret:second\" }}",
        second.address()
    );
    fleet
        .apply(&(acme_settings(&first, &fallback) + &web))
        .await
        .assert_exit(0)
        .assert_contains("ACME settings stored");
    wait_for_output(&fleet, "status", "4 active").await;
    let mut served = 0;
    for host in ["a.test", "b.test", "c.test", "d.test"] {
        served += usize::from(fetch(node, host, &second.root()).await.is_ok());
    }
    assert_eq!((served, first.log().matches("Added order").count()), (2, 3));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_team_has_only_its_own_domains_and_a_restore_brings_them_back() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let target = origin::Http::start("web");
    let mut users = Vec::new();
    for (team, grants) in [("red", "--domain * --max-hosts 3"), ("blue", "--domain *.blue.test")] {
        let common = format!("--port {TLS_PORT}-{HTTP_PORT} --target-net {}", target.address().ip());
        run(&fleet, &format!("team add {team} --host {team}.example {common} {grants}")).await.assert_exit(0);
        let user = User::add(&fleet, team, &format!("--role deployer --team {team}"), 0).await;
        let spec = fleet.file(&format!("{team}.toml"), &app(team, "internal", &target, ""));
        user.run(&format!("app apply -f {spec}")).await.assert_exit(0);
        users.push(user);
    }
    let [red, blue] = &users[..] else { unreachable!() };
    red.run("domain add a.test b.test --app red --wait").await.assert_exit(0);
    blue.run("domain add a.blue.test --app blue --wait").await.assert_exit(0);
    for (user, command, error) in [
        (red, "domain add c.test --app red", "--max-hosts"),
        (red, "domain add b.blue.test --app red", "granted to team blue"),
        (red, "domain add a.blue.test --app red --move", "a.blue.test"),
        (blue, "domain add c.test --app blue", "--domain"),
        (blue, "domain add b.blue.test --app red", "red"),
        (blue, "domain describe a.test", "a.test"),
    ] {
        let output = user.run(command).await.assert_contains(error);
        assert!(!output.stderr.is_empty() && output.stdout.is_empty(), "{command}");
    }
    blue.run("domain remove a.test").await;
    assert_eq!(blue.run("domain list -o json").await.json()["items"].as_array().unwrap().len(), 1);
    let before = run(&fleet, "domain list -o json").await.json()["items"].clone();
    assert_eq!(before.as_array().unwrap().len(), 3);

    // The backup has several parts.
    let many = String::from_iter((0..1_500).map(|number| format!("z{number}.blue.test\n")));
    blue.run(&format!("domain add -f {} --app blue --wait", fleet.file("many.txt", &many)))
        .await
        .assert_exit(0);
    let root = export_root_ca(&fleet).await;
    run(&fleet, "cluster backup backup").await.assert_exit(0);
    replace_cluster(&mut fleet).await;
    run(&fleet, "cluster restore backup --yes").await.assert_exit(0);
    wait_for_https_on_all_nodes(&fleet, TLS_PORT, "a.blue.test", &root, SOON).await;
    let after = run(&fleet, "domain list -o json").await.json()["items"].clone();
    let kept = |items: &Value| {
        Vec::from_iter((0..3).map(|n| ["host", "app", "notAfter"].map(|key| items[n][key].clone())))
    };
    assert_eq!(kept(&after), kept(&before));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_later_change_takes_a_domain_from_its_app() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let [own, other] = ["own", "other"].map(origin::Http::start);
    let closed = |name, hosts: &str| {
        let spec = app(name, "internal", if name == "web" { &own } else { &other }, "");
        spec.replace("domains = {  }", "").replace("hosts = [", &format!("hosts = [{hosts}"))
    };
    fleet.apply(&(closed("web", "") + &closed("old", "\"a.corp.test\", "))).await.assert_exit(0);
    fleet.apply(&closed("old", "")).await.assert_exit(0);
    let canary =
        app("web", "internal", &own, "") + "rollout = { strategy = \"canary\", auto_promote = false }";
    run(&fleet, &format!("app apply --no-wait -f {}", fleet.file("canary.toml", &canary)))
        .await
        .assert_exit(0);
    run(&fleet, "domain add a.corp.test --app web")
        .await
        .assert_exit(1)
        .assert_contains("complete that rollout");
    fleet.apply(&app("web", "internal", &own, "")).await.assert_exit(0);
    run(&fleet, "domain add a.corp.test --app web --wait").await.assert_exit(0);
    run(&fleet, "app rollback old").await.assert_exit(1).assert_contains("a domain of another app");
    run(&fleet, "app rollback web --to 1").await.assert_exit(1).assert_contains("would no longer serve them");

    let grants =
        format!("--port {TLS_PORT}-{HTTP_PORT} --target-net {} --host web.example", own.address().ip());
    run(&fleet, &format!("team add red {grants}")).await.assert_exit(0);
    run(&fleet, "team assign red --app web").await.assert_exit(1).assert_contains("--domain a.corp.test");
    run(&fleet, "team grant red --domain *").await.assert_exit(0);
    run(&fleet, "team assign red --app web").await.assert_exit(0);
    run(&fleet, "team revoke red --domain *").await.assert_exit(1).assert_contains("--force");

    let red = User::add(&fleet, "red", "--role deployer --team red", 0).await;
    let pem = |host: &str| fleet.file(&format!("{host}.pem"), &Cert::self_signed(&[host]).pem_with_key());
    run(&fleet, &format!("cert import corp --cert {}", pem("corp.test"))).await.assert_exit(0);
    red.run("domain add corp.test --app web")
        .await
        .assert_exit(1)
        .assert_contains("certificate of another owner");
    red.run("domain add b.test --app web").await.assert_exit(0);
    red.run(&format!("cert import b.test --cert {}", pem("b.test"))).await.assert_exit(0);
    run(&fleet, "cert remove b.test").await.assert_exit(1).assert_contains("used by web");

    let (root, node) = (export_root_ca(&fleet).await, fleet.node(1).port(TLS_PORT));
    let routed = "route = [{ match.host = [\"b.test\"], pool = \"default\" }]";
    let rest = spec::app("rest", &format!("\"http:{HTTP_PORT}\""), &[other.address()], routed);
    fleet.apply(&rest).await.assert_exit(0).assert_contains("no requests for b.test");
    fleet.apply(&rest.replace("b.test", "d.test")).await.assert_exit(0);
    fleet.apply(&closed("wide", "\"*.corp.test\", ")).await.assert_exit(0);
    assert_eq!(fetch(node, "a.corp.test", &root).await.as_deref(), Ok("own"));
    run(&fleet, "check").await.assert_contains("domain a.corp.test");
    run(&fleet, "team add blue --host a.corp.test --host a.corp.test/api").await.assert_exit(0);
    run(&fleet, "domain add c.test --app web --wait").await.assert_exit(0);
    wait_for_https(node, "c.test", &root, SOON).await;
    assert_eq!(fetch(node, "a.corp.test", &root).await.as_deref(), Ok("own"));
    let api = get_with_host(fleet.node(1).port(HTTP_PORT), "a.corp.test", "/api").await.unwrap();
    assert_eq!(api.1.trim(), "own");
    run(&fleet, "team grant blue --host c.test").await.assert_exit(0).assert_contains("domain c.test");

    run(&fleet, "cluster backup backup").await.assert_exit(0);
    run(&fleet, "domain remove c.test b.test").await.assert_exit(0);
    run(&fleet, "team grant blue --host b.test").await.assert_exit(0);
    run(&fleet, "cluster restore backup --yes").await.assert_contains("b.test is granted to team blue");
    run(&fleet, "domain describe b.test").await.assert_exit(6);
    // This conflict is in the backup too.
    run(&fleet, "domain describe c.test").await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_default_app_keeps_the_names_of_its_certificates_and_an_admitted_domain_stays() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let ([own, other], (url, _, _server)) =
        (["own", "other"].map(origin::Http::start), start_ask_endpoint(&fleet).await);
    let grants = format!("--domain * --port {TLS_PORT}-{HTTP_PORT} --target-net 127.0.0.0/8");
    run(&fleet, &format!("team add red --host web.example {grants}")).await.assert_exit(0);
    let red = User::add(&fleet, "red", "--role deployer --team red", 0).await;
    let web = fleet.file("web.toml", &app("web", "internal", &own, &format!("ask = \"{url}\"")));
    red.run(&format!("app apply -f {web}")).await.assert_exit(0);
    red.run("domain add early.test --app web --wait").await.assert_exit(0);

    // The app runs on one follower, and its rollout is not awaited.
    let leader = fleet.leader().await;
    let far = if leader == 1 { 2 } else { 1 };
    fleet.node_mut(far).stop().await;
    fleet.node_mut(far).settings_mut().extra_config = "[labels]\npool = 'far'".to_owned();
    fleet.node_mut(far).start().await;
    wait_for_output(&fleet, "node list -o wide", "pool=far").await;
    fleet.wait_until_settled().await;
    let names = ["early.test", "*.late.test", "customer-1.test"];
    let sites = fleet.file("sites.pem", &Cert::self_signed(&names).pem_with_key());
    let fields = format!(
        "tls.certificate = {{ cert = '{sites}', key = '{sites}' }}\nplacement.require.pool = \"far\""
    );
    let secure = spec::app("secure", &format!("\"https:{TLS_PORT}\""), &[other.address()], &fields);
    run(&fleet, &format!("app apply --no-wait -f {}", fleet.file("secure.toml", &secure)))
        .await
        .assert_exit(0);
    red.run("domain add a.late.test --app web").await.assert_exit(1).assert_contains("--domain a.late.test");
    fleet.apply(&secure).await.assert_exit(0);
    let root = export_root_ca(&fleet).await;
    assert_eq!(fetch(fleet.node(leader).port(TLS_PORT), "customer-1.test", &root).await, HANDSHAKE_FAILED);
    assert_eq!(
        fetch(fleet.node(leader).port(TLS_PORT), "customer-2.test", &root).await.as_deref(),
        Ok("own")
    );

    red.run("domain add early.test --app web").await.assert_exit(0);
    assert_eq!(fetch(fleet.node(far).port(TLS_PORT), "early.test", &root).await.as_deref(), Ok("own"));
    run(&fleet, "check").await.assert_contains("domain early.test");
    run(&fleet, "cluster backup backup").await.assert_exit(0);
    red.run("domain remove early.test").await.assert_exit(0);
    run(&fleet, "cluster restore backup --yes").await.assert_contains("certificate of another owner");
    run(&fleet, "domain describe early.test").await.assert_exit(6);

    fleet.node_mut(far).kill();
    red.run("domain add b.late.test --app web").await.assert_exit(1).assert_contains("no response from");
    run(&fleet, "team grant red --domain b.late.test").await.assert_exit(0);
    red.run("domain add b.late.test --app web").await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn faults_of_the_operator_are_reported_and_not_blamed_on_customers() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let Some(ca) = AcmeServer::start(&fleet, 0).await else { return };
    ca.install_ca(&fleet).await;
    let (target, closed) = (origin::Http::start("web"), fleet.spare_address(6));
    let web = app("web", "acme", &target, "");
    let limited = format!("max_orders = 3\nfallback.directory = \"https://{}:14000/none\"", ca.address());
    fleet
        .apply(&(acme_settings(&ca, &(limited + "\nfallback.ca = \"secret:pebble\"")) + &web))
        .await
        .assert_exit(0);
    run(&fleet, "domain add a.test b.test c.test --app web").await.assert_exit(0);
    wait_for_output(&fleet, "status", "takes no orders").await;
    wait_for_output(&fleet, "status", "2 active, 1 ordering").await;

    let moved = app("web", "acme", &target, &format!("points_to = [\"{closed}\"]"));
    fleet.apply(&moved).await.assert_exit(0);
    run(&fleet, "domain retry a.test b.test c.test").await.assert_exit(0);
    wait_for_output(&fleet, "status", "2 active, 1 waiting for DNS").await;

    fleet.apply(&(ca.settings(&format!("dns_servers = [\"{closed}\"]")) + &web)).await.assert_exit(0);
    run(&fleet, "domain add d.test --app web").await.assert_exit(0);
    wait_for_output(&fleet, "status", "failed to resolve web.example").await;
    assert_eq!(describe(&fleet, "d.test").await["found"], "");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_handshake_takes_no_name_from_another_owner() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let ([own, other], (url, questions, _server)) =
        (["own", "other"].map(origin::Http::start), start_ask_endpoint(&fleet).await);
    // No host of a spec needs the internal CA.
    let [_, site] = ["web.example", "customer-site.test"]
        .map(|host| fleet.file(host, &Cert::self_signed(&[host]).pem_with_key()));
    run(&fleet, "cert import web.example --cert web.example").await.assert_exit(0);
    run(&fleet, "cert import site --cert customer-site.test").await.assert_exit(0);
    run(&fleet, "team add blue --domain *.blue.test").await.assert_exit(0);
    let apps = [
        app("web", "internal", &own, &format!("ask = \"{url}\", wait = \"30s\"")),
        spec::app(
            "plain",
            &format!("\"http:{HTTP_PORT}\""),
            &[other.address()],
            "hosts = [\"*.plain.test\"]",
        ),
        spec::app("rest", &format!("\"https:{TLS_PORT}\""), &[other.address()], "tls.certificate = \"site\""),
    ];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let node = fleet.node(0).port(TLS_PORT);
    assert_eq!(fetch(node, "customer-site.test", Path::new(&site)).await.as_deref(), Ok("other"));
    for host in ["customer.plain.test", "customer.blue.test", "customer.test"] {
        fetch(node, host, Path::new(&site)).await.unwrap_err();
    }
    assert_eq!(fetch(node, "customer.test", &export_root_ca(&fleet).await).await.as_deref(), Ok("own"));
    assert_eq!(*questions.lock().unwrap(), ["customer.plain.test", "customer.test"]);
    run(&fleet, "domain describe customer.plain.test").await.assert_exit(6);

    // The default app is not on the port of this handshake.
    let side = app("side", "internal", &own, &format!("ask = \"{url}\""));
    fleet.apply(&side.replace(&format!("https:{TLS_PORT}"), "https:8443")).await.assert_exit(0);
    assert_eq!(
        fetch(fleet.node(0).port(8443), "customer-site.test", Path::new(&site)).await,
        HANDSHAKE_FAILED
    );
    run(&fleet, "domain describe customer-site.test").await.assert_exit(6);

    let grants =
        format!("--host web.example --domain customer.test --port {TLS_PORT}-{HTTP_PORT} --max-hosts 2");
    let networks = format!("--target-net {} --target-net {}", own.address().ip(), fleet.spare_address(7));
    run(&fleet, &format!("team grant blue {grants} {networks}")).await.assert_exit(0);
    run(&fleet, "team assign blue --app web").await.assert_exit(0);
    fetch(node, "customer-2.blue.test", Path::new(&site)).await.unwrap_err();
    wait_for_output(&fleet, "status", "can add no domain: ").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_domain_keeps_its_certificate_until_that_of_another_ca_is_there() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let Some(ca) = AcmeServer::start(&fleet, 0).await else { return };
    ca.install_ca(&fleet).await;
    let (target, node) = (origin::Http::start("web"), fleet.node(0).port(TLS_PORT));
    fleet.apply(&app("web", "internal", &target, "")).await.assert_exit(0);
    run(&fleet, "domain add a.test b.test --app web --wait").await.assert_exit(0);
    let public = acme_settings(&ca, "max_orders = 2") + &app("web", "acme", &target, "");
    fleet.apply(&public).await.assert_exit(0).assert_contains("lose their certificates");
    wait_for_output(&fleet, "status", "1 active, 1 ordering").await;
    let roots = [export_root_ca(&fleet).await, ca.root()].map(|file| std::fs::read_to_string(file).unwrap());
    let both = fleet.file("both.pem", &roots.join("\n"));
    for host in ["a.test", "b.test"] {
        wait_for_https(node, host, Path::new(&both), SOON).await;
    }

    let list = async || run(&fleet, "domain list --state active").await.stdout;
    let before = list().await;
    target.fail_with(http::StatusCode::INTERNAL_SERVER_ERROR);
    let broken = app("web", "internal", &target, "").replace("\"none\"", "\"/healthz\"");
    run(&fleet, &format!("app apply --no-wait -f {}", fleet.file("broken.toml", &broken)))
        .await
        .assert_exit(0);
    assert_eq!(list().await, before);
    run(&fleet, "rollout abort web").await.assert_exit(0);
    assert_eq!(list().await, before);

    // The budget has no order left for any of these.
    target.recover();
    fleet.apply(&app("web", "acme", &target, "")).await.assert_exit(0);
    run(&fleet, "cluster backup backup").await.assert_exit(0);
    fleet.apply(&app("web", "internal", &target, "")).await.assert_exit(0);
    wait_for_output(&fleet, "status", "2 active").await;
    run(&fleet, "cluster restore backup --yes").await.assert_exit(0);
    wait_for_output(&fleet, "status", "1 active, 1 ordering").await;
    assert_eq!(list().await, before);
    fleet.file("c.pem", &Cert::self_signed(&["c.test"]).pem_with_key());
    run(&fleet, "cert import c.test --cert c.pem").await.assert_exit(0);
    run(&fleet, "domain add c.test --app web --wait").await.assert_exit(0);

    target.fail_with(http::StatusCode::INTERNAL_SERVER_ERROR);
    let new = fleet.file("new.toml", &broken.replace("web", "new"));
    run(&fleet, &format!("app apply --no-wait -f {new}")).await.assert_exit(0);
    run(&fleet, "domain add c.test --app new --move")
        .await
        .assert_exit(1)
        .assert_contains("does not serve yet");
}

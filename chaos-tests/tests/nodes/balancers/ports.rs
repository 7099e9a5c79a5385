//! Tests what a load balancer learns about a port.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::{get, get_with_host},
    load::Load,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use http::StatusCode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::PROGRAM;

async fn wait_for_readyz(fleet: &TestFleet, query: &str, expected: &str) {
    eventually(&format!("/readyz?{query} is {expected}"), SOON, async || {
        match get(fleet.node(0).admin_address(), &format!("/readyz?{query}")).await? {
            (status, reason) if format!("{} {reason}", status.as_str()).starts_with(expected) => Ok(()),
            (status, reason) => Err(format!("{status}: {reason}")),
        }
    })
    .await;
}

#[tokio::test]
async fn a_port_stays_ready_in_an_outage_that_all_nodes_share() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let [shop, blog] = ["shop", "blog"].map(origin::Http::start);
    let app = |name: &str, origin: &origin::Http| {
        let more = format!("hosts = ['{name}.test']\ncheck = {{ path = '/healthz', interval = '100ms' }}");
        spec::app(name, "'http:8080'", &[origin.address()], &more)
    };
    fleet.apply(&(app("shop", &shop) + &app("blog", &blog))).await.assert_exit(0);
    for (query, expected) in
        [("port=8080", "200"), ("port=8081", "503"), ("port=udp:8080", "503"), ("port=https", "400")]
    {
        wait_for_readyz(&fleet, query, expected).await;
    }

    let (intact, shared_outage) = ("200 ready\n", "200 ready, because other nodes cannot take its clients");
    shop.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    wait_for_readyz(&fleet, "port=8080&app=shop", intact).await;
    wait_for_readyz(&fleet, "port=8080", intact).await;
    blog.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    wait_for_readyz(&fleet, "port=8080", shared_outage).await;
    // Maintenance hides no outage, so a node without targets does not return when it begins.
    fleet.cli(["app", "maintenance", "blog", "on"]).await.assert_exit(0);
    wait_for_readyz(&fleet, "port=8080", shared_outage).await;
}

#[tokio::test]
async fn a_draining_node_returns_when_its_successor_fails_together_with_the_quorum() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = origin::Http::start("web");
    fleet.apply(&spec::app("web", "'http:8080'", &[origin.address()], "")).await.assert_exit(0);
    fleet.cli("node drain n1 --quiet-for 1h --deadline 3h --no-wait".split(' ')).await.assert_exit(0);
    wait_for_readyz(&fleet, "port=8080", "503").await;
    fleet.node_mut(1).kill();
    fleet.node_mut(2).kill();
    wait_for_readyz(&fleet, "port=8080", "200").await;
}

#[tokio::test]
async fn a_node_that_has_a_port_serves_all_its_apps() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = ["rest", "new", "placed"].map(|name| (name, origin::Http::start(name)));
    let app = |index: usize, more: &str| {
        spec::app(origins[index].0, "'http:8080'", &[origins[index].1.address()], more)
    };
    fleet.apply(&app(0, "")).await.assert_exit(0);
    fleet.cli(["node", "cordon", "n2"]).await.assert_exit(0);
    let apps =
        app(1, "hosts = ['new.test']") + &app(2, "hosts = ['*.placed.test']\nplacement = { replicas = 1 }");
    fleet.apply(&apps).await.assert_exit(0);
    for (host, expected) in [("other.test", "rest"), ("new.test", "new"), ("a.placed.test", "placed")] {
        for node in fleet.port(8080) {
            assert_eq!(get_with_host(node, host, "/").await.unwrap().1.trim(), expected, "{host} on {node}");
        }
    }
}

#[tokio::test]
async fn a_table_sets_whom_a_port_believes_for_all_apps_and_versions() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"));
    let table = |proxy: &str| {
        format!("[[port]]\nport = 8080\nproxy_protocol = 'accept'\ntrusted_proxies = ['{proxy}']\n")
    };
    let app = |name: &str, listen: &str, more: &str| {
        let more = format!("hosts = ['{name}.test']\naccess.allow = ['192.0.2.0/24']\n{more}");
        spec::app(name, listen, &[target.address()], &more)
    };
    // Returns `None` if the connection is closed without a response.
    let status_for = async |client: &str| {
        let (mut stream, mut response) =
            (TcpStream::connect(fleet.node(0).port(8080)).await.ok()?, String::new());
        let head = "GET / HTTP/1.0\r\nhost: shop.test\r\nx-forwarded-for: 192.0.2.1\r\n\r\n";
        stream.write_all(format!("PROXY TCP4 {client} 10.0.0.2 1 2\r\n{head}").as_bytes()).await.ok()?;
        stream.read_to_string(&mut response).await.ok()?;
        response.split(' ').nth(1)?.parse::<u16>().ok()
    };
    fleet.apply(&app("shop", "'http:8080'", "")).await.assert_exit(0);
    let export = async |more: &[&str]| fleet.cli([&["balancer", "export", "haproxy"], more].concat()).await;
    export(&[]).await.assert_exit(1).assert_contains("`[[port]]` table with `port = 8080`");
    export(&["--hide-clients"]).await.assert_exit(0);

    fleet.apply(&(table("10.0.0.9") + &app("shop", "'http:8080'", "description = '2'"))).await.assert_exit(0);
    export(&[]).await.assert_exit(0).assert_contains("send-proxy-v2");
    assert_eq!(status_for("192.0.2.7").await, None, "the sender is not listed");
    fleet.apply(&table("127.0.0.0/8")).await.assert_exit(0);
    fleet.apply(&app("blog", "'http:8080'", "")).await.assert_exit(0);
    fleet.cli(["app", "rollback", "shop"]).await.assert_exit(0);
    assert_eq!([status_for("192.0.2.7").await, status_for("127.0.0.9").await], [Some(200), Some(403)]);

    for format in ["toml", "yaml", "json"] {
        let all =
            fleet.cli(["app", "get", "--all", "-o", format]).await.assert_contains("127.0.0.0/8").stdout;
        fleet.cli(["app", "plan", "-f", &fleet.file(&format!("all.{format}"), &all)]).await.assert_exit(0);
    }
    let backup = fleet.directory().join("backup").display().to_string();
    fleet.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    fleet.apply(&table("10.0.0.9")).await.assert_exit(0);
    fleet.cli(["cluster", "restore", &backup, "--yes"]).await.assert_exit(0).assert_contains("[[port]] 8080");
    eventually("the table is restored", SOON, async || status_for("192.0.2.7").await.ok_or("closed")).await;

    let other =
        "{ port = 8080, protocol = 'http', proxy_protocol = 'require', trusted_proxies = ['10.0.0.1'] }";
    fleet.apply(&app("wiki", other, "")).await.assert_exit(2).assert_contains("`[[port]]` table has other");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_keep_alive_client_does_not_hold_a_drain() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 3).await, origin::Http::start("web"));
    fleet.apply(&spec::app("web", "'http:8080'", &[origin.address()], "")).await.assert_exit(0);
    let load = Load::http_keep_alive([fleet.node(1).port(8080)], "/").clients(1).per_second(20).start();
    eventually("the client is connected", SOON, async || {
        (load.finished() > 0).then_some(()).ok_or("not yet")
    })
    .await;
    // Half of the deadline is for the load balancers. The client's requests are no sign that one still sends clients.
    let drain = fleet.cli(["node", "drain", "n2", "--deadline", "1h", "--quiet-for", "1s"]);
    tokio::time::timeout(Duration::from_secs(120), drain).await.unwrap().assert_exit(0);
}

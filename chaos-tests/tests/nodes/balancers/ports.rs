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
async fn a_port_is_ready_while_no_other_node_would_do_better() {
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

    let (intact, shared_outage) = ("200 ready\n", "200 ready, because no other node is known to do better");
    shop.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    wait_for_readyz(&fleet, "port=8080&app=shop", shared_outage).await;
    wait_for_readyz(&fleet, "port=8080", intact).await;
    blog.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    wait_for_readyz(&fleet, "port=8080", shared_outage).await;
    // Maintenance hides no outage, so a node without targets is not ranked with the others when it ends.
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
async fn the_clients_of_an_app_never_reach_the_app_without_hosts() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = ["rest", "new", "placed"].map(|name| (name, origin::Http::start(name)));
    let app = |index: usize, more: &str| {
        spec::app(origins[index].0, "'http:8080'", &[origins[index].1.address()], more)
    };
    fleet.apply(&app(0, "")).await.assert_exit(0);
    // A load balancer sends a cordoned node the clients of every app on its ports.
    fleet.cli(["node", "cordon", "n2"]).await.assert_exit(0);
    let apps =
        app(1, "hosts = ['new.test']") + &app(2, "hosts = ['*.placed.test']\nplacement = { replicas = 1 }");
    fleet.apply(&apps).await.assert_exit(0);
    for (host, expected) in
        [("other.test", ["rest"; 3]), ("new.test", ["new"; 3]), ("a.placed.test", ["503", "503", "placed"])]
    {
        eventually(&format!("{host} gets {expected:?}"), SOON, async || {
            let mut found = Vec::new();
            for node in fleet.port(8080) {
                let (status, body) = get_with_host(node, host, "/").await?;
                found.push(if status == 200 { body.trim().to_owned() } else { status.as_str().to_owned() });
            }
            found.sort();
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }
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

//! Tests the graceful shutdown of a node.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::get,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use nix::sys::signal::Signal;

use crate::PROGRAM;

#[tokio::test]
async fn sigterm_and_sigint_stop_a_node_after_in_flight_requests_finish() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = origin::Http::start("slow");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let node = fleet.node_mut(0);
        let before = origin.requests();
        let (address, admin) = (node.port(8080), node.admin_address());
        let request = async { get(address, "/slow?ms=1500").await };
        let stop = async {
            eventually("the request has arrived", SOON, async || {
                (origin.requests() > before).then_some(()).ok_or("no request yet")
            })
            .await;
            node.signal(signal);
            let (status, readiness) = eventually("the node is no longer ready", SOON, async || {
                let (status, body) = get(admin, "/readyz").await?;
                if status == 200 { Err(body) } else { Ok((status, body)) }
            })
            .await;
            assert_eq!(status, 503, "{readiness}");
            node.wait_for_exit().await
        };
        let (response, status) = tokio::join!(request, stop);
        assert_eq!(response.map(|(status, _)| status.as_u16()), Ok(200), "{signal}");
        assert!(status.success(), "{signal}: {status}");
        node.start().await;
        fleet.wait_until_settled().await;
        wait_until_serving(address).await;
    }
}

/// Tests that a node with health probes stops without an error, although the listener for an app's probes is dropped
/// after the worker threads have exited.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_with_probes_stops_without_an_error() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = origin::Http::start("web");
    let app = spec::app("web", "\"http:8080\"", &[origin.address()], "probe = [{ name = \"home\" }]");
    fleet.apply(&app).await.assert_exit(0);
    assert!(fleet.node_mut(0).stop().await.success());
    let log = fleet.node(0).log();
    assert!(!log.contains("ERROR"), "{log}");
}

async fn wait_until_serving(address: std::net::SocketAddr) {
    eventually("the node serves again", SOON, async || match get(address, "/").await? {
        (status, _) if status == 200 => Ok(()),
        (status, body) => Err(format!("{status}: {body}")),
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_session_that_stays_open_is_aborted_at_the_drain_deadline() {
    use tokio::{io::AsyncReadExt as _, io::AsyncWriteExt as _, net::TcpStream, time::Instant};
    let mut fleet = TestFleet::empty(PROGRAM);
    let settings = NodeSettings { drain: "2s".to_owned(), ..Default::default() };
    fleet.add(settings).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("raw", "9000", &[echo.address()], "")).await.assert_exit(0);
    let mut session = TcpStream::connect(fleet.node(0).port(9000)).await.unwrap();
    session.write_all(b"hold\n").await.unwrap();
    session.read_exact(&mut [0; 5]).await.unwrap();

    let started = Instant::now();
    let status = fleet.node_mut(0).stop().await;
    assert!(status.success(), "{status}");
    let took = started.elapsed();
    assert!(took >= Duration::from_secs(2) && took < Duration::from_secs(8), "{took:?}");
    // The session was aborted. Whether the client reads EOF or a reset depends on what is still buffered.
    assert!(matches!(session.read(&mut [0; 1]).await, Ok(0) | Err(_)));
}

/// Tests that a node without client connections exits long before its shutdown deadline, even while apps are being
/// updated. If an update opened a new port after shutdown had closed the existing ones, that port would keep the node
/// running until the deadline.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_without_sessions_exits_long_before_its_deadline_while_apps_change() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=3 {
        let zone = format!("z{number}");
        fleet.add(NodeSettings { zone, drain: "10m".to_owned(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let echo = origin::Echo::start("echo");
    let change = async |round: usize| {
        let apps: String = (0..10)
            .map(|app| {
                spec::app(&format!("a{app}"), &format!("{}", 9000 + 10 * round + app), &[echo.address()], "")
            })
            .collect();
        let file = fleet.file("apps.toml", &apps);
        fleet.cli_at(0, ["app", "apply", "-f", &file, "--no-wait"]).await
    };
    change(0).await.assert_exit(0);
    fleet.node(2).signal(Signal::SIGTERM);
    for round in 1..8 {
        change(round).await.assert_exit(0);
    }
    assert!(fleet.node_mut(2).wait_for_exit().await.success());
}

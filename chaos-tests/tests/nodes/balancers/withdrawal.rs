//! Tests with real nodes that what serves is withdrawn only for a successor, and what their checks say meanwhile. The
//! simulation in the controllers' `balancer` module covers the orders of events.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    client::{get, get_with_host},
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use http::StatusCode;
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, interval},
};

use crate::PROGRAM;

const CHECK: &str = "check = { path = '/healthz', interval = '100ms' }";

fn web(targets: &[&origin::Http], more: &str) -> String {
    spec::app("web", "'http:8080'", &Vec::from_iter(targets.iter().map(|target| target.address())), more)
}

async fn start(nodes: usize, settings: NodeSettings) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for node in 0..nodes {
        fleet.add(NodeSettings { region: format!("r{}", node + 1), ..settings.clone() }).await;
        match node {
            0 => fleet.init(0).await,
            _ => fleet.join(node, 0).await,
        }
    }
    fleet.wait_until_settled().await;
    fleet
}

/// Waits for a response whose status and body begin with `expected`, such as `200 ready`.
async fn wait_for(address: SocketAddr, path: &str, expected: &str) {
    eventually(&format!("{address}{path} returns {expected}"), SOON, async || {
        let (status, body) = get(address, path).await?;
        let response = format!("{} {body}", status.as_str());
        response.starts_with(expected).then_some(()).ok_or(response)
    })
    .await;
}

async fn wait_for_output(fleet: &TestFleet, command: &str, expected: &str) {
    eventually(&format!("`{command}` shows {expected}"), SOON, async || {
        let output = fleet.cli([command]).await.stdout;
        output.contains(expected).then_some(()).ok_or(output)
    })
    .await;
}

async fn exchange(address: SocketAddr, request: &[u8]) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(request).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_missed_a_rollout_keeps_its_version_until_the_new_one_is_ready() {
    let (fleet, [old, new]) = (TestFleet::start(PROGRAM, 3).await, ["old", "new"].map(origin::Http::start));
    fleet.apply(&web(&[&old], CHECK)).await.assert_exit(0);
    let leader = fleet.leader().await;
    let (current, absent) = (fleet.node(leader), fleet.node((leader + 1) % 3));
    absent.pause();
    fleet.apply(&web(&[&new], CHECK)).await.assert_exit(0);
    new.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    absent.resume();

    wait_for_output(&fleet, "status", "outdated version").await;
    wait_for(current.admin_address(), "/readyz?port=8080", "503").await;
    wait_for(absent.admin_address(), "/readyz?port=8080", "200 ready, because other nodes cannot").await;
    assert_eq!(get(absent.port(8080), "/").await.unwrap().1.trim(), "old");

    new.recover();
    wait_for(absent.port(8080), "/", "200 new").await;
    wait_for(current.admin_address(), "/readyz?port=8080", "200 ready\n").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_starts_with_replaced_targets_accepts_no_client_before_it_has_caught_up() {
    let (mut fleet, [old, new]) =
        (TestFleet::start(PROGRAM, 3).await, ["old", "new"].map(origin::Http::start));
    fleet.apply(&web(&[&old], CHECK)).await.assert_exit(0);
    let absent = (fleet.leader().await + 1) % 3;
    fleet.node_mut(absent).stop().await;
    fleet.apply(&web(&[&new], CHECK)).await.assert_exit(0);

    let port = fleet.node(absent).port(8080);
    let first_response = eventually("the port opens", SOON, async || get(port, "/").await);
    let ((), (status, body)) = tokio::join!(fleet.node_mut(absent).start(), first_response);
    assert_eq!((status, body.trim()), (StatusCode::OK, "new"));
}

#[tokio::test]
async fn a_node_that_an_app_has_left_serves_the_current_version_until_its_port_closes() {
    let (fleet, [old, new]) =
        (start(2, NodeSettings::default()).await, ["old", "new"].map(origin::Http::start));
    fleet.apply(&web(&[&old], "")).await.assert_exit(0);
    fleet.apply(&web(&[&new], "placement = { regions = ['r1'] }")).await.assert_exit(0);
    wait_for(fleet.node(1).port(8080), "/", "200 new").await;
    wait_for(fleet.node(1).admin_address(), "/readyz?port=8080&draining=ok", "503").await;
}

#[tokio::test]
async fn an_app_that_cannot_start_answers_503_and_leaves_its_port_to_the_others() {
    let (mut fleet, target) = (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"));
    let users = fleet.file("users", "ann:$2y$05$abcdefghijklmnopqrstuuWCvIbyPfdFOLPmGfQ8dkYoJMN6i3X8u\n");
    let more = format!("hosts = ['staff.test']\naccess = {{ basic = {{ file = '{users}' }} }}");
    let staff = spec::app("staff", "'http:8080'", &[target.address()], &more);
    fleet.apply(&(web(&[&target], "") + &staff)).await.assert_exit(0);
    std::fs::remove_file(users).unwrap();
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).start().await;
    wait_for(fleet.node(0).admin_address(), "/readyz?port=8080", "200").await;
    assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().0, 200);
    assert_eq!(get_with_host(fleet.node(0).port(8080), "staff.test", "/").await.unwrap().0, 503);
    wait_for_output(&fleet, "status", "staff").await;
}

#[tokio::test]
async fn the_last_endpoint_is_drained_neither_by_two_commands_at_once_nor_by_its_address() {
    let (fleet, targets) = (TestFleet::start(PROGRAM, 1).await, ["a", "b"].map(origin::Http::start));
    let addresses = targets.each_ref().map(|target| target.address().to_string());
    let run = async |verb, target: &str| fleet.cli(["target", verb, "web", target]).await;
    fleet.apply(&web(&targets.each_ref(), "")).await.assert_exit(0);
    for _ in 0..10 {
        let (first, second) = tokio::join!(run("drain", &addresses[0]), run("drain", &addresses[1]));
        let is_refused = [first, second].map(|output| output.stderr.contains("--yes"));
        assert!(is_refused[0] != is_refused[1], "{is_refused:?}");
        run("undrain", &addresses[usize::from(is_refused[0])]).await.assert_exit(0);
    }

    let name = format!("localhost:{}", targets[0].address().port());
    fleet.apply(&spec::app("web", "'http:8080'", &[name], "resolve.family = 'v4'")).await.assert_exit(0);
    assert!(run("drain", &addresses[0]).await.stderr.contains("--yes"));
    assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().0, 200);
}

#[tokio::test]
async fn a_restore_does_not_drain_the_last_target() {
    let (fleet, targets) = (TestFleet::start(PROGRAM, 1).await, ["a", "b"].map(origin::Http::start));
    let [a, b] = targets.each_ref().map(|target| target.address().to_string());
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup").display().to_string();
    let run = async |verb, target: &str| fleet.cli(["target", verb, "web", target]).await.assert_exit(0);
    fleet.apply(&web(&targets.each_ref(), "")).await.assert_exit(0);
    run("drain", &a).await;
    fleet.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    run("undrain", &a).await;
    run("drain", &b).await;

    let restore = async || fleet.cli(["cluster", "restore", &backup, "--yes"]).await;
    restore().await.assert_exit(1).assert_contains("the last usable target");
    assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().1.trim(), "a");
    run("undrain", &b).await;
    restore().await.assert_exit(0);
    wait_for(fleet.node(0).port(8080), "/", "200 b").await;
}

#[tokio::test]
async fn a_rollback_to_drained_targets_does_not_take_the_traffic() {
    let (fleet, [old, new]) = (TestFleet::start(PROGRAM, 1).await, ["old", "new"].map(origin::Http::start));
    let apply = async |targets: &[&origin::Http]| {
        let spec = web(targets, "").replace("healthy_deadline = \"10s\"", "healthy_deadline = \"3s\"");
        fleet.apply(&spec).await.assert_exit(0)
    };
    apply(&[&old]).await;
    apply(&[&old, &new]).await;
    fleet.cli(["target", "drain", "web", &old.address().to_string()]).await.assert_exit(0);
    fleet.cli(["app", "rollback", "web", "--to", "1"]).await.assert_exit(1).assert_contains("drained");
    assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().1.trim(), "new");
}

#[tokio::test]
async fn the_removal_of_a_target_waits_for_an_upload_that_is_being_buffered() {
    let (fleet, [old, new]) = (TestFleet::start(PROGRAM, 1).await, ["old", "new"].map(origin::Http::start));
    let limits = "limits = { buffer_requests = true, max_body_size = '1MiB' }";
    fleet.apply(&web(&[&old], limits)).await.assert_exit(0);
    let mut upload = TcpStream::connect(fleet.node(0).port(8080)).await.unwrap();
    upload.write_all(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nx").await.unwrap();
    fleet.cli(["target", "add", "web", &new.address().to_string(), "--wait"]).await.assert_exit(0);
    let remove = ["--timeout", "4s", "target", "remove", "web", &old.address().to_string(), "--wait"];
    fleet.cli(remove).await.assert_exit(7);
}

#[tokio::test]
async fn a_stopping_node_fails_every_kind_of_check_and_serves_for_the_declared_delay() {
    const DELAY: Duration = Duration::from_secs(4);
    let settings =
        NodeSettings { balancer_delay: Some(DELAY), drain: "1s".to_owned(), ..NodeSettings::default() };
    let (mut fleet, target) = (start(1, settings).await, origin::Http::start("web"));
    fleet.apply(&web(&[&target], "")).await.assert_exit(0);
    fleet
        .cli(["balancer", "add", "tcp-check", "check", "--port", "7410", "--app", "web"])
        .await
        .assert_exit(0);
    let node = fleet.node(0);
    eventually("the check port opens", SOON, async || TcpStream::connect(node.port(7410)).await).await;

    let signalled_at = Instant::now();
    node.signal(Signal::SIGTERM);
    wait_for(node.admin_address(), "/readyz?port=8080&draining=ok", "503").await;
    let check = exchange(node.admin_address(), b"GET /readyz/8080?draining=degraded HTTP/1.0\r\n\r\n").await;
    assert!(check.contains(" 200 ") && check.contains("x-envoy-degraded"), "{check}");
    let is_closed = async |port| TcpStream::connect(node.port(port)).await.err().ok_or("it is open");
    eventually("the check port closes", SOON, async || is_closed(7410).await).await;
    assert_eq!(get(node.port(8080), "/").await.unwrap().0, 200);
    eventually("the app's port closes", SOON, async || is_closed(8080).await).await;
    assert!(signalled_at.elapsed() >= DELAY);
    assert!(fleet.node_mut(0).wait_for_exit().await.success());
}

#[tokio::test]
async fn checks_of_any_form_are_answered_and_wrong_ones_are_a_warning() {
    let settings = NodeSettings { balancer_delay: Some(Duration::from_secs(1)), ..NodeSettings::default() };
    let (fleet, target) = (start(1, settings).await, origin::Http::start("web"));
    fleet.apply(&web(&[&target], "")).await.assert_exit(0);
    let admin = fleet.node(0).admin_address();
    wait_for(admin, "/readyz/8080", "200").await;
    for prefix in ["", "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"] {
        for (request, expected) in
            [("GET /readyz/8080", "200"), ("HEAD /readyz/8081", "503"), ("OPTIONS /readyz?port=8080", "200")]
        {
            let response = exchange(admin, format!("{prefix}{request} HTTP/1.0\r\n\r\n").as_bytes()).await;
            assert_eq!(response.split(' ').nth(1), Some(expected), "{prefix:?} {request}");
        }
    }

    let poll = async {
        let mut ticks = interval(Duration::from_secs(1));
        loop {
            ticks.tick().await;
            get(admin, "/readyz?prot=8080").await.unwrap();
        }
    };
    let warnings = async {
        wait_for_output(&fleet, "check", "prot=8080").await;
        wait_for_output(&fleet, "check", "W0727").await;
    };
    tokio::select! { () = poll => {}, () = warnings => {} }
}

#[tokio::test]
async fn a_change_that_needs_a_new_export_says_so() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"));
    let app = |name: &str, port: u16, more: &str| {
        let more = format!("hosts = ['{name}.test']\n{more}");
        spec::app(name, &format!("'http:{port}'"), &[target.address()], &more)
    };
    fleet.cli(["balancer", "add", "agent-check", "edge", "--port", "7402"]).await.assert_exit(0);
    for (spec, needs_export) in [
        (app("web", 8080, ""), true),
        (app("solo", 8080, "placement = { replicas = 1 }"), false),
        (app("solo", 8081, "placement = { replicas = 1 }"), true),
    ] {
        let plan = fleet.cli(["app", "plan", "-f", &fleet.file("app.toml", &spec)]).await;
        for output in [plan, fleet.apply(&spec).await.assert_exit(0)] {
            let text = output.stdout + &output.stderr;
            assert_eq!(text.contains("flotilla balancer export"), needs_export, "{text}");
        }
    }
    fleet.cli(["app", "scale", "web", "1"]).await.assert_exit(0);
    fleet
        .apply(&app("web", 8080, "placement = { replicas = 2 }"))
        .await
        .assert_contains("app scale web --auto");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_drain_without_a_successor_is_a_problem_and_fails_at_its_deadline() {
    let (fleet, target) = (start(2, NodeSettings::default()).await, origin::Http::start("web"));
    fleet.cli(["node", "cordon", "n2"]).await.assert_exit(0);
    fleet.apply(&web(&[&target], "placement.replicas = 1")).await.assert_exit(0);
    let drain = fleet.cli(["node", "drain", "n1", "--deadline", "20s"]);
    let (drain, ()) = tokio::join!(drain, wait_for_output(&fleet, "status", "the drain of node n1 is stuck"));
    drain.assert_exit(1).assert_contains("no other node serves `web`");
    wait_for(fleet.node(0).admin_address(), "/readyz?port=8080", "200 ready\n").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn without_a_managed_balancer_apps_move_to_an_idle_node_on_command() {
    let (fleet, target) = (start(2, NodeSettings::default()).await, origin::Http::start("web"));
    fleet.cli(["node", "cordon", "n2"]).await.assert_exit(0);
    let app = |port: u16| {
        spec::app(&format!("app{port}"), &port.to_string(), &[target.address()], "placement.replicas = 1")
    };
    fleet.apply(&[8080, 8081].map(app).concat()).await.assert_exit(0);
    fleet.cli(["node", "uncordon", "n2"]).await.assert_exit(0);
    let moves = async || {
        fleet.cli(["cluster", "rebalance", "-o", "json"]).await.assert_exit(0).json()["moves"].take()
    };
    assert_eq!(moves().await[0]["node"], "n2");
    assert_eq!(moves().await, serde_json::json!([]));
}

#[tokio::test]
async fn a_rollback_does_not_turn_the_proxy_protocol_off_while_headers_arrive() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 1).await, origin::Http::start("web"));
    let proxied =
        "{ port = 8080, protocol = 'http', proxy_protocol = 'accept', trusted_proxies = ['127.0.0.0/8'] }";
    for listen in ["'http:8080'", proxied] {
        let spec = spec::app("web", listen, &[target.address()], "");
        fleet
            .apply(&spec.replace("healthy_deadline = \"10s\"", "healthy_deadline = \"19s\""))
            .await
            .assert_exit(0);
    }
    let request = async || {
        let request = b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\nGET / HTTP/1.0\r\nhost: a\r\n\r\n";
        assert_eq!(exchange(fleet.node(0).port(8080), request).await.split(' ').nth(1), Some("200"));
    };
    request().await;
    fleet.cli(["app", "rollback", "web", "--no-wait"]).await.assert_contains("no longer takes PROXY headers");
    for (expected, sends_headers) in [("still gets PROXY headers", true), ("completed", false)] {
        eventually(expected, SOON, async || {
            if sends_headers {
                request().await;
            }
            let status = fleet.cli(["rollout", "status", "web", "-o", "json"]).await.stdout;
            status.contains(expected).then_some(()).ok_or(status)
        })
        .await;
    }
}

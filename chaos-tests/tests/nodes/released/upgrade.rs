//! Tests hot restarts of a node under load: repeated ones, and ones in which the new process fails.

use std::{env, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use flotilla_chaos_tests::{
    load::Load,
    origin::{Echo, Http},
    process::{NodeSettings, Output, SOON, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UnixDatagram},
    time::timeout,
};

use crate::PROGRAM;

async fn upgrade(fleet: &TestFleet, node: usize, binary: Option<&str>) -> Output {
    let file = fleet.directory().join(fleet.node(node).name()).join("node.toml");
    let arguments = ["node", "upgrade", "-f", file.to_str().unwrap()];
    fleet
        .cli_at(node, arguments.into_iter().chain(binary.into_iter().flat_map(|path| ["--binary", path])))
        .await
}

async fn assert_echo(stream: &mut TcpStream, text: &[u8]) {
    let mut echo = vec![0; text.len()];
    stream.write_all(text).await.unwrap();
    stream.read_exact(&mut echo).await.unwrap();
    assert_eq!(echo, text);
}

fn env_number(name: &str, fallback: u64) -> u64 {
    env::var(name).map_or(fallback, |number| number.parse().unwrap())
}

/// Tests that repeated hot restarts cause no client errors. Set `UPGRADES=100 PER_SECOND=1000` for the full run.
#[tokio::test]
#[ignore = "long scenario"]
#[allow(clippy::print_stderr, reason = "the test prints its counts")]
async fn repeated_hot_restarts_cause_no_client_errors() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (web, echo) = (Http::start("web"), Echo::start("echo"));
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    fleet.apply(&spec::app("raw", "9000", &[echo.address()], "")).await.assert_exit(0);
    let (upgrades, per_second) = (env_number("UPGRADES", 6), env_number("PER_SECOND", 200));
    let started = |load: Load| load.clients(64).timeout(Duration::from_secs(30)).start();
    let new = started(Load::http(fleet.port(8080), "/").per_second(per_second));
    let keep_alive = started(Load::http_keep_alive(fleet.port(8080), "/").per_second(50));
    let mut session = TcpStream::connect(fleet.node(0).port(9000)).await.unwrap();
    assert_echo(&mut session, b"before").await;
    for round in 0..upgrades {
        let node = usize::try_from(round % 3).unwrap();
        upgrade(&fleet, node, None).await.assert_exit(0).assert_contains("runs 0.");
        if round == 0 {
            assert_echo(&mut session, b"after").await;
        }
    }
    for (what, load) in [("new connections", new), ("keep-alive connections", keep_alive)] {
        let report = load.stop().await;
        eprintln!("{upgrades} upgrades, {what}: {report}");
        report.assert_clean();
    }
    // The nodes are still members, and are still supervised by their original processes.
    fleet.wait_until_settled().await;
    fleet
        .apply(&spec::app("web", "\"http:8080\"", &[web.address()], "description = \"new\""))
        .await
        .assert_exit(0);
    let mut fleet = fleet;
    for node in 0..3 {
        assert!(fleet.node_mut(node).stop().await.success(), "{}", fleet.node(node).log());
        TcpStream::connect(fleet.node(node).port(8080)).await.unwrap_err();
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_new_process_that_fails_at_any_step_leaves_the_old_one_serving() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let web = Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(100).start();
    let leader = fleet.leader().await;
    for (name, script, reason) in [
        ("ends", "exit 3".to_owned(), "exited before it responded (exit status: 3)"),
        ("hangs", "exec sleep 100".to_owned(), "timed out before it"),
        ("babbles", "echo hello >&0; exec sleep 100".to_owned(), "sent an invalid upgrade message"),
        (
            "dies-last",
            format!("FLOTILLA_FAILS_TO_TAKE_OVER=1 exec {PROGRAM} \"$@\""),
            "exited before it started serving (signal: 6 (SIGABRT)",
        ),
    ] {
        let path = fleet.file(name, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        upgrade(&fleet, leader, Some(&path))
            .await
            .assert_exit(1)
            .assert_contains("the old process keeps running")
            .assert_contains(reason);
        fleet.wait_until_settled().await;
    }
    upgrade(&fleet, leader, Some("/nowhere")).await.assert_exit(1).assert_contains("failed to find /nowhere");
    load.stop().await.assert_clean();
    fleet
        .apply(&spec::app("web", "\"http:8080\"", &[web.address()], "description = \"new\""))
        .await
        .assert_exit(0);
}

#[tokio::test]
async fn a_reload_refuses_a_memory_budget_that_leaves_nothing_for_requests() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let extra_config = "[limits]\nmemory_budget_bytes = \"2GiB\"".to_owned();
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let file = fleet.directory().join(fleet.node(0).name()).join("node.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("2GiB", "2MiB")).unwrap();
    upgrade(&fleet, 0, None).await.assert_exit(1).assert_contains("leaves nothing for requests");
}

#[tokio::test]
async fn a_reload_does_not_wait_for_a_probe_or_check_that_fails_in_the_old_process_too() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let backend = |status: u16| {
        let route = format!("route = [{{ respond = {{ status = {status}, body = \"text\" }} }}]");
        spec::app("backend", "\"http:9011\"", &[""; 0], &route)
    };
    fleet.apply(&backend(200)).await.assert_exit(0);
    let probe = "probe = [{ name = \"home\", interval = \"10m\" }]";
    fleet.apply(&spec::app("web", "\"http:9012\"", &fleet.port(9011), probe)).await.assert_exit(0);
    let check = "check = { path = \"/\", interval = \"10m\", fall = 1 }";
    fleet.apply(&spec::app("checked", "\"http:9013\"", &fleet.port(9011), check)).await.assert_exit(0);
    fleet.apply(&backend(500)).await.assert_exit(0);
    upgrade(&fleet, 0, None).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_reload_fails_if_a_probe_passes_only_in_the_old_process_however_slowly() {
    let (mut fleet, web) = (TestFleet::empty(PROGRAM), Http::start("web"));
    let script = fleet.file("probe", "#!/bin/sh\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let extra_config = format!("[probes]\ncommands = {:?}", fleet.directory());
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let probe = "probe = [{ name = 'slow', type = 'command', command = ['probe'], interval = '10m', timeout = '40s' }]";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], probe)).await.assert_exit(0);
    fleet.file("probe", "#!/bin/sh\n! grep -qe --take-over /proc/$PPID/cmdline && sleep 11\n");
    upgrade(&fleet, 0, None).await.assert_exit(1).assert_contains("not ready after 60 s");
}

/// Receives the next `sd_notify` message that the node under test sends to systemd.
async fn recv_notification(systemd: &UnixDatagram) -> String {
    let mut text = [0; 64];
    let count = timeout(SOON, systemd.recv(&mut text)).await.unwrap().unwrap();
    String::from_utf8(text[..count].to_vec()).unwrap()
}

#[tokio::test]
async fn systemd_is_notified_by_the_node_before_and_after_a_hot_restart() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let path = fleet.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let environment = [("NOTIFY_SOCKET", path.to_str().unwrap()), ("WATCHDOG_USEC", "600000")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    fleet.add(NodeSettings { environment, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    // `READY` once after the start, then periodic watchdog pings.
    for expected in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        assert_eq!(recv_notification(&systemd).await, expected);
    }
    let new_process_ready = async { while recv_notification(&systemd).await != "READY=1" {} };
    let (upgraded, ()) = tokio::join!(upgrade(&fleet, 0, None), new_process_ready);
    upgraded.assert_exit(0);
    assert_eq!(recv_notification(&systemd).await, "WATCHDOG=1");
}

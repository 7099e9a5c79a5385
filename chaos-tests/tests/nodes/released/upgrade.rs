//! Another process takes a node over, under load: again and again, and with successors that fail.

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

async fn echoes(stream: &mut TcpStream, text: &[u8]) {
    let mut answer = vec![0; text.len()];
    stream.write_all(text).await.unwrap();
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, text);
}

fn number(name: &str, otherwise: u64) -> u64 {
    env::var(name).map_or(otherwise, |number| number.parse().unwrap())
}

/// `UPGRADES=100 PER_SECOND=1000` for the full number.
#[tokio::test]
#[allow(clippy::print_stderr, reason = "what was counted is said")]
async fn a_node_is_taken_over_again_and_again_and_no_client_notices() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (web, echo) = (Http::start("web"), Echo::start("echo"));
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    fleet.apply(&spec::app("raw", "9000", &[echo.address()], "")).await.exits(0);
    let (upgrades, per_second) = (number("UPGRADES", 6), number("PER_SECOND", 200));
    let started = |load: Load| load.clients(64).timeout(Duration::from_secs(30)).start();
    let new = started(Load::http(fleet.port(8080), "/").per_second(per_second));
    let kept = started(Load::http_keep_alive(fleet.port(8080), "/").per_second(50));
    let mut session = TcpStream::connect(fleet.node(0).port(9000)).await.unwrap();
    echoes(&mut session, b"before").await;
    for round in 0..upgrades {
        let node = usize::try_from(round % 3).unwrap();
        upgrade(&fleet, node, None).await.exits(0).says("runs 0.");
        if round == 0 {
            echoes(&mut session, b"after").await;
        }
    }
    for (what, load) in [("new connections", new), ("kept ones", kept)] {
        let report = load.stop().await;
        eprintln!("{upgrades} upgrades, {what}: {report}");
        report.assert_clean();
    }
    // The nodes are members as before, under the processes that were there first.
    fleet.settled().await;
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "description = \"new\"")).await.exits(0);
    let mut fleet = fleet;
    for node in 0..3 {
        assert!(fleet.node_mut(node).stop().await.success(), "{}", fleet.node(node).log());
        TcpStream::connect(fleet.node(node).port(8080)).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_successor_that_fails_at_any_step_leaves_the_node_as_it_was() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let web = Http::start("web");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    let load = Load::http(fleet.port(8080), "/").per_second(100).start();
    let leader = fleet.leader().await;
    for (name, script, why) in [
        ("ends", "exit 3".to_owned(), "ended before it has answered (exit status: 3)"),
        ("hangs", "exec sleep 100".to_owned(), "was there for too long"),
        ("babbles", "echo hello >&0; exec sleep 100".to_owned(), "is another program"),
        (
            "dies-last",
            format!("FLOTILLA_FAILS_TO_TAKE_OVER=1 exec {PROGRAM} \"$@\""),
            "ended before it served (signal: 6 (SIGABRT)",
        ),
    ] {
        let path = fleet.file(name, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        upgrade(&fleet, leader, Some(&path)).await.exits(1).says("the node goes on as it was").says(why);
        fleet.settled().await;
    }
    upgrade(&fleet, leader, Some("/nowhere")).await.exits(1).says("find /nowhere");
    load.stop().await.assert_clean();
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "description = \"new\"")).await.exits(0);
}

/// The next message for systemd.
async fn told(systemd: &UnixDatagram) -> String {
    let mut text = [0; 64];
    let count = timeout(SOON, systemd.recv(&mut text)).await.unwrap().unwrap();
    String::from_utf8(text[..count].to_vec()).unwrap()
}

#[tokio::test]
async fn systemd_hears_from_a_node_and_from_the_process_that_takes_over() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let path = fleet.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let environment = [("NOTIFY_SOCKET", path.to_str().unwrap()), ("WATCHDOG_USEC", "600000")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    fleet.add(NodeSettings { environment, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    // Once when it has started, and then again and again.
    for expected in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        assert_eq!(told(&systemd).await, expected);
    }
    let successor_starts = async { while told(&systemd).await != "READY=1" {} };
    let (upgraded, ()) = tokio::join!(upgrade(&fleet, 0, None), successor_starts);
    upgraded.exits(0);
    assert_eq!(told(&systemd).await, "WATCHDOG=1");
}

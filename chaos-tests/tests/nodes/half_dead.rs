//! Nodes that only half work: they are treated as dead, and the status says what is wrong with them.

use std::{
    collections::BTreeSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use flotilla_chaos_tests::{
    client::get,
    network,
    origin::{Echo, Http},
    peers,
    poll::eventually,
    process::{NodeSettings, Output, SOON, TestFleet, preload},
    spec,
};
use flotilla_test_tls::Params;
use nix::{
    sys::signal::{
        Signal::{SIGKILL, SIGTERM, SIGUSR1, SIGUSR2},
        kill,
    },
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket, UnixDatagram},
    time::timeout,
};

use crate::PROGRAM;

/// Blocks syncs while the file `$HANG.disk` exists, a worker while `$HANG.worker` does, and the log with `$HANG.log`.
/// With `$HANG.eio`, syncs fail.
const HANG: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>
static void hang(const char *what) {
    char path[4096];
    snprintf(path, sizeof path, "%s.%s", getenv("HANG"), what);
    while (!access(path, F_OK)) usleep(50000);
}
static int fails() {
    char path[4096];
    snprintf(path, sizeof path, "%s.eio", getenv("HANG"));
    return !access(path, F_OK) && (errno = EIO);
}
#define SYNC(name) int name(int fd) { hang("disk"); return fails() ? -1 : ((int (*)(int))dlsym(RTLD_NEXT, #name))(fd); }
SYNC(fsync) SYNC(fdatasync)
ssize_t write(int fd, const void *bytes, size_t count) {
    if (fd == 2) hang("log");
    return syscall(SYS_write, fd, bytes, count);
}
int epoll_wait(int fd, void *events, int count, int timeout) {
    char thread[16];
    prctl(PR_GET_NAME, thread);
    if (!strcmp(thread, "proxy-0")) hang("worker");
    return ((int (*)(int, void *, int, int))dlsym(RTLD_NEXT, "epoll_wait"))(fd, events, count, timeout);
}
"#;

async fn start_with_hangs(nodes: usize) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    let library = preload::compile(fleet.directory(), "hang", HANG);
    for node in 0..nodes {
        let environment = [
            ("LD_PRELOAD", library.clone()),
            ("HANG", fleet.directory().join(node.to_string())),
            ("NOTIFY_SOCKET", fleet.directory().join(format!("{node}.notify"))),
            ("WATCHDOG_USEC", "900000".into()),
        ];
        let environment =
            environment.map(|(name, path)| (name.to_owned(), path.display().to_string())).into();
        fleet.add(NodeSettings { environment, drain: "1s".to_owned(), ..NodeSettings::default() }).await;
        if node == 0 { fleet.init(0).await } else { fleet.join(node, 0).await }
    }
    fleet.wait_until_settled().await;
    fleet
}

fn web(origin: &Http) -> String {
    spec::app("web", r#""http:8080""#, &[origin.address()], "")
}

async fn run(fleet: &TestFleet, nodes: &[usize], command: &str) -> Output {
    fleet.cli_with_program(PROGRAM.as_ref(), nodes).run(command.split(' ')).await
}

fn is_up(line: &str, address: &str) -> bool {
    line.contains(address) && !line.contains("down") && !line.contains("backup")
}

fn settings(fleet: &TestFleet) -> PathBuf {
    fleet.directory().join(fleet.node(0).name()).join("node.toml")
}

fn edit_settings(fleet: &TestFleet, old: &str, new: &str) {
    let text = fs::read_to_string(settings(fleet)).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(settings(fleet), text.replacen(old, new, 1)).unwrap();
}

pub(crate) async fn reload(fleet: &TestFleet) -> Output {
    run(fleet, &[0], &format!("node upgrade -f {}", settings(fleet).display())).await.assert_exit(0)
}

/// Reloads, and returns the id of the process that then serves.
pub(crate) async fn reload_to_pid(fleet: &TestFleet) -> Pid {
    let output = reload(fleet).await.stdout;
    let pid = output.split_once("(process ").and_then(|(_, rest)| rest.split_once(')')).expect(&output).0;
    Pid::from_raw(pid.parse().unwrap())
}

pub(crate) async fn wait_until_closed(mut session: TcpStream) {
    drop(timeout(2 * SOON, session.read_to_end(&mut Vec::new())).await.expect("the deadline closes it"));
}

/// Opens a session in the process that serves. An old one still accepts for a moment after a reload.
pub(crate) async fn open_session(fleet: &TestFleet) -> TcpStream {
    eventually("one process listens", SOON, async || {
        let address = fleet.node(0).port(8080).to_string();
        let sockets = Command::new("ss").args(["-Hltnp", "src", &address]).output().unwrap().stdout;
        let sockets = String::from_utf8(sockets).unwrap();
        let owners = sockets.split(',').filter(|field| field.starts_with("pid="));
        (BTreeSet::from_iter(owners).len() == 1).then_some(()).ok_or(sockets)
    })
    .await;
    let mut session = TcpStream::connect(fleet.node(0).port(8080)).await.unwrap();
    session.write_all(b"hello\n").await.unwrap();
    session.read_u8().await.unwrap();
    session
}

pub(crate) async fn wait_for_fault(fleet: &TestFleet, expected: Option<&str>) {
    eventually(expected.unwrap_or("no fault"), 2 * SOON, async || {
        let status = run(fleet, &[0], "status -o json").await.json();
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let fault = problems
            .find(|problem| problem["kind"] == "node_fault")
            .and_then(|fault| fault["message"].as_str());
        let is_expected =
            expected.map_or(fault.is_none(), |text| fault.is_some_and(|fault| fault.contains(text)));
        if is_expected { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_file_that_is_not_in_effect_is_a_problem_until_it_is() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let pem = Params::leaf(&["shop.test"]).self_signed().pem_with_key();
    let file = fleet.file("shop.pem", &pem);
    let tls = format!("tls.certificate = {{ cert = \"{file}\", key = \"{file}\" }}");
    fleet.apply(&spec::app("web", r#""https:8443""#, &[origin.address()], &tls)).await.assert_exit(0);
    fs::write(&file, "damaged").unwrap();
    wait_for_fault(&fleet, Some("failed to reload certificates")).await;
    run(&fleet, &[0], "check").await.assert_contains("W0729");
    fs::write(&file, pem).unwrap();
    wait_for_fault(&fleet, None).await;

    edit_settings(&fleet, "name = ", "weight = 7\nname = ");
    wait_for_fault(&fleet, Some("node.toml has changed")).await;
    reload(&fleet).await;
    wait_for_fault(&fleet, None).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_main_process_ends_with_the_one_that_serves_while_an_older_one_drains() {
    // The session keeps the main process draining, or one of its successors.
    for (reloads_before, signal, code) in [(0, SIGKILL, 1), (1, SIGKILL, 1), (0, SIGTERM, 0), (1, SIGTERM, 0)]
    {
        let (mut fleet, origin) = (start_with_hangs(1).await, Echo::start("web"));
        fleet.apply(&spec::app("web", "8080", &[origin.address()], "")).await.assert_exit(0);
        for _ in 0..reloads_before {
            reload(&fleet).await;
        }
        let _session = open_session(&fleet).await;
        let serving = reload_to_pid(&fleet).await;
        fleet.file("0.log", "");
        kill(serving, signal).unwrap();
        assert_eq!(fleet.node_mut(0).wait_for_exit().await.code(), Some(code), "{reloads_before} {signal}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_stop_is_graceful_during_a_reload_and_with_signals_to_every_process() {
    let (mut fleet, origin) = (TestFleet::empty(PROGRAM), Echo::start("web"));
    fleet.add(NodeSettings { drain: "10m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.apply(&spec::app("web", "8080", &[origin.address()], "")).await.assert_exit(0);
    let old = open_session(&fleet).await;
    let serving = reload_to_pid(&fleet).await;
    let new = open_session(&fleet).await;
    let signal_all = || {
        for signal in [SIGUSR1, SIGUSR2, SIGTERM] {
            fleet.node(0).signal(signal);
            kill(serving, signal).unwrap();
        }
    };
    let stuck = fleet.file("stuck", "#!/bin/sh\n: >\"$0.runs\"\nwhile read -r _; do :; done\nexit 1\n");
    fs::set_permissions(&stuck, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let upgrade = format!("node upgrade -f {} --binary {stuck}", settings(&fleet).display());
    let stop = async {
        eventually("the reload has begun", SOON, async || fs::metadata(format!("{stuck}.runs"))).await;
        signal_all();
    };
    tokio::join!(run(&fleet, &[0], &upgrade), stop).0.assert_contains("the node is stopping");
    signal_all();
    let address = fleet.node(0).port(8080);
    eventually("the port closes", SOON, async || TcpStream::connect(address).await.err().ok_or("open")).await;
    for mut session in [new, old] {
        session.write_all(b"!").await.unwrap();
        while session.read_u8().await.unwrap() != b'!' {}
    }
    assert!(fleet.node_mut(0).wait_for_exit().await.success());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_draining_process_keeps_its_sessions_when_a_newer_one_that_drains_is_killed() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Echo::start("web"));
    fleet.apply(&spec::app("web", "8080", &[origin.address()], "")).await.assert_exit(0);
    reload_to_pid(&fleet).await;
    let mut kept = open_session(&fleet).await;
    let killed = reload_to_pid(&fleet).await;
    let _lost = open_session(&fleet).await;
    reload_to_pid(&fleet).await;
    kill(killed, SIGKILL).unwrap();
    eventually("its parent notices", SOON, async || kill(killed, None).err().ok_or("a zombie")).await;
    reload_to_pid(&fleet).await;
    kept.write_all(b"!").await.unwrap();
    while kept.read_u8().await.unwrap() != b'!' {}
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_disk_error_that_has_passed_leaves_no_problem() {
    flotilla_panics::allow("sled");
    let (fleet, origin) = (start_with_hangs(3).await, Http::start("web"));
    let sick = (fleet.leader().await + 1) % 3;
    let wait_for_state = async |state: &str| {
        eventually(state, 2 * SOON, async || {
            let status = run(&fleet, &[(sick + 1) % 3], "status -o json").await.json();
            (status["state"] == state).then_some(()).ok_or(status.to_string())
        })
        .await;
    };
    let flag = fleet.file(&format!("{sick}.eio"), "");
    fleet.apply(&web(&origin)).await.assert_exit(0);
    wait_for_state("degraded").await;
    fs::remove_file(flag).unwrap();
    wait_for_state("healthy").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_deletion_and_a_drain_close_the_sessions_of_an_old_process_at_their_deadlines() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 2).await, Echo::start("web"));
    let app = spec::app("web", "8080", &[origin.address()], "");
    fleet.apply(&app).await.assert_exit(0);
    let session = open_session(&fleet).await;
    reload_to_pid(&fleet).await;
    run(&fleet, &[0], "app delete web --yes --wait=closed").await.assert_exit(0);
    wait_until_closed(session).await;

    fleet.apply(&app).await.assert_exit(0);
    let session = open_session(&fleet).await;
    reload_to_pid(&fleet).await;
    let drain = format!("node drain {} --quiet-for 1s --deadline 8s", fleet.node(0).name());
    run(&fleet, &[1], &drain).await.assert_contains("force-closed");
    wait_until_closed(session).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn specs_from_a_node_without_a_leader_come_with_a_warning() {
    let (mut fleet, origin) = (TestFleet::start(PROGRAM, 3).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    let leader = fleet.leader().await;
    assert_eq!(run(&fleet, &[leader], "app get --all").await.assert_exit(0).stderr, "");
    (0..3).filter(|node| *node != leader).for_each(|node| fleet.node_mut(node).kill());
    for read in ["app get --all", "app history web", "app describe web", "rollout list", "ban list"] {
        run(&fleet, &[leader], read)
            .await
            .assert_exit(0)
            .assert_contains("the latest changes may be missing");
    }
    fleet.node(leader).wait_for_log("stepping down as the leader").await;
    run(&fleet, &[leader], "status").await.assert_exit(4).assert_contains("no reports arrive from nodes");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_leader_whose_disk_hangs_is_replaced_and_its_watches_follow() {
    let (fleet, origin) = (start_with_hangs(3).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    let leader = fleet.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let cli = fleet.cli_with_program(PROGRAM.as_ref(), &[leader, others[0], others[1]]);
    let _export =
        cli.spawn(&["balancer", "export", "nginx", "--servers-only", "--file", "servers", "--watch"]);
    let (_events, mut events) = cli.spawn(&["events", "--follow"]);
    let wait_for_export = async |port: u16| {
        eventually("the export lists the port", 3 * SOON, async || {
            let text = fs::read_to_string(fleet.directory().join("servers")).unwrap_or_default();
            let is_listed = |node: &usize| {
                text.lines().any(|line| is_up(line, &fleet.node(*node).port(port).to_string()))
            };
            if others.iter().all(is_listed) { Ok(()) } else { Err(text) }
        })
        .await;
    };
    wait_for_export(8080).await;

    fleet.file(&format!("{leader}.disk"), "");
    let later = fleet.file("later.toml", &spec::app("later", "8081", &[origin.address()], ""));
    run(&fleet, &others, &format!("app apply -f {later}")).await.assert_exit(0);
    wait_for_export(8081).await;
    let follow = async { while !events.next_line().await.unwrap().unwrap().contains("later") {} };
    timeout(2 * SOON, follow).await.expect("the events of the new leader");
    eventually("the status names the cause", SOON, async || {
        let status = run(&fleet, &others, "status").await.stdout;
        let is_cause =
            |line: &str| line.contains(fleet.node(leader).name()) && line.contains("the disk hangs");
        if status.lines().any(is_cause) { Ok(()) } else { Err(status) }
    })
    .await;
    fs::remove_file(fleet.directory().join(format!("{leader}.disk"))).unwrap();
    fleet.wait_until_settled().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_stalled_worker_fails_readiness_and_the_watchdog_until_it_runs_again() {
    let (fleet, origin) = (start_with_hangs(2).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    let wait_for_readiness = async |is_ready: bool| {
        eventually("the readiness changes", 2 * SOON, async || {
            let (status, reason) = get(fleet.node(1).admin_address(), "/readyz").await?;
            let export = run(&fleet, &[0], "balancer export nginx --servers-only").await.stdout;
            let address = fleet.node(1).port(8080).to_string();
            let is_listed = export.lines().any(|line| is_up(line, &address));
            ([status == 200, is_listed] == [is_ready; 2]).then_some(()).ok_or(reason + &export)
        })
        .await;
    };
    wait_for_readiness(true).await;
    let flag = fleet.file("1.worker", "");
    wait_for_readiness(false).await;
    wait_for_fault(&fleet, Some("a worker thread has stalled")).await;
    let cluster = run(&fleet, &[0], "cluster status -o json").await.json();
    assert_eq!([&cluster["health"], &cluster["nodes"][1]["state"]], ["degraded", "stalled"]);
    // The node is skipped as a dead one would be, and does not blame the new version.
    let other = Http::start("next");
    let next = web(&other).replace("min_healthy = \"100ms\"", "min_healthy = \"2s\"");
    fleet.apply(&next).await.assert_exit(0);
    let (systemd, mut message) = (UnixDatagram::bind(fleet.directory().join("1.notify")).unwrap(), [0; 10]);
    timeout(Duration::from_millis(900), systemd.recv(&mut message)).await.expect_err("the watchdog is fed");
    fs::remove_file(flag).unwrap();
    timeout(SOON, systemd.recv(&mut message)).await.unwrap().unwrap();
    assert_eq!(&message, b"WATCHDOG=1");
    wait_for_readiness(true).await;
    wait_for_fault(&fleet, None).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_reload_moves_tcp_and_udp_ports_between_one_address_and_the_wildcard() {
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let (target, client) =
        (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let logs = spec::app(
        "logs",
        r#"{ port = 5140, protocol = "udp" }"#,
        &[target.local_addr().unwrap()],
        "check = 'none'",
    );
    fleet.apply(&(web(&origin) + &logs)).await.assert_exit(0);
    let (node, elsewhere) = (fleet.node(0), SocketAddr::from((Ipv4Addr::new(127, 0, 0, 2), 8080)));
    let one = format!("\naddress = \"{}\"", node.port(8080).ip());
    let (all, mut buffer) = ("\naddress = '0.0.0.0'", [0; 64]);
    client.send_to(b"first", node.port(5140)).await.unwrap();
    target.recv(&mut buffer).await.unwrap();
    for (old, new) in [(&*one, all), (all, &one)] {
        edit_settings(&fleet, old, new);
        reload(&fleet).await;
        assert_eq!(get(node.port(8080), "/").await.unwrap().0, 200);
        client.send_to(new.as_bytes(), node.port(5140)).await.unwrap();
        let length = timeout(SOON, target.recv(&mut buffer)).await.expect("the datagram arrives").unwrap();
        assert_eq!(&buffer[..length], new.as_bytes());
        eventually("the old socket is closed", SOON, async || {
            let response = get(elsewhere, "/").await;
            (response.is_ok() == (new == all)).then_some(()).ok_or(format!("{response:?}"))
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_restore_succeeds_although_its_rollouts_end_before_it_can_speed_them_up() {
    let (fleet, origins) = (TestFleet::start(PROGRAM, 1).await, ["old", "new"].map(Http::start));
    let [old, new] = origins.each_ref().map(|origin| {
        let app = |number| {
            spec::app(
                &format!("a{number}"),
                r#""http:8080""#,
                &[origin.address()],
                &format!("hosts = ['a{number}.test']"),
            )
        };
        String::from_iter((0..100).map(app)).replace("100ms", "0s")
    });
    fleet.apply(&old).await.assert_exit(0);
    run(&fleet, &[0], "cluster backup backup").await.assert_exit(0);
    fleet.apply(&new).await.assert_exit(0);
    run(&fleet, &[0], "cluster restore backup --yes").await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_whose_disk_hangs_refuses_a_reload_but_stops_starts_and_serves() {
    let (mut fleet, origin) = (start_with_hangs(1).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).start().await;
    fleet.wait_until_settled().await;
    fleet.file("0.disk", "");
    let upgrade = format!("node upgrade -f {}", settings(&fleet).display());
    // This blocks Raft.
    let change = run(&fleet, &[0], "node cordon n1 --timeout 1s");
    let (refused, _) = tokio::join!(run(&fleet, &[0], &upgrade), change);
    refused.assert_exit(1).assert_contains("the disk hangs");
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).start().await;
    eventually("the node serves", SOON, async || get(fleet.node(0).port(8080), "/").await).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_certificate_that_becomes_unusable_in_the_directory_stays_in_use_and_is_reported() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let directory = fleet.node(0).data_dir().join("certificates");
    fs::create_dir_all(&directory).unwrap();
    let [a, b] = ["a.test", "b.test"].map(|host| Params::leaf(&[host]).self_signed().pem_with_key());
    fs::write(directory.join("a.pem"), a).unwrap();
    fs::write(directory.join("b.pem"), &b).unwrap();
    let hosts = "hosts = ['a.test', 'b.test']\ntls = {}";
    fleet.apply(&spec::app("web", r#""https:8443""#, &[origin.address()], hosts)).await.assert_exit(0);
    fs::write(directory.join("b.pem"), &b[..100]).unwrap();
    wait_for_fault(&fleet, Some("keeping the previous one: ")).await;
    fs::write(directory.join("b.pem"), &b).unwrap();
    wait_for_fault(&fleet, None).await;

    // A file may be repaired with `chmod`.
    let reloads = || fleet.node(0).log().matches("certificates reloaded").count();
    eventually("the reload is logged", SOON, async || (reloads() > 0).then_some(()).ok_or("not yet")).await;
    let before = reloads();
    fs::set_permissions(directory.join("b.pem"), fs::Permissions::from_mode(0o640)).unwrap();
    eventually("the file is reloaded", SOON, async || (reloads() > before).then_some(()).ok_or("not yet"))
        .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_leader_with_a_wrong_mtu_steps_down_although_no_change_reaches_it() {
    let Some(nft) = peers::program("nft") else { return };
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let (fleet, origin) = (TestFleet::start(PROGRAM, 3).await, Http::start("web"));
    let leader = fleet.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let [a, b, c] = [leader, others[0], others[1]].map(|node| fleet.node(node).cluster_address().ip());
    let rules = format!(
        "table ip mtu {{ chain input {{ type filter hook input priority 0
           ip daddr {a} ip saddr {{ {b}, {c} }} meta length > 1400 drop
         }}\n}}\n"
    );
    assert!(Command::new(nft).args(["-f", &fleet.file("mtu.nft", &rules)]).status().unwrap().success());
    let hosts = Vec::from_iter((0..300).map(|number| format!("host-{number}.test")));
    let large = spec::app("web", r#""http:8080""#, &[origin.address()], &format!("hosts = {hosts:?}"));
    let apply = format!("app apply -f {} --timeout 90s", fleet.file("large.toml", &large));
    run(&fleet, &others, &apply).await.assert_exit(0);
    fleet.node(leader).wait_for_log("stepping down as the leader").await;
    eventually("the status comes from a node that the leader's replies reach", 2 * SOON, async || {
        let status = run(&fleet, &[leader, others[0]], "status -o json").await.json();
        (status["state"] == "degraded").then_some(()).ok_or(status.to_string())
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn idle_connections_of_a_replaced_process_follow_applies_and_drains() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "5m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let [old, new, backup] = ["old", "new", "backup"].map(Http::start);
    let web = |primary: &Http| {
        let targets =
            format!("['{}', {{ address = '{}', backup = true }}]", primary.address(), backup.address());
        format!(
            "[[app]]\nname = 'web'\nlisten = ['http:8080']\ntargets = {targets}\nrollout.min_healthy = '0s'\ntimeouts.idle = '5m'"
        )
    };
    fleet.apply(&web(&old)).await.assert_exit(0);
    let request = async |stream: &mut TcpStream| {
        stream.write_all(b"HEAD / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        assert!(head.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&head));
    };
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(TcpStream::connect(fleet.node(0).port(8080)).await.unwrap());
        request(idle.last_mut().unwrap()).await;
    }
    reload(&fleet).await;
    let mut wait_until_used = async |target: &Http| {
        let mut interval = tokio::time::interval(Duration::from_millis(200));
        while target.requests() == 0 {
            interval.tick().await;
            request(&mut idle.pop().expect("an idle connection reaches the target")).await;
        }
    };
    fleet.apply(&web(&new)).await.assert_exit(0);
    wait_until_used(&new).await;
    assert_eq!(backup.requests(), 0);
    run(&fleet, &[0], &format!("target drain web {}", new.address())).await.assert_exit(0);
    wait_until_used(&backup).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_only_voter_hands_over_before_it_is_removed() {
    let (mut fleet, [old, new]) = (TestFleet::empty(PROGRAM), ["old", "new"].map(Http::start));
    for _ in 0..2 {
        // With the default delay, the node runs on for some seconds after its removal.
        fleet.add(NodeSettings { balancer_delay: None, heartbeat_ms: 500, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.wait_until_settled().await;
    fleet.apply(&web(&old)).await.assert_exit(0);
    fleet.cli(["node", "remove", "n1", "--yes", "--quiet-for", "1s"]).await.assert_exit(0);
    fleet.cli_at(1, ["app", "apply", "-f", &fleet.file("web.toml", &web(&new))]).await.assert_exit(0);
}

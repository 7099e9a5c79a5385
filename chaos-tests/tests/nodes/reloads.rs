//! The processes that reloads replace keep their sessions, follow the fleet, and end early only if they must.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use flotilla_chaos_tests::{
    origin::{Echo, Http},
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use nix::sys::signal::{
    Signal::{SIGCONT, SIGHUP, SIGSTOP},
    kill,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    PROGRAM,
    half_dead::{open_session, reload, reload_to_pid, wait_until_closed},
};

/// `[traffic] drain`, which limits a stop and not a reload.
const DRAIN: Duration = Duration::from_secs(1);
/// More than the sockets on the way can buffer.
const DOWNLOAD_BYTES: u64 = 32 << 20;

/// Starts one node, with a TCP app on port 8080.
async fn start(echo: &Echo, extra_config: &str) -> TestFleet {
    let (mut fleet, drain) = (TestFleet::empty(PROGRAM), format!("{}s", DRAIN.as_secs()));
    fleet.add(NodeSettings { drain, extra_config: extra_config.to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.apply(&spec::app("db", "8080", &[echo.address()], "")).await.assert_exit(0);
    fleet
}

async fn is_open(session: &mut TcpStream) -> bool {
    let echo = async {
        session.write_all(b"!").await?;
        while session.read_u8().await? != b'!' {}
        std::io::Result::Ok(())
    };
    timeout(SOON, echo).await.unwrap().is_ok()
}

/// Waits until `status` lists old processes with these numbers of connections, and returns them.
async fn wait_for_old(fleet: &TestFleet, connections: &[u64]) -> Vec<Value> {
    eventually(&format!("old processes with {connections:?} connections"), SOON, async || {
        // There is none for a moment during a reload.
        let status: Value =
            serde_json::from_str(&fleet.cli(["status", "-o", "json"]).await.stdout).unwrap_or_default();
        let old = status["nodes"][0]["oldProcesses"].as_array().cloned().unwrap_or_default();
        let is_current = status["nodes"][0]["state"] == "healthy";
        let counts = Vec::from_iter(old.iter().filter_map(|old| old["connections"].as_u64()));
        (is_current && counts == connections).then_some(old).ok_or(status.to_string())
    })
    .await
}

/// Sends a request, and returns the head of its response; `None` if the connection is closed instead.
async fn request(stream: &mut TcpStream, path: &str) -> Option<String> {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: a.test\r\n\r\n").as_bytes()).await.ok()?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(SOON, stream.read_u8()).await.unwrap().ok()?);
    }
    String::from_utf8(head).ok()
}

async fn begin_download(fleet: &TestFleet) -> TcpStream {
    let mut stream = TcpStream::connect(fleet.node(0).port(8081)).await.unwrap();
    request(&mut stream, &format!("/bytes/{DOWNLOAD_BYTES}")).await.unwrap();
    stream
}

/// Reads the rest of a download, and returns the response to a request that already waits behind it.
async fn finish_download(mut stream: TcpStream) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nhost: a.test\r\n\r\n").await.unwrap();
    let read = tokio::io::copy(&mut (&mut stream).take(DOWNLOAD_BYTES), &mut tokio::io::sink()).await;
    assert_eq!(read.unwrap(), DOWNLOAD_BYTES);
    let mut next = String::new();
    timeout(SOON, stream.read_to_string(&mut next)).await.unwrap().unwrap();
    next
}

#[tokio::test]
async fn old_processes_keep_their_sessions_until_those_end_or_the_node_stops() {
    let (echo, web) = (Echo::start("db"), Http::start("web"));
    let mut fleet = start(&echo, "").await;
    fleet
        .apply(&spec::app("web", "'http:8081'", &[web.address()], "timeouts.idle = '1h'"))
        .await
        .assert_exit(0);
    let (mut first, mut idle) =
        (open_session(&fleet).await, TcpStream::connect(fleet.node(0).port(8081)).await.unwrap());
    request(&mut idle, "/").await.unwrap();
    let second_pid = reload_to_pid(&fleet).await;
    wait_until_closed(idle).await;
    let mut second = open_session(&fleet).await;
    // The signal goes to the first process, which still has a session.
    fleet.node(0).signal(SIGHUP);
    let old = wait_for_old(&fleet, &[1, 1]).await;
    assert_eq!([&old[0]["pid"], &old[1]["pid"]], [fleet.node(0).pid(), second_pid.as_raw().cast_unsigned()]);
    assert_eq!(old[0]["version"], env!("CARGO_PKG_VERSION"));
    fleet.cli(["status"]).await.assert_exit(0).assert_contains("Old processes: 2 with open sessions");
    sleep(2 * DRAIN).await;
    assert!(is_open(&mut first).await && is_open(&mut second).await);

    drop(second);
    wait_for_old(&fleet, &[1]).await;
    eventually("the second process exits", SOON, async || kill(second_pid, None).err().ok_or("it runs"))
        .await;
    assert!(is_open(&mut first).await);
    assert!(fleet.node_mut(0).stop().await.success());
    assert!(!is_open(&mut first).await);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_old_process_follows_the_fleet_through_later_reloads_and_unloads_the_rest() {
    let (echo, [old, new, unused]) = (Echo::start("db"), ["old", "new", "unused"].map(Http::start));
    let fleet = start(&echo, "").await;
    let web = |name, host, target: &Http| {
        let more = format!("hosts = ['{host}']\ncheck = {{ path = '/health', interval = '100ms' }}");
        spec::app(name, "'http:8081'", &[target.address()], &more)
    };
    fleet.apply(&(web("web", "a.test", &old) + &web("unused", "b.test", &unused))).await.assert_exit(0);
    let downloads = [begin_download(&fleet).await, begin_download(&fleet).await];
    let session = open_session(&fleet).await;
    for _ in 0..3 {
        reload(&fleet).await;
    }
    wait_for_old(&fleet, &[3]).await;

    // The serving process checks neither target any more, so the old one has stopped too.
    fleet.apply(&(web("web", "a.test", &new) + &web("unused", "b.test", &new))).await.assert_exit(0);
    eventually("the checks of the unused app and the old version end", SOON, async || {
        let before = old.requests() + unused.requests();
        sleep(2 * DRAIN).await;
        (old.requests() + unused.requests() == before).then_some(()).ok_or("they continue")
    })
    .await;
    let [one, other] = downloads;
    let next = finish_download(one).await;
    assert!(next.contains("x-target: new") && next.to_lowercase().contains("connection: close"), "{next}");

    // The old process cannot route to a new app, whose guards a request must not miss.
    let admin = spec::app("admin", "'http:8081'", &[new.address()], "hosts = ['a.test/admin']");
    fleet.apply(&admin).await.assert_exit(0);
    // This is later in the log, so the old process has seen both when the session is closed.
    fleet.cli(["app", "delete", "db", "--yes"]).await.assert_exit(0);
    wait_until_closed(session).await;
    assert_eq!(finish_download(other).await, "");
    wait_for_old(&fleet, &[]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_reload_that_needs_memory_ends_the_oldest_process() {
    let echo = Echo::start("db");
    let fleet = start(&echo, "[limits]\nmemory_budget_bytes = '128MiB'").await;
    // Each session keeps its process running.
    let mut sessions = vec![open_session(&fleet).await];
    while is_open(&mut sessions[0]).await {
        assert!(sessions.len() < 20, "no process was ended");
        reload(&fleet).await;
        sessions.push(open_session(&fleet).await);
    }
    let mut open = Vec::new();
    for session in &mut sessions {
        open.push(is_open(session).await);
    }
    assert!(open.is_sorted() && open.ends_with(&[true, true]), "{open:?}");
    assert!(fleet.node(0).log().contains("this reload needs its memory"));
    // The first process has become the supervisor.
    reload(&fleet).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_old_process_that_cannot_follow_the_fleet_closes_its_sessions() {
    let echo = Echo::start("db");
    let fleet = start(&echo, "").await;
    let mut session = open_session(&fleet).await;
    let serving = reload_to_pid(&fleet).await;
    kill(serving, SIGSTOP).unwrap();
    let closed = timeout(Duration::from_secs(120), session.read_to_end(&mut Vec::new())).await;
    kill(serving, SIGCONT).unwrap();
    drop(closed.expect("the session is closed"));
    fleet.node(0).wait_for_log("can no longer follow the fleet").await;
    assert!(is_open(&mut open_session(&fleet).await).await);
}

#[tokio::test]
async fn a_start_and_a_reload_make_the_data_directory_private() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let directory = fleet.node(0).data_dir();
    let mode = || fs::metadata(&directory).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o700);
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
    reload(&fleet).await;
    assert_eq!(mode(), 0o700);
}

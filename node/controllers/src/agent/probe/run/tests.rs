use std::os::unix::fs::PermissionsExt as _;

use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::{io::AsyncReadExt, net::TcpListener, task::JoinSet, time::Instant};

use super::*;

/// Runs a health probe against a test server that reads once, sends `response` and closes the connection.
async fn check(probe: &Probe, response: &'static str) -> Result<(), String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = [0; 1024];
        drop(stream.read(&mut head).await);
        stream.write_all(response.as_bytes()).await.unwrap();
    });
    run_probe(probe, address, &key(), &ProbeSettings::default()).await
}

fn key() -> GenerationKey {
    (AppName::parse("web").unwrap(), GenerationId(7))
}

fn http_probe(expect: &[(u16, u16)], body: &str) -> Probe {
    Probe { name: "smoke".to_owned(), expect: expect.to_vec(), body: body.to_owned(), ..Probe::default() }
}

#[tokio::test]
async fn an_http_probe_checks_the_status_and_the_body() {
    let ok = "HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nall ok\n";
    let unavailable = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
    for (expect, body, response, expected) in [
        (&[(200, 200)][..], "", ok, Ok(())),
        (&[(200, 200)], "all ok", ok, Ok(())),
        (&[(200, 200)], "fine", ok, Err("the response does not contain `fine`")),
        (&[(200, 200)], "", unavailable, Err("HTTP 503, expected 200")),
        (&[(200, 299), (304, 304)], "", unavailable, Err("HTTP 503, expected 200-299, 304")),
        (&[(500, 599)], "", unavailable, Ok(())),
        (&[(200, 200)], "", "", Err("closed without a response")),
        (&[(200, 200)], "", "SSH-2.0\r\n", Err("the response is not HTTP/1.1")),
    ] {
        let verdict = check(&http_probe(expect, body), response).await;
        assert_eq!(verdict, expected.map_err(str::to_owned), "{response}");
    }
}

#[tokio::test]
async fn a_tcp_probe_passes_if_it_receives_data_or_the_connection_stays_open() {
    let probe = |body: &str| Probe {
        ask: ProbeType::Tcp,
        send: "PING\r\n".to_owned(),
        body: body.to_owned(),
        ..Probe::default()
    };
    assert_eq!(check(&probe("+PONG"), "+PONG\r\n").await, Ok(()));
    assert_eq!(check(&probe(""), "hello").await, Ok(()));
    assert_eq!(check(&probe(""), "").await, Err("connection closed immediately".to_owned()));
    let mismatch = "the response does not contain `+PONG`".to_owned();
    assert_eq!(check(&probe("+PONG"), "-ERR\r\n").await, Err(mismatch));

    let quiet = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = quiet.local_addr().unwrap();
    let silent = Probe { ask: ProbeType::Tcp, ..Probe::default() };
    assert_eq!(run_probe(&silent, address, &key(), &ProbeSettings::default()).await, Ok(()));
    let short_timeout = Probe { timeout: Duration::from_millis(50), ..probe("+PONG") };
    let timed_out = run_probe(&short_timeout, address, &key(), &ProbeSettings::default()).await;
    assert_eq!(timed_out, Err("no response within 50ms".to_owned()));
    drop(quiet);
    let gone = run_probe(&silent, address, &key(), &ProbeSettings::default()).await;
    assert_eq!(gone, Err("connection refused".to_owned()));
}

#[tokio::test]
async fn a_grpc_probe_calls_the_health_service() {
    // The server's health status depends on the requested service name.
    let probe =
        |service: &str| Probe { ask: ProbeType::Grpc, service: service.to_owned(), ..Probe::default() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let health = axum::Router::new().route(
        "/grpc.health.v1.Health/Check",
        axum::routing::post(async |body: Bytes| {
            // Frame: no compression, length, then `service` as field 1.
            let status = match &body[5..] {
                b"" => 1,
                [10, _, name @ ..] if name == b"shop.Cart" => 2,
                _ => 3,
            };
            let mut trailers = axum::http::HeaderMap::new();
            trailers.insert("grpc-status", "0".parse().unwrap());
            let frame = Bytes::copy_from_slice(&[0, 0, 0, 0, 2, 8, status]);
            let body = http_body_util::Full::new(frame).with_trailers(async move { Some(Ok(trailers)) });
            axum::http::Response::builder()
                .header("content-type", "application/grpc")
                .body(axum::body::Body::new(body))
                .unwrap()
        }),
    );
    let mut server = JoinSet::new();
    server.spawn(async move {
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let routes = tonic::service::Routes::from(health);
        tonic::transport::Server::builder().add_routes(routes).serve_with_incoming(incoming).await.unwrap();
    });
    let settings = ProbeSettings::default();
    assert_eq!(run_probe(&probe(""), address, &key(), &settings).await, Ok(()));
    let not_serving = "gRPC health is NOT_SERVING, expected SERVING".to_owned();
    assert_eq!(run_probe(&probe("shop.Cart"), address, &key(), &settings).await, Err(not_serving));
    let unknown = "gRPC health is SERVICE_UNKNOWN, expected SERVING".to_owned();
    assert_eq!(run_probe(&probe("other"), address, &key(), &settings).await, Err(unknown));
}

#[tokio::test]
async fn a_command_probe_runs_a_program_from_the_directory_within_its_limits() {
    let directory = tempfile::tempdir().unwrap();
    let script = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    };
    script("good", "echo \"$FLOTILLA_APP $FLOTILLA_GENERATION $FLOTILLA_NODE $FLOTILLA_PROBE_ADDRESS $1\"");
    script("bad", "echo first; echo 'the queue is full' >&2; exit 3");
    script("loud", "while :; do echo yyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyy || exit; done");
    let pids = directory.path().join("pids");
    script("slow", &format!("sleep 60 & echo $! > {p}.part; mv {p}.part {p}; wait", p = pids.display()));
    let settings = ProbeSettings { commands: Some(directory.path().to_owned()), node: "n1".to_owned() };
    let address = "127.0.0.1:4711".parse().unwrap();
    let probe = |words: &[&str], body: &str| Probe {
        ask: ProbeType::Command,
        command: words.iter().map(|&word| word.to_owned()).collect(),
        body: body.to_owned(),
        timeout: Duration::from_secs(10),
        ..Probe::default()
    };
    assert_eq!(
        run_probe(&probe(&["good", "x"], "web 7 n1 127.0.0.1:4711 x"), address, &key(), &settings).await,
        Ok(())
    );
    let bad = run_probe(&probe(&["bad"], ""), address, &key(), &settings).await.unwrap_err();
    assert_eq!(bad, "`bad` failed with exit status: 3: the queue is full");
    let missing = run_probe(&probe(&["missing"], ""), address, &key(), &settings).await.unwrap_err();
    assert_eq!(missing, "failed to run `missing`: entity not found");
    let none =
        run_probe(&probe(&["good"], ""), address, &key(), &ProbeSettings::default()).await.unwrap_err();
    assert!(none.contains("command probes are disabled"), "{none}");

    let short = |words| Probe { timeout: Duration::from_millis(500), ..probe(words, "") };
    let began = Instant::now();
    for words in [&["loud"], &["slow"]] {
        let timed_out = run_probe(&short(words), address, &key(), &settings).await.unwrap_err();
        assert_eq!(timed_out, "no response within 500ms");
    }
    // On a busy machine, the script may be killed before it has started its child process.
    while !pids.exists() && began.elapsed() < Duration::from_secs(20) {
        run_probe(&short(&["slow"]), address, &key(), &settings).await.unwrap_err();
    }
    assert!(began.elapsed() < Duration::from_secs(30), "the command must be killed, not awaited");
    let child: i32 = std::fs::read_to_string(&pids).unwrap().trim().parse().unwrap();
    for _ in 0..500 {
        // A zombie that its new parent has not reaped yet counts as dead.
        let stat = std::fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
        if stat.is_empty() || stat.contains(") Z ") {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the command's child process is still running");
}

#[tokio::test(start_paused = true)]
async fn a_probe_times_out_on_time() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
        tokio::time::advance(setting / 7).await;
        let (probe, start) = (Probe { timeout: setting, ..http_probe(&[], "") }, Instant::now());
        let result = run_probe(&probe, silent.local_addr().unwrap(), &key(), &ProbeSettings::default()).await;
        assert!(result.unwrap_err().starts_with("no response within"));
        assert!((setting..=setting + Duration::from_millis(2)).contains(&start.elapsed()), "{setting:?}");
    }
}

//! Tests writing access logs to files, sending them to syslog servers and streaming them to subscribers.

use std::{fs, path::Path, process::Stdio, sync::Arc, time::Duration};

use flotilla_proxy::{
    App, Proxy,
    access_log::{Kind, Reason},
    model::{LogSettings, LogTo, Protocol},
};
use flotilla_spec::{Log, LogField, LogFormat, RedirectHttps, Trace};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::timeout,
};

use crate::{peers::program, support::*};

fn with_log(app: App, log: LogSettings) -> App {
    App { log: Some(Arc::new(log)), ..app }
}

fn lines(path: &Path) -> Vec<String> {
    fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn json(path: &Path) -> Vec<Value> {
    lines(path).iter().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
}

async fn start_with_log(
    protocol: Protocol,
    origin: &Origin,
    log: LogSettings,
) -> (Proxy, std::net::SocketAddr) {
    let proxy = proxy();
    let (app, listen) = app(protocol, &[origin.address]);
    serve(&proxy, &with_log(app, log)).await;
    (proxy, listen)
}

#[tokio::test]
async fn each_request_is_logged_with_its_outcome() {
    let (directory, origin) = (TempDir::new().unwrap(), Origin::http("hello").await);
    let path = directory.path().join("logs/web.log");
    let log = LogSettings {
        spec: Log { headers: vec!["x-user".into()], ..Log::default() },
        to: LogTo::File(path.clone()),
        node: "n1".into(),
    };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/cart?a=1").await.0, 200);
    let head = "POST /\u{1b}x HTTP/1.1\r\nhost: shop\r\nx-user: ann\r\ncontent-length: 3\r\n\r\nabc";
    send(&mut client, head.replace('\u{1b}', "%1b")).await;
    assert_eq!(read_response(&mut client).await.0.lines().next(), Some("HTTP/1.1 200 OK"));
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 400);
    let mut client = connect(listen).await;
    send(&mut client, "no request\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 400);
    eventually("four lines", || lines(&path).len() == 4).await;
    // The last connection may belong to another worker, so the order of the lines is not fixed.
    let all = json(&path);
    let line_for =
        |path: &str| all.iter().find(|line| line["path"] == path).unwrap_or_else(|| panic!("{all:?}"));
    let (cart, posted) = (line_for("/cart?a=1"), line_for("/%1bx"));
    let expected = serde_json::json!({
        "app": "web", "generation": 1, "node": "n1", "port": listen.port(), "client": "127.0.0.1", "method": "GET",
        "host": "test", "path": "/cart?a=1", "protocol": "HTTP/1.1", "status": 200, "received": 0, "sent": 5,
        "target": origin.address.to_string(), "tries": 1, "end": "done",
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(cart[name], *value, "{name} in {cart}");
    }
    assert!(cart["time"].as_str().unwrap().ends_with('Z') && cart["duration_ms"].is_number());
    assert_eq!(cart["request_id"].as_str().unwrap().len(), 32);
    assert_eq!(cart.get("headers"), None);
    assert_eq!((&posted["received"], &posted["headers"]["x-user"]), (&3.into(), &"ann".into()));
    let refused = all.iter().filter(|line| line["status"] == 400 && line["end"] == "bad_request");
    assert_eq!(refused.count(), 2, "{all:?}");
}

#[tokio::test]
async fn a_request_whose_client_disconnects_during_a_pause_is_logged() {
    let (directory, origin) = (TempDir::new().unwrap(), Origin::http("hello").await);
    let path = directory.path().join("web.log");
    let log = LogSettings { to: LogTo::File(path.clone()), ..LogSettings::default() };
    let (proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    crate::suspension::pause(&proxy, HOUR, 0);
    let mut client = connect(listen).await;
    send(&mut client, "GET /held HTTP/1.1\r\nhost: a\r\n\r\n").await;
    crate::suspension::wait_for(&proxy, 0, 0, 1).await;
    reset(client);
    eventually("one line", || lines(&path).len() == 1).await;
    let line = &json(&path)[0];
    assert_eq!((&line["path"], &line["status"]), (&"/held".into(), &499.into()));
}

#[tokio::test]
async fn request_and_trace_ids_are_kept_or_generated() {
    let received = Arc::new(std::sync::Mutex::new(Vec::new()));
    let origin = Origin::new({
        let received = Arc::clone(&received);
        move |mut stream| {
            let received = Arc::clone(&received);
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    received.lock().unwrap().push(head);
                    send(&mut stream, "HTTP/1.1 204 No Content\r\n\r\n").await;
                }
            })
        }
    })
    .await;
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("web.log");
    let fields = vec![LogField::RequestId, LogField::TraceId];
    let log = LogSettings {
        spec: Log { fields, ..Log::default() },
        to: LogTo::File(path.clone()),
        ..LogSettings::default()
    };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    let mut client = connect(listen).await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    for fields in [
        format!("X-Request-ID: mine\r\ntraceparent: 00-{trace}-00f067aa0ba902b7-01\r\n"),
        String::new(),
        format!("x-request-id: {}\r\ntraceparent: nonsense\r\n", "x".repeat(200)),
    ] {
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{fields}\r\n")).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 204);
    }
    eventually("three lines", || lines(&path).len() == 3).await;
    let (all, heads) = (json(&path), received.lock().unwrap().clone());
    assert_eq!((&all[0]["request_id"], &all[0]["trace_id"]), (&"mine".into(), &trace.into()));
    assert!(heads[0].contains(&format!("traceparent: 00-{trace}-00f067aa0ba902b7-01\r\n")), "{}", heads[0]);
    for (line, head) in all.iter().zip(&heads) {
        assert_eq!(head.to_lowercase().matches("x-request-id:").count(), 1, "{head}");
        assert_eq!(header_value(head, "x-request-id"), line["request_id"].as_str());
        let parent = header_value(head, "traceparent").unwrap();
        assert_eq!((parent.len(), Some(&parent[3..35])), (55, line["trace_id"].as_str()), "{head}");
    }
}

#[tokio::test]
async fn a_tcp_session_is_logged_when_it_ends() {
    let (directory, echo) = (TempDir::new().unwrap(), Origin::echo().await);
    let path = directory.path().join("tcp.log");
    let log = LogSettings {
        spec: Log { format: LogFormat::Logfmt, ..Log::default() },
        to: LogTo::File(path.clone()),
        ..LogSettings::default()
    };
    let (proxy, listen) = start_with_log(Protocol::Tcp, &echo, log.clone()).await;
    let mut client = connect(listen).await;
    send(&mut client, "hello").await;
    assert_eq!(receive(&mut client, 5).await, b"hello");
    assert!(lines(&path).is_empty(), "the session has not ended yet");
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
    eventually("a line", || lines(&path).len() == 1).await;
    let line = lines(&path).remove(0);
    let expected = " client=127.0.0.1 protocol=TCP received=5 sent=5 duration_ms=";
    assert!(line.contains(expected) && line.ends_with(" tries=1 end=done"), "{line}");
    let closed_port = free_addr();
    let (mut app, listen) = app(Protocol::Tcp, &[closed_port]);
    app.app = "down".into();
    serve(&proxy, &with_log(app, log)).await;
    assert_reset_at(listen).await;
    eventually("another line", || lines(&path).len() == 2).await;
    assert!(lines(&path)[1].ends_with(" end=unreachable"), "{}", lines(&path)[1]);
}

#[tokio::test]
async fn a_session_above_a_concurrency_limit_is_logged_as_busy() {
    let socket = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (echo, silent, clients) = (Origin::echo().await, socket().await, [socket().await, socket().await]);
    for (protocol, target) in [(Protocol::Tcp, echo.address), (Protocol::Udp, silent.local_addr().unwrap())] {
        let (proxy, (mut app, listen)) = (proxy(), app(protocol, &[target]));
        (app.limits.target_hard, app.limits.max_pending) = (1, 0);
        serve(&proxy, &app).await;
        let (mut log, mut streams) = (proxy.watch_log("web"), Vec::new());
        for client in &clients {
            match protocol {
                Protocol::Udp => _ = client.send_to(b"a", listen).await.unwrap(),
                _ => streams.push(TcpStream::connect(listen).await),
            }
        }
        let (_, batch) = timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
        assert_eq!(batch.records().next().unwrap().reason(), Reason::Busy, "{protocol:?}");
    }
}

#[tokio::test]
async fn a_tunnel_is_logged_once_with_all_its_bytes() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(
                &mut stream,
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
            )
            .await;
            let (mut read, mut write) = stream.split();
            let _ignored = tokio::io::copy(&mut read, &mut write).await;
        })
    })
    .await;
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("web.log");
    let log = LogSettings { to: LogTo::File(path.clone()), ..LogSettings::default() };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n").await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 101);
    send(&mut client, "four").await;
    assert_eq!(receive(&mut client, 4).await, b"four");
    client.shutdown().await.unwrap();
    read_to_end(&mut client).await.unwrap();
    eventually("a line", || lines(&path).len() == 1).await;
    let line = json(&path).remove(0);
    let numbers = ["status", "received", "sent"].map(|name| line[name].as_u64());
    assert_eq!((numbers, line["end"].as_str()), ([Some(101), Some(4), Some(4)], Some("done")), "{line}");
}

/// Checks that the proxy reopens its log file after a rename, as by logrotate, without needing a signal.
#[tokio::test]
async fn a_log_file_is_reopened_after_a_rename() {
    let (directory, origin) = (TempDir::new().unwrap(), Origin::http("hello").await);
    let (path, old) = (directory.path().join("web.log"), directory.path().join("web.log.1"));
    let log = LogSettings {
        spec: Log { format: LogFormat::Combined, ..Log::default() },
        to: LogTo::File(path.clone()),
        ..LogSettings::default()
    };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    let mut client = connect(listen).await;
    get(&mut client, "/before").await;
    eventually("a line", || lines(&path).len() == 1).await;
    match program("logrotate") {
        Some(logrotate) => {
            let config = directory.path().join("logrotate.conf");
            fs::write(&config, format!("{} {{\n rotate 1\n nocompress\n nocreate\n}}\n", path.display()))
                .unwrap();
            let state = directory.path().join("state");
            let mut command = std::process::Command::new(logrotate);
            let rotated = command.args(["--force", "--state"]).arg(state).arg(config).status();
            assert!(rotated.unwrap().success());
        }
        None => fs::rename(&path, &old).unwrap(),
    }
    get(&mut client, "/after").await;
    eventually("a line in a new file", || lines(&path).len() == 1).await;
    assert!(lines(&old)[0].contains("\"GET /before HTTP/1.1\" 200 5 \"-\" \"-\""), "{:?}", lines(&old));
    assert!(lines(&path)[0].contains("\"GET /after HTTP/1.1\" 200 5"), "{:?}", lines(&path));
}

#[tokio::test]
async fn syslog_messages_arrive_over_udp_and_tcp() {
    let origin = Origin::http("hello").await;
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fields = vec![LogField::Path];
    let log = |to| LogSettings {
        spec: Log { format: LogFormat::Logfmt, fields: fields.clone(), ..Log::default() },
        to,
        ..LogSettings::default()
    };
    let assert_syslog = |message: &str, end: &str| {
        let [priority, time, host, program, process, kind, data, text] =
            message.splitn(8, ' ').collect::<Vec<_>>().try_into().unwrap_or_else(|_| panic!("{message}"));
        assert_eq!(
            [priority, host, program, process, kind, data],
            ["<134>1", "-", "flotilla", "-", "web", "-"]
        );
        assert!(time.len() == 24 && text == end, "{message}");
    };

    let to = LogTo::SyslogUdp(udp.local_addr().unwrap().to_string());
    let (_first, listen) = start_with_log(Protocol::Http, &origin, log(to)).await;
    get(&mut connect(listen).await, "/udp").await;
    let mut message = [0; 1024];
    let length = timeout(TIMEOUT, udp.recv(&mut message)).await.unwrap().unwrap();
    assert_syslog(std::str::from_utf8(&message[..length]).unwrap(), "path=/udp");

    let to = LogTo::SyslogTcp(tcp.local_addr().unwrap().to_string());
    let (_second, listen) = start_with_log(Protocol::Http, &origin, log(to)).await;
    get(&mut connect(listen).await, "/tcp").await;
    let (mut stream, _) = timeout(TIMEOUT, tcp.accept()).await.unwrap().unwrap();
    let length = timeout(TIMEOUT, stream.read(&mut message)).await.unwrap().unwrap();
    let (count, text) = std::str::from_utf8(&message[..length]).unwrap().split_once(' ').unwrap();
    assert_eq!(count, text.len().to_string());
    assert_syslog(text, "path=/tcp");
}

#[tokio::test]
async fn rsyslog_parses_the_program_and_the_message_on_its_local_socket() {
    let Some(rsyslogd) = program("rsyslogd") else { return };
    let origin = Origin::http("hello").await;
    let directory = TempDir::new().unwrap();
    let [socket, received, config, pid] =
        ["log.sock", "received", "rsyslog.conf", "pid"].map(|name| directory.path().join(name));
    let text = format!(
        r#"module(load="imuxsock" SysSock.Name={socket:?})
        template(name="line" type="string" string="%programname%|%syslogseverity-text%|%msg%\n")
        local0.* action(type="omfile" file={received:?} template="line")
        "#
    );
    fs::write(&config, text).unwrap();
    let mut command = tokio::process::Command::new(rsyslogd);
    command.arg("-nf").arg(config).arg("-i").arg(pid).stdin(Stdio::null()).kill_on_drop(true);
    let _rsyslogd = command.spawn().unwrap();
    eventually("rsyslog listens", || socket.exists()).await;
    let (to, fields) = (LogTo::SyslogUnix(socket), vec![LogField::Path]);
    let log = LogSettings { spec: Log { fields, ..Log::default() }, to, ..LogSettings::default() };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    get(&mut connect(listen).await, "/local").await;
    eventually("a message", || !lines(&received).is_empty()).await;
    assert_eq!(lines(&received), [r#"flotilla|info| {"path":"/local"}"#]);
}

#[tokio::test]
async fn no_line_is_lost_to_a_local_syslog_daemon_that_has_restarted() {
    let (origin, directory) = (Origin::http("hello").await, TempDir::new().unwrap());
    let path = directory.path().join("log.sock");
    let log = LogSettings {
        spec: Log { fields: vec![LogField::Path], ..Log::default() },
        to: LogTo::SyslogUnix(path.clone()),
        ..LogSettings::default()
    };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    for request in ["/before", "/after"] {
        let daemon = tokio::net::UnixDatagram::bind(&path).unwrap();
        get(&mut connect(listen).await, request).await;
        let mut message = [0; 1024];
        let length = timeout(TIMEOUT, daemon.recv(&mut message)).await.expect(request).unwrap();
        assert!(String::from_utf8_lossy(&message[..length]).contains(request));
        fs::remove_file(&path).unwrap();
    }
}

#[tokio::test]
async fn a_stalled_syslog_server_does_not_slow_requests() {
    // The connection is established, but never read.
    let stuck = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = LogTo::SyslogTcp(stuck.local_addr().unwrap().to_string());
    // The log lines exceed all buffers between the proxy and the syslog server.
    let headers: Vec<String> = (0..15).map(|number| format!("x-long-{number}")).collect();
    let long: String = headers.iter().map(|name| format!("{name}: {}\r\n", "x".repeat(4000))).collect();
    let proxy = proxy();
    // The proxy responds directly, with a redirect.
    let (mut app, listen) = app(Protocol::Http, &[free_addr()]);
    app.ports[0].listen.redirect_https = RedirectHttps::Port(443);
    serve(
        &proxy,
        &with_log(app, LogSettings { spec: Log { headers, ..Log::default() }, to, ..LogSettings::default() }),
    )
    .await;
    let mut client = connect(listen).await;
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{long}\r\n");
    for _ in 0..400 {
        send(&mut client, &request).await;
        assert_eq!(status(&read_response(&mut client).await.0), 308);
    }
}

#[tokio::test]
async fn failed_requests_are_logged_regardless_of_sampling() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("web.log");
    let log = LogSettings {
        spec: Log { sample: 0.0, query: false, ..Log::default() },
        to: LogTo::File(path.clone()),
        ..LogSettings::default()
    };
    let origin = Origin::http("hello").await;
    let (proxy, listen) = start_with_log(Protocol::Http, &origin, log.clone()).await;
    get(&mut connect(listen).await, "/fine").await;
    let (mut app, listen) = app(Protocol::Http, &[free_addr()]);
    app.app = "down".into();
    serve(&proxy, &with_log(app, log)).await;
    let status = get(&mut connect(listen).await, "/broken?secret=1").await.0;
    eventually("a line", || !lines(&path).is_empty()).await;
    let all = json(&path);
    assert_eq!((all.len(), all[0]["path"].as_str()), (1, Some("/broken")), "{all:?}");
    assert_eq!((status, all[0]["end"].as_str()), (502, Some("unreachable")));
}

#[tokio::test]
async fn an_app_without_a_log_is_recorded_only_while_it_has_a_subscriber() {
    let origin = Origin::http("hello").await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    get(&mut client, "/unseen").await;
    let mut log = proxy.watch_log("web");
    get(&mut client, "/seen?secret=1").await;
    let (lost, batch) = timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
    let record = batch.records().next().unwrap();
    assert_eq!((lost, batch.records().count(), record.kind()), (0, 1, Kind::Request));
    assert_eq!((record.path(), record.status(), record.reason()), (&b"/seen"[..], 200, Reason::Done));
    assert_eq!((record.request_id(), record.app()), (&b""[..], "web"));
    drop(log);
    get(&mut client, "/unseen").await;
    let mut others = proxy.watch_log("other");
    get(&mut client, "/unseen").await;
    // The records that the first subscriber received were retained.
    assert!(timeout(TIMEOUT, others.next()).await.unwrap().is_some());
    assert!(timeout(Duration::from_millis(300), others.next()).await.is_err(), "nothing else was recorded");
}

#[tokio::test]
async fn a_sampled_log_without_an_output_keeps_its_failures() {
    let ((app, listen), proxy) = (app(Protocol::Http, &[free_addr()]), proxy());
    serve(
        &proxy,
        &with_log(
            app,
            LogSettings {
                spec: Log { sample: 0.5, ..Log::default() },
                to: LogTo::Nowhere,
                ..LogSettings::default()
            },
        ),
    )
    .await;
    get(&mut connect(listen).await, "/").await;
    let (_, batch) = timeout(TIMEOUT, proxy.watch_log("other").next()).await.unwrap().unwrap();
    assert_eq!(batch.records().next().unwrap().status(), 502);
}

#[tokio::test]
async fn a_log_without_queries_has_none_in_the_referer() {
    let (file, origin) = (tempfile::NamedTempFile::new().unwrap(), Origin::http("").await);
    let to = LogTo::File(file.path().into());
    let log = LogSettings {
        spec: Log { format: LogFormat::Combined, query: false, ..Log::default() },
        to,
        ..LogSettings::default()
    };
    let (_proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nreferer: http://a/b?secret\r\n\r\n").await;
    eventually("the referer is logged", || lines(file.path()).concat().contains(r#" "http://a/b" "#)).await;
}

#[tokio::test]
async fn an_unlogged_route_leaves_no_record_or_span_in_whichever_phase_its_request_ends() {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let (directory, origin) = (TempDir::new().unwrap(), crate::route::echo_head().await);
    for expected in [200, 308] {
        // One worker keeps the records in order.
        let (proxy, path) = (proxy_with(|it| it.workers = 1), directory.path().join(expected.to_string()));
        let (_traces, (mut app, listen)) = (proxy.traces(), app(Protocol::Http, &[origin.address]));

        app.routes = vec![modified(crate::route::route("reset", "/reset"), |it| it.spec.log = Some(false))];
        app.trace = Some(Trace { sample: 1.0 });
        app.ports[0].listen.redirect_https =
            if expected == 308 { RedirectHttps::Port(443) } else { RedirectHttps::Off };
        serve(
            &proxy,
            &with_log(app, LogSettings { to: LogTo::File(path.clone()), ..LogSettings::default() }),
        )
        .await;
        for target in ["/reset/token", "/%72eset/token", "/other"] {
            let mut client = connect(listen).await;
            send(&mut client, format!("GET {target} HTTP/1.1\r\nhost: a\r\ntraceparent: {PARENT}\r\n\r\n"))
                .await;
            let (head, body) = read_response(&mut client).await;
            let is_kept = body.contains(PARENT);
            assert_eq!((status(&head), is_kept), (expected, expected == 200 && target != "/other"));
        }
        eventually("the last request is logged", || lines(&path).concat().contains("/other")).await;
        assert_eq!(lines(&path).len(), 1);
    }
}

#[tokio::test]
async fn a_span_has_only_the_parameters_that_the_log_has() {
    let origin = Origin::http("hello").await;
    for (log, query, upstream_path) in [
        ("", "a=1&b", "/x?a=1&b"),
        ("log.template = '{uri}'", "a=1&b", "/x?a=1&b"),
        ("log.template = '{path}'", "", "/x"),
        ("log.fields = ['status']", "", "/x"),
        ("log.query = false", "", "/x"),
    ] {
        let (proxy, (_, listen), target) = (proxy(), app(Protocol::Http, &[]), origin.address);
        let mut traces = proxy.traces();
        let spec = format!(
            "[[app]]\nname = 'web'\nlisten = ['http:{listen}']\ntargets = ['{target}']\ncheck = 'none'
            trace.sample = 1.0\nroute = [{{ rewrite.query.set.key = 'secret' }}]\nlog.output = 'none'\n{log}"
        );
        serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
        assert_eq!(get(&mut connect(listen).await, "/x?a=1&b").await.0, 200);
        let batch = timeout(TIMEOUT, traces.next()).await.unwrap().unwrap();
        let trace = batch.traces().next().unwrap();
        assert_eq!((trace.query(), trace.upstream_path()), (query, upstream_path.as_bytes()), "{log}");
    }
}

#[tokio::test]
async fn a_replaced_process_keeps_its_lines_for_a_destination_that_is_unavailable() {
    let (origin, address) = (Origin::http("hello").await, free_addr());
    let log = LogSettings { to: LogTo::SyslogTcp(address.to_string()), ..LogSettings::default() };
    let (proxy, listen) = start_with_log(Protocol::Http, &origin, log).await;
    assert_eq!(get(&mut connect(listen).await, "/kept").await.0, 200);
    let mut stopped = Box::pin(proxy.shutdown_with_idle_timeout(HOUR, Duration::ZERO));
    assert!(timeout(Duration::from_secs(3), &mut stopped).await.is_err(), "the line was given up");
    let server = TcpListener::bind(address).await.unwrap();
    let (mut stream, _) = timeout(TIMEOUT, server.accept()).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&read_to_end(&mut stream).await.unwrap()).contains("/kept"));
    timeout(TIMEOUT, stopped).await.unwrap();
}

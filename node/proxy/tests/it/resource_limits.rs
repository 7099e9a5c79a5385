//! Resource limits: each is enabled by default and counted when it is reached. Each test runs in its own process, so
//! that other tests do not affect memory usage or metrics.

use std::{
    fs::File,
    iter::repeat_with,
    net::{SocketAddr, UdpSocket},
    os::fd::AsRawFd as _,
    sync::LazyLock,
    time::Duration,
};

use flotilla_proxy::{
    App, ProxyConfig,
    access_log::Reason,
    metrics,
    model::{Http2Limits, Protocol, RouteSettings, UpstreamTlsSettings},
};
use flotilla_spec::{Limits, ProxyMode, Rate, RateKey, Retry, Timeouts, UpstreamTls};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    frames::{Outcome, RawH2Conn, SETTINGS, frame},
    h3,
    support::*,
    tls_support::{TestCa, tls},
};

static EXPORTER: LazyLock<PrometheusHandle> = LazyLock::new(|| {
    let exporter = PrometheusBuilder::new().install_recorder().expect("no other test installs one");
    metrics::describe();
    exporter
});

fn metric_value(line: &str) -> u64 {
    let text = EXPORTER.render();
    let value = text.lines().find_map(|found| found.strip_prefix(line)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().unwrap())
}

fn limit_hits(limit: &str) -> u64 {
    metric_value(&format!("flotilla_limit_hits_total{{limit=\"{limit}\"}}"))
}

#[test]
fn every_limit_is_enabled_by_default() {
    let (proxy, limits, timeouts) = (ProxyConfig::default(), Limits::default(), Timeouts::default());
    assert_eq!((proxy.max_connections, proxy.max_connections_per_source), (50_000, 1_024));
    assert_eq!(proxy.memory_budget, None, "the default budget is derived from the host");
    let seconds = Duration::from_secs;
    assert_eq!((proxy.proxy_header_timeout, proxy.hello_timeout), (seconds(3), seconds(5)));
    let http2 = Http2Limits {
        streams: 100,
        stream_window_bytes: 64 << 10,
        connection_window_bytes: 1 << 20,
        header_list_bytes: 64 << 10,
        header_table_bytes: 4 << 10,
        resets: 100,
        pings: 100,
        settings: 100,
    };
    assert_eq!(proxy.http2, http2);
    let Limits { max_header_size, max_request_line, max_header_fields, max_requests_per_connection, .. } =
        limits;
    assert_eq!((max_header_size, max_request_line, max_header_fields), (64 << 10, 16 << 10, 100));
    assert_eq!((max_requests_per_connection, limits.max_pending), (10_000, 1_000));
    assert_eq!(limits.pending_timeout, seconds(2));
    assert_eq!(Rate::default().max_keys, 65_536);
    assert_eq!(
        (timeouts.request_header, timeouts.request_body, timeouts.idle),
        (seconds(10), seconds(30), seconds(60))
    );
    assert_eq!(
        (timeouts.connect, timeouts.tls_handshake, timeouts.tunnel),
        (seconds(2), seconds(5), seconds(3600))
    );
    let retry = Retry::default();
    assert_eq!((retry.attempts, retry.budget, retry.hedge), (1, 20, None));
}

/// A test case that drives the proxy to a resource limit: a configuration, a number of connections, and the bytes that
/// each connection sends.
struct Case {
    limit: &'static str,
    configure_app: fn(&mut App),
    configure_proxy: fn(&mut ProxyConfig),
    connections: usize,
    payload: Vec<u8>,
}

fn case(
    limit: &'static str,
    configure_app: fn(&mut App),
    connections: usize,
    payload: impl Into<Vec<u8>>,
) -> Case {
    Case { limit, configure_app, configure_proxy: |_| (), connections, payload: payload.into() }
}

/// Returns the HTTP/2 client preface and SETTINGS, followed by the frames from calling `frame` `times` times.
fn http2(times: usize, frame: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    (0..times).for_each(|index| bytes.extend(frame(index)));
    bytes
}

/// A request that is cancelled immediately: HEADERS followed by RST_STREAM.
fn cancelled_request(index: usize) -> Vec<u8> {
    let stream = u32::try_from(2 * index + 1).unwrap();
    // GET, http and `/` of the static table (RFC 7541, appendix A), and `:authority: a`.
    let request = frame(1, 5, stream, &[0x82, 0x86, 0x84, 0x01, 0x01, b'a']);
    [request, frame(3, 0, stream, &8_u32.to_be_bytes())].concat()
}

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const SILENT: &str = "GET /silent HTTP/1.1\r\nhost: a\r\n\r\n";

fn cases() -> Vec<Case> {
    let headers = "a: b\r\n".repeat(101);
    let many =
        |n: usize| (0..n).map(|n| format!("GET / HTTP/1.1\r\nhost: a\r\nx-key: {n}\r\n\r\n")).collect();
    let all: String = many(400);
    vec![
        Case { configure_proxy: |proxy| proxy.max_connections = 1, ..case("connections", |_| (), 2, SILENT) },
        Case {
            configure_proxy: |proxy| proxy.max_connections_per_source = 1,
            ..case("connections_per_source", |_| (), 2, SILENT)
        },
        Case { configure_proxy: |proxy| proxy.memory_budget = Some(1), ..case("memory", |_| (), 1, GET) },
        case("request_line", |_| (), 1, format!("GET /{} HTTP/1.1\r\n", "a".repeat(17 << 10))),
        case(
            "request_line",
            |app| app.limits.max_request_line = 20,
            1,
            "GET /aaaaaaaaaaaaaaaaaaa HTTP/1.1\r\nhost: a\r\n\r\n",
        ),
        case("header_bytes", |_| (), 1, format!("GET / HTTP/1.1\r\na: {}", "b".repeat(65 << 10))),
        case("header_fields", |_| (), 1, format!("GET / HTTP/1.1\r\n{headers}\r\n")),
        case(
            "header_fields",
            |app| app.limits.max_header_fields = 1,
            1,
            "GET / HTTP/1.1\r\nhost: a\r\nb: c\r\n\r\n",
        ),
        case("header_timeout", |app| app.timeouts.request_header = SHORT_TIMEOUT, 1, "GET"),
        case("keep_alive_idle", |app| app.timeouts.idle = SHORT_TIMEOUT, 1, GET),
        case(
            "body_idle",
            |app| app.timeouts.request_body = SHORT_TIMEOUT,
            1,
            "PUT /silent HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nx",
        ),
        case(
            "body_bytes",
            |app| app.limits.max_body_size = 1,
            1,
            "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nab",
        ),
        case("requests_per_connection", |app| app.limits.max_requests_per_connection = 2, 1, GET.repeat(2)),
        case(
            "framing",
            |_| (),
            1,
            "GET / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
        ),
        case("in_flight", |app| app.limits.max_in_flight = 1, 2, SILENT),
        case("target_hard", |app| app.limits.target_hard = 1, 2, SILENT),
        case(
            "pending",
            |app| app.limits = Limits { max_in_flight: 1, max_pending: 1, ..Limits::default() },
            3,
            SILENT,
        ),
        case(
            "pending_timeout",
            |app| {
                app.limits = Limits { max_in_flight: 1, pending_timeout: SHORT_TIMEOUT, ..Limits::default() }
            },
            2,
            SILENT,
        ),
        case(
            "rate_keys",
            |app| {
                let key = RateKey::Header("x-key".to_owned());
                app.limits.rate = vec![Rate { key, per_second: 1, burst: 1, max_keys: 1, ..Rate::default() }];
            },
            1,
            all,
        ),
        Case {
            configure_proxy: |proxy| proxy.proxy_header_timeout = SHORT_TIMEOUT,
            ..case(
                "proxy_header_timeout",
                |app| {
                    app.ports[0].listen.proxy_protocol = ProxyMode::Accept;
                    app.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
                },
                1,
                "PROX",
            )
        },
        Case {
            configure_proxy: |proxy| proxy.hello_timeout = SHORT_TIMEOUT,
            ..case(
                "tls_handshake_timeout",
                |app| {
                    app.ports[0].protocol = Protocol::Tcp;
                    app.routes = vec![RouteSettings::hosts("a", ["a.test"], "default")];
                },
                1,
                b"\x16",
            )
        },
        case("h2_pings", |_| (), 1, http2(101, |_| frame(6, 0, 0, b"abcdefgh"))),
        case("h2_settings", |_| (), 1, http2(101, |_| frame(4, 0, 0, &[]))),
        case("h2_resets", |_| (), 1, http2(101, cancelled_request)),
        Case {
            configure_proxy: |proxy| proxy.http2.resets = 10,
            ..case("h2_resets", |_| (), 1, http2(11, cancelled_request))
        },
        Case {
            configure_proxy: |proxy| proxy.http2.streams = 2,
            ..case("h2_streams", |_| (), 1, {
                http2(3, |index| {
                    let request = [&[0x82, 0x86, 0x04, 7], &b"/silent"[..], &[0x01, 1, b'a']].concat();
                    frame(1, 5, u32::try_from(2 * index + 1).unwrap(), &request)
                })
            })
        },
        // HEADERS, followed by CONTINUATION frames that never set END_HEADERS.
        case("h2_frames", |_| (), 1, {
            http2(10_000, |index| match index {
                0 => frame(1, 1, 1, &[0x82]),
                _ => frame(9, 0, 1, &[]),
            })
        }),
    ]
}

/// An origin that responds immediately, except to `/silent`, to which it never responds.
async fn origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                if head.contains(" /silent ") {
                    return hold(stream).await;
                }
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await
}

/// Runs a test client that connects to the proxy, sends the payload, and reads until the connection is closed or the
/// task is aborted.
async fn client(listen: SocketAddr, payload: Vec<u8>) {
    let Ok(mut stream) = TcpStream::connect(listen).await else { return };
    let (mut read, mut write) = stream.split();
    let reading = async {
        let mut bytes = [0; 4096];
        while read.read(&mut bytes).await.is_ok_and(|n| n > 0) {}
    };
    let writing = async {
        // The proxy may reject the client before the write completes.
        let _refused = write.write_all(&payload).await;
    };
    tokio::join!(reading, writing);
}

#[tokio::test]
async fn every_limit_is_counted_when_it_is_reached() {
    if passed_in_own_process().await {
        return;
    }
    LazyLock::force(&EXPORTER);
    for Case { limit, configure_app, configure_proxy, connections, payload } in cases() {
        let before = limit_hits(limit);
        let (proxy, origin) = (
            proxy_with(|config| {
                config.workers = 1;
                configure_proxy(config);
            }),
            origin().await,
        );
        let (mut config, listen) = app(Protocol::Http, &[origin.address]);
        configure_app(&mut config);
        serve(&proxy, &config).await;
        let deadline = Instant::now() + TIMEOUT * 3;
        let mut clients = JoinSet::new();
        while limit_hits(limit) == before {
            assert!(Instant::now() < deadline, "{limit} was never counted");
            if clients.is_empty() {
                for _ in 0..connections {
                    clients.spawn(client(listen, payload.clone()));
                }
            }
            // Counters are published every half second. Rejected clients reconnect.
            let _ended = tokio::time::timeout(Duration::from_millis(100), clients.join_next()).await;
        }
    }
}

/// Sends the HTTP/2 frames in `frames` followed by a PING, and returns whether the connection is still alive.
async fn send_and_ping(raw: &mut RawH2Conn, frames: Vec<u8>) -> Outcome {
    raw.send(&[frames, frame(6, 0, 0, b"abcdefgh")].concat()).await;
    loop {
        match raw.outcome(true).await {
            // These belong to requests that got a response before they were cancelled.
            Outcome::Status(_) | Outcome::Stream(_) => {}
            other => return other,
        }
    }
}

#[tokio::test]
async fn a_client_may_cancel_a_hundred_requests_and_the_next_one_closes_its_connection() {
    const NO_ERROR: Outcome = Outcome::Connection(0);
    if passed_in_own_process().await {
        return;
    }
    LazyLock::force(&EXPORTER);
    let origin = origin().await;
    // Raise the PING limit, so that only the reset limit can be reached.
    let proxy = proxy_with(|config| config.http2.pings = 1_000);
    let (config, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &config).await;
    let before = limit_hits("h2_resets");
    // First in one burst, so that all streams are reset before they are accepted; then one at a time.
    for (number, burst) in [(1, 100), (2, 1)] {
        let mut raw = RawH2Conn::connect(listen).await;
        let mut outcome = Outcome::Alive;
        let (started, mut cancelled) = (Instant::now(), 0);
        // On a busy machine the requests may not fit into one rate window, so continue in the next one.
        while outcome == Outcome::Alive && (cancelled <= 100 || started.elapsed() > Duration::from_secs(9)) {
            assert!(cancelled < 10_000, "the connection was never closed");
            let next = if cancelled < 100 { burst } else { 1 };
            outcome =
                send_and_ping(&mut raw, (cancelled..cancelled + next).flat_map(cancelled_request).collect())
                    .await;
            cancelled += next;
        }
        assert!(cancelled > 100, "{outcome:?} after {cancelled}");
        assert_eq!(outcome, NO_ERROR, "after {cancelled}");
        eventually("the limit hit is counted", || limit_hits("h2_resets") == before + number).await;
    }
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
}

/// Anonymous memory of this process, in KiB.
pub(crate) fn anon_memory_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Runs `count` clients that each send 40 KiB of a request head and never complete it.
async fn slow_clients(listen: SocketAddr, count: usize) {
    let mut clients = JoinSet::new();
    for _ in 0..count {
        clients.spawn(async move {
            let mut stream = TcpStream::connect(listen).await.unwrap();
            let begin = format!("GET / HTTP/1.1\r\nhost: a\r\nx: {}", "y".repeat(40 << 10));
            stream.write_all(begin.as_bytes()).await.unwrap();
            let mut response = Vec::new();
            let ended = tokio::time::timeout(TIMEOUT * 6, stream.read_to_end(&mut response)).await;
            ended
                .expect("EOF in time")
                .map(|_| String::from_utf8_lossy(&response).starts_with("HTTP/1.1 408"))
        });
    }
    for ended in clients.join_all().await {
        assert!(ended.unwrap(), "the client receives a 408");
    }
}

#[tokio::test]
async fn a_thousand_clients_with_incomplete_heads_time_out_and_their_memory_is_freed() {
    const CLIENTS: usize = 1000;
    if passed_in_own_process().await {
        return;
    }
    LazyLock::force(&EXPORTER);
    let (proxy, origin) = (proxy(), origin().await);
    let (mut config, listen) = app(Protocol::Http, &[origin.address]);
    config.timeouts.request_header = Duration::from_secs(3);
    serve(&proxy, &config).await;
    let timeouts = limit_hits("header_timeout");
    slow_clients(listen, CLIENTS).await;
    // A thousand heads are 40 MiB. The allocator retains some of that once, whereas a leak grows in every round.
    let (mut rounds, mut grown, mut before) = (1, Vec::new(), anon_memory_kib());
    while grown.last().is_none_or(|grown| *grown >= 8 << 10) {
        assert!(rounds < 8, "memory growth per round, in KiB: {grown:?}");
        slow_clients(listen, CLIENTS).await;
        eventually("all connections are closed", || proxy.connections() == 0).await;
        let after = anon_memory_kib();
        grown.push(after.saturating_sub(before));
        (before, rounds) = (after, rounds + 1);
    }
    eventually("every timeout is counted", || {
        limit_hits("header_timeout") - timeouts == rounds * CLIENTS as u64
    })
    .await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
}

#[tokio::test]
async fn only_new_connections_are_rejected_while_memory_is_low() {
    const BALLAST: u64 = 256 << 20;
    if passed_in_own_process().await {
        return;
    }
    LazyLock::force(&EXPORTER);
    let budget = (anon_memory_kib() * 1024 + BALLAST / 2) * 100 / 95;
    let proxy = proxy_with(|config| config.memory_budget = Some(budget));
    let (origin, echo) = (origin().await, Origin::echo().await);
    let (http, listen) = app(Protocol::Http, &[origin.address]);
    let (mut tcp, tcp_listen) = app(Protocol::Tcp, &[echo.address]);
    tcp.app = "tcp".into();
    serve(&proxy, &http).await;
    serve(&proxy, &tcp).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    let ballast = vec![1_u8; usize::try_from(BALLAST).unwrap()];
    eventually("the overload is detected", || proxy.is_overloaded()).await;
    let mut refused = connect(listen).await;
    let response =
        read_to_end(&mut refused).await.map(|bytes| String::from_utf8(bytes).unwrap()).unwrap_or_default();
    assert!(
        response.is_empty() || response.contains("503 ") && response.contains("Retry-After: 1"),
        "{response}"
    );
    assert_reset_at(tcp_listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200, "existing connections are still served");
    let rejected = "flotilla_connections_rejected_total{app=\"web\",reason=\"overload\"}";
    eventually("the rejection is counted", || {
        metric_value(rejected) >= 1 && metric_value("flotilla_overloaded") == 1
    })
    .await;
    assert_eq!(ballast[7], 1);
    drop(ballast);
    eventually("the overload ends", || !proxy.is_overloaded()).await;
    let mut late = connect(listen).await;
    assert_eq!(get(&mut late, "/").await.0, 200);
}

#[tokio::test]
async fn a_slow_http3_upload_of_unknown_length_takes_little_of_the_memory_budget() {
    if passed_in_own_process().await {
        return;
    }
    let (report, mut reports) = mpsc::channel(1);
    let origin = Origin::new(move |mut stream| {
        let report = report.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            report.send(()).await.unwrap();
            hold(stream).await;
        })
    })
    .await;
    let proxy = proxy_with(|config| config.memory_budget = Some(anon_memory_kib() * 1024 + (96 << 20)));
    let (ca, (app, listen)) = (TestCa::new(), app(Protocol::Http, &[origin.address]));
    ca.issue("web", &["web.test"]);
    serve(&proxy, &h3::with_http3(app, ca.tls(&["web"]))).await;
    // Connections get large windows only while few are in use.
    let (mut clients, mut waiting) = (Vec::new(), Vec::new());
    for _ in 0..64 {
        clients.push(h3::Client::new(&ca, listen).await);
    }
    for (number, client) in clients.iter().enumerate() {
        let mut stream = client.begin(h3::request("POST", "/")).await.unwrap();
        stream.send_data(vec![0; 70_000].into()).await.unwrap();
        assert!(timeout(TIMEOUT, reports.recv()).await.is_ok(), "request {number} was not forwarded");
        waiting.push(stream);
    }
}

#[tokio::test]
async fn a_session_for_which_no_descriptor_is_left_is_logged_as_busy() {
    if passed_in_own_process().await {
        return;
    }
    // Traffic may use seven eighths.
    setrlimit(Resource::Nofile, Rlimit { current: Some(256), maximum: Some(256) }).unwrap();
    let origin = Origin::echo().await;
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let (proxy, (mut app, listen), mut client) = (proxy(), app(protocol, &[origin.address]), None);
        // The PROXY header delays the connection to the target until the descriptors are gone.
        if protocol == Protocol::Tcp {
            app.ports[0].listen.proxy_protocol = ProxyMode::Require;
            app.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
        }
        serve(&proxy, &app).await;
        if protocol == Protocol::Tcp {
            client = Some(connect(listen).await);
            eventually("the connection is accepted", || proxy.connections() == 1).await;
        }
        let mut log = proxy.watch_log("web");
        let files =
            || repeat_with(|| File::open("/dev/null").unwrap()).take_while(|file| file.as_raw_fd() < 224);
        // The second pass takes one that the proxy had open for a moment.
        let _ballast: Vec<_> = files().chain(files()).collect();
        match &mut client {
            Some(client) => send(client, "PROXY UNKNOWN\r\n").await,
            None => _ = UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"a", listen).unwrap(),
        }
        let (_, batch) = timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
        assert_eq!(batch.records().next().unwrap().reason(), Reason::Busy, "{protocol:?}");
        proxy.shutdown(Duration::ZERO).await;
    }
}

#[tokio::test]
async fn a_request_to_an_http2_target_reserves_its_stream_window() {
    use flotilla_spec::UpstreamProtocol::{Auto, Http1, Http2};
    use tokio_util::either::Either;
    const BALLAST: usize = 256 << 20;
    if passed_in_own_process().await {
        return;
    }
    let budget = anon_memory_kib() * 1024 + BALLAST as u64 / 2;
    let proxy = proxy_with(|config| (config.workers, config.memory_budget) = (1, Some(budget)));
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let (_directory, ca_file) = ca.root_file();
    // Without free memory, an app is guaranteed 512 KiB.
    let (mut apps, mut origins) = (Vec::new(), Vec::new());
    for (name, protocol, alpn, admitted) in [
        ("h1", Http1, None, 8),
        ("h2", Http2, None, 4),
        ("tls-h1", Auto, Some("http/1.1"), 8),
        ("tls-h2", Auto, Some("h2"), 4),
    ] {
        let acceptor = alpn.map(|alpn| ca.acceptor_with("web", &[alpn]));
        let silent = Origin::new(move |stream| {
            let acceptor = acceptor.clone();
            Box::pin(async move {
                let mut stream = match acceptor {
                    Some(acceptor) => Either::Left(acceptor.accept(stream).await.unwrap()),
                    None => Either::Right(stream),
                };
                if name.ends_with("h2") {
                    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
                }
                let _ended = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
            })
        })
        .await;
        let (mut app, listen) = app(Protocol::Http, &[silent.address]);
        origins.push(silent);
        app.app = name.into();
        let pool = app.pools.get_mut("default").unwrap();
        let server_name = Some("web.test".to_owned());
        pool.upstream.protocol = protocol;
        pool.tls = alpn.map(|_| UpstreamTlsSettings {
            spec: UpstreamTls { server_name, ..UpstreamTls::default() },
            ca: ca_file.clone(),
            ..UpstreamTlsSettings::default()
        });
        serve(&proxy, &app).await;
        let mut clients = Vec::new();
        for _ in 0..=admitted {
            let mut client = connect(listen).await;
            send(&mut client, "OPTIONS / HTTP/1.1\r\nhost: a\r\nmax-forwards: 0\r\n\r\n").await;
            assert_eq!(status(&read_response(&mut client).await.0), 200);
            clients.push(client);
        }
        apps.push((name, admitted, clients));
    }
    let _ballast = std::hint::black_box(vec![1_u8; BALLAST]);
    eventually("the overload is detected", || proxy.is_overloaded()).await;
    for (name, admitted, clients) in &mut apps {
        let requests = clients.iter_mut().map(|client| Box::pin(get(client, "/")));
        assert_eq!(futures_util::future::select_all(requests).await.0.0, 503, "{name}");
        let are_waiting = async {
            while proxy.activity(name).await.requests != *admitted {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, are_waiting).await.expect(name);
    }
}

#[tokio::test]
async fn streams_of_every_kind_are_reset_if_they_stall_without_memory() {
    const BALLAST: usize = 256 << 20;
    const STREAMS: usize = 16;
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    if passed_in_own_process().await {
        return;
    }
    let budget = anon_memory_kib() * 1024 + BALLAST as u64 / 2;
    let proxy = proxy_with(|config| (config.workers, config.memory_budget) = (1, Some(budget)));
    let (ca, flood) = (TestCa::new(), watch::Sender::new(false));
    ca.issue("web", &["web.test"]);
    let (mut clients, mut kinds) = (Vec::new(), Vec::new());
    for kind in ["events", "events-tls", "events-h2", "websocket", "websocket-tls", "tcp", "tcp-tls"] {
        let (ended, flood) = (watch::Sender::new(0), flood.subscribe());
        let count = ended.subscribe();
        let origin = Origin::new(move |mut stream| {
            let (ended, mut flood) = (ended.clone(), flood.clone());
            Box::pin(async move {
                socket2::SockRef::from(&stream).set_send_buffer_size(64 << 10).unwrap();
                match read_head(&mut stream).await.unwrap().contains("websocket") {
                    true => send(&mut stream, format!("HTTP/1.1 101 x\r\n{UPGRADE}")).await,
                    false => send(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await,
                }
                flood.changed().await.unwrap();
                while stream.write_all(&[0; 8192]).await.is_ok() {}
                ended.send_modify(|ended| *ended += 1);
            })
        })
        .await;
        let (mut app, listen) =
            app(if kind.starts_with("tcp") { Protocol::Tcp } else { Protocol::Http }, &[origin.address]);
        app.app = kind.into();
        app.ports[0].tls = kind.ends_with("tls").then(|| ca.tls(&["web"]));
        app.ports[0].listen.socket.send_buffer = 16 << 10;
        serve(&proxy, &app).await;
        let request = format!(
            "GET / HTTP/1.1\r\nhost: web.test\r\n{}",
            if kind.starts_with("web") { UPGRADE } else { "\r\n" }
        );
        for _ in 0..STREAMS {
            let client: Box<dyn AsyncWrite> = if kind.ends_with("h2") {
                let mut raw = RawH2Conn::download(connect(listen).await).await;
                assert_eq!(raw.outcome(false).await, Outcome::Status(200));
                Box::new(raw.0)
            } else if kind.ends_with("tls") {
                let mut client = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
                client.write_all(request.as_bytes()).await.unwrap();
                client.read_u8().await.unwrap();
                Box::new(client)
            } else {
                let mut client = connect(listen).await;
                send(&mut client, &request).await;
                read_head(&mut client).await.unwrap();
                Box::new(client)
            };
            clients.push(client);
        }
        kinds.push((kind, count, origin));
    }
    let _ballast = std::hint::black_box(vec![1_u8; BALLAST]);
    eventually("the overload is detected", || proxy.is_overloaded()).await;
    assert_eq!(proxy.connections(), 7 * 16, "quiet streams stay");
    flood.send_replace(true);
    for (kind, ended, _origin) in &kinds {
        // The memory that each app is guaranteed is enough for twelve at most.
        eventually(kind, || *ended.borrow() >= STREAMS - 12).await;
    }
}

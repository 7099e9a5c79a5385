//! Exports traces and metrics to an OTLP collector that is built from the official protobuf definitions. A collector
//! that is unresponsive or down must not affect clients.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use flotilla_chaos_tests::{
    client::get,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use opentelemetry_proto::tonic::{
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind, status::StatusCode},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

mod collector;

use collector::{Collector, Transport};

use crate::PROGRAM;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// A test upstream server that records the head of each request.
struct Target {
    address: SocketAddr,
    heads: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl Target {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, heads) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<String>>>::default());
        let mut tasks = JoinSet::new();
        let recorded = Arc::clone(&heads);
        tasks.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                sessions.spawn(serve_connection(stream, Arc::clone(&recorded)));
            }
        });
        Self { address, heads, _tasks: tasks }
    }

    /// Returns the `traceparent` header that the target received with the request for `path`.
    fn traceparent(&self, path: &str) -> Option<String> {
        let heads = self.heads.lock().unwrap();
        let head = heads.iter().find(|head| head.starts_with(&format!("GET {path} "))).unwrap();
        head.lines()
            .find_map(|line| line.to_ascii_lowercase().strip_prefix("traceparent: ").map(str::to_owned))
    }
}

async fn serve_connection(mut stream: TcpStream, heads: Arc<Mutex<Vec<String>>>) {
    let mut head = Vec::new();
    loop {
        // EOF from a health check, or from a connection that is no longer needed.
        if !matches!(stream.read_buf(&mut head).await, Ok(1..)) {
            return;
        }
        if head.ends_with(b"\r\n\r\n") {
            heads.lock().unwrap().push(String::from_utf8(std::mem::take(&mut head)).unwrap());
            drop(stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await);
        }
    }
}

async fn start_node(otlp: String) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { extra_config: otlp, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    fleet
}

/// Sends a GET request with the given `traceparent` header, and asserts that the response status is 200. Returns
/// the client's address.
async fn send_traced(address: SocketAddr, path: &str, parent: &str) -> SocketAddr {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: web:81\r\nconnection: close\r\ntraceparent: {parent}\r\n\
                 tracestate: a=1\r\nuser-agent: test\r\nx-request-id: a\r\ntracestate: b=2\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    stream.local_addr().unwrap()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn attribute(attributes: &[KeyValue], key: &str) -> Option<String> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        Value::ArrayValue(array) => Some(format!("array of {}", array.values.len())),
        other => panic!("{key}: {other:?}"),
    }
}

/// Waits for the server span of the request for `path`, and returns it with its child spans.
async fn wait_for_trace(collector: &Collector, path: &str) -> (Span, Vec<Span>) {
    eventually(&format!("the collector has the trace of {path}"), SOON, async || {
        let spans = collector.spans();
        let is_match = |span: &&Span| attribute(&span.attributes, "url.path").as_deref() == Some(path);
        let request = spans.iter().find(is_match).cloned().ok_or(format!("{} other spans", spans.len()))?;
        let children = spans.into_iter().filter(|span| span.parent_span_id == request.span_id).collect();
        Ok::<_, String>((request, children))
    })
    .await
}

#[tokio::test]
async fn a_trace_has_spans_for_endpoint_picks_and_attempts_and_metrics_are_exported() {
    let collector = Collector::start(Transport::Grpc).await;
    let endpoint = collector.address();
    let fleet = start_node(format!(
        "[otlp]\nendpoint = \"http://{endpoint}\"\nheaders = {{ authorization = \"Bearer x\" }}\nmetrics_every = \"1s\""
    ))
    .await;
    let target = Target::start().await;
    // The listener is dropped immediately, so connections to this address are refused.
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let more = "check = \"none\"\ntrace = { sample = 1.0 }";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[closed, target.address], more)).await.assert_exit(0);
    let address = fleet.node(0).port(8080);

    for path in ["/1", "/2"] {
        assert_eq!(get(address, path).await.unwrap().0, 200);
    }
    for path in ["/1", "/2"] {
        let (request, children) = wait_for_trace(&collector, path).await;
        assert_eq!((request.name.as_str(), request.kind()), ("GET", SpanKind::Server));
        assert!(request.parent_span_id.is_empty(), "the proxy starts the trace");
        assert_eq!(attribute(&request.attributes, "http.response.status_code").as_deref(), Some("200"));
        assert_eq!(attribute(&request.attributes, "flotilla.app").as_deref(), Some("web"));
        assert_eq!(attribute(&request.attributes, "url.scheme").as_deref(), Some("http"));
        assert_eq!(attribute(&request.attributes, "flotilla.version").as_deref(), Some("1"));
        let of_kind = |kind| children.iter().filter(move |span| span.kind() == kind).collect::<Vec<_>>();
        let (picks, attempts) = (of_kind(SpanKind::Internal), of_kind(SpanKind::Client));
        assert_eq!(picks.len(), attempts.len(), "{children:#?}");
        for span in &children {
            assert_eq!(span.trace_id, request.trace_id);
            assert!(request.start_time_unix_nano <= span.start_time_unix_nano + 1_000_000, "{children:#?}");
            assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        }
        let last = attempts.last().unwrap();
        let sent = format!("00-{}-{}-01", hex(&request.trace_id), hex(&last.span_id));
        assert_eq!(target.traceparent(path), Some(sent), "the parent of the target's span is the attempt");
        assert_eq!(attribute(&last.attributes, "network.protocol.version").as_deref(), Some("1.1"));
        assert_eq!(attribute(&last.attributes, "network.peer.port"), Some(target.address.port().to_string()));
        assert_eq!(attribute(&last.attributes, "flotilla.result").as_deref(), Some("served"));
        assert_eq!(attribute(&last.attributes, "server.port"), Some(target.address.port().to_string()));
        assert_eq!(attribute(&last.attributes, "url.full"), Some(format!("http://{}{path}", target.address)));
        assert_eq!(attribute(&last.attributes, "http.response.status_code").as_deref(), Some("200"));
    }
    let failed = eventually("a first attempt goes to the closed port", SOON, async || {
        assert_eq!(get(address, "/more").await?.0, 200);
        let is_match =
            |span: &Span| attribute(&span.attributes, "flotilla.result").as_deref() == Some("failed");
        collector.spans().into_iter().find(is_match).ok_or("not yet".to_owned())
    })
    .await;
    assert_eq!(attribute(&failed.attributes, "server.port"), Some(closed.port().to_string()));
    assert_eq!(attribute(&failed.attributes, "error.type").as_deref(), Some("no_response"));
    assert_eq!(attribute(&failed.attributes, "http.response.status_code"), None);
    assert_eq!(failed.status.unwrap().code(), StatusCode::Error);
    let next = collector.spans().into_iter().filter(|span| span.parent_span_id == failed.parent_span_id);
    let next = next.filter_map(|span| attribute(&span.attributes, "http.request.resend_count"));
    assert_eq!(next.collect::<Vec<_>>(), ["1"]);

    // The sampled flag of an incoming `traceparent` decides whether the trace is recorded.
    let [sampled, unsampled] = ["01", "00"].map(|flags| format!("00-{TRACE}-00f067aa0ba902b7-{flags}"));
    send_traced(address, "/not", &unsampled).await;
    let client = send_traced(address, "/sampled", &sampled).await;
    let (request, children) = wait_for_trace(&collector, "/sampled").await;
    assert_eq!(
        (hex(&request.trace_id), hex(&request.parent_span_id)),
        (TRACE.to_owned(), "00f067aa0ba902b7".to_owned())
    );
    let server = ["server.address", "server.port"].map(|key| attribute(&request.attributes, key).unwrap());
    assert_eq!(server, ["web", "81"]);
    assert_eq!(request.trace_state, "a=1,b=2");
    assert_eq!(attribute(&request.attributes, "user_agent.original").as_deref(), Some("test"));
    let request_id = attribute(&request.attributes, "http.request.header.x-request-id");
    assert_eq!(request_id.as_deref(), Some("array of 1"));
    let peer = ["network.peer.address", "network.peer.port"].map(|key| attribute(&request.attributes, key));
    assert_eq!(peer, [Some(client.ip().to_string()), Some(client.port().to_string())]);
    let attempt = children.iter().rfind(|span| span.kind() == SpanKind::Client).unwrap();
    assert_eq!(target.traceparent("/sampled"), Some(format!("00-{TRACE}-{}-01", hex(&attempt.span_id))));
    assert_eq!(target.traceparent("/not"), Some(unsampled), "the header is forwarded unchanged");
    let paths = collector.spans();
    assert!(paths.iter().all(|span| attribute(&span.attributes, "url.path").as_deref() != Some("/not")));

    eventually("metrics are exported too", SOON, async || {
        collector.metric("flotilla_http_requests_total").filter(|count| *count > 4).ok_or("too few requests")
    })
    .await;
    assert_eq!(collector.authorization().as_deref(), Some("Bearer x"));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn traces_are_exported_over_https() {
    let collector = Collector::start(Transport::Https).await;
    let ca = collector.ca_file();
    let port = collector.address().port();
    let fleet = start_node(format!(
        "[otlp]\nendpoint = \"https://localhost:{port}/otlp\"\nprotocol = \"http\"\nca = {ca:?}\nmetrics_every = \"1s\""
    ))
    .await;
    let target = Target::start().await;
    let more = "trace = { sample = 1.0 }\n[[app.route]]\nname = \"api\"\nmatch = { path_prefix = \"/api\" }\npool = \"default\"";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[target.address], more)).await.assert_exit(0);
    assert_eq!(get(fleet.node(0).port(8080), "/api/1").await.unwrap().0, 200);
    let (request, children) = wait_for_trace(&collector, "/api/1").await;
    assert_eq!((request.name.as_str(), children.len()), ("GET api", 2));
    eventually("metrics are exported too", SOON, async || {
        collector.metric("flotilla_http_requests_total").filter(|count| *count == 1).ok_or("none")
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_unreachable_or_unresponsive_collector_loses_traces_but_delays_no_request() {
    // The kernel accepts connections to this listener, but nothing ever responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let absent = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    for endpoint in [silent.local_addr().unwrap(), absent] {
        let fleet =
            start_node(format!("[otlp]\nendpoint = \"http://{endpoint}\"\nmetrics_every = \"0s\"")).await;
        let target = Target::start().await;
        fleet
            .apply(&spec::app("web", "\"http:8080\"", &[target.address], "trace = { sample = 1.0 }"))
            .await
            .assert_exit(0);
        let node = fleet.node(0);
        for number in 0..100 {
            assert_eq!(get(node.port(8080), &format!("/{number}")).await.unwrap().0, 200);
        }
        if endpoint == absent {
            eventually("the dropped traces are counted", SOON, async || {
                let (_, metrics) = get(node.admin_address(), "/metrics").await?;
                let lost = metrics
                    .lines()
                    .find_map(|line| line.strip_prefix("flotilla_traces_lost_total{reason=\"receiver\"} "));
                if lost == Some("100") { Ok(()) } else { Err(format!("{lost:?}")) }
            })
            .await;
            assert_eq!(
                node.log().matches("failed to export to the OTLP collector").count(),
                1,
                "{}",
                node.log()
            );
            let collector = Collector::start_at(Transport::Grpc, absent).await;
            assert_eq!(get(node.port(8080), "/again").await.unwrap().0, 200);
            wait_for_trace(&collector, "/again").await;
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn without_a_configured_ca_the_system_roots_are_used() {
    let collector = Collector::start(Transport::Https).await;
    let port = collector.address().port();
    let extra_config = format!(
        "[otlp]\nendpoint = \"https://localhost:{port}/otlp\"\nprotocol = \"http\"\nmetrics_every = \"1s\""
    );
    let environment = vec![("SSL_CERT_FILE".to_owned(), collector.ca_file().display().to_string())];
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { extra_config, environment, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    eventually("metrics are exported", SOON, async || {
        collector.metric("flotilla_raft_leader_changes_total").ok_or("none")
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_standard_environment_variables_configure_the_export() {
    let collector = Collector::start(Transport::Grpc).await;
    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*format!("http://{}", collector.address())),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20x"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "soon"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "500"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { environment: environment.into(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let target = Target::start().await;
    let more = "trace = { sample = 1.0 }\n[[app.route]]\nname = \"api\"\nmatch = { path_prefix = \"/api\" }\n\
                pool = \"default\"\nrewrite = { strip_prefix = \"/api\" }";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[target.address], more)).await.assert_exit(0);
    assert_eq!(get(fleet.node(0).port(8080), "/api/1?secret").await.unwrap().0, 200);
    let (_, children) = wait_for_trace(&collector, "/api/1").await;
    let url = children.iter().find_map(|span| attribute(&span.attributes, "url.full"));
    assert_eq!(url, Some(format!("http://{}/1", target.address)), "the rewritten path, without the query");
    assert_eq!(collector.authorization().as_deref(), Some("Bearer x"));
    eventually("metrics are exported too", SOON, async || {
        collector.metric("flotilla_http_requests_total").ok_or("none")
    })
    .await;
    fleet.node(0).wait_for_log("OTEL_EXPORTER_OTLP_TIMEOUT: `soon`").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_export_request_is_sent_before_the_delay_in_retry_after() {
    // Longer than the first retry delay and the export interval.
    const DELAY: std::time::Duration = std::time::Duration::from_secs(3);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap();
    let config =
        format!("[otlp]\nendpoint = \"http://{endpoint}\"\nprotocol = \"http\"\nmetrics_every = \"100ms\"");
    let _fleet = start_node(config).await;
    let mut throttled_at: Option<tokio::time::Instant> = None;
    // The fifth request is a new export, after the retries of the first one are used up.
    for _ in 0..5 {
        let (stream, _) = tokio::time::timeout(SOON, listener.accept()).await.unwrap().unwrap();
        assert!(throttled_at.is_none_or(|at| at.elapsed() >= DELAY), "the request came too early");
        throttled_at = Some(tokio::time::Instant::now());
        let throttle = hyper::service::service_fn(async |request: http::Request<hyper::body::Incoming>| {
            http_body_util::BodyExt::collect(request.into_body()).await.unwrap();
            http::Response::builder().status(429).header("retry-after", DELAY.as_secs()).body(String::new())
        });
        let mut server = hyper::server::conn::http1::Builder::new();
        server
            .keep_alive(false)
            .serve_connection(hyper_util::rt::TokioIo::new(stream), throttle)
            .await
            .unwrap();
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn long_urls_do_not_make_an_export_too_large() {
    let collector = Collector::start(Transport::Grpc).await;
    let fleet = start_node(format!("[otlp]\nendpoint = \"http://{}\"", collector.address())).await;
    let target = Target::start().await;
    fleet
        .apply(&spec::app("web", "\"http:8080\"", &[target.address], "trace.sample = 1.0"))
        .await
        .assert_exit(0);
    let path = format!("/{}", "a".repeat(8_000));
    let client = |_| async {
        for _ in 0..60 {
            assert_eq!(get(fleet.node(0).port(8080), &path).await.unwrap().0, 200);
        }
    };
    futures_util::future::join_all((0..10).map(client)).await;
    eventually("each request has its three spans", SOON, async || match collector.spans().len() {
        1_800.. => Ok(()),
        count => Err(count.to_string()),
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_connection_to_a_silent_collector_is_replaced() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap();
    let _fleet = start_node(format!("[otlp]\nendpoint = 'http://{endpoint}'\nmetrics_every = '1s'")).await;
    let _silent = listener.accept().await.unwrap();
    tokio::time::timeout(2 * SOON, listener.accept()).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_request_that_ends_in_a_replaced_process_has_its_span() {
    let collector = Collector::start(Transport::Grpc).await;
    let fleet = start_node(format!("[otlp]\nendpoint = 'http://{}'", collector.address())).await;
    let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let app = spec::app(
        "web",
        "'http:8080'",
        &[target.local_addr().unwrap()],
        "trace.sample = 1.0\ncheck = 'none'",
    );
    fleet.apply(&app).await.assert_exit(0);
    let respond = async {
        let (mut stream, _) = target.accept().await.unwrap();
        crate::half_dead::reload(&fleet).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        stream
    };
    let (response, _stream) = tokio::join!(get(fleet.node(0).port(8080), "/old"), respond);
    assert_eq!(response.unwrap().0, 200);
    wait_for_trace(&collector, "/old").await;
}

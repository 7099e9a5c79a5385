//! Exposes the individual steps of request processing to the microbenchmarks in `benches/micro.rs`. Not part of the
//! public API.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    task::{Context, Waker},
};

use flotilla_http::{h1::Framing, head::Head};
use flotilla_net::metrics::{AppMetrics, Registry, TargetMetrics};
use flotilla_rules::{
    headers::{self, ClientInfo, RequestOptions, ResponseOptions},
    model::{PoolSettings, RouteSettings},
    route::{PathForm, RouteRequest, Router},
};
use flotilla_spec::UpstreamProtocol;
use http::Method;

use crate::upstream::{
    Endpoint, EndpointSet,
    balance::{Candidates, Strategies},
    conn::UpstreamConn,
    conn_pool::{DialKey, EndpointSettings, LocalEndpoint},
};

/// A closure that runs one benchmarked step per call.
pub type Step = Box<dyn FnMut()>;

/// Typical request headers of a browser.
const HEADERS: [(&str, &str); 9] = [
    ("Host", "shop.example.com"),
    ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"),
    ("Accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"),
    ("Accept-Language", "en-US,en;q=0.5"),
    ("Accept-Encoding", "gzip, deflate, br, zstd"),
    ("Connection", "keep-alive"),
    ("Cookie", "session=4b1d3a6b5f2c48e0b7a1d6c2e9f03857"),
    ("Referer", "https://shop.example.com/"),
    ("DNT", "1"),
];

fn request() -> String {
    let headers: String = HEADERS.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("GET /articles/4711?from=list HTTP/1.1\r\n{headers}\r\n")
}

const RESPONSE: &str = "HTTP/1.1 200 OK\r\nServer: origin\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\
    Content-Type: text/html; charset=utf-8\r\nContent-Length: 4711\r\nConnection: keep-alive\r\n\
    ETag: \"4711-5a\"\r\nCache-Control: max-age=60\r\n\r\n";

/// Returns a benchmark that parses an HTTP request line and headers.
pub fn parse() -> Step {
    let (text, mut head) = (request(), Head::default());
    Box::new(move || assert_eq!(head.parse_request(text.as_bytes(), HEAD_BYTES_MAX), Ok(Some(text.len()))))
}

const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Returns a benchmark that finds the pool for a host among `hosts` routes.
pub fn route(hosts: usize) -> Step {
    let name = |number| format!("shop-{number}.example.com");
    let routes: Vec<RouteSettings> =
        (0..hosts).map(|number| RouteSettings::hosts(&name(number), [name(number)], "shops")).collect();
    let router =
        Router::new(&routes, &["shops".to_owned()], PathForm::Normalized, &[]).expect("valid routes");
    let host = name(hosts / 2);
    Box::new(move || {
        let request = RouteRequest {
            path: "/articles/4711",
            method: &Method::GET,
            ..RouteRequest::from_server_name(&host)
        };
        assert!(router.route(&request).is_some());
    })
}

/// Returns a benchmark that parses and validates a request head, prepares it for forwarding, and serializes it.
pub fn rewrite_request() -> Step {
    let (text, mut head, mut out) = (request(), Head::default(), Vec::new());
    let client_info = ClientInfo::new(SocketAddr::from((Ipv4Addr::new(192, 0, 2, 7), 4711)), 8080, false);
    Box::new(move || {
        assert_eq!(head.parse_request(text.as_bytes(), HEAD_BYTES_MAX), Ok(Some(text.len())));
        let body = headers::check_request(&head, &Method::GET).expect("the request is valid");
        headers::set_forwarding_headers(&mut head, &client_info);
        headers::sanitize_request(&mut head, RequestOptions { upgrade: false, body, default_host: "target" });
        out.clear();
        head.write_request_line(&mut out);
        head.write_headers(&mut out);
        std::hint::black_box(&out);
    })
}

/// Returns a benchmark that parses and validates a response head, prepares it for the client, and serializes it.
pub fn rewrite_response() -> Step {
    let (mut head, mut out) = (Head::default(), Vec::new());
    let options = ResponseOptions { upgrade: false, chunked: false, connection: None, date: b"" };
    Box::new(move || {
        assert_eq!(head.parse_response(RESPONSE.as_bytes(), HEAD_BYTES_MAX), Ok(Some(RESPONSE.len())));
        assert_eq!(headers::check_response(&head, false), Ok(Framing::Length(4711)));
        headers::sanitize_response(&mut head, &options);
        out.clear();
        head.write_status_line(&mut out);
        head.write_headers(&mut out);
        std::hint::black_box(&out);
    })
}

/// Returns a benchmark step that picks one upstream endpoint with the load balancing `strategy`. `endpoints` is the
/// number of endpoints in the pool.
pub fn pick(strategy: &str, endpoints: u16) -> Step {
    let endpoint = |port| Endpoint::new(address(port), "a", 100);
    let mut set = EndpointSet::new((1..=endpoints).map(endpoint).collect(), (0..endpoints.into()).collect());
    let strategies = Strategies::default();
    if let Some(layout) = strategies.layout(strategy) {
        set = set.with_layout(&layout);
    }
    let balance = strategies.get(strategy).expect("a known strategy");
    let mut random = 1_u64;
    Box::new(move || {
        random = random.wrapping_mul(0x2545_F491_4F6C_DD1D).rotate_left(17);
        let (pending, latency) = (&|_| 1, &|_| Some(100.0));
        let key = Some(random);
        let candidates = Candidates { set: &set, pending, latency, key, tried: &[], random };
        assert!(balance.pick(&candidates).is_some());
    })
}

/// Returns a benchmark that takes a connection out of the upstream connection pool, which checks that it is still open,
/// and puts it back.
///
/// # Panics
///
/// Panics if there is no loopback interface.
pub fn pool() -> Step {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
    let app = Arc::from("app");
    let registry = Registry::default();
    let counters = registry.add(AppMetrics::new(&app, metrics::Counter::noop()));
    let load = registry.add(TargetMetrics::new(&app, &Arc::from("a")));
    let endpoint = LocalEndpoint::new(
        DialKey {
            address: address(1).into(),
            target: "a:1".into(),
            settings: EndpointSettings::new(&PoolSettings::default(), None),
        },
        counters.clone(),
        load,
    );
    let (connection, peer) = runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(address(0)).await.expect("a port");
        let stream = tokio::net::TcpStream::connect(listener.local_addr().expect("a bound listener")).await;
        let (peer, _) = listener.accept().await.expect("a connection");
        (UpstreamConn::new(stream.expect("a connection").into(), &counters), peer)
    });
    endpoint.checkin(connection, 0);
    Box::new(move || {
        let _open = (&runtime, &peer);
        let connection = endpoint
            .checkout(&mut Context::from_waker(Waker::noop()), UpstreamProtocol::Http1)
            .expect("the pooled connection is still open");
        endpoint.checkin(connection, 0);
    })
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

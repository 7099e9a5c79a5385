//! A test harness that runs a proxy with WebAssembly filters between a client and upstream targets, and records a
//! transcript of what each side receives.

use std::{fmt::Write as _, fs, net::SocketAddr, path::Path, time::Duration};

use bytes::Bytes;
use flotilla_chaos_tests::{filters, peers, poll::eventually, process::SOON};
use flotilla_node::proxy::upstream::one_shot;
use futures_util::stream;
use http::Request;
use http_body_util::{BodyExt as _, Empty, StreamBody, combinators::BoxBody};
use hyper::body::Frame;
use tokio::{net::TcpStream, task::JoinSet};

use super::{
    grpc,
    proxy::{Proxy, ProxyKind, TestEnv},
    targets::{self, RequestLog},
};

/// An HTTP request that a WebAssembly filter test sends to the proxy.
#[derive(Clone)]
pub(crate) struct TestRequest {
    method: &'static str,
    path: &'static str,
    headers: Vec<(&'static str, &'static str)>,
    chunks: Vec<&'static str>,
}

pub(crate) fn get(path: &'static str) -> TestRequest {
    TestRequest { method: "GET", path, headers: Vec::new(), chunks: Vec::new() }
}

/// Builds a POST request whose body is sent in these chunks. It has `Content-Length` only if there is a single chunk.
pub(crate) fn post(path: &'static str, chunks: &[&'static str]) -> TestRequest {
    TestRequest { method: "POST", chunks: chunks.to_vec(), ..get(path) }
}

impl TestRequest {
    pub(crate) fn with_headers(mut self, headers: &[(&'static str, &'static str)]) -> TestRequest {
        self.headers.extend(headers);
        self
    }
}

pub(crate) struct Harness {
    proxy: Proxy,
    env: TestEnv,
    request_log: RequestLog,
    transcript: String,
    _targets: JoinSet<()>,
}

/// Runs a WebAssembly filter test against both Envoy and Flotilla. The record of what the client and the backends
/// received must match the file in `testdata/filters`, which `UPDATE=1` regenerates from Envoy. `filters` holds the
/// module name and the configuration of each filter.
pub(crate) async fn check_scenario(
    name: &str,
    filters: &[(&str, &str)],
    scenario: impl AsyncFn(&mut Harness),
) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/filters/{name}.txt"));
    for kind in [ProxyKind::Envoy, ProxyKind::Flotilla] {
        if kind == ProxyKind::Envoy && peers::program("envoy").is_none() {
            continue;
        }
        let Some(mut harness) = Harness::start(kind, filters).await else { return };
        scenario(&mut harness).await;
        let transcript = harness.transcript();
        if kind == ProxyKind::Envoy && std::env::var_os("UPDATE").is_some() {
            fs::write(&file, &transcript).unwrap();
        }
        let expected = fs::read_to_string(&file).unwrap_or_default();
        assert!(transcript == expected, "transcript of {kind:?}:\n{transcript}\nexpected:\n{expected}");
    }
}

/// Returns the output of a `flotilla proxy` process that fails to start with the given WebAssembly filters, or `None`
/// if the filter modules cannot be built.
pub(crate) async fn startup_error(filters: &[(&str, &str)]) -> Option<String> {
    let env = TestEnv::new();
    let proxy = Proxy::start(ProxyKind::Flotilla, &env, filters::modules()?, filters);
    let ended =
        eventually("the proxy exits", SOON, async || proxy.check_running().err().ok_or("still running"));
    Some(ended.await)
}

impl Harness {
    /// Starts the backend servers and the proxy for a WebAssembly filter test. Returns `None` if the filters cannot be
    /// built on the test host.
    pub(crate) async fn start(kind: ProxyKind, filters: &[(&str, &str)]) -> Option<Harness> {
        let modules = filters::modules()?;
        let env = TestEnv::new();
        let (request_log, mut tasks) = (RequestLog::default(), JoinSet::new());
        for (name, address) in env.targets() {
            // The target `gone` has no listener on purpose.
            if name != "gone" {
                targets::serve(&mut tasks, name, address, request_log.clone()).await;
            }
        }
        let proxy = Proxy::start(kind, &env, modules, filters);
        eventually("the proxy accepts connections", SOON, async || {
            proxy.check_running()?;
            TcpStream::connect(env.proxy_address()).await.map_err(|err| err.to_string())
        })
        .await;
        Some(Harness { proxy, env, request_log, transcript: String::new(), _targets: tasks })
    }

    /// Sends a request through the proxy, and adds what the upstream targets and the client received to the test
    /// transcript.
    pub(crate) async fn record_request(&mut self, request: TestRequest) {
        let TestRequest { method, path, headers, chunks } = &request;
        let headers = headers.iter().map(|(name, value)| format!("{name}: {value}\n"));
        let mut request_text = format!("{method} {path}\n{}", headers.collect::<String>());
        if !chunks.is_empty() {
            writeln!(request_text, "\n{}", chunks.join("|")).unwrap();
        }
        let response = send(self.env.proxy_address(), &request).await.map(|response| response.text());
        self.record_exchange(&request_text, &response.unwrap_or_else(|_| "(cut off)\n".to_owned()));
    }

    /// Calls a gRPC method, and records what the target and the client received.
    pub(crate) async fn record_grpc_call(&mut self, method: &str) {
        let response = grpc::call(self.env.proxy_address(), method).await;
        self.record_exchange(&format!("call {method}\n"), &response);
    }

    /// Sends a test request to the proxy and returns the HTTP status of the response.
    pub(crate) async fn status(&self, request: TestRequest) -> u16 {
        send(self.env.proxy_address(), &request).await.unwrap().status
    }

    /// Repeats a request until the response has the given status. The attempts are not recorded in the test's
    /// transcript.
    pub(crate) async fn wait_for_status(&mut self, within: Duration, request: TestRequest, status: u16) {
        eventually(&format!("{status}"), within, async || {
            match send(self.env.proxy_address(), &request).await {
                Ok(response) if response.status == status => Ok(()),
                Ok(response) => Err(response.text()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
        self.request_log.take();
    }

    /// Repeats a test request through the proxy until the response has the expected body.
    pub(crate) async fn wait_for_body(&mut self, within: Duration, request: TestRequest, body: &str) {
        eventually(body, within, async || match send(self.env.proxy_address(), &request).await {
            Ok(response) if response.body == body => Ok(()),
            Ok(response) => Err(response.text()),
            Err(error) => Err(error.to_string()),
        })
        .await;
    }

    /// Waits until the WebAssembly filter's log ends with the text `last`, and adds the whole log to the test's
    /// transcript.
    pub(crate) async fn record_log(&mut self, last: &str) {
        let log = eventually(last, SOON, async || {
            let log = self.proxy.filter_log();
            if log.ends_with(&format!("{last}\n")) { Ok(log) } else { Err(log) }
        })
        .await;
        write!(self.transcript, "# the log\n{log}").unwrap();
    }

    fn record_exchange(&mut self, request_text: &str, response: &str) {
        for (mark, text) in [("> ", request_text), ("    ", &*self.request_log.take()), ("< ", response)] {
            for line in text.lines() {
                writeln!(self.transcript, "{}", format!("{mark}{line}").trim_end()).unwrap();
            }
        }
        self.transcript.push('\n');
    }

    fn transcript(&self) -> String {
        self.env.normalize_addresses(&self.transcript)
    }
}

struct TestResponse {
    status: u16,
    headers: String,
    body: String,
}

impl TestResponse {
    fn text(self) -> String {
        let TestResponse { status, headers, body } = self;
        let is_long = body.len() > 10_000;
        let body = if is_long { format!("({} bytes)", body.len()) } else { body };
        format!("{status}\n{headers}\n{body}")
    }
}

async fn send(address: SocketAddr, spec: &TestRequest) -> hyper::Result<TestResponse> {
    let stream = TcpStream::connect(address).await.unwrap();
    let mut request = Request::builder().method(spec.method).uri(spec.path).header("host", "web.test");
    for (name, value) in &spec.headers {
        request = request.header(*name, *value);
    }
    if let [body_chunk] = spec.chunks[..] {
        request = request.header("content-length", body_chunk.len());
    }
    let chunks =
        spec.chunks.clone().into_iter().map(|chunk| Ok(Frame::data(Bytes::from_static(chunk.as_bytes()))));
    let body: BoxBody<Bytes, !> = match spec.chunks.is_empty() {
        true => Empty::new().boxed(),
        false => StreamBody::new(stream::iter(chunks)).boxed(),
    };
    let request = request.body(body).unwrap();
    let (head, body) = one_shot::send(stream, request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok(TestResponse {
        status: head.status.as_u16(),
        headers: targets::format_headers(&head.headers),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

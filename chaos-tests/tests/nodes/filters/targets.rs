//! Upstream servers for the WebAssembly filter tests. They record the requests that they receive.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, combinators::BoxBody};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::grpc;

/// Name prefixes of the HTTP headers that differ between Envoy and Flotilla, because each proxy adds its own.
const PROXY_SPECIFIC_HEADERS: &[&str] =
    &["x-forwarded-", "x-envoy-", "x-request-id", "x-real-ip", "forwarded", "via", "date", "server"];

/// A text log of the requests that the test's upstream servers have received, in order of completion.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestLog(Arc<Mutex<String>>);

impl RequestLog {
    pub(crate) fn record(&self, text: &str) {
        self.0.lock().unwrap().push_str(text);
    }

    pub(crate) fn take(&self) -> String {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// Formats HTTP headers as sorted lines, omitting those that Envoy and Flotilla each add on their own, such as `via`.
pub(crate) fn format_headers(headers: &HeaderMap) -> String {
    let lines = headers
        .iter()
        .map(|(name, value)| format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes())));
    let mut lines: Vec<_> =
        lines.filter(|line| !PROXY_SPECIFIC_HEADERS.iter().any(|prefix| line.starts_with(prefix))).collect();
    // The values of one header keep their order.
    lines.sort_by(|one, other| one.split(':').next().cmp(&other.split(':').next()));
    lines.concat()
}

/// Runs the test backend called `name` at `address` until the task set `tasks` is dropped.
pub(crate) async fn serve(
    tasks: &mut JoinSet<()>,
    name: &'static str,
    address: SocketAddr,
    request_log: RequestLog,
) {
    let listener = TcpListener::bind(address).await.unwrap();
    tasks.spawn(async move {
        let mut sessions = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let request_log = request_log.clone();
            sessions.spawn(async move {
                match name {
                    "calls" => grpc::serve_connection(stream, request_log).await,
                    _ => serve_connection(name, stream, request_log).await,
                }
            });
        }
    });
}

async fn serve_connection(name: &str, stream: TcpStream, request_log: RequestLog) {
    let service = service_fn(async |request| respond(name, request, &request_log).await);
    // Ignore errors: in some tests the client disconnects on purpose.
    let _result = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

async fn respond(
    name: &str,
    request: Request<Incoming>,
    request_log: &RequestLog,
) -> hyper::Result<Response<BoxBody<Bytes, !>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let body = String::from_utf8_lossy(&body);
    let path = head.uri.path();
    if name != "words" {
        let mut text = format!("{name}: {} {}\n{}", head.method, head.uri, format_headers(&head.headers));
        if !body.is_empty() {
            writeln!(text, "\n{body}").unwrap();
        }
        request_log.record(&text);
    }
    let mut response = Response::builder().header("x-answer", "yes");
    let response_body = match (name, path) {
        ("auth", _) => match head.headers.get("x-key").map(|key| key.as_bytes()) {
            Some(b"good") => {
                response = response.header("x-user", "ann");
                "welcome".to_owned()
            }
            Some(b"slow") => {
                tokio::time::sleep(Duration::from_secs(60)).await;
                "too late".to_owned()
            }
            _ => {
                response = response.status(StatusCode::UNAUTHORIZED);
                "nobody knows you".to_owned()
            }
        },
        ("words", _) => "plenty".to_owned(),
        (_, "/large") => "0123456789".repeat(20_000),
        (_, path) => {
            if let Some(status) = path.strip_prefix("/status/") {
                response = response.status(status);
            }
            if let Some(how) = path.strip_prefix("/fail-later/") {
                response = response.header("x-fail", format!("/{how}"));
            }
            format!("{name} got {} bytes", body.len())
        }
    };
    Ok(response.body(Full::from(response_body).boxed()).unwrap())
}

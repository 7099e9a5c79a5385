//! An HTTP/1.1 server whose responses carry its name (`x-target`) and the token of the request (`x-token`).
//!
//! | request | response |
//! |---|---|
//! | `GET /bytes/N` | N bytes of [`Pattern`] |
//! | `GET /slow?ms=N` | after N ms: the name |
//! | `GET /fields` | the request headers, one per line |
//! | `POST /upload` | `BYTES CRC32`, or 400 when the body is not [`Pattern`] |
//! | anything with `Upgrade` | 101, then an echo |
//! | anything else | the name |
//!
//! After [`Http::fail_with`], the server responds with that status to everything except upgrades.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{
    Method, Request, Response, StatusCode,
    header::{CONNECTION, HeaderValue, UPGRADE},
};
use http_body_util::{BodyExt as _, Full, combinators::BoxBody};
use hyper::{
    body::{Body, Frame, Incoming, SizeHint},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{copy, split},
    net::TcpStream,
};

use super::{Server, pattern::Pattern};

/// Size in bytes of the chunks in which the test HTTP server sends a response body.
const CHUNK_BYTES: u64 = 64 * 1024;

#[derive(Debug)]
pub struct Http {
    state: Arc<State>,
    server: Server,
}

#[derive(Debug)]
struct State {
    name: HeaderValue,
    /// The status code that the test origin returns for every request, or 0 for normal behaviour.
    forced_status: AtomicU16,
    requests: AtomicU64,
    connections: AtomicU64,
}

impl Http {
    pub fn start(name: &str) -> Self {
        Self::start_at(name, SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port")
    }

    /// Starts a test HTTP origin like [`Http::start`], but on `address`, which must be free.
    pub fn start_at(name: &str, address: SocketAddr) -> io::Result<Self> {
        let state = Arc::new(State {
            name: HeaderValue::from_str(name).unwrap(),
            forced_status: AtomicU16::new(0),
            requests: AtomicU64::new(0),
            connections: AtomicU64::new(0),
        });
        let server = Server::start_at(name, address, sessions(state.clone()))?;
        Ok(Self { state, server })
    }

    pub fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Makes the test origin respond with this status to all further requests, including `/healthz`.
    pub fn fail_with(&self, status: StatusCode) {
        self.state.forced_status.store(status.as_u16(), Ordering::Relaxed);
    }

    pub fn recover(&self) {
        self.state.forced_status.store(0, Ordering::Relaxed);
    }

    /// Returns the number of requests that the test origin has received so far, including health checks.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that the test origin has accepted so far.
    pub fn connections(&self) -> u64 {
        self.state.connections.load(Ordering::Relaxed)
    }
}

fn sessions(state: Arc<State>) -> impl Fn(TcpStream) -> BoxFuture<'static, ()> + Send {
    move |stream| {
        state.connections.fetch_add(1, Ordering::Relaxed);
        let state = state.clone();
        Box::pin(async move {
            let (upgraded, mut upgrades) = tokio::sync::mpsc::channel(1);
            let service = service_fn(|request| handle_request(request, &state, &upgraded));
            let connection = http1::Builder::new()
                .half_close(true)
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades();
            // Errors are ignored: the client counts failed connections.
            drop(connection.await);
            if let Ok(upgrade) = upgrades.try_recv() {
                echo(upgrade).await;
            }
        })
    }
}

type BoxResponse = Response<BoxBody<Bytes, !>>;

async fn handle_request(
    mut request: Request<Incoming>,
    state: &State,
    upgraded: &tokio::sync::mpsc::Sender<hyper::upgrade::OnUpgrade>,
) -> Result<BoxResponse, hyper::Error> {
    state.requests.fetch_add(1, Ordering::Relaxed);
    let token = request.headers().get("x-token").cloned();
    let mut response = match request.headers().get(UPGRADE).cloned() {
        Some(protocol) => {
            drop(upgraded.try_send(hyper::upgrade::on(&mut request)));
            switching_protocols(protocol)
        }
        None => respond(request, state).await?,
    };
    response.headers_mut().insert("x-target", state.name.clone());
    if let Some(token) = token {
        response.headers_mut().insert("x-token", token);
    }
    Ok(response)
}

async fn respond(request: Request<Incoming>, state: &State) -> Result<BoxResponse, hyper::Error> {
    let path = request.uri().path().to_owned();
    let forced_status = state.forced_status.load(Ordering::Relaxed);
    if forced_status != 0 {
        let mut response = text("failing as told\n".to_owned());
        *response.status_mut() = StatusCode::from_u16(forced_status).expect("a status was stored");
        return Ok(response);
    }
    if let Some(count) = path.strip_prefix("/bytes/").and_then(|count| count.parse().ok()) {
        return Ok(Response::new(PatternBody { remaining: count, pattern: Pattern::default() }.boxed()));
    }
    if path == "/slow" {
        let ms = request.uri().query().and_then(|query| query.strip_prefix("ms=")?.parse().ok());
        tokio::time::sleep(Duration::from_millis(ms.unwrap_or(1_000))).await;
    }
    if path == "/fields" {
        let headers = request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap_or("?")));
        return Ok(text(headers.collect()));
    }
    if path == "/upload" && request.method() == Method::POST {
        return verify_upload(request.into_body()).await;
    }
    Ok(text(format!("{}\n", state.name.to_str().expect("the name came from a str"))))
}

fn text(text: String) -> BoxResponse {
    Response::new(Full::from(text).boxed())
}

fn switching_protocols(protocol: HeaderValue) -> BoxResponse {
    let mut response = text(String::new());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, protocol);
    response
}

async fn echo(upgrade: hyper::upgrade::OnUpgrade) {
    let Ok(stream) = upgrade.await else { return };
    let (mut read, mut write) = split(TokioIo::new(stream));
    if copy(&mut read, &mut write).await.is_ok() {
        drop(tokio::io::AsyncWriteExt::shutdown(&mut write).await);
    }
}

async fn verify_upload(mut body: Incoming) -> Result<BoxResponse, hyper::Error> {
    let mut pattern = Pattern::default();
    let mut crc = crc32fast::Hasher::new();
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame?.into_data() else { continue };
        crc.update(&chunk);
        if let Err(position) = pattern.check(&chunk) {
            let mut response = text(format!("byte {position} is wrong\n"));
            *response.status_mut() = StatusCode::BAD_REQUEST;
            return Ok(response);
        }
    }
    Ok(text(format!("{} {:08x}\n", pattern.position(), crc.finalize())))
}

/// An HTTP body with `remaining` bytes of a repeating test pattern and an exact size hint.
struct PatternBody {
    remaining: u64,
    pattern: Pattern,
}

impl Body for PatternBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let max = self.remaining.min(CHUNK_BYTES);
        let chunk = Bytes::copy_from_slice(self.pattern.next(max));
        self.remaining -= chunk.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

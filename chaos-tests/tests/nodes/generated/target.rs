//! The targets and the authorization service of one app. They record every request, and respond as its query says.
//!
//! Each server takes HTTP/1.1 and HTTP/2, with or without TLS and a PROXY header, and requests in UDP datagrams. These
//! request headers make it misbehave:
//!
//! | Header | The target |
//! |---|---|
//! | `x-target-holds: head` or `body` | pauses before the response, or in its middle, until [`Targets::release`] |
//! | `x-target-holds: events` | sends an event stream, which pauses in its middle likewise and never ends |
//! | `x-target-fails` | closes the connection in the middle of the response |
//! | `x-target-closes` | closes an HTTP/1.1 connection that has been used before, instead of responding |

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version, request::Parts};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    service::service_fn,
    upgrade::OnUpgrade,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::{either::Either, sync::CancellationToken};

use super::case::{Framework, Reply};

pub(super) const ETAG: &str = "\"v1\"";

/// Text that compresses well, and in which no piece equals another.
pub(super) static FILLER: LazyLock<Bytes> =
    LazyLock::new(|| (0..500_000).flat_map(|line| format!("{line:>15}\n").into_bytes()).collect());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Server {
    Main,
    /// Responds like `Main`.
    Replica,
    Other,
    Shadow,
    Auth,
}

pub(super) struct Targets {
    ports: Vec<u16>,
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    received: Mutex<Vec<Received>>,
    hold: Mutex<CancellationToken>,
}

#[derive(Clone)]
pub(super) struct Received {
    pub link: Link,
    pub head: Parts,
}

/// The connection on which a request arrived.
#[derive(Clone)]
pub(super) struct Link {
    pub server: Server,
    pub peer: SocketAddr,
    /// The version and the source address of a PROXY header.
    pub proxy_header: Option<String>,
    /// With TLS: the server name, and whether the proxy has presented a certificate.
    pub tls: Option<(Option<String>, bool)>,
}

type Body = UnsyncBoxBody<Bytes, io::Error>;

impl Targets {
    pub(super) async fn start(tls: &TlsAcceptor) -> Self {
        let (shared, mut tasks, mut ports) = (Arc::<Shared>::default(), JoinSet::new(), Vec::new());
        for server in [Server::Main, Server::Replica, Server::Other, Server::Shadow, Server::Auth] {
            let (listener, socket) = loop {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
                if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
                    break (listener, socket);
                }
            };
            ports.push(listener.local_addr().unwrap().port());
            tasks.spawn(accept(listener, server, tls.clone(), shared.clone()));
            tasks.spawn(serve_datagrams(Arc::new(socket), server, shared.clone()));
        }
        Self { ports, shared, _tasks: tasks }
    }

    pub(super) fn port(&self, server: Server) -> u16 {
        self.ports[server as usize]
    }

    pub(super) fn received(&self, is_wanted: impl Fn(&Received) -> bool) -> Vec<Received> {
        self.shared.received.lock().unwrap().iter().filter(|received| is_wanted(received)).cloned().collect()
    }

    /// Continues the responses that are held now.
    pub(super) fn release(&self) {
        std::mem::take(&mut *self.shared.hold.lock().unwrap()).cancel();
    }
}

impl Received {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(super) fn host(&self) -> &str {
        self.header("host")
            .or(self.head.uri.authority().map(http::uri::Authority::as_str))
            .unwrap_or_default()
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.head.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns the host that a web framework puts into links.
    fn public_host(&self) -> &str {
        let forwarded = self
            .header("forwarded")
            .and_then(|value| value.split([';', ',']).find_map(|pair| pair.trim().strip_prefix("host=")));
        forwarded.or(self.header("x-forwarded-host")).unwrap_or(self.host())
    }
}

async fn accept(listener: TcpListener, server: Server, tls: TlsAcceptor, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, peer) = listener.accept().await.unwrap();
        // The client of a failed request reports it.
        connections.spawn(serve(
            stream,
            Link { server, peer, proxy_header: None, tls: None },
            tls.clone(),
            shared.clone(),
        ));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(
    stream: TcpStream,
    mut link: Link,
    tls: TlsAcceptor,
    shared: Arc<Shared>,
) -> anyhow::Result<()> {
    const TLS_HANDSHAKE: u8 = 22;
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    link.proxy_header = read_proxy_header(&mut stream).await?;
    let stream = match stream.fill_buf().await?.first() {
        Some(&TLS_HANDSHAKE) => {
            let stream = tls.accept(stream).await?;
            let session = stream.get_ref().1;
            link.tls =
                Some((session.server_name().map(str::to_owned), session.peer_certificates().is_some()));
            Either::Left(stream)
        }
        _ => Either::Right(stream),
    };
    let (is_used, upgrade) = (AtomicBool::new(false), Mutex::<Option<OnUpgrade>>::default());
    let service = service_fn(|mut request: Request<Incoming>| {
        let is_reused = is_used.swap(true, Relaxed);
        if request.headers().contains_key("upgrade") || request.method() == Method::CONNECT {
            *upgrade.lock().unwrap() = Some(hyper::upgrade::on(&mut request));
        }
        let (link, shared) = (link.clone(), shared.clone());
        async move {
            if is_reused
                && request.version() == Version::HTTP_11
                && request.headers().contains_key("x-target-closes")
            {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            handle(request.map(|body| body.map_err(io::Error::other).boxed_unsync()), link, &shared).await
        }
    });
    let builder = auto::Builder::new(TokioExecutor::new());
    builder
        .serve_connection_with_upgrades(TokioIo::new(stream), service)
        .await
        .map_err(anyhow::Error::from_boxed)?;
    if let Some(upgrade) = upgrade.into_inner()? {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await?));
        tokio::io::copy(&mut reader, &mut writer).await?;
    }
    Ok(())
}

async fn read_proxy_header(stream: &mut BufReader<TcpStream>) -> io::Result<Option<String>> {
    let start = stream.fill_buf().await?;
    if start.starts_with(b"PROXY ") {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        return Ok(Some(format!("v1 {:?}", line.split(' ').nth(2))));
    }
    if !start.starts_with(b"\r\n\r\n\0") {
        return Ok(None);
    }
    stream.read_exact(&mut [0; 14]).await?;
    let mut addresses = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut addresses).await?;
    Ok(Some(format!("v2 {:?}", addresses.first_chunk::<4>())))
}

/// A datagram has a method and a URI, and then a header on each line. The response has the status and the start of the body.
async fn serve_datagrams(socket: Arc<UdpSocket>, server: Server, shared: Arc<Shared>) {
    let (mut buffer, mut requests) = (vec![0; 1 << 16], JoinSet::new());
    loop {
        let (length, peer) = socket.recv_from(&mut buffer).await.unwrap();
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        let (socket, shared) = (socket.clone(), shared.clone());
        requests.spawn(async move {
            let (method, uri) = text.lines().next()?.split_once(' ')?;
            let headers = text.lines().filter_map(|line| line.split_once(": "));
            let request =
                headers.fold(Request::builder(), |request, (name, value)| request.header(name, value));
            let request = request.method(method).uri(uri).body(full(Bytes::new())).ok()?;
            let response =
                handle(request, Link { server, peer, proxy_header: None, tls: None }, &shared).await.ok()?;
            let (head, mut body) = response.into_parts();
            let start = body.frame().await.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default();
            socket
                .send_to(&[head.status.as_str().as_bytes(), &start[..start.len().min(1000)]].concat(), peer)
                .await
                .ok()
        });
        while requests.try_join_next().is_some() {}
    }
}

async fn handle(request: Request<Body>, link: Link, shared: &Shared) -> io::Result<Response<Body>> {
    let (mut head, mut body) = request.into_parts();
    // A pending upgrade would keep the connection's buffers.
    head.extensions.clear();
    let request = Received { link, head };
    let hold = shared.hold.lock().unwrap().clone();
    shared.received.lock().unwrap().push(request.clone());
    if request.link.server == Server::Auth || request.header("content-type") == Some("application/grpc") {
        return Ok(control(&request, &body.collect().await?.to_bytes(), shared));
    }
    if request.header("x-target-holds") == Some("head") {
        hold.cancelled().await;
    }
    let (mut upload, mut length) = (crc32fast::Hasher::new(), 0);
    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        length += data.len();
        upload.update(&data);
    }
    let (mut response, pieces) = respond(&request, (length, upload.finalize()));
    let is_endless = request.header("x-target-holds") == Some("events");
    if is_endless {
        response.headers_mut().insert("content-type", "text/event-stream".parse().unwrap());
    }
    let pauses = is_endless || request.header("x-target-holds") == Some("body");
    let fails = request.header("x-target-fails").is_some();
    let middle = pieces.len().div_ceil(2);
    let frames = stream::iter(pieces.into_iter().enumerate()).then(move |(index, piece)| {
        let hold = hold.clone();
        async move {
            if index == middle && pauses {
                hold.cancelled().await;
            }
            if index == middle && fails {
                // Lets hyper write what it has buffered.
                tokio::task::yield_now().await;
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            Ok(Frame::data(piece))
        }
    });
    let frames = frames.chain(stream::pending().take(is_endless.into()));
    Ok(response.map(|()| StreamBody::new(frames).boxed_unsync()))
}

/// Responds to authorization requests and gRPC health checks.
fn control(request: &Received, body: &[u8], shared: &Shared) -> Response<Body> {
    if request.header("content-type") != Some("application/grpc") {
        let is_allowed = request.head.headers.get_all("x-pass").iter().eq(["sesame"]);
        let response = Response::builder().status(if is_allowed { 200 } else { 403 });
        return response.body(full(Bytes::new())).unwrap();
    }
    let has = |text: &[u8]| body.windows(text.len()).any(|window| window == text);
    let message: &[u8] = match request.link.server {
        // A `CheckResponse` with the status OK or PERMISSION_DENIED.
        Server::Auth if has(b"\x12\x08ticket-1") => b"\0\0\0\0\x02\x0a\0",
        Server::Auth => b"\0\0\0\0\x04\x0a\x02\x08\x07",
        // A `HealthCheckResponse` with SERVING.
        Server::Main | Server::Replica | Server::Other | Server::Shadow => {
            let mut check = request.clone();
            check.head.headers.insert("message-length", body.len().into());
            shared.received.lock().unwrap().push(check);
            b"\0\0\0\0\x02\x08\x01"
        }
    };
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let body = full(Bytes::from_static(message)).with_trailers(async { Some(Ok(trailers)) });
    Response::builder().header("content-type", "application/grpc").body(body.boxed_unsync()).unwrap()
}

/// Responds as RFC 9110 asks of an origin server, and sends no more headers than it must.
fn respond(request: &Received, (upload_bytes, upload_crc): (usize, u32)) -> (Response<()>, Vec<Bytes>) {
    let Received { link, head } = request;
    let pool = if link.server == Server::Replica { Server::Main } else { link.server };
    let mut response = Response::builder().header("server", "target");
    if head.method == Method::CONNECT {
        return (response.body(()).unwrap(), Vec::new());
    }
    if let Some(protocol) = request.header("upgrade") {
        let response = response.status(101).header("connection", "upgrade").header("upgrade", protocol);
        return (response.body(()).unwrap(), Vec::new());
    }
    let (reply, marker) =
        (request.parameter("reply").unwrap_or("Plain"), request.header("x-marker").unwrap_or_default());
    let is_read = head.method == Method::GET || head.method == Method::HEAD;
    let mut text = format!("{pool:?} {}{}", request.public_host(), head.uri.path()).to_lowercase();
    if !is_read {
        text += &format!(" got {upload_bytes} bytes, {upload_crc:08x}");
    }
    response = response.header("access-control-allow-origin", "*");
    if let Some(framework) =
        Framework::ALL.into_iter().find(|it| format!("{:?}", Reply::Careless(*it)) == reply)
    {
        text += &format!(" for {marker}");
        for (name, value) in
            framework.headers().iter().chain(&[("last-modified", "Sun, 06 Nov 1994 08:49:37 GMT")])
        {
            response = response.header(*name, *value);
        }
    }
    response = match reply {
        "Public" => response.header("cache-control", "public, max-age=3600"),
        "Validated" => response.header("cache-control", "public, no-cache"),
        "Private" => {
            text += &format!(" for {marker}");
            response.header("cache-control", "private")
        }
        "Redirect" => {
            let domain = request.host().split(':').next().unwrap_or_default();
            let response = response.header("set-cookie", format!("visit={marker}; Domain={domain}; Path=/"));
            response.status(302).header("location", format!("http://{}/start", request.host()))
        }
        "Error" => response.status(500),
        _ if head.uri.path() == "/replica-fails" && link.server == Server::Replica => response.status(503),
        _ => response,
    };
    let size = request.parameter("size").filter(|_| is_read).map_or(0, |size| size.parse().unwrap());
    let mut pieces = vec![Bytes::from(text + "\n"), FILLER.slice(..size / 2), FILLER.slice(size / 2..size)];
    let mut response = response.body(()).unwrap();
    let mut has_length = request.parameter("framing").is_none_or(|framing| framing == "Length");
    response.headers_mut().insert("content-type", "text/plain".parse().unwrap());
    if is_read && response.status() == StatusCode::OK {
        response.headers_mut().insert("etag", ETAG.parse().unwrap());
        has_length |= apply_conditions(request, &mut response, &mut pieces);
    }
    if response.status() == StatusCode::NOT_MODIFIED {
        return (response, Vec::new());
    }
    // Without TLS, a truncated close-delimited response cannot be distinguished from a complete one.
    let may_close = link.tls.is_some() || request.header("x-target-fails").is_none();
    if has_length {
        response.headers_mut().insert("content-length", pieces.iter().map(Bytes::len).sum::<usize>().into());
    } else if request.parameter("framing") == Some("Close") && head.version == Version::HTTP_11 && may_close {
        *response.version_mut() = Version::HTTP_10;
    }
    pieces.retain(|piece| !piece.is_empty() && head.method != Method::HEAD);
    (response, pieces)
}

/// Turns a 200 into a 304 or a 206 if the request asks for that, and returns whether it did.
fn apply_conditions(request: &Received, response: &mut Response<()>, pieces: &mut Vec<Bytes>) -> bool {
    // Scripts send validators with their personal pages, but do not evaluate conditions.
    let is_script = response.headers().get("cache-control").is_some_and(|value| value == "private");
    if !is_script && request.header("if-none-match").is_some_and(|tag| tag.ends_with(ETAG)) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response.headers_mut().remove("content-type");
        return true;
    }
    let range = request.header("range").filter(|_| request.head.method == Method::GET);
    let whole = || Bytes::from(pieces.concat());
    let Some((range, whole)) = range.map(|range| (range, whole())) else { return false };
    let part = byte_range(range, whole.len());
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    let position = format!("bytes {}-{}/{}", part.start, part.end - 1, whole.len());
    response.headers_mut().insert("content-range", position.parse().unwrap());
    // The client has the other headers already (RFC 9110 §15.3.7).
    if request.header("if-range").is_some() {
        response.headers_mut().remove("content-type");
    }
    let middle = part.start.midpoint(part.end);
    *pieces = vec![whole.slice(part.start..middle), whole.slice(middle..part.end)];
    true
}

pub(super) fn byte_range(header: &str, length: usize) -> std::ops::Range<usize> {
    let (first, last) = header.trim_start_matches("bytes=").split_once('-').unwrap();
    match (first.parse::<usize>(), last.parse::<usize>()) {
        (Ok(first), last) => first..last.map_or(length, |last| length.min(last + 1)),
        (Err(_), suffix) => length.saturating_sub(suffix.unwrap())..length,
    }
}

fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

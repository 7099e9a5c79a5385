//! A connection of the `flotilla bench` client, and a single exchange on it: an echoed payload or an HTTP request.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
};

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request,
    body::Bytes,
    client::conn::http1::{self, SendRequest},
    header::HOST,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The benchmark client sends a payload over TCP, which the target echoes. With a payload of 0 bytes, the client
    /// only requests the name by which the demo backend identifies itself.
    Echo {
        payload_bytes: u32,
        is_identifying: bool,
    },
    Http(Http),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http {
    pub host: String,
    pub path: String,
    /// Size of the body of each POST request; 0 = GET requests without one.
    pub body_bytes: u32,
    /// Whether to send each request's sequence number in the `x-token` header, and to require a 2xx response that
    /// returns it.
    pub checks_token: bool,
}

/// The kind of error with which a request of a benchmark failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorClass {
    Refused,
    Reset,
    Timeout,
    /// The benchmark client's connection closed before the response was complete.
    Truncated,
    BadStatus,
    /// The benchmark client received a response that belongs to another request, or is not HTTP.
    Mismatch,
    Other,
}

/// Why one request-response exchange of a benchmark failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeError {
    pub class: ErrorClass,
    pub detail: String,
    /// Whether the server had closed the connection before the load test client sent any part of the request.
    pub(super) is_unsent: bool,
}

pub(super) enum Connection {
    Echo { stream: BufReader<TcpStream>, payload_bytes: u32, is_identifying: bool, target: Option<String> },
    Http { sender: Option<SendRequest<Full<Bytes>>>, http: Http, _driver: JoinSet<()> },
}

/// The line that a benchmark client sends over TCP to make the target respond with its name.
const WHOAMI_LINE: &str = "whoami\n";
/// Maximum length in bytes of the name that a target returns in reply to the benchmark client's `whoami` line. Names
/// are short, so a longer reply is invalid.
const NAME_BYTES_MAX: u64 = 256;

impl Connection {
    /// Opens a load test connection to the first address that accepts it. `source` is the local address to bind when
    /// the destination is a loopback address.
    pub(super) async fn open(
        addresses: &[SocketAddr],
        source: Option<IpAddr>,
        protocol: &Protocol,
    ) -> Result<Self, ExchangeError> {
        let stream =
            connect(addresses, source).await.map_err(|error| ExchangeError::io("connect", &error))?;
        match protocol {
            Protocol::Echo { payload_bytes, is_identifying } => Ok(Self::Echo {
                stream: BufReader::new(stream),
                payload_bytes: *payload_bytes,
                is_identifying: *is_identifying,
                target: None,
            }),
            Protocol::Http(http) => {
                let (sender, connection) = http1::handshake(TokioIo::new(stream))
                    .await
                    .map_err(|error| ExchangeError::hyper("connect", &error))?;
                let mut driver = JoinSet::new();
                // A connection error is also reported to the pending request, so it can be ignored here.
                driver.spawn(async move { drop(connection.await) });
                Ok(Self::Http { sender: Some(sender), http: http.clone(), _driver: driver })
            }
        }
    }

    /// Sends a `whoami` line to get the name of the benchmark's echo server. This is done before the first payload, so
    /// that the round trip is not part of the measured latency. Does nothing in a benchmark without a payload, where
    /// `whoami` itself is the measured exchange.
    pub(super) async fn identify_target(&mut self) -> Result<(), ExchangeError> {
        match self {
            Self::Echo { stream, payload_bytes: 1.., is_identifying: true, target } => {
                *target = identify(stream).await?;
                Ok(())
            }
            Self::Echo { .. } | Self::Http { .. } => Ok(()),
        }
    }

    /// Sends one benchmark request and reads the response. Returns the name by which the responding backend identified
    /// itself, if any. `seed` makes each payload unique, so that a late echo of the previous payload is not mistaken
    /// for this one.
    pub(super) async fn exchange(&mut self, seed: u64) -> Result<Option<String>, ExchangeError> {
        match self {
            Self::Echo { stream, payload_bytes: 0, .. } => identify(stream).await,
            Self::Echo { stream, payload_bytes, target, .. } => {
                echo(stream, &payload(seed, *payload_bytes)).await?;
                Ok(target.clone())
            }
            Self::Http { sender, http, .. } => request(sender, http, seed).await,
        }
    }

    /// Whether the HTTP connection can take no further requests, for example after `Connection: close`.
    pub(super) async fn is_closed(&mut self) -> bool {
        match self {
            Self::Echo { .. } => false,
            Self::Http { sender: None, .. } => true,
            Self::Http { sender: Some(sender), .. } => sender.ready().await.is_err(),
        }
    }
}

async fn connect(addresses: &[SocketAddr], source: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut last = io::Error::other("no address");
    for address in addresses {
        match connect_from(source, *address).await {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn connect_from(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let Some(source) = source.filter(|_| address.is_ipv4() && address.ip().is_loopback()) else {
        return TcpStream::connect(address).await;
    };
    let socket = TcpSocket::new_v4()?;
    // Defer choosing the port until connect, when the destination is known and many more ports are usable.
    #[cfg(target_os = "linux")]
    nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((source, 0).into())?;
    socket.connect(address).await
}

/// Sends a `whoami` line to the benchmark target and returns the name in its reply; `None` if the target only echoes
/// the line.
async fn identify(stream: &mut BufReader<TcpStream>) -> Result<Option<String>, ExchangeError> {
    let whoami_error = |error: io::Error| ExchangeError::io("whoami", &error);
    stream.write_all(WHOAMI_LINE.as_bytes()).await.map_err(whoami_error)?;
    let mut line = Vec::new();
    stream.take(NAME_BYTES_MAX).read_until(b'\n', &mut line).await.map_err(whoami_error)?;
    if !line.ends_with(b"\n") {
        let detail = format!("whoami: received {} bytes without a line break", line.len());
        return Err(ExchangeError::new(ErrorClass::Truncated, detail));
    }
    let name = String::from_utf8_lossy(&line);
    let name = name.trim();
    Ok((name != WHOAMI_LINE.trim() && !name.is_empty()).then(|| name.to_owned()))
}

/// Sends a payload and verifies the echo. Sends and receives concurrently, because a payload larger than the socket
/// buffers would otherwise deadlock.
async fn echo(stream: &mut BufReader<TcpStream>, payload: &[u8]) -> Result<(), ExchangeError> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send = async {
        writer.write_all(payload).await?;
        writer.flush().await
    };
    let receive = async {
        let mut received = 0;
        let mut chunk = vec![0; payload.len().min(64 * 1024)];
        while received < payload.len() {
            let want = chunk.len().min(payload.len() - received);
            let count =
                reader.read(&mut chunk[..want]).await.map_err(|error| ExchangeError::io("read", &error))?;
            if count == 0 {
                let detail = format!("{received} of {} bytes came back", payload.len());
                return Err(ExchangeError::new(ErrorClass::Truncated, detail));
            }
            if chunk[..count] != payload[received..received + count] {
                let detail = format!("echo differs from the payload at or after byte {received}");
                return Err(ExchangeError::new(ErrorClass::Mismatch, detail));
            }
            received += count;
        }
        Ok(())
    };
    // If sending fails, keep receiving, since the receive error is more informative. If receiving fails, stop sending.
    let mut send = pin!(send);
    let mut receive = pin!(receive);
    tokio::select! {
        biased;
        received = &mut receive => received,
        sent = &mut send => match sent {
            Ok(()) => receive.await,
            Err(error) => receive.await.and(Err(ExchangeError::io("write", &error))),
        },
    }
}

async fn request(
    sender: &mut Option<SendRequest<Full<Bytes>>>,
    http: &Http,
    seed: u64,
) -> Result<Option<String>, ExchangeError> {
    let body = if http.body_bytes == 0 { Vec::new() } else { payload(seed, http.body_bytes) };
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let request =
        if http.checks_token { Request::builder().header("x-token", seed) } else { Request::builder() };
    let request = request
        .method(method)
        .uri(&http.path)
        .header(HOST, &http.host)
        .body(Full::new(Bytes::from(body)))
        .map_err(|error| ExchangeError::new(ErrorClass::Other, format!("request: {error}")))?;
    let closed = || ExchangeError {
        is_unsent: true,
        ..ExchangeError::io("request", &io::ErrorKind::UnexpectedEof.into())
    };
    let response = sender.as_mut().ok_or_else(closed)?.try_send_request(request);
    // If the connection ends just as the request is queued, hyper fails it only once the sender is dropped.
    sender.take_if(|sender| sender.is_closed());
    let response = response.await.map_err(|mut error| ExchangeError {
        is_unsent: error.take_message().is_some(),
        ..ExchangeError::hyper("request", &error.into_error())
    })?;
    let (head, mut body) = response.into_parts();
    // Read the whole body, because a truncated body is also a failure.
    let mut start = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ExchangeError::hyper("response", &error))?;
        start = start.or(frame.into_data().ok());
    }
    if http.checks_token && !head.status.is_success() {
        let start = start.unwrap_or_default();
        let text = String::from_utf8_lossy(&start[..start.len().min(200)]);
        return Err(ExchangeError::new(ErrorClass::BadStatus, format!("{}: {text}", head.status)));
    }
    if !(200..400).contains(&head.status.as_u16()) {
        return Err(ExchangeError::new(ErrorClass::BadStatus, format!("status {}", head.status)));
    }
    let token = head.headers.get("x-token");
    if http.checks_token && token != Some(&seed.into()) {
        return Err(ExchangeError::new(
            ErrorClass::Mismatch,
            format!("the response to request {seed} has x-token {token:?}"),
        ));
    }
    let name = head.headers.get("x-target").or_else(|| head.headers.get("x-served-by"));
    Ok(name.and_then(|name| name.to_str().ok()).map(str::to_owned))
}

/// Generates a benchmark payload of printable characters whose only line break is at the end. A line-based server
/// therefore reads all of it, and never mistakes a part for the `whoami` line with which the benchmark requests the
/// server's name.
fn payload(seed: u64, bytes: u32) -> Vec<u8> {
    const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHIJKLMNOPQRSTUV";
    let mut state = seed;
    let mut payload: Vec<u8> = (1..bytes)
        .map(|_| {
            // Knuth's linear congruential generator for 64 bits (MMIX); its high bits are the random ones.
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ALPHABET[usize::try_from(state >> 59).expect("five bits fit in usize")]
        })
        .collect();
    payload.push(b'\n');
    payload
}

impl ExchangeError {
    pub(super) fn timeout(after: std::time::Duration) -> Self {
        Self::new(ErrorClass::Timeout, format!("no response within {}", humantime::format_duration(after)))
    }

    fn new(class: ErrorClass, detail: String) -> Self {
        Self { class, detail, is_unsent: false }
    }

    fn io(operation: &str, error: &io::Error) -> Self {
        Self::new(class_of(error), format!("{operation}: {error}"))
    }

    fn hyper(operation: &str, error: &hyper::Error) -> Self {
        let io = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
        let class = match io {
            Some(io) => class_of(io),
            None if error.is_incomplete_message() || error.is_canceled() || error.is_closed() => {
                ErrorClass::Truncated
            }
            None if error.is_parse() => ErrorClass::Mismatch,
            None => ErrorClass::Other,
        };
        Self::new(class, format!("{operation}: {error}"))
    }
}

fn class_of(error: &io::Error) -> ErrorClass {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => ErrorClass::Refused,
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionAborted => {
            ErrorClass::Reset
        }
        io::ErrorKind::TimedOut => ErrorClass::Timeout,
        io::ErrorKind::UnexpectedEof => ErrorClass::Truncated,
        _ => ErrorClass::Other,
    }
}

impl ErrorClass {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Reset => "reset",
            Self::Timeout => "timeout",
            Self::Truncated => "truncated",
            Self::BadStatus => "bad status",
            Self::Mismatch => "mismatch",
            Self::Other => "other",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_one_line_and_differ() {
        for bytes in [1, 2, 64, 100_000] {
            let text = payload(7, bytes);
            assert_eq!(text.len(), bytes as usize);
            assert_eq!(text.iter().filter(|b| **b == b'\n').count(), 1);
            assert!(text.ends_with(b"\n"));
        }
        let texts: std::collections::BTreeSet<_> = (0..10_000).map(|seed| payload(seed, 64)).collect();
        assert_eq!(texts.len(), 10_000);
    }
}

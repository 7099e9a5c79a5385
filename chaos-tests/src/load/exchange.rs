//! Runs one operation and classifies its failure.

use std::{
    error::Error as _,
    fmt, io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, header::HOST};
use http_body_util::{BodyExt as _, Empty};
use hyper::{
    body::Incoming,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
};

use super::{Exchange, Outcome};

/// Number of loopback source addresses. One is not enough: a closed connection holds its port in TIME_WAIT for 60 s,
/// and an address has 28,000 ephemeral ports per destination.
const SOURCE_ADDRESSES: u64 = 16;

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) outcome: Outcome,
    target: SocketAddr,
    detail: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}: {}", self.outcome, self.target, self.detail)
    }
}

/// Runs operations one after the other.
pub(super) struct Client<'a> {
    id: u64,
    exchange: &'a Exchange,
    targets: &'a [SocketAddr],
    /// Target of the current or most recent operation.
    target: SocketAddr,
    keep_alive: Option<Connection>,
    pub(super) reconnects: u64,
}

impl<'a> Client<'a> {
    pub(super) fn new(id: u64, exchange: &'a Exchange, targets: &'a [SocketAddr]) -> Self {
        Self { id, exchange, targets, target: targets[0], keep_alive: None, reconnects: 0 }
    }

    /// Runs one operation. Returns the name of the origin that responded, if the protocol provides it.
    pub(super) async fn run_operation(&mut self, number: u64) -> Result<Option<String>, Failure> {
        let index = match self.exchange {
            Exchange::TcpEcho | Exchange::Http { .. } => number,
            Exchange::HttpKeepAlive { .. } => self.id,
        };
        self.target = *pick(self.targets, index);
        let source = source(self.id);
        let result = match self.exchange {
            Exchange::TcpEcho => echo(source, self.target, number).await.map(|()| None),
            Exchange::Http { path } => get_once(source, self.target, path, number).await,
            Exchange::HttpKeepAlive { path } => self.get_keep_alive(source, path, number).await,
        };
        result.map_err(|(outcome, detail)| Failure { outcome, target: self.target, detail })
    }

    /// Fails an operation that timed out, and closes its connection.
    pub(super) fn abort_on_timeout(&mut self, limit: Duration) -> Failure {
        self.keep_alive = None;
        Failure {
            outcome: Outcome::Timeout,
            target: self.target,
            detail: format!("timed out after {limit:?}"),
        }
    }

    async fn get_keep_alive(
        &mut self,
        source: SocketAddr,
        path: &str,
        number: u64,
    ) -> OperationResult<Option<String>> {
        loop {
            let mut connection = match self.keep_alive.take() {
                Some(connection) => connection,
                None => Connection::open(source, self.target).await?,
            };
            match connection.get(path, number).await {
                SendResult::Response(response) => {
                    let origin = read_response(response, number).await?;
                    self.keep_alive = Some(connection);
                    return Ok(origin);
                }
                // No part of the request was sent, so this is not a failure.
                SendResult::Closed => self.reconnects += 1,
                SendResult::Failed(err) => return Err(classify_http_error(&err)),
            }
        }
    }
}

/// The outcome of a failed operation, and a detailed description.
type OperationError = (Outcome, String);
type OperationResult<T> = Result<T, OperationError>;

fn pick(targets: &[SocketAddr], index: u64) -> &SocketAddr {
    &targets[usize::try_from(index % targets.len() as u64).expect("below the length")]
}

fn source(id: u64) -> SocketAddr {
    let last = u8::try_from(id % SOURCE_ADDRESSES + 1).expect("SOURCES < 255");
    SocketAddrV4::new(Ipv4Addr::new(127, 255, 0, last), 0).into()
}

async fn connect(source: SocketAddr, target: SocketAddr) -> OperationResult<TcpStream> {
    let connect = async {
        let socket = TcpSocket::new_v4()?;
        // Only a loopback target can be reached from the extra source addresses, each with its own ports.
        if target.ip().is_loopback() {
            // Defer choosing the port until connect, when the destination is known and many more ports are usable.
            setsockopt(&socket, IpBindAddressNoPort, &true)?;
            socket.bind(source)?;
        }
        let stream = socket.connect(target).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    };
    connect.await.map_err(|err| classify_io_error(&err, "connect"))
}

async fn echo(source: SocketAddr, target: SocketAddr, number: u64) -> OperationResult<()> {
    let mut stream = connect(source, target).await?;
    let request = format!("{number:0>63}\n");
    stream.write_all(request.as_bytes()).await.map_err(|err| classify_io_error(&err, "send"))?;
    let mut response = [0; 64];
    stream.read_exact(&mut response).await.map_err(|err| classify_io_error(&err, "read"))?;
    if response != request.as_bytes() {
        return Err((
            Outcome::Mismatch,
            format!("echo of {number} is {:?}", String::from_utf8_lossy(&response)),
        ));
    }
    Ok(())
}

async fn get_once(
    source: SocketAddr,
    target: SocketAddr,
    path: &str,
    number: u64,
) -> OperationResult<Option<String>> {
    let mut connection = Connection::open(source, target).await?;
    match connection.get(path, number).await {
        SendResult::Response(response) => read_response(response, number).await,
        SendResult::Closed => Err((Outcome::Eof, "closed before the first request".to_owned())),
        SendResult::Failed(err) => Err(classify_http_error(&err)),
    }
}

struct Connection {
    sender: SendRequest<Empty<Bytes>>,
    target: SocketAddr,
    /// The task that drives the connection's I/O. It is aborted when the connection is dropped.
    #[expect(dead_code, reason = "owns the task")]
    driver: JoinSet<()>,
}

enum SendResult {
    Response(Response<Incoming>),
    /// The server had closed the connection before the request was sent.
    Closed,
    Failed(hyper::Error),
}

impl Connection {
    async fn open(source: SocketAddr, target: SocketAddr) -> OperationResult<Self> {
        let stream = connect(source, target).await?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|err| classify_http_error(&err))?;
        let mut driver = JoinSet::new();
        // A connection error is reported to the request in flight, and is irrelevant without one.
        driver.spawn(async move { drop(connection.await) });
        Ok(Self { sender, target, driver })
    }

    async fn get(&mut self, path: &str, number: u64) -> SendResult {
        if self.sender.ready().await.is_err() {
            return SendResult::Closed;
        }
        let request = Request::get(path)
            .header(HOST, self.target.to_string())
            .header("x-token", number)
            .body(Empty::new())
            .expect("the path is valid");
        match self.sender.try_send_request(request).await {
            Ok(response) => SendResult::Response(response),
            Err(mut err) => match err.take_message() {
                Some(_) => SendResult::Closed,
                None => SendResult::Failed(err.into_error()),
            },
        }
    }
}

/// Reads the whole response and checks that it belongs to request `number`.
async fn read_response(response: Response<Incoming>, number: u64) -> OperationResult<Option<String>> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(|err| classify_http_error(&err))?.to_bytes();
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    if !head.status.is_success() {
        let text = String::from_utf8_lossy(&body[..body.len().min(200)]).into_owned();
        return Err((Outcome::BadStatus, format!("{}: {text}", head.status)));
    }
    let token = header("x-token");
    if token != Some(&number.to_string()) {
        return Err((Outcome::Mismatch, format!("the response to request {number} has x-token {token:?}")));
    }
    Ok(header("x-target").map(str::to_owned))
}

fn classify_io_error(err: &io::Error, step: &str) -> OperationError {
    use io::ErrorKind::*;
    let outcome = match err.kind() {
        ConnectionRefused => Outcome::Refused,
        ConnectionReset | ConnectionAborted | BrokenPipe => Outcome::Reset,
        UnexpectedEof => Outcome::Eof,
        TimedOut => Outcome::Timeout,
        _ => Outcome::Other,
    };
    (outcome, format!("{step}: {err}"))
}

fn classify_http_error(err: &hyper::Error) -> OperationError {
    if err.is_incomplete_message() {
        return (Outcome::Eof, err.to_string());
    }
    if err.is_parse() {
        return (Outcome::Mismatch, format!("not HTTP: {err}"));
    }
    match err.source().and_then(|source| source.downcast_ref::<io::Error>()) {
        Some(io) => classify_io_error(io, "http"),
        None => (Outcome::Other, format!("{err:?}")),
    }
}

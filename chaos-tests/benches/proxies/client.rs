//! Load-generating clients: closed-loop, or open-loop with latency measured from each request's scheduled start.
//!
//! These do not use the generator of `flotilla bench`. They share two cores with the proxy, so they use neither a runtime
//! nor an HTTP library, and discard bodies in the kernel.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    mem::MaybeUninit,
    net::SocketAddr,
    time::{Duration, Instant},
};

use mio::{Interest, Registry, Token, event::Event, net::TcpStream};
use socket2::SockRef;

use crate::harness::HUGE;

/// Limit on concurrent handshakes while opening persistent connections; below any listen backlog.
const CONCURRENT_CONNECTS_MAX: usize = 200;
/// Flag that makes recv(2) discard the received bytes in the kernel, so that receiving costs the benchmark client
/// almost nothing.
const MSG_TRUNC: i32 = 0x20;
const DISCARD_BYTES: usize = 1 << 20;
const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
const PING: [u8; 64] = *b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// The destination, type and rate of the traffic that a benchmark generates.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) address: SocketAddr,
    pub(crate) exchange: Exchange,
    pub(crate) clients: usize,
    /// Request rate over all clients. `None` is a closed loop: each client sends as soon as it has its response.
    pub(crate) per_second: Option<f64>,
    /// Whether the benchmark client's event loop sleeps briefly between polls instead of spinning.
    pub(crate) yields_cpu: bool,
}

/// The type of operation that a benchmark client repeats, such as an HTTP request or an echo round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exchange {
    /// A benchmark operation that sends a GET request on a keep-alive connection.
    Get(&'static str),
    /// A benchmark operation that sends a GET request on a new connection, which the server closes.
    GetOnce,
    /// A benchmark operation that sends a PUT request of 1 MiB on a keep-alive connection.
    Put,
    /// A benchmark operation that performs a WebSocket handshake.
    WebSocket,
    /// A benchmark operation that sends 64 bytes to an echo server and reads them back.
    Ping,
    /// A benchmark operation that connects, performs one 64-byte echo round trip, and closes the connection.
    Connect,
    /// A benchmark operation that downloads an endless byte stream.
    Bulk,
}

/// Counters and latencies of one load run.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadResult {
    pub(crate) operations: u64,
    pub(crate) bytes: u64,
    pub(crate) failed: u64,
    pub(crate) first_error: Option<String>,
    pub(crate) seconds: f64,
    /// The latency of every operation of a load run, in microseconds and in ascending order.
    pub(crate) latencies_us: Vec<u32>,
}

impl LoadResult {
    /// Returns the latency in microseconds at a quantile between 0 and 1.
    pub(crate) fn quantile(&self, fraction: f64) -> f64 {
        let last = self.latencies_us.len().saturating_sub(1);
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        let at = (self.latencies_us.len() as f64 * fraction) as usize;
        self.latencies_us.get(at.min(last)).map_or(0.0, |micros| f64::from(*micros))
    }
}

pub(crate) struct Clients {
    pub(crate) load: Load,
    first_token: usize,
    clients: Vec<Client>,
    free: VecDeque<usize>,
    request: Vec<u8>,
    start: Instant,
    started: u64,
    /// Whether each benchmark client performs one operation and then stays idle.
    pub(crate) is_one_shot: bool,
    result: LoadResult,
    scratch: Vec<u8>,
    discard: Vec<MaybeUninit<u8>>,
}

#[derive(Default)]
struct Client {
    stream: Option<TcpStream>,
    state: State,
    due: Option<Instant>,
    /// Number of bytes of the benchmark request that are still to be sent.
    unsent: usize,
    head: Vec<u8>,
    /// Bytes of the response that the benchmark client has yet to receive; `None` until the response head has been
    /// parsed.
    remaining: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Free,
    Connecting,
    Waiting,
    /// The benchmark client has received the complete response, and waits for the server to close the connection.
    Closing,
}

impl Clients {
    pub(crate) fn new(load: &Load, first_token: usize) -> Clients {
        let host = "Host: bench.test\r\nUser-Agent: bench\r\nAccept: */*\r\n";
        let request = match load.exchange {
            Exchange::Get(path) => format!("GET {path} HTTP/1.1\r\n{host}\r\n").into_bytes(),
            Exchange::GetOnce => format!("GET / HTTP/1.1\r\n{host}Connection: close\r\n\r\n").into_bytes(),
            Exchange::Put => {
                format!("PUT / HTTP/1.1\r\n{host}Content-Length: {HUGE}\r\n\r\n{}", "z".repeat(HUGE))
                    .into_bytes()
            }
            Exchange::WebSocket => format!("GET /ws HTTP/1.1\r\n{host}{UPGRADE}\r\n").into_bytes(),
            Exchange::Ping | Exchange::Connect => PING.to_vec(),
            Exchange::Bulk => Vec::new(),
        };
        Clients {
            load: load.clone(),
            first_token,
            clients: (0..load.clients).map(|_| Client::default()).collect(),
            free: (0..load.clients).collect(),
            request,
            start: Instant::now(),
            started: 0,
            is_one_shot: false,
            result: LoadResult::default(),
            scratch: vec![0; 64 * 1024],
            discard: vec![MaybeUninit::uninit(); DISCARD_BYTES],
        }
    }

    /// Starts the benchmark operations that are due, as long as there are idle clients to run them.
    pub(crate) fn start_due(&mut self, registry: &Registry) {
        loop {
            let now = Instant::now();
            let due = match self.load.per_second {
                #[allow(clippy::cast_precision_loss)]
                Some(rate) => self.start + Duration::from_secs_f64(self.started as f64 / rate),
                None => now,
            };
            let at_connect_limit =
                self.is_one_shot && self.started >= self.result.operations + CONCURRENT_CONNECTS_MAX as u64;
            if due > now || at_connect_limit {
                return;
            }
            let Some(client) = self.free.pop_front() else { return };
            self.started += 1;
            self.start_operation(client, due, registry);
        }
    }

    /// Resets the load generator's counters and resumes the load at `per_second` requests per second in total, round
    /// robin over the open connections.
    pub(crate) fn resume_at_rate(&mut self, per_second: f64) {
        (self.is_one_shot, self.load.per_second) = (false, Some(per_second));
        (self.start, self.started, self.result) = (Instant::now(), 0, LoadResult::default());
        self.free = (0..self.clients.len()).collect();
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unfinished() == 0
    }

    pub(crate) fn finished(&self) -> u64 {
        self.result.operations + self.result.failed
    }

    pub(crate) fn unfinished(&self) -> u64 {
        self.clients.len() as u64 - self.result.operations
    }

    pub(crate) fn finish(mut self, elapsed: Duration) -> LoadResult {
        self.result.latencies_us.sort_unstable();
        self.result.seconds = elapsed.as_secs_f64();
        self.result
    }

    /// Handles a socket readiness event for one client of the load generator.
    pub(crate) fn handle_event(&mut self, token: usize, event: &Event, registry: &Registry) {
        let id = token - self.first_token;
        if self.clients.get(id).is_none_or(|client| client.stream.is_none()) {
            return;
        }
        let is_complete = if self.clients[id].state == State::Connecting {
            if event.is_writable() { self.send(id).map(|()| false) } else { Ok(false) }
        } else {
            self.send_rest(id).and_then(|()| self.receive(id))
        };
        match is_complete {
            Ok(false) => {}
            Ok(true) => self.complete(id, registry),
            Err(error) => self.record_failure(id, &error.to_string()),
        }
    }

    fn start_operation(&mut self, id: usize, due: Instant, registry: &Registry) {
        let client = &mut self.clients[id];
        client.due = Some(due);
        client.head.clear();
        if client.stream.is_some() {
            if let Err(error) = self.send(id) {
                self.record_failure(id, &error.to_string());
            }
            return;
        }
        let connected = TcpStream::connect(self.load.address).and_then(|mut stream| {
            let token = Token(self.first_token + id);
            registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
            Ok(stream)
        });
        match connected {
            Ok(stream) => {
                client.stream = Some(stream);
                client.state = State::Connecting;
            }
            Err(error) => self.record_failure(id, &error.to_string()),
        }
    }

    fn send(&mut self, id: usize) -> io::Result<()> {
        let client = &mut self.clients[id];
        let stream = client.stream.as_mut().expect("the client is connected");
        if client.state == State::Connecting
            && let Some(error) = stream.take_error()?
        {
            return Err(error);
        }
        client.state = State::Waiting;
        client.remaining = match self.load.exchange {
            Exchange::Get(_) | Exchange::GetOnce | Exchange::Put | Exchange::WebSocket => None,
            Exchange::Ping | Exchange::Connect => Some(PING.len()),
            Exchange::Bulk => Some(usize::MAX),
        };
        client.unsent = self.request.len();
        self.send_rest(id)
    }

    fn send_rest(&mut self, id: usize) -> io::Result<()> {
        let client = &mut self.clients[id];
        let stream = client.stream.as_mut().expect("the client is connected");
        while client.unsent > 0 {
            let sent = match stream.write(&self.request[self.request.len() - client.unsent..]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                sent => sent?,
            };
            client.unsent -= sent;
            self.result.bytes += sent as u64;
        }
        Ok(())
    }

    /// Reads the bytes available on a benchmark client's connection. Returns whether the client's current operation is
    /// complete.
    fn receive(&mut self, id: usize) -> io::Result<bool> {
        let client = &mut self.clients[id];
        let stream = client.stream.as_mut().expect("the client is connected");
        let mut received = 0;
        loop {
            let is_body = !matches!(self.load.exchange, Exchange::Ping | Exchange::Connect);
            let got = match client.remaining {
                Some(remaining) if is_body && remaining > 0 => {
                    let len = remaining.min(DISCARD_BYTES);
                    SockRef::from(&*stream).recv_with_flags(&mut self.discard[..len], MSG_TRUNC)
                }
                _ => stream.read(&mut self.scratch),
            };
            let n = match got {
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            };
            self.result.bytes += n as u64;
            match (client.state, n) {
                (State::Closing, 0) => return Ok(true),
                (State::Free, 0) => {
                    // A server may close an idle connection; the next request reconnects.
                    client.stream = None;
                    return Ok(false);
                }
                (_, 0) => return Err(io::Error::other("closed before the end of a response")),
                (State::Closing | State::Free, _) => return Err(io::Error::other("unexpected data")),
                (State::Connecting | State::Waiting, _) => {}
            }
            if self.load.exchange == Exchange::Bulk {
                received += n;
                // Edge-triggered: the next event needs new data, but the source never stops sending.
                if received > 4 * DISCARD_BYTES {
                    return Ok(false);
                }
                continue;
            }
            let body = match client.remaining {
                Some(_) => n,
                None => match parse_response(&mut client.head, &mut client.remaining, &self.scratch[..n])? {
                    Some(rest) => rest,
                    None => continue,
                },
            };
            let remaining = client.remaining.expect("the response head has been parsed");
            if !is_body && self.scratch[..n] != PING[PING.len() - remaining..][..n.min(remaining)] {
                return Err(io::Error::other("echo does not match the request"));
            }
            let remaining =
                remaining.checked_sub(body).ok_or_else(|| io::Error::other("response too long"))?;
            client.remaining = Some(remaining);
            if remaining == 0 {
                if self.load.exchange == Exchange::GetOnce {
                    client.state = State::Closing;
                    continue;
                }
                return Ok(true);
            }
        }
    }

    fn complete(&mut self, id: usize, registry: &Registry) {
        let now = Instant::now();
        let client = &mut self.clients[id];
        client.state = State::Free;
        let due = client.due.take().expect("the operation was started");
        if matches!(self.load.exchange, Exchange::GetOnce | Exchange::Connect) {
            client.stream = None;
        }
        self.result.operations += 1;
        let micros = now.saturating_duration_since(due).as_micros();
        self.result.latencies_us.push(u32::try_from(micros).unwrap_or(u32::MAX));
        match self.load.per_second {
            None if !self.is_one_shot => {
                self.started += 1;
                self.start_operation(id, now, registry);
            }
            _ if self.is_one_shot => {}
            _ => self.free.push_back(id),
        }
    }

    fn record_failure(&mut self, id: usize, error: &str) {
        self.result.failed += 1;
        self.result.first_error.get_or_insert_with(|| error.to_owned());
        self.clients[id] = Client::default();
        self.free.push_back(id);
    }
}

/// Appends a chunk of a response to `buffer`. Once the head is complete, sets `remaining` to the body length and
/// returns the number of body bytes in the chunk.
fn parse_response(
    buffer: &mut Vec<u8>,
    remaining: &mut Option<usize>,
    chunk: &[u8],
) -> io::Result<Option<usize>> {
    buffer.extend_from_slice(chunk);
    let Some(end) = buffer.windows(4).position(|four| four == b"\r\n\r\n") else { return Ok(None) };
    let head = std::str::from_utf8(&buffer[..end]).map_err(io::Error::other)?;
    if head.get(9..12) == Some("101") {
        *remaining = Some(0);
        return Ok(Some(0));
    }
    if head.get(9..12) != Some("200") {
        return Err(io::Error::other(head.lines().next().unwrap_or_default()));
    }
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    let length = headers.rfind(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|(_, length)| length.parse().ok());
    *remaining = Some(length.ok_or_else(|| io::Error::other("response has no Content-Length"))?);
    Ok(Some(buffer.len() - end - 4))
}

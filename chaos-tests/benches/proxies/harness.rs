//! The benchmark harness: a single thread that runs both the clients and the upstream servers of the proxy under test.
//!
//! The thread has a dedicated core. Because it runs both sides, a client that busy-waits for its next request takes no
//! CPU time from a server. Each request also causes fewer thread wake-ups in the harness than in the proxy, so the
//! proxy is the bottleneck. Failed operations are counted and never retried.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use mio::{
    Events, Interest, Poll, Token,
    net::{TcpListener, TcpStream},
};

use crate::client::{Clients, Load, LoadResult};

/// The first mio token for the benchmark's client connections. Lower tokens belong to its backend servers.
const FIRST_CLIENT_TOKEN: usize = 1 << 30;
/// Number of bytes that a connection of the benchmark's backend server writes before it yields to the other
/// connections.
const WRITE_BUDGET_BYTES: usize = 1 << 20;
/// How long the load generator sleeps between polls when it does not busy-poll. This is about 1 % of the latencies
/// being measured, so it barely affects the results.
const YIELD_INTERVAL: Duration = Duration::from_micros(30);
pub(crate) const LARGE: usize = 64 * 1024;
pub(crate) const HUGE: usize = 1024 * 1024;
const SWITCHING_PROTOCOLS: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

/// The behaviour of a benchmark's backend server: HTTP, echo or an endless stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetKind {
    /// An HTTP backend for benchmarks that serves `/` (11 bytes), `/64k`, `/1m`, `/page` (text), `/text` (1 MiB) and `/ws` (a
    /// WebSocket). It expects PUT requests to have a body of [`HUGE`] bytes.
    Http,
    /// A backend that echoes the bytes it receives.
    Echo,
    /// A backend that sends an endless byte stream.
    Source,
}

pub(crate) struct Harness {
    poll: Poll,
    slots: BTreeMap<usize, Slot>,
    last_token: usize,
    /// The mio tokens of connections that used up their write budget and have more to send.
    ready_queue: Vec<usize>,
    responses: Responses,
    scratch: Vec<u8>,
}

enum Slot {
    Listener(TcpListener, TargetKind),
    Connection(Connection),
}

struct Responses {
    small: Rc<[u8]>,
    large: Rc<[u8]>,
    huge: Rc<[u8]>,
    page: Rc<[u8]>,
    text: Rc<[u8]>,
    switching: Rc<[u8]>,
    endless: Rc<[u8]>,
}

/// The server side of one connection from the benchmarked proxy to a backend of the benchmark harness.
struct Connection {
    stream: TcpStream,
    target: TargetKind,
    head: Vec<u8>,
    /// Bytes of the request body that are still to be received.
    upload_remaining: usize,
    /// The response that the benchmark backend is sending, and the number of its bytes already written.
    sending: Option<(Rc<[u8]>, usize)>,
}

enum Progress {
    Blocked,
    Yielded,
    Closed,
}

impl Harness {
    pub(crate) fn new() -> Harness {
        let response = |len: usize| -> Rc<[u8]> {
            let mut response = format!("HTTP/1.1 200 OK\r\nContent-Length: {len}\r\n\r\n").into_bytes();
            response.resize(response.len() + len, b'x');
            response.into()
        };
        let endless = vec![b'y'; 256 * 1024].into();
        Harness {
            poll: Poll::new().unwrap(),
            slots: BTreeMap::new(),
            last_token: 0,
            ready_queue: Vec::new(),
            responses: Responses {
                small: response(11),
                large: response(LARGE),
                huge: response(HUGE),
                page: text(LARGE),
                text: text(HUGE),
                switching: SWITCHING_PROTOCOLS.into(),
                endless,
            },
            scratch: vec![0; 64 * 1024],
        }
    }

    /// Starts `count` backend servers of one kind for a benchmark.
    pub(crate) fn start_targets(&mut self, target: TargetKind, count: usize) -> Vec<SocketAddr> {
        (0..count)
            .map(|_| {
                let mut listener = TcpListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
                let address = listener.local_addr().unwrap();
                let token = self.next_token();
                self.poll.registry().register(&mut listener, token, Interest::READABLE).unwrap();
                self.slots.insert(token.0, Slot::Listener(listener, target));
                address
            })
            .collect()
    }

    /// Generates the given benchmark traffic for `duration`. Operations in flight at the end are dropped.
    pub(crate) fn drive(&mut self, load: &Load, duration: Duration) -> LoadResult {
        let start = Instant::now();
        self.drive_until(load, || start.elapsed() >= duration)
    }

    pub(crate) fn drive_until(&mut self, load: &Load, mut should_stop: impl FnMut() -> bool) -> LoadResult {
        self.drive_clients(Clients::new(load, FIRST_CLIENT_TOKEN), |_| should_stop())
    }

    /// Generates the given benchmark traffic until `count` operations have finished.
    pub(crate) fn drive_operations(&mut self, load: &Load, count: u64) -> LoadResult {
        self.drive_clients(Clients::new(load, FIRST_CLIENT_TOKEN), |clients| clients.finished() >= count)
    }

    /// Runs already connected benchmark clients until the callback `should_stop` returns true.
    pub(crate) fn drive_clients(
        &mut self,
        mut clients: Clients,
        mut should_stop: impl FnMut(&Clients) -> bool,
    ) -> LoadResult {
        let start = Instant::now();
        while !should_stop(&clients) {
            clients.start_due(self.poll.registry());
            // The poll timeout has a resolution of a millisecond, too coarse for a fixed-rate load. Such a load spins,
            // or sleeps briefly if it shares its CPU.
            let wait =
                if clients.load.per_second.is_some() { Duration::ZERO } else { Duration::from_millis(20) };
            if clients.load.yields_cpu {
                std::thread::sleep(YIELD_INTERVAL);
            }
            self.poll_once(wait, Some(&mut clients));
        }
        clients.finish(start.elapsed())
    }

    /// Opens the client connections of a benchmark load, performs one operation on each, and keeps them open.
    pub(crate) fn open(&mut self, load: &Load) -> Clients {
        let mut clients = Clients::new(load, FIRST_CLIENT_TOKEN);
        clients.is_one_shot = true;
        let start = Instant::now();
        while !clients.is_done() {
            assert!(start.elapsed() < Duration::from_secs(60), "{} clients timed out", clients.unfinished());
            clients.start_due(self.poll.registry());
            self.poll_once(Duration::from_millis(100), Some(&mut clients));
        }
        clients
    }

    /// Runs the benchmark's backend servers until the callback `should_stop` returns true. The callback is called a few
    /// hundred times per second.
    pub(crate) fn serve_until(&mut self, mut should_stop: impl FnMut() -> bool) {
        while !should_stop() {
            self.poll_once(Duration::from_millis(5), None);
        }
    }

    pub(crate) fn serve_for(&mut self, duration: Duration) {
        let start = Instant::now();
        self.serve_until(|| start.elapsed() >= duration);
    }

    fn next_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    fn poll_once(&mut self, wait: Duration, mut clients: Option<&mut Clients>) {
        let mut events = Events::with_capacity(512);
        let wait = if self.ready_queue.is_empty() { wait } else { Duration::ZERO };
        if let Err(error) = self.poll.poll(&mut events, Some(wait)) {
            assert_eq!(error.kind(), io::ErrorKind::Interrupted, "{error}");
            return;
        }
        let ready = std::mem::take(&mut self.ready_queue);
        for token in ready {
            self.serve_target(token);
        }
        for event in &events {
            let token = event.token().0;
            if token < FIRST_CLIENT_TOKEN {
                self.serve_target(token);
            } else if let Some(clients) = &mut clients {
                clients.handle_event(token, event, self.poll.registry());
            }
        }
    }

    fn serve_target(&mut self, token: usize) {
        match self.slots.get_mut(&token) {
            Some(Slot::Listener(..)) => self.accept(token),
            Some(Slot::Connection(connection)) => {
                match connection.serve(&self.responses, &mut self.scratch) {
                    Ok(Progress::Blocked) => {}
                    Ok(Progress::Yielded) => self.ready_queue.push(token),
                    // A proxy may close or reset a connection at any time.
                    Ok(Progress::Closed) | Err(_) => drop(self.slots.remove(&token)),
                }
            }
            None => {}
        }
    }

    fn accept(&mut self, listener: usize) {
        loop {
            let Some(Slot::Listener(socket, target)) = self.slots.get(&listener) else { return };
            let target = *target;
            let Ok((mut stream, _)) = socket.accept() else { return };
            stream.set_nodelay(true).unwrap();
            let token = self.next_token();
            let interest = Interest::READABLE | Interest::WRITABLE;
            self.poll.registry().register(&mut stream, token, interest).unwrap();
            let connection =
                Connection { stream, target, head: Vec::new(), upload_remaining: 0, sending: None };
            self.slots.insert(token.0, Slot::Connection(connection));
        }
    }
}

impl Connection {
    fn serve(&mut self, responses: &Responses, scratch: &mut [u8]) -> io::Result<Progress> {
        let mut written = 0;
        loop {
            if self.sending.is_none() && self.target == TargetKind::Source {
                self.sending = Some((Rc::clone(&responses.endless), 0));
            }
            if let Some((body, sent)) = &mut self.sending {
                match self.stream.write(&body[*sent..]) {
                    Ok(n) => {
                        *sent += n;
                        written += n;
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Progress::Blocked),
                    Err(error) => return Err(error),
                }
                if *sent == body.len() {
                    self.sending = None;
                }
                if written > WRITE_BUDGET_BYTES {
                    return Ok(Progress::Yielded);
                }
                continue;
            }
            let n = match self.stream.read(scratch) {
                Ok(0) => return Ok(Progress::Closed),
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Progress::Blocked),
                Err(error) => return Err(error),
            };
            let response = match self.target {
                TargetKind::Echo => Some(scratch[..n].into()),
                TargetKind::Http | TargetKind::Source => {
                    self.receive_request(&scratch[..n], responses).cloned()
                }
            };
            self.sending = response.map(|response| (response, 0));
        }
    }

    /// Consumes a chunk of a request on a benchmark backend server, and returns the response to send once the request
    /// is complete.
    fn receive_request<'a>(&mut self, chunk: &[u8], responses: &'a Responses) -> Option<&'a Rc<[u8]>> {
        if self.upload_remaining > 0 {
            self.upload_remaining -= chunk.len();
            return (self.upload_remaining == 0).then_some(&responses.small);
        }
        self.head.extend_from_slice(chunk);
        if self.head.starts_with(b"PUT") {
            let end = self.head.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
            self.upload_remaining = HUGE - (self.head.len() - end);
        } else if !self.head.ends_with(b"\r\n\r\n") {
            return None;
        }
        let response = match self.head.get(4..8) {
            Some(b"/64k") => &responses.large,
            Some(b"/1m ") => &responses.huge,
            Some(b"/pag") => &responses.page,
            Some(b"/tex") => &responses.text,
            Some(b"/ws ") => &responses.switching,
            _ => &responses.small,
        };
        self.head.clear();
        (self.upload_remaining == 0).then_some(response)
    }
}

/// Returns an HTTP response whose body is `length` bytes of real text: pages of the project's own manual, repeated.
fn text(length: usize) -> Rc<[u8]> {
    let read = |name| std::fs::read(format!("{}/../docs/{name}.md", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let text = ["app-spec", "cli", "metrics", "security", "migrate"].map(read).concat();
    let head = format!("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {length}\r\n\r\n");
    head.bytes().chain(text.into_iter().cycle().take(length)).collect()
}

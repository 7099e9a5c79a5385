//! TCP sessions: joins one client connection to one upstream connection, byte for byte.
//!
//! A session that one side has closed halfway stays open in the other direction. A reset of either side becomes a reset
//! of the other, after everything that was sent before it. HTTP tunnels use [`join`] as well.
//!
//! Small messages are copied through a buffer: one read, one write. A direction that fills its buffer is bulk, and goes
//! through a pipe inside the kernel from then on, until little data comes at a time.

use std::{
    future::{Future, poll_fn},
    io,
    net::{IpAddr, Shutdown},
    ops::Range,
    os::fd::AsFd,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::Interest,
    net::TcpStream,
    task::{AbortHandle, spawn_local},
};
use tokio_util::sync::CancellationToken;

use crate::{
    accept::{
        address::Address,
        edge::Visitor,
        proxy_protocol::{self, ProxyVersion},
    },
    http::route::Request,
    log::{Draft, Trail},
    metrics::{AppCells, Count},
    serving::{
        generation::{LocalServing, Pin, Unchosen},
        session::{Admitted, End, reset_on_close},
    },
    upstream::{
        connect::{Attempts, Chosen, NoRoom, Outcome, Unreachable},
        key,
        pool::InFlight,
    },
    worker::{
        Worker,
        buffers::Buffer,
        clock::{Expired, NEVER, Timer},
    },
};

pub(crate) mod delivery;
mod direct;
pub(crate) mod pipe;
pub(crate) mod relay;
pub(crate) mod socket;
pub(crate) mod stream;

use delivery::SendQueues;
use direct::forget_readiness;
use pipe::Pipe;
use stream::Stream;

/// Smallest splice of a bulk transfer, in bytes; a smaller one ends it. It is half of the full buffer that begins one,
/// so that a stream in between does not switch at every read.
const BULK_BYTES_MIN: usize = crate::worker::buffers::BUFFER_BYTES / 2;
/// Age from which on a session is worth the four system calls that set its keepalive. It is far below the seconds after
/// which the first probe is due.
const SETTLED: Duration = Duration::from_secs(1);
/// Number of bytes that one direction moves before other tasks get their turn: about a third of a millisecond.
const TURN_BYTES: u64 = 1024 * 1024;

/// The facts about a session that had to be learned before it began.
pub(crate) struct Before {
    pub(crate) timer: Timer,
    pub(crate) client: Visitor,
    /// Server name that the client asked for in its TLS hello.
    pub(crate) name: Option<String>,
    /// Bytes of the client that were read already.
    pub(crate) read: Bytes,
}

/// Serves an accepted connection until it ends.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
pub(crate) fn serve(
    worker: Rc<Worker>,
    serving: Rc<LocalServing>,
    client: TcpStream,
    mut admitted: Admitted,
) -> impl Future<Output = ()> {
    async move {
        let timer = worker.clock.timer();
        let peer = || client.peer_addr().ok().map(|peer| peer.ip());
        let draft = Draft::of_session(&worker, &serving, || {
            (peer(), client.local_addr().map_or(0, |local| local.port()), None)
        });
        let trail = draft.as_deref().map(|draft| &draft.trail);
        let session = match connect(&worker, serving, &timer, None, &peer, trail).await {
            Ok(session) => session,
            Err(end) => {
                reset_on_close(&client);
                admitted.end(end);
                draft.into_iter().for_each(|draft| draft.end_session(end.into(), 0, 0));
                return;
            }
        };
        admitted.reached();
        let header = session.send_proxy.map(|version| proxy_header(&worker, version, &client, None));
        let first = [header.unwrap_or_default(), Bytes::new()];
        // What the proxy itself sends was not received from the client.
        let own = first[0].len() as u64;
        let endpoint = &session.in_flight.0;
        let late = Late { keepalive: endpoint.keepalive() };
        // A socket file has neither of the options.
        let late = matches!(endpoint.address, Address::Inet(_)).then_some(late);
        let carried = match session.upstream {
            Stream::Plain(upstream) => {
                let streams = Streams { client, upstream };
                carry(&worker, &timer, &streams, session.idle, &session.cells, first, late).await
            }
            upstream @ Stream::Tls(_) => {
                late.iter().for_each(|late| late.set(upstream.tcp()));
                let (client, idle) = (client.into(), session.idle);
                Box::pin(relay::join(&worker, &timer, client, upstream, idle, &session.cells, first)).await
            }
        };
        admitted.end(carried.end);
        if let Some(draft) = draft {
            draft.end_session(carried.end.into(), carried.up.saturating_sub(own), carried.down);
        }
    }
}

/// Serves a connection of which some bytes were read already, or which uses TLS.
pub(crate) async fn serve_known(
    worker: Rc<Worker>,
    serving: Rc<LocalServing>,
    client: Stream,
    before: Before,
    mut admitted: Admitted,
) {
    let Before { timer, read, .. } = &before;
    let draft = Draft::of_session(&worker, &serving, || {
        let tls = before.client.tls.as_ref().and_then(|tls| tls.version);
        (Some(before.client.peer.ip()), client.tcp().local_addr().map_or(0, |local| local.port()), tls)
    });
    let trail = draft.as_deref().map(|draft| &draft.trail);
    let peer = || Some(before.client.peer.ip());
    let session = match connect(&worker, serving, timer, before.name.as_deref(), &peer, trail).await {
        Ok(session) => session,
        Err(end) => {
            reset_on_close(client.tcp());
            admitted.end(end);
            draft.into_iter().for_each(|draft| draft.end_session(end.into(), 0, 0));
            return;
        }
    };
    let Session { upstream, idle, cells, send_proxy, in_flight, _pin, _active, _bond } = session;
    Late { keepalive: in_flight.0.keepalive() }.set(upstream.tcp());
    let to_upstream = match send_proxy {
        None => read.clone(),
        Some(version) => {
            let header = proxy_header(&worker, version, client.tcp(), Some(&before.client));
            [header, read.clone()].concat().into()
        }
    };
    let own = (to_upstream.len() - read.len()) as u64;
    let first = [to_upstream, Bytes::new()];
    let carried = relay::join(&worker, timer, client, upstream, idle, &cells, first).await;
    admitted.end(carried.end);
    if let Some(draft) = draft {
        draft.end_session(carried.end.into(), carried.up.saturating_sub(own), carried.down);
    }
}

/// A running session: it keeps a pin on its generation, and nothing that is large.
struct Session {
    upstream: Stream,
    idle: Duration,
    cells: Rc<AppCells>,
    send_proxy: Option<ProxyVersion>,
    _pin: Pin,
    in_flight: InFlight,
    _active: Active,
    /// Ends the session with the health of its endpoint, if the app asks for that.
    _bond: Option<Bond>,
}

/// A task that ends a session when its endpoint is found dead. Dropping it ends only the task.
struct Bond(AbortHandle);

impl Bond {
    fn new(life: &Arc<CancellationToken>, timer: &Timer) -> Bond {
        let (life, session) = (Arc::clone(life), timer.cutter());
        let task = spawn_local(async move {
            life.cancelled().await;
            session.cut();
        });
        Bond(task.abort_handle())
    }
}

impl Drop for Bond {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// An open upstream connection; counted until it is dropped.
pub(crate) struct Active(Rc<AppCells>);

impl Active {
    pub(crate) fn new(cells: &Rc<AppCells>) -> Active {
        cells.upstream_active.up();
        Active(Rc::clone(cells))
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.upstream_active.down();
    }
}

async fn connect(
    worker: &Worker,
    serving: Rc<LocalServing>,
    timer: &Timer,
    name: Option<&str>,
    peer: &dyn Fn() -> Option<IpAddr>,
    trail: Option<&Trail>,
) -> Result<Session, End> {
    let local = &serving.local;
    let pin = local.pins.pin();
    timer.uses(pin.generation());
    let timeouts = &local.generation.config.timeouts;
    let pool = match name {
        Some(name) => local.generation.router.route(&Request::by_name(name)).and_then(|route| route.pool()),
        None => local.generation.default_pool,
    };
    let pool = pool.map(|pool| &local.pools[pool]);
    let Some(pool) = pool else { return Err(no_target(&local.cells)) };
    // Behind a balancer that does not name its clients, all of them would have the same key.
    let is_client = |ip: &IpAddr| !serving.serving.trusts(*ip) && !worker.shared.admission.is_balancer(*ip);
    let key = pool.hash_on().and_then(|_whatever| peer()).filter(is_client).map(key::of_client);
    let deadline = worker.clock.after(timeouts.connect);
    let mut attempts = Attempts::for_session(worker, pool, key, deadline);
    attempts.trail = trail;
    let mut chosen = match attempts.choose(worker) {
        Ok(chosen) => chosen,
        Err(Unchosen::Nobody) => return Err(no_target(&local.cells)),
        Err(Unchosen::Full) => Box::pin(wait(worker, &serving, timer, &mut attempts)).await?,
    };
    match attempts.connect(worker, timer, &mut chosen).await {
        Ok(upstream) => {
            attempts.report(worker, &chosen, Outcome::Served);
            trail.into_iter().for_each(|trail| trail.reached(&chosen.in_flight.0.address));
            Ok(Session {
                upstream,
                idle: timeouts.tcp_idle,
                cells: Rc::clone(&serving.app_cells),
                send_proxy: pool.config.send_proxy,
                _active: Active::new(&local.cells),
                _pin: pin,
                _bond: attempts.life(&chosen).map(|life| Bond::new(life, timer)),
                in_flight: chosen.in_flight,
            })
        }
        Err(Unreachable::Cut) => Err(End::Cut),
        Err(Unreachable::Failed | Unreachable::Timeout) => Err(End::NoTarget),
    }
}

/// Waits for an endpoint that has room.
async fn wait(
    worker: &Worker,
    serving: &LocalServing,
    timer: &Timer,
    attempts: &mut Attempts<'_>,
) -> Result<Chosen, End> {
    let config = &serving.local.generation.config;
    worker.clock.set(timer, worker.clock.after(config.limits.pending_timeout));
    let waited = attempts.wait(worker, serving, |cx| worker.clock.poll_expired(timer, cx)).await;
    attempts.until(worker.clock.after(config.timeouts.connect));
    waited.map_err(|no_room| match no_room {
        NoRoom::Nobody => no_target(&serving.local.cells),
        NoRoom::TooMany => {
            serving.local.cells.rejected_limit.one();
            End::NoTarget
        }
        NoRoom::GaveUp(Expired::Cut) => End::Cut,
        NoRoom::GaveUp(Expired::Deadline) => {
            worker.limits.pending_timeout.one();
            serving.local.cells.rejected_limit.one();
            End::NoTarget
        }
    })
}

/// Writes the PROXY header that tells the endpoint about the client.
pub(crate) fn proxy_header(
    worker: &Worker,
    version: ProxyVersion,
    stream: &TcpStream,
    client: Option<&Visitor>,
) -> Bytes {
    let peer = client.map(|client| client.peer).or_else(|| stream.peer_addr().ok());
    let local = client.and_then(|client| client.local).or_else(|| stream.local_addr().ok());
    let tls = client.and_then(|client| client.tls.as_ref());
    let id = format!("{:016x}{:016x}", worker.random(), worker.random());
    let about = proxy_protocol::About {
        alpn: tls.and_then(|tls| tls.alpn.as_deref()),
        authority: tls.and_then(|tls| tls.name.as_deref()),
        ends_tls: tls.is_some(),
        unique_id: Some(id.as_bytes()),
        received: client.map_or(&[], |client| &client.tlvs),
    };
    proxy_protocol::write(version, peer.zip(local), &about).into()
}

fn no_target(cells: &AppCells) -> End {
    cells.rejected_no_target.one();
    End::NoTarget
}

/// Options that an upstream socket gets only once its session has lasted [`SETTLED`].
struct Late {
    keepalive: Option<TcpKeepalive>,
}

impl Late {
    fn set(&self, upstream: &TcpStream) {
        let Some(keepalive) = &self.keepalive else { return };
        if let Err(error) = SockRef::from(upstream).set_tcp_keepalive(keepalive) {
            tracing::debug!(%error, "set keep-alive");
        }
    }
}

/// The two connections of a session.
pub(crate) struct Streams {
    pub(crate) client: TcpStream,
    pub(crate) upstream: TcpStream,
}

/// How a session ended, and how many bytes went to the upstream and to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Carried {
    pub(crate) end: End,
    pub(crate) up: u64,
    pub(crate) down: u64,
}

/// Copies both ways until both have ended. `first` are bytes to send before anything is read: to the upstream, and to
/// the client.
pub(crate) async fn join(
    worker: &Worker,
    timer: &Timer,
    streams: &Streams,
    idle: Duration,
    cells: &AppCells,
    first: [Bytes; 2],
) -> Carried {
    carry(worker, timer, streams, idle, cells, first, None).await
}

/// Does the same as [`join`], and sets `late` options on the upstream socket.
async fn carry(
    worker: &Worker,
    timer: &Timer,
    streams: &Streams,
    idle: Duration,
    cells: &AppCells,
    first: [Bytes; 2],
    late: Option<Late>,
) -> Carried {
    let [to_upstream, to_client] = first;
    // Number of bytes that the proxy itself sends first.
    let preface = to_upstream.len() as u64;
    let mut has_begun = false;
    let mut up = Half::new(to_upstream, &cells.received_client, &cells.sent_upstream);
    let mut down = Half::new(to_client, &cells.received_upstream, &cells.sent_client);
    up.is_delayed = late.is_some();
    let mut late_at = if late.is_some() { worker.clock.after(SETTLED) } else { NEVER };
    let mut idle_at = worker.clock.after(idle);
    worker.clock.set(timer, idle_at.min(late_at));
    let Streams { client, upstream } = streams;
    // A side that has sent everything is not read any more. Without these futures, its reset would go unnoticed while
    // the other direction is idle.
    let mut client_broke = pin!(client.ready(Interest::ERROR));
    let mut upstream_broke = pin!(upstream.ready(Interest::ERROR));
    let mut ending = Ending::default();
    let mut queues = SendQueues::default();
    let end = poll_fn(|cx| {
        let before = up.moved + down.moved;
        let one = up.poll(cx, worker, client, upstream, down.progress);
        let other = down.poll(cx, worker, upstream, client, up.progress);
        if let Some(end) = ending.after(one, other) {
            return Poll::Ready(end);
        }
        match (one, other) {
            (Poll::Ready(_), Poll::Pending) if client_broke.as_mut().poll(cx).is_ready() => {
                return Poll::Ready(End::Reset);
            }
            (Poll::Pending, Poll::Ready(_)) if upstream_broke.as_mut().poll(cx).is_ready() => {
                return Poll::Ready(End::Broken);
            }
            _ => {}
        }
        if up.moved + down.moved != before {
            if !has_begun && up.moved > preface {
                has_begun = true;
                cells.begun.one();
            }
            queues = SendQueues::default();
            idle_at = worker.clock.after(idle);
            worker.clock.set(timer, idle_at.min(late_at));
        }
        let expired = ready!(worker.clock.poll_expired(timer, cx));
        if expired == Expired::Deadline
            && worker.clock.now() >= idle_at
            && queues.are_draining([client, upstream].map(delivery::undelivered))
        {
            idle_at = worker.clock.after(idle);
        }
        if expired == Expired::Deadline && worker.clock.now() < idle_at {
            late_at = NEVER;
            late.iter().for_each(|late| late.set(upstream));
            worker.clock.set(timer, idle_at);
            return worker.clock.poll_expired(timer, cx).map(End::from);
        }
        Poll::Ready(End::from(expired))
    })
    .await;
    up.free(worker);
    down.free(worker);
    let moved = [up.moved, down.moved];
    match end {
        End::Reset => delivery::complete(worker, timer, upstream).await,
        End::Broken => delivery::complete(worker, timer, client).await,
        // The kernel would deliver the rest by itself, but the process must not exit before that.
        End::Done if worker.is_stopping() => {
            delivery::complete(worker, timer, client).await;
            delivery::complete(worker, timer, upstream).await;
        }
        End::Done | End::Idle | End::Cut | End::NoTarget => {}
    }
    if end != End::Done {
        reset_on_close(client);
        reset_on_close(upstream);
    }
    Carried { end, up: moved[0], down: moved[1] }
}

/// The end of a direction that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broke {
    Source,
    Sink,
}

/// Decides how a session ends, from the state of its two directions.
#[derive(Default)]
pub(crate) struct Ending {
    /// Set once a side accepts no more data. It may have sent something before that.
    broke: Option<End>,
}

impl Ending {
    /// Returns the end of the session; `None` while it goes on. `up` is the direction from the client to the target.
    pub(crate) fn after(
        &mut self,
        up: Poll<Result<(), Broke>>,
        down: Poll<Result<(), Broke>>,
    ) -> Option<End> {
        match (up, down) {
            // Everything that this side has sent was passed on.
            (Poll::Ready(Err(Broke::Source)), _) => return Some(self.broke.unwrap_or(End::Reset)),
            (_, Poll::Ready(Err(Broke::Source))) => return Some(self.broke.unwrap_or(End::Broken)),
            (_, Poll::Ready(Err(Broke::Sink))) => self.broke = self.broke.or(Some(End::Reset)),
            (Poll::Ready(Err(Broke::Sink)), _) => self.broke = self.broke.or(Some(End::Broken)),
            (Poll::Ready(Ok(())) | Poll::Pending, Poll::Ready(Ok(())) | Poll::Pending) => {}
        }
        let has_ended = match self.broke {
            None => up.is_ready() && down.is_ready(),
            Some(End::Broken) => down.is_ready(),
            Some(_) => up.is_ready(),
        };
        has_ended.then(|| self.broke.unwrap_or(End::Done))
    }
}

/// One direction of a session.
struct Half<'a> {
    first: Bytes,
    /// Held only while there are bytes in it, or while there may be more to read.
    buffer: Option<Buffer>,
    filled: Range<usize>,
    /// Held like the buffer. Nothing is read while the buffer, the pipe or `first` have bytes, so only one of them has
    /// any.
    pipe: Option<Pipe>,
    is_bulk: bool,
    /// Whether the kernel still holds back small writes while data is unacknowledged (Nagle's algorithm, RFC 1122
    /// §4.2.3.4). This does not affect the first write, and many sessions have no other.
    is_delayed: bool,
    /// Whether the last write has found the socket full. Until then nobody asks whether it has room.
    is_blocked: bool,
    progress: Progress,
    moved: u64,
    received: &'a Count,
    sent: &'a Count,
}

/// The state of one direction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Open,
    /// Everything was read, but not everything was written.
    Draining,
    Done,
}

impl<'a> Half<'a> {
    fn new(first: Bytes, received: &'a Count, sent: &'a Count) -> Half<'a> {
        Half {
            first,
            buffer: None,
            filled: 0..0,
            pipe: None,
            is_bulk: false,
            is_delayed: false,
            is_blocked: false,
            progress: Progress::Open,
            moved: 0,
            received,
            sent,
        }
    }

    /// Moves what can be moved. Ready once the source has ended and the target was told so.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &TcpStream,
        to: &TcpStream,
        opposite: Progress,
    ) -> Poll<Result<(), Broke>> {
        let turn = self.moved + TURN_BYTES;
        loop {
            if self.progress == Progress::Done {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.write(cx, to)).is_err() {
                // The other direction then ends with a reset, and nothing that looks like a regular end may precede it.
                self.progress = Progress::Done;
                return Poll::Ready(Err(Broke::Sink));
            }
            if self.progress == Progress::Draining {
                self.free(worker);
                // The last direction to end leaves this to the close. Nothing is left to be read there, so the close
                // sends a FIN as well.
                if opposite != Progress::Done {
                    SockRef::from(to).shutdown(Shutdown::Write).map_err(|_| Broke::Sink)?;
                }
                self.progress = Progress::Done;
                continue;
            }
            let others_wait = self.moved >= turn;
            if others_wait {
                cx.waker().wake_by_ref();
            }
            // Readiness is checked first, so that an idle session holds no buffer.
            if others_wait || from.poll_read_ready(cx).map_err(|_| Broke::Source)?.is_pending() {
                self.free(worker);
                return Poll::Pending;
            }
            self.read(worker, from).map_err(|_| Broke::Source)?;
        }
    }

    fn read(&mut self, worker: &Worker, from: &TcpStream) -> io::Result<()> {
        if self.is_bulk && self.splice(worker, from)? {
            return Ok(());
        }
        let buffer = self.buffer.get_or_insert_with(|| worker.buffers.take());
        buffer.clear();
        self.filled = 0..0;
        match buffer.read_with(|memory| direct::receive(from, memory)) {
            Ok(0) => self.progress = Progress::Draining,
            Ok(n) => {
                self.filled = 0..n;
                self.received.add(n as u64);
                self.is_bulk = buffer.is_full();
                if !self.is_bulk {
                    forget_readiness(from, Interest::READABLE);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                forget_readiness(from, Interest::READABLE)
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Reads into a pipe. Returns false if that gave nothing and a real read must find out why: `splice` stops before
    /// urgent data (tcp(7), `MSG_OOB`) and reports the end, or would-block, although more bytes follow.
    fn splice(&mut self, worker: &Worker, from: &TcpStream) -> io::Result<bool> {
        if self.pipe.is_none() {
            self.pipe = worker.pipes.take();
        }
        let Some(pipe) = &mut self.pipe else { return Ok(false) };
        match pipe.fill(from.as_fd()) {
            Ok(0) => Ok(false),
            Ok(n) => {
                self.received.add(n as u64);
                self.is_bulk = n >= BULK_BYTES_MIN;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, cx: &mut Context<'_>, to: &TcpStream) -> Poll<io::Result<()>> {
        while self.has_bytes() {
            if self.is_blocked {
                ready!(to.poll_write_ready(cx))?;
                self.is_blocked = false;
            }
            if self.is_delayed && self.moved > 0 {
                to.set_nodelay(true)?;
                self.is_delayed = false;
            }
            match self.try_write(to) {
                Ok(n) => {
                    self.moved += n as u64;
                    self.sent.add(n as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.block(to),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn block(&mut self, to: &TcpStream) {
        self.is_blocked = true;
        forget_readiness(to, Interest::WRITABLE);
    }

    fn has_bytes(&self) -> bool {
        let piped = self.pipe.as_ref().map_or(0, Pipe::held);
        !self.first.is_empty() || !self.filled.is_empty() || piped > 0
    }

    fn try_write(&mut self, to: &TcpStream) -> io::Result<usize> {
        if let Some(pipe) = self.pipe.as_mut().filter(|pipe| pipe.held() > 0) {
            return pipe.drain(to.as_fd());
        }
        let bytes: &[u8] = match &self.buffer {
            Some(buffer) if self.first.is_empty() => &buffer[self.filled.clone()],
            Some(_) | None => &self.first,
        };
        let all = bytes.len();
        let n = direct::send(to, bytes)?;
        if self.first.is_empty() {
            self.filled.start += n;
        } else {
            self.first.advance(n);
        }
        if n < all {
            self.block(to);
        }
        Ok(n)
    }

    /// Returns the buffer and the pipe to the worker.
    fn free(&mut self, worker: &Worker) {
        if let Some(buffer) = self.buffer.take() {
            worker.buffers.give(buffer);
        }
        if let Some(pipe) = self.pipe.take() {
            worker.pipes.give(pipe);
        }
        self.filled = 0..0;
    }
}

#[cfg(test)]
mod tests;

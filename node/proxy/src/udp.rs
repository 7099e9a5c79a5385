//! UDP ports: carries datagrams between clients and targets, in sessions.
//!
//! Each session has a socket of its own to its target. So an answer tells by its socket whose it is, and the kernel
//! tells when nothing listens at the target. What a session is depends on what the app knows of its protocol:
//!
//! - If it says how many datagrams answer one of a client, each datagram is a request of its own. It goes to the
//!   generation and the target that are chosen at that moment, and the session ends with the last answer.
//! - Otherwise all datagrams of a client belong to one session. It stays with its generation and its target until
//!   nothing has moved for a while.
//!
//! One task per port and worker carries all of them: it takes datagrams of clients in batches, waits for the answers of
//! all targets at once, and sends those in batches, too.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    io,
    net::SocketAddr,
    os::fd::AsFd as _,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mio::{Events, Token};
use slab::Slab;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::UdpSocket,
};
use tokio_util::sync::CancellationToken;

use crate::{
    accept::edge,
    port::{LocalPort, LocalTenant},
    serving::{
        generation::{LocalServing, Unchosen},
        session::{Admitted, End},
    },
    socket::{PortSockets, itself::refuse_itself},
    upstream::{
        connect::{Attempts, Outcome},
        key,
    },
    worker::{
        Worker,
        clock::{Expired, NEVER, Timer, millis},
        watched,
    },
};

mod batch;
mod session;

pub(crate) use batch::Batch;
use batch::{BATCH, Reply};
use session::{Again, Flow, Life, Session};

/// Time between two looks at sessions that may be over. Each look is at a part of them.
const LOOK: Duration = Duration::from_millis(100);
/// Number of looks that reach every session.
const LOOKS: usize = 10;
/// How long the socket of a finished request is kept for the client's next one, in milliseconds.
const KEPT_MILLIS: u64 = 1_000;
/// Largest number of sockets that are kept so. Clients that use a new port for each request need none of them.
const KEPT_MAX: usize = 256;
/// Number of sockets with answers that are handled in one go.
const EVENTS: usize = 64;
/// Number of datagrams of one target that are taken in one go.
const ANSWERS: usize = 4;
/// Largest number of targets that a datagram is sent to, one after the other, because they refuse it.
const TRIES_MAX: usize = 8;
/// Number of errors that are skipped on one socket in one go. Reading resumes with its next event.
const ICMP_ERRORS_MAX: usize = 8;

/// The requests to end a port.
pub(crate) struct Ends {
    /// No new sessions may begin.
    pub(crate) close: CancellationToken,
    /// The sessions that are left must end.
    pub(crate) hurry: CancellationToken,
}

/// Serves a port until it is asked to close, and until the last of its sessions has ended then.
pub(crate) async fn serve(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    socket: std::net::UdpSocket,
    sockets: Arc<PortSockets>,
    ends: Ends,
) -> io::Result<()> {
    let mut relay = Relay::new(worker, port, socket)?;
    let (mut closes, mut hurries) = (pin!(ends.close.cancelled()), pin!(ends.hurry.cancelled()));
    poll_fn(|cx| {
        // What has arrived until now is still served.
        relay.carry(cx);
        if !relay.is_closing && closes.as_mut().poll(cx).is_ready() {
            assert!(!relay.port.fails.take(), "asked to fail");
            relay.is_closing = true;
            // Another process takes the datagrams of the clients from now on.
            relay.is_deaf = sockets.is_passed_on();
        }
        if relay.is_closing && hurries.as_mut().poll(cx).is_ready() {
            relay.end_all(|_| true);
        }
        if relay.is_closing && relay.lives == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

/// The sessions of a port on one worker.
struct Relay {
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    socket: UdpSocket,
    sessions: Slab<Session>,
    by_flow: HashMap<Flow, usize>,
    /// Number of sessions that have not ended; the others are only sockets that are kept.
    lives: usize,
    /// Number of sessions that take all datagrams of their clients.
    lasting: usize,
    /// Sessions that have ended, the oldest first, each with the number of its end.
    kept: VecDeque<(usize, u64)>,
    ended: u64,
    /// Watches the sockets of the sessions; made with the first one.
    targets: Option<Targets>,
    registry: Option<mio::Registry>,
    /// Generations that sessions use or have used, so that these can be cut.
    generations: Vec<(u64, Timer)>,
    look: Timer,
    next: usize,
    is_closing: bool,
    is_deaf: bool,
}

struct Targets {
    poll: AsyncFd<mio::Poll>,
    events: Events,
}

/// Answers that lie in the batch and are not sent yet.
#[derive(Default)]
struct Replies {
    all: Vec<Reply>,
    /// The first free slot of the batch.
    free: usize,
}

impl Relay {
    fn new(worker: Rc<Worker>, port: Rc<LocalPort>, socket: std::net::UdpSocket) -> io::Result<Relay> {
        let at = socket.local_addr()?;
        batch::prepare(socket.as_fd(), at.is_ipv6(), at.ip().is_unspecified())?;
        Ok(Relay {
            look: worker.clock.timer(),
            socket: UdpSocket::from_std(socket)?,
            worker,
            port,
            sessions: Slab::new(),
            by_flow: HashMap::new(),
            lives: 0,
            lasting: 0,
            kept: VecDeque::new(),
            ended: 0,
            targets: None,
            registry: None,
            generations: Vec::new(),
            next: 0,
            is_closing: false,
            is_deaf: false,
        })
    }

    /// Carries what has arrived, up to a batch in each direction before other tasks get their turn.
    fn carry(&mut self, cx: &mut Context<'_>) {
        let mut batch = self.worker.datagrams.take().unwrap_or_default();
        let has_more = [self.take_requests(cx, &mut batch), self.take_answers(cx, &mut batch)];
        batch.clear();
        self.worker.datagrams.set(Some(batch));
        self.look_at_time(cx);
        if has_more.contains(&true) {
            cx.waker().wake_by_ref();
        }
    }

    /// Carries datagrams of clients. Returns whether there may be more.
    fn take_requests(&mut self, cx: &mut Context<'_>, batch: &mut Batch) -> bool {
        while !self.is_deaf && self.socket.poll_recv_ready(cx).is_ready() {
            let receive = || batch.receive(self.socket.as_fd(), 0, BATCH);
            let count = match self.socket.try_io(Interest::READABLE, receive) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => {
                    tracing::debug!(port = self.port.slot.port, %error, "receive datagrams");
                    return true;
                }
            };
            for slot in 0..count {
                let Some(received) = batch.received(slot) else { continue };
                let flow = Flow { client: received.from, local: received.to, way: None };
                self.forward(flow, batch.bytes(slot, received.length), received.segment);
            }
            if count == BATCH {
                return true;
            }
            // The queue was empty, so the next attempt would fail.
            let _empty = self
                .socket
                .try_io(Interest::READABLE, || io::Result::<()>::Err(io::ErrorKind::WouldBlock.into()));
        }
        false
    }

    /// Sends a datagram of a client to the target of its session, or begins a session.
    fn forward(&mut self, flow: Flow, bytes: &[u8], segment: usize) {
        if self.lasting > 0
            && let Some(&id) = self.by_flow.get(&flow)
        {
            self.pass(id, bytes, segment);
        } else if !self.is_closing {
            self.begin(flow, bytes, segment, None);
        }
    }

    /// Finds or begins the session of a datagram, and sends the datagram there. `again` is what is left of a session
    /// whose target has refused the same datagram.
    fn begin(&mut self, flow: Flow, bytes: &[u8], segment: usize, again: Option<Again>) {
        let worker = Rc::clone(&self.worker);
        // A port listens only once a generation serves it, and closes before that is taken away.
        let Some(tenant) = self.port.first() else { return };
        let serving = tenant.choose(&worker, edge::peer(&worker, flow.client));
        let (local, client) = (&serving.local, flow.client.ip());
        let pool = local.generation.default_pool.map(|pool| &local.pools[pool]);
        let is_client = !worker.shared.admission.is_balancer(client);
        let mut again = again.unwrap_or_default();
        loop {
            let attempts = pool.map(|pool| {
                let key = pool.hash_on().filter(|_| is_client).map(|_| key::of_client(client));
                let mut attempts = Attempts::for_session(&worker, pool, key, NEVER);
                attempts.avoid(&again.tried);
                attempts
            });
            let chosen = attempts.as_ref().map_or(Err(Unchosen::Nobody), |attempts| attempts.choose(&worker));
            let held = match (chosen, &attempts) {
                (Ok(chosen), Some(attempts)) => attempts.hold(chosen),
                (Err(why), _) => return self.refuse(&tenant, &serving, flow, again, why),
                (Ok(_), None) => return,
            };
            let answers = serving.serving.answers;
            let way = (answers > 0).then(|| (Rc::as_ptr(held.endpoint()).addr(), local.generation.uid));
            let flow = Flow { way, ..flow };
            let known = self.by_flow.get(&flow).copied();
            if let Some(id) = known.filter(|id| self.sessions[*id].life.is_some()) {
                return self.pass(id, bytes, segment);
            }
            if again.admitted.is_none() {
                again.admitted = self.admit(&tenant, &serving, flow.client);
            }
            let Some(admitted) = again.admitted.take() else { return };
            let endpoint = Rc::clone(held.endpoint());
            let id = match known.map_or_else(|| self.open(flow, &endpoint.address), Ok) {
                Ok(id) => id,
                Err(error) => {
                    // There is no way to the target, or there are no free descriptors.
                    tracing::debug!(endpoint = %endpoint.address, %error, "open a socket to a target");
                    held.report(&worker, Outcome::Failed);
                    endpoint.cells.connects_failed.one();
                    again.tried.push(endpoint.address.clone());
                    again.admitted = Some(admitted);
                    if again.tried.len() >= TRIES_MAX {
                        return self.refuse(&tenant, &serving, flow, again, Unchosen::Nobody);
                    }
                    continue;
                }
            };
            let port = self.port.slot.port;
            self.hold(local.generation.uid);
            let life = Life::begin(&worker, &serving, held, admitted, again, flow.client, port);
            self.sessions[id].life = Some(Box::new(life));
            self.lives += 1;
            if self.lives == 1 {
                worker.clock.set(&self.look, worker.clock.after(LOOK));
            }
            return self.pass(id, bytes, segment);
        }
    }

    /// Ends an attempt for which no target is left.
    fn refuse(
        &mut self,
        tenant: &LocalTenant,
        serving: &LocalServing,
        flow: Flow,
        again: Again,
        why: Unchosen,
    ) {
        let admitted = again.admitted.or_else(|| self.admit(tenant, serving, flow.client));
        let Some(mut admitted) = admitted else { return };
        match why {
            Unchosen::Nobody => serving.local.cells.rejected_no_target.one(),
            // A datagram does not wait until a target has room: its sender sends it again.
            Unchosen::Full => {
                self.worker.limits.target_hard.one();
                serving.local.cells.rejected_limit.one();
            }
        }
        admitted.end(End::NoTarget);
        let draft =
            again.draft.or_else(|| session::draft(&self.worker, serving, flow.client, self.port.slot.port));
        draft.into_iter().for_each(|draft| draft.end_session(End::NoTarget.into(), 0, 0));
    }

    fn admit(&self, tenant: &LocalTenant, serving: &LocalServing, client: SocketAddr) -> Option<Admitted> {
        let worker = &self.worker;
        let ticket = edge::ticket(worker, serving, client.ip());
        match ticket.and_then(|ticket| edge::enter(tenant, serving, ticket, client)) {
            Ok(admitted) => Some(admitted),
            Err(refused) => {
                edge::refuse(worker, serving, client, refused);
                None
            }
        }
    }

    /// Opens the socket of a session, and returns the number of the session.
    fn open(&mut self, flow: Flow, target: &crate::accept::address::Address) -> io::Result<usize> {
        let address = target.inet().ok_or(io::ErrorKind::Unsupported)?;
        let socket =
            Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
        socket.connect(&address.into())?;
        refuse_itself(&socket, address)?;
        if flow.way.is_none() {
            batch::join_datagrams(socket.as_fd());
        }
        let mut socket = mio::net::UdpSocket::from_std(socket.into());
        self.watch()?;
        let registry = self.registry.as_ref().expect("it was made a line ago");
        let place = self.sessions.vacant_entry();
        let id = place.key();
        registry.register(&mut socket, Token(id), mio::Interest::READABLE)?;
        place.insert(Session { flow, socket, life: None, seen: self.worker.clock.now(), end: 0 });
        self.by_flow.insert(flow, id);
        self.lasting += usize::from(flow.way.is_none());
        Ok(id)
    }

    fn watch(&mut self) -> io::Result<()> {
        if self.registry.is_some() {
            return Ok(());
        }
        let (registry, poll) = watched::set()?;
        self.targets = Some(Targets { poll, events: Events::with_capacity(EVENTS) });
        self.registry = Some(registry);
        Ok(())
    }

    /// Sends a datagram to the target of a session.
    fn pass(&mut self, id: usize, bytes: &[u8], segment: usize) {
        let session = &mut self.sessions[id];
        let Some(life) = &mut session.life else { return };
        if life.takes(bytes, segment) {
            session.seen = self.worker.clock.now();
        }
        let send = || batch::send(session.socket.as_fd(), bytes, segment);
        // An ICMP error for an earlier datagram fails the next send, once.
        let sent = send().or_else(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::ConnectionRefused => Err(error),
            _ => send(),
        });
        match sent {
            Ok(()) => life.cells.sent_upstream.add(bytes.len() as u64),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                self.refused(id, bytes, segment)
            }
            // Only "port unreachable" means that the target is down. Any other error loses one datagram (RFC 8085 §5.2).
            Err(_) => life.udp.lost_buffer.one(),
        }
    }

    /// Carries answers of targets. Returns whether there may be more.
    fn take_answers(&mut self, cx: &mut Context<'_>, batch: &mut Batch) -> bool {
        let Some(mut targets) = self.targets.take() else { return false };
        let Targets { poll, events } = &mut targets;
        let mut replies = Replies::default();
        let has_more = loop {
            let Poll::Ready(Ok(mut ready)) = poll.poll_read_ready_mut(cx) else { break false };
            if let Err(error) = ready.get_inner_mut().poll(events, Some(Duration::ZERO)) {
                tracing::warn!(%error, "look for answers of targets");
                break true;
            }
            let count = events.iter().count();
            if count < EVENTS {
                ready.clear_ready();
            }
            events.iter().for_each(|event| self.answer(event.token().0, batch, &mut replies));
            if count == EVENTS {
                break true;
            }
        };
        self.send(batch, &mut replies);
        self.targets = Some(targets);
        has_more
    }

    /// Takes everything that the target of a session has sent.
    fn answer(&mut self, id: usize, batch: &mut Batch, replies: &mut Replies) {
        let mut errors = 0;
        loop {
            if replies.free == BATCH {
                self.send(batch, replies);
            }
            let Some(session) = self.sessions.get_mut(id) else { return };
            let wanted = ANSWERS.min(BATCH - replies.free);
            let count = match batch.receive(session.socket.as_fd(), replies.free, wanted) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    return self.refused(id, &[], 0);
                }
                // Another ICMP error, such as "fragmentation needed". Reading has cleared it, and datagrams may follow.
                Err(_) if errors < ICMP_ERRORS_MAX => {
                    errors += 1;
                    continue;
                }
                Err(_) => return,
            };
            let slots = replies.free..replies.free + count;
            replies.free = slots.end;
            let now = self.worker.clock.now();
            for slot in slots {
                let (Some(received), Some(life)) = (batch.received(slot), &mut session.life) else {
                    continue;
                };
                let (length, segment) = (received.length, received.segment);
                life.answered(&self.worker, length, received.datagrams());
                session.seen = now;
                let Flow { client: to, local: from, .. } = session.flow;
                replies.all.push(Reply { slot, length, segment, to, from });
            }
            if session.life.as_ref().is_some_and(|life| life.is_done()) {
                self.end(id, End::Done);
            }
            if count < wanted {
                return;
            }
        }
    }

    fn send(&self, batch: &mut Batch, replies: &mut Replies) {
        let lost = if replies.all.is_empty() { 0 } else { batch.send(self.socket.as_fd(), &replies.all) };
        if lost > 0
            && let Some(tenant) = self.port.first()
            && let Some(udp) = &tenant.look(&self.worker).udp
        {
            udp.lost_buffer.add(lost);
        }
        replies.all.clear();
        replies.free = 0;
    }

    /// Handles the news that nothing listens at the target of a session. `bytes` were not sent because of that; empty:
    /// the news came by itself. What the client has sent and nobody has answered goes to another target.
    fn refused(&mut self, id: usize, bytes: &[u8], segment: usize) {
        let session = self.remove(id);
        let Some(life) = session.life else { return };
        let (again, unanswered) = life.refused(&self.worker);
        let flow = Flow { way: None, ..session.flow };
        let (bytes, segment) = match bytes.is_empty() {
            true => (&unanswered[..], unanswered.len()),
            false => (bytes, segment),
        };
        match again {
            Some(again) if !bytes.is_empty() && again.tried.len() < TRIES_MAX => {
                self.begin(flow, bytes, segment, Some(again));
            }
            Some(again) => again.give_up(),
            // The session had a target, and has lost it: what the client sends now begins another one.
            None if !bytes.is_empty() => self.forward(flow, bytes, segment),
            None => {}
        }
    }

    /// Ends a session, and keeps its socket for the next request of the client if there may be one.
    fn end(&mut self, id: usize, end: End) {
        let session = &mut self.sessions[id];
        let Some(life) = session.life.take() else { return };
        life.end(&self.worker, end);
        self.lives -= 1;
        if session.flow.way.is_none() || end != End::Done {
            self.remove(id);
            return;
        }
        self.ended += 1;
        session.end = self.ended;
        self.kept.push_back((id, self.ended));
        if self.kept.len() > KEPT_MAX
            && let Some((oldest, ended)) = self.kept.pop_front()
            && self.sessions.get(oldest).is_some_and(|session| session.end == ended && session.life.is_none())
        {
            self.remove(oldest);
        }
    }

    /// Removes a session with its socket. The kernel stops watching a socket that is closed.
    fn remove(&mut self, id: usize) -> Session {
        let session = self.sessions.remove(id);
        self.by_flow.remove(&session.flow);
        self.lasting -= usize::from(session.flow.way.is_none());
        self.lives -= usize::from(session.life.is_some());
        session
    }

    fn end_all(&mut self, is_meant: impl Fn(&Life) -> bool) {
        let meant = |(id, session): (usize, &Session)| {
            session.life.as_ref().is_some_and(|life| is_meant(life)).then_some(id)
        };
        let meant: Vec<usize> = self.sessions.iter().filter_map(meant).collect();
        meant.into_iter().for_each(|id| self.end(id, End::Cut));
    }

    /// Makes sure that a cut of this generation is heard.
    fn hold(&mut self, generation: u64) {
        if self.generations.iter().all(|(known, _)| *known != generation) {
            let timer = self.worker.clock.timer();
            timer.uses(generation);
            self.generations.push((generation, timer));
        }
    }

    /// Ends the sessions of generations that are cut, and those in which nothing has moved for too long.
    fn look_at_time(&mut self, cx: &mut Context<'_>) {
        let worker = Rc::clone(&self.worker);
        let mut cut = Vec::new();
        self.generations.retain(|(generation, timer)| {
            let is_cut = worker.clock.poll_expired(timer, cx) == Poll::Ready(Expired::Cut);
            cut.extend(is_cut.then_some(*generation));
            !is_cut
        });
        cut.into_iter().for_each(|generation| self.end_all(|life| life.generation() == generation));
        while let Poll::Ready(expired) = worker.clock.poll_expired(&self.look, cx) {
            match expired {
                Expired::Deadline => self.look_at_some(),
                // A cut is for good, and the next sessions need a timer.
                Expired::Cut => self.look = worker.clock.timer(),
            }
            let next = if self.sessions.is_empty() { NEVER } else { worker.clock.after(LOOK) };
            worker.clock.set(&self.look, next);
        }
    }

    /// Looks at the next part of the sessions.
    fn look_at_some(&mut self) {
        let now = self.worker.clock.now();
        let part = self.sessions.capacity() / LOOKS + 1;
        for id in self.next..self.next + part {
            let Some(session) = self.sessions.get(id) else { continue };
            let silent = now.saturating_sub(session.seen);
            match &session.life {
                None if silent >= KEPT_MILLIS => drop(self.remove(id)),
                Some(life) if life.idle > Duration::ZERO && silent >= millis(life.idle) => {
                    self.end(id, End::Idle);
                }
                Some(_) | None => {}
            }
        }
        self.next += part;
        if self.next >= self.sessions.capacity() {
            self.next = 0;
            // A generation that nobody uses here any more needs no timer.
            let sessions = &self.sessions;
            let uses = |of: u64| {
                sessions.iter().any(|(_, one)| one.life.as_ref().is_some_and(|life| life.generation() == of))
            };
            self.generations.retain(|(generation, _)| uses(*generation));
        }
    }
}

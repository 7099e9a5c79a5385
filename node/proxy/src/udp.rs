//! UDP ports: relays datagrams between clients and targets, in sessions.
//!
//! Each session has its own socket, connected to its target. So the socket identifies the session of a response, and
//! the kernel reports when nothing listens at the target. There are two kinds of sessions:
//!
//! - If the app configures the number of responses per client datagram, each datagram is a separate request. It goes to
//!   the generation and the target that are chosen at that moment, and the session ends with the last response.
//! - Otherwise all datagrams of a client belong to one session, which stays on its generation and its target until the
//!   idle timeout. It ends earlier if that target is silent, and down or no longer in the pool. With
//!   `balance.per_datagram`, a client has such a session with each target.
//!
//! One task per port and worker handles all sessions: it receives client datagrams in batches, polls the sockets of all
//! targets at once, and sends the responses in batches, too.

use std::{
    cell::LazyCell,
    collections::{HashMap, HashSet, VecDeque},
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

use flotilla_net::{
    address::Address,
    close::CloseReason,
    datagrams::{self, BATCH, Reply},
    metrics::Outcome,
    runtime::{
        clock::{Expiry, NEVER, TICK, Timer, millis},
        descriptors::is_shortage,
        epoll_set,
    },
    socket::{PortSockets, self_connect::reject_self_connect},
};
use flotilla_rules::hash_key;
use futures_util::FutureExt as _;
use mio::{Events, Token};
use slab::Slab;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::UdpSocket,
};
use tokio_util::sync::CancellationToken;

use crate::{
    upstream::{connect::Attempts, pool::PickError},
    worker::{
        Worker, admit, connection_info,
        generation::WorkerConfig,
        port::{LocalBinding, LocalPort},
        session::AdmittedConnection,
    },
};

mod hold;
mod session;

pub(crate) use flotilla_net::datagrams::Batch;
use session::{FlowKey, RetrySession, Session, SessionState};

/// Time between two steps of the sweep for idle UDP sessions. Each step checks a subset of the sessions.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Number of steps over which the periodic scan for idle UDP sessions is spread; each step checks a subset of the
/// sessions.
const SWEEP_STEPS: usize = 10;
/// How long the upstream socket of a finished UDP request is kept for reuse by the same client's next request, in
/// milliseconds.
const IDLE_SOCKET_MILLIS: u64 = 1_000;
/// Maximum number of idle upstream UDP sockets that are kept open in case their client sends another request. A client
/// that uses a new source port for each request never reuses its socket.
const IDLE_SOCKETS_MAX: usize = 256;
/// Maximum number of readable upstream UDP sockets that are handled per poll.
const EVENTS_PER_POLL: usize = 64;
/// Maximum number of datagrams received from one target per system call.
const RESPONSES_PER_READ: usize = 4;
/// Maximum number of targets that are tried for one UDP datagram when targets refuse it.
const TRIES_MAX: usize = 8;
/// Maximum number of ICMP errors that are skipped on one UDP socket per readiness event. Reading resumes at the
/// socket's next event.
const ICMP_ERRORS_MAX: usize = 8;

/// The signals that shut down a UDP port.
pub(crate) struct ShutdownSignals {
    /// The shutdown signal that makes a UDP port stop accepting new sessions.
    pub(crate) close: CancellationToken,
    /// The shutdown signal that aborts the remaining sessions of a UDP port.
    pub(crate) abort: CancellationToken,
}

/// Serves a UDP port until the close signal, and then until its last session has ended.
pub(crate) async fn serve(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    socket: std::net::UdpSocket,
    sockets: Arc<PortSockets>,
    signals: ShutdownSignals,
) -> io::Result<()> {
    let mut relay = Relay::new(worker, port, socket)?;
    let (mut close_signal, mut abort_signal) =
        (pin!(signals.close.cancelled()), pin!(signals.abort.cancelled()));
    poll_fn(|cx| {
        // Datagrams that have already arrived are still served.
        relay.relay_datagrams(cx);
        if !relay.is_closing && close_signal.as_mut().poll(cx).is_ready() {
            #[cfg(feature = "test-hooks")]
            assert!(!relay.port.inject_panic.take(), "asked to fail");
            relay.is_closing = true;
            // After a hot restart, the new process receives the client datagrams from now on.
            relay.is_handed_off = sockets.is_handed_off();
        }
        if relay.is_closing && abort_signal.as_mut().poll(cx).is_ready() {
            relay.abort_sessions(|_| true);
        }
        if relay.is_closing && relay.active_count == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

/// The UDP sessions of one listening port on one worker.
struct Relay {
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    socket: UdpSocket,
    sessions: Slab<Session>,
    by_flow: HashMap<FlowKey, usize>,
    /// Number of UDP sessions that have not ended; the other entries of the session table are idle sockets kept for
    /// reuse.
    active_count: usize,
    /// Number of UDP sessions that forward all of a client's datagrams to one target, as opposed to sessions that last
    /// for a single request.
    per_client_count: usize,
    /// The ended UDP sessions whose upstream sockets are kept for reuse, oldest first. Each queue entry includes the
    /// sequence number that its session got when it ended, so that an entry that has since become outdated can be
    /// recognised.
    idle_sockets: VecDeque<(usize, u64)>,
    close_seq: u64,
    /// The poller for the upstream sockets of all UDP sessions; created with the first session.
    poller: Option<TargetPoller>,
    registry: Option<mio::Registry>,
    /// One timer for each config generation that UDP sessions use or have used. The timer serves as an abort signal:
    /// when it is aborted, all UDP sessions of its generation are closed.
    generations: Vec<(u64, Timer)>,
    sweep_timer: Timer,
    sweep_cursor: usize,
    held: hold::HeldDatagrams,
    /// The version of the list of banned clients against which the UDP sessions were last checked.
    bans_version: u64,
    is_closing: bool,
    is_handed_off: bool,
}

struct TargetPoller {
    poll: AsyncFd<mio::Poll>,
    events: Events,
}

/// UDP responses from targets that are in the receive batch and have not been sent to their clients yet.
#[derive(Default)]
struct Replies {
    pending: Vec<Reply>,
    /// Index of the first free buffer in the set of buffers into which UDP datagrams are received in batches.
    next_slot: usize,
}

impl Relay {
    fn new(worker: Rc<Worker>, port: Rc<LocalPort>, socket: std::net::UdpSocket) -> io::Result<Relay> {
        let address = socket.local_addr()?;
        datagrams::prepare(socket.as_fd(), address.is_ipv6(), address.ip().is_unspecified())?;
        Ok(Relay {
            sweep_timer: worker.clock.timer(),
            socket: UdpSocket::from_std(socket)?,
            worker,
            port,
            sessions: Slab::new(),
            by_flow: HashMap::new(),
            active_count: 0,
            per_client_count: 0,
            idle_sockets: VecDeque::new(),
            close_seq: 0,
            poller: None,
            registry: None,
            generations: Vec::new(),
            sweep_cursor: 0,
            held: hold::HeldDatagrams::default(),
            bans_version: 0,
            is_closing: false,
            is_handed_off: false,
        })
    }

    /// Relays a UDP port's pending datagrams between clients and upstream targets, up to one batch in each direction
    /// before it yields to other tasks.
    fn relay_datagrams(&mut self, cx: &mut Context<'_>) {
        let mut batch = self.worker.datagrams.take().unwrap_or_default();
        self.release_held();
        let has_more = [self.relay_requests(cx, &mut batch), self.relay_responses(cx, &mut batch)];
        batch.clear();
        self.worker.datagrams.set(Some(batch));
        self.poll_timers(cx);
        if has_more.contains(&true) {
            cx.waker().wake_by_ref();
        }
    }

    /// Relays datagrams from clients to upstream targets. Returns whether more datagrams may be waiting on the socket.
    fn relay_requests(&mut self, cx: &mut Context<'_>, batch: &mut Batch) -> bool {
        while !self.is_handed_off && self.socket.poll_recv_ready(cx).is_ready() {
            let receive = || batch.receive(self.socket.as_fd(), 0, BATCH);
            let count = match self.socket.try_io(Interest::READABLE, receive) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => {
                    tracing::debug!(port = self.port.listener.port, %error, "failed to receive datagrams");
                    return true;
                }
            };
            for slot in 0..count {
                let Some(received) = batch.received(slot) else { continue };
                let flow = FlowKey { client: received.from, local: received.to, route: None };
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

    /// Forwards a client's datagram to the upstream target of its UDP session, or starts a session if there is none.
    fn forward(&mut self, flow: FlowKey, bytes: &[u8], segment: usize) {
        if self.per_client_count > 0
            && let Some(&id) = self.by_flow.get(&flow)
        {
            self.send_to_target(id, bytes, segment);
        } else {
            self.start_session(flow, bytes, segment, None);
        }
    }

    /// Finds or starts the UDP session for a client's datagram, and sends the datagram to the session's upstream
    /// target. `retry` is set if another target has already refused this datagram, and holds the state of that failed
    /// session.
    fn start_session(&mut self, flow: FlowKey, bytes: &[u8], segment: usize, retry: Option<RetrySession>) {
        let worker = Rc::clone(&self.worker);
        // A port listens only once a generation serves it, and closes before that generation is removed.
        let Some(binding) = self.port.first() else { return };
        let config = binding.choose(&worker, connection_info::peer_split_key(&worker, flow.client));
        // A closing or paused port serves only its open sessions. With `per_datagram`, the choice of a target finds them.
        let may_start = !self.is_closing || retry.is_some();
        let is_one_way = config.shared.balances_datagrams && config.shared.udp_responses == 0;
        let is_first_try = retry.is_none();
        let hold = |relay: &mut Self| is_first_try && relay.hold(&config, flow, bytes, segment);
        if !is_one_way && (!may_start || hold(self)) {
            return;
        }
        let (local, client) = (&config.local, flow.client.ip());
        let pool = config.shared.session_pool.map(|pool| &local.pools[pool]);
        let is_client = !worker.shared.admission.is_balancer(client);
        let mut retry = retry.unwrap_or_default();
        loop {
            let attempts = pool.map(|pool| {
                let key = pool.hash_on().filter(|_| is_client).map(|_| hash_key::hash_client_ip(client));
                let mut attempts = Attempts::for_session(&worker, pool, key, NEVER);
                attempts.exclude(&retry.tried);
                attempts
            });
            let chosen =
                attempts.as_ref().map_or(Err(PickError::NoEndpoint), |attempts| attempts.pick(&worker));
            let picked = match (chosen, &attempts) {
                (Ok(chosen), Some(attempts)) => attempts.session_endpoint(chosen),
                (Err(_), _) if hold(self) => return,
                (Err(PickError::NoEndpoint), _) => {
                    return self.reject(&binding, &config, flow, retry, CloseReason::NoTarget);
                }
                // Datagrams are not queued until a target has capacity: the sender retransmits them.
                (Err(PickError::AtCapacity), _) => {
                    worker.limit_metrics.target_hard.inc();
                    return self.reject(&binding, &config, flow, retry, CloseReason::Busy);
                }
                (Ok(_), None) => return,
            };
            // Like that of a client, a one-way session outlives its generation, so a rollout needs no further permits.
            let generation = if is_one_way { 0 } else { local.generation.uid };
            let route =
                config.shared.balances_datagrams.then(|| (Rc::as_ptr(picked.endpoint()).addr(), generation));
            let flow = FlowKey { route, ..flow };
            let existing = self.by_flow.get(&flow).copied().filter(|id| {
                self.sessions[*id].state.as_ref().is_none_or(|state| !state.is_overdue(worker.clock.now()))
            });
            if let Some(id) = existing.filter(|id| self.sessions[*id].state.is_some()) {
                // A request counts for the rate also if it shares the socket of an earlier one.
                let is_request = config.shared.udp_responses > 0 && retry.admitted.is_none();
                return match is_request.then(|| config.limit_session_rate(&worker, client).now_or_never()) {
                    Some(Some(Err(refused))) => {
                        admit::record_rejection(&worker, &config, flow.client, refused)
                    }
                    _ => {
                        if let Some(state) = &mut self.sessions[id].state {
                            state.join(picked);
                        }
                        self.send_to_target(id, bytes, segment)
                    }
                };
            }
            if !may_start || is_one_way && hold(self) {
                return;
            }
            if retry.admitted.is_none() {
                retry.admitted = self.admit(&binding, &config, flow.client);
            }
            let Some(admitted) = retry.admitted.take() else { return };
            let endpoint = Rc::clone(picked.endpoint());
            let id = match existing.map_or_else(|| self.open(flow, &endpoint.address), Ok) {
                Ok(id) => id,
                Err(error) if is_shortage(&error) => {
                    worker.limit_metrics.descriptors.inc();
                    retry.admitted = Some(admitted);
                    return self.reject(&binding, &config, flow, retry, CloseReason::Busy);
                }
                Err(error) => {
                    // There is no route to the target.
                    tracing::debug!(endpoint = %endpoint.address, %error, "failed to open a socket to a target");
                    picked.report(&worker, Outcome::Failed);
                    endpoint.app_metrics.connects_failed.inc();
                    retry.tried.push(endpoint.address.clone());
                    retry.admitted = Some(admitted);
                    if retry.tried.len() >= TRIES_MAX {
                        return self.reject(&binding, &config, flow, retry, CloseReason::NoTarget);
                    }
                    continue;
                }
            };
            let port = self.port.listener.port;
            self.watch_generation(local.generation.uid);
            let state = SessionState::new(&worker, &config, picked, admitted, retry, flow.client, port);
            self.sessions[id].state = Some(Box::new(state));
            self.active_count += 1;
            if self.active_count == 1 {
                worker.clock.set(&self.sweep_timer, worker.clock.after(SWEEP_INTERVAL));
            }
            return self.send_to_target(id, bytes, segment);
        }
    }

    /// Drops a UDP datagram for which no upstream target is left to try, and records it in the metrics and the access
    /// log.
    fn reject(
        &mut self,
        binding: &LocalBinding,
        config: &WorkerConfig,
        flow: FlowKey,
        retry: RetrySession,
        reason: CloseReason,
    ) {
        let admitted = retry.admitted.or_else(|| self.admit(binding, config, flow.client));
        let Some(mut admitted) = admitted else { return };
        let metrics = &config.local.metrics;
        let counter =
            if reason == CloseReason::Busy { &metrics.rejected_limit } else { &metrics.rejected_no_target };
        counter.inc();
        admitted.set_close_reason(reason);
        let record = retry
            .record
            .or_else(|| session::start_record(&self.worker, config, flow.client, self.port.listener.port));
        record.into_iter().for_each(|record| record.finish_session(reason.into(), 0, 0));
    }

    fn admit(
        &self,
        binding: &LocalBinding,
        config: &WorkerConfig,
        client: SocketAddr,
    ) -> Option<AdmittedConnection> {
        let worker = &self.worker;
        let permit = admit::acquire_node_permit(worker, config, client.ip());
        let admitted = permit.and_then(|permit| admit::admit_to_app(binding, config, permit, client));
        // A datagram cannot wait for the decision of another node.
        let within_rate = || config.limit_session_rate(worker, client.ip()).now_or_never().unwrap_or(Ok(()));
        match admitted.and_then(|admitted| within_rate().map(|()| admitted)) {
            Ok(admitted) => Some(admitted),
            Err(refused) => {
                admit::record_rejection(worker, config, client, refused);
                None
            }
        }
    }

    /// Opens the upstream socket of a UDP session, and returns the session id.
    fn open(&mut self, flow: FlowKey, target: &Address) -> io::Result<usize> {
        let address = target.inet().ok_or(io::ErrorKind::Unsupported)?;
        let socket =
            Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
        self.worker.descriptors.check(&socket)?;
        socket.connect(&address.into())?;
        reject_self_connect(&socket, address)?;
        datagrams::report_all_errors(socket.as_fd(), address)?;
        if flow.route.is_none() {
            datagrams::enable_gro(socket.as_fd());
        }
        let mut socket = mio::net::UdpSocket::from_std(socket.into());
        self.ensure_poller()?;
        let registry = self.registry.as_ref().expect("the registry was just created");
        let entry = self.sessions.vacant_entry();
        let id = entry.key();
        registry.register(&mut socket, Token(id), mio::Interest::READABLE)?;
        entry.insert(Session {
            flow,
            socket,
            state: None,
            last_active: self.worker.clock.now(),
            close_seq: 0,
        });
        self.by_flow.insert(flow, id);
        self.per_client_count += usize::from(flow.route.is_none());
        Ok(id)
    }

    fn ensure_poller(&mut self) -> io::Result<()> {
        if self.registry.is_some() {
            return Ok(());
        }
        let (registry, poll) = epoll_set::create()?;
        self.poller = Some(TargetPoller { poll, events: Events::with_capacity(EVENTS_PER_POLL) });
        self.registry = Some(registry);
        Ok(())
    }

    /// Sends a client's datagram to the upstream target of its UDP session.
    fn send_to_target(&mut self, id: usize, bytes: &[u8], segment: usize) {
        let session = &mut self.sessions[id];
        let Some(state) = &mut session.state else { return };
        session.last_active = self.worker.clock.now();
        state.on_request(bytes, segment, session.last_active);
        let send = || datagrams::send(session.socket.as_fd(), bytes, segment);
        // An ICMP error for an earlier datagram fails the next send, once.
        let is_down = |error: &io::Error| state.is_target_down(error, session.last_active);
        let sent = send().or_else(|error| {
            if error.kind() == io::ErrorKind::WouldBlock || is_down(&error) { Err(error) } else { send() }
        });
        match sent {
            Ok(()) => state.metrics.sent_upstream.add(bytes.len() as u64),
            Err(error) if is_down(&error) => self.handle_unreachable(id, &error, bytes, segment),
            // Any other error loses one datagram (RFC 8085 §5.2).
            Err(_) => state.udp.send_failures.inc(),
        }
    }

    /// Relays UDP response datagrams from targets to clients. Returns whether more may be waiting.
    fn relay_responses(&mut self, cx: &mut Context<'_>, batch: &mut Batch) -> bool {
        let Some(mut poller) = self.poller.take() else { return false };
        let TargetPoller { poll, events } = &mut poller;
        let mut replies = Replies::default();
        let has_more = loop {
            let Poll::Ready(Ok(mut ready)) = poll.poll_read_ready_mut(cx) else { break false };
            if let Err(error) = ready.get_inner_mut().poll(events, Some(Duration::ZERO)) {
                tracing::warn!(%error, "failed to poll the UDP target sockets");
                break true;
            }
            let count = events.iter().count();
            if count < EVENTS_PER_POLL {
                ready.clear_ready();
            }
            for event in events.iter() {
                let id = event.token().0;
                if let Some(error) = self.receive_responses(id, batch, &mut replies) {
                    self.handle_unreachable(id, &error, &[], 0);
                } else if let Some(session) = self.sessions.get(id).filter(|_| event.is_error()) {
                    datagrams::discard_errors(session.socket.as_fd());
                }
            }
            if count == EVENTS_PER_POLL {
                break true;
            }
        };
        self.send_replies(batch, &mut replies);
        self.poller = Some(poller);
        has_more
    }

    /// Receives all pending response datagrams of a session. Returns the error if its target is down.
    fn receive_responses(
        &mut self,
        id: usize,
        batch: &mut Batch,
        replies: &mut Replies,
    ) -> Option<io::Error> {
        let (mut errors, now) = (0, self.worker.clock.now());
        loop {
            if replies.next_slot == BATCH {
                self.send_replies(batch, replies);
            }
            let session = self.sessions.get_mut(id)?;
            let wanted = RESPONSES_PER_READ.min(BATCH - replies.next_slot);
            let count = match batch.receive(session.socket.as_fd(), replies.next_slot, wanted) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(error)
                    if session.state.as_ref().is_none_or(|state| state.is_target_down(&error, now)) =>
                {
                    return Some(error);
                }
                // Another ICMP error, such as "fragmentation needed". Reading has cleared it, and datagrams may follow.
                Err(_) if errors < ICMP_ERRORS_MAX => {
                    errors += 1;
                    continue;
                }
                Err(_) => return None,
            };
            let slots = replies.next_slot..replies.next_slot + count;
            replies.next_slot = slots.end;
            for slot in slots {
                let (Some(received), Some(state)) = (batch.received(slot), &mut session.state) else {
                    continue;
                };
                let (length, segment) = (received.length, received.segment);
                state.on_response(&self.worker, length, received.datagrams());
                session.last_active = now;
                let FlowKey { client: to, local: from, .. } = session.flow;
                replies.pending.push(Reply { slot, length, segment, to, from });
            }
            if session.state.as_ref().is_some_and(|state| state.is_done()) {
                self.close_session(id, CloseReason::Done);
            }
            if count < wanted {
                return None;
            }
        }
    }

    fn send_replies(&self, batch: &mut Batch, replies: &mut Replies) {
        let lost =
            if replies.pending.is_empty() { 0 } else { batch.send(self.socket.as_fd(), &replies.pending) };
        if lost > 0
            && let Some(binding) = self.port.first()
            && let Some(udp) = &binding.current_config(&self.worker).udp
        {
            udp.send_failures.add(lost);
        }
        replies.pending.clear();
        replies.next_slot = 0;
    }

    /// Handles an ICMP "unreachable" for the target of a session. `bytes` is the datagram whose send failed, or
    /// empty if a read reported the error. A client datagram that has had no response is retried on another target.
    fn handle_unreachable(&mut self, id: usize, error: &io::Error, bytes: &[u8], segment: usize) {
        let session = self.remove(id);
        let Some(state) = session.state else { return };
        let (retry, unanswered) = state.on_unreachable(&self.worker, error);
        let flow = FlowKey { route: None, ..session.flow };
        let (bytes, segment) = match bytes.is_empty() {
            true => (&unanswered[..], unanswered.len()),
            false => (bytes, segment),
        };
        match retry {
            Some(retry) if !bytes.is_empty() && retry.tried.len() < TRIES_MAX => {
                self.start_session(flow, bytes, segment, Some(retry));
            }
            Some(retry) => retry.fail(),
            // An established session has lost its target: this datagram starts a new session.
            None if !bytes.is_empty() => self.forward(flow, bytes, segment),
            None => {}
        }
    }

    /// Ends a UDP session, and keeps its upstream socket for reuse if the client may send another request.
    fn close_session(&mut self, id: usize, reason: CloseReason) {
        let session = &mut self.sessions[id];
        let Some(state) = session.state.take() else { return };
        state.close(&self.worker, reason);
        self.active_count -= 1;
        if session.flow.route.is_none() || reason != CloseReason::Done {
            self.remove(id);
            return;
        }
        self.close_seq += 1;
        session.close_seq = self.close_seq;
        self.idle_sockets.push_back((id, self.close_seq));
        if self.idle_sockets.len() > IDLE_SOCKETS_MAX
            && let Some((oldest, ended)) = self.idle_sockets.pop_front()
            && self
                .sessions
                .get(oldest)
                .is_some_and(|session| session.close_seq == ended && session.state.is_none())
        {
            self.remove(oldest);
        }
    }

    /// Removes a UDP session and closes its upstream socket, which also removes the socket from the epoll set.
    fn remove(&mut self, id: usize) -> Session {
        let session = self.sessions.remove(id);
        // Another session may have replaced an overdue one.
        if let Some(newer) = self.by_flow.remove(&session.flow).filter(|other| *other != id) {
            self.by_flow.insert(session.flow, newer);
        }
        self.per_client_count -= usize::from(session.flow.route.is_none());
        self.active_count -= usize::from(session.state.is_some());
        session
    }

    fn abort_sessions(&mut self, predicate: impl Fn(&SessionState) -> bool) {
        let matching = |(id, session): (usize, &Session)| {
            session.state.as_ref().is_some_and(|state| predicate(state)).then_some(id)
        };
        let matching: Vec<usize> = self.sessions.iter().filter_map(matching).collect();
        matching.into_iter().for_each(|id| self.close_session(id, CloseReason::Cut));
    }

    /// Registers a timer for a config generation, so that the UDP relay is notified when that generation's sessions
    /// must be aborted.
    fn watch_generation(&mut self, generation: u64) {
        if self.generations.iter().all(|(existing, _)| *existing != generation) {
            let timer = self.worker.clock.timer();
            timer.set_generation(generation);
            self.generations.push((generation, timer));
        }
    }

    /// Closes the UDP sessions that have reached the idle timeout, and those whose config generation was force-closed.
    fn poll_timers(&mut self, cx: &mut Context<'_>) {
        let worker = Rc::clone(&self.worker);
        let mut cut = Vec::new();
        self.generations.retain(|(generation, timer)| {
            let is_cut = worker.clock.poll_expired(timer, cx) == Poll::Ready(Expiry::Aborted);
            cut.extend(is_cut.then_some(*generation));
            !is_cut
        });
        cut.into_iter().for_each(|generation| self.abort_sessions(|state| state.generation() == generation));
        while let Poll::Ready(expired) = worker.clock.poll_expired(&self.sweep_timer, cx) {
            match expired {
                Expiry::Deadline => self.sweep(),
                // An aborted timer cannot be reused, and later sessions need one.
                Expiry::Aborted => self.sweep_timer = worker.clock.timer(),
            }
            let next = if self.sessions.is_empty() && self.held.is_empty() {
                NEVER
            } else {
                worker.clock.after(SWEEP_INTERVAL)
            };
            worker.clock.set(&self.sweep_timer, next);
        }
    }

    /// Checks the next subset of UDP sessions for idle timeouts and removed endpoints; successive calls cover all sessions.
    fn sweep(&mut self) {
        let now = self.worker.clock.now();
        self.close_banned();
        let (worker, port) = (Rc::clone(&self.worker), Rc::clone(&self.port));
        let usable = LazyCell::new(|| usable_targets(&worker, &port));
        // A closing port starts no session in its place.
        let may_move = !self.is_closing;
        // A steady sender would otherwise keep its session from before a setting for ever.
        let current =
            port.first().map(|binding| binding.current_config(&worker)).filter(|it| it.split.is_none());
        let balances_datagrams = current.as_ref().is_some_and(|config| config.shared.balances_datagrams);
        let is_stranded = |flow: FlowKey, state: &SessionState| {
            current.as_ref().is_some_and(|config| !config.shared.admits(flow.client.ip()))
                || state.silent_target(now).filter(|_| may_move).is_some_and(|target| {
                    balances_datagrams && flow.route.is_none()
                        || !usable.is_empty() && !usable.contains(target)
                })
        };
        let step = self.sessions.capacity() / SWEEP_STEPS + 1;
        for id in self.sweep_cursor..self.sweep_cursor + step {
            let Some(session) = self.sessions.get_mut(id) else { continue };
            let idle_millis = now.saturating_sub(session.last_active);
            match &mut session.state {
                None if idle_millis >= IDLE_SOCKET_MILLIS => drop(self.remove(id)),
                Some(state) if state.has_lost_endpoint() || is_stranded(session.flow, state) => {
                    self.close_session(id, CloseReason::Cut)
                }
                // The time of the last activity may be a tick too early.
                Some(state)
                    if state.idle_timeout > Duration::ZERO
                        && idle_millis >= millis(state.idle_timeout.saturating_add(TICK)) =>
                {
                    self.close_session(id, CloseReason::Idle);
                }
                Some(state) => state.confirm_if_silent(&worker, now),
                None => {}
            }
        }
        self.sweep_cursor += step;
        if self.sweep_cursor >= self.sessions.capacity() {
            self.sweep_cursor = 0;
            // A generation that no session uses any more needs no timer.
            let sessions = &self.sessions;
            let uses = |uid: u64| {
                sessions.iter().any(|(_, candidate)| {
                    candidate.state.as_ref().is_some_and(|state| state.generation() == uid)
                })
            };
            self.generations.retain(|(generation, _)| uses(*generation));
        }
    }
}

/// Returns the addresses that a new session on the port could get, in all generations that serve it.
fn usable_targets(worker: &Worker, port: &Rc<LocalPort>) -> HashSet<Address> {
    let current = port.first().map(|binding| binding.current_config(worker));
    let mut usable = HashSet::new();
    for config in
        std::iter::successors(current.as_ref(), |config| config.split.as_ref().map(|(_, older)| older))
    {
        let Some(pool) = config.shared.session_pool else { continue };
        let set = config.local.pools[pool].upstream.set().load();
        usable.extend(set.available.iter().map(|&index| set.endpoints[index as usize].address.clone()));
    }
    usable
}

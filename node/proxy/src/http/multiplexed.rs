//! State common to HTTP/2 and HTTP/3 client connections: what the streams share, the idle timeout, and when to drain.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use flotilla_net::runtime::clock::{NEVER, Timer};
use flotilla_rules::{headers::ClientInfo, model::HTTP1_REQUESTS_PER_CONNECTION};

use super::{
    connection::{CloseAction, Downstream},
    deadline::Deadline,
    forward::KeepAlive,
    upstream::PrivateConnections,
    worker::HttpWorker,
};
use crate::worker::{
    Worker,
    port::{ListenerRef, LocalBinding},
};

/// How long an idle connection stays open after GOAWAY was sent.
pub(super) const GOAWAY_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// A client may cancel an HTTP/2 or HTTP/3 request that is older than this, in milliseconds, without it counting
/// towards rapid reset detection. Such late cancellations cannot cause a flood, because the number of concurrent
/// requests is limited. Request ages are measured coarsely, so only a request that is twice as old is guaranteed to be
/// exempt.
const RAPID_RESET_MILLIS: u64 = 500;

/// State shared by all streams of one HTTP/2 or HTTP/3 client connection.
pub(super) struct SharedStreamState {
    /// How many streams are open on the HTTP/2 or HTTP/3 client connection.
    open: Cell<usize>,
    /// Number of HTTP/2 or HTTP/3 stream resets that the client may still send without counting towards the limit
    /// against rapid reset attacks. The client earns one for each request that got a response, or that was cancelled
    /// too late to be part of an attack. Only requests that ended since the client last sent data count.
    pub(super) reset_credits: Cell<u32>,
    /// Two checkpoints for estimating the age of the streams of an HTTP/2 or HTTP/3 connection, the older one first.
    /// Each holds a time in milliseconds and the id of the stream that started at that time, so any stream with a lower
    /// id is older than the checkpoint.
    checkpoints: Cell<[(u64, u32); 2]>,
    /// The timer for timeouts of the connection as a whole, as opposed to those of its streams.
    pub(super) timer: Timer,
    /// The deadline timers of finished HTTP/2 or HTTP/3 streams, kept for reuse by new streams.
    deadline_pool: RefCell<Vec<Deadline>>,
    /// Upstream connections on which this client has authenticated with NTLM or Negotiate.
    pub(super) private_conns: PrivateConnections,
}

impl SharedStreamState {
    pub(super) fn new(timer: Timer) -> SharedStreamState {
        SharedStreamState {
            open: Cell::new(0),
            reset_credits: Cell::new(0),
            checkpoints: Cell::default(),
            timer,
            deadline_pool: RefCell::default(),
            private_conns: PrivateConnections::multiplexed(),
        }
    }

    /// Whether the HTTP/2 or HTTP/3 client connection has no open stream. [`SharedStreamState::timer`] is woken when
    /// that becomes true.
    pub(super) fn is_idle(&self) -> bool {
        self.open.get() == 0
    }

    /// Records that the HTTP/2 or HTTP/3 stream `stream` started at `now`, unless another start was recorded within the
    /// last [`RAPID_RESET_MILLIS`]. Stream ids only increase, so comparing a stream's id with these samples gives its
    /// approximate age. Rapid reset detection uses the age to recognize streams that are cancelled right after they
    /// start.
    pub(super) fn record_start(&self, stream: u32, now: u64) {
        let [_, last] = self.checkpoints.get();
        if now >= last.0 + RAPID_RESET_MILLIS {
            self.checkpoints.set([last, (now, stream)]);
        }
    }

    /// Whether a stream started more than [`RAPID_RESET_MILLIS`] ago, in which case cancelling it does not count
    /// towards a rapid reset attack. Stream ages are approximate: the result may remain `false` until the stream is
    /// twice that old.
    pub(super) fn is_old(&self, stream: u32, now: u64) -> bool {
        let covers_stream = |(since, id): &(u64, u32)| now >= since + RAPID_RESET_MILLIS && stream <= *id;
        self.checkpoints.get().iter().any(covers_stream)
    }

    pub(super) fn take_deadline(&self, worker: &Worker) -> Deadline {
        self.deadline_pool.borrow_mut().pop().unwrap_or_else(|| Deadline::new(&worker.clock))
    }

    pub(super) fn recycle_deadline(&self, mut deadline: Deadline) {
        if deadline.clear() {
            self.deadline_pool.borrow_mut().push(deadline);
        }
    }
}

/// A guard that counts an HTTP/2 or HTTP/3 stream as open until the guard is dropped.
pub(super) struct StreamGuard(pub(super) Rc<SharedStreamState>);

impl StreamGuard {
    pub(super) fn new(streams: &Rc<SharedStreamState>) -> StreamGuard {
        streams.open.set(streams.open.get() + 1);
        StreamGuard(Rc::clone(streams))
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let open = self.0.open.get() - 1;
        self.0.open.set(open);
        if open == 0 {
            // From now on the connection is idle.
            self.0.timer.wake();
        }
    }
}

/// The lifecycle state of an HTTP/2 or HTTP/3 client connection.
pub(super) struct ConnectionState {
    pub(super) worker: Rc<HttpWorker>,
    pub(super) listener: ListenerRef,
    pub(super) client_info: ClientInfo,
    pub(super) streams: Rc<SharedStreamState>,
    /// A random number that determines when, relative to other client connections, this connection is closed while the
    /// node drains.
    drain_order: u16,
    /// Number of requests that this HTTP/2 or HTTP/3 client connection has carried.
    requests: u32,
    /// Whether the HTTP/2 or HTTP/3 client connection had no open stream at its last idle check.
    is_idle: bool,
    /// Whether GOAWAY was sent, so that the client must open no more streams.
    pub(super) is_draining: bool,
}

impl ConnectionState {
    pub(super) fn new(
        worker: Rc<HttpWorker>,
        listener: ListenerRef,
        client_info: ClientInfo,
        streams: Rc<SharedStreamState>,
    ) -> ConnectionState {
        let drain_order = u16::try_from(worker.random() >> 48).unwrap_or(0);
        worker.bans.track(&streams.timer, listener.client(&client_info));
        ConnectionState {
            worker,
            listener,
            client_info,
            streams,
            drain_order,
            requests: 0,
            is_idle: false,
            is_draining: false,
        }
    }

    /// The app whose settings apply to the whole connection: the first that has admitted it.
    fn app(&self) -> Option<&Rc<LocalBinding>> {
        self.listener.shared.as_ref().map_or(Some(&self.listener.binding), |shared| shared.first_app())
    }

    /// Returns what a new stream starts with, until its request has selected an app.
    pub(super) fn stream_listener(&self) -> ListenerRef {
        ListenerRef {
            binding: Rc::clone(self.app().unwrap_or(&self.listener.binding)),
            ..self.listener.clone()
        }
    }

    /// Whether the client has sent no request yet.
    pub(super) fn is_unused(&self) -> bool {
        self.requests == 0
    }

    /// Counts a request against `max`, the app's `max_requests_per_connection`. Returns `None` below that limit, and
    /// otherwise the number of requests beyond it.
    pub(super) fn count_request(&mut self, max: u32) -> Option<u32> {
        self.requests = self.requests.saturating_add(1);
        if max == HTTP1_REQUESTS_PER_CONNECTION || max == 0 || self.app().is_none() {
            return None;
        }
        let excess = self.requests.checked_sub(max)?;
        if !self.is_draining {
            self.worker.limit_metrics.requests_per_connection.inc();
        }
        Some(excess)
    }

    /// Whether the client connection should be drained, because the node or the app is shutting down, or the client's
    /// address is no longer allowed.
    pub(super) fn should_drain(&self) -> bool {
        // The client may have no other node, or not retry, so a new connection gets to send one request.
        let may_move = !self.is_unused();
        let is_closing = || match self.app() {
            Some(app) => {
                let local = app.current_config(&self.worker);
                may_move && (app.shared.is_draining() || local.shared.closing)
                    || !local.shared.admits(self.client_info.ip)
                    || local.is_banned(self.client_info.ip)
            }
            None => self.listener.shared.as_ref().is_some_and(|shared| shared.is_rejected()),
        };
        let is_due =
            if may_move { self.worker.should_drain(self.drain_order) } else { self.worker.is_stopping() };
        !self.is_draining && (is_due || is_closing())
    }

    /// Marks an HTTP/2 or HTTP/3 client connection as draining, after GOAWAY was sent.
    pub(super) fn start_draining(&mut self) {
        (self.is_draining, self.is_idle) = (true, false);
    }

    /// Starts or stops the idle timeout of an HTTP/2 or HTTP/3 client connection, which runs only while no stream is
    /// open. Returns whether the timer was reset.
    pub(super) fn update_idle_timer(&mut self) -> bool {
        let is_idle = self.streams.is_idle();
        if is_idle == self.is_idle && is_idle {
            return false;
        }
        self.is_idle = is_idle;
        let clock = &self.worker.clock;
        let until = match (is_idle, self.is_draining, self.app()) {
            (false, _, _) => NEVER,
            (true, true, _) => clock.after(GOAWAY_IDLE_TIMEOUT),
            (true, false, None) => clock.after(self.listener.port.limits(&self.worker).head_timeout),
            (true, false, Some(app)) => {
                let worker_config = app.choose(&self.worker, self.client_info.split_key());
                let idle = worker_config.local.generation.config.timeouts.idle;
                clock.after(self.worker.shutdown_idle_timeout().unwrap_or(idle))
            }
        };
        clock.set(&self.streams.timer, until);
        true
    }
}

/// Finishes the HTTP/2 or HTTP/3 stream of a request in the way that `keep_alive` specifies. Returns whether a response
/// was sent to the client.
pub(super) async fn finish_stream<C: Downstream>(
    io: &mut C,
    keep_alive: KeepAlive,
    worker: &Worker,
    deadline: &Deadline,
) -> bool {
    match keep_alive {
        KeepAlive::Close(CloseAction::Respond(text)) => io.send_raw_response(&text).is_ok(),
        KeepAlive::Close(CloseAction::Reset(_)) => {
            io.reset();
            false
        }
        KeepAlive::Close(CloseAction::ResetAfterDelivery) => {
            // Boxed: this future is large and rarely needed, and should not be part of every request.
            Box::pin(io.wait_delivered(worker, &deadline.timer)).await;
            io.reset();
            true
        }
        KeepAlive::Reuse | KeepAlive::Close(_) => true,
    }
}

//! The deadline of a connection: which timeout is running, and when it expires.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use flotilla_net::runtime::clock::{Clock, Expiry, NEVER, Timer, timeout_millis};

/// The kind of timeout that is running on a client connection, named after the event that it waits for. It determines
/// what happens when the deadline expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeoutKind {
    /// The timeout that runs while a client connection waits for the first byte of the next request.
    NextRequest,
    /// The timeout for receiving the rest of a request head.
    Head,
    /// The timeout that runs while a request waits for the upstream. If it expires, the client receives a 504.
    Upstream,
    /// The timeout that runs while waiting for body data in either direction, after the response head has been sent.
    Body,
}

/// The deadline of one connection or request.
pub(crate) struct Deadline {
    pub(crate) timer: Timer,
    kind: TimeoutKind,
    /// The inactivity timeout of a connection or request, in milliseconds. Any progress extends the deadline, but never
    /// beyond the absolute limit `hard_deadline`.
    timeout_ms: u64,
    /// The absolute deadline that no timeout of this connection or request may exceed, in milliseconds of the worker's
    /// clock.
    hard_deadline: u64,
}

impl Deadline {
    pub(crate) fn new(clock: &Clock) -> Deadline {
        Deadline {
            timer: clock.timer(),
            kind: TimeoutKind::NextRequest,
            timeout_ms: NEVER,
            hard_deadline: NEVER,
        }
    }

    pub(crate) fn kind(&self) -> TimeoutKind {
        self.kind
    }

    pub(crate) fn hard_deadline(&self) -> u64 {
        self.hard_deadline
    }

    /// Sets the absolute deadline that no timeout of this connection or request may exceed, in milliseconds of the
    /// worker's clock.
    pub(crate) fn set_hard_deadline(&mut self, hard_deadline: u64) {
        self.hard_deadline = hard_deadline;
    }

    /// Lifts the absolute deadline during a wait for work that is shared with other requests, and has its own timeout.
    /// Returns the milliseconds that were left, from which the caller sets it again afterwards.
    pub(crate) fn suspend(&mut self, clock: &Clock) -> u64 {
        match std::mem::replace(&mut self.hard_deadline, NEVER) {
            NEVER => NEVER,
            deadline => deadline.saturating_sub(clock.after_millis(0)),
        }
    }

    /// Starts an inactivity timeout on the connection, which expires after `timeout` without progress; zero = no limit.
    #[inline(never)]
    pub(crate) fn start(&mut self, clock: &Clock, kind: TimeoutKind, timeout: Duration) {
        self.kind = kind;
        self.timeout_ms = timeout_millis(timeout);
        self.extend(clock);
    }

    /// Like [`Self::start`], with a hard deadline after `limit`; zero = none.
    #[inline]
    pub(crate) fn start_limited(
        &mut self,
        clock: &Clock,
        kind: TimeoutKind,
        timeout: Duration,
        limit: Duration,
    ) {
        let now = clock.after_millis(0);
        (self.kind, self.timeout_ms) = (kind, timeout_millis(timeout));
        self.hard_deadline = now.saturating_add(timeout_millis(limit));
        clock.set(&self.timer, now.saturating_add(self.timeout_ms).min(self.hard_deadline));
    }

    /// Extends the connection's inactivity deadline after data was transferred.
    pub(crate) fn extend(&self, clock: &Clock) {
        clock.set(&self.timer, clock.after_millis(self.timeout_ms).min(self.hard_deadline));
    }

    /// Resets a connection's deadline so that it can be reused for another request. Returns `false` if the deadline's
    /// timer was aborted, in which case it must not be reused.
    pub(crate) fn clear(&mut self) -> bool {
        let Deadline { timer, kind, timeout_ms, hard_deadline } = self;
        (*kind, *timeout_ms, *hard_deadline) = (TimeoutKind::NextRequest, NEVER, NEVER);
        timer.set_generation(0);
        timer.clear()
    }

    pub(crate) fn poll_expired(&self, clock: &Clock, cx: &Context<'_>) -> Poll<Expiry> {
        clock.poll_expired(&self.timer, cx)
    }
}

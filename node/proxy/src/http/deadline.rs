//! The deadline of a connection: what it waits for, and until when.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use crate::worker::clock::{Clock, Expiry, NEVER, Timer, millis};

/// The event that a connection waits for. It decides what happens when the deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeoutKind {
    /// Waiting for the next request; no byte of it has come.
    NextRequest,
    /// Waiting for the rest of a request's head.
    Head,
    /// Waiting for the endpoint. If the deadline passes, the client is answered with 504.
    Upstream,
    /// Waiting for bytes of a body, either way. The head of the response is already sent.
    Body,
}

/// The deadline of one connection or request.
pub(crate) struct Deadline {
    pub(crate) timer: Timer,
    kind: TimeoutKind,
    /// How long the wait may go without a byte, in milliseconds. Each byte moves the deadline, but never beyond
    /// `latest`.
    timeout_ms: u64,
    /// When every wait ends, in milliseconds of the worker's clock.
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

    /// Sets the moment that no wait may outlast, in milliseconds of the worker's clock.
    pub(crate) fn set_hard_deadline(&mut self, hard_deadline: u64) {
        self.hard_deadline = hard_deadline;
    }

    /// Begins a wait that may go without a byte for at most `window`; zero = no limit.
    pub(crate) fn start(&mut self, clock: &Clock, kind: TimeoutKind, timeout: Duration) {
        self.kind = kind;
        self.timeout_ms = if timeout.is_zero() { NEVER } else { millis(timeout) };
        self.extend(clock);
    }

    /// Moves the deadline after a byte has moved.
    pub(crate) fn extend(&self, clock: &Clock) {
        let deadline = clock.now().saturating_add(self.timeout_ms);
        clock.set(&self.timer, deadline.min(self.hard_deadline));
    }

    /// Resets the deadline so that another request can use it. False if it was cut: then it must not be used again.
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

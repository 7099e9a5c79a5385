//! The deadline of a connection: what it waits for, and until when.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use crate::worker::clock::{Clock, Expired, NEVER, Timer, millis};

/// The event that a connection waits for. It decides what happens when the deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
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
    awaited: Awaited,
    /// How long the wait may go without a byte, in milliseconds. Each byte moves the deadline, but never beyond
    /// `latest`.
    window: u64,
    /// When every wait ends, in milliseconds of the worker's clock.
    latest: u64,
}

impl Deadline {
    pub(crate) fn new(clock: &Clock) -> Deadline {
        Deadline { timer: clock.timer(), awaited: Awaited::NextRequest, window: NEVER, latest: NEVER }
    }

    pub(crate) fn awaited(&self) -> Awaited {
        self.awaited
    }

    pub(crate) fn latest(&self) -> u64 {
        self.latest
    }

    /// Sets the moment that no wait may outlast, in milliseconds of the worker's clock.
    pub(crate) fn bound(&mut self, latest: u64) {
        self.latest = latest;
    }

    /// Begins a wait that may go without a byte for at most `window`; zero = no limit.
    pub(crate) fn enter(&mut self, clock: &Clock, awaited: Awaited, window: Duration) {
        self.awaited = awaited;
        self.window = if window.is_zero() { NEVER } else { millis(window) };
        self.extend(clock);
    }

    /// Moves the deadline after a byte has moved.
    pub(crate) fn extend(&self, clock: &Clock) {
        let deadline = clock.now().saturating_add(self.window);
        clock.set(&self.timer, deadline.min(self.latest));
    }

    /// Resets the deadline so that another request can use it. False if it was cut: then it must not be used again.
    pub(crate) fn clear(&mut self) -> bool {
        let Deadline { timer, awaited, window, latest } = self;
        (*awaited, *window, *latest) = (Awaited::NextRequest, NEVER, NEVER);
        timer.uses(0);
        timer.clear()
    }

    pub(crate) fn poll_expired(&self, clock: &Clock, cx: &Context<'_>) -> Poll<Expired> {
        clock.poll_expired(&self.timer, cx)
    }
}

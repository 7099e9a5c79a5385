//! A connection to an endpoint that many requests share: whether it has room, and the task that moves its bytes.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use h2::Reason;
use tokio::{
    io::AsyncWrite,
    time::{Instant, timeout},
};

use super::{
    LinkIo,
    calls::{Calls, STREAMS_MAX},
};
use crate::{
    http::{
        h2::{
            frame::{ACK, Fault, Frame, SETTINGS},
            window::GROWN_BYTES_MAX,
        },
        held::Held,
    },
    metrics::AppCells,
    tcp::{Active, stream::Stream},
    upstream::pool::Opening,
    worker::{Worker, buffers::Buffers},
};

/// How long to wait for an endpoint to show that it speaks HTTP/2, where that is a guess.
const SETTLED_WITHIN: Duration = Duration::from_secs(1);
/// How long an endpoint may take nothing of any body before it gets no more requests on this connection. A shorter
/// pause may only mean that it is busy.
const STUCK_AFTER: Duration = Duration::from_millis(250);
/// How long a connection gets no requests after it has refused one. Servers of gRPC count a stream until their own code has
/// let go of it, which is later than its last frame.
const CROWDED_FOR: Duration = Duration::from_millis(50);
/// How long an endpoint may take to read the last bytes of a connection.
const CLOSED_WITHIN: Duration = Duration::from_secs(10);
/// How many bytes the receive windows of one connection may grow by. Further responses keep their initial window.
const WINDOW_GROWTH_MAX: u64 = 16 * GROWN_BYTES_MAX;

/// The pool's hold on a connection. Once it is dropped, the connection ends with its last request.
pub(crate) struct Carrier {
    state: Rc<RefCell<State>>,
    /// Whether the connection has been used since [`Carrier::is_idle`] was last called.
    is_used: bool,
    /// When the connection was last seen in use, in milliseconds.
    since: u64,
}

/// What the pool, the requests and the task of a connection share.
pub(super) struct State {
    pub(super) calls: Calls,
    /// Whether the connection uses TLS.
    pub(super) is_secure: bool,
    /// How many requests are under way, or about to be sent.
    links: u32,
    /// How many bodies wait because the endpoint takes no more of them.
    waiting: usize,
    /// Since when no waiting body has moved; `None`: one has just moved, or none waits.
    stuck: Option<Instant>,
    /// When a request last found the connection fuller than its settings say.
    crowded: Option<Instant>,
    /// Whether the endpoint speaks HTTP/2; `None`: it has not sent anything.
    is_understood: Option<bool>,
    /// The request that waits to know whether the endpoint speaks HTTP/2.
    guessing: Option<Waker>,
}

/// The task of a connection. Dropping it ends all requests.
struct Mover {
    state: Rc<RefCell<State>>,
    io: Stream,
    held: Held,
    buffers: Rc<Buffers>,
    /// Dropped once the endpoint has sent its settings, so that other requests stop waiting for the connection.
    opening: Option<Opening>,
    /// Whether a write has failed. The endpoint may have answered before that, so reading goes on.
    is_broken: bool,
    _active: Active,
}

impl Carrier {
    /// Begins HTTP/2 on a connection to an endpoint.
    pub(crate) fn open(
        worker: &Worker,
        cells: &Rc<AppCells>,
        io: Stream,
        opening: Option<Opening>,
    ) -> Carrier {
        let mut calls = Calls::new(Rc::clone(&worker.queues), Rc::clone(&worker.heads));
        calls.mux.allow_growth(worker.shared.overload.windows.reservation(WINDOW_GROWTH_MAX));
        let state = Rc::new(RefCell::new(State {
            calls,
            is_secure: matches!(io, Stream::Tls(_)),
            links: 0,
            waiting: 0,
            stuck: None,
            crowded: None,
            is_understood: None,
            guessing: None,
        }));
        let mover = Mover {
            state: Rc::clone(&state),
            io,
            held: Held::default(),
            buffers: Rc::clone(&worker.buffers),
            opening,
            is_broken: false,
            _active: Active::new(cells),
        };
        tokio::task::spawn_local(mover.run());
        Carrier { state, is_used: true, since: 0 }
    }

    /// Whether the endpoint has answered in HTTP/1. An endpoint that says nothing may only be slow.
    pub(crate) async fn is_misunderstood(&self) -> bool {
        let known = poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            state.guessing = state.is_understood.is_none().then(|| cx.waker().clone());
            state.is_understood.map_or(Poll::Pending, Poll::Ready)
        });
        timeout(SETTLED_WITHIN, known).await == Ok(false)
    }

    /// Whether the connection is neither full nor stuck. Nobody is woken when that changes.
    pub(crate) fn has_room(&self) -> bool {
        let State { calls, links, stuck, crowded, is_understood, .. } = &*self.state.borrow();
        // One request is sent before the endpoint has said how many it takes.
        let max = if is_understood.is_some() { calls.mux.streams_max.min(STREAMS_MAX) } else { 1 };
        // Further bodies would wait together with those that are stuck (RFC 9113 §5.2.2).
        let is_stuck = calls.mux.is_stuck() || stuck.is_some_and(|since| since.elapsed() > STUCK_AFTER);
        *links < max && !is_stuck && crowded.is_none_or(|since| since.elapsed() > CROWDED_FOR)
    }

    /// Begins a request, even if the connection is full.
    pub(crate) fn request(&mut self) -> LinkIo {
        self.is_used = true;
        self.state.borrow_mut().links += 1;
        LinkIo::new(Rc::clone(&self.state))
    }

    /// Whether the connection takes further requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.state.borrow().calls.is_closing
    }

    /// Whether the connection has been unused for `timeout` milliseconds. Use is noticed only when this is called.
    pub(crate) fn is_idle(&mut self, now: u64, timeout: u64) -> bool {
        if std::mem::take(&mut self.is_used) || self.state.borrow().links > 0 {
            self.since = now;
        }
        now.saturating_sub(self.since) >= timeout
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        state.calls.is_closing = true;
        state.wake_if_over();
    }
}

impl State {
    /// Notes that a body has begun to wait for the endpoint.
    pub(super) fn wait(&mut self) {
        self.waiting += 1;
        self.stuck.get_or_insert_with(Instant::now);
    }

    /// Notes that a body no longer waits. `has_moved`: some of it was sent; otherwise its sender has gone.
    pub(super) fn go_on(&mut self, has_moved: bool) {
        self.waiting -= 1;
        if has_moved || self.waiting == 0 {
            self.stuck = None;
        }
    }

    /// Counts a request as ended.
    pub(super) fn release(&mut self) {
        self.links -= 1;
        self.wake_if_over();
    }

    fn is_over(&self) -> bool {
        self.calls.is_closing && self.links == 0
    }

    fn wake_if_over(&mut self) {
        if self.is_over() {
            // The task may be waiting for a write that the endpoint never takes.
            self.calls.mux.end_turn(false);
            self.calls.mux.wake();
        }
    }

    /// Notes whether the endpoint speaks HTTP/2, unless that is known.
    fn settle(&mut self, is_understood: bool) {
        self.is_understood.get_or_insert(is_understood);
        self.guessing.take().into_iter().for_each(Waker::wake);
    }

    /// Ends all requests.
    fn end(&mut self) {
        // A server that closes without reading the whole preface resets the connection. That may destroy its answer in
        // HTTP/1 (RFC 9112 §9.6).
        self.settle(false);
        self.calls.is_closing = true;
        self.calls.mux.end();
    }
}

impl Mover {
    async fn run(mut self) {
        let reason = match poll_fn(|cx| self.poll(cx)).await {
            Ok(reason) => reason,
            Err(error) => return tracing::debug!(%error, "HTTP/2 connection to an endpoint"),
        };
        if reason != Reason::NO_ERROR {
            tracing::debug!(error = %reason, "HTTP/2 connection to an endpoint");
            // Requests that have not left go over another connection, so they must never leave on this one.
            if !self.state.borrow().calls.mux.unsent().is_empty() {
                return;
            }
        }
        self.state.borrow_mut().end();
        self.state.borrow_mut().calls.mux.put_end(reason);
        self.opening = None;
        if !self.is_broken {
            let _closed_or_late = timeout(CLOSED_WITHIN, self.close()).await;
        }
    }

    /// Moves bytes both ways. Ready with the reason for which this side ends the connection.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Reason>> {
        self.state.borrow_mut().calls.mux.begin_turn(cx);
        while let Poll::Ready(n) = self.held.poll_fill(cx, &self.buffers, &mut self.io)? {
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Err(Fault::Connection(reason) | Fault::Stream(_, reason)) = self.take_frames() {
                return Poll::Ready(Ok(reason));
            }
        }
        if self.state.borrow().is_understood.is_some() {
            self.opening = None;
        }
        self.write(cx);
        if self.state.borrow().is_over() { Poll::Ready(Ok(Reason::NO_ERROR)) } else { Poll::Pending }
    }

    /// Takes all frames that have come whole.
    fn take_frames(&mut self) -> Result<(), Fault> {
        let mut state = self.state.borrow_mut();
        // An answer in HTTP/1 reads as a frame that is far too long.
        while let Some((frame, length)) = Frame::first(self.held.bytes())? {
            state.calls.take(&frame)?;
            if frame.kind == SETTINGS && !frame.has(ACK) {
                state.settle(true);
            }
            self.held.consume(length);
        }
        if std::mem::take(&mut state.calls.is_crowded) {
            state.crowded = Some(Instant::now());
        }
        Ok(())
    }

    fn write(&mut self, cx: &mut Context<'_>) {
        if self.is_broken {
            return;
        }
        let State { calls, is_secure, .. } = &mut *self.state.borrow_mut();
        let flushed = calls.mux.poll_flush(cx, &mut self.io);
        calls.mux.end_turn(flushed.is_pending());
        if let Poll::Ready(Err(_)) = flushed {
            (self.is_broken, calls.is_closing) = (true, true);
            if *is_secure {
                // TLS does not say how much of a write had left when it failed.
                calls.mux.sent(calls.mux.unsent().len());
            }
        }
    }

    /// Sends what is left, and discards input until the endpoint closes too. If the socket were closed before that, a
    /// WINDOW_UPDATE of the endpoint would reset it and discard the end of an upload or a tunnel.
    async fn close(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.state.borrow_mut().calls.mux.poll_flush(cx, &mut self.io)).await?;
        poll_fn(|cx| Pin::new(&mut self.io).poll_shutdown(cx)).await?;
        loop {
            self.held.consume(self.held.bytes().len());
            if poll_fn(|cx| self.held.poll_fill(cx, &self.buffers, &mut self.io)).await? == 0 {
                return Ok(());
            }
        }
    }
}

impl Drop for Mover {
    fn drop(&mut self) {
        self.state.borrow_mut().end();
    }
}

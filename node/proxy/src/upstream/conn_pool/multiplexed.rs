//! The HTTP/2 connections to one endpoint, established and pending. A request opens a stream on one of them instead of
//! opening another connection.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use flotilla_http::head::Head;
use tokio::time::timeout;

use super::LocalEndpoint;
use crate::upstream::{
    conn::{UpstreamConn, UpstreamIo},
    h2::{ClientConn, ClientStreamIo, needs_own_connection},
};

/// How long a request waits for an HTTP/2 connection that another request is opening, before it opens its own.
const PENDING_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The pool of HTTP/2 connections to one endpoint.
#[derive(Default)]
pub(crate) struct MultiplexedPool {
    conns: RefCell<Vec<ClientConn>>,
    pending_connects: Cell<u32>,
    /// Wakers of the requests that are waiting for an upstream HTTP/2 connection that is still being opened.
    waiters: RefCell<Vec<Waker>>,
}

/// Guard for an HTTP/2 connect in progress. Dropping it wakes the requests that are waiting for the connection.
pub(crate) struct PendingConnect(Rc<LocalEndpoint>);

impl PendingConnect {
    pub(super) fn new(endpoint: &Rc<LocalEndpoint>) -> PendingConnect {
        let pending_connects = &endpoint.multiplexed.pending_connects;
        pending_connects.set(pending_connects.get() + 1);
        PendingConnect(Rc::clone(endpoint))
    }
}

impl Drop for PendingConnect {
    fn drop(&mut self) {
        let pool = &self.0.multiplexed;
        pool.pending_connects.set(pool.pending_connects.get() - 1);
        pool.waiters.take().into_iter().for_each(Waker::wake);
    }
}

impl MultiplexedPool {
    pub(super) fn add(&self, conn: ClientConn) {
        self.conns.borrow_mut().push(conn);
    }

    /// Opens a stream on the oldest upstream HTTP/2 connection with free capacity, so that extra connections opened
    /// during a traffic peak become idle.
    pub(super) fn checkout(&self) -> Option<ClientStreamIo> {
        let mut conns = self.conns.borrow_mut();
        conns.retain(ClientConn::is_open);
        conns.iter_mut().find(|conn| conn.has_capacity()).map(ClientConn::new_stream)
    }

    /// Returns `conn`, or an idle connection in its place if `request` must not share one.
    #[inline]
    pub(crate) fn isolate(&self, conn: UpstreamConn, request: &Head) -> Option<UpstreamConn> {
        if matches!(conn.stream, UpstreamIo::Http1(_)) || !needs_own_connection(request) {
            return Some(conn);
        }
        drop(conn);
        let mut conns = self.conns.borrow_mut();
        let idle =
            conns.iter_mut().find(|conn| conn.is_open() && conn.has_capacity() && !conn.has_requests());
        idle.map(|conn| UpstreamConn::http2(conn.new_stream()))
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.pending_connects.get() > 0
    }

    /// Waits for an upstream HTTP/2 connection that is being established, and opens a stream on it. Returns `None` if
    /// connecting failed or took too long, or if the connection is at its stream limit.
    pub(crate) async fn wait_for_connect(&self) -> Option<ClientStreamIo> {
        let stream = poll_fn(|cx| match self.checkout() {
            None if self.is_connecting() => {
                self.waiters.borrow_mut().push(cx.waker().clone());
                Poll::Pending
            }
            taken => Poll::Ready(taken),
        });
        timeout(PENDING_CONNECT_TIMEOUT, stream).await.ok().flatten()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.conns.borrow().is_empty()
    }

    /// Closes pooled upstream HTTP/2 connections that have been idle for `timeout` milliseconds (0 = no limit), but
    /// keeps at least `min_kept`.
    pub(super) fn sweep(&self, now: u64, timeout: u64, min_kept: usize) {
        let mut kept = 0;
        self.conns.borrow_mut().retain_mut(|conn| {
            let is_old = conn.is_idle(now, timeout) && timeout != 0;
            let is_wanted = conn.is_open() && (!is_old || kept < min_kept);
            kept += usize::from(is_wanted);
            is_wanted
        });
    }
}

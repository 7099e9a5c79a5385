//! The connections to one endpoint that carry many requests at once, and those that are being opened. A request joins
//! one of them instead of opening another.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use tokio::time::timeout;

use super::LocalEndpoint;
use crate::http::h2::client::{ClientConn, ClientStreamIo};

/// How long to wait for a connection that another request opens. After that, the waiting request opens one itself.
const PENDING_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The shared connections to one endpoint.
#[derive(Default)]
pub(crate) struct MultiplexedPool {
    conns: RefCell<Vec<ClientConn>>,
    pending_connects: Cell<u32>,
    /// Requests that wait for one of the connections that are being opened.
    waiters: RefCell<Vec<Waker>>,
}

/// A connection that is being opened. Dropping this wakes the requests that wait for it.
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

    /// Begins a request on the oldest connection with room, so that connections that only a peak has needed fall idle.
    pub(super) fn checkout(&self) -> Option<ClientStreamIo> {
        let mut conns = self.conns.borrow_mut();
        conns.retain(ClientConn::is_open);
        conns.iter_mut().find(|conn| conn.has_capacity()).map(ClientConn::new_stream)
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.pending_connects.get() > 0
    }

    /// Begins a request on a connection that is being opened. `None`: it took too long, or has no room for all that
    /// wait.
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

    /// Closes connections that have been idle for `timeout` milliseconds (0 = no limit), except for `stay` of them.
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

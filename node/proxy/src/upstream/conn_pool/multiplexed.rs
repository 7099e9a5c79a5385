//! The HTTP/2 connections to one endpoint, established and pending.
//!
//! A connection carries the requests of one client at a time, because servers react to a bad request, a rejected upload
//! or too many resets by closing it with all its streams. Once it is idle, any client may take it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    net::IpAddr,
    ops::RangeInclusive,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use tokio::time::timeout;

use super::LocalEndpoint;
use crate::upstream::{conn::UpstreamConn, h2::ClientConn};

/// How long a request waits for an HTTP/2 connection that another request is opening, before it opens its own.
const PENDING_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// Who may open streams on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    /// The connection is idle.
    Pool,
    /// One request, of an HTTP/1 client or of the proxy itself.
    Request,
    /// A multiplexed client connection. The address distinguishes the clients of a trusted proxy.
    Client { connection: usize, address: IpAddr },
}

/// A connection's holder, and its serial number.
type Key = (Holder, u64);

/// The pool of HTTP/2 connections to one endpoint.
#[derive(Default)]
pub(crate) struct MultiplexedPool {
    conns: RefCell<BTreeMap<Key, ClientConn>>,
    /// The connections that are being opened, with the requests that wait for them.
    pending: RefCell<BTreeMap<Key, Vec<Waker>>>,
    serial: Cell<u64>,
}

/// Guard for an HTTP/2 connect in progress. Dropping it wakes the requests that are waiting for the connection.
pub(crate) struct PendingConnect(Rc<LocalEndpoint>, Key);

/// Guard of a stream, which returns the connection to the pool if the stream was its last.
pub(crate) struct Checkout(Rc<LocalEndpoint>, Key);

impl Holder {
    fn keys(self) -> RangeInclusive<Key> {
        (self, 0)..=(self, u64::MAX)
    }
}

impl PendingConnect {
    pub(super) fn new(endpoint: &Rc<LocalEndpoint>, holder: Holder) -> PendingConnect {
        let key = endpoint.multiplexed.new_key(holder);
        endpoint.multiplexed.pending.borrow_mut().insert(key, Vec::new());
        PendingConnect(Rc::clone(endpoint), key)
    }
}

impl Drop for PendingConnect {
    fn drop(&mut self) {
        let waiters = self.0.multiplexed.pending.borrow_mut().remove(&self.1);
        waiters.into_iter().flatten().for_each(Waker::wake);
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let Checkout(endpoint, key) = &*self;
        let mut conns = endpoint.multiplexed.conns.borrow_mut();
        if conns.get(key).is_some_and(|conn| !conn.has_requests())
            && let Some(conn) =
                conns.remove(key).filter(|conn| conn.is_open() && endpoint.settings.max_idle > 0)
        {
            conns.insert((Holder::Pool, key.1), conn);
        }
    }
}

impl LocalEndpoint {
    /// Adds a connection and opens one stream on it. Returns `None` if the connection was opened with prior knowledge of
    /// HTTP/2, but the endpoint did not start it.
    pub(crate) async fn add_multiplexed(
        self: &Rc<Self>,
        conn: ClientConn,
        holder: Holder,
    ) -> Option<Box<UpstreamConn>> {
        let key = self.confirm_http2(&conn).await.then(|| self.multiplexed.new_key(holder))?;
        Some(self.open_stream(key, self.multiplexed.conns.borrow_mut().entry(key).or_insert(conn)))
    }

    /// Opens a stream on a connection of `holder`, or else on the oldest idle one, so that those of a peak can time out.
    pub(crate) fn checkout_stream(self: &Rc<Self>, holder: Holder) -> Option<Box<UpstreamConn>> {
        let mut conns = self.multiplexed.conns.borrow_mut();
        if holder != Holder::Request
            && let Some((key, conn)) =
                conns.range_mut(holder.keys()).find(|(_, conn)| conn.is_open() && conn.has_capacity())
        {
            return Some(self.open_stream(*key, conn));
        }
        loop {
            let idle =
                *conns.range(Holder::Pool.keys()).find(|(_, conn)| !conn.is_open() || conn.has_capacity())?.0;
            if let Some(conn) = conns.remove(&idle).filter(ClientConn::is_open) {
                let key = (holder, idle.1);
                return Some(self.open_stream(key, conns.entry(key).or_insert(conn)));
            }
        }
    }

    /// Waits for a connection that `holder` is opening, and opens a stream on it. Returns `None` if connecting failed or
    /// took too long, or if the connection is at its stream limit.
    pub(crate) async fn wait_for_stream(self: &Rc<Self>, holder: Holder) -> Option<Box<UpstreamConn>> {
        let stream = poll_fn(|cx| {
            match (
                self.checkout_stream(holder),
                self.multiplexed.pending.borrow_mut().range_mut(holder.keys()).next_back(),
            ) {
                (None, Some((_, waiters))) => waiters.push(cx.waker().clone()),
                (taken, _) => return Poll::Ready(taken),
            }
            Poll::Pending
        });
        timeout(PENDING_CONNECT_TIMEOUT, stream).await.ok().flatten()
    }

    fn open_stream(self: &Rc<Self>, key: Key, conn: &mut ClientConn) -> Box<UpstreamConn> {
        UpstreamConn::http2(conn.new_stream(Some(Checkout(Rc::clone(self), key))))
    }
}

impl MultiplexedPool {
    pub(crate) fn is_connecting(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.conns.borrow().is_empty()
    }

    pub(super) fn idle_count(&self) -> usize {
        self.conns.borrow().range(Holder::Pool.keys()).count()
    }

    /// Of the connections that were not used since the last sweep, closes those beyond `max_kept`, and those beyond
    /// `min_kept` that have been idle for `timeout` milliseconds (0 = no limit).
    pub(super) fn sweep(&self, now: u64, timeout: u64, min_kept: usize, max_kept: usize) {
        let mut kept = 0;
        self.conns.borrow_mut().retain(|_, conn| {
            let idle = conn.idle_millis(now);
            let max = if timeout != 0 && idle >= timeout { min_kept } else { max_kept };
            let is_wanted = conn.is_open() && (idle == 0 || kept < max);
            kept += usize::from(is_wanted && idle > 0);
            is_wanted
        });
    }

    fn new_key(&self, holder: Holder) -> Key {
        (holder, self.serial.replace(self.serial.get() + 1))
    }
}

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
use crate::http::h2::link::{Carrier, LinkIo};

/// How long to wait for a connection that another request opens. After that, the waiting request opens one itself.
const JOINED_WITHIN: Duration = Duration::from_millis(250);

/// The shared connections to one endpoint.
#[derive(Default)]
pub(crate) struct Shared {
    carriers: RefCell<Vec<Carrier>>,
    opening: Cell<u32>,
    /// Requests that wait for one of the connections that are being opened.
    joining: RefCell<Vec<Waker>>,
}

/// A connection that is being opened. Dropping this wakes the requests that wait for it.
pub(crate) struct Opening(Rc<LocalEndpoint>);

impl Opening {
    pub(super) fn new(endpoint: &Rc<LocalEndpoint>) -> Opening {
        let opening = &endpoint.shared.opening;
        opening.set(opening.get() + 1);
        Opening(Rc::clone(endpoint))
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        let shared = &self.0.shared;
        shared.opening.set(shared.opening.get() - 1);
        shared.joining.take().into_iter().for_each(Waker::wake);
    }
}

impl Shared {
    pub(super) fn add(&self, carrier: Carrier) {
        self.carriers.borrow_mut().push(carrier);
    }

    /// Begins a request on the oldest connection with room, so that connections that only a peak has needed fall idle.
    pub(super) fn take(&self) -> Option<LinkIo> {
        let mut carriers = self.carriers.borrow_mut();
        carriers.retain(Carrier::is_open);
        carriers.iter_mut().find(|carrier| carrier.has_room()).map(Carrier::request)
    }

    pub(crate) fn is_opening(&self) -> bool {
        self.opening.get() > 0
    }

    /// Begins a request on a connection that is being opened. `None`: it took too long, or has no room for all that
    /// wait.
    pub(crate) async fn join(&self) -> Option<LinkIo> {
        let joined = poll_fn(|cx| match self.take() {
            None if self.is_opening() => {
                self.joining.borrow_mut().push(cx.waker().clone());
                Poll::Pending
            }
            taken => Poll::Ready(taken),
        });
        timeout(JOINED_WITHIN, joined).await.ok().flatten()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.carriers.borrow().is_empty()
    }

    /// Closes connections that have been idle for `timeout` milliseconds (0 = no limit), except for `stay` of them.
    pub(super) fn sweep(&self, now: u64, timeout: u64, stay: usize) {
        let mut kept = 0;
        self.carriers.borrow_mut().retain_mut(|carrier| {
            let is_old = carrier.is_idle(now, timeout) && timeout != 0;
            let is_wanted = carrier.is_open() && (!is_old || kept < stay);
            kept += usize::from(is_wanted);
            is_wanted
        });
    }
}

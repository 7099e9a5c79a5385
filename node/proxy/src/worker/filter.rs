//! A worker's instance of a WebAssembly filter. `http::filter` runs it.

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use flotilla_filter::Crash;
use flotilla_net::metrics::FilterMetrics;
use tokio::sync::Notify;

use super::generation::WorkerConfig;
use crate::generation::filters::{Filter, Instance};

/// The configuration for the calls that a filter makes outside of requests. Its timer runs while this exists. The worker
/// and requests own it, but calls do not, so that a filter cannot keep itself running.
pub(crate) type RootConfig = RefCell<Rc<WorkerConfig>>;

/// A shared handle to a WebAssembly filter instance. A request uses the same instance from start to end, even if that
/// instance fails in the meantime.
pub(crate) type InstanceHandle = Rc<RefCell<Instance>>;

/// The state of one WebAssembly filter on one worker thread.
pub(crate) struct LocalFilter {
    pub(crate) filter: Arc<Filter>,
    pub(crate) instance: RefCell<Option<InstanceHandle>>,
    /// The number of instances of this WebAssembly filter that the worker thread has used so far.
    pub(crate) starts: Cell<u64>,
    root: RefCell<Weak<RootConfig>>,
    /// The timer period that the WebAssembly filter last set, and the number of proxy-wasm shared queues that it has
    /// subscribed to.
    pub(crate) subscriptions: Cell<(Option<Duration>, usize)>,
    /// Wakes the task that delivers timer and queue events to the WebAssembly filter. Also
    /// notified when the filter is dropped.
    pub(crate) changed: Rc<Notify>,
    /// Whether it has ever held back a response body.
    pub(crate) buffers_responses: Cell<bool>,
    metrics: Rc<FilterMetrics>,
}

impl LocalFilter {
    pub(crate) fn new(filter: &Arc<Filter>, metrics: Rc<FilterMetrics>) -> LocalFilter {
        LocalFilter {
            filter: Arc::clone(filter),
            instance: RefCell::default(),
            starts: Cell::new(0),
            root: RefCell::default(),
            subscriptions: Cell::default(),
            changed: Rc::default(),
            buffers_responses: Cell::new(false),
            metrics,
        }
    }

    pub(crate) fn is_for(&self, filter: &Arc<Filter>) -> bool {
        Arc::ptr_eq(&self.filter, filter)
    }

    /// Keeps the filter running until the result is dropped. It uses `config` unless it is running already.
    pub(crate) fn keep_running(&self, config: &Rc<WorkerConfig>) -> Rc<RootConfig> {
        let mut root = self.root.borrow_mut();
        root.upgrade().unwrap_or_else(|| {
            let new = Rc::new(RefCell::new(Rc::clone(config)));
            *root = Rc::downgrade(&new);
            self.changed.notify_one();
            new
        })
    }

    pub(crate) fn root_config(&self) -> Option<Rc<WorkerConfig>> {
        self.root.borrow().upgrade().map(|root| Rc::clone(&root.borrow()))
    }

    /// Counts and logs a failure of the WebAssembly filter.
    pub(crate) fn record_failure(&self, crash: &Crash) {
        self.metrics.failed.inc();
        let setup = &self.filter.setup;
        tracing::warn!(app = %setup.app, filter = %setup.filter, error = %crash, "filter failed");
    }
}

impl Drop for LocalFilter {
    fn drop(&mut self) {
        self.changed.notify_one();
        let Some(handle) = self.instance.take().filter(|handle| !handle.borrow().has_crashed()) else {
            return;
        };
        if let Err(crash) = handle.borrow_mut().shut_down() {
            self.record_failure(&crash);
        }
    }
}

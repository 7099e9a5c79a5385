//! A worker, with the state that only HTTP needs.

use std::{cell::RefCell, collections::HashMap, ops::Deref, rc::Rc, sync::Arc};

use flotilla_http::pool::ObjectPool;
use tokio::time::Instant;

use super::{filter, forward::RequestBuffers, parking::ParkedConnections};
use crate::{
    limit::lock,
    worker::{Worker, filter::RootConfig},
};

pub(crate) struct HttpWorker {
    worker: Rc<Worker>,
    pub(super) request_buffers: ObjectPool<RequestBuffers>,
    pub(crate) parking: ParkedConnections,
    running_filters: RefCell<HashMap<Arc<str>, Vec<Rc<RootConfig>>>>,
}

impl Deref for HttpWorker {
    type Target = Rc<Worker>;

    fn deref(&self) -> &Rc<Worker> {
        &self.worker
    }
}

impl HttpWorker {
    pub(crate) fn new(worker: Worker) -> Self {
        Self {
            worker: Rc::new(worker),
            request_buffers: ObjectPool::default(),
            parking: ParkedConnections::default(),
            running_filters: RefCell::default(),
        }
    }

    /// Aborts all client connections, including the parked ones.
    pub(crate) fn abort_all(self: &Rc<Self>) {
        self.parking.wake_all(self);
        self.clock.abort_all();
    }

    pub(crate) fn tick(self: &Rc<Self>, now: Instant) {
        // Before the clock advances, which takes expired timers out of the wheel until their tasks have run.
        if self.bans.abort_banned(&self.clock) {
            self.parking.wake_banned(self);
        }
        self.worker.tick(now);
    }

    /// Runs exactly those filters of an app that the control plane lists, besides those that requests use.
    pub(crate) fn run_filters(&self, app: Arc<str>) {
        let generations = lock(&self.shared.filters.running).get(&app).cloned();
        let mut running = self.running_filters.borrow_mut();
        match generations {
            Some(generations) => running.insert(app, filter::start_all(self, &generations)),
            None => running.remove(&app),
        };
    }

    pub(crate) async fn maintain(self: &Rc<Self>) {
        self.request_buffers.shrink();
        // Replaces the instances that have failed, or that a restart of this worker has dropped.
        let apps = Vec::from_iter(lock(&self.shared.filters.running).keys().cloned());
        apps.into_iter().for_each(|app| self.run_filters(app));
        self.worker.maintain().await;
        self.parking.wake_due(self);
    }
}

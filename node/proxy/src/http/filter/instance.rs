//! Starts a worker's instance of a filter, and runs it outside of requests: timers, queues and HTTP calls.

use std::{
    cell::RefCell,
    future::{pending, poll_fn},
    rc::{Rc, Weak},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use flotilla_filter::{Call, Crash};
use flotilla_net::runtime::task::{catch_panic, spawn_detached, spawn_with_cleanup};
use flotilla_spec::FilterFailure;
use futures_util::{FutureExt as _, future::join_all};
use tokio::time::{Instant, sleep_until};

use super::http_call;
use crate::{
    generation::{
        filters::{Instance, StartOutcome},
        state::{ActiveConfig, Generation},
    },
    worker::{
        Worker,
        filter::{InstanceHandle, LocalFilter, RootConfig},
        generation::WorkerConfig,
    },
};

/// How many attempts to start a new instance of a fail-open WebAssembly filter may fail while a request waits, before
/// the request bypasses the filter.
const FAIL_OPEN_STARTS_MAX: u64 = 3;

impl LocalFilter {
    /// Returns this worker's instance of the filter, replacing it first if it has failed. `None`: the replacement is
    /// still starting.
    pub(super) fn current_instance(self: &Rc<Self>, worker: &Rc<Worker>) -> Option<InstanceHandle> {
        let mut handle = self.instance.borrow_mut();
        if let Some(handle) = handle.as_ref().filter(|handle| !handle.borrow().has_crashed()) {
            return Some(Rc::clone(handle));
        }
        // Frees the memory of a failed instance.
        *handle = None;
        let fresh = Rc::new(RefCell::new(self.filter.take()?));
        *handle = Some(Rc::clone(&fresh));
        drop(handle);
        self.starts.set(self.starts.get() + 1);
        self.subscriptions.take();
        // Ends the task of the previous instance.
        self.changed.notify_waiters();
        let (local, instance) = (Rc::downgrade(self), Rc::downgrade(&fresh));
        let event_loop = run_event_loop(Weak::clone(&local), Weak::clone(&instance), Rc::downgrade(worker));
        // Without its task, the instance would get no more timer or queue events. The next request replaces it.
        spawn_with_cleanup(event_loop, move || {
            if let Some(local) = local.upgrade() {
                local.instance.borrow_mut().take_if(|current| Rc::as_ptr(current) == instance.as_ptr());
            }
        });
        if let Some(config) = self.root_config().filter(|_| self.starts.get() == 1) {
            let calls = fresh.borrow_mut().take_calls().into_iter().map(|call| {
                run_http_call(Rc::clone(self), Rc::clone(worker), Rc::clone(&config), Rc::clone(&fresh), call)
            });
            let filter = Arc::clone(&self.filter);
            spawn_detached(join_all(calls).map(move |_| filter.finish_first_calls()));
        }
        self.dispatch_pending(worker, None, &fresh);
        Some(fresh)
    }

    /// Waits until this worker has a running instance of the WebAssembly filter. Returns `None` if the filter fails to
    /// start, or keeps failing and is configured to fail open.
    pub(super) async fn wait_for_instance(self: &Rc<Self>, worker: &Rc<Worker>) -> Option<InstanceHandle> {
        let mut outcomes = self.filter.subscribe();
        let first = self.starts.get();
        loop {
            if let Some(handle) = self.current_instance(worker) {
                return Some(handle);
            }
            if self.filter.config.spec.fail == FilterFailure::Open
                && self.starts.get() - first >= FAIL_OPEN_STARTS_MAX
            {
                return None;
            }
            outcomes.changed().await.ok()?;
            if *outcomes.borrow_and_update() == StartOutcome::Failed {
                return None;
            }
        }
    }

    /// Starts the HTTP calls and applies the timer and shared queue changes that a WebAssembly filter requested in its
    /// last callback. `request_config` is that of the request for which the callback ran, if any.
    pub(super) fn dispatch_pending(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        request_config: Option<&Rc<WorkerConfig>>,
        handle: &InstanceHandle,
    ) {
        // The calls of a stopped filter stay queued, in case it runs again.
        let Some(config) = request_config.cloned().or_else(|| self.root_config()) else { return };
        let mut instance = handle.borrow_mut();
        for call in instance.take_calls() {
            let (local, config) = (Rc::clone(self), Rc::clone(&config));
            spawn_detached(run_http_call(local, Rc::clone(worker), config, Rc::clone(handle), call));
        }
        let subscriptions = (instance.period(), instance.queues().len());
        if self.subscriptions.replace(subscriptions) != subscriptions {
            self.changed.notify_one();
        }
    }
}

/// Runs this worker's instances of the generations' filters until the result is dropped. Outside of requests, a filter
/// calls the pools of the first generation that has it.
pub(crate) fn start_all(worker: &Rc<Worker>, generations: &[Arc<Generation>]) -> Vec<Rc<RootConfig>> {
    let mut roots = Vec::new();
    for (index, generation) in generations.iter().enumerate() {
        if generations[..index].iter().any(|earlier| Arc::ptr_eq(&earlier.filters, &generation.filters)) {
            continue;
        }
        let local = worker.generation(generation);
        let known = local.filters[0]
            .root_config()
            .filter(|it| Rc::ptr_eq(&it.local, &local) && it.split.is_none() && !it.shared.is_probe_listener);
        let config = known.unwrap_or_else(|| {
            let active = Arc::new(ActiveConfig::new(generation, 0));
            Rc::new(WorkerConfig::new(worker, generation.config.ports[0].listen.port, &active))
        });
        for filter in &local.filters {
            let root = filter.keep_running(&config);
            root.replace(Rc::clone(&config));
            roots.push(root);
            filter.current_instance(worker);
        }
    }
    roots
}

/// Runs an HTTP call made by a WebAssembly filter, and delivers the response to that filter.
async fn run_http_call(
    local: Rc<LocalFilter>,
    worker: Rc<Worker>,
    worker_config: Rc<WorkerConfig>,
    handle: InstanceHandle,
    call: Call,
) {
    let id = call.id;
    // A request may be paused until the filter gets a response.
    let response =
        catch_panic(http_call::run(&worker, &worker_config, call)).await.flatten().unwrap_or_default();
    let request_config = handle.borrow().is_call_of_request(id).then_some(&worker_config);
    invoke(&local, &worker, request_config, &handle, |instance| instance.on_call_response(id, response));
}

fn invoke(
    local: &Rc<LocalFilter>,
    worker: &Rc<Worker>,
    request_config: Option<&Rc<WorkerConfig>>,
    handle: &InstanceHandle,
    event: impl FnOnce(&mut Instance) -> Result<(), Crash>,
) {
    if handle.borrow().has_crashed() {
        return;
    }
    let result = event(&mut handle.borrow_mut());
    match result {
        Ok(()) => local.dispatch_pending(worker, request_config, handle),
        Err(crash) => local.record_failure(&crash),
    }
}

/// Invokes a WebAssembly filter on each tick of its timer, and when one of its shared queues has an item. Ends when the
/// filter's instance fails or is dropped.
async fn run_event_loop(local: Weak<LocalFilter>, handle: Weak<RefCell<Instance>>, worker: Weak<Worker>) {
    enum Event {
        Tick,
        QueueReady(u32),
        Changed,
    }
    let Some((changed, shared)) =
        local.upgrade().map(|local| (Rc::clone(&local.changed), Arc::clone(&local.filter.setup.shared)))
    else {
        return;
    };
    let mut timer: Option<(Duration, Instant)> = None;
    loop {
        let subscriptions = handle.upgrade().filter(|handle| !handle.borrow().has_crashed()).map(|handle| {
            let instance = handle.borrow();
            (instance.period(), instance.queues().to_vec())
        });
        let Some((period, queues)) = subscriptions else { return };
        if timer.map(|(period, _)| period) != period {
            timer = period.map(|period| (period, Instant::now() + period));
        }
        let next = async {
            match timer {
                Some((_, due)) => sleep_until(due).await,
                None => pending().await,
            }
        };
        // A request may crash the instance meanwhile, and the notification is then left to another one.
        let queue_ready =
            poll_fn(|cx| match handle.upgrade().is_some_and(|handle| !handle.borrow().has_crashed()) {
                true => shared.poll_queues(&queues, cx).map(Event::QueueReady),
                false => Poll::Ready(Event::Changed),
            });
        // Cancel-safe: a queue notification stays pending until it is taken here, and `timer` holds the time of the
        // next tick.
        let event = tokio::select! {
            () = next => Event::Tick,
            event = queue_ready => event,
            () = changed.notified() => Event::Changed,
        };
        let (Some(local), Some(handle), Some(worker)) = (local.upgrade(), handle.upgrade(), worker.upgrade())
        else {
            return;
        };
        if matches!(event, Event::Tick) {
            timer = None;
        }
        invoke(&local, &worker, None, &handle, |instance| match event {
            Event::Tick if local.root_config().is_some() => instance.tick(),
            Event::QueueReady(queue) => instance.on_queue_ready(queue),
            Event::Tick | Event::Changed => Ok(()),
        });
    }
}

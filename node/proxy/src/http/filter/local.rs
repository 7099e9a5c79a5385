//! One worker's instance of a filter, and what the filter does without a request: timers, queues and calls.

use std::{
    cell::{Cell, RefCell},
    future::{pending, poll_fn},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use flotilla_filter::{Call, Crash};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{Instance, errand};
use crate::{
    config::FilterFailure,
    metrics::FilterCells,
    serving::{
        filters::{Filter, StartOutcome},
        generation::LocalServing,
    },
    worker::Worker,
};

/// How many new instances may fail before a waiting request has used one, if it may continue without the filter.
const FAIL_OPEN_STARTS_MAX: u64 = 3;

/// An instance that exchanges use. Those that have begun with it end with it, even if it has failed.
pub(super) type Running = Rc<RefCell<Instance>>;

/// A filter on one worker.
pub(crate) struct LocalFilter {
    pub(super) filter: Arc<Filter>,
    running: RefCell<Option<Running>>,
    /// How many instances this worker has taken.
    starts: Cell<u64>,
    /// The ports and generations that use the filter, newest last. Calls that belong to no request go through one of them.
    servings: RefCell<Vec<Weak<LocalServing>>>,
    /// The period and the number of queues that the filter wanted at last.
    wants: Cell<(Option<Duration>, usize)>,
    /// Wakes the task of [`tend`], also once this is gone.
    changed: Rc<Notify>,
    cells: Rc<FilterCells>,
}

impl LocalFilter {
    pub(crate) fn new(filter: &Arc<Filter>, cells: Rc<FilterCells>) -> LocalFilter {
        LocalFilter {
            filter: Arc::clone(filter),
            running: RefCell::default(),
            starts: Cell::new(0),
            servings: RefCell::default(),
            wants: Cell::default(),
            changed: Rc::default(),
            cells,
        }
    }

    pub(crate) fn is_of(&self, filter: &Arc<Filter>) -> bool {
        Arc::ptr_eq(&self.filter, filter)
    }

    /// Returns this worker's instance, after replacing one that has failed. `None`: the next one is still starting.
    pub(super) fn running(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        serving: &Rc<LocalServing>,
    ) -> Option<Running> {
        self.register(serving);
        let mut running = self.running.borrow_mut();
        if let Some(running) = running.as_ref().filter(|running| !running.borrow().has_crashed()) {
            return Some(Rc::clone(running));
        }
        // Frees the memory of a failed instance.
        *running = None;
        let fresh = Rc::new(RefCell::new(self.filter.take()?));
        *running = Some(Rc::clone(&fresh));
        drop(running);
        self.starts.set(self.starts.get() + 1);
        self.wants.take();
        // Ends the task of the previous instance.
        self.changed.notify_waiters();
        tokio::task::spawn_local(tend(Rc::downgrade(self), Rc::downgrade(&fresh), Rc::downgrade(worker)));
        self.settle(worker, serving, &fresh);
        Some(fresh)
    }

    /// Waits until this worker has an instance. `None`: the filter fails to start, or keeps failing and is optional.
    pub(super) async fn wait_until_running(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        serving: &Rc<LocalServing>,
    ) -> Option<Running> {
        let mut outcomes = self.filter.subscribe();
        let first = self.starts.get();
        loop {
            if let Some(running) = self.running(worker, serving) {
                return Some(running);
            }
            if self.filter.config.failure == FilterFailure::Open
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

    fn register(&self, serving: &Rc<LocalServing>) {
        let mut servings = self.servings.borrow_mut();
        if !servings.iter().any(|known| known.as_ptr() == Rc::as_ptr(serving)) {
            servings.retain(|known| known.strong_count() > 0);
            servings.push(Rc::downgrade(serving));
            self.changed.notify_one();
        }
    }

    fn serving(&self) -> Option<Rc<LocalServing>> {
        self.servings.borrow().iter().rev().find_map(Weak::upgrade)
    }

    /// Does what the filter has asked for in the last call. `serving`: its app.
    pub(super) fn settle(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        serving: &Rc<LocalServing>,
        running: &Running,
    ) {
        let (calls, wants) = {
            let mut instance = running.borrow_mut();
            (instance.take_calls(), (instance.period(), instance.queues().len()))
        };
        for call in calls {
            tokio::task::spawn_local(make(
                Rc::clone(self),
                Rc::clone(worker),
                Rc::clone(serving),
                Rc::clone(running),
                call,
            ));
        }
        if self.wants.replace(wants) != wants {
            self.changed.notify_one();
        }
    }

    /// Notes that the filter has failed.
    pub(super) fn fail(&self, crash: &Crash) {
        self.cells.failed.one();
        let config = &self.filter.config;
        tracing::warn!(filter = %config.name, error = %crash, "a filter has failed");
    }
}

impl Drop for LocalFilter {
    fn drop(&mut self) {
        self.changed.notify_one();
        let Some(running) = self.running.take().filter(|running| !running.borrow().has_crashed()) else {
            return;
        };
        if let Err(crash) = running.borrow_mut().shut_down() {
            self.fail(&crash);
        }
    }
}

/// Makes sure that this worker has an instance of each filter of `serving`, so that timers, queues and calls run without
/// requests.
pub(crate) fn start_all(worker: &Rc<Worker>, serving: &Rc<LocalServing>) {
    for filter in &serving.local.filters {
        filter.running(worker, serving);
    }
    if let Some((_, rest)) = &serving.rest {
        start_all(worker, rest);
    }
}

/// Makes a call of the filter, and tells it of the answer.
async fn make(
    local: Rc<LocalFilter>,
    worker: Rc<Worker>,
    serving: Rc<LocalServing>,
    running: Running,
    call: Call,
) {
    let id = call.id;
    let answer = errand::run(&worker, &serving, call).await.unwrap_or_default();
    tell(&local, &worker, Some(&serving), &running, |instance| instance.on_call_response(id, answer));
}

fn tell(
    local: &Rc<LocalFilter>,
    worker: &Rc<Worker>,
    serving: Option<&Rc<LocalServing>>,
    running: &Running,
    event: impl FnOnce(&mut Instance) -> Result<(), Crash>,
) {
    if running.borrow().has_crashed() {
        return;
    }
    let told = event(&mut running.borrow_mut());
    match (told, serving) {
        (Ok(()), Some(serving)) => local.settle(worker, serving, running),
        (Ok(()), None) => {}
        (Err(crash), _) => local.fail(&crash),
    }
}

/// Calls a filter whenever its period is over, and when a queue has something for it. Ends with the instance.
async fn tend(local: Weak<LocalFilter>, running: Weak<RefCell<Instance>>, worker: Weak<Worker>) {
    enum Event {
        Tick,
        Item(u32),
        Changed,
    }
    let Some((changed, shared)) =
        local.upgrade().map(|local| (Rc::clone(&local.changed), Arc::clone(local.filter.shared())))
    else {
        return;
    };
    let mut timer: Option<(Duration, Instant)> = None;
    loop {
        let wants = running.upgrade().filter(|running| !running.borrow().has_crashed()).map(|running| {
            let instance = running.borrow();
            (instance.period(), instance.queues().to_vec())
        });
        let Some((period, queues)) = wants else { return };
        if timer.map(|(period, _)| period) != period {
            timer = period.map(|period| (period, Instant::now() + period));
        }
        let next = async {
            match timer {
                Some((_, due)) => sleep_until(due).await,
                None => pending().await,
            }
        };
        // Cancel-safe: an item stays announced until this takes it, and the time of the next tick is kept in `timer`.
        let event = tokio::select! {
            () = next => Event::Tick,
            queue = poll_fn(|cx| shared.poll_queues(&queues, cx)) => Event::Item(queue),
            () = changed.notified() => Event::Changed,
        };
        let (Some(local), Some(running), Some(worker)) =
            (local.upgrade(), running.upgrade(), worker.upgrade())
        else {
            return;
        };
        if matches!(event, Event::Tick) {
            timer = None;
        }
        // Between two generations there is none for a moment. Calls then stay queued until the next event.
        let serving = local.serving();
        tell(&local, &worker, serving.as_ref(), &running, |instance| match event {
            Event::Tick => instance.tick(),
            Event::Item(queue) => instance.on_queue_ready(queue),
            Event::Changed => Ok(()),
        });
    }
}

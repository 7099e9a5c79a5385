//! State that all instances of an app's filters share: key-value data, queues and metrics.
//!
//! All versions of the filters use one store, which is never copied. A write that follows from a version's configuration
//! is private, so that a failed or replaced version cannot change the one that serves. A read returns the later of the
//! common and the private value.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::{Context, Poll, Waker},
};

use metrics::{Counter, Gauge, counter, gauge};

use crate::{
    abi::Status,
    data::{BYTES_MAX, Data, Entry, OVERHEAD_BYTES, lock},
};

/// Maximum number of metrics that an app's WebAssembly filters may define. Further ones, and those with a name longer
/// than `NAME_BYTES_MAX`, get the id [`DISCARDED_METRIC`].
const METRICS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 1024;
/// The placeholder id given to a filter metric that exceeds the limits and is not recorded. Returning an error is not
/// an option: SDKs abort if defining a metric fails, and metric names may depend on requests.
const DISCARDED_METRIC: u32 = u32::MAX;
/// Maximum number of shared queues that an app's WebAssembly filters may register.
const QUEUES_MAX: usize = 1000;

/// The data, queues and metrics of an app, as one version of its filters sees them in all worker threads.
pub struct Shared {
    pub(crate) app: Arc<str>,
    pub(crate) store: Arc<Store>,
    pub(crate) private: Mutex<Data>,
}

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) data: Mutex<Data>,
    inner: Mutex<Inner>,
}

#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Common,
    Private,
}

#[derive(Default)]
struct Inner {
    /// The versions that get new requests; empty before the first one does.
    serving: Vec<Weak<Shared>>,
    queues: Vec<Queue>,
    metrics: Vec<Metric>,
    /// Total size of the queues, in bytes.
    bytes: usize,
    /// The wakers of the tasks that wait for a new item in one of the WebAssembly filters' shared queues.
    wakers: Vec<Waker>,
    has_discarded_metrics: bool,
}

struct Queue {
    name: Vec<u8>,
    items: VecDeque<Vec<u8>>,
    /// Number of items in the proxy-wasm shared queue for which no WebAssembly filter instance has been notified yet.
    pending_notifications: usize,
}

struct Metric {
    filter: Arc<str>,
    name: String,
    value: i64,
    kind: MetricKind,
}

enum MetricKind {
    Counter(Counter),
    Gauge(Gauge),
    Histogram { count: Counter, sum: Counter },
}

impl MetricKind {
    /// Returns the metric's kind as a `proxy_metric_type_t` value of the Proxy-Wasm ABI.
    fn code(&self) -> i32 {
        match self {
            MetricKind::Counter(_) => 0,
            MetricKind::Gauge(_) => 1,
            MetricKind::Histogram { .. } => 2,
        }
    }
}

impl Shared {
    pub fn new(app: Arc<str>) -> Shared {
        Shared { app, store: Arc::default(), private: Mutex::default() }
    }

    /// Sets the versions of an app's filters that get new requests. An only one publishes its private values for later
    /// versions. That is no new write, so an earlier version still has its own after a rollback.
    pub fn set_serving(versions: &[&Arc<Shared>]) {
        let Some(first) = versions.first() else { return };
        if versions.iter().all(|other| Arc::ptr_eq(first, other)) {
            let (private, mut data) = (lock(&first.private), lock(&first.store.data));
            for (key, own) in &private.entries {
                let (version, is_local) =
                    data.entries.get(key).map_or((0, false), |it| (it.version, it.is_local));
                if version < own.version {
                    let _full = data.insert(key, Entry { value: own.value.clone(), version, is_local });
                }
            }
        }
        let mut inner = first.inner();
        inner.serving = versions.iter().copied().map(Arc::downgrade).collect();
        inner.wakers.drain(..).for_each(Waker::wake);
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.inner().is_serving(self)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.store.inner)
    }

    /// Returns the value of a key, with its token for compare-and-swap.
    pub(crate) fn get(&self, key: &[u8]) -> Option<(Vec<u8>, u32)> {
        let (private, data) = (lock(&self.private), lock(&self.store.data));
        latest(&private, &data, key).map(|(value, token)| (value.to_vec(), token))
    }

    /// Sets a key. If it exists, `token` must be its current one (compare-and-swap); 0 matches any.
    pub(crate) fn set(&self, key: &[u8], value: &[u8], token: u32, scope: Scope) -> Result<(), Status> {
        let (mut private, mut data) = (lock(&self.private), lock(&self.store.data));
        if token != 0 && latest(&private, &data, key).is_some_and(|(_, current)| current != token) {
            return Err(Status::CasMismatch);
        }
        let entry = data.new_entry(value);
        match scope {
            Scope::Private => private.insert(key, entry),
            Scope::Common => data.insert(key, entry).map(|()| drop(private.remove(key))),
        }
    }

    /// Returns the id of the named queue that an app's WebAssembly filters share, creating the queue if it does not
    /// exist.
    pub(crate) fn register_queue(&self, name: &[u8]) -> Result<u32, Status> {
        let mut inner = self.inner();
        if let Some(queue) = inner.find_queue(name) {
            return Ok(queue);
        }
        if inner.queues.len() >= QUEUES_MAX {
            return Err(Status::InternalFailure);
        }
        inner.queues.push(Queue { name: name.to_vec(), items: VecDeque::new(), pending_notifications: 0 });
        u32::try_from(inner.queues.len()).map_err(|_| Status::InternalFailure)
    }

    /// Returns the id of the filters' shared queue with this name, if it exists. Ids start at 1.
    pub(crate) fn find_queue(&self, name: &[u8]) -> Option<u32> {
        self.inner().find_queue(name)
    }

    pub(crate) fn enqueue(&self, queue: u32, item: &[u8]) -> Result<(), Status> {
        let mut inner = self.inner();
        if inner.bytes + OVERHEAD_BYTES + item.len() > BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        let to = inner.queue(queue)?;
        to.items.push_back(item.to_vec());
        to.pending_notifications += 1;
        inner.bytes += OVERHEAD_BYTES + item.len();
        inner.wakers.drain(..).for_each(Waker::wake);
        Ok(())
    }

    pub(crate) fn dequeue(&self, queue: u32) -> Result<Vec<u8>, Status> {
        let mut inner = self.inner();
        let item = inner.queue(queue)?.items.pop_front().ok_or(Status::Empty)?;
        inner.bytes -= OVERHEAD_BYTES + item.len();
        Ok(item)
    }

    /// Polls the given Proxy-Wasm shared queues for a new item, and returns the id of its queue. Each item is reported
    /// to only one caller, of a version that serves.
    pub fn poll_queues(&self, queues: &[u32], cx: &Context<'_>) -> Poll<u32> {
        let mut inner = self.inner();
        for id in queues {
            if inner.is_serving(self)
                && let Ok(queue) = inner.queue(*id)
                && queue.pending_notifications > 0
            {
                queue.pending_notifications -= 1;
                return Poll::Ready(*id);
            }
        }
        if !inner.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            inner.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Returns the id of the WebAssembly filter's metric with this name and kind, creating the metric if it does not
    /// exist.
    pub(crate) fn define_metric(&self, filter: &Arc<str>, kind: i32, name: &[u8]) -> Result<u32, Status> {
        let name = &*String::from_utf8_lossy(name);
        let mut inner = self.inner();
        let existing = inner
            .metrics
            .iter()
            .position(|metric| metric.filter == *filter && metric.name == name && metric.kind.code() == kind);
        if let Some(existing) = existing {
            return u32::try_from(existing).map_err(|_| Status::InternalFailure);
        }
        if inner.metrics.len() >= METRICS_MAX || name.len() > NAME_BYTES_MAX {
            if !std::mem::replace(&mut inner.has_discarded_metrics, true) {
                tracing::warn!(
                    app = %self.app,
                    %filter,
                    "discarding filter metrics: the limit is {METRICS_MAX} per app, with names of up to {NAME_BYTES_MAX} bytes"
                );
            }
            return Ok(DISCARDED_METRIC);
        }
        let labels =
            [("app", self.app.to_string()), ("filter", filter.to_string()), ("name", name.to_owned())];
        let kind = match kind {
            0 => MetricKind::Counter(counter!("flotilla_filter_counter_total", &labels)),
            1 => MetricKind::Gauge(gauge!("flotilla_filter_gauge", &labels)),
            2 => MetricKind::Histogram {
                count: counter!("flotilla_filter_observations_total", &labels),
                sum: counter!("flotilla_filter_observed_total", &labels),
            },
            _ => return Err(Status::BadArgument),
        };
        inner.metrics.push(Metric { filter: Arc::clone(filter), name: name.to_owned(), value: 0, kind });
        u32::try_from(inner.metrics.len() - 1).map_err(|_| Status::InternalFailure)
    }

    /// Adds an amount to a counter or gauge that a WebAssembly filter has defined.
    pub(crate) fn increment(&self, metric: u32, by: i64) -> Result<(), Status> {
        let mut inner = self.inner();
        let Some(metric) = inner.metric(metric)? else { return Ok(()) };
        match &metric.kind {
            MetricKind::Counter(counter) => {
                counter.increment(u64::try_from(by).map_err(|_| Status::BadArgument)?)
            }
            MetricKind::Gauge(gauge) => gauge.set(to_f64(metric.value.wrapping_add(by))),
            MetricKind::Histogram { .. } => return Err(Status::BadArgument),
        }
        metric.value = metric.value.wrapping_add(by);
        Ok(())
    }

    /// Records a value in a metric that a filter has defined: sets a gauge, adds to a counter, or records an
    /// observation in a histogram.
    pub(crate) fn record(&self, metric: u32, value: i64) -> Result<(), Status> {
        let mut inner = self.inner();
        let Some(metric) = inner.metric(metric)? else { return Ok(()) };
        match &metric.kind {
            MetricKind::Counter(counter) => {
                counter.increment(value.cast_unsigned());
                metric.value = metric.value.wrapping_add(value);
                return Ok(());
            }
            MetricKind::Gauge(gauge) => gauge.set(to_f64(value)),
            MetricKind::Histogram { count, sum } => {
                count.increment(1);
                sum.increment(value.cast_unsigned());
            }
        }
        metric.value = value;
        Ok(())
    }

    pub(crate) fn value(&self, metric: u32) -> Result<i64, Status> {
        let mut inner = self.inner();
        let Some(metric) = inner.metric(metric)? else { return Ok(0) };
        match metric.kind {
            MetricKind::Counter(_) | MetricKind::Gauge(_) => Ok(metric.value),
            MetricKind::Histogram { .. } => Err(Status::BadArgument),
        }
    }
}

fn latest<'a>(private: &'a Data, common: &'a Data, key: &[u8]) -> Option<(&'a [u8], u32)> {
    let entries = private.entries.get(key).into_iter().chain(common.entries.get(key));
    let entry = entries.max_by_key(|entry| entry.version)?;
    Some((&entry.value[..], u32::try_from(entry.version % u64::from(u32::MAX) + 1).ok()?))
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point numbers everywhere")]
fn to_f64(value: i64) -> f64 {
    value as f64
}

impl Inner {
    fn is_serving(&self, version: &Shared) -> bool {
        self.serving.is_empty() || self.serving.iter().any(|it| std::ptr::eq(it.as_ptr(), version))
    }

    fn find_queue(&self, name: &[u8]) -> Option<u32> {
        let at = self.queues.iter().position(|queue| queue.name == name)?;
        u32::try_from(at + 1).ok()
    }

    fn queue(&mut self, id: u32) -> Result<&mut Queue, Status> {
        let at = id.checked_sub(1).ok_or(Status::NotFound)?;
        self.queues.get_mut(at as usize).ok_or(Status::NotFound)
    }

    /// Looks up a filter-defined metric by id. Returns `None` for [`DISCARDED_METRIC`], the id of metrics that are not
    /// recorded.
    fn metric(&mut self, id: u32) -> Result<Option<&mut Metric>, Status> {
        if id == DISCARDED_METRIC {
            return Ok(None);
        }
        self.metrics.get_mut(id as usize).map(Some).ok_or(Status::NotFound)
    }
}

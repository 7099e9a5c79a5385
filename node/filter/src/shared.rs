//! State that all instances of an app's filters share: key-value data, queues and metrics.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use metrics::{Counter, Gauge, counter, gauge};

use crate::abi::Status;

/// Maximum size of the shared data of an app's filters, and also of their queues, in bytes.
const BYTES_MAX: usize = 64 << 20;
/// Maximum number of metrics that an app's WebAssembly filters may define. Further ones, and those with a name longer
/// than `NAME_BYTES_MAX`, get the id [`DISCARDED_METRIC`].
const METRICS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 1024;
/// The placeholder id given to a filter metric that exceeds the limits and is not recorded. Returning an error is not
/// an option: SDKs abort if defining a metric fails, and metric names may depend on requests.
const DISCARDED_METRIC: u32 = u32::MAX;
/// Maximum number of shared queues that an app's WebAssembly filters may register.
const QUEUES_MAX: usize = 1000;

/// Data, queues and metrics that the filters of an app share across all worker threads.
pub struct Shared {
    app: Arc<str>,
    data: Mutex<Data>,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Clone, Default)]
struct Data {
    entries: HashMap<Vec<u8>, VersionedValue>,
    bytes: usize,
}

#[derive(Default)]
struct Inner {
    queues: Vec<Queue>,
    metrics: Vec<Metric>,
    /// Total size of the queues, in bytes.
    bytes: usize,
    /// The wakers of the tasks that wait for a new item in one of the WebAssembly filters' shared queues.
    wakers: Vec<Waker>,
    has_discarded_metrics: bool,
}

#[derive(Clone)]
struct VersionedValue {
    value: Vec<u8>,
    /// The compare-and-swap token of an entry in the filters' shared data. It starts at 1 and is incremented on every
    /// write.
    version: u32,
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
        Shared { app, data: Mutex::default(), inner: Arc::default() }
    }

    /// Returns the state for another version of the filters: the same queues and metrics, and a copy of the data.
    #[must_use]
    pub fn fork(&self) -> Shared {
        Shared {
            app: Arc::clone(&self.app),
            data: self.data().clone().into(),
            inner: Arc::clone(&self.inner),
        }
    }

    /// Returns the keys and values of the data.
    pub fn entries(&self) -> Vec<[Vec<u8>; 2]> {
        self.data().entries.iter().map(|(key, entry)| [key.clone(), entry.value.clone()]).collect()
    }

    /// Writes the [`Shared::entries`] of another process, as far as they fit.
    pub fn restore(&self, entries: impl IntoIterator<Item = [Vec<u8>; 2]>) {
        for [key, value] in entries {
            let _full = self.set(&key, &value, 0);
        }
    }

    fn data(&self) -> MutexGuard<'_, Data> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the value of a key in the Proxy-Wasm shared data store of WebAssembly filters, with its version for
    /// compare-and-swap.
    pub(crate) fn get(&self, key: &[u8]) -> Option<(Vec<u8>, u32)> {
        self.data().entries.get(key).map(|entry| (entry.value.clone(), entry.version))
    }

    /// Sets a key in the key-value store that an app's WebAssembly filters share. If the key exists, `version` must
    /// match its current version (compare-and-swap); 0 matches any.
    pub(crate) fn set(&self, key: &[u8], value: &[u8], version: u32) -> Result<(), Status> {
        let mut data = self.data();
        let existing = data.entries.get(key);
        let current_version = existing.map_or(0, |entry| entry.version);
        if existing.is_some() && version != 0 && version != current_version {
            return Err(Status::CasMismatch);
        }
        let freed = existing.map_or(0, |entry| entry.value.len() + key.len());
        let bytes = data.bytes - freed + value.len() + key.len();
        if bytes > BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        data.bytes = bytes;
        let entry = VersionedValue { value: value.to_vec(), version: current_version.wrapping_add(1).max(1) };
        data.entries.insert(key.to_vec(), entry);
        Ok(())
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
        if inner.bytes + item.len() > BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        let to = inner.queue(queue)?;
        to.items.push_back(item.to_vec());
        to.pending_notifications += 1;
        inner.bytes += item.len();
        inner.wakers.drain(..).for_each(Waker::wake);
        Ok(())
    }

    pub(crate) fn dequeue(&self, queue: u32) -> Result<Vec<u8>, Status> {
        let mut inner = self.inner();
        let item = inner.queue(queue)?.items.pop_front().ok_or(Status::Empty)?;
        inner.bytes -= item.len();
        Ok(item)
    }

    /// Polls the given Proxy-Wasm shared queues for a new item, and returns the id of its queue. Each item is reported
    /// to only one caller.
    pub fn poll_queues(&self, queues: &[u32], cx: &Context<'_>) -> Poll<u32> {
        let mut inner = self.inner();
        for id in queues {
            if let Ok(queue) = inner.queue(*id)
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

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point numbers everywhere")]
fn to_f64(value: i64) -> f64 {
    value as f64
}

impl Inner {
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

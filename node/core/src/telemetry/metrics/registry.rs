//! The metrics registry: stores all series of the process, renders them for Prometheus, and can remove stale ones.
//!
//! Hot paths hold a handle to a series and only update an atomic. A series that has a handle is never removed, because
//! later updates would be lost.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::SystemTime,
};

use flotilla_spec::MetricsDetail;
use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit,
};

pub(super) mod samples;
use super::MetricReading;

/// Function that returns the upper bounds of a histogram's buckets for its name.
pub(super) type BoundsFn = fn(&str) -> &'static [f64];

/// The value of the `route` and `target` labels in series that aggregate everything beyond the series limit.
pub(super) const OTHER: &str = "__other__";

#[derive(Clone)]
pub(crate) struct Registry(Arc<Inner>);

struct Inner {
    bounds: BoundsFn,
    /// Maximum number of metric series. Once it is reached, new per-route and per-target series are aggregated.
    max: usize,
    /// When the registry was created, which is the start time of all cumulative metrics.
    since: SystemTime,
    /// Number of series as Prometheus counts them: a histogram has one per bucket, plus its sum and count.
    count: AtomicUsize,
    /// Metric series, grouped by the value of their `app` label; those without that label are under the empty name.
    groups: RwLock<BTreeMap<String, Arc<Mutex<Group>>>>,
    descriptions: Mutex<BTreeMap<String, SharedString>>,
}

#[allow(clippy::mutable_key_type, reason = "the order of keys does not depend on their cached hash")]
type Group = BTreeMap<Key, Value>;

enum Value {
    Counter(Arc<AtomicU64>),
    /// A floating-point counter metric, stored as the bits of an `f64`. Its total is maintained outside the metrics
    /// registry.
    FloatCounter(Arc<AtomicU64>),
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

impl Registry {
    /// Creates an empty metrics registry. Once it holds `max` series, further routes and upstream targets are
    /// aggregated instead of getting their own series.
    pub(super) fn new(bounds: BoundsFn, max: usize) -> Self {
        let (groups, descriptions) = (RwLock::default(), Mutex::default());
        let (since, count) = (samples::now(), AtomicUsize::new(0));
        Self(Arc::new(Inner { bounds, max, since, count, groups, descriptions }))
    }

    pub(super) fn len(&self) -> usize {
        self.0.count.load(Relaxed)
    }

    /// Sets a counter metric to an absolute total that is counted outside the metrics registry.
    pub(super) fn set_total(&self, key: &Key, total: f64) {
        let bits = self.get_or_create(
            key,
            || Value::FloatCounter(Arc::default()),
            |value| match value {
                Value::FloatCounter(bits) => Some(Arc::clone(bits)),
                Value::Counter(_) | Value::Gauge(_) | Value::Histogram(_) => None,
            },
        );
        bits.into_iter().for_each(|bits| bits.store(total.to_bits(), Relaxed));
    }

    /// Removes the stale metric series of `app`: those for which `is_live` returns false. An empty `app` selects the
    /// series without an `app` label. A stale series is kept while a handle to it is held; returns whether any was
    /// kept.
    pub(super) fn remove_stale(&self, app: &str, is_live: impl Fn(&Key) -> bool) -> bool {
        let group = self.0.groups.read().unwrap_or_else(PoisonError::into_inner).get(app).cloned();
        let Some(group) = group else { return false };
        let mut has_stale_in_use = false;
        let mut entries = group.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|key, value| {
            let is_live = is_live(key);
            has_stale_in_use |= !is_live && value.is_in_use();
            let retain = is_live || value.is_in_use();
            if !retain {
                self.0.count.fetch_sub(value.series_count(), Relaxed);
            }
            retain
        });
        let is_empty = entries.is_empty();
        drop(entries);
        drop(group);
        if is_empty {
            let mut groups = self.0.groups.write().unwrap_or_else(PoisonError::into_inner);
            // Another thread may be about to add a series to the group.
            let is_unused = |group: &mut Arc<Mutex<Group>>| {
                let group =
                    Arc::get_mut(group).map(|group| group.get_mut().unwrap_or_else(PoisonError::into_inner));
                group.is_some_and(|group| group.is_empty())
            };
            if groups.get_mut(app).is_some_and(is_unused) {
                groups.remove(app);
            }
        }
        has_stale_in_use
    }

    /// Returns the current values of all counter and gauge series with these metric names.
    #[allow(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
    pub(super) fn read(&self, names: &[&str]) -> Vec<MetricReading> {
        let groups: Vec<_> =
            self.0.groups.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        let mut found = Vec::new();
        for group in groups {
            let group = group.lock().unwrap_or_else(PoisonError::into_inner);
            for (key, value) in group.iter().filter(|(key, _)| names.contains(&key.name())) {
                let value = match value {
                    Value::Counter(number) => number.load(Relaxed) as f64,
                    Value::Gauge(bits) | Value::FloatCounter(bits) => f64::from_bits(bits.load(Relaxed)),
                    Value::Histogram(_) => continue,
                };
                found.push(MetricReading { key: key.clone(), value });
            }
        }
        found
    }

    /// Renders all series in the Prometheus text format, grouped by family.
    pub(super) fn render(&self) -> String {
        let groups: Vec<_> =
            self.0.groups.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        let mut families: BTreeMap<KeyName, (&'static str, String)> = BTreeMap::new();
        for group in groups {
            for (key, value) in &*group.lock().unwrap_or_else(PoisonError::into_inner) {
                let family = match families.get_mut(key.name()) {
                    Some((_, family)) => family,
                    None => &mut families.entry(key.name_shared()).or_insert((value.kind(), String::new())).1,
                };
                value.write(key, family);
            }
        }
        let descriptions = self.0.descriptions.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::with_capacity(families.values().map(|(_, lines)| lines.len() + 256).sum());
        for (name, (kind, lines)) in families {
            if let Some(description) = descriptions.get(name.as_str()) {
                let _infallible = writeln!(text, "# HELP {} {}", name.as_str(), escape(description));
            }
            let _infallible = writeln!(text, "# TYPE {} {kind}", name.as_str());
            text += &lines;
            text.push('\n');
        }
        text
    }

    fn describe(&self, name: &KeyName, description: SharedString) {
        let mut descriptions = self.0.descriptions.lock().unwrap_or_else(PoisonError::into_inner);
        descriptions.entry(name.as_str().to_owned()).or_insert(description);
    }

    /// Returns the value of a metric series, creating the series at zero if it is missing.
    fn get_or_create<T>(
        &self,
        key: &Key,
        new: impl FnOnce() -> Value,
        get: impl FnOnce(&Value) -> Option<T>,
    ) -> Option<T> {
        let app = key.labels().find(|label| label.key() == "app").map_or("", Label::value);
        let known = self.0.groups.read().unwrap_or_else(PoisonError::into_inner).get(app).cloned();
        let group = known.unwrap_or_else(|| {
            let mut groups = self.0.groups.write().unwrap_or_else(PoisonError::into_inner);
            groups.entry(app.to_owned()).or_default().clone()
        });
        let mut group = group.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(value) = group.get(key) {
            return get(value);
        }
        debug_assert!(
            !key.name().starts_with("flotilla_") || super::families::is_documented(key),
            "{key} does not match its description in metrics/families.rs"
        );
        let is_detail = super::families::required_detail(key.name()) > MetricsDetail::App;
        let key = if is_detail && self.len() >= self.0.max { overflow_key(key) } else { key.to_retained() };
        get(group.entry(key).or_insert_with(|| {
            let value = new();
            self.0.count.fetch_add(value.series_count(), Relaxed);
            value
        }))
    }
}

impl Recorder for Registry {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let counter = self.get_or_create(
            key,
            || Value::Counter(Arc::default()),
            |value| match value {
                Value::Counter(counter) => Some(Counter::from_arc(counter.clone())),
                Value::FloatCounter(_) | Value::Gauge(_) | Value::Histogram(_) => None,
            },
        );
        counter.unwrap_or_else(Counter::noop)
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let gauge = self.get_or_create(
            key,
            || Value::Gauge(Arc::default()),
            |value| match value {
                Value::Gauge(gauge) => Some(Gauge::from_arc(gauge.clone())),
                Value::Counter(_) | Value::FloatCounter(_) | Value::Histogram(_) => None,
            },
        );
        gauge.unwrap_or_else(Gauge::noop)
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let new = || Value::Histogram(Arc::new(Buckets::new((self.0.bounds)(key.name()))));
        let histogram = self.get_or_create(key, new, |value| match value {
            Value::Histogram(histogram) => Some(Histogram::from_arc(histogram.clone())),
            Value::Counter(_) | Value::FloatCounter(_) | Value::Gauge(_) => None,
        });
        histogram.unwrap_or_else(Histogram::noop)
    }
}

impl Value {
    /// Whether this metric series is still in use, that is, a handle to it exists outside the metrics registry.
    fn is_in_use(&self) -> bool {
        match self {
            Self::Counter(number) | Self::FloatCounter(number) | Self::Gauge(number) => {
                Arc::strong_count(number) > 1
            }
            Self::Histogram(buckets) => Arc::strong_count(buckets) > 1,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Counter(_) | Self::FloatCounter(_) => "counter",
            Self::Gauge(_) => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }

    /// The number of lines that this metric takes in the Prometheus text format, each of which counts as a series.
    fn series_count(&self) -> usize {
        match self {
            Self::Counter(_) | Self::FloatCounter(_) | Self::Gauge(_) => 1,
            // The buckets, plus the sum and the count.
            Self::Histogram(buckets) => buckets.counts.len() + 2,
        }
    }

    fn write(&self, key: &Key, text: &mut String) {
        match self {
            Self::Counter(number) => write_line(text, key, "", None, number.load(Relaxed)),
            Self::FloatCounter(bits) | Self::Gauge(bits) => {
                write_line(text, key, "", None, f64::from_bits(bits.load(Relaxed)))
            }
            Self::Histogram(buckets) => buckets.write(key, text),
        }
    }
}

/// Returns the key of the overflow metric series, which aggregates all routes and targets that get no series of their
/// own because the limit on series is reached.
fn overflow_key(key: &Key) -> Key {
    let label = |label: &Label| {
        let is_detail = matches!(label.key(), "route" | "target");
        Label::new(label.key().to_owned(), if is_detail { OTHER } else { label.value() }.to_owned())
    };
    Key::from_parts(key.name().to_owned(), key.labels().map(label).collect::<Vec<_>>())
}

/// Escapes backslashes and newlines for the Prometheus text format.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

/// Writes one sample in the Prometheus text format: `NAME_SUFFIX{LABELS,le="BOUND"} VALUE`.
fn write_line(text: &mut String, key: &Key, suffix: &str, bound: Option<&dyn Display>, value: impl Display) {
    text.push_str(key.name());
    text.push_str(suffix);
    let mut separator = '{';
    for label in key.labels() {
        text.push(separator);
        text.push_str(label.key());
        text.push_str("=\"");
        match label.value().contains(['\\', '"', '\n']) {
            true => text.push_str(&escape(label.value()).replace('"', "\\\"")),
            false => text.push_str(label.value()),
        }
        text.push('"');
        separator = ',';
    }
    if let Some(bound) = bound {
        let _infallible = write!(text, "{separator}le=\"{bound}\"");
        separator = ',';
    }
    let end = if separator == ',' { "}" } else { "" };
    let _infallible = writeln!(text, "{end} {value}");
}

/// A histogram. Each sample goes into the first bucket whose bound it does not exceed; the last bucket takes the
/// rest.
struct Buckets {
    bounds: &'static [f64],
    counts: Box<[AtomicU64]>,
    /// Sum of the histogram's samples, stored as the bits of an `f64`.
    sum: AtomicU64,
}

impl Buckets {
    fn new(bounds: &'static [f64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum: AtomicU64::new(0f64.to_bits()) }
    }

    /// Writes the histogram in the Prometheus text format, in which each bucket includes those below it.
    fn write(&self, key: &Key, text: &mut String) {
        let mut cumulative = 0;
        for (index, count) in self.counts.iter().enumerate() {
            cumulative += count.load(Relaxed);
            let bound: &dyn Display = self.bounds.get(index).map_or(&"+Inf", |bound| bound);
            write_line(text, key, "_bucket", Some(bound), cumulative);
        }
        write_line(text, key, "_sum", None, f64::from_bits(self.sum.load(Relaxed)));
        write_line(text, key, "_count", None, cumulative);
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    #[allow(clippy::cast_precision_loss, reason = "the size of one batch stays far below 2^53")]
    fn record_many(&self, value: f64, count: usize) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(count as u64, Relaxed);
        let add = |sum| (f64::from_bits(sum) + value * count as f64).to_bits();
        self.sum.update(Relaxed, Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use metrics::{Level, counter, gauge, histogram, with_local_recorder};

    use super::*;

    fn lines(registry: &Registry) -> Vec<String> {
        registry.render().lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }

    #[test]
    fn metrics_are_rendered_in_the_prometheus_text_format() {
        let registry = Registry::new(|_| &[0.5, 1.0], usize::MAX);
        with_local_recorder(&registry, || {
            metrics::describe_counter!("requests_total", "Requests\nanswered");
            counter!("requests_total", "app" => "web", "route" => "a\"b\\c").increment(3);
            counter!("requests_total", "app" => "mail").increment(1);
            gauge!("open").set(1.5);
            let seconds = histogram!("wait_seconds", "app" => "web");
            seconds.record_many(0.25, 2);
            seconds.record(1.0);
            seconds.record(9.0);
        });
        assert_eq!(
            lines(&registry),
            [
                "# TYPE open gauge",
                "open 1.5",
                "# HELP requests_total Requests\\nanswered",
                "# TYPE requests_total counter",
                "requests_total{app=\"mail\"} 1",
                "requests_total{app=\"web\",route=\"a\\\"b\\\\c\"} 3",
                "# TYPE wait_seconds histogram",
                "wait_seconds_bucket{app=\"web\",le=\"0.5\"} 2",
                "wait_seconds_bucket{app=\"web\",le=\"1\"} 3",
                "wait_seconds_bucket{app=\"web\",le=\"+Inf\"} 4",
                "wait_seconds_sum{app=\"web\"} 10.5",
                "wait_seconds_count{app=\"web\"} 4",
            ]
        );
    }

    #[test]
    fn a_stale_series_is_removed_once_unused_and_restarts_at_zero() {
        let registry = Registry::new(|_| &[], usize::MAX);
        let count = || with_local_recorder(&registry, || counter!("requests_total", "app" => "web"));
        let handle = count();
        handle.increment(5);
        assert!(registry.remove_stale("web", |_| false), "a handle still exists");
        assert_eq!(lines(&registry)[1], "requests_total{app=\"web\"} 5");
        drop(handle);
        assert!(!registry.remove_stale("web", |_| true));
        assert_eq!(lines(&registry).len(), 2);
        assert!(!registry.remove_stale("web", |_| false));
        assert!(lines(&registry).is_empty() && registry.0.groups.read().unwrap().is_empty());
        count().increment(1);
        assert_eq!(lines(&registry)[1], "requests_total{app=\"web\"} 1");
        assert!(!registry.remove_stale("nobody", |_| false));
    }

    #[test]
    fn detailed_series_beyond_the_limit_are_aggregated() {
        let registry = Registry::new(|_| &[], 5);
        let record = |app: &'static str, target: &'static str| {
            let labels = [("app", app), ("target", target), ("result", "served")];
            with_local_recorder(&registry, || {
                counter!("flotilla_target_requests_total", &labels).increment(1)
            });
        };
        with_local_recorder(&registry, || histogram!("wait_seconds").record(1.0));
        assert_eq!(registry.len(), 3);
        ["a", "b", "c", "d", "a"].into_iter().for_each(|target| record("web", target));
        record("mail", "e");
        with_local_recorder(&registry, || counter!("requests_total").increment(1));
        let text = lines(&registry).join("\n");
        for (app, target, count) in [("web", "a", 2), ("web", "b", 1), ("web", OTHER, 2), ("mail", OTHER, 1)]
        {
            let line = format!(
                "flotilla_target_requests_total{{app=\"{app}\",target=\"{target}\",result=\"served\"}} {count}"
            );
            assert!(text.contains(&line), "{line}: {text}");
        }
        assert_eq!(registry.len(), 8, "{text}");
        assert!(!registry.remove_stale("web", |_| false));
        assert_eq!(registry.len(), 5);
    }

    #[test]
    fn a_metric_keeps_the_type_of_its_first_registration() {
        let registry = Registry::new(|_| &[], usize::MAX);
        let (key, metadata) = (Key::from_name("x"), Metadata::new("", Level::INFO, None));
        registry.register_gauge(&key, &metadata).set(2.0);
        registry.register_counter(&key, &metadata).increment(1);
        assert_eq!(lines(&registry), ["# TYPE x gauge", "x 2"]);
    }
}

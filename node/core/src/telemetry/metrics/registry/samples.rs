//! Snapshots of all metric series and their values, for exporters that push metrics.

use std::{
    collections::BTreeMap,
    sync::{PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use flotilla_proxy::metrics::families::Family;

use super::{Registry, Value as MetricValue};
use crate::telemetry::metrics::families;

/// A snapshot of all metric series, grouped by metric family.
pub struct Samples {
    /// The start time of all cumulative metrics.
    pub since: SystemTime,
    pub now: SystemTime,
    pub(crate) families: Vec<(Family, Vec<Sample>)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sample {
    pub labels: Vec<(String, String)>,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Integer(u64),
    Float(f64),
    /// A snapshot of a histogram. `counts` is not cumulative: an observation is in the first bucket whose bound it does
    /// not exceed. The last bucket has no bound.
    Histogram {
        bounds: &'static [f64],
        counts: Vec<u64>,
        sum: f64,
    },
}

impl Registry {
    pub(in crate::telemetry::metrics) fn samples(&self) -> Samples {
        let groups: Vec<_> =
            self.0.groups.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        let mut found: BTreeMap<String, Vec<Sample>> = BTreeMap::new();
        for group in groups {
            for (key, value) in &*group.lock().unwrap_or_else(PoisonError::into_inner) {
                let labels = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned()));
                let sample = Sample { labels: labels.collect(), value: value.sample() };
                match found.get_mut(key.name()) {
                    Some(samples) => samples.push(sample),
                    None => drop(found.insert(key.name().to_owned(), vec![sample])),
                }
            }
        }
        let known = families::all().flat_map(|(_, families)| *families);
        let families = known.filter_map(|family| Some((*family, found.remove(family.name)?))).collect();
        Samples { since: self.0.since, now: now(), families }
    }
}

impl MetricValue {
    fn sample(&self) -> Value {
        match self {
            Self::Counter(number) => Value::Integer(number.load(Relaxed)),
            Self::FloatCounter(bits) | Self::Gauge(bits) => Value::Float(f64::from_bits(bits.load(Relaxed))),
            Self::Histogram(buckets) => Value::Histogram {
                bounds: buckets.bounds,
                counts: buckets.counts.iter().map(|count| count.load(Relaxed)).collect(),
                sum: f64::from_bits(buckets.sum.load(Relaxed)),
            },
        }
    }
}

pub(super) fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(crate::host::clock::now().0)
}

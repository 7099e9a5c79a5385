//! Runs a load test and collects its statistics.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    exchange::{ErrorClass, ExchangeError},
    histogram::Histogram,
    load::{Exchange, Load},
};

/// Statistics of all request-response exchanges of a load test.
#[derive(Debug, Default)]
pub(super) struct LoadStats {
    pub(super) elapsed: Duration,
    pub(super) succeeded: u64,
    /// Histogram of the time that the load test's clients took to establish a connection.
    pub(super) connect_latency: Histogram,
    /// Histogram of request-response latency in a load test, from the first byte sent to the last byte received. At a
    /// fixed request rate, it is measured from the request's scheduled start.
    pub(super) exchange_latency: Histogram,
    /// Number of request-response exchanges in the load test per upstream target, keyed by the name with which the
    /// target identifies itself, such as in an `x-target` header. Exchanges with a target that sends no name are not
    /// counted.
    pub(super) targets: BTreeMap<String, u64>,
    pub(super) errors: BTreeMap<ErrorClass, ErrorStats>,
}

/// The number of load test errors of one kind, and the message of the first of them.
#[derive(Debug, Default)]
pub(super) struct ErrorStats {
    pub(super) count: u64,
    /// The message of the first error of this kind in a load test, kept as an example.
    pub(super) example: String,
}

/// Maximum number of distinct upstream servers that a load test counts responses for. Test servers identify themselves
/// by a name in their responses, so the limit is reached only if a server keeps changing its name.
const TARGETS_MAX: usize = 10_000;

impl LoadStats {
    pub(super) async fn measure(load: &Load, stop: &CancellationToken) -> Self {
        let (start, mut stats) = (Instant::now(), Self::default());
        let record = |Exchange { connect_time, result, .. }| {
            connect_time.inspect(|time| stats.connect_latency.record(*time));
            match result {
                Ok((time, target)) => stats.record_success(time, target),
                Err(error) => stats.record_error(error),
            }
        };
        load.run(stop, record).await;
        Self { elapsed: start.elapsed(), ..stats }
    }

    pub(super) fn failed(&self) -> u64 {
        self.errors.values().map(|errors| errors.count).sum()
    }

    fn record_success(&mut self, time: Duration, target: Option<String>) {
        self.succeeded += 1;
        self.exchange_latency.record(time);
        if let Some(target) = target {
            self.count_target(target);
        }
    }

    fn record_error(&mut self, error: ExchangeError) {
        let errors = self.errors.entry(error.class).or_default();
        if errors.count == 0 {
            errors.example = error.detail;
        }
        errors.count += 1;
    }

    fn count_target(&mut self, target: String) {
        if self.targets.len() < TARGETS_MAX || self.targets.contains_key(&target) {
            *self.targets.entry(target).or_default() += 1;
        }
    }
}

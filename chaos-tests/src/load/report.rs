//! Counts the outcomes of the load generator's operations.

use std::{collections::BTreeMap, fmt, time::Duration};

use flotilla_cli::load::{ErrorClass, Exchange};
use hdrhistogram::Histogram;

/// How one operation of the load generator ended. The first error determines the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Ok,
    /// The load generator's connection attempt was refused.
    Refused,
    /// The load generator's operation failed because the connection was reset.
    Reset,
    /// The connection was closed before the response was complete.
    Eof,
    Timeout,
    /// The request failed with an HTTP status other than 2xx.
    BadStatus,
    /// The load test operation failed because its response belongs to another request, or is not HTTP.
    Mismatch,
    /// The load test operation failed with an unclassified error, usually on the client's machine, such as running out
    /// of ports or file descriptors.
    Other,
}

impl From<ErrorClass> for Outcome {
    fn from(class: ErrorClass) -> Self {
        match class {
            ErrorClass::Refused => Self::Refused,
            ErrorClass::Reset => Self::Reset,
            ErrorClass::Timeout => Self::Timeout,
            ErrorClass::Truncated => Self::Eof,
            ErrorClass::BadStatus => Self::BadStatus,
            ErrorClass::Mismatch => Self::Mismatch,
            ErrorClass::Other => Self::Other,
        }
    }
}

/// Number of failed operations that a load test's report shows in detail. Further ones are only counted.
const DETAILS_MAX: usize = 10;

/// The outcome counts and latencies collected by a load generator.
#[derive(Debug)]
pub(super) struct LoadStats {
    outcomes: BTreeMap<Outcome, u64>,
    /// Latencies in microseconds, with a precision of 1 %.
    latency: Histogram<u64>,
    responses_by_origin: BTreeMap<String, u64>,
    details: Vec<(Duration, String)>,
    pub(super) reconnects: u64,
}

impl Default for LoadStats {
    fn default() -> Self {
        Self {
            outcomes: BTreeMap::new(),
            latency: Histogram::new(2).expect("two digits are allowed"),
            responses_by_origin: BTreeMap::new(),
            details: Vec::new(),
            reconnects: 0,
        }
    }
}

impl LoadStats {
    /// Records the outcome of one load generator operation. `at` is the time from the start of the run to the end of
    /// the operation.
    pub(super) fn record(&mut self, at: Duration, exchange: Exchange) {
        self.reconnects += u64::from(exchange.has_reconnected);
        let outcome = match exchange.result {
            Ok((latency, origin)) => {
                let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
                self.latency.record(micros).expect("the histogram resizes automatically");
                if let Some(name) = origin {
                    *self.responses_by_origin.entry(name).or_default() += 1;
                }
                Outcome::Ok
            }
            Err(error) => {
                let outcome = Outcome::from(error.class);
                if self.details.len() < DETAILS_MAX {
                    self.details.push((at, format!("{outcome:?} at {}: {}", exchange.address, error.detail)));
                }
                outcome
            }
        };
        *self.outcomes.entry(outcome).or_default() += 1;
    }

    pub(super) fn into_report(self, elapsed: Duration) -> Report {
        Report { elapsed, stats: self }
    }
}

#[derive(Debug)]
pub struct Report {
    elapsed: Duration,
    stats: LoadStats,
}

impl Report {
    pub fn count(&self, outcome: Outcome) -> u64 {
        self.stats.outcomes.get(&outcome).copied().unwrap_or(0)
    }

    pub fn ok(&self) -> u64 {
        self.count(Outcome::Ok)
    }

    pub fn failed(&self) -> u64 {
        self.total() - self.ok()
    }

    pub fn total(&self) -> u64 {
        self.stats.outcomes.values().sum()
    }

    /// Number of successful HTTP responses in a load test, by the name of the origin server that sent them.
    pub fn responses_by_origin(&self) -> &BTreeMap<String, u64> {
        &self.stats.responses_by_origin
    }

    /// Number of keep-alive connections that the server closed between two requests.
    pub fn reconnects(&self) -> u64 {
        self.stats.reconnects
    }

    /// Returns the number of successful operations per second in a load test.
    pub fn throughput(&self) -> f64 {
        self.ok() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Latency of successful operations at a quantile in thousandths: 990 is p99.
    pub fn latency(&self, per_mille: u64) -> Duration {
        let latency = &self.stats.latency;
        Duration::from_micros(latency.value_at_quantile(per_mille as f64 / 1_000.0))
    }

    /// Fails the test unless the load generator ran at least one operation and all operations succeeded.
    pub fn assert_clean(&self) {
        assert!(self.failed() == 0 && self.ok() > 0, "{self}");
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { elapsed, stats } = self;
        let total = self.total();
        write!(f, "{total} operations in {elapsed:.2?}, {:.0} successful per second:", self.throughput())?;
        for (outcome, count) in &stats.outcomes {
            write!(f, " {outcome:?} {count}")?;
        }
        let at = |per_mille| self.latency(per_mille);
        write!(
            f,
            "\n  latency p50 {:.2?}  p90 {:.2?}  p99 {:.2?}  p99.9 {:.2?}  max {:.2?}",
            at(500),
            at(900),
            at(990),
            at(999),
            at(1_000)
        )?;
        for (name, count) in &stats.responses_by_origin {
            write!(f, "\n  {name} served {count}")?;
        }
        for (at, failure) in &stats.details {
            write!(f, "\n  after {at:.3?}: {failure}")?;
        }
        Ok(())
    }
}

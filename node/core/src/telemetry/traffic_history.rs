//! Records each app's traffic on this node, in memory: the last five minutes in steps of 5 s, and the last hour in steps
//! of one minute. Apps without traffic take no space.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{AppTraffic, TrafficPoint, TrafficReply};
use flotilla_proxy::{GenerationStats, metrics::LATENCY_BUCKETS};
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::time::sleep;

use self::series::Series;
pub use self::series::{Resolution, Selection, sum_nodes};
use crate::host::clock;

mod series;

pub const STEP_MS: u32 = 5_000;
pub(crate) const BUCKETS: usize = LATENCY_BUCKETS.len() + 1;

/// The traffic statistics of one app in one sampling interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepStats {
    pub requests: u64,
    pub errors: u64,
    /// Latency histogram: the number of requests in each bucket.
    pub latency: [u64; BUCKETS],
    /// Number of requests that were looked up in the HTTP cache, and of those that were served from it.
    cache: [u64; 2],
}

impl StepStats {
    fn add_step(&mut self, more: &StepStats) {
        self.add(more.requests, more.errors, &more.latency);
        self.add_cache(more.cache);
    }

    fn add_cache(&mut self, more: [u64; 2]) {
        self.cache.iter_mut().zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(more));
    }

    fn add(&mut self, requests: u64, errors: u64, latency: &[u64]) {
        self.requests = self.requests.saturating_add(requests);
        self.errors = self.errors.saturating_add(errors);
        self.latency.iter_mut().zip(latency).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
    }
}

/// Traffic per app, keyed by sampling interval. Intervals are numbered from the Unix epoch.
pub type Steps = BTreeMap<u64, BTreeMap<AppName, StepStats>>;

/// The traffic of each config generation of each app in one sampling interval.
type Sample = BTreeMap<(AppName, GenerationId), StepStats>;

pub struct TrafficHistory {
    five_seconds: Mutex<Series>,
    minutes: Mutex<Series>,
}

impl Default for TrafficHistory {
    fn default() -> Self {
        Self {
            five_seconds: Mutex::new(Series::new(Resolution::FiveSeconds)),
            minutes: Mutex::new(Series::new(Resolution::Minute)),
        }
    }
}

impl TrafficHistory {
    /// Returns this node's traffic statistics for each sampling interval after interval number `after`, so that another
    /// node can sum them across the cluster. Only the config generations that the API caller may see, according to
    /// `is_visible`, are included.
    pub fn steps_after(
        &self,
        after: u64,
        is_visible: impl Fn(&AppName, GenerationId) -> bool,
    ) -> TrafficReply {
        let (index, steps) = self.lock(Resolution::FiveSeconds).steps_after(after, is_visible);
        TrafficReply { index, step_ms: STEP_MS, apps: steps_to_pb(&steps, true), silent: Vec::new() }
    }

    /// Returns the traffic of the selected apps as one time series, with latency histograms. `is_visible` decides
    /// whether the caller may see a generation of an app.
    pub fn series(
        &self,
        resolution: Resolution,
        selection: &Selection,
        is_visible: impl Fn(&AppName, GenerationId) -> bool,
    ) -> Vec<TrafficPoint> {
        self.lock(resolution).points(selection, is_visible)
    }

    /// Adds a traffic sample to the history. `step` is the sequence number of the sampling interval, and `duration` is
    /// the part of that interval that the sample covers.
    fn push(&self, step: u64, duration: Duration, sample: &Sample) {
        for resolution in [Resolution::FiveSeconds, Resolution::Minute] {
            self.lock(resolution).record(step * u64::from(STEP_MS), duration, sample);
        }
    }

    fn lock(&self, resolution: Resolution) -> MutexGuard<'_, Series> {
        let series = match resolution {
            Resolution::FiveSeconds => &self.five_seconds,
            Resolution::Minute => &self.minutes,
        };
        series.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the index of the current interval for sampling app traffic, and the time until it ends.
pub fn current_step(now_ms: u64) -> (u64, Duration) {
    let length = u64::from(STEP_MS);
    (now_ms / length, Duration::from_millis(length - now_ms % length))
}

/// Records each app's traffic once per sampling interval until the node stops.
pub async fn run(
    history: Arc<TrafficHistory>,
    read_stats: impl Fn() -> StatsByGeneration,
) -> anyhow::Result<()> {
    let mut before = read_stats();
    loop {
        let (number, remaining) = current_step(clock::now().0);
        sleep(remaining).await;
        let now = read_stats();
        history.push(number, remaining, &delta(&before, &now));
        before = now;
    }
}

pub type StatsByGeneration = BTreeMap<(AppName, GenerationId), GenerationStats>;

/// Returns the traffic of each app config generation between two readings of the request counters. Performs no I/O.
fn delta(before: &StatsByGeneration, now: &StatsByGeneration) -> Sample {
    let mut sample = Sample::new();
    let zero = GenerationStats::default();
    for (key, stats) in now {
        // The counters of a generation restart at 0 when it is prepared again.
        let previous =
            before.get(key).filter(|previous| previous.requests <= stats.requests).unwrap_or(&zero);
        if previous.requests == stats.requests {
            continue;
        }
        let counts = sample.entry(key.clone()).or_default();
        counts.requests += stats.requests - previous.requests;
        counts.errors +=
            (stats.errors + stats.unreached).saturating_sub(previous.errors + previous.unreached);
        counts.add_cache([
            stats.cache_lookups.saturating_sub(previous.cache_lookups),
            stats.cache_hits.saturating_sub(previous.cache_hits),
        ]);
        let buckets = stats.latency.iter().zip(&previous.latency);
        let new = buckets.map(|(now, previous)| now.saturating_sub(*previous));
        counts.latency.iter_mut().zip(new).for_each(|(sum, new)| *sum += new);
    }
    sample
}

/// Converts the traffic history to protobuf. With `raw`, includes the latency buckets instead of the p99, so that the
/// traffic of several nodes can be summed. Performs no I/O.
pub fn steps_to_pb(steps: &Steps, raw: bool) -> Vec<AppTraffic> {
    let mut apps: BTreeMap<&AppName, AppTraffic> = BTreeMap::new();
    for (&step, counts) in steps {
        for (app, counts) in counts {
            let traffic = apps.entry(app).or_default();
            traffic.steps.push(step);
            traffic.requests.push(counts.requests);
            traffic.errors.push(counts.errors);
            match raw {
                true => traffic.latency.extend(counts.latency),
                false => traffic.p99_us.push(percentile_us(&counts.latency, 99)),
            }
        }
    }
    apps.into_iter().map(|(app, traffic)| AppTraffic { app: app.to_string(), ..traffic }).collect()
}

/// Adds the per-app traffic counts that a node has reported to `steps`, the totals for each sampling interval.
/// Malformed entries are skipped. Performs no I/O.
pub fn merge(steps: &mut Steps, traffic: &[AppTraffic]) {
    for traffic in traffic {
        let Ok(app) = AppName::parse(&traffic.app) else { continue };
        for (index, &step) in traffic.steps.iter().enumerate() {
            let (Some(requests), Some(errors)) = (traffic.requests.get(index), traffic.errors.get(index))
            else {
                break;
            };
            let Some(latency) = traffic.latency.get(index * BUCKETS..(index + 1) * BUCKETS) else { break };
            let counts = steps.entry(step).or_default().entry(app.clone()).or_default();
            counts.add(*requests, *errors, latency);
        }
    }
}

/// Estimates a percentile of the latency from the histogram, in microseconds. Performs no I/O.
fn percentile_us(latency: &[u64; BUCKETS], percent: u8) -> u64 {
    let total: u128 = latency.iter().copied().map(u128::from).sum();
    if total == 0 {
        return 0;
    }
    let rank = (total * u128::from(percent)).div_ceil(100);
    let (mut cumulative, mut lower) = (0_u128, 0);
    let bounds = LATENCY_BUCKETS.iter().map(|bound| Duration::from_secs_f64(*bound).as_micros());
    for (upper, count) in bounds.zip(latency) {
        if cumulative + u128::from(*count) >= rank {
            // Interpolate linearly within the bucket.
            let within = lower + (upper - lower) * (rank - cumulative) / u128::from(*count).max(1);
            return u64::try_from(within).unwrap_or(u64::MAX);
        }
        (cumulative, lower) = (cumulative + u128::from(*count), upper);
    }
    u64::try_from(lower).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_secs(5);

    fn app(name: &str) -> AppName {
        AppName::parse(name).unwrap()
    }

    fn generation_stats(requests: u64, errors: u64) -> GenerationStats {
        let mut latency = [0; BUCKETS];
        latency[3] = requests;
        GenerationStats { requests, errors, latency, ..GenerationStats::default() }
    }

    #[test]
    fn the_delta_sums_all_generations_of_an_app() {
        let key = |generation| (app("web"), GenerationId(generation));
        let before =
            StatsByGeneration::from([(key(1), generation_stats(100, 1)), (key(2), generation_stats(50, 0))]);
        // The second generation's counters were reset, and the third generation is new.
        let now = StatsByGeneration::from([
            (key(1), generation_stats(110, 3)),
            (key(2), generation_stats(4, 0)),
            (key(3), generation_stats(1, 1)),
        ]);
        let traffic = TrafficHistory::default();
        traffic.push(1, STEP, &delta(&before, &now));
        let stats = &traffic.steps_after(0, |_, _| true).apps[0];
        assert_eq!((stats.requests[0], stats.errors[0]), (15, 3));
        assert_eq!(delta(&now, &now), BTreeMap::new());
    }

    #[test]
    fn the_traffic_of_several_nodes_is_summed() {
        let traffic = TrafficHistory::default();
        let counts = delta(
            &StatsByGeneration::new(),
            &StatsByGeneration::from([((app("web"), GenerationId(1)), generation_stats(10, 1))]),
        );
        for step in 0..65 {
            traffic.push(step, STEP, &counts);
        }
        let reply = traffic.steps_after(62, |_, _| true);
        assert_eq!((reply.index, reply.apps[0].steps.as_slice()), (64, &[63, 64][..]));
        let mut sum = Steps::new();
        merge(&mut sum, &reply.apps);
        merge(&mut sum, &reply.apps);
        // An entry without latency buckets is skipped.
        merge(&mut sum, &[AppTraffic { latency: Vec::new(), ..reply.apps[0].clone() }]);
        let reply = steps_to_pb(&sum, false);
        assert_eq!((reply[0].requests.as_slice(), reply[0].errors.as_slice()), (&[20, 20][..], &[2, 2][..]));
        assert_eq!(traffic.steps_after(0, |_, _| true).apps[0].steps.len(), 60);
    }

    #[test]
    fn p99_falls_into_the_expected_bucket() {
        let check = |counts: &[(usize, u64)], expected: std::ops::RangeInclusive<u64>| {
            let mut latency = [0; BUCKETS];
            counts.iter().for_each(|(bucket, count)| latency[*bucket] = *count);
            let found = percentile_us(&latency, 99);
            assert!(expected.contains(&found), "{counts:?}: {found} is not in {expected:?}");
        };
        let bound = |index: usize| {
            u64::try_from(Duration::from_secs_f64(LATENCY_BUCKETS[index]).as_micros()).unwrap()
        };
        check(&[(0, 100)], 1..=bound(0));
        check(&[(0, 99), (5, 1)], 1..=bound(0));
        check(&[(0, 98), (5, 2)], bound(4)..=bound(5));
        check(&[(BUCKETS - 1, 1)], bound(BUCKETS - 2)..=bound(BUCKETS - 2));
        check(&[], 0..=0);
    }
}

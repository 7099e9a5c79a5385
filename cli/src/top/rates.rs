//! Computes traffic statistics from two samples of a fleet's counters. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_api::v1::{AppTotals, GenerationTally, NodeSurvey, TargetTraffic};

/// Traffic statistics for the interval between two samples of the counters, summed over nodes and apps.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct TrafficStats {
    /// Number of requests and sessions, including failed ones, in the interval between two samples of the traffic
    /// counters.
    pub(super) requests: u64,
    pub(super) failed: u64,
    pub(super) requests_per_second: f64,
    /// Rate of traffic received from clients, in bytes per second.
    pub(super) received_bytes_per_second: f64,
    pub(super) sent_bytes_per_second: f64,
    pub(super) connections: u64,
    pub(super) in_flight: u64,
    /// Number of requests that were looked up in the HTTP cache between two samples.
    pub(super) cache_lookups: u64,
    pub(super) cache_hits: u64,
    pub(super) latency_counts: Vec<u64>,
    pub(super) latency_bounds: Vec<f64>,
}

/// Pairs the previous and current samples of each node's traffic counters, with the seconds between them on the node's
/// own clock. Skips nodes that did not respond both times.
pub(super) fn sample_pairs<'a>(
    before: &'a [NodeSurvey],
    now: &'a [NodeSurvey],
) -> impl Iterator<Item = (&'a NodeSurvey, &'a NodeSurvey, f64)> {
    now.iter().filter(|now| now.silent.is_empty()).filter_map(move |now| {
        let before = before.iter().find(|before| before.node == now.node && before.silent.is_empty())?;
        let millis = now.time_ms.checked_sub(before.time_ms).filter(|millis| *millis > 0)?;
        #[allow(clippy::cast_precision_loss, reason = "the time between two samples is short")]
        Some((before, now, millis as f64 / 1000.0))
    })
}

/// Sums the traffic statistics of apps across all nodes, grouped by the value that the function `key` returns.
pub(super) fn app_stats(
    before: &[NodeSurvey],
    now: &[NodeSurvey],
    key: impl Fn(&NodeSurvey, &AppTotals) -> String,
) -> BTreeMap<String, TrafficStats> {
    let mut stats_by_key: BTreeMap<String, TrafficStats> = BTreeMap::new();
    for (old_sample, new_sample, seconds) in sample_pairs(before, now) {
        for app in &new_sample.apps {
            let stats = stats_by_key.entry(key(new_sample, app)).or_default();
            let before = old_sample.apps.iter().find(|previous| previous.app == app.app);
            stats.accumulate(before, app, seconds, &new_sample.latency_bounds);
        }
    }
    stats_by_key
}

/// Sums the traffic of targets across all nodes, grouped by app and target.
pub(super) fn target_stats(
    before: &[NodeSurvey],
    now: &[NodeSurvey],
) -> BTreeMap<(String, String), TrafficStats> {
    let mut stats_by_key: BTreeMap<(String, String), TrafficStats> = BTreeMap::new();
    for (old_sample, new_sample, seconds) in sample_pairs(before, now) {
        for target in &new_sample.targets {
            let stats = stats_by_key.entry((target.app.clone(), target.target.clone())).or_default();
            let is_same_target =
                |previous: &&TargetTraffic| previous.app == target.app && previous.target == target.target;
            let before = old_sample.targets.iter().find(is_same_target).cloned().unwrap_or_default();
            let failed = counter_delta(before.failed, target.failed);
            let requests = counter_delta(before.served, target.served) + failed;
            stats.requests += requests;
            stats.failed += failed;
            stats.requests_per_second += rate(requests, seconds);
            stats.in_flight += target.load;
        }
    }
    stats_by_key
}

impl TrafficStats {
    fn accumulate(&mut self, before: Option<&AppTotals>, now: &AppTotals, seconds: f64, bounds: &[f64]) {
        self.connections += now.connections;
        // Without an earlier sample, the counters cover an unknown period, so no rate can be computed.
        let Some(before) = before else { return };
        self.received_bytes_per_second += rate(counter_delta(before.received, now.received), seconds);
        self.sent_bytes_per_second += rate(counter_delta(before.sent, now.sent), seconds);
        self.latency_bounds = bounds.to_vec();
        for counters in &now.generations {
            let previous =
                before.generations.iter().find(|previous| previous.generation == counters.generation);
            let zero = GenerationTally::default();
            let previous = previous.unwrap_or(&zero);
            let requests = counter_delta(previous.requests, counters.requests);
            self.requests += requests;
            self.requests_per_second += rate(requests, seconds);
            self.failed += counter_delta(previous.errors, counters.errors)
                + counter_delta(previous.unreached, counters.unreached)
                + counter_delta(previous.resets, counters.resets);
            self.cache_lookups += counter_delta(previous.cache_lookups, counters.cache_lookups);
            self.cache_hits += counter_delta(previous.cache_hits, counters.cache_hits);
            self.latency_counts.resize(self.latency_counts.len().max(counters.latency.len()), 0);
            for (index, (sum, count)) in self.latency_counts.iter_mut().zip(&counters.latency).enumerate() {
                *sum += counter_delta(previous.latency.get(index).copied().unwrap_or(0), *count);
            }
        }
    }

    /// Returns the percentage of requests and sessions that succeeded, or `None` if there were none.
    #[allow(clippy::cast_precision_loss, reason = "two decimals are shown")]
    pub(super) fn success_percent(&self) -> Option<f64> {
        let succeeded = self.requests.saturating_sub(self.failed);
        (self.requests > 0).then(|| succeeded as f64 * 100.0 / self.requests as f64)
    }

    /// Returns the percentage of cache lookups that were served from the cache, or `None` if there were none.
    #[allow(clippy::cast_precision_loss, reason = "no decimals are shown")]
    pub(super) fn cache_hit_percent(&self) -> Option<f64> {
        let hits = self.cache_hits.min(self.cache_lookups);
        (self.cache_lookups > 0).then(|| hits as f64 * 100.0 / self.cache_lookups as f64)
    }

    /// Estimates a latency quantile in seconds, by linear interpolation within its histogram bucket. Latencies above
    /// the last bound count as that bound.
    #[allow(clippy::cast_precision_loss, reason = "it is an estimate")]
    pub(super) fn quantile(&self, fraction: f64) -> Option<f64> {
        let total: u64 = self.latency_counts.iter().sum();
        let rank = total as f64 * fraction;
        let (mut cumulative, mut lower_bound) = (0.0, 0.0);
        for (count, bound) in
            self.latency_counts.iter().zip(self.latency_bounds.iter().chain(self.latency_bounds.last()))
        {
            let count = *count as f64;
            if count > 0.0 && cumulative + count >= rank {
                return Some(lower_bound + (bound - lower_bound) * (rank - cumulative) / count);
            }
            (cumulative, lower_bound) = (cumulative + count, *bound);
        }
        None
    }
}

/// Returns the increase of a counter. A decrease means that the node restarted, and the counter started again from zero.
fn counter_delta(before: u64, now: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

#[allow(clippy::cast_precision_loss, reason = "a rate is shown with one decimal")]
pub(super) fn rate(count: u64, seconds: f64) -> f64 {
    count as f64 / seconds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(node: &str, time_ms: u64, requests: u64, errors: u64) -> NodeSurvey {
        let counters = GenerationTally {
            generation: 7,
            requests,
            errors,
            latency: vec![requests, 0, 0],
            ..GenerationTally::default()
        };
        let app = AppTotals {
            app: "web".to_owned(),
            connections: 3,
            sent: requests * 100,
            generations: vec![counters],
            ..AppTotals::default()
        };
        NodeSurvey {
            node: node.to_owned(),
            time_ms,
            apps: vec![app],
            latency_bounds: vec![0.01, 0.1],
            ..NodeSurvey::default()
        }
    }

    #[test]
    fn rates_use_the_clock_of_each_node_and_handle_counter_resets() {
        let before = [survey("n1", 1_000, 100, 0), survey("n2", 9_000, 500, 0), survey("n3", 5, 1, 0)];
        let unavailable = NodeSurvey { node: "n3".into(), silent: "gone".into(), ..NodeSurvey::default() };
        let now = [survey("n1", 3_000, 300, 2), survey("n2", 10_000, 50, 0), unavailable];
        let stats_by_key = app_stats(&before, &now, |_, app| app.app.clone());
        let stats = &stats_by_key["web"];
        assert_eq!((stats.requests, stats.failed, stats.connections), (250, 2, 6));
        assert_eq!((stats.requests_per_second, stats.sent_bytes_per_second), (150.0, 15_000.0));
        assert_eq!(stats.success_percent(), Some(99.2));
        assert_eq!(stats.quantile(0.5), Some(0.005));
    }

    #[test]
    fn a_quantile_is_interpolated_within_its_bucket() {
        let stats = |latency: &[u64]| TrafficStats {
            latency_counts: latency.to_vec(),
            latency_bounds: vec![1.0, 2.0],
            ..TrafficStats::default()
        };
        assert_eq!(stats(&[0, 0, 0]).quantile(0.5), None);
        assert_eq!(stats(&[50, 50, 0]).quantile(0.5), Some(1.0));
        assert_eq!(stats(&[0, 10, 0]).quantile(1.0), Some(2.0));
        assert_eq!(
            stats(&[0, 0, 5]).quantile(0.99),
            Some(2.0),
            "the overflow bucket counts as the last bound"
        );
        assert_eq!(TrafficStats::default().success_percent(), None);
    }
}

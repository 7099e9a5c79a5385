//! The gate: decides whether a candidate does worse than the stable version. Pure: takes counters and returns a verdict.
//!
//! There is one test. It compares the share of bad requests in the two versions, and fails the candidate if its share is
//! above the stable one's plus a margin, by more than chance explains: a one-sided likelihood-ratio test (G-test) of two
//! proportions. A request is bad if it fails, if it hangs, or if it is slower than `p99`; each kind is tested by itself,
//! so that long polls hide no errors.
//!
//! The test is repeated with every report. Because of the margin, the evidence against an equal version shrinks as the
//! samples grow, so its chance to fail stays below 1 in 1,000 however long it is watched.

use flotilla_proxy::GenerationStats;
use flotilla_spec::{AbortOn, AppSpec};

use crate::cluster::observed::BakeWindow;

/// The logarithm of the likelihood ratio at which a candidate fails.
const EVIDENCE_MIN: f64 = 7.0;
/// A sample of the stable version with fewer requests says little by itself. If it has had fewer in all, the missing ones
/// count as good.
const SAMPLE_MIN: u64 = 20;
/// The share of requests that may be slower than the 99th percentile.
const SLOW_MARGIN_PERCENT: u32 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Sample {
    bad: u64,
    total: u64,
}

/// Says why the candidate fails, if it does. `stable_name` is for that text.
pub(super) fn evaluate(
    [stable, candidate]: [&AppSpec; 2],
    window: &BakeWindow,
    stable_name: &str,
) -> Option<String> {
    if differ_only_in_admission(stable, candidate) {
        return None;
    }
    let AbortOn { error_percent, p99, .. } = candidate.rollout.abort_on;
    let new = &window.candidate;
    let test =
        |what: &str, margin_percent: u32, own: Sample, of_stable: &dyn Fn(&GenerationStats) -> Sample| {
            let baseline = baseline([&window.concurrent, &window.recent].map(of_stable));
            (margin_percent > 0 && is_worse(own, baseline, margin_percent))
                .then(|| describe(what, own, baseline, stable_name))
        };
    let of_requests = |stats: &GenerationStats, bad: u64| {
        Sample::new(bad, comparable_requests(stats, new) + stats.unanswered)
    };
    let failures = |stats: &GenerationStats| of_requests(stats, failed(stats));
    let hangs = |stats: &GenerationStats| of_requests(stats, stats.unanswered + stats.abandoned);
    // The long polls of the stable version have had the time to end.
    let waits = |stats: &GenerationStats| {
        of_requests(stats, hangs(stats).bad + slower_than(stats, GenerationStats::UNANSWERED_AFTER))
    };
    let slow = |stats: &GenerationStats| {
        let open = if p99 <= GenerationStats::UNANSWERED_AFTER { stats.unanswered } else { 0 };
        of_requests(stats, slower_than(stats, p99) + open)
    };
    let refusals = |stats: &GenerationStats| Sample::new(stats.rejected, stats.rejected + stats.accepted);
    let causes =
        [(new.errors, "with 5xx"), (new.unreached, "for lack of a target"), (new.resets, "by a reset")];
    let (_, cause) = causes.into_iter().max_by_key(|(count, _)| *count)?;
    test(&format!("requests failed, mostly {cause}"), error_percent, failures(new), &failures)
        .or_else(|| test("requests got no response in time", error_percent, hangs(new), &waits))
        .or_else(|| {
            let what = format!("requests took longer than {}", humantime::format_duration(p99));
            test(&what, SLOW_MARGIN_PERCENT, slow(new), &slow).filter(|_| !p99.is_zero())
        })
        // Scanners come in bursts, and a listener that has not changed cannot have become worse.
        .or_else(|| {
            let what = "connections did not fit the `protocol`, `tls` or `proxy_protocol` of their port";
            test(what, error_percent, refusals(new), &refusals).filter(|_| stable.listen != candidate.listen)
        })
}

/// Such versions treat a request alike once it is admitted. Their shares of failures differ only because their clients do.
fn differ_only_in_admission(stable: &AppSpec, candidate: &AppSpec) -> bool {
    let admit_all = |spec: &AppSpec| {
        let mut spec = spec.clone();
        spec.route.retain(|route| route.respond.is_none());
        spec.limits.rate.clear();
        spec.route.iter_mut().for_each(|route| route.limits.rate.clear());
        for access in spec.route.iter_mut().map(|route| &mut route.access).chain([&mut spec.access]) {
            (access.allow, access.deny) = (Vec::new(), Vec::new());
        }
        spec
    };
    stable != candidate && admit_all(stable) == admit_all(candidate)
}

/// Describes the failures of both versions, for the event of a step that has passed.
pub(super) fn summarize(window: &BakeWindow, stable_name: &str) -> String {
    let sample = |stats: &GenerationStats| Sample::new(failed(stats), stats.requests);
    let baseline = baseline([&window.concurrent, &window.recent].map(sample));
    match sample(&window.candidate) {
        Sample { total: 0, .. } => "no requests received".to_owned(),
        own => describe("requests failed", own, baseline, stable_name),
    }
}

impl Sample {
    fn new(bad: u64, total: u64) -> Self {
        Self { bad: bad.min(total), total }
    }

    fn share(self) -> f64 {
        self.bad as f64 / self.total.max(1) as f64
    }
}

/// Combines the stable version's traffic on other nodes with what it had last on the candidate's. The worse of the two
/// counts: the first shows an outage that has just begun, and the second a fault of those nodes or their clients.
fn baseline(samples: [Sample; 2]) -> Sample {
    let total: u64 = samples.iter().map(|sample| sample.total).sum();
    let scaled =
        samples.iter().filter(|sample| sample.total >= SAMPLE_MIN).map(|it| scale(it.bad, total, it.total));
    Sample { bad: scaled.fold(samples.iter().map(|sample| sample.bad).sum(), u64::max), total }
}

fn is_worse(candidate: Sample, stable: Sample, margin_percent: u32) -> bool {
    let stable = Sample { total: stable.total.max(SAMPLE_MIN), ..stable };
    let (own, allowed) = (candidate.share(), stable.share() + f64::from(margin_percent) / 100.0);
    let (own_total, stable_total) = (candidate.total as f64, stable.total as f64);
    let pooled = (own * own_total + allowed * stable_total) / (own_total + stable_total);
    own > allowed
        && own_total * divergence(own, pooled) + stable_total * divergence(allowed, pooled) >= EVIDENCE_MIN
}

/// The Kullback-Leibler divergence of two Bernoulli distributions.
fn divergence(share: f64, from: f64) -> f64 {
    let term = |share: f64, from: f64| if share > 0.0 { share * (share / from).ln() } else { 0.0 };
    term(share, from) + term(1.0 - share, 1.0 - from)
}

fn failed(stats: &GenerationStats) -> u64 {
    stats.errors + stats.unreached + stats.resets
}

/// The nodes have moved a bound of their histograms to `p99`, so that count is exact.
fn slower_than(stats: &GenerationStats, limit: std::time::Duration) -> u64 {
    stats.latency[GenerationStats::first_bucket_above(limit)..].iter().sum()
}

/// Returns the requests of `stats` without the cache hits that a cache as cold as the candidate's would have lacked. Hits
/// do not fail, so an empty cache alone raises the share of failures.
fn comparable_requests(stats: &GenerationStats, candidate: &GenerationStats) -> u64 {
    let forwarded = |stats: &GenerationStats| stats.requests.saturating_sub(stats.cache_hits);
    match forwarded(candidate) {
        0 => stats.requests,
        misses => scale(forwarded(stats), candidate.requests, misses).min(stats.requests),
    }
}

fn scale(count: u64, by: u64, per: u64) -> u64 {
    u64::try_from(u128::from(count) * u128::from(by) / u128::from(per)).unwrap_or(u64::MAX)
}

fn describe(what: &str, own: Sample, stable: Sample, stable_name: &str) -> String {
    let text = |sample: Sample| format!("{:.1} % of {}", sample.share() * 100.0, sample.total);
    match stable.total {
        0 => format!("{} {what}", text(own)),
        _ => format!("{} {what}; with {stable_name}: {}", text(own), text(stable)),
    }
}

#[cfg(test)]
mod tests;

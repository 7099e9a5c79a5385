//! Judges whether the new generation does as well as the old one. PURE: numbers in, a verdict out.
//!
//! Both generations are looked at in the same window, so that what both do badly, because a target behind both is
//! ill, is held against neither. A generation is bad if, of its `n` requests in the window (`min_requests` if that is
//! more), more than `error_percent` percent beyond the old one's share fail in one way. Taking the larger number lets
//! a bad generation be seen before `min_requests` have been harmed, and never calls one bad that could still turn out
//! well by then.
//!
//! Traffic that does not arrive fails nowhere, so it is compared with what the app had on the node before the
//! generation took its share:
//!
//! - Connections that are refused before they ask for anything count as failed if there are more of them than usual
//!   and the requests of the node fall short of what came before by at least half as many. Scanners and the checks of
//!   balancers are refused too, but then no requests are missing.
//! - Silence is judged last. The requests have stopped if none or nearly none came in a whole bake of at least
//!   `SILENCE_MIN`, although the lowest rate of the seconds before would have made `min_requests`. There is no such
//!   rate at night, or if traffic comes in bursts. And if the nodes that the old generation has to itself have fallen
//!   silent as well, the clients have gone home.

use std::time::Duration;

use flotilla_proxy::{GenerationStats, metrics::LATENCY_BUCKETS};
use flotilla_raft_store::GenerationId;
use flotilla_spec::AbortOn;

use crate::rollout::observed::{BakeWindow, Baseline, is_silence};

/// Fewest requests of the old generation in the window for its failures to count: a single failure among three
/// requests must not excuse everything.
const BASELINE_REQUESTS_MIN: u64 = 20;
/// Shortest silence that counts: clients that come back every few seconds are not gone in between.
const SILENCE_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    /// There are too few requests to judge by. `is_idle` says that waiting for more is useless, too.
    TooFewSamples {
        sampled: u64,
        required: u64,
        is_idle: bool,
    },
    Fail {
        description: String,
    },
    /// The requests have stopped. `left` is how long that must still last to be sure.
    Silent {
        description: String,
        left: Duration,
    },
}

/// Counts the requests that went wrong in one way.
type FailureCounter = fn(&GenerationStats) -> u64;

pub(super) fn evaluate(policy: &AbortOn, window: &BakeWindow, from: GenerationId) -> Verdict {
    let BakeWindow { new, old, .. } = window;
    let needed = u64::from(policy.min_requests);
    let failure_kinds: [(&str, FailureCounter); 3] = [
        ("were answered with 5xx", |stats| stats.errors),
        ("found no target", |stats| stats.unreached),
        ("were reset", |stats| stats.resets),
    ];
    for (description, count) in failure_kinds {
        let (bad, old_bad) = (count(new), count(old));
        if policy.error_percent > 0 && bad > 0 && exceeds(policy, bad, new.requests, old_bad, old.requests) {
            let with_old = match old.requests {
                0 => String::new(),
                total => format!("; with generation {from} {} of {total}", percent(old_bad, total)),
            };
            let total = new.requests;
            return Verdict::Fail {
                description: format!("{} of {total} requests {description}{with_old}", percent(bad, total)),
            };
        }
    }
    if let Some(description) = check_rejections(policy, window) {
        return Verdict::Fail { description };
    }
    if !policy.p99.is_zero() {
        let (slow, total) = count_slow(new, policy.p99);
        let (old_slow, old_total) = count_slow(old, policy.p99);
        let old_is_slow = old_total >= BASELINE_REQUESTS_MIN && old_slow * 100 > old_total;
        if slow * 100 > total.max(needed) && !old_is_slow {
            let limit = humantime::format_duration(policy.p99);
            let description =
                format!("{} of {total} requests took longer than {limit}", percent(slow, total));
            return Verdict::Fail { description };
        }
    }
    if policy.error_percent > 0
        && let Some(description) = check_silence(needed, window)
    {
        return Verdict::Silent { description, left: SILENCE_MIN.saturating_sub(window.age) };
    }
    if new.requests < needed {
        let has_clients = window.baseline.min_rate > 0 && !window.others_silent;
        let is_idle = new.requests + old.requests + excess_rejections(window) == 0 && !has_clients;
        return Verdict::TooFewSamples { sampled: new.requests, required: needed, is_idle };
    }
    Verdict::Pass
}

fn check_rejections(policy: &AbortOn, window: &BakeWindow) -> Option<String> {
    let BakeWindow { age, new, old, node_requests, baseline, .. } = window;
    let excess = excess_rejections(window);
    let (received, old_received) = (new.requests + new.rejected, old.requests + old.rejected);
    let is_bad = policy.error_percent > 0
        && excess > 0
        && exceeds(policy, excess, received, old.rejected, old_received)
        && node_requests + excess / 2 <= Baseline::expected_count(baseline.requests, *age);
    is_bad.then(|| {
        let share = percent(new.rejected, received);
        format!(
            "{share} of {received} connections and requests were refused before they asked for anything: see \
             `proxy_protocol`, `tls` and `access` of its ports"
        )
    })
}

/// Number of refused connections beyond twice the usual.
fn excess_rejections(window: &BakeWindow) -> u64 {
    window.new.rejected.saturating_sub(Baseline::expected_count(window.baseline.rejected, window.age) * 2)
}

fn check_silence(needed: u64, window: &BakeWindow) -> Option<String> {
    let BakeWindow { age, node_requests, baseline, others_silent, .. } = window;
    let expected = Baseline::expected_count(baseline.min_rate, *age);
    let is_silent = expected >= needed.max(BASELINE_REQUESTS_MIN)
        && is_silence(*node_requests, expected)
        && !others_silent;
    is_silent.then(|| {
        let received = match node_requests {
            0 => "no request".to_owned(),
            1 => "1 request".to_owned(),
            node_requests => format!("{node_requests} requests"),
        };
        let baseline = Baseline::expected_count(baseline.requests, *age);
        format!("{received} came in {} s, where {baseline} did before", age.as_secs())
    })
}

/// The numbers that the gate looked at, in words for the events, with all kinds of failures added up.
pub(super) fn summarize(window: &BakeWindow, from: GenerationId) -> String {
    let failures = |stats: &GenerationStats| stats.errors + stats.unreached + stats.resets;
    let failure_rate = |stats: &GenerationStats| percent(failures(stats), stats.requests);
    match (window.new.requests, window.old.requests) {
        (0, _) => "no request came".to_owned(),
        (new, 0) => format!("{} of {new} requests failed", failure_rate(&window.new)),
        (new, old) => {
            format!(
                "{} of {new} requests failed; with generation {from} {} of {old}",
                failure_rate(&window.new),
                failure_rate(&window.old)
            )
        }
    }
}

/// Whether `bad / n > error_percent + before / all`, computed in whole numbers.
fn exceeds(policy: &AbortOn, bad: u64, requests: u64, old_bad: u64, old_requests: u64) -> bool {
    let n = u128::from(requests.max(policy.min_requests.into()));
    let (old_bad, total) =
        if old_requests < BASELINE_REQUESTS_MIN { (0, 1) } else { (old_bad, old_requests) };
    let (bad, old_bad, total) = (u128::from(bad), u128::from(old_bad), u128::from(total));
    bad * 100 * total > (u128::from(policy.error_percent) * total + old_bad * 100) * n
}

/// Number of requests that surely took longer than `limit`, and number of all requests.
fn count_slow(stats: &GenerationStats, limit: Duration) -> (u64, u64) {
    let limit = limit.as_secs_f64();
    let lower_bounds = std::iter::once(0.0).chain(LATENCY_BUCKETS);
    let slow = stats.latency.iter().zip(lower_bounds).filter(|(_, lower)| *lower >= limit);
    (slow.map(|(count, _)| count).sum(), stats.latency.iter().sum())
}

fn percent(part: u64, total: u64) -> String {
    let tenths = (part * 1000).checked_div(total).unwrap_or(0);
    format!("{}.{} %", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_stats(requests: u64, errors: u64) -> GenerationStats {
        GenerationStats { requests, errors, ..GenerationStats::default() }
    }

    fn check(new: GenerationStats, old: GenerationStats, expected: &str) {
        let window = BakeWindow {
            age: Duration::from_secs(10),
            node_requests: new.requests,
            new,
            old,
            ..BakeWindow::default()
        };
        check_window(&window, expected);
    }

    #[track_caller]
    fn check_window(window: &BakeWindow, expected: &str) {
        let policy = AbortOn { p99: Duration::from_millis(500), ..AbortOn::default() };
        let actual = match evaluate(&policy, window, GenerationId(6)) {
            Verdict::Pass => "as well".to_owned(),
            Verdict::TooFewSamples { sampled, required, is_idle } => {
                format!("{sampled} of {required}, idle: {is_idle}")
            }
            Verdict::Fail { description } => description,
            Verdict::Silent { description, left } => format!("{description}, {} s left", left.as_secs()),
        };
        assert_eq!(actual, expected, "{window:?}");
    }

    #[test]
    fn new_generation_is_compared_with_the_old_one_in_the_same_window() {
        check(make_stats(1000, 0), make_stats(1000, 0), "as well");
        check(make_stats(1000, 50), make_stats(1000, 0), "as well");
        check(
            make_stats(1000, 51),
            make_stats(1000, 0),
            "5.1 % of 1000 requests were answered with 5xx; with generation 6 0.0 % of 1000",
        );
        // Failures that both generations have count against neither.
        check(make_stats(1000, 240), make_stats(1000, 200), "as well");
        check(
            make_stats(1000, 260),
            make_stats(1000, 200),
            "26.0 % of 1000 requests were answered with 5xx; with generation 6 20.0 % of 1000",
        );
        // Three requests of the old generation excuse nothing.
        check(
            make_stats(100, 9),
            make_stats(3, 3),
            "9.0 % of 100 requests were answered with 5xx; with generation 6 100.0 % of 3",
        );
    }

    #[test]
    fn small_sample_is_inconclusive_unless_enough_requests_fail() {
        check(make_stats(0, 0), make_stats(0, 0), "0 of 100, idle: true");
        check(make_stats(0, 0), make_stats(9, 0), "0 of 100, idle: false");
        check(make_stats(99, 5), make_stats(0, 0), "99 of 100, idle: false");
        check(make_stats(30, 6), make_stats(0, 0), "20.0 % of 30 requests were answered with 5xx");
    }

    /// A window of this many seconds. `before` has requests, their lowest rate, and refused connections, each per
    /// second.
    fn traffic(seconds: u64, (requests, rejected): (u64, u64), baseline: (u64, u64, u64)) -> BakeWindow {
        BakeWindow {
            age: Duration::from_secs(seconds),
            new: GenerationStats { requests, rejected, ..GenerationStats::default() },
            node_requests: requests,
            baseline: Baseline {
                requests: baseline.0 * 60,
                min_rate: baseline.1 * 60,
                rejected: baseline.2 * 60,
            },
            ..BakeWindow::default()
        }
    }

    #[test]
    fn rejected_connections_count_only_if_requests_drop_too() {
        let all_rejected = "100.0 % of 90 connections and requests were refused before they asked for anything: see \
                   `proxy_protocol`, `tls` and `access` of its ports";
        check_window(&traffic(1, (0, 90), (100, 0, 0)), all_rejected);
        // Only a part of the clients is refused.
        let part = all_rejected.replace("100.0 % of 90", "20.0 % of 1000");
        check_window(&traffic(10, (800, 200), (100, 90, 0)), &part);
        // A scanner is refused, by day and by night, and no requests are missing.
        check_window(&traffic(10, (1000, 200), (100, 90, 0)), "as well");
        check_window(&traffic(10, (0, 200), (0, 0, 0)), "0 of 100, idle: false");
        check_window(&traffic(10, (5, 200), (1, 0, 0)), "5 of 100, idle: false");
        // A balancer's checks connect and go as ever, while the clients have a quiet moment.
        check_window(&traffic(10, (900, 100), (100, 90, 10)), "as well");
        // Connections are refused everywhere, which is not this generation's doing.
        let mut everywhere = traffic(10, (800, 200), (100, 90, 0));
        everywhere.old = GenerationStats { requests: 1600, rejected: 400, ..GenerationStats::default() };
        check_window(&everywhere, "as well");
    }

    #[test]
    fn loss_of_steady_traffic_is_distinguished_from_low_traffic() {
        let silent = |seconds| format!("no request came in {seconds} s, where {} did before", seconds * 100);
        check_window(&traffic(3, (0, 0), (100, 80, 0)), &format!("{}, 7 s left", silent(3)));
        check_window(&traffic(10, (0, 0), (100, 80, 0)), &format!("{}, 0 s left", silent(10)));
        check_window(
            &traffic(10, (20, 0), (100, 80, 0)),
            "20 requests came in 10 s, where 1000 did before, 0 s left",
        );
        // Fewer requests than before are no silence.
        check_window(&traffic(10, (300, 0), (100, 80, 0)), "as well");
        // At night few requests come, in bursts or one now and then.
        check_window(&traffic(10, (0, 0), (2, 0, 0)), "0 of 100, idle: true");
        check_window(&traffic(10, (0, 0), (40, 0, 0)), "0 of 100, idle: true");
        // There are too few requests to tell yet, so the bake is extended.
        check_window(&traffic(10, (0, 0), (6, 4, 0)), "0 of 100, idle: false");
        check_window(
            &traffic(30, (0, 0), (6, 4, 0)),
            "no request came in 30 s, where 180 did before, 0 s left",
        );
        // The nodes that the rollout has not touched are as silent.
        let idle_everywhere = BakeWindow { others_silent: true, ..traffic(10, (0, 0), (100, 80, 0)) };
        check_window(&idle_everywhere, "0 of 100, idle: true");
        // Requests that the old generation still gets on the node, on a port of its own or as its share, are not
        // lost.
        check_window(
            &BakeWindow { node_requests: 900, ..traffic(10, (0, 0), (100, 80, 0)) },
            "0 of 100, idle: false",
        );
    }

    #[test]
    fn session_failures_and_latency_count_too() {
        let unreached = GenerationStats { requests: 200, unreached: 20, ..GenerationStats::default() };
        check(unreached, make_stats(0, 0), "10.0 % of 200 requests found no target");
        let resets = GenerationStats { requests: 200, resets: 20, ..GenerationStats::default() };
        check(resets, make_stats(0, 0), "10.0 % of 200 requests were reset");
        // The ninth bucket ends at 250 ms, the tenth at 500 ms.
        let slow = |bucket: usize| {
            let mut stats = make_stats(1000, 0);
            stats.latency[0] = 980;
            stats.latency[bucket] = 20;
            stats
        };
        check(slow(9), make_stats(0, 0), "as well");
        check(slow(10), make_stats(0, 0), "2.0 % of 1000 requests took longer than 500ms");
        check(slow(10), slow(10), "as well");
    }
}

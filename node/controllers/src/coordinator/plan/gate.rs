//! The rollout gate: checks whether the new generation performs as well as the old one. Pure: takes counters and
//! returns a verdict.
//!
//! Both generations are measured in the same window, so failures that they share, such as those of an unhealthy target,
//! count against neither. The new generation fails if its rate of any one kind of failure exceeds the old generation's
//! by more than `error_percent` percentage points. The rate is computed over its requests in the window, or over
//! `min_requests` if that is larger. This detects a bad generation before `min_requests` requests have been affected,
//! and never fails one that could still pass by then.
//!
//! Traffic that never arrives produces no errors, so traffic is also compared with the app's baseline on the node from
//! before the shift:
//!
//! - Connections rejected before their first request count as failures if there are more than usual and the node's
//!   requests drop below the baseline by at least half that number. Scanners and balancer health checks are rejected
//!   too, but they cause no drop in requests. Open connections can hide that drop, so a generation that changes a port also
//!   fails if it accepts next to no new ones.
//! - Loss of traffic is checked last. Traffic has stopped if almost no requests arrived during a whole bake of at least
//!   `SILENCE_MIN`, although the lowest rate of the preceding seconds would have produced `min_requests`. Low or bursty
//!   traffic has no such minimum rate. If traffic has also stopped on the nodes that serve only the old generation, the
//!   new generation is not the cause.

use std::time::Duration;

use flotilla_proxy::GenerationStats;
use flotilla_spec::AbortOn;

use crate::cluster::observed::{BakeWindow, Baseline, is_silence};

/// Minimum number of requests that the old config generation must have handled before a rollout uses its failure rate
/// as the baseline for the new generation. With a smaller sample, such as one failure in three requests, a high
/// baseline could hide the new generation's failures.
pub(crate) const BASELINE_REQUESTS_MIN: u64 = 20;
/// Minimum time without requests before an app's traffic counts as stopped during a rollout. It allows for clients that
/// send a request only every few seconds.
const SILENCE_MIN: Duration = Duration::from_secs(10);
/// A generation locks new clients out if it rejects this many connections for each one that it accepts.
const LOCKOUT_RATIO: u64 = 10;
/// Accepted connections are reported later than rejected ones.
const LOCKOUT_AGE_MIN: Duration = Duration::from_secs(2);
/// Age of a bake from which unanswered requests fail it. Until then they extend it, because they may only be slow.
const UNANSWERED_BAKE_MAX: Duration = Duration::from_secs(30);
/// If both generations exceed the latency limit, the new one may have twice the old one's share of slow requests, plus
/// this many percentage points. Equal generations differ by chance.
const SLOW_MARGIN_PERCENT: u64 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    /// The rollout has seen too few requests at the current traffic percentage to decide whether the new config
    /// generation is healthy. `is_idle` is true if the app has no traffic, so waiting for more is useless.
    TooFewSamples {
        sampled: u64,
        required: u64,
        is_idle: bool,
    },
    Fail {
        description: String,
    },
    /// Requests or responses have stopped. `left` is how much longer that must last before the rollout fails.
    Silent {
        description: String,
        left: Duration,
    },
}

/// `from` names the old version in messages.
pub(super) fn evaluate(policy: &AbortOn, window: &BakeWindow, from: &str) -> Verdict {
    let BakeWindow { new, old, .. } = window;
    let needed = u64::from(policy.min_requests);
    if let Some(description) = check_failures(policy, new, old, from)
        .or_else(|| check_rejections(policy, window))
        .or_else(|| check_latency(policy, window))
    {
        return Verdict::Fail { description };
    }
    if let Some(description) = check_unanswered(policy, window) {
        return match UNANSWERED_BAKE_MAX.saturating_sub(window.age) {
            Duration::ZERO => Verdict::Fail { description },
            left => Verdict::Silent { description, left },
        };
    }
    if policy.error_percent > 0
        && let Some(description) = check_silence(needed, window)
    {
        return Verdict::Silent { description, left: SILENCE_MIN.saturating_sub(window.age) };
    }
    if new.requests < needed {
        let has_clients = window.new_unanswered > 0 || window.baseline.min_rate > 0 && !window.others_silent;
        let is_idle = new.requests + old.requests + excess_rejections(window) == 0 && !has_clients;
        return Verdict::TooFewSamples { sampled: new.requests, required: needed, is_idle };
    }
    Verdict::Pass
}

/// Evaluates the sum of the samples that are too small by themselves, so that more nodes do not hide more failures.
pub(super) fn check_small_samples<'a>(
    policy: &AbortOn,
    windows: impl Iterator<Item = &'a BakeWindow>,
    from: &str,
) -> Option<String> {
    let small: Vec<_> =
        windows.filter(|window| window.new.requests < u64::from(policy.min_requests)).collect();
    let mut sum = GenerationStats::default();
    small.iter().for_each(|window| add(&mut sum, &window.new));
    // Each window has the old generation's traffic on all nodes.
    let old = small.iter().map(|window| &window.old).max_by_key(|old| old.requests)?;
    check_failures(policy, &sum, old, from)
}

fn check_failures(
    policy: &AbortOn,
    new: &GenerationStats,
    old: &GenerationStats,
    from: &str,
) -> Option<String> {
    let kinds = [
        ("were answered with 5xx", new.errors, old.errors),
        ("found no target", new.unreached, old.unreached),
        ("were reset", new.resets, old.resets),
    ];
    let (total, old_total) = (new.requests, comparable_requests(old, new));
    let (description, bad, old_bad) =
        kinds.into_iter().find(|(_, bad, old_bad)| exceeds(policy, *bad, total, *old_bad, old_total))?;
    let with_old = match old.requests {
        0 => String::new(),
        total => format!("; with {from}: {} of {total}", percent(old_bad, total)),
    };
    Some(format!("{} of {total} requests {description}{with_old}", percent(bad, total)))
}

/// Returns how many requests the old generation would have served with the same forwarded ones, had its cache been as
/// cold as the new one's. Hits do not fail, so an empty cache alone raises the rate of failures.
fn comparable_requests(old: &GenerationStats, new: &GenerationStats) -> u64 {
    let forwarded = |stats: &GenerationStats| u128::from(stats.requests.saturating_sub(stats.cache_hits));
    let scaled = (forwarded(old) * u128::from(new.requests)).checked_div(forwarded(new)).unwrap_or(u128::MAX);
    u64::try_from(scaled).unwrap_or(u64::MAX).max(BASELINE_REQUESTS_MIN).min(old.requests)
}

/// The nodes have moved a bound of their histograms to the limit, so the counts are exact.
fn check_latency(policy: &AbortOn, window: &BakeWindow) -> Option<String> {
    let &BakeWindow { ref new, ref old, new_unanswered, old_unanswered, .. } = window;
    let first = GenerationStats::first_bucket_above(policy.p99);
    let slow = |bucket| count_slow(new, new_unanswered, bucket);
    let old_slow = |bucket| count_slow(old, old_unanswered, bucket);
    let (total, old_total) = (new.requests + new_unanswered, comparable_requests(old, new) + old_unanswered);
    let sample = total.max(policy.min_requests.into()).max(1);
    let is_worse = if old_total >= BASELINE_REQUESTS_MIN && old_slow(first) * 100 > old_total {
        (first..new.latency.len()).any(|bucket| {
            slow(bucket) * 100 / sample > old_slow(bucket) * 200 / old_total + SLOW_MARGIN_PERCENT
        })
    } else {
        slow(first) * 100 > sample
    };
    let limit = humantime::format_duration(policy.p99);
    (is_worse && !policy.p99.is_zero())
        .then(|| format!("{} of {total} requests took longer than {limit}", percent(slow(first), total)))
}

/// Detects requests that hang. Long polls do not count, because the old generation has them too, and neither do slow
/// responses, because as many of them end.
fn check_unanswered(policy: &AbortOn, window: &BakeWindow) -> Option<String> {
    let &BakeWindow { ref new, ref old, new_unanswered, old_unanswered, .. } = window;
    let first = GenerationStats::first_bucket_above(GenerationStats::UNANSWERED_AFTER);
    let (total, old_total) = (new.requests + new_unanswered, comparable_requests(old, new) + old_unanswered);
    let usual = (count_slow(old, old_unanswered, first) * total).checked_div(old_total).unwrap_or(0);
    let hanging = new_unanswered.saturating_sub(usual.max(count_slow(new, 0, first)));
    // A load balancer that counts connections avoids a node on which all requests hang, so that sample stays small.
    let answers_nothing = hanging > 0
        && new.requests <= new.errors + new.unreached + new.resets
        && old.requests >= BASELINE_REQUESTS_MIN
        && count_slow(old, old_unanswered, first) == 0;
    exceeds(
        policy,
        if answers_nothing { total.max(policy.min_requests.into()) } else { hanging },
        total,
        0,
        0,
    )
    .then(|| format!("{} of {total} requests are still unanswered", percent(new_unanswered, total)))
}

fn check_rejections(policy: &AbortOn, window: &BakeWindow) -> Option<String> {
    let BakeWindow { age, new, old, node_requests, baseline, .. } = window;
    let excess = excess_rejections(window);
    let (received, old_received) = (new.requests + new.rejected, old.requests + old.rejected);
    let is_bad = exceeds(policy, excess, received, old.rejected, old_received)
        && node_requests + excess.div_ceil(2) <= Baseline::expected_count(baseline.requests, *age);
    let few_accepted = window.new_accepted.filter(|accepted| {
        policy.error_percent > 0 && *age >= LOCKOUT_AGE_MIN && excess >= (accepted + 1) * LOCKOUT_RATIO
    });
    is_bad.then_some(received).or(few_accepted.map(|accepted| accepted + new.rejected)).map(|received| {
        let share = percent(new.rejected, received);
        format!(
            "{share} of {received} connections and requests were refused before a request was read: check \
             `proxy_protocol`, `tls` and `access` of the app's ports"
        )
    })
}

/// Returns the number of rejected connections beyond the normal level, in the period in which a rollout observes a new
/// config generation. The normal level is twice the number expected from the app's rejection rate before the rollout.
/// The result is at least 0.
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
            0 => "no requests".to_owned(),
            1 => "1 request".to_owned(),
            node_requests => format!("{node_requests} requests"),
        };
        let baseline = Baseline::expected_count(baseline.requests, *age);
        format!("{received} received in {} s, expected about {baseline}", age.as_secs())
    })
}

/// Summarizes the traffic observed during a rollout step for an event message, with all kinds of failures added up.
pub(super) fn summarize(window: &BakeWindow, from: &str) -> String {
    let failures = |stats: &GenerationStats| stats.errors + stats.unreached + stats.resets;
    let failure_rate = |stats: &GenerationStats| percent(failures(stats), stats.requests);
    match (window.new.requests, window.old.requests) {
        (0, _) => "no requests received".to_owned(),
        (new, 0) => format!("{} of {new} requests failed", failure_rate(&window.new)),
        (new, old) => {
            format!(
                "{} of {new} requests failed; with {from}: {} of {old}",
                failure_rate(&window.new),
                failure_rate(&window.old)
            )
        }
    }
}

/// Whether the new config generation's failure rate exceeds the old generation's by more than the percentage points
/// that the rollout policy allows (`error_percent`). Uses only integer arithmetic.
fn exceeds(policy: &AbortOn, bad: u64, requests: u64, old_bad: u64, old_requests: u64) -> bool {
    let n = u128::from(requests.max(policy.min_requests.into()));
    let (old_bad, total) =
        if old_requests < BASELINE_REQUESTS_MIN { (0, 1) } else { (old_bad, old_requests) };
    let (bad, old_bad, total) = (u128::from(bad), u128::from(old_bad), u128::from(total));
    policy.error_percent > 0
        && bad * 100 * total > (u128::from(policy.error_percent) * total + old_bad * 100) * n
}

/// Returns the number of requests in the latency buckets from `first` on, with the open ones that are already as slow.
fn count_slow(stats: &GenerationStats, unanswered: u64, first: usize) -> u64 {
    let is_as_slow = first <= GenerationStats::first_bucket_above(GenerationStats::UNANSWERED_AFTER);
    stats.latency[first..].iter().sum::<u64>() + if is_as_slow { unanswered } else { 0 }
}

pub(crate) fn add(sum: &mut GenerationStats, more: &GenerationStats) {
    sum.requests += more.requests;
    sum.errors += more.errors;
    sum.unreached += more.unreached;
    sum.resets += more.resets;
    sum.rejected += more.rejected;
    sum.cache_hits += more.cache_hits;
    sum.latency.iter_mut().zip(more.latency).for_each(|(sum, more)| *sum += more);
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

    #[test]
    fn a_cold_cache_does_not_count_against_the_new_generation() {
        let old = GenerationStats { cache_hits: 900, ..make_stats(1000, 25) };
        for (errors, cache_hits, passes) in [(50, 0, true), (70, 0, false), (5, 180, true), (19, 180, false)]
        {
            let new = GenerationStats { cache_hits, ..make_stats(200, errors) };
            let window = BakeWindow { new, old: old.clone(), ..BakeWindow::default() };
            let verdict = evaluate(&AbortOn::default(), &window, "version 1");
            assert_eq!(verdict == Verdict::Pass, passes, "{verdict:?}");
        }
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
        let actual = match evaluate(&policy, window, "version 6") {
            Verdict::Pass => "pass".to_owned(),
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
        check(make_stats(1000, 0), make_stats(1000, 0), "pass");
        check(make_stats(1000, 50), make_stats(1000, 0), "pass");
        check(
            make_stats(1000, 51),
            make_stats(1000, 0),
            "5.1 % of 1000 requests were answered with 5xx; with version 6: 0.0 % of 1000",
        );
        // Failures that both generations have count against neither.
        check(make_stats(1000, 240), make_stats(1000, 200), "pass");
        check(
            make_stats(1000, 260),
            make_stats(1000, 200),
            "26.0 % of 1000 requests were answered with 5xx; with version 6: 20.0 % of 1000",
        );
        // Three requests to the old generation are too few for its failure rate to count.
        check(
            make_stats(100, 9),
            make_stats(3, 3),
            "9.0 % of 100 requests were answered with 5xx; with version 6: 100.0 % of 3",
        );
    }

    #[test]
    fn the_verdict_on_a_small_sample_does_not_depend_on_the_number_of_nodes() {
        for (nodes, requests, errors) in [(3, 4, 4), (5, 1, 1), (6, 1, 1), (50, 40, 2), (50, 40, 3)] {
            let window = |times: u64| BakeWindow {
                new: make_stats(requests * times, errors * times),
                ..BakeWindow::default()
            };
            let (policy, from, part) = (AbortOn::default(), "version 1", window(1));
            let fails = matches!(evaluate(&policy, &window(nodes), from), Verdict::Fail { .. });
            assert_eq!(check_small_samples(&policy, (0..nodes).map(|_| &part), from).is_some(), fails);
        }
    }

    #[test]
    fn small_sample_is_inconclusive_unless_enough_requests_fail() {
        check(make_stats(0, 0), make_stats(0, 0), "0 of 100, idle: true");
        check(make_stats(0, 0), make_stats(9, 0), "0 of 100, idle: false");
        check(make_stats(99, 5), make_stats(0, 0), "99 of 100, idle: false");
        check(make_stats(30, 6), make_stats(0, 0), "20.0 % of 30 requests were answered with 5xx");
    }

    /// Builds test traffic counters for a rollout observation period of `seconds`. `baseline` holds three per-second
    /// rates from before the rollout: the request rate, the lowest request rate and the rate of rejected connections.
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
        let all_rejected = "100.0 % of 90 connections and requests were refused before a request was read: check \
                   `proxy_protocol`, `tls` and `access` of the app's ports";
        check_window(&traffic(1, (0, 90), (100, 0, 0)), all_rejected);
        // Open connections keep sending requests.
        for (new_accepted, expected) in [(Some(0), all_rejected), (Some(50), "pass"), (None, "pass")] {
            check_window(&BakeWindow { new_accepted, ..traffic(10, (5000, 90), (500, 450, 0)) }, expected);
        }
        // Only some of the clients are rejected.
        let part = all_rejected.replace("100.0 % of 90", "20.0 % of 1000");
        check_window(&traffic(10, (800, 200), (100, 90, 0)), &part);
        // A scanner is rejected, under high and low traffic, and requests do not drop.
        check_window(&traffic(10, (1000, 200), (100, 90, 0)), "pass");
        check_window(&traffic(10, (0, 200), (0, 0, 0)), "0 of 100, idle: false");
        check_window(&traffic(10, (5, 200), (1, 0, 0)), "5 of 100, idle: false");
        // A balancer's health checks are rejected at their usual rate, while client traffic dips.
        check_window(&traffic(10, (900, 100), (100, 90, 10)), "pass");
        // Connections are rejected on all nodes, so the new generation is not the cause.
        let mut everywhere = traffic(10, (800, 200), (100, 90, 0));
        everywhere.old = GenerationStats { requests: 1600, rejected: 400, ..GenerationStats::default() };
        check_window(&everywhere, "pass");
    }

    #[test]
    fn loss_of_steady_traffic_is_distinguished_from_low_traffic() {
        let silent =
            |seconds| format!("no requests received in {seconds} s, expected about {}", seconds * 100);
        check_window(&traffic(3, (0, 0), (100, 80, 0)), &format!("{}, 7 s left", silent(3)));
        check_window(&traffic(10, (0, 0), (100, 80, 0)), &format!("{}, 0 s left", silent(10)));
        check_window(
            &traffic(10, (20, 0), (100, 80, 0)),
            "20 requests received in 10 s, expected about 1000, 0 s left",
        );
        // Reduced traffic does not count as stopped.
        check_window(&traffic(10, (300, 0), (100, 80, 0)), "pass");
        // Sporadic or bursty traffic has no minimum rate.
        check_window(&traffic(10, (0, 0), (2, 0, 0)), "0 of 100, idle: true");
        check_window(&traffic(10, (0, 0), (40, 0, 0)), "0 of 100, idle: true");
        // There are too few requests for a verdict, so the bake is extended.
        check_window(&traffic(10, (0, 0), (6, 4, 0)), "0 of 100, idle: false");
        check_window(
            &traffic(30, (0, 0), (6, 4, 0)),
            "no requests received in 30 s, expected about 180, 0 s left",
        );
        // Traffic has also stopped on the nodes that the rollout has not reached.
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
        check(slow(9), make_stats(0, 0), "pass");
        check(slow(10), make_stats(0, 0), "2.0 % of 1000 requests took longer than 500ms");
        check(slow(10), slow(10), "pass");
    }

    /// Returns 1,000 requests, of which `count` are in a latency bucket.
    fn with_slow(count: u64, bucket: usize) -> GenerationStats {
        let mut stats = make_stats(1000, 0);
        (stats.latency[0], stats.latency[bucket]) = (1000 - count, count);
        stats
    }

    #[test]
    fn a_slow_old_generation_excuses_only_a_similar_new_one() {
        let all_slow = "100.0 % of 1000 requests took longer than 500ms";
        check(with_slow(1000, 10), with_slow(25, 10), all_slow);
        check(with_slow(1000, 12), with_slow(1000, 10), all_slow);
        check(with_slow(60, 10), with_slow(25, 10), "pass");
        check(with_slow(1000, 10), with_slow(1000, 12), "pass");
    }

    #[test]
    fn one_request_that_hangs_fails_a_generation_that_has_answered_none() {
        for (answered, old_slow, expected) in [(0, 0, true), (1, 0, false), (0, 1, false)] {
            let (new, old) = (make_stats(answered, 0), with_slow(old_slow, 14));
            let window =
                BakeWindow { age: UNANSWERED_BAKE_MAX, new, old, new_unanswered: 1, ..BakeWindow::default() };
            let verdict = evaluate(&AbortOn::default(), &window, "version 1");
            assert_eq!(matches!(verdict, Verdict::Fail { .. }), expected, "{window:?}");
        }
    }

    #[test]
    fn requests_that_hang_fail_but_long_polls_and_slow_responses_do_not() {
        let hanging = BakeWindow { new: with_slow(0, 1), new_unanswered: 1000, ..BakeWindow::default() };
        check_window(&hanging, "50.0 % of 2000 requests took longer than 500ms");
        let description = || "50.0 % of 2000 requests are still unanswered".to_owned();
        let age = UNANSWERED_BAKE_MAX;
        for (window, expected) in [
            (hanging.clone(), Verdict::Silent { description: description(), left: age }),
            (BakeWindow { age, ..hanging.clone() }, Verdict::Fail { description: description() }),
            (BakeWindow { old_unanswered: 3, ..hanging.clone() }, Verdict::Pass),
            (BakeWindow { old: with_slow(500, 14), ..hanging.clone() }, Verdict::Pass),
            (BakeWindow { new: with_slow(1000, 13), ..hanging }, Verdict::Pass),
        ] {
            assert_eq!(evaluate(&AbortOn::default(), &window, "version 1"), expected, "{window:?}");
        }
    }
}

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

use crate::rollout::observed::{Before, Window, is_silence};

/// Fewest requests of the old generation in the window for its failures to count: a single failure among three
/// requests must not excuse everything.
const BASELINE_REQUESTS_MIN: u64 = 20;
/// Shortest silence that counts: clients that come back every few seconds are not gone in between.
const SILENCE_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    AsWell,
    /// There are too few requests to judge by. `is_idle` says that waiting for more is useless, too.
    TooFew {
        sampled: u64,
        of: u64,
        is_idle: bool,
    },
    Worse {
        how: String,
    },
    /// The requests have stopped. `left` is how long that must still last to be sure.
    Silent {
        how: String,
        left: Duration,
    },
}

/// Counts the requests that went wrong in one way.
type Counted = fn(&GenerationStats) -> u64;

pub(super) fn judge(policy: &AbortOn, window: &Window, from: GenerationId) -> Verdict {
    let Window { new, old, .. } = window;
    let needed = u64::from(policy.min_requests);
    let ways: [(&str, Counted); 3] = [
        ("were answered with 5xx", |tally| tally.errors),
        ("found no target", |tally| tally.unreached),
        ("were reset", |tally| tally.resets),
    ];
    for (how, count) in ways {
        let (bad, before) = (count(new), count(old));
        if policy.error_percent > 0 && bad > 0 && exceeds(policy, bad, new.requests, before, old.requests) {
            let with_old = match old.requests {
                0 => String::new(),
                all => format!("; with generation {from} {} of {all}", percent(before, all)),
            };
            let all = new.requests;
            return Verdict::Worse {
                how: format!("{} of {all} requests {how}{with_old}", percent(bad, all)),
            };
        }
    }
    if let Some(how) = refused(policy, window) {
        return Verdict::Worse { how };
    }
    if !policy.p99.is_zero() {
        let (slow, all) = slower(new, policy.p99);
        let (slow_before, all_before) = slower(old, policy.p99);
        let old_is_slow = all_before >= BASELINE_REQUESTS_MIN && slow_before * 100 > all_before;
        if slow * 100 > all.max(needed) && !old_is_slow {
            let limit = humantime::format_duration(policy.p99);
            let how = format!("{} of {all} requests took longer than {limit}", percent(slow, all));
            return Verdict::Worse { how };
        }
    }
    if policy.error_percent > 0
        && let Some(how) = silent(needed, window)
    {
        return Verdict::Silent { how, left: SILENCE_MIN.saturating_sub(window.age) };
    }
    if new.requests < needed {
        let has_clients = window.before.steady > 0 && !window.all_silent;
        let is_idle = new.requests + old.requests + unusually_refused(window) == 0 && !has_clients;
        return Verdict::TooFew { sampled: new.requests, of: needed, is_idle };
    }
    Verdict::AsWell
}

fn refused(policy: &AbortOn, window: &Window) -> Option<String> {
    let Window { age, new, old, here, before, .. } = window;
    let unusual = unusually_refused(window);
    let (came, came_before) = (new.requests + new.rejected, old.requests + old.rejected);
    let is_bad = policy.error_percent > 0
        && unusual > 0
        && exceeds(policy, unusual, came, old.rejected, came_before)
        && here + unusual / 2 <= Before::within(before.requests, *age);
    is_bad.then(|| {
        let share = percent(new.rejected, came);
        format!(
            "{share} of {came} connections and requests were refused before they asked for anything: see \
             `proxy_protocol`, `tls` and `access` of its ports"
        )
    })
}

/// Number of refused connections beyond twice the usual.
fn unusually_refused(window: &Window) -> u64 {
    window.new.rejected.saturating_sub(Before::within(window.before.rejected, window.age) * 2)
}

fn silent(needed: u64, window: &Window) -> Option<String> {
    let Window { age, here, before, all_silent, .. } = window;
    let usual = Before::within(before.steady, *age);
    let is_silent = usual >= needed.max(BASELINE_REQUESTS_MIN) && is_silence(*here, usual) && !all_silent;
    is_silent.then(|| {
        let came = match here {
            0 => "no request".to_owned(),
            1 => "1 request".to_owned(),
            here => format!("{here} requests"),
        };
        let before = Before::within(before.requests, *age);
        format!("{came} came in {} s, where {before} did before", age.as_secs())
    })
}

/// The numbers that the gate looked at, in words for the events, with all kinds of failures added up.
pub(super) fn saw(window: &Window, from: GenerationId) -> String {
    let failed = |tally: &GenerationStats| tally.errors + tally.unreached + tally.resets;
    let of = |tally: &GenerationStats| percent(failed(tally), tally.requests);
    match (window.new.requests, window.old.requests) {
        (0, _) => "no request came".to_owned(),
        (new, 0) => format!("{} of {new} requests failed", of(&window.new)),
        (new, old) => {
            format!(
                "{} of {new} requests failed; with generation {from} {} of {old}",
                of(&window.new),
                of(&window.old)
            )
        }
    }
}

/// Whether `bad / n > error_percent + before / all`, computed in whole numbers.
fn exceeds(policy: &AbortOn, bad: u64, requests: u64, before: u64, before_of: u64) -> bool {
    let n = u128::from(requests.max(policy.min_requests.into()));
    let (before, all) = if before_of < BASELINE_REQUESTS_MIN { (0, 1) } else { (before, before_of) };
    let (bad, before, all) = (u128::from(bad), u128::from(before), u128::from(all));
    bad * 100 * all > (u128::from(policy.error_percent) * all + before * 100) * n
}

/// Number of requests that surely took longer than `limit`, and number of all requests.
fn slower(tally: &GenerationStats, limit: Duration) -> (u64, u64) {
    let limit = limit.as_secs_f64();
    let lower_bounds = std::iter::once(0.0).chain(LATENCY_BUCKETS);
    let slow = tally.latency.iter().zip(lower_bounds).filter(|(_, lower)| *lower >= limit);
    (slow.map(|(count, _)| count).sum(), tally.latency.iter().sum())
}

fn percent(part: u64, all: u64) -> String {
    let tenths = (part * 1000).checked_div(all).unwrap_or(0);
    format!("{}.{} %", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(requests: u64, errors: u64) -> GenerationStats {
        GenerationStats { requests, errors, ..GenerationStats::default() }
    }

    fn check(new: GenerationStats, old: GenerationStats, expected: &str) {
        let window =
            Window { age: Duration::from_secs(10), here: new.requests, new, old, ..Window::default() };
        look(&window, expected);
    }

    #[track_caller]
    fn look(window: &Window, expected: &str) {
        let policy = AbortOn { p99: Duration::from_millis(500), ..AbortOn::default() };
        let told = match judge(&policy, window, GenerationId(6)) {
            Verdict::AsWell => "as well".to_owned(),
            Verdict::TooFew { sampled, of, is_idle } => format!("{sampled} of {of}, idle: {is_idle}"),
            Verdict::Worse { how } => how,
            Verdict::Silent { how, left } => format!("{how}, {} s left", left.as_secs()),
        };
        assert_eq!(told, expected, "{window:?}");
    }

    #[test]
    fn the_new_generation_is_judged_by_the_old_one_in_the_same_window() {
        check(tally(1000, 0), tally(1000, 0), "as well");
        check(tally(1000, 50), tally(1000, 0), "as well");
        check(
            tally(1000, 51),
            tally(1000, 0),
            "5.1 % of 1000 requests were answered with 5xx; with generation 6 0.0 % of 1000",
        );
        // Failures that both generations have count against neither.
        check(tally(1000, 240), tally(1000, 200), "as well");
        check(
            tally(1000, 260),
            tally(1000, 200),
            "26.0 % of 1000 requests were answered with 5xx; with generation 6 20.0 % of 1000",
        );
        // Three requests of the old generation excuse nothing.
        check(
            tally(100, 9),
            tally(3, 3),
            "9.0 % of 100 requests were answered with 5xx; with generation 6 100.0 % of 3",
        );
    }

    #[test]
    fn few_requests_are_not_judged_but_enough_failures_are() {
        check(tally(0, 0), tally(0, 0), "0 of 100, idle: true");
        check(tally(0, 0), tally(9, 0), "0 of 100, idle: false");
        check(tally(99, 5), tally(0, 0), "99 of 100, idle: false");
        check(tally(30, 6), tally(0, 0), "20.0 % of 30 requests were answered with 5xx");
    }

    /// A window of this many seconds. `before` has requests, their lowest rate, and refused connections, each per
    /// second.
    fn traffic(seconds: u64, (requests, rejected): (u64, u64), before: (u64, u64, u64)) -> Window {
        Window {
            age: Duration::from_secs(seconds),
            new: GenerationStats { requests, rejected, ..GenerationStats::default() },
            here: requests,
            before: Before { requests: before.0 * 60, steady: before.1 * 60, rejected: before.2 * 60 },
            ..Window::default()
        }
    }

    #[test]
    fn connections_that_are_refused_count_where_requests_are_missing_for_it() {
        let cut = "100.0 % of 90 connections and requests were refused before they asked for anything: see \
                   `proxy_protocol`, `tls` and `access` of its ports";
        look(&traffic(1, (0, 90), (100, 0, 0)), cut);
        // Only a part of the clients is refused.
        let part = cut.replace("100.0 % of 90", "20.0 % of 1000");
        look(&traffic(10, (800, 200), (100, 90, 0)), &part);
        // A scanner is refused, by day and by night, and no requests are missing.
        look(&traffic(10, (1000, 200), (100, 90, 0)), "as well");
        look(&traffic(10, (0, 200), (0, 0, 0)), "0 of 100, idle: false");
        look(&traffic(10, (5, 200), (1, 0, 0)), "5 of 100, idle: false");
        // A balancer's checks connect and go as ever, while the clients have a quiet moment.
        look(&traffic(10, (900, 100), (100, 90, 10)), "as well");
        // Connections are refused everywhere, which is not this generation's doing.
        let mut everywhere = traffic(10, (800, 200), (100, 90, 0));
        everywhere.old = GenerationStats { requests: 1600, rejected: 400, ..GenerationStats::default() };
        look(&everywhere, "as well");
    }

    #[test]
    fn silence_where_there_was_steady_traffic_is_no_quiet_night() {
        let silent = |seconds| format!("no request came in {seconds} s, where {} did before", seconds * 100);
        look(&traffic(3, (0, 0), (100, 80, 0)), &format!("{}, 7 s left", silent(3)));
        look(&traffic(10, (0, 0), (100, 80, 0)), &format!("{}, 0 s left", silent(10)));
        look(
            &traffic(10, (20, 0), (100, 80, 0)),
            "20 requests came in 10 s, where 1000 did before, 0 s left",
        );
        // Fewer requests than before are no silence.
        look(&traffic(10, (300, 0), (100, 80, 0)), "as well");
        // At night few requests come, in bursts or one now and then.
        look(&traffic(10, (0, 0), (2, 0, 0)), "0 of 100, idle: true");
        look(&traffic(10, (0, 0), (40, 0, 0)), "0 of 100, idle: true");
        // There are too few requests to tell yet, so the bake is extended.
        look(&traffic(10, (0, 0), (6, 4, 0)), "0 of 100, idle: false");
        look(&traffic(30, (0, 0), (6, 4, 0)), "no request came in 30 s, where 180 did before, 0 s left");
        // The nodes that the rollout has not touched are as silent.
        let home = Window { all_silent: true, ..traffic(10, (0, 0), (100, 80, 0)) };
        look(&home, "0 of 100, idle: true");
        // Requests that the old generation still gets on the node, on a port of its own or as its share, are not
        // lost.
        look(&Window { here: 900, ..traffic(10, (0, 0), (100, 80, 0)) }, "0 of 100, idle: false");
    }

    #[test]
    fn sessions_and_times_count_too() {
        let unreached = GenerationStats { requests: 200, unreached: 20, ..GenerationStats::default() };
        check(unreached, tally(0, 0), "10.0 % of 200 requests found no target");
        let resets = GenerationStats { requests: 200, resets: 20, ..GenerationStats::default() };
        check(resets, tally(0, 0), "10.0 % of 200 requests were reset");
        // The ninth bucket ends at 250 ms, the tenth at 500 ms.
        let slow = |bucket: usize| {
            let mut tally = tally(1000, 0);
            tally.latency[0] = 980;
            tally.latency[bucket] = 20;
            tally
        };
        check(slow(9), tally(0, 0), "as well");
        check(slow(10), tally(0, 0), "2.0 % of 1000 requests took longer than 500ms");
        check(slow(10), slow(10), "as well");
    }
}

use std::time::Duration;

use super::*;
use crate::{coordinator::plan::simulation::Random, testing::spec};

fn requests(total: u64, errors: u64) -> GenerationStats {
    GenerationStats { requests: total, errors, ..GenerationStats::default() }
}

fn window(candidate: GenerationStats, concurrent: GenerationStats, recent: GenerationStats) -> BakeWindow {
    BakeWindow { age: Duration::ZERO, candidate, concurrent, recent }
}

/// `listen` and `abort_on` are those of the candidate. The stable version listens on port 80.
#[track_caller]
fn check(listen: &str, abort_on: &str, window: &BakeWindow, expected: &str) {
    let candidate = spec("web", listen, &format!(r#","rollout":{{"abort_on":{{{abort_on}}}}}"#));
    let verdict = evaluate([&spec("web", "80", ""), &candidate], window, "version 1");
    assert_eq!(verdict.unwrap_or_default(), expected, "{window:?}");
}

#[test]
fn a_candidate_fails_if_it_is_worse_than_both_samples_of_the_stable_version() {
    let all_fail = "100.0 % of 4 requests failed, mostly with 5xx";
    for (candidate, concurrent, recent, expected) in [
        ((4, 4), (0, 0), (0, 0), all_fail),
        ((2, 2), (1_000, 0), (200, 0), ""),
        ((1_000, 50), (2_000, 0), (200, 0), ""),
        (
            (1_000, 100),
            (2_000, 0),
            (200, 0),
            "10.0 % of 1000 requests failed, mostly with 5xx; with version 1: 0.0 % of 2200",
        ),
        // An outage has begun with the shift.
        ((100, 60), (200, 120), (400, 0), ""),
        // A client with bad requests stays on the node.
        ((100, 60), (200, 0), (400, 240), ""),
        // One failure in two requests is no baseline.
        (
            (100, 40),
            (2, 1),
            (398, 0),
            "40.0 % of 100 requests failed, mostly with 5xx; with version 1: 0.2 % of 400",
        ),
    ] {
        let [candidate, concurrent, recent] =
            [candidate, concurrent, recent].map(|(all, bad)| requests(all, bad));
        check("80", "", &window(candidate, concurrent, recent), expected);
    }
    check("80", r#""error_percent":0"#, &window(requests(99, 99), requests(0, 0), requests(0, 0)), "");
}

#[test]
fn a_version_that_only_admits_other_clients_is_not_judged_by_their_failures() {
    let without_the_scraper = window(requests(100, 50), requests(0, 0), requests(500, 50));
    let (deny, route) =
        (r#","access":{"deny":["10.0.0.66/32"]}"#, r#","route":[{"respond":{"status":503}}]"#);
    for (more, fails) in [(deny, false), (route, false), (&format!(r#"{deny},"check":"none""#), true)] {
        let [stable, candidate] = ["", more].map(|more| spec("web", r#""http:80""#, more));
        assert_eq!(evaluate([&stable, &candidate], &without_the_scraper, "").is_some(), fails, "{more}");
    }
}

#[test]
fn neither_a_cold_cache_nor_a_new_one_counts_against_a_candidate() {
    let cached = |total, errors, cache_hits| GenerationStats { cache_hits, ..requests(total, errors) };
    let verdict = "90.0 % of 100 requests failed, mostly with 5xx; with version 1: 30.0 % of 100";
    for (candidate, stable, expected) in [
        (cached(100, 30, 0), cached(1_000, 30, 900), ""),
        (cached(1_000, 100, 850), cached(1_000, 100, 0), ""),
        (cached(100, 90, 0), cached(1_000, 30, 900), verdict),
    ] {
        check("80", "", &window(candidate, stable, requests(0, 0)), expected);
    }
}

#[test]
fn requests_that_hang_fail_a_candidate_unless_the_stable_version_has_long_polls() {
    let waiting = |unanswered, abandoned| GenerationStats { unanswered, abandoned, ..requests(abandoned, 0) };
    let mut polls = requests(200, 0);
    polls.latency[GenerationStats::first_bucket_above(GenerationStats::UNANSWERED_AFTER)] = 200;
    let verdict = "100.0 % of 5 requests got no response in time; with version 1: 0.0 % of 200";
    for candidate in [waiting(5, 0), waiting(0, 5)] {
        check("80", "", &window(candidate.clone(), requests(0, 0), requests(200, 0)), verdict);
        check("80", "", &window(candidate, requests(0, 0), polls.clone()), "");
    }
}

#[test]
fn latency_counts_only_with_a_limit_and_against_that_of_the_stable_version() {
    let slow = |count| {
        let mut stats = requests(1_000, 0);
        stats.latency[GenerationStats::first_bucket_above(Duration::from_millis(500))] = count;
        stats
    };
    let verdict = "5.0 % of 1000 requests took longer than 500ms; with version 1: 0.0 % of 1000";
    for (abort_on, own, of_stable, expected) in [
        (r#""p99":"500ms""#, 50, 0, verdict),
        (r#""p99":"500ms""#, 10, 0, ""),
        (r#""p99":"500ms""#, 50, 50, ""),
        ("", 900, 0, ""),
    ] {
        check("80", abort_on, &window(slow(own), slow(of_stable), requests(0, 0)), expected);
    }
}

#[test]
fn a_changed_listener_fails_if_new_connections_do_although_open_ones_work() {
    let connections = |accepted, rejected| GenerationStats { accepted, rejected, ..requests(5_000, 0) };
    let locked_out = window(connections(0, 6), requests(0, 0), connections(50, 0));
    let verdict = "100.0 % of 6 connections did not fit the `protocol`, `tls` or `proxy_protocol` of their port; \
        with version 1: 0.0 % of 50";
    check("81", "", &locked_out, verdict);
    check("80", "", &locked_out, "");
}

/// Simulates the default bake on one of three nodes that share `per_second` requests. Returns when the gate has failed.
fn bake(
    specs: [&AppSpec; 2],
    random: &mut Random,
    per_second: f64,
    [shared, own]: [u64; 2],
) -> Option<Duration> {
    const REPORT_INTERVAL: Duration = Duration::from_millis(500);
    let mut serve = |stats: &mut GenerationStats, expected: f64, percent: u64| {
        let mut left = expected;
        while left >= 1.0 || left > 0.0 && (random.below(1_000) as f64) < left * 1_000.0 {
            left -= 1.0;
            stats.requests += 1;
            stats.errors += u64::from(random.chance(percent));
        }
    };
    let mut window = BakeWindow::default();
    serve(&mut window.recent, (per_second / 3.0 * 15.0).max(30.0), shared);
    let per_report = per_second * REPORT_INTERVAL.as_secs_f64() / 3.0;
    (1..=20).find_map(|reports| {
        serve(&mut window.candidate, per_report, own);
        serve(&mut window.concurrent, per_report * 2.0, shared);
        evaluate(specs, &window, "").map(|_| REPORT_INTERVAL * reports)
    })
}

/// With `--nocapture`, prints the figures of `docs/rollouts.md`. `RUNS` sets their precision.
#[test]
#[allow(clippy::print_stdout, reason = "the test prints its measurements")]
fn equal_versions_rarely_fail_and_a_bad_one_fails_within_its_bake() {
    let runs = std::env::var("RUNS").map_or(300, |runs| runs.parse().unwrap());
    let (spec, mut random, mut false_alarms) = (spec("web", "80", ""), Random::seeded(1), Vec::new());
    for per_second in [0.3, 3.0, 10.0, 100.0, 1_000.0] {
        for shared in [0, 10, 25] {
            let mut detections = |own| {
                let mut times = Vec::from_iter(
                    (0..runs).filter_map(|_| bake([&spec; 2], &mut random, per_second, [shared, own])),
                );
                times.sort();
                (times.len(), times.get(runs / 2).copied())
            };
            let [equal, worse, broken] = [shared, shared + 25, 100].map(&mut detections);
            println!(
                "{per_second} a second, {shared} % shared: {equal:?}, 25 points worse {worse:?}, broken {broken:?} of {runs}"
            );
            assert!(per_second < 10.0 || broken.0 == runs, "{per_second} a second, {shared} %: {broken:?}");
            assert!(
                per_second < 100.0 || worse.0 * 100 >= runs * 95,
                "{per_second} a second, {shared} %: {worse:?}"
            );
            false_alarms.push(equal.0);
        }
    }
    let all = false_alarms.len() * runs;
    assert!(false_alarms.iter().sum::<usize>() * 1_000 < all, "{false_alarms:?} of {runs} each");
}

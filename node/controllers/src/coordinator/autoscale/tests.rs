use super::*;

const COOLDOWN: Duration = Duration::from_secs(60);

fn rules(min: u32, max: u32) -> Autoscale {
    Autoscale {
        min,
        max,
        target_connections: Some(100),
        target_requests_per_second: None,
        target_cpu_percent: None,
        cooldown: COOLDOWN,
    }
}

fn connections(count: u64) -> Demand {
    Demand { connections: count, ..Demand::default() }
}

/// Checks one autoscaling decision. `now` and `peak` are the current and peak connection counts, `since` is the seconds
/// since the last scaling, and `expected` is the new replica count (`None` if unchanged).
#[track_caller]
fn check(current: u32, now: u64, peak: Option<u64>, since: Option<u64>, expected: Option<u32>) {
    let summary = DemandSummary { now: connections(now), peak: peak.map(connections) };
    let decision = decide(&rules(2, 8), current, summary, since.map(Duration::from_secs));
    assert_eq!(
        decision.map(|decision| decision.replicas),
        expected,
        "{current} replicas, {now} now, {peak:?}"
    );
}

#[test]
fn scales_up_beyond_the_tolerance_and_down_only_with_headroom() {
    // Load at the target, within the tolerance, above it, far above it, and beyond the maximum replica count.
    check(2, 200, None, None, None);
    check(2, 219, None, None, None);
    check(2, 221, None, None, Some(3));
    check(2, 750, None, None, Some(8));
    check(2, 9_000, None, None, Some(8));
    check(8, 9_000, None, None, None);
    // Low load with a high, medium and low peak; then no load, with and without a full history.
    check(4, 100, Some(390), None, None);
    check(4, 100, Some(230), None, Some(3));
    check(4, 100, Some(150), None, Some(2));
    check(4, 0, Some(0), None, Some(2));
    check(4, 0, None, None, None);
}

#[test]
fn respects_the_cooldown_and_the_bounds() {
    check(2, 750, None, Some(59), None);
    check(2, 750, None, Some(60), Some(8));
    check(4, 0, Some(0), Some(59), None);
    // Changed bounds apply immediately.
    check(1, 0, None, Some(0), Some(2));
    check(9, 900, None, Some(0), Some(8));
}

#[test]
fn most_demanding_target_decides_and_is_named_in_the_reason() {
    let rules =
        Autoscale { target_requests_per_second: Some(1_000), target_cpu_percent: Some(50), ..rules(1, 20) };
    let decided = |demand| decide(&rules, 2, DemandSummary { now: demand, peak: None }, None).unwrap();
    let busy = Demand { connections: 300, requests_per_second: 5_000, cpu_percent: 120 };
    let reason = "5000 requests per second, with a target of 1000 per replica";
    assert_eq!(decided(busy), Decision { replicas: 5, reason: reason.to_owned() });
    assert_eq!(decided(Demand { cpu_percent: 400, ..busy }).replicas, 8);
}

/// A seeded xorshift64* generator, for reproducible runs.
struct Random(u64);

impl Random {
    fn below(&mut self, max: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % max
    }
}

/// Simulates autoscaling under a given load, second by second. Returns the time and the new replica count of each
/// scaling decision.
fn run(
    rules: &Autoscale,
    load: impl Fn(u64, &mut Random) -> u64,
    seconds: u64,
    seed: u64,
) -> Vec<(u64, u32)> {
    let mut random = Random(seed | 1);
    let (mut current, mut changed) = (rules.min, None);
    let mut samples: VecDeque<(u64, u64)> = VecDeque::new();
    let mut changes = Vec::new();
    for second in 0..seconds {
        let now = load(second, &mut random);
        samples.push_back((second, now));
        let cooldown = rules.cooldown.as_secs();
        while samples.get(1).is_some_and(|(time, _)| second - time >= cooldown) {
            samples.pop_front();
        }
        let covers_cooldown = second - samples[0].0 >= cooldown;
        let peak = covers_cooldown.then(|| connections(samples.iter().map(|(_, load)| *load).max().unwrap()));
        let summary = DemandSummary { now: connections(now), peak };
        let since = changed.map(|changed| Duration::from_secs(second - changed));
        if let Some(decision) = decide(rules, current, summary, since) {
            assert!((rules.min..=rules.max).contains(&decision.replicas), "seed {seed}: {decision:?}");
            assert!(since.is_none_or(|since| since >= rules.cooldown), "seed {seed}: too soon");
            assert_ne!(decision.replicas, current);
            current = decision.replicas;
            changed = Some(second);
            changes.push((second, current));
        }
    }
    changes
}

#[test]
fn noise_causes_no_flapping_and_a_daily_peak_scales_up_then_down() {
    for seed in 0..200 {
        let rules = rules(1, 20);
        // One hour of load with 10% noise in both directions: the replica count settles and then stays constant.
        let noisy = run(&rules, |_, random| 450 + random.below(91), 3_600, seed);
        assert!(noisy.len() <= 2, "seed {seed}: {noisy:?}");
        assert!(noisy.iter().all(|(second, _)| *second < 200), "seed {seed}: {noisy:?}");
        // The load ramps up and back down, with noise: the replica count only rises before its peak and only falls
        // after it.
        let hill = |second: u64, random: &mut Random| {
            let height = if second < 1_800 { second } else { 3_600_u64.saturating_sub(second) };
            (height / 2 + 50) * (95 + random.below(11)) / 100
        };
        let day = run(&rules, hill, 3_700, seed);
        let top = day.iter().map(|(_, replicas)| *replicas).max().unwrap();
        let turn = day.iter().position(|(_, replicas)| *replicas == top).unwrap();
        assert!(day[..=turn].is_sorted_by_key(|(_, replicas)| *replicas), "seed {seed}: {day:?}");
        assert!(day[turn..].is_sorted_by(|a, b| a.1 >= b.1), "seed {seed}: {day:?}");
        assert!((9..=11).contains(&top), "seed {seed}: {day:?}");
        assert!(day.last().unwrap().1 <= 3, "seed {seed}: {day:?}");
    }
}

#[test]
fn short_spike_scales_up_and_delays_scaling_down() {
    let load = |second: u64, _: &mut Random| if (100..110).contains(&second) { 500 } else { 80 };
    let changes = run(&rules(1, 8), load, 400, 1);
    assert_eq!(changes[0], (100, 5));
    assert_eq!(changes.len(), 2, "{changes:?}");
    // The spike ended at second 109, and counts as the peak for a whole cooldown after that.
    assert_eq!(changes[1], (170, 1));
}

#[test]
fn a_cooldown_of_hours_is_covered_by_a_bounded_history() {
    let (app, cooldown) = (AppName::parse("web").unwrap(), Duration::from_secs(3 * 3600));
    let mut history = DemandHistory::default();
    let mut peak_after = |seconds: std::ops::Range<u64>| {
        for second in seconds.clone() {
            let demand = Demand { connections: if second == 600 { 900 } else { 5 }, ..Demand::default() };
            history.record(&app, demand, cooldown, Timestamp(second * 1000));
        }
        assert!(history.0[&app].len() < 1_010, "{} samples", history.0[&app].len());
        history.summary(&app, cooldown, Timestamp(seconds.end * 1000)).peak.map(|peak| peak.connections)
    };
    assert_eq!(peak_after(0..10_000), None);
    assert_eq!(peak_after(10_000..11_000), Some(900));
    assert_eq!(peak_after(11_000..11_500), Some(5));
}

#[test]
fn the_cooldown_ends_on_time() {
    for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
        let rules = Autoscale { cooldown: setting, ..rules(2, 8) };
        for demand in [0, 750].map(connections) {
            let summary = DemandSummary { now: demand, peak: Some(demand) };
            let scales = [setting - Duration::from_nanos(1), setting]
                .map(|since| decide(&rules, 4, summary, Some(since)).is_some());
            assert_eq!(scales, [false, true], "{setting:?}");
        }
    }
}

#[test]
fn an_app_scales_up_during_a_rollout_and_after_a_failed_apply() {
    let tables = r#","placement":{"autoscale":{"min":1,"max":3,"target_connections":100}}"#;
    for has_failed in [false, true] {
        let (mut scenario, app) = (crate::balancer::testing::Scenario::default(), crate::testing::app("web"));
        scenario.apply("web", "80", tables, &[NodeId(1)]);
        scenario.roll_out("web");
        let generation = scenario.apply("web", "81", if has_failed { "" } else { tables }, &[NodeId(1)]);
        if has_failed {
            scenario.coordinate(Transition::RollBack { app: app.clone(), generation, reason: String::new() });
        }
        let (mut history, now) = (DemandHistory::default(), scenario.log.now);
        history.record(&app, connections(900), COOLDOWN, now);
        let planned = scale(&scenario.log.fleet, &scenario.observed, &history, now);
        assert!(matches!(planned[..], [Transition::Scale { replicas: 3, .. }]), "{planned:?}");
        scenario.coordinate(planned[0].clone());
    }
}

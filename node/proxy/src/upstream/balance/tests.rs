#![allow(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "small numbers")]

use std::{cell::Cell, net::SocketAddr};

use super::{
    p2c::{LeastConn, P2c, PeakEwma},
    round_robin::RoundRobin,
    *,
};
use crate::upstream::Endpoint;

mod hashing;

/// Returns test inputs for a load balancing decision: idle endpoints without latency samples, and a request without a
/// hash key.
fn candidates(set: &EndpointSet, random: u64) -> Candidates<'_> {
    Candidates { set, pending: &|_| 0, latency: &|_| None, key: None, tried: &[], random }
}

/// Builds a test set of upstream endpoints with the given weights. Only those whose index is in `down` are unavailable.
fn set(weights: &[u32], down: &[u32]) -> EndpointSet {
    let endpoint =
        |(i, &weight): (u16, &u32)| Endpoint::new(SocketAddr::from(([127, 0, 0, 1], i)), "t", weight);
    let available = (0..u32::try_from(weights.len()).unwrap()).filter(|i| !down.contains(i)).collect();
    EndpointSet::new((0..).zip(weights).map(endpoint).collect(), available)
}

/// Returns a source of reproducible random bits.
fn random(seed: u64) -> impl FnMut() -> u64 {
    let mut state = seed;
    move || {
        state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(state)
    }
}

/// Returns every load balancing strategy with its name and the function, if any, that precomputes its lookup data, such
/// as a hash ring.
fn all_strategies() -> Vec<(String, Box<dyn Balance>, Option<Layout>)> {
    let strategies = Strategies::default();
    let one = |name: &str| (name.to_owned(), strategies.get(name).unwrap(), strategies.layout(name));
    let all: Vec<_> = strategies.names().map(one).collect();
    assert_eq!(all.len(), 8);
    all
}

fn with_layout(set: EndpointSet, layout: Option<&Layout>) -> EndpointSet {
    match layout {
        Some(layout) => set.with_layout(layout),
        None => set,
    }
}

/// Counts how often each endpoint is picked while no requests are in progress.
fn shares(strategy: &dyn Balance, set: &EndpointSet, tried: &[u32], picks: usize, seed: u64) -> Vec<usize> {
    let mut random = random(seed);
    let mut shares = vec![0; set.endpoints.len()];
    for _ in 0..picks {
        let candidates = Candidates { tried, ..candidates(set, random()) };
        shares[strategy.pick(&candidates).unwrap() as usize] += 1;
    }
    shares
}

#[test]
fn a_pick_is_available_untried_and_of_nonzero_weight_or_none() {
    // This tries every subset of five endpoints as down, and every subset as tried. The last one has weight 0.
    let weights = [1, 100, 3, 50, 0];
    let members = |bits: u32| (0..5).filter(move |i| bits >> i & 1 == 1).collect::<Vec<u32>>();
    for (name, strategy, layout) in all_strategies() {
        let mut random = random(1);
        for down in 0..32 {
            let set = with_layout(set(&weights, &members(down)), layout.as_ref());
            for tried in 0..32 {
                let may_pick = !(down | tried) & 0b01111;
                for _ in 0..20 {
                    let tried = &members(tried)[..];
                    let pending = |i: usize| [3, 0, 2, 9, 0][i];
                    let candidates = Candidates { pending: &pending, tried, ..candidates(&set, random()) };
                    match strategy.pick(&candidates) {
                        Some(pick) => assert!(may_pick >> pick & 1 == 1, "{name}: {pick} of {may_pick:05b}"),
                        None => assert_eq!(may_pick, 0, "{name} picked no endpoint"),
                    }
                }
            }
        }
    }
}

#[test]
fn an_empty_set_yields_no_endpoint() {
    for (name, strategy, layout) in all_strategies() {
        for set in [EndpointSet::default(), with_layout(EndpointSet::default(), layout.as_ref())] {
            assert_eq!(strategy.pick(&candidates(&set, 7)), None, "{name}");
        }
    }
}

#[test]
fn an_idle_pool_is_balanced_by_weight() {
    let picks = 40_000;
    for (weights, down) in [
        (&[1, 1, 1][..], &[][..]),
        (&[100, 100], &[]),
        (&[1, 2, 3, 4], &[]),
        (&[300, 100], &[]),
        (&[50, 0, 25, 25], &[]),
        (&[7, 1, 1, 5], &[3]),
        (&[1000, 1], &[]),
    ] {
        let set = set(weights, down);
        let total: u32 = set.available.iter().map(|&i| weights[i as usize]).sum();
        // The hash strategies have tests of their own.
        for (name, strategy, _) in all_strategies().into_iter().filter(|(_, _, layout)| layout.is_none()) {
            for (i, share) in shares(&*strategy, &set, &[], picks, 2).into_iter().enumerate() {
                let is_available = set.available.contains(&u32::try_from(i).unwrap());
                let weight = if is_available { weights[i] } else { 0 };
                let expected = f64::from(weight) / f64::from(total);
                let got = share as f64 / picks as f64;
                // Allow five standard deviations of a random sample; round robin is well within that.
                let allowed = 5.0 * (expected * (1.0 - expected) / picks as f64).sqrt() + 1e-9;
                assert!(
                    (got - expected).abs() <= allowed,
                    "{name} {weights:?}: {i} got {got}, not {expected}"
                );
            }
        }
    }
}

#[test]
fn retries_are_balanced_by_weight_among_untried_endpoints() {
    let set = set(&[10, 20, 30, 40], &[]);
    for (name, strategy, _) in all_strategies() {
        let shares = shares(&*strategy, &set, &[3, 0], 10_000, 3);
        assert_eq!((shares[0], shares[3]), (0, 0), "{name}");
        assert!((3_500..4_500).contains(&shares[1]), "{name}: {shares:?}");
    }
}

#[test]
fn p2c_picks_the_less_loaded_of_two() {
    // With two endpoints both are always compared, so the sampling order cannot matter.
    for (weights, pending, expected) in [
        ([1, 1], [1, 0], 1),
        ([1, 1], [5, 6], 0),
        ([1, 1], [1000, 0], 1),
        // Load is relative to weight: 3 in flight with weight 4 is less than 1 with weight 1.
        ([4, 1], [3, 1], 0),
        ([4, 1], [5, 1], 1),
        ([100, 300], [1, 2], 1),
        ([u32::MAX, 1], [u32::MAX, u32::MAX], 0),
    ] {
        let set = set(&weights, &[]);
        let mut random = random(4);
        for _ in 0..100 {
            let pending = |i: usize| pending[i];
            let candidates = Candidates { pending: &pending, ..candidates(&set, random()) };
            assert_eq!(P2c.pick(&candidates), Some(expected), "{weights:?}");
            assert_eq!(LeastConn.pick(&candidates), Some(expected), "{weights:?}");
        }
    }
}

#[test]
fn p2c_keeps_a_small_weight_small_under_light_load() {
    let (set, mut random, pending) = (set(&[100, 1], &[]), random(5), |i: usize| [9, 0][i]);
    let picks = (0..10_000)
        .filter(|_| P2c.pick(&Candidates { pending: &pending, ..candidates(&set, random()) }) == Some(1));
    assert!((50..150).contains(&picks.count()));
}

#[test]
fn p2c_never_picks_the_most_loaded_of_many() {
    let set = set(&[1; 10], &[]);
    let mut random = random(5);
    for _ in 0..10_000 {
        let pending = |i: usize| if i == 6 { 2 } else { 1 };
        let candidates = Candidates { pending: &pending, ..candidates(&set, random()) };
        assert_ne!(P2c.pick(&candidates), Some(6));
    }
}

#[test]
fn p2c_keeps_a_busy_pool_balanced() {
    // The fullest bin of p2c stays within a few of the mean.
    let (low, high) = fill(&P2c, &[1; 50], 50_000, 6);
    assert!(low >= 990 && high <= 1010, "{low}..{high}");
}

#[test]
fn round_robin_picks_every_endpoint_once_per_round() {
    let set = set(&[1; 5], &[2]);
    let strategy = RoundRobin::default();
    for round in 0..10 {
        assert_eq!(shares(&strategy, &set, &[], 4, round), [1, 1, 0, 1, 1]);
    }
}

#[test]
fn round_robin_starts_at_a_random_endpoint() {
    let set = set(&[1; 8], &[]);
    let mut random = random(7);
    let first = |random| RoundRobin::default().pick(&candidates(&set, random)).unwrap();
    let starts: std::collections::BTreeSet<u32> = (0..200).map(|_| first(random())).collect();
    assert_eq!(starts.len(), 8);
}

#[test]
fn round_robin_continues_when_the_set_shrinks() {
    let strategy = RoundRobin::default();
    shares(&strategy, &set(&[1; 100], &[]), &[], 99, 8);
    assert_eq!(shares(&strategy, &set(&[1; 3], &[]), &[], 3, 8), [1, 1, 1]);
    assert_eq!(shares(&strategy, &set(&[1; 3], &[1]), &[], 4, 8), [2, 0, 2]);
}

#[test]
fn strategies_are_registered_and_looked_up_by_name() {
    struct Last;
    impl Balance for Last {
        fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
            candidates.set.available.last().copied()
        }
    }
    let mut strategies = Strategies::default();
    let named =
        ["least_conn", "maglev", "p2c", "peak_ewma", "random", "rendezvous", "ring_hash", "round_robin"];
    assert_eq!(strategies.names().collect::<Vec<_>>(), named);
    assert!(strategies.get("last").is_none());
    strategies.register("last", || Box::new(Last));
    assert_eq!(strategies.names().count(), 9);
    let last = strategies.get("last").unwrap();
    let set = set(&[1, 1, 1], &[2]);
    assert_eq!(last.pick(&candidates(&set, 0)), Some(1));
}

#[test]
fn a_layout_is_built_once_per_set_and_read_by_every_worker() {
    struct Table(u32);
    struct First;
    impl Balance for First {
        fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
            candidates.set.layout::<Table>().map(|table| table.0)
        }
    }
    let mut strategies = Strategies::default();
    strategies.register_with_layout("first", || Box::new(First), |set| Table(set.available[0]));
    let set = set(&[1, 1, 1], &[0]).with_layout(&strategies.layout("first").unwrap());
    for _worker in 0..2 {
        assert_eq!(strategies.get("first").unwrap().pick(&candidates(&set, 0)), Some(1));
    }
    assert!(set.layout::<String>().is_none());
    assert!(strategies.layout("p2c").is_none());
}

#[test]
fn weighted_round_robin_matches_the_weights_in_any_window_of_one_round() {
    for (weights, down) in [
        (&[2, 1][..], &[][..]),
        (&[3, 2, 1], &[]),
        (&[50, 30, 15, 5], &[]),
        (&[97, 53, 25, 12, 6, 3, 1], &[2]),
    ] {
        let set = set(weights, down);
        let round: u32 = set.available.iter().map(|&i| weights[i as usize]).sum();
        let strategy = RoundRobin::default();
        let mut random = random(9);
        let mut pick = || strategy.pick(&candidates(&set, random())).unwrap() as usize;
        let mut picks = std::collections::VecDeque::new();
        let mut counts = vec![0_u32; weights.len()];
        for _ in 0..3 * round {
            let next = pick();
            picks.push_back(next);
            counts[next] += 1;
            if picks.len() <= round as usize {
                continue;
            }
            counts[picks.pop_front().unwrap()] -= 1;
            for (endpoint, (&count, &weight)) in (0..).zip(counts.iter().zip(weights)) {
                let expected = if set.available.contains(&endpoint) { weight } else { 0 };
                // A pick that is due at the very edge of the window may fall on either side.
                assert!(count.abs_diff(expected) <= 1, "{weights:?}: {endpoint} was picked {count} times");
            }
        }
    }
}

#[test]
fn weighted_round_robin_interleaves_endpoints_evenly() {
    let set = set(&[5, 1, 1], &[]);
    let strategy = RoundRobin::default();
    let mut random = random(10);
    let picks: Vec<u32> = (0..70).map(|_| strategy.pick(&candidates(&set, random())).unwrap()).collect();
    for endpoint in [1, 2] {
        let positions: Vec<usize> = (0..70).filter(|&at| picks[at] == endpoint).collect();
        assert!(
            positions.windows(2).all(|two| (6..=8).contains(&(two[1] - two[0]))),
            "{endpoint}: {picks:?}"
        );
    }
}

#[test]
fn least_conn_picks_the_least_loaded_endpoint() {
    let mut random = random(11);
    for size in [1, 2, 10, 100] {
        let set = set(&vec![1; size], &[]);
        let least = random() as usize % size;
        for _ in 0..50 {
            let pending = |i: usize| if i == least { 3 } else { 4 + (i % 5) as u32 };
            let candidates = Candidates { pending: &pending, ..candidates(&set, random()) };
            assert_eq!(LeastConn.pick(&candidates), Some(u32::try_from(least).unwrap()));
        }
    }
}

/// Load balances simulated requests that never finish, and returns the lowest and the highest number of requests that
/// an endpoint received.
fn fill(strategy: &dyn Balance, weights: &[u32], balls: u32, seed: u64) -> (u32, u32) {
    let set = set(weights, &[]);
    let loads: Vec<Cell<u32>> = vec![Cell::new(0); weights.len()];
    let mut random = random(seed);
    for _ in 0..balls {
        let pending = |i: usize| loads[i].get();
        let candidates = Candidates { pending: &pending, ..candidates(&set, random()) };
        let pick = &loads[strategy.pick(&candidates).unwrap() as usize];
        pick.set(pick.get() + 1);
    }
    (loads.iter().min().unwrap().get(), loads.iter().max().unwrap().get())
}

#[test]
fn p2c_is_never_worse_than_random_and_least_conn_never_worse_than_p2c() {
    let strategies = Strategies::default();
    let by_name = |name| strategies.get(name).unwrap();
    let (random, p2c, least) = (by_name("random"), by_name("p2c"), by_name("least_conn"));
    for seed in 0..60 {
        let size = 2 + (mix(seed) % 60) as usize;
        let balls = 50 + (mix(seed + 1000) % 1000) as u32;
        let weights = vec![1; size];
        let fullest = |strategy: &dyn Balance| fill(strategy, &weights, balls, seed).1;
        let (one, two, all) = (fullest(&*random), fullest(&*p2c), fullest(&*least));
        assert!(all <= two && two <= one, "seed {seed}: {size} bins, {balls} balls: {one}, {two}, {all}");
    }
}

/// Simulates load balancing one request per millisecond over endpoints that serve requests sequentially, taking
/// `millis` milliseconds each (0 = fail immediately). Returns how many requests each endpoint received in the second
/// half of the simulation.
fn simulate(strategy: &dyn Balance, millis: &[u64], seed: u64) -> Vec<u32> {
    use crate::upstream::ewma::Latency;
    let set = set(&vec![100; millis.len()], &[]);
    let mut random = random(seed);
    let mut latency = vec![Latency::default(); millis.len()];
    let mut pending: Vec<Vec<u64>> = vec![Vec::new(); millis.len()];
    let mut shares = vec![0; millis.len()];
    const END: u64 = 8_000;
    for now in 0..END {
        for (endpoint, ends) in pending.iter_mut().enumerate() {
            for _ in ends.extract_if(.., |end| *end <= now) {
                let took = millis[endpoint];
                latency[endpoint].observe(now, (took * 1000) as f64 + 50.0, took == 0);
            }
        }
        let in_flight = |i: usize| u32::try_from(pending[i].len()).unwrap();
        let expected = |i: usize| latency[i].expected_micros(now);
        let candidates = Candidates { pending: &in_flight, latency: &expected, ..candidates(&set, random()) };
        let pick = strategy.pick(&candidates).unwrap() as usize;
        // An endpoint serves requests sequentially, so a longer queue means a longer wait.
        let begins = pending[pick].last().copied().unwrap_or(now).max(now);
        pending[pick].push(begins + millis[pick]);
        shares[pick] += u32::from(now >= END / 2);
    }
    shares
}

#[test]
fn peak_ewma_prefers_fast_endpoints_and_avoids_those_that_fail_fast() {
    for seed in 0..3 {
        let shares = simulate(&PeakEwma, &[3, 3, 30], seed);
        assert!(shares[2] * 8 < shares[0], "seed {seed}: the slow one of {shares:?}");
        // The third endpoint fails immediately: by response time alone it would be the fastest by far.
        let shares = simulate(&PeakEwma, &[3, 3, 0], seed);
        assert!(shares[2] * 20 < shares[0], "seed {seed}: the failing one of {shares:?}");
        // p2c ignores the outcome of requests, so the failing endpoint attracts them.
        let shares = simulate(&P2c, &[3, 3, 0], seed);
        assert!(shares[2] > shares[0], "seed {seed}: {shares:?}");
    }
}

#[test]
fn peak_ewma_returns_to_a_recovered_endpoint() {
    use crate::upstream::ewma::Latency;
    let set = set(&[100, 100], &[]);
    let mut recovered = Latency::default();
    recovered.observe(0, 50.0, true);
    let expected =
        |now: u64| move |i: usize| if i == 0 { Some(2_000.0) } else { recovered.expected_micros(now) };
    for (now, pick) in [(0, 0), (30_000, 0), (70_000, 1)] {
        let latency = expected(now);
        let candidates = Candidates { latency: &latency, ..candidates(&set, 5) };
        assert_eq!(PeakEwma.pick(&candidates), Some(pick), "after {now} ms");
    }
}

#[test]
fn peak_ewma_measures_a_new_endpoint_with_a_single_request() {
    let set = set(&[100, 100], &[]);
    let pending = Cell::new(0);
    let in_flight = |i: usize| if i == 1 { pending.get() } else { 0 };
    let latency = |i: usize| (i == 0).then_some(1_000.0);
    for expected in [1, 0, 0] {
        let candidates = Candidates { pending: &in_flight, latency: &latency, ..candidates(&set, 3) };
        let pick = PeakEwma.pick(&candidates).unwrap();
        assert_eq!(pick, expected);
        pending.set(pending.get() + u32::from(pick == 1));
    }
}

#[test]
fn a_spec_can_name_every_built_in_strategy() {
    for name in Strategies::default().names() {
        let policy: flotilla_spec::Policy = serde_json::from_value(name.into()).unwrap();
        assert_eq!(policy.name(), name);
    }
}

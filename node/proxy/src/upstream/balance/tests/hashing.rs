//! Tests of the guarantees of all hash strategies: equal keys get the same endpoint, shares follow the weights, and few
//! keys are remapped.

use super::*;

const NAMES: [&str; 3] = ["maglev", "ring_hash", "rendezvous"];
const KEYS: usize = 8_000;

/// Returns the index of the endpoint that the named hashing strategy picks for each test key.
fn owners(name: &str, set: EndpointSet) -> Vec<u32> {
    let strategies = Strategies::default();
    let set = set.with_layout(&strategies.layout(name).unwrap());
    let strategy = strategies.get(name).unwrap();
    assert!(strategy.wants_key());
    let pick = |key: usize| {
        // Nothing but the key may affect the pick.
        let (key, random) = (Some(hash(&key.to_be_bytes())), key as u64);
        strategy.pick(&Candidates { key, ..candidates(&set, random) }).unwrap()
    };
    (0..KEYS).map(pick).collect()
}

fn share(owners: &[u32], endpoint: u32) -> f64 {
    owners.iter().filter(|&&owner| owner == endpoint).count() as f64 / owners.len() as f64
}

fn remapped_share(before: &[u32], after: &[u32]) -> f64 {
    before.iter().zip(after).filter(|(one, other)| one != other).count() as f64 / before.len() as f64
}

/// Builds a test set of upstream endpoints with these port numbers, all of weight 100.
fn set_with_ports(numbers: &[u16], down: &[u16]) -> EndpointSet {
    let endpoint = |&number: &u16| Endpoint::new(SocketAddr::from(([10, 0, 0, 1], number)), "t", 100);
    let available = (0..).zip(numbers).filter(|(_, number)| !down.contains(number)).map(|(i, _)| i).collect();
    EndpointSet::new(numbers.iter().map(endpoint).collect(), available)
}

/// Maps the indexes of the endpoints that a load balancing test picked to their port numbers, which stay the same when
/// endpoints are added or removed.
fn owner_ports(owners: &[u32], numbers: &[u16]) -> Vec<u32> {
    owners.iter().map(|&owner| numbers[owner as usize].into()).collect()
}

#[test]
fn shares_follow_the_weights_within_the_bound_of_each_algorithm() {
    for (name, bound) in [("maglev", 0.03), ("ring_hash", 0.35), ("rendezvous", 0.05)] {
        for weights in [&[100; 5][..], &[100, 200, 300], &[10, 100, 1000], &[100; 40]] {
            let owners = owners(name, set(weights, &[]));
            let total: u32 = weights.iter().sum();
            for (endpoint, &weight) in (0..).zip(weights) {
                let ideal = f64::from(weight) / f64::from(total);
                // The keys are a random sample, so allow five standard deviations more.
                let sampling_error = 5.0 * (ideal / KEYS as f64).sqrt();
                let got = share(&owners, endpoint);
                assert!(
                    (got - ideal).abs() <= ideal * bound + sampling_error,
                    "{name} {weights:?}: {endpoint} has {got} of the keys, not {ideal}"
                );
            }
        }
    }
}

#[test]
fn removing_an_endpoint_remaps_its_keys_and_few_others() {
    // Largest share of all keys that may be remapped, besides those of the removed endpoint.
    for (name, bound) in [("maglev", 0.05), ("ring_hash", 0.0), ("rendezvous", 0.0)] {
        for size in [3, 10, 50] {
            let numbers: Vec<u16> = (1..=size).collect();
            let before = owners(name, set_with_ports(&numbers, &[]));
            let removed = size / 2 + 1;
            let after = owners(name, set_with_ports(&numbers, &[removed]));
            let removed_share = share(&before, u32::from(removed) - 1);
            let moved = remapped_share(&before, &after);
            assert!(moved >= removed_share, "{name} of {size}");
            assert!(
                moved <= removed_share + bound,
                "{name} of {size}: {moved} remapped, minimum {removed_share}"
            );
            // When the endpoint comes back, it gets exactly the keys that it had.
            assert_eq!(owners(name, set_with_ports(&numbers, &[])), before, "{name} of {size}");
        }
    }
}

#[test]
fn adding_an_endpoint_remaps_its_share_of_keys_and_few_others() {
    for (name, bound) in [("maglev", 0.05), ("ring_hash", 0.0), ("rendezvous", 0.0)] {
        for size in [3_u16, 10, 50] {
            let few: Vec<u16> = (1..=size).collect();
            let many: Vec<u16> = (1..=size + 1).collect();
            let before = owner_ports(&owners(name, set_with_ports(&few, &[])), &few);
            let after = owner_ports(&owners(name, set_with_ports(&many, &[])), &many);
            let (moved, got) = (remapped_share(&before, &after), share(&after, u32::from(size) + 1));
            assert!(moved <= got + bound, "{name} from {size}: {moved} remapped, minimum {got}");
        }
    }
}

#[test]
fn the_order_in_which_targets_are_listed_does_not_matter() {
    for name in NAMES {
        let (one, other) = ([1, 2, 3, 4, 5], [4, 2, 5, 1, 3]);
        let [one, other] =
            [one, other].map(|numbers| owner_ports(&owners(name, set_with_ports(&numbers, &[])), &numbers));
        assert_eq!(one, other, "{name}");
    }
}

#[test]
fn a_retry_goes_where_the_key_maps_without_the_first_endpoint() {
    let strategies = Strategies::default();
    for name in ["ring_hash", "rendezvous"] {
        let numbers: Vec<u16> = (1..=20).collect();
        let layout = strategies.layout(name).unwrap();
        let (set, strategy) =
            (set_with_ports(&numbers, &[]).with_layout(&layout), strategies.get(name).unwrap());
        for key in (0..50).map(mix) {
            let first = strategy.pick(&Candidates { key: Some(key), ..candidates(&set, 1) }).unwrap();
            let tried = &[first][..];
            let second = strategy.pick(&Candidates { key: Some(key), tried, ..candidates(&set, 1) });
            let without = set_with_ports(&numbers, &[u16::try_from(first).unwrap() + 1]).with_layout(&layout);
            assert_eq!(
                second,
                strategy.pick(&Candidates { key: Some(key), ..candidates(&without, 2) }),
                "{name}"
            );
        }
    }
}

#[test]
fn requests_without_a_key_are_spread_over_all_endpoints() {
    let strategies = Strategies::default();
    for name in NAMES {
        let set = set(&[100; 4], &[]).with_layout(&strategies.layout(name).unwrap());
        let shares = shares(&*strategies.get(name).unwrap(), &set, &[], 10_000, 12);
        assert!(shares.iter().all(|share| (1_500..3_500).contains(share)), "{name}: {shares:?}");
    }
}

#[test]
fn lookup_data_is_built_for_very_large_pools() {
    let strategies = Strategies::default();
    for name in NAMES {
        let set = set(&[100; 2_000], &[]).with_layout(&strategies.layout(name).unwrap());
        let strategy = strategies.get(name).unwrap();
        let owner = |key| strategy.pick(&Candidates { key: Some(key), ..candidates(&set, 1) }).unwrap();
        let seen: std::collections::BTreeSet<u32> = (0..100).map(mix).map(owner).collect();
        assert!(seen.len() > 90, "{name}: 100 keys map to only {} distinct endpoints", seen.len());
    }
}

/// Returns endpoints of weight 100, to which slow start or zones have given other weights.
fn reweighted(effective: &[u32]) -> EndpointSet {
    let chosen = (0..).zip(effective.iter().copied()).collect();
    let selection = crate::upstream::Selection { chosen, ..Default::default() };
    EndpointSet::from_selection(set(&vec![100; effective.len()], &[]).endpoints, selection)
}

#[test]
fn every_strategy_follows_the_effective_weights() {
    for (name, strategy, layout) in all_strategies() {
        for weights in [&[100, 1_000][..], &[500, 1_000, 1_000], &[700_000, 150_000, 150_000]] {
            let set = with_layout(reweighted(weights), layout.as_ref());
            let share = shares(&*strategy, &set, &[], KEYS, 1)[0] as f64 / KEYS as f64;
            let expected = f64::from(weights[0]) / f64::from(weights.iter().sum::<u32>());
            assert!((share - expected).abs() < 0.08, "{name}: {share} with {weights:?}");
        }
    }
}

#[test]
fn slow_start_moves_keys_only_to_the_starting_endpoint() {
    for (name, strays_max) in [("maglev", KEYS / 25), ("ring_hash", 0), ("rendezvous", 0)] {
        let steps = [set(&[100; 3], &[0]), reweighted(&[300, 1_000, 1_000]), set(&[100; 3], &[])];
        for pair in steps.map(|set| owners(name, set)).windows(2) {
            let strays = pair[0].iter().zip(&pair[1]).filter(|(from, to)| from != to && **to != 0).count();
            assert!(strays <= strays_max, "{name}: {strays}");
        }
    }
}

//! Random faults, and the most requests that `docs/rate-limiting.md` lets a rate limit allow during them.

use flotilla_chaos_tests::simulation::{limits::LimitFleet, random::Random};
use flotilla_spec::Rate;

pub(super) fn inject(fleet: &mut LimitFleet, random: &Random) {
    let size = fleet.running().len() as u64;
    let id = random.below(size) + 1;
    match random.below(6) {
        0 => fleet.start_node(id),
        1 => fleet.network.state().isolated = (1..=size).filter(|_| random.chance(40)).collect(),
        2 => _ = fleet.network.state().delays.insert(id, random.duration_up_to(600)),
        3 => fleet.network.state().unreliable_percent = random.below(10),
        4 => _ = fleet.network.state().blocked.insert([id, random.below(size) + 1]),
        _ => fleet.network.state().delays.clear(),
    }
}

pub(super) fn heal(fleet: &LimitFleet) {
    let network = &mut *fleet.network.state();
    (network.isolated, network.blocked, network.delays, network.unreliable_percent) = Default::default();
}

/// Asserts the bound of the section "When nodes fail": at worst, each node allows the whole limit.
#[track_caller]
pub(super) fn assert_within_bound(nodes: u64, allowed: u64, rate: &Rate, seconds: u64) {
    let bound = nodes * (u64::from(rate.burst) + u64::from(rate.per_second) * seconds);
    assert!(allowed <= bound, "{allowed} requests were allowed in {seconds} s, and the bound is {bound}");
}

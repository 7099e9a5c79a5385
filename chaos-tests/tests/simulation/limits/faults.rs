//! Random faults, and the most requests that `docs/rate-limiting.md` lets a rate limit allow during them.

use flotilla_chaos_tests::simulation::{limits::LimitFleet, random::Random};
use flotilla_node::proxy::config::RateConfig;

/// The faults that a simulation has injected.
#[derive(Default)]
pub(super) struct Faults {
    restarts: u64,
    partitions: u64,
}

impl Faults {
    pub(super) fn inject(&mut self, fleet: &mut LimitFleet, random: &Random) {
        let size = fleet.running().len() as u64;
        let id = random.below(size) + 1;
        match random.below(5) {
            0 => {
                self.restarts += 1;
                fleet.start_node(id);
            }
            1 => {
                self.partitions += 1;
                fleet.network.state().isolated = (1..=size).filter(|_| random.chance(40)).collect();
            }
            2 => _ = fleet.network.state().delays.insert(id, random.duration_up_to(600)),
            3 => fleet.network.state().unreliable_percent = random.below(10),
            _ => fleet.network.state().delays.clear(),
        }
    }

    pub(super) fn heal(fleet: &LimitFleet) {
        let mut network = fleet.network.state();
        (network.isolated, network.delays, network.unreliable_percent) = Default::default();
    }

    /// Asserts that one key was allowed no more requests in `seconds` than the sections "Accuracy" and "When nodes
    /// fail" state.
    #[track_caller]
    pub(super) fn assert_within_bound(
        &self,
        fleet: &LimitFleet,
        allowed: u64,
        rate: &RateConfig,
        seconds: u64,
    ) {
        let (nodes, burst, per_second) =
            (fleet.running().len() as u64, u64::from(rate.burst), u64::from(rate.per_second));
        let sustained = burst + per_second * seconds * 105 / 100;
        // While replies are late, each node allows what was left. That is charged afterwards, so it counts only once.
        let not_yet_charged = nodes * burst;
        // A new aggregator may refill the bucket, and miss one request of each holder of an escrow.
        let lost_state = (self.restarts + self.partitions) * (burst + nodes);
        // The sum of both sides is within the limit only after 1.5 s.
        let both_sides = self.partitions * per_second * 3 / 2;
        let bound = sustained + not_yet_charged + lost_state + both_sides;
        assert!(allowed <= bound, "{allowed} requests were allowed in {seconds} s, and the bound is {bound}");
    }
}

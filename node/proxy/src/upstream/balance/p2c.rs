//! Load-aware strategies: power of two choices (p2c), peak EWMA and least connections. Also contains weighted random.

use super::{Balance, Candidates, mix, sample};

/// Power of two choices: picks the less loaded of two random endpoints (Mitzenmacher 2001). This balances nearly as
/// well as comparing all endpoints, at the cost of comparing two.
///
/// Both endpoints are sampled by weight, and the one with fewer in-flight requests per unit of weight wins. On a tie
/// the first one wins, so traffic to an idle pool is distributed exactly by weight.
pub(super) struct P2c;

/// Picks the better of two random endpoints by expected wait: response time multiplied by the number of in-flight
/// requests, divided by weight.
///
/// The response time is a moving average that jumps to each peak and decays slowly (Finagle's "Peak EWMA"). A failure
/// counts as a slow response; otherwise an endpoint that fails immediately would look fast and attract all the traffic.
pub(super) struct PeakEwma;

/// Picks the endpoint with the fewest in-flight requests per unit of weight. In a large pool it compares only
/// `SAMPLE_SIZE_MAX` adjacent endpoints.
///
/// The scan starts at a weighted random endpoint and the first one wins a tie, so traffic to an idle pool is
/// distributed exactly by weight.
pub(super) struct LeastConn;

/// Picks a weighted random endpoint, regardless of load.
pub(super) struct Random;

/// Maximum number of endpoints that [`LeastConn`] compares per pick, which keeps a pick O(1). Beyond a few dozen, the
/// least loaded endpoint of a sample is as good as the least loaded of all (Mitzenmacher 2001, §1: each further choice
/// lowers the maximum load by at most a constant).
const SAMPLE_SIZE_MAX: usize = 128;

/// Assumed response time, in microseconds, of an endpoint that has a request in flight but has never responded. It is
/// very high, so that further requests go to other endpoints until the first response provides a measurement.
const UNKNOWN_LATENCY_MICROS: f64 = 1e9;

impl Balance for P2c {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        best_of_two(candidates, |endpoint| f64::from((candidates.pending)(endpoint)))
    }
}

impl Balance for PeakEwma {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        best_of_two(candidates, |endpoint| {
            let pending = f64::from((candidates.pending)(endpoint));
            match (candidates.latency)(endpoint) {
                Some(micros) => micros * (pending + 1.0),
                None => UNKNOWN_LATENCY_MICROS * pending,
            }
        })
    }

    fn wants_latency(&self) -> bool {
        true
    }
}

impl Balance for LeastConn {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let first = sample(candidates, None, candidates.random)?;
        let available = &candidates.set.available;
        let mut best = (available[first], load(candidates, first));
        let rest = (first + 1..available.len()).chain(0..first).take(SAMPLE_SIZE_MAX - 1);
        for entry in rest {
            if best.1 == 0.0 {
                break;
            }
            let load = load(candidates, entry);
            if load < best.1 && !candidates.tried.contains(&available[entry]) {
                best = (available[entry], load);
            }
        }
        Some(best.0)
    }
}

impl Balance for Random {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        sample(candidates, None, candidates.random).map(|entry| candidates.set.available[entry])
    }
}

/// Returns an endpoint's load: its number of in-flight requests divided by its weight.
fn load(candidates: &Candidates<'_>, entry: usize) -> f64 {
    let pending = (candidates.pending)(candidates.set.available[entry] as usize);
    f64::from(pending) / weight(candidates, entry)
}

fn weight(candidates: &Candidates<'_>, entry: usize) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "one weight is far below 2^52")]
    let weight = candidates.set.weighted_index.span(entry).1 as f64;
    weight
}

/// Samples two endpoints by weight and picks the one with the lower cost per unit of weight, or the first on a tie.
fn best_of_two(candidates: &Candidates<'_>, cost: impl Fn(usize) -> f64) -> Option<u32> {
    let available = &candidates.set.available;
    let first = sample(candidates, None, candidates.random)?;
    let Some(second) = sample(candidates, Some(first), mix(candidates.random)) else {
        return Some(available[first]);
    };
    // Cross-multiply to avoid a division.
    let [first_cost, second_cost] = [first, second].map(|entry| cost(available[entry] as usize));
    // The second sample must differ, so it is drawn far beyond a small weight, and being idle must not be enough.
    let is_better =
        second_cost.max(0.5) * weight(candidates, first) < first_cost * weight(candidates, second);
    Some(available[if is_better { second } else { first }])
}

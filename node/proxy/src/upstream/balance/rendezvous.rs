//! Weighted rendezvous hashing (Thaler and Ravishankar, 1996; Schindelhauer and Schomaker, 2005): every endpoint gets a
//! score for a key, and the highest score wins.
//!
//! This is exact where rings and tables are approximate: shares follow the weights, and a change remaps only the keys
//! it must. For pools of up to 128 endpoints, the winners are precomputed for each of 65,536 key buckets. Larger pools
//! compute the scores on each pick, which is O(n); `maglev` and `ring_hash` are better for those.

use super::{Balance, Candidates, hash_weights, mix, sample_by_key};
use crate::upstream::EndpointSet;

pub(super) struct Rendezvous;

/// Lookup data for rendezvous hashing: the eligible endpoints, and the precomputed highest-scoring endpoint for each
/// bucket of hash keys.
pub(super) struct Scores {
    endpoints: Vec<ScoredEndpoint>,
    is_uniform: bool,
    /// The endpoint with the highest rendezvous hashing score for each bucket of hash keys; empty for pools of more
    /// than [`PRECOMPUTED_ENDPOINTS_MAX`] endpoints.
    winners: Vec<u32>,
}

struct ScoredEndpoint {
    endpoint: u32,
    identity: u64,
    weight: f64,
}

/// Number of high bits of a hash key that select its bucket in the precomputed rendezvous hashing table.
const BUCKET_BITS: u32 = 16;
/// Maximum number of endpoints for which rendezvous hashing is precomputed, as a table that maps each range of key
/// hashes to an endpoint. At this size, building the table takes the control thread about 20 ms, or 200 ms with unequal
/// weights.
const PRECOMPUTED_ENDPOINTS_MAX: usize = 128;

impl Balance for Rendezvous {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let Some(scores) = candidates.set.layout::<Scores>() else { return sample_by_key(candidates) };
        let bucket = candidates.key.unwrap_or(candidates.random) >> (u64::BITS - BUCKET_BITS);
        let precomputed = usize::try_from(bucket).ok().and_then(|bucket| scores.winners.get(bucket));
        match precomputed {
            Some(winner) if !candidates.tried.contains(winner) => Some(*winner),
            // A retry goes to the second-highest score, which is where the key would map without the first endpoint.
            Some(_) => scores.winner(bucket, candidates.tried),
            None => scores.winner(candidates.key.unwrap_or(candidates.random), candidates.tried),
        }
    }

    fn wants_key(&self) -> bool {
        true
    }
}

impl Scores {
    pub(super) fn new(set: &EndpointSet) -> Self {
        let candidate = |(endpoint, weight): (u32, u32)| ScoredEndpoint {
            endpoint,
            identity: set.endpoints[endpoint as usize].identity(),
            weight: f64::from(weight),
        };
        let endpoints: Vec<ScoredEndpoint> = hash_weights(set).map(candidate).collect();
        let is_uniform = endpoints.windows(2).all(|pair| pair[0].weight == pair[1].weight);
        let mut scores = Self { endpoints, is_uniform, winners: Vec::new() };
        if set.endpoints.len() <= PRECOMPUTED_ENDPOINTS_MAX {
            scores.winners = (0..1 << BUCKET_BITS).map_while(|bucket| scores.winner(bucket, &[])).collect();
        }
        scores
    }

    fn winner(&self, key: u64, tried: &[u32]) -> Option<u32> {
        let key = mix(key);
        let untried = self.endpoints.iter().filter(|candidate| !tried.contains(&candidate.endpoint));
        // Both branches find the same winner: with equal weights, a higher hash gives a higher score.
        let best = match self.is_uniform {
            true => untried.max_by_key(|candidate| candidate.hash(key)),
            false => untried.max_by(|one, other| one.score(key).total_cmp(&other.score(key))),
        };
        best.map(|candidate| candidate.endpoint)
    }
}

impl ScoredEndpoint {
    fn hash(&self, key: u64) -> u64 {
        mix(self.identity ^ key) >> 11
    }

    /// Returns an endpoint's weighted rendezvous hashing score for a key: `-w / ln(u)`, where `w` is the weight and `u`
    /// is uniformly distributed in (0, 1) over endpoints and keys.
    fn score(&self, key: u64) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "53 bits fit exactly")]
        let unit = (self.hash(key) as f64 + 0.5) / (1_u64 << 53) as f64;
        -self.weight / unit.ln()
    }
}

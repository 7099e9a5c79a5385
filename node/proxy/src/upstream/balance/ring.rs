//! Consistent hashing on a ring (Karger et al., 1997): every endpoint has a number of points on the ring proportional
//! to its weight, and a key maps to the next point.
//!
//! When an endpoint is removed, only its own keys are remapped, each to a neighbour. The shares are less even than with
//! Maglev.

use super::{Balance, Candidates, hash_weights, mix, sample_by_key};
use crate::upstream::EndpointSet;

pub(super) struct RingHash;

/// The hash ring: its points in ascending order, each with the index of its endpoint.
pub(super) struct Ring(Vec<(u64, u32)>);

/// Number of points on the consistent hash ring for an endpoint with the default weight of 100. The endpoints' traffic
/// shares then vary by about 1/sqrt(160) = 8 %.
const POINTS_PER_ENDPOINT: u64 = 160;
const DEFAULT_WEIGHT_TENTHS: u64 = 1_000;
/// Maximum number of points on a consistent hash ring, at 16 bytes each. Larger pools get fewer points per endpoint.
const POINTS_MAX: usize = 1 << 20;

impl Balance for RingHash {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let Some(Ring(points)) = candidates.set.layout() else { return sample_by_key(candidates) };
        let key = candidates.key.unwrap_or(candidates.random);
        let start = points.partition_point(|&(point, _)| point < key);
        // Use the first point; on a retry, continue along the ring to the next untried endpoint.
        let mut clockwise = points[start..].iter().chain(&points[..start]);
        clockwise.find(|(_, endpoint)| !candidates.tried.contains(endpoint)).map(|&(_, endpoint)| endpoint)
    }

    fn wants_key(&self) -> bool {
        true
    }
}

impl Ring {
    pub(super) fn new(set: &EndpointSet) -> Self {
        // The number depends on all endpoints and not only on the available ones, so that no points move when another
        // endpoint fails.
        let per_endpoint = (POINTS_MAX / set.endpoints.len().max(1)) as u64;
        let mut points: Vec<(u64, u32)> = hash_weights(set)
            .flat_map(|(endpoint, weight)| {
                let count = (u64::from(weight) * POINTS_PER_ENDPOINT / DEFAULT_WEIGHT_TENTHS)
                    .clamp(1, per_endpoint.max(1));
                let identity = set.endpoints[endpoint as usize].identity();
                (0..count).map(move |number| (mix(identity ^ mix(number)), endpoint))
            })
            .collect();
        points.sort_unstable();
        Self(points)
    }
}

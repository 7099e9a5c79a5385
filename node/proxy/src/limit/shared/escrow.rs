//! A proxy's lease on one token of every bucket of a fleet-wide rate limit (its *escrow*).
//!
//! The aggregator reserves that token, so the proxy can allow the first request of a key without a round trip. When a
//! key needs the reserved tokens, the aggregator *recalls* it, and the proxy stops using the escrow for that key. Only
//! a proxy that sees many new keys requests an escrow, because a recall costs a message to every holder.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use super::{EscrowRequest, rate::SharedBuckets};
use crate::limit::{buckets::nanos, lock};

/// How long a proxy may use an escrow (one reserved token of each bucket of a fleet-wide rate limit) after it has
/// created the report that requested or renewed it.
pub const ESCROW_LEASE: Duration = Duration::from_secs(2);
/// Capacity of the table of keys for which the escrow of one fleet-wide rate limit has been recalled. A proxy that has
/// to evict one of them gives up its escrow.
pub const RECALLED_KEYS_MAX: usize = 1 << 16;
/// Number of requests for a key with a full bucket, within [`DEMAND_WINDOW`], from which a proxy requests an escrow.
const DEMAND_MIN: u64 = 32;
/// The period over which a proxy counts the requests that an escrow would decide without a round trip.
const DEMAND_WINDOW: Duration = Duration::from_secs(1);
/// How long a proxy keeps requesting an escrow after it has last reached [`DEMAND_MIN`].
const DEMAND_HOLD: Duration = Duration::from_secs(5);

/// This proxy's lease on one reserved token of each bucket of a fleet-wide rate limit. Times are in nanoseconds.
pub(super) struct Escrow {
    /// Identifies the escrow within this process, which may have several caches of one rate limit during a rollout.
    id: u64,
    /// When the lease on the reserved tokens ends; 0 if there is none.
    expires_at: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    window_start: u64,
    /// Number of requests for a key with a full bucket since `window_start`.
    demand: u64,
    /// Until when this proxy's reports request the escrow.
    wanted_until: u64,
    /// Whether the escrow was given up after the last report, so that the reply to that report must not renew it.
    is_released: bool,
}

/// The fleet-wide rate limits for which this proxy has requested an escrow, by the id of the escrow.
#[derive(Default)]
pub(super) struct Escrows {
    last_id: AtomicU64,
    requested: Mutex<BTreeMap<u64, Weak<SharedBuckets>>>,
}

impl Escrow {
    #[inline]
    pub(super) fn is_held(&self, now: u64) -> bool {
        now < self.expires_at.load(SeqCst)
    }

    /// Returns the request for the escrow that belongs in the next report; `None` if there is too little demand.
    /// `demand` is the number of requests for a key with a full bucket since the previous call.
    pub(super) fn request(&self, demand: u64, now: u64) -> Option<EscrowRequest> {
        let mut state = lock(&self.state);
        state.is_released = false;
        if now >= state.window_start + nanos(DEMAND_WINDOW) {
            (state.window_start, state.demand) = (now, 0);
        }
        state.demand += demand;
        if state.demand >= DEMAND_MIN {
            state.wanted_until = now + nanos(DEMAND_HOLD);
        }
        (now < state.wanted_until).then(|| EscrowRequest { id: self.id, is_held: self.is_held(now) })
    }

    /// Starts or renews the lease on the escrow, which the aggregator has granted for a report created at
    /// `requested_at`.
    pub(super) fn renew(&self, requested_at: u64) {
        let state = lock(&self.state);
        if !state.is_released {
            self.expires_at.store(requested_at + nanos(ESCROW_LEASE), SeqCst);
        }
    }

    /// Stops using the escrow until the aggregator grants it anew.
    pub(super) fn release(&self) {
        let mut state = lock(&self.state);
        state.is_released = true;
        self.expires_at.store(0, SeqCst);
    }
}

impl Escrows {
    /// Creates an escrow that is not held yet.
    pub(super) fn create(&self) -> Escrow {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        Escrow { id, expires_at: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Makes the rate limit `buckets` reachable for recalls of the escrow `id`.
    pub(super) fn register(&self, id: u64, buckets: &Arc<SharedBuckets>) {
        let mut requested = lock(&self.requested);
        if !requested.contains_key(&id) {
            requested.retain(|_, buckets| buckets.strong_count() > 0);
            requested.insert(id, Arc::downgrade(buckets));
        }
    }

    /// Returns the rate limit that has the escrow `id`; `None` if it is no longer configured.
    pub(super) fn get(&self, id: u64) -> Option<Arc<SharedBuckets>> {
        lock(&self.requested).get(&id)?.upgrade()
    }

    /// Stops using all escrows of this proxy until the aggregator grants them anew.
    pub(super) fn release_all(&self) {
        let all: Vec<_> = lock(&self.requested).values().filter_map(Weak::upgrade).collect();
        all.iter().for_each(|buckets| buckets.escrow.release());
    }
}

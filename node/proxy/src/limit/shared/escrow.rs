//! A proxy's *escrow*: its lease on one token of every bucket of a fleet-wide rate limit.
//!
//! The aggregator (the node that sums the usage of all nodes) reserves these tokens, so the proxy can allow the first
//! request for a key, such as a client address, without a round trip. When a key is so close to its limit that the
//! reserved tokens are needed, the aggregator *recalls* the key, and the proxy stops using the escrow for it. Only a
//! proxy that sees many new keys requests an escrow, because each recall costs a message to every proxy that holds one.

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
/// Maximum number of recalled keys that are tracked per fleet-wide rate limit. A recalled key, such as a client
/// address, is one for which a proxy must not use its reserved tokens (its escrow). A proxy that has to evict such a
/// key from its table gives up the whole escrow.
pub const RECALLED_KEYS_MAX: usize = 1 << 16;
/// The threshold at which a proxy requests an escrow for a fleet-wide rate limit: this many requests within
/// [`DEMAND_WINDOW`] whose key has a full token bucket. An escrow is one reserved token per bucket, with which the
/// proxy can allow such requests without a round trip to another node.
const DEMAND_MIN: u64 = 32;
/// The window over which a proxy counts requests for keys whose bucket of a fleet-wide rate limit is full. If there are
/// enough, the proxy requests an escrow: one reserved token per bucket, with which it can allow such requests without a
/// round trip to another node.
const DEMAND_WINDOW: Duration = Duration::from_secs(1);
/// How long a proxy keeps requesting an escrow (one reserved token per bucket of a fleet-wide rate limit) after the
/// number of requests that could use one last reached the threshold [`DEMAND_MIN`].
const DEMAND_HOLD: Duration = Duration::from_secs(5);

/// This proxy's lease on one reserved token of each bucket of a fleet-wide rate limit. Times are in nanoseconds.
pub(super) struct Escrow {
    /// Identifies this reservation of rate limit tokens (escrow) within the proxy process. During a rollout, one
    /// process may have several local caches of the same fleet-wide rate limit, each with its own escrow.
    id: u64,
    /// When this proxy's lease on its reserved tokens of a fleet-wide rate limit expires; 0 if it has no lease.
    expires_at: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    window_start: u64,
    /// Number of requests since `window_start` whose rate limit bucket was full. If there are enough, the proxy
    /// requests an escrow (one reserved token of each bucket), with which it can allow such requests without contacting
    /// the coordinating node.
    demand: u64,
    /// Until when this proxy's usage reports request an escrow: a lease on one token of each bucket of the fleet-wide
    /// rate limit.
    wanted_until: u64,
    /// Whether this proxy has given up its reserved tokens (escrow) of a fleet-wide rate limit since it sent its last
    /// usage report. If so, a renewal in the reply to that report must be ignored.
    is_released: bool,
}

/// The fleet-wide rate limits for which this proxy has requested an escrow, keyed by escrow id. An escrow reserves one
/// token of each of a limit's buckets, so that the proxy can allow a key's first request without contacting the node
/// that coordinates the limit.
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

    /// Returns the request to obtain or renew this proxy's escrow (one reserved token of each bucket of a fleet-wide
    /// rate limit), to be sent with the next usage report; `None` if too few client requests would benefit from it.
    /// `demand` is the number of client requests since the previous call whose token bucket was full.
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

    /// Starts or renews this proxy's lease on its reserved tokens of a fleet-wide rate limit, after the aggregating
    /// node has granted it. The lease runs from `requested_at`, when the proxy created the usage report that requested
    /// it.
    pub(super) fn renew(&self, requested_at: u64) {
        let state = lock(&self.state);
        if !state.is_released {
            self.expires_at.store(requested_at + nanos(ESCROW_LEASE), SeqCst);
        }
    }

    /// Stops using this proxy's escrow (one reserved token of each bucket of a fleet-wide rate limit) until the node
    /// that coordinates the limit grants it again.
    pub(super) fn release(&self) {
        let mut state = lock(&self.state);
        state.is_released = true;
        self.expires_at.store(0, SeqCst);
    }
}

impl Escrows {
    /// Creates an escrow (this proxy's lease on one reserved token of each bucket of a fleet-wide rate limit) with a
    /// new id. It cannot be used until the node that coordinates the limit grants it.
    pub(super) fn create(&self) -> Escrow {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        Escrow { id, expires_at: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Registers a fleet-wide rate limit's `buckets` under the id of its escrow (this proxy's lease on one token of
    /// each bucket), so that they can be found when the coordinating node recalls those tokens.
    pub(super) fn register(&self, id: u64, buckets: &Arc<SharedBuckets>) {
        let mut requested = lock(&self.requested);
        if !requested.contains_key(&id) {
            requested.retain(|_, buckets| buckets.strong_count() > 0);
            requested.insert(id, Arc::downgrade(buckets));
        }
    }

    /// Returns the token buckets of the fleet-wide rate limit that the escrow `id` belongs to; `None` if that limit is
    /// no longer configured. An escrow is this proxy's lease on one reserved token of each of the limit's buckets.
    pub(super) fn get(&self, id: u64) -> Option<Arc<SharedBuckets>> {
        lock(&self.requested).get(&id)?.upgrade()
    }

    /// Releases all escrows of this proxy: the tokens of fleet-wide rate limits that are reserved for it to use without
    /// a round trip. They stay unused until the node that tracks those limits grants them again.
    pub(super) fn release_all(&self) {
        let all: Vec<_> = lock(&self.requested).values().filter_map(Weak::upgrade).collect();
        all.iter().for_each(|buckets| buckets.escrow.release());
    }
}

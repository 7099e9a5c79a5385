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

/// How long a proxy's escrow for a fleet-wide rate limit is valid. An escrow reserves one token of each bucket, which
/// the proxy may use without a round trip. The time counts from when the proxy creates the usage report that requests
/// or renews the escrow.
pub const ESCROW_LEASE: Duration = Duration::from_secs(2);
/// Maximum number of recalled keys that a proxy tracks per fleet-wide rate limit. A proxy may hold one reserved token
/// of every key's bucket (its escrow). A recalled key, such as a client address, is one whose reserved token it must
/// not use. If the proxy cannot track all recalled keys, it gives up the whole escrow.
pub const RECALLED_KEYS_MAX: usize = 1 << 16;
/// Number of requests within [`DEMAND_WINDOW`] at which a proxy requests an escrow for a fleet-wide rate limit. Only
/// requests that find their bucket full of tokens count. An escrow is one token per bucket reserved for this proxy,
/// with which it can allow such requests without a round trip to another node.
const DEMAND_MIN: u64 = 32;
/// The window over which a proxy counts the requests whose key has a full token bucket under a fleet-wide rate limit.
/// If there are enough, the proxy reserves one token of every bucket (an escrow), so that it can allow such requests
/// without contacting another node.
const DEMAND_WINDOW: Duration = Duration::from_secs(1);
/// A busy proxy requests reserved tokens (an escrow) of a fleet-wide rate limit, so that it can allow requests without
/// contacting another node. This is how long it keeps renewing the reservation after its demand last reached the
/// threshold [`DEMAND_MIN`].
const DEMAND_HOLD: Duration = Duration::from_secs(5);

/// This proxy's lease on one reserved token of each bucket of a fleet-wide rate limit. Times are in nanoseconds.
pub(super) struct Escrow {
    /// Identifies this reservation of rate limit tokens (escrow) within the proxy process. During a rollout, one
    /// process may have several local caches of the same fleet-wide rate limit, each with its own escrow.
    id: u64,
    /// When this proxy's lease on tokens of a fleet-wide rate limit expires; 0 if it has no lease. The lease lets the
    /// proxy take one token from each bucket without contacting another node.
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
    /// The time until which this proxy keeps requesting an escrow from the node that coordinates a fleet-wide rate
    /// limit. An escrow reserves one token of each bucket, so that the proxy can allow a key's first request without a
    /// round trip.
    wanted_until: u64,
    /// Whether this proxy has released its lease on tokens of a fleet-wide rate limit since it sent its last usage
    /// report. If so, the reply to that report may still renew the lease, and that renewal must be ignored.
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

    /// Builds this proxy's request to obtain or renew a lease on one token of each bucket of a fleet-wide rate limit.
    /// The request is sent with the next usage report. Returns `None` if too few client requests would benefit from the
    /// lease.
    ///
    /// `demand` is the number of client requests that found their token bucket full since the previous call.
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

    /// Starts or extends the period in which this proxy may use the tokens reserved for it under a fleet-wide rate
    /// limit. Called when the node that coordinates the limit has granted the reservation. The period is counted from
    /// `requested_at`, the time at which the proxy requested it.
    pub(super) fn renew(&self, requested_at: u64) {
        let state = lock(&self.state);
        if !state.is_released {
            self.expires_at.store(requested_at + nanos(ESCROW_LEASE), SeqCst);
        }
    }

    /// Releases this proxy's lease on one token of each bucket of a fleet-wide rate limit. The proxy stops using those
    /// tokens until the node that coordinates the limit grants a new lease.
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

    /// Registers the token `buckets` of a fleet-wide rate limit under the id of its escrow, which is this proxy's lease
    /// on one token of each bucket. The id is used to find the buckets when the node that coordinates the limit revokes
    /// leased tokens.
    pub(super) fn register(&self, id: u64, buckets: &Arc<SharedBuckets>) {
        let mut requested = lock(&self.requested);
        if !requested.contains_key(&id) {
            requested.retain(|_, buckets| buckets.strong_count() > 0);
            requested.insert(id, Arc::downgrade(buckets));
        }
    }

    /// Returns the token buckets of the fleet-wide rate limit for which this proxy has requested the token reservation
    /// (escrow) `id`; `None` if that limit is no longer configured. A reservation lets the proxy take one token from
    /// each bucket without contacting another node.
    pub(super) fn get(&self, id: u64) -> Option<Arc<SharedBuckets>> {
        lock(&self.requested).get(&id)?.upgrade()
    }

    /// Releases all of this proxy's token reservations (escrows), which let it allow requests under fleet-wide rate
    /// limits without contacting the node that tracks these limits. The proxy uses no reserved tokens until that node
    /// grants a reservation again.
    pub(super) fn release_all(&self) {
        let all: Vec<_> = lock(&self.requested).values().filter_map(Weak::upgrade).collect();
        all.iter().for_each(|buckets| buckets.escrow.release());
    }
}

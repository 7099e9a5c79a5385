//! The messages between a proxy and the aggregator, the node that coordinates fleet-wide limits. Messages include each
//! limit's parameters, so the aggregator needs no configuration. They use durations instead of timestamps, so clocks
//! need not agree.

use std::sync::Arc;

use super::Quota;

/// The message that a proxy sends to the node that aggregates fleet-wide limits: its recent use of rate limits, and how
/// many permits of concurrency limits it needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub rates: Vec<RateReport>,
    pub leases: Vec<LeaseReport>,
}

/// A proxy's usage of one fleet-wide rate limit since its previous report to the node that aggregates all usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateReport {
    /// The id of the rate limit, which is the same on all proxies.
    pub id: u64,
    pub app: Arc<str>,
    pub quota: Quota,
    pub max_keys: u32,
    pub keys: Vec<KeyReport>,
    pub escrow: Option<EscrowRequest>,
    /// Whether the token buckets that this proxy caches for a fleet-wide rate limit may reflect a rate below the
    /// configured one, which is enforced while some nodes are unreachable.
    pub was_lowered: bool,
}

/// A proxy's request for an escrow: a lease on one token of each bucket of a fleet-wide rate limit, which the proxy may
/// use without waiting for the node that keeps the buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EscrowRequest {
    /// The id of the requested escrow, a lease that lets a proxy take one token from each bucket of a fleet-wide rate
    /// limit without contacting the coordinating node. The id is unique within the requesting process.
    pub id: u64,
    /// Whether the proxy only needs its escrow (a lease on one token of each rate limit bucket) renewed: it already
    /// holds the escrow, and knows all keys for which it must not use it.
    pub is_held: bool,
}

/// The keys of a fleet-wide rate limit for which a proxy must not use its escrow (its reserved token of each bucket),
/// because they are near the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recall {
    /// The hashes of the keys that are near a fleet-wide rate limit, and for which the proxy must therefore stop using
    /// its reserved tokens.
    pub keys: Vec<u64>,
    /// How long the proxy must not use its reserved tokens of a fleet-wide rate limit for the listed keys, in
    /// nanoseconds.
    pub duration: u64,
}

/// A proxy's report of the requests that it has allowed for one key of a fleet-wide rate limit since its previous
/// report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyReport {
    /// The hash of the rate limit key.
    pub key: u64,
    /// Number of requests that the reporting proxy has already allowed for this key of a fleet-wide rate limit. A
    /// negative number returns unused tokens. Zero means that one request is waiting for the aggregator (the node that
    /// sums all proxies' usage) to allow or reject it.
    pub allowed: i32,
    /// A lower bound on the time until a rate limit key's token bucket is full again, in milliseconds, according to the
    /// reporting proxy. The node that tracks fleet-wide usage recreates the bucket from this value if it has no state
    /// for the key.
    pub min_debt_millis: u32,
    /// How many milliseconds ago, as far as the reporting proxy knows, the key's token bucket began to refill the
    /// tokens that the reported requests used. The node that receives this rate limit usage report backdates the
    /// requests by this much, so that a delayed report does not limit the client for longer.
    pub age_millis: u32,
}

/// A proxy's report of how many permits of one fleet-wide concurrency limit it holds and needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseReport {
    /// The id of the concurrency limit, which is the same on all proxies.
    pub id: u64,
    pub app: Arc<str>,
    /// Maximum number of permits of this cluster-wide concurrency limit that all proxies together may use. A proxy
    /// reports 0 to release all permits allocated to it.
    pub limit: u32,
    /// Whether the node that allocates the permits of this fleet-wide concurrency limit should hand out unused ones to
    /// the proxies in advance, so that requests rarely have to wait for one.
    pub wants_spare: bool,
    /// Number of permits of a cluster-wide concurrency limit that this proxy uses or may still use: the larger of the
    /// number last granted to it and the number in use.
    pub held: u32,
    /// Number of permits of a fleet-wide concurrency limit that the proxy needs: its recent peak use, plus the requests
    /// that are waiting for one.
    pub demand: u32,
}

/// The reply to a proxy's usage report for fleet-wide rate and concurrency limits. It is sent by the node that
/// aggregates the usage of all proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The cluster-wide state of each rate limit, in reply to a proxy that has sent its request counts. The limits are
    /// in the same order as in the proxy's message.
    pub rates: Vec<RateReply>,
    /// The permits of fleet-wide concurrency limits that the coordinating node newly grants to a proxy in reply to its
    /// usage report. They may include limits that the report did not list.
    pub grants: Vec<Grant>,
}

/// The reply of the node that aggregates a shared rate limit: the current state of each key that a proxy has reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateReply {
    pub share: Share,
    /// Whether the fleet-wide rate limit may have been enforced at less than its configured rate, because some nodes
    /// are or recently were unreachable. A rejected client may then be within the configured limit.
    pub is_reduced: bool,
    /// The current token bucket state of each key in the proxy's usage report for a fleet-wide rate limit, in the same
    /// order as in the report.
    pub keys: Vec<KeyReply>,
    /// The reply to the proxy's request for an escrow: one reserved token in each bucket of a fleet-wide rate limit,
    /// which the proxy may use without a round trip. `Some` grants or renews the escrow, and lists the rate limit keys
    /// for which it must not be used. `None` if no escrow was requested or it was refused.
    pub escrow: Option<Recall>,
}

/// The state of one key of a fleet-wide rate limit, as returned by the aggregator (the node that sums the usage of all
/// nodes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyReply {
    /// The time until the token bucket of a rate limit key is fully replenished, in nanoseconds.
    pub debt: u64,
    /// Whether a waiting request is allowed under a fleet-wide rate limit, as decided by the node that counts the
    /// requests of all nodes.
    pub is_allowed: bool,
}

/// The number of permits of a fleet-wide concurrency limit that have been allocated to one proxy, and that it may use
/// from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The id of the fleet-wide concurrency limit whose permits are granted.
    pub id: u64,
    pub permits: u32,
    /// Whether all proxies together need more permits than the fleet-wide concurrency limit has. If not, a proxy that
    /// needs more permits than it was granted will receive them within a few round trips.
    pub is_saturated: bool,
}

/// The fraction of an app's cluster-wide limit that the aggregator (the node that coordinates such limits) may hand
/// out: the number of the app's nodes in contact with it, over the number of all the app's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub in_contact: u32,
    pub nodes: u32,
}

impl Share {
    /// Scales a rate limit down to the fraction of an app's nodes that are reachable. The result allows a burst of at
    /// least one request.
    pub fn of_quota(self, quota: Quota) -> Quota {
        let interval = quota.interval.saturating_mul(self.nodes.into()) / u64::from(self.in_contact.max(1));
        let interval = interval.max(1);
        Quota { interval, burst: quota.burst.max(interval) }
    }

    /// Returns the part of an app's fleet-wide concurrency `limit` that the node coordinating the limit may grant: the
    /// limit times the fraction of the app's nodes that it can reach, rounded up.
    pub fn of_permits(self, limit: u32) -> u32 {
        let permits = (u64::from(limit) * u64::from(self.in_contact)).div_ceil(self.nodes.max(1).into());
        u32::try_from(permits).unwrap_or(limit).min(limit)
    }
}

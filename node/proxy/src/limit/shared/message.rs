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
}

/// A proxy's report of the requests that it has allowed for one key of a fleet-wide rate limit since its previous
/// report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyReport {
    /// The hash of the rate limit key.
    pub key: u64,
    /// Number of requests that a proxy has already allowed for one key of a fleet-wide rate limit, as reported to the
    /// node that sums all proxies' usage. A negative number returns unused tokens to the key's bucket. Zero requests a
    /// decision from that node on one waiting request.
    pub allowed: i32,
    /// The reporting proxy's lower bound on the time until a rate limit key's token bucket is full again, in
    /// milliseconds. If the node that sums all proxies' usage has no bucket for the key, it recreates the bucket from
    /// this value.
    pub min_debt_millis: u32,
    /// An upper bound on the time since these requests arrived, in milliseconds.
    pub age_millis: u32,
}

/// A proxy's report of how many permits of one fleet-wide concurrency limit it holds and needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseReport {
    /// The id of the concurrency limit, which is the same on all proxies.
    pub id: u64,
    pub app: Arc<str>,
    /// The value of a fleet-wide concurrency limit: the number of permits that all proxies together may use. A proxy
    /// reports 0 here to release all permits that it holds.
    pub limit: u32,
    /// Whether the node that allocates the permits of this fleet-wide concurrency limit should hand out unused ones to
    /// the proxies in advance, so that requests rarely have to wait for one.
    pub wants_spare: bool,
    /// Number of permits of a fleet-wide concurrency limit that this proxy holds. This is the number last granted to
    /// the proxy or the number in use, whichever is larger.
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
    /// Less than the whole only in a minority of the nodes, where every request waits for a decision.
    pub share: Share,
    /// The current token bucket state of each key in the proxy's usage report for a fleet-wide rate limit, in the same
    /// order as in the report.
    pub keys: Vec<KeyReply>,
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

/// The fraction of an app's cluster-wide limit that the coordinating node (the aggregator) may hand out. It is the
/// number of the app's nodes that are in contact with the aggregator, divided by the total number of the app's nodes.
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

    /// Returns how many permits of an app's fleet-wide concurrency `limit` the coordinating node may grant. This is
    /// `limit` times the fraction of the app's nodes that the coordinating node can reach, rounded up.
    pub fn of_permits(self, limit: u32) -> u32 {
        let permits = (u64::from(limit) * u64::from(self.in_contact)).div_ceil(self.nodes.max(1).into());
        u32::try_from(permits).unwrap_or(limit).min(limit)
    }
}

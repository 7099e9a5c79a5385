//! App spec settings for the HTTP cache (RFC 9111).

use std::time::Duration;

use crate::table::{Table, secs};

/// The cache settings of an app or a route. A response's own cache headers take precedence over the durations.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Cache {
    /// Larger responses are forwarded without being stored.
    #[setting(default = 8 << 20)]
    pub max_object_size: u64,
    /// Lifetime of a response that states none; 0s = a tenth of the time since its Last-Modified.
    pub default_ttl: Duration,
    /// Longest lifetime that is derived from Last-Modified; 0s = such responses are not stored.
    #[setting(default = secs(600))]
    pub heuristic_max: Duration,
    /// How long a stale response is served while no target responds, unless it forbids that.
    #[setting(default = secs(60))]
    pub stale_if_unreachable: Duration,
    /// How long a request waits for a concurrent one with the same URL, before it goes to a target itself.
    #[setting(default = secs(5))]
    pub lock_timeout: Duration,
}

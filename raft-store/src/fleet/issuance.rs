//! What a new leader must know about the CAs in order to stay within their rate limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Blob, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuance {
    pub budgets: Budgets,
    /// Encrypted with the cluster's data key; empty if there is none.
    pub fallback_account: Blob,
}

/// By the URL of the CA's directory.
pub type Budgets = BTreeMap<String, Budget>;

/// A token bucket of new orders, and the pauses that the CA has requested. Times are on the cluster's monotonic clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Budget {
    /// When the bucket will be full again.
    pub full_at: Timestamp,
    pub pauses: Vec<Pause>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pause {
    pub scope: PauseScope,
    pub until: Timestamp,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseScope {
    Everything,
    /// All orders but the renewals that the CA has scheduled.
    CountedOrders,
    /// The first certificates for this name and those below it.
    Domain(String),
}

//! What a new leader must know about the CAs in order to stay within their rate limits.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Blob, Fleet, Timestamp};
use crate::Reply;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuance {
    pub budgets: Budgets,
    /// Encrypted with the cluster's data key; empty if there is none.
    pub fallback_account: Blob,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IssuanceChange {
    Budgets(Budgets),
    /// Stores the account with the fallback CA, as [`super::OrderChange::Account`] does for the first.
    FallbackAccount(Blob),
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

impl Fleet {
    pub(super) fn change_issuance(&mut self, change: &IssuanceChange) -> Reply {
        let issuance = Arc::make_mut(&mut self.issuance);
        match change {
            IssuanceChange::Budgets(budgets) => issuance.budgets.clone_from(budgets),
            IssuanceChange::FallbackAccount(account) => issuance.fallback_account.clone_from(account),
        }
        Reply::Done
    }
}

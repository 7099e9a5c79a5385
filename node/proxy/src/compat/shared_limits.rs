//! What released versions exported for escrows of fleet-wide rate limits.

use std::time::Duration;

use crate::limit::shared::{RateReport, SharedLimits};

/// Unused: proxies hold no escrows.
pub const ESCROW_LEASE: Duration = Duration::from_secs(2);
/// Unused: proxies hold no escrows.
pub const RECALLED_KEYS_MAX: usize = 1 << 16;

/// Unused: proxies hold no escrows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EscrowRequest {
    pub id: u64,
    pub is_held: bool,
}

/// Unused: proxies hold no escrows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recall {
    pub keys: Vec<u64>,
    pub duration: u64,
}

impl SharedLimits {
    /// Always returns `None`: proxies hold no escrows.
    pub fn recall(&self, _id: u64, _recall: &Recall) -> Option<RateReport> {
        None
    }
}

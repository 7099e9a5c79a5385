//! Decides when the expiry of a certificate is a problem.

use std::ops::Range;

use flotilla_raft_store::Timestamp;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const EXPIRY_WARNING_DAYS: u64 = 14;
const EXPIRY_CRITICAL_DAYS: u64 = 3;

/// A health warning that a certificate has expired or is about to expire.
pub struct Expiry {
    /// The part of an expiry message that follows the certificate's name: `has expired`, `expires in 5 days`.
    pub text: String,
    pub is_critical: bool,
}

/// Checks whether a certificate has expired or is about to. `valid` is its validity period, in milliseconds since the
/// Unix epoch.
///
/// No warning is given before the last quarter of the certificate's lifetime. This avoids false warnings for
/// short-lived certificates, which are normally renewed when a third is left.
pub fn expiry(valid: Range<u64>, now: Timestamp) -> Option<Expiry> {
    let (lifetime, remaining) = (valid.end.saturating_sub(valid.start), valid.end.checked_sub(now.0));
    let text = match remaining {
        None => "has expired".to_owned(),
        Some(remaining) if remaining >= (EXPIRY_WARNING_DAYS * DAY_MS).min(lifetime / 4) => return None,
        Some(remaining) if remaining < 2 * DAY_MS => format!("expires in {} h", remaining * 24 / DAY_MS),
        Some(remaining) => format!("expires in {} days", remaining / DAY_MS),
    };
    let is_critical =
        remaining.is_none_or(|remaining| remaining < (EXPIRY_CRITICAL_DAYS * DAY_MS).min(lifetime / 8));
    Some(Expiry { text, is_critical })
}

//! Records which token refreshes are in progress, and how recent ones ended. Reads no clock and performs no I/O.
//!
//! A provider that rotates refresh tokens ends the session if one is used twice (RFC 9700 §4.14.2). So only the caller
//! that holds a refresh's lease contacts the provider, and all others use its outcome.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use tokio::time::Instant;

use crate::Digest;

/// How long the holder of a refresh lease may take before another caller gets the lease. It exceeds the timeouts of all
/// provider calls of one refresh together.
pub(crate) const LEASE: Duration = Duration::from_secs(50);
/// How long the outcome of a refresh is kept for requests that still carry the session's previous cookie.
const RETENTION: Duration = Duration::from_secs(3_600);
/// How long a session is not refreshed again after the provider was unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum size of one table of token refreshes, in bytes. Beyond it, the oldest entries are evicted.
const BYTES_MAX: usize = 32 << 20;
/// The approximate memory of an entry in the table of token refreshes, without its session, in bytes.
const ENTRY_BYTES: usize = 192;

/// How one refresh of a session's tokens ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefreshOutcome {
    /// The tokens were refreshed. Holds the new session, encrypted as in its cookie.
    Refreshed(String),
    /// The provider rejected the refresh token, so the session has ended.
    Rejected,
    /// The provider could not be reached, so the session continues with its old tokens.
    Unavailable,
}

/// The reply to a caller that wants to refresh a session's tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The caller now holds the refresh's lease, and must publish the outcome.
    Granted,
    /// Another caller has held the refresh's lease since this time.
    Busy(Instant),
    Finished(RefreshOutcome),
}

/// The leases and outcomes of token refreshes, by a digest of the session's id and its number of refreshes so far.
#[derive(Default)]
pub struct RefreshTable {
    entries: HashMap<Digest, Entry>,
    /// The keys of all entries by their serial number, which is the order of eviction.
    order: BTreeMap<u64, Digest>,
    next_serial: u64,
    bytes: usize,
}

struct Entry {
    serial: u64,
    written: Instant,
    /// How the refresh ended; `None` while it is in progress.
    outcome: Option<RefreshOutcome>,
}

impl RefreshTable {
    /// Takes the lease of a refresh, unless another caller holds it or the refresh has finished.
    pub fn claim(&mut self, key: Digest, now: Instant) -> Claim {
        match self.entries.get(&key).filter(|entry| !entry.is_expired(now)) {
            Some(Entry { outcome: Some(outcome), .. }) => Claim::Finished(outcome.clone()),
            Some(Entry { outcome: None, written, .. }) => Claim::Busy(*written),
            None => {
                self.insert(key, None, now);
                Claim::Granted
            }
        }
    }

    /// Records the outcome of a refresh, and releases its lease. A successful refresh is never overwritten.
    pub fn publish(&mut self, key: Digest, outcome: RefreshOutcome, now: Instant) {
        let current = self.entries.get(&key).filter(|entry| !entry.is_expired(now));
        if !current.is_some_and(|entry| matches!(entry.outcome, Some(RefreshOutcome::Refreshed(_)))) {
            self.insert(key, Some(outcome), now);
        }
    }

    fn insert(&mut self, key: Digest, outcome: Option<RefreshOutcome>, now: Instant) {
        self.remove(key);
        let entry = Entry { serial: self.next_serial, written: now, outcome };
        (self.next_serial, self.bytes) = (self.next_serial + 1, self.bytes + entry.bytes());
        self.order.insert(entry.serial, key);
        self.entries.insert(key, entry);
        while let Some((_, &oldest)) = self.order.first_key_value()
            && (self.bytes > BYTES_MAX || self.entries[&oldest].is_expired(now))
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, key: Digest) {
        if let Some(entry) = self.entries.remove(&key) {
            self.order.remove(&entry.serial);
            self.bytes -= entry.bytes();
        }
    }
}

impl Entry {
    fn is_expired(&self, now: Instant) -> bool {
        let lifetime = match self.outcome {
            None => LEASE,
            Some(RefreshOutcome::Unavailable) => RETRY_DELAY,
            Some(RefreshOutcome::Refreshed(_) | RefreshOutcome::Rejected) => RETENTION,
        };
        now >= self.written + lifetime
    }

    fn bytes(&self) -> usize {
        match &self.outcome {
            Some(RefreshOutcome::Refreshed(session)) => ENTRY_BYTES + session.len(),
            Some(RefreshOutcome::Rejected | RefreshOutcome::Unavailable) | None => ENTRY_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Digest = Digest(1);

    #[test]
    fn one_caller_refreshes_and_the_others_get_its_outcome() {
        let (mut table, now) = (RefreshTable::default(), Instant::now());
        let refreshed = RefreshOutcome::Refreshed("new".to_owned());
        assert_eq!([table.claim(KEY, now), table.claim(KEY, now)], [Claim::Granted, Claim::Busy(now)]);
        table.publish(KEY, refreshed.clone(), now);
        table.publish(KEY, RefreshOutcome::Rejected, now);
        assert_eq!(table.claim(KEY, now + LEASE), Claim::Finished(refreshed));
        assert_eq!(table.claim(KEY, now + RETENTION), Claim::Granted);
    }

    #[test]
    fn a_refresh_is_repeated_after_a_crash_or_an_outage() {
        let (mut table, now) = (RefreshTable::default(), Instant::now());
        assert_eq!([table.claim(KEY, now), table.claim(KEY, now + LEASE)], [Claim::Granted, Claim::Granted]);
        table.publish(KEY, RefreshOutcome::Unavailable, now + LEASE);
        assert_eq!(table.claim(KEY, now + LEASE), Claim::Finished(RefreshOutcome::Unavailable));
        assert_eq!(table.claim(KEY, now + LEASE + RETRY_DELAY), Claim::Granted);
    }

    #[test]
    fn a_full_table_evicts_its_oldest_entries() {
        let (mut table, now) = (RefreshTable::default(), Instant::now());
        for key in 0..40 {
            table.publish(Digest(key), RefreshOutcome::Refreshed("x".repeat(1 << 20)), now);
        }
        assert!(table.bytes <= BYTES_MAX && table.entries.len() == 31 && table.order.len() == 31);
        assert!(matches!(table.claim(Digest(39), now), Claim::Finished(_)));
        assert_eq!(table.claim(Digest(0), now), Claim::Granted);
    }
}

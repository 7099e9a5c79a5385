//! Records which OAuth token refreshes of OpenID Connect sessions are in progress, and how recent ones ended. Reads no
//! clock and performs no I/O.
//!
//! A provider that rotates refresh tokens ends the session if a token is used twice (RFC 9700 §4.14.2). So one caller
//! gets an exclusive lease on each refresh and contacts the provider, and all other callers reuse its result.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use tokio::time::Instant;

use crate::Digest;

/// How long the lease (lock) on an OpenID Connect token refresh lasts before another caller can take it. It is longer
/// than the sum of the timeouts of all calls to the OpenID provider in one refresh.
pub(crate) const LEASE: Duration = Duration::from_secs(50);
/// How long the outcome of an OpenID Connect token refresh is kept, so that requests that still carry the session
/// cookie from before the refresh can use it.
const RETENTION: Duration = Duration::from_secs(3_600);
/// Delay before retrying the token refresh of an OpenID Connect session after the provider was unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum size in bytes of one table that tracks the OpenID Connect token refreshes of sessions and their outcomes.
/// Beyond it, the oldest entries are evicted.
const BYTES_MAX: usize = 32 << 20;
/// The approximate size of one entry in the table of OIDC token refreshes, in bytes, excluding the refreshed session
/// that the entry may hold.
const ENTRY_BYTES: usize = 192;

/// The outcome of one attempt to refresh the tokens of an OpenID Connect session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefreshOutcome {
    /// The tokens were refreshed. Holds the new session, encrypted as in its cookie.
    Refreshed(String),
    /// The provider rejected the refresh token, so the session has ended.
    Rejected,
    /// The token refresh failed because the OpenID provider was unreachable, so the user's session continues with its
    /// old tokens.
    Unavailable,
}

/// The result of an attempt to acquire the lease for refreshing an OIDC session's tokens. Only the lease holder
/// contacts the OpenID provider, so that no refresh token is used twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The caller now holds the exclusive lease to refresh the OpenID Connect session's tokens, and must publish the
    /// outcome of that refresh.
    Granted,
    /// Another caller is already refreshing this OIDC session's tokens, and has held the lease for that since the given
    /// time.
    Busy(Instant),
    Finished(RefreshOutcome),
}

/// Tracks OpenID Connect token refreshes: a lease for each one in progress, so that it runs only once, and the outcome
/// of each finished one. The key is a digest of the session's id and its number of refreshes so far.
#[derive(Default)]
pub struct RefreshTable {
    entries: HashMap<Digest, Entry>,
    /// The keys of all entries in the table of token refreshes, by serial number. Entries are evicted in this order.
    order: BTreeMap<u64, Digest>,
    next_serial: u64,
    bytes: usize,
}

struct Entry {
    serial: u64,
    written: Instant,
    /// The result of the OAuth token refresh; `None` while it is in progress.
    outcome: Option<RefreshOutcome>,
}

impl RefreshTable {
    /// Tries to take the lease (lock) that allows one caller to perform the OpenID Connect token refresh identified by
    /// `key`. The lease is not granted if another caller holds it. If the refresh has already finished, its outcome is
    /// returned instead.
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

    /// Records the outcome of an OpenID Connect token refresh, and releases the lease that kept others from running the
    /// same refresh. The outcome of a successful refresh is never overwritten.
    pub fn publish(&mut self, key: Digest, outcome: RefreshOutcome, now: Instant) {
        let current = self.entries.get(&key).filter(|entry| !entry.is_expired(now));
        if !current.is_some_and(|entry| matches!(entry.outcome, Some(RefreshOutcome::Refreshed(_)))) {
            self.insert(key, Some(outcome), now);
        }
    }

    /// Returns the key, the age and the new session of each successful refresh, oldest first.
    pub(crate) fn results(&self, now: Instant) -> impl Iterator<Item = (Digest, Duration, &str)> {
        self.order.values().filter_map(move |key| {
            let entry = &self.entries[key];
            let Some(RefreshOutcome::Refreshed(session)) = &entry.outcome else { return None };
            Some((*key, now - entry.written, session.as_str()))
        })
    }

    /// Without an outcome, starts or renews the lease.
    pub(crate) fn insert(&mut self, key: Digest, outcome: Option<RefreshOutcome>, now: Instant) {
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

//! The state that the relying parties of one process share: logouts, and token refreshes.
//!
//! A cluster extends both to all its nodes by handling [`ClusterRequest`]s. The store itself knows of no other node.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock},
    time::Duration,
};

use ring::digest;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::{
    Settings,
    refresh_table::{Claim, RefreshOutcome, RefreshTable},
};

/// Number of recorded logouts from which a process refuses further ones of realms that exceed their reserve.
const REVOCATIONS_SOFT_MAX: usize = 100_000;
/// Number of logouts that each realm can record even if other realms have used up the shared limit.
const REVOCATIONS_RESERVE: usize = 2_000;
/// Number of recorded logouts from which a process refuses further ones of all realms.
const REVOCATIONS_MAX: usize = 200_000;
/// How long the cluster may take to grant the lease of a token refresh, or to replicate a logout.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests that wait for the cluster. Beyond it, refreshes are postponed and logouts fail.
const QUEUE_MAX: usize = 1_024;

/// A truncated SHA-256 digest that identifies sessions or a token refresh, without revealing a user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u128);

/// The record of a logout, which makes session cookies invalid before they expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// Identifies the sessions that end: one session, those of one session at the provider, or those of one user.
    pub key: Digest,
    /// Only sessions whose first ID token was issued at or before this time end, in Unix seconds of the provider's clock.
    pub issued_until: u64,
    /// How long the record must be kept, which is until all affected sessions have expired.
    pub lifetime: Duration,
}

/// A request from a relying party to the cluster that its process belongs to.
#[derive(Debug)]
pub enum ClusterRequest {
    /// Take the cluster-wide lease of a token refresh. The reply is `None` once this process holds the lease, or else the
    /// outcome of the refresh that another process has made.
    Claim { key: Digest, reply: oneshot::Sender<Option<RefreshOutcome>> },
    /// Pass the outcome of a token refresh to the other nodes, and release its lease.
    Publish { key: Digest, outcome: RefreshOutcome, done: oneshot::Sender<()> },
    /// Save a logout, and apply it on all nodes.
    Revoke { revocation: Revocation, done: oneshot::Sender<()> },
}

/// The logouts and token refreshes of all OpenID Connect sessions in one process.
#[derive(Default)]
pub struct SessionStore {
    revocations: RwLock<Revocations>,
    refreshes: Mutex<RefreshTable>,
    /// Wakes the requests that wait for a token refresh whenever one has finished.
    pub(crate) refresh_finished: Notify,
    cluster: OnceLock<mpsc::Sender<ClusterRequest>>,
}

#[derive(Default)]
struct Revocations {
    /// For each key of revoked sessions, the latest issue time that is revoked, and when the record may be deleted.
    by_key: HashMap<Digest, (u64, Instant)>,
    by_expiry: BTreeSet<(Instant, Digest)>,
    count_by_realm: HashMap<u128, usize>,
}

/// Why a logout could not be recorded on all nodes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RevokeError {
    #[error("too many logouts are recorded")]
    Full,
    #[error("this process is shutting down or overloaded, and cannot notify the other nodes")]
    NotReplicated,
}

impl Digest {
    /// Hashes `parts` together with the identity of a client, so that no client can affect the sessions of another.
    pub(crate) fn of(settings: &Settings, parts: &[&str]) -> Digest {
        let hash = |parts: &[&str]| {
            let mut context = digest::Context::new(&digest::SHA256);
            for part in std::iter::once(&&*settings.realm).chain(parts) {
                context.update(&(part.len() as u64).to_be_bytes());
                context.update(part.as_bytes());
            }
            u128::from_be_bytes(*context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
        };
        let of_client = hash(&[&[&*settings.issuer, &*settings.client_id], parts].concat());
        Digest((hash(&[]) << 96) | (of_client >> 32))
    }

    /// Returns the 32 bits that are the same in all digests of one realm.
    fn realm(self) -> u128 {
        self.0 >> 96
    }
}

impl Revocations {
    fn is_full_for(&self, key: Digest) -> bool {
        let has_reserve =
            self.count_by_realm.get(&key.realm()).is_none_or(|count| *count < REVOCATIONS_RESERVE);
        self.by_key.len() >= if has_reserve { REVOCATIONS_MAX } else { REVOCATIONS_SOFT_MAX }
    }
}

impl SessionStore {
    /// Makes this store part of a cluster, and returns the requests that the cluster must handle; `None` after the first
    /// call. Once the receiver is dropped, this process refreshes no more tokens.
    pub fn join_cluster(&self) -> Option<mpsc::Receiver<ClusterRequest>> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.cluster.set(sender).ok().map(|()| receiver)
    }

    /// Applies logouts to this process only, such as those that another node has recorded.
    pub fn apply(&self, revocations: impl IntoIterator<Item = Revocation>) {
        let now = Instant::now();
        let Revocations { by_key, by_expiry, count_by_realm } =
            &mut *self.revocations.write().unwrap_or_else(PoisonError::into_inner);
        while let Some(&(expires, key)) = by_expiry.first()
            && expires <= now
        {
            by_expiry.pop_first();
            by_key.remove(&key);
            count_by_realm.entry(key.realm()).and_modify(|count| *count -= 1);
        }
        for Revocation { key, issued_until, lifetime } in revocations {
            let entry = by_key.entry(key).or_insert_with(|| {
                *count_by_realm.entry(key.realm()).or_default() += 1;
                (0, now)
            });
            by_expiry.remove(&(entry.1, key));
            *entry = (entry.0.max(issued_until), entry.1.max(now + lifetime));
            by_expiry.insert((entry.1, key));
        }
    }

    pub(crate) fn is_revoked(&self, keys: impl IntoIterator<Item = Digest>, issued_at: u64) -> bool {
        let all = self.revocations.read().unwrap_or_else(PoisonError::into_inner);
        !all.by_key.is_empty()
            && keys.into_iter().any(|key| all.by_key.get(&key).is_some_and(|(until, _)| issued_at <= *until))
    }

    /// Records a logout, and returns once the cluster has passed it to the other nodes.
    pub(crate) async fn revoke(&self, mut revocation: Revocation) -> Result<(), RevokeError> {
        // Deletes expired records, which must not count towards the limit.
        self.apply([]);
        {
            let all = self.revocations.read().unwrap_or_else(PoisonError::into_inner);
            match all.by_key.get(&revocation.key) {
                // A replayed logout token must not replace the record of a later one.
                Some((until, _)) => revocation.issued_until = revocation.issued_until.max(*until),
                None if all.is_full_for(revocation.key) => return Err(RevokeError::Full),
                None => {}
            }
        }
        self.apply([revocation]);
        self.call(|done| ClusterRequest::Revoke { revocation, done }).await.ok_or(RevokeError::NotReplicated)
    }

    /// Takes the lease of a token refresh among the requests of this process.
    pub(crate) fn claim_locally(&self, key: Digest) -> Claim {
        self.refreshes().claim(key, Instant::now())
    }

    /// Runs `refresh` unless another node does, and publishes the outcome. Returns it if this process has made the
    /// refresh. The caller must hold the local lease.
    pub(crate) async fn refresh_once(
        &self,
        key: Digest,
        refresh: impl Future<Output = RefreshOutcome>,
    ) -> Option<RefreshOutcome> {
        let elsewhere = self.call(|reply| ClusterRequest::Claim { key, reply }).await;
        let (outcome, is_own) = match elsewhere {
            Some(Some(outcome)) => (outcome, false),
            Some(None) => (refresh.await, true),
            // Without the cluster's lease, the refresh token could be used twice.
            None => (RefreshOutcome::Unavailable, false),
        };
        self.refreshes().publish(key, outcome.clone(), Instant::now());
        self.refresh_finished.notify_waiters();
        let outcome = is_own.then_some(outcome)?;
        self.call(|done| ClusterRequest::Publish { key, outcome: outcome.clone(), done }).await;
        Some(outcome)
    }

    /// Sends a request to the cluster and returns its reply; `None` if there is none in time. Without a cluster, the
    /// reply is the type's default.
    async fn call<T: Default>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ClusterRequest,
    ) -> Option<T> {
        let Some(cluster) = self.cluster.get() else { return Some(T::default()) };
        let (reply, receiver) = oneshot::channel();
        cluster.try_send(request(reply)).ok()?;
        timeout(CLUSTER_TIMEOUT, receiver).await.ok()?.ok()
    }

    fn refreshes(&self) -> MutexGuard<'_, RefreshTable> {
        self.refreshes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn revocation(key: u128, issued_until: u64) -> Revocation {
        Revocation { key: Digest(key), issued_until, lifetime: Duration::from_secs(60) }
    }

    #[test]
    fn a_logout_ends_earlier_sessions_only_and_a_replay_changes_nothing() {
        let store = SessionStore::default();
        store.apply([revocation(1, 100), revocation(1, 50)]);
        let is_revoked = |key, issued_at| store.is_revoked([Digest(0), Digest(key)], issued_at);
        assert_eq!([is_revoked(1, 100), is_revoked(1, 101), is_revoked(2, 100)], [true, false, false]);
    }

    #[test]
    fn a_realm_that_fills_the_store_does_not_block_the_logouts_of_others() {
        let store = SessionStore::default();
        store.apply((1..REVOCATIONS_SOFT_MAX as u128).map(|key| revocation(key, 1)));
        store.apply([Revocation { lifetime: Duration::ZERO, ..revocation(0, 1) }]);
        let revoke = |key| store.revoke(revocation(key, 2)).now_or_never().unwrap();
        assert_eq!([revoke(1 << 90), revoke(0), revoke(1)], [Ok(()), Err(RevokeError::Full), Ok(())]);
        assert_eq!(revoke(1 << 96), Ok(()));
    }

    #[test]
    fn a_process_that_has_left_its_cluster_uses_no_refresh_token() {
        let store = SessionStore::default();
        drop(store.join_cluster());
        assert_eq!(
            store.refresh_once(Digest(1), async { RefreshOutcome::Rejected }).now_or_never(),
            Some(None)
        );
        assert_eq!(store.claim_locally(Digest(1)), Claim::Finished(RefreshOutcome::Unavailable));
        assert_eq!(store.revoke(revocation(1, 1)).now_or_never(), Some(Err(RevokeError::NotReplicated)));
    }
}

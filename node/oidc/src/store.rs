//! The state that all OpenID Connect clients (relying parties) of one process share: recorded logouts, and token
//! refreshes.
//!
//! This store is local to the process. To share logouts and coordinate refreshes across a cluster, the node handles the
//! [`ClusterRequest`]s that the store emits.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock},
    time::Duration,
};

use aws_lc_rs::digest;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::{
    Settings,
    refresh_table::{Claim, RefreshOutcome, RefreshTable},
};

/// Soft limit on the number of OIDC logouts that a process stores. Once it is reached, an app or other protected site
/// can record another logout only if it has fewer than `REVOCATIONS_RESERVE` stored.
const REVOCATIONS_SOFT_MAX: usize = 100_000;
/// Number of OpenID Connect logouts that each realm (what a login protects, such as an app) can always record, even if
/// other realms have used up the limit that all of them share.
const REVOCATIONS_RESERVE: usize = 2_000;
/// Hard limit on the total number of OpenID Connect logouts that a process stores. Each realm (an app or other site
/// that requires a login) normally has a guaranteed quota of logouts. Once this limit is reached, further logouts are
/// rejected even within that quota.
const REVOCATIONS_MAX: usize = 200_000;
/// Timeout for two OIDC session operations in the cluster: acquiring the lease that lets only one node refresh a
/// session's tokens, and replicating a logout.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued OpenID Connect operations that need other nodes: acquiring the exclusive right to refresh a
/// session's tokens, and replicating a logout. While the queue is full, refreshes are postponed and logouts fail.
const QUEUE_MAX: usize = 1_024;

/// A truncated SHA-256 digest used as a lookup key, either for the OpenID Connect sessions that a logout ends or for
/// one token refresh. It does not reveal the user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u128);

/// The record of a logout, which makes session cookies invalid before they expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// Identifies the OpenID Connect sessions that this logout ends: a single session, all that belong to one session
    /// at the provider (`sid`), or all of one user.
    pub key: Digest,
    /// The cutoff time of this OpenID Connect logout, in Unix seconds on the provider's clock. The logout ends only the
    /// sessions whose first ID token was issued at or before this time.
    pub issued_until: u64,
    /// How long this record of an OpenID Connect logout must be kept: until all sessions that the logout ends would
    /// have expired anyway.
    pub lifetime: Duration,
}

/// A request from the proxy's OpenID Connect client (relying party) for an operation that involves the other nodes of
/// the cluster, such as coordinating a token refresh.
#[derive(Debug)]
pub enum ClusterRequest {
    /// Acquire the cluster-wide lease that lets only one process refresh an OpenID Connect session's tokens. The reply
    /// is `None` once this process holds the lease, or the outcome of the refresh if another process has already
    /// performed it.
    Claim { key: Digest, reply: oneshot::Sender<Option<RefreshOutcome>> },
    /// Sends the outcome of an OpenID Connect token refresh to the other nodes, and releases the lease that kept them
    /// from running the same refresh.
    Publish { key: Digest, outcome: RefreshOutcome, done: oneshot::Sender<()> },
    /// Store the logout of OpenID Connect sessions, and replicate it so that all nodes reject their cookies.
    Revoke { revocation: Revocation, done: oneshot::Sender<()> },
}

/// The logouts and token refreshes of all OpenID Connect sessions in one process.
#[derive(Default)]
pub struct SessionStore {
    revocations: RwLock<Revocations>,
    refreshes: Mutex<RefreshTable>,
    /// The longest session lifetime that each realm has had in a setting or a cookie.
    lifetimes: Mutex<HashMap<String, Duration>>,
    /// Wakes the requests that wait for a token refresh whenever one has finished.
    pub(crate) refresh_finished: Notify,
    cluster: OnceLock<mpsc::Sender<ClusterRequest>>,
}

#[derive(Default)]
struct Revocations {
    /// The recorded OpenID Connect logouts, keyed by a digest that identifies the affected sessions. Each value holds
    /// two times: sessions issued up to the first are revoked, and the record may be deleted at the second.
    by_key: HashMap<Digest, (u64, Instant)>,
    by_expiry: BTreeSet<(Instant, Digest)>,
    count_by_realm: HashMap<u128, usize>,
}

/// Why the logout of an OIDC session could not be recorded on all nodes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RevokeError {
    #[error("too many logouts are recorded")]
    Full,
    #[error("this process is shutting down or overloaded, and cannot notify the other nodes")]
    NotReplicated,
}

impl Digest {
    /// Hashes `parts` together with the realm (the name of what the login protects), issuer and client id of an OpenID
    /// Connect client. Different clients therefore get different digests, and cannot affect each other's sessions.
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

    /// Returns the top 32 bits of this digest, which identify its realm: the app or other site that an OpenID Connect
    /// login protects. These bits are a hash of the realm's name.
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
    /// Makes this OpenID Connect session store coordinate its token refreshes and logouts with a cluster. Returns the
    /// receiver of the requests that the cluster must handle; `None` after the first call. Once the receiver is
    /// dropped, this process refreshes no more tokens.
    pub fn join_cluster(&self) -> Option<mpsc::Receiver<ClusterRequest>> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.cluster.set(sender).ok().map(|()| receiver)
    }

    /// Revokes OIDC sessions in this process without replicating the revocations, for example to apply logouts received
    /// from another node.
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

    /// Returns the results of recent refreshes, for the new process of a hot restart.
    pub fn export_refreshes(&self) -> Value {
        self.refreshes()
            .results(Instant::now())
            .map(|(key, age, session)| json!([key.0.to_be_bytes(), age, session]))
            .collect()
    }

    /// Adopts the result of [`Self::export_refreshes`], unless its format is unknown.
    pub fn import_refreshes(&self, saved: &Value) {
        let now = Instant::now();
        for (key, age, session) in Vec::<([u8; 16], Duration, String)>::deserialize(saved).unwrap_or_default()
        {
            let (key, written) = (Digest(u128::from_be_bytes(key)), now.checked_sub(age).unwrap_or(now));
            self.refreshes().publish(key, RefreshOutcome::Refreshed(session), written);
        }
    }

    /// Records a session lifetime, and returns the realm's longest. A rollback can make that apply again.
    pub(crate) fn record_lifetime(&self, realm: &str, lifetime: Duration) -> Duration {
        let mut all = self.lifetimes.lock().unwrap_or_else(PoisonError::into_inner);
        *all.entry(realm.to_owned())
            .and_modify(|longest| *longest = lifetime.max(*longest))
            .or_insert(lifetime)
    }

    pub(crate) fn is_revoked(&self, keys: impl IntoIterator<Item = Digest>, issued_at: u64) -> bool {
        let all = self.revocations.read().unwrap_or_else(PoisonError::into_inner);
        !all.by_key.is_empty()
            && keys.into_iter().any(|key| all.by_key.get(&key).is_some_and(|(until, _)| issued_at <= *until))
    }

    /// Records an OpenID Connect logout, and returns once it has been sent to the other nodes of the cluster.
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

    /// Tries to take the process-local lease (lock) on the OpenID Connect token refresh `key`, so that only one of
    /// several concurrent requests in this process performs the refresh.
    pub(crate) fn claim_locally(&self, key: Digest) -> Claim {
        self.refreshes().claim(key, Instant::now())
    }

    /// Runs the future `refresh`, which refreshes an OpenID Connect session's tokens, unless another node is already
    /// doing so. Publishes the outcome in either case, but returns it only if this process ran the refresh.
    ///
    /// `key` identifies the refresh. The caller must hold the process-local lock (lease) on it, so that no other task
    /// in this process refreshes the same session.
    pub(crate) async fn refresh_once(
        &self,
        key: Digest,
        refresh: impl Future<Output = RefreshOutcome>,
    ) -> Option<RefreshOutcome> {
        let elsewhere = self.call(|reply| ClusterRequest::Claim { key, reply }).await;
        let (outcome, is_own) = match elsewhere {
            Some(Some(outcome)) => (outcome, false),
            Some(None) => {
                self.refreshes().insert(key, None, Instant::now());
                (refresh.await, true)
            }
            // Without the cluster's lease, the refresh token could be used twice.
            None => (RefreshOutcome::Unavailable, false),
        };
        self.refreshes().publish(key, outcome.clone(), Instant::now());
        self.refresh_finished.notify_waiters();
        let outcome = is_own.then_some(outcome)?;
        self.call(|done| ClusterRequest::Publish { key, outcome: outcome.clone(), done }).await;
        Some(outcome)
    }

    /// Sends a request about OIDC sessions, such as for a token refresh lease, to the cluster, and returns the reply;
    /// `None` if none arrives in time. If the proxy runs without a cluster, returns `T::default()`.
    async fn call<T: Default>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ClusterRequest,
    ) -> Option<T> {
        let Some(cluster) = self.cluster.get() else { return Some(T::default()) };
        let (reply, receiver) = oneshot::channel();
        cluster.try_send(request(reply)).ok()?;
        timeout(CLUSTER_TIMEOUT, receiver).await.ok()?.ok()
    }

    pub(crate) fn refreshes(&self) -> MutexGuard<'_, RefreshTable> {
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

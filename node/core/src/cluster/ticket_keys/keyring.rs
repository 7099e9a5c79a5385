//! Decides which TLS session ticket keys a node has, which one encrypts, and when to exchange them with each peer.
//!
//! Pure: the time and random keys are arguments. Nodes merge their keys by set union, so they need no leader and converge
//! after a partition. They need not agree on the encrypting key either, because each accepts all keys. The role of a key
//! follows from its age:
//!
//! | Age | Role |
//! |---|---|
//! | below 2 s | is being distributed; only decrypts |
//! | 2 s to 6 h | encrypts, if it is the oldest such key; 10 minutes before the end, a successor is generated |
//! | 6 h to 12 h | only decrypts |

use std::{collections::BTreeMap, fmt, time::Duration};

use flotilla_proxy::{TicketKey, TicketKeys};
use flotilla_raft_store::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The age at which a new TLS session ticket key may start to encrypt tickets. By then every reachable peer has
/// received it.
const ACTIVATION_AGE: Duration = Duration::from_secs(2);
/// The age at which a TLS session ticket key is no longer used to encrypt new tickets.
const RETIREMENT_AGE: Duration = Duration::from_secs(6 * 3600);
/// The age at which a TLS session ticket key is deleted.
const LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// The next TLS session ticket key is generated this long before the current key stops encrypting new tickets.
const SUCCESSOR_LEAD: Duration = Duration::from_secs(600);
/// A TLS session ticket key that expires within this time is not sent to peers. Otherwise a peer that has just deleted
/// the key as expired could receive it again.
const SEND_MARGIN: Duration = Duration::from_secs(60);
/// How long the cluster member with the lowest id waits for a TLS session ticket key from its peers before it generates
/// one.
const GENERATION_DELAY: Duration = Duration::from_secs(1);
/// Before generating a TLS session ticket key, a member waits this long for each member with a lower id, so that
/// usually only one member generates the key.
const GENERATION_STAGGER: Duration = Duration::from_millis(500);
/// Interval between exchanges of TLS session ticket keys with a peer. A change of the keys triggers an earlier
/// exchange.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before retrying a failed exchange of TLS session ticket keys with a peer.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of TLS session ticket keys that a node keeps; beyond it, the oldest are deleted. A cluster normally
/// has two or three.
const KEYS_MAX: usize = 64;

/// Identifies the period in which a set of TLS session ticket keys is valid. It is a hash that changes when a member is
/// removed or the cluster's own keys change. On each change, all ticket keys are deleted. Nodes exchange ticket keys
/// only if their epochs are equal.
pub(crate) type Epoch = [u8; 32];

/// The TLS session ticket keys of one node.
#[derive(Default)]
pub(super) struct Keyring {
    epoch: Epoch,
    /// The TLS session ticket keys with their expiry times, the oldest first.
    keys: Vec<(Instant, TicketKey)>,
    /// Version of the node's set of TLS session ticket keys. Incremented when a key is added, and when all keys are
    /// invalidated, as they are after a member's removal or a CA rotation.
    version: u64,
    /// Since when this node has needed a new TLS session ticket key; `None` if it has a recent one.
    needs_key_since: Option<Instant>,
    /// When the next exchange of TLS session ticket keys with each peer is due. It is due at once for a peer that is
    /// not listed.
    next_exchange: BTreeMap<NodeId, Instant>,
}

/// TLS session ticket keys in the form in which they are sent to another node, or to the new process of a binary
/// upgrade.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeySet {
    pub epoch: Epoch,
    pub keys: Vec<ExpiringKey>,
}

/// A TLS session ticket key with the time until it expires. Its `Debug` output omits the secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct ExpiringKey {
    pub id: [u8; 16],
    pub secret: [u8; 32],
    pub remaining: Duration,
}

/// Whether a node shares its TLS session ticket keys with other cluster members, which affects when it generates a new
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// The node shares its TLS session ticket keys with no other node.
    Alone,
    /// The node shares its TLS session ticket keys with the other cluster members. `rank` is the number of members with
    /// a lower node id. It staggers the times at which the nodes generate a new key.
    WithPeers { rank: u32 },
}

/// The result of an exchange of TLS session ticket keys with a peer.
#[derive(Debug)]
pub(super) enum ExchangeResult {
    Received(KeySet),
    Failed,
}

impl Keyring {
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Sets the epoch of the TLS session ticket keys. The epoch changes when a cluster member is removed or the
    /// cluster's own keys change. If it differs from the current epoch, all ticket keys are deleted. Returns the number
    /// of keys deleted.
    pub(super) fn set_epoch(&mut self, epoch: Epoch) -> usize {
        if epoch == self.epoch {
            return 0;
        }
        std::mem::replace(self, Self { epoch, version: self.version + 1, ..Self::default() }).keys.len()
    }

    /// Deletes expired TLS session ticket keys, and adds one from `generate` if a new key is needed and no peer has
    /// supplied it in time.
    pub(super) fn rotate(&mut self, sharing: Sharing, now: Instant, generate: impl FnOnce() -> TicketKey) {
        self.keys.retain(|(expires_at, _)| *expires_at > now);
        if self.keys.iter().any(|(expires_at, _)| age(*expires_at, now) < RETIREMENT_AGE - SUCCESSOR_LEAD) {
            self.needs_key_since = None;
            return;
        }
        let since = *self.needs_key_since.get_or_insert(now);
        let (delay, remaining) = match sharing {
            Sharing::Alone => (Duration::ZERO, LIFETIME - ACTIVATION_AGE),
            Sharing::WithPeers { rank } => (GENERATION_DELAY + GENERATION_STAGGER * rank, LIFETIME),
        };
        if now >= since + delay {
            self.insert(generate(), now + remaining);
        }
    }

    /// Returns the TLS session ticket keys that the proxy should use now.
    pub(super) fn select(&self, now: Instant) -> TicketKeys {
        let may_encrypt = |expires_at| (ACTIVATION_AGE..RETIREMENT_AGE).contains(&age(expires_at, now));
        let current = self.keys.iter().find(|(expires_at, _)| may_encrypt(*expires_at)).map(|(_, key)| key);
        let accepted = self.keys.iter().filter(|(expires_at, key)| *expires_at > now && Some(key) != current);
        TicketKeys {
            current: current.cloned(),
            accepted: accepted.map(|(_, key)| key.clone()).collect(),
            ticket_lifetime: LIFETIME - RETIREMENT_AGE,
        }
    }

    /// Returns the TLS session ticket keys to send to another node, omitting those that are about to expire.
    pub(super) fn export(&self, now: Instant) -> KeySet {
        let keys = self.keys.iter().filter(|(expires_at, _)| *expires_at > now + SEND_MARGIN);
        let keys = keys.map(|(expires_at, TicketKey { id, secret })| ExpiringKey {
            id: *id,
            secret: *secret,
            remaining: *expires_at - now,
        });
        KeySet { epoch: self.epoch, keys: keys.collect() }
    }

    /// Adds a peer's TLS session ticket keys to this node's keys. Returns `false`, and changes nothing, if the peer's
    /// keys belong to a different epoch. A new epoch begins with events such as a member's removal or a CA rotation,
    /// and invalidates all earlier ticket keys.
    pub(super) fn merge(&mut self, received: KeySet, now: Instant) -> bool {
        if received.epoch != self.epoch {
            return false;
        }
        for ExpiringKey { id, secret, remaining } in received.keys.into_iter().take(KEYS_MAX) {
            self.insert(TicketKey { id, secret }, now + remaining.min(LIFETIME));
        }
        true
    }

    /// Returns the time until the next scheduled exchange of TLS session ticket keys; zero while the node is waiting for
    /// a new key, or for its first key to become usable.
    pub(super) fn idle_time(&self, now: Instant) -> Duration {
        if self.needs_key_since.is_some() || self.select(now).current.is_none() {
            return Duration::ZERO;
        }
        self.next_exchange.values().min().map_or(Duration::MAX, |at| at.saturating_duration_since(now))
    }

    pub(super) fn is_exchange_due(&self, peer: NodeId, now: Instant) -> bool {
        self.next_exchange.get(&peer).is_none_or(|due_at| *due_at <= now)
    }

    /// Records the result of exchanging TLS session ticket keys with `peer`. `version` is the version of this node's
    /// key set when the exchange began.
    pub(super) fn finish_exchange(
        &mut self,
        peer: NodeId,
        version: u64,
        result: ExchangeResult,
        now: Instant,
    ) {
        let is_done = match result {
            ExchangeResult::Received(keys) => self.merge(keys, now),
            ExchangeResult::Failed => false,
        };
        if version == self.version {
            self.next_exchange.insert(peer, now + if is_done { EXCHANGE_INTERVAL } else { RETRY_INTERVAL });
        }
    }

    /// Adds a TLS session ticket key. If the key is already known, it keeps the earlier expiry time, so that delays in
    /// transit do not extend its life.
    fn insert(&mut self, key: TicketKey, expires_at: Instant) {
        match self.keys.iter().position(|(_, known)| known.id == key.id) {
            Some(known) => self.keys[known].0 = self.keys[known].0.min(expires_at),
            None if self.keys.len() >= KEYS_MAX && expires_at <= self.keys[0].0 + SEND_MARGIN => {}
            None => {
                self.keys.drain(..self.keys.len().saturating_sub(KEYS_MAX - 1));
                self.keys.push((expires_at, key));
                self.version += 1;
                self.next_exchange.clear();
            }
        }
        self.keys.sort_by_key(|(expires_at, key)| (*expires_at, key.id));
    }
}

impl fmt::Debug for ExpiringKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExpiringKey").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

fn age(expires_at: Instant, now: Instant) -> Duration {
    LIFETIME.saturating_sub(expires_at.saturating_duration_since(now))
}

#[cfg(test)]
mod tests;

//! Shares TLS session ticket keys between the members of a cluster, so that a session resumes on every node.
//!
//! The keys exist only in memory. They are sent directly to each peer over mTLS, and to the new process of an upgrade;
//! they never enter the Raft log. In a cluster without mTLS, each node has keys of its own. `keyring` makes all
//! decisions. No handshake waits for this module: without the right key, a client gets a full handshake.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{self, ticket_keys_client::TicketKeysClient};
use flotilla_proxy::{Proxy, TicketKey, TicketKeys};
use flotilla_raft_store::{Availability, Fleet, LastKnownGood, NodeId};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::Status;
use tracing::{debug, info};

use crate::{
    raft::{
        peer::{Peers, channel::PeerChannel},
        replica::Replica,
    },
    security::TlsMode,
};

mod keyring;

pub use keyring::KeySet;
use keyring::{Epoch, ExchangeResult, ExpiringKey, Keyring, Sharing};

/// How often a node checks whether its TLS session ticket keys are due to be rotated or exchanged with peers.
const TICK: Duration = Duration::from_millis(250);
/// Maximum time between two checks of the TLS session ticket keys while the node has a usable key and needs no new one.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// Timeout for one exchange of TLS session ticket keys with a peer, including the time to connect.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's TLS session ticket keys. Every change is passed on to the proxy.
pub struct SharedTicketKeys {
    keyring: Mutex<Keyring>,
    proxy: Proxy,
}

impl SharedTicketKeys {
    /// Takes over management of the TLS session ticket keys of `proxy`, which issues no tickets until a key is
    /// available.
    pub fn new(proxy: Proxy) -> Self {
        proxy.set_ticket_keys(TicketKeys::default());
        Self { keyring: Mutex::default(), proxy }
    }

    /// Returns the TLS session ticket keys, to be passed to the new process of a binary upgrade.
    pub fn export(&self) -> KeySet {
        self.update(|keyring, now| keyring.export(now))
    }

    /// Imports the TLS session ticket keys from the old process of a binary upgrade.
    pub fn import(&self, keys: KeySet) {
        self.update(|keyring, now| {
            keyring.set_epoch(keys.epoch);
            keyring.merge(keys, now);
        });
    }

    /// Merges a peer's TLS session ticket keys, and returns those of this node. The peer must have been authenticated
    /// as a member of the cluster.
    pub fn handle_exchange(
        &self,
        fleet: &Fleet,
        keys: Option<v1::TicketKeySet>,
    ) -> Result<v1::TicketKeySet, Status> {
        let keys = from_pb(keys)?;
        let is_current = keys.epoch == epoch(fleet);
        let own =
            self.update(|keyring, now| (is_current && keyring.merge(keys, now)).then(|| keyring.export(now)));
        own.map(to_pb).ok_or_else(|| Status::failed_precondition("the ticket keys belong to another epoch"))
    }

    /// Rotates the TLS session ticket keys, and exchanges them with the other cluster members. The members are read
    /// from `served`, the cluster state that this node's proxy is configured with, which is available even without a
    /// quorum.
    pub async fn run(
        self: Arc<Self>,
        mut served: watch::Receiver<LastKnownGood>,
        mut replica: watch::Receiver<Option<Arc<Replica>>>,
    ) -> anyhow::Result<()> {
        // At most one exchange per peer is in progress.
        let (mut exchanges, mut exchanging) = (JoinSet::new(), BTreeSet::new());
        loop {
            let LastKnownGood { identity, fleet } = served.borrow_and_update().clone();
            let connections = replica.borrow_and_update().as_ref().map(|replica| replica.peers.clone());
            let mut pause = TICK;
            // A node that has just joined is not in its own cluster state yet.
            if fleet.members.contains_key(&identity.node) {
                let (version, keys, due) = self.advance(&fleet, identity.node);
                if due.is_empty() {
                    pause = self.update(|keyring, now| keyring.idle_time(now)).clamp(TICK, IDLE_TICK);
                }
                for peer in due {
                    let Some(connections) = connections.clone().filter(|_| exchanging.insert(peer)) else {
                        continue;
                    };
                    let (address, keys) = (fleet.members[&peer].cluster_address.clone(), keys.clone());
                    exchanges.spawn(async move {
                        (peer, version, exchange(&connections, peer, &address, keys).await)
                    });
                }
            }
            // Cancel-safe: watch channels and a JoinSet lose nothing.
            tokio::select! {
                () = sleep(pause) => {}
                Ok(()) = served.changed() => {}
                Ok(()) = replica.changed() => {}
                Some(ended) = exchanges.join_next() => {
                    let (peer, version, result) = ended?;
                    exchanging.remove(&peer);
                    self.update(|keyring, now| keyring.finish_exchange(peer, version, result, now));
                }
            }
        }
    }

    /// Rotates the TLS session ticket keys. Returns the version of the key set, the keys, and the peers with which keys
    /// are due to be exchanged.
    fn advance(&self, fleet: &Fleet, me: NodeId) -> (u64, KeySet, Vec<NodeId>) {
        let (epoch, mut peers) = (epoch(fleet), peers(fleet, me));
        let rank = u32::try_from(peers.partition_point(|peer| *peer < me)).unwrap_or(u32::MAX);
        let sharing = if peers.is_empty() { Sharing::Alone } else { Sharing::WithPeers { rank } };
        self.update(|keyring, now| {
            if keyring.set_epoch(epoch) > 0 {
                info!("deleted the TLS session ticket keys, because a member was removed or the cluster's keys changed");
            }
            keyring.rotate(sharing, now, || TicketKey { id: rand::random(), secret: rand::random() });
            peers.retain(|peer| keyring.is_exchange_due(*peer, now));
            (keyring.version(), keyring.export(now), peers)
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut Keyring, Instant) -> T) -> T {
        let mut keyring = self.keyring.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let result = change(&mut keyring, now);
        self.proxy.set_ticket_keys(keyring.select(now));
        result
    }
}

/// Whether the nodes share their TLS session ticket keys, which they do only if the cluster enforces mTLS.
pub fn is_shared_in(fleet: &Fleet) -> bool {
    fleet.trust.as_ref().is_some_and(|trust| !trust.is_open)
}

/// Returns the cluster members with which this node (`me`) shares its TLS session ticket keys, ordered by id.
fn peers(fleet: &Fleet, me: NodeId) -> Vec<NodeId> {
    fleet.current_members().map(|(id, _)| id).filter(|id| *id != me && is_shared_in(fleet)).collect()
}

/// Returns a digest (the epoch) of the parts of the cluster state that TLS session ticket keys depend on. When it
/// changes, all ticket keys are discarded.
///
/// It changes when a member is removed, because that node knows the keys and could forge tickets with any client
/// certificate. It also changes when the cluster's CA or data encryption key is rotated, as is done after a compromise.
fn epoch(fleet: &Fleet) -> Epoch {
    let mut digest = Sha256::new_with_prefix(&fleet.cluster.id.0);
    for (id, _) in fleet.members.iter().filter(|(_, member)| member.availability == Availability::Left) {
        digest.update(id.0.to_be_bytes());
    }
    if let Some(trust) = &fleet.trust {
        digest.update((trust.former_keys.len() as u64).to_be_bytes());
        trust.authorities.last().inspect(|ca| digest.update(&ca.certificate.0));
    }
    digest.finalize().into()
}

/// Sends this node's TLS session ticket keys to a peer, and returns the peer's keys.
async fn exchange(connections: &Peers, peer: NodeId, address: &str, keys: KeySet) -> ExchangeResult {
    let call = async {
        if connections.connector.credentials.client_tls().mode() != TlsMode::Required {
            return Err(Status::failed_precondition("this node does not enforce mTLS yet"));
        }
        let channel = connections.channel_or(peer, PeerChannel::Control, Some(address));
        let mut client =
            TicketKeysClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?);
        let request =
            v1::ExchangeTicketKeysRequest { envelope: connections.envelope(peer), keys: Some(to_pb(keys)) };
        from_pb(client.exchange(request).await?.into_inner().keys)
    };
    match timeout(EXCHANGE_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
    {
        Ok(keys) => ExchangeResult::Received(keys),
        Err(status) => {
            debug!(%peer, error = status.message(), "failed to exchange TLS session ticket keys");
            ExchangeResult::Failed
        }
    }
}

fn to_pb(KeySet { epoch, keys }: KeySet) -> v1::TicketKeySet {
    let key = |ExpiringKey { id, secret, remaining }| v1::TicketKey {
        id: id.to_vec(),
        secret: secret.to_vec(),
        remaining_millis: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
    };
    v1::TicketKeySet { epoch: epoch.to_vec(), keys: keys.into_iter().map(key).collect() }
}

fn from_pb(set: Option<v1::TicketKeySet>) -> Result<KeySet, Status> {
    let key = |key: v1::TicketKey| {
        let remaining = Duration::from_millis(key.remaining_millis);
        Some(ExpiringKey { id: key.id.try_into().ok()?, secret: key.secret.try_into().ok()?, remaining })
    };
    let parse = |set: v1::TicketKeySet| {
        Some(KeySet {
            epoch: set.epoch.try_into().ok()?,
            keys: set.keys.into_iter().map(key).collect::<Option<_>>()?,
        })
    };
    set.and_then(parse).ok_or_else(|| Status::invalid_argument("the ticket keys are missing or malformed"))
}

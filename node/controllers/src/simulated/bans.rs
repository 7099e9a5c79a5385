//! A simulated node's replica of the cluster's client bans, with an injected network, disk and wall clock.
//!
//! The replicated map and the tasks that replicate and save it are the production code.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use flotilla_api::v1::{PushRestrictionsReply, RestrictionRun, SavedRestrictions};
use flotilla_proxy::{BanKey, Proxy};
use flotilla_raft_store::{NodeId, Timestamp};
use tokio_util::sync::CancellationToken;

use crate::restrictions::{Restrictions, file, map::Key, millis, replication::Peer, upkeep::KnownApps};

/// The client bans that one simulated node process has.
#[derive(Clone)]
pub struct BanList(Arc<Restrictions>);

impl BanList {
    /// Creates the client ban list of a simulated node process, starting from the bans that the node saved earlier.
    /// `origin` is the process's unique id.
    pub fn new(
        proxy: Proxy,
        origin: u64,
        wall_clock: impl Fn() -> Timestamp + Send + Sync + 'static,
        saved: SavedRestrictions,
    ) -> Self {
        let restrictions = Restrictions::with_clock(proxy, origin, wall_clock);
        file::restore(&restrictions, saved);
        Self(Arc::new(restrictions))
    }

    /// Bans a client from all apps for `duration`; zero removes the ban.
    pub async fn ban(&self, client: IpAddr, duration: Duration) {
        self.0
            .transact(move |transaction| transaction.write(key(client), millis(duration), &Arc::default()))
            .await;
    }

    /// Returns the clients that are banned now, in ascending order.
    pub async fn banned(&self) -> Vec<IpAddr> {
        let client = |key: &Key| Some(key.ban()?.network.addr());
        self.0
            .transact(move |transaction| transaction.active().filter_map(|(key, _)| client(key)).collect())
            .await
    }

    /// Handles a replication message that carries another simulated node's client bans.
    pub async fn receive(&self, runs: Vec<RestrictionRun>) -> PushRestrictionsReply {
        self.0.receive(KnownApps::default(), runs).await
    }

    /// Replicates a simulated node's client bans to another node through the callback `send`, until the future is
    /// dropped.
    pub async fn replicate_to<F: Future<Output = Option<PushRestrictionsReply>>>(
        self,
        node: NodeId,
        cluster_size: usize,
        send: impl Fn(Vec<RestrictionRun>) -> F,
    ) {
        let send = |runs| {
            let reply = send(runs);
            async { reply.await.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused).into()) }
        };
        Peer { restrictions: self.0, node, send }.run(|| cluster_size).await
    }

    /// Saves a simulated node's client bans by calling `write` after each change, until the future is dropped.
    pub async fn persist<F: Future<Output = io::Result<()>>>(self, write: impl Fn(SavedRestrictions) -> F) {
        file::persist_with(&self.0, write, CancellationToken::new()).await
    }
}

fn key(client: IpAddr) -> Key {
    Key::Ban(BanKey { app: None, network: client.into() })
}

//! Restarts or recovers a node, depending on the state of its Raft store.
//!
//! Normally the node resumes with its store. It may also run without the store for a while. If the store is outdated,
//! damaged or inconsistent with the cluster's log, the node rejoins the cluster under a new id. After a disaster
//! recovery, it becomes the first member of a new cluster.

use std::{io, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_raft_store::{ClusterId, Identity, OpenError, OpenedStore, Store};
use futures_util::FutureExt as _;
use openraft::ServerState;
use tokio::{task::JoinError, time::timeout};
use tracing::{error, info, warn};

use super::{INIT_TIMEOUT, Node};
use crate::{
    agent::last_known_good::ServingState,
    cluster::rejoin::{self, Rejoin},
    config::Config,
    error::ApiError,
    host::{clock, data_dir},
    raft::{
        consistency::{self, Action, Destination, poll},
        disk,
        replica::Replica,
    },
};

/// Delay between two attempts to open the Raft store.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// The result of an attempt to open the node's Raft store.
pub(super) enum StoreOpenResult {
    Open(Box<OpenedStore>),
    /// The Raft store has lost data, but the node can rejoin the cluster under a new id through the members at these
    /// addresses.
    NeedsRejoin(OpenError, Vec<String>),
    Failed(OpenError),
}

impl Node {
    /// Starts opening the Raft store in a separate task, so that a hung disk cannot block shutdown.
    pub(super) fn open_store(&mut self, identity: Identity, delay: Duration) {
        let config = self.shared.config.clone();
        let connector = self.shared.membership.connector.clone();
        let serving = self.serving.borrow().clone();
        let previous = self.replica.borrow().as_ref().map(|replica| replica.store.clone());
        self.opening.spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(previous) = previous {
                previous.closed().await;
            }
            let err = match Store::open(&config.data_dir, disk::store_options(&config)).await {
                Ok(opened) => return StoreOpenResult::Open(Box::new(opened)),
                Err(err) => err,
            };
            if !matches!(err, OpenError::Lost { .. }) {
                return StoreOpenResult::Failed(err);
            }
            let peers = peer_addresses(&config, serving.as_ref());
            match rejoin::has_live_cluster(&connector, &identity, &peers).await {
                true => StoreOpenResult::NeedsRejoin(err, peers),
                false => StoreOpenResult::Failed(err),
            }
        });
    }

    /// Makes this node take part in Raft again after a restart, provided that its Raft store was opened successfully
    /// and has lost nothing that the node had acknowledged to other members.
    pub(super) async fn resume_membership(
        &mut self,
        result: Result<StoreOpenResult, JoinError>,
    ) -> anyhow::Result<()> {
        let config = self.shared.config.clone();
        let opened = match result? {
            StoreOpenResult::Open(opened) => *opened,
            StoreOpenResult::Failed(err) => return self.run_without_store(err).await,
            StoreOpenResult::NeedsRejoin(err, _) if self.upgrades.is_taking_over => return Err(err.into()),
            StoreOpenResult::NeedsRejoin(err, peers) => {
                error!(error = %err, "the store is damaged; rejoining the cluster under a new id");
                let identity = self.identity().context("failed to find the identity of a damaged store")?;
                return self.begin_rejoin(&identity, Destination::own_cluster(&identity, peers)).await;
            }
        };
        let (identity, status) = (opened.identity.clone(), opened.status.clone());
        info!(cluster = %identity.cluster, node = %identity.node, reached = opened.reached, "store opened");
        let (replica, proposer) =
            match Replica::start(opened, self.shared.membership.connector.clone(), &config).await {
                Ok(started) => started,
                Err(err) => match status.poison_reason() {
                    Some(reason) => {
                        return self.run_without_store(OpenError::Io(io::Error::other(&*reason))).await;
                    }
                    None => return Err(err),
                },
            };
        // Stop the storeless replica first: it reports to the leader, which would treat it as a duplicate of the new one.
        self.stop_replica().await;
        self.shared.credentials.track_fleet(replica.me(), &replica.fleet, &config);
        let transport = poll::GrpcTransport { replica: &replica, seeds: &config.join };
        match consistency::check_at_start(&replica, &transport).await {
            Action::None | Action::Resume { .. } | Action::StepDown { .. } => {
                self.fetch_restrictions_if_skipped(&replica).await;
                self.start_member_tasks(replica, proposer).await
            }
            Action::Duplicate => anyhow::bail!(replica.duplicate_identity_error()),
            Action::Removed => {
                drop(proposer);
                replica.close().await?;
                self.shared.removed.cancel();
                Ok(())
            }
            Action::Rejoin(destination) => {
                let is_same_cluster = destination.cluster.id == identity.cluster;
                anyhow::ensure!(
                    !(is_same_cluster && self.upgrades.is_taking_over),
                    "the store is missing entries that the old process had"
                );
                drop(proposer);
                self.abandon_store(replica, destination).await
            }
        }
    }

    /// A node fetches bans and pauses from the peers in its last known good state before it serves. If that state was
    /// missing or named no peer, the apps come from the store, and so do the peers.
    async fn fetch_restrictions_if_skipped(&mut self, replica: &Replica) {
        let has_peers = |serving: &ServingState| serving.desired.borrow().fleet.members.len() > 1;
        if !self.serving.borrow().as_ref().is_some_and(has_peers) {
            self.fetch_from_peers(&replica.identity, &replica.fleet()).await;
        }
    }

    /// Returns this node's id and cluster id, as far as they are known without opening its Raft store.
    pub(super) fn identity(&self) -> Option<Identity> {
        self.serving.borrow().as_ref().map(|serving| serving.desired.borrow().identity.clone())
    }

    /// Keeps serving traffic while the Raft store cannot be opened, and schedules another attempt to open it.
    async fn run_without_store(&mut self, err: OpenError) -> anyhow::Result<()> {
        let is_recoverable = match &err {
            OpenError::Io(_) | OpenError::NoSpace { .. } | OpenError::Lost { .. } => {
                !self.upgrades.is_taking_over
            }
            OpenError::Locked { .. }
            | OpenError::Absent { .. }
            | OpenError::Exists { .. }
            | OpenError::OtherCluster { .. }
            | OpenError::Newer { .. } => false,
        };
        let serving = self.serving.borrow().clone().filter(|_| is_recoverable);
        let Some(serving) = serving else {
            return Err(err).with_context(|| {
                format!("failed to open {}", data_dir::describe(&self.shared.config.data_dir))
            });
        };
        let is_alone = serving.desired.borrow().fleet.current_members().count() == 1;
        let reason = match &err {
            OpenError::Lost { why } if is_alone => format!(
                "the store is damaged: {why}. No other node has a copy: run `flotilla cluster backup --allow-stale FILE`, \
                 restart the node with an empty data directory, and run `cluster init` and `cluster restore FILE`"
            ),
            OpenError::Lost { why } => format!(
                "the store is damaged: {why}. The node rejoins once the others have a leader; if they cannot elect one \
                 without it, run `flotilla cluster recover` on one of them"
            ),
            _ => err.to_string(),
        };
        let previous_error = self.replica.borrow().as_ref().and_then(|replica| replica.store_error.clone());
        if previous_error.is_none() {
            error!(
                error = reason,
                "the store cannot be opened: the node keeps serving, accepts no changes, and retries"
            );
        }
        let served = serving.desired.borrow().clone();
        self.open_store(served.identity.clone(), REOPEN_INTERVAL);
        if previous_error.as_ref() == Some(&reason) {
            return Ok(());
        }
        let (replica, proposer) = Replica::without_store(
            served,
            reason,
            self.shared.membership.connector.clone(),
            &self.shared.config,
        )
        .await?;
        self.start_member_tasks(replica, proposer).await
    }

    /// Handles the exit of a task that uses the Raft replica. If the Raft store has failed, the node keeps serving
    /// traffic without it; any other error is returned.
    pub(super) async fn handle_member_task_exit(&mut self, ended: anyhow::Result<()>) -> anyhow::Result<()> {
        let Err(err) = ended else { return Ok(()) };
        let replica = self.replica.borrow().clone();
        let Some(reason) = replica.and_then(|replica| replica.store.poison_reason()) else { return Err(err) };
        self.run_without_store(OpenError::Io(io::Error::other(&*reason))).await
    }

    /// Stops Raft and all tasks that use this node's Raft replica. The proxy keeps serving traffic.
    pub(super) async fn stop_replica(&mut self) {
        let Some(mut member_tasks) = self.member_tasks.take() else { return };
        member_tasks.stop.cancel();
        member_tasks.tasks.shutdown().await;
        let Some(replica) = self.replica.borrow().clone() else { return };
        replica.store.close();
        if let Err(error) = replica.stop_raft().await {
            warn!("{error:#}");
        }
    }

    pub(super) async fn rejoin_with_new_id(&mut self, rejoin: Rejoin) -> anyhow::Result<()> {
        self.stop_replica().await;
        self.publish(None);
        self.shared.membership.was_member.store(true, std::sync::atomic::Ordering::Relaxed);
        match rejoin.set_store_aside(&self.shared.config.data_dir)? {
            Some(identity) => self.open_store(identity, Duration::ZERO),
            None => drop(self.tasks.spawn(
                rejoin::until_rejoined(self.shared.membership.clone(), rejoin, self.stop.clone()).boxed(),
            )),
        }
        Ok(())
    }

    /// Performs disaster recovery: creates a new cluster from this node's state, with this node as its first member.
    /// The proxy keeps serving traffic meanwhile.
    pub(super) async fn recover(&mut self) -> anyhow::Result<Result<Identity, ApiError>> {
        let Some(old) = self.end_membership().await? else { return Ok(Err(ApiError::NoCluster)) };
        let config = self.shared.config.clone();
        let cluster = ClusterId(format!("{:032x}", rand::random::<u128>()));
        let (address, store) = (&config.cluster_advertise, disk::store_options(&config));
        let recovered =
            Store::recover(&config.data_dir, store, cluster, address, old.now(), clock::now()).await;
        // Whether or not the recovery took effect, this leaves a complete store.
        Store::finish_recovery(&config.data_dir).context("failed to finish the recovery")?;
        match Store::open(&config.data_dir, disk::store_options(&config)).await {
            Ok(opened) => self.start_replica(opened).await?,
            Err(err) => self.run_without_store(err).await?,
        }
        let identity = match recovered {
            Ok(identity) => identity,
            Err(err) => return Ok(Err(ApiError::RecoveryFailed(err.to_string()))),
        };
        warn!(was = %old.identity.cluster, is = %identity.cluster, name = identity.cluster_name, "cluster recovered under a new id");
        let replica = self.replica.borrow().clone().context("no replica after the recovery")?;
        let (mut metrics, mut fleet) = (replica.raft.metrics(), replica.fleet.clone());
        let elected = async {
            metrics.wait_for(|metrics| metrics.state == ServerState::Leader).await.ok()?;
            fleet.wait_for(|fleet| fleet.cluster.id == identity.cluster).await.ok().map(drop)
        };
        let elected = timeout(INIT_TIMEOUT, elected).await.ok().flatten();
        Ok(elected.map(|()| identity.clone()).ok_or(ApiError::NoLeader))
    }

    /// Ends a running node's cluster membership, and joins the cluster `destination` under a new node id.
    pub(super) async fn rejoin(&mut self, destination: Destination) -> anyhow::Result<()> {
        match self.end_membership().await? {
            Some(replica) => self.abandon_store(replica, destination).await,
            None => Ok(()),
        }
    }

    async fn abandon_store(&mut self, replica: Arc<Replica>, destination: Destination) -> anyhow::Result<()> {
        let cluster = &destination.cluster.id;
        match (destination.has_diverged, *cluster == replica.identity.cluster) {
            (true, _) => {
                error!(%cluster, "the store has diverged from the cluster; rejoining under a new id")
            }
            (false, true) => {
                warn!(%cluster, "the store is outdated, or an operator discarded it; rejoining under a new id")
            }
            (false, false) => {
                warn!(%cluster, "the cluster was recovered on another node; joining it under a new id")
            }
        }
        let identity = replica.identity.clone();
        replica.close().await?;
        self.begin_rejoin(&identity, destination).await
    }

    /// Records on disk that this node will rejoin the cluster under a new node id, and then rejoins.
    ///
    /// If the record cannot be written, the node does not rejoin, and keeps serving traffic without its Raft store.
    /// When it later reopens the store, it checks again whether a rejoin is needed.
    async fn begin_rejoin(&mut self, identity: &Identity, destination: Destination) -> anyhow::Result<()> {
        match Rejoin::begin(&self.shared.config.data_dir, identity, destination) {
            Ok(rejoin) => self.rejoin_with_new_id(rejoin).await,
            Err(err) => self.run_without_store(OpenError::Io(io::Error::other(format!("{err:#}")))).await,
        }
    }

    /// Ends this node's cluster membership, and returns its Raft replica once the store is closed; `None` if the node
    /// was not a member.
    async fn end_membership(&mut self) -> anyhow::Result<Option<Arc<Replica>>> {
        if self.member_tasks.is_none() {
            return Ok(None);
        }
        // A task may be trying to reopen the store.
        self.opening.shutdown().await;
        self.stop_replica().await;
        let replica = self.replica.borrow().clone().context("the node is a member but has no replica")?;
        replica.clone().close().await?;
        Ok(Some(replica))
    }
}

/// The addresses of other cluster members that this node knows without reading its Raft store.
fn peer_addresses(config: &Config, serving: Option<&ServingState>) -> Vec<String> {
    let known = serving.map(|serving| serving.desired.borrow().fleet.clone());
    let members = known.iter().flat_map(|fleet| fleet.members.values());
    let mut peers: Vec<String> = config.join.clone();
    peers.extend(members.map(|member| member.cluster_address.clone()));
    peers.retain(|address| *address != config.cluster_advertise);
    peers.sort();
    peers.dedup();
    peers
}

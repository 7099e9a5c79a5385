//! How a node comes back to its cluster: with its store, for a while without it, as a new member if the store has
//! forgotten something, and into a cluster that a survivor has founded anew.

use std::{io, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_api::v1;
use flotilla_raft_store::{ClusterId, Identity, OpenError, Opened, Store};
use openraft::ServerState;
use tokio::{task::JoinError, time::timeout};
use tracing::{error, info, warn};

use super::{INIT_TIMEOUT, Node};
use crate::{
    announce,
    config::Config,
    data_dir,
    reach::{self, Memory},
    rejoin::{self, Rejoin},
    replica::Replica,
    server::error::Refusal,
    serving::Serving,
    trust,
};

/// Time between two attempts to open a store that cannot be opened.
const OPEN_AGAIN: Duration = Duration::from_secs(2);
/// How long Raft may take to let go of a store that has failed.
const LET_GO_TIMEOUT: Duration = Duration::from_secs(5);

/// What became of an attempt to open the store.
pub(super) enum StoreFound {
    Open(Box<Opened>),
    /// The store has forgotten something, and members at these addresses take the node back as a new one.
    Expected(OpenError, Vec<String>),
    Closed(OpenError),
}

impl Node {
    /// Begins to open the store, on a task of its own: a disk that hangs must not keep the node from ending.
    pub(super) fn open_store(&mut self, identity: Identity, after: Duration) {
        let config = self.shared.config.clone();
        let serving = self.serving.borrow().clone();
        let before = self.replica.borrow().as_ref().map(|replica| replica.store.clone());
        self.opening.spawn(async move {
            tokio::time::sleep(after).await;
            if let Some(before) = before {
                before.closed().await;
            }
            let err = match Store::open(&config.data_dir, config.store()).await {
                Ok(opened) => return StoreFound::Open(Box::new(opened)),
                Err(err) => err,
            };
            if !matches!(err, OpenError::Lost { .. }) {
                return StoreFound::Closed(err);
            }
            let others = others(&config, serving.as_ref());
            match rejoin::is_expected(&identity, &others).await {
                true => StoreFound::Expected(err, others),
                false => StoreFound::Closed(err),
            }
        });
    }

    /// Waits until the store is open, for a process that has to say whether it can use it.
    pub(super) async fn until_store_is_open(&mut self) -> anyhow::Result<()> {
        while let Some(found) = self.opening.join_next().await {
            self.come_back(found).await?;
        }
        Ok(())
    }

    /// Takes part again, if the store is there and nothing that the node acknowledged is missing in it.
    pub(super) async fn come_back(&mut self, found: Result<StoreFound, JoinError>) -> anyhow::Result<()> {
        let config = self.shared.config.clone();
        let opened = match found? {
            StoreFound::Open(opened) => *opened,
            StoreFound::Closed(err) => return self.go_without_store(err).await,
            StoreFound::Expected(err, _) if self.upgrades.takes_over => return Err(err.into()),
            StoreFound::Expected(err, others) => {
                error!(error = %err, "the cluster is there: this node goes back to it as a new member");
                let identity = self.identity().context("a store that is lost was somebody's")?;
                let rejoin = Rejoin::begin(&config.data_dir, &identity, others)?;
                return self.come_back_as_another(rejoin).await;
            }
        };
        let (identity, status) = (opened.identity.clone(), opened.status.clone());
        info!(cluster = %identity.cluster, node = %identity.node, reached = opened.reached, "store opened");
        let (replica, proposer) = match Replica::start(opened, &config).await {
            Ok(started) => started,
            Err(err) => match status.poison_reason() {
                Some(why) => return self.go_without_store(OpenError::Io(io::Error::other(&*why))).await,
                None => return Err(err),
            },
        };
        trust::follow(&replica, &config);
        let witnesses = reach::witnesses(&replica, &config);
        let applied = match reach::remembered(&replica, &witnesses).await {
            Memory::Double => anyhow::bail!(announce::double(&replica)),
            Memory::Same => return self.take_part(replica, proposer).await,
            Memory::Dismissed => {
                drop(proposer);
                replica.close().await?;
                self.dismissed.cancel();
                return Ok(());
            }
            Memory::Succeeded(successor) => {
                let others = others(&config, self.serving.borrow().as_ref());
                if rejoin::is_expected(&identity, &others).await {
                    warn!(
                        cluster = successor.cluster_name,
                        "the cluster was founded anew elsewhere, and is alive here"
                    );
                    return self.take_part(replica, proposer).await;
                }
                drop(proposer);
                return self.go_over(replica, successor).await;
            }
            Memory::Further(applied) => applied,
        };
        anyhow::ensure!(!self.upgrades.takes_over, "the store lacks what the process before this one had");
        error!(
            reached = replica.reached_at_start,
            was = applied,
            "the data directory is older than this node was, as a restored copy is: it goes back to the cluster as a new member"
        );
        let addresses = witnesses.into_iter().map(|witness| witness.address).collect();
        let rejoin = Rejoin::begin(&config.data_dir, &identity, addresses)?;
        drop(proposer);
        replica.close().await?;
        self.come_back_as_another(rejoin).await
    }

    /// Returns the identity of this node, as far as it knows without its store.
    pub(super) fn identity(&self) -> Option<Identity> {
        self.serving.borrow().as_ref().map(|serving| serving.asked.borrow().identity.clone())
    }

    /// Serves on without a store that cannot be opened now, and tries again.
    async fn go_without_store(&mut self, err: OpenError) -> anyhow::Result<()> {
        let heals = match &err {
            OpenError::Io(_) | OpenError::NoSpace { .. } | OpenError::Lost { .. } => {
                !self.upgrades.takes_over
            }
            OpenError::Locked { .. }
            | OpenError::Absent { .. }
            | OpenError::Exists { .. }
            | OpenError::OtherCluster { .. }
            | OpenError::Newer { .. } => false,
        };
        let serving = self.serving.borrow().clone().filter(|_| heals);
        let Some(serving) = serving else {
            return Err(err)
                .with_context(|| format!("open {}", data_dir::named(&self.shared.config.data_dir)));
        };
        let why = err.to_string();
        let known = self.replica.borrow().as_ref().and_then(|replica| replica.without_store.clone());
        if known.is_none() {
            error!(
                error = why,
                "the store cannot be opened: the node serves on, takes no changes, and tries again"
            );
        }
        let served = serving.asked.borrow().clone();
        self.open_store(served.identity.clone(), OPEN_AGAIN);
        if known.as_ref() == Some(&why) {
            return Ok(());
        }
        let (replica, proposer) = Replica::without_store(served, why, &self.shared.config).await?;
        self.take_part(replica, proposer).await
    }

    /// Handles the end of a task that works on the replica. If the store has failed, traffic goes on without it; any
    /// other error is returned.
    pub(super) async fn go_on_without(&mut self, ended: anyhow::Result<()>) -> anyhow::Result<()> {
        let Err(err) = ended else { return Ok(()) };
        let replica = self.replica.borrow().clone();
        let Some(why) = replica.and_then(|replica| replica.store.poison_reason()) else { return Err(err) };
        self.go_without_store(OpenError::Io(io::Error::other(&*why))).await
    }

    /// Ends everything that works on the replica, and Raft. Traffic goes on.
    pub(super) async fn let_go_of_replica(&mut self) {
        let Some(mut membership) = self.membership.take() else { return };
        membership.stop.cancel();
        membership.tasks.shutdown().await;
        let Some(replica) = self.replica.borrow().clone() else { return };
        replica.store.close();
        match timeout(LET_GO_TIMEOUT, replica.raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(err)) => warn!(error = %err, "Raft did not stop cleanly"),
            Err(_) => warn!("Raft waits for the disk"),
        }
    }

    pub(super) async fn come_back_as_another(&mut self, rejoin: Rejoin) -> anyhow::Result<()> {
        self.let_go_of_replica().await;
        self.replica.send_replace(None);
        self.shared.returns.store(true, std::sync::atomic::Ordering::Relaxed);
        rejoin.clear_the_way(&self.shared.config.data_dir)?;
        self.tasks.spawn(rejoin::until_back(self.shared.clone(), rejoin, self.stop.clone()));
        Ok(())
    }

    /// Makes this node the first of a new cluster that begins with what the node has. Its traffic goes on meanwhile.
    pub(super) async fn recover(&mut self) -> anyhow::Result<Result<Identity, Refusal>> {
        let Some(old) = self.leave().await? else { return Ok(Err(Refusal::NoCluster)) };
        let config = self.shared.config.clone();
        let cluster = ClusterId(format!("{:032x}", rand::random::<u128>()));
        let (address, store) = (&config.cluster_advertise, config.store());
        let recovered = Store::recover(&config.data_dir, store, cluster, address, old.now()).await;
        // Decided or not, what is there now is a store.
        Store::finish_recovery(&config.data_dir).context("end the recovery")?;
        match Store::open(&config.data_dir, config.store()).await {
            Ok(opened) => self.enter(opened).await?,
            Err(err) => self.go_without_store(err).await?,
        }
        let identity = match recovered {
            Ok(identity) => identity,
            Err(err) => return Ok(Err(Refusal::NotRecovered(err.to_string()))),
        };
        warn!(was = %old.identity.cluster, is = %identity.cluster, name = identity.cluster_name, "cluster founded anew");
        let replica = self.replica.borrow().clone().context("a member has a replica")?;
        let (mut metrics, mut fleet) = (replica.raft.metrics(), replica.fleet.clone());
        let leads = async {
            metrics.wait_for(|metrics| metrics.state == ServerState::Leader).await.ok()?;
            fleet.wait_for(|fleet| fleet.cluster.id == identity.cluster).await.ok().map(drop)
        };
        let leads = timeout(INIT_TIMEOUT, leads).await.ok().flatten();
        Ok(leads.map(|()| identity.clone()).ok_or(Refusal::NoLeader))
    }

    /// Goes into the cluster that another member has founded anew.
    pub(super) async fn follow(&mut self, successor: v1::Successor) -> anyhow::Result<()> {
        match self.leave().await? {
            Some(replica) => self.go_over(replica, successor).await,
            None => Ok(()),
        }
    }

    async fn go_over(&mut self, replica: Arc<Replica>, successor: v1::Successor) -> anyhow::Result<()> {
        let config = self.shared.config.clone();
        warn!(
            cluster = successor.cluster_name,
            id = successor.cluster_id,
            "the cluster was founded anew: this node joins it"
        );
        let witnesses = reach::witnesses(&replica, &config).into_iter();
        let addresses = witnesses.map(|witness| witness.address).collect();
        let rejoin = Rejoin::follow(&config.data_dir, &replica.identity, successor, addresses)?;
        replica.close().await?;
        self.come_back_as_another(rejoin).await
    }

    /// Ends the membership, and returns the replica when its store is closed. `None`: there was no membership.
    async fn leave(&mut self) -> anyhow::Result<Option<Arc<Replica>>> {
        if self.membership.is_none() {
            return Ok(None);
        }
        // It may be trying to open the store again.
        self.opening.shutdown().await;
        self.let_go_of_replica().await;
        let replica = self.replica.borrow().clone().context("a member has a replica")?;
        replica.clone().close().await?;
        Ok(Some(replica))
    }
}

/// Addresses of other members, as far as this node knows without its store.
fn others(config: &Config, serving: Option<&Serving>) -> Vec<String> {
    let known = serving.map(|serving| serving.asked.borrow().fleet.clone());
    let members = known.iter().flat_map(|fleet| fleet.members.values());
    let mut others: Vec<String> = config.join.clone();
    others.extend(members.map(|member| member.cluster_address.clone()));
    others.retain(|address| *address != config.cluster_advertise);
    others.sort();
    others.dedup();
    others
}

//! The start sequence. It is the same for a fresh start, a restart with or without a usable store, the new process of an
//! upgrade, and the old process after an upgrade has failed:
//!
//! 1. Restore the local state: the identity, the last known good state, and the node key that decrypts its secrets.
//! 2. Serve the last known good state.
//! 3. Open the cluster port, then the store in the background; or join a cluster, or wait for one.
//! 4. Start the admin port and the remaining tasks.
//!
//! An upgrade changes only where the last known good state and the sockets come from. A member needs no writable disk for
//! any step.

use std::{sync::atomic::Ordering, time::Duration};

use anyhow::Context as _;
use flotilla_proxy::Proxy;
use flotilla_raft_store::{Identity, LastKnownGood, LastKnownGoodFile, OpenError, Store, StoreStatus};
use tracing::{error, info, warn};

use super::{
    Node, notify,
    upgrade::{self, Upgrades, successor::Predecessor},
};
use crate::{
    admin, config::Config, data_dir, join, metrics::Exporter, otlp, peer, rejoin::Rejoin, server, sockets,
    traffic, trust,
};

/// Time between two checks of a disk that cannot take a new store.
const DISK_RETRY: Duration = Duration::from_secs(2);
/// Free space that creating a store needs.
const NEW_STORE_BYTES: u64 = 4 << 20;

/// What a node knows without its store.
struct LocalState {
    /// `None` if the node has no store.
    identity: Option<Identity>,
    /// A rejoin that was begun and has not finished.
    rejoin: Option<Rejoin>,
    /// The last known good state; `None` if there is none for the node's cluster.
    served: Option<LastKnownGood>,
    served_file: LastKnownGoodFile,
}

impl LocalState {
    /// Reads the data directory, and changes nothing. `handed_over` is newer than the state in the file.
    fn read(config: &Config, handed_over: Option<LastKnownGood>) -> anyhow::Result<Self> {
        let (served_file, remembered) = LastKnownGoodFile::open(&config.data_dir);
        let served = handed_over.or(remembered);
        let identity = match (Store::read_identity(&config.data_dir), &served) {
            (Ok(identity), _) => identity,
            // Opening the store reads it again.
            (Err(OpenError::Io(_) | OpenError::Lost { .. }), Some(served)) => Some(served.identity.clone()),
            (Err(err), _) => {
                return Err(err).with_context(|| format!("read {}", data_dir::named(&config.data_dir)));
            }
        };
        // A directory that cannot be read is reported by `data_dir::prepare`, with the setting that names it.
        let rejoin = if config.data_dir.is_dir() { Rejoin::read(&config.data_dir)? } else { None };
        let cluster = rejoin.as_ref().map(Rejoin::comes_from);
        let cluster = cluster.or(identity.as_ref().map(|identity| identity.cluster.0.as_str()));
        let served = served.filter(|served| Some(served.identity.cluster.0.as_str()) == cluster);
        Ok(Self { identity, rejoin, served, served_file })
    }

    fn is_member(&self) -> bool {
        self.identity.is_some() || self.rejoin.is_some()
    }
}

impl Node {
    /// Starts a node. `predecessor` is the process that it takes over from, if this is an upgrade.
    pub(super) async fn start(
        config: Config,
        proxy: Proxy,
        exporter: Exporter,
        predecessor: Option<Predecessor>,
    ) -> anyhow::Result<Self> {
        let keeper = predecessor.as_ref().and_then(Predecessor::keeper);
        let mut node = Self::new(config, proxy, exporter, Upgrades::new(keeper));
        let Some(mut predecessor) = predecessor else {
            node.open(None).await?;
            return Ok(node);
        };
        if let Err(err) = node.take_over(&mut predecessor).await {
            predecessor.fails(&format!("{err:#}"));
            return Err(err);
        }
        node.confirm_take_over(predecessor);
        Ok(node)
    }

    /// Prepares the apps while the previous process still serves them, then starts with its sockets and its state.
    async fn take_over(&mut self, predecessor: &mut Predecessor) -> anyhow::Result<()> {
        let (config, proxy) = (self.shared.config.clone(), self.shared.proxy.clone());
        self.restore(predecessor.served(&config))?;
        let served = predecessor.prepare(&config, &proxy).await?;
        self.upgrades.takes_over = predecessor.has_store();
        self.resume(served).await?;
        self.upgrades.takes_over = false;
        Ok(())
    }

    /// Starts with the state that an upgrade hands over, and waits for the first attempt to open the store. Further
    /// attempts run in the background: a disk may stay full for a long time.
    pub(super) async fn resume(&mut self, served: Option<LastKnownGood>) -> anyhow::Result<()> {
        self.open(served).await?;
        match self.opening.join_next().await {
            Some(found) => self.come_back(found).await,
            None => Ok(()),
        }
    }

    /// Step 1. It precedes every agent of the process, which could not decrypt certificates and secrets otherwise.
    fn restore(&self, handed_over: Option<LastKnownGood>) -> anyhow::Result<LocalState> {
        let config = &self.shared.config;
        let state = LocalState::read(config, handed_over)?;
        match state.is_member() {
            true => trust::load(config, state.served.as_ref().map(|served| &*served.fleet))?,
            false => data_dir::prepare(&config.data_dir)?,
        }
        match trust::reset_secret(&config.data_dir) {
            Ok(secret) => self.shared.proxy.set_reset_secret(secret),
            // Such a node may still serve.
            Err(error) => warn!(error = format!("{error:#}"), "failed to store the node key"),
        }
        peer::come_from(config.cluster_listen.ip());
        Ok(state)
    }

    /// Continues a rejoin that a restart has interrupted. It needs a new store, so on a full or read-only disk the node
    /// serves and waits.
    async fn continue_rejoin(&mut self, rejoin: Rejoin) -> anyhow::Result<()> {
        let config = self.shared.config.clone();
        let Err(err) = check_disk(&config) else { return self.come_back_as_another(rejoin).await };
        error!(
            error = format!("{err:#}"),
            "failed to continue the rejoin: the node keeps serving and retries"
        );
        self.postponed_rejoin.spawn(async move {
            while check_disk(&config).is_err() {
                tokio::time::sleep(DISK_RETRY).await;
            }
            rejoin
        });
        Ok(())
    }

    /// Runs all steps.
    async fn open(&mut self, handed_over: Option<LastKnownGood>) -> anyhow::Result<()> {
        let (shared, config, stop) = (self.shared.clone(), self.shared.config.clone(), self.stop.clone());
        let is_upgrade = handed_over.is_some();
        Store::finish_recovery(&config.data_dir).context("end a recovery that was begun")?;
        let state = self.restore(handed_over)?;
        shared.returns.store(state.is_member(), Ordering::Relaxed);
        let LocalState { identity, rejoin, served, served_file } = state;
        self.served_file = Some(served_file);
        // Bound first: a node whose own ports are taken must not take traffic and then exit.
        let (listener, is_open) = sockets::listen(config.cluster_listen).await.with_context(|| {
            format!("listen on {} for the cluster ([cluster] listen)", config.cluster_listen)
        })?;
        let (admin_listener, admin_is_open) = sockets::listen(config.admin_listen)
            .await
            .with_context(|| format!("listen on {} for admin ([admin] listen)", config.admin_listen))?;

        let continues = is_upgrade && served.is_some();
        if let Some(served) = served {
            Store::ensure_unlocked(&config.data_dir)?;
            info!(index = served.fleet.index, "serves what it served last");
            self.serve_on(served);
        }

        // Before the store is checked: other members that start now query this one for their own progress.
        self.tasks.spawn(is_open.during(server::serve(listener, shared.clone(), stop.clone())));
        if let Some(rejoin) = rejoin {
            self.continue_rejoin(rejoin).await?;
        } else if let Some(identity) = identity {
            self.open_store(identity, Duration::ZERO);
        } else if !config.join.is_empty() {
            self.tasks.spawn(join::until_joined(shared.clone(), stop.clone()));
        } else {
            info!(
                "waiting for a cluster: run `flotilla cluster init` to make one, or `flotilla cluster join ADDRESS` to enter that of another node"
            );
        }

        self.spawn("metrics", self.exporter.clone().upkeep(shared.clone()));
        self.spawn("traffic", traffic::run(shared.clone()));
        if let Some(otlp) = config.otlp.clone() {
            self.tasks.spawn(otlp::run(otlp, shared.clone(), self.exporter.clone(), stop.clone()));
        }
        if notify::is_there() {
            self.spawn("systemd", notify::run(shared.clone()));
        }
        let exporter = self.exporter.clone();
        self.tasks.spawn(admin_is_open.during(async move {
            if continues {
                // No port closes during an upgrade, so health checks wait in the backlog instead of getting a 503.
                stop.run_until_cancelled(shared.has_caught_up()).await.transpose()?;
            }
            admin::serve(admin_listener, shared, exporter, stop).await
        }));
        self.spawn("upgrades", upgrade::door::run(config.data_dir.clone(), self.upgrades.events()));
        let policies = upgrade::client_policies::publish(config.data_dir.clone(), self.shared.proxy.clone());
        self.spawn("client policies", policies);
        trust::remove_stale_links(&config.data_dir);
        info!(cluster = %config.cluster_listen, admin = %config.admin_listen, "node started");
        Ok(())
    }
}

/// Fails if no store can be created in the data directory now.
fn check_disk(config: &Config) -> anyhow::Result<()> {
    data_dir::prepare(&config.data_dir)?;
    let has_room = StoreStatus::absent(&config.data_dir, &config.store()).has_space_for(NEW_STORE_BYTES);
    anyhow::ensure!(has_room, "the disk of {} is full", config.data_dir.display());
    Ok(())
}

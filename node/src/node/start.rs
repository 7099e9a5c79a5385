//! The start sequence. It is the same for a fresh start, a restart with or without a usable store, the new process of an
//! upgrade, and the old process after an upgrade has failed:
//!
//! 1. Restore the local state: the identity, the last known good state, and the node key that decrypts its secrets.
//! 2. Fetch the bans, pauses, maintenance and log index from a peer, and load the last known good state.
//! 3. Open the cluster port, then the store in the background; or join a cluster, or wait for one.
//! 4. Start the admin port and the remaining tasks.
//!
//! An upgrade changes only where the last known good state and the sockets come from. A member needs no writable disk for
//! any step.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_proxy::Proxy;
use flotilla_raft_store::{Fleet, Identity, LastKnownGood, LastKnownGoodFile, OpenError, Store, StoreStatus};
use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::{
    Node, systemd,
    upgrade::{self, UpgradeState, new_process::OldProcess},
};
use crate::{
    api::{admin, context::Components, grpc, scrape::scrape},
    balancer::local::Start,
    cluster::{join, rejoin::Rejoin},
    config::Config,
    discovery::EndpointExchange,
    host::{data_dir, sockets},
    raft::disk,
    restrictions, security,
    telemetry::{metrics::Exporter, otlp, traffic_history},
};

/// Interval between disk checks while the disk is too full or otherwise unable to hold a new Raft store.
const DISK_RETRY: Duration = Duration::from_secs(2);
/// Free disk space needed to create a Raft store, in bytes.
const NEW_STORE_BYTES: u64 = 4 << 20;

/// The local state that a node can read without opening its Raft store.
struct LocalState {
    /// The node's cluster identity; `None` if the node has no Raft store.
    identity: Option<Identity>,
    /// This node's unfinished attempt to rejoin a cluster under a new id, if any.
    rejoin: Option<Rejoin>,
    /// The cluster state that this node last served (its last known good state); `None` if none is saved for the node's
    /// cluster.
    last_known_good: Option<LastKnownGood>,
    last_known_good_file: LastKnownGoodFile,
}

impl LocalState {
    /// Reads the node's local state from the data directory without changing it. `handed_over` is the cluster state
    /// that the old process of a binary upgrade last served, which is newer than the copy on disk.
    fn read(config: &Config, handed_over: Option<LastKnownGood>) -> anyhow::Result<Self> {
        let (last_known_good_file, stored) = LastKnownGoodFile::open(&config.data_dir);
        let last_known_good = handed_over.or(stored);
        let identity = match (Store::read_identity(&config.data_dir), &last_known_good) {
            (Ok(identity), _) => identity,
            // Opening the store reads it again.
            (Err(OpenError::Io(_) | OpenError::Lost { .. }), Some(last_known_good)) => {
                Some(last_known_good.identity.clone())
            }
            (Err(err), _) => {
                return Err(err)
                    .with_context(|| format!("failed to read {}", data_dir::describe(&config.data_dir)));
            }
        };
        // A directory that cannot be read is reported by `data_dir::prepare`, with the setting that names it.
        let rejoin = if config.data_dir.is_dir() { Rejoin::read(&config.data_dir)? } else { None };
        let cluster = rejoin.as_ref().map(Rejoin::former_cluster);
        let cluster = cluster.or(identity.as_ref().map(|identity| identity.cluster.0.as_str()));
        let last_known_good = last_known_good
            .filter(|last_known_good| Some(last_known_good.identity.cluster.0.as_str()) == cluster);
        Ok(Self { identity, rejoin, last_known_good, last_known_good_file })
    }

    fn is_member(&self) -> bool {
        self.identity.is_some() || self.rejoin.is_some()
    }
}

impl Node {
    /// Starts a node. `old_process` is the process that it takes over from, if this is an upgrade.
    pub(super) async fn start(
        config: Config,
        proxy: Proxy,
        endpoints: Arc<EndpointExchange>,
        exporter: Exporter,
        old_process: Option<OldProcess>,
    ) -> anyhow::Result<Self> {
        let supervisor = old_process.as_ref().and_then(OldProcess::supervisor);
        let mut node = Self::new(config, proxy, endpoints, exporter, UpgradeState::new(supervisor));
        let Some(mut old_process) = old_process else {
            node.open(None).await?;
            return Ok(node);
        };
        if let Err(err) = node.take_over(&mut old_process).await {
            old_process.report_failure(&format!("{err:#}"));
            return Err(err);
        }
        node.confirm_take_over(old_process);
        Ok(node)
    }

    /// Takes over from the old process of a binary upgrade: prepares the apps while that process still serves them,
    /// then starts the node with its sockets and cluster state.
    async fn take_over(&mut self, old_process: &mut OldProcess) -> anyhow::Result<()> {
        let served = old_process.last_known_good(&self.shared.config);
        served.iter().try_for_each(|served| check_succession(&self.shared.config, served))?;
        self.restore(served)?;
        let served = Box::pin(old_process.prepare(&self.shared)).await?;
        self.upgrades.is_taking_over = old_process.has_store();
        self.resume(served).await?;
        self.upgrades.is_taking_over = false;
        Ok(())
    }

    /// Starts the node in the new process of a binary upgrade, with the cluster state received from the old process.
    /// Waits only for the first attempt to open the Raft store. Retries run in the background, because the cause of a
    /// failure, such as a full disk, may last a long time.
    pub(super) async fn resume(&mut self, served: Option<LastKnownGood>) -> anyhow::Result<()> {
        self.open(served).await?;
        match self.opening.join_next().await {
            Some(result) => self.resume_membership(result).await,
            None => Ok(()),
        }
    }

    /// Restores the node's identity, last known good state and node key at startup. It must run before the agent
    /// configures the proxy, because certificates and secrets cannot be decrypted without that key.
    fn restore(&self, handed_over: Option<LastKnownGood>) -> anyhow::Result<LocalState> {
        let config = &self.shared.config;
        let state = LocalState::read(config, handed_over)?;
        if state.is_member() {
            self.shared
                .credentials
                .load(config, state.last_known_good.as_ref().map(|served| &*served.fleet))?;
            restrictions::file::load(&self.shared.restrictions, &config.data_dir);
        } else {
            data_dir::prepare(&config.data_dir)?;
            join::discard_copied_identity(&config.data_dir, &config.name, &config.cluster_advertise)?;
            restrictions::file::remove(&config.data_dir);
        }
        data_dir::make_private(&config.data_dir);
        match security::stateless_reset_secret(&config.data_dir) {
            Ok(secret) => self.shared.proxy.set_reset_secret(secret),
            // A node that cannot store its key can still serve.
            Err(error) => warn!(error = format!("{error:#}"), "failed to store the node key"),
        }
        self.shared.dashboard_tokens.load_key(&config.data_dir);
        Ok(state)
    }

    /// Continues rejoining the cluster after a restart interrupted it. Rejoining needs a new Raft store, so on a full
    /// or read-only disk the node keeps serving traffic and retries later.
    async fn continue_rejoin(&mut self, rejoin: Rejoin) -> anyhow::Result<()> {
        let config = self.shared.config.clone();
        let Err(err) = check_disk(&config) else { return self.rejoin_with_new_id(rejoin).await };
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

    /// Runs the node's whole startup sequence: restores local state, serves the apps from the cluster state that it
    /// last saved, opens the cluster port and the Raft store, and starts the admin port and the remaining tasks.
    async fn open(&mut self, handed_over: Option<LastKnownGood>) -> anyhow::Result<()> {
        let (shared, config, stop) = (self.shared.clone(), self.shared.config.clone(), self.stop.clone());
        let is_upgrade = handed_over.is_some();
        Store::finish_recovery(&config.data_dir).context("failed to finish an interrupted recovery")?;
        let state = self.restore(handed_over)?;
        shared.membership.was_member.store(state.is_member(), Ordering::Relaxed);
        let LocalState { identity, rejoin, last_known_good, last_known_good_file } = state;
        self.last_known_good_file = Some(last_known_good_file);
        // Bound first: a node whose own ports are taken must not take traffic and then exit.
        let (listener, is_open) = sockets::listen(config.cluster_listen).with_context(|| {
            format!("failed to listen on {} for the cluster ([cluster] listen)", config.cluster_listen)
        })?;
        let (admin_listener, admin_is_open) = sockets::listen(config.admin_listen).with_context(|| {
            format!("failed to listen on {} for admin ([admin] listen)", config.admin_listen)
        })?;

        let is_hot_restart = is_upgrade && last_known_good.is_some();
        if let Some(last_known_good) = last_known_good {
            Store::ensure_unlocked(&config.data_dir)?;
            if !is_upgrade {
                self.fetch_from_peers(&last_known_good.identity, &last_known_good.fleet).await;
            }
            info!(index = last_known_good.fleet.index, "serving the last known good state");
            self.start_agent(last_known_good, if is_upgrade { Start::Upgrade } else { Start::Cold });
        }

        // Before the store is checked: other members that start now query this one for their own progress.
        self.tasks.spawn(is_open.hold_during(grpc::serve(listener, shared.clone(), stop.clone())).boxed());
        if let Some(rejoin) = rejoin {
            self.continue_rejoin(rejoin).await?;
        } else if let Some(identity) = identity {
            self.open_store(identity, Duration::ZERO);
        } else if !config.join.is_empty() {
            self.tasks.spawn(join::until_joined(shared.membership.clone(), stop.clone()).boxed());
        } else {
            info!(
                "waiting for a cluster: run `flotilla cluster init` to create one, or `flotilla cluster join ADDRESS` to join an existing one"
            );
        }

        self.tasks.spawn(
            restrictions::file::persist(shared.restrictions.clone(), config.data_dir.clone(), stop.clone())
                .boxed(),
        );
        self.start_telemetry();
        if systemd::is_enabled() {
            self.spawn("systemd", systemd::run(shared.clone()));
        }
        self.tasks.spawn(
            admin_is_open
                .hold_during(async move {
                    if is_hot_restart {
                        // No port closes during an upgrade, so health checks wait in the backlog instead of getting a 503.
                        stop.run_until_cancelled(shared.wait_until_caught_up()).await.transpose()?;
                    }
                    admin::serve(admin_listener, shared, stop).await
                })
                .boxed(),
        );
        self.spawn("upgrades", upgrade::control_socket::run(config.data_dir.clone(), self.upgrades.events()));
        let policies = upgrade::client_ca_sync::publish(config.data_dir.clone(), self.shared.proxy.clone());
        self.spawn("client policies", policies);
        info!(cluster = %config.cluster_listen, admin = %config.admin_listen, "node started");
        Ok(())
    }

    /// Fetches the bans, pauses and maintenance, and the log index that the node must reach before it opens its ports.
    pub(super) async fn fetch_from_peers(&mut self, identity: &Identity, fleet: &Fleet) {
        let mut seeds = self.shared.config.join.clone();
        seeds.retain(|seed| *seed != self.shared.config.cluster_advertise);
        self.peer_index =
            self.shared.restrictions.fetch(identity, fleet, &seeds, &self.shared.membership.connector).await;
    }

    fn start_telemetry(&mut self) {
        let Components { config, proxy, exporter, traffic, .. } = Components::clone(&self.shared);
        let node = self.shared.clone();
        self.spawn("metrics", exporter.run_gc(proxy.clone(), move || Some(node.replica().ok()?.fleet())));
        let node = self.shared.clone();
        self.spawn("traffic", traffic_history::run(traffic, move || node.generation_stats()));
        let mut otlp = otlp::Settings::new(config.otlp.as_ref(), &|name| std::env::var(name).ok());
        for error in &otlp.warnings {
            tracing::warn!(error, "ignoring an invalid OpenTelemetry environment variable");
        }
        let (traces, TraceExport { stop, done, is_started }) =
            (otlp.split_off_traces(), &mut self.trace_export);
        // It still runs after a failed upgrade.
        if traces.is_enabled() && !std::mem::replace(is_started, true) {
            let (node, done) = (self.shared.clone(), done.clone());
            let export = otlp::run(
                traces,
                config.clone(),
                proxy.clone(),
                move || scrape(&node).samples(),
                stop.clone(),
            );
            self.process_tasks.spawn(export.boxed().map(move |_| done.cancel()));
        }
        if otlp.is_enabled() {
            let node = self.shared.clone();
            self.tasks.spawn(
                otlp::run(otlp, config, proxy, move || scrape(&node).samples(), self.stop.clone()).boxed(),
            );
        }
    }
}

/// The export of traces, which outlasts the control plane in a process that drains after an upgrade.
#[derive(Default)]
pub(super) struct TraceExport {
    is_started: bool,
    stop: CancellationToken,
    done: CancellationToken,
}

impl TraceExport {
    /// Exports the traces that are still queued.
    pub(super) async fn finish(&self) {
        self.stop.cancel();
        if self.is_started {
            let _done_or_timed_out = tokio::time::timeout(super::STOP_TIMEOUT, self.done.cancelled()).await;
        }
    }
}

/// Fails if the settings of a new process would not make it the member whose place it takes.
fn check_succession(
    config: &Config,
    LastKnownGood { identity, fleet }: &LastKnownGood,
) -> anyhow::Result<()> {
    let (name, directory) = (&config.name, config.data_dir.display());
    let owner = fleet.member_named(name).filter(|owner| fleet.recovery.current_id(identity.node) != *owner);
    anyhow::ensure!(owner.is_none(), "another member is named {name}: change `name` in node.toml");
    let is_rejoining = config.data_dir.is_dir() && Rejoin::read(&config.data_dir)?.is_some();
    let found = match Store::read_identity(&config.data_dir) {
        // A node that has just joined does not know the id of its cluster from the log yet.
        Ok(Some(stored))
            if stored.node == identity.node && [&*stored.cluster.0, ""].contains(&&*identity.cluster.0) =>
        {
            return Ok(());
        }
        Ok(_) if is_rejoining => return Ok(()),
        Ok(Some(stored)) => {
            format!("belongs to node {} of cluster {}", stored.node_name, stored.cluster_name)
        }
        Ok(None) => "has no data".to_owned(),
        // A failing disk does not prevent an upgrade.
        Err(_) => return Ok(()),
    };
    anyhow::bail!(
        "{directory} {found}: restore `data_dir` in node.toml; to move it, stop the node and copy the directory"
    )
}

/// Fails if a Raft store cannot currently be created in the data directory.
fn check_disk(config: &Config) -> anyhow::Result<()> {
    data_dir::prepare(&config.data_dir)?;
    let has_space =
        StoreStatus::absent(&config.data_dir, &disk::store_options(config)).has_space_for(NEW_STORE_BYTES);
    anyhow::ensure!(has_space, "the disk of {} is full", config.data_dir.display());
    Ok(())
}

//! The node agent: configures the local proxy with the apps that the cluster assigns to this node, and reports its
//! progress.
//!
//! The agent is level-triggered. It recomputes an app's planned actions from the cluster state and the running proxy
//! whenever the app changes in either, and does so for all apps periodically, so a missed event does no lasting harm.
//! It acts only on state that the local Raft replica has applied, and needs neither a leader nor a quorum.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStatus, NodeSettings, Proxy};
use flotilla_raft_store::{Desired, Fleet, GenerationId, LastKnownGood, NodeId, PortId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use crate::{
    agent::{
        awaited::AwaitedApps,
        plan::{Action, Assignments},
        probe::Probes,
        stand_in::{Loaded, StandIns},
        standing::Standing,
        state::{GenerationRecords, GenerationRejection},
        wasm_modules::ModuleCache,
    },
    balancer::{
        local::{Lag, LocalReadiness},
        readiness::is_given_up,
    },
    bundles::lending::Lending,
    certificates,
    cluster::observed::{GenerationKey, RunningState, app_range},
    config::Config,
    host::resync,
    security::{DecryptedSecrets, teams},
    telemetry::metrics,
    withdrawal,
};

mod acme_challenges;
mod amend;
pub(crate) mod awaited;
mod claims;
mod compile;
mod crash_journal;
mod domains;
mod drain;
pub mod extensions;
pub mod last_known_good;
pub(crate) mod load;
pub mod paused_apps;
pub mod plan;
mod probe;
mod publish;
pub mod replaced;
mod report;
pub(crate) mod stand_in;
pub(crate) mod standing;
mod state;
mod translate;
pub mod wasm_modules;

pub use crash_journal::CrashJournal;
pub(crate) use probe::ProbeSettings;
pub use probe::recheck;
pub use report::report;

/// Delay before a rejected config generation is retried; a port that was in use may be free by then.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks that the apps running on this node's proxy have not drifted from their desired
/// configuration. Apps are checked in batches, and idle ones less often if there are many.
const DRIFT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of apps per batch when the proxy's running configuration is checked for drift from the desired one; batches
/// are `DRIFT_CHECK_PACE` apart. Checking ten thousand apps at once would delay event handling by tenths of a second,
/// and traffic by milliseconds on a shared CPU.
const DRIFT_CHECK_BATCH_SIZE: usize = 32;
const DRIFT_CHECK_PACE: Duration = Duration::from_millis(100);
/// Number of apps whose configuration a node applies between two status reports to the leader, so that the leader sees
/// progress when many apps change at once.
const RECONCILE_BATCH_SIZE: usize = 64;
/// How long a worker thread may stall while a new config generation is being activated before the process aborts. After
/// the restart, crash-loop protection (`crash_journal`) falls back to the previous generation. A stall at any other
/// time causes no abort, because a restart would not help.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long a node that has just joined a cluster keeps running the apps that it already had, although the cluster has
/// not assigned them to it. The cluster assigns apps one at a time, and may still assign these.
const INHERITED_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Minimum interval between two scans for config generations that have become stable, by serving for
/// `rollout.min_healthy` without a crash. Scans are rate-limited because each one reads the records of all generations
/// and syncs to disk.
const BAKE_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A worker thread that has made no progress for this long is suspected of having stalled.
const STALL_SUSPECTED: Duration = Duration::from_secs(2);

pub struct Agent {
    me: NodeId,
    /// The cluster state whose apps this node should serve, together with the node's own identity.
    desired_state: watch::Receiver<LastKnownGood>,
    /// The cluster state that this node is applying to its proxy, or applied last.
    applied_fleet: Arc<Fleet>,
    /// Apps whose running state the node's agent must reconcile with the cluster state in its next pass, whether or not
    /// they have changed.
    dirty: BTreeSet<AppName>,
    /// Apps whose desired state has changed and that this node has not yet reconciled with its running proxy.
    pending: BTreeSet<AppName>,
    awaited: AwaitedApps,
    /// Whether this process has taken over from another, whose clients must not wait for first checks.
    is_upgrade: bool,
    readiness: Option<Arc<LocalReadiness>>,
    stand_ins: StandIns,
    /// Generations that are assigned to serve, and may not take over yet.
    premature: BTreeSet<GenerationKey>,
    standing: Standing,
    /// Ports that stay closed, unless they are open already, until the awaited apps are loaded.
    deferred_ports: BTreeSet<u16>,
    /// Apps that run on this node although some of their hosts have no TLS certificate yet.
    missing_certificates: BTreeSet<AppName>,
    /// The apps that the current drift check has not examined yet. The check compares what the proxy is running with
    /// what the cluster has assigned to this node.
    drift_check_queue: BTreeSet<AppName>,
    /// When all apps, and not only those in use, are next checked for drift from their desired configuration.
    full_drift_check_at: Instant,
    /// Apps that have a draining config generation. They are polled, because no event is raised when a session ends.
    draining: BTreeSet<AppName>,
    proxy: Proxy,
    node_settings: NodeSettings,
    secrets: Arc<DecryptedSecrets>,
    domains: domains::Records,
    bundles: flotilla_bundle::Store,
    lending: Lending,
    records: GenerationRecords,
    amendments: BTreeMap<GenerationKey, amend::PendingAmendment>,
    crash_journal: CrashJournal,
    /// When this node next checks whether a newly activated app configuration has served traffic for
    /// `rollout.min_healthy` without crashing the node; `None` if no configuration is still in that period.
    next_bake_end: Option<Instant>,
    started: Instant,
    probes: Probes,
    /// Apps that this node's proxy was already serving when the node joined or rejoined the cluster, and that the
    /// cluster has not assigned to its new node id yet. They keep running unchanged for a grace period.
    inherited: BTreeSet<AppName>,
    inherited_at: Instant,
    /// The ACME challenge responses that this node serves, and the ports that it serves them on.
    acme_challenges: acme_challenges::ChallengeResponder,
    /// WebAssembly modules of the filters that run on this node.
    modules: ModuleCache,
    /// Generations with filters that should serve already. They do not wait for those of `to_prepare`.
    to_serve: compile::CompileQueue,
    to_prepare: compile::CompileQueue,
    /// The node's drain mode (off, graceful or force-close) that was last applied to the proxy.
    drain_mode: drain::DrainMode,
    /// Apps on ports that are out of the load balancers, as of the last tick.
    unready: BTreeSet<AppName>,
    /// Apps whose connections the proxy drains, because they are unready or other nodes are taking over.
    shed: BTreeSet<AppName>,
    /// Whether failover pools may leave the fleet's choice.
    is_leaderless: bool,
    /// Apps that a rollout is moving off this node.
    moving: BTreeSet<AppName>,
    running: watch::Sender<RunningState>,
}

impl Agent {
    pub fn new(
        desired_state: watch::Receiver<LastKnownGood>,
        proxy: Proxy,
        config: &Config,
        secrets: Arc<DecryptedSecrets>,
        crash_journal: CrashJournal,
    ) -> (Self, watch::Receiver<RunningState>) {
        let (running, reports) = watch::channel(RunningState::default());
        let me = desired_state.borrow().identity.node;
        let probes = ProbeSettings { commands: config.probe_commands.clone(), node: config.name.clone() };
        (
            Self {
                me,
                desired_state,
                applied_fleet: Arc::default(),
                dirty: BTreeSet::new(),
                pending: BTreeSet::new(),
                awaited: AwaitedApps::default(),
                is_upgrade: !proxy.apps().is_empty(),
                readiness: None,
                stand_ins: StandIns::default(),
                premature: BTreeSet::new(),
                standing: Standing::new(config.balancer_delay),
                deferred_ports: BTreeSet::new(),
                missing_certificates: BTreeSet::new(),
                drift_check_queue: BTreeSet::new(),
                full_drift_check_at: Instant::now(),
                draining: BTreeSet::new(),
                probes: Probes::new(proxy.clone(), probes),
                inherited: BTreeSet::new(),
                inherited_at: Instant::now(),
                node_settings: translate::node_settings(config, &secrets, &proxy),
                proxy,
                domains: domains::Records::default(),
                bundles: flotilla_bundle::Store::at(&crate::bundles::directory(config)),
                lending: Lending::new(),
                secrets,
                records: GenerationRecords::default(),
                amendments: BTreeMap::new(),
                crash_journal,
                next_bake_end: None,
                started: Instant::now(),
                acme_challenges: acme_challenges::ChallengeResponder::default(),
                modules: ModuleCache::default(),
                to_serve: compile::CompileQueue::default(),
                to_prepare: compile::CompileQueue::default(),
                drain_mode: drain::DrainMode::default(),
                unready: BTreeSet::new(),
                shed: BTreeSet::new(),
                is_leaderless: false,
                moving: BTreeSet::new(),
                running,
            },
            reports,
        )
    }

    /// Keeps ports closed while `readiness` shows that the node has missed changes.
    pub fn with_readiness(self, readiness: Arc<LocalReadiness>) -> Self {
        Self { readiness: Some(readiness), ..self }
    }

    /// Reconciles the proxy with the cluster state until the node starts to close its ports for shutdown. Reconciling
    /// must stop at that point, because it could open a new port, which would block the shutdown.
    pub async fn run(mut self, closing: CancellationToken) -> anyhow::Result<()> {
        // Cancel-safe: the proxy completes commands that it has received, and their results are no longer needed.
        tokio::select! {
            ended = self.reconcile_loop() => return ended,
            () = closing.cancelled() => {}
        }
        // The last report stays. Secrets are still updated, so that a revocation ends connections that are draining.
        loop {
            let fleet = self.desired_state.borrow_and_update().fleet.clone();
            self.secrets.update(&fleet);
            self.domains.publish(&fleet, &self.secrets, &self.proxy, false);
            if self.desired_state.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn reconcile_loop(&mut self) -> anyhow::Result<()> {
        let mut proxy = self.proxy.changes();
        let mut probes = self.probes.changed();
        let mut retry = tokio::time::interval(RETRY_INTERVAL);
        let mut drift_check = tokio::time::interval(DRIFT_CHECK_INTERVAL);
        let mut pace = tokio::time::interval(DRIFT_CHECK_PACE);
        for ticks in [&mut drift_check, &mut pace] {
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        }
        let mut drift_batch = BTreeSet::new();
        self.recover_digests().await;
        loop {
            // A large set of changes is processed in batches, and newer changes wait until it is done.
            if self.pending.is_empty() {
                probes.borrow_and_update();
                let LastKnownGood { identity, fleet } = self.desired_state.borrow_and_update().clone();
                self.secrets.update(&fleet);
                let is_first = self.running.borrow().applied == 0;
                self.domains.publish(&fleet, &self.secrets, &self.proxy, is_first);
                self.lending.publish(&fleet, identity.node, &self.node_settings, &self.proxy);
                // Credentials may have been revoked while the node was down, or this process prepared to take over.
                let trusts = fleet.trust.as_ref().zip(self.applied_fleet.trust.as_ref());
                let has_missed = self.lag(&self.applied_fleet) != Lag::None
                    && trusts.is_some_and(|(new, old)| new.secrets != old.secrets);
                if has_missed || is_first && self.is_upgrade {
                    self.proxy.reload_files().await;
                }
                if is_first || fleet.teams != self.applied_fleet.teams {
                    self.proxy.set_groups(teams::groups(&fleet));
                }
                self.update_claims(&fleet, identity.node, is_first);
                for app in fleet.apps_ended_since(&self.applied_fleet) {
                    self.proxy.forget_app(app.as_str());
                }
                self.acme_challenges
                    .update(&fleet, identity.node, &self.proxy, &self.node_settings, &self.secrets)
                    .await;
                self.pending = self.changed_apps(&fleet, proxy.take());
                let previous = std::mem::replace(&mut self.applied_fleet, fleet);
                if self.me != identity.node || self.applied_fleet.cluster.id != previous.cluster.id {
                    self.become_member(identity.node);
                }
                self.track_awaited(&previous, is_first);
            }
            let fleet = self.applied_fleet.clone();
            let mut apps: BTreeSet<AppName> =
                std::iter::from_fn(|| self.pending.pop_first()).take(RECONCILE_BATCH_SIZE).collect();
            self.reconcile(&fleet, &apps).await;
            self.observe_awaited(&fleet, &apps);
            let mut released = self.update_deferred_ports();
            apps.append(&mut self.check_drift_batch(&fleet, std::mem::take(&mut drift_batch), &apps).await);
            apps.append(&mut released);
            self.drain_connections();
            self.publish(&fleet, &apps);
            let premature = self.premature.iter().filter(|(app, _)| apps.contains(app));
            let matured: Vec<_> = premature.filter(|key| !self.is_premature(&fleet, key)).cloned().collect();
            self.dirty.extend(matured.into_iter().map(|(app, _)| app));
            self.dirty.extend(self.to_serve.pop_if_idle().into_iter().chain(self.to_prepare.pop_if_idle()));
            // Cancel-safe: watch channels, sets of tasks and intervals keep their state.
            tokio::select! {
                changed = self.desired_state.changed() => changed?,
                () = proxy.changed() => {}
                changed = probes.changed() => changed?,
                Some(done) = self.to_serve.running.join_next() => self.finish_compilation(done?).await,
                Some(done) = self.to_prepare.running.join_next() => self.finish_compilation(done?).await,
                _ = retry.tick() => {
                    self.clear_transient_rejections();
                    self.track_leader();
                    self.unready = self.readiness.as_ref().map(|local| local.unready_apps()).unwrap_or_default();
                    let (now, stand_ins) = (Instant::now(), self.stand_ins.apps());
                    let timed = self.awaited.timed(now).chain(self.standing.due(now)).chain(stand_ins);
                    let amended = self.amendments.keys().map(|(app, _)| app);
                    self.dirty.extend(self.draining.iter().chain(timed).chain(amended).cloned());
                    self.abort_if_stalled();
                }
                () = sleep_until_or_forever(self.next_bake_end) => self.finish_bakes(),
                _ = drift_check.tick() => self.check_drift().await,
                _ = pace.tick(), if !self.drift_check_queue.is_empty() => {
                    drift_batch = std::iter::from_fn(|| self.drift_check_queue.pop_first()).take(DRIFT_CHECK_BATCH_SIZE).collect();
                }
                () = tokio::task::yield_now(), if self.has_pending_work() => {}
            }
        }
    }

    fn lag(&self, fleet: &Fleet) -> Lag {
        self.readiness.as_ref().map_or(Lag::None, |readiness| readiness.lag(fleet.index))
    }

    fn update_claims(&self, fleet: &Fleet, me: NodeId, is_first: bool) {
        let region = |fleet: &Fleet, node| fleet.members.get(&node).map(|member| member.region.clone());
        let (nothing, mut all) = (Fleet::default(), claims::Claims::new());
        let mut before = &*self.applied_fleet;
        if is_first || region(fleet, me) != region(before, self.me) {
            all.extend(self.proxy.claimants().into_iter().map(|claimant| (claimant, BTreeSet::new())));
            before = &nothing;
        }
        all.extend(claims::changed(fleet, before, me, &self.node_settings, |claim| {
            self.proxy.is_claimed_by_app(claim)
        }));
        self.proxy.set_claims(all);
    }

    /// Finds the apps that this node should serve and does not yet, before any of the pending ones is loaded.
    fn track_awaited(&mut self, previous: &Fleet, is_starting: bool) {
        let (fleet, now) = (self.applied_fleet.clone(), Instant::now());
        let running = self.running.borrow().clone();
        let affects_all = fleet.members.get(&self.me) != previous.members.get(&self.me)
            || self
                .pending
                .iter()
                .any(|app| awaited::opens_or_closes_shared_port([previous, &fleet], self.me, app));
        if is_given_up(&fleet, self.me) != is_given_up(previous, self.me) {
            let affected = self.stand_ins.apps().chain(self.awaited.unassigned()).chain(&self.draining);
            self.pending.extend(affected.cloned());
        }
        let unchanged = affects_all.then(|| fleet.apps.keys()).into_iter().flatten();
        for app in self.pending.iter().chain(unchanged) {
            if awaited::needs_start(&fleet, self.me, &running, app) || self.awaited.contains(app) {
                self.awaited.track(&fleet, self.me, app, is_starting, now);
            }
        }
        // An app that is awaited but unchanged has to pass through the batches too.
        if affects_all || self.lag(previous) != self.lag(&fleet) {
            self.pending.extend(fleet.apps.keys().filter(|app| self.awaited.contains(app)).cloned());
        }
        let released = self.update_deferred_ports();
        self.pending.extend(released);
    }

    /// Returns the apps on the ports that may now open.
    fn update_deferred_ports(&mut self) -> BTreeSet<AppName> {
        let deferred = self.awaited.deferred_ports(&self.applied_fleet, self.me, Instant::now());
        if deferred == self.deferred_ports {
            return BTreeSet::new();
        }
        self.proxy.defer_listening(deferred.clone());
        let previous = std::mem::replace(&mut self.deferred_ports, deferred);
        let released = previous
            .difference(&self.deferred_ports)
            .flat_map(|port| [PortId::tcp(*port), PortId::udp(*port)]);
        let owners = released.filter_map(|port| self.applied_fleet.ports.get(&(self.me, port)));
        owners.flat_map(|owners| &owners.apps).filter(|app| !self.pending.contains(*app)).cloned().collect()
    }

    /// Makes the node's agent, which applies the cluster state to the proxy, use the new node id `me`. Apps that are
    /// already running stay unchanged until the cluster has assigned them to the new id.
    fn become_member(&mut self, me: NodeId) {
        self.me = me;
        self.inherited = self.proxy.apps().iter().filter_map(|app| AppName::parse(app).ok()).collect();
        self.inherited_at = Instant::now();
        // A rejoining node already has all of its assignments. Any other app comes from a discarded log.
        if self.applied_fleet.recovery.has_rejoined(me) {
            let is_lost = |app: &AppName| self.applied_fleet.assignments_of(me, app).next().is_none();
            for app in self.inherited.clone().into_iter().filter(is_lost) {
                self.proxy.evict(app.as_str());
                self.inherited.remove(&app);
            }
        }
        self.pending.extend(self.all_apps());
    }

    /// Recomputes, for each config generation that the proxy is already running, the digests of its app spec and of its
    /// compiled configuration. This is needed after a restart of the node's agent, the task that applies configurations
    /// to the proxy, which keeps the digests only in memory.
    async fn recover_digests(&mut self) {
        let fleet = self.desired_state.borrow().fleet.clone();
        for status in self.proxy.status() {
            let Some(key) = plan::key(&status) else { continue };
            let Ok(compiling) = self.compile(&fleet, key.clone()).await else { continue };
            // Its targets may have been edited since it was loaded. With an unknown spec, it is amended.
            let unknown = plan::CompiledDigests { spec: [0; 32], ports: 0, proxy: status.digest };
            let digests = compiling.await.result.ok().map(|(_, digests)| digests);
            self.records.get_or_default(key).runtime.compiled =
                digests.map(|digests| if digests.proxy == status.digest { digests } else { unknown });
        }
    }

    /// Clears the temporary errors for which config generations were rejected on this node, so that those generations
    /// are retried.
    fn clear_transient_rejections(&mut self) {
        for ((app, _), record) in self.records.iter_mut() {
            if record.rejection.take_if(|rejection| !rejection.is_permanent).is_some() {
                self.dirty.insert(app.clone());
            }
        }
    }

    /// Returns the apps that have changed, or may have changed, since this node last reconciled its proxy with the
    /// cluster state.
    fn changed_apps(&mut self, fleet: &Fleet, changed_in_proxy: BTreeSet<Arc<str>>) -> BTreeSet<AppName> {
        let mut apps = std::mem::take(&mut self.dirty);
        apps.extend(fleet.apps_changed_on(self.me, &self.applied_fleet));
        apps.extend(changed_in_proxy.iter().filter_map(|app| AppName::parse(app).ok()));
        apps.extend(self.probes.take_changed());
        let previous = &self.applied_fleet;
        let is_same =
            fleet.certificates.ptr_eq(&previous.certificates) && fleet.orders.ptr_eq(&previous.orders);
        if !is_same {
            let waiting = self.records.iter_mut().filter(|(_, record)| record.waiting.is_some());
            apps.extend(waiting.map(|((app, _), _)| app.clone()));
            apps.extend(self.missing_certificates.iter().cloned());
        }
        // Generations that crashed the node are retried after a backoff.
        apps.extend(self.crash_journal.crashed_generations().map(|((app, _), _)| app.clone()));
        apps
    }

    fn has_pending_work(&self) -> bool {
        !(self.pending.is_empty() && self.dirty.is_empty())
    }

    /// Returns the apps that have sessions or requests on this node, or had some in the node's last status report.
    /// Changes in these counts trigger no notification.
    fn apps_in_use(&self) -> BTreeSet<AppName> {
        let running = self.running.borrow();
        let reported = running.generations.iter().filter(|(_, report)| report.in_use > 0);
        let connected = self.proxy.loads().into_iter().filter(|load| load.connections > 0);
        let connected = connected.filter_map(|load| AppName::parse(&load.app).ok());
        reported.map(|((app, _), _)| app.clone()).chain(connected).collect()
    }

    /// Returns all apps that are assigned to or running on this node.
    fn all_apps(&self) -> BTreeSet<AppName> {
        let assigned =
            self.applied_fleet.assignments.get(&self.me).into_iter().flat_map(|assigned| assigned.keys());
        let reported = self.running.borrow().generations.clone();
        let on_proxy = self.proxy.apps();
        let on_proxy = on_proxy.iter().filter_map(|app| AppName::parse(app).ok());
        assigned.chain(reported.keys()).map(|(app, _)| app.clone()).chain(on_proxy).collect()
    }

    /// Reconciles one batch of apps during the periodic check for drift from the desired state, and returns the apps
    /// that it checked. Unchanged apps should need no action.
    async fn check_drift_batch(
        &mut self,
        fleet: &Fleet,
        mut apps: BTreeSet<AppName>,
        reconciled: &BTreeSet<AppName>,
    ) -> BTreeSet<AppName> {
        apps.retain(|app| !reconciled.contains(app) && !self.pending.contains(app));
        let actions = self.reconcile(fleet, &apps).await;
        if actions > 0 {
            warn!(actions, "drift check found changes that no event had triggered");
        }
        apps
    }

    /// Reconciles the proxy with the desired state of the given apps. Plans and executes actions until none is left,
    /// since one action can lead to another, and returns the number of actions.
    async fn reconcile(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>) -> usize {
        let mut acted = 0;
        self.apply_target_overrides(fleet, apps);
        let loaded = |app: &AppName| {
            Loaded::new(&self.proxy.status_of([app.as_str()]), self.proxy.is_suspended(app.as_str()))
        };
        self.stand_ins.update(fleet, self.me, apps, loaded, Instant::now());
        self.reject_crashed_generations(fleet);
        // Permanently rejected generations are hidden from the plan, so the previous generation keeps serving.
        let may_try =
            |key: &GenerationKey| self.records.rejection(key).is_none_or(|rejection| !rejection.is_permanent);
        let mut desired: Assignments =
            self.desired(fleet, apps).into_iter().filter(|(key, _)| may_try(key)).collect();
        self.wait_for_certificates(fleet, apps, &mut desired);
        self.adopt_inherited(fleet, &desired, apps).await;
        self.amend(fleet, apps, &desired).await;
        self.premature.retain(|(app, _)| !apps.contains(app));
        let to_serve = desired.iter().filter(|(_, assignment)| assignment.desired == Desired::Serve);
        let premature: Vec<_> =
            to_serve.map(|(key, _)| key).filter(|key| self.is_premature(fleet, key)).collect();
        self.premature.extend(premature.into_iter().cloned());
        let index = |key: &GenerationKey| desired.get(key).map_or(0, |assignment| assignment.index);
        self.records.update(apps, |key, record| {
            record.rejection.take_if(|rejection| !rejection.is_permanent && rejection.index != index(key));
        });
        loop {
            let status = self.status(apps);
            let actions: Vec<_> = plan::plan(
                &desired,
                &plan::running(&status),
                |key| self.is_held(key) || self.premature.contains(key),
                |key| plan::drain_timeout(fleet, key),
            )
            .into_iter()
            .filter(|action| !self.is_held(action.key()))
            .filter(|action| !self.inherited.contains(&action.key().0))
            .filter_map(|action| drain::defer_removal(fleet, self.me, &status, action))
            .collect();
            if actions.is_empty() {
                return acted;
            }
            acted += actions.len();
            let to_activate = actions.iter().filter_map(|action| match action {
                Action::Prepare { key } | Action::Serve { key } | Action::Share { key, .. } => Some(key),
                Action::Drain { .. } | Action::Remove { .. } => None,
            });
            // A generation is not to blame for a stall that began before it.
            if self.proxy.stalled_for() < STALL_SUSPECTED
                && let Err(error) = self.crash_journal.record_activating(to_activate)
            {
                warn!(%error, "failed to record generation activation in the crash journal");
            }
            for action in actions {
                let key = action.key().clone();
                // A generation that failed to prepare cannot serve either; report only the first error.
                if self.is_held(&key) {
                    continue;
                }
                debug!(?action, "executing action");
                let is_shift = matches!(action, Action::Serve { .. } | Action::Share { .. });
                match self.execute(fleet, action).await {
                    Ok(()) if is_shift => metrics::record_config_apply(true),
                    Ok(()) => {}
                    Err(rejection) => self.reject(&key, index(&key), rejection),
                }
            }
        }
    }

    fn is_held(&self, key: &GenerationKey) -> bool {
        self.records.rejection(key).is_some() || self.to_prepare.keys.contains(key) || self.is_loading(&key.0)
    }

    /// Whether the app waits for the filters of a generation that should serve. No other may get its traffic meanwhile.
    fn is_loading(&self, app: &AppName) -> bool {
        self.to_serve.keys.range(app_range(app)).next().is_some()
    }

    /// Whether the old process of a reload still waits for this one to serve.
    fn is_taking_over(&self) -> bool {
        self.is_upgrade && self.running.borrow().applied == 0
    }

    fn reject(&mut self, key: &GenerationKey, index: u64, rejection: GenerationRejection) {
        metrics::record_config_apply(false);
        warn!(app = %key.0, generation = %key.1, error = %rejection.reason, "generation rejected");
        self.records.get_or_default(key.clone()).rejection = Some(GenerationRejection { index, ..rejection });
    }

    fn is_premature(&self, fleet: &Fleet, key: &GenerationKey) -> bool {
        // A paused app that has left may resume at any time, and its held requests must not reach the old targets.
        let is_urgent =
            self.stand_ins.assignments.contains_key(key) && self.proxy.is_suspended(key.0.as_str());
        !is_urgent && withdrawal::is_premature(fleet, &self.running.borrow().generations, key)
    }

    /// Passes the weights and drains that operators have set on upstream targets to the proxy. Runs before a config
    /// generation can send traffic to those targets.
    fn apply_target_overrides(&self, fleet: &Fleet, apps: &BTreeSet<AppName>) {
        for app in apps {
            let mut overrides = paused_apps::target_overrides(fleet, app);
            overrides.is_leaderless = self.is_leaderless;
            self.proxy.set_target_overrides(app.as_str(), &overrides);
        }
    }

    fn track_leader(&mut self) {
        let is_leaderless = self.readiness.as_ref().is_some_and(|readiness| readiness.is_leaderless());
        if std::mem::replace(&mut self.is_leaderless, is_leaderless) != is_leaderless {
            let with_choices = self.applied_fleet.apps.iter().filter(|(_, app)| !app.chosen.is_empty());
            self.dirty.extend(with_choices.map(|(name, _)| name.clone()));
        }
    }

    /// Removes the config generations that are still waiting for a TLS certificate from `desired`, the set that this
    /// node should run. The app's previous generation keeps serving.
    fn wait_for_certificates(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>, desired: &mut Assignments) {
        self.records.update(apps, |_, record| record.waiting = None);
        let missing = |key: &GenerationKey| certificates::blocking_host(fleet, self.me, key);
        let waits: Vec<_> = desired.keys().filter_map(|key| Some((key.clone(), missing(key)?))).collect();
        if waits.is_empty() {
            return;
        }
        let running = plan::running(&self.status(apps));
        for (key, (host, origin)) in waits.into_iter().filter(|(key, _)| !running.contains_key(key)) {
            desired.remove(&key);
            let reason = certificates::missing_reason(fleet, &host, origin);
            self.records.get_or_default(key).waiting =
                Some(format!("no certificate for {host} yet: {reason}"));
        }
    }

    /// Adopts the apps that this node was already serving before it joined the cluster under its current node id, once
    /// the cluster assigns them to it. Each running config generation is checked against the cluster's desired
    /// configuration. It keeps serving if the check passes, and is recreated otherwise.
    async fn adopt_inherited(&mut self, fleet: &Fleet, desired: &Assignments, apps: &BTreeSet<AppName>) {
        if self.inherited_at.elapsed() > INHERITED_GRACE_PERIOD {
            self.inherited.clear();
        }
        let is_assigned = |app: &AppName| desired.keys().any(|(of, _)| of == app);
        let found: Vec<AppName> =
            self.inherited.iter().filter(|app| apps.contains(*app) && is_assigned(app)).cloned().collect();
        for app in found {
            self.inherited.remove(&app);
            for key in plan::running(&self.status(&[app].into())).into_keys() {
                if desired.contains_key(&key)
                    && let Err(rejection) = self.prepare(fleet, key.clone()).await
                {
                    warn!(app = %key.0, generation = %key.1, error = rejection.reason, "failed to adopt the running generation");
                    let cut_after = Some(plan::drain_timeout(fleet, &key));
                    if rejection.is_permanent {
                        self.records.get_or_default(key.clone()).rejection = Some(rejection);
                    }
                    // Once this generation is removed, it is recreated from the fleet's spec.
                    self.proxy.evict(key.0.as_str());
                    let _gone = self.proxy.remove(key.0.as_str(), key.1.0, cut_after);
                }
            }
        }
    }

    /// Returns the config generations of the given apps that this node should run, with their desired states.
    fn desired(&self, fleet: &Fleet, apps: &BTreeSet<AppName>) -> Assignments {
        let assignments = |app| {
            let assignments = fleet.assignments_of(self.me, app);
            assignments
                .map(move |(generation, assignment)| ((AppName::clone(app), generation), assignment.clone()))
        };
        let stand_ins = apps.iter().flat_map(|app| self.stand_ins.assignments.range(app_range(app)));
        let stand_ins = stand_ins.map(|(key, assignment)| (key.clone(), assignment.clone()));
        apps.iter().flat_map(assignments).chain(stand_ins).collect()
    }

    fn status(&self, apps: &BTreeSet<AppName>) -> Vec<GenerationStatus> {
        self.proxy.status_of(apps.iter().map(AppName::as_str))
    }

    async fn execute(&mut self, fleet: &Fleet, action: Action) -> Result<(), GenerationRejection> {
        match action {
            Action::Prepare { key } => self.start_preparing(fleet, key).await,
            Action::Serve { key: (app, generation) } => {
                info!(%app, %generation, "serving generation");
                self.start_bake(fleet, &(app.clone(), generation));
                self.proxy.serve(app.as_str(), generation.0).map_err(|err| err.to_string().into())
            }
            Action::Share { key: (app, generation), percent, rest } => {
                info!(%app, %generation, percent, %rest, "splitting traffic between generations");
                self.start_bake(fleet, &(app.clone(), generation));
                self.proxy
                    .share(app.as_str(), generation.0, percent, rest.0)
                    .map_err(|err| err.to_string().into())
            }
            Action::Drain { key: (app, generation) } => {
                info!(%app, %generation, "draining generation");
                self.close_ports_if_deleted(fleet, &app);
                self.proxy.drain(app.as_str(), generation.0).map_err(|err| err.to_string().into())
            }
            Action::Remove { key: (app, generation), cut_after } => {
                info!(%app, %generation, "removing generation");
                self.close_ports_if_deleted(fleet, &app);
                self.proxy.remove(app.as_str(), generation.0, cut_after).map_err(|err| err.to_string().into())
            }
        }
    }

    /// Closes the ports of a deleted app immediately. When an app only moves to another node, its old port stays open
    /// for clients that are still connecting, but a deleted app must not accept new requests.
    fn close_ports_if_deleted(&self, fleet: &Fleet, app: &AppName) {
        if fleet.apps.get(app).is_some_and(|app| app.deleted) {
            self.proxy.evict(app.as_str());
        }
    }

    /// Marks the config generations that have crashed this node as rejected, so that they are not loaded again. A
    /// rejected generation is retried only if its rollout is resumed, or has completed on the other nodes and a backoff
    /// has elapsed.
    fn reject_crashed_generations(&mut self, fleet: &Fleet) {
        let uptime = self.started.elapsed();
        let crashed = self.crash_journal.crashed_generations().map(|(key, crashes)| (key.clone(), crashes));
        for (key, crashes) in Vec::from_iter(crashed) {
            let rollout = fleet.rollouts.get(&key);
            let step = rollout.and_then(|rollout| rollout.steps.get(&self.me));
            let is_resumed = self.crash_journal.is_resumed(&key, step);
            let reason =
                crash_journal::rejection_reason(crashes, rollout.map(|rollout| rollout.state), uptime);
            let rejection = &mut self.records.get_or_default(key.clone()).rejection;
            if let Some(reason) = reason.filter(|_| !is_resumed) {
                *rejection = Some(GenerationRejection { is_permanent: true, ..reason.into() });
            } else if rejection.take().is_some() {
                info!(app = %key.0, generation = %key.1, "retrying generation after a crash");
            }
        }
    }

    /// Starts the timer after which a newly activated config generation is considered stable: it must serve for
    /// its activation period without the node crashing.
    fn start_bake(&mut self, fleet: &Fleet, key: &GenerationKey) {
        let Some(generation) = fleet.generations.get(key) else { return };
        #[cfg(feature = "test-hooks")]
        crate::failpoints::trigger(crate::failpoints::Failpoint::Serve, &generation.spec.labels, &|| {
            self.proxy.stall_worker(0, Duration::from_secs(3600));
        });
        let rollout = fleet.rollouts.get(key).map(|rollout| rollout.state);
        self.end_activation_after(
            key,
            crash_journal::activation_period(generation.spec.rollout.bake(), rollout),
        );
    }

    fn end_activation_after(&mut self, key: &GenerationKey, period: Duration) {
        if self.crash_journal.is_activating(key) {
            let bake_end = Instant::now() + period;
            self.records.get_or_default(key.clone()).runtime.bake_end = Some(bake_end);
            self.next_bake_end = Some(self.next_bake_end.map_or(bake_end, |next| next.min(bake_end)));
        }
    }

    fn finish_bakes(&mut self) {
        let now = Instant::now();
        // No bake finishes while a worker thread is stalled.
        if self.proxy.stalled_for() >= STALL_SUSPECTED {
            self.next_bake_end = Some(now + RETRY_INTERVAL);
            return;
        }
        let baked = self
            .records
            .iter_mut()
            .filter_map(|(key, record)| record.runtime.bake_end.take_if(|at| *at <= now).map(|_| key));
        let running = self.running.borrow().generations.clone();
        let is_idle = |key: &GenerationKey| running.get(key).is_some_and(|report| report.percent == 0);
        if let Err(error) = self.crash_journal.record_survived(baked, is_idle) {
            warn!(%error, "failed to record survived generations in the crash journal");
        }
        self.next_bake_end = self.records.next_bake_end().map(|next| next.max(now + BAKE_CHECK_INTERVAL_MIN));
    }

    fn abort_if_stalled(&self) {
        let stalled = self.proxy.stalled_for();
        if stalled >= STALL_MAX && self.crash_journal.any_activating() {
            error!(
                ?stalled,
                "worker thread stalled while a new generation was activating; aborting to restart"
            );
            // A graceful shutdown would hang, because it waits for the stalled thread.
            crate::telemetry::log_queue::flush();
            std::process::abort();
        }
    }

    /// Checks for configuration drift, which should never occur: compares the proxy's running state with the desired
    /// state, and queues apps to be rechecked in batches.
    async fn check_drift(&mut self) {
        if !self.drift_check_queue.is_empty() {
            return;
        }
        if Instant::now() < self.full_drift_check_at {
            self.drift_check_queue = &self.apps_in_use() | &self.inherited;
            return;
        }
        self.drift_check_queue = self.all_apps();
        self.full_drift_check_at =
            Instant::now() + resync::period(Duration::ZERO, self.drift_check_queue.len());
        for drift in self.proxy.audit().await {
            warn!(app = %drift.app, generation = drift.generation, %drift, "drift repaired");
            metrics::record_drift_repair(&drift.app);
            if let Ok(app) = AppName::parse(&drift.app) {
                self.records.get_or_default((app, GenerationId(drift.generation))).runtime.repairs += 1;
            }
        }
    }
}

/// Sleeps until `at`, or forever if it is `None`.
async fn sleep_until_or_forever(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;

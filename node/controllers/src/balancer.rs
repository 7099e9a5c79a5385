//! External load balancers. On the leader, one task per balancer syncs the balancer to the desired state and reports
//! its observed state.
//!
//! The tasks are level-triggered: each sync compares the whole state, so a missed event, a balancer restart and an
//! operator's manual edit are all corrected in the same way. Before each sync the leader confirms its leadership with a
//! quorum, so a partitioned leader changes nothing. A node can still lose leadership during a sync and then write
//! outdated state. Each sync writes full states rather than differences, so the next sync corrects that.
//!
//! `readiness` decides whether a node should get a port's traffic, with the leader's `advice`. `local` and `checks` report
//! that to balancers that poll. `desired` turns it into the state of the balancers that the fleet manages: `haproxy`
//! pushes it, and `envoy` serves it to xDS subscribers. `sync` runs a sync, on the leader or on the node that can reach
//! the balancer, and `leaderless` takes over while there is no leader. `leaving` orders stops and drains.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{Balancer, BalancerKind, NodeId};
use flotilla_spec::ProxyMode;
use futures_util::FutureExt as _;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::Instant,
};
use tracing::{debug, info, warn};

use crate::{
    cluster::observed::Route,
    host::blocking,
    raft::replica::{self, Replica},
    telemetry::metrics,
};

pub mod addresses;
pub(crate) mod advice;
pub mod checks;
pub mod clients;
pub mod convert;
pub mod desired;
pub(crate) mod envoy;
pub mod export;
pub mod groups;
mod haproxy;
pub mod hosts;
pub mod leaderless;
pub mod leaving;
pub mod local;
pub(crate) mod names;
pub mod pollers;
pub mod readiness;
#[cfg(test)]
mod simulation;
mod state;
pub mod status;
pub mod sync;
#[cfg(test)]
pub(crate) mod testing;
pub mod validate;

use desired::{Service, Services};
use groups::Selection;
pub use state::Balancers;
use status::{Health, SyncOutcome};
use sync::{Authority, SyncError};

/// How often the task that updates external load balancers checks node liveness. It must poll, because a node that
/// stops sending status reports to the leader triggers no event.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// How often an external load balancer's state is polled while its desired state is unchanged.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Initial backoff after a failed sync with an external load balancer; doubles with each further failure up to
/// `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// HAProxy handles commands within its event loop, so they are cheap.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Timeout for an update of an external load balancer that the leader delegates to another node.
const REMOTE_SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for confirming this node's leadership with a quorum.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// A balancer that had to be repaired this often within `REPAIRS_PERIOD` has another writer.
const REPAIRS_MAX: usize = 3;
const REPAIRS_PERIOD: Duration = Duration::from_secs(30);

/// Keeps the backend lists of external load balancers up to date with the nodes that serve each app. Runs on every
/// node, but acts only while the node is the leader.
pub async fn run(state: Arc<Balancers>) -> anyhow::Result<()> {
    let mut fleet = state.replica.fleet.clone();
    let mut reports = state.reports.changes();
    let mut statuses = state.statuses.changes();
    let mut metrics = state.replica.raft.metrics();
    let mut tick = tokio::time::interval(LIVENESS_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut leading: Option<SyncController> = None;
    let mut is_dirty = true;
    loop {
        if leading.as_ref().is_some_and(SyncController::tracks_liveness) && is_dirty {
            state.replica.liveness.wait_until_applied(state.replica.fleet().index).await;
        }
        let leadership = replica::Leadership::of(&metrics.borrow_and_update());
        // Mark earlier changes as seen before reading, so that later ones wake the loop again.
        is_dirty |= fleet.has_changed()? || reports.has_changed()?;
        reports.borrow_and_update();
        statuses.borrow_and_update();
        let (current, started) = (fleet.borrow_and_update().clone(), Instant::now());
        leading = match (leadership.own_term, leading) {
            (None, None) => None,
            (None, Some(_)) => {
                state.statuses.retain(|_| false);
                state.services.send_replace(Arc::default());
                None
            }
            (Some(term), Some(leading)) if leading.term == term => Some(leading),
            (Some(term), _) => Some(SyncController::new(term)),
        };
        if let Some(leading) = &mut leading
            && current.cluster.controller.term == leading.term
            && current.cluster.controller.node == state.replica.me()
        {
            leading.update(&state, &current, is_dirty);
        }
        publish(&state, &current, leading.is_some());
        if let Some(paused_until) = blocking::pause_after(started) {
            tokio::time::sleep_until(paused_until).await;
        }
        // Cancel-safe: watch channels, notifications and intervals keep their state.
        is_dirty = tokio::select! {
            changed = fleet.changed() => changed.map(|()| true)?,
            changed = reports.changed(), if leading.is_some() => changed.map(|()| true)?,
            changed = statuses.changed(), if leading.is_some() => changed.map(|()| false)?,
            changed = replica::leadership_changed(&mut metrics, leadership) => changed.map(|()| true)?,
            () = state.subscribed.notified() => false,
            _ = tick.tick(), if leading.as_ref().is_some_and(SyncController::tracks_liveness) => false,
        };
    }
}

/// Publishes the observed state of the external load balancers to the task that coordinates rollouts.
fn publish(state: &Balancers, fleet: &flotilla_raft_store::Fleet, is_leader: bool) {
    let observations = if is_leader { state.statuses.observed(fleet) } else { Vec::new() };
    state.observed.send_if_modified(|previous| {
        let changed = **previous != observations;
        if changed {
            *previous = Arc::new(observations);
        }
        changed
    });
}

struct SyncController {
    term: u64,
    since: Instant,
    /// The node liveness from which the backends of external load balancers were last computed: the ids of the live
    /// nodes, each with whether it has the ports' settings, and whether nodes that had not reported to the leader yet were treated as down.
    last_liveness: Option<(Vec<(NodeId, bool)>, bool)>,
    /// The sync task of each external load balancer, with the settings that it was started with.
    syncs: BTreeMap<String, (Arc<Balancer>, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl SyncController {
    fn new(term: u64) -> Self {
        Self {
            term,
            since: Instant::now(),
            last_liveness: None,
            syncs: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Whether an external load balancer or an export currently depends on which nodes are live.
    fn tracks_liveness(&self) -> bool {
        self.last_liveness.is_some()
    }

    /// Records which nodes are live, and returns whether that has changed since the last call. The caller uses the
    /// result to avoid recomputing the desired state of the external load balancers on every tick, which is expensive
    /// with 10,000 apps.
    fn refresh_liveness(&mut self, state: &Balancers, fleet: &flotilla_raft_store::Fleet) -> bool {
        // A report that differs only in its log index is no change.
        let headers_since = fleet.port_tables.values().map(|table| table.headers_since).max();
        let has_settings = |node| {
            headers_since.is_none_or(|index| {
                state.reports.last_report(node).is_some_and(|(_, last)| last.applied >= index)
            })
        };
        let live = fleet.members.keys().copied().filter(|node| state.replica.liveness.is_live(*node));
        let live = live.map(|node| (node, has_settings(node))).collect();
        let liveness = Some((live, state.replica.liveness.grace_period_elapsed(self.since.elapsed())));
        let has_changed = self.last_liveness != liveness;
        self.last_liveness = liveness;
        has_changed
    }

    /// Recomputes the backends that the external load balancers should have for each app listener. Also starts or stops
    /// the tasks that update the load balancers, to match the load balancers registered in the cluster state.
    fn update(&mut self, state: &Arc<Balancers>, fleet: &flotilla_raft_store::Fleet, is_dirty: bool) {
        let wanted = !fleet.balancers.is_empty() || state.services.receiver_count() > 0;
        if !wanted {
            self.last_liveness = None;
            // The services are no longer kept up to date, so the next export must wait for new ones.
            state.services.send_if_modified(|services| std::mem::take(services).index > 0);
        } else if self.refresh_liveness(state, fleet) || is_dirty {
            let wanted =
                blocking::in_place(|| desired::desired(fleet, &state.reports.observed(self.since.elapsed())));
            state.services.send_if_modified(|services| {
                let first = services.index == 0;
                let changed =
                    first || services.services != wanted.services || services.problems != wanted.problems;
                if changed {
                    *services = Arc::new(Services { changed_at: Some(Instant::now()), ..wanted });
                }
                changed
            });
        }
        while self.tasks.join_next().now_or_never().flatten().is_some() {}
        self.syncs.retain(|name, (settings, task)| {
            let same = fleet.balancers.get(name).is_some_and(|wanted| Arc::ptr_eq(wanted, settings));
            if !same || task.is_finished() {
                task.abort();
            }
            same && !task.is_finished()
        });
        for (name, settings) in &fleet.balancers {
            if !self.syncs.contains_key(name) {
                info!(balancer = name, term = self.term, "starting balancer sync");
                let balancer_sync = BalancerSync {
                    state: state.clone(),
                    term: self.term,
                    name: name.clone(),
                    settings: settings.clone(),
                    services: state.services.subscribe(),
                    repairs: Repairs::default(),
                };
                let task = self.tasks.spawn(balancer_sync.run());
                self.syncs.insert(name.clone(), (settings.clone(), task));
            }
        }
        state.statuses.retain(|name| fleet.balancers.contains_key(name));
    }
}

/// The task that keeps one external load balancer in its desired state until the leader's Raft term ends.
struct BalancerSync {
    state: Arc<Balancers>,
    term: u64,
    name: String,
    settings: Arc<Balancer>,
    services: watch::Receiver<Arc<Services>>,
    repairs: Repairs,
}

/// Counts the syncs that had to change a balancer although the desired state was the same as in the sync before.
#[derive(Default)]
struct Repairs {
    synced: Option<Arc<Services>>,
    times: VecDeque<Instant>,
}

impl Repairs {
    /// Returns a problem if the repairs are frequent.
    fn record(&mut self, wanted: &Arc<Services>, outcome: &SyncOutcome, now: Instant) -> Option<String> {
        let previous =
            std::mem::replace(&mut self.synced, outcome.problems.is_empty().then(|| wanted.clone()));
        if outcome.changes > 0 && previous.is_some_and(|previous| Arc::ptr_eq(&previous, wanted)) {
            self.times.push_back(now);
        }
        self.times.retain(|at| now - *at < REPAIRS_PERIOD);
        (self.times.len() >= REPAIRS_MAX).then(|| {
            "another writer keeps undoing the fleet's changes: look for a second cluster that has this balancer, a \
             script, or repeated reloads"
                .to_owned()
        })
    }
}

impl BalancerSync {
    async fn run(mut self) {
        match &self.settings.kind {
            BalancerKind::Haproxy(_) => {}
            BalancerKind::Envoy { .. } => return self.watch_envoys().await,
            BalancerKind::Nginx { .. } => {
                self.state.statuses.update(&self.name, |status| {
                    (status.health, status.problems) = (Health::Failing, vec![validate::NO_NGINX.to_owned()]);
                });
                return std::future::pending().await;
            }
            BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Exported(_) => {
                self.state.statuses.update(&self.name, |status| status.health = Health::Polling);
                return std::future::pending().await;
            }
        }
        let min_interval = self.settings.min_interval.max(SYNC_INTERVAL_MIN);
        let mut backoff = BACKOFF_MIN;
        loop {
            let wanted = self.services.borrow_and_update().clone();
            let services = wanted.select(&self.state.replica.fleet(), Selection::of(&self.settings));
            let started = Instant::now();
            let result = self.sync_once(&services).await;
            let pause = match &result {
                Ok(_) => {
                    backoff = BACKOFF_MIN;
                    POLL_INTERVAL
                }
                Err(SyncError::Fenced(reason)) => {
                    debug!(
                        balancer = self.name,
                        why = reason,
                        "balancer sync skipped: leadership not confirmed"
                    );
                    BACKOFF_MIN
                }
                Err(SyncError::Failed(_)) => {
                    let pause = backoff;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                    pause
                }
            };
            if matches!(&result, Ok(outcome) if outcome.changes > 0) {
                metrics::record_balancer_delay(&self.name, wanted.changed_at);
            }
            if !matches!(result, Err(SyncError::Fenced(_))) {
                let accepting =
                    services.into_iter().filter(|service| service.proxy_protocol == ProxyMode::Accept);
                let names = Arc::new(accepting.map(|service| service.name).collect());
                self.state.statuses.update(&self.name, |status| status.with_proxy_header = names);
            }
            self.record_result(&wanted, result);
            tokio::time::sleep_until(started + min_interval).await;
            // Cancel-safe: watch channels keep their state.
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Tracks the observed state of the Envoy instances that make up one external load balancer. Their xDS streams are
    /// served separately, by `envoy::serve`.
    async fn watch_envoys(mut self) {
        let mut envoys = self.state.xds_subscribers.changes();
        loop {
            let wanted = self.services.borrow_and_update().clone();
            let services = wanted.select(&self.state.replica.fleet(), Selection::of(&self.settings));
            envoys.borrow_and_update();
            let observation = envoy::observe(
                &self.settings,
                &self.state.xds_subscribers.for_balancer(&self.name),
                &services,
            )
            .await;
            let in_sync = observation.outcome.problems.is_empty()
                && observation.outcome.servers.iter().all(status::Server::is_in_sync);
            let sync_health = if in_sync { Health::InSync } else { Health::Drifting };
            let health = observation.health.unwrap_or(sync_health);
            self.state.statuses.update(&self.name, |status| {
                status.health = health;
                status.observed_at = Some(Instant::now());
                // While no Envoy is connected, it is unknown where traffic is routed.
                let known = health != Health::Waiting;
                status.routes = known.then(|| Arc::new(status::routes(&observation.outcome.servers)));
                status.servers = observation.outcome.servers;
                status.problems = observation.outcome.problems;
                status.clients = observation.clients;
            });
            // Cancel-safe: watch channels keep their state.
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return },
                changed = envoys.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn sync_once(&self, services: &[Service]) -> Result<SyncOutcome, SyncError> {
        fence(&self.state.replica, self.term).await.map_err(SyncError::Fenced)?;
        // Even if this sync fails, the balancer may route to the ready endpoints from now on.
        self.state.statuses.update(&self.name, |status| {
            let Some(routes) = &mut status.routes else { return };
            for service in
                services.iter().filter(|service| routes.contains_key(&service.name)).collect::<Vec<_>>()
            {
                let ready = service.endpoints.iter().filter(|one| one.state == desired::EndpointState::Ready);
                let nodes = Arc::make_mut(routes).entry(service.name.clone()).or_default();
                ready.for_each(|endpoint| _ = nodes.entry(endpoint.node).or_insert(Route::Possible));
            }
        });
        match self.settings.bound_node().filter(|node| *node != self.state.replica.me()) {
            None => {
                let (fleet, authority) = (self.state.replica.fleet(), Authority::Leader { term: self.term });
                self.state
                    .local_syncer
                    .reconcile(&fleet, authority, &self.name, &self.settings, services)
                    .await
            }
            Some(node) => {
                sync::reconcile_remote(
                    &self.state.replica,
                    node,
                    self.term,
                    &self.name,
                    &self.settings,
                    services,
                )
                .await
            }
        }
    }

    fn record_result(&mut self, wanted: &Arc<Services>, result: Result<SyncOutcome, SyncError>) {
        let previous = self.state.statuses.get(&self.name).unwrap_or_default();
        match result {
            Ok(mut outcome) => {
                let undone = self.repairs.record(wanted, &outcome, Instant::now());
                outcome.problems.extend(undone.into_iter().chain(wanted.problems.iter().cloned()));
                let health = match outcome.problems.is_empty()
                    && outcome.servers.iter().all(status::Server::is_in_sync)
                {
                    true => Health::InSync,
                    false => Health::Drifting,
                };
                if previous.health != health {
                    info!(balancer = self.name, ?health, problems = ?outcome.problems, "balancer health changed");
                }
                metrics::record_balancer_push(&self.name, outcome.changes, "ok");
                let now = Instant::now();
                self.state.statuses.update(&self.name, |status| {
                    status.health = health;
                    status.pushes += outcome.changes;
                    if outcome.changes > 0 {
                        status.pushed_at = Some(now);
                    }
                    status.observed_at = Some(now);
                    status.routes = Some(Arc::new(status::routes(&outcome.servers)));
                    status.servers = outcome.servers;
                    status.problems = outcome.problems;
                });
            }
            Err(SyncError::Fenced(_)) => metrics::record_balancer_push(&self.name, 1, "fenced"),
            Err(SyncError::Failed(reason)) => {
                if previous.problems.first() != Some(&reason) {
                    warn!(balancer = self.name, error = reason, "failed to sync balancer");
                }
                metrics::record_balancer_push(&self.name, 1, "error");
                self.state.statuses.update(&self.name, |status| {
                    status.health = Health::Failing;
                    status.problems = vec![reason];
                    status.routes = None;
                });
            }
        }
    }
}

/// Confirms with a quorum that this node is still the Raft leader of `term`. A local check is not enough, because a
/// leader that is cut off by a partition may not know that it has been replaced.
pub(crate) async fn fence(replica: &Replica, term: u64) -> Result<(), String> {
    let in_control = || {
        let controller = replica.fleet.borrow().cluster.controller;
        replica.leader_term() == Some(term) && controller.term == term && controller.node == replica.me()
    };
    if !in_control() {
        return Err(format!("term {term} has ended"));
    }
    match tokio::time::timeout(FENCE_TIMEOUT, replica.raft.ensure_linearizable()).await {
        Ok(Ok(_)) if in_control() => Ok(()),
        Ok(Ok(_)) => Err(format!("term {term} has ended")),
        Ok(Err(err)) => Err(err.to_string()),
        Err(_) => Err(format!("no quorum within {FENCE_TIMEOUT:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_changes_without_a_new_desired_state_are_a_problem() {
        // Each sync is the seconds since the previous one, whether the desired state is new, and the number of changes.
        for (syncs, expected) in [
            (&[(0, true, 3), (1, false, 1), (1, false, 1), (1, false, 1), (1, false, 0)][..], true),
            (&[(0, true, 3), (1, true, 1), (1, true, 1), (1, true, 1)], false),
            (&[(0, true, 3), (20, false, 1), (20, false, 1), (20, false, 1)], false),
            (&[(0, true, 3), (1, false, 1), (1, false, 1), (1, false, 1), (30, false, 0)], false),
        ] {
            let (mut repairs, mut wanted, mut now, mut problem) =
                (Repairs::default(), Arc::default(), Instant::now(), None);
            for &(seconds, is_new, changes) in syncs {
                now += Duration::from_secs(seconds);
                if is_new {
                    wanted = Arc::default();
                }
                problem = repairs.record(&wanted, &SyncOutcome { changes, ..SyncOutcome::default() }, now);
            }
            assert_eq!(problem.is_some(), expected, "{syncs:?}");
        }
    }
}

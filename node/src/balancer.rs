//! Load balancers outside the fleet. On the leader, one task for each of them brings what it has to what it should
//! have, and reports what it was seen to have.
//!
//! The tasks are level-triggered: each round compares everything, so a missed event, a restarted balancer and an
//! operator's change are all put right in the same way. Before each round the leader makes sure, with a quorum, that
//! it still leads: a leader that was cut off without knowing changes nothing. One case is left, a round that was
//! begun in time and ends late. It writes whole states and not differences, so the next round overwrites it.
//!
//! `desired` decides what balancers should have; `haproxy` and `nginx` make it so, `envoy` answers those that
//! subscribe, and `checks` those that ask. `local` is where rounds run, on the leader or on the node that reaches the
//! balancer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_raft_store::{Balancer, BalancerKind, NodeId};
use futures_util::FutureExt as _;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::Instant,
};
use tracing::{debug, info, warn};

use crate::{
    metrics,
    replica::{self, Replica},
};

pub(crate) mod app_health;
pub(crate) mod checks;
pub(crate) mod desired;
pub(crate) mod envoy;
pub(crate) mod export;
mod haproxy;
pub(crate) mod nginx;
pub(crate) mod status;
pub(crate) mod sync;
pub(crate) mod validate;

use desired::{Service, Services};
use status::{Health, SyncOutcome};
use sync::SyncError;

/// How often nodes are checked for silence, which passes without an event.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// How often a balancer is looked at although nothing is to be changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a round that failed; doubles with each further one up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How long a round on another node may take.
const REMOTE_SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a quorum may take to confirm that this node leads.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the balancers up to date. Every node runs this; it acts while the node leads.
pub(crate) async fn run(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut reports = replica.reports.changes();
    let mut statuses = replica.balancer_statuses.changes();
    let mut metrics = replica.raft.metrics();
    let mut tick = tokio::time::interval(LIVENESS_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut leading: Option<SyncController> = None;
    let mut is_dirty = true;
    loop {
        let term = replica::leader_term(&metrics.borrow_and_update());
        // Changes from before this look count as seen, and later ones do not.
        is_dirty |= fleet.has_changed()? || reports.has_changed()?;
        reports.borrow_and_update();
        statuses.borrow_and_update();
        let current = fleet.borrow_and_update().clone();
        leading = match (term, leading) {
            (None, None) => None,
            (None, Some(_)) => {
                replica.balancer_statuses.retain(|_| false);
                replica.services.send_replace(Arc::default());
                None
            }
            (Some(term), Some(leading)) if leading.term == term => Some(leading),
            (Some(term), _) => Some(SyncController::new(term)),
        };
        if let Some(leading) = &mut leading
            && current.cluster.controller.term == leading.term
            && current.cluster.controller.node == replica.me()
        {
            leading.update(&replica, &current, is_dirty);
        }
        publish(&replica, &current, leading.is_some());
        // Cancel-safe: watch channels and intervals remember.
        is_dirty = tokio::select! {
            changed = fleet.changed() => changed.map(|()| true)?,
            changed = reports.changed(), if leading.is_some() => changed.map(|()| true)?,
            changed = statuses.changed(), if leading.is_some() => changed.map(|()| false)?,
            changed = metrics.changed(), if leading.is_none() => changed.map(|()| true)?,
            _ = tick.tick(), if leading.is_some() => false,
        };
    }
}

/// Tells the coordinator what balancers were seen to do.
fn publish(replica: &Replica, fleet: &flotilla_raft_store::Fleet, is_leader: bool) {
    let observations = if is_leader { replica.balancer_statuses.observed(fleet) } else { Vec::new() };
    replica.balancers.send_if_modified(|previous| {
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
    /// Nodes that were live, and whether silence counted, when the services were last computed.
    last_liveness: Option<(Vec<NodeId>, bool)>,
    /// The task of each balancer, with the settings that it was started with.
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

    /// Whether other nodes count as live than at the last look. With 10,000 apps it saves computing the services each
    /// time.
    fn refresh_liveness(&mut self, replica: &Replica, fleet: &flotilla_raft_store::Fleet) -> bool {
        let live = fleet.members.keys().copied().filter(|node| replica.reports.is_live(*node)).collect();
        let liveness = Some((live, replica.reports.grace_period_elapsed(self.since.elapsed())));
        let has_changed = self.last_liveness != liveness;
        self.last_liveness = liveness;
        has_changed
    }

    /// Computes what balancers should have, and starts or ends their tasks as the fleet's settings say.
    fn update(&mut self, replica: &Arc<Replica>, fleet: &flotilla_raft_store::Fleet, is_dirty: bool) {
        let wanted = !fleet.balancers.is_empty() || replica.services.receiver_count() > 0;
        if !wanted {
            self.last_liveness = None;
        } else if self.refresh_liveness(replica, fleet) || is_dirty {
            let wanted = desired::desired(fleet, &replica.reports.observed(self.since.elapsed()));
            replica.services.send_if_modified(|services| {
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
                info!(balancer = name, term = self.term, "tell balancer");
                let balancer_sync = BalancerSync {
                    replica: replica.clone(),
                    term: self.term,
                    name: name.clone(),
                    settings: settings.clone(),
                    services: replica.services.subscribe(),
                };
                let task = self.tasks.spawn(balancer_sync.run());
                self.syncs.insert(name.clone(), (settings.clone(), task));
            }
        }
        replica.balancer_statuses.retain(|name| fleet.balancers.contains_key(name));
    }
}

/// Keeps one balancer at what it should have, until the leader's term ends.
struct BalancerSync {
    replica: Arc<Replica>,
    term: u64,
    name: String,
    settings: Arc<Balancer>,
    services: watch::Receiver<Arc<Services>>,
}

impl BalancerSync {
    async fn run(mut self) {
        let interval_floor = match &self.settings.kind {
            // HAProxy answers commands between two events of its loop.
            BalancerKind::Haproxy(_) => Duration::from_millis(5),
            // Each reload starts new workers, and the old ones stay until their last session.
            BalancerKind::Nginx { .. } => Duration::from_secs(2),
            BalancerKind::Envoy { .. } => return self.watch_envoys().await,
            BalancerKind::AgentCheck { .. } => return self.watch_agent_checks().await,
            BalancerKind::TcpCheck { .. } => {
                self.replica.balancer_statuses.update(&self.name, |status| status.health = Health::Polling);
                return std::future::pending().await;
            }
        };
        let min_interval = self.settings.min_interval.max(interval_floor);
        let mut backoff = BACKOFF_MIN;
        loop {
            let wanted = self.services.borrow_and_update().clone();
            let services = wanted.for_apps(&self.settings.apps);
            let started = Instant::now();
            let result = self.sync_once(&services).await;
            let pause = match &result {
                Ok(_) => {
                    backoff = BACKOFF_MIN;
                    POLL_INTERVAL
                }
                Err(SyncError::Fenced(reason)) => {
                    debug!(balancer = self.name, why = reason, "not told");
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
            self.record_result(&wanted.problems, result);
            tokio::time::sleep_until(started + min_interval).await;
            // Cancel-safe: watch channels remember.
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Watches what Envoys were seen to have. Their streams are answered elsewhere.
    async fn watch_envoys(mut self) {
        let mut envoys = self.replica.xds_subscribers.changes();
        loop {
            let services = self.services.borrow_and_update().for_apps(&self.settings.apps);
            envoys.borrow_and_update();
            let observation = envoy::observe(
                &self.settings,
                &self.replica.xds_subscribers.for_balancer(&self.name),
                &services,
            )
            .await;
            let in_sync = observation.outcome.problems.is_empty()
                && observation.outcome.servers.iter().all(status::Server::is_in_sync);
            let sync_health = if in_sync { Health::InSync } else { Health::Drifting };
            let health = observation.health.unwrap_or(sync_health);
            self.replica.balancer_statuses.update(&self.name, |status| {
                status.health = health;
                status.observed_at = Some(Instant::now());
                // While no Envoy is connected it is not known where clients are sent.
                let known = health != Health::Waiting;
                status.routed = known.then(|| Arc::new(status::routed_pairs(&observation.outcome.servers)));
                status.servers = observation.outcome.servers;
                status.problems = observation.outcome.problems;
                status.clients = observation.clients;
            });
            // Cancel-safe: watch channels remember.
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return },
                changed = envoys.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Watches agent checks: balancers ask the nodes, and the nodes report whom they told to drain.
    async fn watch_agent_checks(mut self) {
        let mut reports = self.replica.reports.changes();
        loop {
            let services = self.services.borrow_and_update().for_apps(&self.settings.apps);
            reports.borrow_and_update();
            let routed =
                checks::routed_pairs(services.iter(), |node| self.replica.reports.confirmed_drains(node));
            self.replica.balancer_statuses.update(&self.name, |status| {
                status.health = Health::Polling;
                status.observed_at = Some(Instant::now());
                status.routed = Some(Arc::new(routed));
            });
            // Cancel-safe: watch channels remember.
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return },
                changed = reports.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn sync_once(&self, services: &[Service]) -> Result<SyncOutcome, SyncError> {
        fence(&self.replica, self.term).await.map_err(SyncError::Fenced)?;
        // Whatever comes of this round, the balancer may send clients there from now on.
        self.replica.balancer_statuses.update(&self.name, |status| {
            if let Some(routed) = &mut status.routed {
                let ready = services.iter().flat_map(|service| {
                    let endpoints = service.endpoints.iter();
                    let ready = endpoints.filter(|endpoint| endpoint.state == desired::EndpointState::Ready);
                    ready.map(|endpoint| (endpoint.node, service.app.clone()))
                });
                Arc::make_mut(routed).extend(ready);
            }
        });
        let assigned_node = match &self.settings.kind {
            BalancerKind::Haproxy(haproxy) => haproxy.node,
            BalancerKind::Nginx { node } => Some(*node),
            BalancerKind::Envoy { .. } | BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } => {
                None
            }
        };
        match assigned_node.filter(|node| *node != self.replica.me()) {
            None => {
                self.replica
                    .local_syncer
                    .reconcile(self.term, &self.name, &self.settings.kind, services)
                    .await
            }
            Some(node) => {
                sync::reconcile_remote(&self.replica, node, self.term, &self.name, &self.settings, services)
                    .await
            }
        }
    }

    fn record_result(&self, problems: &[String], result: Result<SyncOutcome, SyncError>) {
        let previous = self.replica.balancer_statuses.get(&self.name).unwrap_or_default();
        match result {
            Ok(mut outcome) => {
                outcome.problems.extend(problems.iter().cloned());
                let health = match outcome.problems.is_empty()
                    && outcome.servers.iter().all(status::Server::is_in_sync)
                {
                    true => Health::InSync,
                    false => Health::Drifting,
                };
                if previous.health != health {
                    info!(balancer = self.name, ?health, problems = ?outcome.problems, "balancer seen");
                }
                metrics::record_balancer_push(&self.name, outcome.changes, "ok");
                let now = Instant::now();
                self.replica.balancer_statuses.update(&self.name, |status| {
                    status.health = health;
                    status.pushes += outcome.changes;
                    if outcome.changes > 0 {
                        status.pushed_at = Some(now);
                    }
                    status.observed_at = Some(now);
                    status.routed = Some(Arc::new(status::routed_pairs(&outcome.servers)));
                    status.servers = outcome.servers;
                    status.problems = outcome.problems;
                });
            }
            Err(SyncError::Fenced(_)) => metrics::record_balancer_push(&self.name, 1, "fenced"),
            Err(SyncError::Failed(reason)) => {
                if previous.problems.first() != Some(&reason) {
                    warn!(balancer = self.name, error = reason, "balancer not told");
                }
                metrics::record_balancer_push(&self.name, 1, "error");
                self.replica.balancer_statuses.update(&self.name, |status| {
                    status.health = Health::Failing;
                    status.problems = vec![reason];
                    status.routed = None;
                });
            }
        }
    }
}

/// Makes sure that this node leads right now: a leader that was cut off does not learn of it by itself.
pub(crate) async fn fence(replica: &Replica, term: u64) -> Result<(), String> {
    let in_control = || {
        let controller = replica.fleet.borrow().cluster.controller;
        replica.leader_term() == Some(term) && controller.term == term && controller.node == replica.me()
    };
    if !in_control() {
        return Err(format!("term {term} is over"));
    }
    match tokio::time::timeout(FENCE_TIMEOUT, replica.raft.ensure_linearizable()).await {
        Ok(Ok(_)) if in_control() => Ok(()),
        Ok(Ok(_)) => Err(format!("term {term} is over")),
        Ok(Err(err)) => Err(err.to_string()),
        Err(_) => Err(format!("no quorum within {FENCE_TIMEOUT:?}")),
    }
}

/// The node that talks to a balancer; `None` if that is the leader, or every node.
pub(crate) fn sync_node(kind: &BalancerKind) -> Option<NodeId> {
    match kind {
        BalancerKind::Haproxy(haproxy) => haproxy.node,
        BalancerKind::Nginx { node } => Some(*node),
        BalancerKind::Envoy { .. } | BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } => None,
    }
}

/// Whether the fleet sets the servers of a balancer, and observes them.
pub(crate) fn is_managed(kind: &BalancerKind) -> bool {
    match kind {
        BalancerKind::Haproxy(_) | BalancerKind::Nginx { .. } | BalancerKind::Envoy { .. } => true,
        BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } => false,
    }
}

//! The rollout coordinator, which runs on the leader. In each round it reads the desired cluster state and the nodes'
//! status reports, computes the Raft commands that advance the rollouts, and proposes them. All decisions are made in
//! the module `plan`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{Change, Fleet, NodeId, Presence, Timestamp, Transition, Trust};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep_until},
};
use tracing::{debug, info, warn};

mod autoscale;
pub mod change;
mod dirty_set;
pub mod failover;
pub(crate) mod liveness;
mod overrides;
pub mod placement;
pub mod plan;
mod reservations;
pub(crate) mod traffic_window;

use crate::{
    balancer::groups::Selection,
    cluster::{
        observed::{ObservedBalancer, ObservedState},
        reports::Reports,
    },
    coordinator::plan::WaitStatus,
    host::{blocking, clock, resync},
    raft::replica::{self, FIRST_NODE, Replica},
    telemetry::metrics,
};
use dirty_set::DirtySet;
use plan::Plan;
use traffic_window::BakeWindows;

/// How often the rollout coordinator replans while it has work in progress. This is needed because rollout observation
/// periods and deadlines expire without a notification.
const TICK: Duration = Duration::from_millis(100);
/// How long the rollout coordinator waits after a Raft proposal with an unknown outcome. The cluster state is read
/// again before the next proposal.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of commands that the rollout coordinator proposes at once, because the Raft proposal queue is bounded.
const COMMANDS_MAX: usize = 512;
/// How long the rollout coordinator delays the Raft commands that clean up old config generations, so that they can be
/// batched. Unbatched, they would delay the Raft commands that a user is waiting for.
const CLEANUP_DELAY: Duration = Duration::from_millis(100);
/// Minimum time over which the rollout coordinator spreads its periodic replanning of all apps. Planning 10,000 apps at
/// once would delay both traffic and the rollouts of apps that have changed. The periodic replanning is only a fallback
/// for missed changes, and should find nothing to do.
const RESYNC_PERIOD_MIN: Duration = Duration::from_secs(10);
/// Interval between load samples of autoscaled apps.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for whether apps should be moved between nodes to balance the load. Moving an app takes a
/// second or two.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of apps for which the check for load rebalancing runs in the coordinator's own task. With so few
/// apps, that is faster than starting a thread.
const INLINE_REBALANCE_APPS_MAX: usize = 32;
/// Maximum number of apps times nodes that are planned without handing the thread's other tasks to another thread.
const INLINE_PLAN_REPLICAS_MAX: usize = 1_000;
/// Minimum interval between corrections of the offset between the monotonic cluster clock and the wall clock, so that
/// an unstable clock cannot fill the Raft log.
const CLOCK_CORRECTION_INTERVAL: Duration = Duration::from_secs(10);
/// How many election timeouts may pass from the crash of a leader until there is a new one, also after split votes.
const ELECTIONS_MAX: u32 = 5;

/// The rollout coordinator's inputs, such as the Raft replica and the node reports, and the status that it publishes.
pub struct CoordinatorContext {
    pub replica: Arc<Replica>,
    pub reports: Arc<Reports>,
    pub balancers: watch::Receiver<Arc<Vec<ObservedBalancer>>>,
    pub status: Arc<CoordinatorStatus>,
    /// How long a node may go without sending a status report to the leader before it counts as lost.
    pub lost_after: Duration,
    pub election_max: Duration,
    pub rebalances: bool,
    /// The initial CA, keys and users of a cluster with mTLS. Set only on the node that creates the cluster.
    pub bootstrap_trust: Option<Trust>,
}

/// What blocked rollouts and node drains are waiting for, as published by the rollout coordinator; empty unless this
/// node is the leader.
#[derive(Default)]
pub struct CoordinatorStatus {
    /// What each blocked rollout is waiting for.
    pub waiting: watch::Sender<Arc<Vec<WaitStatus>>>,
    /// For each draining node, the reasons why apps are still assigned to it.
    pub drains: watch::Sender<Arc<BTreeMap<NodeId, Vec<String>>>>,
}

/// Runs the rollout coordinator. It runs on every node, but acts only while the node is the leader.
pub async fn run(context: CoordinatorContext) -> anyhow::Result<()> {
    let replica = &context.replica;
    let mut fleet = replica.fleet.clone();
    let mut reports = context.reports.changes();
    let mut balancers = context.balancers.clone();
    let mut metrics = replica.raft.metrics();
    let mut coordinator: Option<Coordinator> = None;
    let mut last_leader = None;
    loop {
        if coordinator.is_some() {
            replica.liveness.wait_until_applied(replica.fleet().index).await;
        }
        let leadership @ replica::Leadership { leader, own_term: term } =
            replica::Leadership::of(&metrics.borrow_and_update());
        if leader.is_some() && leader != last_leader {
            metrics::record_leader_change();
            last_leader = leader;
        }
        reports.borrow_and_update();
        balancers.borrow_and_update();
        replica.clock.advance_to(fleet.borrow_and_update().time);
        coordinator = match (term, coordinator) {
            (None, _) => {
                context.status.waiting.send_if_modified(|waiting| !std::mem::take(waiting).is_empty());
                context.status.drains.send_if_modified(|drains| !std::mem::take(drains).is_empty());
                None
            }
            (Some(term), Some(coordinator)) if coordinator.term == term => Some(coordinator),
            (Some(term), _) => {
                context.reports.inherit_absences(&replica.fleet(), replica.now());
                Some(Coordinator::new(term, replica.liveness.leader_since(term)))
            }
        };
        context.reports.set_leader_since(coordinator.as_ref().map(|coordinator| coordinator.since));
        let mut next_round_at = Instant::now() + TICK;
        if let Some(coordinator) = &mut coordinator {
            if !coordinator.run_round(&context).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            if let Some(paused_until) = coordinator.paused_until.take() {
                sleep_until(paused_until).await;
            }
            next_round_at = coordinator.idle_until.take().map_or(next_round_at, |at| at.max(next_round_at));
        }
        // Cancel-safe: watch channels keep their state, and the deadline is computed in every round.
        tokio::select! {
            // Every branch triggers the same round. A fixed polling order keeps simulated runs deterministic.
            biased;
            changed = fleet.changed() => changed?,
            changed = reports.changed() => changed?,
            changed = balancers.changed() => changed?,
            changed = replica::leadership_changed(&mut metrics, leadership) => changed?,
            () = sleep_until(next_round_at), if coordinator.is_some() => {}
        }
    }
}

/// State of the rollout coordinator during one term as leader.
struct Coordinator {
    term: u64,
    since: Instant,
    /// When this leader last proposed a correction of the offset between the monotonic cluster clock and the wall
    /// clock.
    clock_corrected_at: Instant,
    /// When the leader last started checking whether apps should be moved between nodes to balance the load.
    rebalanced_at: Instant,
    tried_moves: placement::TriedMoves,
    /// The running check of whether apps should be moved between nodes to balance the load. It is slow with 10,000
    /// apps, so it runs on tokio's blocking thread pool, and the rollout coordinator's planning rounds do not wait for
    /// it.
    rebalance_task: Option<JoinHandle<(RebalanceInputs, Vec<Transition>)>>,
    /// The inputs of the last load rebalancing check that found no app to move between nodes. That check is skipped
    /// until its inputs change.
    last_balanced: Option<RebalanceInputs>,
    sampled_at: Instant,
    demands: autoscale::DemandHistory,
    windows: BakeWindows,
    dirty_set: DirtySet,
    overrides: overrides::ContainerOverrides,
    /// When the rollout coordinator began deferring the Raft commands that clean up old config generations, in order to
    /// batch them; `None` if none are deferred.
    cleanup_deferred_since: Option<Instant>,
    /// When the rollout coordinator last replanned a batch of apps as part of its periodic pass over all apps, changed
    /// or not.
    resynced_at: Instant,
    /// Raft log index at which this leader took over coordinating the cluster's rollouts; `None` if it has not yet.
    in_control_since: Option<u64>,
    /// When this leader first saw each member that has joined since.
    joined_at: BTreeMap<NodeId, Instant>,
    /// The earliest time for the next round of rollout planning; `None` unless the last one was slow.
    paused_until: Option<Instant>,
    /// Until when no round of rollout planning is needed unless its inputs change; `None` if work is in progress.
    idle_until: Option<Instant>,
}

/// The inputs from which the leader decides whether to move apps between nodes to balance the load: the cluster state's
/// log index and node liveness.
#[derive(PartialEq)]
struct RebalanceInputs {
    /// Raft log index of the cluster state that the leader used when it checked whether to move apps between nodes to
    /// balance the load.
    index: u64,
    nodes: placement::LivenessSets,
    /// The managed balancers whose state is known. Only they can confirm that clients reach an app at its new place.
    balancers: Vec<String>,
}

impl RebalanceInputs {
    fn new(fleet: &Fleet, observed: &ObservedState) -> Self {
        let known = observed.balancers.iter().filter(|balancer| balancer.routes.is_some());
        let balancers = known.map(|balancer| balancer.name.clone()).collect();
        Self { index: fleet.index, nodes: placement::LivenessSets::of(fleet, observed), balancers }
    }

    fn moves(&self, fleet: &Fleet) -> Vec<Transition> {
        let balancers =
            || self.balancers.iter().filter_map(|name| Some(Selection::of(fleet.balancers.get(name)?)));
        let is_confirmed =
            |app: &_, member: &_| balancers().any(|one| one.has_app(app) && one.has_labels(member));
        match placement::rebalance(fleet, &self.nodes, is_confirmed) {
            placement::Moves::Begin(moves) => moves,
            placement::Moves::WaitFor(_) => Vec::new(),
        }
    }
}

impl Coordinator {
    fn new(term: u64, since: Instant) -> Self {
        let now = Instant::now();
        let (demands, windows) = (autoscale::DemandHistory::default(), BakeWindows::default());
        Self {
            term,
            since,
            clock_corrected_at: now,
            rebalanced_at: now,
            tried_moves: placement::TriedMoves::default(),
            rebalance_task: None,
            last_balanced: None,
            sampled_at: now,
            demands,
            windows,
            dirty_set: DirtySet::default(),
            overrides: overrides::ContainerOverrides::default(),
            resynced_at: now,
            cleanup_deferred_since: None,
            in_control_since: None,
            joined_at: BTreeMap::new(),
            paused_until: None,
            idle_until: None,
        }
    }
}

impl Coordinator {
    /// Runs one round of the rollout coordinator: plans the next commands and proposes them to Raft. Returns false if
    /// the outcome of a proposal is unknown.
    async fn run_round(&mut self, context: &CoordinatorContext) -> bool {
        let replica = &*context.replica;
        let fleet = replica.fleet();
        if fleet.cluster.id.0.is_empty() {
            return replica.me() != FIRST_NODE || self.propose(replica, [init_cluster(context)]).await;
        }
        if let Some(change) = self.take_control(replica, &fleet) {
            return self.propose(replica, [change]).await;
        }
        let since = *self.in_control_since.get_or_insert(fleet.index);
        let (started, next_expiry) = (Instant::now(), replica.liveness.next_expiry());
        let mut observed = context.reports.observed(self.since.elapsed());
        observed.balancers = context.balancers.borrow().clone();
        observed.lost_after = Some(context.lost_after);
        observed.election_time = context.election_max * ELECTIONS_MAX;
        // The id of a member is the index of the log entry that has added it.
        let joined = fleet.members.keys().copied().filter(|node| node.0 > since);
        observed.newcomers = joined
            .filter(|node| self.joined_at.entry(*node).or_insert(started).elapsed() < context.lost_after)
            .collect();
        let now = replica.now();
        let (mut plan, upkeep) = self.plan(&fleet, &mut observed, now);
        self.paused_until = blocking::pause_after(started);
        if self.sampled_at.elapsed() >= SAMPLE_INTERVAL {
            self.sampled_at = Instant::now();
            self.demands.sample(&fleet, &observed, now);
            plan.commands.extend(autoscale::scale(&fleet, &observed, &self.demands, now));
        }
        let is_idle = plan.commands.is_empty() && observed.grace_period_elapsed();
        if is_idle && context.rebalances {
            let moves = self.rebalance(&fleet, &observed).await;
            plan.commands = self.tried_moves.admit(moves, &observed, now);
        } else {
            self.rebalance_task = None;
        }
        let is_steady = !self.dirty_set.has_active() && plan.drains.is_empty() && fleet.absences.is_empty();
        if is_idle && is_steady && self.rebalance_task.is_none() {
            self.idle_until = next_expiry.map(|at| at.min(self.sampled_at + SAMPLE_INTERVAL));
        }
        plan.commands.retain(|transition| fleet.admits(transition));
        self.defer_cleanup(&mut plan.commands);
        let drains = std::mem::take(&mut plan.drains);
        context.status.drains.send_if_modified(|published| {
            let changed = **published != drains;
            if changed {
                *published = Arc::new(drains);
            }
            changed
        });
        context.status.waiting.send_if_modified(|waiting| {
            let changed = **waiting != plan.waiting;
            if changed {
                *waiting = Arc::new(plan.waiting);
            }
            changed
        });
        let liveness_changes = liveness::transitions(&fleet, &observed, since);
        let term = self.term;
        let events = context.reports.take_events();
        let to_change = |transition| {
            log(&transition);
            Change::Coordinate { term, transition }
        };
        let mut commands = plan.commands.into_iter();
        let first = commands.by_ref().take(COMMANDS_MAX).chain(liveness_changes).chain(events);
        let mut is_known = self.propose(replica, upkeep.into_iter().chain(first.map(to_change))).await;
        // The pause is used for the rest of a large plan. What is left after it is planned again.
        while is_known && commands.len() > 0 && self.paused_until.is_some_and(|until| Instant::now() < until)
        {
            is_known = self.propose(replica, commands.by_ref().take(COMMANDS_MAX).map(to_change)).await;
        }
        is_known
    }

    /// Returns the `TakeControl` Raft command if this leader must propose it. The command records the leader as the
    /// node that controls rollouts, and stores the offset between the cluster's monotonic clock and the wall clock. It
    /// is needed once in each term, and again after the system clock has been adjusted.
    fn take_control(&mut self, replica: &Replica, fleet: &Fleet) -> Option<Change> {
        let day_offset = replica.day_offset();
        if fleet.cluster.controller.term < self.term {
            info!(term = self.term, "taking control of rollouts");
        } else if !clock::needs_correction(fleet.cluster.day_offset, day_offset)
            || self.clock_corrected_at.elapsed() < CLOCK_CORRECTION_INTERVAL
        {
            return None;
        }
        self.clock_corrected_at = Instant::now();
        Some(Change::TakeControl { term: self.term, node: replica.me(), day_offset })
    }

    /// Also returns the changes that reserve ports and end overrides of targets.
    fn plan(
        &mut self,
        fleet: &Arc<Fleet>,
        observed: &mut ObservedState,
        now: Timestamp,
    ) -> (Plan, Vec<Change>) {
        let mut names = self.dirty_set.dirty_apps(fleet, observed);
        let elapsed = self.resynced_at.elapsed().min(SAMPLE_INTERVAL);
        if let Some(names) = names.as_mut().filter(|_| elapsed >= TICK) {
            self.resynced_at = Instant::now();
            let batches =
                resync::period(RESYNC_PERIOD_MIN, fleet.apps.len()).as_millis() / elapsed.as_millis();
            let batch_size = fleet.apps.len().div_ceil(usize::try_from(batches).unwrap_or(usize::MAX));
            names.extend(self.dirty_set.next_resync_batch(fleet, batch_size));
        }
        let mut plan = || match &names {
            Some(names) => {
                observed.windows = self.windows.update(fleet, names, &observed.reports, now);
                plan::plan_apps(fleet, observed, now, names)
            }
            None => {
                observed.windows = self.windows.update(fleet, fleet.apps.keys(), &observed.reports, now);
                plan::plan(fleet, observed, now)
            }
        };
        let replicas = names.as_ref().map_or(fleet.apps.len(), BTreeSet::len) * fleet.assignments.len();
        let mut plan = if replicas > INLINE_PLAN_REPLICAS_MAX { blocking::in_place(plan) } else { plan() };
        let active = std::mem::take(&mut plan.active);
        self.dirty_set.set_active(active);
        let names = names.as_ref().map_or_else(|| Vec::from_iter(fleet.apps.keys()), Vec::from_iter);
        // Clients wait for these, so they go first.
        plan.commands.splice(0..0, failover::transitions(fleet, observed, names.iter().copied()));
        let mut changes = reservations::changes(fleet, names.iter().copied());
        changes.extend(self.overrides.expire(fleet, observed, names));
        (plan, changes)
    }

    /// Polls the background task that plans which apps to move between nodes to even out the load. Returns the planned
    /// moves if the task has finished, and restarts the task when the next run is due. The Raft state machine rejects
    /// the moves if the cluster state has changed since they were planned.
    async fn rebalance(&mut self, fleet: &Arc<Fleet>, observed: &ObservedState) -> Vec<Transition> {
        if let Some(finished) = self.rebalance_task.take_if(|task| task.is_finished()) {
            let Ok((inputs, moves)) = finished.await else { return Vec::new() };
            self.last_balanced = moves.is_empty().then_some(inputs);
            return moves;
        }
        if self.rebalance_task.is_none() && self.rebalanced_at.elapsed() >= REBALANCE_INTERVAL {
            self.rebalanced_at = Instant::now();
            let inputs = RebalanceInputs::new(fleet, observed);
            if inputs.balancers.is_empty() || self.last_balanced.as_ref() == Some(&inputs) {
                return Vec::new();
            }
            if fleet.apps.len() <= INLINE_REBALANCE_APPS_MAX {
                let moves = inputs.moves(fleet);
                self.last_balanced = moves.is_empty().then_some(inputs);
                return moves;
            }
            let fleet = Arc::clone(fleet);
            self.rebalance_task = Some(tokio::task::spawn_blocking(move || {
                let moves = inputs.moves(&fleet);
                (inputs, moves)
            }));
        }
        Vec::new()
    }

    /// Delays the non-urgent cleanup commands among the rollout coordinator's planned Raft commands, so that cleanups
    /// are batched. They are removed from `commands` until `CLEANUP_DELAY` has passed. None is lost, because every
    /// planning round produces them again.
    fn defer_cleanup(&mut self, commands: &mut Vec<Transition>) {
        if commands.iter().all(is_urgent) {
            self.cleanup_deferred_since = None;
            return;
        }
        match self.cleanup_deferred_since {
            Some(since) if since.elapsed() >= CLEANUP_DELAY => {
                self.cleanup_deferred_since = None;
                commands.sort_by_key(|command| !is_urgent(command));
            }
            Some(_) => commands.retain(is_urgent),
            None => {
                self.cleanup_deferred_since = Some(Instant::now());
                commands.retain(is_urgent);
            }
        }
    }

    /// Proposes the cluster state changes to Raft concurrently, so that they can be batched into few log entries.
    /// Returns false if the outcome of any of them is unknown.
    async fn propose(&self, replica: &Replica, changes: impl IntoIterator<Item = Change>) -> bool {
        let fleet = replica.fleet();
        let propose = |change| {
            let ending = metrics::RolloutOutcome::from_change(&fleet, &change, replica.now());
            async move { (ending, replica.propose(None, change).await) }
        };
        let mut responses: FuturesUnordered<_> = changes.into_iter().map(propose).collect();
        let mut failure = None;
        while let Some((ending, response)) = responses.next().await {
            match response {
                Ok(Ok(_)) => ending.into_iter().for_each(metrics::RolloutOutcome::record),
                // The fleet changed between planning and commit; the next round plans from the new state.
                Ok(Err(rejection)) => debug!(%rejection, "transition rejected"),
                Err(error) => failure = Some(error),
            }
        }
        // Hundreds of changes may fail for the same reason.
        failure.inspect(|error| warn!(%error, "failed to commit a state change")).is_none()
    }
}

/// Whether a state change planned by the rollout coordinator must be proposed to Raft immediately. Only cleanup, such
/// as removing old config generations, can be deferred.
fn is_urgent(transition: &Transition) -> bool {
    match transition {
        Transition::Advance { .. }
        | Transition::Complete { .. }
        | Transition::RollBack { .. }
        | Transition::RolledBack { .. }
        | Transition::Pause { .. }
        | Transition::AwaitPromotion { .. }
        | Transition::Adopt { .. }
        | Transition::Replace { .. }
        | Transition::PlaceStable { .. }
        | Transition::JoinRollout { .. }
        | Transition::Place { .. }
        | Transition::Note { .. }
        | Transition::ChoosePorts { .. }
        | Transition::AdvanceDrain { .. }
        | Transition::FailDrain { .. }
        | Transition::RecordPresence { .. }
        | Transition::ChooseTarget { .. }
        | Transition::Scale { .. } => true,
        Transition::Assign { .. } | Transition::Forget { .. } => false,
    }
}

fn init_cluster(context: &CoordinatorContext) -> Change {
    let replica = &context.replica;
    let id = replica.identity.cluster.clone();
    let name = replica.identity.cluster_name.clone();
    let member = replica.member.clone();
    match context.bootstrap_trust.clone() {
        Some(trust) => Change::FoundCluster { id, name, member, trust },
        None => Change::InitCluster { id, name, member },
    }
}

fn log(transition: &Transition) {
    match transition {
        Transition::Complete { app, generation } => info!(%app, %generation, "rollout complete"),
        Transition::RollBack { app, generation, reason } => {
            warn!(%app, %generation, %reason, "rolling back");
        }
        Transition::RolledBack { app, generation, missing } if missing.is_empty() => {
            info!(%app, %generation, "rollback complete");
        }
        Transition::RolledBack { app, generation, missing } => {
            warn!(%app, %generation, %missing, "rollback failed on some nodes");
        }
        Transition::Pause { app, generation, reason } => {
            warn!(%app, %generation, %reason, "rollout paused");
        }
        Transition::Adopt { app, generation, reason } => {
            warn!(%app, %generation, %reason, "rollout failed, but the stable version is dead")
        }
        Transition::AwaitPromotion { app, generation } => {
            info!(%app, %generation, "rollout awaits promotion")
        }
        Transition::Replace { app, generation } => info!(%app, %generation, "rollout superseded"),
        Transition::AdvanceDrain { node, phase, why } => info!(%node, %phase, %why, "drain phase changed"),
        Transition::FailDrain { node, why } => warn!(%node, %why, "drain failed"),
        Transition::RecordPresence { node, presence: Presence::Down, why } => {
            warn!(%node, %why, "node is down")
        }
        Transition::RecordPresence { node, presence: Presence::Up, .. } => info!(%node, "node is up again"),
        Transition::RecordPresence { node, presence: Presence::Stopped, .. } => {
            info!(%node, "node has stopped")
        }
        Transition::ChooseTarget { app, pool, chosen } => {
            info!(%app, pool, %chosen, "failover target chosen")
        }
        Transition::Scale { app, replicas, short, reason } => {
            info!(%app, replicas, short, %reason, "autoscaler decision");
        }
        Transition::Note { app, node, message } => warn!(%app, %node, %message, "node reported an event"),
        Transition::ChoosePorts { node, app, generation, taken } => {
            warn!(%node, %app, %generation, ?taken, "ports are in use by another process; reallocating");
        }
        Transition::Advance { .. }
        | Transition::Assign { .. }
        | Transition::Forget { .. }
        | Transition::PlaceStable { .. }
        | Transition::JoinRollout { .. }
        | Transition::Place { .. } => debug!(?transition, "transition"),
    }
}

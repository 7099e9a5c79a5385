//! Tracks which apps the rollout coordinator must process in each round of its loop. A cluster may have 10,000 apps, so
//! a round covers only those that have changed since the previous round, or that are waiting for a timer. Performs no
//! I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use flotilla_raft_store::{Availability, Fleet, NodeId};
use flotilla_spec::{AppName, Replicas};
use imbl::ordmap::DiffItem;

use super::placement::{LivenessSets, nodes_of};
use crate::{
    balancer::{
        groups::{apps_on, selector},
        readiness::fixed_ports,
    },
    cluster::observed::{Generations, ObservedState},
};

#[derive(Default)]
pub(crate) struct DirtySet {
    previous: Option<Round>,
    /// The cursor for replanning all apps in batches: the last app returned by [`DirtySet::next_resync_batch`]; `None`
    /// to start from the first app.
    resync_cursor: Option<AppName>,
}

/// The inputs of one rollout planning round, and the apps that must be planned again in the next round even if nothing
/// changes.
struct Round {
    fleet: Arc<Fleet>,
    reports: BTreeMap<NodeId, Generations>,
    liveness: Liveness,
    active: BTreeSet<AppName>,
}

/// Any change of this makes the rollout coordinator replan all apps.
#[derive(PartialEq)]
struct Liveness {
    grace_period_elapsed: bool,
    nodes: LivenessSets,
}

impl Round {
    fn new(fleet: Arc<Fleet>, observed: &ObservedState) -> Self {
        let liveness = Liveness {
            grace_period_elapsed: observed.grace_period_elapsed(),
            nodes: LivenessSets::of(&fleet, observed),
        };
        let reports = observed.reports.iter().map(|(node, report)| (*node, report.generations.clone()));
        Self { fleet, reports: reports.collect(), liveness, active: BTreeSet::new() }
    }

    /// Returns the apps that the rollout coordinator must plan again: those that changed since its earlier planning
    /// round `previous`, or that were marked for replanning in that round. `None` means all apps.
    fn changed_since(&self, previous: &Self) -> Option<BTreeSet<AppName>> {
        if previous.fleet.members != self.fleet.members || previous.liveness != self.liveness {
            return None;
        }
        let mut names = self.fleet.apps_changed_since(&previous.fleet);
        if !names.is_empty() {
            let followers = followers([&previous.fleet, &self.fleet], &names);
            names.extend(followers.into_iter().chain(absent_from_cordoned(&self.fleet)).cloned());
        }
        names.extend(previous.active.iter().cloned());
        let empty = Generations::new();
        for (node, report) in &self.reports {
            let old_report = previous.reports.get(node).unwrap_or(&empty);
            names.extend(old_report.diff(report).map(|item| match item {
                DiffItem::Add((app, _), _)
                | DiffItem::Remove((app, _), _)
                | DiffItem::Update { new: ((app, _), _), .. } => app.clone(),
            }));
        }
        Some(names)
    }
}

/// Returns the apps with a number of replicas that share a port with an app whose placement has changed.
fn followers<'a>(fleets: [&'a Fleet; 2], changed: &BTreeSet<AppName>) -> Vec<&'a AppName> {
    let footprint = |fleet: &'a Fleet, app: &AppName| {
        let specs = fleet.live_app(app).into_iter().flat_map(|app| fleet.specs_in_use(app));
        let demands =
            specs.flat_map(|spec| fixed_ports(spec).map(|port| (port, selector(spec), fleet.replicas(spec))));
        let mut demands = Vec::from_iter(demands);
        demands.dedup();
        (demands, nodes_of(fleet, app))
    };
    let footprints = changed.iter().map(|app| fleets.map(|fleet| footprint(fleet, app)));
    let demands =
        footprints.filter(|[before, after]| before != after).flatten().flat_map(|(demands, _)| demands);
    let (ports, fleet) = (BTreeSet::from_iter(demands.map(|(port, ..)| port)), fleets[1]);
    let is_counted = |app: &&AppName| {
        fleet
            .live_app(app)
            .is_ok_and(|app| fleet.specs_in_use(app).any(|spec| fleet.replicas(spec) != Replicas::All))
    };
    ports.into_iter().flat_map(|port| apps_on(fleet, port)).filter(is_counted).collect()
}

/// Returns the apps that a cordoned node gets as soon as the other apps on its ports allow it.
fn absent_from_cordoned(fleet: &Fleet) -> impl Iterator<Item = &AppName> {
    let cordoned = fleet.members.iter().filter(|(_, member)| member.availability == Availability::Cordoned);
    cordoned.flat_map(move |(node, _)| {
        fleet.apps.iter().filter_map(move |(name, app)| {
            let is_absent = fleet.replicas(fleet.serving_spec(app)?) == Replicas::All
                && fleet.newest_serving_generation(*node, name).is_none();
            is_absent.then_some(name)
        })
    })
}

impl DirtySet {
    /// Starts a round of rollout planning, and returns the apps that have changed and must be planned again; `None`
    /// means all apps.
    pub(crate) fn dirty_apps(
        &mut self,
        fleet: &Arc<Fleet>,
        observed: &ObservedState,
    ) -> Option<BTreeSet<AppName>> {
        let round = Round::new(fleet.clone(), observed);
        let names = self.previous.as_ref().and_then(|previous| round.changed_since(previous));
        self.previous = Some(round);
        names
    }

    /// Records the apps whose rollouts the leader must re-evaluate on its next planning pass, even if their state does
    /// not change.
    pub(crate) fn set_active(&mut self, active: BTreeSet<AppName>) {
        if let Some(round) = &mut self.previous {
            round.active = active;
        }
    }

    /// Whether any app must be planned again in the rollout coordinator's next round, even if its state does not change.
    pub(crate) fn has_active(&self) -> bool {
        self.previous.as_ref().is_some_and(|round| !round.active.is_empty())
    }

    /// Returns the next `batch_size` apps for the rollout coordinator's periodic resync, which replans every app in
    /// turn and wraps around after the last one.
    pub(crate) fn next_resync_batch(&mut self, fleet: &Fleet, batch_size: usize) -> Vec<AppName> {
        let from = self.resync_cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next = fleet.apps.range((from, Bound::Unbounded)).take(batch_size);
        let next: Vec<AppName> = next.map(|(name, _)| name.clone()).collect();
        if next.len() == batch_size {
            self.resync_cursor = next.last().cloned();
        }
        next
    }
}

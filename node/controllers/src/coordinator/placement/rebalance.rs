//! Finds apps to move to other nodes, so that a new node or zone gets its share of the apps. Performs no I/O.
//!
//! A move only names the node that a unit is added to. The [`super::Placer`] then picks the node that it leaves, which happens
//! only after the added node is serving. Each move strictly improves the balance, so rebalancing terminates and no node
//! gets more than its share.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_raft_store::{Fleet, Member, NodeId, RolloutState, Timestamp, Transition};
use flotilla_spec::{AppName, Replicas};

use super::{LivenessSets, NodeRanker, PortLoads, Unit, nodes_of};
use crate::cluster::observed::{GenerationKey, ObservedState, Readiness};

/// Maximum number of units that rebalancing moves between nodes at the same time, so that a large part of the cluster
/// does not drain at once.
const MOVES_MAX: usize = 16;
/// How long a move is not repeated after the node could not answer for the app.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// The moves that have not been seen to succeed, with their times. A new leader tries each once more.
#[derive(Default)]
pub(crate) struct TriedMoves(BTreeMap<(GenerationKey, NodeId), Timestamp>);

impl TriedMoves {
    /// Returns those of `moves` that have not failed recently, and records them.
    pub(crate) fn admit(
        &mut self,
        mut moves: Vec<Transition>,
        observed: &ObservedState,
        now: Timestamp,
    ) -> Vec<Transition> {
        self.0.retain(|(key, node), tried_at| {
            let has_succeeded = observed.recent_report(*node).is_some_and(|own| {
                let report = own.generations.get(key).filter(|report| report.readiness == Readiness::Serving);
                report.is_some_and(|report| report.can_respond)
                    && !own.rotation.impaired.down_pools.contains_key(&key.0)
            });
            now.since(*tried_at) < RETRY_AFTER && !has_succeeded
        });
        moves.retain(|transition| {
            let Transition::Place { app, generation, node } = transition else { return true };
            let key = ((app.clone(), *generation), *node);
            !self.0.contains_key(&key) && self.0.insert(key, now).is_none()
        });
        moves
    }
}

/// The next step towards an even load.
#[derive(Debug, PartialEq)]
pub enum Moves {
    /// Empty if no move improves the balance.
    Begin(Vec<Transition>),
    /// An earlier move of this app has not ended.
    WaitFor(AppName),
}

/// A unit that has exactly its replicas, in one group of nodes.
struct Movable<'a> {
    unit: Unit,
    eligible: BTreeMap<NodeId, &'a Member>,
}

/// A move of a unit from one node to another.
struct Move {
    from: NodeId,
    to: NodeId,
    /// Moves are ranked first by whether they improve the spread across zones, and then by the load difference between
    /// the two nodes.
    gain: (bool, u64),
}

/// Returns the moves that improve the balance most. `may_get` says whether the clients of an app can follow it to a node.
pub fn rebalance(fleet: &Fleet, nodes: &LivenessSets, may_get: impl Fn(&AppName, &Member) -> bool) -> Moves {
    let (mut movable, mut seen) = (Vec::new(), BTreeSet::new());
    for (name, app) in fleet.apps.iter().filter(|(name, _)| is_settled(fleet, name)) {
        if seen.contains(name) {
            continue;
        }
        let unit = match Unit::linked_to(fleet, &app.spec, &BTreeMap::new()) {
            Some((unit, _)) => unit,
            None => Unit::alone(fleet, &app.spec, &nodes_of(fleet, name)),
        };
        seen.extend(unit.apps().cloned());
        let Ok([(eligible, count)]) = <[_; 1]>::try_from(unit.groups(fleet, &nodes.lost)) else { continue };
        let current = unit.nodes();
        // Other rules apply to units with a node that is down, lost or drained.
        let is_healthy = current.iter().all(|node| eligible.contains_key(node) && nodes.live.contains(node));
        if !is_healthy || !unit.apps().all(|app| is_settled(fleet, app)) {
            continue;
        }
        if current.len() > count {
            return Moves::WaitFor(name.clone());
        }
        movable.extend((current.len() == count).then_some(Movable { unit, eligible }));
    }
    let (mut loads, mut moves) = (PortLoads::of(fleet), Vec::new());
    for _ in 0..MOVES_MAX {
        let gains = movable.iter().enumerate().filter_map(|(position, one)| {
            let fits = |node: NodeId| {
                let is_free = |app| fleet.assignments_of(node, app).next().is_none();
                one.unit.apps().all(|app| is_free(app) && may_get(app, one.eligible[&node]))
            };
            let best = one.best_move(&nodes.live, &loads, fits)?;
            let has_ports =
                one.unit.apps().all(|app| fleet.choose_ports(best.to, &fleet.apps[app].spec).is_ok());
            has_ports.then_some((best, position))
        });
        // Ties go to the first app, so that the result is deterministic.
        let best = gains.max_by_key(|(candidate, position)| (candidate.gain, std::cmp::Reverse(*position)));
        let Some((Move { from, to, .. }, position)) = best else { break };
        let Movable { unit, .. } = movable.swap_remove(position);
        loads.subtract(from, unit.port_count());
        loads.add(to, unit.port_count());
        let place = |app: &AppName| Transition::Place {
            app: app.clone(),
            generation: fleet.apps[app].wanted,
            node: to,
        };
        moves.extend(unit.apps().map(place));
    }
    Moves::Begin(moves)
}

/// Whether an app has a number of replicas, and its newest version serves.
fn is_settled(fleet: &Fleet, name: &AppName) -> bool {
    fleet.live_app(name).is_ok_and(|app| {
        fleet.replicas(&app.spec) != Replicas::All
            && app.serving == Some(app.wanted)
            && fleet.newest_rollout(name).is_some_and(|(_, rollout)| rollout.state == RolloutState::Completed)
    })
}

impl Movable<'_> {
    /// Returns the best move of one replica to a node that `fits`, if any improves the balance.
    fn best_move(
        &self,
        live: &BTreeSet<NodeId>,
        loads: &PortLoads,
        fits: impl Fn(NodeId) -> bool,
    ) -> Option<Move> {
        let (Self { unit, eligible }, mut nodes) = (self, self.unit.nodes());
        let unlisted = nodes.iter().map(|node| unit.balancers_without(*node)).min()?;
        let free = eligible
            .keys()
            .copied()
            .filter(|node| live.contains(node) && unit.balancers_without(*node) <= unlisted && fits(*node));
        let to = free.min_by_key(|node| NodeRanker { unit, eligible, live, loads }.cost(&nodes, *node))?;
        // Compare the nodes as they will be while both have the unit.
        let mut loads = loads.clone();
        loads.add(to, unit.port_count());
        nodes.insert(to);
        let ranker = NodeRanker { unit, eligible, live, loads: &loads };
        let cost = |node: NodeId| {
            let (_, needed, .., replicas, load, _) = ranker.cost(&nodes, node);
            (needed, replicas, load, node)
        };
        let (_, from_replicas, from_load, from) = nodes.iter().copied().map(cost).max()?;
        let (_, to_replicas, to_load, _) = cost(to);
        let same_domain = ranker.domain(from) == ranker.domain(to);
        let zones_gain = !same_domain && from_replicas > to_replicas;
        let spread_stays = same_domain || from_replicas >= to_replicas;
        let gain = (zones_gain, from_load.saturating_sub(to_load));
        (zones_gain || (spread_stays && from_load > to_load)).then_some(Move { from, to, gain })
    }
}

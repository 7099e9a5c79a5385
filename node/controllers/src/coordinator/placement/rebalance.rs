//! Finds apps to move to other nodes, so that a new node or zone gets its share of the apps. Performs no I/O.
//!
//! A move only names the node that an app is added to. [`super::place_among`] then picks the node that the app leaves,
//! which happens only after the added node is serving. Each move strictly improves the balance, so rebalancing
//! terminates and no node gets more than its share. An app moves only to a node that a balancer checks: clients
//! prove nothing, because they may have come directly.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{
    App, Desired, Fleet, GenerationId, Member, NodeId, RolloutState, Timestamp, Transition,
};
use flotilla_spec::{AppName, Replicas};
use imbl::OrdMap;

use super::{LivenessSets, NodeRanker, PortLoads, is_eligible};
use crate::cluster::observed::{GenerationKey, ObservedState, Readiness};

/// Maximum number of apps that rebalancing moves between nodes at the same time, so that a large part of the cluster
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

/// Returns the moves of apps between nodes that rebalance the cluster; none while an earlier move is in progress. Moves
/// that improve the balance most are chosen first, which avoids unnecessary moves.
pub(crate) fn rebalance(fleet: &Fleet, nodes: LivenessSets<'_>) -> Vec<Transition> {
    let mut loads = PortLoads::of(fleet);
    let mut movable = Vec::new();
    for (name, app) in &fleet.apps {
        let Some((generation, count)) = self::movable_generation(fleet, name, app) else { continue };
        let current = serving_nodes(fleet, name, generation);
        if current.len() > count {
            return Vec::new();
        }
        if current.len() == count {
            movable.push((name, app, generation, current));
        }
    }
    let mut moves = Vec::new();
    while moves.len() < MOVES_MAX {
        let gains = movable.iter().enumerate().filter_map(|(position, (_, app, _, current))| {
            let candidate = best_move(fleet, app, current, nodes, &loads)?;
            fleet.choose_ports(candidate.to, &app.spec).is_ok().then_some((candidate, position))
        });
        // Ties go to the first app, so that the result is deterministic.
        let best = gains.max_by_key(|(candidate, position)| (candidate.gain, std::cmp::Reverse(*position)));
        let Some((Move { from, to, .. }, position)) = best else { break };
        let (name, app, generation, _) = movable.swap_remove(position);
        loads.subtract(from, &app.spec);
        loads.add(to, &app.spec);
        moves.push(Transition::Place { app: name.clone(), generation, node: to });
    }
    moves
}

/// A move of an app from one node to another.
struct Move {
    from: NodeId,
    to: NodeId,
    /// The benefit of moving an app to another node. Moves are ranked first by whether they improve the app's spread
    /// across zones, and then by the load difference between the two nodes.
    gain: (bool, u64),
}

/// Returns the serving config generation of an app and its replica count; `None` if rebalancing cannot move the app to
/// another node now.
fn movable_generation(fleet: &Fleet, name: &AppName, app: &Arc<App>) -> Option<(GenerationId, usize)> {
    let Replicas::Count(count) = fleet.replicas(&app.spec) else { return None };
    let rollout = fleet.rollouts.get(&(name.clone(), app.wanted))?;
    let settled = app.serving == Some(app.wanted) && rollout.state == RolloutState::Completed && !app.deleted;
    settled.then_some((app.wanted, usize::try_from(count).unwrap_or(usize::MAX)))
}

fn serving_nodes(fleet: &Fleet, name: &AppName, generation: GenerationId) -> BTreeSet<NodeId> {
    let key = (name.clone(), generation);
    let has_generation = |assignments: &OrdMap<_, Arc<flotilla_raft_store::Assignment>>| {
        assignments.get(&key).is_some_and(|assignment| assignment.desired <= Desired::Serve)
    };
    fleet
        .assignments
        .iter()
        .filter(|(_, assignments)| has_generation(assignments))
        .map(|(node, _)| *node)
        .collect()
}

/// Returns the best move of one of an app's replicas to another node, if any move improves the cluster's balance.
fn best_move(
    fleet: &Fleet,
    app: &App,
    current: &BTreeSet<NodeId>,
    nodes: LivenessSets<'_>,
    loads: &PortLoads,
) -> Option<Move> {
    let eligible: BTreeMap<NodeId, &Member> = fleet
        .members
        .iter()
        .map(|(node, member)| (*node, member.as_ref()))
        .filter(|(node, member)| is_eligible(&app.spec.placement, member, current.contains(node)))
        .collect();
    // Other rules apply to apps with a node that is down, lost or drained.
    if !current.iter().all(|node| eligible.contains_key(node) && nodes.live.contains(node)) {
        return None;
    }
    let ranker = NodeRanker { spec: &app.spec, eligible: &eligible, nodes, loads, is_move: true };
    let free = |node: &NodeId| {
        !current.contains(node)
            && nodes.live.contains(node)
            && nodes.balanced.checked.contains(node)
            && !nodes.balanced.lacks_port(*node, &app.spec)
            && fleet.assignments_of(*node, &app.spec.name).next().is_none()
    };
    let candidates = eligible.keys().copied().filter(free);
    let to = candidates.min_by_key(|node| ranker.cost(current, *node))?;
    let mut expanded = current.clone();
    expanded.insert(to);
    // Compare the loads as they will be while both nodes run the app.
    let mut loads = loads.clone();
    loads.add(to, &app.spec);
    let ranker = NodeRanker { loads: &loads, ..ranker };
    let from = ranker.worst(&expanded)?;
    if from == to {
        return None;
    }
    let (_, from_replicas, from_load, _) = ranker.cost(&expanded, from);
    let (_, to_replicas, to_load, _) = ranker.cost(&expanded, to);
    let same_domain = ranker.domain(from) == ranker.domain(to);
    let zones_gain = !same_domain && from_replicas > to_replicas;
    let spread_stays = same_domain || from_replicas >= to_replicas;
    let gain = (zones_gain, from_load.saturating_sub(to_load));
    (zones_gain || (spread_stays && from_load > to_load)).then_some(Move { from, to, gain })
}

//! Finds moves that make the fleet more even, so that a new node or zone gets its part of the apps. PURE.
//!
//! A move only adds a node to an app. [`super::place_among`] then decides which node the app can best do without, and the
//! app leaves it only after the new one serves. Each move makes the fleet strictly more even, so the moves come to an
//! end, and a node gets its share and no more.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, Member, NodeId, RolloutState, Transition};
use flotilla_spec::{AppName, Replicas};
use imbl::OrdMap;

use super::{LivenessSets, NodeRanker, PortLoads, is_eligible};

/// Most moves under way at the same time. More would drain half a fleet at once.
const MOVES_MAX: usize = 16;

/// The moves to make now; none while an earlier move is under way. The greatest gain comes first, so that no app
/// moves that another one could have spared the move.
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
        // The first app wins among equal gains, so that the same fleet always moves the same apps.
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
    /// Whether the app gets into more zones, then how much closer the loads come.
    gain: (bool, u64),
}

/// The serving generation of an app and its number of nodes; `None` if the app is not free to move.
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

/// The best move of an app, if one makes the fleet more even.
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
    let ranker = NodeRanker { spec: &app.spec, eligible: &eligible, live: nodes.live, loads };
    let free = |node: &NodeId| {
        !current.contains(node)
            && nodes.live.contains(node)
            && fleet.assignments_of(*node, &app.spec.name).next().is_none()
    };
    let candidates = eligible.keys().copied().filter(free);
    let to = candidates.min_by_key(|node| ranker.cost(current, *node))?;
    let mut expanded = current.clone();
    expanded.insert(to);
    // The loads are weighed as they will be when both nodes have the app.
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

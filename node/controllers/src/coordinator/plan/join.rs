//! Adds an app to nodes that become eligible during a rollout of the app: new members, nodes that were undrained or
//! uncordoned, and replacements for nodes that are draining or lost.
//!
//! Such a node first gets the stable config generation, which the rollout is replacing. Once that generation is healthy
//! there, the node joins the rollout like any other, so it has the new generation ready before the stable one is
//! withdrawn. A node that cannot run the stable generation is left out of the rollout, and so cannot make it fail.

use std::collections::BTreeSet;

use flotilla_raft_store::{Desired, GenerationId, GenerationState, NodeId, Rollout, Transition};
use flotilla_spec::{AppSpec, Replicas};

use super::{AppView, Plan, WaitReason};
use crate::coordinator::placement;

/// The rollout planner's decision for a node that should run a config generation but does not yet: either a cluster
/// state update that assigns the generation to the node, or the reason to wait.
pub(super) struct Join {
    node: NodeId,
    generation: GenerationId,
    next: Result<Transition, WaitReason>,
}

impl Join {
    /// Whether a node that has become eligible to run an app may soon be added to the app's unfinished rollout. If so,
    /// the rollout must not be marked as finished yet.
    pub(super) fn is_imminent(&self) -> bool {
        matches!(self.next, Ok(_) | Err(WaitReason::NoReportYet))
    }

    /// Whether this plan for adding a node to a rollout assigns the config generation `generation` to `node`.
    pub(super) fn assigns(&self, node: NodeId, generation: GenerationId) -> bool {
        self.next.is_ok() && (self.node, self.generation) == (node, generation)
    }

    pub(super) fn add_to(&self, view: &AppView<'_>, plan: &mut Plan) {
        match &self.next {
            Ok(transition) => plan.commands.push(transition.clone()),
            Err(reason) => plan.waiting.push(view.wait_status(self.generation, self.node, reason.clone())),
        }
    }
}

/// Plans which additional nodes, such as new cluster members, start running an app during its rollout to the config
/// generation `new`. Such a node starts with the previous, stable generation. During an app's first rollout there is no
/// stable generation, so the result is empty, and additional nodes get the app after the rollout completes.
pub(super) fn joins(view: &AppView<'_>, new: GenerationId, rollout: &Rollout) -> Vec<Join> {
    let Some(stable) = rollout.from.filter(|_| !rollout.state.is_finished()) else { return Vec::new() };
    let record = |generation| view.fleet.generation(view.name, generation);
    let (Ok(stable_record), Ok(new_record)) = (record(stable), record(new)) else { return Vec::new() };

    let mut joins = Vec::new();
    let (mut with_stable, with_new) = (nodes_with(view, stable), nodes_with(view, new));
    for node in missing_nodes(view, &stable_record.spec, &with_stable, &with_new) {
        let next = check_assignable(view, node, stable, &stable_record.spec)
            .map(|()| Transition::PlaceStable { app: view.name.clone(), generation: stable, node });
        if next.is_ok() {
            with_stable.insert(node);
        }
        joins.push(Join { node, generation: stable, next });
    }
    if new_record.state != GenerationState::Staged {
        return joins;
    }
    for node in missing_nodes(view, &new_record.spec, &with_new, &with_stable) {
        // If all nodes of the rollout have left or are lost, this node joins without waiting for the stable generation.
        let starts_stable = with_stable.contains(&node)
            && !view.is_serving_healthy(node)
            && !rollout.steps.keys().all(|node| view.observed.is_lost(*node));
        let next = check_assignable(view, node, new, &new_record.spec).and_then(|()| match starts_stable {
            true => Err(WaitReason::StableFirst),
            false => Ok(Transition::JoinRollout { app: view.name.clone(), generation: new, node }),
        });
        joins.push(Join { node, generation: new, next });
    }
    joins
}

fn nodes_with(view: &AppView<'_>, generation: GenerationId) -> BTreeSet<NodeId> {
    let assigned = view.assigned.iter().filter(|entry| entry.generation == generation);
    assigned.filter(|entry| entry.assignment.desired <= Desired::Serve).map(|entry| entry.node).collect()
}

/// Returns the nodes to add to an app's `current` nodes to reach the replica count in `spec`. Nodes in `preferred` are
/// chosen first, so that the old and the new version of an app in a rollout go to the same replacement node.
fn missing_nodes(
    view: &AppView<'_>,
    spec: &AppSpec,
    current: &BTreeSet<NodeId>,
    preferred: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let placer = &view.placement.placer;
    let (mut eligible, mut placed) = (0, BTreeSet::new());
    for node in view.fleet.members.keys() {
        let has_app = current.contains(node) || preferred.contains(node);
        if placement::may_run(view.fleet, spec, *node, has_app) && !view.observed.is_lost(*node) {
            eligible += 1;
            placed.extend(current.get(node).copied());
        }
    }
    let missing = match view.fleet.replicas(spec) {
        Replicas::Count(count) if placer.shared(spec).is_none() => {
            let staying = if placed.is_subset(&placer.nodes.stopping) { 0 } else { placed.len() };
            usize::try_from(count).unwrap_or(usize::MAX).min(eligible).saturating_sub(staying)
        }
        Replicas::Count(_) | Replicas::All => eligible - placed.len(),
    };
    if missing == 0 {
        return Vec::new();
    }
    placer.place(spec, &(current | preferred)).difference(current).copied().take(missing).collect()
}

/// Checks whether a node can be added to an app's unfinished rollout now, and otherwise returns the reason to wait.
fn check_assignable(
    view: &AppView<'_>,
    node: NodeId,
    generation: GenerationId,
    spec: &AppSpec,
) -> Result<(), WaitReason> {
    // A new leader does not know yet which nodes are alive.
    if !view.observed.grace_period_elapsed() {
        return Err(WaitReason::NoReportYet);
    }
    if view.fleet.assignment(node, view.name, generation).is_none() {
        view.fleet
            .choose_ports(node, spec)
            .map_err(|rejection| WaitReason::NoCapacity { reason: rejection.to_string() })?;
    }
    Ok(())
}

//! Assignments: the desired state of each version (generation) of an app's configuration on each node.
//!
//! For a given node and generation, `Desired` only advances, and the traffic share of a serving generation only
//! increases. The assignments alone determine how a node splits an app's traffic: **among the generations in state
//! `Serve`, the newest takes its share and the oldest takes the rest**. The oldest is the one whose rollout completed
//! last. Any generations in between are left over from superseded rollouts, and get no traffic once a newer one starts
//! to receive it.
//!
//! A rollout raises the new generation's share step by step, while the old one stays loaded in `Serve`. When the
//! rollout completes, the old generation drains. A rollback only sets the new generation to `Drain`, which takes one
//! Raft commit and no preparation.
//!
//! `Desired` moves backwards in two cases. If an app is placed again on a node that is still draining the app's serving
//! generation, and the ports have not closed yet, the assignment returns to `Serve` at once, because nothing has been
//! torn down. And a node that left an unfinished rollout may rejoin it, and then prepares that rollout's generation
//! again.

use std::sync::Arc;

use flotilla_spec::AppName;
use imbl::OrdMap;

use super::{Fleet, GenerationId, GenerationState, LogPosition, NodeId, Timestamp, port::PortClaims};
use crate::Rejection;

/// The state that a config generation should be in on a node: prepared, serving, draining or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Desired {
    /// The node binds the config generation's listeners, resolves and connects to its targets and runs health checks,
    /// but sends it no traffic.
    Prepare,
    /// The config generation serves the app's traffic on the node, except for any percentage that has been shifted to a
    /// newer generation.
    Serve,
    /// The config generation accepts no new traffic on the node, and lets open sessions finish.
    Drain,
    /// The node closes the config generation's remaining sessions and releases its ports.
    Remove,
}

/// The desired state, traffic share and ports of one config generation on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The desired state of a config generation on a node. It only moves forward through prepare, serve, drain and
    /// remove, unless the generation is deployed to that node anew.
    pub desired: Desired,
    /// The percentage of the app's traffic on the node that this config generation receives once it serves, 1 to 100.
    /// It only increases.
    pub percent: u8,
    /// The node's port number for each listener of the app, in the order of `spec.listen`.
    pub ports: Vec<u16>,
    /// Raft log index at which the config generation's desired state, traffic share or ports on the node last changed.
    /// A status report that the node made before it applied this index is stale.
    pub index: u64,
    /// When the desired state of the config generation on the node last changed. The `drain` timeout in the app's spec
    /// is measured from this time.
    pub since: Timestamp,
}

/// How an app's new traffic on a node is split between config generations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    pub newest: GenerationId,
    /// The newest config generation's share of the app's traffic on the node, 1 to 100 percent; 100 if no other
    /// generation is serving.
    pub percent: u8,
    /// While an app's traffic on a node is split, the older config generation, which receives the share that the newest
    /// does not; `None` if the newest receives all traffic.
    pub rest: Option<GenerationId>,
}

impl Traffic {
    pub fn share_of(&self, generation: GenerationId) -> u8 {
        if generation == self.newest {
            self.percent
        } else if Some(generation) == self.rest {
            100 - self.percent
        } else {
            0
        }
    }
}

/// Computes how a node splits an app's new traffic among the config generations for which `is_eligible` is true.
/// `node_assignments` holds the desired state of every config generation on that node.
pub fn traffic(
    node_assignments: &OrdMap<(AppName, GenerationId), Arc<Assignment>>,
    app: &AppName,
    is_eligible: impl Fn(GenerationId) -> bool,
) -> Option<Traffic> {
    let generations = (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX));
    let mut serving = node_assignments
        .range(generations)
        .filter(|((_, generation), assignment)| {
            assignment.desired == Desired::Serve && is_eligible(*generation)
        })
        .map(|((_, generation), assignment)| (*generation, assignment.percent));
    let (newest, percent) = serving.next_back()?;
    let rest = serving.next().map(|(oldest, _)| oldest).filter(|_| percent < 100);
    Some(Traffic { newest, percent: if rest.is_some() { percent } else { 100 }, rest })
}

impl Fleet {
    /// The newest config generation that takes the app's new traffic on a node.
    pub fn newest_serving_generation(&self, node: NodeId, app: &AppName) -> Option<GenerationId> {
        self.traffic(node, app).map(|traffic| traffic.newest)
    }

    pub fn traffic(&self, node: NodeId, app: &AppName) -> Option<Traffic> {
        traffic(self.assignments.get(&node)?, app, |_| true)
    }

    /// A node's assignments (desired state, traffic share and ports) for each config generation of an app, oldest
    /// first.
    pub fn assignments_of<'a>(
        &'a self,
        node: NodeId,
        app: &AppName,
    ) -> impl DoubleEndedIterator<Item = (GenerationId, &'a Arc<Assignment>)> + use<'a> {
        let range = (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX));
        let assignments = self.assignments.get(&node).map(|node_assignments| node_assignments.range(range));
        assignments.into_iter().flatten().map(|((_, generation), assignment)| (*generation, assignment))
    }

    pub fn assignment(
        &self,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> Option<&Arc<Assignment>> {
        self.assignments.get(&node)?.get(&(app.clone(), generation))
    }

    /// The nodes to which the config generation is assigned.
    pub fn nodes_of(&self, app: &AppName, generation: GenerationId) -> impl Iterator<Item = NodeId> {
        let key = (app.clone(), generation);
        self.assignments
            .iter()
            .filter(move |(_, node_assignments)| node_assignments.contains_key(&key))
            .map(|(node, _)| *node)
    }

    /// Applies the rollout coordinator's decision to set a config generation's desired state on a node to `Drain` or
    /// `Remove`. This happens when the generation is obsolete, or when the app is moving off the node. In the second
    /// case, the node is also removed from any rollout of that app.
    pub(super) fn assign(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        desired: Desired,
    ) -> Result<(), Rejection> {
        let current = self.assignment(node, app, generation).ok_or_else(no_assignment)?.desired;
        match desired {
            Desired::Prepare | Desired::Serve => {
                return Err(stale("only a rollout can make a node prepare or serve"));
            }
            Desired::Drain | Desired::Remove => {}
        }
        if desired <= current {
            return Err(stale("the node is already assigned that state or a later one"));
        }
        // The coordinator decided this before the node was placed again.
        if current == Desired::Serve && desired == Desired::Remove {
            return Err(stale("the node has to drain first"));
        }
        self.advance_desired(at, node, app, generation, desired);
        self.leave_rollout(node, app, generation);
        // A node drain records its own events, so record none for the apps that it moves off the node.
        let is_node_draining = self.member(node).is_ok_and(|member| member.is_releasing_apps());
        let is_serving = self.apps.get(app).is_some_and(|record| record.serving == Some(generation));
        if is_serving && desired == Desired::Drain && !is_node_draining {
            let message = format!(
                "node {} is releasing {version}",
                self.node_name(node),
                version = self.version_name(app, generation)
            );
            self.record_event(at, Some(app), Some(node), message);
        }
        Ok(())
    }

    /// Deletes the record that assigns a config generation to a node, after the node has removed that generation.
    pub(super) fn remove_assignment(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<(), Rejection> {
        let current = self.assignment(node, app, generation).ok_or_else(no_assignment)?.desired;
        if current != Desired::Remove {
            return Err(stale("the generation is still assigned to the node"));
        }
        self.unassign(node, app, generation);
        self.collect_garbage(at, app);
        Ok(())
    }

    /// Assigns an app's currently serving config generation to an additional node. This is not a rollout, so the node
    /// starts serving as soon as it is ready, without canary analysis. If the node is still draining the same
    /// generation, it resumes serving it on the same ports.
    pub(super) fn place(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        node: NodeId,
    ) -> Result<(), Rejection> {
        if self.is_rolling_out_from(app, generation)? {
            return Err(stale("the app is rolling out"));
        }
        self.add_assignment(at, node, app, generation, Desired::Serve)
    }

    /// Assigns an app to an additional node while a rollout of the app is unfinished. The node gets the old config
    /// generation, which the rollout is replacing.
    pub(super) fn place_stable(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        node: NodeId,
    ) -> Result<(), Rejection> {
        if !self.is_rolling_out_from(app, generation)? {
            return Err(stale("the rollout has finished"));
        }
        self.add_assignment(at, node, app, generation, Desired::Serve)
    }

    /// Whether the app has an unfinished rollout. Returns an error if `generation` is not the config generation that
    /// the app currently serves.
    fn is_rolling_out_from(&self, app: &AppName, generation: GenerationId) -> Result<bool, Rejection> {
        let record = self.apps.get(app).ok_or_else(|| Rejection::NoSuchApp { app: app.clone() })?;
        if record.deleted || record.serving != Some(generation) {
            return Err(stale("the app does not serve that generation"));
        }
        Ok(self.newest_rollout(app).is_some_and(|(_, rollout)| !rollout.state.is_finished()))
    }

    /// Assigns an existing config generation of an app to one more node. If that node is still draining the same
    /// generation, it keeps the ports that were allocated to it.
    pub(super) fn add_assignment(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        desired: Desired,
    ) -> Result<(), Rejection> {
        let existing = self
            .assignment(node, app, generation)
            .map(|assignment| (assignment.desired, assignment.ports.clone()));
        let ports = match existing {
            Some((Desired::Prepare | Desired::Serve, _)) => {
                return Err(stale("the node has that generation already"));
            }
            Some((Desired::Drain | Desired::Remove, ports)) => ports,
            None => {
                let spec = Arc::clone(&self.generation(app, generation)?.spec);
                self.choose_free_ports(PortClaims::default(), node, &spec)
                    .or_else(|_| self.choose_ports(node, &spec).inspect(|_| self.record_rule_use()))?
            }
        };
        let name = self.member(node)?.name.clone();
        self.record_event(
            at,
            Some(app),
            Some(node),
            format!("node {name} was assigned {version}", version = self.version_name(app, generation)),
        );
        self.insert_assignment(at, node, app, generation, desired, ports);
        Ok(())
    }

    /// Returns the listening ports that an app's config generation would get on a node if those in `taken`, which other
    /// processes use, were replaced. Only ports that the cluster allocated automatically (`port = 0`) can change.
    pub fn replacement_ports(
        &self,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        taken: &[u16],
    ) -> Result<Vec<u16>, Rejection> {
        let current = self.assignment(node, app, generation).ok_or_else(no_assignment)?;
        match current.desired {
            Desired::Prepare | Desired::Serve => {}
            Desired::Drain | Desired::Remove => return Err(stale("the node is releasing the generation")),
        }
        let listen = &self.generation(app, generation)?.spec.listen;
        let mut ports = current.ports.clone();
        for (entry, listen) in listen.iter().enumerate() {
            if listen.port == 0 && ports.get(entry).is_some_and(|port| taken.contains(port)) {
                ports[entry] = self
                    .find_free_port(node, listen, |port| !taken.contains(&port) && !ports.contains(&port))?;
            }
        }
        if ports == current.ports {
            return Err(stale("none of the ports was chosen by the cluster"));
        }
        Ok(ports)
    }

    pub(super) fn replace_ports(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        taken: &[u16],
    ) -> Result<(), Rejection> {
        let ports = self.replacement_ports(node, app, generation, taken)?;
        let old_ports =
            self.assignment(node, app, generation).map_or(Vec::new(), |current| current.ports.clone());
        let name = self.node_name(node);
        for (old, new) in old_ports.iter().zip(&ports).filter(|(old, new)| old != new) {
            let message = format!(
                "node {name}: another process uses port {old}, so {version} moves to port {new}",
                version = self.version_name(app, generation)
            );
            self.record_event(at, Some(app), Some(node), message);
        }
        let Ok(spec) = self.generation(app, generation).map(|generation| Arc::clone(&generation.spec)) else {
            return Ok(());
        };
        if let Some(node_assignments) = self.assignments.get_mut(&node)
            && let Some(assignment) = node_assignments.get_mut(&(app.clone(), generation))
        {
            let assignment = Arc::make_mut(assignment);
            assignment.ports.clone_from(&ports);
            assignment.index = at.index;
        }
        self.hold_ports(node, &spec, &ports);
        self.release_ports(node, &spec, &old_ports);
        Ok(())
    }

    pub(super) fn insert_assignment(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        desired: Desired,
        ports: Vec<u16>,
    ) {
        let assignment =
            Assignment { desired, percent: 100, ports: ports.clone(), index: at.index, since: at.time };
        self.assignments.entry(node).or_default().insert((app.clone(), generation), Arc::new(assignment));
        if let Ok(record) = self.generation(app, generation) {
            let spec = Arc::clone(&record.spec);
            self.hold_ports(node, &spec, &ports);
        }
    }

    /// Advances the desired state of a config generation on a node to `desired`. The state only moves forward, in the
    /// order prepare, serve, drain, remove.
    pub(super) fn advance_desired(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        desired: Desired,
    ) {
        let node_assignments = self.assignments.get_mut(&node);
        let Some(assignment) = node_assignments
            .and_then(|node_assignments| node_assignments.get_mut(&(app.clone(), generation)))
        else {
            return;
        };
        if assignment.desired < desired {
            let assignment = Arc::make_mut(assignment);
            assignment.desired = desired;
            assignment.index = at.index;
            assignment.since = at.time;
        }
    }

    /// Sets a config generation's desired state on a node to serving (`Serve`), with `percent` of the app's traffic.
    /// Never lowers the share of a generation that already serves.
    pub(super) fn raise_traffic_share(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
        percent: u8,
    ) {
        let node_assignments = self.assignments.get_mut(&node);
        let Some(assignment) = node_assignments
            .and_then(|node_assignments| node_assignments.get_mut(&(app.clone(), generation)))
        else {
            return;
        };
        let starts_serving = assignment.desired < Desired::Serve;
        if starts_serving || (assignment.desired == Desired::Serve && assignment.percent < percent) {
            let assignment = Arc::make_mut(assignment);
            assignment.desired = Desired::Serve;
            assignment.percent = percent;
            assignment.index = at.index;
            assignment.since = if starts_serving { at.time } else { assignment.since };
        }
    }

    /// Takes one version (generation) of an app's configuration out of service on all nodes. Nodes that have only
    /// prepared it are assigned to remove it, and nodes that serve it are assigned to drain it.
    pub(super) fn withdraw(&mut self, at: LogPosition, app: &AppName, generation: GenerationId) {
        let nodes: Vec<NodeId> = self.nodes_of(app, generation).collect();
        for node in nodes {
            match self.assignment(node, app, generation).map(|assignment| assignment.desired) {
                Some(Desired::Prepare) => self.advance_desired(at, node, app, generation, Desired::Remove),
                Some(Desired::Serve) => self.advance_desired(at, node, app, generation, Desired::Drain),
                Some(Desired::Drain | Desired::Remove) | None => {}
            }
        }
        self.set_generation_state(app, generation, GenerationState::Draining);
    }

    /// Withdraws a config generation from the nodes where it has not started serving. Returns whether it serves on any
    /// node.
    pub(super) fn withdraw_unserved(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
    ) -> bool {
        let nodes: Vec<NodeId> = self.nodes_of(app, generation).collect();
        let mut serves = false;
        for node in nodes {
            match self.assignment(node, app, generation).map(|assignment| assignment.desired) {
                Some(Desired::Prepare) => self.advance_desired(at, node, app, generation, Desired::Remove),
                Some(Desired::Serve) => serves = true,
                Some(Desired::Drain | Desired::Remove) | None => {}
            }
        }
        serves
    }

    /// Deletes all config generation assignments of a node that has left the cluster.
    pub(super) fn remove_node_assignments(&mut self, at: LogPosition, node: NodeId) {
        let keys: Vec<_> = self
            .assignments
            .get(&node)
            .into_iter()
            .flat_map(|node_assignments| node_assignments.keys())
            .cloned()
            .collect();
        for (app, generation) in &keys {
            self.unassign(node, app, *generation);
            self.leave_rollout(node, app, *generation);
        }
        for (app, _) in &keys {
            self.collect_garbage(at, app);
        }
    }

    pub(super) fn newest_assignment(&self, node: NodeId, app: &AppName) -> Option<&Arc<Assignment>> {
        self.assignments_of(node, app).next_back().map(|(_, assignment)| assignment)
    }

    fn unassign(&mut self, node: NodeId, app: &AppName, generation: GenerationId) {
        let Some(node_assignments) = self.assignments.get_mut(&node) else { return };
        let Some(removed) = node_assignments.remove(&(app.clone(), generation)) else { return };
        if node_assignments.is_empty() {
            self.assignments.remove(&node);
        }
        if let Ok(record) = self.generation(app, generation) {
            let spec = Arc::clone(&record.spec);
            self.release_ports(node, &spec, &removed.ports);
        }
    }
}

pub(super) fn stale(reason: &str) -> Rejection {
    Rejection::Stale { why: reason.to_owned() }
}

fn no_assignment() -> Rejection {
    stale("that generation is not assigned to the node")
}

//! What each node is asked to do with each generation.
//!
//! `Desired` only moves up, per node and generation, and so does the share that a serving generation
//! is asked to take. Which generation takes an app's traffic on a node follows from that alone: **of
//! the generations that the node is asked to serve, the newest takes its share and the oldest the
//! rest**. So a shift asks for the new generation, share by share, and leaves the old one, still asked
//! to serve, warm behind it; a rollback asks the node to drain the new one, which is one commit and
//! needs nothing to be made ready; and when the rollout completes the old one drains. The oldest is
//! the one that completed last, so what a superseded rollout left in between gets nothing once its
//! successor has begun to shift.
//!
//! One thing goes back: a node that gives up the generation that the app serves, and shall have it again
//! before its ports have closed, is asked to serve it anew. Nothing was lost until then, so there is nothing to
//! wait for. Likewise, a node that left an unfinished rollout may join it again, and then prepares its generation.

use std::sync::Arc;

use flotilla_spec::AppName;
use imbl::OrdMap;

use super::{Fleet, GenerationId, GenerationState, LogPosition, NodeId, Timestamp};
use crate::Rejection;

/// What a node is asked to do with a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Desired {
    /// Bind, resolve, connect, check; take no traffic.
    Prepare,
    /// Take the app's traffic, unless a newer generation is asked to.
    Serve,
    /// Take nothing new, finish what is there.
    Drain,
    /// Give up what is left, and the ports.
    Remove,
}

/// What one node is asked to do with one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// What the node is asked to do. Only moves up, until the node is placed again.
    pub desired: Desired,
    /// The share of the app's traffic on the node that the generation is asked to take once it serves, 1 to 100
    /// percent. Only moves up.
    pub percent: u8,
    /// The real port of each entry of `spec.listen`, in its order.
    pub ports: Vec<u16>,
    /// Log index at which `desired`, `percent` or `ports` last changed: a report from before says nothing about it.
    pub index: u64,
    /// When `desired` last changed. The spec's `drain` counts from here.
    pub since: Timestamp,
}

/// The generations that take an app's new traffic on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    pub newest: GenerationId,
    /// The share that the newest takes, 1 to 100 percent; 100 when there is no other.
    pub percent: u8,
    /// The generation that takes the rest; `None` when the newest takes everything.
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

/// How a node shares an app's new traffic among the generations that `can` take any. `of_node` is everything that the
/// node is asked to do.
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
    /// The newest generation that takes the app's new traffic on a node.
    pub fn newest_serving_generation(&self, node: NodeId, app: &AppName) -> Option<GenerationId> {
        self.traffic(node, app).map(|traffic| traffic.newest)
    }

    pub fn traffic(&self, node: NodeId, app: &AppName) -> Option<Traffic> {
        traffic(self.assignments.get(&node)?, app, |_| true)
    }

    /// What a node is asked to do with each generation of an app, oldest first.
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

    /// Nodes that have an assignment for the generation.
    pub fn nodes_of(&self, app: &AppName, generation: GenerationId) -> impl Iterator<Item = NodeId> {
        let key = (app.clone(), generation);
        self.assignments
            .iter()
            .filter(move |(_, node_assignments)| node_assignments.contains_key(&key))
            .map(|(node, _)| *node)
    }

    /// Asks a node to drain or remove a generation, as the coordinator decided: the generation is done with, or the
    /// node gives the app back and so leaves the rollout it may be part of.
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
                return Err(stale("only a rollout asks a node to prepare or serve"));
            }
            Desired::Drain | Desired::Remove => {}
        }
        if desired <= current {
            return Err(stale("the node is asked for that or more already"));
        }
        // The coordinator decided this before the node was placed again.
        if current == Desired::Serve && desired == Desired::Remove {
            return Err(stale("the node has to drain first"));
        }
        self.advance_desired(at, node, app, generation, desired);
        self.leave_rollout(node, app, generation);
        // A node that drains gives its apps back as part of the drain, which has events of its own.
        let is_node_draining = self.member(node).is_ok_and(|member| member.is_releasing_apps());
        let is_serving = self.apps.get(app).is_some_and(|record| record.serving == Some(generation));
        if is_serving && desired == Desired::Drain && !is_node_draining {
            let message = format!("node {} gives generation {generation} back", self.node_name(node));
            self.record_event(at, Some(app), Some(node), message);
        }
        Ok(())
    }

    /// Forgets an assignment once the node has let go of the generation.
    pub(super) fn remove_assignment(
        &mut self,
        at: LogPosition,
        node: NodeId,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<(), Rejection> {
        let current = self.assignment(node, app, generation).ok_or_else(no_assignment)?.desired;
        if current != Desired::Remove {
            return Err(stale("the node is still asked for the generation"));
        }
        self.unassign(node, app, generation);
        self.collect_garbage(at, app);
        Ok(())
    }

    /// Asks a node to serve what the app's other nodes serve already. There is nothing to gate, so it serves as soon
    /// as it can. A node that is giving the generation back keeps it, with its ports.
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

    /// Like `place`, for the stable generation of an unfinished rollout.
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

    /// Whether the app has an unfinished rollout. Fails unless `generation` is the serving one.
    fn is_rolling_out_from(&self, app: &AppName, generation: GenerationId) -> Result<bool, Rejection> {
        let record = self.apps.get(app).ok_or_else(|| Rejection::NoSuchApp { app: app.clone() })?;
        if record.deleted || record.serving != Some(generation) {
            return Err(stale("the app does not serve that generation"));
        }
        Ok(self.newest_rollout(app).is_some_and(|(_, rollout)| !rollout.state.is_finished()))
    }

    /// Assigns an existing generation to one more node. A node that is still draining it keeps its ports.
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
            None => self.choose_ports(node, &self.generation(app, generation)?.spec)?,
        };
        let name = self.member(node)?.name.clone();
        self.record_event(at, Some(app), Some(node), format!("node {name} gets generation {generation}"));
        self.insert_assignment(at, node, app, generation, desired, ports);
        Ok(())
    }

    /// The ports that a generation would get on a node if new ones were chosen for those in `taken`, which processes
    /// outside the fleet hold. Only ports that the cluster chose can change.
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
            Desired::Drain | Desired::Remove => return Err(stale("the node gives the generation back")),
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
            let message =
                format!("node {name}: another process has port {old}, so generation {generation} gets {new}");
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

    /// Raises what a node is asked to do to `desired`, never lowers it.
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

    /// Asks a node to serve a generation with a share of `percent`; never lowers the share.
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

    /// Takes a generation back from every node: what never served is removed, the rest drains.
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

    /// Takes a generation back where it has not begun to serve. Returns whether it serves on some node.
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

    /// Forgets everything that a node was asked to do, when the node has left the cluster.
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
    stale("the node is not asked for that generation")
}

//! Chooses the nodes that run an app. Performs no I/O: it takes the cluster state and returns nodes.
//!
//! A load balancer sends a node the clients of every app on a port. So apps that share ports are placed as one `Unit`,
//! on as many nodes as the most demanding of them needs in each group (see `balancer::groups`).
//!
//! Stability takes priority over balance. A node keeps a unit as long as the node stays eligible, even during a
//! restart, because moving it drops connections. A new replica goes to the failure domain with the fewest replicas,
//! and there to the node with the lowest load for its weight. Placement is idempotent.
//!
//! A node that has been down for longer than a grace period no longer counts as a replica, and another node replaces
//! it. If it returns, there is one replica too many. That is removed from the node that would have been chosen last: the
//! most loaded node in the zone with the most replicas, which is usually the replacement.

use std::{
    cell::{OnceCell, RefCell},
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Replicas};
use imbl::OrdMap;

mod rebalance;
mod unit;

pub(crate) use rebalance::TriedMoves;
pub use rebalance::{Moves, rebalance};
use unit::Unit;

pub use crate::cluster::eligibility::{is_eligible, may_run};
use crate::{
    balancer::{groups::by_port, readiness::fixed_ports},
    cluster::observed::ObservedState,
};

/// Which nodes can take apps. One that is neither live nor lost is temporarily down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivenessSets {
    /// Nodes that report to the leader and stay. Any other node keeps its apps, but gets new ones only as a last resort.
    pub live: BTreeSet<NodeId>,
    /// Nodes that have been down long enough for their replicas to be replaced.
    pub lost: BTreeSet<NodeId>,
    /// Nodes that are shutting down. They hand over what no other node has.
    pub stopping: BTreeSet<NodeId>,
}

impl LivenessSets {
    pub fn of(fleet: &Fleet, observed: &ObservedState) -> Self {
        let is_stopping = |node: &NodeId| {
            observed
                .recent_report(*node)
                .is_some_and(|report| report.stopping || report.rotation.wants_to_stop)
        };
        let (stopping, live) = observed.live_members(fleet).into_iter().partition(is_stopping);
        Self { live, lost: observed.lost_members(fleet), stopping }
    }
}

/// Places apps one after another, and accounts for the load that the earlier ones add.
pub struct Placer<'a> {
    fleet: &'a Fleet,
    pub nodes: LivenessSets,
    /// Specs that are about to be stored.
    incoming: BTreeMap<PortId, Vec<&'a AppSpec>>,
    loads: RefCell<PortLoads>,
    shared: RefCell<BTreeMap<PortId, Rc<SharedPorts>>>,
}

/// The placement of several apps that ports link.
pub(crate) struct SharedPorts {
    pub(crate) unit: Unit,
    /// The nodes that are to have the ports.
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl<'a> Placer<'a> {
    pub fn new(
        fleet: &'a Fleet,
        nodes: LivenessSets,
        incoming: impl IntoIterator<Item = &'a AppSpec>,
    ) -> Self {
        let (loads, shared) = (RefCell::new(PortLoads::of(fleet)), RefCell::default());
        Self { fleet, nodes, incoming: by_port(incoming), loads, shared }
    }

    /// Returns the nodes for a new version of an app. If it runs nowhere yet, the `preferred` ones are chosen first.
    pub fn place_version(&self, spec: &AppSpec, preferred: BTreeSet<NodeId>) -> Vec<NodeId> {
        let current = Some(nodes_of(self.fleet, &spec.name)).filter(|nodes| !nodes.is_empty());
        let kept = current.unwrap_or(preferred);
        let mut placed = self.place(spec, &kept);
        // A node that is about to give up a shared port still gets its clients.
        let held = self.shared(spec).map(|shared| shared.unit.nodes()).unwrap_or_default();
        placed
            .extend(held.difference(&self.nodes.lost).filter(|node| may_run(self.fleet, spec, **node, true)));
        if placed.is_empty() {
            // A lost node is better than none.
            placed = self.place_alone(spec, &kept, &LivenessSets::default());
        }
        placed.into_iter().collect()
    }

    /// Returns the nodes that an app should run on. `current` holds those that run it now.
    pub(crate) fn place(&self, spec: &AppSpec, current: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let Some(shared) = self.shared(spec) else { return self.place_alone(spec, current, &self.nodes) };
        let nodes = shared.nodes.iter().copied();
        nodes.filter(|node| may_run(self.fleet, spec, *node, current.contains(node))).collect()
    }

    /// Like [`Self::place`], for an app that runs on all nodes or has ports of its own.
    pub(crate) fn place_alone(
        &self,
        spec: &AppSpec,
        current: &BTreeSet<NodeId>,
        nodes: &LivenessSets,
    ) -> BTreeSet<NodeId> {
        if self.fleet.replicas(spec) != Replicas::All {
            return self.choose(&Unit::alone(self.fleet, spec, current), nodes);
        }
        let members = self.fleet.members.keys().copied().filter(|node| !nodes.lost.contains(node));
        let all = BTreeSet::from_iter(
            members.filter(|node| may_run(self.fleet, spec, *node, current.contains(node))),
        );
        all.difference(current).for_each(|node| self.loads.borrow_mut().add(*node, port_count(spec)));
        all
    }

    /// Returns `None` if the app's nodes do not depend on other apps.
    pub(crate) fn shared(&self, spec: &AppSpec) -> Option<Rc<SharedPorts>> {
        if self.fleet.replicas(spec) == Replicas::All {
            return None;
        }
        if let Some(known) = fixed_ports(spec).find_map(|port| self.shared.borrow().get(&port).cloned()) {
            return Some(known);
        }
        let (unit, ports) = Unit::linked_to(self.fleet, spec, &self.incoming)?;
        let shared = Rc::new(SharedPorts { nodes: self.choose(&unit, &self.nodes), unit });
        self.shared.borrow_mut().extend(ports.into_iter().map(|port| (port, shared.clone())));
        Some(shared)
    }

    fn choose(&self, unit: &Unit, nodes: &LivenessSets) -> BTreeSet<NodeId> {
        let mut all = BTreeSet::new();
        for (eligible, count) in unit.groups(self.fleet, &nodes.lost) {
            let mut chosen =
                BTreeSet::from_iter(unit.nodes().into_iter().filter(|node| eligible.contains_key(node)));
            // Stopping nodes hand over what no other node of the group has, or of one of its load balancers.
            let group = BTreeSet::from_iter(eligible.keys().copied());
            for part in unit.balancers.iter().chain([&group]) {
                let has_successor = part.intersection(&group).any(|node| nodes.live.contains(node));
                if has_successor && chosen.intersection(part).all(|node| nodes.stopping.contains(node)) {
                    chosen.retain(|node| !part.contains(node));
                }
            }
            let loads = self.loads.borrow();
            NodeRanker { unit, eligible: &eligible, live: &nodes.live, loads: &loads }
                .resize(&mut chosen, count);
            all.append(&mut chosen);
        }
        all.difference(&unit.nodes()).for_each(|node| self.loads.borrow_mut().add(*node, unit.port_count()));
        all
    }
}

/// Number of app listening ports assigned to each node, including planned ones. It measures a node's load when apps are
/// placed on nodes.
#[derive(Clone, Debug, Default)]
struct PortLoads {
    assignments: OrdMap<NodeId, Assignments>,
    /// Number of ports that are already assigned to each node. It is counted on first use, because that visits every
    /// assignment in the cluster, and most placements have no choice between nodes.
    assigned: OnceCell<BTreeMap<NodeId, u64>>,
    /// The planned change in the number of ports on each node.
    planned: BTreeMap<NodeId, i64>,
}

type Assignments = OrdMap<(AppName, GenerationId), Arc<Assignment>>;

impl PortLoads {
    fn of(fleet: &Fleet) -> Self {
        Self { assignments: fleet.assignments.clone(), ..Self::default() }
    }

    fn add(&mut self, node: NodeId, ports: u64) {
        *self.planned.entry(node).or_default() += ports.cast_signed();
    }

    fn subtract(&mut self, node: NodeId, ports: u64) {
        *self.planned.entry(node).or_default() -= ports.cast_signed();
    }

    fn ports(&self, node: NodeId) -> u64 {
        let count = |assignments: &Assignments| {
            let active = assignments.values().filter(|assignment| assignment.desired <= Desired::Serve);
            active.map(|assignment| assignment.ports.len().max(1) as u64).sum()
        };
        let count_all =
            || self.assignments.iter().map(|(node, assignments)| (*node, count(assignments))).collect();
        let assigned = self.assigned.get_or_init(count_all).get(&node).copied().unwrap_or(0);
        assigned.saturating_add_signed(self.planned.get(&node).copied().unwrap_or(0))
    }

    /// Returns a node's load for app placement: its number of assigned ports plus `extra_ports`, relative to its
    /// weight.
    fn relative(&self, node: NodeId, extra_ports: u64, weight: u32) -> u64 {
        let load = self.ports(node) + extra_ports;
        load.saturating_mul(10_000) / u64::from(weight.max(1))
    }
}

/// Returns an app's number of ports, as a measure of its load for placement on nodes. An app without ports counts as
/// one, because it still adds load.
fn port_count(spec: &AppSpec) -> u64 {
    spec.listen.len().max(1) as u64
}

/// Returns the nodes for a new version of an app, in a fleet that has lost none.
#[cfg(any(test, fuzzing, feature = "simulation"))]
pub fn place(
    fleet: &Fleet,
    spec: &AppSpec,
    current: &BTreeSet<NodeId>,
    live: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let nodes = LivenessSets { live: live.clone(), ..LivenessSets::default() };
    Placer::new(fleet, nodes, [spec]).place(spec, current).into_iter().collect()
}

/// Returns the nodes on which at least one config generation of the app is placed. A node that only finishes its
/// sessions, which may take days, counts only if there is no other.
pub fn nodes_of(fleet: &Fleet, app: &AppName) -> BTreeSet<NodeId> {
    let desired = |node: &NodeId| fleet.assignments_of(*node, app).map(|(_, one)| one.desired).min();
    let nodes = fleet.assignments.keys().copied().filter(|node| desired(node).is_some());
    let (placed, leaving): (BTreeSet<NodeId>, _) =
        nodes.partition(|node| desired(node) <= Some(Desired::Serve));
    if placed.is_empty() { leaving } else { placed }
}

/// Ranks the nodes of one group for a unit.
struct NodeRanker<'a> {
    unit: &'a Unit,
    eligible: &'a BTreeMap<NodeId, &'a Member>,
    live: &'a BTreeSet<NodeId>,
    loads: &'a PortLoads,
}

/// Cost of placing a unit on a node; lower is better. Its fields are compared in order: whether the node is down, how many
/// of the unit's load balancers need it and lack it, how many of the unit's apps it has, the replicas in its failure domain, its load
/// relative to its weight, and its id. The fourth makes a move that has begun for one app end for all.
type Cost = (bool, Reverse<usize>, usize, Reverse<usize>, usize, u64, NodeId);

impl NodeRanker<'_> {
    /// Adds the lowest-cost nodes to an app's placement `chosen`, or removes the highest-cost ones, until it has
    /// `count` nodes.
    fn resize(&self, chosen: &mut BTreeSet<NodeId>, count: usize) {
        while chosen.len() > count {
            let Some(worst) = self.worst(chosen) else { return };
            chosen.remove(&worst);
        }
        while chosen.len() < count {
            let Some(best) = self.best(chosen) else { return };
            chosen.insert(best);
        }
    }

    fn best(&self, chosen: &BTreeSet<NodeId>) -> Option<NodeId> {
        let free = self.eligible.keys().copied().filter(|node| !chosen.contains(node));
        free.min_by_key(|node| self.cost(chosen, *node))
    }

    fn worst(&self, chosen: &BTreeSet<NodeId>) -> Option<NodeId> {
        chosen.iter().copied().max_by_key(|node| self.cost(chosen, *node))
    }

    /// The load is the one that `node` would have with the unit. The nodes in `chosen` have it already.
    fn cost(&self, chosen: &BTreeSet<NodeId>, node: NodeId) -> Cost {
        let extra_ports = if chosen.contains(&node) { 0 } else { self.unit.port_count() };
        let weight = self.eligible.get(&node).map_or(1, |member| member.weight);
        let load = self.loads.relative(node, extra_ports, weight);
        let (unlisted, held) = (self.unit.balancers_without(node), Reverse(self.unit.apps_on(node)));
        let needed = Reverse(self.unit.balancers_in_need_of(node, chosen));
        (
            !self.live.contains(&node),
            needed,
            unlisted,
            held,
            self.replicas_in_domain(chosen, node),
            load,
            node,
        )
    }

    /// Number of nodes already chosen for the app that are in the same failure domain as `node`.
    fn replicas_in_domain(&self, chosen: &BTreeSet<NodeId>, node: NodeId) -> usize {
        let domain = self.domain(node);
        chosen.iter().filter(|other| self.domain(**other) == domain).count()
    }

    /// Failure domain of a node. It includes the region, because different regions may use the same zone name.
    fn domain(&self, node: NodeId) -> Option<(&str, &str)> {
        let member = self.eligible.get(&node).filter(|_| self.unit.spreads_over_zones)?;
        Some((&member.region, &member.zone))
    }
}

#[cfg(test)]
mod tests;

//! Chooses the nodes that run an app. Performs no I/O: it takes the cluster state and returns nodes.
//!
//! Stability takes priority over balance. A node keeps an app as long as the node stays eligible, even during a
//! restart, because moving an app drops connections. A new replica goes to the failure domain with the fewest replicas
//! of the app, and there to the node with the lowest load for its weight. Placement is idempotent.
//!
//! A node that has been down for longer than a grace period no longer counts as a replica, and another node replaces
//! it. If it returns, the app has one replica too many. The app is then removed from the node that [`place_among`]
//! would have chosen last: the most loaded node in the zone with the most replicas, which is usually the replacement.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Replicas, Spread};
use imbl::OrdMap;

mod rebalance;

pub(crate) use rebalance::{TriedMoves, rebalance};

pub use crate::cluster::eligibility::{is_eligible, may_run};
use crate::{balancer::readiness::fixed_ports, cluster::observed::ObservedState};

/// The nodes that are live, and those that have been down long enough for their app replicas to be replaced (lost). A
/// node in neither set is temporarily down.
#[derive(Clone, Copy)]
pub struct LivenessSets<'a> {
    /// Nodes that are currently sending status reports to the leader. Any other node keeps its apps, but new apps are
    /// placed on it only as a last resort.
    pub live: &'a BTreeSet<NodeId>,
    /// Nodes that have been down long enough for their replicas to be replaced.
    pub lost: &'a BTreeSet<NodeId>,
    pub balanced: &'a BalancedNodes,
}

/// The nodes that the external load balancers are known to have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancedNodes {
    /// Those that a balancer checks. All nodes are, if the fleet manages a balancer and none polls.
    pub checked: BTreeSet<NodeId>,
    /// Those that a balancer checks, or if there are none, those that clients have reached. A node without an app gets
    /// no clients, so this says nothing about where to add one.
    pub used: BTreeSet<NodeId>,
    /// The nodes that are checked on each port, by as many balancers as most are. Different balancers may have different nodes.
    pub by_port: BTreeMap<PortId, BTreeSet<NodeId>>,
}

impl BalancedNodes {
    pub fn of(observed: &ObservedState) -> Self {
        let nodes =
            || observed.reports.keys().filter_map(|node| Some((*node, observed.recent_report(*node)?)));
        let mut checked: BTreeSet<NodeId> =
            nodes().filter(|(_, report)| report.rotation.is_polled).map(|(node, _)| node).collect();
        if checked.is_empty() && observed.balancers.iter().any(|balancer| balancer.routes.is_some()) {
            checked = nodes().map(|(node, _)| node).collect();
        }
        let with_clients = || nodes().filter(|(_, report)| report.rotation.has_clients).map(|(node, _)| node);
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for (node, checks) in nodes().map(|(node, report)| (node, &report.rotation.checks)) {
            for &port in &checks.current_ports {
                let count = checks.sources_on(Some(port)).max(checks.sources_on(None));
                sources.entry(port).or_default().push((count, node));
            }
        }
        // With the maximum, one more monitor on a node would draw all apps to it.
        let with_median = |(port, mut nodes): (PortId, Vec<(u32, NodeId)>)| {
            nodes.sort_unstable();
            let median = nodes[nodes.len() / 2].0;
            (port, nodes.into_iter().filter(|(count, _)| *count >= median).map(|(_, node)| node).collect())
        };
        let by_port = sources.into_iter().map(with_median).collect();
        Self {
            used: if checked.is_empty() { with_clients().collect() } else { checked.clone() },
            checked,
            by_port,
        }
    }

    /// Whether a port of an app is checked on some nodes, but not on this one.
    fn lacks_port(&self, node: NodeId, spec: &AppSpec) -> bool {
        fixed_ports(spec).any(|port| self.by_port.get(&port).is_some_and(|nodes| !nodes.contains(&node)))
    }
}

/// Number of app listening ports assigned to each node, including planned ones. It measures a node's load when apps are
/// placed on nodes.
#[derive(Clone, Debug, Default)]
pub struct PortLoads {
    assignments: OrdMap<NodeId, Assignments>,
    /// Number of ports that are already assigned to each node. It is counted on first use, because that visits every
    /// assignment in the cluster, and most placements have no choice between nodes.
    assigned: OnceCell<BTreeMap<NodeId, u64>>,
    /// The planned change in the number of ports on each node.
    planned: BTreeMap<NodeId, i64>,
}

type Assignments = OrdMap<(AppName, GenerationId), Arc<Assignment>>;

impl PortLoads {
    pub fn of(fleet: &Fleet) -> Self {
        Self { assignments: fleet.assignments.clone(), ..Self::default() }
    }

    pub fn add(&mut self, node: NodeId, spec: &AppSpec) {
        *self.planned.entry(node).or_default() += port_count(spec).cast_signed();
    }

    fn subtract(&mut self, node: NodeId, spec: &AppSpec) {
        *self.planned.entry(node).or_default() -= port_count(spec).cast_signed();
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

/// Returns the nodes that an app should run on. `current` holds the nodes that run it now.
#[cfg(any(test, fuzzing, feature = "simulation"))]
pub fn place(
    fleet: &Fleet,
    spec: &AppSpec,
    current: &BTreeSet<NodeId>,
    live: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let nodes = LivenessSets { live, lost: &BTreeSet::new(), balanced: &BalancedNodes::default() };
    place_among(fleet, spec, current, nodes, &PortLoads::of(fleet))
}

/// Returns the nodes that an app should run on. Node liveness and load are passed in, so that a caller that places many
/// apps computes them only once; that caller must add each placement to `loads`.
pub fn place_among(
    fleet: &Fleet,
    spec: &AppSpec,
    current: &BTreeSet<NodeId>,
    nodes: LivenessSets<'_>,
    loads: &PortLoads,
) -> Vec<NodeId> {
    let eligible: BTreeMap<NodeId, &Member> = fleet
        .members
        .iter()
        .map(|(node, member)| (*node, member.as_ref()))
        .filter(|(node, _)| may_run(fleet, spec, *node, current.contains(node)) && !nodes.lost.contains(node))
        .collect();
    match fleet.replicas(spec) {
        Replicas::All => eligible.into_keys().collect(),
        Replicas::Count(count) => {
            let count = usize::try_from(count).unwrap_or(usize::MAX).min(eligible.len());
            let is_move = current.iter().any(|node| !eligible.contains_key(node));
            let ranker = NodeRanker { spec, eligible: &eligible, nodes, loads, is_move };
            let mut chosen: BTreeSet<NodeId> =
                current.iter().filter(|node| eligible.contains_key(node)).copied().collect();
            ranker.resize(&mut chosen, count);
            chosen.into_iter().collect()
        }
    }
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

/// Ranks the nodes that are eligible to run an app, to decide where the app is placed.
struct NodeRanker<'a> {
    spec: &'a AppSpec,
    eligible: &'a BTreeMap<NodeId, &'a Member>,
    nodes: LivenessSets<'a>,
    loads: &'a PortLoads,
    /// Whether the app leaves a node, whose clients must be able to follow.
    is_move: bool,
}

/// Cost of placing an app on a node; lower is better. Its fields are compared in order: whether the node is down and
/// whether no balancer is known to have it, the app's replicas in the node's failure domain, the node's load relative to
/// its weight, and the node id.
type Cost = ([bool; 3], usize, u64, NodeId);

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

    /// Returns the cost of placing an app on `node`, for ranking candidate nodes.
    ///
    /// One component of the cost is the number of listening ports that the node would have with the app. The nodes in
    /// `chosen` already run the app. For any other node, the app's ports are added to its current count.
    fn cost(&self, chosen: &BTreeSet<NodeId>, node: NodeId) -> Cost {
        let extra_ports = if chosen.contains(&node) { 0 } else { port_count(self.spec) };
        let weight = self.eligible.get(&node).map_or(1, |member| member.weight);
        let load = self.loads.relative(node, extra_ports, weight);
        let LivenessSets { live, balanced, .. } = self.nodes;
        let known = if self.is_move || chosen.contains(&node) { &balanced.used } else { &balanced.checked };
        (
            [!live.contains(&node), !known.contains(&node), balanced.lacks_port(node, self.spec)],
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
        match self.spec.placement.spread {
            Spread::Zone => {
                self.eligible.get(&node).map(|member| (member.region.as_str(), member.zone.as_str()))
            }
            Spread::Node => None,
        }
    }
}

#[cfg(test)]
mod tests;

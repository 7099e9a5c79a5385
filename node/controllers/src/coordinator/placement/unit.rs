//! Finds the apps that must be placed together, because they share ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_raft_store::{Balancer, Desired, Fleet, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Placement, Replicas, Spread};

use super::{is_eligible, port_count};
use crate::balancer::{
    groups::{Selection, apps_on, lists, selector},
    readiness::{fixed_ports, is_restricted},
};

/// One app, or all that a chain of shared ports links.
pub(crate) struct Unit {
    apps: BTreeSet<AppName>,
    /// Each distinct choice of nodes, with the most replicas that an app wants of them.
    demands: Vec<(Placement, usize)>,
    /// How many of the apps each node has.
    held: BTreeMap<NodeId, usize>,
    /// The nodes of each of the unit's registered load balancers.
    pub(super) balancers: Vec<BTreeSet<NodeId>>,
    port_count: u64,
    pub(super) spreads_over_zones: bool,
}

impl Unit {
    pub(super) fn alone(fleet: &Fleet, spec: &AppSpec, current: &BTreeSet<NodeId>) -> Self {
        Self { held: current.iter().map(|node| (*node, 1)).collect(), ..Self::of(fleet, &[spec]) }
            .with_balancers(fleet)
    }

    /// Returns the unit of an app with its ports; `None` if it shares none. `spec` must be stored or `incoming`.
    pub(super) fn linked_to(
        fleet: &Fleet,
        spec: &AppSpec,
        incoming: &BTreeMap<PortId, Vec<&AppSpec>>,
    ) -> Option<(Self, BTreeSet<PortId>)> {
        let mut ports = BTreeSet::from_iter(fixed_ports(spec));
        let (mut pending, mut specs) = (Vec::from_iter(ports.iter().copied()), Vec::new());
        'search: while let Some(port) = pending.pop() {
            let stored = apps_on(fleet, port).into_iter().filter_map(|app| fleet.live_app(app).ok());
            let stored =
                stored.flat_map(|app| fleet.specs_in_use(app).skip(fleet.has_failed_apply(app).into()));
            let stored = stored.map(AsRef::as_ref).filter(|other| fixed_ports(other).any(|own| own == port));
            for other in stored.chain(incoming.get(&port).into_iter().flatten().copied()) {
                specs.push(other);
                // Nothing can add to all nodes.
                if other.name != spec.name && !is_restricted(fleet, other) {
                    break 'search;
                }
                pending.extend(fixed_ports(other).filter(|port| ports.insert(*port)));
            }
        }
        if specs.iter().all(|other| other.name == spec.name) {
            return None;
        }
        let mut unit = Self::of(fleet, &specs);
        for &node in fleet.assignments.keys() {
            let is_held = |app: &&AppName| {
                let mut placed =
                    fleet.assignments_of(node, app).filter(|(_, one)| one.desired <= Desired::Serve);
                placed.any(|(_, one)| one.ports.iter().any(|number| has_number(&ports, *number)))
            };
            unit.held.extend(
                Some((node, unit.apps.iter().filter(is_held).count())).filter(|(_, count)| *count > 0),
            );
        }
        Some((unit.with_balancers(fleet), ports))
    }

    fn of(fleet: &Fleet, specs: &[&AppSpec]) -> Self {
        let mut demands = BTreeMap::new();
        for spec in specs {
            let wanted = match fleet.replicas(spec) {
                Replicas::All => usize::MAX,
                Replicas::Count(count) => usize::try_from(count).unwrap_or(usize::MAX),
            };
            let (_, most) = demands.entry(selector(spec)).or_insert((&spec.placement, 0));
            *most = wanted.max(*most);
        }
        let apps = BTreeMap::from_iter(specs.iter().map(|spec| (&spec.name, port_count(spec))));
        Self {
            port_count: apps.values().sum(),
            apps: apps.into_keys().cloned().collect(),
            demands: demands.into_values().map(|(placement, most)| (placement.clone(), most)).collect(),
            held: BTreeMap::new(),
            balancers: Vec::new(),
            spreads_over_zones: specs.iter().any(|spec| spec.placement.spread == Spread::Zone),
        }
    }

    /// The unit's load balancers are those that have one of its nodes, or else all that are for one of its apps.
    fn with_balancers(mut self, fleet: &Fleet) -> Self {
        let all = fleet
            .balancers
            .values()
            .filter(|one| self.apps.iter().any(|app| Selection::of(one).has_app(app)));
        let held = || self.held.keys().filter_map(|node| fleet.members.get(node));
        let (in_use, others): (Vec<_>, _) = all.partition(|one| held().any(|member| lists(one, member)));
        let balancers = if in_use.is_empty() { others } else { in_use };
        let nodes = |balancer: &&Arc<Balancer>| {
            fleet
                .current_members()
                .filter(|(_, member)| lists(balancer, member))
                .map(|(node, _)| node)
                .collect()
        };
        self.balancers = balancers.iter().map(nodes).collect();
        self
    }

    pub(super) fn balancers_without(&self, node: NodeId) -> usize {
        self.balancers.iter().filter(|nodes| !nodes.contains(&node)).count()
    }

    /// Counts the load balancers that have `node`, and no other of the `chosen` nodes.
    pub(super) fn balancers_in_need_of(&self, node: NodeId, chosen: &BTreeSet<NodeId>) -> usize {
        let with_node = self.balancers.iter().filter(|nodes| nodes.contains(&node));
        with_node.filter(|nodes| nodes.intersection(chosen).all(|other| *other == node)).count()
    }

    pub(crate) fn apps(&self) -> impl Iterator<Item = &AppName> {
        self.apps.iter()
    }

    /// The nodes that have any of the apps.
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        self.held.keys().copied().collect()
    }

    pub(super) fn apps_on(&self, node: NodeId) -> usize {
        self.held.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn port_count(&self) -> u64 {
        self.port_count
    }

    /// Divides the eligible nodes by the apps that they may run, and says how many of each group get them.
    pub(super) fn groups<'f>(
        &self,
        fleet: &'f Fleet,
        lost: &BTreeSet<NodeId>,
    ) -> Vec<(BTreeMap<NodeId, &'f Member>, usize)> {
        let mut groups = BTreeMap::<Vec<Option<usize>>, BTreeMap<NodeId, &Member>>::new();
        for (node, member) in fleet.members.iter().filter(|(node, _)| !lost.contains(node)) {
            let wants = |(placement, count): &(Placement, usize)| {
                is_eligible(placement, member, self.held.contains_key(node)).then_some(*count)
            };
            groups.entry(self.demands.iter().map(wants).collect()).or_default().insert(*node, member);
        }
        let sized = groups.into_iter().filter_map(|(counts, nodes)| {
            let count = counts.into_iter().flatten().max()?.min(nodes.len());
            Some((nodes, count))
        });
        sized.collect()
    }
}

fn has_number(ports: &BTreeSet<PortId>, number: u16) -> bool {
    ports.contains(&PortId::tcp(number)) || ports.contains(&PortId::udp(number))
}

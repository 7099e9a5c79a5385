//! The groups into which `placement.require` and `placement.regions` divide the nodes of a port. Performs no I/O.
//!
//! All nodes of a group serve the same apps on the port. A load balancer knows only the port, so it must have one group.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Balancer, Fleet, Member, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, Placement};

use super::{
    hosts::spec_of,
    readiness::{fixed_ports, ports_of},
};

/// The apps and the nodes that a load balancer is for.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// Empty for all apps.
    pub apps: &'a BTreeSet<AppName>,
    /// An empty value stands for nodes without that label.
    pub labels: &'a BTreeMap<String, String>,
}

/// One placement for each distinct choice of nodes among some apps.
pub(crate) struct Selectors<'a>(Vec<&'a Placement>);

impl<'a> Selectors<'a> {
    pub(crate) fn of(specs: impl IntoIterator<Item = &'a AppSpec>) -> Self {
        let placements = specs.into_iter().map(|spec| (selector(spec), &spec.placement));
        Self(BTreeMap::from_iter(placements).into_values().collect())
    }

    /// Nodes with the same result are in one group.
    pub(crate) fn group_of(&self, member: &Member) -> Vec<bool> {
        self.0.iter().map(|placement| member.matches(placement)).collect()
    }
}

impl<'a> Selection<'a> {
    pub const ALL: Self = Self { apps: &BTreeSet::new(), labels: &BTreeMap::new() };

    pub fn of(balancer: &'a Balancer) -> Self {
        Self { apps: &balancer.apps, labels: &balancer.labels }
    }

    pub fn has_app(self, app: &AppName) -> bool {
        self.apps.is_empty() || self.apps.contains(app)
    }

    pub(crate) fn has_labels(self, member: &Member) -> bool {
        self.labels.iter().all(|(key, wanted)| {
            let region = (key == "region").then_some(&member.region);
            member.labels.get(key).or(region).map_or("", String::as_str) == wanted
        })
    }

    /// Whether the load balancer has a node on a port with the apps `specs`.
    pub(super) fn has_node(self, member: &Member, specs: &[&AppSpec]) -> bool {
        let selected = specs.iter().filter(|spec| self.has_app(&spec.name));
        self.has_labels(member) && selected.map(|spec| member.matches(&spec.placement)).max() != Some(false)
    }

    /// Fails unless the selection has nodes, and is one group on each port.
    pub fn check(self, fleet: &Fleet) -> Result<(), String> {
        if !fleet.current_members().any(|(_, member)| self.has_labels(member)) {
            return Err("no node has these labels: see `flotilla node list -o wide`".to_owned());
        }
        let specs = fleet.apps.keys().filter_map(|app| spec_of(fleet, app));
        let ports = BTreeSet::from_iter(specs.filter(|spec| has_selector(spec)).flat_map(fixed_ports));
        let split = ports.into_iter().find_map(|port| self.split(fleet, port, &specs_on(fleet, port)));
        split.map_or(Ok(()), |split| Err(format!("{split}: {CHOOSE_A_GROUP}")))
    }

    /// Describes how the apps `specs` divide the selected nodes of a port.
    pub(super) fn split(self, fleet: &Fleet, port: PortId, specs: &[&AppSpec]) -> Option<String> {
        let is_reached = |spec: &&AppSpec| listeners_on(spec, port).any(|one| !one.address.is_loopback());
        if !specs.iter().copied().filter(is_reached).any(|spec| self.has_app(&spec.name)) {
            return None;
        }
        let members = fleet.current_members().map(|(_, member)| member);
        let members = Vec::from_iter(members.filter(|member| self.has_node(member, specs)));
        specs.iter().filter(|spec| has_selector(spec)).find_map(|spec| {
            let node = |runs| members.iter().find(|member| member.matches(&spec.placement) == runs);
            let (app, with, without) = (&spec.name, &node(true)?.name, &node(false)?.name);
            Some(format!("port {port} has app `{app}` on node {with}, but not on {without}"))
        })
    }
}

/// Whether a registered load balancer can send clients to a node.
pub(crate) fn lists(balancer: &Balancer, member: &Member) -> bool {
    Selection::of(balancer).has_labels(member)
        && balancer.kind.file().is_none_or(|file| file.nodes.contains(&member.name))
}

pub(super) const CHOOSE_A_GROUP: &str = "a load balancer cannot tell the clients of a port's apps apart, so give each \
    group of nodes its own, with `--label KEY=VALUE`, or `--label KEY=` for those without the label";

/// Rejects new specs that would divide the nodes of a registered load balancer. A division that exists blocks no change.
pub fn check_apply(fleet: &Fleet, changes: &[&AppSpec]) -> Result<(), String> {
    if fleet.balancers.is_empty() {
        return Ok(());
    }
    let changed = BTreeSet::from_iter(changes.iter().map(|spec| &spec.name));
    for (port, mut after) in by_port(changes.iter().copied()) {
        let before = specs_on(fleet, port);
        after.extend(before.iter().filter(|spec| !changed.contains(&spec.name)));
        for (name, balancer) in &fleet.balancers {
            let split = |specs| Selection::of(balancer).split(fleet, port, specs);
            if let Some(split) = split(&after).filter(|_| split(&before).is_none()) {
                return Err(format!(
                    "this would divide the nodes of balancer {name}: {split}; {CHOOSE_A_GROUP}"
                ));
            }
        }
    }
    Ok(())
}

pub(crate) fn by_port<'a>(
    specs: impl IntoIterator<Item = &'a AppSpec>,
) -> BTreeMap<PortId, Vec<&'a AppSpec>> {
    let mut ports = BTreeMap::<_, Vec<_>>::new();
    for spec in specs {
        fixed_ports(spec).for_each(|port| ports.entry(port).or_default().push(spec));
    }
    ports
}

/// Returns the apps that have a port on any node.
pub(crate) fn apps_on(fleet: &Fleet, port: PortId) -> BTreeSet<&AppName> {
    // The owners of an HTTP/3 port are recorded under its TCP port.
    let keys = fleet.members.keys().flat_map(|node| [(*node, port), (*node, PortId::tcp(port.number))]);
    let mut owners = Vec::from_iter(keys.filter_map(|key| fleet.ports.get(&key)).map(|owners| &owners.apps));
    owners.dedup();
    owners.into_iter().flatten().collect()
}

/// Returns the current specs that have a fixed port.
pub(crate) fn specs_on(fleet: &Fleet, port: PortId) -> Vec<&AppSpec> {
    let specs = apps_on(fleet, port).into_iter().filter_map(|app| spec_of(fleet, app));
    specs.filter(|spec| listeners_on(spec, port).next().is_some()).collect()
}

pub(super) fn listeners_on(spec: &AppSpec, port: PortId) -> impl Iterator<Item = &Listen> {
    spec.listen.iter().filter(move |listen| ports_of(listen, listen.port).any(|own| own == port))
}

pub(crate) fn has_selector(spec: &AppSpec) -> bool {
    !spec.placement.regions.is_empty() || !spec.placement.require.is_empty()
}

/// The part of a placement that chooses nodes.
pub(crate) fn selector(spec: &AppSpec) -> (&[String], &BTreeMap<String, String>) {
    (&spec.placement.regions, &spec.placement.require)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{BalancerKind, Change, Exported, ExportedFile, NodeId};

    use super::*;
    use crate::{
        balancer::{
            testing::{NODES, Scenario, shared},
            validate::check_fit,
        },
        coordinator::placement::{LivenessSets, Placer},
        testing::{app, spec},
    };

    const PUBLIC: &str = r#","placement":{"require":{"net":"public"}}"#;

    #[test]
    fn a_load_balancer_has_one_group_of_each_port() {
        let mut scenario = Scenario::default();
        scenario.label(NODES[0], "net", "public");
        scenario.deploy("web", &shared(80, "web.test"), "");
        scenario.apply("own", "81", PUBLIC, &NODES[..1]);
        assert_eq!(Selection::ALL.check(&scenario.log.fleet), Ok(()), "nodes without the port are no group");
        scenario.apply("shop", &shared(80, "shop.test"), PUBLIC, &NODES[..1]);
        scenario.roll_out("shop");
        for (apps, label, expected) in [
            (&[][..], None, Err("port 80 has app `shop` on node n1, but not on n2")),
            (&["web"], None, Err("port 80 has app `shop` on node n1, but not on n2")),
            (&[], Some("private"), Err("no node has these labels")),
            (&["shop"], None, Ok("n1")),
            (&[], Some("public"), Ok("n1")),
            (&[], Some(""), Ok("n2n3")),
        ] {
            let (fleet, apps) = (&scenario.log.fleet, &apps.iter().map(|name| app(name)).collect());
            let labels = &label.map(|value| ("net".to_owned(), value.to_owned())).into_iter().collect();
            let selection = Selection { apps, labels };
            let services = scenario.services().select(fleet, selection);
            let nodes = String::from_iter(services[0].endpoints.iter().map(|one| one.node_name.as_str()));
            match (selection.check(fleet), expected) {
                (Ok(()), Ok(expected)) => assert_eq!(nodes, expected),
                (Err(error), Err(expected)) => assert!(error.starts_with(expected), "{error}"),
                (found, _) => panic!("{apps:?} {label:?}: {found:?}"),
            }
        }
    }

    #[test]
    fn an_app_moves_within_the_nodes_of_its_load_balancer() {
        let one = r#","placement":{"replicas":1}"#;
        for [from, to] in [[NODES[0], NODES[1]], [NODES[0], NODES[2]], [NODES[2], NODES[1]]] {
            let mut scenario = Scenario::default();
            [from, to].into_iter().for_each(|node| scenario.label(node, "net", "public"));
            for (name, value) in [("edge", "public"), ("inner", "")] {
                let labels = [("net".to_owned(), value.to_owned())].into();
                let kind = BalancerKind::AgentCheck { port: 7402 + u16::from(value.is_empty()) };
                let balancer = Balancer { labels, ..Balancer::new(kind) };
                scenario
                    .log
                    .apply(Change::PutBalancer { name: name.to_owned(), balancer, replace: false })
                    .unwrap();
            }
            scenario.apply("db", "81", one, &[from]);
            let live = NODES.into_iter().filter(|node| *node != from).collect();
            let nodes = LivenessSets { live, stopping: [from].into(), ..LivenessSets::default() };
            let placer = Placer::new(&scenario.log.fleet, nodes, []);
            assert_eq!(placer.place(&spec("db", "81", one), &[from].into()), [to].into());
        }
    }

    #[test]
    fn each_load_balancer_of_an_app_keeps_one_of_its_replicas() {
        let two = r#","placement":{"replicas":2}"#;
        for [alone, first, second] in (0..3).map(|start| [0, 1, 2].map(|step| NODES[(start + step) % 3])) {
            let mut scenario = Scenario::default();
            scenario.label(alone, "net", "private");
            for (name, value) in [("inner", "private"), ("edge", "")] {
                let labels = [("net".to_owned(), value.to_owned())].into();
                let balancer =
                    Balancer { labels, ..Balancer::new(BalancerKind::Exported(Exported::default())) };
                scenario
                    .log
                    .apply(Change::PutBalancer { name: name.to_owned(), balancer, replace: false })
                    .unwrap();
            }
            let place = |fleet: &Fleet, current: &[NodeId], stopping: &[NodeId]| {
                let live = NODES.into_iter().filter(|node| !stopping.contains(node)).collect();
                let nodes = LivenessSets {
                    live,
                    stopping: stopping.iter().copied().collect(),
                    ..LivenessSets::default()
                };
                Placer::new(fleet, nodes, [])
                    .place(&spec("db", "81", two), &current.iter().copied().collect())
            };
            assert!(place(&scenario.log.fleet, &[], &[]).contains(&alone));
            assert!(place(&scenario.log.fleet, &NODES, &[]).contains(&alone));
            assert_eq!(place(&scenario.log.fleet, &[alone, first], &[first]), [alone, second].into());
        }
    }

    #[test]
    fn an_app_moves_to_a_node_of_the_exported_file_and_a_missing_node_is_a_problem() {
        let one = r#","placement":{"replicas":1}"#;
        for (to, name, missing) in [(NODES[1], "n2", "n3"), (NODES[2], "n3", "n2")] {
            let mut scenario = Scenario::default();
            let nodes = ["n1", name].map(str::to_owned).into();
            let file = Some(ExportedFile { nodes, ..ExportedFile::default() });
            let balancer = Balancer::new(BalancerKind::Exported(Exported { file, ..Exported::default() }));
            assert!(check_fit(&scenario.log.fleet, &balancer).unwrap_err().contains(missing));
            scenario
                .log
                .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false })
                .unwrap();
            scenario.apply("db", "81", one, &NODES[..1]);
            let live = NODES[1..].iter().copied().collect();
            let nodes = LivenessSets { live, stopping: [NODES[0]].into(), ..LivenessSets::default() };
            let placer = Placer::new(&scenario.log.fleet, nodes, []);
            assert_eq!(placer.place(&spec("db", "81", one), &[NODES[0]].into()), [to].into());
        }
    }

    #[test]
    fn an_apply_must_not_divide_the_nodes_of_a_registered_balancer() {
        let shop = spec("shop", &shared(80, "shop.test"), PUBLIC);
        for (label, is_refused) in [(None, true), (Some("public"), false), (Some(""), false)] {
            let mut scenario = Scenario::default();
            scenario.label(NODES[0], "net", "public");
            scenario.deploy("web", &shared(80, "web.test"), "");
            assert_eq!(check_apply(&scenario.log.fleet, &[&shop]), Ok(()));
            let labels = label.map(|value| ("net".to_owned(), value.to_owned())).into_iter().collect();
            let balancer = Balancer { labels, ..Balancer::new(BalancerKind::AgentCheck { port: 7402 }) };
            scenario
                .log
                .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false })
                .unwrap();
            assert_eq!(check_apply(&scenario.log.fleet, &[&shop]).is_err(), is_refused, "{label:?}");
            let web = spec("web", &shared(80, "web.test"), PUBLIC);
            assert_eq!(check_apply(&scenario.log.fleet, &[&shop, &web]), Ok(()), "both move");
        }
    }
}

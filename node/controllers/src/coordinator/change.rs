//! Classifies the effect of an app change on each node that runs the app.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_api::state::ChangeClass;
use flotilla_raft_store::{AppChanged, Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::Listen;

/// How a change to an app's spec affects one node, and which of the node's ports it affects.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeChange {
    pub node: NodeId,
    pub class: ChangeClass,
    pub ports: BTreeSet<PortId>,
}

/// Compares the cluster state before and after an app's spec was applied, and returns how the app changes on each node,
/// such as which ports it uses there.
pub fn node_changes(before: &Fleet, after: &Fleet, changed: &AppChanged) -> Vec<NodeChange> {
    let ports =
        |fleet: &Fleet, node: &NodeId, generation: Option<GenerationId>| -> Option<BTreeSet<PortId>> {
            let key = (changed.app.clone(), generation?);
            let (assignment, spec) =
                (fleet.assignments.get(node)?.get(&key)?, &fleet.generations.get(&key)?.spec);
            let ports = spec.listen.iter().zip(&assignment.ports);
            Some(ports.map(|(listen, port)| PortId::of(listen, *port)).collect())
        };
    let spec = |fleet: &Fleet, generation: Option<GenerationId>| {
        let record = fleet.generations.get(&(changed.app.clone(), generation?))?;
        Some(Arc::clone(&record.spec))
    };
    let serving = before.apps.get(&changed.app).and_then(|app| app.serving);
    let in_place = spec(before, serving)
        .zip(spec(after, Some(changed.generation)))
        .map_or(ChangeClass::InPlace, |(old, new)| classify_same_ports(&old.listen, &new.listen));
    let nodes: BTreeSet<_> = before.assignments.keys().chain(after.assignments.keys()).collect();
    let node_change = |node: &NodeId| {
        let (class, ports) =
            match (ports(before, node, serving), ports(after, node, Some(changed.generation))) {
                (None, None) => return None,
                (None, Some(new)) => (ChangeClass::New, new),
                (Some(old), None) => (ChangeClass::Leave, old),
                (Some(old), Some(new)) => match (new.is_subset(&old), old.is_subset(&new)) {
                    (true, true) => (in_place, new),
                    (false, true) => (ChangeClass::OpenPorts, new),
                    (true, false) => (ChangeClass::ClosePorts, new),
                    (false, false) => (ChangeClass::MovePorts, new),
                },
            };
        Some(NodeChange { node: *node, class, ports })
    };
    nodes.into_iter().filter_map(node_change).collect()
}

fn classify_same_ports(old: &[Listen], new: &[Listen]) -> ChangeClass {
    let differ = |differs: fn(&Listen, &Listen) -> bool| {
        new.iter().any(|new| old.iter().any(|old| old.port == new.port && differs(old, new)))
    };
    if differ(|old, new| old.address != new.address) {
        ChangeClass::Address
    } else if differ(|old, new| old.socket != new.socket) {
        ChangeClass::Socket
    } else {
        ChangeClass::InPlace
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::SocketOptions;

    use super::*;

    #[test]
    fn changes_to_an_open_port_are_classified() {
        let old = Listen { port: 80, ..Listen::default() };
        let socket = SocketOptions { backlog: 1, ..SocketOptions::default() };
        for (new, class) in [
            (old.clone(), ChangeClass::InPlace),
            (Listen { hosts: vec!["a".to_owned()], ..old.clone() }, ChangeClass::InPlace),
            (Listen { socket, ..old.clone() }, ChangeClass::Socket),
            (Listen { address: "127.0.0.1".parse().unwrap(), ..old.clone() }, ChangeClass::Address),
        ] {
            assert_eq!(classify_same_ports(std::slice::from_ref(&old), &[new]), class);
        }
    }
}

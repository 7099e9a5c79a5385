//! The readiness of each node's ports, as the leader sees it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::v1::PortReadiness;
use flotilla_raft_store::{Fleet, NodeId};

use crate::{
    balancer::{
        advice::advise,
        local::Subject,
        readiness::{Health, NodeReadiness, observed_status},
    },
    cluster::observed::ObservedState,
};

/// Groups the ports on which a node is not simply serving by their state, the unready ones first. Also returns whether a
/// fault keeps one out of the load balancers.
pub(super) fn readiness(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> (Vec<PortReadiness>, bool) {
    let Some(status) = observed_status(fleet, observed, node) else { return Default::default() };
    let readiness = NodeReadiness { fleet, node, status: Some(status) };
    let whole = readiness.of_node();
    if whole >= Health::Starting {
        return (vec![describe(Vec::new(), false, whole)], false);
    }
    let mut apps = BTreeSet::from_iter(status.impaired.down.iter().chain(&status.impaired.outdated));
    apps.extend(status.generations.keys().take_while(|_| status.is_behind).map(|(app, _)| app));
    let mut ports = status.incomplete_ports.clone();
    ports.extend(apps.into_iter().flat_map(|app| readiness.ports_of_app(app)));
    let (replaced, mut states) = (advise(fleet, observed, node).replaced, BTreeMap::<_, Vec<_>>::new());
    for port in ports {
        if let Some((told, own)) = readiness.evaluate(&Subject::Port(port), replaced.as_ref())
            && own != Health::Ready
        {
            states.entry((told.is_ready(), own)).or_default().push(port.to_string());
        }
    }
    let is_out = states.keys().any(|(is_ready, own)| !is_ready && *own <= Health::Down);
    (states.into_iter().map(|((is_ready, own), ports)| describe(ports, is_ready, own)).collect(), is_out)
}

fn describe(ports: Vec<String>, ready: bool, health: Health) -> PortReadiness {
    let reason = match (health, ready) {
        (Health::Ready, _) => "serving",
        (Health::Challenge, _) => "waiting for a certificate",
        (Health::Outdated, false) => "outdated",
        (Health::Outdated, true) => "outdated, like most nodes",
        (Health::Down, false) => "no usable target",
        (Health::Down, true) => "no usable target on any node",
        (Health::Starting, _) => "starting",
        (Health::Drain | Health::Closing, _) => "leaving",
    };
    PortReadiness { ports, ready, reason: reason.to_owned() }
}

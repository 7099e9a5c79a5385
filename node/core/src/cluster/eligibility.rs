//! Decides which nodes may run an app. Performs no I/O.

use flotilla_raft_store::{Availability, Fleet, Member, NodeId, PortId};
use flotilla_spec::{AppSpec, Listen, Placement, Replicas};

/// Whether a node may run an app with these placement rules. A cordoned node, which accepts no new apps, is eligible
/// only if it already runs the app (`has_app`).
pub fn is_eligible(placement: &Placement, member: &Member, has_app: bool) -> bool {
    let available = match member.availability {
        Availability::Active => true,
        Availability::Cordoned => has_app,
        Availability::Draining | Availability::Left => false,
    };
    available && member.matches(placement)
}

/// Like [`is_eligible`], but a cordoned node also gets an app that runs on all nodes and shares one of its ports, because
/// load balancers send it the clients of every app on that port.
pub fn may_run(fleet: &Fleet, spec: &AppSpec, node: NodeId, has_app: bool) -> bool {
    let Some(member) = fleet.members.get(&node) else { return false };
    let has_port = |listen: &Listen| fleet.ports.contains_key(&(node, PortId::of(listen, listen.port)));
    let shares_a_port = || {
        member.availability == Availability::Cordoned
            && fleet.replicas(spec) == Replicas::All
            && spec.listen.iter().any(has_port)
            && fleet.choose_ports(node, spec).is_ok()
    };
    is_eligible(&spec.placement, member, has_app || shares_a_port())
}

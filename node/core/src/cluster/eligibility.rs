//! Decides which nodes may run an app. Performs no I/O.

use flotilla_raft_store::{Availability, Desired, Fleet, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, Placement};

/// A node gets and loses all apps of a port together, so a few of them stand for the port.
const OWNERS_SAMPLED: usize = 16;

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

/// Like [`is_eligible`], but a cordoned node also gets an app that shares one of its ports, because load balancers send
/// it the clients of every app on that port.
pub fn may_run(fleet: &Fleet, spec: &AppSpec, node: NodeId, has_app: bool) -> bool {
    let Some(member) = fleet.members.get(&node) else { return false };
    let must_get = || member.availability == Availability::Cordoned && shares_a_port(fleet, spec, node);
    is_eligible(&spec.placement, member, has_app || must_get())
}

/// Whether a node has a port of an app for other apps, beside which it could run.
pub fn shares_a_port(fleet: &Fleet, spec: &AppSpec, node: NodeId) -> bool {
    let is_shared =
        |listen: &Listen| has_port(fleet, node, PortId::of(listen, listen.port), Some(&spec.name));
    spec.listen.iter().any(is_shared) && fleet.choose_ports(node, spec).is_ok()
}

/// Whether a node is to have a port for any app but `except`.
pub fn has_port(fleet: &Fleet, node: NodeId, port: PortId, except: Option<&AppName>) -> bool {
    let owners = fleet.ports.get(&(node, port)).into_iter().flat_map(|owners| &owners.apps);
    let others = owners.filter(|owner| Some(*owner) != except).take(OWNERS_SAMPLED);
    let mut assignments = others.flat_map(|owner| fleet.assignments_of(node, owner));
    assignments.any(|(_, one)| one.desired <= Desired::Serve && one.ports.contains(&port.number))
}

//! Closes sessions at their deadlines in a process that a reload has replaced, and whose agent has therefore stopped.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_proxy::Proxy;
use flotilla_raft_store::{Desired, Fleet, LastKnownGood, NodeId};

use super::{
    drain::{self, DrainMode},
    plan,
};

pub struct SessionDeadlines {
    proxy: Proxy,
    me: NodeId,
    /// A later state no longer has the drain timeout of an app that is deleted.
    at_reload: Arc<Fleet>,
    drain: DrainMode,
}

impl SessionDeadlines {
    pub fn new(proxy: Proxy, LastKnownGood { identity, fleet }: LastKnownGood) -> Self {
        Self { proxy, me: identity.node, drain: drain_mode(&fleet, identity.node), at_reload: fleet }
    }

    /// Follows the removal of apps and ports, and the end of a node drain. `view` has only the assignments of this node.
    pub fn follow(&mut self, view: &Fleet) {
        // The other modes would end the graceful close that the reload has begun.
        if let wanted @ DrainMode::ForceClose { .. } = drain_mode(view, self.me) {
            drain::apply(&self.proxy, wanted, &mut self.drain);
        }
        let assignments = view.assignments.values().flatten();
        let kept = assignments.filter(|(_, assignment)| assignment.desired != Desired::Remove);
        let ports = kept.flat_map(|((app, _), it)| it.ports.iter().map(move |port| (app.as_str(), *port)));
        let ports = BTreeSet::from_iter(ports);
        let kept = BTreeSet::from_iter(ports.iter().map(|(app, _)| *app));
        self.proxy.drain_removed_ports(|app, port| kept.contains(app) && !ports.contains(&(app, port)));
        let apps = self.proxy.apps();
        let removed = self.proxy.status_of(apps.iter().map(AsRef::as_ref).filter(|app| !kept.contains(app)));
        for key in removed.iter().filter_map(plan::key) {
            let timeout = plan::drain_timeout(&self.at_reload, &key);
            let _already_removed = self.proxy.remove(key.0.as_str(), key.1.0, Some(timeout));
        }
    }
}

fn drain_mode(fleet: &Fleet, node: NodeId) -> DrainMode {
    drain::desired_mode(fleet.members.get(&node).map(AsRef::as_ref))
}

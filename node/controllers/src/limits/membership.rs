//! Which nodes share the fleet-wide limits of each app, according to the cluster state. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_proxy::shared_limits::Share;
use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;
use imbl::ordmap::DiffItem;

/// The nodes that share cluster-wide rate and concurrency limits with each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub members: BTreeSet<NodeId>,
    /// The cluster members that have announced their shutdown. No share of a fleet-wide rate or concurrency limit is
    /// reserved for them, because they are known not to serve traffic. A node that is merely unreachable may still be
    /// serving.
    pub stopped: BTreeSet<NodeId>,
    /// The apps that have a fleet-wide rate or concurrency limit, each with the nodes that run it.
    pub apps: BTreeMap<String, BTreeSet<NodeId>>,
}

/// The config generations that have a fleet-wide limit. The set is updated from the changes of the cluster state,
/// because reading every spec after each change is too slow with thousands of apps.
#[derive(Default)]
pub(super) struct LimitedGenerations {
    fleet: Arc<Fleet>,
    keys: BTreeSet<(AppName, GenerationId)>,
}

impl LimitedGenerations {
    /// Returns the apps that have been deleted.
    pub(super) fn update(&mut self, fleet: Arc<Fleet>) -> Vec<AppName> {
        for change in self.fleet.generations.diff(&fleet.generations) {
            match change {
                DiffItem::Add(key, generation) | DiffItem::Update { new: (key, generation), .. }
                    if generation.spec.has_fleet_limits() =>
                {
                    self.keys.insert(key.clone())
                }
                DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _) => {
                    self.keys.remove(key)
                }
            };
        }
        let before = std::mem::replace(&mut self.fleet, fleet);
        self.fleet.apps_ended_since(&before)
    }
}

impl Membership {
    /// Determines which nodes share each app's cluster-wide rate and concurrency limits, from the local copy of the
    /// cluster state. `me` is this node's id.
    pub(super) fn of(LimitedGenerations { fleet, keys }: &LimitedGenerations, me: NodeId) -> Self {
        let members: BTreeSet<NodeId> = fleet.current_members().map(|(node, _)| node).collect();
        // The last known good state has only this node's assignments.
        let is_complete = fleet.assignments.keys().any(|node| *node != me);
        let mut apps = BTreeMap::<String, BTreeSet<NodeId>>::new();
        for key in keys {
            let is_assigned =
                |node: &&NodeId| fleet.assignments.get(*node).is_some_and(|all| all.contains_key(key));
            if members.iter().any(|node| is_assigned(&node)) {
                let nodes = members.iter().filter(|node| !is_complete || is_assigned(node));
                apps.entry(key.0.to_string()).or_default().extend(nodes);
            }
        }
        let stopped =
            fleet.absences.iter().filter(|(_, absence)| absence.planned).map(|(node, _)| *node).collect();
        Self { members, stopped, apps }
    }

    /// Returns the fraction of an app's fleet-wide limits that the nodes in `in_contact` may use together. These are
    /// the nodes that can currently reach the aggregator, the node that sums the usage of the limits.
    pub(super) fn share(&self, app: &str, in_contact: &BTreeSet<NodeId>) -> Share {
        self.share_of(self.apps.get(app).unwrap_or(&self.members), in_contact)
    }

    /// Whether the node that sums the usage of fleet-wide limits (the aggregator) is in contact with more than half of
    /// the cluster members. Members that were stopped on purpose are not counted.
    pub(super) fn is_majority(&self, in_contact: &BTreeSet<NodeId>) -> bool {
        let share = self.share_of(&self.members, in_contact);
        share.in_contact * 2 > share.nodes
    }

    /// Whether a side with these nodes allows the whole of a rate limit. Half of the members suffice, so that a crash in
    /// a fleet of two lowers nothing.
    pub(super) fn allows_whole_rate(&self, reachable: &BTreeSet<NodeId>) -> bool {
        let share = self.share_of(&self.members, reachable);
        share.in_contact * 2 >= share.nodes
    }

    /// Returns the number of members that may be serving.
    pub(super) fn running(&self) -> usize {
        self.members.difference(&self.stopped).count()
    }

    fn share_of(&self, nodes: &BTreeSet<NodeId>, in_contact: &BTreeSet<NodeId>) -> Share {
        // At least one node is in contact: the one that reports may be ahead of this node's cluster state.
        let reached = nodes.intersection(in_contact).count().max(1);
        let missing = nodes.difference(in_contact).filter(|node| !self.stopped.contains(node)).count();
        Share { in_contact: count(reached), nodes: count(reached + missing) }
    }
}

pub(super) fn count(nodes: usize) -> u32 {
    u32::try_from(nodes).unwrap_or(u32::MAX)
}

//! Diffs two versions of a fleet, in time proportional to the size of the difference rather than of the fleet.

use std::collections::BTreeSet;

use flotilla_spec::AppName;
use imbl::{OrdMap, ordmap::DiffItem};

use super::{Fleet, NodeId};

impl Fleet {
    /// The apps whose record, config generations, rollouts or node assignments differ from those in the earlier cluster
    /// state `before`.
    pub fn apps_changed_since(&self, before: &Self) -> BTreeSet<AppName> {
        let rollouts = changed_keys(&before.rollouts, &self.rollouts).map(|(app, _)| app.clone());
        let mut names = self.apps_changed_for(before, changed_keys(&before.assignments, &self.assignments));
        names.extend(rollouts);
        names
    }

    /// The apps whose changes since the cluster state `before` concern `node`. Unlike [`Fleet::apps_changed_since`], it
    /// ignores the assignments of other nodes and the progress within a rollout, whose number grows with the cluster.
    pub fn apps_changed_on(&self, node: NodeId, before: &Self) -> BTreeSet<AppName> {
        let state = |fleet: &Self, key| fleet.rollouts.get(key).map(|rollout| rollout.state);
        let rollouts = changed_keys(&before.rollouts, &self.rollouts);
        let rollouts = rollouts.filter(|key| state(before, *key) != state(self, *key));
        let mut names = self.apps_changed_for(before, [&node]);
        names.extend(rollouts.map(|(app, _)| app.clone()));
        names
    }

    /// The apps of `before` that have been deleted since, even if new ones have their names by now.
    pub fn apps_ended_since(&self, before: &Self) -> Vec<AppName> {
        let has_ended = |name: &&AppName| {
            let Some(old) = before.apps.get(*name) else { return false };
            let Some(new) = self.apps.get(*name).filter(|new| !old.deleted && !new.deleted) else {
                return true;
            };
            // A new app starts at version 1, or skips a version if its predecessor was still draining.
            let first = new.history.iter().position(|entry| entry.generation > old.wanted);
            let Some(first) = first else { return false };
            let mut steps = new.history.iter().zip(new.history.iter().skip(1)).skip(first.saturating_sub(1));
            new.history[first].version <= old.version
                || steps.any(|(one, next)| next.first_version() > one.version + 1)
        };
        changed_keys(&before.apps, &self.apps).filter(has_ended).cloned().collect()
    }

    /// The apps whose record, config generations or assignments to one of `nodes` differ from those in `before`.
    fn apps_changed_for<'a>(
        &self,
        before: &Self,
        nodes: impl IntoIterator<Item = &'a NodeId>,
    ) -> BTreeSet<AppName> {
        let apps = changed_keys(&before.apps, &self.apps).cloned();
        let generations = changed_keys(&before.generations, &self.generations).map(|(app, _)| app.clone());
        let mut names: BTreeSet<AppName> = apps.chain(generations).collect();
        for &port in before.port_tables.keys().chain(self.port_tables.keys()) {
            if before.port_tables.get(&port) != self.port_tables.get(&port) {
                names.extend(self.owners_of(port).map(|(_, app)| app.spec.name.clone()));
            }
        }
        let empty = OrdMap::new();
        for node in nodes {
            let [before, after] = [before, self].map(|fleet| fleet.assignments.get(node).unwrap_or(&empty));
            names.extend(changed_keys(before, after).map(|(app, _)| app.clone()));
        }
        names
    }
}

/// The keys that were added, removed or given a different value between two versions of a map.
pub(super) fn changed_keys<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    })
}

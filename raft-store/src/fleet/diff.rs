//! Diffs two versions of a fleet, in time proportional to the size of the difference rather than of the fleet.

use std::collections::BTreeSet;

use flotilla_spec::AppName;
use imbl::{OrdMap, ordmap::DiffItem};

use super::Fleet;

impl Fleet {
    /// The apps whose record, config generations, rollouts or node assignments differ from those in the earlier cluster
    /// state `before`.
    pub fn apps_changed_since(&self, before: &Self) -> BTreeSet<AppName> {
        let apps = changed_keys(&before.apps, &self.apps).cloned();
        let generations = changed_keys(&before.generations, &self.generations).map(|(app, _)| app.clone());
        let rollouts = changed_keys(&before.rollouts, &self.rollouts).map(|(app, _)| app.clone());
        let mut names: BTreeSet<AppName> = apps.chain(generations).chain(rollouts).collect();
        let empty = OrdMap::new();
        for node in changed_keys(&before.assignments, &self.assignments) {
            let [before, after] = [before, self].map(|fleet| fleet.assignments.get(node).unwrap_or(&empty));
            names.extend(changed_keys(before, after).map(|(app, _)| app.clone()));
        }
        names
    }
}

/// The keys that were added, removed or given a different value between two versions of a map.
fn changed_keys<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    })
}

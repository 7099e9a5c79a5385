//! The part of a fleet that one node needs to serve on by itself.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_spec::AppName;

use super::{App, Fleet, GenerationId, NodeId, PortId};

impl Fleet {
    /// What `node` is asked, what that refers to, and who the others are. Without what happened, what was answered, and
    /// apps that it does not have.
    pub fn seen_by(&self, node: NodeId) -> Self {
        let asked = self.assignments.get(&node).cloned().unwrap_or_default();
        let names: BTreeSet<&AppName> = asked.keys().map(|(app, _)| app).collect();
        let mut seen = Self {
            index: self.index,
            time: self.time,
            cluster: self.cluster.clone(),
            trust: self.trust.clone(),
            members: self.members.clone(),
            absences: self.absences.clone(),
            recovery: self.recovery.clone(),
            balancers: self.balancers.clone(),
            ports: self
                .ports
                .range((node, *PortId::all().start())..=(node, *PortId::all().end()))
                .map(|(key, of)| (*key, of.clone()))
                .collect(),
            ..Self::default()
        };
        for name in names {
            let Some(app) = self.apps.get(name) else { continue };
            let is_kept = |generation: GenerationId| {
                generation == app.wanted
                    || Some(generation) == app.serving
                    || asked.contains_key(&(name.clone(), generation))
            };
            for (generation, record) in self.generations_of(name).filter(|(id, _)| is_kept(*id)) {
                let key = (name.clone(), generation);
                let modules = self.modules_of(&record.spec);
                seen.modules.extend(modules.map(|(digest, module)| (digest, module.clone())));
                if let Some(rollout) = self.rollouts.get(&key) {
                    seen.rollouts.insert(key.clone(), rollout.clone());
                }
                seen.generations.insert(key, record.clone());
            }
            let history = app.history.iter().filter(|entry| is_kept(entry.generation)).cloned().collect();
            seen.apps.insert(name.clone(), Arc::new(App { history, ..App::clone(app) }));
        }
        if !asked.is_empty() {
            seen.assignments.insert(node, asked);
        }
        seen
    }
}

//! Changes the targets of an app's versions in place, so that an edit during a rollout neither waits for it nor ends it.

use std::sync::Arc;

use flotilla_spec::{AppName, AppSpec};

use super::{
    App, ApplyResult, Fleet, GenerationId, HistoryEntry, LogPosition, assignment::stale, spec_digest,
    sync::FileDigest,
};
use crate::{AppChanged, Outcome, Reply};

/// What a version was before it was first amended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedAs {
    pub(crate) version: u64,
    pub(crate) digest: FileDigest,
}

impl HistoryEntry {
    /// The number that the version had when it was applied. It has had each one from there to `version`.
    pub fn first_version(&self) -> u64 {
        self.applied_as.map_or(self.version, |applied| applied.version)
    }
}

impl App {
    /// Identifies the latest spec as it was applied.
    pub(super) fn applied_digest(&self) -> FileDigest {
        let applied = self.history.back().and_then(|entry| entry.applied_as);
        applied.map_or_else(|| FileDigest::of(&self.spec), |applied| applied.digest)
    }
}

impl Fleet {
    /// If the latest version changes, it gets the next number, so that `--if-version` protects the edit.
    pub(super) fn amend_app(
        &mut self,
        at: LogPosition,
        name: &AppName,
        if_version: u64,
        specs: &[(GenerationId, AppSpec)],
    ) -> ApplyResult {
        let mut app = App::clone(self.live_app(name)?);
        self.check_version(name, Some(if_version))?;
        for (generation, spec) in specs {
            if !differ_only_in_targets(&self.generation(name, *generation)?.spec, spec) {
                return Err(stale("an edit during a rollout can neither add nor remove a pool"));
            }
        }
        let mut amended = Vec::new();
        for (generation, spec) in specs {
            let key = (name.clone(), *generation);
            let Some(record) = self.generations.get_mut(&key).filter(|record| *record.spec != *spec) else {
                continue;
            };
            let (record, spec) = (Arc::make_mut(record), Arc::new(spec.clone()));
            (record.digest, record.spec) = (spec_digest(&spec), Arc::clone(&spec));
            amended.push(self.version_name(name, *generation));
            let applied = AppliedAs { version: app.version, digest: FileDigest::of(&app.spec) };
            let Some(entry) = app.history.iter_mut().find(|entry| entry.generation == *generation) else {
                continue;
            };
            entry.spec = Arc::clone(&spec);
            if *generation == app.wanted {
                entry.applied_as.get_or_insert(applied);
                entry.version += 1;
                (app.version, app.spec) = (entry.version, spec);
            }
        }
        let outcome = if amended.is_empty() { Outcome::Unchanged } else { Outcome::Changed };
        let changed = AppChanged { app: name.clone(), outcome, version: app.version, generation: app.wanted };
        if outcome == Outcome::Changed {
            let mut message = format!("targets changed in {}", amended.join(" and "));
            if app.version != if_version {
                message += &format!("; version {if_version} is now version {}", app.version);
            }
            self.record_event(at, Some(name), None, message);
            self.apps.insert(name.clone(), Arc::new(app));
        }
        Ok(Reply::Apps { apps: vec![changed] })
    }
}

/// An app without `targets` has no default pool, so that list must not become empty or cease to be.
fn differ_only_in_targets(old: &AppSpec, new: &AppSpec) -> bool {
    let mut restored = AppSpec { targets: old.targets.clone(), ..new.clone() };
    for (pool, old) in restored.pool.values_mut().zip(old.pool.values()) {
        pool.targets.clone_from(&old.targets);
    }
    restored == *old && old.targets.is_empty() == new.targets.is_empty()
}

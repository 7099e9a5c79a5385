//! Reads [`SyncState`] from the label in which version 0.5 kept it.
//!
//! The label of each version has the digest of the spec that sync had sent last. A rollback brings back an older label,
//! which then differs from that of the last apply. Generations are immutable, so they keep their label.

use std::sync::Arc;

use flotilla_spec::{AppSpec, SYNC_LABEL, migration::reread};

use super::Fleet;
use crate::{App, ApplyApp, Cause, Change, SyncState, fleet::sync::FileDigest, spec_digest};

/// `DIGEST-VERSION` in the spec that sync has sent, and `DIGEST-edited` or `DIGEST-held` in later edits.
pub(in crate::fleet) const LABEL: &str = "synced-spec";

impl Fleet {
    /// Keeps the label from making a new version of an unchanged spec, and leaves it out of a changed one.
    pub fn carry_sync_label(&self, spec: &mut AppSpec) {
        spec.labels.remove(LABEL);
        let Ok(app) = self.live_app(&spec.name) else { return };
        let Some(label) = app.spec.labels.get(LABEL) else { return };
        spec.labels.insert(LABEL.to_owned(), label.clone());
        if spec_digest(spec) != spec_digest(&app.spec) {
            spec.labels.remove(LABEL);
        }
    }

    /// Whether `change` is a sync that has no spec but those that it has sent before.
    pub(super) fn is_repeated_sync(&self, change: &Change) -> bool {
        let Change::SyncApps { apps } = change.inner() else { return false };
        apps.iter().all(|ApplyApp { spec, .. }| {
            let state = self.live_app(&spec.name).ok().and_then(|app| app.sync);
            state.is_some_and(|state| state.sent == FileDigest::of(spec))
        })
    }

    pub(super) fn store_sync_states(&mut self) {
        for (name, app) in self.apps.clone() {
            // Sync left no label in a spec that was already applied, so any app may be one of its own. But it gets an
            // attempt with a spec that has failed for a user.
            if !app.deleted && (is_synced(&app) || !self.has_failed_apply(&app)) {
                let sent = origin(last_applied(&app));
                let sync = Some(match with_new_meaning(&app, sent) {
                    // Nobody has asked for that meaning, so it waits as a rolled back spec does.
                    Some(sent) => SyncState { sent, held: true },
                    None => SyncState { sent, held: self.has_held_label(&app) },
                });
                self.apps.insert(name, Arc::new(App { sync, ..App::clone(&app) }));
            }
        }
    }

    fn has_held_label(&self, app: &App) -> bool {
        let (in_effect, sent) = (self.current_spec(app), origin(last_applied(app)));
        let is_marked = in_effect.labels.get(LABEL).is_some_and(|label| label.ends_with("held"));
        (is_marked || origin(in_effect) != sent) && FileDigest::of(in_effect) != sent
    }
}

/// Identifies the file that had the digest `sent`, if its tables now inherit fields.
fn with_new_meaning(app: &App, sent: FileDigest) -> Option<FileDigest> {
    let mut specs = std::iter::once(&app.spec).chain(app.history.iter().rev().map(|entry| &entry.spec));
    let file = specs.find(|spec| FileDigest::of(spec) == sent)?;
    Some(FileDigest::of(&reread(file)?)).filter(|digest| *digest != sent)
}

fn is_synced(app: &App) -> bool {
    [LABEL, SYNC_LABEL].iter().any(|key| last_applied(app).labels.contains_key(*key))
}

fn last_applied(app: &App) -> &AppSpec {
    app.history.iter().rfind(|entry| entry.cause == Cause::Applied).map_or(&*app.spec, |entry| &*entry.spec)
}

/// The spec that sync had sent last when `spec` was applied.
fn origin(spec: &AppSpec) -> FileDigest {
    let labelled =
        spec.labels.get(LABEL).and_then(|label| u64::from_str_radix(label.split_once('-')?.0, 16).ok());
    labelled.map_or_else(|| FileDigest::of(spec), FileDigest)
}

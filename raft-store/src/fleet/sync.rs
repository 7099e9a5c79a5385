//! Keeps `flotilla sync` from rolling out again a spec that a user or the gate has rolled back.

use std::sync::Arc;

use flotilla_spec::{AppName, AppSpec, SYNC_LABEL};

use super::{App, Fleet, migration, spec_digest};

/// What the cluster remembers about an app that sync has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncState {
    /// The spec that it has sent last.
    pub(crate) sent: FileDigest,
    /// Whether that spec was rolled back before the app's latest version. Edits keep this.
    pub(crate) held: bool,
}

/// Identifies a spec as it is in its file, without the labels of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileDigest(pub(crate) u64);

/// Who proposes a version of an app.
#[derive(Clone, Copy)]
pub(super) enum Author {
    User,
    Sync,
    Rollback,
    Restore(Option<SyncState>),
}

impl FileDigest {
    pub(super) fn of(spec: &AppSpec) -> Self {
        let mut spec = spec.clone();
        spec.labels.retain(|key, _| key != SYNC_LABEL && key != migration::SYNC_STATE_LABEL);
        Self(spec_digest(&spec)[..8].iter().fold(0, |prefix, byte| (prefix << 8) | u64::from(*byte)))
    }
}

impl Fleet {
    /// Whether sync must leave out `spec`, because it has sent it before, and it was rolled back.
    pub fn holds(&self, spec: &AppSpec) -> bool {
        let state = self.live_app(&spec.name).ok().and_then(|app| self.sync_state(app));
        state.is_some_and(|state| state.held && state.sent == FileDigest::of(spec))
    }

    /// The app's sync state, including the outcome of its latest rollout.
    pub fn sync_state(&self, app: &App) -> Option<SyncState> {
        let SyncState { sent, held } = app.sync?;
        let is_rolled_back = held || self.has_failed_apply(app) && app.applied_digest() == sent;
        Some(SyncState { sent, held: is_rolled_back && FileDigest::of(self.current_spec(app)) != sent })
    }

    /// The sync state that the app has once `author` has made `spec` its latest version.
    pub(super) fn sync_state_after(&self, spec: &AppSpec, author: Author) -> Option<SyncState> {
        let before = || self.sync_state(self.live_app(&spec.name).ok()?);
        let hold_if = |state: SyncState, held: bool| SyncState {
            held: held && FileDigest::of(spec) != state.sent,
            ..state
        };
        match author {
            Author::User => before().map(|state| hold_if(state, state.held)),
            Author::Sync => Some(SyncState { sent: FileDigest::of(spec), held: false }),
            Author::Rollback => before().map(|state| hold_if(state, true)),
            Author::Restore(state) => state,
        }
    }

    pub(super) fn set_sync_state(&mut self, name: &AppName, sync: Option<SyncState>) {
        if let Some(app) = self.apps.get(name).filter(|app| app.sync != sync) {
            self.apps.insert(name.clone(), Arc::new(App { sync, ..App::clone(app) }));
        }
    }
}

//! Compares the cluster state of two Raft replicas, to detect diverged histories. Performs no I/O.
//!
//! Raft assumes that storage is never rolled back. When disks are restored from snapshots, two histories can use the
//! same log ids for different commands. The cluster's event log distinguishes such histories: each event carries its
//! log index and the leader's timestamp, and every election records an event.

use std::sync::Arc;

use flotilla_spec::{AppName, AppSpec};

use super::{EVENTS_MAX, Event, Fleet, Timestamp};
use crate::RECOVERY_INDEX_GAP;

/// Identifies a cluster event independently of its message text, which may differ between software versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventId {
    pub index: u64,
    pub time: Timestamp,
}

/// The writes, such as applied specs and deleted apps, that only one of two Raft replicas has after their histories
/// diverged, for example because a disk was restored from a backup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LostChanges {
    /// The specs of apps that were applied on one Raft replica after its history diverged from another's (for example
    /// after a disk restore), and that are missing or different on the other replica.
    pub specs: Vec<Arc<AppSpec>>,
    /// The apps that were deleted in this replica's history after it diverged from another replica's, for example in a
    /// disaster recovery, and that still exist in the other replica.
    pub deleted: Vec<AppName>,
    /// The entries of the cluster event log that one Raft replica added after its history diverged from another's, for
    /// example after a disk restore; oldest first. Events about app specs are not included.
    pub events: Vec<Arc<Event>>,
}

impl Event {
    pub fn id(&self) -> EventId {
        EventId { index: self.index, time: self.time }
    }
}

impl Fleet {
    pub fn newest_event(&self) -> Option<EventId> {
        self.events.back().map(|event| event.id())
    }

    /// The id of the event or audit entry for the last change that was acknowledged to an API client. Changes
    /// that the leader made on its own, such as rollout steps, are ignored.
    pub fn last_write(&self) -> Option<EventId> {
        let requests = self.requests.values().filter(|last| last.answer.is_ok()).map(|last| last.index);
        let parts = [&self.audit, &self.routine_audit].into_iter();
        let audited = parts.filter_map(|part| part.iter().rev().find(|entry| entry.refusal.is_empty()));
        let audited = audited.map(|entry| EventId { index: entry.index, time: entry.time }).max();
        let applied = self.apps.values().map(|app| app.wanted.0);
        let index = requests.chain(audited.map(|id| id.index)).chain(applied).max()?;
        let event = self.events.iter().rev().find(|event| event.index <= index).map(|event| event.id());
        // Some writes, such as a revocation, record no event.
        event.max(audited)
    }

    /// Whether the given event is known never to have been in this cluster's event log. Returns false for an event
    /// older than all retained events, because it may have been dropped.
    pub fn lacks_event(&self, id: EventId) -> bool {
        let skipped = self.recovery.last.map(|last| last.index + 1..=last.index + RECOVERY_INDEX_GAP);
        if skipped.is_some_and(|skipped| skipped.contains(&id.index)) {
            return true;
        }
        let is_full = self.events.len() >= EVENTS_MAX;
        let is_too_old = is_full && self.events.front().is_some_and(|oldest| id.index <= oldest.index);
        !is_too_old
            && !self.events.iter().rev().any(|event| event.id() == id)
            && !self
                .audit
                .iter()
                .chain(&self.routine_audit)
                .rev()
                .any(|entry| (entry.index, entry.time) == (id.index, id.time))
    }

    /// SHA-256 of the parts of the cluster state that affect what nodes do. It is equal on all Raft replicas that run
    /// the same software version and are at the same log index.
    ///
    /// Unlike [`Self::digest`], it excludes human-readable text, whose wording depends on the software version that
    /// applied a command. After an upgrade, a replica that replayed its log has the new wording, while one that loaded
    /// a snapshot has the old.
    pub fn state_digest(&self) -> [u8; 32] {
        let mut state = Self {
            time: Timestamp::default(),
            events: Default::default(),
            audit: Default::default(),
            routine_audit: Default::default(),
            requests: Default::default(),
            ..self.clone()
        };
        state.cluster.format_level = 0;
        for (key, rollout) in self.rollouts.iter().filter(|(_, rollout)| rollout.reason.is_some()) {
            let mut rollout = rollout.clone();
            Arc::make_mut(&mut rollout).reason = None;
            state.rollouts.insert(key.clone(), rollout);
        }
        // The code of a module is verified against its digest whenever it is loaded.
        for (digest, module) in &self.modules {
            let mut module = module.clone();
            Arc::make_mut(&mut module).parts.clear();
            state.modules.insert(*digest, module);
        }
        // Hashing every domain would make each change cost as much as all of them.
        let domains = std::mem::take(&mut state.domains);
        let mut digest = state.digest();
        digest.iter_mut().zip(domains.checksum().to_be_bytes()).for_each(|(byte, other)| *byte ^= other);
        digest
    }

    /// Returns the changes that would be lost if this cluster state were replaced with `current`. The two states share
    /// a history but have since diverged, and their event logs are compared to find out where. If the logs no longer
    /// reach back to that point, every app that differs is listed, unless its version is in the history that `current`
    /// has of that app.
    pub fn lost_changes(&self, current: &Self) -> LostChanges {
        let is_shared = |event: &&Arc<Event>| current.events.iter().any(|other| other.id() == event.id());
        let fork = self.events.iter().rev().find(is_shared).map_or(0, |event| event.index);
        let events: Vec<_> = self.events.iter().filter(|event| event.index > fork).cloned().collect();
        let spec_in = |fleet: &Self, name: &AppName| {
            fleet.apps.get(name).filter(|app| !app.deleted).map(|app| app.spec.clone())
        };
        let is_lost = |name: &AppName| {
            let spec = spec_in(self, name)?;
            (spec_in(current, name).as_ref() != Some(&spec)).then_some(spec)
        };
        let applied = self.apps.iter().filter(|(name, app)| {
            let mut history = current.apps.get(*name).into_iter().flat_map(|other| &other.history);
            app.wanted.0 > fork
                && !history.any(|entry| entry.generation == app.wanted && entry.spec == app.spec)
        });
        let was_deleted = |name: &&AppName| {
            spec_in(self, name).is_none()
                && spec_in(current, name).is_some()
                && events.iter().any(|event| event.app.as_ref() == Some(*name))
        };
        LostChanges {
            specs: applied.filter_map(|(name, _)| is_lost(name)).collect(),
            deleted: current.apps.keys().filter(was_deleted).cloned().collect(),
            events,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;
    use crate::{ApplyApp, Change, ClusterId, Command, Identity, NodeId, fleet::testing::member};

    fn write(fleet: &mut Fleet, time: u64, change: Change) {
        let command = Command { request: None, time: Timestamp(time), change };
        fleet.apply(fleet.index + 1, &command).unwrap();
    }

    fn apply(fleet: &mut Fleet, time: u64, name: &str, port: u16) {
        let text = format!("[[app]]\nname = \"{name}\"\nlisten = [{port}]\ntargets = [\"a:80\"]");
        let spec = parse(&text, Format::Toml).unwrap().remove(0);
        let apps = vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }];
        write(fleet, time, Change::ApplyApps { apps });
    }

    fn record_event(fleet: &mut Fleet, time: u64) {
        write(
            fleet,
            time,
            Change::RecordSyncEvent { team: None, source: "ci".to_owned(), message: "checked".to_owned() },
        );
    }

    fn base() -> Fleet {
        let mut fleet = Fleet::default();
        let (id, name) = (ClusterId("a".to_owned()), "fra".to_owned());
        write(&mut fleet, 1, Change::InitCluster { id, name, member: member("n1", "0.3.0") });
        apply(&mut fleet, 2, "web", 80);
        apply(&mut fleet, 3, "mail", 25);
        fleet
    }

    #[test]
    fn the_same_command_at_the_same_index_of_a_forked_history_has_a_different_event_id() {
        let (mut one, mut other) = (base(), base());
        apply(&mut one, 10, "shop", 81);
        apply(&mut other, 11, "shop", 81);
        assert!(one.lacks_event(other.newest_event().unwrap()));
        assert!(!one.lacks_event(base().newest_event().unwrap()));
    }

    #[test]
    fn an_evicted_event_counts_as_missing_only_if_a_recovery_skipped_its_index() {
        let mut ahead = base();
        apply(&mut ahead, 10, "shop", 81);
        let identity = Identity {
            cluster: ClusterId("b".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(1),
            node_name: "n1".to_owned(),
        };
        let mut recovered = base().recovered(base().index + 1 + RECOVERY_INDEX_GAP, Timestamp(20), &identity);
        (0..EVENTS_MAX).for_each(|_| record_event(&mut recovered, 30));
        assert!(!recovered.lacks_event(base().newest_event().unwrap()));
        assert!(recovered.lacks_event(ahead.newest_event().unwrap()));
    }

    #[test]
    fn the_last_write_ignores_commands_that_have_no_client() {
        let mut fleet = base();
        let written = fleet.newest_event();
        write(
            &mut fleet,
            9,
            Change::TakeControl { term: 5, node: NodeId(1), day_offset: Default::default() },
        );
        assert_ne!(fleet.newest_event(), written);
        assert_eq!(fleet.last_write(), written);
    }

    #[test]
    fn a_write_without_an_event_is_missed_too() {
        let mut fleet = base();
        let change = Box::new(Change::Restore(crate::RestoreChange::ReservePorts { apps: [].into() }));
        write(&mut fleet, 5, Change::By { who: "ann".to_owned(), change });
        let last = fleet.last_write().unwrap();
        assert_eq!([base().lacks_event(last), fleet.lacks_event(last)], [true, false]);
    }

    #[test]
    fn the_state_digest_covers_specs_but_not_the_wording_of_events() {
        let mut reworded = base();
        Arc::make_mut(reworded.events.back_mut().unwrap()).message = "in other words".to_owned();
        assert_eq!(reworded.state_digest(), base().state_digest());
        let (mut one, mut other) = (base(), base());
        apply(&mut one, 10, "shop", 81);
        apply(&mut other, 10, "shop", 82);
        assert_ne!(one.state_digest(), other.state_digest());
    }

    #[test]
    fn lost_changes_are_those_after_the_fork_and_exclude_later_changes_in_the_cluster() {
        let (mut lost, mut current) = (base(), base());
        apply(&mut lost, 10, "shop", 81);
        apply(&mut lost, 11, "both", 83);
        write(&mut lost, 12, Change::DeleteApp { app: AppName::parse("mail").unwrap(), if_version: None });
        apply(&mut current, 20, "web", 82);
        apply(&mut current, 21, "both", 83);
        apply(&mut current, 22, "new", 84);
        let changes = lost.lost_changes(&current);
        assert_eq!(changes.specs.iter().map(|spec| spec.name.as_str()).collect::<Vec<_>>(), ["shop"]);
        assert_eq!(changes.deleted, [AppName::parse("mail").unwrap()]);
        assert_eq!(base().lost_changes(&current), LostChanges::default());
    }

    #[test]
    fn a_version_that_the_cluster_has_replaced_is_not_lost_after_the_shared_events_were_evicted() {
        let (mut lost, mut current) = (base(), base());
        apply(&mut lost, 10, "shop", 81);
        apply(&mut current, 20, "web", 82);
        (0..EVENTS_MAX).for_each(|_| record_event(&mut current, 30));
        let changes = lost.lost_changes(&current);
        assert_eq!(changes.specs.iter().map(|spec| spec.name.as_str()).collect::<Vec<_>>(), ["shop"]);
    }
}

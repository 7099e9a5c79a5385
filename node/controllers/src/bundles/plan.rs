//! Decides which bundles to fetch, verify and delete. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_spec::BundleId;
use tokio::time::Instant;

/// How long a bundle waits for an app to name it.
const UPLOAD_KEPT_FOR: Duration = Duration::from_secs(3600);
/// How long it outlasts the last version that names it, for an apply that has just found it stored.
const GRACE: Duration = Duration::from_secs(20);
/// How long a node tries to fetch a bundle after the leader has last asked for it.
const REQUEST_LASTS: Duration = Duration::from_secs(10);
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Fetches at a time of the bundles that a rollout or an apply waits for.
const URGENT_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Fetch,
    Scrub,
    Delete,
}

#[derive(Default)]
pub(super) struct View {
    /// By any version.
    pub(super) named: BTreeSet<BundleId>,
    /// Named by a version that serves, rolls out or lends its assets.
    pub(super) urgent: BTreeSet<BundleId>,
    /// With whether the copy is whole.
    pub(super) on_disk: BTreeMap<BundleId, bool>,
    /// Whether the node follows a leader, and has no alarm. Otherwise, versions may exist that it does not know.
    pub(super) is_current: bool,
}

#[derive(Default)]
pub(super) struct Ledger(BTreeMap<BundleId, Record>);

struct Record {
    kept_until: Instant,
    requested_until: Instant,
    scrub_at: Instant,
    retry_at: Instant,
    backoff: Duration,
    /// With whether it is urgent.
    running: Option<(Action, bool)>,
    disk_error: Option<(Instant, String)>,
}

impl Ledger {
    /// Marks the returned actions as running. Only one that is not urgent runs at a time, to leave the disk to traffic.
    pub(super) fn plan(&mut self, view: &View, now: Instant) -> Vec<(BundleId, Action)> {
        for id in view.named.iter().chain(view.on_disk.keys()) {
            let record = self.record(*id, now);
            if view.named.contains(id) {
                record.kept_until = now + GRACE;
            } else if !view.is_current {
                record.kept_until = record.kept_until.max(now + GRACE);
            }
        }
        self.0.retain(|id, it| now < it.kept_until || it.running.is_some() || view.on_disk.contains_key(id));
        let running =
            |is_urgent| self.0.values().filter(|it| it.running.is_some_and(|it| it.1 == is_urgent)).count();
        let mut free = [1_usize.saturating_sub(running(false)), URGENT_MAX.saturating_sub(running(true))];
        let mut actions = Vec::new();
        for (id, record) in self.0.iter_mut().filter(|(_, it)| it.running.is_none() && now >= it.retry_at) {
            let (is_whole, is_requested) =
                (view.on_disk.get(id) == Some(&true), now < record.requested_until);
            let (action, is_urgent) = match (is_whole, view.named.contains(id)) {
                _ if now >= record.kept_until => (Action::Delete, false),
                (false, _) if is_requested || view.urgent.contains(id) => (Action::Fetch, true),
                (false, true) => (Action::Fetch, false),
                (true, true) if now >= record.scrub_at => (Action::Scrub, false),
                (false | true, _) => continue,
            };
            if let Some(left) = free[usize::from(is_urgent)].checked_sub(1) {
                (free[usize::from(is_urgent)], record.running) = (left, Some((action, is_urgent)));
                actions.push((*id, action));
            }
        }
        actions
    }

    pub(super) fn finish(&mut self, id: BundleId, has_succeeded: bool, now: Instant) {
        let record = self.record(id, now);
        record.running = None;
        if has_succeeded {
            (record.scrub_at, record.backoff) = (now + SCRUB_INTERVAL, RETRY_FIRST);
        } else {
            (record.retry_at, record.backoff) = (now + record.backoff, RETRY_MAX.min(record.backoff * 2));
        }
    }

    /// For tasks that have ended without [`Self::finish`].
    pub(super) fn forget_actions(&mut self) {
        self.0.values_mut().for_each(|record| record.running = None);
    }

    /// Keeps a bundle that an app is about to name.
    pub(super) fn hold(&mut self, id: BundleId, now: Instant) {
        self.record(id, now).kept_until = now + UPLOAD_KEPT_FOR;
    }

    /// Also has it fetched. Returns why the disk has just refused it, if it has.
    pub(super) fn request(&mut self, id: BundleId, now: Instant) -> Option<String> {
        self.hold(id, now);
        let record = self.record(id, now);
        (record.requested_until, record.backoff) = (now + REQUEST_LASTS, RETRY_FIRST);
        record.retry_at = record.retry_at.min(now + RETRY_FIRST);
        record.disk_error.clone().filter(|(at, _)| now < *at + 2 * RETRY_FIRST).map(|(_, error)| error)
    }

    pub(super) fn set_disk_error(&mut self, id: BundleId, error: String, now: Instant) {
        self.record(id, now).disk_error = Some((now, error));
    }

    pub(super) fn known(&self) -> BTreeSet<BundleId> {
        self.0.keys().copied().collect()
    }

    fn record(&mut self, id: BundleId, now: Instant) -> &mut Record {
        self.0.entry(id).or_insert(Record {
            // One that a restart finds may be a recent upload.
            kept_until: now + UPLOAD_KEPT_FOR,
            requested_until: now,
            scrub_at: now,
            retry_at: now,
            backoff: RETRY_FIRST,
            running: None,
            disk_error: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> BundleId {
        BundleId { digest: [number; 32], size: 1 }
    }

    #[tokio::test]
    async fn only_a_node_with_a_leader_deletes_and_only_what_nothing_waits_for() {
        let (mut ledger, start) = (Ledger::default(), Instant::now());
        let on_disk = [(id(1), true), (id(2), false)].into();
        let mut view = View { named: [id(1)].into(), on_disk, is_current: true, ..View::default() };
        assert_eq!(ledger.plan(&view, start), [(id(1), Action::Scrub)]);
        ledger.finish(id(1), true, start);
        view.named.clear();
        assert_eq!(ledger.plan(&view, start + GRACE / 2), []);
        view.is_current = false;
        assert_eq!(ledger.plan(&view, start + GRACE), []);
        view.is_current = true;
        assert_eq!(ledger.plan(&view, start + 2 * GRACE), [(id(1), Action::Delete)]);
        ledger.finish(id(1), true, start + 2 * GRACE);
        view.on_disk.remove(&id(1));
        assert_eq!(ledger.plan(&view, start + UPLOAD_KEPT_FOR / 2), []);
        assert_eq!(ledger.plan(&view, start + UPLOAD_KEPT_FOR), [(id(2), Action::Delete)]);
        assert_eq!(ledger.known(), [id(2)].into());
    }

    #[tokio::test]
    async fn old_versions_and_lost_bundles_delay_no_rollout() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        let mut view = View { named: (1..=20).map(id).collect(), ..View::default() };
        assert_eq!(ledger.plan(&view, now), [(id(1), Action::Fetch)]);
        view.urgent.insert(id(20));
        ledger.request(id(21), now);
        assert_eq!(ledger.plan(&view, now), [(id(20), Action::Fetch), (id(21), Action::Fetch)]);
        ledger.finish(id(1), false, now);
        assert_eq!(ledger.plan(&view, now), [(id(2), Action::Fetch)]);
    }
}

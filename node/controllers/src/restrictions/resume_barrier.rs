//! Keeps a node that has missed the change of a paused app from resuming with the old targets.
//!
//! A pause ends outside the Raft log. So the leader, and the node that resumes an app, write a barrier to the replicated
//! map: the app's selection of targets, and their log index. A node that has applied neither keeps holding the app's
//! traffic, and then rejects it.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{RestrictionDetails, TargetSelection, target_selection::Weight};
use flotilla_proxy::{Maintenance, Pause, Phase, Proxy, Suspension};
use flotilla_raft_store::{App, Fleet, LastKnownGood};
use flotilla_spec::AppName;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    Restrictions, SuspendedApps, Transaction,
    map::{Key, Map},
};
use crate::{cluster::observed::RunningState, raft::replica::Replica};

/// How long after the end of a pause a node that is behind starts to reject.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Added to the proxy's own deadline, so that it does not resume before the rejection is published.
const DEADLINE_MARGIN: Duration = Duration::from_secs(3_600);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The queue size on a node that has missed the pause too.
const QUEUE_DEFAULT: usize = 10_000;

#[derive(Default)]
pub(super) struct Barriers {
    /// The state that the proxy serves; `None` until it has one.
    pub(super) applied: Option<Arc<Fleet>>,
    /// The barriers that are not passed yet, each with the app's last pause. They outlast their entries in the map.
    missed: BTreeMap<Arc<str>, (Arc<RestrictionDetails>, Pause)>,
    pub(super) published: BTreeMap<Arc<str>, Suspension>,
}

impl Barriers {
    pub(super) fn receive(&mut self, map: &Map, changed: &[Key], now: Instant) {
        for key in changed {
            if let Key::ResumeBarrier(app) = key
                && let Some(details) = map.details(key)
            {
                let ended = Pause { until: now, queue_max: QUEUE_DEFAULT };
                let pause = self.missed.get(app).map_or(ended, |(_, pause)| *pause);
                self.missed.insert(Arc::clone(app), (Arc::clone(details), pause));
            }
        }
    }

    pub(super) fn publish(&mut self, proxy: &Proxy, apps: &SuspendedApps) {
        let newest_serving = |app: &str| {
            let loaded = proxy.status_of([app]).into_iter();
            loaded.filter(|status| status.phase == Phase::Serving).map(|status| status.generation).max()
        };
        let suspensions = self.decide(apps, newest_serving, Instant::now());
        if suspensions != self.published {
            proxy.set_suspensions(&suspensions);
            self.published = suspensions;
        }
    }

    fn decide(
        &mut self,
        apps: &SuspendedApps,
        newest_serving: impl Fn(&str) -> Option<u64>,
        now: Instant,
    ) -> BTreeMap<Arc<str>, Suspension> {
        let mut all: BTreeMap<_, _> =
            apps.iter().map(|(name, app)| (Arc::clone(name), app.to_proxy())).collect();
        let Some(fleet) = &self.applied else { return all };
        self.missed.retain(|app, (barrier, _)| {
            // Without a quorum the index may never be reached, which matters only if the app has changed.
            let lacks_change = fleet.index < barrier.index && !has_selection(fleet, app, barrier);
            let current = find(fleet, app).and_then(|app| app.serving);
            lacks_change || newest_serving(app).zip(current).is_some_and(|(own, current)| own < current.0)
        });
        for (app, (_, pause)) in &mut self.missed {
            let suspension = all.entry(Arc::clone(app)).or_default();
            *pause = suspension.pause.unwrap_or(Pause { until: pause.until.min(now), ..*pause });
            if now < pause.until + CATCH_UP_MAX {
                suspension.pause = Some(Pause { until: pause.until + DEADLINE_MARGIN, ..*pause });
            } else {
                let message = "this node has not applied the current targets of the app".to_owned();
                suspension
                    .maintenance
                    .get_or_insert(Maintenance { message, ..Maintenance::default() })
                    .allow
                    .clear();
            }
        }
        all
    }
}

impl Restrictions {
    /// Follows the state that the agent has applied to the proxy.
    pub async fn follow_agent(
        self: Arc<Self>,
        desired: watch::Receiver<LastKnownGood>,
        mut running: watch::Receiver<RunningState>,
    ) -> anyhow::Result<()> {
        loop {
            let fleet = desired.borrow().fleet.clone();
            let applied =
                async { running.wait_for(|running| running.applied >= fleet.index).await.map(drop) };
            match timeout(CHECK_INTERVAL, applied).await {
                Ok(Ok(())) => self.set_applied(fleet),
                Ok(Err(_)) => return std::future::pending().await,
                Err(_) => self.check_barriers(),
            }
            let _changed_or_due = timeout(CHECK_INTERVAL, running.changed()).await;
        }
    }

    /// Records the state that the proxy serves.
    pub fn set_applied(&self, fleet: Arc<Fleet>) {
        self.barriers().applied = Some(fleet);
        self.check_barriers();
    }

    fn check_barriers(&self) {
        let mut barriers = self.barriers();
        if !barriers.missed.is_empty() {
            let apps = self.suspended.borrow().clone();
            barriers.publish(&self.proxy, &apps);
        }
    }

    pub(crate) fn is_behind(&self, app: &str) -> bool {
        self.barriers().missed.contains_key(app)
    }

    pub(super) fn barriers(&self) -> MutexGuard<'_, Barriers> {
        self.barriers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Announces the state with which an app resumes, unless this node knows of a later one.
    pub async fn announce_resume(self: &Arc<Self>, fleet: Arc<Fleet>, app: Arc<str>) {
        if !self.is_behind(&app) {
            self.transact(move |transaction| write(transaction, &fleet, &app)).await;
        }
    }
}

/// Announces each change of a paused app while this node leads, because a pause also ends by itself.
pub(super) async fn announce(restrictions: &Arc<Restrictions>, replica: &Replica) {
    let (mut fleets, mut changes) = (replica.fleet.clone(), restrictions.changes.subscribe());
    loop {
        let (fleet, paused) = (fleets.borrow_and_update().clone(), restrictions.paused_apps());
        if !paused.is_empty() && replica.leader_term() == Some(fleet.cluster.controller.term) {
            let write_changed = move |transaction: &mut Transaction<'_>| {
                for app in paused.iter().map(AppName::as_str) {
                    if transaction
                        .map
                        .details(&Key::ResumeBarrier(app.into()))
                        .is_none_or(|last| !has_selection(&fleet, app, last))
                    {
                        write(transaction, &fleet, app);
                    }
                }
            };
            restrictions.transact(write_changed).await;
        }
        // Cancel-safe: watch channels lose nothing.
        tokio::select! {
            changed = fleets.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
        }
    }
}

fn write(transaction: &mut Transaction<'_>, fleet: &Fleet, app: &str) {
    let selection = Some(selection_of(fleet, app));
    let details = RestrictionDetails { index: fleet.index, selection, ..Default::default() };
    transaction.write(Key::ResumeBarrier(app.into()), 0, &Arc::new(details));
}

fn find<'a>(fleet: &'a Fleet, app: &str) -> Option<&'a Arc<App>> {
    fleet.apps.get(&AppName::parse(app).ok()?)
}

fn selection_of(fleet: &Fleet, app: &str) -> TargetSelection {
    let Some(app) = find(fleet, app) else { return TargetSelection::default() };
    let weights = app
        .targets
        .iter()
        .filter_map(|(target, set)| Some(Weight { target: target.clone(), weight: set.weight_override()? }));
    TargetSelection { serving: app.serving.map(|serving| serving.0), weights: weights.collect() }
}

/// Whether an app selects its targets in `fleet` as it did when `barrier` was written.
fn has_selection(fleet: &Fleet, app: &str, barrier: &RestrictionDetails) -> bool {
    barrier.selection.as_ref() == Some(&selection_of(fleet, app))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, NodeId, TargetOverride};

    use super::*;
    use crate::{
        restrictions::{SuspendedApp, map::Now},
        testing::{TestLog, app, spec},
    };

    #[test]
    fn however_a_pause_ends_a_node_forwards_unless_it_lacks_a_change_of_the_app() {
        let mut log = TestLog::new();
        let apps = vec![ApplyApp { spec: spec("web", "80", ""), if_version: None, placed: vec![NodeId(1)] }];
        log.apply(Change::ApplyApps { apps }).unwrap();
        let mut states = vec![log.fleet.clone()];
        for weight in [1, 1, 2] {
            let (target, order) = ("10.0.0.1:80".to_owned(), TargetOverride::Weigh(Some(weight)));
            log.apply(Change::SetTarget { app: app("web"), target, order }).unwrap();
            states.push(log.fleet.clone());
        }
        let (end, mut map, now) = (Instant::now(), Map::new(1), Now { monotonic: 0, wall: 0 });
        write(
            &mut Transaction { map: &mut map, now, epoch: end, changed: Vec::new(), written: None },
            &states[2],
            "web",
        );
        let expired = SuspendedApp { pause: Some((end, Arc::default())), maintenance: None };
        for apps in [SuspendedApps::new(), SuspendedApps::from([("web".into(), expired)])] {
            for (number, state) in states.iter().enumerate() {
                let mut node = Barriers::default();
                node.receive(&map, &[Key::ResumeBarrier("web".into())], end);
                let mut holds_and_rejects = |state: &Fleet, at: Instant| {
                    node.applied = Some(Arc::new(state.clone()));
                    let Suspension { pause, maintenance } =
                        node.decide(&apps, |_| None, at).remove("web").unwrap_or_default();
                    (pause.is_some_and(|pause| pause.until > at), maintenance.is_some())
                };
                assert_eq!(holds_and_rejects(state, end), (number == 0, false));
                assert_eq!(holds_and_rejects(state, end + CATCH_UP_MAX), (false, number == 0));
                assert_eq!(holds_and_rejects(&states[2], end + CATCH_UP_MAX), (false, false));
            }
        }
    }
}

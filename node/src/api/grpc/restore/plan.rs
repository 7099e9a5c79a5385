//! Plans the restore of the apps and balancers of a backup. No I/O: takes two fleet states and returns changes.
//!
//! The planner applies its changes to a copy of the fleet state to find their outcome. Members, their ids and objects
//! created since the backup are left unchanged, so a backup can be restored into another cluster, even one that has
//! only one node so far. Specs are not validated again: what the cluster has served comes back as it was. Items that cannot be restored yet are reported, and repeating the restore later picks them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_raft_store::{
    App, AppChanged, ApplyApp, Availability, Change, Command, Fleet, GenerationId, HISTORY_MAX, HistoryEntry,
    NodeId, Outcome, Reply, RestoreApp, RestoreChange, RolloutState, ScaledBy, TargetOverride, TargetSetting,
    Timestamp, check_size,
};
use flotilla_spec::{AppName, AppSpec, Replicas};

use crate::{
    certificates::domains::default_apps::SitesByTeam, cluster::observed::ObservedState, pace,
    security::recovery::Keyring, withdrawal::emptied_pools,
};

mod balancers;
mod domains;
mod keys;
mod ports;
mod teams;
mod users;

/// Approximate maximum size, in bytes, of each Raft command that restores part of a backup. The limit ensures that the
/// command fits into one Raft log entry.
const CHANGE_BYTES: usize = 512 << 10;
/// How much of one app's specs goes into the command that creates it. Older versions get a command each.
const APP_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The cluster state changes that restore the backup, in the order in which they must be applied.
    pub(super) changes: Vec<Change>,
    pub(super) apps: Vec<AppChanged>,
    pub(super) balancers: Vec<String>,
    /// Descriptions of the teams, secrets, certificates and CA settings restored from the backup.
    pub(super) keys: Vec<String>,
    /// The users restored from the backup, each with its role.
    pub(super) users: Vec<String>,
    /// Descriptions of the manually set replica counts and the target overrides (weights and drains) restored from the
    /// backup.
    pub(super) overrides: Vec<String>,
    /// Items of the backup that cannot be restored now, but may succeed when the restore is repeated.
    pub(super) missing: Vec<RestoreIssue>,
    /// Warnings about permanent differences between the restored cluster and the backup. Repeating the restore would
    /// not remove them.
    pub(super) warnings: Vec<RestoreIssue>,
    /// Whether some encrypted objects in the backup, such as secrets, cannot be restored because the backup's data
    /// encryption key is not available.
    pub(super) has_undecrypted: bool,
    /// Apps that exist in the cluster but not in the backup. They are left unchanged.
    pub(super) kept: Vec<AppName>,
}

/// An object in a backup, such as an app, that cannot be restored exactly as it was saved, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RestoreIssue {
    pub(super) item: String,
    pub(super) reason: String,
}

/// The version of an app that is selected for restoring from a backup, with its spec and version history.
pub(super) struct RestoredVersion<'a> {
    pub(super) spec: &'a Arc<AppSpec>,
    pub(super) number: u64,
    pub(super) history: Vec<HistoryEntry>,
}

/// Selects the version of an app to restore from a backup: the one that was serving, because it is known to work. A
/// newer version that failed or was still rolling out becomes a history entry.
pub(super) fn version_of<'a>(backup: &'a Fleet, app: &'a App) -> RestoredVersion<'a> {
    let served = app.serving.and_then(|serving| backup.generation(&app.spec.name, serving).ok());
    let newest_served = served.is_none_or(|served| served.spec == app.spec);
    let ended = app.history.iter().filter(|entry| !newest_served || entry.version < app.version);
    let past = ended.map(|entry| HistoryEntry {
        generation: GenerationId(0),
        outcome: Some(entry.outcome.unwrap_or(RolloutState::Superseded)),
        ..entry.clone()
    });
    let mut history = Vec::from_iter(past);
    if history.len() >= HISTORY_MAX {
        // The restored version takes a place. The last two that completed are what a rollback needs.
        let has_completed = |index: &usize| history[*index].outcome == Some(RolloutState::Completed);
        let kept = Vec::from_iter((0..history.len()).rev().filter(has_completed).take(2));
        history.remove((0..history.len()).take_while(|index| kept.contains(index)).count());
    }
    RestoredVersion {
        spec: served.map_or(&app.spec, |served| &served.spec),
        number: if newest_served { app.version } else { app.version + 1 },
        history,
    }
}

/// The current time on two clocks: the cluster's monotonic clock and the wall clock. Planning a backup restore needs
/// both, because monotonic readings of different clusters are not comparable.
#[derive(Clone, Copy)]
pub(super) struct Clocks {
    pub(super) fleet: Timestamp,
    pub(super) wall: Timestamp,
}

/// Plans the Raft commands that restore a backup. The callback `place` takes an app's spec and its preferred nodes, and
/// returns the nodes that will run the app, or the reason why no node is suitable.
pub(super) fn plan(
    fleet: &Fleet,
    observed: Option<&ObservedState>,
    backup: &Fleet,
    keyring: &Keyring,
    sites: &SitesByTeam,
    now: Clocks,
    place: impl FnMut(&AppSpec, BTreeSet<NodeId>) -> Result<Vec<NodeId>, String>,
) -> Plan {
    // A new field does not compile until it is listed here.
    #[rustfmt::skip]
    let Fleet {
        // The steps below restore these.
        teams: _, trust: _, certificates: _, root: _, issuer: _, apps: _, generations: _, port_reservations: _, port_tables: _,
        balancers: _, deferred_balancers: _, domains: _, issuance: _,
        // These are uploaded before the plan is made.
        modules: _,
        // These belong to the cluster that was backed up.
        index: _, time: _, cluster: _, members: _, absences: _, ballots: _, recovery: _, ports: _, assignments: _,
        rollouts: _, orders: _, cache_purges: _, audit: _, routine_audit: _, events: _, requests: _,
    } = backup;
    let mut planner =
        RestorePlanner { fleet: fleet.clone(), observed, backup, keyring, now, plan: Plan::default() };
    planner.plan.kept = live_apps(fleet).filter(|app| is_absent(backup, &app.spec.name)).map(name).collect();
    planner.restore_teams();
    planner.with_saved_usage(RestorePlanner::restore_keys);
    planner.restore_users();
    planner.reserve_ports();
    planner.restore_port_tables();
    let wanted = planner.apps_to_restore(place);
    planner.reserve_domains();
    let before_apps = planner.plan.changes.len();
    planner.restore(wanted);
    planner.restore_domains(fleet, before_apps, sites);
    planner.expedite();
    planner.restore_older_versions();
    planner.report_exports(fleet);
    planner.restore_balancers();
    planner.report_ports();
    planner.plan
}

/// Whether a backup was written by this cluster, possibly before a recovery gave it a new id.
pub(super) fn is_same_cluster(fleet: &Fleet, backup: &Fleet) -> bool {
    fleet.cluster.id == backup.cluster.id || fleet.cluster.formerly.contains(&backup.cluster.id)
}

struct RestorePlanner<'a> {
    /// A working copy of the cluster state, with the restore changes planned so far applied.
    fleet: Fleet,
    observed: Option<&'a ObservedState>,
    backup: &'a Fleet,
    keyring: &'a Keyring,
    now: Clocks,
    plan: Plan,
}

impl RestorePlanner<'_> {
    fn apps_to_restore(
        &mut self,
        mut place: impl FnMut(&AppSpec, BTreeSet<NodeId>) -> Result<Vec<NodeId>, String>,
    ) -> Vec<RestoreApp> {
        let mut wanted = Vec::new();
        for app in live_apps(self.backup) {
            if !is_restorable(self.backup, app) {
                let reason = "it is not restored, because none of its rollouts succeeded".to_owned();
                self.warn(&format!("app {}", app.spec.name), reason);
                continue;
            }
            let RestoredVersion { spec, number, mut history } = version_of(self.backup, app);
            if let Some(unchanged) = already_serving(&self.fleet, spec) {
                self.plan.apps.push(unchanged);
                self.restore_overrides(app);
                continue;
            }
            // If the app already exists, keep its current history.
            if self.fleet.apps.contains_key(&spec.name) {
                history.clear();
            }
            let mut bytes = spec.to_stored().len();
            let oversized = history.iter().rposition(|entry| {
                bytes += entry.spec.to_stored().len();
                bytes > APP_BYTES
            });
            history.drain(..oversized.map_or(0, |index| index + 1));
            let mut scaled = AppSpec::clone(spec);
            if let Some(replicas) = manual_scale(app) {
                (scaled.placement.replicas, scaled.placement.autoscale) = (replicas, None);
            }
            match self.authorize(spec).and_then(|()| place(&scaled, self.former_nodes(app))) {
                Ok(placed) => {
                    let apply = ApplyApp { spec: AppSpec::clone(spec), if_version: None, placed };
                    wanted.push(RestoreApp {
                        apply,
                        version: number,
                        past: history,
                        sync: self.backup.sync_state(app),
                        chosen: app.chosen.clone(),
                        port_trust: app.port_trust.clone(),
                    });
                }
                Err(reason) => self.add_missing(&format!("app {}", spec.name), reason),
            }
        }
        wanted
    }

    /// Returns the active cluster members whose names match those of the nodes that ran the app when the backup was
    /// taken.
    fn former_nodes(&self, app: &App) -> BTreeSet<NodeId> {
        let saved = self.backup.nodes_of(&app.spec.name, app.serving.unwrap_or(app.wanted));
        let members = saved.filter_map(|node| self.fleet.member_named(&self.backup.node_name(node)));
        members.filter(|node| self.fleet.members[node].availability == Availability::Active).collect()
    }

    /// Restores apps from a backup in batches, and one by one if a batch is rejected. Rejected apps are retried,
    /// because restoring another app may free the port or host name that they need.
    fn restore(&mut self, mut pending: Vec<RestoreApp>) {
        loop {
            let (count, mut rejected) = (pending.len(), Vec::new());
            let mut by_team = BTreeMap::<_, Vec<_>>::new();
            for app in pending {
                by_team.entry(self.creator_of(&app.apply.spec)).or_default().push(app);
            }
            for apps in by_team.into_values().flat_map(split_into_batches) {
                if self.apply(apps.clone()).is_ok() {
                    continue;
                }
                for app in apps {
                    if let Err(reason) = self.apply(vec![app.clone()]) {
                        rejected.push((app, reason));
                    }
                }
            }
            if rejected.len() == count {
                for (app, reason) in rejected {
                    self.add_missing(&format!("app {}", app.apply.spec.name), reason);
                }
                return;
            }
            pending = rejected.into_iter().map(|(app, _)| app).collect();
        }
    }

    /// Adds a batch of apps from the backup to the restore plan. The apps must all have the same [`Self::creator_of`].
    fn apply(&mut self, apps: Vec<RestoreApp>) -> Result<(), String> {
        let team = apps.first().and_then(|app| self.creator_of(&app.apply.spec));
        let change = Change::RestoreApps { apps };
        if let Reply::Apps { apps } = self.attempt(change.in_team(team.as_deref(), self.fleet.index))? {
            // Restore overrides right after the apps, so that a drained target is drained before they take traffic.
            for changed in &apps {
                self.restore_overrides(&self.backup.apps[&changed.app]);
            }
            self.plan.apps.extend(apps);
        }
        Ok(())
    }

    /// Completes each history that begins with a version of the backup, also after an interrupted restore.
    fn restore_older_versions(&mut self) {
        for app in live_apps(self.backup) {
            let (name, RestoredVersion { spec, number, history }) =
                (&app.spec.name, version_of(self.backup, app));
            let Some(current) = self.fleet.live_app(name).ok().cloned() else { continue };
            let Some(oldest) = current.history.front() else { continue };
            let saved = history.iter().map(|entry| (entry.version, &entry.spec)).chain([(number, spec)]);
            let Some(older) = saved.clone().position(|saved| saved == (oldest.version, &oldest.spec)) else {
                continue;
            };
            let room = HISTORY_MAX.saturating_sub(current.history.len());
            for entry in history[..older].iter().rev().take(room).cloned() {
                if let Err(reason) = self.attempt(Change::Restore(RestoreChange::PrependVersion { entry })) {
                    self.add_missing(&format!("the history of app {name}"), reason);
                    break;
                }
            }
        }
    }

    /// Speeds up the rollouts of apps that are restored from a backup. Like a rollback, such a rollout waits only for
    /// nodes to become ready, and skips canary steps and manual approval.
    fn expedite(&mut self) {
        for changed in self.plan.apps.clone() {
            if let Some(promotion) = pace::expedite(&self.fleet, &changed)
                && let Err(reason) = self.attempt(promotion)
            {
                self.add_missing(&format!("the promotion of app {}", changed.app), reason);
            }
        }
    }

    /// Restores an existing app's manual replica count and its overrides of upstream targets (weights and drains) from
    /// a backup. An override that the cluster already has is kept, so that an old backup cannot undo the drain of a
    /// server that is under repair.
    fn restore_overrides(&mut self, saved: &App) {
        let app = &saved.spec.name;
        let current = Arc::clone(&self.fleet.apps[app]);
        if manual_scale(&current) != manual_scale(saved) {
            let change =
                Change::ScaleApp { app: app.clone(), replicas: manual_scale(saved), if_version: None };
            self.restore_override(format!("scale of app {app}"), change);
        }
        for (target, setting) in &saved.targets {
            let TargetSetting { drained, weight } = current.targets.get(target).copied().unwrap_or_default();
            // The second case is a restore that was interrupted between the two commands below.
            if weight.is_some() || (drained.is_some() && setting.drained.is_none()) {
                continue;
            }
            if !current.may_set_target(target) {
                let reason = "it is not restored, because the spec no longer has that target".to_owned();
                self.warn(&format!("the override of target {target} of app {app}"), reason);
                continue;
            }
            let drain =
                setting.drained.filter(|_| drained.is_none()).map(|_| ("drain", TargetOverride::Drain));
            let weigh = setting.weight.map(|weight| ("weight", TargetOverride::Weigh(Some(weight))));
            for (item, order) in drain.into_iter().chain(weigh) {
                let change = Change::SetTarget { app: app.clone(), target: target.clone(), order };
                let item = format!("{item} of target {target} of app {app}");
                if self.observed.is_none_or(|all| emptied_pools(&self.fleet, all, app, &change).is_empty()) {
                    self.restore_override(item, change);
                } else {
                    let reason = "it is the last usable target of its pool; undrain or repair another one";
                    self.add_missing(&item, reason.to_owned());
                    break;
                }
            }
        }
    }

    fn restore_override(&mut self, item: String, change: Change) {
        match self.attempt(change) {
            Ok(_) => self.plan.overrides.push(item),
            Err(reason) => self.add_missing(&item, reason),
        }
    }

    /// Applies a change to the private copy of the cluster state on which a restore from a backup is planned. If the
    /// change is accepted, adds it to the restore plan.
    fn attempt(&mut self, change: Change) -> Result<Reply, String> {
        let command = Command { request: None, time: self.now.fleet, change };
        // A command that is too large would otherwise pass the dry run, and stop the rest of the restore.
        let (command, _) = check_size(command).map_err(|error| error.to_string())?;
        let mut after = self.fleet.clone();
        let reply = after.apply(self.fleet.index + 1, &command).map_err(|error| error.to_string())?;
        self.fleet = after;
        self.plan.changes.push(command.change);
        Ok(reply)
    }

    fn add_missing(&mut self, item: &str, reason: String) {
        self.plan.missing.push(RestoreIssue { item: item.to_owned(), reason });
    }

    fn warn(&mut self, item: &str, reason: String) {
        self.plan.warnings.push(RestoreIssue { item: item.to_owned(), reason });
    }
}

fn split_into_batches(apps: Vec<RestoreApp>) -> Vec<Vec<RestoreApp>> {
    let (mut changes, mut remaining): (Vec<Vec<RestoreApp>>, usize) = (Vec::new(), 0);
    for app in apps {
        let past: usize = app.past.iter().map(|entry| entry.spec.to_stored().len()).sum();
        let bytes = past + app.apply.spec.to_stored().len();
        match changes.last_mut().filter(|_| bytes <= remaining) {
            Some(change) => change.push(app),
            None => {
                changes.push(vec![app]);
                remaining = CHANGE_BYTES;
            }
        }
        remaining = remaining.saturating_sub(bytes);
    }
    changes
}

/// Returns an `Unchanged` result if an app that is being restored from a backup already serves this spec and has no
/// rollout in progress; otherwise `None`.
fn already_serving(fleet: &Fleet, spec: &AppSpec) -> Option<AppChanged> {
    let app = fleet.apps.get(&spec.name).filter(|app| !app.deleted)?;
    let serving = app.serving.filter(|serving| {
        fleet.generation(&spec.name, *serving).is_ok_and(|generation| *generation.spec == *spec)
    })?;
    let is_settled = fleet.newest_rollout(&spec.name).is_some_and(|(_, rollout)| rollout.state.is_finished());
    let entry = app.history.iter().find(|entry| entry.generation == serving);
    is_settled.then(|| AppChanged {
        app: spec.name.clone(),
        outcome: Outcome::Unchanged,
        version: entry.map_or(app.version, |entry| entry.version),
        generation: serving,
    })
}

pub(super) fn live_apps(fleet: &Fleet) -> impl Iterator<Item = &App> {
    fleet.apps.values().map(AsRef::as_ref).filter(|app| !app.deleted)
}

/// Whether an app was serving, or was about to.
pub(super) fn is_restorable(backup: &Fleet, app: &App) -> bool {
    let state = backup.newest_rollout(&app.spec.name).map(|(_, rollout)| rollout.state);
    !app.deleted
        && (app.serving.is_some() || matches!(state, Some(RolloutState::Progressing | RolloutState::Paused)))
}

fn is_absent(fleet: &Fleet, app: &AppName) -> bool {
    fleet.apps.get(app).is_none_or(|app| app.deleted)
}

fn name(app: &App) -> AppName {
    app.spec.name.clone()
}

/// Returns an app's replica count if a user has set it manually with `app scale`.
fn manual_scale(app: &App) -> Option<Replicas> {
    app.scale.filter(|scale| scale.by == ScaledBy::User).map(|scale| scale.replicas)
}

#[cfg(test)]
mod tests;

//! Which bundles a team may name. Unlike its other quotas, the leader enforces that of bundles, because it is stored as a [`Grant`].

use std::{collections::BTreeSet, sync::Arc};

use flotilla_raft_store::{App, Fleet, Grant, Object, Team};
use flotilla_spec::{AppName, AppSpec, BundleId};

use super::Denial;

/// Completes an update that sets the quota, so that it replaces the present one. 0 only removes that.
pub fn replace_bundle_quota(team: Option<&Team>, grant: &mut BTreeSet<Grant>, revoke: &mut BTreeSet<Grant>) {
    if grant.iter().any(|it| it.bundle_quota().is_some()) {
        let present = team.into_iter().flat_map(|team| &team.grants);
        revoke.extend(present.filter(|it| it.bundle_quota().is_some() && !grant.contains(it)).cloned());
        grant.retain(|it| it.bundle_quota() != Some(0));
    }
}

/// Refuses the upload of a bundle that no app of the team could use.
pub fn check_bundle_size(fleet: &Fleet, team: &str, bundle: BundleId) -> Result<(), Denial> {
    check(fleet, team, || (usage(fleet, team, &[]), bundle.size))
}

pub(super) fn check_bundles(fleet: &Fleet, team: &str, changed: &[&AppSpec]) -> Result<(), Denial> {
    // Names of bundles are in plans and logs, so knowing one does not prove having its files.
    for id in BTreeSet::from_iter(changed.iter().flat_map(|spec| spec.bundles())) {
        let names_it =
            |app: &&Arc<App>| app.history.iter().any(|entry| entry.spec.bundles().any(|it| it == id));
        let is_own = |app: &Arc<App>| fleet.teams.team_of_app(&app.spec.name) == Some(team);
        if fleet.apps.values().filter(names_it).map(is_own).max() == Some(false) {
            let message = format!("the bundle {id} belongs to an app outside team {team}");
            return Err(Denial::conflict(message, "if the files are your own, change or add one"));
        }
    }
    check(fleet, team, || (usage(fleet, team, &[]), usage(fleet, team, changed)))
}

/// `usage` returns the bytes before and after a change.
fn check(fleet: &Fleet, team: &str, usage: impl FnOnce() -> (u64, u64)) -> Result<(), Denial> {
    let grants = fleet.teams.get(team).into_iter().flat_map(|team| &team.grants);
    let Some(limit) = grants.filter_map(Grant::bundle_quota).min() else { return Ok(()) };
    let (before, needed) = usage();
    if needed <= limit.max(before) {
        return Ok(());
    }
    Err(Denial {
        code: "E0623",
        message: format!(
            "quota exceeded: team {team} has max-bundle-size {limit}B, and this change needs {needed}B"
        ),
        help: format!("an admin can raise it with `flotilla team grant {team} --max-bundle-size {needed}B`"),
    })
}

/// Each app counts with the larger of its latest and its serving version.
fn usage(fleet: &Fleet, team: &str, changed: &[&AppSpec]) -> u64 {
    let size = |spec: &AppSpec| BTreeSet::from_iter(spec.bundles()).iter().map(|id| id.size).sum::<u64>();
    let of_app = |name: &AppName| {
        let app = fleet.live_app(name).ok();
        let wanted = changed.iter().copied().find(|spec| spec.name == *name).or(app.map(|app| &*app.spec));
        let serving = app.and_then(|app| fleet.generation(name, app.serving?).ok());
        wanted.into_iter().chain(serving.map(|serving| &*serving.spec)).map(size).max()
    };
    let owned = fleet
        .teams
        .objects_of(team)
        .filter_map(|it| if let Object::App(app) = it { Some(app) } else { None });
    BTreeSet::from_iter(owned.chain(changed.iter().map(|spec| &spec.name)))
        .into_iter()
        .filter_map(of_app)
        .sum()
}

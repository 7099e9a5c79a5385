//! Which bundles a caller may name. Unlike the other quotas of a team, the leader enforces that of bundles, because it is stored as a [`Grant`].

use std::collections::BTreeSet;

use flotilla_raft_store::{Fleet, Grant, Object, Team};
use flotilla_spec::{AppName, AppSpec, BundleId};

use super::{Denial, Scope};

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

impl Scope {
    /// Returns the user, if that must upload a whole bundle before naming it. Names of bundles are in specs, plans and
    /// logs, so knowing one does not prove having its files.
    pub fn uploader_of(&self, fleet: &Fleet, id: BundleId) -> Option<&str> {
        let has_it = || {
            fleet.apps.values().any(|app| {
                app.history.iter().any(|entry| entry.spec.bundles().any(|it| it == id))
                    && self.check_app(fleet, &app.spec.name, None).is_ok()
            })
        };
        ((self.team.is_some() || self.is_limited_to_apps()) && !has_it()).then_some(&self.user)
    }

    /// `has_uploaded` takes the name of the user.
    pub fn check_bundle(
        &self,
        fleet: &Fleet,
        id: BundleId,
        has_uploaded: impl FnOnce(&str) -> bool,
    ) -> Result<(), Denial> {
        match self.uploader_of(fleet, id) {
            Some(user) if !has_uploaded(user) => Err(Denial::conflict(
                format!("{user} has not uploaded the bundle {id} to this leader, and has no app with it"),
                "name its directory in `upload`, and apply the spec with the CLI",
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// Refuses a change, such as the assignment of an app, that takes a team beyond its quota.
pub fn check_bundle_growth(before: &Fleet, after: &Fleet, team: &str) -> Result<(), Denial> {
    check(after, team, || (usage(before, team, &[]), usage(after, team, &[])))
}

pub(super) fn check_bundles(fleet: &Fleet, team: &str, changed: &[&AppSpec]) -> Result<(), Denial> {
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

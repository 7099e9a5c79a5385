//! Plans the restore of teams. Restored objects keep the team that owned them.

use std::collections::BTreeSet;

use flotilla_raft_store::{Change, Object, TeamChange};
use flotilla_spec::{AppSpec, Resource};

use super::RestorePlanner;
use crate::security::teams::Scope;

impl RestorePlanner<'_> {
    /// Restores those teams in a backup that do not exist in the cluster. An existing team keeps its current
    /// permissions, so that an old backup cannot bring back a permission that was revoked.
    pub(super) fn restore_teams(&mut self) {
        for (name, saved) in self.backup.teams.iter() {
            let what = format!("team {name}");
            match self.fleet.teams.get(name) {
                Some(current) if current == saved => {}
                Some(_) => self.warn(
                    &what,
                    "the cluster has different grants or quotas for it, which are kept".to_owned(),
                ),
                None => {
                    let (grant, quotas) = (saved.grants.clone(), saved.quotas.clone());
                    let change =
                        TeamChange::Update { name: name.to_owned(), grant, revoke: BTreeSet::new(), quotas };
                    self.restore_item(what, Change::Team(change));
                }
            }
        }
    }

    /// Marks the Raft command that restores a secret or certificate as issued by the team that owned the object in the
    /// backup. That team then owns the restored object.
    pub(super) fn for_owner(&self, object: &Object, change: Change) -> Change {
        change.in_team(self.backup.teams.team_of(object), self.fleet.index)
    }

    /// Returns the team that owns an app restored from a backup. An app that already exists in the cluster keeps its
    /// current owner.
    pub(super) fn team_of(&self, spec: &AppSpec) -> Option<String> {
        let fleet = if self.fleet.apps.contains_key(&spec.name) { &self.fleet } else { self.backup };
        fleet.teams.team_of_app(&spec.name).map(str::to_owned)
    }

    /// Checks that an app restored from a backup stays within its team's permissions, as `app apply` would. Also
    /// rejects the app if it refers to a secret or certificate by a name that has become the property of a team since
    /// the backup was taken.
    pub(super) fn authorize(&self, spec: &AppSpec) -> Result<(), String> {
        let checked = Scope::of_team(self.team_of(spec)).check_specs(&self.fleet, &[spec]);
        checked.map_err(|denial| format!("{}; {}", denial.message, denial.help))?;
        let mut objects =
            flotilla_spec::resources(spec).into_iter().filter_map(|reference| match reference.resource {
                Resource::Secret(name, _) => Some(Object::Secret(name.to_owned())),
                Resource::Certificate(name, _) => Some(Object::Certificate(name.to_owned())),
                _ => None,
            });
        objects.try_for_each(|object| match self.fleet.teams.team_of(&object) {
            Some(team) if self.backup.teams.team_of(&object) != Some(team) => Err(format!(
                "it uses {object}, which now belongs to team {team}; apply the app if that is intended"
            )),
            Some(_) | None => Ok(()),
        })
    }
}

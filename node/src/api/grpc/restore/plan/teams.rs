//! Plans the restore of teams. Restored objects keep the team that owned them.

use std::collections::BTreeSet;

use flotilla_raft_store::{Change, Grant, GrantKind, Object, TeamChange};
use flotilla_spec::{AppSpec, Resource};

use super::{RestorePlanner, is_absent};
use crate::security::teams::{Scope, lost_traffic, violations};

impl RestorePlanner<'_> {
    /// Restores those teams in a backup that do not exist in the cluster. An existing team keeps its current
    /// permissions, so that an old backup cannot bring back a permission that was revoked.
    pub(super) fn restore_teams(&mut self) {
        let before = self.fleet.clone();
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
        if self.fleet.teams != before.teams {
            let known = violations(&before);
            let new = violations(&self.fleet).into_iter().filter(|(object, _)| !known.contains_key(object));
            for reason in lost_traffic(&before, &self.fleet).into_iter().chain(new.map(|(_, it)| it.message))
            {
                self.warn("the grants of a restored team", reason);
            }
        }
    }

    /// Restores a secret or certificate for the team that owned it in the backup. As when a team creates one, this ends
    /// the grants that were given while the name was free.
    pub(super) fn restore_owned(&mut self, object: &Object, kind: GrantKind, name: &str, change: Change) {
        let (saved, early) = (&self.backup.teams, Grant::Named(kind, name.to_owned()));
        let (owner, teams) = (saved.team_of(object), self.fleet.teams.clone());
        for (name, _) in teams.iter().filter(|(_, team)| owner.is_some() && team.grants.contains(&early)) {
            if !saved.get(name).is_some_and(|team| team.grants.contains(&early)) {
                let what = format!("the revocation of {early} from team {name}");
                let (name, revoke, (grant, quotas)) =
                    (name.to_owned(), [early.clone()].into(), Default::default());
                self.restore_item(what, Change::Team(TeamChange::Update { name, grant, revoke, quotas }));
            }
        }
        self.restore_item(object.to_string(), change.in_team(owner, self.fleet.index));
    }

    /// Returns the team for which an app is created. Existing apps need none, so those of several teams can change the
    /// settings of a shared port together.
    pub(super) fn creator_of(&self, spec: &AppSpec) -> Option<String> {
        self.team_of(spec).filter(|_| is_absent(&self.fleet, &spec.name))
    }

    /// Returns the team that owns an app restored from a backup. An app that already exists in the cluster keeps its
    /// current owner.
    fn team_of(&self, spec: &AppSpec) -> Option<String> {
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

//! Plans the restore of teams. Restored objects keep the team that owned them.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Change, Grant, GrantKind, Object, Quota, TeamChange};
use flotilla_spec::AppSpec;

use super::{RestorePlanner, is_absent};
use crate::security::teams::{Scope, check_new_owners, lost_traffic, new_violations};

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
            let new = new_violations(&before, &self.fleet, &BTreeMap::new()).into_values();
            for reason in lost_traffic(&before, &self.fleet).into_iter().chain(new.map(|it| it.message)) {
                self.warn("the grants of a restored team", reason);
            }
        }
    }

    /// Runs `restore` with room for the secrets of teams that were above their quota, unless that has changed since.
    pub(super) fn with_saved_usage(&mut self, restore: impl FnOnce(&mut Self)) {
        let (backup, mut raised) = (self.backup, Vec::new());
        for (name, _) in backup.teams.iter() {
            let [saved, current] = [backup, &self.fleet].map(|fleet| {
                fleet
                    .teams
                    .get(name)?
                    .quotas
                    .get(&Quota::Secrets)
                    .copied()
                    .zip(fleet.team_usage(name, Quota::Secrets))
            });
            if let Some((limit, needed)) = saved
                && current.is_some_and(|(current, used)| current == limit && needed > limit.max(used))
            {
                self.set_secret_quota(name, needed);
                raised.push((name, limit));
            }
        }
        restore(self);
        raised.into_iter().for_each(|(name, limit)| self.set_secret_quota(name, limit));
    }

    fn set_secret_quota(&mut self, team: &str, limit: u64) {
        let (name, quotas, (grant, revoke)) =
            (team.to_owned(), [(Quota::Secrets, limit)].into(), Default::default());
        if let Err(reason) = self.attempt(Change::Team(TeamChange::Update { name, grant, revoke, quotas })) {
            self.add_missing(&format!("the quota of team {team}"), reason);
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
        self.restore_item(object.to_string(), change.clone().in_team(owner, self.fleet.index));
        // Writing it again from outside the team records that others have written it too.
        if saved.owner(object).is_some_and(|owner| owner.has_outside_writer)
            && self.fleet.teams.team_of(object) == owner
            && let Err(reason) = self.attempt(change)
        {
            self.add_missing(&format!("the writers of {object}"), reason);
        }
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

    /// Whether the name of a saved app now belongs to an unrelated app of another owner. An app that was only handed over
    /// has the version in its history.
    pub(super) fn has_other_owner(&self, spec: &AppSpec) -> bool {
        self.team_of(spec).as_deref() != self.backup.teams.team_of_app(&spec.name)
            && !self.fleet.apps[&spec.name].history.iter().any(|entry| *entry.spec == *spec)
    }

    /// Checks that an app restored from a backup stays within its team's permissions, as far as it did then. Also
    /// rejects the app if its own name, or that of a secret or certificate that it uses, has passed to another owner.
    pub(super) fn authorize(&self, spec: &AppSpec) -> Result<(), String> {
        let (fleet, saved, team) = (&self.fleet, &self.backup.teams, self.team_of(spec));
        if self.has_other_owner(spec) {
            let owner = team.map_or_else(|| "no team".to_owned(), |team| format!("team {team}"));
            return Err(format!(
                "an app of this name now belongs to {owner}; delete it, or give it to its former owner"
            ));
        }
        let checked = Scope::of_team(team).check_restore(fleet, self.backup, spec).and_then(|()| {
            check_new_owners(fleet, spec, |object, owner| saved.team_of(object) == Some(owner.team.as_str()))
        });
        checked.map_err(|denial| format!("{}; {}", denial.message, denial.help))
    }
}

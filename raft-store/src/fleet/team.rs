//! Teams: their grants and quotas, and the apps, secrets and certificates that they own.
//!
//! Ownership and quotas are enforced in the state machine, so concurrent changes cannot bypass them. Like
//! [`super::Trust`], these types are written to the log as JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use flotilla_spec::{AppName, AppSpec, Resource};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{ApplyResult, Fleet, Grant, LogPosition, Origin, Rule, TrustChange};
use crate::{Change, Rejection, Reply, command::properties::TeamEffect};

const TEAMS_MAX: usize = 1_024;
/// Maximum number of grants (permissions to use a resource) per team. Each resource that an app spec uses is compared
/// with all of its team's grants.
const GRANTS_MAX: usize = 4_096;

/// The teams of a cluster, and what each of them owns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Teams {
    by_name: OrdMap<String, Arc<Team>>,
    owners: OrdMap<Object, Owner>,
    fences: OrdMap<String, Fence>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    teams: BTreeMap<String, Team>,
    owners: Vec<(Object, Owner)>,
    fences: BTreeMap<String, Fence>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Team {
    pub grants: BTreeSet<Grant>,
    /// The team's limit for each kind of quota. A quota without an entry is unlimited.
    pub quotas: BTreeMap<Quota, u64>,
}

/// A kind of resource whose usage can be limited per team.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quota {
    Apps,
    /// A quota on the number of host names and domains that a team's apps use. A name that several apps use counts once for each
    /// app.
    Hosts,
    /// A quota on the combined number of a team's secrets and imported certificates.
    Secrets,
    /// A quota on a team's open client connections on one node, enforced by the data plane.
    Connections,
    /// A quota on the sum of `max_memory` over all of a team's WebAssembly filters, in bytes.
    FilterMemory,
    /// A quota on the memory of a team's cached responses on one node, in bytes, enforced by the data plane.
    CacheMemory,
}

/// An app, secret or certificate that a team can own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Object {
    App(AppName),
    Secret(String),
    Certificate(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owner {
    pub team: String,
    /// Index of the Raft log entry that made the team the owner of this app, secret or certificate. Events and config
    /// generations with a lower index belong to an earlier, deleted object of the same name.
    pub since: u64,
    /// Whether somebody outside the team has written this secret or certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_outside_writer: bool,
}

/// The Raft log indexes at which a team last applied an app spec, and last removed a secret or certificate.
///
/// They detect a race: a command is authorized before it is committed, so a concurrent apply and removal can both pass.
/// An app could then reference a deleted secret, and would receive the secret of another team that later creates one
/// with the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Fence {
    last_apply: u64,
    last_removal: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TeamChange {
    /// Creates the team if it does not exist, and updates its quotas and the resources that it is permitted to use. A
    /// quota that is set to 0 is removed.
    Update { name: String, grant: BTreeSet<Grant>, revoke: BTreeSet<Grant>, quotas: BTreeMap<Quota, u64> },
    /// Removes a team that has no members and owns nothing.
    Remove { name: String },
    /// Makes the team the owner of existing apps, secrets or certificates.
    Assign { name: String, objects: BTreeSet<Object> },
    /// Removes the team's ownership of these apps, secrets or certificates, so that they have no owner.
    Release { name: String, objects: BTreeSet<Object> },
}

impl Teams {
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn get(&self, name: &str) -> Option<&Team> {
        self.by_name.get(name).map(AsRef::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Team)> {
        self.by_name.iter().map(|(name, team)| (name.as_str(), team.as_ref()))
    }

    pub fn owner(&self, object: &Object) -> Option<&Owner> {
        self.owners.get(object)
    }

    /// The name of the team that owns an app, secret or certificate.
    pub fn team_of(&self, object: &Object) -> Option<&str> {
        self.owner(object).map(|owner| owner.team.as_str())
    }

    pub fn team_of_app(&self, app: &AppName) -> Option<&str> {
        self.team_of(&Object::App(app.clone()))
    }

    /// All apps, secrets and certificates that are owned by any team, each with the name of the owning team.
    pub fn objects(&self) -> impl Iterator<Item = (&Object, &str)> {
        self.owners.iter().map(|(object, owner)| (object, owner.team.as_str()))
    }

    pub fn objects_of<'a>(&'a self, team: &'a str) -> impl Iterator<Item = &'a Object> {
        self.objects().filter(move |(_, owner)| *owner == team).map(|(object, _)| object)
    }

    /// The subset of the team data that a node needs to enforce the limits of these apps, and to determine which team
    /// owns each certificate and secret.
    pub(super) fn for_apps(&self, apps: &BTreeSet<&AppName>) -> Self {
        let is_needed = |object: &Object| match object {
            Object::App(app) => apps.contains(app),
            Object::Certificate(_) | Object::Secret(_) => true,
        };
        let owners = self.owners.iter().filter(|(object, _)| is_needed(object));
        let owners = owners.map(|(object, owner)| (object.clone(), owner.clone())).collect();
        Self { by_name: self.by_name.clone(), owners, fences: OrdMap::new() }
    }

    /// Removes the record of which team owns an app, secret or certificate, because the object was deleted or the team
    /// no longer owns it.
    pub(super) fn remove_owner(&mut self, object: &Object) {
        self.owners.remove(object);
    }

    pub(super) fn record_outside_write(&mut self, object: &Object) {
        if let Some(owner) = self.owners.get_mut(object) {
            owner.has_outside_writer = true;
        }
    }

    fn require(&self, name: &str) -> Result<&Team, Rejection> {
        self.get(name).ok_or_else(|| team_rejection(format!("there is no team {name}")))
    }

    fn fence(&mut self, team: &str) -> &mut Fence {
        self.fences.entry(team.to_owned()).or_default()
    }
}

impl Fleet {
    /// Returns how much of a resource quota a team uses; `None` for quotas whose usage is tracked only on the nodes,
    /// not in the cluster state.
    pub fn team_usage(&self, team: &str, quota: Quota) -> Option<u64> {
        self.usage_with(team, quota, &BTreeMap::new())
    }

    /// The names of the users in a team.
    pub fn team_members<'a>(&'a self, team: &'a str) -> impl Iterator<Item = &'a str> {
        let users = self.trust.iter().flat_map(|trust| &trust.users);
        users.filter(move |(_, user)| user.team.as_deref() == Some(team)).map(|(name, _)| name.as_str())
    }

    pub(super) fn change_team(&mut self, at: LogPosition, change: &TeamChange) -> ApplyResult {
        if self.trust.as_ref().is_none_or(|trust| trust.is_open) {
            return Err(team_rejection(
                "teams need users, but this cluster is insecure (no mTLS): run `flotilla cluster secure` first",
            ));
        }
        let mut after = self.clone();
        match change {
            TeamChange::Update { name, grant, revoke, quotas } => {
                after.update_team(name, grant, revoke, quotas)?
            }
            TeamChange::Remove { name } => after.remove_team(name)?,
            TeamChange::Assign { name, objects } => {
                objects.iter().try_for_each(|object| after.assign_object(at, name, object))?;
                check_quotas(name, self, |quota| after.team_usage(name, quota))?;
            }
            TeamChange::Release { name, objects } => {
                if let Some(other) = objects.iter().find(|object| self.teams.team_of(object) != Some(name)) {
                    return Err(team_rejection(format!("team {name} does not own {other}")));
                }
                objects.iter().for_each(|object| after.teams.remove_owner(object));
            }
        }
        self.teams = after.teams;
        self.record_event(at, None, None, change.to_string());
        Ok(Reply::Done)
    }

    /// Applies a change to the cluster state on behalf of a team, which becomes the owner of whatever the change
    /// creates.
    pub(super) fn change_in_team(
        &mut self,
        at: LogPosition,
        team: &str,
        authorized_at: u64,
        change: &Change,
    ) -> ApplyResult {
        self.teams.require(team)?;
        let mut after = self.clone();
        let Fence { last_apply, last_removal } = *after.teams.fence(team);
        let effect = change.properties().in_team;
        let effect = effect.ok_or_else(|| team_rejection("this change cannot be made in a team"))?;
        let (objects, conflicting) = match effect {
            TeamEffect::Apply(objects) => {
                after.teams.fence(team).last_apply = at.index;
                (objects, last_removal)
            }
            TeamEffect::Remove(object) => {
                after.teams.fence(team).last_removal = at.index;
                (vec![object], last_apply)
            }
            TeamEffect::Put(objects) => (objects, 0),
        };
        if conflicting > authorized_at {
            return Err(Rejection::Stale {
                why: format!("team {team} made another change at the same time"),
            });
        }
        for object in objects {
            if let Object::App(app) = &object
                && self.awaits_restore(app)
                && self.domains.counts(app).all > 0
                && !matches!(change, Change::RestoreApps { .. })
            {
                return Err(team_rejection(format!(
                    "{object} has domains from a backup, and must be restored"
                )));
            }
            match self.teams.team_of(&object) {
                Some(owner) if owner == team => {}
                None if !self.object_exists(&object) => {
                    let owner = Owner { team: team.to_owned(), since: at.index, has_outside_writer: false };
                    after.teams.owners.insert(object, owner);
                }
                Some(_) | None => {
                    return Err(team_rejection(format!("{object} does not belong to team {team}")));
                }
            }
        }
        let reply = after.apply_change(at, change)?;
        if let Change::Trust(TrustChange::PutUser { name, .. }) = change
            && let Some(user) =
                after.trust.as_mut().and_then(|trust| Arc::make_mut(trust).users.get_mut(name))
        {
            user.team = Some(team.to_owned());
        }
        // App quotas were already checked when the apps were accepted.
        check_quotas(team, self, |quota| after.team_usage(team, quota).filter(|_| quota == Quota::Secrets))?;
        *self = after;
        Ok(reply)
    }

    /// Records who has written the secrets and certificates of teams that `change` has stored.
    pub(super) fn record_writer(&mut self, change: &Change) {
        let change = if let Change::By { change, .. } = change { change } else { change };
        // A team's own change is wrapped in `InTeam`.
        if self.follows(Rule::StoredWriters)
            && matches!(change, Change::Trust(_) | Change::Certificate(_))
            && let Some(TeamEffect::Put(objects)) = change.properties().in_team
        {
            objects.iter().for_each(|object| self.teams.record_outside_write(object));
        }
    }

    /// Rejects new specs that would make a team exceed a quota, regardless of who applies them.
    pub(super) fn check_app_quotas<'a>(
        &self,
        specs: impl Iterator<Item = &'a AppSpec>,
    ) -> Result<(), Rejection> {
        if self.teams.is_empty() {
            return Ok(());
        }
        let changed: BTreeMap<_, _> = specs.map(|spec| (&spec.name, spec)).collect();
        let teams: BTreeSet<_> = changed.keys().filter_map(|app| self.teams.team_of_app(app)).collect();
        teams
            .into_iter()
            .try_for_each(|team| check_quotas(team, self, |quota| self.usage_with(team, quota, &changed)))
    }

    pub(super) fn check_host_quota(&self, team: &str, before: &Self) -> Result<(), Rejection> {
        check_quotas(team, before, |quota| {
            (quota == Quota::Hosts).then(|| self.team_usage(team, quota)).flatten()
        })
    }

    /// Returns how much of a quota a team would use if the app specs in `changed` were applied. An app's latest spec
    /// can differ from its serving one for a long time, because a rollout can be paused. Whichever of the two uses more
    /// is counted.
    fn usage_with(&self, team: &str, quota: Quota, changed: &BTreeMap<&AppName, &AppSpec>) -> Option<u64> {
        let spec_usage: fn(&AppSpec) -> u64 = match quota {
            Quota::Apps => |_| 1,
            Quota::Hosts => count_hosts,
            Quota::FilterMemory => {
                |spec| spec.filter.iter().fold(0, |sum, filter| sum.saturating_add(filter.max_memory))
            }
            Quota::Secrets => {
                let keys = self.teams.objects_of(team).filter(|object| !matches!(object, Object::App(_)));
                return Some(keys.count() as u64);
            }
            Quota::Connections | Quota::CacheMemory => return None,
        };
        let app_usage = |object: &Object| {
            let Object::App(name) = object else { return None };
            let app = self.live_app(name).ok();
            let wanted = changed.get(name).copied().or(app.map(|app| &*app.spec));
            let serving = app.and_then(|app| self.generation(name, app.serving?).ok());
            let domains = if quota == Quota::Hosts { self.domains.counts(name).all as u64 } else { 0 };
            Some(
                wanted.into_iter().chain(serving.map(|serving| &*serving.spec)).map(spec_usage).max()?
                    + domains,
            )
        };
        Some(self.teams.objects_of(team).filter_map(app_usage).fold(0, u64::saturating_add))
    }

    /// Whether an app, secret or certificate already exists, in which case a team must not create one of that name.
    /// Certificates from ACME or the cluster's internal CA do not count as existing, because an imported certificate
    /// may replace them.
    fn object_exists(&self, object: &Object) -> bool {
        match object {
            Object::App(name) => self.apps.contains_key(name),
            Object::Secret(name) => self.trust.as_ref().is_some_and(|trust| trust.secrets.contains_key(name)),
            Object::Certificate(name) => {
                self.certificates.get(name).is_some_and(|certificate| certificate.origin == Origin::Imported)
            }
        }
    }

    fn update_team(
        &mut self,
        name: &str,
        grant: &BTreeSet<Grant>,
        revoke: &BTreeSet<Grant>,
        quotas: &BTreeMap<Quota, u64>,
    ) -> Result<(), Rejection> {
        let mut team = self.teams.get(name).cloned().unwrap_or_default();
        if let Some(absent) = revoke.iter().find(|revoked| !team.grants.remove(revoked)) {
            return Err(team_rejection(format!("team {name} has no grant {absent}")));
        }
        team.grants.extend(grant.iter().cloned());
        team.quotas.extend(quotas);
        team.quotas.retain(|_, limit| *limit > 0);
        if team.grants.len() > GRANTS_MAX {
            return Err(team_rejection(format!("a team can have at most {GRANTS_MAX} grants")));
        }
        self.teams.by_name.insert(name.to_owned(), Arc::new(team));
        if self.teams.by_name.len() > TEAMS_MAX {
            return Err(team_rejection(format!("a fleet can have at most {TEAMS_MAX} teams")));
        }
        Ok(())
    }

    fn remove_team(&mut self, name: &str) -> Result<(), Rejection> {
        self.teams.require(name)?;
        if let Some(user) = self.team_members(name).next() {
            return Err(team_rejection(format!("user {user} is still a member of team {name}")));
        }
        if let Some(object) = self.teams.objects_of(name).next() {
            return Err(team_rejection(format!(
                "team {name} still owns {object}: delete it, or run `flotilla team release`"
            )));
        }
        self.teams.by_name.remove(name);
        self.teams.fences.remove(name);
        Ok(())
    }

    fn assign_object(&mut self, at: LogPosition, team: &str, object: &Object) -> Result<(), Rejection> {
        self.teams.require(team)?;
        if !self.object_exists(object) {
            let what = if matches!(object, Object::Certificate(_)) { "no imported" } else { "no" };
            return Err(team_rejection(format!("there is {what} {object}")));
        }
        let oldest_generation = match object {
            Object::App(name) => self.generations_of(name).next().map(|(generation, _)| generation.0),
            Object::Secret(_) | Object::Certificate(_) => None,
        };
        let since =
            self.teams.owner(object).map(|owner| owner.since).or(oldest_generation).unwrap_or(at.index);
        let has_outside_writer = match self.teams.owner(object) {
            Some(owner) => owner.has_outside_writer,
            None => self.follows(Rule::StoredWriters) && !matches!(object, Object::App(_)),
        };
        self.teams.owners.insert(object.clone(), Owner { team: team.to_owned(), since, has_outside_writer });
        Ok(())
    }
}

/// Rejects a change that would increase a team's usage beyond one of its quotas. A team that is above a lowered quota
/// can still make changes that do not increase its usage.
fn check_quotas(
    team: &str,
    before: &Fleet,
    usage_after: impl Fn(Quota) -> Option<u64>,
) -> Result<(), Rejection> {
    for (&quota, &limit) in &before.teams.require(team)?.quotas {
        let Some(needed) = usage_after(quota).filter(|needed| *needed > limit) else { continue };
        if Some(needed) > before.team_usage(team, quota) {
            let (flag, unit) = (quota.flag(), if quota == Quota::FilterMemory { "B" } else { "" });
            let reason = format!(
                "quota exceeded: team {team} has {flag} {limit}{unit}, and this change needs {needed}{unit}; an admin can \
                 raise it with `flotilla team grant {team} --{flag} {needed}{unit}`"
            );
            return Err(Rejection::QuotaExceeded { why: reason });
        }
    }
    Ok(())
}

fn count_hosts(spec: &AppSpec) -> u64 {
    let resources = flotilla_spec::resources(spec).into_iter().map(|reference| reference.resource);
    resources.filter(|resource| matches!(resource, Resource::Host(_))).collect::<BTreeSet<_>>().len() as u64
}

fn team_rejection(reason: impl Into<String>) -> Rejection {
    Rejection::Team { why: reason.into() }
}

impl Quota {
    /// The name of the CLI flag that sets this team quota, such as `max-apps`.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Apps => "max-apps",
            Self::Hosts => "max-hosts",
            Self::Secrets => "max-secrets",
            Self::Connections => "max-connections",
            Self::FilterMemory => "max-filter-memory",
            Self::CacheMemory => "max-cache-memory",
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::App(name) => write!(f, "app {name}"),
            Self::Secret(name) => write!(f, "secret {name}"),
            Self::Certificate(name) => write!(f, "certificate {name}"),
        }
    }
}

/// Describes a change to a team, for events and the audit log.
impl fmt::Display for TeamChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |objects: &BTreeSet<Object>| objects.iter().map(Object::to_string).collect::<Vec<_>>().join(", ");
        match self {
            Self::Update { name, grant, revoke, quotas } => {
                write!(f, "update team {name}")?;
                grant.iter().try_for_each(|grant| write!(f, ", grant {grant}"))?;
                revoke.iter().try_for_each(|grant| write!(f, ", revoke {grant}"))?;
                quotas.iter().try_for_each(|(quota, limit)| write!(f, ", set --{} {limit}", quota.flag()))
            }
            Self::Remove { name } => write!(f, "remove team {name}"),
            Self::Assign { name, objects } => write!(f, "assign {} to team {name}", list(objects)),
            Self::Release { name, objects } => write!(f, "release {} from team {name}", list(objects)),
        }
    }
}

impl From<Stored> for Teams {
    fn from(Stored { teams, owners, fences }: Stored) -> Self {
        let by_name = teams.into_iter().map(|(name, team)| (name, Arc::new(team))).collect();
        Self { by_name, owners: owners.into_iter().collect(), fences: fences.into_iter().collect() }
    }
}

impl From<Teams> for Stored {
    fn from(Teams { by_name, owners, fences }: Teams) -> Self {
        let teams = by_name.into_iter().map(|(name, team)| (name, Arc::unwrap_or_clone(team))).collect();
        Self { teams, owners: owners.into_iter().collect(), fences: fences.into_iter().collect() }
    }
}

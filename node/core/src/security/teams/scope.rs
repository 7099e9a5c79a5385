//! Authorizes changes to apps: which apps an API caller may change, and which specs it may apply.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, HistoryEntry, ListenerHost, Object, Owner, Role};
use flotilla_spec::{AppName, AppSpec, Certificate, Resource, certificate_names};

use super::{
    Denial, bundles::check_bundles, check_grants, conflicts::Conflicts, grants::missing_grants,
    pattern::matches,
};
use crate::security::{Caller, Principal, oidc_users::is_oidc_user};

/// Which apps an API caller may change, and the team whose permissions limit those changes. The default is
/// unrestricted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    pub(super) user: String,
    pub(super) team: Option<String>,
    /// The apps that the caller may change: name patterns with `*`, or labels as `key=value`. Empty means all apps.
    pub(super) apps: Vec<String>,
}

impl Scope {
    /// Returns the team and the apps that an API caller is restricted to. Fails if the caller has the deployer role,
    /// and its user account was removed after the request was authenticated.
    pub fn of(fleet: &Fleet, principal: Option<&Principal>) -> Result<Self, Denial> {
        let Some(Caller::User { name, role, team }) = principal.map(|principal| &principal.caller) else {
            return Ok(Self::default());
        };
        let apps = match (role, fleet.trust.as_ref().and_then(|trust| trust.users.get(name))) {
            (Role::Deployer, Some(user)) => user.apps.clone(),
            // The cluster does not store the users of the OpenID provider.
            (Role::Deployer, None) if is_oidc_user(name) => Vec::new(),
            (Role::Deployer, None) => {
                return Err(Denial::not_owner(
                    format!("user {name} does not exist"),
                    "an admin can add the user again",
                ));
            }
            (Role::Viewer | Role::Operator | Role::Admin, _) => Vec::new(),
        };
        Ok(Self { user: name.clone(), team: team.clone(), apps })
    }

    /// Creates the authorization scope of a member of `team`, or of an unrestricted user if that is `None`.
    pub fn of_team(team: Option<String>) -> Self {
        Self { team, ..Self::default() }
    }

    pub fn team(&self) -> Option<&str> {
        self.team.as_deref()
    }

    pub fn is_limited_to_apps(&self) -> bool {
        !self.apps.is_empty()
    }

    /// Checks that the caller may change an app. `spec` is the new spec, if the change has one.
    pub fn check_app(&self, fleet: &Fleet, app: &AppName, spec: Option<&AppSpec>) -> Result<(), Denial> {
        let Self { user, team, apps } = self;
        let before = fleet.apps.get(app).map(|stored| stored.spec.as_ref());
        // A new app of that name would get the domains, hosts and ports that a restore has reserved.
        if before.is_none()
            && (team.is_some() || !apps.is_empty())
            && (fleet.domains.counts(app).all > 0
                || ListenerHost::awaiting_restore(fleet, app)
                    .any(|host| !owns_reserved(self.team(), apps, app, host)))
        {
            let help = "an admin can repeat the restore, or release the name";
            return Err(Denial::not_owner(format!("app {app} is not restored yet"), help));
        }
        let owner = fleet.teams.team_of_app(app);
        match (team, owner) {
            (Some(team), _) if before.is_some() && owner != Some(team) => {
                let help = "app names are unique in the fleet: choose another one";
                return Err(Denial::not_owner(format!("app {app} does not belong to team {team}"), help));
            }
            (None, Some(owner)) if !apps.is_empty() => {
                let help = format!(
                    "an admin can run: flotilla cluster user add {user} --role deployer --team {owner}"
                );
                return Err(Denial::not_owner(
                    format!("app {app} belongs to team {owner}, and {user} is not in it"),
                    &help,
                ));
            }
            (Some(_) | None, _) => {}
        }
        // Both the old and the new spec must match, so that changing a label can neither take an app over nor give it away.
        if apps.is_empty() || before.into_iter().chain(spec).all(|spec| matches_any(spec, apps)) {
            return Ok(());
        }
        let message =
            format!("{user} may change {}, but not {app}; a cluster admin can change that", apps.join(", "));
        Err(Denial::not_owner(
            message,
            "`flotilla cluster user add NAME --role deployer --app APP` sets the allowed apps",
        ))
    }

    /// Checks that the caller may apply these app specs together. An app that a team owns may use only the resources
    /// granted to that team, regardless of who applies its spec.
    pub fn check_specs(&self, fleet: &Fleet, specs: &[&AppSpec]) -> Result<(), Denial> {
        specs.iter().try_for_each(|spec| self.check_app(fleet, &spec.name, Some(spec)))?;
        self.check_resources(fleet, specs)
    }

    /// Like [`Self::check_specs`], for the app's own team. A restored app is exempt from quotas and reservations, and from
    /// the violations with which it served in `backup`.
    pub fn check_restore(&self, fleet: &Fleet, backup: &Fleet, spec: &AppSpec) -> Result<(), Denial> {
        let Some(team) = self.team() else { return Ok(()) };
        let was_owner = backup.teams.team_of_app(&spec.name) == Some(team);
        let mut missing = missing_grants(fleet, team, spec);
        if was_owner && !missing.is_empty() {
            missing = &missing - &missing_grants(backup, team, spec);
        }
        Denial::if_missing(team, &Object::App(spec.name.clone()), &missing)?;
        let is_own =
            |other: &AppSpec| other.name == spec.name || fleet.teams.team_of_app(&other.name) == Some(team);
        let mut denials = Conflicts::new(fleet, Some(team), &[spec], is_own).of_spec(spec);
        if was_owner && !denials.is_empty() {
            let tolerated = Conflicts::of_team(backup, team).ignoring_existing_use().of_spec(spec);
            denials.retain(|denial| !tolerated.contains(denial));
        }
        denials.into_iter().next().map_or(Ok(()), |(_, denial)| Err(denial))
    }

    fn check_resources(&self, fleet: &Fleet, specs: &[&AppSpec]) -> Result<(), Denial> {
        let team_of = |spec: &AppSpec| match fleet.apps.contains_key(&spec.name) {
            true => fleet.teams.team_of_app(&spec.name),
            false => self.team(),
        };
        let mut by_team = BTreeMap::<_, Vec<_>>::new();
        for spec in specs {
            by_team.entry(team_of(spec)).or_default().push(*spec);
        }
        for (team, team_specs) in by_team {
            let is_own = |spec: &AppSpec| {
                team_of(spec) == team && (self.apps.is_empty() || matches_any(spec, &self.apps))
            };
            match team {
                Some(team) => {
                    team_specs.iter().try_for_each(|spec| check_grants(fleet, team, spec))?;
                    check_bundles(fleet, team, &team_specs)?;
                }
                None if self.apps.is_empty() => continue,
                None => {}
            }
            let conflicts = Conflicts::new(fleet, team, specs, is_own).with_reserved(&self.apps);
            if let Some((_, denial)) = team_specs.iter().flat_map(|spec| conflicts.of_spec(spec)).next() {
                return Err(denial);
            }
        }
        Ok(())
    }

    /// Like [`Self::check_specs`], for specs that the caller has written rather than taken from a history or a backup.
    pub fn check_apply(&self, fleet: &Fleet, specs: &[&AppSpec]) -> Result<(), Denial> {
        self.check_specs(fleet, specs)?;
        let has_team = |spec: &AppSpec| self.team.is_some() || fleet.teams.team_of_app(&spec.name).is_some();
        specs.iter().filter(|spec| !has_team(spec)).try_for_each(|spec| check_imports_of_teams(fleet, spec))
    }

    /// Checks that the caller may return an app to an earlier version.
    pub fn check_rollback(&self, fleet: &Fleet, earlier: &HistoryEntry) -> Result<(), Denial> {
        let name = &earlier.spec.name;
        self.check_specs(fleet, &[&earlier.spec])?;
        // The app of a team has a grant for what it uses.
        check_new_owners(fleet, &earlier.spec, |object, owner| {
            fleet.teams.team_of_app(name).is_some()
                || owner.since < earlier.generation.0
                || is_used(fleet, name, object)
        })
    }
}

/// Rejects an old spec that names a secret or certificate which a team has taken since. `is_known` is true for an owner
/// that is not new to the spec.
pub fn check_new_owners(
    fleet: &Fleet,
    spec: &AppSpec,
    is_known: impl Fn(&Object, &Owner) -> bool,
) -> Result<(), Denial> {
    keys_of(spec).try_for_each(|object| match fleet.teams.owner(&object) {
        Some(owner) if !is_known(&object, owner) => Err(Denial::conflict(
            format!("that version uses {object}, which now belongs to team {}", owner.team),
            "apply the app if that is intended",
        )),
        Some(_) | None => Ok(()),
    })
}

/// Warns of each secret or certificate of a team that an app without a team has begun to use. Names are unique in the
/// fleet, so the app may have meant another one.
pub fn new_uses_of_teams(before: &Fleet, after: &Fleet, app: &AppName) -> BTreeSet<String> {
    let stored = after.apps.get(app).filter(|_| after.teams.team_of_app(app).is_none());
    let keys = stored.into_iter().flat_map(|stored| keys_of(&stored.spec));
    let warning = |object: Object| {
        let team = after.teams.team_of(&object).filter(|_| !is_used(before, app, &object))?;
        Some(format!("app {app} uses {object} of team {team}, whose members can replace it"))
    };
    keys.filter_map(warning).collect()
}

/// Rejects a new use of a team's import by an app without a team, if it covers none of the listener's hosts. The app has
/// then meant a file on the nodes, which the import hides.
fn check_imports_of_teams(fleet: &Fleet, spec: &AppSpec) -> Result<(), Denial> {
    for listen in &spec.listen {
        for certificate in listen.tls.iter().flat_map(|tls| &tls.certificate) {
            let Certificate::Named(written) = certificate else { continue };
            let stored = certificate_names(written).find_map(|name| fleet.certificates.get_key_value(name));
            let Some((name, stored)) = stored else { continue };
            let object = Object::Certificate(name.clone());
            if let Some(team) = fleet.teams.team_of(&object)
                && !is_used(fleet, &spec.name, &object)
                && let hosts @ [_, ..] = spec.served_hosts(listen).as_slice()
                && CertificateInfo::of(&stored.chain)
                    .is_some_and(|info| !hosts.iter().any(|host| info.covers(host)))
            {
                return Err(Denial::conflict(
                    format!("{object} belongs to team {team}, and covers no host of app {}", spec.name),
                    "to use a file on the nodes, write its path: `{ cert = \"...\", key = \"...\" }`",
                ));
            }
        }
    }
    Ok(())
}

fn is_used(fleet: &Fleet, app: &AppName, object: &Object) -> bool {
    fleet.apps.get(app).is_some_and(|app| keys_of(&app.spec).any(|used| used == *object))
}

fn keys_of(spec: &AppSpec) -> impl Iterator<Item = Object> {
    flotilla_spec::resources(spec).into_iter().filter_map(|reference| match reference.resource {
        Resource::Secret(name, _) => Some(Object::Secret(name.to_owned())),
        Resource::Certificate(name, _) => Some(Object::Certificate(name.to_owned())),
        _ => None,
    })
}

/// Whether a reserved host of `app` belongs to a caller with this team and these app patterns. The app's labels are unknown.
pub(super) fn owns_reserved(team: Option<&str>, apps: &[String], app: &AppName, host: &ListenerHost) -> bool {
    host.team.as_deref() == team
        && (apps.is_empty() || apps.iter().any(|pattern| matches(pattern, app.as_str())))
}

pub(super) fn matches_any(spec: &AppSpec, apps: &[String]) -> bool {
    apps.iter().any(|pattern| match pattern.split_once('=') {
        Some((key, value)) => spec.labels.get(key).is_some_and(|label| label == value),
        None => matches(pattern, spec.name.as_str()),
    })
}

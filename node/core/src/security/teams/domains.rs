//! Which customer domains an app may have.

use std::collections::BTreeSet;

use flotilla_proxy::{Networks, certificate::CertificateInfo};
use flotilla_raft_store::{Fleet, Grant, Object, Origin, Team};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, covers};

use super::{
    Denial, Scope,
    conflicts::{Conflicts, default_app_hosts},
    denial::MissingGrant,
    granted_hosts, networks,
    pattern::is_narrower,
    scope::matches_any,
};

/// The one check for a domain that is added, moved, asked for or restored.
pub struct DomainAdmission<'a> {
    fleet: &'a Fleet,
    scope: &'a Scope,
    app: &'a AppName,
    conflicts: Conflicts<'a>,
    /// An app without `hosts` may serve a name with one of these, and a team's app would be given its key.
    imports: Vec<CertificateInfo>,
    default_sites: &'a BTreeSet<String>,
}

impl Scope {
    /// The scope of an app's `ask` endpoint. Whoever wrote the spec may be limited to that app.
    pub fn of_app(app: &AppName) -> Self {
        Self { apps: vec![app.to_string()], ..Self::default() }
    }

    /// The app of a team needs grants, regardless of who adds the domains. See [`DomainAdmission::new`] for `default_sites`.
    pub fn check_domains(
        &self,
        fleet: &Fleet,
        app: &AppName,
        hosts: &[String],
        default_sites: &BTreeSet<String>,
    ) -> Result<(), Denial> {
        self.check_app(fleet, app, None)?;
        let team = fleet.teams.team_of_app(app);
        if team.is_none() && self.apps.is_empty() {
            return Ok(());
        }
        let new =
            || hosts.iter().filter(|host| fleet.domains.get(host).is_none_or(|domain| domain.app != *app));
        // One error names all grants that are missing.
        let missing = missing_domains(fleet, app, new().map(String::as_str)).collect();
        Denial::if_missing(team.unwrap_or_default(), &Object::App(app.clone()), &missing)?;
        let admission = DomainAdmission::new(fleet, self, app, default_sites);
        new().try_for_each(|host| admission.check(host))
    }

    /// Checks that the caller may move, remove or retry the domains of `app`.
    pub fn check_domains_of(&self, fleet: &Fleet, app: &AppName) -> Result<(), Denial> {
        if !fleet.apps.contains_key(app) && (self.team.is_some() || self.is_limited_to_apps()) {
            let message = format!("app {app} is not restored yet");
            return Err(Denial::not_owner(message, "an operator can change its domains"));
        }
        self.check_app(fleet, app, None)
    }

    /// Whether a domain that the caller gives to `app` may get the traffic of `other`.
    pub fn may_take_from(&self, fleet: &Fleet, app: &AppName, other: &AppSpec) -> bool {
        fleet.teams.team_of_app(&other.name) == fleet.teams.team_of_app(app)
            && (self.apps.is_empty() || matches_any(other, &self.apps))
    }

    /// Whether the domain must be no site of another owner. An admin lifts that by granting the name, or by adding it to an
    /// app without a team.
    pub fn needs_unused_name(&self, fleet: &Fleet, app: &AppName, host: &str) -> bool {
        let team = fleet.teams.team_of_app(app);
        team.map_or(self.is_limited_to_apps(), |team| !is_granted_by_name(fleet, team, host))
    }
}

impl<'a> DomainAdmission<'a> {
    /// `default_sites` are those of the names to check that another owner's app without `hosts` has a certificate for. Only
    /// the nodes of that app know them.
    pub fn new(
        fleet: &'a Fleet,
        scope: &'a Scope,
        app: &'a AppName,
        default_sites: &'a BTreeSet<String>,
    ) -> Self {
        let team = fleet.teams.team_of_app(app);
        let conflicts = Conflicts::new(fleet, team, &[], |other| scope.may_take_from(fleet, app, other))
            .with_reserved(&scope.apps);
        let guards_imports = team.is_some() || conflicts.others_use_any_certificate();
        let imports = fleet.certificates.iter().take_while(|_| guards_imports).filter(|(name, it)| {
            it.origin == Origin::Imported
                && fleet.teams.team_of(&Object::Certificate((*name).clone())).is_none()
        });
        let imports =
            imports.filter_map(|(_, certificate)| CertificateInfo::of(&certificate.chain)).collect();
        Self { fleet, scope, app, conflicts, imports, default_sites }
    }

    pub fn check(&self, host: &str) -> Result<(), Denial> {
        let Self { fleet, scope, app, conflicts, imports, default_sites } = self;
        let team = fleet.teams.team_of_app(app).unwrap_or_default();
        let missing = missing_domains(fleet, app, [host].into_iter()).collect();
        Denial::if_missing(team, &Object::App(AppName::clone(app)), &missing)?;
        conflicts.check_domain(host).map_err(|conflict| domain_denial(app, host, conflict))?;
        let is_site = default_sites.contains(host) || imports.iter().any(|info| info.covers(host));
        if is_site && scope.needs_unused_name(fleet, app, host) {
            return Err(certificate_denial(fleet, app, host));
        }
        Ok(())
    }
}

pub(super) fn is_granted_by_name(fleet: &Fleet, team: &str, host: &str) -> bool {
    grants_for(fleet, team, host).any(|pattern| pattern != ANY_HOST)
}

/// Whether a pattern in the routes or certificates of an app without `hosts` counts as its site. A team needs no grant
/// for those, and must not be able to block all of `*.com`.
pub fn is_site_of(fleet: &Fleet, app: &AppName, pattern: &str) -> bool {
    let is_narrow = pattern.trim_start_matches("*.").contains('.') && !pattern.ends_with('*');
    is_narrow || fleet.teams.team_of_app(app).is_none()
}

pub fn certificate_denial(fleet: &Fleet, app: &AppName, host: &str) -> Denial {
    let help = grant_hint(fleet.teams.team_of_app(app), host);
    domain_denial(app, host, ("a certificate of another owner covers it".to_owned(), help))
}

/// Warns of each host that the routes of a default app have gained, and that a domain of another app keeps.
pub fn routes_behind_domains(before: &Fleet, after: &Fleet, app: &AppName) -> Vec<String> {
    let hosts = |fleet: &Fleet| {
        BTreeSet::from_iter(fleet.live_app(app).into_iter().flat_map(|it| default_app_hosts(&it.spec)))
    };
    let is_taken = |host: &&String| after.domains.get(host).is_some_and(|domain| domain.app != *app);
    let warning = |host| format!("app {app} gets no requests for {host}, which is a domain of another app");
    hosts(after).difference(&hosts(before)).filter(is_taken).map(warning).collect()
}

/// Whether the grants allow an app to have a domain. Unlike [`DomainAdmission`], this visits no other app.
pub fn grants_allow_domain(fleet: &Fleet, app: &AppName, host: &str) -> bool {
    missing_domains(fleet, app, [host].into_iter()).next().is_none()
        && check_rival_grants(fleet, fleet.teams.team_of_app(app), host).is_ok()
}

/// Fails if another team has a narrower grant for the name.
pub(super) fn check_rival_grants(
    fleet: &Fleet,
    team: Option<&str>,
    host: &str,
) -> Result<(), (String, String)> {
    let own = || team.into_iter().flat_map(|team| grants_for(fleet, team, host));
    let wins = |other: &&str| *other != ANY_HOST && own().all(|own| is_narrower(other, own));
    let rival =
        fleet.teams.iter().find_map(|(name, _)| Some((name, grants_for(fleet, name, host).find(wins)?)));
    rival.map_or(Ok(()), |(name, pattern)| {
        Err((format!("{pattern} is granted to team {name}"), grant_hint(team, host)))
    })
}

pub(super) fn missing_domains<'a>(
    fleet: &Fleet,
    app: &AppName,
    hosts: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = MissingGrant> {
    let team = fleet.teams.team_of_app(app);
    let lacks_grant =
        move |host: &&str| team.is_some_and(|team| grants_for(fleet, team, host).next().is_none());
    hosts.filter(lacks_grant).map(|host| MissingGrant {
        resource: format!("domain {host}"),
        grant: Grant::parse("domain", host).ok(),
        hint: Some("`--domain '*'` allows every name that is not granted to another team".to_owned()),
    })
}

pub(super) fn domain_denial(app: &AppName, host: &str, (reason, help): (String, String)) -> Denial {
    Denial::conflict(format!("app {app} cannot have domain {host}: {reason}"), &help)
}

/// Returns `None` if the app may connect to any address.
pub fn networks_of_app(fleet: &Fleet, app: &AppName) -> Option<Networks> {
    fleet.teams.get(fleet.teams.team_of_app(app)?).map(networks)
}

/// The patterns that allow a team to have this domain.
fn grants_for<'a>(fleet: &'a Fleet, team: &str, host: &str) -> impl Iterator<Item = &'a str> {
    let patterns =
        |team: &'a Team| team.grants.iter().filter_map(Grant::domain_pattern).chain(granted_hosts(team));
    fleet.teams.get(team).into_iter().flat_map(patterns).filter(move |pattern| covers(pattern, host))
}

pub(super) fn grant_hint(team: Option<&str>, host: &str) -> String {
    let Some(team) = team else { return "an admin can add it".to_owned() };
    format!("an admin can allow it with: flotilla team grant {team} --domain {host}")
}

//! Which customer domains an app may have.

use flotilla_proxy::{Networks, certificate::CertificateInfo};
use flotilla_raft_store::{Fleet, Grant, Object, Origin, Team};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, covers};

use super::{
    Denial, Scope, conflicts::Conflicts, denial::MissingGrant, granted_hosts, networks, scope::matches_any,
};

impl Scope {
    /// The app of a team needs grants, regardless of who adds the domains.
    pub fn check_domains(&self, fleet: &Fleet, app: &AppName, hosts: &[String]) -> Result<(), Denial> {
        self.check_app(fleet, app, None)?;
        let team = fleet.teams.team_of_app(app);
        if team.is_none() && self.apps.is_empty() {
            return Ok(());
        }
        let new =
            || hosts.iter().filter(|host| fleet.domains().get(host).is_none_or(|domain| domain.app != *app));
        let missing = missing_domains(fleet, app, new().map(String::as_str)).collect();
        Denial::if_missing(team.unwrap_or_default(), &Object::App(app.clone()), &missing)?;
        let is_own = |spec: &AppSpec| {
            fleet.teams.team_of_app(&spec.name) == team
                && (self.apps.is_empty() || matches_any(spec, &self.apps))
        };
        let conflicts = Conflicts::new(fleet, team, &[], is_own);
        let imports = team.map(|team| imports_of_others(fleet, team)).unwrap_or_default();
        new().try_for_each(|host| {
            conflicts.check_domain(host).map_err(|conflict| domain_denial(app, host, conflict))?;
            // An app without `hosts` may serve the name with it, and the team's app would get its key.
            match team.filter(|_| imports.iter().any(|info| info.covers(host))) {
                Some(team) if grants_for(fleet, team, host).all(|pattern| pattern == ANY_HOST) => {
                    let help =
                        format!("an admin can allow it with: flotilla team grant {team} --domain {host}");
                    Err(domain_denial(
                        app,
                        host,
                        ("a certificate of another owner covers it".to_owned(), help),
                    ))
                }
                Some(_) | None => Ok(()),
            }
        })
    }
}

pub(super) fn missing_domains<'a>(
    fleet: &Fleet,
    app: &AppName,
    hosts: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = MissingGrant> {
    hosts.filter(|host| !has_domain_grant(fleet, app, host)).map(|host| MissingGrant {
        resource: format!("domain {host}"),
        grant: Grant::parse("domain", host).ok(),
        hint: Some("`--domain '*'` allows every name that is not granted to another team".to_owned()),
    })
}

pub(super) fn domain_denial(app: &AppName, host: &str, (reason, help): (String, String)) -> Denial {
    Denial::conflict(format!("app {app} cannot have domain {host}: {reason}"), &help)
}

pub fn has_domain_grant(fleet: &Fleet, app: &AppName, host: &str) -> bool {
    fleet.teams.team_of_app(app).is_none_or(|team| grants_for(fleet, team, host).next().is_some())
}

/// The patterns that allow a team to have this domain.
pub(super) fn grants_for<'a>(fleet: &'a Fleet, team: &str, host: &str) -> impl Iterator<Item = &'a str> {
    let patterns =
        |team: &'a Team| team.grants.iter().filter_map(Grant::domain_pattern).chain(granted_hosts(team));
    fleet.teams.get(team).into_iter().flat_map(patterns).filter(move |pattern| covers(pattern, host))
}

fn imports_of_others(fleet: &Fleet, team: &str) -> Vec<CertificateInfo> {
    let is_foreign = |name: &str| fleet.teams.team_of(&Object::Certificate(name.to_owned())) != Some(team);
    let imports =
        fleet.certificates.iter().filter(|(name, it)| it.origin == Origin::Imported && is_foreign(name));
    imports.filter_map(|(_, certificate)| CertificateInfo::of(&certificate.chain)).collect()
}

/// Returns `None` if the app may connect to any address.
pub fn networks_of_app(fleet: &Fleet, app: &AppName) -> Option<Networks> {
    fleet.teams.get(fleet.teams.team_of_app(app)?).map(networks)
}

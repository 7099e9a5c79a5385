//! Which customer domains an app may have.

use flotilla_proxy::Networks;
use flotilla_raft_store::{Fleet, Grant, Object};
use flotilla_spec::{AppName, AppSpec, covers};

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
        let missing = new().filter(|host| !has_domain_grant(fleet, app, host)).map(|host| MissingGrant {
            resource: format!("domain {host}"),
            grant: Grant::parse("domain", host).ok(),
            hint: Some("`--domain '*'` allows every name that is not granted to another team".to_owned()),
        });
        Denial::if_missing(team.unwrap_or_default(), &Object::App(app.clone()), &missing.collect())?;
        let is_own = |spec: &AppSpec| {
            fleet.teams.team_of_app(&spec.name) == team
                && (self.apps.is_empty() || matches_any(spec, &self.apps))
        };
        let conflicts = Conflicts::new(fleet, team, &[], is_own);
        new().try_for_each(|host| {
            let denial = |(reason, help): (String, String)| {
                Denial::conflict(format!("app {app} cannot have domain {host}: {reason}"), &help)
            };
            conflicts.check_domain(host).map_err(denial)
        })
    }
}

pub fn has_domain_grant(fleet: &Fleet, app: &AppName, host: &str) -> bool {
    fleet.teams.team_of_app(app).and_then(|team| fleet.teams.get(team)).is_none_or(|team| {
        let mut patterns = team.grants.iter().filter_map(Grant::domain_pattern).chain(granted_hosts(team));
        patterns.any(|pattern| covers(pattern, host))
    })
}

/// Returns `None` if the app may connect to any address.
pub fn networks_of_app(fleet: &Fleet, app: &AppName) -> Option<Networks> {
    fleet.teams.get(fleet.teams.team_of_app(app)?).map(networks)
}

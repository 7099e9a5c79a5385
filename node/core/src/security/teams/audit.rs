//! Checks whether each team's existing apps and certificates still comply with the team's permissions and still do not
//! conflict with other apps. The permissions and the other apps may have changed since an app was applied.

use std::collections::BTreeMap;

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, Object};
use flotilla_spec::{ANY_HOST, AppSpec, Resource};

use super::{
    Denial, check_grants,
    conflicts::Conflicts,
    granted_hosts,
    keys::check_host_grants,
    pattern::{covers, is_narrower},
};

/// Returns the existing apps and certificates of teams that would be rejected if they were submitted now, each with the
/// reason. Either the team's current permissions do not allow them, or they conflict with other apps.
pub fn violations(fleet: &Fleet) -> BTreeMap<Object, Denial> {
    let mut by_team = BTreeMap::<_, Vec<_>>::new();
    for (object, team) in fleet.teams.objects() {
        by_team.entry(team).or_default().push(object);
    }
    let mut found = BTreeMap::new();
    for (team, objects) in by_team {
        let conflicts = Conflicts::of_team(fleet, team).ignoring_existing_use();
        let check_spec =
            |spec: &AppSpec| check_grants(fleet, team, spec).and_then(|()| conflicts.check_spec(spec));
        for object in objects {
            let checked = match object {
                Object::App(name) => {
                    let app = fleet.apps.get(name).filter(|app| !app.deleted);
                    app.into_iter()
                        .flat_map(|app| fleet.specs_in_use(app))
                        .try_for_each(|spec| check_spec(spec))
                }
                Object::Certificate(name) => {
                    let info = fleet
                        .certificates
                        .get(name)
                        .and_then(|certificate| CertificateInfo::of(&certificate.chain))
                        .unwrap_or_default();
                    check_host_grants(fleet, team, object, info.hosts.iter().map(String::as_str))
                }
                Object::Secret(_) => Ok(()),
            };
            found.extend(checked.err().map(|denial| (object.clone(), denial)));
        }
    }
    found
}

/// Describes the traffic that apps of other teams lose, because `team` has been granted a part of their hosts since `before`.
pub fn lost_traffic(before: &Fleet, fleet: &Fleet, team: &str) -> Vec<String> {
    let hosts_of = |fleet: &Fleet, team: &str| -> Vec<String> {
        fleet.teams.get(team).into_iter().flat_map(granted_hosts).map(str::to_owned).collect()
    };
    let (mut granted, mut claims, old) = (hosts_of(fleet, team), Vec::new(), hosts_of(before, team));
    granted.retain(|host| host != ANY_HOST && !old.contains(host));
    for app in fleet.apps.values().filter(|app| !app.deleted && !granted.is_empty()) {
        for reference in flotilla_spec::resources(&app.spec) {
            let Resource::Host(claim) = reference.resource else { continue };
            claims.push((&app.spec.name, claim));
        }
    }
    claims.dedup();
    let mut warnings = Vec::new();
    for host in &granted {
        let wider = Vec::from_iter(claims.iter().filter(|(_, claim)| covers(claim, host)));
        for (app, claim) in &wider {
            let is_served_by_it =
                is_narrower(host, claim) && !wider.iter().any(|(_, other)| is_narrower(other, claim));
            let owner = fleet
                .teams
                .team_of_app(app)
                .filter(|owner| is_served_by_it && !hosts_of(fleet, owner).contains(host));
            warnings.extend(owner.map(|owner| {
                format!(
                    "app {app} of team {owner} no longer gets the requests for {host}, and they fail until an app of team {team} serves it; \
                     to share it until then: flotilla team grant {owner} --host '{host}'"
                )
            }));
        }
    }
    warnings
}

//! Checks whether each team's existing apps and certificates still comply with the team's permissions and still do not
//! conflict with other apps. The permissions and the other apps may have changed since an app was applied.

use std::collections::BTreeMap;

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, Object};
use flotilla_spec::AppSpec;

use super::{Denial, check_grants, conflicts::Conflicts, keys::check_host_grants};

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

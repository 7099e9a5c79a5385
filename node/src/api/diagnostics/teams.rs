//! The findings that `flotilla check` reports about teams, and about deployers whose access is limited to some apps.

use flotilla_proxy::Proxy;
use flotilla_raft_store::Fleet;

use crate::{
    api::diagnostics::Finding,
    certificates::domains::default_apps,
    security::teams::{Denial, Visibility, violations},
};

pub(crate) fn findings(fleet: &Fleet, visibility: &Visibility) -> Vec<Finding> {
    let violations =
        violations(fleet).into_iter().filter(|(object, _)| visibility.shows_object(fleet, object));
    let apps = violations.map(|(_, denial)| violation(denial));
    let users = fleet.trust.iter().flat_map(|trust| &trust.users).filter(|_| visibility.team().is_none());
    let limited = users.filter(|(_, user)| user.team.is_none() && !user.apps.is_empty()).map(|(name, user)| Finding {
        is_problem: false,
        code: "W0740",
        message: format!(
            "user {name} is limited to the apps {} but is in no team, and can still reach: any target address (loopback \
             included); the Unix sockets, containers, files, probe commands and log outputs of the nodes; hosts, secrets \
             and certificates that no other app uses; all requests to a port that no other app has; and the specs and logs of all apps",
            user.apps.join(", ")
        ),
        help: format!("create a team with `flotilla team add`, then: flotilla cluster user add {name} --role deployer --team TEAM"),
    });
    apps.chain(limited).collect()
}

/// The conflicts with certificates, which may be files of this node.
pub(crate) fn local_findings(proxy: &Proxy, fleet: &Fleet, visibility: &Visibility) -> Vec<Finding> {
    let conflicts = default_apps::conflicts(proxy, fleet).into_iter();
    let visible = conflicts.filter(|(app, _)| visibility.shows_app(fleet, app.as_str()));
    visible.map(|(_, denial)| violation(denial)).collect()
}

fn violation(Denial { message, help, .. }: Denial) -> Finding {
    Finding { is_problem: false, code: "W0741", message, help }
}

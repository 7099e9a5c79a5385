//! Authorizes the resources that a requested change refers to, and limits what an API caller can see. These checks run
//! after the role check (`security/roles.rs`) has allowed the call itself. Performs no I/O.
//!
//! Two modules check the resources in an app spec. `grants` checks that the caller's team is permitted to use them, and
//! `conflicts` checks that no one else already uses them. For a user who is restricted to certain apps (`--app`)
//! instead of to a team, only `conflicts` applies.

use std::collections::BTreeMap;

use flotilla_proxy::{GroupConfig, Networks, certificate::CertificateInfo};
use flotilla_raft_store::{Fleet, Grant, Object, Origin, Quota, Team};

mod audit;
mod bundles;
mod conflicts;
mod denial;
mod domains;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
mod grants;
mod keys;
mod pattern;
mod permits;
mod scope;
#[cfg(test)]
mod tests;
mod visibility;

pub use audit::{ResolvedName, lost_traffic, new_violations, violations};
pub use bundles::{check_bundle_growth, check_bundle_size, replace_bundle_quota};
pub use conflicts::default_app_hosts;
pub use denial::Denial;
pub use domains::{
    DomainAdmission, certificate_denial, grants_allow_domain, is_site_of, networks_of_app,
    routes_behind_domains,
};
pub use grants::allows_certificate_file;
use grants::check_grants;
pub use keys::split_owner;
pub use permits::TeamPermits;
pub use scope::{Scope, check_new_owners, new_uses_of_teams};
pub use visibility::Visibility;

/// Returns the limits that the proxy enforces on each team's apps: the networks that they may connect to, their
/// total number of client connections, and the memory of their caches.
pub fn groups(fleet: &Fleet) -> BTreeMap<String, GroupConfig> {
    let group = |team: &Team| GroupConfig {
        networks: networks(team),
        max_connections: team
            .quotas
            .get(&Quota::Connections)
            .map_or(0, |max| usize::try_from(*max).unwrap_or(0)),
        max_cache_bytes: team.quotas.get(&Quota::CacheMemory).copied().unwrap_or(0),
        ..GroupConfig::default()
    };
    let mut groups: BTreeMap<_, _> =
        fleet.teams.iter().map(|(name, team)| (name.to_owned(), group(team))).collect();
    for (object, team) in fleet.teams.objects() {
        if let (Object::App(app), Some(group)) = (object, groups.get_mut(team)) {
            group.apps.insert(app.as_str().into());
        }
    }
    groups
}

fn networks(team: &Team) -> Networks {
    let nets = team
        .grants
        .iter()
        .filter_map(|grant| if let Grant::TargetNet(net) = grant { Some(*net) } else { None });
    Networks(nets.collect())
}

fn granted_hosts(team: &Team) -> impl Iterator<Item = &str> {
    team.grants
        .iter()
        .filter_map(|grant| if let Grant::Host(pattern) = grant { Some(pattern.as_str()) } else { None })
}

/// Returns the patterns that a team holds against wider ones of others. `--domain '*'` allows names, but holds none.
pub fn held_patterns(team: &Team) -> impl Iterator<Item = &str> {
    let domains = team.grants.iter().filter_map(Grant::domain_pattern);
    granted_hosts(team).chain(domains.filter(|pattern| *pattern != flotilla_spec::ANY_HOST))
}

/// Whether the cluster stores a certificate that covers one of the given hosts.
pub fn has_certificate_for(fleet: &Fleet, hosts: &[String]) -> bool {
    let imports = fleet.certificates.values().filter(|certificate| certificate.origin == Origin::Imported);
    let by_name = hosts.iter().filter_map(|host| fleet.certificate_for(host));
    let mut info = by_name.chain(imports).filter_map(|certificate| CertificateInfo::of(&certificate.chain));
    info.any(|info| hosts.iter().any(|host| info.covers(host.trim_matches(['[', ']']))))
}

fn has_port(team: &Team, port: u16) -> bool {
    team.grants
        .iter()
        .any(|grant| matches!(grant, Grant::Ports { first, last } if (*first..=*last).contains(&port)))
}

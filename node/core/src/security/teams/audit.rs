//! Checks whether each team's existing apps and certificates still comply with the team's permissions and still do not
//! conflict with other apps. The permissions and the other apps may have changed since an app was applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, Object, Origin};
use flotilla_spec::{ANY_HOST, AppName, Protocol, claims};

use super::{
    Denial,
    conflicts::Conflicts,
    denial::MissingGrant,
    domains::{domain_denial, missing_domains},
    grants::{missing_grants, missing_network},
    held_patterns,
    keys::missing_hosts,
    networks,
    pattern::{covers, is_narrower},
};

/// A name that an app connects to, which its spec alone does not show to be within its team's networks.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResolvedName {
    pub name: String,
    /// The app needs one of these.
    pub addresses: Vec<IpAddr>,
}

type ResolvedNames = BTreeMap<AppName, BTreeSet<ResolvedName>>;

/// Everything that an app or a certificate may not use.
#[derive(Default)]
struct Violations {
    missing: BTreeSet<MissingGrant>,
    /// By resource.
    conflicts: BTreeMap<String, Denial>,
}

/// Returns the existing apps and certificates of teams that would be rejected if they were submitted now, each with the
/// reason. Either the team's current permissions do not allow them, or they conflict with other apps.
pub fn violations(fleet: &Fleet) -> BTreeMap<Object, Denial> {
    new_violations(&Fleet::default(), fleet, &BTreeMap::new())
}

/// Like [`violations`], but without the resources that were already denied to the same object and team in `before`.
pub fn new_violations(before: &Fleet, fleet: &Fleet, names: &ResolvedNames) -> BTreeMap<Object, Denial> {
    let (mut earlier, mut found) = (audit(before, names), BTreeMap::new());
    for ((object, team), Violations { mut missing, mut conflicts }) in audit(fleet, names) {
        let known = earlier.remove(&(object, team)).unwrap_or_default();
        missing.retain(|one| !known.missing.contains(one));
        conflicts.retain(|resource, _| !known.conflicts.contains_key(resource));
        let denial = Denial::if_missing(team, object, &missing).err().or(conflicts.into_values().next());
        found.extend(denial.map(|denial| (object.clone(), denial)));
    }
    found
}

fn audit<'a>(fleet: &'a Fleet, names: &ResolvedNames) -> BTreeMap<(&'a Object, &'a str), Violations> {
    let mut by_team = BTreeMap::<_, Vec<_>>::new();
    for (object, team) in fleet.teams.objects() {
        by_team.entry(team).or_default().push(object);
    }
    let (mut found, mut domains) = (BTreeMap::new(), BTreeMap::<_, Vec<&str>>::new());
    for (host, domain) in fleet.domains.iter().take_while(|_| !by_team.is_empty()) {
        domains.entry(&domain.app).or_default().push(host);
    }
    for (team, objects) in by_team {
        let conflicts = Conflicts::of_team(fleet, team).ignoring_existing_use();
        let networks = fleet.teams.get(team).map(networks).unwrap_or_default();
        for object in objects {
            let own: &mut Violations = found.entry((object, team)).or_default();
            match object {
                Object::App(name) => {
                    let Some(app) = fleet.apps.get(name).filter(|app| !app.deleted) else { continue };
                    for spec in fleet.specs_in_use(app) {
                        own.missing.extend(missing_grants(fleet, team, spec));
                        own.conflicts.extend(conflicts.of_spec(spec));
                    }
                    let hosts = || domains.get(name).into_iter().flatten().copied();
                    own.missing.extend(missing_domains(fleet, name, hosts()));
                    own.conflicts.extend(hosts().filter_map(|host| {
                        let conflict = conflicts.check_domain(host).err()?;
                        Some((format!("domain {host}"), domain_denial(name, host, conflict)))
                    }));
                    for ResolvedName { name, addresses } in names.get(name).into_iter().flatten() {
                        own.missing.extend(missing_network(&networks, addresses).map(|grant| MissingGrant {
                            resource: format!("address {} of {name}", addresses[0]),
                            grant: Some(grant),
                            hint: None,
                        }));
                    }
                }
                Object::Certificate(name) => {
                    let info = fleet
                        .certificates
                        .get(name)
                        .filter(|certificate| certificate.origin == Origin::Imported)
                        .and_then(|certificate| CertificateInfo::of(&certificate.chain))
                        .unwrap_or_default();
                    own.missing = missing_hosts(fleet, team, info.hosts.iter().map(String::as_str));
                }
                Object::Secret(_) => {}
            }
        }
    }
    found
}

/// Describes the traffic that apps lose, because a part of their hosts has had other owners or they another team since `before`.
pub fn lost_traffic(before: &Fleet, fleet: &Fleet) -> Vec<String> {
    if fleet.teams.is_empty() {
        return Vec::new();
    }
    let (earlier, served) = (all_served(before), all_served(fleet));
    let (old, new) = (Owners::of(before, &earlier), Owners::of(fleet, &served));
    let kept = served.intersection(&earlier).filter_map(|one| Some((one, fleet.teams.team_of_app(one.app)?)));
    let all = Vec::from_iter(kept);
    let moved = Vec::from_iter(
        all.iter().copied().filter(|(one, team)| before.teams.team_of_app(one.app) != Some(*team)),
    );
    let mut warnings = BTreeSet::new();
    for host in BTreeSet::from_iter(old.by_host.keys().chain(new.by_host.keys())) {
        let affected = if old.by_host.get(host) == new.by_host.get(host) { &moved } else { &all };
        for (Served { app, port, host: claim }, team) in
            affected.iter().filter(|(one, _)| is_narrower(host, &one.host))
        {
            let is_between = |other: &Served<'_>| {
                other.port == *port && covers(&other.host, host) && is_narrower(&other.host, claim)
            };
            if !new.admit(host, app) && old.admit(host, app) && !served.iter().chain(&earlier).any(is_between)
            {
                let remedy = match new.by_host.get(host).is_some_and(BTreeSet::is_empty) {
                    true => format!("run: flotilla team grant {team} --host '{host}'"),
                    false => "add it to the app's `hosts`".to_owned(),
                };
                let warning = format!(
                    "app {app} of team {team} no longer gets the requests for {host} on port {port}, because it has another owner; \
                     to keep them, {remedy}"
                );
                // A catch-all app is the least likely to have had such requests.
                warnings.insert((claim == ANY_HOST, warning));
            }
        }
    }
    warnings.into_iter().map(|(_, warning)| warning).collect()
}

/// A host, a wildcard or a path prefix of an app.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Served<'a> {
    app: &'a AppName,
    port: u16,
    host: String,
}

fn all_served(fleet: &Fleet) -> BTreeSet<Served<'_>> {
    let mut served = BTreeSet::new();
    for spec in fleet.apps.values().filter(|app| !app.deleted).map(|app| &app.spec) {
        for listen in &spec.listen {
            let hosts = claims(spec, listen).into_iter();
            let hosts = hosts.filter(|host| host != ANY_HOST || listen.protocol == Protocol::Http);
            served.extend(hosts.map(|host| Served { app: &spec.name, port: listen.port, host }));
        }
    }
    served
}

/// The teams that own each host: those whose apps name it, or else those that are granted it. A host that only apps
/// without a team name belongs to no team.
struct Owners<'a> {
    fleet: &'a Fleet,
    by_host: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> Owners<'a> {
    fn of(fleet: &'a Fleet, served: &'a BTreeSet<Served<'a>>) -> Self {
        let (mut by_host, mut by_apps) =
            (BTreeMap::<_, BTreeSet<_>>::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for (name, team) in fleet.teams.iter() {
            for host in held_patterns(team) {
                by_host.entry(host).or_default().insert(name);
            }
        }
        for Served { app, host, .. } in served {
            by_host.entry(host.as_str()).or_default();
            if let Some(team) = fleet.teams.team_of_app(app) {
                by_apps.entry(host.as_str()).or_default().insert(team);
            }
        }
        by_host.extend(by_apps);
        by_host.remove(ANY_HOST);
        Self { fleet, by_host }
    }

    /// Whether the app may get the requests for `host` through a wider claim.
    fn admit(&self, host: &str, app: &AppName) -> bool {
        let wider = self.by_host.iter().filter(|(claim, _)| covers(claim, host));
        let narrowest = self.by_host.get(host).or_else(|| {
            Some(wider.reduce(|one, other| if is_narrower(other.0, one.0) { other } else { one })?.1)
        });
        self.fleet.teams.team_of_app(app).zip(narrowest).is_none_or(|(team, owners)| owners.contains(team))
    }
}

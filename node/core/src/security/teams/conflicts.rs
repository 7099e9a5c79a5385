//! Prevents an API caller with limited access from claiming or using resources that belong to others. Such a caller is
//! a team member, or a user with the deployer role who is limited to some apps with `--app`.
//!
//! A resource that the caller's apps already use in the same way stays allowed: either a more privileged user
//! configured it, or the caller's app used it first.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, Grant, GrantKind, ListenerHost, Object, Origin, Team};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, Reference, Resource, Usage, split_claim};

use super::{
    Denial,
    domains::{check_rival_grants, grant_hint, is_granted_by_name, is_site_of},
    granted_hosts, has_certificate_for, has_port, held_patterns,
    pattern::{covers, identified_app, is_narrower, normalize_path},
    scope::owns_reserved,
};
use crate::security::app_certificates;

const ADMIN_HINT: &str = "use one of your own, or have an admin apply the app once";

/// The hosts, ports and other resources used by the apps of one team or deployer, and those used by all other apps, for
/// detecting conflicts between them.
pub(super) struct Conflicts<'a> {
    fleet: &'a Fleet,
    /// The name and settings of the team whose apps are being checked for conflicts with other apps, such as a shared
    /// host name. `None` if the check is instead for a user whose access is restricted to certain apps.
    team: Option<(&'a str, &'a Team)>,
    own: UsedResources<'a>,
    others: UsedResources<'a>,
    /// The hosts in the routes of other teams' catch-all apps. They need no grant, and restrict only domains.
    sites_of_teams: UsedResources<'a>,
}

#[derive(Default)]
struct UsedResources<'a> {
    apps: BTreeSet<&'a AppName>,
    resources: BTreeSet<Resource<'a>>,
    hosts: BTreeSet<String>,
    files: BTreeSet<PathBuf>,
    /// The host patterns of a set of apps that have a wildcard or a path prefix, and so may overlap with other host
    /// names.
    wildcards: BTreeSet<String>,
    terminates_tls_for_hosts: bool,
}

impl<'a> Conflicts<'a> {
    /// Collects the hosts, ports and other resources that apps use, in order to check new specs for conflicts. The
    /// resources of the caller's own apps, selected by `is_own`, are kept separate from those of all other apps.
    /// `changed` holds the new app specs that the caller is applying together.
    pub(super) fn new(
        fleet: &'a Fleet,
        team: Option<&'a str>,
        changed: &[&'a AppSpec],
        is_own: impl Fn(&AppSpec) -> bool,
    ) -> Self {
        let (mut own, mut others) = (UsedResources::default(), UsedResources::default());
        let changed_names: BTreeSet<_> = changed.iter().map(|spec| &spec.name).collect();
        for app in fleet.apps.values().filter(|app| !app.deleted) {
            match is_own(&app.spec) {
                true => fleet.specs_in_use(app).for_each(|spec| own.add(spec)),
                // A host can move from one app to another in one apply.
                false if changed_names.contains(&app.spec.name) => {}
                false => fleet.specs_in_use(app).for_each(|spec| others.add(spec)),
            }
        }
        // A catch-all app on a port may name its hosts only in routes.
        let mut sites_of_teams = UsedResources::default();
        let foreign = fleet.apps.values().filter(|app| !app.deleted && !is_own(&app.spec));
        for spec in foreign.flat_map(|app| fleet.specs_in_use(app)) {
            for host in default_app_hosts(spec).filter(|host| is_site_of(fleet, &spec.name, host)) {
                match fleet.teams.team_of_app(&spec.name) {
                    None => others.add_host(spec, host),
                    owner if owner != team => sites_of_teams.add_host(spec, host),
                    Some(_) => {}
                }
            }
        }
        for spec in changed {
            match is_own(spec) {
                true => drop(own.apps.insert(&spec.name)),
                false => others.add(spec),
            }
        }
        let of_acme = app_certificates::acme_secrets(fleet);
        others.resources.extend(of_acme.map(|name| Resource::Secret(name, Usage::Credentials)));
        Self {
            fleet,
            team: team.and_then(|name| Some((name, fleet.teams.get(name)?))),
            own,
            others,
            sites_of_teams,
        }
    }

    pub(super) fn of_team(fleet: &'a Fleet, team: &'a str) -> Self {
        Self::new(fleet, Some(team), &[], |spec| fleet.teams.team_of_app(&spec.name) == Some(team))
    }

    /// Counts the hosts and domains of other owners' apps that are not restored yet as in use. `apps` are the patterns that
    /// the caller is limited to.
    pub(super) fn with_reserved(mut self, apps: &[String]) -> Self {
        let (fleet, team) = (self.fleet, self.team.map(|(name, _)| name));
        for (app, _) in fleet.port_reservations.iter() {
            for host in ListenerHost::awaiting_restore(fleet, app)
                .filter(|host| !owns_reserved(team, apps, app, host))
            {
                self.others.apps.insert(app);
                self.others.insert_host(host.host.clone());
            }
        }
        self
    }

    /// Makes this conflict check treat every resource in a spec, such as a host name or port, as newly requested.
    /// Resources that the caller's apps already use are then also checked against those of other teams.
    pub(super) fn ignoring_existing_use(self) -> Self {
        Self { own: UsedResources::default(), ..self }
    }

    /// Returns the resources of a spec that belong to others, each with its denial.
    pub(super) fn of_spec(&self, spec: &AppSpec) -> Vec<(String, Denial)> {
        let current = self
            .fleet
            .apps
            .get(&spec.name)
            .filter(|_| self.own.apps.contains(&spec.name))
            .map(|app| &*app.spec);
        let mut references = flotilla_spec::resources(spec);
        if self.team.is_none() {
            // On a port of its own, an app can respond for any host. A route for a host shows that it intends to.
            let existing: BTreeSet<_> = current.into_iter().flat_map(routed_hosts).collect();
            let added = routed_hosts(spec).filter(|host| !existing.contains(host));
            references.extend(
                added.map(|host| Reference { field: "route.match.host", resource: Resource::Host(host) }),
            );
        }
        let is_current = |resource: &Resource<'_>| {
            current
                .into_iter()
                .flat_map(flotilla_spec::resources)
                .any(|existing| existing.resource == *resource)
        };
        let mut found = Vec::new();
        for Reference { field, resource } in references {
            // An app's identity is not shared within the group: it would outlive the app, whose name others may then take.
            let is_already_used =
                self.own.resources.contains(&resource) && (!is_identity(&resource) || is_current(&resource));
            if !is_already_used && let Err((reason, help)) = self.check(spec, &resource) {
                let message = format!("app {} cannot use {resource} (`{field}`): {reason}", spec.name);
                found.push((resource.to_string(), Denial::conflict(message, &help)));
            }
        }
        found
    }

    fn check(&self, spec: &AppSpec, resource: &Resource<'_>) -> Result<(), ConflictError> {
        match (resource, self.team) {
            (Resource::Host(host), _) if is_identity_of(spec, host) => Ok(()),
            (Resource::Certificate(name, _), _)
                if is_identity_of(spec, app_certificates::host_of_name(name)) =>
            {
                Ok(())
            }
            (Resource::Host(host), _) => self.check_host(host),
            (Resource::DefaultHost(port), _) => self.check_default_host(*port),
            (Resource::Certificate(name, _), Some(_)) => self.check_managed_certificate(name),
            (Resource::Certificate(name, usage), None) => self.check_certificate(spec, name, *usage),
            (Resource::AnyCertificate, None) if self.others.terminates_tls_for_hosts => {
                reject("other apps have certificates", "set the app's `hosts`")
            }
            // Without a certificate for its hosts, the app would fall back to that of another app.
            (Resource::CertificateOfHosts(hosts), None)
                if self.others.terminates_tls_for_hosts
                    && !self.fleet.certificates.is_empty()
                    && !has_certificate_for(self.fleet, hosts) =>
            {
                reject(
                    "no certificate of the fleet covers the app's hosts",
                    "import one, set `tls.acme` or `tls.internal`, or name one in `tls.certificate`",
                )
            }
            (Resource::CertificateOfHosts(hosts), _) => self.check_certificate_owner(hosts),
            (Resource::Secret(name, usage), None) => {
                self.check_unowned(&Object::Secret((*name).to_owned()))?;
                check_shared(self.others.has_secret(name), *usage == Usage::TrustAnchor)
            }
            (Resource::File(path, usage), None) => check_shared(
                // The root of `files` is a directory.
                self.others.files.iter().any(|other| overlap(other, &normalize_path(path)))
                    || self
                        .name_of_file(&normalize_path(path))
                        .is_some_and(|name| self.others_use_certificate(name)),
                matches!(usage, Usage::TrustAnchor | Usage::ServeHosts),
            ),
            // A team needs grants for these. For a limited deployer `flotilla check` lists them.
            (Resource::AnyCertificate, _)
            | (Resource::Secret(..) | Resource::File(..), Some(_))
            | (
                Resource::Port(_)
                | Resource::CaBundle(_)
                | Resource::Address(_)
                | Resource::UnixSocket(_)
                | Resource::Containers(_)
                | Resource::KubernetesService(_)
                | Resource::ConsulService(_)
                | Resource::Command(_)
                | Resource::LogOutput(_)
                | Resource::Module(_)
                | Resource::Extension(_)
                | Resource::Nodes(_),
                _,
            ) => Ok(()),
        }
    }

    /// Checks that a host name in an app's spec does not belong to someone else. A host name belongs to the owner of
    /// the most specific host pattern that matches it. A team owns the patterns that were granted to it. A user whose
    /// access is limited to certain apps owns the wildcard hosts of those apps.
    pub(super) fn check_host(&self, host: &str) -> Result<(), ConflictError> {
        self.check_claims(host, "--host", |_| true)?;
        // Below a team's own grant, the domains of others keep their traffic, as their hosts do.
        let mut granted = self.team.into_iter().flat_map(|(_, team)| granted_hosts(team));
        let is_foreign = |app: &AppName| !self.own.apps.contains(app);
        let (domains, name) = (&self.fleet.domains, split_claim(host).0);
        let is_taken = match name.contains('*') {
            false => domains.get(name).is_some_and(|domain| is_foreign(&domain.app)),
            true if granted.any(|pattern| pattern != ANY_HOST && covers(pattern, host)) => false,
            true => domains.iter().any(|(other, domain)| {
                covers(name, other)
                    && is_foreign(&domain.app)
                    && (self.fleet.apps.contains_key(&domain.app) || self.others.apps.contains(&domain.app))
            }),
        };
        if is_taken {
            reject("another app has it as a customer's domain", "an operator can remove that domain")
        } else {
            Ok(())
        }
    }

    /// Another team's grant of all hosts does not stand in the way, or no domain could be added beside it.
    pub(super) fn check_domain(&self, host: &str) -> Result<(), ConflictError> {
        self.check_claims(host, "--domain", |grant| grant != ANY_HOST)?;
        let team = self.team.map(|(name, _)| name);
        if let Some(site) = self.sites_of_teams.overlapping(host).next()
            && !team.is_some_and(|team| is_granted_by_name(self.fleet, team, host))
        {
            return Err((format!("an app of another team serves {site}"), grant_hint(team, host)));
        }
        check_rival_grants(self.fleet, team, host)
    }

    fn check_claims(&self, host: &str, flag: &str, counts: fn(&str) -> bool) -> Result<(), ConflictError> {
        if identified_app(host).is_some() {
            return reject(
                "it is the identity of another app",
                "`upstream.tls.internal = true` presents the app's own",
            );
        }
        let claims: Vec<&str> = match self.team {
            Some((_, team)) => held_patterns(team).collect(),
            None => self.own.wildcards.iter().map(String::as_str).collect(),
        };
        let claims: Vec<&str> = claims.into_iter().filter(|claim| covers(claim, host)).collect();
        let beats = |other: &str| claims.iter().any(|claim| is_narrower(claim, other));
        let is_explicit = self.team.is_some() && claims.contains(&host);
        let help = || match self.team {
            Some((team, _)) => {
                format!("an admin can allow it with: flotilla team grant {team} {flag} '{host}'")
            }
            None => ADMIN_HINT.to_owned(),
        };

        if self.others.hosts.contains(host) {
            return reject("another app serves it", "remove it from that app first");
        }
        if !is_explicit && let Some(other) = self.others.overlapping(host).find(|other| !beats(other)) {
            return Err((format!("another app serves {other}"), help()));
        }
        for (name, team) in self.other_teams().filter(|_| !is_explicit) {
            // Teams with the same grant share it; the first app to use a host gets it.
            let is_shared = |other: &str| self.team.is_some() && claims.contains(&other);
            let overlaps = |other: &&str| counts(other) && (covers(other, host) || covers(host, other));
            if let Some(other) =
                held_patterns(team).filter(overlaps).find(|other| !beats(other) && !is_shared(other))
            {
                return Err((format!("{other} is granted to team {name}"), help()));
            }
        }
        Ok(())
    }

    /// Rejects a listener that accepts any certificate, if it could fall back to one whose key another team holds.
    fn check_certificate_owner(&self, hosts: &[String]) -> Result<(), ConflictError> {
        let (teams, team) = (&self.fleet.teams, self.team.map(|(name, _)| name));
        let foreign = self.fleet.certificates.iter().find(|(name, certificate)| {
            certificate.origin == Origin::Imported
                && app_certificates::is_foreign(teams, team, name)
                && CertificateInfo::of(&certificate.chain)
                    .is_some_and(|info| hosts.iter().any(|host| info.covers(host)))
        });
        match foreign {
            Some((name, _)) => Err((
                format!("certificate {name} of another team covers its hosts"),
                "set `tls.acme`, `tls.internal` or `tls.certificate`, or have an admin grant it with `--cert`"
                    .to_owned(),
            )),
            None => Ok(()),
        }
    }

    fn is_granted(&self, certificate: &str) -> bool {
        let grant = Grant::Named(GrantKind::Certificate, certificate.to_owned());
        self.team.is_some_and(|(_, team)| team.grants.contains(&grant))
    }

    /// Rejects an app without host names on a port that is shared with others. Such an app would be the port's
    /// catch-all, and would receive the requests for all hosts that no other app on the node serves.
    fn check_default_host(&self, port: u16) -> Result<(), ConflictError> {
        let has_all_hosts =
            self.team.is_some_and(|(_, team)| granted_hosts(team).any(|host| host == ANY_HOST));
        let is_shared = self.other_teams().any(|(_, team)| has_port(team, port))
            || self.others.resources.contains(&Resource::Port(port));
        if is_shared && !has_all_hosts {
            reject("the port is shared with others", "set the app's `hosts`, or use another port")
        } else {
            Ok(())
        }
    }

    /// Checks that a team may use a certificate that the cluster issues and renews. The team needs either permission to
    /// use that certificate, or permission to request a certificate for the same host name.
    fn check_managed_certificate(&self, name: &str) -> Result<(), ConflictError> {
        let is_managed = self
            .fleet
            .certificates
            .get(name)
            .is_some_and(|certificate| certificate.origin != Origin::Imported);
        let host = app_certificates::host_of_name(name);
        let needs_host = identified_app(host).is_some() || is_managed && !self.own.hosts.contains(host);
        match needs_host && !self.is_granted(name) {
            true => self.check_host(host),
            false => Ok(()),
        }
    }

    /// Checks that the API caller may reference the TLS certificate `name` in an app spec. An extra rule applies to a
    /// caller who may deploy only certain apps: if other apps also use the certificate, the caller may use it only for
    /// the hosts of the caller's own apps.
    fn check_certificate(&self, spec: &AppSpec, name: &str, usage: Usage) -> Result<(), ConflictError> {
        self.check_unowned(&Object::Certificate(name.to_owned()))?;
        let info =
            self.fleet.certificates.get(name).and_then(|certificate| CertificateInfo::of(&certificate.chain));
        let is_for_own_hosts = |info: &CertificateInfo| {
            spec.listen
                .iter()
                .flat_map(|listen| flotilla_spec::claims(spec, listen))
                .any(|claim| info.covers(split_claim(&claim).0))
        };
        if usage == Usage::ServeHosts && info.as_ref().is_none_or(is_for_own_hosts) {
            return Ok(());
        }
        let is_used_by_path = self.others.files.iter().any(|path| self.name_of_file(path) == Some(name));
        check_shared(is_used_by_path || self.others_use_certificate(name), false)?;
        let hosts = info.iter().flat_map(|info| &info.hosts).map(String::as_str);
        let is_own = |host: &str| self.own.hosts.contains(host) && identified_app(host).is_none();
        let mut hosts = hosts.chain([app_certificates::host_of_name(name)]).filter(|host| !is_own(host));
        hosts.try_for_each(|host| self.check_host(host))
    }

    /// Returns the certificate name that would select this file. Only the nodes know their certificate directories, so any
    /// directory counts.
    fn name_of_file<'p>(&self, path: &'p Path) -> Option<&'p str> {
        path.file_stem()?.to_str().filter(|name| !self.fleet.certificates.contains_key(*name))
    }

    fn check_unowned(&self, object: &Object) -> Result<(), ConflictError> {
        self.fleet
            .teams
            .team_of(object)
            .map_or(Ok(()), |team| reject(&format!("it belongs to team {team}"), ADMIN_HINT))
    }

    pub(super) fn others_use_certificate(&self, name: &str) -> bool {
        self.others.has(|usage| Resource::Certificate(name, usage))
    }

    pub(super) fn others_use_any_certificate(&self) -> bool {
        self.others.resources.contains(&Resource::AnyCertificate)
    }

    pub(super) fn others_use_secret(&self, name: &str) -> bool {
        self.others.has_secret(name)
    }

    /// Finds a host name that belongs to another app and that a certificate for `host` would also be valid for.
    pub(super) fn other_host_covered_by<'s>(&'s self, host: &'s str) -> Option<&'s str> {
        // The app with the whole host presents the certificate for the apps at its path prefixes.
        let is_at_own_host =
            |other: &str| self.own.hosts.contains(host) && split_claim(other).0 == host && other != host;
        self.others.overlapping(host).find(|other| covers(host, other) && !is_at_own_host(other))
    }

    fn other_teams(&self) -> impl Iterator<Item = (&'a str, &'a Team)> + use<'a> {
        let own = self.team.map(|(name, _)| name);
        self.fleet.teams.iter().filter(move |(name, _)| Some(*name) != own)
    }
}

/// The reason why a team, or a user who is restricted to certain apps, may not use a resource such as a host or port,
/// and a hint on what to do.
pub(super) type ConflictError = (String, String);

/// Returns the hosts in the routes of an app that also gets the unknown hosts of a port.
pub fn default_app_hosts(spec: &AppSpec) -> impl Iterator<Item = String> {
    let is_default = spec.listen.iter().any(|listen| flotilla_spec::claims(spec, listen).contains(ANY_HOST));
    routed_hosts(spec).filter(move |host| is_default && host != ANY_HOST)
}

fn routed_hosts(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.route
        .iter()
        .flat_map(|route| &route.matches.host)
        .map(|host| host.trim_end_matches('.').to_ascii_lowercase())
}

fn is_identity(resource: &Resource<'_>) -> bool {
    matches!(resource, Resource::Host(host) if identified_app(host).is_some())
        || matches!(resource, Resource::Certificate(name, _) if identified_app(app_certificates::host_of_name(name)).is_some())
}

fn is_identity_of(spec: &AppSpec, host: &str) -> bool {
    identified_app(host) == Some(spec.name.as_str())
}

fn reject(reason: &str, help: &str) -> Result<(), ConflictError> {
    Err((reason.to_owned(), help.to_owned()))
}

fn check_shared(is_used_by_others: bool, may_share: bool) -> Result<(), ConflictError> {
    if is_used_by_others && !may_share { reject("it is in use by others", ADMIN_HINT) } else { Ok(()) }
}

fn overlap(one: &std::path::Path, other: &std::path::Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

impl<'a> UsedResources<'a> {
    fn add(&mut self, spec: &'a AppSpec) {
        self.apps.insert(&spec.name);
        for Reference { resource, .. } in flotilla_spec::resources(spec) {
            if let Resource::Host(host) = &resource {
                self.add_host(spec, host.clone());
            } else if let Resource::File(path, _) = &resource {
                self.files.insert(normalize_path(path));
            }
            self.resources.insert(resource);
        }
    }

    fn add_host(&mut self, spec: &AppSpec, host: String) {
        self.terminates_tls_for_hosts |= spec.listen.iter().any(|listen| listen.tls.is_some());
        self.insert_host(host);
    }

    fn insert_host(&mut self, host: String) {
        if host.contains(['*', '/']) {
            self.wildcards.insert(host.clone());
        }
        self.hosts.insert(host);
    }

    /// Returns the apps' host patterns that overlap with `host`, meaning that one of the two matches everything that
    /// the other does. A pattern may have a wildcard or a path prefix.
    fn overlapping<'s>(&'s self, host: &'s str) -> impl Iterator<Item = &'s str> {
        let candidates = if host.contains(['*', '/']) { &self.hosts } else { &self.wildcards };
        let candidates = candidates.iter().chain(self.hosts.get(host)).map(String::as_str);
        candidates.filter(move |other| covers(other, host) || covers(host, other))
    }

    fn has_secret(&self, name: &str) -> bool {
        self.has(|usage| Resource::Secret(name, usage))
    }

    /// Whether any app in this set uses the given resource, such as a secret or certificate, for any purpose.
    fn has<'r>(&'r self, resource: impl Fn(Usage) -> Resource<'r>) -> bool {
        let resources: &BTreeSet<Resource<'r>> = &self.resources;
        Usage::ALL.into_iter().any(|usage| resources.contains(&resource(usage)))
    }
}

//! Checks the resources that an app spec refers to against those that its team has been granted permission to use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use flotilla_proxy::Networks;
use flotilla_raft_store::{Fleet, Grant, GrantKind, Object, Origin, Team, Teams};
use flotilla_spec::{
    ANY_HOST, AppName, AppSpec, Certificate, Listen, Reference, Resource, certificate_names, claims,
    split_claim,
};

use super::{
    Denial,
    denial::MissingGrant,
    granted_hosts, has_certificate_for, has_port, networks,
    pattern::{covers, identified_app, matches, matches_path},
};
use crate::security::{PREFIX, app_certificates};

/// Fails if the app spec uses a resource that the team has not been granted permission to use.
pub(super) fn check_grants(fleet: &Fleet, team: &str, spec: &AppSpec) -> Result<(), Denial> {
    Denial::if_missing(team, &Object::App(spec.name.clone()), &missing_grants(fleet, team, spec))
}

/// Returns the grant that is needed to reach a host, if none of its addresses is allowed.
pub(super) fn missing_network(networks: &Networks, addresses: &[IpAddr]) -> Option<Grant> {
    let first = addresses.first().filter(|_| !addresses.iter().any(|ip| networks.allows(*ip)))?;
    Some(Grant::TargetNet(Networks::destination(*first).into()))
}

/// Lists the resources, such as ports and secrets, that an app spec refers to but that the team has not been granted
/// permission to use. A team that does not exist has no permissions.
pub(super) fn missing_grants(fleet: &Fleet, team: &str, spec: &AppSpec) -> BTreeSet<MissingGrant> {
    let none = Team::default();
    let grants = Grants::new(fleet, team, fleet.teams.get(team).unwrap_or(&none));
    let certificates =
        spec.listen.iter().filter_map(|listen| grants.check_own_certificate(spec, listen).err());
    let references = flotilla_spec::resources(spec);
    references.iter().filter_map(|reference| grants.check(reference).err()).chain(certificates).collect()
}

struct Grants<'a> {
    fleet: &'a Fleet,
    name: &'a str,
    team: &'a Team,
    networks: Networks,
}

impl<'a> Grants<'a> {
    fn new(fleet: &'a Fleet, name: &'a str, team: &'a Team) -> Self {
        Self { fleet, name, team, networks: networks(team) }
    }

    fn check(&self, reference: &Reference<'_>) -> Result<(), MissingGrant> {
        let require = |is_granted: bool, grant: Grant| match is_granted {
            true => Ok(()),
            false => Err(MissingGrant::new(reference, Some(grant))),
        };
        let named = |kind, name: &str| require(self.has(kind, name), Grant::Named(kind, name.to_owned()));
        match &reference.resource {
            Resource::Port(port) => {
                require(has_port(self.team, *port), Grant::Ports { first: *port, last: *port })
            }
            Resource::Host(host) => require(self.has_host(host), Grant::Host(host.clone())),
            Resource::AnyCertificate => require(self.has_host(ANY_HOST), Grant::Host(ANY_HOST.to_owned())),
            // Without a matching certificate, clients would be served another app's certificate.
            Resource::CertificateOfHosts(hosts)
                if self.has_host(ANY_HOST) || has_certificate_for(self.fleet, hosts) =>
            {
                Ok(())
            }
            Resource::CertificateOfHosts(_) => Err(MissingGrant::new(reference, None)),
            Resource::Certificate(name, _) => require(
                self.may_use(Object::Certificate, GrantKind::Certificate, name)
                    || self.is_issued_for_team(name),
                Grant::Named(GrantKind::Certificate, (*name).to_owned()),
            ),
            Resource::Secret(name, _) => require(
                self.may_use(Object::Secret, GrantKind::Secret, name),
                Grant::Named(GrantKind::Secret, (*name).to_owned()),
            ),
            Resource::CaBundle(name) => named(GrantKind::Certificate, name),
            Resource::File(path, _) => named(GrantKind::File, path),
            Resource::UnixSocket(path) => named(GrantKind::UnixSocket, path),
            Resource::KubernetesService(service) => named(GrantKind::KubernetesService, service),
            Resource::ConsulService(service) => named(GrantKind::ConsulService, service),
            Resource::Command(program) => named(GrantKind::Command, program),
            Resource::LogOutput(output) => named(GrantKind::LogOutput, output),
            Resource::Extension(name) => named(GrantKind::Extension, name),
            // A container must have all the labels, so one granted label is enough.
            Resource::Containers(labels) => require(
                labels.iter().any(|label| self.has(GrantKind::ContainerLabel, label)),
                Grant::Named(
                    GrantKind::ContainerLabel,
                    labels.first().copied().unwrap_or_default().to_owned(),
                ),
            ),
            Resource::Address(host) => self.check_address(reference, host),
            Resource::Nodes(required) => self.check_nodes(required),
            // Whether the port is exclusive to the team depends on other apps: see `conflicts`.
            Resource::DefaultHost(_) => Ok(()),
            // A digest is known only to those who have the module. Its memory counts towards the quota.
            Resource::Module(_) => Ok(()),
        }
    }

    /// An app with a path prefix may do the TLS handshakes of its whole host. A certificate whose content the team chooses
    /// therefore needs a grant for the whole host, in a secret as in an import.
    fn check_own_certificate(&self, spec: &AppSpec, listen: &Listen) -> Result<(), MissingGrant> {
        let is_own = |certificate: &Certificate| {
            let chain = match certificate {
                Certificate::Named(name) => name,
                Certificate::Files(files) => &files.cert,
            };
            chain.strip_prefix(PREFIX).is_some_and(|name| {
                self.fleet.teams.team_of(&Object::Secret(name.to_owned())) == Some(self.name)
            })
        };
        if !listen.tls.iter().flat_map(|tls| &tls.certificate).any(is_own) {
            return Ok(());
        }
        for claim in claims(spec, listen) {
            let (host, prefix) = split_claim(&claim);
            if !prefix.is_empty() && !self.has_host(host) {
                return Err(MissingGrant {
                    resource: format!(
                        "its own certificate for all paths of {host} (`listen.tls.certificate`)"
                    ),
                    grant: None,
                    hint: Some(
                        "set `tls.acme` or `tls.internal`, or name a certificate that the team is granted"
                            .to_owned(),
                    ),
                });
            }
        }
        Ok(())
    }

    /// Checks that an upstream target's address is in a network that the team is permitted to use. For a host name,
    /// each node checks the addresses whenever it resolves the name.
    fn check_address(&self, reference: &Reference<'_>, host: &str) -> Result<(), MissingGrant> {
        let addresses = match host.parse::<IpAddr>() {
            Ok(ip) => vec![ip],
            Err(_) if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") => {
                vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
            }
            Err(_) if self.networks.0.is_empty() => {
                let hint = format!(
                    "an admin can grant the network of the targets with `flotilla team grant {} --target-net NETWORK`",
                    self.name
                );
                return Err(MissingGrant { hint: Some(hint), ..MissingGrant::new(reference, None) });
            }
            Err(_) => return Ok(()),
        };
        missing_network(&self.networks, &addresses)
            .map_or(Ok(()), |grant| Err(MissingGrant::new(reference, Some(grant))))
    }

    fn check_nodes(&self, required: &BTreeMap<String, String>) -> Result<(), MissingGrant> {
        for grant in &self.team.grants {
            if let Grant::NodeLabel { key, value } = grant
                && required.get(key) != Some(value)
            {
                return Err(MissingGrant {
                    resource: format!("nodes without the label {key}={value} (`placement.require`)"),
                    grant: None,
                    hint: Some(format!("add `placement.require = {{ {key:?} = {value:?} }}` to the app")),
                });
            }
        }
        Ok(())
    }

    fn has(&self, kind: GrantKind, name: &str) -> bool {
        // Log outputs may contain paths too.
        self.patterns(kind)
            .any(|pattern| pattern == name || is_glob(kind, pattern) && matches_path(pattern, name))
    }

    fn patterns(&self, wanted: GrantKind) -> impl Iterator<Item = &str> {
        self.team.grants.iter().filter_map(move |grant| match grant {
            Grant::Named(kind, pattern) => (*kind == wanted).then_some(pattern.as_str()),
            Grant::Host(_) | Grant::Ports { .. } | Grant::TargetNet(_) | Grant::NodeLabel { .. } => None,
        })
    }

    /// Whether the team is permitted to use a host name. Always true for a name of the form `APP.app.internal`, which
    /// identifies an app in the app's client certificate. The `conflicts` module checks separately that the team owns
    /// that app.
    fn has_host(&self, host: &str) -> bool {
        identified_app(host).is_some() || granted_hosts(self.team).any(|pattern| covers(pattern, host))
    }

    /// Whether the team owns a secret or certificate, or has been granted permission to use it. If another team owns
    /// it, the permission must name it exactly, not by a wildcard.
    fn may_use(&self, object: fn(String) -> Object, kind: GrantKind, name: &str) -> bool {
        match self.fleet.teams.team_of(&object(name.to_owned())) {
            Some(owner) => owner == self.name || self.patterns(kind).any(|pattern| pattern == name),
            None => self.patterns(kind).any(|pattern| allows_unowned(kind, pattern, name)),
        }
    }

    /// Whether the cluster obtained this certificate, through ACME or from its internal CA, for one of the team's
    /// hosts.
    fn is_issued_for_team(&self, name: &str) -> bool {
        let is_managed = self
            .fleet
            .certificates
            .get(name)
            .is_some_and(|certificate| certificate.origin != Origin::Imported);
        is_managed && self.has_host(app_certificates::host_of_name(name))
    }
}

/// Whether an app could name this certificate of the nodes' directory.
pub fn allows_certificate_file(teams: &Teams, app: &AppName, name: &str) -> bool {
    let allows = |grant: &Grant| matches!(grant, Grant::Named(kind @ GrantKind::Certificate, pattern) if allows_unowned(*kind, pattern, name));
    teams.team_of_app(app).and_then(|team| teams.get(team)).is_none_or(|team| team.grants.iter().any(allows))
}

fn allows_unowned(kind: GrantKind, pattern: &str, name: &str) -> bool {
    is_glob(kind, pattern) && matches(pattern, name)
        || kind == GrantKind::Certificate && certificate_names(pattern).any(|it| it == name)
}

/// Whether `*` in a grant matches any text. A leading `*.` is part of the name of a wildcard certificate.
fn is_glob(kind: GrantKind, pattern: &str) -> bool {
    kind != GrantKind::Certificate || !pattern.starts_with("*.")
}

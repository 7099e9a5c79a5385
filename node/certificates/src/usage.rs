//! Computes which certificate each app serves for each of its hosts, and why. Performs no I/O. The data plane uses the same
//! selection rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_api::v1;
use flotilla_node_core::security::{PREFIX, app_certificates};
use flotilla_proxy::certificate::{
    select::{Fit, Kind, Rank, Request, Validity},
    store::{Entry, Ranked, Store},
};
use flotilla_raft_store::{Fleet, Origin};
use flotilla_spec::{AppSpec, Certificate, Listen, Resource, certificate_names};

use crate::{desired, handshake};

/// A snapshot of the cluster's certificates, indexed so that a host's certificate is selected in the same way as on the
/// nodes.
pub(crate) struct Catalog<'a> {
    fleet: &'a Fleet,
    /// The cluster's certificates without their private keys, indexed for selection by host.
    pub(crate) store: Store,
    /// The current time, in seconds since the Unix epoch.
    now: i64,
}

/// The result of certificate selection for one host of an app.
pub(crate) struct HostSelection<'a> {
    pub(crate) app: &'a str,
    pub(crate) host: String,
    /// The certificate issuer that the app requests for this host; [`Origin::Imported`] if the cluster does not issue
    /// the certificate.
    origin: Origin,
    /// The cluster's certificates that cover the host, best match first.
    pub(crate) ranked: Ranked,
    /// Whether the listener also has certificates from files or secrets, besides those in the cluster's certificate
    /// store. Only the nodes that serve the app load such certificates, so this node may not know which hosts they
    /// cover.
    pub(crate) has_files: bool,
}

impl<'a> Catalog<'a> {
    pub(crate) fn new(fleet: &'a Fleet, now: i64) -> Self {
        let store = Store::default();
        app_certificates::set_owners(&store, fleet.teams.clone());
        for (name, certificate) in &fleet.certificates {
            let entry =
                Entry::new(name, app_certificates::kind_of(certificate.origin), &certificate.chain, &[]);
            entry.into_iter().for_each(|entry| store.insert(entry));
        }
        Self { fleet, store, now }
    }

    /// Returns the certificates selected for each host name of each app, covering both the spec that the app is serving
    /// and its latest spec.
    pub(crate) fn hosts(&self) -> Vec<HostSelection<'a>> {
        let mut all: Vec<HostSelection<'_>> = self.specs().flat_map(|spec| self.hosts_of(spec)).collect();
        all.sort_by(|one, other| one.key().cmp(&other.key()));
        all.dedup_by(|one, other| one.key() == other.key());
        all
    }

    /// Returns the apps that use each certificate, by certificate name. `hosts` holds the certificates selected for
    /// each app's host names, as returned by [`Self::hosts`].
    pub(crate) fn apps_by_certificate(
        &self,
        hosts: &[HostSelection<'a>],
    ) -> BTreeMap<String, BTreeSet<&'a str>> {
        let mut users = BTreeMap::<_, BTreeSet<_>>::new();
        let mut add = |name: &str, app| users.entry(name.to_owned()).or_default().insert(app);
        for selection in hosts {
            let best = selection.ranked.first().map(|(rank, _)| *rank);
            for (_, entry) in selection.ranked.iter().filter(|(rank, _)| Some(*rank) == best) {
                add(&entry.name, selection.app);
            }
            if best.is_none() && selection.origin == Origin::Ordered {
                add(&selection.host, selection.app);
            }
        }
        for (name, _) in self.fleet.certificates.iter().filter(|(_, it)| it.origin == Origin::Imported) {
            self.fleet.domains.get(name).map(|domain| add(name, domain.app.as_str()));
        }
        for spec in self.specs() {
            for reference in flotilla_spec::resources(spec) {
                if let Resource::Certificate(name, _) = reference.resource {
                    add(name, spec.name.as_str());
                } else if reference.resource == Resource::AnyCertificate {
                    for name in self.fleet.certificates.keys() {
                        add(name, spec.name.as_str());
                    }
                }
            }
        }
        users
    }

    /// Describes the TLS certificate that clients get for each of `hosts`, a list returned by [`Self::hosts`]. Several
    /// apps can share a host under different path prefixes. The certificate is then that of the one app that handles
    /// the host's TLS handshakes.
    pub(crate) fn served(&self, hosts: &[HostSelection<'a>]) -> Vec<v1::HostCertificate> {
        let handshakes = handshake::of_prefixes(self, &self.fleet.teams);
        let describe = |own: &HostSelection<'a>| {
            let served = handshakes.get(&(own.app, own.host.clone())).unwrap_or(own);
            let mut reason = self.reason(served);
            if served.app != own.app {
                reason = format!("that of app `{}`, which does the TLS handshake: {reason}", served.app);
            }
            let certificate = served.ranked.first().map(|(_, entry)| entry.name.clone());
            v1::HostCertificate {
                app: own.app.to_owned(),
                host: own.host.clone(),
                certificate: certificate.unwrap_or_default(),
                reason,
                has_problem: served.has_problem(),
            }
        };
        hosts.iter().map(describe).collect()
    }

    /// Explains why a host's certificate was selected, or why the host has none.
    pub(crate) fn reason(&self, selection: &HostSelection<'_>) -> String {
        let waiting = || desired::missing_reason(self.fleet, &selection.host, selection.origin);
        let Some((rank, _)) = selection.ranked.first() else {
            return match (selection.origin, selection.has_files) {
                (Origin::Ordered | Origin::Internal, _) => format!("waiting: {}", waiting()),
                (Origin::Imported, true) => "depends on the files and secrets on each node".to_owned(),
                (Origin::Imported, false) => "none of the app's certificates covers the host".to_owned(),
            };
        };
        let kind = match (rank.kind, selection.origin) {
            (Kind::Imported, Origin::Imported | Origin::Ordered) if rank.fit == Fit::OtherKind => {
                "imported by another team"
            }
            (Kind::Imported, Origin::Imported) => "provided",
            (Kind::Imported, Origin::Ordered | Origin::Internal) => "imported for this host",
            (Kind::Acme, _) => "from ACME",
            (Kind::Internal, _) => "from the internal CA",
        };
        let has_candidate_with =
            |validity| selection.ranked.iter().any(|(other, _)| other.validity == validity);
        let remarks = [
            (rank.is_wildcard, "matched by a wildcard".to_owned()),
            (rank.validity == Validity::Expired, "expired, and there is no valid one".to_owned()),
            (rank.validity == Validity::NotYetValid, "not valid yet, and there is no valid one".to_owned()),
            (
                rank.validity == Validity::Valid && has_candidate_with(Validity::Expired),
                "another one has expired".to_owned(),
            ),
            (
                selection.has_files && rank.kind != Kind::Imported,
                "unless the node has a file for the host".to_owned(),
            ),
        ];
        let mut parts = vec![kind.to_owned()];
        parts.extend(remarks.into_iter().filter_map(|(applies, remark)| applies.then_some(remark)));
        parts.extend(
            (!selection.is_requested(*rank))
                .then(|| format!("until the requested kind is issued: {}", waiting())),
        );
        parts.join(", ")
    }

    pub(crate) fn specs(&self) -> impl Iterator<Item = &'a AppSpec> + use<'a> {
        let fleet = self.fleet;
        fleet
            .apps
            .values()
            .filter(|app| !app.deleted)
            .flat_map(|app| fleet.specs_in_use(app))
            .map(|spec| &**spec)
    }

    fn hosts_of(&self, spec: &'a AppSpec) -> Vec<HostSelection<'a>> {
        let required = app_certificates::required_hosts(spec);
        let mut all =
            Vec::from_iter(required.map(|(host, origin)| self.by_request(spec.name.as_str(), host, origin)));
        for listen in
            spec.listen.iter().filter(|it| it.tls.is_some() && app_certificates::origin_of(it).is_none())
        {
            let hosts = spec.served_hosts(listen);
            all.extend(hosts.into_iter().map(|host| self.select(spec, listen, host)));
        }
        all
    }

    fn by_request(&self, app: &'a str, host: String, origin: Origin) -> HostSelection<'a> {
        let ranked = self.store.for_app(app).select(&host, desired::request_of(origin), self.now);
        HostSelection { app, ranked, host, origin, has_files: origin == Origin::Imported }
    }

    /// Returns the certificate that a spec refers to by this name.
    pub(crate) fn named(&self, written: &str) -> Option<Arc<Entry>> {
        certificate_names(written).find_map(|name| self.store.get(name))
    }

    /// Selects the certificate that a listener has for a host.
    pub(crate) fn select(&self, spec: &'a AppSpec, listen: &Listen, host: String) -> HostSelection<'a> {
        let app = spec.name.as_str();
        let Some(listed) = listen.tls.as_ref().map(|tls| &tls.certificate).filter(|all| !all.is_empty())
        else {
            return self.by_request(
                app,
                host,
                app_certificates::origin_of(listen).unwrap_or(Origin::Imported),
            );
        };
        let stored = |certificate: &Certificate| match certificate {
            Certificate::Named(name) if !name.starts_with(PREFIX) => self.named(name),
            Certificate::Named(_) | Certificate::Files(_) => None,
        };
        let covering = listed.iter().filter_map(stored).filter(|entry| entry.facts.covers(&host));
        let mut ranked: Ranked = covering
            .map(|entry| (Rank::listed(entry.validity(self.now), !entry.facts.hosts.contains(&host)), entry))
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        let has_files = listed.iter().any(|certificate| stored(certificate).is_none());
        HostSelection { app, host, origin: Origin::Imported, ranked, has_files }
    }
}

impl HostSelection<'_> {
    pub(crate) fn key(&self) -> (&str, &str, Request) {
        (self.app, &self.host, desired::request_of(self.origin))
    }

    fn is_requested(&self, rank: Rank) -> bool {
        rank.fit == Fit::Requested || self.origin == Origin::Imported
    }

    /// Returns the certificate selected for the host if clients can be expected to accept it: it comes from the source
    /// that the app requested, such as ACME, is currently valid, and is usable for server authentication.
    pub(crate) fn usable(&self) -> Option<&Entry> {
        let (rank, entry) = self.ranked.first()?;
        (self.is_requested(*rank) && rank.validity == Validity::Valid && !entry.facts.is_not_for_servers)
            .then_some(entry)
    }

    /// Whether a host name is known to have no TLS certificate that clients accept. Only certificates stored in the
    /// cluster can be checked, not certificate files on the nodes.
    pub(crate) fn has_problem(&self) -> bool {
        self.usable().is_none() && !(self.has_files && self.ranked.is_empty())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use flotilla_raft_store::{Blob, Timestamp};
    use flotilla_test_tls::Params;
    use rcgen::date_time_ymd;

    use super::*;
    use crate::desired::tests::add_app;

    /// The fixed current time in certificate tests: 1 July 2025, in seconds since the Unix epoch.
    pub(crate) const NOW: i64 = 1_751_328_000;

    /// Builds a self-signed PEM test certificate for `host` that is valid for one year from 1 January of `year`.
    pub(crate) fn chain(host: &str, year: i32) -> String {
        let validity = (date_time_ymd(year, 1, 1), date_time_ymd(year + 1, 1, 1));
        Params::leaf(&[host])
            .with(|params| (params.not_before, params.not_after) = validity)
            .self_signed()
            .pem()
    }

    pub(crate) fn fleet() -> Fleet {
        let mut fleet = Fleet::default();
        for (name, hosts, tls) in [
            ("all", "", ""),
            ("any", "'shop.example', 'file.example'", ""),
            ("named", "'shop.example', 'blog.example'", "certificate = 'new'"),
            ("public", "'a.corp.example', 'b.corp.example'", "acme = true"),
            ("previews", "'*.corp.example'", "internal = true"),
        ] {
            let listen = format!("{{ port = 443, protocol = 'http', hosts = [{hosts}], tls = {{ {tls} }} }}");
            add_app(&mut fleet, &format!("[[app]]\nname = '{name}'\nlisten = [{listen}]\ntargets = ['a:1']"));
        }
        for (name, host, year, origin) in [
            ("expired", "shop.example", 2024, Origin::Imported),
            ("new", "shop.example", 2025, Origin::Imported),
            ("bought", "a.corp.example", 2025, Origin::Imported),
            ("a.corp.example", "a.corp.example", 2025, Origin::Ordered),
            ("*.corp.example", "*.corp.example", 2025, Origin::Internal),
        ] {
            let (chain, key, since) = (chain(host, year), Blob::default(), Timestamp(0));
            let certificate = flotilla_raft_store::Certificate { chain, key, origin, directory: None, since };
            fleet.certificates.insert(name.to_owned(), Arc::new(certificate));
        }
        fleet
    }

    #[test]
    fn an_app_below_a_path_prefix_is_listed_with_the_certificate_that_its_clients_get() {
        let mut fleet = fleet();
        let api = "[[app]]\nname = 'api'\nlisten = ['https:443']\nhosts = ['a.corp.example/api']\ntls.internal = true\ntargets = ['a:1']";
        add_app(&mut fleet, api);
        let catalog = Catalog::new(&fleet, NOW);
        let served = catalog.served(&catalog.hosts());
        let v1::HostCertificate { certificate, reason, .. } =
            served.iter().find(|host| host.app == "api").unwrap();
        assert_eq!(certificate, "a.corp.example");
        assert_eq!(reason, "that of app `public`, which does the TLS handshake: from ACME");
    }

    #[test]
    fn each_host_has_its_certificate_and_a_reason() {
        let fleet = fleet();
        let catalog = Catalog::new(&fleet, NOW);
        let hosts = catalog.hosts();
        let line = |selection: &HostSelection<'_>| {
            let name = selection.ranked.first().map_or("-", |(_, entry)| &entry.name);
            let mark = if selection.has_problem() { "!" } else { "" };
            format!("{} {}: {name}{mark} {}", selection.app, selection.host, catalog.reason(selection))
        };
        assert_eq!(
            hosts.iter().map(line).collect::<Vec<_>>(),
            [
                "any file.example: - depends on the files and secrets on each node",
                "any shop.example: new provided, another one has expired",
                "named blog.example: -! none of the app's certificates covers the host",
                "named shop.example: new provided",
                "previews *.corp.example: *.corp.example from the internal CA",
                "public a.corp.example: a.corp.example from ACME",
                "public b.corp.example: -! waiting: no CA is configured: add an `[acme]` section to a spec",
            ]
        );
        let users = catalog.apps_by_certificate(&hosts);
        for (name, apps) in [
            ("expired", &["all"][..]),
            ("new", &["all", "any", "named"]),
            ("bought", &["all"]),
            ("*.corp.example", &["all", "previews"]),
        ] {
            assert_eq!(users[name].iter().copied().collect::<Vec<_>>(), apps, "{name}");
        }
    }

    #[test]
    fn with_any_set_of_certificates_the_one_that_is_served_is_renewed_and_no_other() {
        let stored = [
            ("a.test", "a.test", 2025, Origin::Ordered),
            ("*.test~acme", "*.test", 2025, Origin::Ordered),
            ("a.test~internal", "a.test", 2025, Origin::Internal),
            ("*.test", "*.test", 2025, Origin::Internal),
            ("b.test", "b.test", 2025, Origin::Ordered),
            ("bought", "a.test", 2025, Origin::Imported),
            ("expired", "a.test", 2024, Origin::Imported),
        ]
        .map(|(name, host, year, origin)| {
            let (chain, key, since) = (chain(host, year), Blob::default(), Timestamp(0));
            (
                name.to_owned(),
                Arc::new(flotilla_raft_store::Certificate { chain, key, origin, directory: None, since }),
            )
        });
        for more in ["['a.test']", "['A.test/x']", "['*.test']", "['a.test']\ntls.certificate = 'a.test'"] {
            let mut empty = Fleet::default();
            add_app(
                &mut empty,
                &format!("[[app]]\nname = 'web'\nlisten = ['https:443']\ntargets = ['a:1']\nhosts = {more}"),
            );
            for subset in 1..1_u32 << stored.len() {
                let mut fleet = empty.clone();
                for (_, (name, it)) in stored.iter().enumerate().filter(|(bit, _)| subset & (1 << bit) != 0) {
                    fleet.certificates.insert(name.clone(), Arc::clone(it));
                }
                let hosts = Catalog::new(&fleet, NOW).hosts();
                let served = hosts[0].usable().filter(|entry| entry.kind != Kind::Imported);
                let served =
                    served.map(|it| (it.facts.hosts[0].clone(), fleet.certificates[&it.name].origin));
                let renewed = desired::for_fleet(&fleet);
                if more == "['*.test']" && served.is_none() {
                    assert_eq!(
                        renewed.keys().any(|(host, _)| host == "b.test"),
                        fleet.certificates.contains_key("b.test")
                    );
                } else {
                    assert!(renewed.keys().eq(&served), "{more} {subset:b}: {renewed:?}");
                }
                assert!(desired::may_differ(&empty, &fleet, &renewed));
                assert!(desired::may_differ(&fleet, &empty, &BTreeMap::new()));
            }
        }
    }
}

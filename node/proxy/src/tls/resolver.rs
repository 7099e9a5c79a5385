//! Selects the certificate for a ClientHello, by the rule in [`flotilla_net::certificate::select`].

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use flotilla_net::{
    certificate::{
        self,
        select::{Candidate, Kind, Rank, Request, rank},
        store::{Entry, Ranked, Store, wildcard_of},
    },
    metrics,
};
use flotilla_rules::{
    domains::AppDomains,
    model::{CertificateSource, TlsSettings},
};
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{files, load};

/// Maximum number of certificates from a certificate store to consider as defaults for a client whose SNI is missing or
/// unknown.
const DEFAULTS_MAX: usize = 16;

/// The certificates of one port. A host may have several, for clients that support only some kinds of keys.
#[derive(Debug)]
pub(super) struct Resolver {
    /// The certificates listed in the port's TLS configuration, in the configured order.
    listed: Vec<Arc<Entry>>,
    /// The certificates listed in the TLS configuration, indexed by host name or wildcard.
    by_host: HashMap<String, Vec<Arc<Entry>>>,
    stores: Vec<StoreHosts>,
    domains: Option<AppDomains>,
    pub(super) directory: load::DirectoryFiles,
}

/// The host names for which a port loads its certificates from a certificate store.
#[derive(Debug)]
struct StoreHosts {
    store: Store,
    request: Request,
    ordered: Arc<[String]>,
    set: HashSet<String>,
}

impl Resolver {
    /// Loads the certificates of a port's TLS configuration. Fails if no certificate of any kind is available for the
    /// port's hosts.
    pub(super) fn load(config: &TlsSettings, previous: Option<&Resolver>) -> Result<Resolver, String> {
        let (listed, directory) = load::load(config, previous.map(|previous| &previous.directory))?;
        for entry in &listed {
            metrics::certificate(&entry.name, entry.facts.not_before, entry.facts.not_after);
        }
        let mut by_host = HashMap::<_, Vec<_>>::new();
        for entry in &listed {
            for host in &entry.facts.hosts {
                by_host.entry(host.clone()).or_default().push(Arc::clone(entry));
            }
        }
        let stores = config.certificates.iter().filter_map(|source| match source {
            CertificateSource::ByHost { store, request, hosts } => Some(StoreHosts {
                store: store.clone(),
                request: *request,
                ordered: Arc::clone(hosts),
                set: hosts.iter().cloned().collect(),
            }),
            CertificateSource::Files { .. }
            | CertificateSource::Named { .. }
            | CertificateSource::Directory(_)
            | CertificateSource::FirstOf(_)
            | CertificateSource::Stored { .. } => None,
        });
        let resolver = Resolver {
            listed,
            by_host,
            stores: stores.collect(),
            domains: config.domains.clone(),
            directory,
        };
        // A stored app may have only certificates of another kind. It must still start; its hosts then wait for
        // a certificate of the requested kind.
        let has_any_kind = |source_hosts: &StoreHosts| {
            source_hosts
                .ordered
                .iter()
                .any(|host| !source_hosts.store.select(host, Request::Any, certificate::now()).is_empty())
        };
        let can_start = !resolver.find(None).is_empty() || resolver.stores.iter().any(has_any_kind);
        if can_start {
            Ok(resolver)
        } else {
            Err(resolver.directory.fault().unwrap_or_else(|| files::no_certificate_error(config)))
        }
    }

    /// Returns the certificates for a server name, the best first. rustls passes the name in lower case.
    pub(super) fn find(&self, name: Option<&str>) -> Vec<Arc<Entry>> {
        let now = certificate::now();
        let name = name.map(|name| name.strip_suffix('.').unwrap_or(name));
        let found = name.map(|name| self.covering(name, now)).unwrap_or_default();
        // A host whose certificate is still pending must not get that of another customer.
        let is_pending = |name| {
            let mut managed = self.stores.iter().filter(|source_hosts| source_hosts.request != Request::Any);
            managed.any(|source_hosts| source_hosts.has(name) || self.domains_with(name).is_some())
        };
        match found.is_empty() && !name.is_some_and(is_pending) {
            true => self.defaults(now),
            false => found.into_iter().map(|(_, entry)| entry).collect(),
        }
    }

    /// Returns the rank of the best certificate for a host name or IP address; `None` if none covers it.
    pub(super) fn best(&self, host: &str) -> Option<Rank> {
        self.covering(host, certificate::now()).first().map(|(rank, _)| *rank)
    }

    /// Returns the hosts and wildcards of the files, and of the certificates that the spec names.
    pub(super) fn listed_hosts(&self) -> impl Iterator<Item = &String> {
        self.by_host.keys()
    }

    /// Returns the TLS certificates currently served to clients, possibly with duplicates. `scanned` records the
    /// certificate stores that have already been read in full, so that each is read only once.
    pub(super) fn served(&self, scanned: &mut Vec<Store>) -> Vec<Arc<Entry>> {
        let now = certificate::now();
        let mut hosts: Vec<String> = self.by_host.keys().cloned().collect();
        for source_hosts in &self.stores {
            hosts.extend(source_hosts.ordered.iter().cloned());
            if source_hosts.ordered.is_empty() && !scanned.contains(&source_hosts.store) {
                scanned.push(source_hosts.store.clone());
                hosts.extend(source_hosts.store.hosts());
            }
        }
        let mut served: Vec<_> =
            self.listed.iter().filter(|entry| entry.facts.hosts.is_empty()).cloned().collect();
        for host in hosts {
            let ranked = self.covering(&host, now);
            let best = ranked.first().map(|(rank, _)| *rank);
            served.extend(ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, entry)| entry));
        }
        served
    }

    fn covering(&self, name: &str, now: i64) -> Ranked {
        let mut ranked: Ranked =
            self.stores.iter().flat_map(|source_hosts| source_hosts.select(name, now)).collect();
        // An apply has checked the certificates that the app names, and those of its hosts, but not those of a domain.
        let unchecked = self.domains_with(name).zip(self.stores.first()).filter(|(_, it)| !it.has(name));
        for pattern in [Some(name), wildcard_of(name).as_deref()].into_iter().flatten() {
            let listed = self.by_host.get(pattern).into_iter().flatten();
            let listed =
                listed.filter(|it| unchecked.is_none_or(|(domains, _)| domains.allows_file(&it.name)));
            ranked.extend(
                listed.map(|entry| (Rank::listed(entry.validity(now), pattern != name), Arc::clone(entry))),
            );
        }
        ranked.extend(self.of_domain(name, now).unwrap_or_default());
        if let Some((_, StoreHosts { store, .. })) = unchecked {
            // A domain's own certificate is never an import.
            ranked.retain(|(_, entry)| !store.is_of_another_owner(entry));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked
    }

    fn domains_with(&self, name: &str) -> Option<&AppDomains> {
        self.domains.as_ref().filter(|domains| domains.contains(name))
    }

    /// Returns a customer domain's own certificate, and those that it would get as one of the app's hosts.
    fn of_domain(&self, name: &str, now: i64) -> Option<Ranked> {
        let managed = self.stores.first().filter(|source_hosts| source_hosts.request != Request::Any)?;
        let (domains, StoreHosts { store, request, .. }) = (self.domains_with(name)?, managed);
        let own = domains.all.certificate(name).and_then(|entry| {
            let (kind, validity) = (entry.kind, entry.validity(now));
            let candidate =
                Candidate { kind, validity, is_wildcard: false, is_named_for_host: true, is_removed: false };
            // When an app changes its CA, no rollout waits for the domains. Their clients trust the old one.
            let until_replaced = || rank(Request::Any, Candidate { is_removed: true, ..candidate });
            Some((rank(*request, candidate).or_else(until_replaced)?, entry))
        });
        Some(own.into_iter().chain(store.select(name, *request, now)).collect())
    }

    /// Returns the default certificates, for a client that sends no SNI or an unknown name: those of the first
    /// configured host name that has a certificate. If there is no such host name, returns the first certificates in
    /// the certificate store and in the configuration.
    fn defaults(&self, now: i64) -> Vec<Arc<Entry>> {
        let mut hosts = self.stores.iter().flat_map(|source_hosts| source_hosts.ordered.iter());
        if let Some(ranked) =
            hosts.find_map(|host| Some(self.covering(host, now)).filter(|all| !all.is_empty()))
        {
            return ranked.into_iter().map(|(_, entry)| entry).collect();
        }
        let unrestricted = self.stores.iter().filter(|source_hosts| source_hosts.request == Request::Any);
        let stored = unrestricted.flat_map(|source_hosts| source_hosts.store.first(DEFAULTS_MAX));
        let stored = stored.map(|(is_foreign, entry)| ((is_foreign, entry.validity(now), entry.kind), entry));
        let listed =
            self.listed.iter().map(|entry| ((false, entry.validity(now), Kind::Imported), Arc::clone(entry)));
        let mut all: Vec<_> = stored.chain(listed).collect();
        all.sort_by_key(|(rank, _)| *rank);
        all.into_iter().map(|(_, entry)| entry).collect()
    }

    fn choose(&self, name: Option<&str>, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let found = self.find(name);
        let mut keys = found.iter().filter_map(|entry| entry.key());
        let first = keys.clone().next();
        // In TLS 1.2, the signature schemes that rustls reports are already filtered by the client's cipher suites.
        let usable = keys.find(|key| key.key.choose_scheme(hello.signature_schemes()).is_some());
        // If none is usable, return the first, so that the handshake fails with the right alert.
        usable.or(first).cloned()
    }
}

impl StoreHosts {
    fn has(&self, name: &str) -> bool {
        self.set.contains(name) || wildcard_of(name).is_some_and(|wildcard| self.set.contains(&wildcard))
    }

    /// Selects certificates from the certificate store for the TLS server name (SNI) `name`.
    ///
    /// Certificates from ACME or the internal CA are looked up by the app's configured host name that matches `name`.
    /// An app configured for `*.example.com` therefore serves the wildcard certificate, even if another app has a
    /// certificate for `a.example.com`.
    fn select(&self, name: &str, now: i64) -> Ranked {
        if self.request == Request::Any || self.set.contains(name) {
            return self.store.select(name, self.request, now);
        }
        let wildcard = wildcard_of(name).filter(|wildcard| self.set.contains(wildcard));
        wildcard.map(|wildcard| self.store.select(&wildcard, self.request, now)).unwrap_or_default()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.choose(hello.server_name(), &hello)
    }
}

/// Selects the certificate for a client that has connected to an IP address, and therefore sends no SNI (RFC 6066 §3).
#[derive(Debug)]
pub(super) struct AddressResolver {
    pub(super) resolver: Arc<Resolver>,
    pub(super) address: String,
}

impl ResolvesServerCert for AddressResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.resolver.choose(Some(&self.address), &hello)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(store: &Store, host: &str, kind: Kind) {
        let certificate = flotilla_test_tls::Cert::self_signed(&[host]);
        store.insert(Entry::new(host, kind, &certificate.pem(), &[]).unwrap());
    }

    fn acme(store: &Store, hosts: &[&str]) -> Result<Resolver, String> {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let source = CertificateSource::ByHost { store: store.clone(), request: Request::Acme, hosts };
        Resolver::load(&TlsSettings { certificates: vec![source], ..TlsSettings::default() }, None)
    }

    fn served(resolver: &Resolver, name: Option<&str>) -> String {
        resolver.find(name).first().map_or("-", |entry| &entry.name).to_owned()
    }

    #[test]
    fn a_host_with_a_pending_certificate_gets_none_of_another_customer_or_app() {
        let store = Store::default();
        insert(&store, "customer.test", Kind::Acme);
        insert(&store, "*.c.test", Kind::Internal);
        insert(&store, "both.test", Kind::Internal);
        let hosts = ["dead.c.test", "both.test", "dead.test", "*.d.test", "customer.test"];
        let resolver = acme(&store, &hosts).unwrap();
        for (name, expected) in [
            (Some("customer.test"), "customer.test"),
            (None, "customer.test"),
            (Some("dead.test"), "-"),
            (Some("dead.test."), "-"),
            (Some("x.d.test"), "-"),
            (Some("dead.c.test"), "-"),
            (Some("both.test"), "-"),
        ] {
            assert_eq!(served(&resolver, name), expected, "{name:?}");
        }
        insert(&store, "*.d.test", Kind::Acme);
        assert_eq!(served(&resolver, Some("x.d.test")), "*.d.test");
    }

    #[test]
    fn the_import_of_another_team_is_the_default_only_if_there_is_no_other() {
        let store = Store::default();
        store.set_foreign(|_, name| name == "blog");
        insert(&store, "blog", Kind::Imported);
        let source = CertificateSource::ByHost {
            store: store.for_app("main"),
            request: Request::Any,
            hosts: [].into(),
        };
        let config = TlsSettings { certificates: vec![source], ..TlsSettings::default() };
        let mut resolver = Resolver::load(&config, None).unwrap();
        assert_eq!(served(&resolver, None), "blog");
        let file = flotilla_test_tls::Cert::self_signed(&["file"]).pem();
        resolver.listed.push(Arc::new(Entry::new("file", Kind::Imported, &file, &[]).unwrap()));
        assert_eq!(served(&resolver, None), "file");
        insert(&store, "www", Kind::Imported);
        assert_eq!([served(&resolver, None), served(&resolver, Some("blog"))], ["www", "blog"]);
    }

    #[test]
    fn a_domain_gets_no_file_without_a_grant_and_no_import_of_another_owner() {
        struct Records;
        impl flotilla_rules::domains::DomainRecords for Records {
            fn app(&self, _: &str) -> Option<flotilla_spec::AppName> {
                flotilla_spec::AppName::parse("web").ok()
            }
            fn certificate(&self, _: &str) -> Option<Arc<Entry>> {
                None
            }
            fn is_settled(&self, _: &str) -> bool {
                true
            }
            fn allows_file(&self, _: &flotilla_spec::AppName, name: &str) -> bool {
                name == "granted.test"
            }
        }
        let (store, all) = (Store::default().for_app("web"), flotilla_rules::domains::Domains::default());
        all.set_records(Records);
        store.set_foreign(|_, name| name == "left.test");
        for host in ["edge.test", "left.test", "own.test"] {
            insert(&store, host, Kind::Imported);
        }
        let hosts = ["edge.test", "host.test"].map(str::to_owned).into();
        let config = TlsSettings {
            certificates: vec![CertificateSource::ByHost { store, request: Request::Any, hosts }],
            domains: Some(AppDomains {
                all,
                app: flotilla_spec::AppName::parse("web").unwrap(),
                first_visit: None,
            }),
            ..TlsSettings::default()
        };
        let mut resolver = Resolver::load(&config, None).unwrap();
        for host in ["granted.test", "file.test", "host.test"] {
            let file = flotilla_test_tls::Cert::self_signed(&[host]).pem();
            let entry = Entry::new(host, Kind::Imported, &file, &[]).unwrap();
            resolver.by_host.insert(host.to_owned(), vec![Arc::new(entry)]);
        }
        for host in ["own.test", "granted.test", "host.test"] {
            assert_eq!(served(&resolver, Some(host)), host);
        }
        for host in ["left.test", "file.test"] {
            assert_eq!(served(&resolver, Some(host)), "edge.test", "{host}");
        }
    }

    #[test]
    fn a_port_that_an_internal_wildcard_has_served_starts_and_waits_for_its_own_certificate() {
        let store = Store::default();
        assert!(acme(&store, &["a.c.test"]).is_err());
        insert(&store, "*.c.test", Kind::Internal);
        let resolver = acme(&store, &["a.c.test"]).unwrap();
        assert_eq!([served(&resolver, Some("a.c.test")), served(&resolver, None)], ["-", "-"]);
        insert(&store, "a.c.test", Kind::Acme);
        assert_eq!(served(&resolver, Some("a.c.test")), "a.c.test");
    }
}

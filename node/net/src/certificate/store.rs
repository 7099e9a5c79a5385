//! Certificates that are kept in memory, indexed by the hosts that they cover.
//!
//! An update costs the same with 20,000 certificates as with ten, and takes effect with the next handshake. A private
//! key is parsed when a client first needs it.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, HashMap},
    fmt,
    hash::{Hash, Hasher},
    net::IpAddr,
    sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard},
};

use rustls::sign::CertifiedKey;

use super::{
    CertificateInfo,
    select::{Candidate, Fit, Kind, Rank, Request, Validity, rank},
};
use crate::{certificate::chain, config_files::next_version, secret::Secret};

/// An entry of the in-memory certificate store: a TLS certificate with its name and private key.
pub struct Entry {
    pub name: String,
    pub kind: Kind,
    pub facts: CertificateInfo,
    /// A version number that is unique among all certificate store entries.
    pub version: u64,
    /// The certificate chain and private key in PEM; empty if this certificate store entry was created from an already
    /// parsed key.
    pem: Secret<Vec<u8>>,
    key: OnceLock<Option<Arc<CertifiedKey>>>,
}

/// An in-memory set of TLS certificates, from which listening ports select the one to serve. Clones share the same set
/// and compare equal.
#[derive(Clone, Default)]
pub struct Store {
    index: Arc<RwLock<Index>>,
    app: Option<Arc<str>>,
}

type IsForeign = dyn Fn(&str, &str) -> bool + Send + Sync;

#[derive(Default)]
struct Index {
    by_name: HashMap<String, Arc<Entry>>,
    /// All stored certificates, in the order of preference for clients that send no known server name.
    in_order: BTreeMap<(Kind, String), Arc<Entry>>,
    /// The stored certificates for each host or wildcard, sorted by name.
    by_host: HashMap<String, Vec<Arc<Entry>>>,
    /// The most recently removed certificate for each host or wildcard, which is still served as a fallback if the host
    /// has no other.
    removed: HashMap<String, Arc<Entry>>,
    is_foreign: Option<Box<IsForeign>>,
}

/// The TLS certificates that could be served for a host name, each with its selection priority.
pub type Ranked = Vec<(Rank, Arc<Entry>)>;

impl Entry {
    /// Creates a certificate store entry from a PEM chain and key. Returns `None` if the chain cannot be parsed. `key`
    /// may be empty: such an entry can be used to determine which certificate a host would get, but not for TLS
    /// handshakes.
    pub fn new(name: &str, kind: Kind, chain: &str, key: &[u8]) -> Option<Entry> {
        let pem = Secret::new(if key.is_empty() { Vec::new() } else { [chain.as_bytes(), key].concat() });
        Some(Entry {
            name: name.to_owned(),
            kind,
            facts: CertificateInfo::of(chain)?,
            version: next_version(),
            pem,
            key: OnceLock::new(),
        })
    }

    pub fn from_certified_key(name: &str, facts: CertificateInfo, key: CertifiedKey) -> Entry {
        let key = OnceLock::from(Some(Arc::new(key)));
        Entry {
            name: name.to_owned(),
            kind: Kind::Imported,
            facts,
            version: next_version(),
            pem: Secret::default(),
            key,
        }
    }

    /// Returns the certificate chain and its signing key; `None` if they fail to load, which is logged once.
    pub fn key(&self) -> Option<&Arc<CertifiedKey>> {
        let parse = || match chain::parse(&self.name, &self.pem) {
            Ok(key) => Some(Arc::new(key)),
            Err(error) => {
                tracing::error!(certificate = self.name, error, "failed to load a certificate");
                None
            }
        };
        self.key.get_or_init(parse).as_ref()
    }

    /// Returns whether the certificate is within its validity period at `now`, which is in seconds since 1970.
    pub fn validity(&self, now: i64) -> Validity {
        Validity::at(now, self.facts.not_before, self.facts.not_after)
    }
}

impl Store {
    /// Returns a handle to the same certificates that selects them for `app`; see [`Store::set_foreign`].
    #[must_use]
    pub fn for_app(&self, app: &str) -> Store {
        Store { index: Arc::clone(&self.index), app: Some(app.into()) }
    }

    /// Sets the predicate for whether an import belongs to another owner than an app. It takes the names of the app and
    /// of the certificate. The app serves such a certificate only for a host that has no other.
    pub fn set_foreign(&self, is_foreign: impl Fn(&str, &str) -> bool + Send + Sync + 'static) {
        self.index.write().unwrap_or_else(PoisonError::into_inner).is_foreign = Some(Box::new(is_foreign));
    }

    /// Adds a certificate to the in-memory store, or replaces the one of the same name.
    pub fn insert(&self, entry: impl Into<Arc<Entry>>) {
        let entry = entry.into();
        let mut index = self.index.write().unwrap_or_else(PoisonError::into_inner);
        index.take(&entry.name);
        for host in &entry.facts.hosts {
            index.removed.remove(host);
            let entries = index.by_host.entry(host.clone()).or_default();
            let at = entries.partition_point(|other| other.name < entry.name);
            entries.insert(at, Arc::clone(&entry));
        }
        index.in_order.insert((entry.kind, entry.name.clone()), Arc::clone(&entry));
        index.by_name.insert(entry.name.clone(), entry);
    }

    /// Removes a certificate. Until it expires, it remains the fallback for hosts that have no other, so that their
    /// clients do not fail while a replacement is being issued. `now` is in seconds since 1970.
    pub fn remove(&self, name: &str, now: i64) {
        let mut index = self.index.write().unwrap_or_else(PoisonError::into_inner);
        index.removed.retain(|_, entry| entry.validity(now) == Validity::Valid);
        let Some(entry) = index.take(name).filter(|entry| entry.validity(now) == Validity::Valid) else {
            return;
        };
        for host in &entry.facts.hosts {
            index.removed.insert(host.clone(), Arc::clone(&entry));
        }
    }

    pub fn get(&self, name: &str) -> Option<Arc<Entry>> {
        self.read().by_name.get(name).cloned()
    }

    /// Returns the certificates that an app may serve for `host`, the best first. `host` is in lower case, and may be a
    /// wildcard. `now` is in seconds since 1970.
    pub fn select(&self, host: &str, request: Request, now: i64) -> Ranked {
        let index = self.read();
        let wildcard = wildcard_of(host);
        let mut ranked = Ranked::new();
        for pattern in [Some(host), wildcard.as_deref()].into_iter().flatten() {
            let current = index.by_host.get(pattern).into_iter().flatten().map(|entry| (entry, false));
            for (entry, is_removed) in current.chain(index.removed.get(pattern).map(|entry| (entry, true))) {
                let candidate = Candidate {
                    kind: entry.kind,
                    validity: entry.validity(now),
                    is_wildcard: pattern != host,
                    is_named_for_host: entry.name == host || Some(&entry.name) == wildcard.as_ref(),
                    is_removed,
                };
                let Some(mut rank) = rank(request, candidate) else { continue };
                if self.is_foreign(&index, entry) {
                    rank.fit = rank.fit.max(Fit::OtherKind);
                }
                ranked.push((rank, Arc::clone(entry)));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked
    }

    /// Returns the first `count` stored certificates in order of preference: imported ones, then those from ACME, then
    /// those from the internal CA, each group sorted by name. Imports of other teams come last, marked with `true`.
    pub fn first(&self, count: usize) -> Vec<(bool, Arc<Entry>)> {
        let index = self.read();
        let all = || index.in_order.values().map(|entry| (self.is_foreign(&index, entry), entry));
        let sorted =
            all().filter(|(is_foreign, _)| !is_foreign).chain(all().filter(|(is_foreign, _)| *is_foreign));
        sorted.take(count).map(|(is_foreign, entry)| (is_foreign, Arc::clone(entry))).collect()
    }

    /// Returns all host names and wildcards for which the store has a TLS certificate.
    pub fn hosts(&self) -> Vec<String> {
        self.read().by_host.keys().cloned().collect()
    }

    /// See [`Store::set_foreign`].
    pub fn is_of_another_owner(&self, entry: &Entry) -> bool {
        self.is_foreign(&self.read(), entry)
    }

    fn is_foreign(&self, index: &Index, entry: &Entry) -> bool {
        let rule = self.app.as_ref().zip(index.is_foreign.as_ref());
        entry.kind == Kind::Imported && rule.is_some_and(|(app, is_foreign)| is_foreign(app, &entry.name))
    }

    fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Index {
    fn take(&mut self, name: &str) -> Option<Arc<Entry>> {
        let entry = self.by_name.remove(name)?;
        self.in_order.remove(&(entry.kind, entry.name.clone()));
        for host in &entry.facts.hosts {
            let Some(entries) = self.by_host.get_mut(host) else { continue };
            entries.retain(|other| other.name != name);
            if entries.is_empty() {
                self.by_host.remove(host);
            }
        }
        Some(entry)
    }
}

/// Returns the wildcard name that covers `host`, such as `*.example.com` for `www.example.com`: `*` stands for one
/// whole label (RFC 6125 §6.4.3). Returns `None` if `host` is itself a wildcard or an IP address.
pub fn wildcard_of(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (label != "*" && host.parse::<IpAddr>().is_err()).then(|| format!("*.{parent}"))
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Store")
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "certificate {}", self.name)
    }
}

impl PartialEq for Store {
    fn eq(&self, other: &Store) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Store {}

impl Ord for Store {
    fn cmp(&self, other: &Store) -> Ordering {
        (Arc::as_ptr(&self.index), &self.app).cmp(&(Arc::as_ptr(&other.index), &other.app))
    }
}

impl PartialOrd for Store {
    fn partial_cmp(&self, other: &Store) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A new certificate is no new configuration.
impl Hash for Store {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, kind: Kind, host: &str, not_after: i64) -> Entry {
        let facts = CertificateInfo { hosts: vec![host.to_owned()], not_after, ..CertificateInfo::default() };
        Entry { name: name.to_owned(), kind, facts, version: 0, pem: Secret::default(), key: OnceLock::new() }
    }

    #[test]
    fn selection_reflects_insertions_removals_and_expiry() {
        let store = Store::default();
        let names = |host, request, now| -> Vec<String> {
            store.select(host, request, now).iter().map(|(_, entry)| entry.name.clone()).collect()
        };
        store.insert(entry("2026", Kind::Imported, "a.test", 200));
        store.insert(entry("2025", Kind::Imported, "a.test", 100));
        store.insert(entry("*.test", Kind::Acme, "*.test", 300));
        assert_eq!(names("a.test", Request::Any, 100), ["2025", "2026", "*.test"]);
        assert_eq!(names("a.test", Request::Any, 101), ["2026", "*.test", "2025"]);
        assert_eq!(names("a.test", Request::Acme, 0), ["*.test"]);
        assert_eq!(names("x.a.test", Request::Any, 0), [""; 0]);

        store.insert(entry("2025", Kind::Imported, "b.test", 100));
        store.remove("2026", 0);
        assert_eq!(names("a.test", Request::Any, 0), ["*.test", "2026"]);
        store.insert(entry("a.test", Kind::Internal, "a.test", 100));
        store.remove("*.test", 301);
        assert_eq!(names("a.test", Request::Any, 0), ["a.test"]);
    }
}

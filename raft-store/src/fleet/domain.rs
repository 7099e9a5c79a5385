//! Customer domains: records beside the specs that give a host name to an app.
//!
//! A record holds its own order and certificate, so the code that visits every entry of [`Fleet::certificates`] never
//! meets them. What is needed of all records is kept in indexes, and a change costs the same for any number of them.

use std::{collections::BTreeSet, fmt, ops::Bound, sync::Arc};

use flotilla_spec::{AppName, AppSpec};
use imbl::{OrdMap, ordmap::DiffItem};
use serde::{Deserialize, Serialize};

use super::{
    Blob, Challenge, Fleet, LogPosition, OpenOrder, Order, Timestamp,
    migration::wire::certificates::empty_as_none,
};
use crate::Rejection;

/// With their certificates, this many still fit into a backup.
pub const DOMAINS_MAX: usize = 200_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Domains {
    by_host: OrdMap<Arc<str>, Arc<Domain>>,
    by_app: OrdMap<AppName, DomainCounts>,
    /// The challenges of the open orders.
    challenges: OrdMap<Arc<str>, Challenge>,
    /// Each is stored once, with the number of its certificates.
    issuers: OrdMap<Arc<IssuerChain>, usize>,
    checksum: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DomainCounts {
    pub all: usize,
    /// Those that a handshake has added, and that have no certificate yet.
    pub pending_on_demand: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Domain {
    pub app: AppName,
    /// In wall-clock time.
    pub added_at: Timestamp,
    pub is_on_demand: bool,
    pub dns: Dns,
    pub order: Option<Box<Order>>,
    pub certificate: Option<DomainCertificate>,
}

/// The result of the last DNS check that differed from the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Dns {
    Unchecked,
    Matches,
    /// `since` is when the records first differed, on the cluster's monotonic clock.
    Differs {
        found: DnsMismatch,
        since: Timestamp,
    },
}

/// Why a DNS check did not confirm that a domain leads to its app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsMismatch {
    /// A name in `points_to` does not resolve, which is the operator's fault. Holds the error.
    UnresolvedTarget(String),
    /// What the query for the domain returned: other records, none, or an error.
    #[serde(untagged)]
    Answer(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DomainCertificate {
    /// In PEM.
    pub leaf: String,
    pub issuer: Arc<IssuerChain>,
    /// In PEM, encrypted with the cluster's data key.
    pub key: Blob,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    pub renewal: Option<RenewalWindow>,
    /// When it was stored, on the cluster's monotonic clock. Set by the state machine.
    pub since: Timestamp,
    /// How many certificates in a row were replaced in the first third of their lifetime. Set by the state machine.
    pub early_renewals: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerChain {
    /// The ACME directory; `None` for the internal CA.
    #[serde(with = "empty_as_none")]
    pub directory: Option<String>,
    /// The intermediate certificates.
    pub pem: String,
}

/// When the CA suggests renewing a certificate (RFC 9773), in wall-clock time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
    pub poll_interval_ms: u64,
}

/// A host that has no record any more is skipped, and so is one that is listed with another app than it has now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DomainChange {
    /// Fails if a host belongs to another app, unless that is in `moved_from`.
    Add {
        app: AppName,
        hosts: Vec<String>,
        moved_from: BTreeSet<AppName>,
        is_on_demand: bool,
    },
    Remove {
        domains: Vec<(String, AppName)>,
    },
    /// Ends the waits for the next DNS check and the next order.
    Retry {
        domains: Vec<(String, AppName)>,
        renews: bool,
    },
    /// Adds records of a backup. An existing one only gets the certificate. Their app need not exist yet.
    Restore {
        domains: Vec<(String, Domain)>,
    },
    /// `found` is `None` if the records lead to the app.
    Dns {
        host: String,
        found: Option<DnsMismatch>,
    },
    BeginOrder {
        host: String,
        order: OpenOrder,
    },
    /// See [`super::OrderChange::Fail`].
    FailOrder {
        host: String,
        problem: String,
        not_before: Timestamp,
        ends: bool,
    },
    Issue {
        certificates: Vec<(String, DomainCertificate)>,
    },
    Window {
        host: String,
        renewal: RenewalWindow,
    },
}

impl Domains {
    pub fn get(&self, host: &str) -> Option<&Arc<Domain>> {
        self.by_host.get(host)
    }

    pub fn len(&self) -> usize {
        self.by_host.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_host.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Domain>)> {
        self.by_host.iter()
    }

    /// The records whose host sorts after this one.
    pub fn after<'a>(
        &'a self,
        host: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<Domain>)> + use<'a> {
        self.by_host.range::<_, str>((Bound::Excluded(host), Bound::Unbounded))
    }

    pub fn apps(&self) -> impl Iterator<Item = &AppName> {
        self.by_app.keys()
    }

    pub fn counts(&self, app: &AppName) -> DomainCounts {
        self.by_app.get(app).copied().unwrap_or_default()
    }

    pub fn challenges(&self) -> &OrdMap<Arc<str>, Challenge> {
        &self.challenges
    }

    /// Whether both are in the same memory, and so equal.
    pub fn is_shared_with(&self, other: &Self) -> bool {
        self.by_host.ptr_eq(&other.by_host) || self.is_empty() && other.is_empty()
    }

    /// The hosts whose record differs from that in `before`, each with its present one.
    pub fn changed_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (&'a Arc<str>, Option<&'a Arc<Domain>>)> {
        before.by_host.diff(&self.by_host).map(|change| match change {
            DiffItem::Add(host, new) | DiffItem::Update { new: (host, new), .. } => (host, Some(new)),
            DiffItem::Remove(host, _) => (host, None),
        })
    }

    /// Differs between replicas whose hosts, apps or certificates differ.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    pub fn insert(&mut self, host: &str, mut domain: Domain) {
        self.remove(host);
        let host = Arc::<str>::from(host);
        if let Some(DomainCertificate { issuer, .. }) = &mut domain.certificate {
            if let Some((known, _)) = self.issuers.get_key_value(issuer) {
                *issuer = known.clone();
            }
            *self.issuers.entry(issuer.clone()).or_default() += 1;
        }
        let counts = self.by_app.entry(domain.app.clone()).or_default();
        counts.all += 1;
        counts.pending_on_demand += usize::from(domain.is_pending_on_demand());
        if let Some(challenge) = domain.order.as_ref().and_then(|order| order.open.as_ref()?.proof.clone()) {
            self.challenges.insert(host.clone(), challenge);
        }
        self.checksum = self.checksum.wrapping_add(domain.checksum(&host));
        self.by_host.insert(host, Arc::new(domain));
    }

    pub(crate) fn remove(&mut self, host: &str) {
        // Even a removal that finds nothing would copy nodes of the shared tree.
        let Some(domain) = self.get(host).cloned() else { return };
        self.by_host.remove(host);
        if let Some(DomainCertificate { issuer, .. }) = &domain.certificate {
            match self.issuers.get_mut(issuer) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.issuers.remove(issuer)),
            }
        }
        match self.by_app.get_mut(&domain.app) {
            Some(counts @ DomainCounts { all: 2.., .. }) => {
                counts.all -= 1;
                counts.pending_on_demand -= usize::from(domain.is_pending_on_demand());
            }
            _ => drop(self.by_app.remove(&domain.app)),
        }
        if self.challenges.contains_key(host) {
            self.challenges.remove(host);
        }
        self.checksum = self.checksum.wrapping_sub(domain.checksum(host));
    }

    pub(super) fn restart_orders(&mut self, keeps_open: bool) {
        for (host, domain) in &self.by_host.clone() {
            let Some(order) = &domain.order else { continue };
            let open = order.open.clone().filter(|_| keeps_open);
            let order = Order { open, is_asked_for: order.is_asked_for, ..Order::default() };
            self.update(host, |domain| domain.order = Some(order.into()));
        }
    }

    fn update(&mut self, host: &str, change: impl FnOnce(&mut Domain)) {
        let Some(before) = self.get(host) else { return };
        let mut domain = Domain::clone(before);
        change(&mut domain);
        if domain != **before {
            self.insert(host, domain);
        }
    }

    fn belongs_to(&self, host: &str, app: &AppName) -> bool {
        self.get(host).is_some_and(|domain| domain.app == *app)
    }
}

impl Domain {
    pub fn new(app: AppName, added_at: Timestamp) -> Self {
        Self { app, added_at, is_on_demand: false, dns: Dns::Unchecked, order: None, certificate: None }
    }

    pub fn is_pending_on_demand(&self) -> bool {
        self.is_on_demand && self.certificate.is_none()
    }

    fn checksum(&self, host: &str) -> u64 {
        let mut hasher = crc32fast::Hasher::new();
        let leaf = self.certificate.as_ref().map_or("", |certificate| &certificate.leaf);
        [host, " ", self.app.as_str(), leaf].iter().for_each(|part| hasher.update(part.as_bytes()));
        hasher.finalize().into()
    }

    fn retry(&mut self, renews: bool) {
        self.dns = Dns::Unchecked;
        if renews || self.order.is_some() {
            let order = self.order.get_or_insert_default();
            // The failures stay, because they choose the next challenge type and CA.
            order.not_before = Timestamp::default();
            order.problem = None;
            order.is_asked_for |= renews;
        }
    }

    fn store(&mut self, certificate: DomainCertificate, now: Timestamp) {
        let is_early = |old: &&DomainCertificate| {
            old.issuer.directory == certificate.issuer.directory
                && now.since(old.since) < old.not_after.since(old.not_before) / 3
        };
        let early_renewals =
            self.certificate.as_ref().filter(is_early).map_or(0, |old| old.early_renewals + 1);
        self.certificate = Some(DomainCertificate { since: now, early_renewals, ..certificate });
        self.order = None;
    }
}

impl DomainCertificate {
    pub fn chain(&self) -> String {
        [self.leaf.as_str(), &self.issuer.pem].concat()
    }
}

impl Fleet {
    /// Whether a restore has reserved something for an app that it has not created yet.
    pub(super) fn awaits_restore(&self, app: &AppName) -> bool {
        !self.apps.contains_key(app) && self.port_reservations.get(app).is_some()
    }

    /// Keeps an apply, a rollback and a restore from ending the traffic of a domain.
    pub(super) fn check_domains_against(&self, spec: &AppSpec) -> Result<(), Rejection> {
        let (domains, app) = (&self.domains, &spec.name);
        if spec.domains.is_none() {
            self.check_has_no_domains(app)?;
        }
        let listeners = spec.listen.iter().take_while(|_| !domains.is_empty());
        let mut hosts = listeners.flat_map(|listen| flotilla_spec::claims(spec, listen));
        hosts.find(|host| domains.get(host).is_some_and(|domain| domain.app != *app)).map_or(Ok(()), |host| {
            Err(conflict(&format!("app {app} cannot have the host {host}, which is a domain of another app")))
        })
    }

    /// Ordering their certificates again can take weeks.
    pub(super) fn check_has_no_domains(&self, app: &AppName) -> Result<(), Rejection> {
        match self.domains.counts(app).all {
            0 => Ok(()),
            count => {
                Err(conflict(&format!("app {app} has domains ({count}), and would no longer serve them")))
            }
        }
    }

    pub(super) fn change_domains(&mut self, at: LogPosition, change: DomainChange) -> Result<(), Rejection> {
        let event =
            matches!(change, DomainChange::Add { is_on_demand: false, .. } | DomainChange::Remove { .. })
                .then(|| change.to_string());
        let (mut domains, mut event_app) = (self.domains.clone(), None);
        match change {
            DomainChange::Add { app, hosts, moved_from, is_on_demand } => {
                if self.specs_in_use(self.live_app(&app)?).any(|spec| spec.domains.is_none()) {
                    return Err(conflict(&format!(
                        "app {app} takes no domains; add `domains = {{}}` to its spec, and complete that rollout"
                    )));
                }
                for host in hosts {
                    let mut domain = match domains.get(&host) {
                        None => Domain { is_on_demand, ..Domain::new(app.clone(), at.wall_time) },
                        Some(old) if old.app == app && (is_on_demand || !old.is_on_demand) => continue,
                        Some(old) if old.app == app || moved_from.contains(&old.app) => Domain::clone(old),
                        Some(_) => return Err(conflict(&format!("{host} belongs to another app"))),
                    };
                    if domain.app != app {
                        domain.retry(false);
                    }
                    domains.insert(&host, Domain { app: app.clone(), is_on_demand, ..domain });
                }
                event_app = Some(app);
            }
            DomainChange::Remove { domains: removed } => {
                for (host, app) in &removed {
                    if domains.belongs_to(host, app) {
                        domains.remove(host);
                    }
                }
                let first = removed.first().map(|(_, app)| app);
                event_app = first.filter(|first| removed.iter().all(|(_, app)| app == *first)).cloned();
            }
            DomainChange::Retry { domains: retried, renews } => {
                for (host, app) in retried {
                    if domains.belongs_to(&host, &app) {
                        domains.update(&host, |domain| domain.retry(renews));
                    }
                }
            }
            DomainChange::Restore { domains: saved } => {
                for (host, Domain { app, added_at, is_on_demand, dns, certificate, order: _ }) in saved {
                    if !self.awaits_restore(&app) && self.live_app(&app)?.spec.domains.is_none() {
                        return Err(conflict(&format!("app {app} takes no domains")));
                    }
                    if domains.get(&host).is_none() {
                        let dns = if dns == Dns::Matches { dns } else { Dns::Unchecked };
                        domains.insert(&host, Domain { is_on_demand, dns, ..Domain::new(app, added_at) });
                    }
                    if let Some(certificate) = certificate {
                        domains.update(&host, |domain| domain.store(certificate, at.time));
                    }
                }
            }
            DomainChange::Dns { host, found } => domains.update(&host, |domain| {
                let since = if let Dns::Differs { since, .. } = domain.dns { since } else { at.time };
                domain.dns = found.map_or(Dns::Matches, |found| Dns::Differs { found, since });
            }),
            DomainChange::BeginOrder { host, order } => {
                domains
                    .get(&host)
                    .ok_or_else(|| Rejection::Stale { why: format!("domain {host} was removed") })?;
                domains.update(&host, |domain| domain.order.get_or_insert_default().open = Some(order));
            }
            DomainChange::FailOrder { host, problem, not_before, ends } => domains.update(&host, |domain| {
                let order = domain.order.get_or_insert_default();
                order.first_failed_at.get_or_insert(at.time);
                order.record_failure(&problem, not_before, ends);
            }),
            DomainChange::Issue { certificates } => {
                for (host, certificate) in certificates {
                    domains.update(&host, |domain| domain.store(certificate, at.time));
                }
            }
            DomainChange::Window { host, renewal } => domains.update(&host, |domain| {
                domain.certificate.iter_mut().for_each(|certificate| certificate.renewal = Some(renewal));
            }),
        }
        if domains.len() > DOMAINS_MAX {
            let why = format!("a region can have at most {DOMAINS_MAX} domains");
            return Err(Rejection::QuotaExceeded { why });
        }
        if domains.is_shared_with(&self.domains) {
            return Ok(());
        }
        let mut after = self.clone();
        after.domains = domains;
        if let Some(team) = event_app.as_ref().and_then(|app| self.teams.team_of_app(app)) {
            after.check_host_quota(team, self)?;
        }
        *self = after;
        event.into_iter().for_each(|event| self.record_event(at, event_app.as_ref(), None, event));
        Ok(())
    }
}

fn conflict(why: &str) -> Rejection {
    Rejection::DomainConflict { why: format!("domain conflict: {why}") }
}

/// The text of events and of the audit log.
impl fmt::Display for DomainChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn list<'a>(hosts: impl ExactSizeIterator<Item = &'a String>) -> String {
            const LISTED_MAX: usize = 10;
            let count = hosts.len();
            let listed = Vec::from_iter(hosts.take(LISTED_MAX).map(String::as_str)).join(", ");
            match count {
                1 => format!("domain {listed}"),
                ..=LISTED_MAX => format!("domains {listed}"),
                _ => format!("domains {listed} and {} more", count - LISTED_MAX),
            }
        }
        match self {
            Self::Add { app, hosts, moved_from, .. } => {
                write!(f, "add {} to {app}", list(hosts.iter()))?;
                moved_from.iter().try_for_each(|old| write!(f, ", from {old}"))
            }
            Self::Remove { domains } => {
                write!(f, "remove {}", list(domains.iter().map(|it| &it.0)))?;
                let apps = BTreeSet::from_iter(domains.iter().map(|it| &it.1));
                apps.into_iter().take(3).try_for_each(|app| write!(f, ", from {app}"))
            }
            Self::Retry { domains, renews } => {
                write!(
                    f,
                    "{} {}",
                    if *renews { "renew" } else { "retry" },
                    list(domains.iter().map(|it| &it.0))
                )
            }
            Self::Restore { domains } => write!(f, "restore {}", list(domains.iter().map(|it| &it.0))),
            Self::Issue { certificates } => {
                write!(f, "certify {}", list(certificates.iter().map(|it| &it.0)))
            }
            Self::Dns { host, .. }
            | Self::BeginOrder { host, .. }
            | Self::FailOrder { host, .. }
            | Self::Window { host, .. } => write!(f, "update domain {host}"),
        }
    }
}

//! Customer domains: what each needs, and what its state is. Performs no I/O.
//!
//! `schedule` decides what is due, `tasks` does it, and `on_demand` adds the names of handshakes. `default_apps` guards
//! the sites of other owners.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr, sync::Mutex, time::Duration};

use flotilla_api::state::DomainState;
use flotilla_node_core::security::app_certificates::{is_foreign, origin_of};
use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Dns, Domain, DomainCertificate, Fleet, Origin, Timestamp};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, DnsTarget};

use crate::timestamp;

pub mod default_apps;
mod dns;
mod gate;
pub mod on_demand;
pub(crate) mod schedule;
#[cfg(test)]
mod simulation;
pub mod status;
pub(crate) mod tasks;

/// What an app's spec says about its domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// `None` if they get no certificates.
    origin: Option<Origin>,
    targets: Vec<DnsTarget>,
    /// Whether a rollout is about to change `origin`.
    is_changing: bool,
}

/// What only the leader knows.
#[derive(Default)]
pub struct Progress {
    queue: Mutex<OrderQueue>,
    ask_faults: Mutex<BTreeMap<AppName, AskFaults>>,
    /// The addresses of the names in `points_to`, as of the last DNS check.
    resolved: Mutex<BTreeMap<String, Vec<IpAddr>>>,
}

/// The orders that are due and have not started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderQueue {
    pub orders: u64,
    /// How long the CAs' limits delay the last.
    pub duration: Duration,
    /// Why a CA gets no orders at present.
    pub pause: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AskFaults {
    pub approves_any_name: bool,
    pub error: Option<String>,
}

impl Policy {
    /// Returns `None` if the app takes no domains.
    pub fn of(fleet: &Fleet, app: &AppName) -> Option<Self> {
        let spec = spec_of(fleet, app)?;
        let [origin, next] = [spec, fleet.current_spec(fleet.apps.get(app)?)]
            .map(|spec| spec.listen.iter().find_map(origin_of));
        Some(Self { origin, targets: spec.dns_targets(), is_changing: origin != next })
    }

    /// A domain gets no certificate while it has an import that is not about to expire. `now` is the wall-clock time.
    fn for_domain(&self, fleet: &Fleet, host: &str, domain: &Domain, now: Timestamp) -> Cow<'_, Self> {
        const WEEK: i64 = 7 * 24 * 3600;
        let import = fleet.certificates.get(host).filter(|it| {
            it.origin == Origin::Imported
                && !is_foreign(&fleet.teams, fleet.teams.team_of_app(&domain.app), host)
        });
        let has_import = import.and_then(|it| CertificateInfo::of(&it.chain)).is_some_and(|info| {
            let margin = ((info.not_after - info.not_before) / 10).min(WEEK);
            info.covers(host)
                && (timestamp(info.not_before)..timestamp(info.not_after - margin)).contains(&now)
        });
        if has_import { Cow::Owned(Self { origin: None, ..self.clone() }) } else { Cow::Borrowed(self) }
    }

    /// Returns the domain's certificate if it is of the kind that the app serves.
    fn certificate<'a>(&self, domain: &'a Domain) -> Option<&'a DomainCertificate> {
        domain
            .certificate
            .as_ref()
            .filter(|certificate| Some(origin_of_certificate(certificate)) == self.origin)
    }

    fn checks_dns(&self) -> bool {
        !self.targets.is_empty()
    }

    /// Only a first order needs the right records. A renewal is always tried, because a CDN may pass the challenge on.
    fn requires_dns(&self, domain: &Domain) -> bool {
        self.checks_dns() && self.certificate(domain).is_none()
    }
}

/// `now` is the wall-clock time.
fn state_of(domain: &Domain, policy: Option<&Policy>, now: Timestamp) -> DomainState {
    let Some(policy) = policy else { return DomainState::Failing };
    let is_valid = policy.certificate(domain).is_some_and(|certificate| now < certificate.not_after);
    match domain.dns {
        Dns::Unchecked | Dns::Differs { .. } if policy.requires_dns(domain) => DomainState::WaitingForDns,
        _ if is_valid || policy.origin.is_none() => DomainState::Active,
        _ if problem_of(domain).is_some() => DomainState::Failing,
        Dns::Unchecked | Dns::Matches | Dns::Differs { .. } => DomainState::Ordering,
    }
}

impl Progress {
    pub fn queue(&self) -> OrderQueue {
        lock(&self.queue).clone()
    }

    pub fn ask_faults(&self) -> BTreeMap<AppName, AskFaults> {
        lock(&self.ask_faults).clone()
    }

    pub(crate) fn set_queue(&self, queue: OrderQueue) {
        *lock(&self.queue) = queue;
    }
}

pub fn origin_of_certificate(certificate: &DomainCertificate) -> Origin {
    if certificate.issuer.directory.is_none() { Origin::Internal } else { Origin::Ordered }
}

pub(crate) fn problem_of(domain: &Domain) -> Option<&str> {
    domain.order.as_ref()?.problem.as_deref()
}

/// Whether a visitor has nothing to wait for: the domain has a certificate, or the CA has refused one.
pub fn is_settled(domain: &Domain) -> bool {
    domain.certificate.is_some() || problem_of(domain).is_some() && !matches!(domain.dns, Dns::Differs { .. })
}

/// Whether only a DNS check stands between a domain and its first order.
fn waits_for_dns(fleet: &Fleet, domain: &Domain) -> bool {
    domain.dns != Dns::Matches
        && Policy::of(fleet, &domain.app).is_some_and(|policy| policy.requires_dns(domain))
}

fn is_stuck(domain: &Domain) -> bool {
    matches!(domain.dns, Dns::Differs { .. }) || problem_of(domain).is_some()
}

/// Returns the first of `hosts` that an app other than `app` lists in its spec.
pub fn first_host_of_others<'a>(fleet: &Fleet, app: &AppName, hosts: &'a [String]) -> Option<&'a String> {
    let ports = fleet.ports.values().filter(|owners| owners.hosts.keys().any(|host| host != ANY_HOST));
    let ports = Vec::from_iter(ports);
    // The index also has the hosts of versions that only drain.
    let lists = |owner: &AppName, host: &String| {
        let mut specs = fleet.live_app(owner).into_iter().flat_map(|it| fleet.specs_in_use(it));
        specs.any(|spec| spec.listen.iter().any(|listen| flotilla_spec::claims(spec, listen).contains(host)))
    };
    hosts.iter().find(|host| {
        ports
            .iter()
            .filter_map(|owners| owners.hosts.get(*host))
            .any(|owner| owner != app && lists(owner, host))
    })
}

/// Warns if a change of an app replaces the certificates of its domains.
pub fn change_warning(before: &Fleet, after: &Fleet, app: &AppName) -> Option<String> {
    let (count, old) = (after.domains.counts(app).all, Policy::of(before, app)?.origin);
    let new = after.live_app(app).ok()?.spec.listen.iter().find_map(origin_of);
    (count > 0 && old.is_some() && old != new).then(|| {
        format!("the domains of {app} ({count}) lose their certificates after this rollout, because its `tls` has another source")
    })
}

/// A version that does not serve yet may be aborted, and must not replace certificates.
fn spec_of<'a>(fleet: &'a Fleet, app: &AppName) -> Option<&'a AppSpec> {
    let app = fleet.live_app(app).ok()?;
    let mut specs = [fleet.serving_spec(app), Some(fleet.current_spec(app))].into_iter().flatten();
    specs.find(|spec| spec.domains.is_some()).map(AsRef::as_ref)
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

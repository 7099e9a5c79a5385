//! Describes domains for the API and for the fleet's health. Performs no I/O.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr, time::Duration};

use flotilla_api::{
    health::{ProblemKind, Severity},
    state::DomainState,
    v1::{self, HealthProblem},
};
use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Dns, DnsMismatch, Domain, Fleet, Origin, PauseScope, Timestamp};
use flotilla_spec::{AppName, DnsTarget};

use super::{
    super::budget::paused_name,
    AskFaults, OrderQueue, Policy, Progress, lock, problem_of,
    schedule::{next_dns_check, not_before, renewal_due},
    state_of,
};
use crate::plan::ClockReadings;

/// The domains that a caller may see, at one time.
pub struct Survey<'a> {
    fleet: &'a Fleet,
    /// Has every visible app with domains.
    policies: BTreeMap<&'a AppName, Option<Policy>>,
    now: ClockReadings,
    queue: OrderQueue,
    resolved: BTreeMap<String, Vec<IpAddr>>,
}

#[derive(Default)]
struct Tally<'a> {
    count: usize,
    /// The first host, with its problem.
    example: Option<(&'a str, &'a str)>,
}

impl<'a> Survey<'a> {
    /// `now` is on the cluster's monotonic clock.
    pub fn new(
        fleet: &'a Fleet,
        progress: &Progress,
        now: Timestamp,
        includes_app: impl Fn(&str) -> bool,
    ) -> Self {
        let apps = fleet.domains.apps().filter(|app| includes_app(app.as_str()));
        let policies = apps.map(|app| (app, Policy::of(fleet, app))).collect();
        Self {
            fleet,
            policies,
            now: ClockReadings { fleet: now, wall: fleet.wall_time(now) },
            queue: progress.queue(),
            resolved: lock(&progress.resolved).clone(),
        }
    }

    /// Returns `None` if the caller may not see the domain.
    pub fn state(&self, host: &str, domain: &Domain) -> Option<DomainState> {
        let is_visible = self.policies.contains_key(&domain.app);
        is_visible.then(|| state_of(domain, self.policy(host, domain).as_deref(), self.now.wall))
    }

    pub fn summary(&self) -> v1::DomainSummary {
        let mut summary = v1::DomainSummary {
            queued_orders: self.queue.orders,
            queue_ms: u64::try_from(self.queue.duration.as_millis()).unwrap_or(u64::MAX),
            pause: self.queue.pause.clone().unwrap_or_default(),
            ..Default::default()
        };
        for state in self.visible().map(|(.., state)| state) {
            *match state {
                DomainState::WaitingForDns => &mut summary.waiting_for_dns,
                DomainState::Ordering => &mut summary.ordering,
                DomainState::Active => &mut summary.active,
                DomainState::Failing => &mut summary.failing,
            } += 1;
        }
        summary
    }

    pub fn describe(&self, host: &str, domain: &Domain) -> Option<v1::Domain> {
        let (state, policy) = (self.state(host, domain)?, self.policy(host, domain));
        let policy = policy.as_deref();
        let certificate = policy.and_then(|policy| policy.certificate(domain));
        let found = match found_of(domain) {
            Some(DnsMismatch::Answer(answer)) => Some(answer.as_str()),
            Some(DnsMismatch::UnresolvedTarget(_)) | None => None,
        };
        let paused = paused_name(&self.fleet.issuance.budgets, host, self.now.fleet);
        let paused = paused.filter(|_| state == DomainState::Ordering && !is_open(domain));
        let records = policy.map(|policy| records(host, &policy.targets, &self.resolved)).unwrap_or_default();
        let next_try = match (&domain.dns, certificate.zip(policy.and_then(|it| it.origin))) {
            (Dns::Differs { since, .. }, _) if state == DomainState::WaitingForDns => {
                Some(next_dns_check(*since, self.now.fleet))
            }
            _ if policy.is_some_and(|it| it.origin.is_none()) => None,
            _ if problem_of(domain).is_some() => Some(not_before(domain, self.now).max(self.now.fleet)),
            (_, Some((certificate, origin))) if state == DomainState::Active => {
                Some(renewal_due(host, origin, certificate, self.now))
            }
            _ => paused.map(|(_, until)| until),
        };
        let issuer = certificate.and_then(|it| CertificateInfo::of(&it.leaf)).map(|info| info.issuer);
        Some(v1::Domain {
            host: host.to_owned(),
            app: domain.app.to_string(),
            state: state.into(),
            reason: match paused {
                Some((name, _)) => format!("it waits for the CA's rate limit for {name}"),
                None => self.reason(domain, policy, state, &records, found),
            },
            records,
            found: found.unwrap_or_default().to_owned(),
            next_try_ms: next_try.map_or(0, |at| self.fleet.wall_time(at).0),
            added_ms: domain.added_at.0,
            on_demand: domain.is_on_demand,
            issuer: issuer.unwrap_or_default(),
            not_after_ms: certificate.map_or(0, |it| it.not_after.0),
        })
    }

    /// Returns at most one problem of each kind for an app. Wrong DNS records alone are the customer's.
    pub fn problems(&self) -> Vec<HealthProblem> {
        let mut tallies = BTreeMap::<_, Tally<'_>>::new();
        for (host, domain, state) in self.visible() {
            let found = found_of(domain).filter(|_| state == DomainState::WaitingForDns);
            let policy = self.policy(host, domain);
            let policy = policy.as_deref();
            let certificate = policy.and_then(|policy| policy.certificate(domain));
            let is_late = certificate
                .is_some_and(|it| it.not_after.since(self.now.wall) < it.not_after.since(it.not_before) / 10);
            let (severity, what) = match (policy, problem_of(domain)) {
                (None, _) => (Severity::Warning, "not served, because it is not restored yet"),
                _ if matches!(found, Some(DnsMismatch::UnresolvedTarget(_))) => {
                    (Severity::Warning, "that cannot be checked")
                }
                (Some(policy), _) if state == DomainState::WaitingForDns || policy.origin.is_none() => {
                    continue;
                }
                // Customers leave every day, which must wake nobody.
                (_, Some(_)) if certificate.is_some() && found_of(domain).is_some() => {
                    (Severity::Warning, "whose renewal fails while DNS leads elsewhere")
                }
                _ if is_late => (Severity::Critical, "with a certificate that has expired or is about to"),
                (_, Some(_)) if state == DomainState::Active => (Severity::Warning, "whose renewal fails"),
                (_, Some(_)) => (Severity::Info, "whose first order fails"),
                (Some(_), None) => continue,
            };
            let tally = tallies.entry((&domain.app, severity, what)).or_default();
            tally.count += 1;
            let found =
                found.map(|(DnsMismatch::Answer(text) | DnsMismatch::UnresolvedTarget(text))| text.as_str());
            tally.example.get_or_insert((host, found.or(problem_of(domain)).unwrap_or_default()));
        }
        let problem =
            |((app, severity, what), Tally { count, example }): ((&AppName, _, &str), Tally<'_>)| {
                let ((host, error), plural) =
                    (example.unwrap_or_default(), if count == 1 { "" } else { "s" });
                let message = format!("app {app} has {count} domain{plural} {what}, such as {host}: {error}");
                HealthProblem {
                    hint: format!("flotilla domain describe {host}"),
                    apps: vec![app.to_string()],
                    ..HealthProblem::new(
                        ProblemKind::DomainError,
                        severity,
                        app.as_str(),
                        message.trim_end_matches(": ").to_owned(),
                    )
                }
            };
        tallies.into_iter().map(problem).collect()
    }

    /// A domain is not blamed for a CA that takes no orders at all.
    pub fn authority_problem(&self) -> Option<HealthProblem> {
        let budgets = self.fleet.issuance.budgets.iter().take_while(|_| !self.policies.is_empty());
        let mut pauses =
            budgets.flat_map(|(url, budget)| budget.pauses.iter().map(move |pause| (url, pause)));
        let (url, pause) = pauses.find(|(_, pause)| pause.scope == PauseScope::Everything)?;
        let message = format!("the CA {url} takes no orders: {}", pause.reason);
        let problem = HealthProblem::new(ProblemKind::DomainError, Severity::Warning, "acme", message);
        Some(HealthProblem { hint: "check `[acme]`".to_owned(), ..problem })
    }

    fn policy(&self, host: &str, domain: &Domain) -> Option<Cow<'_, Policy>> {
        Some(self.policies.get(&domain.app)?.as_ref()?.for_domain(self.fleet, host, domain, self.now.wall))
    }

    fn visible(&self) -> impl Iterator<Item = (&'a str, &'a Domain, DomainState)> {
        let all = self.fleet.domains.iter().take_while(|_| !self.policies.is_empty());
        all.filter_map(|(host, domain)| Some((&**host, &**domain, self.state(host, domain)?)))
    }

    fn reason(
        &self,
        domain: &Domain,
        policy: Option<&Policy>,
        state: DomainState,
        records: &[v1::DnsRecord],
        found: Option<&str>,
    ) -> String {
        let Some(policy) = policy else { return format!("app {} is not restored yet", domain.app) };
        let OrderQueue { orders, duration, pause } = &self.queue;
        let first = records.first().map(|it| format!("{} {}", it.r#type, it.value));
        let expected = first.unwrap_or_else(|| "an address in `points_to`".to_owned());
        let explained = |problem: &str| match found.filter(|_| policy.checks_dns()) {
            None => problem.to_owned(),
            Some(found) => format!("{problem}; in DNS, expected {expected}; found {found}"),
        };
        match (state, problem_of(domain)) {
            (DomainState::WaitingForDns, _) => match found {
                Some(found) => format!("expected {expected}; found {found}"),
                None => format!("expected {expected}; not checked yet"),
            },
            (DomainState::Active, Some(problem)) if policy.origin.is_some() => {
                format!("the renewal failed: {}", explained(problem))
            }
            (DomainState::Active, _) => String::new(),
            (DomainState::Failing, problem) => explained(problem.unwrap_or_default()),
            (DomainState::Ordering, _) if policy.origin == Some(Origin::Internal) => {
                "the internal CA is about to sign it".to_owned()
            }
            (DomainState::Ordering, _) if self.fleet.issuer.is_none() => {
                "no CA is configured: add `[acme]` to a spec".to_owned()
            }
            (DomainState::Ordering, _) if is_open(domain) => "the CA is validating it".to_owned(),
            (DomainState::Ordering, _) if duration.is_zero() => "its order is about to start".to_owned(),
            (DomainState::Ordering, _) => {
                let left = humantime::format_duration(rounded_up(*duration));
                let cause = if pause.is_none() { "the CA's rate limit" } else { "a CA that is down or busy" };
                format!("it is one of {orders} orders that wait up to {left} for {cause}")
            }
        }
    }
}

fn found_of(domain: &Domain) -> Option<&DnsMismatch> {
    if let Dns::Differs { found, .. } = &domain.dns { Some(found) } else { None }
}

fn is_open(domain: &Domain) -> bool {
    domain.order.as_ref().is_some_and(|order| order.open.is_some())
}

pub fn ask_problems(faults: BTreeMap<AppName, AskFaults>) -> impl Iterator<Item = HealthProblem> {
    faults.into_iter().filter_map(|(app, AskFaults { approves_any_name, error })| {
        let (fault, hint) = match error {
            Some(error) => (format!("can add no domain: {error}"), "check `domains.ask`"),
            None if approves_any_name => (
                "approves a random name, so any client can use up the CA's rate limit".to_owned(),
                "make it return 404 for names that are no customer's",
            ),
            None => return None,
        };
        let message = format!("the `ask` endpoint of app {app} {fault}");
        Some(HealthProblem {
            hint: hint.to_owned(),
            apps: vec![app.to_string()],
            ..HealthProblem::new(ProblemKind::DomainAsk, Severity::Warning, app.as_str(), message)
        })
    })
}

/// The CNAME record comes first, and the addresses are the alternative. An apex can have no CNAME (RFC 1034 §3.6.2).
fn records(
    host: &str,
    targets: &[DnsTarget],
    resolved: &BTreeMap<String, Vec<IpAddr>>,
) -> Vec<v1::DnsRecord> {
    let record =
        |kind: &str, value: String| v1::DnsRecord { name: host.to_owned(), r#type: kind.to_owned(), value };
    let name = targets.iter().find_map(|target| match target {
        DnsTarget::Name(name) => Some(name),
        DnsTarget::Network(_) => None,
    });
    let mut addresses = Vec::from_iter(targets.iter().filter_map(|target| match target {
        DnsTarget::Network(one) if one.prefix_len() == one.max_prefix_len() => Some(one.addr()),
        DnsTarget::Network(_) | DnsTarget::Name(_) => None,
    }));
    let is_apex = psl::domain_str(host) == Some(host);
    if is_apex && addresses.is_empty() {
        addresses.extend(name.and_then(|name| resolved.get(name)).into_iter().flatten());
    }
    let alias = name.filter(|_| !is_apex || addresses.is_empty());
    let alias = alias.map(|name| record(if is_apex { "ALIAS" } else { "CNAME" }, name.clone()));
    let addresses =
        addresses.iter().map(|ip| record(if ip.is_ipv4() { "A" } else { "AAAA" }, ip.to_string()));
    alias.into_iter().chain(addresses).collect()
}

fn rounded_up(duration: Duration) -> Duration {
    let unit = if duration.as_secs() < 24 * 3600 { 60 } else { 3600 };
    Duration::from_secs((duration.as_secs() + 1).next_multiple_of(unit))
}

#[test]
fn an_apex_is_told_addresses_and_no_cname() {
    let (name, address) = (DnsTarget::Name("edge.test".to_owned()), IpAddr::from([192, 0, 2, 1]));
    let targets = [name, DnsTarget::Network(address.into())];
    let resolved = [("edge.test".to_owned(), vec![[192, 0, 2, 9].into()])].into();
    for (host, targets, resolved, expected) in [
        ("www.shop.co.uk", &targets[..], &resolved, "CNAME edge.test, A 192.0.2.1"),
        ("shop.co.uk", &targets[..], &resolved, "A 192.0.2.1"),
        ("shop.com", &targets[..1], &resolved, "A 192.0.2.9"),
        ("shop.com", &targets[..1], &BTreeMap::new(), "ALIAS edge.test"),
    ] {
        let told =
            records(host, targets, resolved).into_iter().map(|it| format!("{} {}", it.r#type, it.value));
        assert_eq!(Vec::from_iter(told).join(", "), expected, "{host}");
    }
}

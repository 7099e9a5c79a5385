//! Decides what each domain needs next, and in which order. Performs no I/O.
//!
//! Every domain has one place: a timer, a queue or a running job. Only changed records are visited. All times follow from
//! the records, so a new leader continues the same schedule instead of checking everything at once.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{Dns, Domain, DomainCertificate, Domains, Fleet, Origin, Timestamp};
use flotilla_spec::AppName;
use imbl::ordmap::DiffItem;

use super::{Policy, is_stuck, problem_of};
use crate::{
    budget::{Ledger, OrderRequest, Ticket, Wait},
    later,
    plan::{self, CertificateValidity, ClockReadings},
};

const DAY_MS: u64 = 24 * 3_600_000;
/// Records that differ are checked after a sixteenth of the time for which they have differed, within these bounds.
const DNS_RECHECK_MS: (u64, u64) = (5_000, 3_600_000);
/// A domain that a handshake added is removed if it still fails this much later. The next handshake adds it again.
const ON_DEMAND_GIVE_UP: Duration = Duration::from_millis(DAY_MS);
/// About a day of retries.
const FAILURES_BEFORE_SLOWDOWN: u32 = 9;
const DNS_CHECKS_MAX: usize = 64;
const WINDOW_POLLS_MAX: usize = 8;
/// Keeps a log entry below 512 KiB.
const BATCH_MAX: usize = 256;

type Host = Arc<str>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    CheckDns(Host),
    PollWindow(Host),
    Order(Host, Ticket),
    Sign(Vec<Host>),
    Remove(Vec<Host>),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    /// The wall clock may have changed.
    Review,
    Dns,
    Window,
    Sign,
    Remove,
    Resume,
    ScheduledRenewal,
    Renewal,
    /// These take turns, so that neither an import nor a scanner holds up other customers.
    First(Lane),
    /// The certificate is valid, but from a CA that is no longer configured.
    Reissue,
}

type Lane = (AppName, LaneKind);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LaneKind {
    Added,
    OnDemand,
    /// Renewals that have failed while DNS leads elsewhere. They must not take the budget of those that can succeed.
    Left,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Timestamp,
    queue: Queue,
    /// The lowest leaves its queue first.
    rank: u64,
}

enum Place {
    Timer(Due),
    Queued(Due),
    Running,
}

#[derive(Default)]
pub(crate) struct Schedule {
    /// The state that the places are for.
    fleet: Arc<Fleet>,
    policies: BTreeMap<AppName, Policy>,
    /// Those of the configured CAs.
    directories: Vec<String>,
    places: HashMap<Host, Place>,
    timers: BTreeSet<(Timestamp, Host)>,
    /// None is empty.
    queues: BTreeMap<Queue, BTreeSet<(u64, Host)>>,
    finished: Vec<Host>,
    last_lane: Option<Lane>,
    dns_checks: usize,
    window_polls: usize,
    has_batch: bool,
}

impl Job {
    pub(crate) fn hosts(&self) -> &[Host] {
        match self {
            Self::CheckDns(host) | Self::PollWindow(host) | Self::Order(host, _) => {
                std::slice::from_ref(host)
            }
            Self::Sign(hosts) | Self::Remove(hosts) => hosts,
        }
    }
}

impl Schedule {
    /// `fleet` must include the changes of the jobs that have finished.
    pub(crate) fn update(&mut self, fleet: &Arc<Fleet>, now: ClockReadings) {
        let before = std::mem::replace(&mut self.fleet, fleet.clone());
        let settings = fleet
            .issuer
            .iter()
            .flat_map(|issuer| [Some(issuer.settings.clone()), issuer.settings.of_fallback()]);
        let directories = Vec::from_iter(settings.flatten().map(|settings| settings.directory));
        let mut is_outdated = std::mem::replace(&mut self.directories, directories) != self.directories;
        if !fleet.apps.ptr_eq(&before.apps)
            || !fleet.rollouts.ptr_eq(&before.rollouts)
            || !fleet.domains.apps().eq(before.domains.apps())
        {
            let policies =
                fleet.domains.apps().filter_map(|app| Some((app.clone(), Policy::of(fleet, app)?)));
            let old = std::mem::replace(&mut self.policies, policies.collect());
            is_outdated |= before.domains.apps().any(|app| old.get(app) != self.policies.get(app));
        }
        for host in std::mem::take(&mut self.finished) {
            self.places.remove(&host);
            self.place(&host, now);
        }
        fleet.domains.changed_since(&before.domains).for_each(|(host, _)| self.place(host, now));
        for change in before.certificates.diff(&fleet.certificates) {
            let (DiffItem::Add(name, _)
            | DiffItem::Update { new: (name, _), .. }
            | DiffItem::Remove(name, _)) = change;
            if fleet.domains.get(name).is_some() {
                self.place(&name.as_str().into(), now);
            }
        }
        if is_outdated {
            fleet.domains.iter().for_each(|(host, _)| self.place(host, now));
        }
        // A queue has no timers, and the first of these may have become a renewal.
        let first_reissue = |this: &Self| Some(this.queues.get(&Queue::Reissue)?.first()?.1.clone());
        let mut reviewed = None;
        while let Some(host) = first_reissue(self).filter(|host| Some(host) != reviewed.as_ref()) {
            self.place(&host, now);
            reviewed = Some(host);
        }
        while let Some((_, host)) = self.timers.first().filter(|(at, _)| *at <= now.fleet).cloned() {
            match self.lift(&host) {
                Some(Due { queue: Queue::Review, .. }) | None => self.place(&host, now),
                Some(due) => self.put(host, due, now.fleet),
            }
        }
    }

    /// Whether the next update may have to visit all domains.
    pub(crate) fn is_new(&self) -> bool {
        self.domains().is_empty()
    }

    pub(crate) fn finish(&mut self, job: &Job) {
        match job {
            Job::CheckDns(_) => self.dns_checks -= 1,
            Job::PollWindow(_) => self.window_polls -= 1,
            Job::Sign(_) | Job::Remove(_) => self.has_batch = false,
            Job::Order(..) => {}
        }
        self.finished.extend_from_slice(job.hosts());
    }

    /// Returns the next open order or renewal that may start.
    pub(crate) fn take_renewal(&mut self, ledger: &mut Ledger, now: Timestamp) -> Option<Job> {
        let queues = [Queue::Resume, Queue::ScheduledRenewal, Queue::Renewal];
        queues.iter().find_map(|queue| self.take_order(queue, ledger, now))
    }

    /// Returns the next other order that may start.
    pub(crate) fn take_new_order(&mut self, ledger: &mut Ledger, now: Timestamp) -> Option<Job> {
        let mut lanes = Vec::from_iter(self.queues.keys().filter_map(|queue| match queue {
            Queue::First(lane) => Some(lane.clone()),
            _ => None,
        }));
        let served = lanes.partition_point(|lane| Some(lane) <= self.last_lane.as_ref());
        lanes.rotate_left(served);
        for lane in lanes {
            if let Some(job) = self.take_order(&Queue::First(lane.clone()), ledger, now) {
                self.last_lane = Some(lane);
                return Some(job);
            }
        }
        self.take_order(&Queue::Reissue, ledger, now)
    }

    /// Returns the jobs that are no orders.
    pub(crate) fn take_upkeep(&mut self, ledger: &Ledger, now: ClockReadings) -> Vec<Job> {
        let checks = self.pop(&Queue::Dns, DNS_CHECKS_MAX - self.dns_checks);
        self.dns_checks += checks.len();
        let mut jobs = Vec::from_iter(checks.into_iter().map(Job::CheckDns));
        while self.window_polls < WINDOW_POLLS_MAX
            && let Some(host) = self.pop(&Queue::Window, 1).pop()
        {
            let certificate = self.domains().get(&host).and_then(|domain| domain.certificate.as_ref());
            let directory = certificate.and_then(|it| it.issuer.directory.as_deref());
            if directory.is_some_and(|directory| ledger.is_reachable(directory, now.fleet)) {
                self.window_polls += 1;
                jobs.push(Job::PollWindow(host));
            } else {
                self.finished.push(host);
            }
        }
        for (queue, job) in [(Queue::Remove, Job::Remove as fn(_) -> _), (Queue::Sign, Job::Sign)] {
            if !self.has_batch && self.queues.contains_key(&queue) {
                self.has_batch = true;
                jobs.push(job(self.pop(&queue, BATCH_MAX)));
            }
        }
        jobs
    }

    /// The number of orders that wait for a CA's budget.
    pub(crate) fn queued_orders(&self) -> usize {
        self.queues.range(Queue::Renewal..).map(|(_, hosts)| hosts.len()).sum()
    }

    fn domains(&self) -> &Domains {
        &self.fleet.domains
    }

    fn take_order(&mut self, queue: &Queue, ledger: &mut Ledger, now: Timestamp) -> Option<Job> {
        loop {
            let (_, host) = self.queues.get(queue)?.first()?.clone();
            let domain = self.domains().get(&host)?;
            let (order, certificate) = (domain.order.as_deref(), domain.certificate.as_ref());
            let request = OrderRequest {
                host: &host,
                failures: order.map_or(0, |order| order.failures),
                is_renewal: certificate.is_some(),
                scheduled_by: certificate
                    .filter(|_| *queue == Queue::ScheduledRenewal)
                    .and_then(|it| it.issuer.directory.as_deref()),
            };
            let open = order.and_then(|order| order.open.as_ref());
            match open.map_or_else(|| ledger.take(request, now), |open| Ok(Ticket::to_resume(open))) {
                Ok(ticket) => return self.pop(queue, 1).pop().map(|host| Job::Order(host, ticket)),
                Err(Wait::Queue) => return None,
                Err(Wait::Name { until }) => {
                    let due = self.lift(&host)?;
                    self.put(host, Due { at: until, ..due }, now);
                }
            }
        }
    }

    fn pop(&mut self, queue: &Queue, count: usize) -> Vec<Host> {
        let hosts = Vec::from_iter(
            self.queues.get(queue).into_iter().flatten().take(count).map(|(_, host)| host.clone()),
        );
        for host in &hosts {
            self.lift(host);
            self.places.insert(host.clone(), Place::Running);
        }
        hosts
    }

    fn place(&mut self, host: &Host, now: ClockReadings) {
        if matches!(self.places.get(host), Some(Place::Running)) {
            return;
        }
        self.lift(host);
        let Some(domain) = self.domains().get(host) else { return };
        let Some(policy) = self.policies.get(&domain.app) else { return };
        let due = next(
            host,
            domain,
            &policy.for_domain(&self.fleet, host, domain, now.wall),
            &self.directories,
            now,
        );
        self.put(host.clone(), due, now.fleet);
    }

    fn put(&mut self, host: Host, due: Due, now: Timestamp) {
        let place = if due.at <= now {
            self.queues.entry(due.queue.clone()).or_default().insert((due.rank, host.clone()));
            Place::Queued(due)
        } else {
            self.timers.insert((due.at, host.clone()));
            Place::Timer(due)
        };
        self.places.insert(host, place);
    }

    fn lift(&mut self, host: &Host) -> Option<Due> {
        match self.places.remove(host)? {
            Place::Timer(due) => {
                self.timers.remove(&(due.at, host.clone()));
                Some(due)
            }
            Place::Queued(due) => {
                let queue = self.queues.get_mut(&due.queue)?;
                queue.remove(&(due.rank, host.clone()));
                if queue.is_empty() {
                    self.queues.remove(&due.queue);
                }
                Some(due)
            }
            Place::Running => None,
        }
    }
}

fn next(host: &str, domain: &Domain, policy: &Policy, directories: &[String], now: ClockReadings) -> Due {
    const PERIODIC: u64 = u64::MAX / 2;
    let periodic = |queue, at: Timestamp| Due { at, queue, rank: PERIODIC + at.0 };
    // One customer's domain should not wait behind an import that began earlier.
    let newest_first = |queue| Due { at: now.fleet, queue, rank: PERIODIC - domain.added_at.0 };
    if domain.is_pending_on_demand()
        && is_stuck(domain)
        && later(domain.added_at, ON_DEMAND_GIVE_UP) < now.wall
    {
        return newest_first(Queue::Remove);
    }
    match domain.dns {
        Dns::Unchecked if policy.checks_dns() => return newest_first(Queue::Dns),
        Dns::Differs { since, .. } if policy.requires_dns(domain) => {
            return periodic(Queue::Dns, next_dns_check(since, now.fleet));
        }
        Dns::Unchecked | Dns::Differs { .. } | Dns::Matches => {}
    }
    let daily = periodic(
        if policy.checks_dns() { Queue::Dns } else { Queue::Review },
        next_slot(host, DAY_MS, now.fleet),
    );
    let (Some(origin), order) = (policy.origin, domain.order.as_deref()) else { return daily };
    let certificate = policy.certificate(domain);
    // A restore has brought it for the version that comes.
    if policy.is_changing && certificate.is_none() && domain.certificate.is_some() {
        return daily;
    }
    let is_requested = order.is_some_and(|order| order.is_asked_for);
    let renewal =
        certificate.filter(|_| !is_requested).map_or(now.fleet, |it| renewal_due(host, origin, it, now));
    if origin == Origin::Internal {
        return daily.min(Due { at: renewal, ..newest_first(Queue::Sign) });
    }
    if directories.is_empty() {
        return daily;
    }
    let own =
        certificate.filter(|it| it.issuer.directory.as_ref().is_some_and(|url| directories.contains(url)));
    let kind = if domain.is_on_demand { LaneKind::OnDemand } else { LaneKind::Added };
    let first = Queue::First((domain.app.clone(), kind));
    let (queue, at) = match certificate {
        _ if order.is_some_and(|order| order.open.is_some()) => (Queue::Resume, now.fleet),
        // A request must not let one team take the budget of the others.
        _ if is_requested && certificate.is_none_or(|it| renewal_due(host, origin, it, now) > now.fleet) => {
            (first, now.fleet)
        }
        None => (first, now.fleet),
        Some(_) if left_at(domain).is_some() => (Queue::First((domain.app.clone(), LaneKind::Left)), renewal),
        Some(_) if own.is_none() && renewal > now.fleet => (Queue::Reissue, now.fleet),
        Some(_) if own.is_some_and(|it| it.renewal.is_some()) => (Queue::ScheduledRenewal, renewal),
        Some(_) => (Queue::Renewal, renewal),
    };
    let at = at.max(not_before(domain, now));
    let rank = match certificate {
        Some(_) if matches!(queue, Queue::First((_, LaneKind::Left))) => at.0,
        Some(_) if matches!(queue, Queue::First(_)) => 0,
        Some(certificate) => certificate.not_after.0,
        None => domain.added_at.0,
    };
    let poll = own.map(|it| {
        let interval = it.renewal.map_or(DAY_MS, |window| window.poll_interval_ms);
        periodic(Queue::Window, next_slot(host, interval, now.fleet))
    });
    // The slots of a day and of its fractions must not coincide, or one of the two jobs would never run.
    let daily = Due { at: next_slot(&host[1..], DAY_MS, now.fleet), ..daily };
    let recheck = left_at(domain).filter(|_| policy.checks_dns());
    let recheck = recheck.map(|since| periodic(Queue::Dns, next_dns_check(since, now.fleet)));
    poll.into_iter().chain(recheck).fold(daily.min(Due { at, queue, rank }), Due::min)
}

/// Since when the records lead elsewhere, if the last order has failed too.
fn left_at(domain: &Domain) -> Option<Timestamp> {
    let Dns::Differs { since, .. } = domain.dns else { return None };
    problem_of(domain).and(Some(since))
}

/// The earliest time of the next order, on the cluster's monotonic clock. After a day, or once it has expired, a domain that
/// has left is tried the less often the further it is from its expiry: a few dozen orders instead of four a day for ever.
pub(super) fn not_before(domain: &Domain, now: ClockReadings) -> Timestamp {
    let Some(order) = &domain.order else { return Timestamp::default() };
    let wall = (order.not_before.0 + now.wall.0).saturating_sub(now.fleet.0);
    let expiry = left_at(domain).and(domain.certificate.as_ref()).map(|it| it.not_after.0);
    let expiry = expiry.filter(|expiry| order.failures >= FAILURES_BEFORE_SLOWDOWN || *expiry < wall);
    Timestamp(order.not_before.0 + expiry.map_or(0, |expiry| wall.abs_diff(expiry) / 4))
}

/// On the cluster's monotonic clock.
pub(super) fn renewal_due(
    host: &str,
    origin: Origin,
    certificate: &DomainCertificate,
    now: ClockReadings,
) -> Timestamp {
    let validity = CertificateValidity {
        not_before: certificate.not_before,
        not_after: certificate.not_after,
        covers_name: true,
        needs_reissue: false,
        renewal_window: certificate.renewal.map(|window| (window.start, window.end)),
        early_renewals: certificate.early_renewals as usize,
    };
    plan::renewal_due(host, origin, certificate.since, &validity, now)
}

pub(super) fn next_dns_check(differs_since: Timestamp, now: Timestamp) -> Timestamp {
    let age = now.0.saturating_sub(differs_since.0);
    let interval = (age / 16).clamp(DNS_RECHECK_MS.0, DNS_RECHECK_MS.1);
    Timestamp(now.0 + interval - age % interval)
}

/// The next of the times that are `interval` apart, at an offset that spreads all hosts evenly.
fn next_slot(host: &str, interval: u64, now: Timestamp) -> Timestamp {
    let interval = interval.max(1);
    Timestamp(now.0 + interval - (now.0 + plan::hash(host) % interval) % interval)
}

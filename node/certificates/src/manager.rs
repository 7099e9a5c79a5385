//! The certificate manager: orders, signs and renews TLS certificates while this node is the leader. The `plan` module
//! decides what to do. The `acme` module orders certificates from an ACME CA, and the `internal` module signs them with
//! the fleet's internal CA.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use flotilla_node_core::{
    config::Config,
    host::{blocking, clock},
    raft::replica::Replica,
    security::app_certificates::host_of_name,
};
use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{
    Authority, Budgets, Certificate, CertificateChange, Change, Fleet, IssuanceChange, Issuer, Object,
    OrderChange, Origin, TeamChange, Timestamp,
};
use imbl::{OrdMap, ordmap::DiffItem};
use tokio::{
    sync::Mutex,
    task::{JoinError, JoinSet},
    time::{Instant, sleep},
};
use tracing::warn;

use crate::{
    RoutesTo,
    acme::{self, AcmeClient, RenewalInfo, Subject},
    budget::{Attempt, Ledger, OrderRequest, Ticket},
    desired::{self, DesiredCertificates},
    domains::{
        self, OrderQueue, Progress,
        schedule::{Job, Schedule},
    },
    internal, migration,
    plan::{CertificateValidity, ClockReadings, PlanInputs, SigningJob, Step, former_owner, jitter, plan},
    timestamp,
};

/// How often the certificate manager checks for due work when nothing has changed, because backoffs and certificates
/// expire without any event.
const INTERVAL: Duration = Duration::from_secs(1);
/// After a slow pass over all hosts to decide which certificates to order or renew, the next pass is delayed by this
/// many times the duration of that pass. This limits the CPU time that these passes use when there are thousands of
/// hosts.
const PLAN_PAUSE_FACTOR: u32 = 20;
const SLOW_PLAN: Duration = Duration::from_millis(5);
/// Maximum number of certificate tasks that actively send requests to the ACME CA at the same time.
const ACTIVE_TASKS_MAX: usize = 24;
/// An ACME task older than this is assumed to be waiting for the CA's validation, and no longer counts against the
/// limit on active tasks.
const SLOW_TASK_AGE: Duration = Duration::from_secs(10);
/// Maximum number of concurrent ACME tasks, including those that are waiting for the CA's validation. Let's Encrypt
/// allows 300 pending authorizations.
const ALL_TASKS_MAX: usize = 250;
/// Minimum and maximum delay before a failed registration or update of an ACME account is retried. The CA's `Retry-After` is
/// clamped to this range.
const ACCOUNT_RETRY_BOUNDS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(24 * 3600));
/// A new leader spreads its first polls of renewal windows over this long for each certificate, up to the usual interval.
const FIRST_POLL_SPACING: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(6 * 3600));

/// Runs the certificate manager. The task runs on every node, but is active only on the leader.
pub async fn run(
    replica: Arc<Replica>,
    config: Arc<Config>,
    routes_to: RoutesTo,
    claim_changes: Arc<Mutex<()>>,
    progress: Arc<Progress>,
) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut manager: Option<Manager> = None;
    loop {
        // Cancel-safe: watch channels, intervals and JoinSets lose nothing.
        tokio::select! {
            changed = fleet.changed() => changed?,
            _ = interval.tick() => {}
            Some(result) = join_next_task(&mut manager) => {
                if let Some(manager) = &mut manager {
                    manager.finish(result);
                }
            }
        }
        let now = fleet.borrow_and_update().clone();
        // Once a leader has committed `TakeControl`, it has applied every order of the previous leader.
        let term = replica.leader_term().filter(|term| now.cluster.controller.term == *term);
        manager = match (term, manager) {
            (None, _) => None,
            (Some(term), Some(manager)) if manager.term == term => Some(manager),
            (Some(term), _) => {
                let client = AcmeClient::new(
                    replica.clone(),
                    config.clone(),
                    routes_to.clone(),
                    claim_changes.clone(),
                    progress.clone(),
                );
                Some(Manager::new(term, client))
            }
        };
        let started = Instant::now();
        progress.set_queue(manager.as_mut().map(Manager::reconcile).unwrap_or_default());
        let elapsed =
            manager.as_ref().map_or(Duration::ZERO, |it| started.elapsed().saturating_sub(it.schedule_time));
        if elapsed >= SLOW_PLAN {
            sleep(elapsed * PLAN_PAUSE_FACTOR).await;
        }
    }
}

async fn join_next_task(manager: &mut Option<Manager>) -> Option<Result<TaskResult, JoinError>> {
    manager.as_mut()?.tasks.join_next().await
}

/// Orders and renews certificates while this node is the leader, for one Raft term. Dropping it aborts all its tasks;
/// the next leader resumes their work.
struct Manager {
    term: u64,
    client: Arc<AcmeClient>,
    tasks: JoinSet<TaskResult>,
    /// The start time of each running certificate management task, such as an order or a removal.
    running: BTreeMap<TaskKey, Instant>,
    /// How many more background tasks that order, sign or renew certificates may be started in the current pass of the
    /// certificate manager.
    free_slots: usize,
    /// The cluster state for which the cached set of required certificates is valid.
    fleet: Arc<Fleet>,
    desired: DesiredCertificates,
    /// A snapshot of the cluster's stored certificates, taken when their validity periods were last computed and
    /// cached.
    certificates: OrdMap<String, Arc<Certificate>>,
    validities: BTreeMap<String, CertificateValidity>,
    /// When to next poll the renewal information of each ACME certificate.
    next_renewal_info: BTreeMap<String, Instant>,
    /// The last attempt to register or update the ACME accounts: the ACME settings that were sent to the CA,
    /// and the time at which to retry. The time is `None` unless the attempt failed.
    accounts: Option<(Arc<Issuer>, Option<Instant>)>,
    ledger: Ledger,
    schedule: Schedule,
    /// How long the last update of `schedule` took. It depends on the changes, so a pause would save nothing.
    schedule_time: Duration,
}

/// Identifies what a certificate management task works on: a named certificate, the internal CA, or the ACME
/// accounts. At most one task runs for each.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TaskKey {
    Name(String),
    Domain(Arc<str>),
    InternalCa,
    Accounts,
    Budgets,
}

enum Task {
    Order(String, Ticket),
    Domains(Job),
    StoreBudgets(Budgets),
    Forget(String),
    Remove(String),
    Release(String),
    RequestRenewalInfo(String),
    Sign(Vec<SigningJob>),
    UpdateAccounts,
}

struct TaskResult {
    key: TaskKey,
    outcome: Option<TaskOutcome>,
}

enum TaskOutcome {
    RenewalInfo(RenewalInfo),
    RetryAccountsAfter(Duration),
    Order(String, Ticket, Attempt),
    Domains(Job, Attempt),
}

impl Manager {
    fn new(term: u64, client: AcmeClient) -> Self {
        Self {
            term,
            ledger: Ledger::new(client.replica.fleet().issuance.budgets.clone()),
            schedule: Schedule::default(),
            schedule_time: Duration::ZERO,
            client: Arc::new(client),
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            free_slots: 0,
            fleet: Arc::default(),
            desired: DesiredCertificates::new(),
            certificates: OrdMap::new(),
            validities: BTreeMap::new(),
            next_renewal_info: BTreeMap::new(),
            accounts: None,
        }
    }

    fn finish(&mut self, result: Result<TaskResult, JoinError>) {
        let TaskResult { key, outcome } = match result {
            Ok(done) => done,
            Err(error) if error.is_cancelled() => return,
            Err(error) => {
                // The key of the failed task is unknown, so abort all tasks and plan them again.
                warn!(%error, "a certificate task has failed");
                (self.tasks, self.schedule) = Default::default();
                self.running.clear();
                return;
            }
        };
        match (outcome, &key) {
            (Some(TaskOutcome::RenewalInfo(info)), TaskKey::Name(name)) => {
                if let (Some(validity), Some(next)) =
                    (self.validities.get_mut(name), self.next_renewal_info.get_mut(name))
                {
                    validity.renewal_window = info.window.or(validity.renewal_window);
                    *next = Instant::now() + info.next_poll_after;
                }
            }
            (Some(TaskOutcome::RetryAccountsAfter(pause)), _) => {
                self.accounts.iter_mut().for_each(|(_, retry)| *retry = Some(Instant::now() + pause));
            }
            (Some(TaskOutcome::Order(host, ticket, attempt)), _) => {
                self.ledger.settle(ticket, &host, &attempt, false, self.client.replica.now());
            }
            (Some(TaskOutcome::Domains(job, attempt)), _) => {
                if let Job::Order(host, ticket) = &job {
                    self.ledger.settle(*ticket, host, &attempt, true, self.client.replica.now());
                }
                self.schedule.finish(&job);
            }
            (Some(TaskOutcome::RenewalInfo(_)) | None, _) => {}
        }
        self.running.remove(&key);
    }

    fn reconcile(&mut self) -> OrderQueue {
        while let Some(result) = self.tasks.try_join_next() {
            self.finish(result);
        }
        // Read the fleet after joining the finished tasks, so that it includes their changes.
        let fleet = &self.client.replica.fleet();
        let (started, now) =
            (Instant::now(), ClockReadings { fleet: self.client.replica.now(), wall: clock::now() });
        self.ledger.update(fleet.issuer.as_ref().map(|issuer| &issuer.settings), now.fleet);
        match self.schedule.is_new() && !fleet.domains.is_empty() {
            true => blocking::in_place(|| self.schedule.update(fleet, now)),
            false => self.schedule.update(fleet, now),
        }
        self.schedule
            .take_upkeep(&self.ledger, now)
            .into_iter()
            .for_each(|job| self.start(Task::Domains(job)));
        self.schedule_time = started.elapsed();
        if fleet.trust.as_ref().is_none_or(|trust| trust.is_open) {
            return OrderQueue::default();
        }
        let before = std::mem::replace(&mut self.fleet, Arc::clone(fleet));
        if desired::may_differ(fleet, &before, &self.desired) {
            self.desired = desired::for_fleet(fleet);
        }
        self.refresh_validities(fleet, before.index == 0);
        self.free_slots = free_slots(self.running.values().map(Instant::elapsed));
        let (mut jobs, mut orders) = (Vec::new(), Vec::new());
        for step in plan(PlanInputs { fleet, desired: &self.desired, validities: &self.validities, now }) {
            match step {
                Step::Sign(job) => jobs.push(job),
                // Nothing can be ordered without a CA; `missing_reason` reports that to the user.
                Step::Order(_) if fleet.issuer.is_none() => {}
                Step::Order(host) => orders.push(host),
                Step::Forget(host) => self.start(Task::Forget(host)),
                Step::Remove(name) => self.start(Task::Remove(name)),
                Step::Release(name) => self.start(Task::Release(name)),
            }
        }
        if !jobs.is_empty() {
            self.start(Task::Sign(jobs));
        }
        let queued = self.start_orders(fleet, orders, now.fleet) as u64;
        if self.ledger.budgets != fleet.issuance.budgets {
            self.start(Task::StoreBudgets(self.ledger.budgets.clone()));
        }
        self.maintain_account(fleet);
        let pause = self.ledger.pause(now.fleet).map(|pause| pause.reason.clone());
        OrderQueue { orders: queued, duration: self.ledger.time_for(queued, now.fleet), pause }
    }

    /// Starts renewals before first orders, and those of the `hosts` of specs before those of domains. Returns how many
    /// have to wait.
    fn start_orders(&mut self, fleet: &Fleet, hosts: Vec<String>, now: Timestamp) -> usize {
        let (renewals, first): (Vec<_>, _) =
            hosts.into_iter().partition(|host| desired::ordered_name(fleet, host).is_some());
        let mut waiting = 0;
        let stages = [
            (renewals, Schedule::take_renewal as fn(&mut _, &mut _, _) -> _),
            (first, Schedule::take_new_order),
        ];
        for (hosts, take) in stages {
            for host in hosts {
                if self.running.contains_key(&TaskKey::Name(host.clone())) {
                    continue;
                }
                match self.ticket_for(fleet, &host, now) {
                    Some(ticket) => self.start(Task::Order(host, ticket)),
                    None => waiting += 1,
                }
            }
            while self.free_slots > 0
                && let Some(job) = take(&mut self.schedule, &mut self.ledger, now)
            {
                self.start(Task::Domains(job));
            }
        }
        waiting + self.schedule.queued_orders()
    }

    fn ticket_for(&mut self, fleet: &Fleet, host: &str, now: Timestamp) -> Option<Ticket> {
        fleet.issuer.as_ref().filter(|_| self.free_slots > 0)?;
        let order = fleet.orders.get(host);
        if let Some(open) = order.and_then(|order| order.open.as_ref()) {
            return Some(Ticket::to_resume(open));
        }
        let name = desired::ordered_name(fleet, host);
        let has_window = name.as_ref().and_then(|name| self.validities.get(name)?.renewal_window).is_some();
        let is_scheduled = has_window && order.is_none_or(|order| !order.is_asked_for);
        let request = OrderRequest {
            host,
            failures: order.map_or(0, |order| order.failures),
            is_renewal: name.is_some(),
            scheduled_by: Subject::Host(host).directory(fleet).filter(|_| is_scheduled),
        };
        // A renewal request clears `problem`.
        match order.is_some_and(|order| order.is_asked_for && order.problem.is_none()) {
            true => self.ledger.take_requested(request, now).ok(),
            false => self.ledger.take(request, now).ok(),
        }
    }

    fn maintain_account(&mut self, fleet: &Fleet) {
        let Some(issuer) = &fleet.issuer else { return };
        let now = Instant::now();
        let is_sent = |(sent, retry): &(Arc<Issuer>, Option<Instant>)| {
            sent == issuer && retry.is_none_or(|at| now < at)
        };
        if !self.accounts.as_ref().is_some_and(is_sent) && !self.running.contains_key(&TaskKey::Accounts) {
            self.accounts = Some((issuer.clone(), None));
            self.start(Task::UpdateAccounts);
        }
        let due = self.next_renewal_info.iter().filter(|(_, at)| **at <= now).take(ACTIVE_TASKS_MAX);
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();
        due.into_iter().for_each(|name| self.start(Task::RequestRenewalInfo(name)));
    }

    /// Starts a certificate management task, such as an order or a removal, unless the concurrency limit is reached or
    /// that work is already running. A skipped task is planned again in the next pass.
    fn start(&mut self, task: Task) {
        let key = match &task {
            Task::Domains(job) => {
                let key = TaskKey::Domain(job.hosts()[0].clone());
                // The schedule limits its other jobs itself.
                if !matches!(job, Job::Order(..)) {
                    return self.spawn(key, task);
                }
                key
            }
            Task::StoreBudgets(_) => TaskKey::Budgets,
            Task::Order(name, _)
            | Task::Forget(name)
            | Task::Remove(name)
            | Task::Release(name)
            | Task::RequestRenewalInfo(name) => {
                if self.free_slots == 0 {
                    return;
                }
                TaskKey::Name(name.clone())
            }
            Task::Sign(_) => TaskKey::InternalCa,
            Task::UpdateAccounts => TaskKey::Accounts,
        };
        if let Entry::Vacant(entry) = self.running.entry(key.clone()) {
            entry.insert(Instant::now());
            self.free_slots = self.free_slots.saturating_sub(1);
            self.spawn(key, task);
        }
    }

    fn spawn(&mut self, key: TaskKey, task: Task) {
        let client = self.client.clone();
        self.tasks.spawn(async move { TaskResult { key, outcome: task.run(&client).await } });
    }

    /// Updates the cached validity periods of the cluster's certificates by parsing those that have changed.
    fn refresh_validities(&mut self, fleet: &Fleet, is_new_leader: bool) {
        let count = u32::try_from(fleet.certificates.len()).unwrap_or(u32::MAX);
        let spread =
            (FIRST_POLL_SPACING.0 * count.saturating_sub(1)).min(FIRST_POLL_SPACING.1) * is_new_leader.into();
        let before = std::mem::replace(&mut self.certificates, fleet.certificates.clone());
        for change in before.diff(&fleet.certificates) {
            let (name, old, new) = match change {
                DiffItem::Add(name, new) => (name, None, Some(new)),
                DiffItem::Update { old: (_, old), new: (name, new) } => (name, Some(old), Some(new)),
                DiffItem::Remove(name, old) => (name, Some(old), None),
            };
            let old_validity = self.validities.remove(name);
            self.next_renewal_info.remove(name);
            let Some(new) = new else { continue };
            let was_early = |(old, validity): &(&Arc<Certificate>, CertificateValidity)| {
                old.origin == new.origin
                    && new.since.0.saturating_sub(old.since.0) < validity.lifetime_ms() / 3
            };
            let info = CertificateInfo::of(&new.chain).unwrap_or_default();
            let validity = CertificateValidity {
                not_before: timestamp(info.not_before),
                not_after: timestamp(info.not_after),
                covers_name: info.covers(host_of_name(name)),
                needs_reissue: migration::needs_reissue(new.origin, &info),
                renewal_window: None,
                early_renewals: old
                    .zip(old_validity)
                    .filter(was_early)
                    .map_or(0, |(_, validity)| validity.early_renewals + 1),
            };
            self.validities.insert(name.clone(), validity);
            if new.origin == Origin::Ordered {
                let delay = spread / 1000 * u32::try_from(jitter(name)).unwrap_or(0);
                self.next_renewal_info.insert(name.clone(), Instant::now() + delay);
            }
        }
    }
}

/// Returns how many more tasks that obtain or renew certificates may start, given the ages of the running ones.
/// Performs no I/O.
fn free_slots(ages: impl ExactSizeIterator<Item = Duration>) -> usize {
    let all = ages.len();
    let active = ages.filter(|age| *age < SLOW_TASK_AGE).count();
    ACTIVE_TASKS_MAX.saturating_sub(active).min(ALL_TASKS_MAX.saturating_sub(all))
}

impl Task {
    async fn run(self, client: &AcmeClient) -> Option<TaskOutcome> {
        let replica = &client.replica;
        let result = match self {
            Self::Order(host, ticket) => {
                let attempt = Box::pin(client.order(Subject::Host(&host), ticket.authority)).await;
                return Some(TaskOutcome::Order(host, ticket, attempt));
            }
            Self::Domains(job) => {
                let attempt = match Box::pin(domains::tasks::run(client, &job)).await {
                    Ok(attempt) => attempt,
                    Err(error) => {
                        delay_retry(&error).await;
                        Attempt::Skipped
                    }
                };
                return Some(TaskOutcome::Domains(job, attempt));
            }
            Self::StoreBudgets(budgets) => {
                acme::propose_change(replica, Change::Issuance(IssuanceChange::Budgets(budgets))).await
            }
            Self::RequestRenewalInfo(name) => {
                return Some(TaskOutcome::RenewalInfo(Box::pin(client.renewal_info(&name)).await));
            }
            Self::UpdateAccounts => {
                let [first, fallback] =
                    Authority::ALL.map(|authority| Box::pin(client.update_account(authority)));
                let (first, fallback) = futures_util::future::join(first, fallback).await;
                let failure = first.and(fallback).err()?;
                warn!(error = failure.message, "failed to register or update an ACME account");
                return Some(TaskOutcome::RetryAccountsAfter(
                    failure
                        .retry_after
                        .unwrap_or_default()
                        .clamp(ACCOUNT_RETRY_BOUNDS.0, ACCOUNT_RETRY_BOUNDS.1),
                ));
            }
            Self::Sign(jobs) => internal::sign(replica, &jobs).await,
            Self::Forget(host) => {
                if let Some(open) = replica.fleet().orders.get(&host).and_then(|order| order.open.clone()) {
                    client.unset_record(&host, &open).await;
                }
                acme::propose(replica, CertificateChange::Order(OrderChange::Forget { host })).await
            }
            Self::Remove(name) => acme::propose(replica, CertificateChange::Remove { name }).await,
            Self::Release(name) => release(client, name).await,
        };
        if let Err(error) = result {
            delay_retry(&error).await;
        }
        None
    }
}

/// The next plan contains the same task.
async fn delay_retry(error: &anyhow::Error) {
    warn!(error = format!("{error:#}"), "failed to update the fleet's certificates");
    sleep(INTERVAL).await;
}

async fn release(client: &AcmeClient, name: String) -> anyhow::Result<()> {
    // Without the lock, an import that the team makes in the meantime would lose its owner.
    let (_claims, fleet) = (client.claim_changes.lock().await, client.replica.fleet());
    let Some(team) = former_owner(&fleet, &name) else { return Ok(()) };
    let change = TeamChange::Release { name: team.to_owned(), objects: [Object::Certificate(name)].into() };
    acme::propose_change(&client.replica, Change::Team(change)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_validations_free_their_slots_up_to_the_total_task_limit() {
        for (fresh, slow, free) in [
            (0, 0, ACTIVE_TASKS_MAX),
            (ACTIVE_TASKS_MAX, 0, 0),
            (0, ACTIVE_TASKS_MAX, ACTIVE_TASKS_MAX),
            (4, 100, ACTIVE_TASKS_MAX - 4),
            (1, ALL_TASKS_MAX - 3, 2),
            (2, ALL_TASKS_MAX, 0),
        ] {
            let ages = [vec![SLOW_TASK_AGE / 2; fresh], vec![SLOW_TASK_AGE; slow]].concat();
            assert_eq!(free_slots(ages.into_iter()), free, "{fresh} fresh, {slow} slow");
        }
    }
}

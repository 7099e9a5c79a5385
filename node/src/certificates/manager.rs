//! Orders, signs and renews certificates while this node leads. `plan` decides; `acme` and `internal` carry it out.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{App, Certificate, CertificateChange, Fleet, Issuer, OrderChange, Origin};
use flotilla_spec::AppName;
use imbl::{OrdMap, ordmap::DiffItem};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep},
};
use tracing::warn;

use super::{
    acme::{self, Client, RenewalInfo},
    internal,
    plan::{Life, Now, Signing, Step, View, plan},
    timestamp,
    wanted::{self, INTERNAL_SUFFIX, Wanted},
};
use crate::{clock, config::Config, replica::Replica};

/// How often the plan is made without an event: pauses and certificates end without one.
const INTERVAL: Duration = Duration::from_secs(1);
/// After a plan that took long, the next one waits this many times as long. Thousands of hosts then take a bounded share
/// of the control threads.
const PLAN_PAUSE_FACTOR: u32 = 20;
const SLOW_PLAN: Duration = Duration::from_millis(5);
/// Most tasks that send requests to the CA at a time.
const TASKS_MAX: usize = 24;
/// A task that is older waits for a validation, and makes way for others.
const SLOW_TASK: Duration = Duration::from_secs(10);
/// Most tasks including the slow ones. Let's Encrypt allows 300 pending authorizations.
const ALL_TASKS_MAX: usize = 250;
/// Pause after a failure to update the contact, and the longest one that the CA may ask for.
const CONTACT_RETRY: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(24 * 3600));

/// Runs on every node, and acts while the node leads.
pub(crate) async fn run(replica: Arc<Replica>, config: Arc<Config>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut manager: Option<Manager> = None;
    loop {
        // Cancel-safe: watch channels, intervals and JoinSets lose nothing.
        tokio::select! {
            changed = fleet.changed() => changed?,
            _ = interval.tick() => {}
            Some(ended) = next(&mut manager) => {
                if let Some(manager) = &mut manager {
                    manager.finish(ended);
                }
            }
        }
        let now = fleet.borrow_and_update().clone();
        // A leader that has taken control knows every order of the one before it.
        let term = replica.leads().filter(|term| now.cluster.controller.term == *term);
        manager = match (term, manager) {
            (None, _) => None,
            (Some(term), Some(manager)) if manager.term == term => Some(manager),
            (Some(term), _) => Some(Manager::new(term, Client::new(replica.clone(), config.clone()))),
        };
        let started = Instant::now();
        if let Some(manager) = &mut manager {
            manager.act();
        }
        if started.elapsed() >= SLOW_PLAN {
            sleep(started.elapsed() * PLAN_PAUSE_FACTOR).await;
        }
    }
}

async fn next(manager: &mut Option<Manager>) -> Option<Result<Done, JoinError>> {
    manager.as_mut()?.tasks.join_next().await
}

/// What this node does as long as it leads. Dropping it stops the work where it stands; another leader continues.
struct Manager {
    term: u64,
    client: Arc<Client>,
    tasks: JoinSet<Done>,
    /// When each task has started.
    busy: BTreeMap<Subject, Instant>,
    /// How many more tasks the current plan may start.
    free_slots: usize,
    /// The apps that `wanted` was made from.
    apps: OrdMap<AppName, Arc<App>>,
    wanted: Wanted,
    /// The certificates that `lives` was made from.
    certificates: OrdMap<String, Arc<Certificate>>,
    lives: BTreeMap<String, Life>,
    /// When the CA is next asked about the renewal of each certificate that it has issued.
    next_renewal_info: BTreeMap<String, Instant>,
    /// The issuer whose contact was last sent, and when that is repeated; `None`: it has succeeded.
    contact: Option<(Arc<Issuer>, Option<Instant>)>,
}

/// What a task works on. There is one task for each at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Name(String),
    InternalCa,
    Contact,
}

enum Task {
    Order(String),
    Forget(String),
    Remove(String),
    RequestRenewalInfo(String),
    Sign(Vec<Signing>),
    UpdateContact,
}

struct Done {
    subject: Subject,
    outcome: Option<Outcome>,
}

enum Outcome {
    RenewalInfo(RenewalInfo),
    RetryContactAfter(Duration),
}

impl Manager {
    fn new(term: u64, client: Client) -> Self {
        Self {
            term,
            client: Arc::new(client),
            tasks: JoinSet::new(),
            busy: BTreeMap::new(),
            free_slots: 0,
            apps: OrdMap::new(),
            wanted: Wanted::new(),
            certificates: OrdMap::new(),
            lives: BTreeMap::new(),
            next_renewal_info: BTreeMap::new(),
            contact: None,
        }
    }

    fn finish(&mut self, ended: Result<Done, JoinError>) {
        let Done { subject, outcome } = match ended {
            Ok(done) => done,
            Err(error) if error.is_cancelled() => return,
            Err(error) => {
                // Whose task it was is not known, so all are planned again.
                warn!(%error, "a certificate task has failed");
                self.tasks.abort_all();
                self.busy.clear();
                return;
            }
        };
        match (outcome, &subject) {
            (Some(Outcome::RenewalInfo(info)), Subject::Name(name)) => {
                if let (Some(life), Some(next)) =
                    (self.lives.get_mut(name), self.next_renewal_info.get_mut(name))
                {
                    life.window = info.window.or(life.window);
                    *next = Instant::now() + info.ask_again_after;
                }
            }
            (Some(Outcome::RetryContactAfter(pause)), _) => {
                self.contact.iter_mut().for_each(|(_, retry)| *retry = Some(Instant::now() + pause));
            }
            (Some(Outcome::RenewalInfo(_)) | None, _) => {}
        }
        self.busy.remove(&subject);
    }

    fn act(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.finish(ended);
        }
        // Read after the tasks have ended, so that it has their changes.
        let fleet = &*self.client.replica.fleet();
        if fleet.trust.as_ref().is_none_or(|trust| trust.is_open) {
            return;
        }
        if !self.apps.ptr_eq(&fleet.apps) {
            (self.apps, self.wanted) = (fleet.apps.clone(), wanted::of_fleet(fleet));
        }
        self.read_lives(fleet);
        self.free_slots = free_slots(self.busy.values().map(Instant::elapsed));
        let now = Now { fleet: self.client.replica.now(), day: clock::now() };
        let mut signings = Vec::new();
        for step in plan(View { fleet, wanted: &self.wanted, lives: &self.lives, now }) {
            match step {
                Step::Sign(signing) => signings.push(signing),
                // Without a CA nothing can be ordered; `why_missing` says so.
                Step::Order(_) if fleet.issuer.is_none() => {}
                Step::Order(host) => self.start(Task::Order(host)),
                Step::Forget(host) => self.start(Task::Forget(host)),
                Step::Remove(name) => self.start(Task::Remove(name)),
            }
        }
        if !signings.is_empty() {
            self.start(Task::Sign(signings));
        }
        let Some(issuer) = &fleet.issuer else { return };
        let now = Instant::now();
        let is_sent = |(sent, retry): &(Arc<Issuer>, Option<Instant>)| {
            sent == issuer && retry.is_none_or(|at| now < at)
        };
        if !self.contact.as_ref().is_some_and(is_sent) && !self.busy.contains_key(&Subject::Contact) {
            self.contact = Some((issuer.clone(), None));
            self.start(Task::UpdateContact);
        }
        let due = self.next_renewal_info.iter().filter(|(_, at)| **at <= now).take(TASKS_MAX);
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();
        due.into_iter().for_each(|name| self.start(Task::RequestRenewalInfo(name)));
    }

    /// Starts a task, unless there are as many as there may be. The next plan has it again.
    fn start(&mut self, task: Task) {
        let subject = match &task {
            Task::Order(name) | Task::Forget(name) | Task::Remove(name) | Task::RequestRenewalInfo(name) => {
                if self.free_slots == 0 {
                    return;
                }
                Subject::Name(name.clone())
            }
            Task::Sign(_) => Subject::InternalCa,
            Task::UpdateContact => Subject::Contact,
        };
        if let Entry::Vacant(entry) = self.busy.entry(subject.clone()) {
            entry.insert(Instant::now());
            self.free_slots = self.free_slots.saturating_sub(1);
            let client = self.client.clone();
            self.tasks.spawn(async move { Done { subject, outcome: task.run(&client).await } });
        }
    }

    /// Reads the dates of the certificates that have changed.
    fn read_lives(&mut self, fleet: &Fleet) {
        let before = std::mem::replace(&mut self.certificates, fleet.certificates.clone());
        for change in before.diff(&fleet.certificates) {
            let (name, old, new) = match change {
                DiffItem::Add(name, new) => (name, None, Some(new)),
                DiffItem::Update { old: (_, old), new: (name, new) } => (name, Some(old), Some(new)),
                DiffItem::Remove(name, old) => (name, Some(old), None),
            };
            let old_life = self.lives.remove(name);
            self.next_renewal_info.remove(name);
            let Some(new) = new else { continue };
            let was_early = |(old, life): &(&Arc<Certificate>, Life)| {
                old.origin == new.origin && new.since.0.saturating_sub(old.since.0) < life.length_ms() / 3
            };
            let facts = CertificateInfo::of(&new.chain).unwrap_or_default();
            let life = Life {
                from: timestamp(facts.not_before),
                until: timestamp(facts.not_after),
                covers_name: facts.covers(name.trim_end_matches(INTERNAL_SUFFIX)),
                lacks_authority_key_id: facts.lacks_authority_key_id,
                window: None,
                early_renewals: old
                    .zip(old_life)
                    .filter(was_early)
                    .map_or(0, |(_, life)| life.early_renewals + 1),
            };
            self.lives.insert(name.clone(), life);
            if new.origin == Origin::Ordered {
                self.next_renewal_info.insert(name.clone(), Instant::now());
            }
        }
    }
}

/// How many more tasks may start, given the ages of those that run. PURE.
fn free_slots(ages: impl ExactSizeIterator<Item = Duration>) -> usize {
    let all = ages.len();
    let active = ages.filter(|age| *age < SLOW_TASK).count();
    TASKS_MAX.saturating_sub(active).min(ALL_TASKS_MAX.saturating_sub(all))
}

impl Task {
    async fn run(self, client: &Client) -> Option<Outcome> {
        let replica = &client.replica;
        let result = match self {
            Self::Order(host) => {
                Box::pin(client.order(&host)).await;
                Ok(())
            }
            Self::RequestRenewalInfo(name) => {
                return Some(Outcome::RenewalInfo(Box::pin(client.renewal_info(&name)).await));
            }
            Self::UpdateContact => {
                let failure = Box::pin(client.update_contact()).await.err()?;
                warn!(error = failure.message, "failed to update the contact of the ACME account");
                return Some(Outcome::RetryContactAfter(
                    failure.retry_after.unwrap_or_default().clamp(CONTACT_RETRY.0, CONTACT_RETRY.1),
                ));
            }
            Self::Sign(signings) => internal::sign(replica, &signings).await,
            Self::Forget(host) => {
                if let Some(open) = replica.fleet().orders.get(&host).and_then(|order| order.open.clone()) {
                    client.unset_record(&host, &open).await;
                }
                acme::propose(replica, CertificateChange::Order(OrderChange::Forget { host })).await
            }
            Self::Remove(name) => acme::propose(replica, CertificateChange::Remove { name }).await,
        };
        if let Err(error) = result {
            warn!(error = format!("{error:#}"), "failed to change the fleet's certificates");
            // The next plan has the same task.
            sleep(INTERVAL).await;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_validations_make_way_up_to_the_limit_of_all_tasks() {
        for (fresh, slow, free) in [
            (0, 0, TASKS_MAX),
            (TASKS_MAX, 0, 0),
            (0, TASKS_MAX, TASKS_MAX),
            (4, 100, TASKS_MAX - 4),
            (1, ALL_TASKS_MAX - 3, 2),
            (2, ALL_TASKS_MAX, 0),
        ] {
            let ages = [vec![SLOW_TASK / 2; fresh], vec![SLOW_TASK; slow]].concat();
            assert_eq!(free_slots(ages.into_iter()), free, "{fresh} fresh, {slow} slow");
        }
    }
}

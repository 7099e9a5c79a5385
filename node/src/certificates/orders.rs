//! Orders certificates while this node leads, and renews them. `plan` decides, `pursue` carries out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::certificate::Facts;
use flotilla_raft_store::{App, Certificate, CertificateChange, Fleet, OrderChange, Origin, Timestamp};
use flotilla_spec::AppName;
use imbl::OrdMap;
use tokio::{
    task::{JoinError, JoinSet},
    time::Instant,
};
use tracing::warn;

use super::{
    own,
    plan::{Life, Now, Step, plan},
    pursue::{self, Work},
    wanted,
};
use crate::{clock, config::Config, replica::Replica};

/// How often the plan is made anew without an event: pauses and certificates end without one.
const LOOK: Duration = Duration::from_secs(1);
/// Most hosts that are worked on at a time. An authority that is asked for a thousand certificates gives them in turn.
const AT_ONCE: usize = 24;
/// When an authority is asked again about a renewal, if it does not say (RFC 9773 §4.3.3).
const ASK_AGAIN: Duration = Duration::from_secs(6 * 3600);
/// The shortest and the longest pause that an authority may ask for.
const ASK_BOUNDS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(24 * 3600));

/// Runs on every node, and acts while the node leads.
pub(crate) async fn run(replica: Arc<Replica>, config: Arc<Config>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut office: Option<Office> = None;
    loop {
        // Cancel-safe: watch channels, intervals and JoinSets lose nothing.
        tokio::select! {
            changed = fleet.changed() => changed?,
            _ = look.tick() => {}
            Some(ended) = next(&mut office) => {
                if let Some(office) = &mut office {
                    office.ended(ended);
                }
            }
        }
        let now = fleet.borrow_and_update().clone();
        // A leader that has taken control knows every order of the one before it.
        let term = replica.leads().filter(|term| now.cluster.controller.term == *term);
        office = match (term, office) {
            (None, _) => None,
            (Some(term), Some(office)) if office.term == term => Some(office),
            (Some(term), _) => Some(Office::new(term, Work::new(replica.clone(), config.clone()))),
        };
        if let Some(office) = &mut office {
            office.act(&now);
        }
    }
}

async fn next(office: &mut Option<Office>) -> Option<Result<Done, JoinError>> {
    office.as_mut()?.tasks.join_next().await
}

/// What this node does as long as it leads. Dropping it stops the work where it stands; another leader goes on.
struct Office {
    term: u64,
    work: Arc<Work>,
    tasks: JoinSet<Done>,
    /// Names that a task works on.
    busy: BTreeSet<String>,
    /// The apps and certificates that `wanted` was made from.
    seen: (OrdMap<AppName, Arc<App>>, OrdMap<String, Arc<Certificate>>),
    wanted: BTreeMap<String, Origin>,
    lives: BTreeMap<String, Life>,
    /// The certificate behind each entry of `lives`, and when its authority is next asked about renewing it.
    looked: BTreeMap<String, (Arc<Certificate>, Instant)>,
}

/// The end of a task.
struct Done {
    name: String,
    window: Option<Window>,
}

/// When the authority would like to renew a certificate, if it says, and when it is asked again.
type Window = (Option<(Timestamp, Timestamp)>, Duration);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Pursue,
    Sign,
    Forget,
    Remove,
    AskWindow,
}

impl Office {
    fn new(term: u64, work: Work) -> Self {
        Self {
            term,
            work: Arc::new(work),
            tasks: JoinSet::new(),
            busy: BTreeSet::new(),
            seen: Default::default(),
            wanted: BTreeMap::new(),
            lives: BTreeMap::new(),
            looked: BTreeMap::new(),
        }
    }

    fn ended(&mut self, ended: Result<Done, JoinError>) {
        let Done { name, window } = match ended {
            Ok(done) => done,
            Err(error) if error.is_cancelled() => return,
            Err(error) => {
                // Whose task it was is not known, so all are looked at again.
                warn!(%error, "an order ended in the middle");
                self.tasks.abort_all();
                self.busy.clear();
                return;
            }
        };
        self.busy.remove(&name);
        if let (Some((window, again)), Some(life), Some(looked)) =
            (window, self.lives.get_mut(&name), self.looked.get_mut(&name))
        {
            life.window = window.or(life.window);
            looked.1 = Instant::now() + again;
        }
    }

    fn act(&mut self, fleet: &Fleet) {
        if fleet.trust.as_ref().is_none_or(|trust| trust.is_open) {
            return;
        }
        let (apps, certificates) = &self.seen;
        if !apps.ptr_eq(&fleet.apps) || !certificates.ptr_eq(&fleet.certificates) {
            self.seen = (fleet.apps.clone(), fleet.certificates.clone());
            self.wanted = wanted::of_fleet(fleet);
        }
        self.read_lives(fleet);
        let now = Now { fleet: self.work.replica.now(), day: clock::now() };
        for step in plan(fleet, &self.wanted, &self.lives, now) {
            let (name, task) = match step {
                Step::Order(host) => (host, Task::Pursue),
                Step::Sign(host) => (host, Task::Sign),
                Step::Forget(host) => (host, Task::Forget),
                Step::Remove(name) => (name, Task::Remove),
            };
            // Without an authority there is nobody to ask; `missing` says so.
            if task != Task::Pursue || fleet.issuer.is_some() {
                self.begin(&name, task);
            }
        }
        let at = Instant::now();
        let due =
            self.looked.iter().filter(|(_, (of, ask_at))| of.origin == Origin::Ordered && *ask_at <= at);
        let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();
        due.iter().for_each(|name| self.begin(name, Task::AskWindow));
    }

    /// Begins a task, unless there are as many as there may be. The next plan has it again.
    fn begin(&mut self, name: &str, task: Task) {
        if self.tasks.len() < AT_ONCE && self.busy.insert(name.to_owned()) {
            let (work, name) = (self.work.clone(), name.to_owned());
            self.tasks.spawn(async move {
                let window = task.carry_out(&work, &name).await;
                Done { name, window }
            });
        }
    }

    /// Notes how long the certificates hold that were ordered.
    fn read_lives(&mut self, fleet: &Fleet) {
        let is_known = |name: &String, of: &Arc<Certificate>| {
            fleet.certificates.get(name).is_some_and(|known| Arc::ptr_eq(known, of))
        };
        self.looked.retain(|name, (of, _)| is_known(name, of));
        self.lives.retain(|name, _| self.looked.contains_key(name));
        for (name, certificate) in &fleet.certificates {
            if certificate.origin == Origin::Imported || self.looked.contains_key(name) {
                continue;
            }
            let facts = Facts::of(&certificate.chain).unwrap_or_default();
            let ms = |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000));
            let life = Life { from: ms(facts.not_before), until: ms(facts.not_after), window: None };
            self.lives.insert(name.clone(), life);
            self.looked.insert(name.clone(), (certificate.clone(), Instant::now()));
        }
    }
}

impl Task {
    async fn carry_out(self, work: &Work, name: &str) -> Option<Window> {
        let change = match self {
            Self::Pursue => {
                Box::pin(work.pursue(name)).await;
                return None;
            }
            Self::Sign => {
                if let Err(trouble) = own::sign(&work.replica, name).await {
                    warn!(name, error = trouble.words(), "no certificate signed yet");
                }
                return None;
            }
            Self::AskWindow => return Some(Box::pin(work.ask_window(name)).await),
            Self::Forget => CertificateChange::Order(OrderChange::Forget { host: name.to_owned() }),
            Self::Remove => CertificateChange::Remove { name: name.to_owned() },
        };
        let _next_time = pursue::propose(&work.replica, change).await;
        None
    }
}

impl Work {
    /// Asks the authority when it would like to renew a certificate (RFC 9773). Many do not say.
    async fn ask_window(&self, name: &str) -> Window {
        match self.window(name).await {
            Some((window, again)) => (Some(window), again.clamp(ASK_BOUNDS.0, ASK_BOUNDS.1)),
            None => (None, ASK_AGAIN),
        }
    }
}

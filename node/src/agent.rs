//! The agent of a node: does on the proxy what the fleet asks of this node, and reports how far it is.
//!
//! The agent is level-triggered: the plan of an app is made anew from the applied fleet and the running proxy
//! whenever something about it has changed in either, and that of all apps now and then, so a missed event heals. It
//! acts on applied assignments only, and needs neither a leader nor a quorum.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{AppConfig, GenerationStatus, Proxy};
use flotilla_raft_store::{Fleet, GenerationId, LastKnownGood, NodeId, spec_digest};
use flotilla_spec::{AppName, AppSpec};
use imbl::OrdMap;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use self::translate::Here;
use crate::{
    agent::{
        plan::{Action, Assigned, Compiled},
        probe::Probes,
        records::{Known, Records, Refused, of_app},
        startup::SharedPorts,
    },
    certificates,
    config::Config,
    faults::{self, Moment},
    metrics,
    modules::Unpacked,
    rollout::observed::{GenerationReport, Generations, Readiness},
    teams, trust,
};

mod leaving;
pub(crate) mod plan;
mod probe;
mod proofs;
mod records;
mod report;
mod startup;
pub(crate) mod translate;
mod trial;

pub(crate) use probe::ProbeSettings;
pub(crate) use report::report;
pub(crate) use trial::Trials;

/// How long a rejected generation waits before it is tried again: a port that was taken may be free by then.
const RETRY: Duration = Duration::from_secs(1);
/// How often all that is served is compared with what was decided. Of thousands of apps, one is looked at after the
/// other.
const AUDIT: Duration = Duration::from_secs(5);
/// Number of apps that an audit looks at in a row; then come events only, for `AUDIT_PACE`. Ten thousand apps in one
/// go would hold up events for tenths of a second, and traffic for milliseconds where a processor has to do both.
const AUDITED_AT_ONCE: usize = 32;
const AUDIT_PACE: Duration = Duration::from_millis(100);
/// Number of apps that are acted on before a report: of a thousand apps that change together the leader hears as they
/// go.
const APPS_AT_ONCE: usize = 64;
/// How long a traffic thread may stand still while a generation is on trial. Then the process ends, and the next one
/// starts with the generation before. Without a trial there is nobody to blame and nothing won.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long compiling one generation may take. It takes milliseconds; one that takes longer would hold up all others.
const COMPILE_MAX: Duration = Duration::from_secs(5);
/// The same for an app with filters: a second for each megabyte of a module, and as long as a filter takes to start.
const COMPILE_FILTERS_MAX: Duration = Duration::from_secs(60);
/// How long apps are left alone that ran here before the node was this member and that the fleet does not ask for: a
/// node that has just joined a cluster is given its apps one after the other, and may serve them already.
const INHERITED_FOR: Duration = Duration::from_secs(60);
/// Shortest time between two looks at trials that end one after the other: each walks all records and syncs the disk.
const SURVIVALS_APART: Duration = Duration::from_millis(100);
/// A traffic thread that has not moved for this long may turn out to stand still.
const STALL_SEEN: Duration = Duration::from_secs(2);

pub(crate) type Key = (AppName, GenerationId);

/// What this node reports, and up to which log index it has acted: a report that claimed more would let the
/// coordinator take "not there yet" for "gone already".
#[derive(Clone, Default)]
pub(crate) struct Running {
    /// 0 until the agent has acted on all that it was asked first.
    pub(crate) applied: u64,
    /// All generations that run here or were asked for.
    generations: Generations,
    /// Apps that this node should serve and does not, or not on all their ports, each with the reason.
    pub(crate) unserved: OrdMap<AppName, String>,
}

impl Running {
    pub(crate) fn generations(&self) -> &Generations {
        &self.generations
    }

    /// Generations that serve here and have nothing to complain of.
    pub(crate) fn serves_well(&self) -> impl Iterator<Item = &Key> {
        let well = |said: &GenerationReport| said.readiness == Readiness::Serving && said.detail.is_empty();
        self.generations.iter().filter(move |(_, said)| well(said)).map(|(key, _)| key)
    }
}

pub(crate) struct Agent {
    me: NodeId,
    /// What this node shall serve, and under which identity.
    asked: watch::Receiver<LastKnownGood>,
    /// The fleet that the agent is acting on, or acted on last.
    acted_on: Arc<Fleet>,
    /// Apps to look at next time, whether or not something has changed about them since.
    due: BTreeSet<AppName>,
    /// Changed apps that the agent has not looked at yet.
    left: BTreeSet<AppName>,
    /// Shared ports that stay closed until the agent has acted on all the apps that it started with.
    starting: SharedPorts,
    /// Apps that run here although some of their hosts have no certificate yet.
    lack_certificates: BTreeSet<AppName>,
    /// Apps that the current audit has not looked at yet.
    to_audit: BTreeSet<AppName>,
    proxy: Proxy,
    here: Here,
    records: Records,
    trials: Trials,
    /// When trials are looked at next; `None`: no generation bakes.
    next_baked: Option<Instant>,
    started: Instant,
    probes: Probes,
    /// Apps that ran here before the node was this member, and that the fleet has not asked for yet.
    inherited: BTreeSet<AppName>,
    inherited_at: Instant,
    /// What certificate authorities are shown.
    proofs: proofs::Proofs,
    /// The code of the filters that run here.
    modules: Unpacked,
    /// The last step that was taken for a drain of the node.
    leaving: leaving::Leaving,
    running: watch::Sender<Running>,
}

impl Agent {
    pub(crate) fn new(
        asked: watch::Receiver<LastKnownGood>,
        proxy: Proxy,
        here: Here,
        probes: ProbeSettings,
        trials: Trials,
    ) -> (Self, watch::Receiver<Running>) {
        let (running, reports) = watch::channel(Running::default());
        let me = asked.borrow().identity.node;
        (
            Self {
                me,
                asked,
                acted_on: Arc::default(),
                due: BTreeSet::new(),
                left: BTreeSet::new(),
                starting: SharedPorts::default(),
                lack_certificates: BTreeSet::new(),
                to_audit: BTreeSet::new(),
                probes: Probes::new(proxy.clone(), probes),
                inherited: BTreeSet::new(),
                inherited_at: Instant::now(),
                proxy,
                here,
                records: Records::default(),
                trials,
                next_baked: None,
                started: Instant::now(),
                proofs: proofs::Proofs::default(),
                modules: Unpacked::default(),
                leaving: leaving::Leaving::default(),
                running,
            },
            reports,
        )
    }

    /// The agent of the node that `config` describes.
    pub(crate) fn of_node(
        asked: watch::Receiver<LastKnownGood>,
        proxy: Proxy,
        config: &Config,
        trials: Trials,
    ) -> (Self, watch::Receiver<Running>) {
        let probes = ProbeSettings { commands: config.probe_commands.clone(), node: config.name.clone() };
        Self::new(asked, proxy, config.here(), probes, trials)
    }

    /// Acts on what the fleet decides until the node closes its ports: a port opened later would keep it from ending.
    pub(crate) async fn run(mut self, closing: CancellationToken) -> anyhow::Result<()> {
        // Cancel-safe: the proxy finishes what it was told, and nothing follows from it any more.
        tokio::select! {
            ended = self.act_on_all() => return ended,
            () = closing.cancelled() => {}
        }
        // The last report stays. Secrets are still updated, so that a revocation ends connections that are draining.
        loop {
            let fleet = self.asked.borrow_and_update().fleet.clone();
            trust::open_secrets(&fleet);
            if self.asked.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn act_on_all(&mut self) -> anyhow::Result<()> {
        let mut proxy = self.proxy.changes();
        let mut probes = self.probes.changed();
        let mut retry = tokio::time::interval(RETRY);
        let mut audit = tokio::time::interval(AUDIT);
        let mut pace = tokio::time::interval(AUDIT_PACE);
        for ticks in [&mut audit, &mut pace] {
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        }
        let mut audited = BTreeSet::new();
        self.recognise().await;
        loop {
            // Many changes at once are handled in parts, and nothing else before they are done.
            if self.left.is_empty() {
                probes.borrow_and_update();
                let LastKnownGood { identity, fleet } = self.asked.borrow_and_update().clone();
                trust::open_secrets(&fleet);
                let is_first = self.running.borrow().applied == 0;
                if is_first {
                    self.defer_shared_ports(&fleet, identity.node);
                }
                if is_first || fleet.teams != self.acted_on.teams {
                    self.proxy.set_groups(teams::groups(&fleet));
                }
                self.proofs.follow(&fleet, identity.node, &self.proxy, &self.here).await;
                self.left = self.touched(&fleet, proxy.take());
                let before = std::mem::replace(&mut self.acted_on, fleet);
                if self.me != identity.node || self.acted_on.cluster.id != before.cluster.id {
                    self.become_member(identity.node);
                }
            }
            let fleet = self.acted_on.clone();
            let mut apps: BTreeSet<AppName> =
                std::iter::from_fn(|| self.left.pop_first()).take(APPS_AT_ONCE).collect();
            self.reconcile(&fleet, &apps).await;
            self.starting.release(&self.left);
            self.proxy.defer_listening(self.starting.waiting());
            apps.append(&mut self.audit_some(&fleet, std::mem::take(&mut audited), &apps).await);
            let wanted = leaving::leaving(fleet.members.get(&self.me).map(AsRef::as_ref));
            leaving::follow(&self.proxy, wanted, &mut self.leaving);
            self.publish(&fleet, &apps);
            // Cancel-safe: watch channels and intervals remember.
            tokio::select! {
                changed = self.asked.changed() => changed?,
                () = proxy.changed() => {}
                changed = probes.changed() => changed?,
                _ = retry.tick() => {
                    self.forgive();
                    self.due.extend(self.closing());
                    self.end_a_stall();
                }
                () = until(self.next_baked) => self.survive(),
                _ = audit.tick() => self.audit().await,
                _ = pace.tick(), if !self.to_audit.is_empty() => {
                    audited = std::iter::from_fn(|| self.to_audit.pop_first()).take(AUDITED_AT_ONCE).collect();
                }
                () = tokio::task::yield_now(), if self.is_at_work() => {}
            }
        }
    }

    fn defer_shared_ports(&mut self, fleet: &Fleet, me: NodeId) {
        let assigned = fleet.assignments.get(&me).into_iter().flatten();
        self.starting = SharedPorts::new(assigned.map(|((app, _), assignment)| (app, &*assignment.ports)));
        self.proxy.defer_listening(self.starting.waiting());
    }

    /// A new member may run apps already, and is asked for them one after the other.
    fn become_member(&mut self, me: NodeId) {
        self.me = me;
        self.inherited = self.proxy.apps().iter().filter_map(|app| AppName::parse(app).ok()).collect();
        self.inherited_at = Instant::now();
        // A node that rejoins has all its assignments already. Any other app is one of a lost history.
        if self.acted_on.recovery.has_rejoined(me) {
            let is_lost = |app: &AppName| self.acted_on.assignments_of(me, app).next().is_none();
            for app in self.inherited.clone().into_iter().filter(is_lost) {
                self.proxy.evict(app.as_str());
                self.inherited.remove(&app);
            }
        }
        self.left.extend(self.all());
    }

    /// Finds out what the generations were compiled from that an earlier agent has left on the proxy: only that agent
    /// knew.
    async fn recognise(&mut self) {
        let fleet = self.asked.borrow().fleet.clone();
        for key in self.proxy.status().iter().filter_map(plan::key) {
            let (generation, asked) = (fleet.generations.get(&key), fleet.assignment(self.me, &key.0, key.1));
            let (Some(generation), Some(asked)) = (generation, asked) else { continue };
            let Ok(code) = self.modules.of(&fleet, &generation.spec).await else { continue };
            let config = translate::translate(&generation.spec, key.1, &asked.ports, &code, &self.here);
            if let Ok(Ok(compiled)) = self.compile(config, generation.spec.clone()).await {
                let digests = Compiled { spec: spec_digest(&generation.spec), proxy: compiled.digest() };
                self.records.of(key).known.compiled = Some(digests);
            }
        }
    }

    /// Has what could not be prepared tried again.
    fn forgive(&mut self) {
        for ((app, _), record) in self.records.all() {
            if record.refused.take_if(|refused| !refused.lasts).is_some() {
                self.due.insert(app.clone());
            }
        }
    }

    /// Apps about which something has changed since the last look, or may have.
    fn touched(&mut self, fleet: &Fleet, of_proxy: BTreeSet<Arc<str>>) -> BTreeSet<AppName> {
        let mut apps = std::mem::take(&mut self.due);
        apps.extend(fleet.apps_changed_since(&self.acted_on));
        apps.extend(of_proxy.iter().filter_map(|app| AppName::parse(app).ok()));
        apps.extend(self.probes.take_changed());
        let before = &self.acted_on;
        let is_same = fleet.certificates.ptr_eq(&before.certificates) && fleet.orders.ptr_eq(&before.orders);
        if !is_same {
            let waiting = self.records.all().filter(|(_, record)| record.waiting.is_some());
            apps.extend(waiting.map(|((app, _), _)| app.clone()));
            apps.extend(self.lack_certificates.iter().cloned());
        }
        // Suspects are tried again by and by.
        apps.extend(self.trials.suspects().map(|((app, _), _)| app.clone()));
        apps
    }

    fn is_at_work(&self) -> bool {
        !(self.left.is_empty() && self.due.is_empty())
    }

    /// Apps whose sessions are coming to an end. They are looked at regularly, because no event says when a session
    /// ends.
    fn closing(&self) -> Vec<AppName> {
        let running = self.running.borrow();
        let closing = running.generations.iter().filter(|(_, said)| said.readiness == Readiness::Draining);
        closing.map(|((app, _), _)| app.clone()).collect()
    }

    /// All apps that this node is asked for or runs.
    fn all(&self) -> BTreeSet<AppName> {
        let asked = self.acted_on.assignments.get(&self.me).into_iter().flat_map(|asked| asked.keys());
        let said = self.running.borrow().generations.clone();
        let runs = self.proxy.apps();
        let runs = runs.iter().filter_map(|app| AppName::parse(app).ok());
        asked.chain(said.keys()).map(|(app, _)| app.clone()).chain(runs).collect()
    }

    /// Looks at part of the apps of an audit. Apps about which nothing has changed have nothing to be done.
    async fn audit_some(
        &mut self,
        fleet: &Fleet,
        mut apps: BTreeSet<AppName>,
        touched: &BTreeSet<AppName>,
    ) -> BTreeSet<AppName> {
        apps.retain(|app| !touched.contains(app) && !self.left.contains(app));
        let actions = self.reconcile(fleet, &apps).await;
        if actions > 0 {
            warn!(actions, "the audit found what no event had led to");
        }
        apps
    }

    /// Acts on these apps until there is nothing to do; a plan after an action may ask for the next one. Returns the
    /// number of actions.
    async fn reconcile(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>) -> usize {
        let mut acted = 0;
        self.weigh(fleet, apps);
        self.refuse_suspects(fleet);
        // The plan does not see a generation that took the node down, so the generation before serves on.
        let may_try = |key: &Key| self.records.refused(key).is_none_or(|refused| !refused.lasts);
        let mut desired: Assigned =
            self.desired(fleet, apps).into_iter().filter(|(key, _)| may_try(key)).collect();
        self.wait_for_certificates(fleet, apps, &mut desired);
        self.adopt(fleet, &desired, apps).await;
        let index = |key: &Key| desired.get(key).map_or(0, |asked| asked.index);
        self.records.update(apps, |key, record| {
            record.refused.take_if(|refused| !refused.lasts && refused.index != index(key));
        });
        loop {
            let status = self.status(apps);
            let actions: Vec<_> = plan::plan(
                &desired,
                &plan::running(&status),
                |key| self.records.refused(key).is_some(),
                |key| plan::drain_of(fleet, key),
            )
            .into_iter()
            .filter(|action| self.records.refused(action.key()).is_none())
            .filter(|action| !self.inherited.contains(&action.key().0))
            .collect();
            if actions.is_empty() {
                return acted;
            }
            acted += actions.len();
            let fresh = actions.iter().filter_map(|action| match action {
                Action::Prepare { key } => Some(key),
                Action::Serve { .. }
                | Action::Share { .. }
                | Action::Drain { .. }
                | Action::Remove { .. } => None,
            });
            if let Err(error) = self.trials.begin(fresh) {
                warn!(%error, "a generation is tried without a note of it");
            }
            for action in actions {
                let key = action.key().clone();
                // A generation that could not be prepared cannot serve either, and the first reason is the one to
                // tell.
                if self.records.refused(&key).is_some() {
                    continue;
                }
                debug!(?action, "act");
                let is_shift = matches!(action, Action::Serve { .. } | Action::Share { .. });
                let acted = self.act(fleet, action).await;
                if is_shift || acted.is_err() {
                    metrics::config_applied(acted.is_ok());
                }
                if let Err(refused) = acted {
                    let why = &refused.why;
                    warn!(app = %key.0, generation = %key.1, error = %why, "generation rejected");
                    let index = index(&key);
                    self.records.of(key).refused = Some(Refused { index, ..refused });
                }
            }
        }
    }

    /// Tells the proxy what people have decided about targets, before a generation can send anything to one.
    fn weigh(&self, fleet: &Fleet, apps: &BTreeSet<AppName>) {
        for app in apps {
            let set = fleet.apps.get(app).into_iter().flat_map(|app| &app.targets);
            let weights =
                set.filter_map(|(target, setting)| Some((target.clone(), setting.weight_override()?)));
            self.proxy.set_weights(app.as_str(), &weights.collect());
        }
    }

    /// Leaves out what cannot be prepared before a certificate comes. The generation before serves on.
    fn wait_for_certificates(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>, desired: &mut Assigned) {
        self.records.update(apps, |_, record| record.waiting = None);
        let missing = |key: &Key| certificates::waits_for(fleet, self.me, key);
        let waits: Vec<_> = desired.keys().filter_map(|key| Some((key.clone(), missing(key)?))).collect();
        if waits.is_empty() {
            return;
        }
        let running = plan::running(&self.status(apps));
        for (key, (host, origin)) in waits.into_iter().filter(|(key, _)| !running.contains_key(key)) {
            desired.remove(&key);
            let why = certificates::why_missing(fleet, &host, origin);
            self.records.of(key).waiting = Some(format!("no certificate for {host} yet: {why}"));
        }
    }

    /// Keeps apps that ran before this agent did and are asked for as they are. Preparing them again only finds out
    /// what they are.
    async fn adopt(&mut self, fleet: &Fleet, desired: &Assigned, apps: &BTreeSet<AppName>) {
        if self.inherited_at.elapsed() > INHERITED_FOR {
            self.inherited.clear();
        }
        let is_asked_for = |app: &AppName| desired.keys().any(|(of, _)| of == app);
        let found: Vec<AppName> =
            self.inherited.iter().filter(|app| apps.contains(*app) && is_asked_for(app)).cloned().collect();
        for app in found {
            self.inherited.remove(&app);
            for key in plan::running(&self.status(&[app].into())).into_keys() {
                if desired.contains_key(&key)
                    && let Err(refused) = self.prepare(fleet, key.clone()).await
                {
                    warn!(app = %key.0, generation = %key.1, error = refused.why, "what runs here is something else");
                    let cut_after = Some(plan::drain_of(fleet, &key));
                    if refused.lasts {
                        self.records.of(key.clone()).refused = Some(refused);
                    }
                    // The generation comes back as the fleet means it, once this one has gone.
                    self.proxy.evict(key.0.as_str());
                    let _gone = self.proxy.remove(key.0.as_str(), key.1.0, cut_after);
                }
            }
        }
    }

    /// What this node is asked to do with the generations of these apps.
    fn desired(&self, fleet: &Fleet, apps: &BTreeSet<AppName>) -> Assigned {
        let of_app = |app| {
            let of_app = fleet.assignments_of(self.me, app);
            of_app.map(move |(generation, asked)| ((AppName::clone(app), generation), asked.clone()))
        };
        apps.iter().flat_map(of_app).collect()
    }

    fn status(&self, apps: &BTreeSet<AppName>) -> Vec<GenerationStatus> {
        self.proxy.status_of(apps.iter().map(AppName::as_str))
    }

    async fn act(&mut self, fleet: &Fleet, action: Action) -> Result<(), Refused> {
        match action {
            Action::Prepare { key } => self.prepare(fleet, key).await,
            Action::Serve { key: (app, generation) } => {
                info!(%app, %generation, "serve");
                self.put_to_the_test(fleet, &(app.clone(), generation));
                self.proxy.serve(app.as_str(), generation.0).map_err(|err| err.to_string().into())
            }
            Action::Share { key: (app, generation), percent, rest } => {
                info!(%app, %generation, percent, %rest, "share");
                self.put_to_the_test(fleet, &(app.clone(), generation));
                self.proxy
                    .share(app.as_str(), generation.0, percent, rest.0)
                    .map_err(|err| err.to_string().into())
            }
            Action::Drain { key: (app, generation) } => {
                info!(%app, %generation, "drain");
                self.close_ports_if_deleted(fleet, &app);
                self.proxy.drain(app.as_str(), generation.0).map_err(|err| err.to_string().into())
            }
            Action::Remove { key: (app, generation), cut_after } => {
                info!(%app, %generation, "remove");
                self.close_ports_if_deleted(fleet, &app);
                self.proxy.remove(app.as_str(), generation.0, cut_after).map_err(|err| err.to_string().into())
            }
        }
    }

    /// A port that moves elsewhere stays open for clients that are still connecting. A deleted app has nowhere else to
    /// serve them, and must not take new requests for that long.
    fn close_ports_if_deleted(&self, fleet: &Fleet, app: &AppName) {
        if fleet.apps.get(app).is_some_and(|app| app.deleted) {
            self.proxy.evict(app.as_str());
        }
    }

    async fn prepare(&mut self, fleet: &Fleet, key: Key) -> Result<(), Refused> {
        let (Some(generation), Some(assignment)) =
            (fleet.generations.get(&key), fleet.assignment(self.me, &key.0, key.1))
        else {
            return Err("the fleet does not know the generation".to_owned().into());
        };
        let code = self.modules.of(fleet, &generation.spec).await?;
        let config = translate::translate(&generation.spec, key.1, &assignment.ports, &code, &self.here);
        let compiled = match self.compile(config, generation.spec.clone()).await {
            Ok(compiled) => compiled?,
            // Compiling the generation again would end the same way.
            Err(why) => return Err(Refused { lasts: true, ..why.into() }),
        };
        let digests = Compiled { spec: spec_digest(&generation.spec), proxy: compiled.digest() };
        self.proxy.prepare_compiled(compiled).await?;
        self.records.of(key).known.compiled = Some(digests);
        Ok(())
    }

    /// Compiles an app on a thread of its own, so that a compilation that does not end, or panics, is only a
    /// rejection. The outer error is about compiling, the inner one about what was compiled.
    async fn compile(
        &self,
        config: AppConfig,
        spec: Arc<AppSpec>,
    ) -> Result<Result<flotilla_proxy::Compiled, String>, String> {
        let (proxy, trust) = (self.proxy.clone(), self.acted_on.trust.clone());
        let longest = if spec.filter.is_empty() { COMPILE_MAX } else { COMPILE_FILTERS_MAX };
        let compiling = tokio::task::spawn_blocking(move || {
            faults::at(Moment::Compile, &spec.labels, &|| {});
            trust.iter().try_for_each(|trust| trust::check_app_keys(trust, &config))?;
            proxy.compile(config).map_err(|err| err.to_string())
        });
        match tokio::time::timeout(longest, compiling).await {
            Ok(Ok(compiled)) => Ok(compiled),
            Ok(Err(panic)) => Err(format!("compiling it panicked: {}", panic_text(panic))),
            Err(_) => Err(format!("compiling it took longer than {}", humantime::format_duration(longest))),
        }
    }

    /// Refuses generations that took the node down, until their rollout says otherwise.
    fn refuse_suspects(&mut self, fleet: &Fleet) {
        let up = self.started.elapsed();
        let mut freed = Vec::new();
        for (key, crashes) in self.trials.suspects() {
            let rollout = fleet.rollouts.get(key).map(|rollout| rollout.state);
            match trial::refusal(crashes, rollout, up) {
                Some(why) => {
                    self.records.of(key.clone()).refused = Some(Refused { lasts: true, ..why.into() })
                }
                None => freed.push(key.clone()),
            }
        }
        for key in freed {
            if self.records.of(key.clone()).refused.take().is_some() {
                info!(app = %key.0, generation = %key.1, "tried again after a crash");
            }
        }
    }

    /// Puts a generation that serves on trial: it has survived when it has served for as long as it bakes.
    fn put_to_the_test(&mut self, fleet: &Fleet, key: &Key) {
        let Some(generation) = fleet.generations.get(key) else { return };
        faults::at(Moment::Serve, &generation.spec.labels, &|| {
            self.proxy.stall_worker(0, Duration::from_secs(3600));
        });
        if self.trials.is_on_trial(key) {
            let baked = Instant::now() + generation.spec.rollout.min_healthy;
            self.records.of(key.clone()).known.baked = Some(baked);
            self.next_baked = Some(self.next_baked.map_or(baked, |next| next.min(baked)));
        }
    }

    fn survive(&mut self) {
        let now = Instant::now();
        // No trial is passed while a thread stands still.
        if self.proxy.stalled_for() >= STALL_SEEN {
            self.next_baked = Some(now + RETRY);
            return;
        }
        let baked = self
            .records
            .all()
            .filter_map(|(key, record)| record.known.baked.take_if(|at| *at <= now).map(|_| key));
        if let Err(error) = self.trials.survived(baked) {
            warn!(%error, "generations have survived without a note of it");
        }
        self.next_baked = self.records.next_baked().map(|next| next.max(now + SURVIVALS_APART));
    }

    fn end_a_stall(&self) {
        let stalled = self.proxy.stalled_for();
        if stalled >= STALL_MAX && self.trials.any_on_trial() {
            error!(?stalled, "a traffic thread stands still since a generation is on trial: starting anew");
            // Waiting for anything would be no use here: the thread that stands still would be part of it.
            std::process::abort();
        }
    }

    /// Compares what runs with what was decided, a part of the apps at a time. It should never find anything.
    async fn audit(&mut self) {
        if self.to_audit.is_empty() {
            self.to_audit = self.all();
        }
        for drift in self.proxy.audit().await {
            warn!(app = %drift.app, generation = drift.generation, %drift, "drift repaired");
            metrics::drift_repaired(&drift.app);
            if let Ok(app) = AppName::parse(&drift.app) {
                self.records.of((app, GenerationId(drift.generation))).known.repairs += 1;
            }
        }
    }

    /// Publishes what this node reports about these apps.
    fn publish(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>) {
        let status = self.status(apps);
        let running: BTreeMap<Key, &GenerationStatus> =
            status.iter().filter_map(|status| Some((plan::key(status)?, status))).collect();
        let assigned = self.desired(fleet, apps);
        let desired = |key: &Key| assigned.get(key).map(|asked| asked.desired);
        self.records.update(apps, |key, record| {
            if !running.contains_key(key) {
                record.known = Known::default();
            }
            record.refused.take_if(|_| desired(key).is_none());
        });
        // At a start the fleet may be older than what was tried last: a generation is named by its place in the log.
        self.trials.keep(apps, |key| desired(key).is_some() || key.1.0 > fleet.index);
        let phases = running.iter().map(|(key, status)| (key.clone(), status.phase)).collect();
        let spec = |key: &Key| fleet.generations.get(key).map(|generation| &*generation.spec);
        self.probes.keep(apps, plan::probes(&assigned, &phases, spec));
        let warning =
            |key: &'_ Key| certificates::warning(fleet, spec(key)?).map(|warning| (key.clone(), warning));
        let warnings: BTreeMap<Key, String> = running.keys().filter_map(warning).collect();
        self.lack_certificates.retain(|app| !apps.contains(app));
        self.lack_certificates.extend(warnings.keys().map(|(app, _)| app.clone()));
        let said = |key: &Key| {
            let (record, refused) = (self.records.get(key), self.records.refused(key));
            let known = record.map(|record| record.known).unwrap_or_default();
            let mut report = plan::report(
                fleet.generations.get(key)?,
                desired(key),
                running.get(key).copied(),
                plan::Known {
                    rejected: refused.map(|refused| refused.why.as_str()),
                    compiled: known.compiled,
                    probes: self.probes.of(key),
                    repairs: known.repairs,
                    app: fleet.apps.get(&key.0).map(AsRef::as_ref),
                },
            );
            if let Some(why) = record.and_then(|record| record.waiting.as_ref()) {
                report.detail.clone_from(why);
            }
            report.warnings.extend(warnings.get(key).cloned());
            report.taken_ports = refused.map_or(Vec::new(), |refused| refused.taken_ports.clone());
            Some(report)
        };
        let before = self.running.borrow().clone();
        let mut generations = before.generations.clone();
        let there: BTreeSet<&Key> = assigned.keys().chain(running.keys()).collect();
        let known = apps.iter().flat_map(|app| before.generations.range(of_app(app))).map(|(key, _)| key);
        for key in known.filter(|key| !there.contains(key)) {
            generations.remove(key);
        }
        for &key in &there {
            match said(key).map(Arc::new) {
                Some(report) if generations.get(key) == Some(&report) => {}
                Some(report) => drop(generations.insert(key.clone(), report)),
                None => drop(generations.remove(key)),
            }
        }
        let mut unserved = before.unserved.clone();
        for app in apps {
            let was_unserved = unserved.contains_key(app);
            let running = running.range(of_app(app)).map(|(_, status)| *status);
            match plan::unserved(&assigned, app, running, was_unserved) {
                Some(generation) => {
                    let report = generations.get(&(app.clone(), generation));
                    unserved
                        .insert(app.clone(), report.map(|report| report.detail.clone()).unwrap_or_default());
                }
                None if was_unserved => drop(unserved.remove(app)),
                None => {}
            }
        }
        // While some apps are left, the agent has not acted on everything that this fleet asks.
        let applied = if self.left.is_empty() { fleet.index } else { before.applied };
        if before.applied != applied || before.generations != generations || before.unserved != unserved {
            self.running.send_replace(Running { applied, generations, unserved });
        }
    }
}

/// Waits until `at`; `None`: for ever.
async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

fn panic_text(panic: tokio::task::JoinError) -> String {
    let Ok(payload) = panic.try_into_panic() else { return "it was given up".to_owned() };
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("without a word").to_owned()
}

#[cfg(test)]
mod tests;

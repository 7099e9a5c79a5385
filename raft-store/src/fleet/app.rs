//! Apps and their generations: the specs that users apply, and the state of each.
//!
//! A change is fully validated before any field is written, so a rejection has no side effects. The `rollout` module
//! decides how a generation starts serving.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use flotilla_spec::{AppName, AppSpec, PortTrusts};
use sha2::{Digest as _, Sha256};

use super::{
    APPS_MAX, AppliedAs, ApplyResult, ChosenTarget, Desired, Fleet, GenerationId, HISTORY_MAX, LogPosition,
    NodeId, Object, Rollout, RolloutState, Rule, Scale, Step, SyncState, TargetSetting, Timestamp,
    VersionSource, assignment::stale, port::PortClaims, sync::Author,
};
use crate::{AppChanged, ApplyApp, Outcome, Rejection, Reply, RestoreApp};

/// The replicated state of an app: its latest spec, the config generation that serves its traffic, and its version
/// history.
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    /// The app's most recently applied spec, whether or not it is serving traffic yet.
    pub spec: Arc<AppSpec>,
    /// The app's version: the number of accepted changes to it, starting at 1. The CLI flag `--if-version` makes a
    /// change conditional on this number.
    pub version: u64,
    /// The app's latest config generation, created from its most recently applied spec.
    pub wanted: GenerationId,
    /// The app's config generation that last completed a rollout; `None` until the first one has.
    pub serving: Option<GenerationId>,
    /// The app's version history, oldest first, including the latest version. At most `HISTORY_MAX` entries.
    pub history: VecDeque<HistoryEntry>,
    /// Whether the app is marked as deleted. Its record is removed once none of its config generations is assigned to
    /// any node.
    pub deleted: bool,
    /// A replica count, set by a user or the autoscaler, that overrides the one in the app's spec.
    pub scale: Option<Scale>,
    /// Drain and weight overrides set by operators, keyed by the target as written in the spec or by an address that it
    /// resolves to.
    pub targets: BTreeMap<String, TargetSetting>,
    /// The target that all nodes use in each pool with `balance = "failover"`, once a leader has chosen one.
    pub chosen: BTreeMap<String, ChosenTarget>,
    /// The settings of ports without a table, where they hold instead of those in the versions of the app.
    pub port_trust: PortTrusts,
    /// `None` until `flotilla sync` has sent a spec of the app.
    pub sync: Option<SyncState>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HistoryEntry {
    pub version: u64,
    /// The config generation created for this version of the app; 0 if the version was restored from a backup and never
    /// had a generation in this cluster.
    pub generation: GenerationId,
    pub spec: Arc<AppSpec>,
    /// When this version of the app was applied, as wall-clock time since the Unix epoch.
    pub time: Timestamp,
    pub cause: Cause,
    /// How the rollout of this version ended; `None` while it is in progress.
    pub outcome: Option<RolloutState>,
    /// Set if its targets were edited while it was the latest version.
    pub applied_as: Option<AppliedAs>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Applied,
    RolledBackTo { version: u64 },
}

/// One version of an app's spec as nodes run it. Only its `state` changes, and its targets by an amendment.
#[derive(Clone, Debug, PartialEq)]
pub struct Generation {
    pub spec: Arc<AppSpec>,
    /// SHA-256 of the spec's canonical form. Nodes report it, so the leader can verify which spec they run for this
    /// generation.
    pub digest: [u8; 32],
    pub state: GenerationState,
}

// The only floats in a spec are sample rates, which validation keeps from being NaN. With `Eq`, two `Arc`s of the same
// value are compared by address, so a diff of two fleets does not compare unchanged specs field by field.
impl Eq for App {}
impl Eq for Generation {}

/// Lifecycle state of a config generation. It only advances, in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GenerationState {
    /// The rollout of this config generation has not completed. Even if a newer generation has superseded it, this
    /// generation may still be serving on the nodes that had already shifted traffic to it.
    Staged,
    /// This config generation is the one that serves the app's traffic.
    Serving,
    /// The config generation is being drained from its nodes.
    Draining,
    /// The config generation is no longer on any node.
    Retired,
    /// The rollout of this config generation failed or was rolled back.
    Failed,
}

/// A proposed change to one app, pending validation.
struct Proposal {
    spec: Arc<AppSpec>,
    digest: [u8; 32],
    if_version: Option<u64>,
    placed: BTreeSet<NodeId>,
    cause: Cause,
    /// The app's initial version number, used if the app does not exist yet.
    version: u64,
    /// The app's initial version history, oldest first, used if the app does not exist yet.
    past: Vec<HistoryEntry>,
    /// The choices of its failover pools, used if the app does not exist yet.
    chosen: BTreeMap<String, ChosenTarget>,
    /// [`App::port_trust`] of a backup.
    port_trust: PortTrusts,
    author: Author,
}

impl Fleet {
    /// Names a generation for users, who know versions: `version 3`.
    pub fn version_name(&self, app: &AppName, generation: GenerationId) -> String {
        let mut history = self.apps.get(app).into_iter().flat_map(|app| &app.history);
        let entry = history.find(|entry| entry.generation == generation);
        entry.map_or_else(|| "an earlier version".to_owned(), |entry| format!("version {}", entry.version))
    }

    pub fn generation(&self, app: &AppName, generation: GenerationId) -> Result<&Arc<Generation>, Rejection> {
        let found = self.generations.get(&(app.clone(), generation));
        found.ok_or_else(|| stale("the app has no such generation"))
    }

    /// All versions (generations) of an app's configuration, oldest first.
    pub fn generations_of<'a>(
        &'a self,
        app: &AppName,
    ) -> impl Iterator<Item = (GenerationId, &'a Arc<Generation>)> + use<'a> {
        let range = (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX));
        self.generations.range(range).map(|((_, generation), record)| (*generation, record))
    }

    /// Whether the latest change to the app failed: its config generation was rolled back, aborted, or never became
    /// ready.
    pub fn has_failed_apply(&self, app: &App) -> bool {
        let wanted = self.generation(&app.spec.name, app.wanted);
        !app.deleted && wanted.is_ok_and(|wanted| wanted.state == GenerationState::Failed)
    }

    /// Returns the app's config generation that is currently in effect: the latest one or, if that failed to roll out,
    /// the one that is serving.
    pub fn current_generation(&self, app: &App) -> GenerationId {
        app.serving
            .filter(|serving| *serving != app.wanted && self.has_failed_apply(app))
            .unwrap_or(app.wanted)
    }

    /// The app spec of the config generation that is currently in effect; see [`Fleet::current_generation`].
    pub fn current_spec<'a>(&'a self, app: &'a App) -> &'a Arc<AppSpec> {
        let current = self.generation(&app.spec.name, self.current_generation(app));
        current.map_or(&app.spec, |current| &current.spec)
    }

    /// The spec of the generation whose rollout completed last; `None` during the app's first rollout.
    pub fn serving_spec(&self, app: &App) -> Option<&Arc<AppSpec>> {
        Some(&self.generation(&app.spec.name, app.serving?).ok()?.spec)
    }

    /// The specs of an app that nodes may have to start: the latest one, the candidate's and the stable one.
    pub fn specs_in_use<'a>(&'a self, app: &'a App) -> impl Iterator<Item = &'a Arc<AppSpec>> {
        let older = self.candidate(&app.spec.name).map(|(id, _)| id).into_iter().chain(app.serving);
        let older =
            older.filter(|id| *id != app.wanted).filter_map(|id| self.generation(&app.spec.name, id).ok());
        std::iter::once(&app.spec).chain(older.map(|record| &record.spec))
    }

    pub(super) fn apply_apps(&mut self, at: LogPosition, apps: &[ApplyApp], author: Author) -> ApplyResult {
        let proposals = apps.iter().map(|app| {
            Proposal::new(Arc::new(app.spec.clone()), app.if_version, &app.placed, Cause::Applied, author)
        });
        self.apply_proposals(at, proposals.collect())
    }

    pub(super) fn restore_apps(&mut self, at: LogPosition, apps: &[RestoreApp]) -> ApplyResult {
        let proposals = apps.iter().map(|RestoreApp { apply, version, past, sync, chosen, port_trust }| {
            check_restored_history(&apply.spec.name, *version, past)?;
            let spec = Arc::new(apply.spec.clone());
            let proposal =
                Proposal::new(spec, apply.if_version, &apply.placed, Cause::Applied, Author::Restore(*sync));
            Ok(Proposal {
                version: *version,
                past: past.clone(),
                chosen: chosen.clone(),
                port_trust: port_trust.clone(),
                ..proposal
            })
        });
        let proposals = proposals.collect::<Result<_, Rejection>>()?;
        self.apply_proposals(at, proposals)
    }

    pub(super) fn prepend_version(&mut self, entry: &HistoryEntry) -> Result<(), Rejection> {
        let name = &entry.spec.name;
        let mut app = App::clone(self.live_app(name)?);
        let oldest = app.history.front().map_or(app.version, |oldest| oldest.version);
        check_restored_history(name, oldest, std::slice::from_ref(entry))?;
        self.check_modules(&entry.spec)?;
        if app.history.len() >= HISTORY_MAX {
            return Err(stale("the history of the app is full"));
        }
        app.history.push_front(entry.clone());
        self.apps.insert(name.clone(), Arc::new(app));
        Ok(())
    }

    pub(super) fn roll_back_app(
        &mut self,
        at: LogPosition,
        app: &AppName,
        to: Option<u64>,
        if_version: Option<u64>,
        placed: &[NodeId],
    ) -> ApplyResult {
        let record = self.live_app(app)?;
        let entry = record.find_version(to).ok_or_else(|| {
            let version = to.unwrap_or(record.version.saturating_sub(1));
            Rejection::NoSuchVersion { app: app.clone(), version }
        })?;
        let cause = Cause::RolledBackTo { version: entry.version };
        let proposal = Proposal::new(entry.spec.clone(), if_version, placed, cause, Author::Rollback);
        self.apply_proposals(at, vec![proposal])
    }

    pub(super) fn delete_app(
        &mut self,
        at: LogPosition,
        app: &AppName,
        if_version: Option<u64>,
    ) -> ApplyResult {
        let record = self.apps.get(app).ok_or_else(|| Rejection::NoSuchApp { app: app.clone() })?;
        if !record.deleted {
            self.check_version(app, if_version)?;
            self.check_has_no_domains(app)?;
            self.supersede_all_but(at, app, None);
            if let Some(record) = self.apps.get_mut(app) {
                let record = Arc::make_mut(record);
                record.deleted = true;
                record.serving = None;
                record.version += 1;
            }
            for generation in self.generation_ids(app) {
                self.withdraw(at, app, generation);
            }
            self.record_event(at, Some(app), None, format!("app {app} deleted"));
        }
        let record = &self.apps[app];
        let changed = AppChanged {
            app: app.clone(),
            outcome: Outcome::Deleted,
            version: record.version,
            generation: record.wanted,
        };
        self.collect_garbage(at, app);
        Ok(Reply::Apps { apps: vec![changed] })
    }

    /// Applies a batch of app changes to the cluster state atomically: nothing is written until every change has been
    /// validated.
    fn apply_proposals(&mut self, at: LogPosition, proposals: Vec<Proposal>) -> ApplyResult {
        let mut names = BTreeSet::new();
        let mut created = 0;
        for proposal in &proposals {
            let name = &proposal.spec.name;
            if !names.insert(name.clone()) {
                return Err(Rejection::Stale { why: format!("app `{name}` is named twice in one change") });
            }
            self.check_version(name, proposal.if_version)?;
            created += usize::from(!self.apps.contains_key(name));
        }
        if self.apps.len() + created > APPS_MAX && created > 0 {
            return Err(Rejection::TooManyApps { max: APPS_MAX });
        }
        // Restored apps are exempt, so a team gets its apps back even if its quota has since been lowered.
        self.check_app_quotas(proposals.iter().filter(|one| !one.is_restored()).map(|one| &*one.spec))?;
        let mut claims = PortClaims::default();
        let changes = || proposals.iter().filter(|proposal| !self.is_unchanged(proposal));
        changes().for_each(|proposal| claims.record_change(&proposal.spec, &proposal.placed));
        for proposal in changes() {
            self.check_stageable(at, proposal)?;
            self.check_domains_against(&proposal.spec)?;
            if proposal.is_restored() {
                claims.restored.insert(proposal.spec.name.clone());
            }
            for node in &proposal.placed {
                self.claim_fixed_ports(&mut claims, *node, &proposal.spec)?;
            }
        }
        self.check_host_moves(&claims)?;
        let versions =
            changes().filter(|_| self.follows(Rule::PortTrust)).map(|one| (&*one.spec, one.source()));
        let port_trust = self.resolve_port_trust(&Vec::from_iter(versions))?;
        let mut validated = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            let ports = if self.is_unchanged(&proposal) {
                None
            } else {
                let claim =
                    |node: &NodeId| Ok((*node, self.claim_ports(&mut claims, *node, &proposal.spec)?));
                Some(proposal.placed.iter().map(claim).collect::<Result<BTreeMap<_, _>, Rejection>>()?)
            };
            validated.push((proposal, ports));
        }
        let apps = validated.into_iter().map(|(proposal, ports)| match ports {
            Some(ports) => self.stage(at, &proposal, ports),
            None => self.keep(&proposal),
        });
        let apps = apps.collect();
        self.record_port_trust(port_trust);
        Ok(Reply::Apps { apps })
    }

    /// Whether applying the proposed app spec would be a no-op, because it equals the app's latest spec. Returns
    /// `false` if the rollout of that spec failed, so that applying it again starts a new attempt. Returns `true` if
    /// the rollout is paused: it must be resumed instead.
    fn is_unchanged(&self, proposal: &Proposal) -> bool {
        let Some(app) = self.apps.get(&proposal.spec.name).filter(|app| !app.deleted) else { return false };
        let key = (proposal.spec.name.clone(), app.wanted);
        let same = self.generations.get(&key).is_some_and(|wanted| wanted.digest == proposal.digest);
        same && self.rollouts.get(&key).is_some_and(|rollout| match rollout.state {
            RolloutState::Progressing | RolloutState::Paused | RolloutState::Completed => true,
            RolloutState::RollingBack
            | RolloutState::RolledBack
            | RolloutState::Failed
            | RolloutState::Superseded => false,
        })
    }

    fn check_stageable(&self, at: LogPosition, proposal: &Proposal) -> Result<(), Rejection> {
        let name = &proposal.spec.name;
        if self.generations.contains_key(&(name.clone(), GenerationId(at.index))) {
            return Err(Rejection::Stale { why: format!("app `{name}` was changed in the same log entry") });
        }
        if proposal.placed.is_empty() {
            let why = "no node matches its placement".to_owned();
            return Err(Rejection::NoPlacement { app: name.clone(), why });
        }
        self.check_modules(&proposal.spec)?;
        proposal.past.iter().try_for_each(|entry| self.check_modules(&entry.spec))?;
        proposal.placed.iter().try_for_each(|node| self.member(*node).map(|_| ()))
    }

    /// Makes no new version, but records that sync has sent the latest one.
    fn keep(&mut self, proposal: &Proposal) -> AppChanged {
        let app = &proposal.spec.name;
        if matches!(proposal.author, Author::Sync) {
            self.set_sync_state(app, self.sync_state_after(&proposal.spec, Author::Sync));
        }
        let record = &self.apps[app];
        AppChanged {
            app: app.clone(),
            outcome: Outcome::Unchanged,
            version: record.version,
            generation: record.wanted,
        }
    }

    fn stage(
        &mut self,
        at: LogPosition,
        proposal: &Proposal,
        ports: BTreeMap<NodeId, Vec<u16>>,
    ) -> AppChanged {
        let name = &proposal.spec.name;
        let generation = GenerationId(at.index);
        let sync = self.sync_state_after(&proposal.spec, proposal.author);
        self.make_room(at, name);
        let previous = self.apps.get(name).cloned();
        let live = previous.as_ref().filter(|app| !app.deleted);
        let serving = live.and_then(|app| app.serving);
        let scale = live.and_then(|app| app.scale);
        let targets = live.map(|app| app.overrides_for(&proposal.spec)).unwrap_or_default();
        let chosen = live.map_or_else(|| proposal.chosen.clone(), |app| self.choices_in_use(app));
        let outcome = if live.is_some() { Outcome::Changed } else { Outcome::Created };
        let (version, mut history) = match previous {
            Some(app) => (app.version + 1, app.history.clone()),
            None => (proposal.version, proposal.past.clone().into()),
        };
        history.push_back(HistoryEntry {
            version,
            generation,
            spec: proposal.spec.clone(),
            time: at.wall_time,
            cause: proposal.cause.clone(),
            outcome: None,
            applied_as: None,
        });
        self.trim_history(&mut history);

        let node_names: Vec<String> = ports.keys().map(|node| self.node_name(*node)).collect();
        let steps = ports.keys().map(|node| (*node, Step::Preparing { since: at.time })).collect();
        let key = (name.clone(), generation);
        let record = Generation {
            spec: proposal.spec.clone(),
            digest: proposal.digest,
            state: GenerationState::Staged,
        };
        self.generations.insert(key.clone(), Arc::new(record));
        self.rollouts.insert(key, Arc::new(Rollout::new(serving, steps, at.time)));
        let app = App {
            spec: proposal.spec.clone(),
            version,
            wanted: generation,
            serving,
            history,
            deleted: false,
            scale,
            targets,
            chosen,
            port_trust: PortTrusts::new(),
            sync,
        };
        self.apps.insert(name.clone(), Arc::new(app));
        for (node, ports) in ports {
            self.insert_assignment(at, node, name, generation, Desired::Prepare, ports);
        }
        let summary = match &proposal.cause {
            Cause::Applied => format!("version {version} accepted"),
            Cause::RolledBackTo { version: to } => {
                format!("version {version} accepted: rollback to version {to}")
            }
        };
        self.record_event(
            at,
            Some(name),
            None,
            format!(
                "{summary}; preparing {} on {}",
                self.version_name(name, generation),
                node_names.join(", ")
            ),
        );
        self.collect_garbage(at, name);
        AppChanged { app: name.clone(), outcome, version, generation }
    }

    /// Drops the oldest versions, except the candidate and the last two that completed: the stable one, and the target of
    /// a rollback.
    fn trim_history(&mut self, history: &mut VecDeque<HistoryEntry>) {
        while history.len() > HISTORY_MAX {
            let has_completed = |index: &usize| history[*index].outcome == Some(RolloutState::Completed);
            let kept = Vec::from_iter((0..history.len()).rev().filter(has_completed).take(2));
            let oldest = (0..history.len())
                .take_while(|index| kept.contains(index) || history[*index].outcome.is_none())
                .count();
            if oldest > 0 && self.follows(Rule::KeptVersions) {
                self.record_rule_use();
                history.remove(oldest);
            } else {
                history.pop_front();
            }
        }
    }

    /// Returns an app that exists and is not being deleted.
    pub fn live_app(&self, app: &AppName) -> Result<&Arc<App>, Rejection> {
        let live = self.apps.get(app).filter(|record| !record.deleted);
        live.ok_or_else(|| Rejection::NoSuchApp { app: app.clone() })
    }

    /// Checks that an app is at the version the user expects. A deleted app counts as version 0, like one that never
    /// existed.
    pub(super) fn check_version(&self, app: &AppName, if_version: Option<u64>) -> Result<(), Rejection> {
        let actual = self.live_app(app).map_or(0, |record| record.version);
        match if_version {
            Some(expected) if expected != actual => {
                Err(Rejection::VersionConflict { app: app.clone(), expected, actual })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn generation_ids(&self, app: &AppName) -> Vec<GenerationId> {
        self.generations_of(app).map(|(generation, _)| generation).collect()
    }

    /// Advances a config generation's state. It never moves backwards, so a failed generation stays failed.
    pub(super) fn set_generation_state(
        &mut self,
        app: &AppName,
        generation: GenerationId,
        state: GenerationState,
    ) {
        if let Some(record) = self.generations.get_mut(&(app.clone(), generation))
            && record.state < state
        {
            Arc::make_mut(record).state = state;
        }
    }

    /// Records in an app's history how the rollout of a generation has ended.
    pub(super) fn record_outcome(&mut self, app: &AppName, generation: GenerationId, outcome: RolloutState) {
        let Some(record) = self.apps.get_mut(app) else { return };
        if let Some(entry) = Arc::make_mut(record).history.iter_mut().rfind(|it| it.generation == generation)
        {
            entry.outcome.get_or_insert(outcome);
        }
    }

    /// Cleans up an app's config generations: marks those that are no longer on any node as retired, and deletes those
    /// that nothing refers to. If the app is marked as deleted and is no longer assigned to any node, the app itself is
    /// removed.
    pub(super) fn collect_garbage(&mut self, at: LogPosition, app: &AppName) {
        let Some(record) = self.apps.get(app).cloned() else { return };
        // This runs once for each node that drops a generation. They do so in the order of their ids, so a search
        // from the end is short.
        let nodes = || self.assignments.iter().rev();
        let is_removable =
            record.deleted && nodes().all(|(node, _)| self.assignments_of(*node, app).next().is_none());
        let mut referenced: BTreeSet<GenerationId> =
            record.history.iter().map(|entry| entry.generation).collect();
        referenced.extend(record.serving);
        referenced.insert(record.wanted);
        for generation in self.generation_ids(app) {
            let key = (app.clone(), generation);
            let is_obsolete = is_removable || !referenced.contains(&generation);
            let is_candidate = is_obsolete || self.generations[&key].state == GenerationState::Draining;
            if !is_candidate || self.assignments.iter().rev().any(|(_, assigned)| assigned.contains_key(&key))
            {
                continue;
            }
            if is_obsolete {
                self.generations.remove(&key);
                self.rollouts.remove(&key);
            } else {
                self.set_generation_state(app, generation, GenerationState::Retired);
            }
        }
        if is_removable {
            self.apps.remove(app);
            self.port_reservations.remove(app);
            self.teams.remove_owner(&Object::App(app.clone()));
            self.record_event(at, Some(app), None, format!("app {app} removed from all nodes"));
        }
    }
}

/// SHA-256 of a spec's canonical form, which identifies the content of a generation.
pub fn spec_digest(spec: &AppSpec) -> [u8; 32] {
    Sha256::digest(spec.to_stored()).into()
}

impl App {
    /// Looks up a version in an app's version history; `None` selects the version before the latest.
    pub fn find_version(&self, version: Option<u64>) -> Option<&HistoryEntry> {
        match version {
            Some(version) => {
                self.history.iter().find(|entry| (entry.first_version()..=entry.version).contains(&version))
            }
            None => self.history.iter().rev().nth(1),
        }
    }

    /// Returns the newest version of the app, other than its latest, whose rollout completed. If there is none, returns
    /// the newest version whose rollout was interrupted by a later version, since that version is not known to be bad.
    pub fn last_completed(&self) -> Option<&HistoryEntry> {
        let ended =
            |outcome| self.history.iter().rev().skip(1).find(move |entry| entry.outcome == Some(outcome));
        ended(RolloutState::Completed).or_else(|| ended(RolloutState::Superseded))
    }
}

impl Proposal {
    fn new(
        spec: Arc<AppSpec>,
        if_version: Option<u64>,
        placed: &[NodeId],
        cause: Cause,
        author: Author,
    ) -> Self {
        let digest = spec_digest(&spec);
        let placed = placed.iter().copied().collect();
        Self {
            spec,
            digest,
            if_version,
            placed,
            cause,
            version: 1,
            past: Vec::new(),
            chosen: BTreeMap::new(),
            port_trust: PortTrusts::new(),
            author,
        }
    }

    fn source(&self) -> VersionSource<'_> {
        match self.cause {
            Cause::RolledBackTo { .. } => VersionSource::Rollback,
            Cause::Applied if self.is_restored() => VersionSource::Restore(&self.port_trust),
            Cause::Applied => VersionSource::Apply,
        }
    }

    /// If so, the ports that were allocated in the backup take precedence over the app's current ones.
    fn is_restored(&self) -> bool {
        matches!(self.author, Author::Restore(_))
    }
}

/// Validates the version history of an app restored from a backup: all rollouts must have finished, and the version
/// numbers must be ascending and below the app's current version, `version`.
fn check_restored_history(app: &AppName, version: u64, history: &[HistoryEntry]) -> Result<(), Rejection> {
    let has_ended = |entry: &HistoryEntry| {
        let is_finished = entry.outcome.is_some_and(RolloutState::is_finished);
        is_finished && entry.spec.name == *app && entry.generation == GenerationId(0)
    };
    let in_order = history.is_sorted_by(|entry, next| entry.version < next.version);
    let is_before = history.last().map_or(0, |last| last.version) < version;
    match history.iter().all(has_ended) && in_order && is_before {
        true => Ok(()),
        false => Err(stale("the history of an app is inconsistent")),
    }
}

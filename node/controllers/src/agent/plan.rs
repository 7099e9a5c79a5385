//! Compares the desired state of this node's apps with the state that its proxy is running, and returns the actions to
//! take and the status reports for the leader. Performs no I/O.
//!
//! Applying a plan twice changes nothing. After a restart, the config generations that were serving before are prepared
//! and serve again in one step. A serving generation is removed only after its successor has taken over the traffic. So
//! if a node was down during a rollout and cannot make the new generation ready, it keeps serving the old one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{
    Dependency, EndpointError, EndpointStatus, GenerationStatus, Phase, PortState, TargetStatus,
};
use flotilla_raft_store::{App, Assignment, Desired, Fleet, Generation, GenerationId, Traffic, traffic};
use flotilla_spec::{AppName, AppSpec, Probe};
use imbl::OrdMap;

use super::{GenerationKey, app_range};
use crate::{
    cluster::observed::{
        GenerationReport, Obstacle, ProbeKind, ProbeReport, ProbeState, Readiness, Resolution, TargetFailure,
        TargetReport,
    },
    withdrawal::{Targets, fails_open, required_dependencies},
};

/// Maximum number of addresses that are reported for one target. The leader counts the others as not drained.
const ADDRESSES_MAX: usize = 32;

pub(crate) type Assignments = OrdMap<GenerationKey, Arc<Assignment>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Prepare {
        key: GenerationKey,
    },
    /// Shifts all of the app's traffic to this config generation.
    Serve {
        key: GenerationKey,
    },
    /// Splits an app's traffic: sends `percent` percent of its clients to this config generation, and the others to the
    /// generation `rest`.
    Share {
        key: GenerationKey,
        percent: u8,
        rest: GenerationId,
    },
    Drain {
        key: GenerationKey,
    },
    /// Removes a config generation. Its remaining sessions are force-closed after `cut_after`; `None` means never.
    Remove {
        key: GenerationKey,
        cut_after: Option<Duration>,
    },
}

impl Action {
    pub fn key(&self) -> &GenerationKey {
        match self {
            Self::Prepare { key }
            | Self::Serve { key }
            | Self::Share { key, .. }
            | Self::Drain { key }
            | Self::Remove { key, .. } => key,
        }
    }
}

/// Returns the app name and id that identify a running config generation; `None` if the app name is not valid in a
/// cluster, in which case the node agent does not manage the generation.
pub fn key(status: &GenerationStatus) -> Option<GenerationKey> {
    Some((AppName::parse(&status.app).ok()?, GenerationId(status.generation)))
}

/// Phase of a config generation on the proxy, and its share of the app's clients in percent.
pub(crate) type GenerationPhase = (Phase, u8);

pub(crate) fn running(status: &[GenerationStatus]) -> BTreeMap<GenerationKey, GenerationPhase> {
    status.iter().filter_map(|status| Some((key(status)?, (status.phase, status.percent)))).collect()
}

/// Returns the actions that make the config generations running on this node match those that the cluster has assigned
/// to it. The order is prepare, shift traffic, drain, remove, so that an app never stops serving.
///
/// If a generation must get no traffic (`is_barred`), because the node has rejected it or by the rule in `withdrawal`, its
/// share goes to the next generation that is assigned to serve, or stays where it is.
pub fn plan(
    assigned: &Assignments,
    running: &BTreeMap<GenerationKey, GenerationPhase>,
    is_barred: impl Fn(&GenerationKey) -> bool,
    drain: impl Fn(&GenerationKey) -> Duration,
) -> Vec<Action> {
    let mut actions = Vec::new();
    for (key, assignment) in assigned {
        let runs = match running.get(key) {
            Some((Phase::Prepared | Phase::Serving, _)) => true,
            // A generation that was being retired is assigned again and must be prepared again.
            Some((Phase::Draining | Phase::Removing, _)) | None => false,
        };
        if should_run(assignment.desired) && !runs {
            actions.push(Action::Prepare { key: key.clone() });
        }
    }
    for key in assigned.keys() {
        let of = |generation| (key.0.clone(), generation);
        let traffic = traffic(assigned, &key.0, |generation| !is_barred(&of(generation)));
        let Some(Traffic { newest, percent, rest }) = traffic.filter(|traffic| traffic.newest == key.1)
        else {
            continue;
        };
        let has = |generation, percent| running.get(&of(generation)) == Some(&(Phase::Serving, percent));
        match rest {
            Some(rest) if !has(newest, percent) || !has(rest, 100 - percent) => {
                actions.push(Action::Share { key: key.clone(), percent, rest });
            }
            None if !has(newest, 100) => actions.push(Action::Serve { key: key.clone() }),
            Some(_) | None => {}
        }
    }
    for (key, (phase, _)) in running {
        let desired = assigned.get(key).map(|assignment| assignment.desired);
        let successor = traffic(assigned, &key.0, |_| true);
        if *phase == Phase::Serving && successor.is_some() {
            continue;
        }
        match (desired, phase) {
            (Some(Desired::Drain), Phase::Prepared | Phase::Serving) => {
                actions.push(Action::Drain { key: key.clone() });
            }
            (Some(Desired::Remove) | None, Phase::Prepared | Phase::Serving | Phase::Draining) => {
                // A traffic shift never force-closes sessions. Removing the app from the node does, after its drain
                // timeout.
                let cut_after = successor.is_none().then(|| drain(key));
                actions.push(Action::Remove { key: key.clone(), cut_after });
            }
            (Some(Desired::Prepare | Desired::Serve), _)
            | (Some(Desired::Drain), Phase::Draining | Phase::Removing)
            | (Some(Desired::Remove) | None, Phase::Removing) => {}
        }
    }
    actions
}

/// Returns the version of the app's configuration (generation) that the leader has assigned this node to serve, if any
/// of that generation's ports is not open. `running` contains the app's running generations.
///
/// A generation that the node is only assigned to prepare opens no ports, so it is normally ignored. It does count if
/// no generation is assigned to serve and the app was already reported as not served (`was_unserved`): the leader may
/// have changed the assignment from "serve" back to "prepare" while the ports are still closed.
pub(crate) fn unserved<'a>(
    assigned: &Assignments,
    app: &AppName,
    running: impl Iterator<Item = &'a GenerationStatus>,
    was_unserved: bool,
) -> Option<GenerationId> {
    let newest =
        |desired| assigned.range(app_range(app)).rfind(|(_, assignment)| assignment.desired == desired);
    let ((_, generation), assignment) =
        newest(Desired::Serve).or_else(|| newest(Desired::Prepare).filter(|_| was_unserved))?;
    let serving = running.filter(|status| status.phase == Phase::Serving);
    let open: Vec<u16> = serving.flat_map(|status| &status.ports).map(|port| port.port).collect();
    assignment.ports.iter().any(|port| !open.contains(port)).then_some(*generation)
}

fn should_run(desired: Desired) -> bool {
    match desired {
        Desired::Prepare | Desired::Serve => true,
        Desired::Drain | Desired::Remove => false,
    }
}

/// The data that a node adds to the proxy's own status of a config generation when it builds its status report for the
/// leader.
#[derive(Clone, Debug, Default)]
pub struct ReportInputs<'a> {
    /// Why the proxy rejected the config generation; `None` if it did not.
    pub rejected: Option<&'a str>,
    pub(crate) compiled: Option<CompiledDigests>,
    pub probes: Vec<ProbeReport>,
    pub repairs: u64,
    pub app: Option<&'a App>,
    /// The config generation that served the app before the current rollout; `None` if no rollout is in progress, or if
    /// that generation does not run on this node.
    pub(crate) replaced: Option<ReplacedGeneration<'a>>,
}

/// The config generation that served an app before the current rollout, with the state of its targets on this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplacedGeneration<'a> {
    pub spec: &'a AppSpec,
    pub targets: &'a [TargetStatus],
    pub probes: &'a [ProbeReport],
}

/// The digests of a generation's spec and of the proxy configuration that was compiled from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompiledDigests {
    /// Digest of the app spec from which the proxy's configuration was compiled.
    pub spec: [u8; 32],
    /// Digest of the settings that its ports had.
    pub ports: u64,
    /// Digest of a generation's compiled configuration. The proxy reports the same digest as long as it serves that
    /// configuration unchanged.
    pub proxy: [u8; 32],
}

const DRAINED: &str = "its healthy targets are drained or have weight 0";

/// Builds the status that this node reports to the leader for one version (generation) of an app's configuration.
///
/// If the proxy runs exactly the configuration compiled from the app's spec, the status contains the spec's digest.
/// Otherwise it contains the digest of the running configuration, so that the leader can detect the mismatch.
pub fn report(
    generation: &Generation,
    desired: Option<Desired>,
    status: Option<&GenerationStatus>,
    inputs: ReportInputs<'_>,
) -> GenerationReport {
    let ReportInputs { rejected, compiled, probes, repairs, app, replaced } = inputs;
    let digest = match (compiled, status) {
        (Some(compiled), Some(status)) if status.digest != compiled.proxy => status.digest,
        (Some(compiled), _) => compiled.spec,
        (None, _) => [0; 32],
    };
    let empty = |readiness, obstacle| GenerationReport {
        readiness,
        percent: status.map_or(0, |status| status.percent),
        obstacle,
        warnings: Vec::new(),
        digest,
        in_use: 0,
        targets: Vec::new(),
        failover: Vec::new(),
        can_respond: false,
        is_rising: false,
        taken_ports: Vec::new(),
        probes: Vec::new(),
        repairs,
    };
    if let Some(reason) = rejected {
        return empty(Readiness::Rejected, blocked(reason));
    }
    let Some(status) = status else {
        return match desired {
            Some(Desired::Prepare | Desired::Serve) => {
                empty(Readiness::Preparing, blocked("not started yet"))
            }
            Some(Desired::Drain | Desired::Remove) | None => empty(Readiness::Removed, None),
        };
    };
    // Targets that an operator has drained do not count as unhealthy.
    let is_drained = |target: &&TargetStatus| app.is_some_and(|app| app.is_drained(&target.target));
    let wanted: Vec<&TargetStatus> = status.targets.iter().filter(|target| !is_drained(target)).collect();
    // Only an update waits for keys: their server may start after the app, and an upgrade inherits them later.
    let servers = Vec::from_iter(
        wanted
            .iter()
            .copied()
            .filter(|target| !matches!(target.dependency, Dependency::Keys(_) | Dependency::Files)),
    );
    // A version that replaces one must only be no worse. Any other needs a target.
    let needed = generation.spec.rollout.min_healthy_targets.unwrap_or(replaced.is_none().into());
    let (missing, mut warnings) = evaluate_targets(&servers, needed);
    let targets = target_reports(&generation.spec, &status.targets);
    let usable = app.map(|app| Targets { app, spec: &generation.spec, reports: &targets });
    let can_respond = usable.is_some_and(|usable| usable.can_respond());
    // Without a predecessor on this node, it takes the clients of one on other nodes.
    let is_successor = app.and_then(|app| app.serving).is_some_and(|serving| serving.0 < status.generation);
    let needs_target = is_successor && needed > 0 && !usable.is_some_and(|usable| usable.lacks_all_files());
    let obstacle = missing
        .or_else(|| match usable.zip(replaced) {
            Some((usable, replaced)) => unhealthy_pools(usable, &wanted, replaced),
            None if can_respond || !needs_target => None,
            None if usable.is_some_and(|it| !it.can_authorize()) => blocked("an auth service is unavailable"),
            None => blocked(DRAINED),
        })
        .or_else(|| unchecked_target(&status.targets, status.phase))
        .or_else(|| missing_roots(&status.targets, replaced))
        .or_else(|| blocking_probes(&probes, status.phase, replaced.map_or(&[], |it| it.probes)));
    if obstacle.is_none() {
        warnings.extend(tolerated_failures(&wanted, &probes));
    }
    let (readiness, obstacle) = match status.phase {
        Phase::Prepared if obstacle.is_none() => (Readiness::Ready, None),
        Phase::Prepared => (Readiness::Preparing, obstacle),
        Phase::Serving => (Readiness::Serving, obstacle),
        Phase::Draining => (Readiness::Draining, None),
        Phase::Removing => (Readiness::Draining, closing_ports(status)),
    };
    GenerationReport {
        warnings,
        in_use: status.pins,
        targets,
        failover: status.failover.clone(),
        can_respond: can_respond && !lacks_chosen_targets(&generation.spec, status),
        is_rising: has_falling_pool(&status.targets, &status.failover),
        probes,
        ..empty(readiness, obstacle)
    }
}

pub(super) fn blocked(reason: impl Into<String>) -> Option<Obstacle> {
    Some(Obstacle::Blocked(reason.into()))
}

/// Joins obstacles into one, which is only `Unchecked` if all of them are.
fn join(obstacles: impl Iterator<Item = Obstacle>) -> Option<Obstacle> {
    obstacles.reduce(|one, other| match (&one, &other) {
        (Obstacle::Unchecked(_), Obstacle::Unchecked(_)) => Obstacle::Unchecked(format!("{one}; {other}")),
        (Obstacle::Blocked(_), _) | (_, Obstacle::Blocked(_)) => Obstacle::Blocked(format!("{one}; {other}")),
    })
}

fn with_prefix(prefix: &str, obstacle: Obstacle) -> Obstacle {
    match obstacle {
        Obstacle::Unchecked(text) => Obstacle::Unchecked(format!("{prefix}: {text}")),
        Obstacle::Blocked(text) => Obstacle::Blocked(format!("{prefix}: {text}")),
    }
}

/// Whether a serving generation has only failover pools, and each refuses its clients, whatever other targets work here.
fn lacks_chosen_targets(spec: &AppSpec, status: &GenerationStatus) -> bool {
    let refusing = status.failover.iter().filter(|pool| pool.active.is_none()).count();
    status.phase == Phase::Serving && refusing > 0 && refusing == spec.pools().count()
}

/// Whether a pool is up only because its checks have not failed `fall` times yet. Such a node is no better than one
/// that has noticed the same outage a moment earlier.
fn has_falling_pool(targets: &[TargetStatus], failover: &[flotilla_proxy::failover::Status]) -> bool {
    let is_standby = |target: &TargetStatus| {
        let pool = failover.iter().find(|pool| target.dependency.pool() == Some(&*pool.pool));
        pool.and_then(|pool| pool.active.as_ref()).is_some_and(|active| *active.target != *target.target)
    };
    let mut is_falling = BTreeMap::new();
    for target in targets.iter().filter(|target| !is_standby(target)) {
        for endpoint in target.endpoints.iter().filter(|endpoint| endpoint.available == Some(true)) {
            *is_falling.entry(&target.dependency).or_insert(true) &= endpoint.has_failed_check();
        }
    }
    is_falling.into_values().any(|is_falling| is_falling)
}

/// Returns a port of the generation that does not accept connections yet, because it is one of `deferred`.
pub(super) fn deferred_port(status: &GenerationStatus, deferred: &BTreeSet<u16>) -> Option<u16> {
    let closed = status.ports.iter().filter(|port| port.state == PortState::Bound);
    closed.map(|port| port.port).find(|port| deferred.contains(port))
}

/// Names a target whose first health check a generation must await, even if others are healthy. Its clients would get a
/// 503, go to a backup or lose their sticky sessions.
fn unchecked_target(targets: &[TargetStatus], phase: Phase) -> Option<Obstacle> {
    let unchecked = targets.iter().find(|target| phase == Phase::Prepared && target.has_unchecked_endpoint());
    unchecked.map(|target| {
        Obstacle::Unchecked(format!("pool `{}`: checking {}", target.dependency, target.target))
    })
}

/// Names the probes that are failing, unless they do in the replaced generation too, and until the generation serves
/// traffic, readiness probes without a result.
fn blocking_probes(probes: &[ProbeReport], phase: Phase, of_replaced: &[ProbeReport]) -> Option<Obstacle> {
    let is_blocking = |probe: &&ProbeReport| match (probe.kind, probe.state) {
        (_, ProbeState::Passing) => false,
        (_, ProbeState::Failing) => {
            !of_replaced.iter().any(|old| old.name == probe.name && old.state == ProbeState::Failing)
        }
        (ProbeKind::Readiness, ProbeState::Pending) => phase == Phase::Prepared,
        (ProbeKind::Liveness, ProbeState::Pending) => false,
    };
    join(probes.iter().filter(is_blocking).map(|probe| Obstacle::Blocked(probe.to_string())))
}

/// Returns the probes to run, keyed by generation and by position in the spec. Those of the stable version run until a
/// rollout ends, so that the candidate can be compared with it.
pub fn probes<'a>(
    assigned: &Assignments,
    running: &BTreeMap<GenerationKey, Phase>,
    spec: impl Fn(&GenerationKey) -> Option<&'a AppSpec>,
) -> BTreeMap<(GenerationKey, usize), &'a Probe> {
    let mut wanted = BTreeMap::new();
    for (key, phase) in running {
        let is_wanted = assigned.get(key).is_some_and(|assignment| should_run(assignment.desired));
        let Some(spec) = spec(key).filter(|spec| is_wanted && !spec.probe.is_empty()) else { continue };
        let has_served = assigned.get(key).is_some_and(|assignment| assignment.desired == Desired::Serve);
        for (index, probe) in spec.probe.iter().enumerate() {
            let is_active = match (probe.kind, phase) {
                (_, Phase::Draining | Phase::Removing) => false,
                (flotilla_spec::ProbeKind::Readiness, Phase::Prepared | Phase::Serving) => true,
                (flotilla_spec::ProbeKind::Liveness, Phase::Prepared) => has_served,
                (flotilla_spec::ProbeKind::Liveness, Phase::Serving) => true,
            };
            if is_active {
                wanted.insert((key.clone(), index), probe);
            }
        }
    }
    wanted
}

/// Describes the keys, files and probes that fail in a generation which is ready all the same.
fn tolerated_failures(targets: &[&TargetStatus], probes: &[ProbeReport]) -> Vec<String> {
    let keys = targets.iter().copied().filter(|target| matches!(target.dependency, Dependency::Keys(_)));
    let (_, mut failures) = evaluate_targets(&Vec::from_iter(keys), 0);
    for root in targets.iter().filter(|target| target.dependency == Dependency::Files) {
        if let flotilla_proxy::Resolution::Failed(reason) = &root.resolution {
            failures.push(format!("files of {}: {reason}", root.target));
        }
    }
    failures
        .extend(probes.iter().filter(|probe| probe.state == ProbeState::Failing).map(ToString::to_string));
    failures
}

/// Describes the roots and bundles of `files` that are not available. One that the replaced generation lacks too blocks no change.
fn missing_roots(targets: &[TargetStatus], replaced: Option<ReplacedGeneration<'_>>) -> Option<Obstacle> {
    let was_missing = |root: &TargetStatus| {
        let mut before = replaced.iter().flat_map(|replaced| replaced.targets);
        before.any(|old| old.dependency == Dependency::Files && old.target == root.target)
    };
    let describe = |root: &TargetStatus| match &root.resolution {
        flotilla_proxy::Resolution::Failed(reason) => format!("files of {}: {reason}", root.target),
        flotilla_proxy::Resolution::Pending | flotilla_proxy::Resolution::Resolved => {
            format!("checking the files of {}", root.target)
        }
    };
    let roots =
        targets.iter().filter(|target| target.dependency == Dependency::Files && !was_missing(target));
    join(roots.map(describe).map(Obstacle::Blocked))
}

/// Checks whether at least `needed` upstream targets are healthy. Returns the shortfall, if any, and a warning for
/// each failing target.
fn evaluate_targets(targets: &[&TargetStatus], needed: u32) -> (Option<Obstacle>, Vec<String>) {
    let mut healthy = 0;
    let mut undecided = Vec::new();
    let mut warnings = Vec::new();
    for target in targets {
        let available = target.endpoints.iter().any(|endpoint| endpoint.available == Some(true));
        let unchecked = target.endpoints.iter().any(|endpoint| endpoint.available.is_none());
        let error = target.endpoints.iter().find_map(|endpoint| endpoint.last_error.as_ref());
        match &target.resolution {
            flotilla_proxy::Resolution::Pending => undecided.push(format!("resolving {}", target.target)),
            flotilla_proxy::Resolution::Failed(reason) => {
                // An earlier DNS result may still be in use.
                healthy += u32::from(available);
                let problem = if matches!(target.dependency, Dependency::Keys(_)) {
                    "provides no keys"
                } else {
                    "does not resolve"
                };
                warnings.push(format!("target {} {problem}: {reason}", target.target));
            }
            flotilla_proxy::Resolution::Resolved if available => healthy += 1,
            flotilla_proxy::Resolution::Resolved if unchecked => {
                undecided.push(format!("checking {}", target.target));
            }
            flotilla_proxy::Resolution::Resolved => {
                let reason = error.map_or("it has no address".to_owned(), ToString::to_string);
                warnings.push(format!("target {} fails its check: {reason}", target.target));
            }
        }
    }
    // If the spec requires more healthy targets than it has, all of them are enough.
    let needed = needed.min(u32::try_from(targets.len()).unwrap_or(u32::MAX));
    let resolving = targets.iter().any(|target| target.resolution == flotilla_proxy::Resolution::Pending);
    if healthy >= needed && !resolving {
        return (None, warnings);
    }
    let mut reasons = undecided;
    reasons.extend(warnings.iter().cloned());
    let text = format!("{healthy} of {needed} targets are healthy: {}", reasons.join("; "));
    (Some(if warnings.is_empty() { Obstacle::Unchecked(text) } else { Obstacle::Blocked(text) }), warnings)
}

/// Describes the upstream pools of a new config generation that would receive traffic without having a usable target.
/// A pool with the same problem in the previous generation is skipped, so that an outage of
/// one pool does not block every change to the app.
fn unhealthy_pools(
    new: Targets<'_>,
    targets: &[&TargetStatus],
    replaced: ReplacedGeneration<'_>,
) -> Option<Obstacle> {
    let needed = new.spec.rollout.min_healthy_targets.unwrap_or(1).min(1);
    // A drained pool takes nothing away if only new ports lead to it.
    let has_clients = |pool: &str| {
        let mut spec = new.spec.clone();
        spec.listen.retain(|listen| replaced.spec.listen.iter().any(|old| old.port == listen.port));
        spec.listen.is_empty() || spec.pools_with_traffic().contains(pool)
    };
    let evaluate = |of: Targets<'_>, targets: &[&TargetStatus], dependency: &Dependency| {
        let in_pool: Vec<_> =
            targets.iter().copied().filter(|target| target.dependency == *dependency).collect();
        let (missing, _) = evaluate_targets(&in_pool, needed);
        let is_drained =
            of.spec.pools().any(|pool| dependency.pool() == Some(pool.name) && !of.has_endpoint(&pool));
        match missing.is_none() && needed > 0 && is_drained && dependency.pool().is_some_and(has_clients) {
            true => blocked(DRAINED),
            false => missing,
        }
    };
    let reports = &target_reports(replaced.spec, replaced.targets);
    let (old_pools, old_targets) =
        (required_dependencies(replaced.spec, reports), Vec::from_iter(replaced.targets));
    let old = Targets { spec: replaced.spec, reports, ..new };
    let (new_primaries, old_primaries) = (primaries(new.spec, targets), primaries(old.spec, &old_targets));
    let describe = |pool: &Dependency| {
        let was_used = old_pools.contains(pool) || filter_pools(old.spec).contains(pool);
        let levels = [
            (evaluate(new, targets, pool), evaluate(old, &old_targets, pool)),
            // A backup may be only a maintenance page.
            (evaluate(new, &new_primaries, pool), evaluate(old, &old_primaries, pool)),
        ];
        let worse =
            levels.into_iter().find_map(|(now, before)| now.filter(|_| !was_used || before.is_none()));
        worse.map(|missing| with_prefix(&format!("pool `{pool}`"), missing))
    };
    let pools = &required_dependencies(new.spec, new.reports) | &filter_pools(new.spec);
    join(pools.iter().filter_map(describe))
}

fn primaries<'a>(spec: &AppSpec, targets: &[&'a TargetStatus]) -> Vec<&'a TargetStatus> {
    let backups: BTreeSet<_> = spec
        .pools()
        .flat_map(|pool| {
            pool.targets.iter().filter(|one| one.backup).map(move |one| (pool.name, &*one.address))
        })
        .collect();
    targets
        .iter()
        .copied()
        .filter(|one| one.dependency.pool().is_none_or(|pool| !backups.contains(&(pool, &*one.target))))
        .collect()
}

/// Returns the pools that the app's filters are taken to call: all named ones, except mirrors and members of a split.
fn filter_pools(spec: &AppSpec) -> BTreeSet<Dependency> {
    let routed =
        || spec.route.iter().flat_map(|it| it.split.keys().chain(it.mirror.iter().map(|it| &it.pool)));
    let is_called = |pool: &&String| !spec.filter.is_empty() && routed().all(|other| other != *pool);
    spec.pool.keys().filter(is_called).cloned().map(Dependency::Pool).collect()
}

fn closing_ports(status: &GenerationStatus) -> Option<Obstacle> {
    let ports = status.ports.iter().filter_map(|port| match port.state {
        PortState::Closing { left } => Some(format!("port {} closes in {} s", port.port, left.as_secs())),
        PortState::Bound | PortState::Listening => None,
    });
    join(ports.map(Obstacle::Blocked))
}

pub(crate) fn target_reports(spec: &AppSpec, targets: &[TargetStatus]) -> Vec<TargetReport> {
    let failing_open: Vec<&str> = spec.pools().filter(fails_open).map(|pool| pool.name).collect();
    let report = |target: &TargetStatus| {
        let works = |endpoint: &&EndpointStatus| {
            endpoint.available.is_some_and(|passes| {
                passes || target.dependency.pool().is_some_and(|pool| failing_open.contains(&pool))
            }) && !(endpoint.ejected || endpoint.is_failing())
        };
        let addresses = target.endpoints.iter().filter(works).map(|one| one.address.to_string());
        let addresses = addresses.filter(|address| **address != *target.target).take(ADDRESSES_MAX).collect();
        target_report(target, addresses)
    };
    targets.iter().map(report).collect()
}

fn target_report(target: &TargetStatus, addresses: Vec<String>) -> TargetReport {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let (resolution, reason) = match &target.resolution {
        flotilla_proxy::Resolution::Pending => (Resolution::Pending, None),
        flotilla_proxy::Resolution::Resolved => (Resolution::Resolved, None),
        flotilla_proxy::Resolution::Failed(reason) => {
            (Resolution::Failed, Some(TargetFailure::Other(reason.clone())))
        }
    };
    let errors = target.endpoints.iter().filter_map(|one| one.available.and(one.last_error.as_ref()));
    // A standby is no fault, so it must not hide one.
    let error = errors.min_by_key(|error| matches!(error, EndpointError::WrongRole { .. }));
    let error = error.map(|error| match error {
        EndpointError::Refused => TargetFailure::Refused,
        EndpointError::WrongRole { .. } => TargetFailure::WrongRole(error.to_string()),
        EndpointError::Check(_)
        | EndpointError::RequestsFail
        | EndpointError::RequestsAndCheckFail
        | EndpointError::CircuitOpen => TargetFailure::Other(error.to_string()),
    });
    let is_last_resort =
        |endpoint: &EndpointStatus| endpoint.is_terminating && endpoint.available == Some(true);
    let terminating = (!target.endpoints.is_empty() && target.endpoints.iter().all(is_last_resort))
        .then(|| TargetFailure::Other("all its endpoints are terminating".to_owned()));
    TargetReport {
        target: target.target.to_string(),
        dependency: target.dependency.clone(),
        resolution,
        endpoints: count(target.endpoints.len()),
        available: count(target.endpoints.iter().filter(|endpoint| endpoint.available == Some(true)).count()),
        ejected: count(target.endpoints.iter().filter(|endpoint| endpoint.ejected).count()),
        failing: count(target.endpoints.iter().filter(|endpoint| endpoint.is_failing()).count()),
        terminating: count(target.endpoints.iter().filter(|endpoint| endpoint.is_terminating).count()),
        addresses,
        failing_since_ms: 0,
        failure: reason.or(error).or(terminating),
    }
}

/// Sets, for each failing upstream target in `targets`, the time since which it has been failing. The time is carried
/// over from `previous`, the app's targets in this node's previous status report (the earliest, if there are several).
/// A newly failing target gets `now_ms`.
pub(crate) fn set_failure_times(targets: &mut [TargetReport], previous: &[&TargetReport], now_ms: u64) {
    let is_failing = |target: &&mut TargetReport| {
        let has_no_address = target.endpoints == 0 && target.resolution != Resolution::Pending;

        has_no_address
            || target.has_failed_endpoint()
            || target.ejected + target.failing > 0
            || target.is_terminating()
    };
    for target in targets.iter_mut().filter(is_failing) {
        let same =
            previous.iter().filter(|old| old.target == target.target && old.dependency == target.dependency);
        let since_ms = same.map(|old| old.failing_since_ms).filter(|since_ms| *since_ms > 0).min();
        target.failing_since_ms = since_ms.unwrap_or(now_ms);
    }
}

/// How long the sessions of a config generation may continue after its app is removed from the node.
pub(crate) fn drain_timeout(fleet: &Fleet, key: &GenerationKey) -> Duration {
    fleet.generations.get(key).map_or(Duration::ZERO, |generation| generation.spec.rollout.drain)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Timestamp;

    use super::*;

    fn key(app: &str, generation: u64) -> GenerationKey {
        (AppName::parse(app).unwrap(), GenerationId(generation))
    }

    #[test]
    fn a_node_does_not_stand_in_for_others_while_all_checks_of_a_pool_fail() {
        // `+` is up, `?` is still up after a failed check, and `-` is down.
        let endpoint = |state: char| EndpointStatus {
            address: std::net::SocketAddr::from(([10, 0, 0, 1], 80)).into(),
            available: Some(state != '-'),
            last_error: (state != '+').then_some(EndpointError::Refused),
            ejected: false,
            is_terminating: false,
        };
        let target = |(pool, states): (&str, &str)| TargetStatus {
            dependency: Dependency::from_name(pool),
            target: "backend:80".into(),
            resolution: flotilla_proxy::Resolution::Resolved,
            endpoints: states.chars().map(endpoint).collect(),
        };
        for (pools, expected) in [
            ("a:+", false),
            ("a:?", true),
            ("a:-", false),
            ("a:?-", true),
            ("a:?+", false),
            ("a:? a:+", false),
            ("a:? b:+", true),
        ] {
            let targets = Vec::from_iter(pools.split(' ').map(|one| target(one.split_once(':').unwrap())));
            assert_eq!(has_falling_pool(&targets, &[]), expected, "{pools}");
        }
    }

    #[test]
    fn an_update_waits_for_the_service_of_auth_or_a_filter_unless_that_was_down_before() {
        let pool = r#","pool":{"svc":{"targets":["auth:80"]}}"#;
        let filter = format!(r#"{pool},"filter":[{{"name":"a","wasm":"sha256:{}"}}]"#, "0".repeat(64));
        let mirror = format!(r#"{filter},"route":[{{"mirror":{{"pool":"svc"}}}}]"#);
        for (name, settings, is_required) in [
            ("access:forward", "", true),
            ("svc", pool, false),
            ("svc", filter.as_str(), true),
            ("svc", mirror.as_str(), false),
        ] {
            let spec = crate::testing::spec("web", r#""http:80""#, "");
            let mut log = crate::testing::TestLog::new();
            let placed = vec![flotilla_raft_store::NodeId(1)];
            let apps = vec![flotilla_raft_store::ApplyApp { spec, if_version: None, placed }];
            log.apply(flotilla_raft_store::Change::ApplyApps { apps }).unwrap();
            let spec = crate::testing::spec("web", r#""http:80""#, settings);
            let down = [TargetStatus {
                dependency: Dependency::from_name(name),
                target: "auth:80".into(),
                resolution: flotilla_proxy::Resolution::Resolved,
                endpoints: Vec::new(),
            }];
            let new = Targets {
                app: &log.fleet.apps[&key("web", 0).0],
                spec: &spec,
                reports: &target_reports(&spec, &down),
            };
            let endpoint = flotilla_proxy::EndpointStatus {
                address: flotilla_proxy::Address::Inet(([10, 0, 0, 1], 80).into()),
                available: Some(true),
                last_error: None,
                ejected: false,
                is_terminating: false,
            };
            let up = [TargetStatus { endpoints: vec![endpoint], ..down[0].clone() }];
            for (targets, waits) in [(&up, is_required), (&down, false)] {
                let reason = unhealthy_pools(
                    new,
                    &[&down[0]],
                    ReplacedGeneration { spec: &spec, targets, probes: &[] },
                );
                let reason = reason.map(|obstacle| obstacle.to_string()).unwrap_or_default();
                assert_eq!(reason.contains(&format!("pool `{name}`: 0 of 1")), waits, "{reason}");
            }
        }
    }

    #[test]
    fn a_healthy_backup_does_not_replace_a_healthy_primary() {
        let pool =
            r#","route":[{"pool":"p"}],"pool":{"p":{"targets":["a:1",{"address":"b:1","backup":true}]}}"#;
        let (spec, mut log) =
            (crate::testing::spec("web", r#""http:80""#, pool), crate::testing::TestLog::new());
        let placed = vec![flotilla_raft_store::NodeId(1)];
        let apps = vec![flotilla_raft_store::ApplyApp { spec: spec.clone(), if_version: None, placed }];
        log.apply(flotilla_raft_store::Change::ApplyApps { apps }).unwrap();
        let target = |name: &str, is_up| TargetStatus {
            dependency: Dependency::Pool("p".into()),
            target: name.into(),
            resolution: flotilla_proxy::Resolution::Resolved,
            endpoints: vec![EndpointStatus {
                address: std::net::SocketAddr::from(([127, 0, 0, 1], 1)).into(),
                available: Some(is_up),
                is_terminating: false,
                last_error: None,
                ejected: false,
            }],
        };
        for [was_up, is_up] in [[false, false], [false, true], [true, false], [true, true]] {
            let [old, new] = [was_up, is_up].map(|is_up| [target("a:1", is_up), target("b:1", true)]);
            let app = &log.fleet.apps[&key("web", 0).0];
            let usable = Targets { app, spec: &spec, reports: &target_reports(&spec, &new) };
            let replaced = ReplacedGeneration { spec: &spec, targets: &old, probes: &[] };
            let reason = unhealthy_pools(usable, &new.each_ref(), replaced);
            let reason = reason.map(|obstacle| obstacle.to_string()).unwrap_or_default();
            assert_eq!(reason.contains("pool `p`: 0 of 1"), was_up && !is_up, "{reason}");
        }
    }

    #[test]
    fn a_failure_keeps_its_start_time_until_the_target_recovers() {
        let target = |(available, ejected, detail): (u32, u32, &str), failing_since_ms| TargetReport {
            target: "a:80".to_owned(),
            dependency: Dependency::Pool("default".into()),
            resolution: Resolution::Resolved,
            endpoints: 1,
            available,
            ejected,
            failing: 0,
            terminating: 0,
            addresses: Vec::new(),
            failing_since_ms,
            failure: crate::testing::failure(detail),
        };
        let (up, unchecked, down, ejected) = ((1, 0, ""), (0, 0, ""), (0, 0, "refused"), (1, 1, ""));
        for (previous, state, expected) in
            [(0, up, 0), (0, unchecked, 0), (0, down, 9), (0, ejected, 9), (5, down, 5), (5, up, 0)]
        {
            let mut targets = [target(state, 0)];
            set_failure_times(&mut targets, &[&target(up, 0), &target(down, previous)], 9);
            assert_eq!(targets[0].failing_since_ms, expected, "{previous} {state:?}");
        }
    }

    #[test]
    fn an_app_is_unserved_while_a_port_that_should_take_traffic_has_no_serving_generation() {
        use Desired::{Drain, Prepare, Serve};
        use flotilla_proxy::{PortStatus, model::Protocol};
        let status = |&(phase, port): &(Phase, u16)| GenerationStatus {
            failover: Vec::new(),
            app: Arc::from("web"),
            generation: 1,
            phase,
            percent: 100,
            digest: [0; 32],
            ports: vec![PortStatus {
                address: [127, 0, 0, 1].into(),
                port,
                carrier: Protocol::Tcp.transport(),
                state: PortState::Listening,
            }],
            targets: Vec::new(),
            pins: 0,
            tally: Default::default(),
        };
        let check = |assigned: &[(Desired, u16)],
                     running: &[(Phase, u16)],
                     was_unserved,
                     expected: Option<u64>| {
            let assignment = |(generation, &(desired, port)): (u64, &(Desired, u16))| {
                let assignment =
                    Assignment { desired, percent: 100, ports: vec![port], index: 1, since: Timestamp(0) };
                (key("web", generation), Arc::new(assignment))
            };
            let assigned: Assignments = (1..).zip(assigned).map(assignment).collect();
            let running: Vec<_> = running.iter().map(status).collect();
            let found = unserved(&assigned, &key("web", 0).0, running.iter(), was_unserved);
            assert_eq!(found, expected.map(GenerationId), "{assigned:?} {running:?}");
        };
        check(&[(Serve, 80)], &[(Phase::Serving, 80)], true, None);
        check(&[(Serve, 80)], &[], false, Some(1));
        check(&[(Serve, 80)], &[(Phase::Prepared, 80)], false, Some(1));
        check(&[(Prepare, 80)], &[], false, None);
        check(&[(Prepare, 80)], &[], true, Some(1));
        check(&[(Drain, 80)], &[], true, None);
        check(&[(Serve, 80), (Prepare, 81)], &[(Phase::Serving, 80)], false, None);
        // The previous generation can substitute for one that cannot run, but only on its own ports.
        check(&[(Serve, 80), (Serve, 80)], &[(Phase::Serving, 80)], false, None);
        check(&[(Serve, 80), (Serve, 81)], &[(Phase::Serving, 80)], false, Some(2));
    }

    /// Test helper that repeatedly plans and executes a node's actions for the app `web` until none is left, and
    /// compares them, as text, with `expected`.
    fn check(assigned: &[(u64, Desired)], running: &[(u64, Phase)], expected: &[&str]) {
        let assigned: Assignments = assigned
            .iter()
            .map(|&(generation, desired)| {
                let assignment =
                    Assignment { desired, percent: 100, ports: vec![80], index: 0, since: Timestamp(0) };
                (key("web", generation), Arc::new(assignment))
            })
            .collect();
        let with_share = |phase| (phase, if phase == Phase::Serving { 100 } else { 0 });
        let mut running: BTreeMap<GenerationKey, GenerationPhase> =
            running.iter().map(|&(generation, phase)| (key("web", generation), with_share(phase))).collect();
        let text = |actions: &[Action]| -> Vec<String> {
            let text = |action: &Action| match action {
                Action::Prepare { key } => format!("prepare {}", key.1),
                Action::Serve { key } => format!("serve {}", key.1),
                Action::Share { key, percent, rest } => format!("share {} {percent} % {rest}", key.1),
                Action::Drain { key } => format!("drain {}", key.1),
                Action::Remove { key, cut_after: None } => format!("remove {}", key.1),
                Action::Remove { key, cut_after: Some(after) } => {
                    format!("remove {} cut {}s", key.1, after.as_secs())
                }
            };
            actions.iter().map(text).collect()
        };
        let drain = |_: &GenerationKey| Duration::from_secs(30);
        let mut executed = Vec::new();
        loop {
            let actions = plan(&assigned, &running, |_| false, drain);
            if actions.is_empty() {
                break;
            }
            executed.extend(text(&actions));
            apply_actions(actions, &mut running);
            assert!(executed.len() < 9, "the plan does not converge: {executed:?}");
        }
        assert_eq!(executed, expected, "assigned {assigned:?}");
    }

    fn apply_actions(actions: Vec<Action>, running: &mut BTreeMap<GenerationKey, GenerationPhase>) {
        for action in actions {
            match action {
                Action::Prepare { key } => drop(running.insert(key, (Phase::Prepared, 0))),
                Action::Serve { key } => {
                    demote_serving(&key.0, running);
                    running.insert(key, (Phase::Serving, 100));
                }
                Action::Share { key, percent, rest } => {
                    demote_serving(&key.0, running);
                    running.insert((key.0.clone(), rest), (Phase::Serving, 100 - percent));
                    running.insert(key, (Phase::Serving, percent));
                }
                Action::Drain { key } => drop(running.insert(key, (Phase::Draining, 0))),
                Action::Remove { key, .. } => drop(running.insert(key, (Phase::Removing, 0))),
            }
        }
    }

    /// Moves the app's serving generations back to the `Prepared` phase, in which they stay loaded but receive no new
    /// traffic.
    fn demote_serving(app: &AppName, running: &mut BTreeMap<GenerationKey, GenerationPhase>) {
        for (_, current) in
            running.iter_mut().filter(|(other, current)| other.0 == *app && current.0 == Phase::Serving)
        {
            *current = (Phase::Prepared, 0);
        }
    }

    #[test]
    fn traffic_is_split_as_assigned_and_a_rejected_generation_leaves_its_share_to_the_other() {
        let assign = |generation, percent| {
            let (index, since) = (0, Timestamp(0));
            let assignment = Assignment { desired: Desired::Serve, percent, ports: vec![80], index, since };
            (key("web", generation), Arc::new(assignment))
        };
        let assigned: Assignments = [assign(7, 100), assign(8, 10)].into_iter().collect();
        let both = |seven, eight| BTreeMap::from([(key("web", 7), seven), (key("web", 8), eight)]);
        let plan = |running: &BTreeMap<GenerationKey, GenerationPhase>, rejected: u64| {
            plan(&assigned, running, |key| key.1 == GenerationId(rejected), |_| Duration::ZERO)
        };
        let share = Action::Share { key: key("web", 8), percent: 10, rest: GenerationId(7) };
        let before = both((Phase::Serving, 100), (Phase::Prepared, 0));
        assert_eq!(plan(&before, 0), std::slice::from_ref(&share));
        assert_eq!(plan(&both((Phase::Serving, 99), (Phase::Serving, 1)), 0), [share]);
        assert_eq!(plan(&both((Phase::Serving, 90), (Phase::Serving, 10)), 0), []);
        let after_a_boot = both((Phase::Prepared, 0), (Phase::Prepared, 0));
        assert_eq!(plan(&after_a_boot, 8), [Action::Serve { key: key("web", 7) }]);
        assert_eq!(plan(&after_a_boot, 7), [Action::Serve { key: key("web", 8) }]);
    }

    #[test]
    fn the_plan_follows_the_assignments() {
        use Desired::{Drain, Prepare, Remove, Serve};
        use Phase::{Draining, Prepared, Removing, Serving};
        // A first apply, step by step.
        check(&[(7, Prepare)], &[], &["prepare 7"]);
        check(&[(7, Prepare)], &[(7, Prepared)], &[]);
        check(&[(7, Serve)], &[(7, Prepared)], &["serve 7"]);
        check(&[(7, Serve)], &[(7, Serving)], &[]);
        // A reboot goes straight back to serving.
        check(&[(7, Serve)], &[], &["prepare 7", "serve 7"]);
        // A reboot in mid-rollout prepares both and serves the newer.
        check(&[(7, Serve), (8, Serve)], &[], &["prepare 7", "prepare 8", "serve 8"]);
        // A shift: the old generation stays warm until it is assigned to drain.
        check(&[(7, Serve), (8, Prepare)], &[(7, Serving)], &["prepare 8"]);
        check(&[(7, Serve), (8, Serve)], &[(7, Serving), (8, Prepared)], &["serve 8"]);
        check(&[(7, Serve), (8, Serve)], &[(7, Prepared), (8, Serving)], &[]);
        check(&[(7, Drain), (8, Serve)], &[(7, Prepared), (8, Serving)], &["drain 7"]);
        // A shift never force-closes a session.
        check(&[(7, Remove), (8, Serve)], &[(7, Draining), (8, Serving)], &["remove 7"]);
        check(&[(7, Remove), (8, Serve)], &[(7, Removing), (8, Serving)], &[]);
        check(&[(7, Remove), (8, Serve)], &[(8, Serving)], &[]);
        // A rollback: the old one takes over before the new one drains.
        check(&[(7, Serve), (8, Drain)], &[(7, Prepared), (8, Serving)], &["serve 7", "drain 8"]);
        // The node was down while a rollout completed.
        check(&[(7, Drain), (8, Serve)], &[(7, Serving)], &["prepare 8", "serve 8", "drain 7"]);
        // A delete drains, then force-closes the remaining sessions after the app's drain timeout.
        check(&[(7, Drain)], &[(7, Serving)], &["drain 7"]);
        check(&[(7, Remove)], &[(7, Draining)], &["remove 7 cut 30s"]);
        // The generation was being retired, and is assigned again before its ports have closed.
        check(&[(7, Serve)], &[(7, Draining)], &["prepare 7", "serve 7"]);
        check(&[(7, Serve)], &[(7, Removing)], &["prepare 7", "serve 7"]);
        // An unassigned generation is removed.
        check(&[], &[(7, Serving)], &["remove 7 cut 30s"]);
    }

    /// Tests that a node keeps serving the current config generation (7) until the next one (8) serves. If the proxy
    /// fails to prepare the next generation, the remaining planned actions must fail too.
    #[test]
    fn a_serving_generation_is_kept_until_its_successor_serves() {
        let assign = |generation, desired| {
            let assignment =
                Assignment { desired, percent: 100, ports: vec![80], index: 0, since: Timestamp(0) };
            (key("web", generation), Arc::new(assignment))
        };
        for old in [Desired::Drain, Desired::Remove] {
            let assigned: Assignments = [assign(7, old), assign(8, Desired::Serve)].into_iter().collect();
            let running = BTreeMap::from([(key("web", 7), (Phase::Serving, 100))]);
            let actions = plan(&assigned, &running, |_| false, |_| Duration::ZERO);
            let key = key("web", 8);
            assert_eq!(actions, [Action::Prepare { key: key.clone() }, Action::Serve { key }]);
        }
    }

    #[test]
    fn a_standby_does_not_hide_a_dead_server_of_the_same_name() {
        let endpoint = |error| EndpointStatus {
            address: std::net::SocketAddr::from(([10, 0, 0, 1], 80)).into(),
            available: Some(false),
            last_error: Some(error),
            ejected: false,
            is_terminating: false,
        };
        let target = TargetStatus {
            dependency: Dependency::Pool("default".into()),
            target: "redis:6379".into(),
            resolution: flotilla_proxy::Resolution::Resolved,
            endpoints: vec![
                endpoint(EndpointError::WrongRole { expected: flotilla_spec::ReplicationRole::Primary }),
                endpoint(EndpointError::Refused),
            ],
        };
        assert_eq!(target_report(&target, Vec::new()).failure, Some(TargetFailure::Refused));
    }

    #[test]
    fn readiness_needs_names_resolved_and_enough_healthy_targets() {
        use std::net::SocketAddr;

        use flotilla_proxy::Resolution as R;
        let target = |name: &str, resolution: R, available: &[Option<bool>]| TargetStatus {
            dependency: Dependency::Pool("default".into()),
            target: name.into(),
            resolution,
            endpoints: available
                .iter()
                .map(|&available| EndpointStatus {
                    address: SocketAddr::from(([127, 0, 0, 1], 1)).into(),
                    available,
                    is_terminating: false,
                    last_error: (available == Some(false)).then_some(EndpointError::Refused),
                    ejected: false,
                })
                .collect(),
        };
        let up = || target("a:1", R::Resolved, &[Some(true)]);
        let down = || target("b:1", R::Resolved, &[Some(false)]);
        let new = || target("c:1", R::Resolved, &[None]);
        let pending = || target("d:1", R::Pending, &[]);
        let stale = || target("f:1", R::Failed("timed out".to_owned()), &[Some(true)]);
        let lost = || target("e:1", R::Failed("no such name".to_owned()), &[]);
        let mut slow = [up(), target("g:1", R::Resolved, &[Some(true), Some(false), None])];
        assert_eq!(
            unchecked_target(&slow, Phase::Prepared),
            Some(Obstacle::Unchecked("pool `default`: checking g:1".to_owned()))
        );
        assert_eq!(unchecked_target(&slow, Phase::Serving), None);
        slow[1].endpoints[2].last_error = Some(EndpointError::Refused);
        assert_eq!(unchecked_target(&slow, Phase::Prepared), None, "a starting server is not awaited");
        for (targets, needed, expected, warned) in [
            (vec![up(), up()], 1, "", 0),
            (vec![up(), new()], 1, "", 0),
            (vec![up(), lost(), down()], 1, "", 2),
            (vec![stale()], 1, "", 1),
            (vec![up(), pending()], 1, "1 of 1 targets are healthy: resolving d:1", 0),
            (vec![new()], 1, "0 of 1 targets are healthy: checking c:1", 0),
            (
                vec![down()],
                1,
                "0 of 1 targets are healthy: target b:1 fails its check: connection refused",
                1,
            ),
            (
                vec![up(), down()],
                2,
                "1 of 2 targets are healthy: target b:1 fails its check: connection refused",
                1,
            ),
            (vec![up()], 3, "", 0),
            (vec![down()], 0, "", 1),
        ] {
            let (missing, warnings) = evaluate_targets(&targets.iter().collect::<Vec<_>>(), needed);
            assert_eq!(matches!(missing, Some(Obstacle::Blocked(_))), !expected.is_empty() && warned > 0);
            let missing = missing.map(|obstacle| obstacle.to_string()).unwrap_or_default();
            assert_eq!(
                (missing.as_str(), warnings.len()),
                (expected, warned),
                "{targets:?}, {needed} needed"
            );
        }
    }
}

//! Judges how much a generation can answer on a node, by the endpoints that it can really use: discovered, healthy, and
//! with a weight. Performs no I/O.
//!
//! The agent applies that to each shift on its node, the leader to a rollback and to the drain of a target, and
//! `balancer::leaving` to a move between nodes.

use std::collections::BTreeSet;

use flotilla_proxy::Dependency;
use flotilla_raft_store::{App, Change, Command, Fleet, GenerationId, auth_services_of};
use flotilla_spec::{AppName, AppSpec, Files, Match, PoolSettings, Route, Target};

use crate::cluster::observed::{
    GenerationKey, GenerationReport, Generations, ObservedState, Readiness, Resolution, TargetReport,
    app_range,
};

/// How much of an app's traffic a generation can answer, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Coverage {
    Nothing,
    /// Only requests that a route singles out.
    SomeRoutes,
    /// The main traffic, but only through endpoints that fail their checks, because of `panic_threshold`.
    MainInPanic,
    /// The main traffic. Nodes report no traffic per pool, so a finer scale would be a guess, and could keep a broken
    /// version in service.
    Main,
}

/// A generation's targets as one node reports them.
#[derive(Clone, Copy)]
pub(crate) struct Targets<'a> {
    /// Has the drains and weights that operators have set.
    pub app: &'a App,
    pub spec: &'a AppSpec,
    pub reports: &'a [TargetReport],
}

impl<'a> Targets<'a> {
    /// Whether a request can be forwarded, or needs no target and finds its files.
    pub(crate) fn can_respond(&self) -> bool {
        let pools = pools_with_traffic(self.spec, self.spec);
        let has_target = pools.is_empty() || pools.iter().any(|pool| self.has_endpoint(pool));
        self.reports.is_empty() || has_target && self.can_authorize() && !self.lacks_all_files()
    }

    /// Whether the app has only files to serve, and the node has none of them.
    pub(crate) fn lacks_all_files(&self) -> bool {
        self.spec.route.iter().filter_map(required_files).map(|files| self.lacks(files)).min() == Some(true)
            && pools_with_traffic(self.spec, self.spec).is_empty()
    }

    /// Whether the node lacks the files for the traffic that no route singles out.
    fn lacks_main_files(&self) -> bool {
        let routes = without_root_prefixes(self.spec).route;
        let mut main = routes.iter().filter(|route| route.matches == Match::default());
        main.find_map(required_files).is_some_and(|files| self.lacks(files))
    }

    /// Like an endpoint, files count only after their first check.
    fn lacks(&self, files: &Files) -> bool {
        self.unavailable_files().any(|one| one.target == files.source())
    }

    fn unavailable_files(&self) -> impl Iterator<Item = &'a TargetReport> {
        self.reports.iter().filter(|one| one.dependency == Dependency::Files)
    }

    pub(crate) fn can_authorize(&self) -> bool {
        !self.unavailable_guards().any(|guard| guards_all_requests(self.spec, guard))
    }

    fn unavailable_guards(&self) -> impl Iterator<Item = &'a Dependency> {
        let reported = self.reports.iter().map(|target| &target.dependency);
        reported.filter(|it| it.is_guard() && self.of(it).all(|one| one.available == 0))
    }

    /// Returns the [required dependencies](required_dependencies) that have no endpoint.
    pub(crate) fn unavailable(&self) -> impl Iterator<Item = Dependency> {
        let pools = pools_with_traffic(self.spec, self.spec).into_iter();
        let empty = pools.filter(|pool| !self.has_endpoint(pool));
        empty.map(|pool| Dependency::Pool(pool.name.to_owned())).chain(self.unavailable_guards().cloned())
    }

    /// Returns the roots and bundles that are unavailable.
    pub(crate) fn missing_files(&self) -> impl Iterator<Item = &'a str> {
        let failed = self.unavailable_files().filter(|one| one.resolution == Resolution::Failed);
        failed.map(|one| one.target.as_str())
    }

    /// Returns the unavailable dependencies, except those with an unchecked address, which may already serve in place of
    /// another.
    pub(crate) fn down(&self) -> BTreeSet<Dependency> {
        let is_checking = |one: &TargetReport| one.is_pending() && one.resolution != Resolution::Pending;
        self.unavailable().filter(|dependency| !self.of(dependency).any(is_checking)).collect()
    }

    pub(crate) fn has_endpoint(&self, pool: &PoolSettings<'_>) -> bool {
        self.of_pool(pool.name).any(|target| self.usable_endpoints(pool, target) > 0)
    }

    /// Whether a pool has no endpoint, or a route no files, only because a first lookup or check has not finished.
    pub(crate) fn is_pending(&self) -> bool {
        self.unavailable().any(|dependency| self.of(&dependency).any(TargetReport::is_pending))
            || self.unavailable_files().any(TargetReport::is_pending)
    }

    /// Whether a pool has an endpoint whose requests do not all fail.
    fn works(&self, pool: &PoolSettings<'_>) -> bool {
        self.of_pool(pool.name)
            .any(|target| self.usable_endpoints(pool, target) > target.failing + target.ejected)
    }

    fn works_and_passes(&self, pool: &PoolSettings<'_>) -> bool {
        let is_working =
            |target: &TargetReport| self.usable_endpoints(pool, target) > target.failing + target.ejected;
        self.of_pool(pool.name).any(|target| target.available > 0 && is_working(target))
    }

    /// Grades a pool, from worst to best.
    fn grade(&self, pool: &PoolSettings<'_>) -> [bool; 3] {
        [self.has_endpoint(pool), self.works(pool), self.works_and_passes(pool)]
    }

    /// Grades an auth service: `None` if all its targets are drained, and otherwise whether one of the rest works.
    fn grade_service(&self, targets: &[Target]) -> Option<bool> {
        let is_drained =
            |name: &String| self.app.targets.get(name).is_some_and(|it| it.weight_override() == Some(0));
        let is_used = |one: &&TargetReport| {
            matches!(one.dependency, Dependency::Auth(_))
                && targets.iter().any(|target| target.address == one.target && target.weight > 0)
                && !is_drained(&one.target)
                && (one.addresses.is_empty() || !one.addresses.iter().all(is_drained))
        };
        self.reports.iter().filter(is_used).map(|one| one.available > one.failing + one.ejected).max()
    }

    /// Returns a pool with traffic that answers no request, or else an unavailable guard.
    pub(crate) fn failing(&self) -> Option<Dependency> {
        let mut pools = pools_with_traffic(self.spec, &without_root_prefixes(self.spec)).into_iter();
        let failing = pools.find(|pool| !self.reports.is_empty() && !self.works(pool));
        failing
            .map(|pool| Dependency::Pool(pool.name.to_owned()))
            .or_else(|| self.unavailable_guards().next().cloned())
    }

    fn coverage(&self) -> Coverage {
        let works = |pool: &PoolSettings<'_>| self.works(pool);
        let main = main_pools(self.spec);
        let of_pools = if !self.can_authorize() || self.lacks_all_files() {
            Coverage::Nothing
        } else if main.is_empty() || main.iter().any(|pool| self.works_and_passes(pool)) {
            Coverage::Main
        } else if main.iter().any(works) {
            Coverage::MainInPanic
        } else if pools_with_traffic(self.spec, &without_root_prefixes(self.spec)).iter().any(works) {
            Coverage::SomeRoutes
        } else {
            Coverage::Nothing
        };
        if self.lacks_main_files() { of_pools.min(Coverage::SomeRoutes) } else { of_pools }
    }

    fn of_pool(&self, pool: &str) -> impl Iterator<Item = &'a TargetReport> {
        self.reports.iter().filter(move |target| target.dependency.pool() == Some(pool))
    }

    fn of(&self, dependency: &Dependency) -> impl Iterator<Item = &'a TargetReport> {
        self.reports.iter().filter(move |target| target.dependency == *dependency)
    }

    fn usable_endpoints(&self, pool: &PoolSettings<'_>, target: &TargetReport) -> u32 {
        let ignores_checks = fails_open(pool) && !target.is_pending();
        let candidates = if ignores_checks { target.endpoints } else { target.available };
        if candidates == 0 {
            return 0;
        }
        let weight_of = |name: &str| self.app.targets.get(name)?.weight_override();
        let in_spec = || Some(pool.targets.iter().find(|one| one.address == target.target)?.weight);
        let has_weight = weight_of(&target.target).or_else(in_spec) != Some(0);
        // The weight of an address replaces that of its name.
        let exceptions = target.addresses.iter().filter_map(|address| weight_of(address));
        let exceptions = exceptions.filter(|weight| (*weight > 0) != has_weight).count();
        let exceptions = u32::try_from(exceptions).unwrap_or(u32::MAX);
        if has_weight { candidates.saturating_sub(exceptions) } else { exceptions }
    }
}

/// Returns the pools that receive clients, and the auth services and key servers among `reported`.
pub(crate) fn required_dependencies(spec: &AppSpec, reported: &[TargetReport]) -> BTreeSet<Dependency> {
    let guards = reported.iter().map(|target| &target.dependency).filter(|it| it.is_guard()).cloned();
    spec.pools_with_traffic()
        .into_iter()
        .map(|pool| Dependency::Pool(pool.to_owned()))
        .chain(guards)
        .collect()
}

pub(crate) fn guards_all_requests(spec: &AppSpec, dependency: &Dependency) -> bool {
    dependency.is_app_guard() && spec.route.iter().all(|route| route.access.inherit)
}

/// Whether a pool uses endpoints that fail their checks when it has no others.
pub(crate) fn fails_open(pool: &PoolSettings<'_>) -> bool {
    pool.balance.effective_panic_threshold() > 0
}

pub(crate) fn coverage(fleet: &Fleet, key: &GenerationKey, report: &GenerationReport) -> Coverage {
    match targets(fleet, key, report).filter(|_| !report.targets.is_empty()) {
        Some(targets) => targets.coverage(),
        None if report.can_respond => Coverage::Main,
        None => Coverage::Nothing,
    }
}

/// Returns how much of an app's traffic a node can answer; `None` if it does not serve the app.
pub(crate) fn served_coverage(fleet: &Fleet, reports: &Generations, app: &AppName) -> Option<Coverage> {
    let serving = reports.range(app_range(app)).filter(|(_, report)| report.readiness == Readiness::Serving);
    serving.map(|(key, report)| coverage(fleet, key, report)).max()
}

pub(crate) fn targets<'a>(
    fleet: &'a Fleet,
    key: &GenerationKey,
    report: &'a GenerationReport,
) -> Option<Targets<'a>> {
    let (app, generation) = (fleet.apps.get(&key.0)?, fleet.generations.get(key)?);
    Some(Targets { app, spec: &generation.spec, reports: &report.targets })
}

/// Whether a node has not loaded a generation yet, or it lacks an endpoint only because a first check is unfinished.
pub(crate) fn is_starting(fleet: &Fleet, key: &GenerationKey, report: &GenerationReport) -> bool {
    report.readiness == Readiness::Preparing && report.digest == [0; 32]
        || targets(fleet, key, report).is_some_and(|it| it.is_pending())
}

/// Whether a node must not yet give traffic to the generation `key`, whatever it is assigned. `reports` are its own.
///
/// A newer version takes over when it is ready. An older one is a return that was ordered, and only must have started.
pub(crate) fn is_premature(fleet: &Fleet, reports: &Generations, key: &GenerationKey) -> bool {
    let successor = reports.get(key);
    if successor.is_some_and(|report| report.percent > 0) {
        return false;
    }
    let others = || reports.range(app_range(&key.0)).filter(|(other, _)| *other != key);
    // A draining generation still has the ports that are closing.
    let closing = || others().rfind(|(_, report)| report.readiness == Readiness::Draining);
    let Some((current, _)) = others().rfind(|(_, report)| report.percent > 0).or_else(closing) else {
        return false;
    };
    match successor.filter(|report| matches!(report.readiness, Readiness::Preparing | Readiness::Ready)) {
        Some(report) if key.1 > current.1 => !report.is_healthy(),
        Some(report) => is_starting(fleet, key, report),
        None => true,
    }
}

/// Returns the pools of an app that lose their last usable or healthy endpoint on some node through `change`, which
/// drains or weighs a target.
pub fn emptied_pools<'a>(
    fleet: &'a Fleet,
    observed: &ObservedState,
    name: &AppName,
    change: &Change,
) -> Vec<&'a str> {
    let mut after = fleet.clone();
    // If this is rejected, so is the proposal.
    drop(after.apply(fleet.index + 1, &Command { request: None, time: fleet.time, change: change.clone() }));
    let Some(after) = after.apps.get(name) else { return Vec::new() };
    let nodes = observed.reports.keys().filter_map(|node| observed.recent_report(*node));
    let in_use = |id: GenerationId, report: &GenerationReport| {
        report.readiness == Readiness::Serving || (id == after.wanted && report.readiness == Readiness::Ready)
    };
    let mut emptied = Vec::new();
    for (key, report) in nodes.flat_map(|node| node.generations.range(app_range(name))) {
        let Some(generation) = fleet.generations.get(key).filter(|_| in_use(key.1, report)) else { continue };
        let Some(before) = targets(fleet, key, report) else { continue };
        let is_emptied =
            |pool: &PoolSettings<'_>| Targets { app: after, ..before }.grade(pool) < before.grade(pool);
        emptied.extend(generation.spec.pools().filter(is_emptied).map(|pool| pool.name));
        emptied.extend(auth_services_of(&generation.spec).filter_map(|(name, all)| {
            (Targets { app: after, ..before }.grade_service(all) < before.grade_service(all)).then_some(name)
        }));
    }
    emptied.sort_unstable();
    emptied.dedup();
    emptied
}

/// Returns the pools for the traffic that no route singles out, or if there are none, all pools with traffic.
fn main_pools(spec: &AppSpec) -> Vec<PoolSettings<'_>> {
    let mut unrouted = without_root_prefixes(spec);
    unrouted.route.retain(|route| route.matches == Match::default());
    let main = pools_with_traffic(spec, &unrouted);
    if main.is_empty() { pools_with_traffic(spec, spec) } else { main }
}

/// Returns the files without which the clients of a route get errors.
fn required_files(route: &Route) -> Option<&Files> {
    route.files.as_ref().filter(|files| !files.fall_through && !files.internal)
}

/// The prefix `/` singles out no request.
fn without_root_prefixes(spec: &AppSpec) -> AppSpec {
    let mut spec = spec.clone();
    for route in &mut spec.route {
        if route.matches.path_prefix.iter().any(|prefix| prefix == "/") {
            route.matches.path_prefix.clear();
        }
    }
    spec
}

/// Returns the pools of `spec` to which the listeners and routes of `routing` send clients.
fn pools_with_traffic<'a>(spec: &'a AppSpec, routing: &AppSpec) -> Vec<PoolSettings<'a>> {
    let names = routing.pools_with_traffic();
    spec.pools().filter(|pool| names.contains(pool.name)).collect()
}

#[cfg(test)]
pub(crate) mod tests;

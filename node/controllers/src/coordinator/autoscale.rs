//! Autoscaler: computes how many replicas an app needs for its load. Pure: takes the rules, the load and the time, and
//! returns a decision with its reason.
//!
//! An app is scaled up if its current load exceeds the targets. It is scaled down only if its peak load over the whole
//! `cooldown` period would stay well below the targets with fewer replicas. This hysteresis ensures that a constant
//! load never triggers a second change.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use flotilla_raft_store::{App, Fleet, NodeId, RolloutState, ScaledBy, Timestamp, Transition};
use flotilla_spec::{AppName, AppSpec, Autoscale, Replicas};

use super::placement;
use crate::cluster::observed::ObservedState;

/// How far an app's load may exceed its autoscaling targets before replicas are added, in percent.
const TOLERANCE_PERCENT: u64 = 10;
/// Headroom below the autoscaling targets that must remain after an app is scaled down, in percent, so that the next
/// load spike does not scale it up again.
const HEADROOM_PERCENT: u64 = 20;
/// Number of intervals into which the autoscaling cooldown is divided. An app's load history keeps one sample for each.
const INTERVALS: u128 = 1_000;

/// Total load of an app across all nodes that serve it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub connections: u64,
    pub(crate) requests_per_second: u64,
    /// CPU usage in percent, summed over the nodes that serve the app rather than averaged: two nodes at 60 give 120.
    pub cpu_percent: u64,
}

/// Load samples per app, which the leader collects for autoscaling. A new leader starts without samples, and does not
/// scale an app down until they cover the app's whole cooldown period (`cooldown`).
#[derive(Debug, Default)]
pub(crate) struct DemandHistory(BTreeMap<AppName, VecDeque<(Timestamp, Demand)>>);

/// Current and peak load of an app, the input of a scaling decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DemandSummary {
    pub now: Demand,
    /// Peak of each load metric during the autoscaler's cooldown period; `None` if the samples do not cover that whole
    /// period.
    pub(crate) peak: Option<Demand>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub replicas: u32,
    pub reason: String,
}

/// Returns the replica count to which the autoscaler should scale an app, or `None` to keep the current one.
/// `since_change` is the time since the count last changed.
pub(crate) fn decide(
    rules: &Autoscale,
    current: u32,
    summary: DemandSummary,
    since_change: Option<Duration>,
) -> Option<Decision> {
    let bounded = current.min(rules.max).max(rules.min);
    if bounded != current {
        let reason = format!("{current} is outside the range {} to {}", rules.min, rules.max);
        return Some(Decision { replicas: bounded, reason });
    }
    if since_change.is_some_and(|since| since < rules.cooldown) {
        return None;
    }
    let grow = Requirement::of(rules, summary.now, 100);
    if grow.exceeds(current) {
        let replicas = grow.replicas.min(rules.max);
        return (replicas > current).then_some(Decision { replicas, reason: grow.reason });
    }
    let shrink = Requirement::of(rules, summary.peak?, 100 - HEADROOM_PERCENT);
    let replicas = shrink.replicas.max(rules.min);
    (replicas < current).then(|| Decision { replicas, reason: format!("peak of {}", shrink.reason) })
}

/// The number of replicas that an app needs to meet the most demanding of its autoscaling metric targets, with the
/// reason.
struct Requirement {
    replicas: u32,
    demand: u64,
    target: u64,
    reason: String,
}

impl Requirement {
    /// Computes the number of replicas that each autoscaling metric (connections, request rate or CPU) requires, and
    /// returns the highest. Each replica is assumed to be loaded to `utilization_percent` of the metric's target value.
    fn of(rules: &Autoscale, demand: Demand, utilization_percent: u64) -> Self {
        let kinds = [
            (rules.target_connections, demand.connections, "connections"),
            (rules.target_requests_per_second, demand.requests_per_second, "requests per second"),
            (rules.target_cpu_percent, demand.cpu_percent, "percent CPU"),
        ];
        let requirements = kinds.into_iter().filter_map(|(target, demand, unit)| {
            let target = u64::from(target?);
            let replicas = (demand * 100).div_ceil((target * utilization_percent).max(1)).max(1);
            let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
            let reason = format!("{demand} {unit}, with a target of {target} per replica");
            Some(Self { replicas, demand, target, reason })
        });
        let none = Self { replicas: 1, demand: 0, target: 1, reason: String::new() };
        requirements.fold(none, |most, one| if one.replicas >= most.replicas { one } else { most })
    }

    fn exceeds(&self, current: u32) -> bool {
        self.demand * 100 > u64::from(current) * self.target * (100 + TOLERANCE_PERCENT)
    }
}

impl Demand {
    fn max_of_each(self, other: Self) -> Self {
        Self {
            connections: self.connections.max(other.connections),
            requests_per_second: self.requests_per_second.max(other.requests_per_second),
            cpu_percent: self.cpu_percent.max(other.cpu_percent),
        }
    }
}

impl DemandHistory {
    /// Samples the load of every autoscaled app, and drops the samples of all other apps.
    pub(crate) fn sample(&mut self, fleet: &Fleet, observed: &ObservedState, now: Timestamp) {
        for (app, _, rules) in autoscaled_apps(fleet) {
            self.record(app, demand(fleet, observed, app), rules.cooldown, now);
        }
        self.0.retain(|_, samples| samples.back().is_some_and(|(time, _)| *time == now));
    }

    fn record(&mut self, app: &AppName, demand: Demand, cooldown: Duration, now: Timestamp) {
        let samples = self.0.entry(app.clone()).or_default();
        // Past samples in the same interval are merged into their peak, so that any cooldown fits into the history.
        let interval = |time: Timestamp| u128::from(time.0) / (cooldown.as_millis() / INTERVALS).max(1);
        if let Some((time, last)) = samples.pop_back() {
            match samples.back_mut().filter(|(earlier, _)| interval(*earlier) == interval(time)) {
                Some(merged) => *merged = (time, merged.1.max_of_each(last)),
                None => samples.push_back((time, last)),
            }
        }
        samples.push_back((now, demand));
        // Keep one sample from before the window, which shows that the samples cover the whole window.
        while samples.get(1).is_some_and(|(time, _)| now.since(*time) >= cooldown) {
            samples.pop_front();
        }
    }

    pub(crate) fn summary(&self, app: &AppName, cooldown: Duration, now: Timestamp) -> DemandSummary {
        let Some(samples) = self.0.get(app) else { return DemandSummary::default() };
        let covers_cooldown = samples.front().is_some_and(|(time, _)| now.since(*time) >= cooldown);
        let peak = samples.iter().map(|(_, demand)| *demand).fold(Demand::default(), Demand::max_of_each);
        let now = samples.back().map_or(Demand::default(), |(_, demand)| *demand);
        DemandSummary { now, peak: covers_cooldown.then_some(peak) }
    }
}

/// Returns the apps that use autoscaling, each with its autoscaling settings.
fn autoscaled_apps(fleet: &Fleet) -> impl Iterator<Item = (&AppName, &App, &Autoscale)> {
    let apps = fleet.apps.iter().filter(|(_, app)| !app.deleted);
    apps.filter_map(|(name, app)| Some((name, &**app, fleet.current_spec(app).placement.autoscale.as_ref()?)))
}

fn demand(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Demand {
    let mut total = Demand::default();
    for node in placement::nodes_of(fleet, app) {
        let Some(report) = observed.live(node) else { continue };
        let app_load = report.load.apps.get(app).copied().unwrap_or_default();
        total.connections += app_load.connections;
        total.requests_per_second += app_load.requests_per_second;
        total.cpu_percent += u64::from(report.load.cpu_percent);
    }
    total
}

/// Returns a `Scale` command for each autoscaled app whose desired number of replicas has changed, or whose number of
/// replicas that fit on no node has changed.
pub(crate) fn scale(
    fleet: &Fleet,
    observed: &ObservedState,
    demands: &DemandHistory,
    now: Timestamp,
) -> Vec<Transition> {
    if !observed.grace_period_elapsed() {
        return Vec::new();
    }
    let mut transitions = Vec::new();
    for (name, app, rules) in autoscaled_apps(fleet) {
        let spec = fleet.current_spec(app);
        // A rollout can take in more nodes, but releases none.
        let is_rolling_out = fleet.newest_rollout(name).is_some_and(|(_, rollout)| {
            matches!(rollout.state, RolloutState::Progressing | RolloutState::RollingBack)
        });
        let Replicas::Count(current) = fleet.replicas(spec) else { continue };
        if app.scale.is_some_and(|scale| scale.by == ScaledBy::User) {
            continue;
        }
        let since_change = app.scale.map(|scale| now.since(scale.since));
        let decision = decide(rules, current, demands.summary(name, rules.cooldown, now), since_change);
        let (replicas, cause) = match decision.filter(|one| !is_rolling_out || one.replicas > current) {
            Some(decision) => (decision.replicas, Some(decision.reason)),
            None => (current, None),
        };
        let short = replicas.saturating_sub(capacity(fleet, observed, spec));
        let previous_short = app.scale.map_or(0, |scale| scale.short);
        let mut messages = Vec::new();
        if let Some(cause) = cause {
            messages.push(format!("scales from {current} to {replicas}: {cause}"));
        }
        if short > 0 && short != previous_short {
            messages.push(format!("no capacity for {short} of {replicas} replicas: add nodes to the fleet"));
        } else if short == 0 && previous_short > 0 {
            messages.push("there is capacity for all replicas again".to_owned());
        }
        if !messages.is_empty() {
            let (app, reason) = (name.clone(), messages.join("; "));
            transitions.push(Transition::Scale { app, replicas, short, reason });
        }
    }
    transitions
}

/// Number of nodes that satisfy the app's placement rules and either already run it or have free ports for it.
fn capacity(fleet: &Fleet, observed: &ObservedState, spec: &AppSpec) -> u32 {
    let has = |node: NodeId| fleet.assignments_of(node, &spec.name).next().is_some();
    let fits = |node: NodeId| has(node) || fleet.choose_ports(node, spec).is_ok();
    let eligible = fleet.members.iter().filter(|(node, member)| {
        placement::is_eligible(&spec.placement, member, has(**node))
            && !observed.is_lost(**node)
            && fits(**node)
    });
    u32::try_from(eligible.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;

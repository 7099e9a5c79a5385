//! Decides how many replicas an app needs for its load. PURE: rules, load and time in, a decision with its reason
//! out.
//!
//! An app grows by its load now and shrinks by the highest load of the whole `cooldown`. Between the two lies a band
//! in which nothing happens: the number of replicas that a load asks for is never so low or high that the same load
//! asks for another.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use flotilla_raft_store::{App, Fleet, NodeId, RolloutState, ScaledBy, Timestamp, Transition};
use flotilla_spec::{AppName, AppSpec, Autoscale, Replicas};

use super::{
    observed::ObservedState,
    placement::{self},
};

/// How far a load may exceed the targets before replicas are added, in percent.
const TOLERANCE_PERCENT: u64 = 10;
/// How much room fewer replicas must have left, in percent, or the next gust would bring the others back.
const HEADROOM_PERCENT: u64 = 20;
/// Most samples kept per app. Beyond this the oldest is forgotten, and shrinking is decided on less.
const SAMPLES_MAX: usize = 3_600;

/// Load of an app on all nodes that serve it together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) connections: u64,
    pub(crate) requests_per_second: u64,
    /// Sum over the nodes, not the average: two nodes at 60 are 120.
    pub(crate) cpu_percent: u64,
}

/// The load of apps that a leader has seen. A new leader begins anew, and shrinks nothing before it has seen a whole
/// `cooldown`.
#[derive(Debug, Default)]
pub(crate) struct DemandHistory(BTreeMap<AppName, VecDeque<(Timestamp, Demand)>>);

/// The load that a decision is made on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DemandSummary {
    pub(crate) now: Demand,
    /// Highest load of each kind in the cooldown; `None` if the app has not been watched for that long.
    pub(crate) peak: Option<Demand>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) replicas: u32,
    pub(crate) reason: String,
}

/// The new number of replicas; `None` if it stays. `since_change` is the time since it last changed.
pub(crate) fn decide(
    rules: &Autoscale,
    current: u32,
    summary: DemandSummary,
    since_change: Option<Duration>,
) -> Option<Decision> {
    let bounded = current.min(rules.max).max(rules.min);
    if bounded != current {
        let reason = format!("{current} is outside of {} to {}", rules.min, rules.max);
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
    (replicas < current).then(|| Decision { replicas, reason: format!("{} at most", shrink.reason) })
}

/// Number of replicas that the most demanding target asks for, with the reason.
struct Requirement {
    replicas: u32,
    demand: u64,
    target: u64,
    reason: String,
}

impl Requirement {
    /// Finds the target that asks for most replicas, if each may be used to `use_percent`.
    fn of(rules: &Autoscale, demand: Demand, utilization_percent: u64) -> Self {
        let kinds = [
            (rules.target_connections, demand.connections, "connections"),
            (rules.target_requests_per_second, demand.requests_per_second, "requests per second"),
            (rules.target_cpu_percent, demand.cpu_percent, "percent of a node's processors"),
        ];
        let requirements = kinds.into_iter().filter_map(|(target, demand, unit)| {
            let target = u64::from(target?);
            let replicas = (demand * 100).div_ceil((target * utilization_percent).max(1)).max(1);
            let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
            let reason = format!("{demand} {unit}, of which {target} are for one replica");
            Some(Self { replicas, demand, target, reason })
        });
        let none = Self { replicas: 1, demand: 0, target: 1, reason: String::new() };
        requirements.fold(none, |most, one| if one.replicas >= most.replicas { one } else { most })
    }

    fn exceeds(&self, current: u32) -> bool {
        self.demand * 100 > u64::from(current) * self.target * (100 + TOLERANCE_PERCENT)
    }
}

impl DemandHistory {
    /// Takes one sample of every app that scales by itself, and forgets the others.
    pub(crate) fn sample(&mut self, fleet: &Fleet, observed: &ObservedState, now: Timestamp) {
        for (app, _, rules) in autoscaled_apps(fleet) {
            let samples = self.0.entry(app.clone()).or_default();
            samples.push_back((now, demand(fleet, observed, app)));
            // A sample from before the window shows that all of the window was watched.
            while samples.len() > SAMPLES_MAX
                || samples.get(1).is_some_and(|(time, _)| now.since(*time) >= rules.cooldown)
            {
                samples.pop_front();
            }
        }
        self.0.retain(|_, samples| samples.back().is_some_and(|(time, _)| *time == now));
    }

    pub(crate) fn summary(&self, app: &AppName, cooldown: Duration, now: Timestamp) -> DemandSummary {
        let Some(samples) = self.0.get(app) else { return DemandSummary::default() };
        let covers_cooldown = samples.front().is_some_and(|(time, _)| now.since(*time) >= cooldown);
        let most = |of: fn(&Demand) -> u64| samples.iter().map(|(_, demand)| of(demand)).max().unwrap_or(0);
        let peak = Demand {
            connections: most(|demand| demand.connections),
            requests_per_second: most(|demand| demand.requests_per_second),
            cpu_percent: most(|demand| demand.cpu_percent),
        };
        let now = samples.back().map_or(Demand::default(), |(_, demand)| *demand);
        DemandSummary { now, peak: covers_cooldown.then_some(peak) }
    }
}

/// The apps that scale by themselves, with their rules.
fn autoscaled_apps(fleet: &Fleet) -> impl Iterator<Item = (&AppName, &App, &Autoscale)> {
    let apps = fleet.apps.iter().filter(|(_, app)| !app.deleted);
    apps.filter_map(|(name, app)| Some((name, &**app, app.spec.placement.autoscale.as_ref()?)))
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

/// Decisions for the apps that scale by themselves and need another number of replicas now.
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
        let by_user = app.scale.is_some_and(|scale| scale.by == ScaledBy::User);
        // The load during a rollout is not compared, because two generations share it.
        let is_rolling_out = fleet.newest_rollout(name).is_some_and(|(_, rollout)| {
            matches!(rollout.state, RolloutState::Progressing | RolloutState::RollingBack)
        });
        let Replicas::Count(current) = fleet.replicas(&app.spec) else { continue };
        if by_user || is_rolling_out {
            continue;
        }
        let since_change = app.scale.map(|scale| now.since(scale.since));
        let decision = decide(rules, current, demands.summary(name, rules.cooldown, now), since_change);
        let (replicas, cause) = match decision {
            Some(decision) => (decision.replicas, Some(decision.reason)),
            None => (current, None),
        };
        let short = replicas.saturating_sub(capacity(fleet, observed, &app.spec));
        let previous_short = app.scale.map_or(0, |scale| scale.short);
        let mut messages = Vec::new();
        if let Some(cause) = cause {
            messages.push(format!("scales from {current} to {replicas}: {cause}"));
        }
        if short > 0 && short != previous_short {
            messages
                .push(format!("no node has room for {short} of {replicas} replicas: the fleet should grow"));
        } else if short == 0 && previous_short > 0 {
            messages.push("there is room for all replicas again".to_owned());
        }
        if !messages.is_empty() {
            let (app, reason) = (name.clone(), messages.join("; "));
            transitions.push(Transition::Scale { app, replicas, short, reason });
        }
    }
    transitions
}

/// Number of nodes that have the app or could have it.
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

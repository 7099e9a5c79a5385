//! Chooses the one target of each pool with `balance = "failover"`, from the checks of all nodes. Performs no I/O.
//!
//! The rule is that of a single proxy, [`failover::choose`]. Only the state of a target is defined anew: it is down if it
//! passes on fewer than half as many nodes as the best one, and may take the traffic from a working target once it has
//! passed `rise` checks on as many nodes as the best one. So one node cannot move the others, and no failback costs a node.

use std::collections::BTreeMap;

use flotilla_proxy::failover::{self, Server, State, Status};
use flotilla_raft_store::{App, ChosenTarget, Fleet, GenerationId, Transition};
use flotilla_spec::AppName;

use crate::cluster::observed::{ObservedState, Readiness, app_range};

#[cfg(test)]
mod tests;

/// A pool in one generation on one node.
struct PoolReport<'a> {
    generation: GenerationId,
    is_serving: bool,
    /// Whether the node has the last edit of the generation's targets.
    is_current: bool,
    status: &'a Status,
}

/// Returns the choices of the apps `names` that must change.
pub(super) fn transitions<'a>(
    fleet: &Fleet,
    observed: &ObservedState,
    names: impl IntoIterator<Item = &'a AppName>,
) -> Vec<Transition> {
    // The first reports that a new leader gets may all be from nodes that cannot reach a target.
    if !observed.grace_period_elapsed() {
        return Vec::new();
    }
    let mut transitions = Vec::new();
    for app in names.into_iter().filter_map(|name| fleet.apps.get(name)) {
        for (pool, reports) in pool_reports(fleet, observed, app) {
            let held = app.chosen.get(pool).cloned();
            let held = held.map(|ChosenTarget { target, address }| Server { target, address });
            if let Some(new) = choose(held.as_ref(), &reports).filter(|new| Some(*new) != held.as_ref()) {
                let chosen = ChosenTarget { target: new.target.clone(), address: new.address.clone() };
                let (app, pool) = (app.spec.name.clone(), pool.to_owned());
                transitions.push(Transition::ChooseTarget { app, pool, chosen });
            }
        }
    }
    transitions
}

fn pool_reports<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    app: &App,
) -> BTreeMap<&'a str, Vec<PoolReport<'a>>> {
    let mut pools = BTreeMap::<_, Vec<_>>::new();
    if !fleet.specs_in_use(app).flat_map(|spec| spec.pools()).any(|pool| pool.balance.is_failover()) {
        return pools;
    }
    // The report of a node that stops is no longer updated.
    let nodes = fleet.members.keys().filter_map(|node| observed.live(*node)).filter(|node| !node.stopping);
    for (key, report) in nodes.flat_map(|node| node.generations.range(app_range(&app.spec.name))) {
        let is_serving = match report.readiness {
            Readiness::Serving => true,
            Readiness::Preparing | Readiness::Ready => false,
            Readiness::Draining | Readiness::Removed | Readiness::Rejected => continue,
        };
        let is_current = fleet.generations.get(key).is_some_and(|record| record.digest == report.digest);
        for status in &report.failover {
            let report = PoolReport { generation: key.1, is_serving, is_current, status };
            pools.entry(status.pool.as_str()).or_default().push(report);
        }
    }
    pools
}

/// Returns the server that all nodes should use; `None` if there is no reason to leave `held`, or nowhere to go.
///
/// The order and the checks are those of the newest version that serves anywhere, also on the nodes that have only
/// prepared it.
fn choose<'a>(held: Option<&Server>, reports: &[PoolReport<'a>]) -> Option<&'a Server> {
    let newest = reports.iter().max_by_key(|report| (report.is_serving, report.generation))?.generation;
    let votes = Vec::from_iter(reports.iter().filter(|it| it.generation == newest));
    let serving = Vec::from_iter(reports.iter().filter(|it| it.is_serving).map(|it| it.status));
    // A node whose lookup fails lists fewer servers.
    let fullest = votes.iter().max_by_key(|it| (it.is_current, it.status.servers.len()))?.status;
    let count = |server: &Server, test: fn(State) -> bool| {
        votes.iter().filter(|it| it.status.state_of(server).is_some_and(test)).count()
    };
    let best = fullest.servers.iter().map(|(server, _)| count(server, State::is_up)).max()?;
    let merge = |(server, _): &(Server, State)| {
        let is_listed = serving.iter().all(|status| status.state_of(server).is_some());
        let state = if count(server, |state| state == State::Unchecked) > 0 {
            State::Unchecked
        } else if best == 0 || count(server, State::is_up) * 2 < best {
            State::Down
        } else if is_listed && count(server, |state| state == State::Up) == best {
            State::Up
        } else {
            State::Rising
        };
        (server.clone(), state)
    };
    let merged = Vec::from_iter(fullest.servers.iter().map(merge));
    let current = held.or_else(|| most_used(&serving)).and_then(|server| failover::find(&merged, server));
    let states = Vec::from_iter(merged.iter().map(|(_, state)| *state));
    failover::choose(&states, current, fullest.failback).map(|index| &fullest.servers[index].0)
}

/// Until the fleet holds a choice, each node makes its own. The first one must not undo their failover.
fn most_used<'a>(serving: &[&'a Status]) -> Option<&'a Server> {
    let used = || serving.iter().copied().filter_map(|status| status.active.as_ref());
    used().max_by_key(|server| used().filter(|other| other == server).count())
}

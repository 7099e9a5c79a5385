//! Cleans up after rollouts: removes old config generations, and updates which nodes run each app when nodes join or
//! leave.

use std::collections::BTreeSet;

use flotilla_raft_store::{Desired, GenerationId, NodeId, Timestamp, Transition};
use flotilla_spec::Replicas;

use super::{AppView, DesiredState, Plan, WaitReason, join::Join};
use crate::{
    balancer::leaving::{LeavingNode, has_only_moved, lacks_pool},
    cluster::observed::{GenerationReport, Readiness, TargetReport, app_range},
    coordinator::placement::{self, LivenessSets, SharedPorts},
    withdrawal::{Coverage, served_coverage},
};

/// How many more nodes get an app whose replacement cannot answer. The bound keeps an outage of its targets from
/// spreading it over the fleet.
const SPARE_REPLACEMENTS_MAX: usize = 2;

/// Removes old config generations from their nodes in three steps: drain the generation, remove it from the node, and
/// delete the cluster state's record that assigns it to the node. Each step starts once the node reports that the
/// previous one is done.
pub(super) fn retire(view: &AppView<'_>, joins: &[Join], plan: &mut Plan) {
    for entry in view.assigned {
        // Never propose two commands for the same assignment at once: their order is undefined.
        if joins.iter().any(|join| join.assigns(entry.node, entry.generation)) {
            continue;
        }
        match entry.assignment.desired {
            Desired::Prepare | Desired::Serve => {}
            Desired::Drain => drain(view, entry, plan),
            Desired::Remove => remove(view, entry, plan),
        }
    }
}

fn drain(view: &AppView<'_>, entry: &DesiredState<'_>, plan: &mut Plan) {
    let DesiredState { node, generation, assignment } = *entry;
    if !view.has_applied(node, assignment) {
        return;
    }
    let left = drain_time_left(view, generation, assignment.since);
    let reason = match view.report(node, generation) {
        None => None,
        Some(report) => match report.readiness {
            Readiness::Removed | Readiness::Rejected => None,
            // The node keeps serving this generation until its successor is ready, so that no client is dropped.
            Readiness::Serving => Some(WaitReason::StillServing),
            Readiness::Preparing | Readiness::Ready => {
                Some(WaitReason::Draining { in_use: report.in_use, left })
            }
            // Removing the node's last generation of the app would close its sessions.
            Readiness::Draining
                if report.in_use > 0 && has_only_moved(view.fleet, node, view.name, generation) =>
            {
                Some(WaitReason::Removing { in_use: report.in_use })
            }
            Readiness::Draining => {
                let is_drained = report.in_use == 0 || left.is_zero();
                (!is_drained).then_some(WaitReason::Draining { in_use: report.in_use, left })
            }
        },
    };
    match reason {
        Some(reason) => plan.waiting.push(view.wait_status(generation, node, reason)),
        None => plan.commands.push(assign(view, entry, Desired::Remove)),
    }
}

fn drain_time_left(view: &AppView<'_>, generation: GenerationId, since: Timestamp) -> std::time::Duration {
    let drain = view.fleet.generation(view.name, generation).map(|record| record.spec.rollout.drain);
    drain.unwrap_or_default().saturating_sub(view.now.since(since))
}

fn remove(view: &AppView<'_>, entry: &DesiredState<'_>, plan: &mut Plan) {
    let DesiredState { node, generation, assignment } = *entry;
    if !view.has_applied(node, assignment) {
        return;
    }
    let report = view.report(node, generation);
    let reason = report.and_then(|report| match report.readiness {
        Readiness::Removed | Readiness::Rejected => None,
        Readiness::Preparing | Readiness::Ready | Readiness::Serving | Readiness::Draining => {
            Some(WaitReason::Removing { in_use: report.in_use })
        }
    });
    match reason {
        Some(reason) => plan.waiting.push(view.wait_status(generation, node, reason)),
        None => plan.commands.push(Transition::Forget { node, app: view.name.clone(), generation }),
    }
}

/// Plans to add an app to the nodes that should run it, and to remove it from the other nodes. During a rollout, only
/// removals are planned here, because the rollout plans the additions itself (in the `join` module).
pub(super) fn reconcile_placement(view: &AppView<'_>, finished: bool, plan: &mut Plan) {
    // A new leader does not know yet which nodes are alive.
    if !view.observed.grace_period_elapsed() {
        return;
    }
    let leaving = view.assigned.iter().any(|entry| is_desired(entry) && view.is_leaving(entry.node));
    let serving = view.app.serving.filter(|_| finished);
    let is_done = |serving| is_settled(view, serving) && failed_replacements(view, serving).is_empty();
    if !leaving && serving.is_none_or(is_done) {
        return;
    }
    let mut wanted = desired_nodes(view, serving.unwrap_or(view.app.wanted));
    if !finished {
        // A replacement node serves the stable generation before it joins the rollout.
        let serving = view.with_desired(Desired::Serve).map(|entry| entry.node);
        wanted.extend(serving.filter(|node| {
            !view.is_leaving(*node) && !view.is_excluded(*node) && view.is_serving_healthy(*node)
        }));
    }
    let spec = serving.and_then(|serving| view.fleet.generation(view.name, serving).ok());
    let shared = spec.and_then(|record| view.placement.placer.shared(&record.spec));
    for entry in view.assigned.iter().filter(|entry| is_desired(entry) && !view.is_excluded(entry.node)) {
        let surplus = serving == Some(entry.generation) && !wanted.contains(&entry.node);
        let wait = if view.is_leaving(entry.node) {
            // Its drain has waited for the balancers.
            None
        } else if !surplus {
            continue;
        } else if let Some(shared) = shared.as_ref().filter(|shared| !shared.nodes.contains(&entry.node)) {
            match port_handover_wait(view, shared, entry.node) {
                Some(reason) => Some(reason),
                None => {
                    plan.commands.push(assign(view, entry, Desired::Drain));
                    continue;
                }
            }
        } else if wanted.is_empty() || !wanted.iter().all(|node| view.is_serving_healthy(*node)) {
            Some(WaitReason::AwaitingReplacement)
        } else {
            view.handover_wait(entry.node, |node| wanted.contains(&node))
        };
        match wait {
            Some(reason) => plan.waiting.push(view.wait_status(entry.generation, entry.node, reason)),
            None => withdraw(view, entry, &wanted, plan),
        }
    }
    if let Some(serving) = serving {
        place_missing(view, serving, &wanted, plan);
    }
}

/// Returns why a node keeps its shared ports. It gives up all their apps at once, or it would stay in the load balancers
/// without some.
fn port_handover_wait(view: &AppView<'_>, shared: &SharedPorts, node: NodeId) -> Option<WaitReason> {
    let AppView { fleet, observed, placement, .. } = *view;
    let is_served_on = |node: NodeId, app| {
        let mut reports =
            observed.live(node).into_iter().flat_map(|report| report.generations.range(app_range(app)));
        reports.any(|(_, report)| report.readiness == Readiness::Serving)
    };
    let blocker = |app| {
        let spec = fleet.current_spec(fleet.apps.get(app)?);
        let mut successors =
            shared.nodes.iter().filter(|other| placement::may_run(fleet, spec, **other, true));
        if fleet.candidate(app).is_some() {
            Some(format!("`{app}` shares its port, and has a rollout"))
        } else if let Some(other) = successors.find(|other| !is_served_on(**other, app)) {
            Some(format!("node {} does not serve `{app}` yet", fleet.node_name(*other)))
        } else {
            LeavingNode { fleet, observed, node }.handover_blocker(app, |other| shared.nodes.contains(&other))
        }
    };
    let decide = || shared.unit.apps().find_map(blocker).map(|reason| WaitReason::Handover { reason });
    let key = (node, shared.unit.apps().next()?.clone());
    placement.handovers.borrow_mut().entry(key).or_insert_with(decide).clone()
}

/// Whether the app runs on the right number of eligible nodes. This is called for every app in every planning round, so
/// it ranks no nodes for an app with ports of its own.
fn is_settled(view: &AppView<'_>, serving: GenerationId) -> bool {
    let Ok(record) = view.fleet.generation(view.name, serving) else { return true };
    let is_replica = |entry: &&DesiredState<'_>| {
        (entry.assignment.desired, entry.generation) == (Desired::Serve, serving)
            && !view.is_excluded(entry.node)
    };
    let replicas = || view.assigned.iter().filter(is_replica);
    let has = |node: NodeId| view.on_node(node).any(|entry| is_replica(&entry));
    let is_eligible = |node: NodeId| placement::may_run(view.fleet, &record.spec, node, has(node));
    let count = replicas().count();
    let enough = match view.fleet.replicas(&record.spec) {
        Replicas::Count(wanted) => match view.placement.placer.shared(&record.spec) {
            Some(shared) => shared.nodes.len() == count && shared.nodes.iter().all(|node| has(*node)),
            None => {
                u32::try_from(count) == Ok(wanted)
                    && replicas().any(|entry| !view.placement.placer.nodes.stopping.contains(&entry.node))
            }
        },
        Replicas::All => {
            let members = view.fleet.members.keys().filter(|node| !view.observed.is_lost(**node));
            members.filter(|node| is_eligible(**node)).count() == count
        }
    };
    enough && replicas().all(|entry| is_eligible(entry.node))
}

fn desired_nodes(view: &AppView<'_>, generation: GenerationId) -> BTreeSet<NodeId> {
    let Ok(record) = view.fleet.generation(view.name, generation) else { return BTreeSet::new() };
    let current = view.assigned.iter().filter(|entry| entry.generation == generation && is_desired(entry));
    let current: BTreeSet<NodeId> = current.map(|entry| entry.node).collect();
    let placer = &view.placement.placer;
    if placer.shared(&record.spec).is_some() {
        return placer.place(&record.spec, &current);
    }
    // Of too many replicas, those that can answer less than another go first, like those that are down.
    let is_reduced = matches!(view.fleet.replicas(&record.spec), Replicas::Count(count) if u32::try_from(current.len()).is_ok_and(|has| has > count));
    let coverage = |node: &NodeId| {
        let report = view.observed.recent_report(*node).filter(|_| is_reduced && current.contains(node))?;
        served_coverage(view.fleet, &report.generations, view.name)
    };
    let best = current.iter().filter_map(coverage).max();
    let is_worse = |node: &NodeId| match coverage(node) {
        Some(own) => {
            Some(own) < best
                || current
                    .iter()
                    .filter(|other| coverage(other) == best)
                    .any(|other| reaches_less(view, *node, *other))
        }
        None => best > Some(Coverage::Nothing) && view.report(*node, generation).is_some_and(has_failed),
    };
    let live = placer.nodes.live.iter().filter(|node| !is_worse(node)).copied().collect();
    let failed = failed_replacements(view, generation);
    let nodes =
        LivenessSets { live, lost: &placer.nodes.lost | &failed, stopping: placer.nodes.stopping.clone() };
    &placer.place_alone(&record.spec, &current, &nodes) | &failed
}

fn reaches_less(view: &AppView<'_>, node: NodeId, other: NodeId) -> bool {
    let reports = view.observed.recent_report(node).zip(view.observed.recent_report(other));
    reports.is_some_and(|(one, other)| lacks_pool(one, other, view.name))
}

/// Returns the nodes that were to replace another and cannot answer as well, as long as no replica can. They keep the
/// app, so that they are not chosen again, but do not count as replicas.
fn failed_replacements(view: &AppView<'_>, generation: GenerationId) -> BTreeSet<NodeId> {
    let Ok(record) = view.fleet.generation(view.name, generation) else { return BTreeSet::new() };
    let placed = || view.with_desired(Desired::Serve).filter(|entry| entry.generation == generation);
    let stays = |entry: &&DesiredState<'_>| {
        !view.is_excluded(entry.node) && placement::may_run(view.fleet, &record.spec, entry.node, true)
    };
    let reports = || {
        placed().filter(stays).filter_map(|entry| Some((entry.node, view.report(entry.node, generation)?)))
    };
    let is_worse = |node: NodeId, report: &GenerationReport| {
        (report.readiness, report.can_respond) == (Readiness::Serving, true)
            && placed().any(|entry| !stays(&entry) && reaches_less(view, node, entry.node))
    };
    if placed().all(|entry| stays(&entry))
        || reports().any(|(node, report)| {
            report.can_respond && report.readiness == Readiness::Serving && !is_worse(node, report)
        })
    {
        return BTreeSet::new();
    }
    let failed = reports().filter(|(node, report)| has_failed(report) || is_worse(*node, report));
    failed.map(|(node, _)| node).take(SPARE_REPLACEMENTS_MAX).collect()
}

/// Whether a node has finished trying to start a generation, and cannot answer for it.
fn has_failed(report: &GenerationReport) -> bool {
    let is_checked = !report.targets.iter().any(TargetReport::is_pending);
    match report.readiness {
        Readiness::Rejected => true,
        Readiness::Serving => !report.can_respond && is_checked,
        Readiness::Preparing => !report.can_respond && is_checked && !report.targets.is_empty(),
        Readiness::Ready | Readiness::Draining | Readiness::Removed => false,
    }
}

/// Plans replacement listening ports for an app on each node where a port that the cluster allocated to it is already
/// bound by another process.
pub(super) fn reallocate_ports(view: &AppView<'_>, plan: &mut Plan) {
    for entry in view.assigned.iter().filter(|entry| is_desired(entry)) {
        if let Some(taken) = replaceable_ports(view, entry) {
            let (node, app, generation) = (entry.node, view.name.clone(), entry.generation);
            plan.commands.push(Transition::ChoosePorts { node, app, generation, taken });
        }
    }
}

/// Returns the ports that an app's config generation failed to bind on a node because another process uses them; `None`
/// if there are none, or the cluster cannot allocate replacement ports.
pub(super) fn replaceable_ports(view: &AppView<'_>, entry: &DesiredState<'_>) -> Option<Vec<u16>> {
    let report = view.report(entry.node, entry.generation)?;
    let is_rejected = report.readiness == Readiness::Rejected && !report.taken_ports.is_empty();
    if !is_rejected || !view.has_applied(entry.node, entry.assignment) {
        return None;
    }
    let other = view.fleet.replacement_ports(entry.node, view.name, entry.generation, &report.taken_ports);
    other.is_ok().then(|| report.taken_ports.clone())
}

/// Plans the removal of an app's config generation from a node that should no longer run it. If the generation is
/// serving traffic, it stays until another node serves the app, unless its node has drained and no other is eligible.
fn withdraw(view: &AppView<'_>, entry: &DesiredState<'_>, wanted: &BTreeSet<NodeId>, plan: &mut Plan) {
    match entry.assignment.desired {
        Desired::Prepare => plan.commands.push(assign(view, entry, Desired::Remove)),
        Desired::Serve if wanted.is_empty() || wanted.iter().any(|node| view.is_serving_healthy(*node)) => {
            plan.commands.push(assign(view, entry, Desired::Drain));
        }
        Desired::Serve => {
            plan.waiting.push(view.wait_status(entry.generation, entry.node, WaitReason::AwaitingReplacement))
        }
        Desired::Drain | Desired::Remove => {}
    }
}

fn place_missing(view: &AppView<'_>, serving: GenerationId, wanted: &BTreeSet<NodeId>, plan: &mut Plan) {
    let Ok(record) = view.fleet.generation(view.name, serving) else { return };
    for &node in wanted {
        let existing = view.on_node(node).find(|entry| entry.generation == serving);
        match existing.map(|entry| entry.assignment.desired) {
            Some(Desired::Prepare | Desired::Serve) => continue,
            // Never propose two commands for the same assignment at once: their order is undefined.
            Some(Desired::Drain | Desired::Remove) if is_removal_planned(view, plan, node, serving) => {
                continue;
            }
            Some(Desired::Drain | Desired::Remove) => {}
            None => {
                if let Err(rejection) = view.fleet.choose_ports(node, &record.spec) {
                    let reason = WaitReason::NoCapacity { reason: rejection.to_string() };
                    plan.waiting.push(view.wait_status(serving, node, reason));
                    continue;
                }
            }
        }
        let (app, generation) = (view.name.clone(), serving);
        plan.commands.push(Transition::Place { app, generation, node });
    }
}

/// Whether the rollout planner has already planned a command that drains or removes this config generation on this
/// node.
fn is_removal_planned(
    view: &AppView<'_>,
    plan: &Plan,
    target_node: NodeId,
    target_generation: GenerationId,
) -> bool {
    plan.commands.iter().any(|command| {
        let (Transition::Assign { node, app, generation, .. } | Transition::Forget { node, app, generation }) =
            command
        else {
            return false;
        };
        (*node, app, *generation) == (target_node, view.name, target_generation)
    })
}

fn is_desired(entry: &DesiredState<'_>) -> bool {
    match entry.assignment.desired {
        Desired::Prepare | Desired::Serve => true,
        Desired::Drain | Desired::Remove => false,
    }
}

fn assign(view: &AppView<'_>, entry: &DesiredState<'_>, desired: Desired) -> Transition {
    let (node, generation) = (entry.node, entry.generation);
    Transition::Assign { node, app: view.name.clone(), generation, desired }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_raft_store::Change;

    use super::*;
    use crate::{
        balancer::{
            leaving::LeavingNode,
            testing::{Scenario, shared},
        },
        coordinator::plan::plan,
        testing::app,
        withdrawal::tests::targets,
    };

    #[test]
    fn a_further_node_gets_both_apps_of_an_apply_that_failed_for_one() {
        let proxied = |host| {
            shared(80, host).replace('}', r#","proxy_protocol":"accept","trusted_proxies":["10.0.0.9"]}"#)
        };
        let nodes = [NodeId(1), NodeId(2)];
        for [a, b] in [[proxied("a"), proxied("b")], [shared(80, "c"), shared(80, "a")]] {
            let mut scenario = Scenario::default();
            for name in ["a", "b"] {
                scenario.apply(name, &shared(80, name), "", &nodes);
                scenario.roll_out(name);
            }
            let apps = [("a", a), ("b", b)].map(|(name, listen)| flotilla_raft_store::ApplyApp {
                spec: crate::testing::spec(name, &listen, ""),
                if_version: None,
                placed: nodes.to_vec(),
            });
            scenario.log.apply(Change::ApplyApps { apps: apps.into() }).unwrap();
            scenario.roll_out("b");
            let generation = scenario.log.fleet.apps[&app("a")].wanted;
            scenario.coordinate(Transition::RollBack { app: app("a"), generation, reason: String::new() });
            for _ in 0..5 {
                scenario.report_assignments();
                let index = scenario.log.fleet.index;
                scenario.observed.reports.values_mut().for_each(|report| report.applied_index = index);
                for command in plan(&scenario.log.fleet, &scenario.observed, scenario.log.now).commands {
                    scenario.coordinate(command);
                }
            }
            assert_eq!(scenario.log.fleet.assignments[&NodeId(3)].len(), 2);
        }
    }

    #[test]
    fn another_node_is_tried_if_a_replacement_lacks_a_pool() {
        let mut scenario = Scenario::default();
        let generation = scenario.apply("web", "80", r#","placement":{"replicas":1}"#, &[NodeId(1)]);
        scenario.roll_out("web");
        scenario.drain(NodeId(1), flotilla_raft_store::DrainPhase::LameDuck);
        let place = |node| Transition::Place { app: app("web"), generation, node: NodeId(node) };
        scenario.coordinate(place(2));
        scenario.report_assignments();
        scenario.report(NodeId(2)).rotation.impaired.down_pools.insert(app("web"), ["api".to_owned()].into());
        assert_eq!(plan(&scenario.log.fleet, &scenario.observed, scenario.log.now).commands, [place(3)]);
    }

    #[test]
    fn scaling_down_removes_the_replica_that_can_answer_less() {
        let tables = r#","placement":{"replicas":2},"pool":{"static":{"targets":["10.0.0.2:80"]}},
            "route":[{"match":{"path_prefix":"/static"},"pool":"static"}]"#;
        let nodes = [NodeId(1), NodeId(2)];
        for (worse, pool) in nodes.into_iter().flat_map(|node| [(node, "default"), (node, "static")]) {
            let mut scenario = Scenario::default();
            let generation = scenario.apply("web", r#""http:80""#, tables, &nodes);
            scenario.roll_out("web");
            Arc::make_mut(&mut scenario.report(worse).generations[&(app("web"), generation)]).targets =
                targets(&"default:up static:up".replace(&format!("{pool}:up"), &format!("{pool}:down")));
            scenario.report(worse).rotation.impaired.down_pools.insert(app("web"), [pool.to_owned()].into());
            let (fleet, observed) = (&scenario.log.fleet, &scenario.observed);
            let better = LeavingNode { fleet, observed, node: NodeId(3 - worse.0) };
            assert!(better.missing_successor(&app("web"), |_| true).is_some());
            let replicas = Some(Replicas::Count(1));
            scenario.log.apply(Change::ScaleApp { app: app("web"), replicas, if_version: None }).unwrap();
            let drain =
                Transition::Assign { node: worse, app: app("web"), generation, desired: Desired::Drain };
            assert_eq!(plan(&scenario.log.fleet, &scenario.observed, scenario.log.now).commands, [drain]);
        }
    }
}

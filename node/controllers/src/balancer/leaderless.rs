//! Keeps a node that serves in the balancers while it has no leader, whatever the last leader left there. That includes
//! a node that drains and still has its apps, because its successors may have failed together with the quorum.
//!
//! A node that may only be cut off from the leader changes nothing but its own servers. Where it alone can reach a
//! balancer, and for an Envoy that has no endpoints, it presumes that all nodes serve what they are assigned. The
//! balancer's own checks and retries then find those that do not. xDS cannot change a single endpoint, so a running
//! Envoy gets that presumption too, but only for the services that this node can answer for.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_raft_store::{Balancer, BalancerKind, Fleet, LastKnownGood, NodeId};
use tokio::time::Instant;
use tracing::{debug, info};

use super::{
    Balancers,
    desired::{self, EndpointState, Service, Services},
    groups::Selection,
    local::Subject,
    readiness::{Health, NodeReadiness, NodeStatus},
    sync::Authority,
};

/// Number of heartbeats without a leader after which a node acts. An election takes fewer.
const DELAY_HEARTBEATS: u32 = 8;
const INTERVAL: Duration = Duration::from_millis(500);
/// This many changes, each within `UNDONE_WITHIN` of the last, show that a leader keeps taking the node out.
const CHANGES_MAX: u32 = 5;
const UNDONE_WITHIN: Duration = Duration::from_secs(5);
/// The interval from then on. Updates do not end, because that leader may fail, or the cause may have been reloads.
const CONTESTED_INTERVAL: Duration = Duration::from_secs(60);

/// This node's consecutive changes to its own servers in one balancer.
struct Streak {
    changes: u32,
    next_at: Instant,
}

impl Streak {
    fn after_change(last: Option<&Self>, now: Instant) -> Self {
        let changes =
            last.filter(|last| now < last.next_at + UNDONE_WITHIN).map_or(1, |last| last.changes + 1);
        Self { changes, next_at: if changes < CHANGES_MAX { now } else { now + CONTESTED_INTERVAL } }
    }
}

pub async fn run(state: Arc<Balancers>) -> anyhow::Result<()> {
    let mut served = state.local.served.clone();
    let mut streaks = BTreeMap::<String, Streak>::new();
    loop {
        let may_be_out = |LastKnownGood { identity, fleet }: &LastKnownGood| {
            fleet.balancers.values().any(|one| one.kind.is_managed())
                || fleet
                    .members
                    .get(&identity.node)
                    .is_some_and(|me| me.is_out_of_rotation() && !me.is_releasing_apps())
        };
        served.wait_for(may_be_out).await?;
        tokio::time::sleep(INTERVAL).await;
        let status = state.replica.leader_status();
        let is_alone =
            status.leader.is_none() && status.since.elapsed() >= state.replica.heartbeat * DELAY_HEARTBEATS;
        if is_alone {
            state.local.presume_needed(state.replica.liveness.timeout.max(INTERVAL * 4));
        }
        let presumed = if is_alone { presume(&state) } else { None };
        state.presumed.send_if_modified(|current| {
            let new = presumed.as_ref().and_then(|presumed| presumed.own.clone()).unwrap_or_default();
            let has_changed = *current != new;
            *current = new;
            has_changed
        });
        let Some(presumed) = presumed else {
            streaks.clear();
            continue;
        };
        let balancers = served.borrow().fleet.balancers.clone();
        let is_due = |name: &str| streaks.get(name).is_none_or(|streak| streak.next_at <= Instant::now());
        let due: Vec<_> = balancers.iter().filter(|(name, _)| is_due(name)).collect();
        let updates = due.iter().map(|(name, settings)| update(&state, name, settings, &presumed));
        let changed = futures_util::future::join_all(updates).await;
        for ((name, _), _) in due.into_iter().zip(changed).filter(|(_, has_changed)| *has_changed) {
            streaks.insert(name.clone(), Streak::after_change(streaks.get(name), Instant::now()));
        }
    }
}

pub(super) struct Presumed {
    pub services: Services,
    /// The services that this node can answer for, with the endpoints of all nodes. `None` if it has only its last known
    /// good state, which lacks the assignments of the others.
    own: Option<Arc<Services>>,
}

/// Returns `None` until this node has loaded its apps.
pub(super) fn presume(state: &Balancers) -> Option<Presumed> {
    let (snapshot, applied) = (state.local.snapshot(), state.replica.fleet());
    let (status, LastKnownGood { identity, fleet: served }) = (snapshot.status()?, &snapshot.served);
    let is_applied = applied.index >= served.index && applied.cluster.id == served.cluster.id;
    let store = (is_applied && state.replica.store_error.is_none()).then_some(&*applied);
    Some(Presumed::new(store, served, identity.node, status))
}

impl Presumed {
    fn new(store: Option<&Fleet>, served: &Fleet, me: NodeId, status: NodeStatus<'_>) -> Self {
        let fleet = store.unwrap_or(served);
        let status_of = |node| (node == me).then_some(status);
        let services = desired::compute(fleet, status_of, |_| None, EndpointState::Ready);
        let (readiness, mut own) =
            (NodeReadiness { fleet, node: me, status: Some(status) }, services.clone());
        own.services.retain(|service| {
            let subject = service.app.clone().map_or(Subject::Port(service.port_id()), Subject::App);
            readiness.of(&subject).is_some_and(|health| health != Health::Down)
        });
        let has_all_nodes = store.is_some() || fleet.current_members().count() == 1;
        Self { services, own: has_all_nodes.then(|| Arc::new(own)) }
    }
}

/// Returns whether it has changed a balancer that a leader may reach too.
async fn update(state: &Balancers, name: &str, settings: &Balancer, presumed: &Presumed) -> bool {
    let me = state.replica.me();
    let mut services = presumed.services.select(&state.local.served.borrow().fleet, Selection::of(settings));
    let authority = match (&settings.kind, settings.bound_node()) {
        (_, Some(node)) if node != me => return false,
        (BalancerKind::Haproxy(_), Some(_)) if presumed.own.is_some() => Authority::Sole,
        (BalancerKind::Haproxy(_), _) => {
            // The other nodes may have no targets either, and the last server must not be removed for that.
            let is_own =
                |endpoint: &desired::Endpoint| endpoint.node == me && endpoint.state != EndpointState::Down;
            services.iter_mut().for_each(|service: &mut Service| service.endpoints.retain(is_own));
            Authority::OwnServers
        }
        (
            BalancerKind::Nginx { .. }
            | BalancerKind::Envoy { .. }
            | BalancerKind::AgentCheck { .. }
            | BalancerKind::Exported(_)
            | BalancerKind::TcpCheck { .. },
            _,
        ) => return false,
    };
    match state.local_syncer.reconcile(&state.replica.fleet(), authority, name, settings, &services).await {
        Ok(outcome) if outcome.changes > 0 && outcome.problems.is_empty() => {
            info!(balancer = name, changes = outcome.changes, "updated the balancer without a leader");
            return authority == Authority::OwnServers;
        }
        Ok(_) => {}
        Err(error) => debug!(balancer = name, ?error, "failed to update the balancer without a leader"),
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::testing::{NODES, Scenario};

    #[test]
    fn a_node_replaces_only_services_that_it_answers_for_and_whose_nodes_it_knows() {
        for (placed, me) in (1..=3).flat_map(|count| NODES.map(|me| (&NODES[..count], me))) {
            let mut scenario = Scenario::default();
            scenario.apply("web", "8080", "", placed);
            scenario.roll_out("web");
            scenario.deploy("down", "8081", "");
            scenario.fail_targets(me, "down");
            let (fleet, status) = (&scenario.log.fleet, NodeStatus::from(&scenario.observed.reports[&me]));
            let served = fleet.node_view(me);
            assert_eq!(Presumed::new(None, &served, me, status).own, None);
            let own = Presumed::new(Some(fleet), &served, me, status).own.unwrap();
            let mut expected = scenario.services().services;
            expected.retain(|service| service.port == 8080 && placed.contains(&me));
            assert_eq!(own.services, expected, "{me} of {placed:?}");
        }
    }

    #[test]
    fn a_node_yields_to_a_leader_but_repairs_occasional_reloads() {
        for (undone_after, expected) in [(INTERVAL, CONTESTED_INTERVAL), (UNDONE_WITHIN, Duration::ZERO)] {
            let mut streak = Streak::after_change(None, Instant::now());
            for change in 2..10 {
                let now = streak.next_at + undone_after;
                streak = Streak::after_change(Some(&streak), now);
                assert_eq!(
                    streak.next_at - now,
                    if change < CHANGES_MAX { Duration::ZERO } else { expected }
                );
            }
        }
    }
}

//! Computes the health of each app on this node, for agent checks, check ports and `/readyz`. Performs no I/O.
//!
//! The result depends only on the node's running state and the committed fleet state, so it needs neither a leader nor
//! a quorum.

use std::collections::BTreeSet;

use flotilla_proxy::{GenerationStatus, Phase};
use flotilla_raft_store::{Availability, Fleet, NodeId};
use flotilla_spec::AppName;
use imbl::OrdMap;

use crate::certificates::challenge;

/// The health of an app on this node, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppHealth {
    /// The app is serving traffic on this node and accepts new sessions.
    Ready,
    /// The app is waiting for its first TLS certificate, and load balancers must send it traffic so that ACME
    /// challenges reach it.
    Challenge,
    /// The app is still serving on this node, but external load balancers should send it no new sessions.
    Drain,
    /// The app is running on this node, but none of its upstream targets is available.
    Down,
}

/// The health of each app on this node. An app without an entry is not serving here.
pub type AppHealthMap = OrdMap<AppName, AppHealth>;

/// Computes the health that load balancer checks see for each app running on this node. An app that is paused or in
/// maintenance (`is_suspended`) is healthy even without an upstream target: its clients must still reach the node, to
/// wait for it to resume or to get the maintenance page.
pub fn evaluate_app_health(
    fleet: &Fleet,
    me: NodeId,
    running: &[GenerationStatus],
    stopping: bool,
    is_suspended: impl Fn(&str) -> bool,
) -> AppHealthMap {
    let leaving = stopping || is_draining(fleet, me);
    let mut app_health = AppHealthMap::new();
    for generation in running {
        let Ok(app) = AppName::parse(&generation.app) else { continue };
        let health = match generation.phase {
            Phase::Serving if !has_available_target(generation) && !is_suspended(&generation.app) => {
                AppHealth::Down
            }
            // The fleet may have unassigned the app before this node has applied the change.
            Phase::Serving if leaving || fleet.newest_serving_generation(me, &app).is_none() => {
                AppHealth::Drain
            }
            Phase::Serving => AppHealth::Ready,
            Phase::Draining => AppHealth::Drain,
            Phase::Prepared | Phase::Removing => continue,
        };
        let best = app_health.entry(app).or_insert(health);
        *best = health.min(*best);
    }
    app_health
}

/// Returns the apps that are in [`AppHealth::Challenge`] on this node. Such an app cannot serve until it has its first
/// ACME certificate, but external load balancers must already send it traffic so that the CA's challenges arrive.
///
/// An app that already serves on any node is excluded: the challenges reach that node, and clients sent to a node
/// without the certificate would fail.
pub(crate) fn awaiting_challenges(
    fleet: &Fleet,
    me: NodeId,
    is_listening: impl Fn(u16) -> bool,
) -> BTreeSet<AppName> {
    if is_draining(fleet, me) {
        return BTreeSet::new();
    }
    let serves =
        |app| fleet.assignments.keys().any(|node| fleet.newest_serving_generation(*node, app).is_some());
    let waiting = challenge::waiting_listeners(fleet, me).into_iter();
    let waiting = waiting.filter(|waiting| !serves(waiting.app) && is_listening(waiting.listen.port));
    waiting.map(|waiting| waiting.app.clone()).collect()
}

fn is_draining(fleet: &Fleet, node: NodeId) -> bool {
    fleet.members.get(&node).is_some_and(|member| match member.availability {
        Availability::Active | Availability::Cordoned => false,
        Availability::Draining | Availability::Left => true,
    })
}

/// Whether any upstream target of the config generation is available. Targets whose first health check is still pending
/// count as available.
fn has_available_target(generation: &GenerationStatus) -> bool {
    let mut endpoints = generation.targets.iter().flat_map(|target| &target.endpoints).peekable();
    endpoints.peek().is_none() || endpoints.any(|endpoint| endpoint.available != Some(false))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_proxy::{EndpointStatus, TargetStatus};
    use flotilla_raft_store::{Assignment, Change, Desired, GenerationId, Timestamp};

    use super::*;
    use crate::testing::{TestLog, app};

    const ME: NodeId = NodeId(1);

    fn running(phase: Phase, available: Option<bool>) -> GenerationStatus {
        let address = std::net::SocketAddr::from(([10, 0, 0, 1], 80)).into();
        let endpoint =
            EndpointStatus { address, available, last_error: None, ejected: false, is_terminating: false };
        GenerationStatus {
            app: Arc::from("web"),
            generation: 7,
            phase,
            percent: 100,
            digest: [0; 32],
            ports: Vec::new(),
            targets: vec![TargetStatus {
                pool: "default".to_owned(),
                target: Arc::from("10.0.0.1:80"),
                resolution: flotilla_proxy::Resolution::Resolved,
                endpoints: vec![endpoint],
            }],
            pins: 0,
            tally: Default::default(),
        }
    }

    #[test]
    fn an_app_awaits_challenges_while_their_port_is_open_and_it_serves_nowhere() {
        use challenge::tests::{HTTPS, assign, issue, set_issuer};
        let mut fleet = Fleet::default();
        set_issuer(&mut fleet);
        let shop = assign(&mut fleet, "shop", &[HTTPS], Desired::Prepare);
        assert_eq!(awaiting_challenges(&fleet, ME, |port| port == 443), BTreeSet::from([shop.clone()]));
        assert!(awaiting_challenges(&fleet, ME, |_| false).is_empty());
        let mut elsewhere = fleet.clone();
        let older = Assignment {
            desired: Desired::Serve,
            percent: 100,
            ports: vec![443],
            index: 1,
            since: Timestamp(0),
        };
        elsewhere.assignments.entry(NodeId(2)).or_default().insert((shop, GenerationId(0)), Arc::new(older));
        assert!(awaiting_challenges(&elsewhere, ME, |_| true).is_empty());
        issue(&mut fleet);
        assert!(awaiting_challenges(&fleet, ME, |_| true).is_empty());
    }

    #[test]
    fn an_app_has_the_health_of_its_best_generation_unless_the_node_drains() {
        let mut fleet = TestLog::new().fleet;
        let assignment = Assignment {
            desired: Desired::Serve,
            percent: 100,
            ports: vec![],
            index: 1,
            since: Timestamp(0),
        };
        fleet.assignments.entry(ME).or_default().insert((app("web"), GenerationId(7)), Arc::new(assignment));
        let check = |fleet: &Fleet, running: &[GenerationStatus], stopping, expected| {
            let app_health = evaluate_app_health(fleet, ME, running, stopping, |_| false);
            assert_eq!(app_health.get(&app("web")).copied(), expected, "{running:?}");
        };
        let serving = running(Phase::Serving, Some(true));
        let old = running(Phase::Draining, Some(true));
        check(&fleet, &[], false, None);
        check(&fleet, &[running(Phase::Prepared, Some(true))], false, None);
        check(&fleet, std::slice::from_ref(&serving), false, Some(AppHealth::Ready));
        check(&fleet, &[running(Phase::Serving, None)], false, Some(AppHealth::Ready));
        check(&fleet, &[running(Phase::Serving, Some(false))], false, Some(AppHealth::Down));
        let suspended =
            evaluate_app_health(&fleet, ME, &[running(Phase::Serving, Some(false))], false, |_| true);
        assert_eq!(suspended[&app("web")], AppHealth::Ready);
        check(&fleet, std::slice::from_ref(&serving), true, Some(AppHealth::Drain));
        check(&fleet, std::slice::from_ref(&old), false, Some(AppHealth::Drain));
        check(&fleet, &[old, serving.clone()], false, Some(AppHealth::Ready));
        let mut log = TestLog::new();
        log.apply(Change::SetAvailability { node: ME, availability: Availability::Draining }).unwrap();
        log.fleet.assignments.clone_from(&fleet.assignments);
        check(&log.fleet, std::slice::from_ref(&serving), false, Some(AppHealth::Drain));
        fleet.assignments.clear();
        check(&fleet, &[serving], false, Some(AppHealth::Drain));
    }
}

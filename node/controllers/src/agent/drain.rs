//! Determines how this node handles client connections while it is draining, or other nodes do better.

use std::{collections::BTreeSet, time::Duration};

use flotilla_proxy::Proxy;
use flotilla_raft_store::{DrainPhase, Fleet, Member, NodeId, Rollout, RolloutState, Step, Timestamp};
use flotilla_spec::AppName;

use super::Agent;

/// Maximum period over which graceful connection closes are spread, so that clients do not all reconnect to other nodes
/// at once. The period is an eighth of the drain timeout if that is shorter.
const SPREAD_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DrainMode {
    #[default]
    Off,
    /// The node drains gracefully: each connection is closed after its next response, and the closes are staggered over
    /// the duration `spread`.
    Graceful { spread: Duration },
    /// The last phase of a node drain, in which the remaining client connections are closed immediately. `since` is
    /// when the phase began, which distinguishes one drain of the node from the next.
    ForceClose { since: Timestamp },
}

impl Agent {
    /// A load balancer moves only new connections, so the node closes those that it should no longer have.
    pub(super) fn drain_connections(&mut self) {
        let outranked = self.readiness.as_ref().map(|readiness| readiness.outranked()).unwrap_or_default();
        let wanted = match desired_mode(self.applied_fleet.members.get(&self.me).map(AsRef::as_ref)) {
            _ if outranked.is_drained => DrainMode::ForceClose { since: Timestamp(0) },
            DrainMode::Off if outranked.is_draining => DrainMode::Graceful { spread: SPREAD_MAX },
            mode @ (DrainMode::Off | DrainMode::Graceful { .. } | DrainMode::ForceClose { .. }) => mode,
        };
        apply(&self.proxy, wanted, &mut self.drain_mode);
        let moving = self.moving.iter().filter(|app| bakes_elsewhere(&self.applied_fleet, self.me, app));
        let apps: BTreeSet<_> = outranked.apps.iter().chain(moving).cloned().collect();
        if apps != self.outranked {
            self.outranked = apps;
            self.proxy.drain_connections_of(&self.outranked.iter().map(AppName::as_str).collect());
        }
    }
}

/// Returns the rollout whose end will take an app from this node.
pub(super) fn rollout_elsewhere<'a>(fleet: &'a Fleet, me: NodeId, app: &AppName) -> Option<&'a Rollout> {
    let rollout: &Rollout = fleet.rollouts.get(&(app.clone(), fleet.apps.get(app)?.wanted))?;
    let is_left_out = rollout.state == RolloutState::Progressing && !rollout.steps.contains_key(&me);
    (is_left_out && fleet.members.get(&me)?.wants_traffic()).then_some(rollout)
}

/// Whether the gate needs this node's clients to evaluate the new version on the nodes that will get them.
fn bakes_elsewhere(fleet: &Fleet, me: NodeId, app: &AppName) -> bool {
    let mut steps = rollout_elsewhere(fleet, me, app).into_iter().flat_map(|rollout| rollout.steps.values());
    steps.any(|step| matches!(step, Step::Monitoring { percent: 100, .. }))
}

pub(super) fn desired_mode(member: Option<&Member>) -> DrainMode {
    let Some(drain) = member.and_then(|member| member.drain) else { return DrainMode::Off };
    match drain.phase {
        DrainPhase::LameDuck | DrainPhase::Quiet => DrainMode::Off,
        DrainPhase::Draining | DrainPhase::Empty => {
            DrainMode::Graceful { spread: (drain.deadline.since(drain.started) / 8).min(SPREAD_MAX) }
        }
        DrainPhase::Cut => DrainMode::ForceClose { since: drain.since },
    }
}

/// Sets how the proxy closes client connections during a node drain (not at all, gracefully or by force), unless the
/// `wanted` mode is already in effect.
pub(super) fn apply(proxy: &Proxy, wanted: DrainMode, applied: &mut DrainMode) {
    if wanted == *applied {
        return;
    }
    match wanted {
        DrainMode::Off => proxy.drain_connections(None),
        DrainMode::Graceful { spread } => proxy.drain_connections(Some(spread)),
        DrainMode::ForceClose { .. } => {
            proxy.drain_connections(Some(Duration::ZERO));
            proxy.cut();
        }
    }
    *applied = wanted;
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Transition;

    use super::*;
    use crate::{balancer::testing::Scenario, testing::app};

    #[test]
    fn the_node_that_a_rollout_leaves_sheds_its_clients_only_during_the_bake() {
        let (mut scenario, nodes) = (Scenario::default(), [NodeId(1), NodeId(2)]);
        scenario.apply("web", "80", "", &nodes[..1]);
        scenario.roll_out("web");
        let generation = scenario.apply("web", "80", r#","description":"new""#, &nodes[1..]);
        let bake = Step::Monitoring { since: scenario.log.now, percent: 100 };
        for (step, expected) in [(Step::Ready, false), (bake, true), (Step::Done, false)] {
            let steps = vec![(nodes[1], step)];
            scenario.coordinate(Transition::Advance {
                app: app("web"),
                generation,
                steps,
                why: String::new(),
            });
            assert_eq!(
                nodes.map(|node| bakes_elsewhere(&scenario.log.fleet, node, &app("web"))),
                [expected, false]
            );
        }
    }
}

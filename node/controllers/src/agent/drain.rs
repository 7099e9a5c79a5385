//! Determines how this node handles client connections while it is draining, or is out of the load balancers.

use std::{collections::BTreeSet, time::Duration};

use flotilla_proxy::{GenerationStatus, Phase, PortState, Proxy};
use flotilla_raft_store::{DrainPhase, Fleet, Member, NodeId, Rollout, RolloutState, Step, Timestamp};
use flotilla_spec::AppName;

use super::{Agent, plan::Action};
use crate::balancer::leaving::has_only_moved;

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
        let advice = self.readiness.as_ref().map(|readiness| readiness.advice()).unwrap_or_default();
        let wanted = match desired_mode(self.applied_fleet.members.get(&self.me).map(AsRef::as_ref)) {
            _ if advice.is_drained => DrainMode::ForceClose { since: Timestamp(0) },
            DrainMode::Off if advice.is_draining => DrainMode::Graceful { spread: SPREAD_MAX },
            mode @ (DrainMode::Off | DrainMode::Graceful { .. } | DrainMode::ForceClose { .. }) => mode,
        };
        apply(&self.proxy, wanted, &mut self.drain_mode);
        let moving = self.moving.iter().filter(|app| bakes_elsewhere(&self.applied_fleet, self.me, app));
        let apps: BTreeSet<_> = self.unready.iter().chain(moving).cloned().collect();
        if apps != self.shed {
            self.shed = apps;
            self.proxy.drain_connections_of(&self.shed.iter().map(AppName::as_str).collect());
        }
    }
}

/// A port still accepts clients after its app has left, which the leader does not see. So the deadline of every
/// generation counts from the close of the port, and that of an app that has only moved drains until its last client has ended.
pub(super) fn defer_removal(
    fleet: &Fleet,
    me: NodeId,
    loaded: &[GenerationStatus],
    action: Action,
) -> Option<Action> {
    let (key, timeout) = match action {
        Action::Remove { key, cut_after: Some(timeout) }
            if fleet.apps.get(&key.0).is_some_and(|app| !app.deleted) =>
        {
            (key, timeout)
        }
        other => return Some(other),
    };
    let own = loaded.iter().find(|one| *one.app == *key.0.as_str() && one.generation == key.1.0)?;
    let accepts_for = own.ports.iter().fold(Duration::ZERO, |longest, port| match port.state {
        PortState::Closing { left } => longest.max(left),
        PortState::Bound | PortState::Listening => longest,
    });
    let is_needed = (own.pins > 0 || !accepts_for.is_zero()) && has_only_moved(fleet, me, &key.0, key.1);
    if is_needed || own.phase == Phase::Serving {
        return (own.phase != Phase::Draining).then_some(Action::Drain { key });
    }
    Some(Action::Remove { key, cut_after: Some(accepts_for.saturating_add(timeout)) })
}

/// Returns the rollout whose end will take an app from this node.
pub(super) fn rollout_elsewhere<'a>(fleet: &'a Fleet, me: NodeId, app: &AppName) -> Option<&'a Rollout> {
    let rollout: &Rollout = fleet.candidate(app)?.1;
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
    fn the_sessions_of_a_closing_port_get_their_whole_timeout_and_none_after_a_move() {
        let (mut scenario, moved, drained) = (Scenario::default(), NodeId(2), NodeId(3));
        let key = (app("web"), scenario.apply("web", "80", r#","placement":{"replicas":1}"#, &[NodeId(1)]));
        scenario.roll_out("web");
        scenario.drain(drained, DrainPhase::Empty);
        let remove =
            |seconds| Action::Remove { key: key.clone(), cut_after: Some(Duration::from_secs(seconds)) };
        let check = |fleet: &Fleet, node, phase, (left, pins), expected: Option<Action>| {
            let port = flotilla_proxy::PortStatus {
                address: [127, 0, 0, 1].into(),
                port: 80,
                carrier: flotilla_proxy::model::Protocol::Tcp.transport(),
                state: PortState::Closing { left: Duration::from_secs(left) },
            };
            let status = GenerationStatus {
                app: "web".into(),
                generation: key.1.0,
                phase,
                percent: 0,
                digest: [0; 32],
                ports: vec![port],
                targets: Vec::new(),
                failover: Vec::new(),
                pins,
                tally: Default::default(),
            };
            let newer =
                GenerationStatus { generation: key.1.0 + 1, phase: Phase::Removing, ..status.clone() };
            let action = defer_removal(fleet, node, &[status, newer], remove(30));
            assert_eq!(action, expected, "{node} {left} {pins}");
        };
        let fleet = &scenario.log.fleet;
        check(fleet, drained, Phase::Serving, (0, 0), Some(Action::Drain { key: key.clone() }));
        check(fleet, drained, Phase::Draining, (64, 1), Some(remove(94)));
        check(fleet, moved, Phase::Draining, (64, 0), None);
        check(fleet, moved, Phase::Draining, (0, 1), None);
        check(fleet, moved, Phase::Draining, (0, 0), Some(remove(30)));
        scenario.apply("web", "80", r#","placement":{"replicas":1},"description":"new""#, &[NodeId(1)]);
        scenario.roll_out("web");
        check(&scenario.log.fleet, drained, Phase::Draining, (34, 1), Some(remove(64)));
        scenario
            .log
            .apply(flotilla_raft_store::Change::DeleteApp { app: app("web"), if_version: None })
            .unwrap();
        check(&scenario.log.fleet, moved, Phase::Draining, (0, 1), Some(remove(30)));
    }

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

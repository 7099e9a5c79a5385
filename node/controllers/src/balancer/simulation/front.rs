//! Models of external load balancers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_raft_store::NodeId;
use tokio::time::Instant;

use super::{STEP, node::Node};
use crate::{
    balancer::{
        desired::{EndpointState, Services},
        local::Subject,
        readiness::Health,
    },
    coordinator::plan::simulation::Random,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Checks each node, and tries no other one when a connection is refused.
    Polling { interval: Duration, fall: u32, rise: u32, accepts_draining: bool },
    /// Has no checks, and tries another node when a connection is refused.
    Unchecked,
    /// Gets the leader's desired state after `lag`.
    Managed { lag: Duration },
}

pub(super) struct Front {
    pub kind: Kind,
    /// When the operator adds each node to the configuration.
    pub listed_at: BTreeMap<NodeId, Instant>,
    checks: BTreeMap<(NodeId, u16), CheckState>,
    /// The desired states on their way to a managed balancer, and the one that it has.
    updates: Vec<(Instant, Services)>,
    pushed: Services,
}

struct CheckState {
    is_up: bool,
    streak: u32,
    due_at: Instant,
}

impl Front {
    pub(super) fn new(random: &mut Random) -> Self {
        let mut count = |max| 1 + u32::try_from(random.below(max)).unwrap();
        let kind = match count(5) {
            1 => Kind::Unchecked,
            2 => Kind::Managed { lag: STEP * count(8) },
            _ => Kind::Polling {
                interval: Duration::from_secs(count(10).into()),
                fall: count(3),
                rise: count(3),
                accepts_draining: count(4) == 1,
            },
        };
        Self {
            kind,
            listed_at: BTreeMap::new(),
            checks: BTreeMap::new(),
            updates: Vec::new(),
            pushed: Services::default(),
        }
    }

    /// The `balancer_delay` that an operator declares for it.
    pub(super) fn delay(&self) -> Duration {
        Duration::from_secs(1)
            + match self.kind {
                Kind::Polling { interval, fall, rise, .. } => interval * fall.max(rise),
                Kind::Unchecked => Duration::ZERO,
                Kind::Managed { lag } => lag,
            }
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        matches!(self.kind, Kind::Managed { .. })
            || self.listed_at.get(&node).is_some_and(|at| *at <= Instant::now())
    }

    pub(super) fn step(
        &mut self,
        nodes: &BTreeMap<NodeId, Node>,
        ports: &[u16],
        desired: impl FnOnce() -> Services,
        random: &mut Random,
    ) {
        let now = Instant::now();
        let Kind::Polling { interval, fall, rise, accepts_draining } = self.kind else {
            if let Kind::Managed { lag } = self.kind {
                self.updates.push((now + lag, desired()));
                if let Some((_, services)) = self.updates.extract_if(.., |(at, _)| *at <= now).last() {
                    self.pushed = services;
                }
            }
            return;
        };
        let listed: Vec<_> = nodes.iter().filter(|(id, _)| self.has(**id)).collect();
        for (&port, (&id, node)) in ports.iter().flat_map(|port| listed.iter().map(move |node| (port, *node)))
        {
            let phase = interval * u32::try_from(random.below(100)).unwrap() / 100;
            let state = self.checks.entry((id, port)).or_insert(CheckState {
                is_up: false,
                streak: 0,
                due_at: now + phase,
            });
            if state.due_at > now {
                continue;
            }
            state.due_at += interval;
            let passes = node.process.as_ref().is_some_and(|process| {
                let subject = Subject::Port(flotilla_raft_store::PortId::tcp(port));
                let verdict = process.local.evaluate(&subject);
                verdict.is_ready() || accepts_draining && verdict.health == Some(Health::Drain)
            });
            state.streak = if passes == state.is_up { 0 } else { state.streak + 1 };
            if state.streak >= if state.is_up { fall } else { rise } {
                (state.is_up, state.streak) = (passes, 0);
            }
        }
    }

    /// Returns the nodes at which a new connection to `port` may end.
    pub(super) fn candidates(&self, nodes: &BTreeMap<NodeId, Node>, port: u16) -> BTreeSet<NodeId> {
        let is_candidate = |id: &NodeId| match self.kind {
            Kind::Polling { .. } => self.checks.get(&(*id, port)).is_some_and(|state| state.is_up),
            Kind::Unchecked => self.has(*id) && nodes[id].accepts(port),
            Kind::Managed { .. } => {
                let services =
                    self.pushed.services.iter().filter(|one| one.app.is_none() && one.port == port);
                let mut endpoints = services.flat_map(|service| &service.endpoints);
                endpoints.any(|endpoint| endpoint.node == *id && endpoint.state == EndpointState::Ready)
            }
        };
        nodes.keys().copied().filter(is_candidate).collect()
    }
}

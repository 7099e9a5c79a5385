//! This node's own readiness, as `/readyz`, agent checks and check ports report it. It lives as long as the process, and
//! does not depend on the Raft store.

use std::fmt;

use flotilla_raft_store::{LastKnownGood, PortId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    pollers::Pollers,
    readiness::{Health, NodeReadiness, NodeStatus},
};
use crate::cluster::observed::{Rotation, RunningState};

pub struct LocalReadiness {
    pub(super) served: watch::Receiver<LastKnownGood>,
    running: watch::Receiver<RunningState>,
    /// Cancelled when the node is about to stop, and waits for other nodes to be up in the balancers.
    pub wants_to_stop: CancellationToken,
    stopping: CancellationToken,
    pub pollers: Pollers,
}

/// What a balancer checks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Node,
    App(AppName),
    Port(PortId),
    AppOnPort(AppName, PortId),
}

pub struct Verdict {
    /// `None` if the subject is not served here.
    pub health: Option<Health>,
    /// Empty if the subject is ready.
    pub reason: String,
}

/// The state from which readiness is evaluated.
pub(super) struct Snapshot {
    pub served: LastKnownGood,
    running: RunningState,
    is_stopping: bool,
}

impl Subject {
    pub fn new(app: Option<AppName>, port: Option<PortId>) -> Self {
        match (app, port) {
            (None, None) => Self::Node,
            (Some(app), None) => Self::App(app),
            (None, Some(port)) => Self::Port(port),
            (Some(app), Some(port)) => Self::AppOnPort(app, port),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("the node"),
            Self::App(app) => write!(f, "app `{app}`"),
            Self::Port(port) => write!(f, "port {port}"),
            Self::AppOnPort(app, port) => write!(f, "app `{app}` on port {port}"),
        }
    }
}

/// Parses `443`, `tcp:443` or `udp:53`.
pub fn parse_port(text: &str) -> Option<PortId> {
    let (protocol, number) = text.split_once(':').unwrap_or(("tcp", text));
    let number = number.parse().ok().filter(|number| *number != 0)?;
    match protocol {
        "tcp" => Some(PortId::tcp(number)),
        "udp" => Some(PortId::udp(number)),
        _ => None,
    }
}

impl Verdict {
    pub fn is_ready(&self) -> bool {
        matches!(self.health, Some(Health::Ready | Health::Challenge))
    }

    fn absent(reason: String) -> Self {
        Self { health: None, reason }
    }
}

impl LocalReadiness {
    pub fn new(
        served: watch::Receiver<LastKnownGood>,
        running: watch::Receiver<RunningState>,
        stopping: CancellationToken,
    ) -> Self {
        Self {
            served,
            running,
            wants_to_stop: CancellationToken::new(),
            stopping,
            pollers: Pollers::default(),
        }
    }

    pub fn evaluate(&self, subject: &Subject) -> Verdict {
        self.snapshot().evaluate(subject)
    }

    /// Waits until the health of `subject` satisfies `condition`.
    pub(super) async fn wait_for(&self, subject: &Subject, condition: impl Fn(Option<Health>) -> bool) {
        let (mut served, mut running) = (self.served.clone(), self.running.clone());
        loop {
            served.mark_unchanged();
            running.mark_unchanged();
            let is_stopping = self.stopping.is_cancelled();
            if condition(self.evaluate(subject).health) {
                return;
            }
            // Cancel-safe: watch channels and tokens keep their state.
            tokio::select! {
                Ok(()) = served.changed() => {}
                Ok(()) = running.changed() => {}
                () = self.stopping.cancelled(), if !is_stopping => {}
                else => return std::future::pending().await,
            }
        }
    }

    /// Returns what the leader needs to know beside `running`, of which the report must be the same state.
    pub(crate) fn rotation(&self, running: &RunningState) -> Rotation {
        let snapshot = Snapshot { running: running.clone(), ..self.snapshot() };
        let now = Instant::now();
        let not_up = self.pollers.not_up(now);
        Rotation {
            incomplete_ports: running.incomplete_ports.clone(),
            is_polled: self.pollers.any_up(now).is_some(),
            is_rising: not_up.iter().any(|subject| snapshot.evaluate(subject).is_ready()),
            wants_to_stop: self.wants_to_stop.is_cancelled(),
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        // In this order, the fleet has every generation of the report that is still assigned.
        let running = self.running.borrow().clone();
        Snapshot { served: self.served.borrow().clone(), running, is_stopping: self.stopping.is_cancelled() }
    }
}

impl Snapshot {
    /// Returns `None` until the node has loaded its apps.
    pub(super) fn status(&self) -> Option<NodeStatus<'_>> {
        let RunningState { applied, generations, incomplete_ports, .. } = &self.running;
        let status =
            NodeStatus { generations, incomplete_ports, applied: *applied, is_stopping: self.is_stopping };
        (*applied > 0).then_some(status)
    }

    fn evaluate(&self, subject: &Subject) -> Verdict {
        let Some(status) = self.status() else {
            return Verdict::absent("the node is starting and has not loaded all of its apps yet".to_owned());
        };
        let LastKnownGood { identity, fleet } = &self.served;
        let readiness = NodeReadiness { fleet, node: identity.node, status: Some(status) };
        let health = match subject {
            Subject::Node => return self.evaluate_node(),
            Subject::App(app) => match self.unserved(app) {
                Some(reason) => return Verdict::absent(reason),
                None => readiness.of_app(app),
            },
            Subject::Port(port) if status.incomplete_ports.contains(port) => {
                return Verdict { health: readiness.of_port(*port), reason: self.missing_app(*port) };
            }
            Subject::Port(port) => readiness.of_port(*port),
            Subject::AppOnPort(app, port) => readiness.of_app_on(app, *port),
        };
        let reason = match health {
            Some(Health::Ready) => String::new(),
            Some(Health::Challenge) => format!("{subject} is waiting for a certificate"),
            Some(Health::Drain) => format!("{subject} is draining on this node"),
            Some(Health::Down) => format!("{subject} has no available target"),
            None => format!("{subject} is not serving on this node"),
        };
        Verdict { health, reason }
    }

    fn evaluate_node(&self) -> Verdict {
        if let Some(reason) = self.running.unserved.get_min().and_then(|(app, _)| self.unserved(app)) {
            return Verdict::absent(reason);
        }
        if let Some(reason) = &self.running.awaited {
            return Verdict::absent(format!("the node is starting and {reason}"));
        }
        let member = self.served.fleet.members.get(&self.served.identity.node);
        let drain = member.filter(|member| member.is_out_of_rotation()).and_then(|member| member.drain);
        let (health, reason) = match drain {
            _ if self.is_stopping => (Health::Drain, "the node is stopping".to_owned()),
            Some(drain) => (Health::Drain, format!("the node is draining: {}", drain.phase)),
            None => (Health::Ready, String::new()),
        };
        Verdict { health: Some(health), reason }
    }

    fn unserved(&self, app: &AppName) -> Option<String> {
        let reason = self.running.unserved.get(app)?;
        Some(format!("app `{app}` is not serving on this node: {reason}"))
    }

    fn missing_app(&self, port: PortId) -> String {
        let owners = self.served.fleet.ports.get(&(self.served.identity.node, port));
        let failed = owners.and_then(|owners| owners.apps.iter().find_map(|app| self.unserved(app)));
        failed.unwrap_or_else(|| format!("not all apps of port {port} are serving on this node"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_a_number_with_an_optional_transport() {
        for (text, expected) in
            [("443", PortId::tcp(443)), ("tcp:443", PortId::tcp(443)), ("udp:53", PortId::udp(53))]
        {
            assert_eq!(parse_port(text), Some(expected));
            assert_eq!(parse_port(&expected.to_string()), Some(expected));
        }
        for text in ["", "0", "65536", "https", "sctp:1", "udp:", "53/udp"] {
            assert_eq!(parse_port(text), None, "{text}");
        }
    }
}

//! This node's own readiness, as `/readyz`, agent checks and check ports report it. It lives as long as the process, and
//! does not depend on the Raft store.

use std::{
    collections::BTreeSet,
    fmt,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_proxy::Proxy;
use flotilla_raft_store::{LastKnownGood, PortId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    pollers::{Check, Pollers},
    readiness::{Health, NodeReadiness, NodeStatus},
};
use crate::cluster::observed::{Advice, Rotation, RunningState};

/// How long a node that has started stays unready while it finds no leader, which would show what it has missed.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// After so many heartbeats without a leader, a node fails over by itself. An election takes fewer.
const LEADERLESS_HEARTBEATS: u32 = 10;
/// How long a node that has started stays unready while it applies what it has missed.
const CATCH_UP_WAIT: Duration = Duration::from_secs(30);
/// How often a check port follows the changes that come with time or with the leader's replies.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a worker thread may make no progress before the node is unready.
pub(crate) const WORKER_STALL_MAX: Duration = Duration::from_secs(5);

pub struct LocalReadiness {
    proxy: Option<Proxy>,
    pub(super) served: watch::Receiver<LastKnownGood>,
    running: watch::Receiver<RunningState>,
    /// Cancelled when the node is about to stop, and waits for other nodes to be up in the balancers.
    pub wants_to_stop: CancellationToken,
    stopping: CancellationToken,
    pub pollers: Pollers,
    delay: Duration,
    history: Mutex<History>,
}

/// How a process came to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Cold,
    /// It has taken over the ports of another, so the node was never away.
    Upgrade,
}

/// Whether a node that has just started lacks changes that it is about to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lag {
    None,
    /// No leader has replied yet.
    Possible,
    Known,
}

struct History {
    /// `None` after an upgrade.
    started_at: Option<Instant>,
    /// The log index that the leader had applied at its first reply.
    leader_index: Option<u64>,
    /// Takes the place of `leader_index` until then, because reports need the store. 0 if no peer had a leader.
    peer_index: u64,
    /// When the node counts as leaderless, unless a leader replies before.
    leaderless_at: Instant,
    /// Whether the node neither starts nor leaves, and when that last changed.
    is_present: bool,
    changed_at: Option<Instant>,
    /// From the leader's last reply, and when that expires.
    advice: Arc<Advice>,
    advised_until: Option<Instant>,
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
    /// What is wrong, also if the subject is ready because no other node can take its clients; empty otherwise.
    pub reason: String,
}

/// The state from which readiness is evaluated.
pub(super) struct Snapshot {
    pub served: LastKnownGood,
    running: RunningState,
    advice: Arc<Advice>,
    is_catching_up: bool,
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
        self.health.is_some_and(Health::is_ready)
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
        delay: Duration,
        start: Start,
    ) -> Self {
        let started_at = (start == Start::Cold).then(Instant::now);
        let history = History {
            started_at,
            leader_index: None,
            peer_index: 0,
            leaderless_at: Instant::now() + LEADER_WAIT,
            is_present: true,
            changed_at: started_at,
            advice: Arc::default(),
            advised_until: None,
        };
        Self {
            proxy: None,
            served,
            running,
            wants_to_stop: CancellationToken::new(),
            stopping,
            pollers: Pollers::new(delay),
            delay,
            history: Mutex::new(history),
        }
    }

    #[must_use]
    pub fn with_workers(self, proxy: Proxy) -> Self {
        Self { proxy: Some(proxy), ..self }
    }

    /// Sets the log index that a peer with a leader had applied when this node started.
    #[must_use]
    pub fn with_peer_index(self, index: u64) -> Self {
        self.history().peer_index = index;
        self
    }

    pub fn evaluate(&self, subject: &Subject) -> Verdict {
        if self.is_stalled() {
            return Verdict::absent("a worker thread has stalled".to_owned());
        }
        self.snapshot().evaluate(subject)
    }

    fn is_stalled(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.stalled_for() >= WORKER_STALL_MAX)
    }

    pub(crate) fn lag(&self, applied: u64) -> Lag {
        self.history().lag(applied, Instant::now())
    }

    pub fn record_check(&self, source: IpAddr, subject: Subject, check: Check) {
        self.pollers.record(source, subject, check, Instant::now());
    }

    /// Returns how the node serves one app, whatever the others on its ports do.
    pub fn health_of(&self, app: &AppName) -> Option<Health> {
        self.snapshot().readiness()?.of_app(app)
    }

    /// Returns the apps on ports that are out of the load balancers because they are down or outdated.
    pub(crate) fn unready_apps(&self) -> BTreeSet<AppName> {
        let snapshot = self.snapshot();
        let Some(readiness) = snapshot.readiness() else { return BTreeSet::new() };
        let ports = match &snapshot.advice.replaced {
            Some(replaced) => replaced.ports.clone(),
            None => {
                let down = snapshot.running.impaired.down.iter().flat_map(|app| readiness.ports_of_app(app));
                let mut ports = BTreeSet::from_iter(down);
                ports.retain(|port| readiness.of_port(*port) == Some(Health::Down));
                ports
            }
        };
        ports.into_iter().filter_map(|port| readiness.apps_on(port)).flatten().cloned().collect()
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
                () = tokio::time::sleep(RECHECK_INTERVAL) => {}
            }
        }
    }

    /// Records the leader's reply to a report. What other nodes can do is forgotten after `valid_for`.
    pub(crate) fn record_reply(&self, leader_index: u64, advice: Advice, valid_for: Duration) {
        let (mut history, now) = (self.history(), Instant::now());
        history.leader_index.get_or_insert(leader_index);
        let replaced = history.advice.replaced.as_ref().zip(advice.replaced.as_ref());
        // A port that returns needs as long to rise as a node that has started.
        if replaced.is_some_and(|(before, now)| !before.ports.is_subset(&now.ports)) {
            history.changed_at = Some(now);
        }
        (history.advice, history.advised_until) = (Arc::new(advice), Some(now + valid_for));
    }

    /// Records that a leader with a quorum has replied to a report.
    pub(crate) fn record_leader(&self, heartbeat: Duration) {
        self.history().leaderless_at = Instant::now() + heartbeat * LEADERLESS_HEARTBEATS;
    }

    pub(crate) fn is_leaderless(&self) -> bool {
        Instant::now() >= self.history().leaderless_at
    }

    /// Suspends a drain for `valid_for`, or until a leader replies.
    pub(super) fn presume_needed(&self, valid_for: Duration) {
        let mut history = self.history();
        history.advice = Arc::new(Advice { replaced: None, is_needed: true, ..*history.advice });
        history.advised_until = Some(Instant::now() + valid_for);
    }

    /// What other nodes can do expires. A drain lasts until a leader ends it, as on a node that has applied it.
    pub(crate) fn advice(&self) -> Arc<Advice> {
        let mut history = self.history();
        if history.advised_until.take_if(|until| *until <= Instant::now()).is_some() {
            history.advice = Arc::new(Advice { replaced: None, is_needed: false, ..*history.advice });
        }
        history.advice.clone()
    }

    /// Returns what the leader needs to know beside `running`, of which the report must be the same state.
    pub(crate) fn rotation(&self, running: &RunningState) -> Rotation {
        let (snapshot, now) = (self.snapshot_of(running.clone()), Instant::now());
        let is_present =
            snapshot.evaluate(&Subject::Node).health.is_some_and(|health| health < Health::Starting);
        let mut history = self.history();
        // The first apps of an upgrade load while the old process still serves.
        if is_present != history.is_present && running.applied > 0 {
            (history.is_present, history.changed_at) = (is_present, Some(now));
        }
        let has_just_changed = history.changed_at.is_some_and(|at| now - at < self.delay);
        Rotation {
            incomplete_ports: running.incomplete_ports.clone(),
            impaired: running.impaired.clone(),
            // Either takes the node out of the managed balancers.
            is_catching_up: snapshot.is_catching_up || self.is_stalled(),
            may_be_up: is_present || has_just_changed,
            is_rising: !is_present || has_just_changed,
            wants_to_stop: self.wants_to_stop.is_cancelled(),
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let running = self.running.borrow().clone();
        self.snapshot_of(running)
    }

    /// The fleet is read after `running`, so it has every generation of the report that is still assigned.
    fn snapshot_of(&self, running: RunningState) -> Snapshot {
        let is_catching_up = self.lag(running.applied) != Lag::None;
        let advice = self.advice();
        Snapshot {
            served: self.served.borrow().clone(),
            running,
            advice,
            is_catching_up,
            is_stopping: self.stopping.is_cancelled(),
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl History {
    fn lag(&self, applied: u64, now: Instant) -> Lag {
        let is_behind = applied < self.leader_index.unwrap_or(self.peer_index);
        match self.started_at.map(|at| now - at) {
            Some(age) if is_behind && age < CATCH_UP_WAIT => Lag::Known,
            Some(age) if self.leader_index.is_none() && age < LEADER_WAIT => Lag::Possible,
            Some(_) | None => Lag::None,
        }
    }
}

impl Snapshot {
    /// Returns `None` until the node has loaded its apps.
    pub(super) fn status(&self) -> Option<NodeStatus<'_>> {
        let RunningState { applied, generations, incomplete_ports, impaired, .. } = &self.running;
        let Self { is_catching_up, is_stopping, .. } = *self;
        let status = NodeStatus {
            generations,
            incomplete_ports,
            impaired,
            applied: *applied,
            is_catching_up,
            is_stopping,
            is_behind: false,
            is_needed: self.advice.is_needed,
        };
        (*applied > 0).then_some(status)
    }

    fn readiness(&self) -> Option<NodeReadiness<'_>> {
        let LastKnownGood { identity, fleet } = &self.served;
        Some(NodeReadiness { fleet, node: identity.node, status: Some(self.status()?) })
    }

    fn evaluate(&self, subject: &Subject) -> Verdict {
        let Some(readiness) = self.readiness() else {
            return Verdict::absent("the node is starting and has not loaded all of its apps yet".to_owned());
        };
        let best = match subject {
            _ if self.advice.is_drained => Health::Closing,
            _ if self.advice.is_draining => Health::Drain,
            Subject::Node if self.running.awaited.is_some() => Health::Starting,
            Subject::Node | Subject::App(_) | Subject::Port(_) | Subject::AppOnPort(..) => Health::Ready,
        };
        let is_unserved = matches!(subject, Subject::App(app) if self.running.unserved.contains_key(app));
        let found = readiness.evaluate(subject, self.advice.replaced.as_ref()).filter(|_| !is_unserved);
        let reason = match found {
            Some((told, own)) if told > own.max(best) => "the node cannot follow the log".to_owned(),
            Some(_) | None => self.describe(subject, found.map(|(_, own)| own.max(best))),
        };
        Verdict { health: found.map(|(told, _)| told.max(best)), reason }
    }

    fn describe(&self, subject: &Subject, health: Option<Health>) -> String {
        let member = self.served.fleet.members.get(&self.served.identity.node);
        let drain = member.and_then(|member| member.drain);
        match (health, subject, drain) {
            (Some(Health::Ready), ..) => String::new(),
            (Some(Health::Challenge), ..) => format!("{subject} is waiting for a certificate"),
            (Some(Health::Outdated), ..) => {
                self.unserved(subject).unwrap_or_else(|| format!("{subject} serves an outdated version"))
            }
            (Some(Health::Down), ..) => format!("{subject} has no available target"),
            (Some(Health::Starting), ..) => {
                let reason = self.running.awaited.unwrap_or("has not caught up with the leader yet");
                format!("the node is starting and {reason}")
            }
            (Some(Health::Drain | Health::Closing), Subject::Node, Some(drain)) if !self.is_stopping => {
                format!("the node is draining: {}", drain.phase)
            }
            (Some(Health::Drain | Health::Closing), Subject::Node, _) if self.is_stopping => {
                "the node is stopping".to_owned()
            }
            (Some(Health::Drain | Health::Closing), ..) => format!("{subject} is draining on this node"),
            (None, ..) => {
                self.unserved(subject).unwrap_or_else(|| format!("{subject} is not serving on this node"))
            }
        }
    }

    /// Says why an app of `subject` has failed to start.
    fn unserved(&self, subject: &Subject) -> Option<String> {
        let describe = |app: &AppName| {
            Some(format!("app `{app}` is not serving on this node: {}", self.running.unserved.get(app)?))
        };
        match subject {
            Subject::Node => self.running.unserved.keys().find_map(describe),
            Subject::App(app) | Subject::AppOnPort(app, _) => describe(app),
            Subject::Port(port) => self
                .served
                .fleet
                .ports
                .get(&(self.served.identity.node, *port))?
                .apps
                .iter()
                .find_map(describe),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_for_the_changes_that_a_peer_has_unless_the_node_cannot_get_them() {
        let now = Instant::now();
        for (peer_index, leader_index, age, expected) in [
            (0, None, Duration::ZERO, Lag::Possible),
            (0, None, LEADER_WAIT, Lag::None),
            (8, None, LEADER_WAIT, Lag::Known),
            (8, None, CATCH_UP_WAIT, Lag::None),
            (7, Some(8), Duration::ZERO, Lag::Known),
            // A node with a full disk records its own index.
            (8, Some(7), Duration::ZERO, Lag::None),
        ] {
            let history = History {
                started_at: Some(now),
                leader_index,
                peer_index,
                leaderless_at: now,
                is_present: true,
                changed_at: None,
                advice: Arc::default(),
                advised_until: None,
            };
            assert_eq!(history.lag(7, now + age), expected, "{peer_index} {leader_index:?} {age:?}");
        }
    }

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

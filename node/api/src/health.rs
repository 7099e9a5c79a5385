//! The kinds of health problems, and how they determine the overall health state of a fleet. Both nodes and API clients
//! use these definitions.

use crate::v1::{HealthProblem, HealthReply};

/// The reason why a node is degraded that reports to the leader, but receives none of its messages.
pub const UNREACHABLE_REASON: &str = "it does not respond to the leader, and so gets no changes; check its disk, and that its cluster port is open";

/// Maximum number of names that a message lists; the rest are only counted.
const NAMES_LISTED_MAX: usize = 3;

/// The severity of a health problem. The variants are ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Severity of a health problem that makes client requests fail now or soon, or that needs an operator immediately.
    Critical,
    /// Severity of a health problem that reduces redundancy, or of a change that did not take effect.
    Warning,
    /// Severity of an intentional condition, which the health report lists but which does not affect the fleet's
    /// overall health.
    Info,
}

impl Severity {
    pub const ALL: [Self; 3] = [Self::Critical, Self::Warning, Self::Info];

    /// Returns the name of this severity, as used in the API field `HealthProblem.severity`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal of $subject_type:literal,)*) => {
        /// The kind of a health problem. Problems of equal severity are listed in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum ProblemKind { $($(#[$doc])* $kind,)* }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the name of this kind of health problem, as used in the API field `HealthProblem.kind`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            fn subject_type(self) -> &'static str {
                match self { $(Self::$kind => $subject_type,)* }
            }
        }
    };
}

problem_kinds! {
    /// The node that handled the health request knows of no Raft leader with a quorum.
    NoLeader = "no_leader" of "cluster",
    /// The replicated state has diverged between nodes.
    Alarm = "alarm" of "cluster",
    /// If one more Raft voter fails, the cluster loses its quorum and can commit no changes.
    QuorumAtRisk = "quorum_at_risk" of "cluster",
    NodeDown = "node_down" of "node",
    /// A node was shut down without being drained.
    NodeStopped = "node_stopped" of "node",
    /// A node sends status reports to the leader, but the leader fails to replicate its log to that node.
    NodeUnreachable = "node_unreachable" of "node",
    NodeDisk = "node_disk" of "node",
    NodeOverloaded = "node_overloaded" of "node",
    /// One node fails to reach several targets that the other nodes reach.
    NodeConnectivity = "node_connectivity" of "node",
    TargetDown = "target_down" of "target",
    /// A lookup in DNS or another service discovery source is failing. As a result, either the last known endpoints
    /// stay in use, or a rollout is blocked.
    DiscoveryError = "discovery_error" of "target",
    /// An app is not served by any node, and no other health problem explains why.
    AppDown = "app_down" of "app",
    /// An app is degraded, and no other health problem explains why.
    AppDegraded = "app_degraded" of "app",
    RolloutFailed = "rollout_failed" of "app",
    RolloutStuck = "rollout_stuck" of "app",
    /// A rollout waits for a user to resume or promote it.
    RolloutPaused = "rollout_paused" of "app",
    CertificateExpired = "certificate_expired" of "certificate",
    CertificateError = "certificate_error" of "certificate",
    CertificateExpiring = "certificate_expiring" of "certificate",
    BalancerError = "balancer_error" of "balancer",
    AppPaused = "app_paused" of "app",
    AppMaintenance = "app_maintenance" of "app",
    /// A thread or task of a node has panicked since its process started.
    NodePanicked = "node_panicked" of "node",
    /// Fleet-wide limits may allow more than they state, because their aggregator is slow or lacks some nodes.
    LimitsInexact = "limits_inexact" of "cluster",
    /// Something on a node needs a person, such as a file that fails to reload.
    NodeFault = "node_fault" of "node",
    /// Customer domains of an app get no certificate, or theirs is not renewed.
    DomainError = "domain_error" of "app",
    /// An app's `ask` endpoint fails, or approves any name.
    DomainAsk = "domain_ask" of "app",
    /// A stored spec admits more clients than it seems to, and only its author can say whether that is meant.
    AppUnguarded = "app_unguarded" of "app",
}

impl HealthProblem {
    /// Creates a health problem with no hint for the operator and no affected apps or nodes.
    pub fn new(kind: ProblemKind, severity: Severity, subject: &str, message: String) -> Self {
        Self {
            kind: kind.name().to_owned(),
            severity: severity.name().to_owned(),
            subject: subject.to_owned(),
            subject_type: kind.subject_type().to_owned(),
            message,
            ..Self::default()
        }
    }

    /// Returns the kind of the health problem; `None` if it is a kind that only a later release knows.
    pub fn known_kind(&self) -> Option<ProblemKind> {
        ProblemKind::ALL.iter().copied().find(|kind| kind.name() == self.kind)
    }

    /// Returns the severity of the health problem. An unknown severity, from a later release, counts as a warning.
    pub fn known_severity(&self) -> Severity {
        let known = Severity::ALL.into_iter().find(|severity| severity.name() == self.severity);
        known.unwrap_or(Severity::Warning)
    }
}

impl HealthReply {
    /// Sorts the problems, nodes and apps of a health reply, and derives the fleet's overall `state` and `summary` from
    /// them.
    #[must_use]
    pub fn summarized(mut self) -> Self {
        self.nodes.sort_by(|one, other| one.name.cmp(&other.name));
        self.apps.sort_by(|one, other| one.name.cmp(&other.name));
        self.problems.sort_by_cached_key(|problem| {
            (problem.known_severity(), problem.known_kind(), problem.subject.clone())
        });
        let faults = self.problems.iter().filter(|problem| problem.known_severity() != Severity::Info);
        let worst = faults.clone().next();
        let unknown = self.nodes.iter().find(|node| node.state == "unknown");
        self.state = match worst.map(HealthProblem::known_severity) {
            _ if self.source == "local" => "unknown",
            Some(Severity::Critical) => "critical",
            Some(Severity::Warning | Severity::Info) => "degraded",
            None if unknown.is_some() => "unknown",
            None => "healthy",
        }
        .to_owned();
        self.summary = match (worst, faults.count(), unknown) {
            (None, _, None) => "no problems".to_owned(),
            (None, _, Some(node)) => format!("node {} has not reported yet", node.name),
            (Some(worst), 1, _) => worst.message.clone(),
            (Some(worst), 2, _) => format!("{} (and 1 more problem)", worst.message),
            (Some(worst), count, _) => format!("{} (and {} more problems)", worst.message, count - 1),
        };
        self
    }
}

/// Lists the first few names after their noun: `app web`, or `apps a, b, c and 5 more`.
pub fn list_names(noun: &str, names: &[String]) -> String {
    let plural = if names.len() == 1 { "" } else { "s" };
    let listed = names[..names.len().min(NAMES_LISTED_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_LISTED_MAX) {
        0 => format!("{noun}{plural} {listed}"),
        more => format!("{noun}{plural} {listed} and {more} more"),
    }
}

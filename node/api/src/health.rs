//! The kinds of health problems, and how they determine the overall health state of a fleet. Both nodes and API clients
//! use these definitions.

use crate::{
    state::{FleetState, HealthSource, NodeHealthState, SubjectType, states},
    v1::{HealthProblem, HealthReply},
};

/// Maximum number of names that a message lists; the rest are only counted.
const NAMES_LISTED_MAX: usize = 3;

states! {
    /// The severity of a health problem, from most to least severe.
    Severity in HealthProblem.severity {
        /// Client requests fail now or soon, or an operator is needed immediately.
        Critical = "critical",
        /// Redundancy is reduced, or a change did not take effect.
        Warning = "warning",
        /// An intentional condition, which does not affect the fleet's overall health.
        Info = "info",
    }

    /// The kind of a health problem. Problems of equal severity are listed in this order.
    ProblemKind in HealthProblem.kind {
        /// The node that handled the health request knows of no Raft leader with a quorum.
        NoLeader = "no_leader",
        /// The replicated state has diverged between nodes.
        Alarm = "alarm",
        /// If one more Raft voter fails, the cluster loses its quorum and can commit no changes.
        QuorumAtRisk = "quorum_at_risk",
        NodeDown = "node_down",
        /// A node was shut down without being drained.
        NodeStopped = "node_stopped",
        /// A node sends status reports to the leader, but the leader fails to replicate its log to that node.
        NodeUnreachable = "node_unreachable",
        NodeDisk = "node_disk",
        NodeOverloaded = "node_overloaded",
        /// One node fails to reach several targets that the other nodes reach.
        NodeConnectivity = "node_connectivity",
        TargetDown = "target_down",
        /// A lookup in DNS or another service discovery source is failing. As a result, either the last known endpoints
        /// stay in use, or a rollout is blocked.
        DiscoveryError = "discovery_error",
        /// An app is not served by any node, and no other health problem explains why.
        AppDown = "app_down",
        /// An app is degraded, and no other health problem explains why.
        AppDegraded = "app_degraded",
        RolloutFailed = "rollout_failed",
        RolloutStuck = "rollout_stuck",
        /// A rollout waits for a user to resume or promote it.
        RolloutPaused = "rollout_paused",
        CertificateExpired = "certificate_expired",
        CertificateError = "certificate_error",
        CertificateExpiring = "certificate_expiring",
        BalancerError = "balancer_error",
        AppPaused = "app_paused",
        AppMaintenance = "app_maintenance",
        /// A thread or task of a node has panicked since its process started.
        NodePanicked = "node_panicked",
        /// Fleet-wide limits may allow more than they state, because their aggregator is slow or lacks some nodes.
        LimitsInexact = "limits_inexact",
        /// Something on a node needs a person, such as a file that fails to reload.
        NodeFault = "node_fault",
        /// Customer domains of an app get no certificate, or theirs is not renewed.
        DomainError = "domain_error",
        /// An app's `ask` endpoint fails, or approves any name.
        DomainAsk = "domain_ask",
        /// A stored spec admits more clients than it seems to, and only its author can say whether that is meant.
        AppUnguarded = "app_unguarded",
        /// The nodes send the new sessions of a failover pool to different targets.
        FailoverSplit = "failover_split",
        /// A draining node stays in the load balancers, because an app has no successor.
        DrainStuck = "drain_stuck",
        /// An app stays on a node that it should leave, because it has no successor.
        MoveStuck = "move_stuck",
    }
}

impl ProblemKind {
    fn subject_type(self) -> SubjectType {
        match self {
            Self::NoLeader | Self::Alarm | Self::QuorumAtRisk | Self::LimitsInexact => SubjectType::Cluster,
            Self::NodeDown
            | Self::NodeStopped
            | Self::NodeUnreachable
            | Self::NodeDisk
            | Self::NodeOverloaded
            | Self::NodeConnectivity
            | Self::NodePanicked
            | Self::DrainStuck
            | Self::NodeFault => SubjectType::Node,
            Self::TargetDown | Self::DiscoveryError => SubjectType::Target,
            Self::AppDown
            | Self::AppDegraded
            | Self::RolloutFailed
            | Self::RolloutStuck
            | Self::RolloutPaused
            | Self::AppPaused
            | Self::AppMaintenance
            | Self::DomainError
            | Self::DomainAsk
            | Self::AppUnguarded
            | Self::MoveStuck
            | Self::FailoverSplit => SubjectType::App,
            Self::CertificateExpired | Self::CertificateError | Self::CertificateExpiring => {
                SubjectType::Certificate
            }
            Self::BalancerError => SubjectType::Balancer,
        }
    }
}

impl HealthProblem {
    /// Creates a health problem with no hint for the operator and no affected apps or nodes.
    pub fn new(kind: ProblemKind, severity: Severity, subject: &str, message: String) -> Self {
        Self {
            kind: kind.into(),
            severity: severity.into(),
            subject: subject.to_owned(),
            subject_type: kind.subject_type().into(),
            message,
            ..Self::default()
        }
    }

    /// Returns the severity of the health problem. An unknown severity, from a later release, counts as a warning.
    pub fn known_severity(&self) -> Severity {
        self.severity().unwrap_or(Severity::Warning)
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
            (problem.known_severity(), problem.kind(), problem.subject.clone())
        });
        let faults = self.problems.iter().filter(|problem| problem.known_severity() != Severity::Info);
        let worst = faults.clone().next();
        let unknown = self.nodes.iter().find(|node| node.state() == NodeHealthState::Unknown);
        self.state = match worst.map(HealthProblem::known_severity) {
            _ if self.source() == HealthSource::Local => FleetState::Unknown,
            Some(Severity::Critical) => FleetState::Critical,
            Some(Severity::Warning | Severity::Info) => FleetState::Degraded,
            None if unknown.is_some() => FleetState::Unknown,
            None => FleetState::Healthy,
        }
        .into();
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

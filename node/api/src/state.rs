//! The states that API messages carry as strings. The `.proto` files describe each value.
//!
//! Every such field has a method of the same name that parses it. The method returns `None` for a value that only a later
//! release knows, while the field keeps the text for output.

/// Defines enums with the names of their variants in the API, and an accessor for each `Message.field` after `in`.
macro_rules! states {
    ($(
        $(#[$doc:meta])*
        $state:ident in $($message:ident.$field:ident),+ { $($(#[$variant_doc:meta])* $variant:ident = $name:literal,)+ }
    )+) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $state { $($(#[$variant_doc])* $variant,)+ }

        impl $state {
            pub const ALL: &[Self] = &[$(Self::$variant,)+];
            pub const NAMES: &[&str] = &[$($name,)+];

            pub fn name(self) -> &'static str {
                Self::NAMES[self as usize]
            }

            pub fn parse(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|state| state.name() == name)
            }
        }

        impl From<$state> for String {
            fn from(state: $state) -> Self {
                state.name().to_owned()
            }
        }

        impl PartialEq<$state> for Option<$state> {
            fn eq(&self, other: &$state) -> bool {
                *self == Some(*other)
            }
        }

        $(impl crate::v1::$message {
            pub fn $field(&self) -> Option<$state> {
                $state::parse(&self.$field)
            }
        })+
    )+};
}
pub(crate) use states;

states! {
    /// The overall health of a fleet.
    FleetState in HealthReply.state {
        Healthy = "healthy",
        Degraded = "degraded",
        Critical = "critical",
        Unknown = "unknown",
    }

    /// Who computed a health reply: the leader, or a node that reached none.
    HealthSource in HealthReply.source {
        Leader = "leader",
        Local = "local",
    }

    /// What the subject of a health problem is.
    SubjectType in HealthProblem.subject_type {
        Cluster = "cluster",
        Node = "node",
        App = "app",
        Target = "target",
        Certificate = "certificate",
        Balancer = "balancer",
    }

    /// The health of a node.
    NodeHealthState in NodeHealth.state {
        Healthy = "healthy",
        Degraded = "degraded",
        Down = "down",
        Stopped = "stopped",
        Unknown = "unknown",
        Cordoned = "cordoned",
        Draining = "draining",
        Drained = "drained",
    }

    /// The health of an app on all of its nodes.
    AppHealthState in AppHealth.state {
        Healthy = "healthy",
        Degraded = "degraded",
        Down = "down",
        Unknown = "unknown",
        Pending = "pending",
        Paused = "paused",
        Maintenance = "maintenance",
        Deleting = "deleting",
    }

    /// The health of an app on one node.
    InstanceState in AppNodeHealth.state {
        Healthy = "healthy",
        Degraded = "degraded",
        Down = "down",
        Unknown = "unknown",
        Pending = "pending",
    }

    /// The health of the Raft cluster.
    ClusterHealth in ClusterStatusReply.health {
        Healthy = "healthy",
        Degraded = "degraded",
        NoQuorum = "no quorum",
        Unknown = "unknown",
    }

    /// Whether a cluster requires mTLS.
    TrustState in ClusterStatusReply.trust {
        Open = "open",
        Securing = "securing",
        Closed = "closed",
    }

    /// The role of a node in Raft.
    NodeRole in Node.role {
        Leader = "leader",
        Follower = "follower",
        Learner = "learner",
    }

    /// The availability of a node, or its fault.
    NodeState in Node.state {
        Ready = "ready",
        Overloaded = "overloaded",
        DiskFails = "disk fails",
        Stalled = "stalled",
        Unreachable = "unreachable",
        Cordoned = "cordoned",
        Draining = "draining",
        Left = "left",
        Unknown = "unknown",
    }

    /// How far the drain of a node has come.
    DrainPhase in Drain.phase {
        LameDuck = "lame duck",
        Quiet = "quiet",
        Draining = "draining",
        Empty = "empty",
        Cut = "cut",
    }

    /// The state of an app's rollout, or after that, whether its nodes serve it.
    AppState in App.state {
        Serving = "serving",
        Degraded = "degraded",
        Down = "down",
        RollingOut = "rolling out",
        Paused = "paused",
        RollingBack = "rolling back",
        RolledBack = "rolled back",
        Failed = "failed",
        Deleting = "deleting",
    }

    /// The state of a rollout. A history entry is `InProgress` until its rollout has ended.
    RolloutState in Rollout.state, HistoryEntry.outcome {
        Progressing = "progressing",
        Paused = "paused",
        RollingBack = "rolling back",
        RolledBack = "rolled back",
        Completed = "completed",
        Failed = "failed",
        Superseded = "superseded",
        InProgress = "in progress",
    }

    /// How far a rollout has come on one node.
    StepState in RolloutStep.step {
        Preparing = "preparing",
        Ready = "ready",
        Shifting = "shifting",
        Monitoring = "monitoring",
        Done = "done",
        Failed = "failed",
    }

    /// What a node should do with a generation.
    Desired in NodeGeneration.desired, PortAssignment.desired {
        Prepare = "prepare",
        Serve = "serve",
        Drain = "drain",
        Remove = "remove",
    }

    /// What a node reports about a generation.
    Readiness in NodeGeneration.readiness, RolloutStep.readiness {
        Preparing = "preparing",
        Ready = "ready",
        Serving = "serving",
        Draining = "draining",
        Removed = "removed",
        Rejected = "rejected",
        Unknown = "unknown",
    }

    /// What a node must do to apply a new version of an app.
    ChangeClass in NodePlan.change_class {
        New = "new",
        Leave = "leave",
        InPlace = "C0",
        Socket = "C2",
        OpenPorts = "C3",
        ClosePorts = "C4",
        MovePorts = "C3+C4",
        Address = "C5",
    }

    /// Whether a probe decides readiness or liveness.
    ProbeKind in ProbeStatus.kind {
        Readiness = "readiness",
        Liveness = "liveness",
    }

    /// The state of a probe. It is pending until it has enough results.
    ProbeState in ProbeStatus.state {
        Pending = "pending",
        Passing = "passing",
        Failing = "failing",
    }

    /// The state of the lookup of a target's name.
    Resolution in TargetStatus.resolution {
        Resolving = "resolving",
        Resolved = "resolved",
        Unresolved = "unresolved",
    }

    /// The state of a target on all nodes.
    TargetState in Target.state {
        Up = "up",
        PartlyUp = "partly up",
        Down = "down",
        Drained = "drained",
        Unknown = "unknown",
    }

    /// The state of an endpoint on one node.
    EndpointState in EndpointHealth.state {
        Up = "up",
        Pending = "pending",
        Failing = "failing",
        Ejected = "ejected",
        Down = "down",
        Drained = "drained",
        Terminating = "terminating",
    }

    /// Whether a load balancer is configured as it should be.
    BalancerState in BalancerStatus.state {
        InSync = "in sync",
        Drifting = "drifting",
        Failing = "failing",
        Waiting = "waiting",
        Polling = "asks",
        Inactive = "inactive",
        Unknown = "unknown",
    }

    /// The state that a node should have in a load balancer.
    DesiredServerState in BalancerServer.wanted {
        Ready = "ready",
        Drain = "drain",
        Down = "down",
        Unknown = "unknown",
    }

    /// The state that a node has in a load balancer.
    ObservedServerState in BalancerServer.seen {
        Ready = "ready",
        Drain = "drain",
        /// Disabled in the load balancer.
        Maint = "maint",
        /// Out of service by the balancer's own health check.
        Failing = "failing",
        Absent = "absent",
        Unknown = "unknown",
    }

    /// The state of a customer domain.
    DomainState in Domain.state {
        Active = "active",
        Ordering = "ordering",
        WaitingForDns = "waiting_for_dns",
        Failing = "failing",
    }

    /// The setting that a limit comes from.
    LimitKind in Limit.kind {
        Rate = "rate",
        MaxInFlight = "max_in_flight",
        TargetHard = "target_hard",
        MaxConnectionsPerIp = "max_connections_per_ip",
    }

    /// Whether a limit holds for each node or for the fleet.
    LimitScope in Limit.scope {
        Node = "node",
        Fleet = "fleet",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Rollout;

    #[test]
    fn a_state_is_parsed_from_its_name_and_an_unknown_one_equals_none_of_them() {
        let unknown = Rollout { state: "hibernating".to_owned(), ..Rollout::default() };
        assert_eq!(unknown.state(), None);
        for &state in RolloutState::ALL {
            assert_eq!(Rollout { state: state.into(), ..Rollout::default() }.state(), Some(state));
            assert_ne!(unknown.state(), state);
        }
    }
}

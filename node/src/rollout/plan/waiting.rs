//! Reasons why nothing happens now, for people who ask `rollout status`.

use std::{fmt, time::Duration};

use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitStatus {
    pub(super) app: AppName,
    pub(super) generation: GenerationId,
    pub(super) node: NodeId,
    pub(super) reason: WaitReason,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitReason {
    Down,
    /// The node went down in mid-shift, and may have been taken down by what it took.
    DownDuringShift {
        left: Duration,
    },
    /// The leader is new and has not heard from the node yet.
    NoReportYet,
    Preparing {
        detail: String,
    },
    /// The node compiled another spec than the fleet's.
    SpecMismatch,
    /// All nodes must be ready before the first one shifts.
    OthersNotReady,
    /// The node waits for its turn: the limit of nodes that shift at a time is reached.
    WaveFull,
    /// The canaries are not done yet.
    Canaries,
    /// The node has passed its bake, but others that move together with it have not.
    OthersBaking,
    /// A user has to say that the rollout goes on.
    Promotion,
    /// The app waits for its turn: the limit of apps that shift at a time is reached.
    ShiftLimit,
    /// Another app must take a host over first; otherwise nobody would serve it in between.
    HostHandover {
        host: String,
        to: AppName,
    },
    /// The fleet has ordered a certificate that the app cannot do without.
    Certificate {
        host: String,
        reason: String,
    },
    /// The bake is over, and there were too few requests to judge by.
    Gate {
        sampled: u64,
        required: u64,
        left: Duration,
    },
    /// The bake is over, and the requests that used to come have stopped.
    Silent {
        description: String,
        left: Duration,
    },
    /// No other node serves the app well now.
    LastReplica,
    /// The node was ready, and is not any more.
    NotReady {
        detail: String,
    },
    Shifting {
        detail: String,
    },
    Baking {
        left: Duration,
        required: Duration,
        percent: u8,
    },
    /// The bake begins again when the generation does well on the node.
    Unhealthy {
        detail: String,
    },
    RollingBack {
        detail: String,
    },
    Draining {
        in_use: u64,
        left: Duration,
    },
    /// The generation's successor does not serve on the node yet.
    StillServing,
    Removing {
        in_use: u64,
    },
    /// The node gives the app back as soon as another one serves it.
    AwaitingReplacement,
    /// The node joins the rollout once the stable generation is healthy on it.
    StableFirst,
    /// Nodes cannot join during a rollout while some member is older than 0.3.
    OlderMembers,
    NoCapacity {
        reason: String,
    },
}

impl WaitReason {
    /// Whether the wait is for a user, for another app or for a certificate authority, and so may last as long as it likes.
    pub(super) fn is_external(&self) -> bool {
        matches!(self, Self::Promotion | Self::HostHandover { .. } | Self::Certificate { .. })
    }
}

impl WaitStatus {
    pub(crate) fn app(&self) -> &AppName {
        &self.app
    }

    pub(crate) fn display<'a>(&'a self, fleet: &'a Fleet) -> impl fmt::Display + 'a {
        WaitStatusDisplay { waiting: self, fleet }
    }
}

struct WaitStatusDisplay<'a> {
    waiting: &'a WaitStatus,
    fleet: &'a Fleet,
}

impl fmt::Display for WaitStatusDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WaitStatus { generation, node, reason, .. } = self.waiting;
        write!(f, "node {}: ", self.fleet.node_name(*node))?;
        match reason {
            WaitReason::Down => write!(f, "down; it gets generation {generation} when it returns"),
            WaitReason::DownDuringShift { left } => {
                let left = ceil_seconds(*left);
                write!(f, "went down while it took generation {generation}, {left} s are left to return")
            }
            WaitReason::NoReportYet => write!(f, "not heard of yet by the new leader"),
            WaitReason::Preparing { detail } => {
                write!(f, "generation {generation} prepares{}", detail_suffix(detail))
            }
            WaitReason::SpecMismatch => write!(f, "generation {generation} was made from another spec"),
            WaitReason::OthersNotReady => {
                write!(f, "generation {generation} ready, waiting for all nodes to be ready")
            }
            WaitReason::WaveFull => write!(f, "generation {generation} ready, waiting for its turn"),
            WaitReason::LastReplica => {
                write!(f, "generation {generation} ready, but no other node serves the app now")
            }
            WaitReason::NotReady { detail } => {
                write!(f, "generation {generation} is not ready any more{}", detail_suffix(detail))
            }
            WaitReason::Shifting { detail } => {
                write!(f, "generation {generation} asked to serve{}", detail_suffix(detail))
            }
            WaitReason::Baking { left, required, percent } => {
                let (left, required) = (ceil_seconds(*left), ceil_seconds(*required));
                let at = if *percent == 100 { "ready".to_owned() } else { format!("at {percent} %") };
                write!(f, "generation {generation} {at}, waiting for {left} s of {required} s bake")
            }
            WaitReason::Canaries => write!(f, "generation {generation} ready, waiting for the canaries"),
            WaitReason::OthersBaking => {
                write!(f, "generation {generation} did well, waiting for the nodes beside it")
            }
            WaitReason::Promotion => {
                write!(f, "generation {generation} waits to be promoted: `flotilla rollout promote`")
            }
            WaitReason::ShiftLimit => {
                write!(f, "generation {generation} ready, waiting until fewer apps shift")
            }
            WaitReason::HostHandover { host, to } => {
                write!(f, "generation {generation} ready, waiting until app `{to}` serves the host `{host}`")
            }
            WaitReason::Certificate { host, reason } => {
                write!(f, "generation {generation} waits for a certificate for {host}: {reason}")
            }
            WaitReason::Gate { sampled, required, left } => {
                let left = ceil_seconds(*left);
                write!(f, "gate: {sampled} of {required} requests sampled, for {left} s more at most")
            }
            WaitReason::Silent { description, left } => {
                write!(f, "gate: {description}; it goes back in {} s if that lasts", ceil_seconds(*left))
            }
            WaitReason::Unhealthy { detail } => {
                write!(
                    f,
                    "generation {generation} serves, and its bake begins again{}",
                    detail_suffix(detail)
                )
            }
            WaitReason::RollingBack { detail } => {
                write!(f, "generation {generation} asked to serve again{}", detail_suffix(detail))
            }
            WaitReason::Draining { in_use, left } => {
                let left = ceil_seconds(*left);
                write!(f, "generation {generation} drains, {in_use} in use, for {left} s at most")
            }
            WaitReason::StillServing => {
                write!(f, "generation {generation} serves until its successor does")
            }
            WaitReason::Removing { in_use } => write!(f, "generation {generation} goes, {in_use} in use"),
            WaitReason::AwaitingReplacement => {
                write!(f, "gives generation {generation} back once another node serves the app")
            }
            WaitReason::StableFirst => {
                write!(f, "prepares generation {generation} once the stable version is healthy on it")
            }
            WaitReason::OlderMembers => write!(
                f,
                "cannot get generation {generation} during the rollout until all members run 0.3 or later"
            ),
            WaitReason::NoCapacity { reason } => write!(f, "no room for generation {generation}: {reason}"),
        }
    }
}

fn detail_suffix(detail: &str) -> String {
    if detail.is_empty() { String::new() } else { format!(": {detail}") }
}

/// Whole seconds, rounded up: nothing that is waited for has 0 s left.
pub(super) fn ceil_seconds(duration: Duration) -> u64 {
    duration.as_secs() + u64::from(duration.subsec_nanos() > 0)
}

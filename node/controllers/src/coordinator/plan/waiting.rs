//! The reasons why a rollout is waiting, as shown by `rollout status`.

use std::{fmt, time::Duration};

use flotilla_raft_store::{Fleet, GenerationId, NodeId, Promotion, Rollout, RolloutState};
use flotilla_spec::AppName;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitStatus {
    pub(super) app: AppName,
    pub(super) generation: GenerationId,
    pub(super) node: NodeId,
    pub(super) reason: WaitReason,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitReason {
    Down,
    /// The node went down while shifting traffic to the new config generation, possibly because of that generation.
    DownDuringShift {
        left: Duration,
    },
    /// The rollout is waiting because the leader is new and has not received a status report from the node yet.
    NoReportYet,
    Preparing {
        detail: String,
    },
    /// The rollout is waiting because the digest of the app spec that the node compiled differs from the digest in the
    /// cluster state.
    SpecMismatch,
    /// The rollout is waiting because all its nodes must be ready before the first one shifts traffic to the new config
    /// generation.
    OthersNotReady,
    /// The rollout is waiting because the maximum number of nodes are already shifting traffic to the new config
    /// generation.
    WaveFull,
    /// The rollout is waiting to update this node, because it has not finished on the canary nodes yet.
    Canaries,
    /// The rollout is waiting because the new config generation has passed its observation period on this node, but not
    /// yet on the other nodes that are updated in the same batch.
    OthersBaking,
    /// The rollout is waiting for a user to promote the app's new version.
    Promotion,
    /// The rollout waits because the maximum number of apps are already shifting traffic to a new config generation.
    ShiftLimit,
    /// The rollout is waiting for another app to take over one of this app's host names, so that the host is never left
    /// without an app to serve it.
    HostHandover {
        host: String,
        to: AppName,
    },
    /// A managed HAProxy still sends PROXY headers, which the new generation would read as the client's data.
    ProxyHeader {
        balancer: String,
    },
    /// The rollout waits for a TLS certificate that the app needs, which has been ordered but not issued yet.
    Certificate {
        host: String,
        reason: String,
    },
    /// The observation period for a rollout's new config generation has elapsed, but there were too few requests to
    /// decide whether that generation is healthy.
    Gate {
        sampled: u64,
        required: u64,
        left: Duration,
    },
    /// The rollout is waiting for a node on which the new config generation was ready earlier, but no longer is.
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
    /// The rollout is waiting because the new config generation is unhealthy on the node. Once it recovers, the
    /// rollout's observation period on that node starts again.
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
    /// The rollout is waiting to drain the app's old configuration on a node, because the new configuration is not
    /// serving there yet.
    StillServing,
    Removing {
        in_use: u64,
    },
    /// The rollout is waiting because the app is moving off this node, which must keep running it until the replacement
    /// node serves it.
    AwaitingReplacement,
    /// The app is moving off this node, but its clients could not yet reach it on another.
    Handover {
        reason: String,
    },
    /// The node is not part of the app's rollout yet, because it must first run the app's previous config generation
    /// and report it as healthy.
    StableFirst,
    /// The version waits for the rollout of an older one.
    Queued {
        behind: GenerationId,
    },
    NoCapacity {
        reason: String,
    },
}

impl WaitReason {
    /// Whether the rollout is waiting for another app or a CA. The progress deadline does not apply to such waits.
    pub(super) fn is_external(&self) -> bool {
        matches!(self, Self::HostHandover { .. } | Self::Certificate { .. })
    }

    /// Whether a node has yet to pass a step, so that it is too early to ask for a promotion.
    pub(super) fn precedes_promotion(&self) -> bool {
        matches!(
            self,
            Self::Shifting { .. }
                | Self::Baking { .. }
                | Self::Gate { .. }
                | Self::Unhealthy { .. }
                | Self::DownDuringShift { .. }
        )
    }
}

impl WaitStatus {
    #[cfg(test)]
    pub(crate) fn new(app: AppName, generation: GenerationId, node: NodeId, reason: WaitReason) -> Self {
        Self { app, generation, node, reason }
    }

    pub fn app(&self) -> &AppName {
        &self.app
    }

    pub fn generation(&self) -> GenerationId {
        self.generation
    }

    pub fn awaits_promotion(&self) -> bool {
        self.reason == WaitReason::Promotion
    }

    /// Whether the app is to leave the node, and has no successor yet.
    pub(crate) fn is_move(&self) -> bool {
        matches!(self.reason, WaitReason::Handover { .. } | WaitReason::AwaitingReplacement)
    }

    /// Whether the plan that this is from preceded a promotion or a rollback.
    pub fn is_outdated(&self, rollout: &Rollout) -> bool {
        let is_cleanup = matches!(
            self.reason,
            WaitReason::Draining { .. }
                | WaitReason::StillServing
                | WaitReason::Removing { .. }
                | WaitReason::AwaitingReplacement
        );
        let is_caution = matches!(
            self.reason,
            WaitReason::Queued { .. }
                | WaitReason::OthersNotReady
                | WaitReason::WaveFull
                | WaitReason::Canaries
                | WaitReason::Baking { .. }
                | WaitReason::OthersBaking
                | WaitReason::Gate { .. }
        );
        (self.awaits_promotion() && rollout.promotion >= Promotion::Promoted)
            || (is_caution && rollout.promotion == Promotion::Full)
            || (rollout.state == RolloutState::RollingBack
                && rollout.from != Some(self.generation)
                && !is_cleanup)
    }

    /// Describes the fault that blocks a rollout on a node. Returns `None` if the delay is a normal part of the
    /// rollout, or only results from another delay.
    pub(crate) fn blocker(&self, fleet: &Fleet) -> Option<String> {
        let node = fleet.node_name(self.node);
        match &self.reason {
            WaitReason::Preparing { detail }
            | WaitReason::NotReady { detail }
            | WaitReason::Shifting { detail }
            | WaitReason::Unhealthy { detail } => {
                Some(format!("node {node} is not ready{}", detail_suffix(detail)))
            }
            WaitReason::SpecMismatch => Some(format!("node {node} has built a different spec")),
            WaitReason::HostHandover { host, to } => {
                Some(format!("app {to} does not serve the host {host} yet"))
            }
            WaitReason::Handover { reason } => Some(format!("node {node} keeps the app, because {reason}")),
            WaitReason::AwaitingReplacement => {
                Some(format!("node {node} keeps the app until another node serves it"))
            }
            WaitReason::NoCapacity { reason } => Some(format!("the app cannot be placed: {reason}")),
            // A failed order is a problem of its own.
            WaitReason::Certificate { host, reason } => {
                let has_failed = fleet.orders.get(host).is_some_and(|order| order.problem.is_some());
                (!has_failed).then(|| format!("there is no certificate for {host}: {reason}"))
            }
            WaitReason::Down
            | WaitReason::DownDuringShift { .. }
            | WaitReason::NoReportYet
            | WaitReason::OthersNotReady
            | WaitReason::WaveFull
            | WaitReason::Canaries
            | WaitReason::OthersBaking
            | WaitReason::Promotion
            | WaitReason::ShiftLimit
            | WaitReason::ProxyHeader { .. }
            | WaitReason::Gate { .. }
            | WaitReason::Baking { .. }
            | WaitReason::RollingBack { .. }
            | WaitReason::Draining { .. }
            | WaitReason::StillServing
            | WaitReason::Removing { .. }
            | WaitReason::StableFirst
            | WaitReason::Queued { .. } => None,
        }
    }

    pub fn display<'a>(&'a self, fleet: &'a Fleet) -> impl fmt::Display + 'a {
        WaitStatusDisplay { waiting: self, fleet }
    }
}

struct WaitStatusDisplay<'a> {
    waiting: &'a WaitStatus,
    fleet: &'a Fleet,
}

impl fmt::Display for WaitStatusDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WaitStatus { app, generation, node, reason } = self.waiting;
        let version = self.fleet.version_name(app, *generation);
        write!(f, "node {}: ", self.fleet.node_name(*node))?;
        match reason {
            WaitReason::Down => write!(f, "down; it gets {version} when it returns"),
            WaitReason::DownDuringShift { left } => {
                let left = ceil_seconds(*left);
                write!(f, "went down while shifting to {version}, {left} s left to recover")
            }
            WaitReason::Queued { behind } => {
                write!(f, "{version} waits for the rollout of {}", self.fleet.version_name(app, *behind))
            }
            WaitReason::NoReportYet => write!(f, "has not reported to the new leader yet"),
            WaitReason::Preparing { detail } => {
                write!(f, "preparing {version}{}", detail_suffix(detail))
            }
            WaitReason::SpecMismatch => write!(f, "{version} was built from a different spec"),
            WaitReason::OthersNotReady => {
                write!(f, "{version} ready, waiting for all nodes to be ready")
            }
            WaitReason::WaveFull => write!(f, "{version} ready, waiting for its turn"),
            WaitReason::NotReady { detail } => {
                write!(f, "{version} is not ready any more{}", detail_suffix(detail))
            }
            WaitReason::Shifting { detail } => {
                write!(f, "shifting traffic to {version}{}", detail_suffix(detail))
            }
            WaitReason::Baking { left, required, percent } => {
                let (left, required) = (ceil_seconds(*left), ceil_seconds(*required));
                let at = if *percent == 100 { "ready".to_owned() } else { format!("at {percent} %") };
                write!(f, "{version} {at}, waiting for {left} s of {required} s bake")
            }
            WaitReason::Canaries => write!(f, "{version} ready, waiting for the canaries"),
            WaitReason::OthersBaking => {
                write!(f, "{version} passed its bake, waiting for other nodes")
            }
            WaitReason::Promotion => {
                write!(f, "{version} waits to be promoted: `flotilla rollout promote {app}`")
            }
            WaitReason::ShiftLimit => {
                write!(f, "{version} ready, waiting for other apps' rollouts")
            }
            WaitReason::HostHandover { host, to } => {
                write!(f, "{version} ready, waiting until app `{to}` serves the host `{host}`")
            }
            WaitReason::ProxyHeader { balancer } => {
                write!(f, "{version} ready, waiting until balancer {balancer} stops sending PROXY headers")
            }
            WaitReason::Certificate { host, reason } => {
                write!(f, "{version} waits for a certificate for {host} (no deadline): {reason}")
            }
            WaitReason::Gate { sampled, required, left } => {
                let left = ceil_seconds(*left);
                write!(f, "gate: {sampled} of {required} requests sampled, waiting up to {left} s more")
            }
            WaitReason::Unhealthy { detail } => {
                write!(f, "{version} is unhealthy, restarting its bake{}", detail_suffix(detail))
            }
            WaitReason::RollingBack { detail } => {
                write!(f, "rolling back to {version}{}", detail_suffix(detail))
            }
            WaitReason::Draining { in_use, left } => {
                let left = ceil_seconds(*left);
                write!(f, "draining {version}, {in_use} in use, up to {left} s left")
            }
            WaitReason::StillServing => {
                write!(f, "{version} keeps serving until its successor takes over")
            }
            WaitReason::Removing { in_use } => write!(f, "removing {version}, {in_use} in use"),
            WaitReason::AwaitingReplacement => {
                write!(f, "keeps {version} until another node serves the app")
            }
            WaitReason::Handover { reason } => write!(f, "keeps the app, because {reason}"),
            WaitReason::StableFirst => {
                write!(f, "prepares {version} once the stable version is healthy on it")
            }
            WaitReason::NoCapacity { reason } => write!(f, "cannot place {version}: {reason}"),
        }
    }
}

fn detail_suffix(detail: &str) -> String {
    if detail.is_empty() { String::new() } else { format!(": {detail}") }
}

/// Converts a duration to whole seconds, rounded up, so that a rollout that is still waiting never shows 0 s left.
pub(super) fn ceil_seconds(duration: Duration) -> u64 {
    duration.as_secs() + u64::from(duration.subsec_nanos() > 0)
}

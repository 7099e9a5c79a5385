//! Rollout settings: how a new version of an app's configuration replaces the old one on the nodes.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use crate::units;

/// How a new generation of an app is rolled out.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rollout {
    pub strategy: RolloutStrategy,
    /// How many nodes a rollout switches to the new config generation at the same time. Holds a plain node count, or
    /// any other [`MaxParallel`] setting encoded as an integer with `into()`; [`Rollout::parallelism`] decodes it.
    #[serde(deserialize_with = "max_parallel")]
    pub max_parallel: u32,
    /// Number of canary nodes; 0 = the default of the rollout strategy. Canaries shift traffic to the new config
    /// generation before all other nodes do, in the configured percentage steps.
    pub canary: u32,
    /// The successive shares of a node's traffic that the new generation receives, as percentages that increase to 100.
    /// They apply to the canary nodes, or to every node if there are none.
    pub steps: Vec<u8>,
    /// How long a node must stay ready with the new config generation before the rollout continues. This is also the
    /// window over which the rollout's error and latency thresholds (`abort_on`) are evaluated, so zero disables them.
    /// There is no such wait if no generation served before.
    #[serde(deserialize_with = "units::duration")]
    pub min_healthy: Duration,
    /// Number of targets that must have passed their health checks on a node before a rollout counts the new generation
    /// as ready there.
    pub min_healthy_targets: u32,
    /// How long a node may take to become ready; after that the rollout fails.
    #[serde(deserialize_with = "units::duration")]
    pub healthy_deadline: Duration,
    /// How long a rollout may make no progress; after that it fails.
    #[serde(deserialize_with = "units::duration")]
    pub progress_deadline: Duration,
    /// How long sessions may drain after their app or port is removed.
    #[serde(deserialize_with = "units::duration")]
    pub drain: Duration,
    /// Whether the rollout continues automatically. If not, it waits for a user to run `rollout promote` once the
    /// canary nodes are updated and, if traffic is shifted in several increments, before the last one.
    pub auto_promote: bool,
    /// Whether a failed rollout is rolled back automatically.
    pub auto_rollback: bool,
    /// Error and latency thresholds that abort the rollout.
    pub abort_on: AbortOn,
}

/// How many nodes a rollout updates at the same time.  [`Rollout::max_parallel`] stores it in a `u32`: 0 is `Auto`, the
/// highest 256 values are percentages, and all others are numbers of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MaxParallel {
    /// The rollout updates one node first, then a quarter of the app's nodes at a time.
    #[default]
    Auto,
    Nodes(u32),
    /// The percentage of the app's nodes to update at a time, rounded down, but at least one node.
    Percent(u8),
}

impl MaxParallel {
    /// Base value for encoding a rollout's `max_parallel` setting (how many nodes update at once) as a `u32` when it is
    /// a percentage. N percent is encoded as this base plus N.
    pub(crate) const PERCENT_BASE: u32 = u32::MAX - 255;
}

impl From<u32> for MaxParallel {
    fn from(encoded: u32) -> Self {
        match encoded {
            0 => Self::Auto,
            1..Self::PERCENT_BASE => Self::Nodes(encoded),
            Self::PERCENT_BASE.. => Self::Percent(encoded.to_le_bytes()[0]),
        }
    }
}

impl From<MaxParallel> for u32 {
    fn from(value: MaxParallel) -> Self {
        match value {
            MaxParallel::Auto => 0,
            // Zero nodes must fail validation, not turn into `Auto`.
            MaxParallel::Nodes(0) => MaxParallel::PERCENT_BASE,
            MaxParallel::Nodes(nodes) => nodes.min(MaxParallel::PERCENT_BASE - 1),
            MaxParallel::Percent(percent) => MaxParallel::PERCENT_BASE + Self::from(percent),
        }
    }
}

fn max_parallel<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    MaxParallel::deserialize(deserializer).map(u32::from)
}

/// Order in which nodes switch to an app's new config generation during a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutStrategy {
    /// Rolling update: nodes switch to the app's new configuration in batches, whose size is set by `max_parallel`.
    #[default]
    Rolling,
    /// A rolling update that starts with one canary node, or with as many as `canary` specifies.
    Canary,
    /// Blue-green deployment: the new generation is prepared on all nodes, which switch to it together after a manual
    /// promotion.
    BlueGreen,
    /// Rollout strategy in which the new config generation is prepared on all nodes, which then switch to it together.
    AllAtOnce,
}

/// Thresholds that abort a rollout: how much worse the new config generation may perform than the old one over the same
/// period. Problems that affect both generations do not count.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AbortOn {
    /// The rollout is aborted if the new config generation's rate of 5xx responses, connections that found no target,
    /// or reset sessions exceeds the old generation's by more than this many percentage points; 0 = off.
    pub error_percent: u32,
    /// Maximum p99 response time of the new generation during a rollout, enforced only if the old generation is faster;
    /// zero = off.
    #[serde(deserialize_with = "units::duration")]
    pub p99: Duration,
    /// Minimum number of requests or TCP sessions needed to judge a new config generation at one traffic percentage of
    /// a rollout. With fewer, the observation period (`min_healthy`) is extended to at most three times its length,
    /// unless there is no traffic at all.
    pub min_requests: u32,
}

impl Default for Rollout {
    fn default() -> Self {
        Self {
            strategy: RolloutStrategy::Rolling,
            max_parallel: MaxParallel::Auto.into(),
            canary: 0,
            steps: vec![100],
            min_healthy: Duration::from_secs(10),
            min_healthy_targets: 1,
            healthy_deadline: Duration::from_secs(300),
            progress_deadline: Duration::from_secs(600),
            drain: Duration::from_secs(30),
            auto_promote: true,
            auto_rollback: true,
            abort_on: AbortOn::default(),
        }
    }
}

impl Default for AbortOn {
    fn default() -> Self {
        Self { error_percent: 5, p99: Duration::ZERO, min_requests: 100 }
    }
}

impl Rollout {
    /// Returns how many nodes a rollout updates at the same time, decoded from `max_parallel`.
    pub fn parallelism(&self) -> MaxParallel {
        self.max_parallel.into()
    }

    /// Returns the number of canary nodes, which switch to the new generation before all others.
    pub fn canaries(&self) -> u32 {
        match self.strategy {
            RolloutStrategy::Rolling => self.canary,
            RolloutStrategy::Canary => self.canary.max(1),
            RolloutStrategy::BlueGreen | RolloutStrategy::AllAtOnce => 0,
        }
    }
}

//! Rollout settings: how a new version of an app's configuration replaces the old one on the nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::table::{OFF, Table, days, millis, secs};

/// How a new generation of an app is rolled out.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Rollout {
    /// Order in which nodes shift.
    #[setting(or = r#""canary", "blue_green", "all_at_once""#)]
    pub strategy: RolloutStrategy,
    /// Nodes that are updated at a time; auto = one, then 25%.
    #[setting(or = r#"3, "10%""#)]
    pub max_parallel: MaxParallel,
    /// Nodes that go through the steps first; 0 = the default of the strategy.
    #[setting(range = 0..=10_000)]
    pub canary: u32,
    /// Percentages of a node's clients, or of connections behind one address.
    ///
    /// They increase to 100, and apply to the canary nodes, or to every node if there are none.
    #[setting(default = vec![100])]
    pub steps: Vec<u8>,
    /// How long each wave bakes; if unset, only the first does, and each of the `steps`.
    ///
    /// Zero also turns `abort_on` off. A first version does not bake.
    #[setting(range = OFF..=days(30), shown_default = r#""10s""#)]
    pub min_healthy: Option<Duration>,
    /// Targets that must pass their checks on a node, even if they fail in the served version too; 0 = do not wait for any.
    #[setting(example = "2")]
    pub min_healthy_targets: Option<u32>,
    /// Maximum time for a node to become ready; if unset, a first version has none.
    #[setting(range = millis(1)..=days(30), shown_default = r#""5m""#)]
    pub healthy_deadline: Option<Duration>,
    /// Maximum time without progress.
    #[setting(default = secs(600), range = millis(1)..=days(30))]
    pub progress_deadline: Duration,
    /// How long sessions may outlive an app or port that is removed.
    #[setting(default = secs(30), range = OFF..=days(30))]
    pub drain: Duration,
    /// `false`: waits for `flotilla rollout promote`.
    ///
    /// The wait is after the canary nodes and, with several steps, before the last one.
    #[setting(default = true)]
    pub auto_promote: bool,
    /// `false`: a failed rollout is not rolled back automatically.
    #[setting(default = true)]
    pub auto_rollback: bool,
    /// Abort if the new generation performs worse than the old one over the same period.
    #[setting(table)]
    pub abort_on: AbortOn,
}

/// How many nodes a rollout updates at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MaxParallel {
    /// The rollout updates one node first, then a quarter of the app's nodes at a time.
    #[default]
    Auto,
    Nodes(u32),
    /// The percentage of the app's nodes to update at a time, rounded down, but at least one node.
    Percent(u8),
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
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct AbortOn {
    /// Percentage points by which more requests may fail or hang; 0 = off.
    #[setting(default = 5, range = 0..=100)]
    pub error_percent: u32,
    /// Limit for the 99th percentile of the response time; 0s = off.
    ///
    /// It applies only if the old generation is faster.
    #[setting(range = OFF..=days(30))]
    pub p99: Duration,
    /// Extends a bake that has had some requests, but fewer, to at most three times its length.
    #[setting(range = 1..=1_000_000, example = "100")]
    pub min_requests: Option<u32>,
}

impl Rollout {
    /// Returns the length of a bake.
    pub fn bake(&self) -> Duration {
        self.min_healthy.unwrap_or(secs(10))
    }

    /// Returns the time that a node has to become ready.
    pub fn deadline(&self) -> Duration {
        self.healthy_deadline.unwrap_or(secs(300))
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

//! Which nodes carry an app.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::units;

/// Choice of the nodes that carry an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    pub replicas: Replicas,
    /// Regions whose nodes may carry the app. Empty: any.
    pub regions: Vec<String>,
    /// Unit over which the replicas are spread.
    pub spread: Spread,
    /// Labels that a node must have.
    pub require: BTreeMap<String, String>,
    /// Number of replicas that follows the load, instead of a fixed one; `None` = off.
    pub autoscale: Option<Autoscale>,
}

/// Settings that let the number of replicas follow the load. If several targets are set, the one that needs the most
/// replicas decides.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Autoscale {
    /// Smallest number of replicas.
    #[serde(default = "Autoscale::default_min")]
    pub min: u32,
    /// Largest number of replicas.
    pub max: u32,
    /// Open connections per replica.
    #[serde(default)]
    pub target_connections: Option<u32>,
    /// HTTP requests or new TCP connections per second, per replica.
    #[serde(default)]
    pub target_requests_per_second: Option<u32>,
    /// Percentage of the processors that the node's process may use, averaged over the app's nodes.
    #[serde(default)]
    pub target_cpu_percent: Option<u32>,
    /// Shortest time between two changes. Replicas are removed only after the load has been low for this long.
    #[serde(default = "Autoscale::default_cooldown", deserialize_with = "units::duration")]
    pub cooldown: Duration,
}

/// Number of nodes that carry the app, written as `"all"` or a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicas {
    #[default]
    All,
    Count(u32),
}

/// Unit over which replicas are spread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Spread {
    #[default]
    Zone,
    Node,
}

impl Autoscale {
    pub(crate) fn default_min() -> u32 {
        1
    }

    pub(crate) fn default_cooldown() -> Duration {
        Duration::from_secs(60)
    }
}

//! Placement: which nodes run an app.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::table::{OFF, Table, days, secs};

/// Placement rules of an app, which select the cluster nodes that run it.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Placement {
    /// `3`: number of nodes.
    pub replicas: Replicas,
    /// Regions whose nodes may run the app; default: any.
    #[setting(example = r#"["fra"]"#)]
    pub regions: Vec<String>,
    /// `"node"`: replicas are spread over nodes instead of zones.
    pub spread: Spread,
    /// Labels that a node must have.
    #[setting(example = r#"disk = "ssd""#)]
    pub require: BTreeMap<String, String>,
    /// Instead of replicas; set at least one of the target_… fields.
    #[setting(table)]
    pub autoscale: Option<Autoscale>,
}

/// Autoscaling settings. If several target values are set, the one that requires the most replicas wins.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Autoscale {
    /// Maximum number of replicas.
    #[setting(no_default, range = 1..=10_000, example = "10")]
    pub max: u32,
    /// Minimum number of replicas.
    #[setting(default = 1, range = 1..=10_000)]
    pub min: u32,
    /// Open connections, per replica.
    #[setting(range = 1..=1_000_000_000, example = "5000")]
    pub target_connections: Option<u32>,
    /// HTTP requests or new TCP connections, per replica.
    #[setting(range = 1..=1_000_000_000, example = "2000")]
    pub target_requests_per_second: Option<u32>,
    /// CPU usage of the node's process, averaged over the nodes of the app.
    #[setting(range = 1..=100, example = "60")]
    pub target_cpu_percent: Option<u32>,
    /// Minimum time between two changes.
    ///
    /// Replicas are removed only after the load has been low for this long.
    #[setting(default = secs(60), range = OFF..=days(30))]
    pub cooldown: Duration,
}

/// Number of nodes that run the app, written as `"all"` or a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicas {
    #[default]
    All,
    Count(u32),
}

/// The failure domain that an app's replicas are spread across: zones or nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Spread {
    #[default]
    Zone,
    Node,
}

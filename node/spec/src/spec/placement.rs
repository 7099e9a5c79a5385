//! Placement: which nodes run an app.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::units;

/// Placement rules of an app, which select the cluster nodes that run it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    pub replicas: Replicas,
    /// Regions whose nodes may run the app. Empty: any.
    pub regions: Vec<String>,
    /// The failure domain that replicas are spread across.
    pub spread: Spread,
    /// Labels that a node must have to run the app.
    pub require: BTreeMap<String, String>,
    /// Scales the number of replicas with the load, instead of using a fixed number; `None` = off.
    pub autoscale: Option<Autoscale>,
}

/// Autoscaling settings. If several target values are set, the one that requires the most replicas wins.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Autoscale {
    /// Minimum number of replicas that autoscaling keeps for the app.
    #[serde(default = "Autoscale::default_min")]
    pub min: u32,
    /// Maximum number of replicas that autoscaling may run for the app.
    pub max: u32,
    /// Autoscaling target: the number of open connections per replica of the app.
    #[serde(default)]
    pub target_connections: Option<u32>,
    /// Target rate of HTTP requests or new TCP connections per second, per replica.
    #[serde(default)]
    pub target_requests_per_second: Option<u32>,
    /// Target CPU utilization of the node's process in percent, averaged over the app's nodes.
    #[serde(default)]
    pub target_cpu_percent: Option<u32>,
    /// Minimum time between two autoscaling changes. Replicas are removed only after the load has been low for this
    /// long.
    #[serde(default = "Autoscale::default_cooldown", deserialize_with = "units::duration")]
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

impl Autoscale {
    pub(crate) fn default_min() -> u32 {
        1
    }

    pub(crate) fn default_cooldown() -> Duration {
        Duration::from_secs(60)
    }
}

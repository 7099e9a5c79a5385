//! The level of detail of an app's metrics.

use serde::{Deserialize, Serialize};

use crate::table::Table;

/// Settings of an app's metrics.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Metrics {
    /// Also record request counts and durations per route or per target.
    #[setting(or = r#""route", "target""#)]
    pub detail: MetricsDetail,
}

/// The granularity of an app's metrics. Each level includes the previous ones, and needs more memory in every system
/// that stores the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricsDetail {
    #[default]
    App,
    /// The metrics detail level that adds request durations per route.
    Route,
    /// The metrics detail level that adds request counts and response latency per target.
    Target,
}

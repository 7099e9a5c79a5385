//! The level of detail of an app's metrics.

/// The level of detail of an app's metrics. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetricsDetail {
    #[default]
    App,
    /// Adds the request duration per route.
    Route,
    /// Adds the request count and the response time per target.
    Target,
}

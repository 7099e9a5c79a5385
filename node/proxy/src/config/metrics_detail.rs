//! How much the metrics of an app tell.

/// What the metrics of an app tell apart. Each value includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetricsDetail {
    #[default]
    App,
    /// How long requests take, for each route.
    Route,
    /// Requests and the time until the response, for each target.
    Target,
}

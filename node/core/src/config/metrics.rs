//! `[metrics]`: limits on metric cardinality.

use serde::Deserialize;

/// Default limit on the number of metric series. A scrape of this many series is about 20 MiB and takes about 100 ms.
const SERIES_MAX: usize = 200_000;

/// `[metrics]`: limits on the number of series in `/metrics`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetricsSection {
    /// Number of metric series at which further per-route and per-target series of apps with detailed metrics are
    /// aggregated under the label value `__other__`. Default: 200,000.
    pub series_max: Option<usize>,
}

impl MetricsSection {
    pub(super) fn series_max(&self) -> usize {
        self.series_max.unwrap_or(SERIES_MAX)
    }
}

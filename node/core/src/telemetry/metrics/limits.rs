//! The metrics of the apps' rate limits and concurrency limits, which are computed at scrape time.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{state::LimitKind, v1::Limit};
use flotilla_raft_store::Fleet;
use flotilla_spec::{AppName, MetricsDetail};
use metrics::{Key, Label};

use super::registry::Registry;

pub(super) const CONFIGURED: &str = "flotilla_limit_configured";
pub(super) const REQUESTS: &str = "flotilla_limit_requests_total";
pub(super) const IN_USE: &str = "flotilla_limit_in_use";
pub(super) const LEASED: &str = "flotilla_limit_leased";
pub(super) const TOP_KEY: &str = "flotilla_limit_top_key";
/// Number of keys that are exported as metrics for each rate or concurrency limit, starting with the most heavily
/// limited.
const TOP_KEYS: usize = 3;

/// Updates the metrics of the apps' rate and concurrency limits, and removes the series of limits and keys that no
/// longer exist.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; counts stay far below 2^53")]
pub(super) fn observe(registry: &Registry, fleet: &Fleet, limits: &[Limit]) {
    let values: BTreeMap<Key, u64> =
        limits.iter().flat_map(|limit| series(limit, exports_keys(fleet, &limit.app))).collect();
    // The counts of a rate limit start again when its settings change.
    let is_stale =
        |key: &Key, count| values.get(key).is_none_or(|value| key.name() == REQUESTS && *value < count);
    let readings = registry.read(&[CONFIGURED, REQUESTS, IN_USE, LEASED, TOP_KEY]);
    let stale: Vec<_> = readings.iter().filter(|reading| is_stale(&reading.key, reading.count())).collect();
    let keys: BTreeSet<&Key> = stale.iter().map(|reading| &reading.key).collect();
    for app in stale.iter().filter_map(|reading| reading.label("app")).collect::<BTreeSet<_>>() {
        registry.remove_stale(app, |key| !keys.contains(key));
    }
    for (key, value) in &values {
        match key.name() {
            REQUESTS => metrics::counter!(REQUESTS, key.labels()).absolute(*value),
            name => metrics::gauge!(name.to_owned(), key.labels()).set(*value as f64),
        }
    }
}

/// Whether an app exports metrics for its most frequently rate-limited keys. This is off by default, because the keys
/// become label values and are chosen by clients.
fn exports_keys(fleet: &Fleet, app: &str) -> bool {
    let app = AppName::parse(app).ok().and_then(|name| fleet.apps.get(&name));
    app.is_some_and(|app| app.spec.metrics.detail >= MetricsDetail::Route)
}

fn series(limit: &Limit, has_keys: bool) -> Vec<(Key, u64)> {
    let key = |name: &'static str, extra: Option<(&'static str, &str)>| {
        let labels =
            [("app", &*limit.app), ("kind", &limit.kind), ("name", &limit.name)].into_iter().chain(extra);
        Key::from_parts(
            name,
            labels.map(|(label, value)| Label::new(label, value.to_owned())).collect::<Vec<_>>(),
        )
    };
    let mut series = vec![(key(CONFIGURED, Some(("scope", &limit.scope))), limit.limit)];
    if limit.kind() == LimitKind::Rate {
        series.push((key(REQUESTS, Some(("result", "allowed"))), limit.allowed));
        series.push((key(REQUESTS, Some(("result", "exceeded"))), limit.exceeded));
    } else {
        series.push((key(IN_USE, None), limit.in_use));
        series.extend((limit.leased > 0).then(|| (key(LEASED, None), limit.leased)));
    }
    let top_keys = limit.top_keys.iter().take(if has_keys { TOP_KEYS } else { 0 });
    series.extend(top_keys.map(|top| (key(TOP_KEY, Some(("key", &top.key))), top.count)));
    series
}

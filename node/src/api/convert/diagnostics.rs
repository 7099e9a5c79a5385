//! Converts a node's diagnostic findings and traffic statistics to API messages. Performs no I/O.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_api::v1::{self, AppTotals, GenerationTally, TargetTraffic};
use flotilla_proxy::{AppLoad, GenerationStats};

use crate::{api::diagnostics::Finding, telemetry::metrics::MetricReading};

pub(crate) fn finding_to_pb(finding: Finding) -> v1::Finding {
    let Finding { is_problem, code, message, help } = finding;
    v1::Finding { is_problem, code: code.to_owned(), message, help, certificate: String::new() }
}

pub(crate) fn app_traffic_to_pb(
    stats: Vec<(Arc<str>, u64, GenerationStats)>,
    loads: Vec<AppLoad>,
    readings: &[MetricReading],
) -> Vec<AppTotals> {
    let mut apps: BTreeMap<String, AppTotals> = BTreeMap::new();
    for (app, generation, counters) in stats {
        let totals = apps.entry(app.to_string()).or_default();
        totals.generations.push(GenerationTally {
            app: String::new(),
            generation,
            requests: counters.requests,
            errors: counters.errors,
            unreached: counters.unreached,
            resets: counters.resets,
            latency: counters.latency.to_vec(),
            rejected: counters.rejected,
            cache_lookups: counters.cache_lookups,
            cache_hits: counters.cache_hits,
            ..GenerationTally::default()
        });
    }
    for AppLoad { app, connections, .. } in loads {
        if let Some(totals) = apps.get_mut(&*app) {
            totals.connections = connections;
        }
    }
    for reading in readings.iter().filter(|reading| reading.label("side") == Some("client")) {
        let Some(totals) = reading.label("app").and_then(|app| apps.get_mut(app)) else { continue };
        match reading.key.name() {
            "flotilla_received_bytes_total" => totals.received += reading.count(),
            "flotilla_sent_bytes_total" => totals.sent += reading.count(),
            _ => {}
        }
    }
    let with_names = |(app, traffic)| AppTotals { app, ..traffic };
    apps.into_iter().map(with_names).collect()
}

pub(crate) fn target_traffic_to_pb(readings: &[MetricReading]) -> Vec<TargetTraffic> {
    let mut targets: BTreeMap<(&str, &str), TargetTraffic> = BTreeMap::new();
    for reading in readings {
        let (Some(app), Some(target)) = (reading.label("app"), reading.label("target")) else { continue };
        let totals = targets.entry((app, target)).or_default();
        match (reading.key.name(), reading.label("result")) {
            ("flotilla_target_load", _) => totals.load += reading.count(),
            (_, Some("served")) => totals.served += reading.count(),
            (_, Some(_)) => totals.failed += reading.count(),
            (_, None) => {}
        }
    }
    let with_names = |((app, target), traffic): ((&str, &str), _)| TargetTraffic {
        app: app.to_owned(),
        target: target.to_owned(),
        ..traffic
    };
    targets.into_iter().map(with_names).collect()
}

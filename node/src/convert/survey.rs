//! What a node says about its traffic, for the API. PURE.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_api::v1::{self, AppTotals, GenerationTally, TargetTraffic};
use flotilla_proxy::{AppLoad, GenerationStats};

use crate::{metrics::Reading, survey::Finding};

pub(crate) fn finding_to_pb(finding: Finding) -> v1::Finding {
    let Finding { is_problem, code, message, help } = finding;
    v1::Finding { is_problem, code: code.to_owned(), message, help }
}

pub(crate) fn app_traffic_to_pb(
    tallies: Vec<(Arc<str>, u64, GenerationStats)>,
    loads: Vec<AppLoad>,
    readings: &[Reading],
) -> Vec<AppTotals> {
    let mut apps: BTreeMap<String, AppTotals> = BTreeMap::new();
    for (app, generation, tally) in tallies {
        let of_app = apps.entry(app.to_string()).or_default();
        of_app.generations.push(GenerationTally {
            app: String::new(),
            generation,
            requests: tally.requests,
            errors: tally.errors,
            unreached: tally.unreached,
            resets: tally.resets,
            latency: tally.latency.to_vec(),
            rejected: tally.rejected,
            ..GenerationTally::default()
        });
    }
    for AppLoad { app, connections, .. } in loads {
        if let Some(of_app) = apps.get_mut(&*app) {
            of_app.connections = connections;
        }
    }
    for reading in readings.iter().filter(|reading| reading.label("side") == Some("client")) {
        let Some(of_app) = reading.label("app").and_then(|app| apps.get_mut(app)) else { continue };
        match reading.key.name() {
            "flotilla_received_bytes_total" => of_app.received += reading.count(),
            "flotilla_sent_bytes_total" => of_app.sent += reading.count(),
            _ => {}
        }
    }
    let named = |(app, traffic)| AppTotals { app, ..traffic };
    apps.into_iter().map(named).collect()
}

pub(crate) fn target_traffic_to_pb(readings: &[Reading]) -> Vec<TargetTraffic> {
    let mut targets: BTreeMap<(&str, &str), TargetTraffic> = BTreeMap::new();
    for reading in readings {
        let (Some(app), Some(target)) = (reading.label("app"), reading.label("target")) else { continue };
        let of_target = targets.entry((app, target)).or_default();
        match (reading.key.name(), reading.label("result")) {
            ("flotilla_target_load", _) => of_target.load += reading.count(),
            (_, Some("served")) => of_target.served += reading.count(),
            (_, Some(_)) => of_target.failed += reading.count(),
            (_, None) => {}
        }
    }
    let named = |((app, target), traffic): ((&str, &str), _)| TargetTraffic {
        app: app.to_owned(),
        target: target.to_owned(),
        ..traffic
    };
    targets.into_iter().map(named).collect()
}

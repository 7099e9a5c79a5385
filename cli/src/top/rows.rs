//! Builds the table rows of `flotilla top`. Performs no I/O.

use flotilla_api::{
    state::TargetState,
    v1::{App, Target},
};
use serde_json::{Value, json};

use super::{
    Row, Sample, TopView, limits,
    rates::{TrafficStats, app_stats, target_stats},
};
use crate::{
    health,
    humanize::{bytes, printable},
    table::{TableCell, number, state, text},
};

const APP_COLUMNS: [&str; 12] =
    ["APP", "SUCCESS", "RPS", "P50", "P95", "P99", "CONNS", "IN", "OUT", "TARGETS", "VERSION", "CACHE"];
const NODE_COLUMNS: [&str; 12] =
    ["NODE", "SUCCESS", "RPS", "P50", "P95", "P99", "CONNS", "IN", "OUT", "CPU", "APPS", "STATE"];
const TARGET_COLUMNS: [&str; 7] = ["APP", "TARGET", "SUCCESS", "RPS", "IN FLIGHT", "WEIGHT", "STATE"];

pub(super) fn columns(view: TopView) -> &'static [&'static str] {
    match view {
        TopView::Apps => &APP_COLUMNS,
        TopView::Nodes => &NODE_COLUMNS,
        TopView::Targets => &TARGET_COLUMNS,
        TopView::Limits => &limits::COLUMNS,
    }
}

pub(super) fn json_kind(view: TopView) -> &'static str {
    match view {
        TopView::Apps => "AppTraffic",
        TopView::Nodes => "NodeTraffic",
        TopView::Targets => "TargetTraffic",
        TopView::Limits => "LimitUsage",
    }
}

pub(super) fn build(view: TopView, before: &Sample, now: &Sample) -> Vec<Row> {
    match view {
        TopView::Apps => app_rows(before, now),
        TopView::Nodes => node_rows(before, now),
        TopView::Targets => target_rows(before, now),
        TopView::Limits => {
            now.limits.iter().flat_map(|now| limits::rows(before.limits.as_ref(), now)).collect()
        }
    }
}

fn app_rows(before: &Sample, now: &Sample) -> Vec<Row> {
    let mut stats_by_key = app_stats(&before.surveys, &now.surveys, |_, app| app.app.clone());
    // No node reports an app whose nodes are all down.
    for app in &now.apps {
        stats_by_key.entry(app.name.clone()).or_default();
    }
    let row = |(name, stats): (String, TrafficStats)| {
        let app = now.apps.iter().find(|app| app.name == name);
        let app_targets: Vec<&Target> = now.targets.iter().filter(|target| target.app == name).collect();
        let up = app_targets.iter().filter(|target| target.state() == TargetState::Up).count();
        let mark = if up < app_targets.len() { " !" } else { "" };
        let targets_up = match app_targets.len() {
            0 => "-".to_owned(),
            all if app_targets.iter().all(|target| target.state() == TargetState::Unknown) => {
                format!("?/{all}")
            }
            all => format!("{up}/{all}{mark}"),
        };
        let generation = app.map(|app: &App| app.serving).filter(|serving| *serving > 0);
        let mut cells = vec![text(&name)];
        cells.extend(traffic_cells(&stats));
        cells.push(text(targets_up));
        let version = app.map(|app| app.serving_version).filter(|version| *version > 0);
        cells.push(number(version.map_or("-".to_owned(), |version| version.to_string())));
        cells.push(number(
            stats.cache_hit_percent().map_or("-".to_owned(), |percent| format!("{:.0}%", percent.floor())),
        ));
        let mut json = traffic_json(&stats);
        json["app"] = json!(name);
        json["targetsUp"] = json!(up);
        json["targets"] = json!(app_targets.len());
        json["version"] = json!(version);
        json["generation"] = json!(generation);
        Row { rate: stats.requests_per_second, cells, json }
    };
    stats_by_key.into_iter().map(row).collect()
}

fn node_rows(before: &Sample, now: &Sample) -> Vec<Row> {
    let mut stats_by_key = app_stats(&before.surveys, &now.surveys, |node, _| node.node.clone());
    let surveys = now.surveys.iter().filter(|survey| survey.silent.is_empty());
    let row = |survey: &flotilla_api::v1::NodeSurvey| {
        let stats = stats_by_key.remove(&survey.node).unwrap_or_default();
        // Use the node's total, which includes connections that are not assigned to an app yet.
        let mut stats = stats;
        stats.connections = survey.connections;
        let node = now.nodes.iter().find(|node| node.name == survey.node);
        let mut cells = vec![text(&survey.node)];
        cells.extend(traffic_cells(&stats));
        cells.push(number(node.map_or("-".to_owned(), |node| format!("{}%", node.cpu_percent))));
        cells.push(number(node.map_or("-".to_owned(), |node| node.apps.to_string())));
        cells.push(state(node.map_or("", health::node_state)));
        let mut json = traffic_json(&stats);
        json["node"] = json!(survey.node);
        json["cpuPercent"] = json!(node.map(|node| node.cpu_percent));
        json["apps"] = json!(node.map(|node| node.apps));
        json["state"] = json!(node.map(|node| &node.state));
        Row { rate: stats.requests_per_second, cells, json }
    };
    surveys.map(row).collect()
}

fn target_rows(before: &Sample, now: &Sample) -> Vec<Row> {
    let mut stats_by_key = target_stats(&before.surveys, &now.surveys);
    let row = |target: &Target| {
        let stats = stats_by_key.remove(&(target.app.clone(), target.target.clone())).unwrap_or_default();
        let cells = vec![
            text(&target.app),
            text(printable(&target.target)),
            number(format_success(&stats)),
            number(format_rate(stats.requests_per_second)),
            number(stats.in_flight.to_string()),
            number(target.weight.to_string()),
            state(&target.state),
        ];
        let json = json!({
            "app": target.app,
            "target": target.target,
            "successPercent": stats.success_percent(),
            "requestsPerSecond": stats.requests_per_second,
            "inFlight": stats.in_flight,
            "weight": target.weight,
            "state": target.state,
        });
        Row { rate: stats.requests_per_second, cells, json }
    };
    now.targets.iter().map(row).collect()
}

/// Returns the traffic statistics cells of a `flotilla top` table row, from the `SUCCESS` column to the `OUT` column.
fn traffic_cells(stats: &TrafficStats) -> [TableCell; 8] {
    let latency = |fraction| stats.quantile(fraction).map_or("-".to_owned(), format_duration);
    [
        number(format_success(stats)),
        number(format_rate(stats.requests_per_second)),
        number(latency(0.5)),
        number(latency(0.95)),
        number(latency(0.99)),
        number(stats.connections.to_string()),
        number(format_throughput(stats.received_bytes_per_second)),
        number(format_throughput(stats.sent_bytes_per_second)),
    ]
}

fn traffic_json(stats: &TrafficStats) -> Value {
    let millis = |fraction| stats.quantile(fraction).map(|seconds| seconds * 1000.0);
    json!({
        "successPercent": stats.success_percent(),
        "requestsPerSecond": stats.requests_per_second,
        "cacheHitPercent": stats.cache_hit_percent(),
        "p50Ms": millis(0.5),
        "p95Ms": millis(0.95),
        "p99Ms": millis(0.99),
        "connections": stats.connections,
        "receivedBytesPerSecond": stats.received_bytes_per_second,
        "sentBytesPerSecond": stats.sent_bytes_per_second,
    })
}

/// Formats the success rate with two decimals. It is never rounded up to 100% if any request failed.
fn format_success(stats: &TrafficStats) -> String {
    match stats.success_percent() {
        None => "-".to_owned(),
        Some(percent) if stats.failed > 0 => format!("{:.2}%", percent.min(99.99)),
        Some(_) => "100%".to_owned(),
    }
}

pub(super) fn format_rate(rate: f64) -> String {
    match rate {
        0.0 => "-".to_owned(),
        0.0..10.0 => format!("{rate:.1}"),
        _ => format!("{rate:.0}"),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate is never negative")]
fn format_throughput(rate: f64) -> String {
    if rate < 1.0 { "-".to_owned() } else { format!("{}/s", bytes(rate as u64)) }
}

fn format_duration(seconds: f64) -> String {
    match seconds {
        1.0.. => format!("{seconds:.1}s"),
        0.01.. => format!("{:.0}ms", seconds * 1000.0),
        _ => format!("{:.1}ms", seconds * 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_to_a_useful_precision() {
        assert_eq!([0.0, 0.25, 9.96, 1204.4].map(format_rate), ["-", "0.2", "10.0", "1204"]);
        assert_eq!([0.0021, 0.02, 2.5].map(format_duration), ["2.1ms", "20ms", "2.5s"]);
        assert_eq!([0.0, 2048.0].map(format_throughput), ["-", "2.0KiB/s"]);
        let stats = |requests, failed| TrafficStats { requests, failed, ..TrafficStats::default() };
        assert_eq!(format_success(&stats(1_000_000, 1)), "99.99%");
        assert_eq!(format_success(&stats(3, 0)), "100%");
        assert_eq!(format_success(&stats(0, 0)), "-");
    }
}

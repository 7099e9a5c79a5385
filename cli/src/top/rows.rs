//! The lines of `flotilla top`. PURE.

use flotilla_api::v1::{App, Target};
use serde_json::{Value, json};

use super::{
    Row, Sample, What,
    rates::{Flow, of_apps, of_targets},
};
use crate::{
    table::{Field, number, state, text},
    view::{bytes, printable},
};

const APPS: [&str; 11] =
    ["APP", "SUCCESS", "RPS", "P50", "P95", "P99", "CONNS", "IN", "OUT", "TARGETS", "GEN"];
const NODES: [&str; 12] =
    ["NODE", "SUCCESS", "RPS", "P50", "P95", "P99", "CONNS", "IN", "OUT", "CPU", "APPS", "STATE"];
const TARGETS: [&str; 7] = ["APP", "TARGET", "SUCCESS", "RPS", "IN FLIGHT", "WEIGHT", "STATE"];

pub(super) fn columns(what: What) -> &'static [&'static str] {
    match what {
        What::Apps => &APPS,
        What::Nodes => &NODES,
        What::Targets => &TARGETS,
    }
}

pub(super) fn kind(what: What) -> &'static str {
    match what {
        What::Apps => "AppTraffic",
        What::Nodes => "NodeTraffic",
        What::Targets => "TargetTraffic",
    }
}

pub(super) fn of(what: What, before: &Sample, now: &Sample) -> Vec<Row> {
    match what {
        What::Apps => apps(before, now),
        What::Nodes => nodes(before, now),
        What::Targets => targets(before, now),
    }
}

fn apps(before: &Sample, now: &Sample) -> Vec<Row> {
    let flows = of_apps(&before.surveys, &now.surveys, |_, app| app.app.clone());
    let row = |(name, flow): (String, Flow)| {
        let app = now.apps.iter().find(|app| app.name == name);
        let of_app: Vec<&Target> = now.targets.iter().filter(|target| target.app == name).collect();
        let up = of_app.iter().filter(|target| target.state == "up").count();
        let mark = if up < of_app.len() { " !" } else { "" };
        let known = match of_app.len() {
            0 => "-".to_owned(),
            all => format!("{up}/{all}{mark}"),
        };
        let generation = app.map(|app: &App| app.serving).filter(|serving| *serving > 0);
        let mut fields = vec![text(&name)];
        fields.extend(traffic(&flow));
        fields.push(text(known));
        fields.push(number(generation.map_or("-".to_owned(), |generation| generation.to_string())));
        let mut json = document(&flow);
        json["app"] = json!(name);
        json["targetsUp"] = json!(up);
        json["targets"] = json!(of_app.len());
        json["generation"] = json!(generation);
        Row { rate: flow.per_second, fields, json }
    };
    flows.into_iter().map(row).collect()
}

fn nodes(before: &Sample, now: &Sample) -> Vec<Row> {
    let mut flows = of_apps(&before.surveys, &now.surveys, |node, _| node.node.clone());
    let surveys = now.surveys.iter().filter(|survey| survey.silent.is_empty());
    let row = |survey: &flotilla_api::v1::NodeSurvey| {
        let flow = flows.remove(&survey.node).unwrap_or_default();
        // Connections that belong to no app yet count as well.
        let mut flow = flow;
        flow.connections = survey.connections;
        let node = now.nodes.iter().find(|node| node.name == survey.node);
        let mut fields = vec![text(&survey.node)];
        fields.extend(traffic(&flow));
        fields.push(number(node.map_or("-".to_owned(), |node| format!("{}%", node.cpu_percent))));
        fields.push(number(node.map_or("-".to_owned(), |node| node.apps.to_string())));
        fields.push(state(node.map_or("", |node| &node.state)));
        let mut json = document(&flow);
        json["node"] = json!(survey.node);
        json["cpuPercent"] = json!(node.map(|node| node.cpu_percent));
        json["apps"] = json!(node.map(|node| node.apps));
        json["state"] = json!(node.map(|node| &node.state));
        Row { rate: flow.per_second, fields, json }
    };
    surveys.map(row).collect()
}

fn targets(before: &Sample, now: &Sample) -> Vec<Row> {
    let mut flows = of_targets(&before.surveys, &now.surveys);
    let row = |target: &Target| {
        let flow = flows.remove(&(target.app.clone(), target.target.clone())).unwrap_or_default();
        let fields = vec![
            text(&target.app),
            text(printable(&target.target)),
            number(success(&flow)),
            number(per_second(flow.per_second)),
            number(flow.load.to_string()),
            number(target.weight.to_string()),
            state(&target.state),
        ];
        let json = json!({
            "app": target.app,
            "target": target.target,
            "successPercent": flow.success(),
            "requestsPerSecond": flow.per_second,
            "inFlight": flow.load,
            "weight": target.weight,
            "state": target.state,
        });
        Row { rate: flow.per_second, fields, json }
    };
    now.targets.iter().map(row).collect()
}

/// The traffic columns of a row, from `SUCCESS` to `OUT`.
fn traffic(flow: &Flow) -> [Field; 8] {
    let latency = |share| flow.quantile(share).map_or("-".to_owned(), duration);
    [
        number(success(flow)),
        number(per_second(flow.per_second)),
        number(latency(0.5)),
        number(latency(0.95)),
        number(latency(0.99)),
        number(flow.connections.to_string()),
        number(throughput(flow.received)),
        number(throughput(flow.sent)),
    ]
}

fn document(flow: &Flow) -> Value {
    let millis = |share| flow.quantile(share).map(|seconds| seconds * 1000.0);
    json!({
        "successPercent": flow.success(),
        "requestsPerSecond": flow.per_second,
        "p50Ms": millis(0.5),
        "p95Ms": millis(0.95),
        "p99Ms": millis(0.99),
        "connections": flow.connections,
        "receivedBytesPerSecond": flow.received,
        "sentBytesPerSecond": flow.sent,
    })
}

/// Two decimals, and never 100 % where something failed.
fn success(flow: &Flow) -> String {
    match flow.success() {
        None => "-".to_owned(),
        Some(percent) if flow.failed > 0 => format!("{:.2}%", percent.min(99.99)),
        Some(_) => "100%".to_owned(),
    }
}

fn per_second(rate: f64) -> String {
    match rate {
        0.0 => "-".to_owned(),
        0.0..10.0 => format!("{rate:.1}"),
        _ => format!("{rate:.0}"),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate is no less than 0")]
fn throughput(rate: f64) -> String {
    if rate < 1.0 { "-".to_owned() } else { format!("{}/s", bytes(rate as u64)) }
}

fn duration(seconds: f64) -> String {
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
    fn numbers_are_as_exact_as_people_need_them() {
        assert_eq!([0.0, 0.25, 9.96, 1204.4].map(per_second), ["-", "0.2", "10.0", "1204"]);
        assert_eq!([0.0021, 0.02, 2.5].map(duration), ["2.1ms", "20ms", "2.5s"]);
        assert_eq!([0.0, 2048.0].map(throughput), ["-", "2.0KiB/s"]);
        let flow = |requests, failed| Flow { requests, failed, ..Flow::default() };
        assert_eq!(success(&flow(1_000_000, 1)), "99.99%");
        assert_eq!(success(&flow(3, 0)), "100%");
        assert_eq!(success(&flow(0, 0)), "-");
    }
}

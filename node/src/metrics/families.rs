//! Every metric of the node beside those of the proxy, with its labels and its meaning, and the page about all of them.

use flotilla_proxy::metrics::families::{self as proxy, ANY, Family, counter, gauge, histogram};
use flotilla_spec::MetricsDetail;

use super::{
    REPLICAS_WANTED, TAP_SESSIONS,
    rollouts::{DURATION, PHASES},
};

type Label = (&'static str, &'static [&'static str]);

const APP: Label = ("app", ANY);
const BALANCER: Label = ("balancer", ANY);
const RUNTIME: Label = ("runtime", &["traffic", "control"]);

const FAMILIES: &[(&str, &[Family])] = &[
    (
        "The node and its cluster",
        &[
            gauge(
                "flotilla_build_info",
                &[("version", ANY), ("commit", ANY)],
                "The version that runs; always 1. `commit` is empty unless `FLOTILLA_COMMIT` was set when it was built, as \
                 `deploy/package` does",
            ),
            gauge("flotilla_apps", &[], "Apps in the fleet"),
            gauge(
                "flotilla_cluster_alarms",
                &[],
                "Alarms that this node knows of: replicas that differ, outdated or diverged stores, a split cluster",
            ),
            counter(
                "flotilla_acme_order_failures_total",
                &[("kind", &["first", "renewal"])],
                "Failed attempts of this leader to get a certificate from ACME",
            ),
            gauge(
                "flotilla_acme_orders_failing",
                &[("kind", &["first", "renewal"])],
                "Hosts whose last attempt to get a certificate has failed; `flotilla cert list` has the errors",
            ),
            gauge("flotilla_raft_has_leader", &[], "1 while this node hears a leader that has a majority"),
            gauge(
                "flotilla_raft_leader_unchanged_seconds",
                &[],
                "For how long this node has had the same leader, or none",
            ),
            gauge("flotilla_raft_is_leader", &[], "1 while this node leads"),
            gauge("flotilla_raft_voter", &[], "1 while this node votes"),
            gauge("flotilla_raft_voters", &[], "Voters in the membership this node knows"),
            gauge("flotilla_raft_term", &[], "The Raft term of this node"),
            gauge("flotilla_raft_log_index", &[], "Index of the last log entry of this node"),
            gauge(
                "flotilla_raft_commit_index",
                &[],
                "Index of the last log entry that a majority of the voters has, as far as this node knows",
            ),
            gauge("flotilla_raft_applied_index", &[], "Index of the last log entry applied on this node"),
            counter(
                "flotilla_raft_leader_changes_total",
                &[],
                "Times this node saw another leader than before",
            ),
            gauge(
                "flotilla_raft_peer_lag_entries",
                &[("peer", ANY)],
                "On the leader: log entries a peer has not got yet",
            ),
            counter(
                "flotilla_raft_proposals_total",
                &[("result", &["applied", "refused", "failed"])],
                "On the leader: changes by people and by the fleet itself; `failed` means that there was no answer",
            ),
            histogram(
                "flotilla_raft_commit_duration_seconds",
                &[],
                "On the leader: from a change to its effect",
            ),
            histogram(
                "flotilla_raft_fsync_duration_seconds",
                &[],
                "Time that the disk of the store takes to sync",
            ),
            gauge(
                "flotilla_raft_peer_rtt_seconds",
                &[("peer", ANY)],
                "On the leader: how long a peer took to answer the last message, its disk included",
            ),
            counter(
                "flotilla_raft_snapshots_total",
                &[("kind", &["made", "received"])],
                "Snapshots of the fleet",
            ),
            gauge(
                "flotilla_clock_skew_seconds",
                &[],
                "How far the time of day of this machine is ahead of the leader's, to about a second; negative when it is behind",
            ),
            gauge("flotilla_store_free_bytes", &[], "What the node may still write to the disk of its store"),
            gauge(
                "flotilla_store_takes_changes",
                &[],
                "0 while the disk of the store is full or fails; what the node serves it serves on",
            ),
            gauge("flotilla_store_size_bytes", &[], "Bytes of the log store and the snapshots on disk"),
            gauge(
                "flotilla_node_drain_phase",
                &[("phase", &["lame duck", "quiet", "draining", "empty", "cut"])],
                "1 in the phase that this node has reached in giving its traffic up; all 0 when it does not",
            ),
            gauge(
                "flotilla_config_last_apply_success_timestamp_seconds",
                &[],
                "When this node last began to serve a generation that the fleet asks for",
            ),
            counter(
                "flotilla_config_apply_failures_total",
                &[],
                "Generations that this node could not prepare or serve",
            ),
        ],
    ),
    (
        "The process",
        &[
            counter("process_cpu_seconds_total", &[], "Time that processors spent on the process"),
            gauge("process_open_fds", &[], "Open files and sockets"),
            gauge("process_max_fds", &[], "Files and sockets that may be open"),
            gauge("process_threads", &[], "Threads"),
            gauge("process_resident_memory_bytes", &[], "Memory in use, with files that are mapped"),
            gauge("process_virtual_memory_bytes", &[], "Address space in use"),
            gauge("process_start_time_seconds", &[], "When the process started, in seconds since 1970"),
            counter(
                "flotilla_admin_requests_total",
                &[("method", ANY), ("code", ANY)],
                "Calls of the API that people and programs made at this node, by gRPC and by HTTP, with their gRPC code; a stream \
                 counts as `Ok` when it begins",
            ),
            gauge(
                TAP_SESSIONS,
                &[],
                "Readers of this node's requests: `flotilla logs`, `flotilla tap` and the dashboard",
            ),
            counter(
                "flotilla_otlp_messages_total",
                &[("kind", &["traces", "metrics"]), ("result", &["ok", "failed"])],
                "Messages to the receiver in `[otlp]` of the node settings",
            ),
            gauge("flotilla_runtime_workers", &[RUNTIME], "Threads for traffic, and for all else"),
            counter(
                "flotilla_runtime_busy_seconds_total",
                &[RUNTIME],
                "Time that these threads were at work; its rate over their number is their load",
            ),
            gauge("flotilla_runtime_queue_depth", &[RUNTIME], "Tasks that wait for a thread"),
            gauge(
                "flotilla_metrics_series",
                &[],
                "Series on this page; from `[metrics] series_max` of the node settings on, details are counted as `__other__`",
            ),
        ],
    ),
    (
        "Rollouts and placement",
        &[
            gauge("flotilla_rollout_in_progress", &[APP], "1 while a rollout of the app is under way"),
            gauge(
                "flotilla_rollout_phase",
                &[APP, ("phase", &PHASES)],
                "1 in the phase that the rollout of an app is in",
            ),
            gauge(
                "flotilla_rollout_last_progress_timestamp_seconds",
                &[APP],
                "When the rollout of an app last got further",
            ),
            counter(
                "flotilla_rollouts_total",
                &[APP, ("result", &["completed", "rolled_back", "failed", "paused", "superseded"])],
                "On the leader: rollouts that ended or stopped",
            ),
            histogram(DURATION, &[APP], "On the leader: from the start of a rollout to its end"),
            counter(
                "flotilla_probes_total",
                &[APP, ("probe", ANY), ("result", &["pass", "fail"])],
                "Answers to the probes of an app",
            ),
            gauge(
                "flotilla_probe_passing",
                &[APP, ("probe", ANY)],
                "1 while the last answer to a probe was good",
            ),
            counter(
                "flotilla_drift_repairs_total",
                &[APP],
                "Times what served differed from what was decided",
            ),
            gauge(REPLICAS_WANTED, &[APP], "Replicas of an app that was scaled, by hand or by itself"),
            gauge(
                "flotilla_fleet_nodes_recommended",
                &[],
                "Nodes that the fleet should have more, for apps that found no room for all their replicas",
            ),
        ],
    ),
    (
        "Load balancers",
        &[
            gauge(
                "flotilla_balancer_in_sync",
                &[BALANCER],
                "On the leader: 1 while a load balancer was seen to have what it should",
            ),
            counter(
                "flotilla_balancer_pushes_total",
                &[BALANCER, ("result", &["ok", "error", "fenced"])],
                "On the leader: changes made to a load balancer, and rounds with it that failed or were fenced",
            ),
            histogram(
                "flotilla_balancer_delay_seconds",
                &[BALANCER],
                "On the leader: from a change of where apps serve to a load balancer that was seen to have it",
            ),
            gauge(
                "flotilla_balancer_observed_timestamp_seconds",
                &[BALANCER],
                "On the leader: when a load balancer was last seen",
            ),
        ],
    ),
];

/// All metrics of the process by what they are about.
pub(super) fn all() -> impl Iterator<Item = &'static (&'static str, &'static [Family])> {
    FAMILIES.iter().chain(proxy::FAMILIES)
}

/// What an app must want to know for a metric to have series of it. PURE.
pub(super) fn required_detail(name: &str) -> MetricsDetail {
    match name {
        "flotilla_route_request_duration_seconds" => MetricsDetail::Route,
        "flotilla_target_requests_total" | "flotilla_target_response_duration_seconds" => {
            MetricsDetail::Target
        }
        _ => MetricsDetail::App,
    }
}

/// Checks that a series is one that the docs describe. PURE.
pub(super) fn is_documented(key: &metrics::Key) -> bool {
    let family = all().flat_map(|(_, families)| *families).find(|family| family.name == key.name());
    family.is_some_and(|family| family.has(key.labels().map(|label| (label.key(), label.value()))))
}

#[cfg(test)]
mod tests {
    use std::{fmt::Write as _, fs, path::Path};

    use flotilla_proxy::metrics::families::Kind;

    use super::*;

    const PAGE_HEADER: &str = "# Metrics reference

Every node exports these Prometheus metrics at `/metrics` on its admin port, 7401. [Monitor the fleet](observability.md) has the
scrape configuration, alerts and a Grafana dashboard. This page is generated from the code.

A label that is listed without values holds a name: of an app, port, target, route, probe, load balancer or certificate. The series
of objects that were removed disappear within seconds. An app's traffic series appear with its first client.
";

    fn page() -> String {
        let mut text = PAGE_HEADER.to_owned();
        for (title, families) in all() {
            let _infallible =
                write!(text, "\n## {title}\n\n| Metric | Labels | Description |\n|---|---|---|\n");
            for family in *families {
                let kind = match family.kind {
                    Kind::Counter => "counter",
                    Kind::Gauge => "gauge",
                    Kind::Histogram => "histogram",
                };
                let labels = family.labels.iter().map(|(label, values)| {
                    let values: Vec<&str> =
                        values.iter().copied().filter(|value| !value.is_empty()).collect();
                    if values.is_empty() {
                        format!("`{label}`")
                    } else {
                        format!("`{label}`: {}", values.join(", "))
                    }
                });
                let labels = labels.collect::<Vec<_>>().join("; ");
                let _infallible =
                    writeln!(text, "| `{}` ({kind}) | {labels} | {} |", family.name, family.help);
            }
        }
        text
    }

    #[test]
    fn the_page_of_metrics_has_every_metric() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
        let page = page();
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, &page).unwrap();
        }
        let written = fs::read_to_string(&path).unwrap_or_default();
        let differs = page.lines().zip(written.lines()).find(|(now, then)| now != then);
        assert!(
            page == written,
            "docs/metrics.md is old, at {differs:?}: `UPDATE=1 cargo test --workspace --lib -- the_page_of` writes it anew"
        );
    }

    /// What is counted without a description fails where it is first counted; this finds descriptions of nothing.
    #[test]
    fn every_metric_is_recorded_somewhere() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
        let files = [
            "src/metrics.rs",
            "src/metrics/process.rs",
            "src/metrics/rollouts.rs",
            "src/otlp.rs",
            "proxy/src/metrics.rs",
            "filter/src/shared.rs",
        ];
        let code = files.map(|file| fs::read_to_string(folder.join(file)).unwrap()).concat();
        for family in all().flat_map(|(_, families)| *families) {
            assert!(code.contains(&format!("\"{}\"", family.name)), "{} is never counted", family.name);
        }
    }
}

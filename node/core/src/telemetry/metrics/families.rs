//! The node's metrics (the proxy has its own table), with their labels and descriptions. `docs/metrics.md` is generated
//! from both tables.

use flotilla_api::state::{AppHealthState, DomainState, FleetState, LimitKind, NodeHealthState};
use flotilla_proxy::metrics::families::{self as proxy, ANY, Family, counter, gauge, histogram};
use flotilla_spec::MetricsDetail;

use super::{
    REPLICAS_WANTED, TAP_SESSIONS, health, limits,
    rollouts::{DURATION, PHASES},
};

type Label = (&'static str, &'static [&'static str]);

const APP: Label = ("app", ANY);
const BALANCER: Label = ("balancer", ANY);
const LIMIT_KIND: Label = ("kind", LimitKind::NAMES);
const LIMIT_NAME: Label = ("name", ANY);
const RUNTIME: Label = ("runtime", &["traffic", "control"]);

const FAMILIES: &[(&str, &[Family])] = &[
    (
        "The node and its cluster",
        &[
            gauge(
                "flotilla_build_info",
                &[("version", ANY), ("commit", ANY)],
                "The running version; always 1. `commit` is empty unless `FLOTILLA_COMMIT` was set at build time, as \
                 `deploy/package` does",
            ),
            gauge("flotilla_apps", &[], "Apps in the fleet"),
            gauge(
                health::FLEET,
                &[("state", FleetState::NAMES)],
                "On the leader: 1 for the state of the fleet that `flotilla status` shows",
            ),
            gauge(
                health::PROBLEMS,
                &[("kind", ANY), ("severity", &["critical", "warning", "info"])],
                "On the leader: the problems that `flotilla status` lists, one for each cause",
            ),
            gauge(health::NODES, &[("state", NodeHealthState::NAMES)], "On the leader: nodes by health"),
            gauge(health::APPS, &[("state", AppHealthState::NAMES)], "On the leader: apps by health"),
            gauge(
                "flotilla_apps_suspended",
                &[("state", &["paused", "maintenance"])],
                "Apps whose traffic is paused, and apps in maintenance",
            ),
            gauge("flotilla_bans", &[("source", &["manual", "automatic"])], "Bans in effect on this node"),
            gauge(
                "flotilla_discovery_targets_stale",
                &[("source", &["docker", "k8s", "consul"])],
                "Targets whose service discovery source is unavailable, and which keep their last known endpoints",
            ),
            counter(
                "flotilla_discovery_failures_total",
                &[("source", &["docker", "k8s", "consul"])],
                "Failed requests to service discovery sources",
            ),
            gauge(
                "flotilla_cluster_alarms",
                &[],
                "Alarms known to this node: inconsistent replicas, outdated or diverged stores, a split cluster",
            ),
            counter(
                "flotilla_acme_order_failures_total",
                &[("kind", &["first", "renewal"])],
                "On the leader: failed ACME certificate orders",
            ),
            gauge(
                "flotilla_acme_orders_failing",
                &[("kind", &["first", "renewal"])],
                "Hosts whose last certificate order failed; `flotilla cert list` shows the errors",
            ),
            gauge(
                health::QUEUED_ORDERS,
                &[],
                "On the leader: certificate orders that are due and have not started",
            ),
            gauge(
                health::QUEUE_SECONDS,
                &[],
                "On the leader: how long the CAs' limits delay the last of those",
            ),
            gauge(
                health::DOMAINS,
                &[("state", DomainState::NAMES)],
                "On the leader: customer domains by state",
            ),
            counter(
                "flotilla_domain_questions_total",
                &[("result", &["added", "refused", "cached", "limited", "failed"])],
                "Visits to unknown names on ports with `domains.ask`; `cached` and `limited` ones cause no request",
            ),
            gauge(
                "flotilla_raft_has_leader",
                &[],
                "1 while this node is in contact with a leader that has a quorum",
            ),
            gauge(
                "flotilla_raft_leader_unchanged_seconds",
                &[],
                "How long this node has had the same leader, or no leader",
            ),
            gauge("flotilla_raft_is_leader", &[], "1 while this node is the leader"),
            gauge("flotilla_raft_voter", &[], "1 while this node is a voter"),
            gauge("flotilla_raft_voters", &[], "Voters in this node's view of the membership"),
            gauge("flotilla_raft_term", &[], "The Raft term of this node"),
            gauge("flotilla_raft_log_index", &[], "Index of the last log entry of this node"),
            gauge(
                "flotilla_raft_commit_index",
                &[],
                "Index of the last log entry that this node knows to be committed",
            ),
            gauge("flotilla_raft_applied_index", &[], "Index of the last log entry applied on this node"),
            counter("flotilla_raft_leader_changes_total", &[], "Leader changes observed by this node"),
            gauge(
                "flotilla_raft_peer_lag_entries",
                &[("peer", ANY)],
                "On the leader: log entries not yet replicated to a peer",
            ),
            counter(
                "flotilla_raft_proposals_total",
                &[("result", &["applied", "refused", "failed"])],
                "On the leader: changes proposed by users and by controllers; `failed` means that the outcome is unknown",
            ),
            histogram(
                "flotilla_raft_commit_duration_seconds",
                &[],
                "On the leader: time from proposing a change until it is applied",
            ),
            histogram("flotilla_raft_fsync_duration_seconds", &[], "Duration of fsync calls of the store"),
            gauge(
                "flotilla_raft_peer_rtt_seconds",
                &[("peer", ANY)],
                "On the leader: round-trip time of the last AppendEntries request to a peer, including its disk write",
            ),
            counter(
                "flotilla_raft_snapshots_total",
                &[("kind", &["made", "received"])],
                "Raft snapshots created or received",
            ),
            gauge(
                "flotilla_clock_skew_seconds",
                &[],
                "How far this machine's wall clock is ahead of the leader's, accurate to about a second; negative if it is behind",
            ),
            gauge("flotilla_store_free_bytes", &[], "Disk space available to the store"),
            gauge(
                "flotilla_store_writable",
                &[],
                "0 while the store's disk is full or failing; the node keeps serving its current configuration",
            ),
            gauge("flotilla_store_size_bytes", &[], "Bytes of the log store and the snapshots on disk"),
            gauge(
                "flotilla_node_drain_phase",
                &[("phase", &["lame duck", "quiet", "draining", "empty", "cut"])],
                "1 for the current phase of this node's drain; all 0 if it is not draining",
            ),
            gauge(
                "flotilla_config_last_apply_success_timestamp_seconds",
                &[],
                "When this node last started to serve a desired generation",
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
            counter("process_cpu_seconds_total", &[], "Total user and system CPU time"),
            gauge("process_open_fds", &[], "Open file descriptors"),
            gauge("process_max_fds", &[], "Maximum number of open file descriptors"),
            gauge("process_threads", &[], "Threads"),
            gauge("process_resident_memory_bytes", &[], "Resident memory size, including mapped files"),
            gauge("process_virtual_memory_bytes", &[], "Virtual memory size"),
            gauge("process_start_time_seconds", &[], "Start time of the process, as a Unix timestamp"),
            counter(
                "flotilla_admin_oidc_events_total",
                &[("event", ANY)],
                "Logins, token refreshes and logouts of the dashboard's single sign-on, with the events of \
                 `flotilla_oidc_events_total`",
            ),
            counter(
                "flotilla_admin_requests_total",
                &[("method", ANY), ("code", ANY)],
                "API calls from clients to this node, over gRPC and HTTP, by gRPC status code; a stream counts as `Ok` \
                 when it starts",
            ),
            gauge(
                TAP_SESSIONS,
                &[],
                "Clients streaming this node's access log: `flotilla logs`, `flotilla tap` and the dashboard",
            ),
            counter(
                "flotilla_otlp_messages_total",
                &[("kind", &["traces", "metrics"]), ("result", &["ok", "failed"])],
                "Export requests to the OTLP collector that is configured in `[otlp]`",
            ),
            gauge(
                "flotilla_runtime_workers",
                &[RUNTIME],
                "Worker threads of the data plane and of the control plane",
            ),
            counter(
                "flotilla_runtime_busy_seconds_total",
                &[RUNTIME],
                "Time that the worker threads were busy; its rate divided by the number of workers is their utilization",
            ),
            gauge("flotilla_runtime_queue_depth", &[RUNTIME], "Tasks waiting in the runtime's global queue"),
            counter(
                "flotilla_panics_total",
                &[],
                "Panics in any thread or task since the process started. Each is a bug, and is logged as an error",
            ),
            counter(
                "flotilla_node_log_dropped_total",
                &[],
                "Lines of the node's own log that were dropped, because standard error was not writable",
            ),
            gauge(
                "flotilla_metrics_series",
                &[],
                "Exported series; once `[metrics] series_max` is reached, new routes and targets are aggregated as `__other__`",
            ),
        ],
    ),
    (
        "Rollouts and placement",
        &[
            gauge("flotilla_rollout_in_progress", &[APP], "1 while a rollout of the app is in progress"),
            gauge(
                "flotilla_rollout_phase",
                &[APP, ("phase", &PHASES)],
                "1 for the current phase of the app's rollout",
            ),
            gauge(
                "flotilla_rollout_last_progress_timestamp_seconds",
                &[APP],
                "When the app's rollout last made progress",
            ),
            counter(
                "flotilla_rollouts_total",
                &[APP, ("result", &["completed", "rolled_back", "failed", "paused", "superseded"])],
                "On the leader: rollouts that ended or were paused",
            ),
            histogram(DURATION, &[APP], "On the leader: time from the start of a rollout to its end"),
            counter(
                "flotilla_probes_total",
                &[APP, ("probe", ANY), ("result", &["pass", "fail"])],
                "Results of the app's probes",
            ),
            gauge("flotilla_probe_passing", &[APP, ("probe", ANY)], "1 if the last run of the probe passed"),
            counter(
                "flotilla_drift_repairs_total",
                &[APP],
                "Times that the running configuration differed from the desired one and was repaired",
            ),
            gauge(
                REPLICAS_WANTED,
                &[APP],
                "Desired replicas of an app that was scaled manually or automatically",
            ),
            gauge(
                "flotilla_fleet_nodes_recommended",
                &[],
                "Additional nodes needed to place all replicas of all apps",
            ),
        ],
    ),
    (
        "Rate limits and concurrency limits",
        &[
            gauge(
                limits::CONFIGURED,
                &[APP, LIMIT_KIND, LIMIT_NAME, ("scope", &["node", "fleet"])],
                "The configured limit; for a rate limit, in requests per its period. `name` is that of a rate limit, or a target's pool and address",
            ),
            counter(
                limits::REQUESTS,
                &[APP, LIMIT_KIND, LIMIT_NAME, ("result", &["allowed", "exceeded"])],
                "Requests checked against a rate limit on this node, also in a dry run",
            ),
            gauge(
                limits::IN_USE,
                &[APP, LIMIT_KIND, LIMIT_NAME],
                "Permits of a concurrency limit in use on this node; for `max_connections_per_ip`, by the address with the most",
            ),
            gauge(
                limits::LEASED,
                &[APP, LIMIT_KIND, LIMIT_NAME],
                "Permits of a fleet-wide concurrency limit that this node has leased; absent if there are none",
            ),
            gauge(
                limits::TOP_KEY,
                &[APP, LIMIT_KIND, LIMIT_NAME, ("key", ANY)],
                "Requests above a rate limit in the last one to two minutes, or open connections, for the three keys with the most. Needs `metrics.detail` of at least `route`, because clients choose the keys",
            ),
            gauge(
                "flotilla_limit_aggregator_nodes",
                &[],
                "Nodes that report their use of fleet-wide limits to this node, including itself; 0 unless it is the aggregator",
            ),
            counter(
                "flotilla_limit_late_decisions_total",
                &[],
                "Requests and connections that this node checked against a fleet-wide limit alone, because the aggregator's reply was late",
            ),
        ],
    ),
    (
        "Load balancers",
        &[
            gauge(
                "flotilla_balancer_in_sync",
                &[BALANCER],
                "On the leader: 1 while a load balancer's observed state matches its desired state",
            ),
            counter(
                "flotilla_balancer_pushes_total",
                &[BALANCER, ("result", &["ok", "error", "fenced"])],
                "On the leader: changes pushed to a load balancer, and sync attempts that failed or were fenced",
            ),
            histogram(
                "flotilla_balancer_delay_seconds",
                &[BALANCER],
                "On the leader: time from a change of an app's serving nodes until it was observed on the load balancer",
            ),
            gauge(
                "flotilla_balancer_observed_timestamp_seconds",
                &[BALANCER],
                "On the leader: when a load balancer's state was last observed",
            ),
        ],
    ),
];

/// All metrics of the process, grouped by topic.
pub(in crate::telemetry) fn all() -> impl Iterator<Item = &'static (&'static str, &'static [Family])> {
    FAMILIES.iter().chain(proxy::FAMILIES)
}

/// Returns the level of metrics detail (app, route or target) that an app must set in `metrics.detail` for this metric
/// to be exported for it. Performs no I/O.
pub(super) fn required_detail(name: &str) -> MetricsDetail {
    match name {
        "flotilla_route_request_duration_seconds" => MetricsDetail::Route,
        "flotilla_target_requests_total" | "flotilla_target_response_duration_seconds" => {
            MetricsDetail::Target
        }
        _ => MetricsDetail::App,
    }
}

/// Whether a metric series has a documented name and labels. Performs no I/O.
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
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/metrics.md");
        let page = page();
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, &page).unwrap();
        }
        let written = fs::read_to_string(&path).unwrap_or_default();
        let differs = page.lines().zip(written.lines()).find(|(now, then)| now != then);
        assert!(
            page == written,
            "docs/metrics.md is out of date at {differs:?}: run `UPDATE=1 cargo test --workspace --lib -- the_page_of`"
        );
    }

    /// Tests that the code records every documented metric. The reverse needs no test: recording an undocumented metric
    /// fails an assertion.
    #[test]
    fn every_metric_is_recorded_somewhere() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let files = [
            "src/api/scrape.rs",
            "controllers/src/restrictions/upkeep.rs",
            "core/src/telemetry/metrics.rs",
            "core/src/telemetry/metrics/health.rs",
            "core/src/telemetry/metrics/limits.rs",
            "core/src/telemetry/metrics/process.rs",
            "core/src/telemetry/metrics/rollouts.rs",
            "core/src/telemetry/otlp.rs",
            "net/src/metrics.rs",
            "filter/src/shared.rs",
        ];
        let code = files.map(|file| fs::read_to_string(folder.join(file)).unwrap()).concat();
        for family in all().flat_map(|(_, families)| *families) {
            assert!(code.contains(&format!("\"{}\"", family.name)), "{} is never recorded", family.name);
        }
    }
}

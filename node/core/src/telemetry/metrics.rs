//! Node-level metrics, and the exporter for all metrics of the process. The `families` module documents each metric.

use std::{collections::HashSet, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_api::RpcMethod;
use flotilla_proxy::{Proxy, metrics::families::Family};
use flotilla_raft_store::{DrainPhase, Fleet, NodeId};
use flotilla_spec::Replicas;
use metrics::{counter, gauge, histogram};
use tonic::Code;

pub(super) mod families;
mod gc;
mod health;
mod limits;
mod process;
mod registry;
mod rollouts;

pub use health::{observe_domains, observe_health};
use registry::Registry;
pub use registry::samples::Value;
pub(crate) use registry::samples::{Sample, Samples};
pub use rollouts::{RolloutOutcome, TrackedRollouts};

/// Bucket bounds of latency histograms in seconds, from the half millisecond of a healthy proxy to the longest delay
/// worth distinguishing.
const LATENCY_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Name of the gauge of an app's desired replica count. Only apps that are scaled manually or automatically have a
/// series.
const REPLICAS_WANTED: &str = "flotilla_app_replicas_wanted";

/// Name of the gauge of clients that are streaming this node's access log.
const TAP_SESSIONS: &str = "flotilla_tap_sessions_active";

#[derive(Clone)]
pub struct Exporter(Registry);

/// The state of this cluster member at the time of a metrics scrape.
pub struct ScrapedMember<'a> {
    pub fleet: &'a Fleet,
    pub me: NodeId,
    pub is_leader: bool,
    pub rollouts: &'a TrackedRollouts,
}

/// The current value of a counter or gauge.
#[derive(Clone, Debug)]
pub struct MetricReading {
    pub key: metrics::Key,
    pub value: f64,
}

impl MetricReading {
    pub fn label(&self, name: &str) -> Option<&str> {
        self.key.labels().find(|label| label.key() == name).map(metrics::Label::value)
    }

    /// The value of the metric as an integer count.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is a count")]
    pub fn count(&self) -> u64 {
        self.value.max(0.0) as u64
    }
}

impl Exporter {
    /// Returns the current readings of all counter and gauge metrics with the given names.
    pub fn read(&self, names: &[&str]) -> Vec<MetricReading> {
        self.0.read(names)
    }

    /// Renders the current metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        self.0.render()
    }

    /// Returns a snapshot of all metrics.
    pub fn samples(&self) -> Samples {
        self.0.samples()
    }

    /// Updates the metrics of the process, the proxy and the cluster that are computed at scrape time, and removes
    /// stale series that belong to no app. `member` is `None` if the node has no cluster.
    pub fn refresh(&self, proxy: &Proxy, member: Option<ScrapedMember<'_>>) {
        process::observe(&self.0, proxy);
        let certificates = proxy.certificates();
        for entry in &certificates {
            flotilla_proxy::metrics::certificate(&entry.name, entry.facts.not_before, entry.facts.not_after);
        }
        let Some(ScrapedMember { fleet, me, is_leader, rollouts }) = member else { return };
        observe_fleet(fleet, me);
        rollouts::observe(fleet, rollouts);
        limits::observe(&self.0, fleet, &super::limit_usage::local(proxy));
        let served: HashSet<&str> = certificates.iter().map(|entry| entry.name.as_str()).collect();
        let is_served =
            |label: &metrics::Label| label.key() != "certificate" || served.contains(label.value());
        self.0.remove_stale("", |key| gc::is_live(fleet, is_leader, key) && key.labels().all(is_served));
    }

    /// Removes the stale metric series of apps for as long as the node runs. `fleet` returns the applied cluster state,
    /// if there is one.
    pub async fn run_gc(self, proxy: Proxy, fleet: impl Fn() -> Option<Arc<Fleet>>) -> anyhow::Result<()> {
        gc::run(&self, &proxy, fleet).await;
        Ok(())
    }
}

/// Installs the global metrics recorder. Must be called once per process, before any metric is recorded. Once there are
/// `series_max` series, new per-route and per-target series are aggregated.
pub fn install(series_max: usize) -> anyhow::Result<Exporter> {
    let bounds = |name: &str| -> &'static [f64] {
        match name {
            rollouts::DURATION => &rollouts::DURATION_BUCKETS,
            _ => &LATENCY_BUCKETS,
        }
    };
    let registry = Registry::new(bounds, series_max);
    metrics::set_global_recorder(registry.clone()).context("failed to install the metrics recorder")?;
    families::all().flat_map(|(_, families)| *families).for_each(Family::describe);
    let commit = option_env!("FLOTILLA_COMMIT").unwrap_or_default();
    gauge!("flotilla_build_info", "version" => env!("CARGO_PKG_VERSION"), "commit" => commit).set(1.0);
    // An alert on the increase of a counter would miss its first sample.
    counter!("flotilla_config_apply_failures_total").increment(0);
    counter!("flotilla_raft_leader_changes_total").increment(0);
    Ok(Exporter(registry))
}

/// Records an external load balancer's propagation delay: from when the leader detected that its backends must change
/// until the change was observed on the load balancer.
pub fn record_balancer_delay(balancer: &str, detected: Option<tokio::time::Instant>) {
    if let Some(detected) = detected {
        histogram!("flotilla_balancer_delay_seconds", "balancer" => balancer.to_owned())
            .record(detected.elapsed());
    }
}

/// Returns the gauge of the targets whose service discovery source is unavailable, and the counter of that source's
/// failures.
pub fn discovery_failures(source: &'static str) -> (metrics::Gauge, metrics::Counter) {
    (
        gauge!("flotilla_discovery_targets_stale", "source" => source),
        counter!("flotilla_discovery_failures_total", "source" => source),
    )
}

/// Counts changes that were sent to an external load balancer. `result` is `ok`, `error` or `fenced` (rejected because
/// they came from an outdated leader). Load balancer names are safe as a metric label, because operators choose them
/// and they are limited in number.
pub fn record_balancer_push(balancer: &str, changes: u64, result: &'static str) {
    counter!("flotilla_balancer_pushes_total", "balancer" => balancer.to_owned(), "result" => result)
        .increment(changes);
}

/// Sets the gauges for this node's drain phase and for app scaling.
fn observe_fleet(fleet: &Fleet, me: NodeId) {
    let drain = fleet.members.get(&me).and_then(|member| member.drain);
    let phases =
        [DrainPhase::LameDuck, DrainPhase::Quiet, DrainPhase::Draining, DrainPhase::Empty, DrainPhase::Cut];
    for phase in phases {
        let is_current = drain.is_some_and(|drain| drain.phase == phase);
        gauge!("flotilla_node_drain_phase", "phase" => phase.to_string()).set(if is_current {
            1.0
        } else {
            0.0
        });
    }
    let mut nodes_short = 0;
    for (name, app) in &fleet.apps {
        let Some(scale) = app.scale else { continue };
        let wanted = match fleet.replicas(&app.spec) {
            Replicas::All => u32::try_from(fleet.members.len()).unwrap_or(u32::MAX),
            Replicas::Count(count) => count,
        };
        nodes_short = nodes_short.max(scale.short);
        gauge!(REPLICAS_WANTED, "app" => name.to_string()).set(f64::from(wanted));
    }
    gauge!("flotilla_fleet_nodes_recommended").set(f64::from(nodes_short));
}

/// Records the duration of an fsync of the Raft store.
pub(crate) fn record_fsync(elapsed: Duration) {
    histogram!("flotilla_raft_fsync_duration_seconds").record(elapsed.as_secs_f64());
}

/// Counts a Raft proposal by this leader. The inner error is a rejection by the state machine.
pub(crate) fn record_proposal<T, R, E>(outcome: &Result<Result<T, R>, E>, elapsed: Duration) {
    let result = match outcome {
        Ok(Ok(_)) => "applied",
        Ok(Err(_)) => "refused",
        Err(_) => "failed",
    };
    counter!("flotilla_raft_proposals_total", "result" => result).increment(1);
    if outcome.is_ok() {
        histogram!("flotilla_raft_commit_duration_seconds").record(elapsed.as_secs_f64());
    }
}

/// Records the round-trip time of an `AppendEntries` request, including the peer's disk write.
pub(crate) fn record_peer_rtt(peer: NodeId, elapsed: Duration) {
    gauge!("flotilla_raft_peer_rtt_seconds", "peer" => peer.to_string()).set(elapsed.as_secs_f64());
}

/// Counts a Raft snapshot in the metrics. `kind` is `made` (created on this node) or `received`.
pub fn record_snapshot(kind: &'static str) {
    counter!("flotilla_raft_snapshots_total", "kind" => kind).increment(1);
}

/// Records whether this node succeeded in applying an app's desired configuration.
pub fn record_config_apply(is_ok: bool) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; times stay far below 2^53")]
    match is_ok {
        true => gauge!("flotilla_config_last_apply_success_timestamp_seconds")
            .set(crate::host::clock::now().0 as f64 / 1_000.0),
        false => counter!("flotilla_config_apply_failures_total").increment(1),
    }
}

/// Counts a failed ACME order. `kind` is `first` for a host's first certificate, or `renewal`.
pub fn record_acme_order_failure(kind: &'static str) {
    counter!("flotilla_acme_order_failures_total", "kind" => kind).increment(1);
}

/// Counts a handshake for a name that is no domain yet.
pub fn record_domain_question(result: &'static str) {
    counter!("flotilla_domain_questions_total", "result" => result).increment(1);
}

/// Counts an API call. RPCs between members are not counted.
pub fn record_admin_request(method: impl Into<RpcMethod>, code: Code) {
    let method = method.into();
    let method = method.path().rsplit('/').next().unwrap_or_default();
    counter!("flotilla_admin_requests_total", "method" => method, "code" => format!("{code:?}")).increment(1);
}

/// Counts a login, a token refresh or a logout of the dashboard's single sign-on.
pub fn record_dashboard_oidc_event(event: &'static str) {
    counter!("flotilla_admin_oidc_events_total", "event" => event).increment(1);
}

/// Counts a client that is streaming this node's access log, until dropped.
pub struct TapSessionGuard(());

impl TapSessionGuard {
    pub fn start() -> Self {
        gauge!(TAP_SESSIONS).increment(1.0);
        Self(())
    }
}

impl Drop for TapSessionGuard {
    fn drop(&mut self) {
        gauge!(TAP_SESSIONS).decrement(1.0);
    }
}

pub fn record_leader_change() {
    counter!("flotilla_raft_leader_changes_total").increment(1);
}

/// Records the result of an app's health probe in the metrics. Probe names come from the app spec, so label cardinality
/// is bounded.
pub fn record_probe(app: &str, probe: &str, passed: bool) {
    let labels = [("app", app.to_owned()), ("probe", probe.to_owned())];
    let result = if passed { "pass" } else { "fail" };
    counter!("flotilla_probes_total", "app" => app.to_owned(), "probe" => probe.to_owned(), "result" => result)
        .increment(1);
    gauge!("flotilla_probe_passing", &labels).set(if passed { 1.0 } else { 0.0 });
}

pub fn record_drift_repair(app: &str) {
    counter!("flotilla_drift_repairs_total", "app" => app.to_owned()).increment(1);
}

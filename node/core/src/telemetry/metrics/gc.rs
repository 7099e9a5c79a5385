//! Removes the series of deleted apps, targets, routes, balancers and peers from `/metrics`, so that churn does not
//! grow the number of series without bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStatus, Proxy};
use flotilla_raft_store::{Availability, Fleet, GenerationId, NodeId};
use flotilla_spec::{AppName, MetricsDetail};
use metrics::{Key, Label};
use tokio::time::MissedTickBehavior;

use super::{Exporter, REPLICAS_WANTED, families, health, registry::OTHER};

/// How often stale metric series are removed.
const GC_INTERVAL: Duration = Duration::from_secs(5);
/// Number of apps that are checked for stale metric series before yielding to other control plane tasks.
const APPS_PER_BATCH: usize = 100;

/// Periodically removes the metric series that an app no longer needs after it has changed. A series that is still
/// referenced by a metric handle is checked again in the next round.
pub(super) async fn run(exporter: &Exporter, proxy: &Proxy, fleet: impl Fn() -> Option<Arc<Fleet>>) {
    let mut interval = tokio::time::interval(GC_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut running = proxy.changes();
    let mut previous = Arc::<Fleet>::default();
    let mut apps: BTreeSet<String> = BTreeSet::new();
    loop {
        interval.tick().await;
        let Some(fleet) = fleet() else { continue };
        apps.extend(running.take().iter().map(|app| app.to_string()));
        apps.extend(fleet.apps_changed_since(&previous).iter().map(AppName::to_string));
        let mut held = BTreeSet::new();
        for (count, app) in std::mem::take(&mut apps).into_iter().enumerate() {
            if count % APPS_PER_BATCH == APPS_PER_BATCH - 1 {
                tokio::task::yield_now().await;
            }
            let live = LiveLabels::for_app(&fleet, &app, &proxy.status_of([app.as_str()]));
            if exporter.0.remove_stale(&app, |key| live.is_live(key)) {
                held.insert(app);
            }
        }
        apps = held;
        previous = fleet;
    }
}

/// The metric label values that are still in use for one app, which determine which of its series are kept. Performs no
/// I/O.
#[derive(Debug, Default)]
struct LiveLabels {
    /// Whether the app is in the cluster state or still runs on this node. If not, its metric series are removed.
    app_exists: bool,
    is_scaled: bool,
    /// The finest level of metric detail (the setting `metrics.detail`) that any of the app's running config
    /// generations uses.
    detail: MetricsDetail,
    /// The values of each metric label that are still in use for the app.
    values: BTreeMap<&'static str, BTreeSet<String>>,
}

impl LiveLabels {
    fn for_app(fleet: &Fleet, app: &str, running: &[GenerationStatus]) -> Self {
        let name = AppName::parse(app).ok();
        let record = name.as_ref().and_then(|name| fleet.apps.get(name));
        let mut live = Self {
            app_exists: record.is_some() || !running.is_empty(),
            is_scaled: record.is_some_and(|record| record.scale.is_some()),
            detail: MetricsDetail::App,
            values: ["target", "port", "route", "probe"].map(|label| (label, BTreeSet::new())).into(),
        };
        // The empty name stands for requests that matched no route.
        live.add("route", "");
        ["route", "target"].into_iter().for_each(|label| live.add(label, OTHER));
        for generation in running {
            generation.targets.iter().for_each(|target| live.add("target", &target.target));
            generation.ports.iter().for_each(|port| live.add("port", port.port));
            let key = name.clone().map(|name| (name, GenerationId(generation.generation)));
            if let Some(known) = key.and_then(|key| fleet.generations.get(&key)) {
                known
                    .spec
                    .route
                    .iter()
                    .enumerate()
                    .for_each(|(index, route)| live.add("route", route.label(index)));
                live.detail = live.detail.max(known.spec.metrics.detail);
                known.spec.probe.iter().for_each(|probe| live.add("probe", &probe.name));
            }
        }
        live
    }

    fn add(&mut self, label: &'static str, value: impl ToString) {
        self.values.entry(label).or_default().insert(value.to_string());
    }

    fn is_live(&self, key: &Key) -> bool {
        let exists =
            |label: &Label| self.values.get(label.key()).is_none_or(|values| values.contains(label.value()));
        self.app_exists
            && (self.is_scaled || key.name() != REPLICAS_WANTED)
            && families::required_detail(key.name()) <= self.detail
            && key.labels().all(exists)
    }
}

/// Whether a metric series that is not specific to an app should still be exported. Only the Raft leader exports series
/// about fleet health, external load balancers and Raft peers. A series for a load balancer or peer is also dropped
/// once that load balancer or peer no longer exists. Performs no I/O.
pub(super) fn is_live(fleet: &Fleet, is_leader: bool, key: &Key) -> bool {
    if health::is_health_metric(key.name()) {
        return is_leader;
    }
    key.labels().all(|label| match label.key() {
        "balancer" => is_leader && fleet.balancers.contains_key(label.value()),
        "peer" => {
            let node = label.value().parse().map(NodeId).ok();
            let member = node.and_then(|node| fleet.members.get(&node));
            is_leader && member.is_some_and(|member| member.availability != Availability::Left)
        }
        _ => true,
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::{Phase, PortState, PortStatus, Resolution, TargetStatus, model::TransportProtocol};
    use flotilla_raft_store::{ApplyApp, Balancer, BalancerKind, Change};

    use super::*;
    use crate::testing::{TestLog, app, spec};

    fn key(name: &'static str, labels: &[(&'static str, &'static str)]) -> Key {
        Key::from_parts(name, labels)
    }

    #[test]
    fn only_the_current_labels_of_an_app_are_live() {
        let mut log = TestLog::new();
        let route = r#","route":[{"name":"api","respond":{"status":204}}]"#;
        let apps = vec![ApplyApp {
            spec: spec("web", r#""http:8080""#, route),
            if_version: None,
            placed: vec![NodeId(1)],
        }];
        log.apply(Change::ApplyApps { apps }).unwrap();
        let running = GenerationStatus {
            app: Arc::from("web"),
            generation: log.fleet.apps[&app("web")].wanted.0,
            phase: Phase::Serving,
            percent: 100,
            digest: [0; 32],
            ports: vec![PortStatus {
                address: [0, 0, 0, 0].into(),
                port: 8080,
                carrier: TransportProtocol::Tcp,
                state: PortState::Listening,
            }],
            targets: vec![TargetStatus {
                dependency: flotilla_proxy::Dependency::Pool("default".into()),
                target: Arc::from("10.0.0.1:80"),
                resolution: Resolution::Resolved,
                endpoints: Vec::new(),
            }],
            failover: Vec::new(),
            pins: 0,
            tally: Default::default(),
        };
        let live = LiveLabels::for_app(&log.fleet, "web", &[running]);
        for (labels, expected) in [
            (&[("reason", "done")][..], true),
            (&[("target", "10.0.0.1:80")], true),
            (&[("target", "10.0.0.2:80")], false),
            (&[("port", "8080"), ("route", "api")], true),
            (&[("port", "8080"), ("route", "")], true),
            (&[("port", "8080"), ("route", "old")], false),
            (&[("port", "8081"), ("route", "api")], false),
            (&[("probe", "login")], false),
        ] {
            assert_eq!(live.is_live(&key("x", labels)), expected, "{labels:?}");
        }
        assert!(!live.is_live(&key(REPLICAS_WANTED, &[])), "the app is not scaled");
        let durations = key("flotilla_route_request_duration_seconds", &[("route", "api")]);
        assert!(!live.is_live(&durations), "the app has not enabled per-route metrics");
        let detailed = LiveLabels { detail: MetricsDetail::Target, ..live };
        assert!(detailed.is_live(&durations));
        let removed = LiveLabels::for_app(&log.fleet, "mail", &[]);
        assert!(!removed.is_live(&key("x", &[("reason", "done")])));
    }

    #[test]
    fn balancer_and_peer_series_are_live_only_on_the_leader() {
        let mut log = TestLog::new();
        let balancer = Balancer {
            apps: [].into(),
            labels: Default::default(),
            hides_clients: false,
            min_interval: Duration::ZERO,
            kind: BalancerKind::AgentCheck { port: 7402 },
        };
        log.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();
        for (label, value, is_leader, expected) in [
            ("balancer", "edge", true, true),
            ("balancer", "edge", false, false),
            ("balancer", "old", true, false),
            ("peer", "1", true, true),
            ("peer", "1", false, false),
            ("peer", "9", true, false),
            ("limit", "connections", false, true),
        ] {
            let labels = [(label, value)];
            assert_eq!(
                is_live(&log.fleet, is_leader, &key("x", &labels)),
                expected,
                "{labels:?} {is_leader}"
            );
        }
    }
}

//! Removes series of apps, targets, routes, balancers and peers that are gone from `/metrics`; names that come and go
//! must not pile up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::GenerationStatus;
use flotilla_raft_store::{Availability, Fleet, GenerationId, NodeId};
use flotilla_spec::{AppName, MetricsDetail};
use metrics::{Key, Label};
use tokio::time::MissedTickBehavior;

use super::{Exporter, REPLICAS_WANTED, families, series::OTHER};
use crate::node::Shared;

/// How often series that are gone are looked for.
const LOOK: Duration = Duration::from_secs(5);
/// Number of apps that are looked at in one go, before other tasks of the control plane have their turn.
const APPS_AT_ONCE: usize = 100;

/// Looks at the apps of which something has changed, and again at those whose series could not be removed yet because
/// somebody still counted in them.
pub(super) async fn forget(exporter: &Exporter, shared: &Shared) {
    let mut interval = tokio::time::interval(LOOK);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut running = shared.proxy.changes();
    let mut before = Arc::<Fleet>::default();
    let mut apps: BTreeSet<String> = BTreeSet::new();
    loop {
        interval.tick().await;
        let replica = shared.replica.borrow().clone();
        let Some(fleet) = replica.map(|replica| replica.fleet()) else { continue };
        apps.extend(running.take().iter().map(|app| app.to_string()));
        apps.extend(fleet.apps_changed_since(&before).iter().map(AppName::to_string));
        let mut held = BTreeSet::new();
        for (count, app) in std::mem::take(&mut apps).into_iter().enumerate() {
            if count % APPS_AT_ONCE == APPS_AT_ONCE - 1 {
                tokio::task::yield_now().await;
            }
            let there = There::of(&fleet, &app, &shared.proxy.status_of([app.as_str()]));
            if exporter.0.forget(&app, |key| there.has(key)) {
                held.insert(app);
            }
        }
        apps = held;
        before = fleet;
    }
}

/// The parts of one app that exist, by which its series are kept. PURE.
#[derive(Debug, Default)]
struct There {
    /// Whether the app is in the fleet or still runs here.
    is_any: bool,
    is_scaled: bool,
    /// What the app wants to know of its routes and targets.
    detail: MetricsDetail,
    /// Existing values of each label.
    named: BTreeMap<&'static str, BTreeSet<String>>,
}

impl There {
    fn of(fleet: &Fleet, app: &str, running: &[GenerationStatus]) -> Self {
        let name = AppName::parse(app).ok();
        let record = name.as_ref().and_then(|name| fleet.apps.get(name));
        let mut there = Self {
            is_any: record.is_some() || !running.is_empty(),
            is_scaled: record.is_some_and(|record| record.scale.is_some()),
            detail: MetricsDetail::App,
            named: ["target", "port", "route", "probe"].map(|label| (label, BTreeSet::new())).into(),
        };
        // The empty name stands for requests that no route claimed.
        there.add("route", "");
        ["route", "target"].into_iter().for_each(|label| there.add(label, OTHER));
        for generation in running {
            generation.targets.iter().for_each(|target| there.add("target", &target.target));
            generation.ports.iter().for_each(|port| there.add("port", port.port));
            let key = name.clone().map(|name| (name, GenerationId(generation.generation)));
            if let Some(known) = key.and_then(|key| fleet.generations.get(&key)) {
                known.spec.route.iter().for_each(|route| there.add("route", &route.name));
                there.detail = there.detail.max(known.spec.metrics.detail);
                known.spec.probe.iter().for_each(|probe| there.add("probe", &probe.name));
            }
        }
        there
    }

    fn add(&mut self, label: &'static str, value: impl ToString) {
        self.named.entry(label).or_default().insert(value.to_string());
    }

    fn has(&self, key: &Key) -> bool {
        let is_there =
            |label: &Label| self.named.get(label.key()).is_none_or(|named| named.contains(label.value()));
        self.is_any
            && (self.is_scaled || key.name() != REPLICAS_WANTED)
            && families::detail(key.name()) <= self.detail
            && key.labels().all(is_there)
    }
}

/// Whether something that belongs to no app still exists, as this node sees it. Only the leader reports on balancers
/// and peers. PURE.
pub(super) fn is_there(fleet: &Fleet, leads: bool, key: &Key) -> bool {
    key.labels().all(|label| match label.key() {
        "balancer" => leads && fleet.balancers.contains_key(label.value()),
        "peer" => {
            let node = label.value().parse().map(NodeId).ok();
            let member = node.and_then(|node| fleet.members.get(&node));
            leads && member.is_some_and(|member| member.availability != Availability::Left)
        }
        _ => true,
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::{Phase, PortState, PortStatus, Resolution, TargetStatus, config::TransportProtocol};
    use flotilla_raft_store::{ApplyApp, Balancer, BalancerKind, Change};

    use super::*;
    use crate::rollout::plan::testing::{Log, app, spec};

    fn key(name: &'static str, labels: &[(&'static str, &'static str)]) -> Key {
        Key::from_parts(name, labels)
    }

    #[test]
    fn what_an_app_has_is_there_and_what_it_had_is_not() {
        let mut log = Log::new();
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
                pool: "default".to_owned(),
                target: Arc::from("10.0.0.1:80"),
                resolution: Resolution::Resolved,
                endpoints: Vec::new(),
            }],
            pins: 0,
            tally: Default::default(),
        };
        let there = There::of(&log.fleet, "web", &[running]);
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
            assert_eq!(there.has(&key("x", labels)), expected, "{labels:?}");
        }
        assert!(!there.has(&key(REPLICAS_WANTED, &[])), "nobody scaled it");
        let durations = key("flotilla_route_request_duration_seconds", &[("route", "api")]);
        assert!(!there.has(&durations), "it does not ask for them");
        let detailed = There { detail: MetricsDetail::Target, ..there };
        assert!(detailed.has(&durations));
        let gone = There::of(&log.fleet, "mail", &[]);
        assert!(!gone.has(&key("x", &[("reason", "done")])));
    }

    #[test]
    fn balancers_and_peers_are_there_for_the_leader_alone() {
        let mut log = Log::new();
        let balancer = Balancer {
            apps: [].into(),
            min_interval: Duration::ZERO,
            kind: BalancerKind::AgentCheck { port: 7402 },
        };
        log.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();
        for (label, value, leads, expected) in [
            ("balancer", "edge", true, true),
            ("balancer", "edge", false, false),
            ("balancer", "old", true, false),
            ("peer", "1", true, true),
            ("peer", "1", false, false),
            ("peer", "9", true, false),
            ("limit", "connections", false, true),
        ] {
            let labels = [(label, value)];
            assert_eq!(is_there(&log.fleet, leads, &key("x", &labels)), expected, "{labels:?} {leads}");
        }
    }
}

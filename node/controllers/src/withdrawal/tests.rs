use std::sync::Arc;

use flotilla_raft_store::{Change, NodeId, TargetOverride};

use super::*;
use crate::{
    balancer::testing::{NODES, Scenario},
    cluster::observed::Resolution,
    testing::app,
};

pub(crate) const DRAINED: &str = "10.0.0.1:80";
const ME: NodeId = NodeId(1);

/// Parses one target per pool, such as `default:up static:down`.
pub(crate) fn targets(states: &str) -> Vec<TargetReport> {
    let target = |(pool, state): (&str, &str)| TargetReport {
        target: if state == "drained" { DRAINED } else { "backend:80" }.to_owned(),
        dependency: Dependency::from_name(pool),
        resolution: Resolution::Resolved,
        endpoints: 1,
        available: u32::from(!matches!(state, "down" | "unchecked")),
        ejected: u32::from(state == "ejected"),
        failing: u32::from(state == "failing"),
        terminating: 0,
        addresses: Vec::from_iter((state == "drained-address").then(|| DRAINED.to_owned())),
        failing_since_ms: 0,
        failure: crate::testing::failure("refused").filter(|_| state == "down"),
    };
    states.split(' ').map(|entry| target(entry.rsplit_once(':').unwrap())).collect()
}

fn drain() -> Change {
    Change::SetTarget { app: app("web"), target: DRAINED.to_owned(), order: TargetOverride::Drain }
}

#[test]
fn a_newer_generation_takes_over_when_it_is_ready_and_an_older_one_when_it_has_started() {
    // The state of the serving generation's target, that of its successor's, whether the successor is ready, and
    // whether it must wait if it is newer or older.
    for (serving, successor, is_ready, expected) in [
        ("up", "up", true, [false, false]),
        ("up", "up", false, [true, false]),
        ("up", "unchecked", false, [true, true]),
        ("up", "down", false, [true, false]),
        ("down", "up", false, [true, false]),
        ("down", "down", true, [false, false]),
    ] {
        let mut scenario = Scenario::default();
        let old = scenario.apply("web", "80", "", &NODES);
        scenario.roll_out("web");
        let new = scenario.apply("web", "80", r#","description":"new""#, &NODES);
        scenario.log.apply(drain()).unwrap();
        scenario.report_assignments();
        let found = [[old, new], [new, old]].map(|[from, to]| {
            let mut reports = scenario.report(ME).generations.clone();
            let readiness = if is_ready { Readiness::Ready } else { Readiness::Preparing };
            for (id, state, readiness, percent) in
                [(from, serving, Readiness::Serving, 100), (to, successor, readiness, 0)]
            {
                let report = Arc::make_mut(&mut reports[&(app("web"), id)]);
                (report.targets, report.readiness, report.percent) =
                    (targets(&format!("default:{state}")), readiness, percent);
            }
            is_premature(&scenario.log.fleet, &reports, &(app("web"), to))
        });
        assert_eq!(found, expected, "{serving} {successor} {is_ready}");
    }
}

#[test]
fn a_drain_empties_a_pool_if_it_takes_the_last_usable_endpoint_of_any_node() {
    let cases = [
        ("default:drained default:up", false),
        ("default:drained default:down", true),
        ("default:drained default:failing", true),
        ("default:drained default:ejected", true),
        ("default:drained-address", true),
        ("default:drained-address default:up", false),
        ("default:down", false),
    ];
    let settings = ["", r#","balance":{"panic_threshold":50}"#];
    for (tables, (on_one_node, expected)) in
        settings.into_iter().flat_map(|tables| cases.map(|case| (tables, case)))
    {
        let mut scenario = Scenario::default();
        let generation = scenario.apply("web", "80", tables, &NODES);
        scenario.roll_out("web");
        for node in NODES {
            let states = if node == ME { on_one_node } else { "default:drained default:up" };
            Arc::make_mut(&mut scenario.report(node).generations[&(app("web"), generation)]).targets =
                targets(states);
        }
        let emptied = emptied_pools(&scenario.log.fleet, &scenario.observed, &app("web"), &drain());
        assert_eq!(emptied == ["default"], expected, "{on_one_node}");
    }
}

#[test]
fn a_service_that_every_request_needs_counts_like_the_only_pool() {
    let mut scenario = Scenario::default();
    scenario.apply("web", r#""http:80""#, "", &NODES);
    let record = &scenario.log.fleet.apps[&app("web")];
    for (state, resolution, down) in [
        ("up", Resolution::Resolved, 0),
        ("down", Resolution::Resolved, 1),
        ("unchecked", Resolution::Resolved, 0),
        ("unchecked", Resolution::Pending, 1),
    ] {
        let judge = |pool: &str, other: &str| {
            let mut reports = targets(&format!("{pool}:{state} {other}:up"));
            reports[0].resolution = resolution;
            let of = Targets { app: record, spec: &record.spec, reports: &reports };
            assert_eq!(of.down().len(), down, "{reports:?}");
            ((of.can_respond(), of.coverage()), of.is_pending(), of.failing().is_some())
        };
        for pool in ["access:forward", "access:ext_authz", "access:jwks"] {
            assert_eq!(judge(pool, "default"), judge("default", pool), "{pool} {state}");
            assert_eq!(judge(&format!("{pool}:route"), "default").0, (true, Coverage::Main));
        }
    }
}

#[test]
fn missing_files_count_like_a_pool_that_is_down() {
    let mut scenario = Scenario::default();
    scenario.apply("web", r#""http:80""#, "", &NODES);
    let site = "{ files.root = '/gone' }";
    let after = |first: &str| format!("{{ match.path_prefix = '/a', {first} }}, {site}");
    for (routes, expected) in [
        (site, (false, Coverage::Nothing)),
        (&after("files.root = '/www'"), (true, Coverage::SomeRoutes)),
        (&after("name = 'api'"), (true, Coverage::SomeRoutes)),
        ("{ match.path_prefix = '/', files.root = '/gone' }", (true, Coverage::SomeRoutes)),
        ("{ match.path_prefix = '/a', files.root = '/gone' }", (true, Coverage::Main)),
        ("{ files = { root = '/gone', fall_through = true } }", (true, Coverage::Main)),
        ("{ files.root = '/www' }", (true, Coverage::Main)),
    ] {
        let text = format!(
            "[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['backend:80']\nroute = [{routes}]"
        );
        let spec = &flotilla_spec::parse(&text, flotilla_spec::Format::Toml).unwrap()[0];
        let mut reports = targets("files::down default:up");
        (reports[0].target, reports[0].resolution) = ("/gone".to_owned(), Resolution::Failed);
        let of = Targets { app: &scenario.log.fleet.apps[&app("web")], spec, reports: &reports };
        assert_eq!((of.can_respond(), of.coverage()), expected, "{routes}");
    }
}

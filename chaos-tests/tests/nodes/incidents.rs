//! Tests that rollouts do what an operator expects in an incident, and when applies overlap.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    origin::Http,
    poll::eventually,
    process::{Output, SOON, TestFleet},
};
use http::StatusCode;
use serde_json::{Value, json};

use crate::PROGRAM;

/// No test outlasts this bake, so a rollout that ends has not waited for it.
const LONG_BAKE: &str = "rollout = { min_healthy = '10m', progress_deadline = '30m' }";
const SHORT_BAKE: &str = "rollout = { min_healthy = '3s' }";

fn web(target: SocketAddr, more: &str) -> String {
    format!(
        "[[app]]\nname = 'web'\nlisten = ['http:8080']\ntargets = ['{target}']\n\
         check = {{ type = 'tcp', interval = '100ms', fall = 1, rise = 1 }}\n{more}\n"
    )
}

async fn apply_with(fleet: &TestFleet, flag: &str, spec: &str) -> Output {
    fleet.cli(["app", "apply", flag, "-f", &fleet.file("flagged.toml", spec)]).await
}

/// Returns the body of the response of each node that runs.
async fn responses(fleet: &TestFleet) -> Vec<String> {
    let mut bodies = Vec::new();
    for node in fleet.nodes().iter().filter(|node| node.is_running()) {
        let response = get(node.port(8080), "/").await;
        bodies.push(response.map_or_else(|error| error, |(_, body)| body.trim().to_owned()));
    }
    bodies
}

/// Waits until a node responds with `body`, and returns its index.
async fn first_node_with(fleet: &TestFleet, body: &str) -> usize {
    eventually(&format!("a node serves {body}"), SOON, async || {
        let bodies = responses(fleet).await;
        bodies.iter().position(|other| other == body).ok_or_else(|| bodies.join(", "))
    })
    .await
}

/// Returns `field` of the rollouts that `command` lists.
async fn listed(fleet: &TestFleet, command: &str, field: &str) -> Value {
    let output = fleet.cli(command.split(' ').chain(["-o", "json"])).await.assert_exit(0).json();
    output["items"].as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Starts a fleet whose app has lost its only target, and returns the address of that.
async fn with_dead_app(nodes: usize) -> (TestFleet, SocketAddr) {
    let (fleet, old) = (TestFleet::start(PROGRAM, nodes).await, Http::start("old"));
    let address = old.address();
    fleet.apply(&web(address, "")).await.assert_exit(0);
    drop(old);
    eventually("the app is down", SOON, async || match listed(&fleet, "app list", "state").await {
        states if states == json!(["down"]) => Ok(()),
        states => Err(states),
    })
    .await;
    (fleet, address)
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_notice_or_a_deny_list_stays_although_it_refuses_every_client() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("origin"));
    let notice = "route = [{ match.path_prefix = '/', respond = { status = 503, body = 'soon' } }]";
    let load = Load::http(fleet.port(8080), "/").per_second(100).start();
    for (rule, status) in [(notice, Some(503)), ("access.deny = ['127.0.0.0/8']", None)] {
        apply_with(&fleet, "--now", &web(origin.address(), "")).await.assert_exit(0);
        let before = origin.requests();
        eventually("the stable version has had traffic", SOON, async || match origin.requests() - before {
            200.. => Ok(()),
            count => Err(count),
        })
        .await;
        fleet.apply(&web(origin.address(), &format!("{SHORT_BAKE}\n{rule}"))).await.assert_exit(0);
        let response = get(fleet.node(0).port(8080), "/").await;
        assert_eq!(response.ok().map(|(status, _)| status.as_u16()), status, "{rule}");
    }
    eprintln!("{}", load.stop().await);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn changes_reach_all_nodes_at_once_while_the_backend_is_down() {
    let (fleet, dead) = with_dead_app(3).await;
    let notice = "route = [{ match.path_prefix = '/status', respond = { status = 200, body = 'repairs' } }]";
    let applied = fleet.apply(&web(dead, &format!("{SHORT_BAKE}\n{notice}"))).await.assert_exit(0);
    applied.assert_contains(&format!("target {dead} fails its check"));
    for address in fleet.port(8080) {
        assert_eq!(get(address, "/status").await.unwrap().1, "repairs");
    }

    let fix = Http::start("fix");
    apply_with(&fleet, "--no-wait", &web(fix.address(), LONG_BAKE)).await.assert_exit(0);
    eventually("the outage has ended on all nodes", SOON, async || match responses(&fleet).await {
        bodies if bodies == ["fix"; 3] => Ok(()),
        bodies => Err(bodies.join(", ")),
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_version_that_fails_stays_if_the_stable_one_is_dead() {
    let (fleet, _) = with_dead_app(1).await;
    let new = Http::start("new");
    let probe = "probe = [{ name = 'home', kind = 'liveness', path = '/', interval = '100ms' }]";
    let spec = web(new.address(), &format!("{LONG_BAKE}\n{probe}"));
    let break_it = async {
        first_node_with(&fleet, "new").await;
        new.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    };
    let (applied, ()) = tokio::join!(fleet.apply(&spec), break_it);
    applied.assert_exit(1).assert_contains("but stays: version 1 has no usable target");

    assert_eq!(listed(&fleet, "app history web", "keptAfterFailure").await, json!([false, true]));
    assert_eq!(listed(&fleet, "app list", "servingVersion").await, json!([2]));
    fleet.cli(["status"]).await.assert_contains("the rollout failed, but its version stays");
    new.recover();
    first_node_with(&fleet, "new").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_first_version_names_the_target_that_it_waits_for() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let address = fleet.node(0).port(9001);
    let file = fleet.file("web.toml", &web(address, ""));
    let applied = fleet.cli(["app", "apply", "-f", &file, "--timeout", "3s"]).await;
    applied.assert_contains("has not finished").assert_contains(&format!("target {address} fails its check"));
    let _origin = Http::start_at("late", address).unwrap();
    fleet.cli(["rollout", "status", "web", "--watch"]).await.assert_exit(0);
    assert_eq!(responses(&fleet).await, ["late"]);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_apply_waits_for_its_turn_unless_it_is_now() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let [stable, candidate, second, third] = ["stable", "candidate", "second", "third"].map(Http::start);
    let spec = |origin: &Http| web(origin.address(), LONG_BAKE);
    fleet.apply(&spec(&stable)).await.assert_exit(0);
    apply_with(&fleet, "--no-wait", &spec(&candidate)).await.assert_exit(0);
    let first = first_node_with(&fleet, "candidate").await;
    let load = Load::http([fleet.node(first).port(8080)], "/").per_second(100).start();

    let replace_it = async {
        eventually("the second apply is queued", SOON, async || {
            let behind = listed(&fleet, "rollout status web", "queuedBehind").await;
            if behind == json!([2, null]) { Ok(()) } else { Err(behind) }
        })
        .await;
        fleet.cli(["status"]).await.assert_contains("queued");
        apply_with(&fleet, "--no-wait", &spec(&third)).await.assert_exit(0);
    };
    let replaced = spec(&second);
    let (applied, ()) = tokio::join!(fleet.apply(&replaced), replace_it);
    applied.assert_exit(1).assert_contains("web 3 was superseded");
    assert_eq!(listed(&fleet, "rollout list", "toVersion").await, json!([4, 2]));
    let report = load.stop().await;
    report.assert_clean();
    assert_eq!(Vec::from_iter(report.responses_by_origin().keys()), ["candidate"], "{report}");

    // The spec is unchanged, but still waits.
    apply_with(&fleet, "--now", &spec(&third)).await.assert_exit(0);
    assert_eq!(responses(&fleet).await, ["third"; 3]);
    apply_with(&fleet, "--now", &spec(&second)).await.assert_exit(0);
    assert_eq!(responses(&fleet).await, ["second"; 3]);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_continues_without_a_node_that_stops_during_its_bake() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (Http::start("old"), Http::start("new"));
    fleet.apply(&web(old.address(), "")).await.assert_exit(0);
    apply_with(&fleet, "--no-wait", &web(new.address(), SHORT_BAKE)).await.assert_exit(0);
    let first = first_node_with(&fleet, "new").await;
    fleet.node_mut(first).stop().await;
    fleet.leader().await;
    fleet.cli(["rollout", "status", "web", "--watch", "--timeout", "60s"]).await.assert_exit(0);
    assert_eq!(responses(&fleet).await, ["new"; 2]);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_deadline_runs_while_a_rollout_awaits_its_promotion() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let (blue, address) = (Http::start("blue"), fleet.node(0).port(9001));
    let green = Http::start_at("green", address).unwrap();
    let rollout = "rollout = { strategy = 'blue_green', auto_promote = false, min_healthy = '100ms', \
                   healthy_deadline = '2s', progress_deadline = '3s' }";
    fleet.apply(&web(blue.address(), "")).await.assert_exit(0);
    apply_with(&fleet, "--no-wait", &web(address, rollout)).await.assert_exit(0);
    eventually("the rollout awaits its promotion", SOON, async || {
        let awaits = listed(&fleet, "rollout status web", "awaitsPromotion").await;
        if awaits == json!([true]) { Ok(()) } else { Err(awaits) }
    })
    .await;

    drop(green);
    let beyond_the_deadlines =
        Load::http(fleet.port(8080), "/").per_second(20).duration(Duration::from_secs(5));
    beyond_the_deadlines.run().await.assert_clean();
    assert_eq!(listed(&fleet, "rollout status web", "awaitsPromotion").await, json!([true]));
    let _green = Http::start_at("green", address).unwrap();
    fleet.cli(["rollout", "promote", "web"]).await.assert_exit(0);
    fleet.cli(["rollout", "status", "web", "--watch"]).await.assert_exit(0);
    assert_eq!(responses(&fleet).await, ["green"]);
}

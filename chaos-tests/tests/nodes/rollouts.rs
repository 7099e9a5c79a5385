//! Tests rollouts combined with other operations: nodes that join or drain during a canary, rollbacks, and failed
//! applies.

use std::net::SocketAddr;

use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::PROGRAM;

fn canary(target: SocketAddr) -> String {
    format!(
        "[[app]]\nname = \"web\"\nlisten = [8080]\ntargets = [\"{target}\"]\n[app.rollout]\nstrategy = \"canary\"\n\
         steps = [20, 100]\nmin_healthy = \"100ms\"\nauto_promote = false\ndrain = \"1s\"\n"
    )
}

async fn start_canary(fleet: &TestFleet, target: SocketAddr) {
    let file = fleet.file("web.toml", &canary(target));
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    wait_for_canary(fleet).await;
}

async fn wait_for_canary(fleet: &TestFleet) {
    eventually("the canary waits for its promotion", SOON, async || {
        let status = fleet.cli(["rollout", "status", "web"]).await;
        if status.stdout.contains("waits to be promoted") { Ok(()) } else { Err(status) }
    })
    .await;
}

async fn wait_until_served(fleet: &TestFleet, nodes: &[usize], origin: &str) {
    for &node in nodes {
        eventually(&format!("n{} serves {origin}", node + 1), SOON, async || {
            match whoami(fleet.node(node).port(8080)).await {
                Ok(name) if name == origin => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_join_and_drain_during_a_canary_and_rollbacks_need_no_promotion() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let (blue, green) = (origin::Echo::start("blue"), origin::Echo::start("green"));
    fleet.apply(&canary(blue.address())).await.assert_exit(0);
    let backup = fleet.directory().join("fleet.backup").display().to_string();
    fleet.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    start_canary(&fleet, green.address()).await;

    let joined = fleet.add(NodeSettings { zone: "z3".to_owned(), ..NodeSettings::default() }).await;
    fleet.join(joined, 0).await;
    wait_until_served(&fleet, &[joined], "blue").await;
    fleet.cli(["node", "drain", "n2", "--quiet-for", "100ms"]).await.assert_exit(0);
    eventually("n2 no longer serves the app", SOON, async || {
        let described = fleet.cli(["app", "describe", "web", "-o", "json"]).await.json();
        let serves = |node: &Value| node["node"] == "n2" && node["desired"] == "serve";
        if described["nodes"].as_array().unwrap().iter().any(serves) { Err(described) } else { Ok(()) }
    })
    .await;
    fleet.cli(["node", "undrain", "n2"]).await.assert_exit(0);
    wait_until_served(&fleet, &[1], "blue").await;

    // From here on no session fails, also on the nodes that joined the rollout late.
    let load = Load::tcp(fleet.port(8080)).per_second(100).start();
    let promote = async || {
        let promoted = fleet.cli(["rollout", "promote", "web"]).await.assert_exit(0).stdout;
        assert!(!promoted.contains("waits to be promoted"), "{promoted}");
        fleet.cli(["rollout", "status", "web", "--watch"]).await.assert_exit(0);
        wait_until_served(&fleet, &[0, 1, 2], "green").await;
    };
    promote().await;
    fleet.cli(["app", "rollback", "web"]).await.assert_exit(0);
    wait_until_served(&fleet, &[0, 1, 2], "blue").await;

    // The spec of version 2 is in its canary phase again when an operator rolls back to it.
    start_canary(&fleet, green.address()).await;
    fleet.cli(["app", "rollback", "web", "--to", "2"]).await.assert_exit(0);
    wait_until_served(&fleet, &[0, 1, 2], "green").await;

    fleet.cli(["cluster", "restore", &backup, "--yes"]).await.assert_exit(0);
    wait_until_served(&fleet, &[0, 1, 2], "blue").await;
    load.stop().await.assert_clean();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_canary_waits_for_its_promotion_when_no_other_node_is_left() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let (blue, green) = (origin::Echo::start("blue"), origin::Echo::start("green"));
    fleet.apply(&canary(blue.address())).await.assert_exit(0);
    let file = fleet.file("web.toml", &canary(green.address()).replace("[20, 100]", "[100]"));
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    wait_for_canary(&fleet).await;
    wait_until_served(&fleet, &[0], "green").await;
    fleet.cli(["rollout", "abort", "web"]).await.assert_exit(0);
    wait_until_served(&fleet, &[0], "blue").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn after_a_failed_apply_every_view_shows_the_serving_version() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let blue = origin::Echo::start("blue");
    // Nothing listens on the second target.
    let (good, bad) = (blue.address().to_string(), "127.0.0.1:2");
    fleet.apply(&spec::app("web", "8080", &[&good], "")).await.assert_exit(0);
    let failing = spec::app("web", "8081", &[bad], "").replace("\"10s\"", "\"500ms\"");
    fleet.apply(&failing).await.assert_exit(1);

    let file = fleet.file("failing.toml", &failing);
    let folder = fleet.directory().join("apps");
    std::fs::create_dir(&folder).unwrap();
    std::fs::copy(&file, folder.join("web.toml")).unwrap();
    let (folder, change) = (folder.display().to_string(), format!("{good} → {bad}"));
    for (command, expected) in [
        (&["app", "list"][..], "1 (2 failed)"),
        (&["app", "get", "web"], "--version 2"),
        (&["app", "describe", "web"], "1 (2 failed)"),
        (&["app", "plan", "-f", &file], &change),
        (&["sync", &folder, "--dry-run"], &change),
    ] {
        let output = fleet.cli(command.iter().copied()).await.assert_exit(0).assert_contains(expected);
        let output =
            output.assert_contains("the last apply failed: version 2 of web was rolled back to version 1");
        assert!(output.stdout.contains(&good), "{output}");
    }
    let targets = fleet.cli(["target", "list", "web"]).await.assert_exit(0).assert_contains(&good);
    assert!(!targets.stdout.contains(bad), "{targets}");
    // Only the serving version has this target, and it has no other.
    let refused = fleet.cli(["target", "drain", "web", &good]).await.assert_contains("last");
    assert_ne!(refused.code, Some(0), "{refused}");
    fleet.cli(["target", "weight", "web", &good, "7"]).await.assert_exit(0);
    let described = fleet.cli(["app", "describe", "web", "-o", "json"]).await.json();
    assert_eq!(described["app"]["targetSettings"][0]["weight"], 7);
    assert_eq!(described["spec"]["targets"], json!([good]));
    let app = &described["app"];
    assert_eq!((&app["listen"], &app["targets"]), (&json!(["tcp:8080"]), &json!([good])));
    let versions = [&app["version"], &app["servingVersion"], &app["failedApply"]["version"]];
    assert_eq!(versions, [2, 1, 2]);

    fleet.apply(&spec::app("web", "8080", &[&good], "")).await.assert_exit(0);
    let listed = fleet.cli(["app", "list", "-o", "json"]).await.json();
    assert_eq!(listed["items"][0]["failedApply"], Value::Null);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_abort_that_would_stop_one_pool_needs_force() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (main, side) = (origin::Echo::start("main"), origin::Echo::start("side"));
    let with_side = |side: SocketAddr| {
        canary(main.address()).replace("[8080]", "[8080, { port = 8081, pool = \"side\" }]")
            + &format!("[app.pool.side]\ntargets = [\"{side}\"]\n")
    };
    fleet.apply(&with_side(side.address())).await.assert_exit(0);
    let file = fleet.file("web.toml", &with_side(main.address()));
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    wait_for_canary(&fleet).await;
    fleet.cli(["target", "drain", "web", &side.address().to_string(), "--yes"]).await.assert_exit(0);

    fleet.cli(["rollout", "abort", "web"]).await.assert_exit(1).assert_contains("pool `side`");
    fleet.cli(["rollout", "abort", "web", "--force"]).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_abort_needs_force_while_the_stable_version_has_no_node() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (blue, green) = (origin::Echo::start("blue"), origin::Echo::start("green"));
    let placed = |target, replicas| canary(target) + &format!("[app.placement]\nreplicas = {replicas}\n");
    fleet.apply(&placed(blue.address(), 1)).await.assert_exit(0);
    let ports = fleet.cli(["app", "ports", "web", "-o", "json"]).await.assert_exit(0).json();
    let stable = (0..3).find(|node| ports["items"][0]["node"] == fleet.node(*node).name()).unwrap();
    let others: Vec<_> = (0..3).filter(|node| *node != stable).collect();
    fleet.node_mut(stable).kill();
    fleet.leader().await;
    let file = fleet.file("web.toml", &placed(green.address(), 3));
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    wait_for_canary(&fleet).await;

    fleet
        .cli(["rollout", "abort", "web"])
        .await
        .assert_exit(1)
        .assert_contains("all nodes of the stable version are down");
    fleet.cli(["app", "rollback", "web"]).await.assert_exit(0);
    let responses = join_all(others.iter().map(|node| whoami(fleet.node(*node).port(8080)))).await;
    assert!(responses.iter().flatten().any(|name| name == "blue"), "{responses:?}");
}

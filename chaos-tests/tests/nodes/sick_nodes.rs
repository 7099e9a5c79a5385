//! Tests nodes that run, but are outdated, damaged, misconfigured or removed.

use std::fs;

use flotilla_chaos_tests::{
    client::get,
    origin::Http,
    poll::eventually,
    process::{NodeSettings, Output, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::Params;
use rcgen::date_time_ymd;

use crate::PROGRAM;

fn web(origin: &Http) -> String {
    spec::app("web", r#""http:8080""#, &[origin.address()], "")
}

async fn run(fleet: &TestFleet, nodes: &[usize], command: &str) -> Output {
    fleet.cli_with_program(PROGRAM.as_ref(), nodes).run(command.split(' ')).await
}

async fn run_until_done(fleet: &TestFleet, node: usize, command: &str) {
    eventually(command, SOON, async || {
        let output = run(fleet, &[node], command).await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
}

async fn wait_for_body(fleet: &TestFleet, node: usize, expected: &str) {
    eventually(&format!("node {node} serves {expected}"), SOON, async || {
        let (_, body) = get(fleet.node(node).port(8080), "/").await?;
        if body.trim() == expected { Ok(()) } else { Err(body) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_catches_up_with_a_leader_whose_key_and_ca_it_has_never_seen() {
    let (mut fleet, [old, new]) = (TestFleet::start(PROGRAM, 3).await, ["old", "new"].map(Http::start));
    fleet.apply(&web(&old)).await.assert_exit(0);
    fleet.node_mut(2).stop().await;
    for _ in 0..2 {
        let node = fleet.add(NodeSettings::default()).await;
        fleet.join(node, 0).await;
    }
    for _ in 0..4 {
        run_until_done(&fleet, 0, "cluster ca rotate").await;
        run_until_done(&fleet, 0, "cluster ca rotate --finish").await;
    }
    run_until_done(&fleet, 0, &format!("cluster transfer-leader {}", fleet.node(3).name())).await;
    fleet.apply(&web(&new)).await.assert_exit(0);
    fleet.node_mut(2).start().await;
    wait_for_body(&fleet, 2, "new").await;
    assert_eq!(fleet.leader().await, 3);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_reload_that_would_make_the_node_another_one_is_refused() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 3).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    let (node, other) = (fleet.node(0), fleet.node(1));
    let file = fleet.directory().join(node.name()).join("node.toml");
    let (settings, directory) = (fs::read_to_string(&file).unwrap(), node.data_dir().display().to_string());
    let name = |name: &str| format!("name = \"{name}\"");
    for (old, new, reason) in [
        (&directory, format!("{directory}-empty"), "has no data"),
        (&directory, other.data_dir().display().to_string(), "belongs to node"),
        (&name(node.name()), name(other.name()), "another member is named"),
    ] {
        let unchanged = fleet.file("unchanged.toml", &settings);
        fs::write(&file, settings.replace(old, &new)).unwrap();
        run(&fleet, &[0], &format!("node upgrade -f {unchanged}"))
            .await
            .assert_exit(1)
            .assert_contains(reason);
        assert_eq!(get(node.port(8080), "/").await.unwrap().0, 200);
    }
    fleet.wait_until_settled().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_removed_node_sends_the_cli_to_the_next_address() {
    let (mut fleet, origin) = (TestFleet::empty(PROGRAM), Http::start("web"));
    for _ in 0..3 {
        fleet.add(NodeSettings { drain: "60s".to_owned(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    tokio::join!(fleet.join(1, 0), fleet.join(2, 0));
    fleet.wait_until_settled().await;
    fleet.apply(&web(&origin)).await.assert_exit(0);
    // The node waits for this balancer before it exits.
    run(&fleet, &[0], "balancer add agent-check agents --port 7402").await.assert_exit(0);
    let remove = format!("node remove {} --yes --quiet-for 1s --deadline 6s", fleet.node(2).name());
    run(&fleet, &[2, 0, 1], &remove).await.assert_exit(0);
    fleet.node(2).wait_for_log("has been removed from the cluster").await;
    let backup = format!("cluster backup {}", fleet.directory().join("backup").display());
    for command in ["status", "cluster status", &backup] {
        run(&fleet, &[2, 0, 1], command).await.assert_exit(0);
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_only_node_names_its_damaged_store_and_its_advice_works() {
    let (mut fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    fleet.apply(&web(&origin)).await.assert_exit(0);
    fleet.node_mut(0).stop().await;
    fs::remove_file(fleet.node(0).data_dir().join("log/db")).unwrap();
    fleet.node_mut(0).start().await;
    wait_for_body(&fleet, 0, "web").await;
    fleet.node(0).wait_for_log("No other node has a copy").await;
    run(&fleet, &[0], "status").await.assert_exit(4).assert_contains("the store is damaged");

    let file = fleet.file("backup", "a good backup");
    run(&fleet, &[0], &format!("cluster backup {file}"))
        .await
        .assert_exit(4)
        .assert_contains("nothing was written");
    assert_eq!(fs::read_to_string(&file).unwrap(), "a good backup");
    run(&fleet, &[0], &format!("cluster backup --allow-stale {file}")).await.assert_exit(0);
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).wipe();
    fleet.node_mut(0).start().await;
    fleet.init(0).await;
    run(&fleet, &[0], &format!("cluster restore {file} --yes")).await.assert_exit(0);
    wait_for_body(&fleet, 0, "web").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_expired_certificate_file_is_a_problem_until_it_is_replaced() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let write_certificate = |until: i32| {
        let params =
            Params::leaf(&["shop.test"]).with(|params| params.not_after = date_time_ymd(until, 1, 1));
        fleet.file("shop.pem", &params.self_signed().pem_with_key())
    };
    let file = write_certificate(2100);
    let tls = format!("tls.certificate = {{ cert = \"{file}\", key = \"{file}\" }}");
    fleet.apply(&spec::app("web", r#""https:8443""#, &[origin.address()], &tls)).await.assert_exit(0);
    for (until, state, kind) in [(2021, "critical", Some("certificate_expired")), (2100, "healthy", None)] {
        write_certificate(until);
        eventually(state, 2 * SOON, async || {
            let status = run(&fleet, &[0], "status -o json").await.json();
            let is_expected = status["state"] == state && status["problems"][0]["kind"].as_str() == kind;
            if is_expected { Ok(()) } else { Err(status) }
        })
        .await;
    }
}

//! Starts nodes of the current build on data directories written by an earlier release, and checks what they report and
//! serve.
//!
//! The data contains fixed node addresses. The test runs in its own network namespace so that it can use them.

use std::{net::Ipv4Addr, path::Path, process::Command};

use flotilla_chaos_tests::{
    client::{get, get_with_host},
    network,
    origin::Http,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use flotilla_raft_store::{Fleet, codec};
use serde_json::Value;

use super::{fixture_path, from_hex, read_fixture};
use crate::PROGRAM;

/// Unpacks an archive of test data from an earlier release, in `testdata/released`, into a directory.
fn unpack(name: &str, into: &Path) {
    let unpacked = Command::new("tar").arg("xzf").arg(fixture_path(name)).arg("-C").arg(into).status();
    assert!(unpacked.unwrap().success());
}

/// Prepares three test nodes with data directories written by an earlier release, without starting them.
pub(super) fn prepare(version: &str) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    let stored = fleet.directory().join("stored");
    std::fs::create_dir(&stored).unwrap();
    unpack(&format!("{version}/data.tar.gz"), &stored);
    let address = |number| Ipv4Addr::new(127, 0, 0, number);
    for number in 1..=3 {
        let node = fleet.prepare(NodeSettings {
            region: "fra".to_owned(),
            zone: format!("fra-{number}"),
            data_dir: Some(stored.join(format!("n{number}"))),
            join: [1, 2, 3].map(|other| (address(other), 7400).into()).to_vec(),
            ..NodeSettings::default()
        });
        fleet.node_mut(node).move_to(address(number));
    }
    fleet
}

/// Stops all nodes and starts them again. The first stops last, because it would hand over an app that only it has.
pub(super) async fn restart(fleet: &mut TestFleet) {
    for node in (0..3).rev() {
        fleet.node_mut(node).stop().await;
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
}

/// Removes the field `text` from the items of `list`. Replaying a log words its events and audit entries anew.
pub(super) fn remove_wording(list: &mut Value, text: &str) {
    for item in list["items"].as_array_mut().unwrap() {
        item.as_object_mut().unwrap().remove(text).unwrap();
    }
}

/// Checks that the JSON output of the current version contains everything in the output of an earlier release. It may
/// contain more.
pub(super) fn check_preserved(old: &Value, current: &Value, path: &str) -> Result<(), String> {
    match (old, current) {
        (Value::Object(old), Value::Object(current)) => old.iter().try_for_each(|(key, old)| {
            let path = format!("{path}.{key}");
            if is_volatile(&path) {
                return Ok(());
            }
            check_preserved(old, current.get(key).ok_or_else(|| format!("{path} is missing"))?, &path)
        }),
        (Value::Array(old), Value::Array(current)) if old.len() <= current.len() => old
            .iter()
            .zip(current)
            .enumerate()
            .try_for_each(|(at, (old, current))| check_preserved(old, current, &format!("{path}[{at}]"))),
        _ if old == current => Ok(()),
        _ => Err(format!("{path} was {old} and is {current}")),
    }
}

/// Whether the JSON field at `path` describes a node's runtime state rather than stored data.
fn is_volatile(path: &str) -> bool {
    let volatile = [".applied", ".storeBytes", ".connections", ".cpuPercent", "AgeMs"];
    // The index of the whole response, not those of its events; the version and the role of a node, not those of an
    // app or a user.
    volatile.iter().any(|key| path.ends_with(key))
        || path.ends_with("list.index")
        || path.ends_with("events.index")
        || (path.starts_with("node list") && (path.ends_with(".version") || path.ends_with(".role")))
}

#[tokio::test]
async fn the_data_of_version_0_1_is_loaded_completely() {
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let _targets =
        [3001, 3002].map(|port| Http::start_at(&format!("t{port}"), ([127, 0, 0, 1], port).into()).unwrap());
    let mut fleet = prepare("0.1");
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    check_0_1(&fleet).await;
    eventually("the upgrade is finalized", SOON, async || {
        let output = fleet.cli(["cluster", "finalize", "--yes"]).await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
    restart(&mut fleet).await;
    check_0_1(&fleet).await;
    // Applying the same files again changes nothing: the digests of the specs are unchanged.
    for spec in ["web.toml", "mail.yaml", "auto.json"] {
        let path = fixture_path(&format!("0.1/{spec}"));
        fleet
            .cli(["app", "apply", "-f", path.to_str().unwrap()])
            .await
            .assert_exit(0)
            .assert_contains("unchanged");
    }
    fleet.cli(["app", "rollback", "web", "--to", "2"]).await.assert_exit(0);
}

/// Checks what the nodes with the data of version 0.1 report and serve.
async fn check_0_1(fleet: &TestFleet) {
    fleet.wait_until_settled().await;
    for (command, fixture) in [
        ("app list", "app-list"),
        ("app history web", "web-history"),
        ("app history mail", "mail-history"),
        ("app history auto", "auto-history"),
        ("balancer list", "balancers"),
        ("node list", "nodes"),
        ("events", "events"),
    ] {
        let mut old: Value = serde_json::from_str(&read_fixture(&format!("0.1/{fixture}.json"))).unwrap();
        if command == "events" {
            remove_wording(&mut old, "message");
        }
        eventually(&format!("the output of `{command}` matches version 0.1"), SOON, async || {
            let current = fleet.cli(command.split(' ').chain(["-o", "json"])).await.assert_exit(0).json();
            check_preserved(&old, &current, command)
        })
        .await;
    }
    for number in 1..=3 {
        let port = |port| (Ipv4Addr::new(127, 0, 0, number), port).into();
        eventually(&format!("n{number} serves the stored apps"), SOON, async || {
            let tea = get(port(8080), "/tea").await?;
            let shop = get_with_host(port(8081), "shop.example", "/v1/").await?;
            let mail = get(port(2525), "/").await?;
            match (tea.0.as_u16(), shop.0.as_u16(), mail.0.as_u16()) {
                (418, 200, 200) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

/// The fixture has an entry on each line, and an empty line before each further log.
#[test]
fn every_log_of_version_0_1_replays_to_a_state_that_a_snapshot_keeps() {
    for (log, lines) in read_fixture("0.1/log-entries.txt").trim().split("\n\n").enumerate() {
        let mut fleet = Fleet::default();
        for (index, line) in (1..).zip(lines.lines()) {
            let batch = codec::decode_batch(&from_hex(line.split_once(' ').unwrap().0)).unwrap();
            for command in &batch.0 {
                let _reply_or_rejection = fleet.apply(index, command);
            }
            let loaded = codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap();
            assert_eq!(loaded, fleet, "log {log}, entry {index}");
        }
    }
}

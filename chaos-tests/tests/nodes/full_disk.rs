//! Tests that a full, read-only or failing disk stops a node from applying changes, but not from serving traffic.

use std::{fs, path::PathBuf, process::Command};

use flotilla_chaos_tests::{
    client::{get, whoami},
    network, origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

/// The mount point of a small file system that is private to the test.
const DISK: &str = "/mnt/disk";
const MOUNT: &str = "ip link set lo up; mount -t tmpfs none /mnt; mkdir /mnt/disk; mount -t tmpfs -o size=160m none /mnt/disk";

/// Starts three nodes and applies an app that forwards to the given echo server. The last node keeps its data on a
/// small file system, and has `extra_config` added to its config file.
async fn start_fleet(extra_config: &str, one: &origin::Echo) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=3 {
        let on_disk = number == 3;
        let settings = NodeSettings {
            zone: format!("z{number}"),
            data_dir: on_disk.then(|| PathBuf::from(DISK).join("data")),
            extra_config: if on_disk { extra_config.to_owned() } else { String::new() },
            ..NodeSettings::default()
        };
        fleet.add(settings).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    fleet.apply(&spec::app("web", "9000", &[one.address()], "")).await.assert_exit(0);
    fleet
}

const BEHIND: &str = "not ready: the node cannot follow the log";

/// Uses up all free space on the small file system that holds one test node's data.
fn fill_disk() {
    let junk = format!("cat /dev/zero >{DISK}/junk");
    assert!(
        !Command::new("sh").args(["-c", &junk]).status().unwrap().success(),
        "`cat` must fail when the disk is full"
    );
}

async fn wait_for_origin(fleet: &TestFleet, node: usize, name: &str) {
    eventually(&format!("n{} responds with `{name}`", node + 1), SOON, async || {
        match whoami(fleet.node(node).port(9000)).await {
            Ok(response) if response == name => Ok(()),
            response => Err(format!("{response:?}")),
        }
    })
    .await;
}

/// Checks that a node's disk failure is reported by the cluster status, `flotilla check` and that node's admin
/// endpoints. The node must have missed a change.
async fn assert_disk_failure_reported(fleet: &TestFleet) {
    eventually("the status reports the disk failure", SOON, async || {
        let status = fleet.cli_at(0, ["cluster", "status"]).await.stdout;
        (status.contains("node n3:") && status.contains("cannot apply changes")).then_some(()).ok_or(status)
    })
    .await;
    let text = eventually("the node has finished starting", SOON, async || {
        let (_, text) = get(fleet.node(2).admin_address(), "/readyz?verbose").await?;
        if text.starts_with(BEHIND) { Ok(text) } else { Err(text) }
    })
    .await;
    assert!(text.contains("disk: "), "{text}");
    let (_, metrics) = get(fleet.node(2).admin_address(), "/metrics").await.unwrap();
    assert!(metrics.contains("flotilla_store_writable 0"), "{metrics}");
    fleet.cli_at(0, ["check"]).await.assert_exit(1).assert_contains("cannot apply changes");
    // The node knows at most its own ports, so it forwards the request, or fails until it has heard from the leader.
    let ports = eventually("the node knows the leader", SOON, async || {
        let output = fleet.cli_at(2, ["app", "ports"]).await;
        if output.stderr.contains("no leader is known") { Err(output) } else { Ok(output) }
    });
    ports.await.assert_exit(0).assert_contains("n1").assert_contains("n2").assert_contains("n3");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_on_a_full_disk_keeps_serving_across_restarts_and_catches_up_when_space_is_freed() {
    if !network::enter_namespace(MOUNT) {
        return;
    }
    let (one, two) = (origin::Echo::start("one"), origin::Echo::start("two"));
    let mut fleet = start_fleet("", &one).await;
    fill_disk();
    // The rollout does not wait for the node that cannot apply changes.
    fleet.apply(&spec::app("web", "9000", &[two.address()], "")).await.assert_exit(0);
    wait_for_origin(&fleet, 0, "two").await;
    wait_for_origin(&fleet, 2, "one").await;
    assert_disk_failure_reported(&fleet).await;
    for is_graceful in [true, false] {
        match is_graceful {
            true => assert!(fleet.node_mut(2).stop().await.success()),
            false => fleet.node_mut(2).kill(),
        }
        fleet.node_mut(2).start().await;
        wait_for_origin(&fleet, 2, "one").await;
        assert_disk_failure_reported(&fleet).await;
    }
    fs::remove_file(format!("{DISK}/junk")).unwrap();
    wait_for_origin(&fleet, 2, "two").await;
    fleet.wait_until_settled().await;
}

/// Tests that a Raft store is reopened after its disk fills up, and that no acknowledged write is lost. The test
/// disables the node's check for minimum free disk space, so the log grows until a write fails in the middle of an
/// append.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_failed_store_is_reopened_and_no_acknowledged_write_is_lost() {
    if !network::enter_namespace(MOUNT) {
        return;
    }
    let one = origin::Echo::start("one");
    let fleet = start_fleet("[limits]\nfree_space_min_bytes = 0", &one).await;
    fill_disk();
    let padding = "x".repeat(900_000);
    let change = |round: usize| {
        spec::app("web", "9000", &[one.address()], &format!("description = \"{round} {padding}\""))
    };
    let failed = || fleet.node(2).log().contains("store failed");
    for round in 0..40 {
        let file = fleet.file("web.toml", &change(round));
        fleet.cli_at(0, ["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
        if failed() {
            break;
        }
    }
    eventually("the store fails", SOON, async || failed().then_some(()).ok_or("no write has failed")).await;
    wait_for_origin(&fleet, 2, "one").await;
    assert_disk_failure_reported(&fleet).await;
    let process = fleet.node(2).pid();
    fs::remove_file(format!("{DISK}/junk")).unwrap();
    let version = async |node: usize| {
        let described =
            fleet.cli_at(node, ["app", "describe", "web", "-o", "json"]).await.assert_exit(0).json();
        described["app"]["version"].clone()
    };
    fleet.apply(&spec::app("web", "9000", &[one.address()], "")).await.assert_exit(0);
    fleet.wait_until_settled().await;
    let wanted = version(0).await;
    eventually("the node has caught up", SOON, async || {
        let status = fleet.cli_at(0, ["cluster", "status"]).await.stdout;
        (!status.contains("node n3:")).then_some(()).ok_or(status)?;
        let known = version(2).await;
        (known == wanted).then_some(()).ok_or(format!("version {known}"))
    })
    .await;
    assert_eq!(fleet.node(2).pid(), process, "the process must not have restarted");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_starts_on_a_read_only_disk_and_serves() {
    if !network::enter_namespace(MOUNT) {
        return;
    }
    let remount = |how: &str| {
        let options = format!("remount,{how}");
        assert!(Command::new("mount").args(["-o", &options, DISK]).status().unwrap().success(), "{options}");
    };
    let one = origin::Echo::start("one");
    let mut fleet = start_fleet("", &one).await;
    assert!(fleet.node_mut(2).stop().await.success());
    remount("ro");
    fleet.node_mut(2).start().await;
    wait_for_origin(&fleet, 2, "one").await;
    fleet.cli_at(0, "cluster user add ann --role viewer".split(' ')).await.assert_exit(0);
    assert_disk_failure_reported(&fleet).await;
    remount("rw");
    fleet.wait_until_settled().await;
    let two = origin::Echo::start("two");
    fleet.apply(&spec::app("web", "9000", &[two.address()], "")).await.assert_exit(0);
    wait_for_origin(&fleet, 2, "two").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_removed_user_changes_nothing_through_a_node_on_a_full_disk() {
    if !network::enter_namespace(MOUNT) {
        return;
    }
    let one = origin::Echo::start("one");
    let fleet = start_fleet("", &one).await;
    let token = fleet.cli("cluster user add ann --role admin".split(' ')).await.assert_exit(0).stdout;
    let (home, address) = (tempfile::tempdir().unwrap(), fleet.node(2).cluster_address().to_string());
    let ann = flotilla_chaos_tests::process::Cli::new(PROGRAM, home.path(), &address);
    ann.run(["context", "add", "test", "--token-file", &fleet.file("token", &token)]).await.assert_exit(0);
    ann.run(["whoami"]).await.assert_exit(0).assert_contains("ann");
    fill_disk();
    let two = origin::Echo::start("two");
    fleet.apply(&spec::app("web", "9000", &[two.address()], "")).await.assert_exit(0);
    eventually("the disk has failed", SOON, async || {
        let status = fleet.cli_at(0, ["cluster", "status"]).await.stdout;
        status.contains("cannot apply changes").then_some(()).ok_or(status)
    })
    .await;
    fleet.cli_at(0, "cluster user remove ann".split(' ')).await.assert_exit(0);
    ann.run("cluster user add bob --role admin".split(' ')).await.assert_contains("E0602");
    ann.run("ban add 192.0.2.1 --timeout 3s".split(' ')).await.assert_contains("E0406");
    // Nor can the node take part in a failover.
    let pause = fleet.cli_at(0, "app pause web --max 1m --wait 2s".split(' ')).await;
    pause.assert_exit(1).assert_contains("E0335").assert_contains("n3 is in an unknown state");
    let (held, resume) =
        tokio::join!(whoami(fleet.node(2).port(9000)), fleet.cli_at(0, "app resume web".split(' ')));
    resume.assert_exit(0);
    assert!(!held.is_ok_and(|name| name == "one"), "n3 has resumed with its old target");
    assert_disk_failure_reported(&fleet).await;
    fs::remove_file(format!("{DISK}/junk")).unwrap();
    wait_for_origin(&fleet, 2, "two").await;
}

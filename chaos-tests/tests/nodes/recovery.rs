//! Runs the procedures of `docs/backup.md` word for word, and tests the files that they use.

use std::{
    collections::BTreeMap,
    fs,
    net::Ipv4Addr,
    path::Path,
    process::{Command, Stdio},
};

use flotilla_api::v1::{BackupRequest, cluster_client::ClusterClient};
use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    network, origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

/// A shell script that assigns the host addresses used in the recovery runbook to the loopback interface.
const NETWORK: &str = "
    ip link set lo up
    for address in 10.0.0.11 10.0.0.12 10.0.0.13; do ip address add $address/32 dev lo; done
    mkdir -p /var/backups
    mount -t tmpfs none /var/backups";

/// A test helper that runs the shell commands from sections of the operations documentation.
struct Runbook {
    exported: BTreeMap<String, String>,
}

/// Returns the shell commands below a heading of a documentation page, up to the next heading of that level. An empty
/// heading stands for the page's introduction.
fn commands(page: &str, heading: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page)).unwrap();
    let (mut current, mut is_code, mut commands) = ("", false, Vec::new());
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            current = title;
        } else if line.starts_with("```") {
            is_code = line == "```sh";
        } else if is_code && current == heading && !line.trim().is_empty() {
            commands.push(line.to_owned());
        }
    }
    assert!(!commands.is_empty(), "{page} has no commands under `{heading}`");
    commands
}

impl Runbook {
    fn open() -> Self {
        let variable = |line: &String| {
            let (name, value) = line.strip_prefix("export ").unwrap().split_once('=').unwrap();
            (name.to_owned(), value.to_owned())
        };
        Self { exported: commands("operations.md", "").iter().map(variable).collect() }
    }

    async fn run_section(&self, page: &str, heading: &str, fleet: &mut TestFleet) {
        for command in commands(page, heading) {
            eprintln!("$ {command}");
            match command.strip_prefix("ssh ") {
                Some(remote) => run_ssh_command(fleet, remote).await,
                None => self.run_in_shell(fleet, &command),
            }
        }
    }

    fn run_in_shell(&self, fleet: &TestFleet, command: &str) {
        let bin = fleet.directory().join("bin");
        if !bin.exists() {
            fs::create_dir(&bin).unwrap();
            std::os::unix::fs::symlink(PROGRAM, bin.join("flotilla")).unwrap();
        }
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        let output = Command::new("sh")
            .args(["-c", command])
            .current_dir(fleet.directory())
            .envs(&self.exported)
            .env("PATH", path)
            .env("HOME", fleet.directory())
            .env_remove("XDG_CONFIG_HOME")
            .env("FLOTILLA_UNDER_TEST", "1")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        eprintln!("{text}");
        assert!(output.status.success(), "`{command}` failed with {}: {text}", output.status);
    }
}

/// Runs the equivalent of a documented `ssh` command on the test cluster. `command` holds the arguments of `ssh`, such
/// as `10.0.0.12 systemctl start flotilla`.
async fn run_ssh_command(fleet: &mut TestFleet, command: &str) {
    let words: Vec<&str> = command.split('#').next().unwrap().split_whitespace().collect();
    let [address, "systemctl", subcommand, "flotilla"] = words[..] else {
        panic!("unsupported: `{command}`")
    };
    let address: Ipv4Addr = address.parse().unwrap();
    let node = (0..3).find(|&node| fleet.node(node).cluster_address().ip() == address).unwrap();
    match subcommand {
        "start" => fleet.node_mut(node).start().await,
        "stop" => assert!(fleet.node_mut(node).stop().await.success()),
        _ => panic!("unsupported: `{command}`"),
    }
}

async fn start_fleet() -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 11..=13 {
        let others = (11..=13).filter(|other| *other != number);
        let join = others.map(|other| (Ipv4Addr::new(10, 0, 0, other), 7400).into()).collect();
        let settings = NodeSettings { zone: format!("z{number}"), join, ..NodeSettings::default() };
        let node = fleet.prepare(settings);
        fleet.node_mut(node).move_to(Ipv4Addr::new(10, 0, 0, number));
        fleet.node_mut(node).start().await;
    }
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    fleet
}

/// Waits until this port of every node forwards to the test origin called `name`. Test origins identify themselves by
/// name in their responses.
pub(crate) async fn wait_until_served(fleet: &TestFleet, port: u16, name: &str) {
    for address in fleet.port(port) {
        eventually(&format!("{address} is served by {name}"), SOON, async || match whoami(address).await {
            Ok(found) if found == name => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_runbook_recovers_from_each_kind_of_loss() {
    if !network::enter_namespace(NETWORK) {
        return;
    }
    let mut fleet = start_fleet().await;
    let [web, wrong, mail] = ["web", "wrong", "mail"].map(origin::Echo::start);
    let app = |name: &str, port: &str, origin: &origin::Echo| spec::app(name, port, &[origin.address()], "");
    fleet.apply(&app("web", "9000", &wrong)).await.assert_exit(0);
    fleet.apply(&app("web", "9000", &web)).await.assert_exit(0);
    fleet.apply(&app("mail", "9001", &mail)).await.assert_exit(0);
    let runbook = Runbook::open();
    fleet.file("web.toml", &app("web", "9000", &wrong));
    runbook.run_section("rollouts.md", "", &mut fleet).await;
    wait_until_served(&fleet, 9000, "web").await;
    runbook.run_section("backup.md", "Make a backup", &mut fleet).await;
    runbook.run_in_shell(&fleet, "cat ~/.config/flotilla/recovery-keys/* > fra.key");

    // An operator applies a wrong spec and deletes an app by mistake.
    fleet.apply(&app("web", "9000", &wrong)).await.assert_exit(0);
    fleet.cli(["app", "delete", "mail", "--yes"]).await.assert_exit(0);
    let load = Load::tcp(fleet.port(9000)).per_second(100).start();
    runbook.run_section("backup.md", "Restore apps from a backup", &mut fleet).await;
    runbook.run_section("operations.md", "Choose voters and the leader", &mut fleet).await;
    fleet.wait_until_settled().await;
    load.stop().await.assert_clean();
    wait_until_served(&fleet, 9000, "web").await;
    wait_until_served(&fleet, 9001, "mail").await;

    // Two hosts are lost. The disk of one of them is recovered later.
    fleet.node_mut(0).kill();
    fleet.node_mut(0).wipe();
    fleet.node_mut(1).kill();
    let load = Load::tcp([fleet.node(2).port(9000)]).per_second(100).start();
    eventually("there is no leader", SOON, async || {
        let status = fleet.node(2).status().await.map_err(|err| err.to_string())?;
        if status.leader == 0 { Ok(()) } else { Err(status.leader_name) }
    })
    .await;
    runbook.run_section("backup.md", "Recover from a permanent loss of quorum", &mut fleet).await;
    load.stop().await.assert_clean();
    fleet.wait_until_settled().await;
    let lost = fs::read_dir(fleet.node(1).data_dir()).unwrap();
    let lost = lost.filter(|entry| entry.as_ref().unwrap().file_name() == "lost-1").count();
    assert_eq!(lost, 1, "the node with the recovered disk has joined as a new member");
    wait_until_served(&fleet, 9000, "web").await;
    fleet.apply(&app("web", "9000", &wrong)).await.assert_exit(0);
    wait_until_served(&fleet, 9000, "wrong").await;

    for node in 0..3 {
        fleet.node_mut(node).kill();
        fleet.node_mut(node).wipe();
    }
    runbook.run_section("backup.md", "Restore after the loss of all nodes", &mut fleet).await;
    fleet.wait_until_settled().await;
    wait_until_served(&fleet, 9000, "web").await;
    wait_until_served(&fleet, 9001, "mail").await;
    // The version history is restored too, so a rollback to the first version works.
    fleet.cli(["app", "rollback", "web", "--to", "1"]).await.assert_exit(0);
    wait_until_served(&fleet, 9000, "wrong").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn with_two_of_five_nodes_left_one_recovers_the_cluster_and_the_other_rejoins_without_client_errors() {
    let mut fleet = TestFleet::start(PROGRAM, 5).await;
    let [old, new] = ["old", "new"].map(origin::Echo::start);
    fleet.apply(&spec::app("web", "9000", &[old.address()], "")).await.assert_exit(0);
    // Keep the former leader, which has the most state to discard.
    let leader = fleet.leader().await;
    let survivors = [leader, (leader + 1) % 5];
    for node in (0..5).filter(|node| !survivors.contains(node)) {
        fleet.node_mut(node).kill();
    }
    let load = Load::tcp(fleet.port(9000)).per_second(50).start();
    eventually("the node with the newest log recovers the cluster", SOON, async || {
        let mut errors = Vec::new();
        for node in survivors {
            let output = fleet.cli_at(node, ["cluster", "recover", "--yes"]).await;
            if output.code == Some(0) {
                return Ok(());
            }
            errors.push(output.stderr);
        }
        Err(errors.concat())
    })
    .await;
    fleet.wait_until_settled().await;
    fleet.apply(&spec::app("web", "9000", &[new.address()], "")).await.assert_exit(0);
    wait_until_served(&fleet, 9000, "new").await;
    load.stop().await.assert_clean();
    // Recovery is rejected while the cluster has a quorum.
    fleet.cli_at(survivors[0], ["cluster", "recover", "--yes"]).await.assert_exit(1).assert_contains("E0521");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn apply_with_prune_deletes_apps_that_are_not_in_the_directory() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = origin::Echo::start("echo");
    let app = |name: &str, port: &str| spec::app(name, port, &[echo.address()], "");
    for (name, port) in [("web", "9000"), ("mail", "9001"), ("old", "9002")] {
        fleet.apply(&app(name, port)).await.assert_exit(0);
    }
    // In every format, `apply` accepts the output of `get --all` and changes nothing.
    for format in ["toml", "yaml", "json"] {
        let all = fleet.cli(["app", "get", "--all", "-o", format]).await.assert_exit(0);
        let file = fleet.file(&format!("all.{format}"), &all.stdout);
        fleet
            .cli(["app", "apply", "-f", &file, "--dry-run"])
            .await
            .assert_exit(0)
            .assert_contains("0 apps change, 3 unchanged");
    }

    let folder = fleet.directory().join("apps");
    let apply = async |extra: &[&str]| {
        let arguments = ["app", "apply", "-f", folder.to_str().unwrap(), "--prune"];
        fleet.cli(arguments.into_iter().chain(extra.iter().copied())).await
    };
    let names = async || {
        let listed = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
        let apps = listed["items"].as_array().unwrap().iter();
        let apps = apps.filter(|app| app["state"] != "deleting");
        apps.map(|app| app["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    fs::create_dir(&folder).unwrap();
    apply(&["--yes"]).await.assert_exit(2).assert_contains("no *.toml, *.yaml, *.yml or *.json files found");
    fs::write(folder.join("web.toml"), app("web", "9000")).unwrap();
    fs::write(folder.join("mail.toml"), "[[app]\n").unwrap();
    apply(&["--yes"]).await.assert_exit(2);
    assert_eq!(names().await, ["mail", "old", "web"], "an empty folder, or a broken file, deletes nothing");

    fs::write(folder.join("mail.toml"), app("mail", "9001")).unwrap();
    apply(&["--dry-run"]).await.assert_exit(0).assert_contains("- old   deleted   version 1");
    apply(&[]).await.assert_exit(2).assert_contains("stdin is not a terminal");
    assert_eq!(names().await, ["mail", "old", "web"]);
    apply(&["--yes"]).await.assert_exit(0);
    assert_eq!(names().await, ["mail", "web"]);
}

#[tokio::test]
async fn a_backup_can_be_piped_and_an_invalid_one_changes_nothing() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    let path = |name: &str| fleet.directory().join(name).to_str().unwrap().to_owned();
    let good = path("good");
    fleet.cli(["cluster", "backup", &good]).await.assert_exit(0).assert_contains("1 app");
    let file = fs::read(&good).unwrap();
    let mut altered = file.clone();
    altered[file.len() / 2] ^= 1;
    for (name, bytes, reason) in [
        ("empty", &[][..], "is empty"),
        ("cut", &file[..file.len() - 1], "is truncated"),
        ("altered", &altered, "was altered or damaged"),
        ("spec", b"[[app]]", "is not a backup file"),
        ("format", &[b"flotback\x09", &file[9..]].concat(), "was altered or damaged"),
    ] {
        fs::write(path(name), bytes).unwrap();
        for subcommand in [&["verify"][..], &["restore", "--yes"]] {
            let output = fleet
                .cli(["cluster"].into_iter().chain(subcommand.iter().copied()).chain([&*path(name)]))
                .await;
            let output = output.assert_exit(2).assert_contains(reason);
            assert_eq!(output.stderr.matches("error").count(), 1, "{output}");
        }
    }
    fleet
        .cli(["cluster", "restore", &good, "--yes"])
        .await
        .assert_exit(0)
        .assert_contains("already matches the backup");
    fleet.cli(["cluster", "restore", &path("none"), "--yes"]).await.assert_exit(2);

    let address = fleet.node(0).cluster_address().to_string();
    let pipe = format!("{PROGRAM} cluster backup - | {PROGRAM} cluster verify - -o json");
    let piped = Command::new("sh").args(["-c", &pipe]).env("FLOTILLA_ADDR", address).output().unwrap();
    let piped: serde_json::Value = serde_json::from_slice(&piped.stdout).unwrap();
    assert_eq!((&piped["clusterName"], &piped["apps"][0]["name"]), (&"test".into(), &"web".into()));
}

#[tokio::test]
async fn a_leader_that_has_lost_its_quorum_gives_a_backup_only_with_allow_stale() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    let channel =
        flotilla_chaos_tests::process::admin_channel(fleet.node(leader).cluster_address()).await.unwrap();
    fleet.node_mut((leader + 1) % 3).kill();
    fleet.node_mut((leader + 2) % 3).kill();
    // As an older CLI does, which would write the file without checking it.
    let refusal = ClusterClient::new(channel).backup(BackupRequest::default()).await.unwrap_err();
    assert!(refusal.message().contains("leader"), "{refusal}");

    let file = fleet.file("backup", "a good backup");
    fleet
        .cli_at(leader, ["cluster", "backup", &file])
        .await
        .assert_exit(4)
        .assert_contains("nothing was written");
    assert_eq!(fs::read_to_string(&file).unwrap(), "a good backup");
    fleet.cli_at(leader, ["cluster", "backup", "--allow-stale", &file]).await.assert_exit(0);
}

/// Tests that a rollout is not rolled back when all nodes lose power while they activate the new version of an app.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_power_failure_does_not_roll_back_the_generation_being_activated() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let [old, new] = ["old", "new"].map(origin::Echo::start);
    fleet.apply(&spec::app("web", "9000", &[old.address()], "")).await.assert_exit(0);
    let next = spec::app("web", "9000", &[new.address()], "")
        .replace("min_healthy = \"100ms\"", "min_healthy = \"3s\"")
        .replace("progress_deadline = \"20s\"", "progress_deadline = \"2m\"")
        .replace("healthy_deadline = \"10s\"", "healthy_deadline = \"1m\"");
    let file = fleet.file("next.toml", &next);
    fleet.cli(["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
    let journal = |fleet: &TestFleet, node: usize| fleet.node(node).data_dir().join("trials");
    eventually("a node activates the new version", SOON, async || {
        let entries =
            (0..3).map(|node| fs::read_to_string(journal(&fleet, node)).unwrap()).collect::<String>();
        if entries.contains("activating") { Ok(()) } else { Err(entries) }
    })
    .await;
    for node in 0..3 {
        fleet.node_mut(node).kill();
        // Simulate a reboot by changing the boot id in the crash journal.
        let entries = fs::read_to_string(journal(&fleet, node)).unwrap();
        let boot = entries.lines().find(|line| line.starts_with("boot ")).unwrap();
        fs::write(journal(&fleet, node), entries.replace(boot, "boot before-the-power-went")).unwrap();
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    eventually("the rollout completes", SOON * 3, async || {
        let output = fleet.cli(["rollout", "status", "web", "-o", "json"]).await;
        assert!(
            !output.stdout.contains("rolled back") && !output.stdout.contains("rolling back"),
            "{output}"
        );
        if output.stdout.contains("\"completed\"") { Ok(()) } else { Err(output) }
    })
    .await;
    wait_until_served(&fleet, 9000, "new").await;
}

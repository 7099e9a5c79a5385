//! Runs nodes and the CLI of a released version together with the current ones, under traffic and app changes.
//!
//! `FLOTILLA_RELEASED` is the path of the released binary, see `docs/development.md`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print counts")]

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_chaos_tests::{
    load::{Load, RunningLoad},
    network,
    origin::Http,
    poll::eventually,
    process::{Cli, NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::Value;
use tokio::{net::TcpStream, task::JoinSet};

use crate::PROGRAM;

fn released_binary() -> PathBuf {
    env::var_os("FLOTILLA_RELEASED").expect("FLOTILLA_RELEASED must be the path of a released binary").into()
}

/// Starts three nodes with `old`, the binary of an earlier Flotilla release, and forms a cluster with that release's
/// CLI.
async fn start_released_fleet(old: &Path) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=3 {
        let (zone, program) = (format!("z{number}"), Some(old.to_owned()));
        fleet.add(NodeSettings { zone, program, ..NodeSettings::default() }).await;
    }
    fleet.cli_with_program(old, &[0]).run(["cluster", "init", "--name", "test"]).await.assert_exit(0);
    let first = fleet.node(0).cluster_address().to_string();
    for node in 1..3 {
        fleet.cli_with_program(old, &[node]).run(["cluster", "join", &first]).await.assert_exit(0);
    }
    fleet.wait_until_settled().await;
    fleet
}

/// Restarts a node with another binary; `None` is the current build.
async fn restart(fleet: &mut TestFleet, node: usize, program: Option<&Path>) {
    assert!(fleet.node_mut(node).stop().await.success(), "{}", fleet.node(node).log());
    fleet.node_mut(node).settings_mut().program = program.map(Path::to_owned);
    fleet.node_mut(node).start().await;
    fleet.wait_until_settled().await;
}

/// A node that starts knows the leader before it has caught up, and only then opens its ports.
async fn wait_for_port(fleet: &TestFleet, node: usize) {
    eventually("the port is open", SOON, async || TcpStream::connect(fleet.node(node).port(8080)).await)
        .await;
}

fn start_load(fleet: &TestFleet, node: usize) -> [RunningLoad; 2] {
    let port = [fleet.node(node).port(8080)];
    [Load::http(port, "/").per_second(40), Load::http_keep_alive(port, "/").per_second(20)]
        .map(|load| load.clients(8).timeout(Duration::from_secs(30)).start())
}

async fn stop_load(loads: [RunningLoad; 2], what: &str) {
    for load in loads {
        let report = load.stop().await;
        println!("{what}: {report}");
        report.assert_clean();
    }
}

/// A background test client that changes apps continuously, alternating between the CLIs of the released and the
/// current version.
struct Writer {
    stop: Arc<AtomicBool>,
    /// The test's background task that keeps updating apps. It returns the number of the last acknowledged update of
    /// each app, and the total number of updates.
    task: JoinSet<(BTreeMap<String, usize>, usize)>,
}

impl Writer {
    fn start(fleet: &TestFleet, clients: [Cli; 2], target: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, target) = (stop.clone(), target.to_owned());
        let directory = fleet.directory().to_owned();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut last = BTreeMap::new();
            let mut number = 0;
            while !stopped.load(Ordering::Relaxed) {
                number += 1;
                let app = format!("written-{}", number % 5);
                let extra = format!("description = \"change {number}\"");
                let file = directory.join("written.toml");
                std::fs::write(&file, spec::app(&app, "0", &[&target], &extra)).unwrap();
                let arguments = ["app", "apply", "-f", file.to_str().unwrap()];
                clients[number % 2].run(arguments).await.assert_exit(0);
                last.insert(app, number);
            }
            (last, number)
        });
        Self { stop, task }
    }

    /// Stops the test task that keeps changing apps, and checks that the cluster has every acknowledged change.
    async fn check(mut self, fleet: &TestFleet) {
        self.stop.store(true, Ordering::Relaxed);
        let (last, count) = self.task.join_next().await.unwrap().unwrap();
        println!("{count} changes acknowledged");
        for (app, number) in last {
            let app = fleet.cli(["app", "get", &app, "-o", "json"]).await.assert_exit(0);
            assert!(app.stdout.contains(&format!("change {number}\"")), "change {number} is lost: {app}");
        }
    }
}

/// Runs a CLI command that must succeed. Retries on exit code 3 (no node responded), because a node on a busy machine
/// may respond too late.
async fn run_with_retry(cli: &Cli, arguments: &str) {
    eventually(arguments, SOON, async || {
        let output = cli.run(arguments.split(' ')).await;
        if output.code == Some(3) { Err(output) } else { Ok(output.assert_exit(0)) }
    })
    .await;
}

/// Queries and changes a mixed-version test cluster through each node, using the released CLI for upgraded nodes and
/// the current CLI for the others.
async fn check_cli_of_other_version(fleet: &TestFleet, old: &Path, target: &str, upgraded: usize) {
    for node in 0..3 {
        let (version, program) =
            if node <= upgraded { ("released", old) } else { ("today", Path::new(PROGRAM)) };
        let cli = fleet.cli_with_program(program, &[node]);
        for command in [
            "cluster status",
            "node list",
            "app list",
            "app describe web",
            "app history web",
            "app get web",
            "app ports",
            "rollout status web",
            "balancer list",
            "events",
        ] {
            run_with_retry(&cli, command).await;
        }
        // The node or the leader may be too old to compute the health.
        eventually("`status` shows the app as healthy", SOON, async || {
            let output = fleet.cli_at(node, ["status", "-o", "json"]).await;
            let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let web = status["apps"].as_array().into_iter().flatten().find(|app| app["name"] == "web");
            if web.is_some_and(|web| web["state"] == "healthy") { Ok(()) } else { Err(output) }
        })
        .await;
        let extra = format!("description = \"{version} by n{}\"", node + 1);
        let file = fleet.file("web.toml", &spec::app("web", "\"http:8080\"", &[target], &extra));
        run_with_retry(&cli, &format!("app plan -f {file}")).await;
        run_with_retry(&cli, &format!("app apply -f {file}")).await;
        run_with_retry(&cli, "app rollback web").await;
        run_with_retry(&cli, "node cordon n1").await;
        run_with_retry(&cli, "node uncordon n1").await;
    }
}

/// Waits until every node reports the same apps, ports, history and events to the CLI `program`.
async fn assert_nodes_agree(fleet: &TestFleet, program: &Path) {
    for command in ["app list", "app history web", "app ports", "events"] {
        eventually(&format!("all nodes give the same output for `{command}`"), SOON, async || {
            let mut outputs: Vec<Value> = Vec::new();
            for node in 0..fleet.nodes().len() {
                let cli = fleet.cli_with_program(program, &[node]);
                let mut one = cli.run(command.split(' ').chain(["-o", "json"])).await.json();
                one.as_object_mut().unwrap().remove("index");
                outputs.push(one);
            }
            let same = outputs.iter().all(|one| *one == outputs[0]);
            if same { Ok(()) } else { Err(format!("{outputs:#?}")) }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs a released binary in FLOTILLA_RELEASED"]
async fn manual_a_released_fleet_is_upgraded_node_by_node_while_it_serves_and_changes() {
    let old = released_binary();
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let mut fleet = start_released_fleet(&old).await;
    let web = Http::start("web");
    let target = web.address().to_string();
    let file = fleet.file("web.toml", &spec::app("web", "\"http:8080\"", &[&target], ""));
    fleet.cli_with_program(&old, &[0]).run(["app", "apply", "-f", &file]).await.assert_exit(0);
    let clients = [&*old, Path::new(PROGRAM)].map(|program| fleet.cli_with_program(program, &[0, 1, 2]));
    let writer = Writer::start(&fleet, clients, &target);
    for node in 0..3 {
        let others: Vec<_> =
            (0..3).filter(|&other| other != node).map(|other| start_load(&fleet, other)).collect();
        restart(&mut fleet, node, None).await;
        wait_for_port(&fleet, node).await;
        let upgraded_load = start_load(&fleet, node);
        check_cli_of_other_version(&fleet, &old, &target, node).await;
        stop_load(upgraded_load, &format!("n{} after its upgrade", node + 1)).await;
        for other in others {
            stop_load(other, &format!("others than n{}", node + 1)).await;
        }
    }
    writer.check(&fleet).await;
    assert_nodes_agree(&fleet, Path::new(PROGRAM)).await;
    let new = spec::app("web", "\"http:8080\"", &[&target], "timeouts = { stream_idle = \"5m\" }");
    fleet.apply(&new).await.assert_exit(0);
}

/// A CLI test case: a command's arguments and its expected error message, which is empty if the command must succeed.
type CommandCase<'a> = (&'a str, &'a str);

/// Runs CLI commands in order, and checks that each succeeds or fails with its expected error. `@` in the arguments
/// stands for the test's directory.
async fn check_commands(fleet: &TestFleet, cases: &[CommandCase<'_>]) {
    let directory = fleet.directory().to_str().unwrap();
    for (arguments, expected_error) in cases {
        let arguments = arguments.replace('@', directory);
        let output = fleet.cli_at(0, arguments.split(' ')).await;
        match expected_error.is_empty() {
            true => drop(output.assert_exit(0)),
            false => drop(output.assert_exit(1).assert_contains(expected_error)),
        }
    }
}

#[tokio::test]
#[ignore = "needs a released binary in FLOTILLA_RELEASED"]
async fn manual_a_node_that_is_not_upgraded_receives_no_unsupported_changes() {
    let old = released_binary();
    if !network::enter_namespace("ip link set lo up") {
        return;
    }
    let mut fleet = start_released_fleet(&old).await;
    let web = Http::start("web");
    let target = web.address().to_string();
    let app = |name: &str, extra: &str| spec::app(name, "\"http:8080\"", &[&target], extra);
    fleet.apply(&app("web", "")).await.assert_exit(0);
    restart(&mut fleet, 0, None).await;
    restart(&mut fleet, 1, None).await;
    while fleet.leader().await == 2 {
        restart(&mut fleet, 2, Some(&old)).await;
    }
    for node in 0..3 {
        wait_for_port(&fleet, node).await;
    }
    let loads = [0, 1, 2].map(|node| start_load(&fleet, node));
    for (name, content) in [
        ("new.toml", app("web", "timeouts = { stream_idle = \"5m\" }")),
        ("value.toml", app("web", "timeouts = { response_header = \"30s\" }")),
        ("known.toml", app("web", "description = \"known\"")),
        ("secret", "abc".to_owned()),
    ] {
        fleet.file(name, &content);
    }
    let unsupported = "n3 runs 0.1.0, which does not support";
    check_commands(
        &fleet,
        &[
            ("app plan -f @/new.toml", unsupported),
            ("app apply -f @/new.toml", unsupported),
            ("app apply -f @/value.toml", unsupported),
            ("app apply -f @/known.toml", ""),
            ("cluster secure", "n3"),
            ("cluster token create", "this cluster is insecure"),
            ("cluster user add ann --role viewer", "this cluster is insecure"),
            ("secret put key -f @/secret", "this cluster is insecure"),
            ("cluster backup @/fleet.backup", ""),
            ("app delete web --yes", ""),
            ("cluster restore @/fleet.backup --yes", ""),
            ("app rollback web", ""),
            ("app scale web 2", ""),
            ("app scale web all", ""),
            ("balancer add tcp-check edge --port 7410 --app web", ""),
            ("cluster demote n2", unsupported),
            (
                "cluster transfer-leader n3",
                "n3 runs 0.1.0, which does not support leadership transfer: upgrade it first",
            ),
            ("node upgrade -f @/n1/node.toml", ""),
        ],
    )
    .await;
    // Compare with the old CLI, which only requests what the old node can report.
    assert_nodes_agree(&fleet, &old).await;
    for loads in loads {
        stop_load(loads, "a mixed fleet").await;
    }

    // A node can be downgraded as long as no new feature has been written to the log.
    restart(&mut fleet, 1, Some(&old)).await;
    fleet.apply(&app("web", "description = \"with one upgraded node\"")).await.assert_exit(0);
    restart(&mut fleet, 1, None).await;

    // Only the old node can be elected once its log is newer than that of the only other running node.
    fleet.node_mut(0).kill();
    fleet.leader().await;
    fleet.cli(["node", "cordon", "n2"]).await.assert_exit(0);
    fleet.cli(["node", "uncordon", "n2"]).await.assert_exit(0);
    fleet.node_mut(1).kill();
    fleet.node_mut(0).start().await;
    assert_eq!(fleet.leader().await, 2);
    fleet.node_mut(1).start().await;
    assert_eq!(fleet.leader().await, 2);
    fleet.apply(&app("web", "description = \"led by the old node\"")).await.assert_exit(0);
    // A new node names the old one. The old one does not know the field.
    let file = fleet.file("new.toml", &app("web", "timeouts = { stream_idle = \"5m\" }"));
    fleet.cli_at(0, ["app", "apply", "-f", &file]).await.assert_exit(1).assert_contains(unsupported);
    fleet.cli_at(2, ["app", "apply", "-f", &file]).await.assert_exit(2).assert_contains("stream_idle");
    assert_nodes_agree(&fleet, &old).await;
}

#[tokio::test]
#[ignore = "needs a released binary in FLOTILLA_RELEASED"]
async fn manual_a_new_node_rejects_new_features_itself_while_an_old_node_leads() {
    let mut fleet = start_released_fleet(&released_binary()).await;
    let new = (fleet.leader().await + 1) % 3;
    restart(&mut fleet, new, None).await;
    assert_ne!(fleet.leader().await, new);
    let apply = async |command: &str, settings: &str| {
        let spec =
            format!("[[app]]\nname = 'web'\nlisten = ['http:8080']\ntargets = ['127.0.0.1:9']\n{settings}");
        fleet.cli_at(new, ["app", command, "-f", &fleet.file("web.toml", &spec)]).await
    };
    // The old leader would report the first as an unknown field, and accept the second.
    for settings in [
        "cors.origins = ['*']",
        "cache = {}",
        "route = [{ name = 'all', request_headers.set.x-id = '{request_id}' }]",
        "hosts = ['shop.test/api']",
    ] {
        for command in ["plan", "apply"] {
            apply(command, settings).await.assert_contains("E0310");
        }
    }
    apply("plan", "").await.assert_exit(0);
}

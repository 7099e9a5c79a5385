//! Tests operator commands on a running fleet: draining a target, `top`, `check`, `tap`, `debug dump`, regions and
//! shell completion.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin::{Echo, Http},
    peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::{Instant, timeout},
};

use crate::PROGRAM;

/// Returns the names with which the test backends behind the proxy at `address` identify themselves in their responses.
/// Opens enough connections to reach both backends of an app that has two.
async fn responding_targets(address: SocketAddr) -> Result<BTreeSet<String>, String> {
    let mut names = BTreeSet::new();
    for _ in 0..12 {
        names.insert(whoami(address).await.map_err(|err| err.to_string())?);
    }
    Ok(names)
}

/// Waits until, on every node, the test app's responses come from exactly the named upstream targets.
async fn wait_for_targets(fleet: &TestFleet, names: &[&str]) {
    let wanted: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
    eventually(&format!("{names:?} respond on every node"), SOON, async || {
        for address in fleet.port(8080) {
            let actual = responding_targets(address).await?;
            if actual != wanted {
                return Err(format!("{actual:?} at {address}"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_only_target_that_is_up_is_not_drained() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let blue = Echo::start("blue");
    let (up, down) = (blue.address(), flotilla_panics::free_addr());
    fleet.apply(&spec::app("web", "8080", &[up, down], "")).await.assert_exit(0);
    eventually("the other target is listed as down", SOON, async || {
        let listed = fleet.cli(["target", "list", "web", "-o", "json"]).await.assert_exit(0);
        if listed.json()["items"][1]["state"] == "down" { Ok(()) } else { Err(listed) }
    })
    .await;
    fleet.cli(["target", "drain", "web", &up.to_string()]).await.assert_exit(1).assert_contains("E0312");
    assert_eq!(whoami(fleet.node(0).port(8080)).await.unwrap(), "blue");
}

#[tokio::test]
async fn a_drained_target_gets_no_new_connections_on_any_node_until_it_is_undrained() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (blue, green) = (Echo::start("blue"), Echo::start("green"));
    let (addresses, drained) = ([blue.address(), green.address()], blue.address().to_string());
    let policy = "balance = \"round_robin\"";
    fleet.apply(&spec::app("web", "8080", &addresses, policy)).await.assert_exit(0);
    wait_for_targets(&fleet, &["blue", "green"]).await;

    // Open a session to the target that is about to be drained.
    let mut session = loop {
        let mut stream = BufReader::new(TcpStream::connect(fleet.node(1).port(8080)).await.unwrap());
        if query_name(&mut stream).await == "blue" {
            break stream;
        }
    };
    fleet
        .cli(["target", "drain", "web", &drained])
        .await
        .assert_exit(0)
        .assert_contains("flotilla target undrain web");
    wait_for_targets(&fleet, &["green"]).await;
    assert_eq!(query_name(&mut session).await, "blue", "an existing session continues");

    let listing = fleet.cli(["target", "list", "web", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(
        (&listing["items"][0]["state"], &listing["items"][0]["weight"]),
        (&"drained".into(), &0.into())
    );
    let described = fleet.cli(["app", "describe", "web"]).await.assert_exit(0).assert_contains("is drained");
    assert!(described.stdout.contains("version  1\n"), "a drain creates no new version: {described}");
    fleet.cli(["events"]).await.assert_exit(0).assert_contains("manually drained");
    fleet.cli(["target", "drain", "web", "10.9.9.9"]).await.assert_exit(6).assert_contains("E0311");
    let last = green.address().to_string();
    fleet
        .cli(["target", "drain", "web", &last])
        .await
        .assert_exit(1)
        .assert_contains("E0312")
        .assert_contains("--yes");

    // The target stays drained across a leader change, a restart and a new version of the app.
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    fleet.leader().await;
    fleet.node_mut(leader).start().await;
    fleet.wait_until_settled().await;
    wait_for_targets(&fleet, &["green"]).await;
    let changed = format!("{policy}\ndescription = \"another\"");
    fleet.apply(&spec::app("web", "8080", &addresses, &changed)).await.assert_exit(0);
    wait_for_targets(&fleet, &["green"]).await;

    fleet.cli(["target", "undrain", "web", &drained]).await.assert_exit(0);
    wait_for_targets(&fleet, &["blue", "green"]).await;
    fleet.cli(["target", "weight", "web", &drained, "0"]).await.assert_exit(0);
    wait_for_targets(&fleet, &["green"]).await;
    fleet.cli(["target", "weight", "web", &drained, "spec"]).await.assert_exit(0);
    wait_for_targets(&fleet, &["blue", "green"]).await;
}

async fn query_name(session: &mut BufReader<TcpStream>) -> String {
    session.write_all(b"whoami\n").await.unwrap();
    let mut name = String::new();
    session.read_line(&mut name).await.unwrap();
    name.trim_end().to_owned()
}

#[tokio::test]
async fn top_shows_the_traffic_of_all_nodes() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(100).clients(4).start();
    eventually("the rate of both nodes is shown", SOON, async || {
        let listing =
            fleet.cli(["top", "--once", "--window", "1s", "-o", "json"]).await.assert_exit(0).json();
        let app = &listing["items"][0];
        let rate = app["requestsPerSecond"].as_f64().unwrap_or(0.0);
        let is_match = app["app"] == "web" && (50.0..200.0).contains(&rate) && app["successPercent"] == 100.0;
        if is_match && app["p99Ms"].is_f64() && app["targetsUp"] == 1 {
            Ok(())
        } else {
            Err(listing.to_string())
        }
    })
    .await;
    let nodes = fleet.cli(["top", "nodes", "--once", "--window", "500ms"]).await.assert_exit(0);
    assert!(["n1", "n2"].iter().all(|node| nodes.stdout.contains(node)), "{nodes}");
    fleet
        .cli(["top", "targets", "--once"])
        .await
        .assert_exit(0)
        .assert_contains(&origin.address().to_string());
    drop(load.stop().await);
}

#[tokio::test]
async fn check_reports_problems_and_passes_on_a_healthy_fleet() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = Echo::start("origin");
    let checks = "check = \"tcp\"";
    fleet.apply(&spec::app("web", "8080", &[origin.address()], checks)).await.assert_exit(0);
    let healthy = fleet.cli(["check", "--wait", "20s", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!((&healthy["ok"], &healthy["problems"]), (&true.into(), &0.into()), "{healthy}");
    fleet
        .cli(["check"])
        .await
        .assert_exit(0)
        .assert_contains("known by all 3 nodes")
        .assert_contains("commits a change")
        .assert_contains("3 ports");

    drop(origin);
    let found = eventually("the target is reported as unreachable", SOON, async || {
        let found = fleet.cli(["check", "-o", "short"]).await;
        let is_found = found.code == Some(1) && found.stdout.contains("no healthy target is left");
        if is_found { Ok(found) } else { Err(found.to_string()) }
    })
    .await;
    found.assert_contains("Status: ");
    fleet.node_mut(2).kill();
    eventually("the node is reported as unreachable", SOON, async || {
        let found = fleet.cli(["check"]).await;
        if found.stdout.contains("node n3 is down") { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
    fleet.cli_at(0, ["check", "--local"]).await.assert_exit(0).assert_contains("machine of n1");
    fleet.cli(["check", "--pre"]).await.assert_contains("this machine");
}

#[tokio::test]
async fn tap_shows_only_matching_requests_up_to_its_rate_limit() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    let cli = fleet.cli_with_program(Path::new(PROGRAM), &[0, 1]);
    let (_process, mut lines) = cli.spawn(&["tap", "web", "--path", "/yes", "--max-rps", "5", "-o", "json"]);
    let other_load = Load::http(fleet.port(8080), "/no").per_second(20).clients(2).start();
    let matching_load = Load::http(fleet.port(8080), "/yes").per_second(100).clients(2).start();
    let (mut records, started) = (Vec::new(), Instant::now());
    while started.elapsed() < Duration::from_secs(4) || records.is_empty() {
        let Ok(line) = timeout(SOON, lines.next_line()).await else { panic!("no line: {records:?}") };
        let record: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        assert!(record["path"].as_str().unwrap().starts_with("/yes"), "{record}");
        records.push(record);
    }
    let limit = 5 * (usize::try_from(started.elapsed().as_secs()).unwrap() + 2);
    assert!(records.len() <= limit, "{} of {limit}", records.len());
    drop((other_load.stop().await, matching_load.stop().await));
}

#[tokio::test]
async fn a_dump_has_all_nodes_and_no_secrets() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = Http::start("origin");
    let secrets = ["hunter2hunter2", "s3cr3t-of-a-field", "s3ss10n-of-a-query"];
    let hash = bcrypt::hash(secrets[0], 4).unwrap();
    let more = format!(
        "log = {{ output = \"none\", query = true }}\n\
         access = {{ basic = {{ users = {{ ann = \"{hash}\" }} }} }}\n\
         [[app.route]]\nname = \"all\"\n\
         request_headers = {{ set = {{ authorization = \"{}\" }} }}",
        secrets[1]
    );
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], &more)).await.assert_exit(0);
    for address in fleet.port(8080) {
        drop(get(address, &format!("/cart?session={}", secrets[2])).await.unwrap());
    }
    eventually("a request is logged", SOON, async || {
        let logs = fleet.cli(["logs", "-o", "json"]).await;
        logs.stdout.contains("/cart").then_some(()).ok_or(logs)
    })
    .await;
    let file = fleet.directory().join("report.tar.gz");
    fleet
        .cli(["debug", "dump", "-o", file.to_str().unwrap()])
        .await
        .assert_exit(0)
        .assert_contains("report.tar.gz");
    let unpacked = Command::new("tar").args(["-xzOf"]).arg(&file).output().unwrap();
    let text = String::from_utf8_lossy(&unpacked.stdout);
    let listed = Command::new("tar").arg("-tzf").arg(&file).output().unwrap();
    let names = String::from_utf8_lossy(&listed.stdout);
    for name in ["cluster.json", "apps/web.json", "events.json", "nodes/n1/metrics.txt", "nodes/n2/log.txt"] {
        assert!(names.contains(&format!("flotilla/{name}\n")), "{name} is not in {names}");
    }
    assert!(text.contains("flotilla_build_info") && text.contains("/cart"), "metrics or logs are missing");
    for secret in secrets.into_iter().chain([hash.as_str()]) {
        assert!(!text.contains(secret), "the dump contains {secret}");
    }
}

#[tokio::test]
async fn regions_are_shown_side_by_side_and_changed_one_after_the_other() {
    let mut regions = Vec::new();
    for name in ["ams", "fra"] {
        let mut fleet = TestFleet::empty(PROGRAM);
        fleet.add(NodeSettings { region: name.to_owned(), ..NodeSettings::default() }).await;
        fleet.cli_at(0, ["cluster", "init", "--name", name]).await.assert_exit(0);
        fleet.wait_until_settled().await;
        regions.push(fleet);
    }
    let contexts = |fleet: &TestFleet| fleet.directory().join(".config/flotilla/contexts");
    let from = contexts(&regions[1]).join("fra.toml");
    std::fs::copy(from, contexts(&regions[0]).join("fra.toml")).unwrap();
    let home = regions[0].directory().to_owned();
    let run = async |arguments: &[&str]| {
        let mut command = tokio::process::Command::new(PROGRAM);
        command.args(arguments).env_remove("FLOTILLA_ADDR").env_remove("XDG_CONFIG_HOME").env("HOME", &home);
        let output = command.env("FLOTILLA_UNDER_TEST", "1").stdin(Stdio::null()).output().await.unwrap();
        let text =
            String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        (output.status.code(), text)
    };
    let origin = Echo::start("origin");
    let good = regions[0].file("good.toml", &spec::app("web", "8080", &[origin.address()], ""));
    let (code, text) = run(&["--context", "all", "app", "apply", "-f", &good]).await;
    assert!(code == Some(0) && text.contains("region fra (2 of 2)"), "{text}");
    let (code, text) = run(&["--context", "fra,ams", "app", "list"]).await;
    let rows: Vec<_> = text.lines().map(|line| line.split_whitespace().take(2).collect::<Vec<_>>()).collect();
    assert_eq!((code, rows), (Some(0), vec![vec!["REGION", "APP"], vec!["fra", "web"], vec!["ams", "web"]]));

    let (code, text) = run(&["--context", "all", "app", "plan", "-f", &good, "--exit-code"]).await;
    assert!(code == Some(0) && text.matches("0 apps change").count() == 2, "{text}");

    // The rollout of a broken version stops in the first region.
    let bad = regions[0].file("bad.toml", &spec::app("web", "8080", &["127.0.0.1:1"], "check = \"tcp\""));
    let (code, text) = run(&["--context", "all", "app", "apply", "-f", &bad]).await;
    assert!(
        code == Some(1) && text.contains("unchanged: fra") && text.contains("--context ams,fra"),
        "{text}"
    );
    regions[1].cli(["app", "describe", "web"]).await.assert_exit(0).assert_contains("version  1\n");
    let (_, text) = run(&["--context", "all", "status"]).await;
    assert!(text.contains("flotilla --context ams rollout status web"), "{text}");

    let next = regions[0]
        .file("next.toml", &spec::app("web", "8080", &[origin.address()], "labels = { a = \"b\" }"));
    let (code, text) = run(&["--context", "all", "app", "plan", "-f", &next, "--exit-code"]).await;
    assert!(code == Some(10) && text.contains("flotilla --context ams,fra app apply"), "{text}");
    assert_eq!(run(&["--context", "all", "app", "apply", "-f", &next]).await.0, Some(0));
    let (code, text) = run(&["--context", "all", "app", "rollback", "web"]).await;
    assert_eq!(code, Some(0), "{text}");
    for region in &regions {
        region.cli(["app", "history", "web"]).await.assert_contains("rolled back to 1");
    }

    // Only the first region has version 4, so no region is rolled back.
    let (code, text) = run(&["--context", "all", "app", "rollback", "web", "--to", "4"]).await;
    assert!(code == Some(6) && text.contains("region fra: app web has no version 4"), "{text}");
    regions[0].cli(["app", "describe", "web"]).await.assert_contains("version  4\n");

    // An unreachable region does not hide the other one, but determines the exit code.
    regions[1].node_mut(0).kill();
    for args in [&["cluster", "status"][..], &["node", "list"], &["top", "--once"]] {
        let (code, text) = run(&[&["--context", "all"], args].concat()).await;
        assert!(
            code == Some(3) && text.contains("ams ") && text.contains("fra: failed to connect"),
            "{args:?}: {text}"
        );
    }
    let (code, text) = run(&["--context", "all", "events"]).await;
    assert!(code == Some(2) && text.contains("this command supports only one"), "{text}");
}

/// Runs tab completion for `line` in a real shell and returns the output, or `None` if the shell is not installed.
fn complete_in_shell(shell: &str, fleet: &TestFleet, line: &str) -> Option<String> {
    let program = peers::program(shell)?;
    let bin_dir = fleet.directory().join("bin");
    std::fs::create_dir_all(&bin_dir).unwrap();
    let name = bin_dir.join("flotilla");
    if !name.exists() {
        std::os::unix::fs::symlink(PROGRAM, &name).unwrap();
    }
    let script = match shell {
        "bash" => format!(
            "source <(flotilla completion bash); COMP_WORDS=({line} ''); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             COMP_LINE='{line} '; COMP_POINT=${{#COMP_LINE}}; \
             f=$(complete -p flotilla | sed 's/.*-F \\([^ ]*\\) .*/\\1/'); $f flotilla '' x; printf '%s\\n' \"${{COMPREPLY[@]}}\""
        ),
        "fish" => format!("flotilla completion fish | source; complete -C '{line} '"),
        _ => format!(
            "zmodload zsh/zpty; zpty z zsh -f -i; zpty -w z 'PS1=; autoload -U compinit; compinit -u -D; \
             source <(flotilla completion zsh); bindkey \"^I\" complete-word; echo READY'; \
             while zpty -r z line; do [[ $line = READY* ]] && break; done; zpty -w -n z $'{line} \\t'; \
             repeat 40 {{ sleep 0.1; zpty -r -t z part && out+=$part; [[ $out = *web* ]] && break }}; print -r -- $out"
        ),
    };
    let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(program);
    command
        .args(["-c", &script])
        .env("PATH", path)
        .env("HOME", fleet.directory())
        .env_remove("XDG_CONFIG_HOME");
    let address = fleet.node(0).cluster_address().to_string();
    let output = command.env("FLOTILLA_ADDR", address).env("FLOTILLA_UNDER_TEST", "1").output().unwrap();
    Some(String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr))
}

#[tokio::test]
#[ignore = "long scenario"]
async fn shells_complete_the_names_of_apps_and_nodes() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = Echo::start("origin");
    fleet.apply(&spec::app("web-of-this-test", "8080", &[origin.address()], "")).await.assert_exit(0);
    for shell in ["bash", "fish", "zsh"] {
        let Some(app) = complete_in_shell(shell, &fleet, "flotilla app describe") else { continue };
        assert!(app.contains("web-of-this-test"), "{shell}: {app}");
        if shell != "zsh" {
            let node = complete_in_shell(shell, &fleet, "flotilla node drain").unwrap();
            assert!(node.lines().any(|line| line.trim() == "n1"), "{shell}: {node}");
        }
        let subcommands = complete_in_shell(shell, &fleet, "flotilla app").unwrap();
        assert!(shell == "zsh" || subcommands.contains("describe"), "{shell}: {subcommands}");
    }
}

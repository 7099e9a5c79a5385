//! Tests CLI subcommands against fake nodes with scripted responses: exit codes, retries and interrupted watch streams.

use std::{
    fs,
    time::{Duration, Instant},
};

use flotilla_api::v1::{app_changed::Outcome, *};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tonic::{Code, Status};

use crate::fake_fleet::{FakeFleet, Script, api_error, flotilla, queue, run};

/// Writes a test app spec to `web.toml` in a new temporary directory.
fn spec() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.toml");
    fs::write(&file, "[[app]]\nname = \"web\"\nlisten = [\"http:8080\"]\ntargets = [\"127.0.0.1:3000\"]\n")
        .unwrap();
    (dir, file.display().to_string())
}

fn changed(outcome: Outcome) -> ApplyAppsReply {
    let app = AppChanged {
        app: "web".to_owned(),
        outcome: outcome.into(),
        version: 13,
        generation: 42,
        warnings: Vec::new(),
    };
    ApplyAppsReply { apps: vec![app], ..ApplyAppsReply::default() }
}

fn rollout(state: &str, step: &str) -> Rollout {
    Rollout {
        app: "web".to_owned(),
        from: 41,
        to: 42,
        from_version: 12,
        to_version: 13,
        state: state.to_owned(),
        finished: !matches!(state, "progressing" | "rolling back"),
        steps: vec![RolloutStep {
            node: "n1".to_owned(),
            step: step.to_owned(),
            live: true,
            ..RolloutStep::default()
        }],
        ..Rollout::default()
    }
}

fn app(name: &str) -> App {
    App { name: name.to_owned(), version: 1, state: "serving".to_owned(), ..App::default() }
}

#[tokio::test]
async fn each_api_error_has_its_exit_code_and_is_printed_with_its_hint() {
    for (status, code) in [
        (api_error(Code::InvalidArgument, "E0100", "bad spec"), 2),
        (api_error(Code::NotFound, "E0301", "there is no app `web`"), 6),
        (api_error(Code::Aborted, "E0302", "version conflict: app `web` is at version 14, expected 12"), 5),
        (api_error(Code::FailedPrecondition, "E0201", "port 8080 is taken"), 1),
        (api_error(Code::AlreadyExists, "E0503", "the name is taken"), 1),
    ] {
        let message =
            format!("error[{}]: {}\n  help: what to do?\n", flotilla_code(&status), status.message());
        let fleet = FakeFleet::start(Script { apply: queue([Err(status)]), ..Script::default() }).await;
        let (_dir, file) = spec();
        let output = run(&[&fleet], &["app", "apply", "-f", &file]).await;
        assert_eq!((output.code, output.stderr), (Some(code), message));
        assert_eq!(output.stdout, "");
    }
}

fn flotilla_code(status: &Status) -> String {
    status.metadata().get("flotilla-code").unwrap().to_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_write_is_retried_with_the_same_request_id_until_there_is_a_leader() {
    let no_leader = || Err(api_error(Code::Unavailable, "E0401", "no leader is known"));
    let script = Script {
        apply: queue([no_leader(), no_leader(), Ok(changed(Outcome::Changed))]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let (_dir, file) = spec();
    let output = run(&[&fleet], &["app", "apply", "-f", &file, "--no-wait"]).await;
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (Some(0), "✓ web changed: version 13\n"),
        "{}",
        output.stderr
    );
    let writes = fleet.script.writes.lock().unwrap();
    assert_eq!(writes.len(), 3);
    assert!(
        writes.iter().all(|id| *id == writes[0] && !id.client.is_empty() && id.sequence > 0),
        "{writes:?}"
    );
}

#[tokio::test]
async fn without_a_leader_within_the_timeout_the_exit_code_is_4() {
    let no_leader = || Err(api_error(Code::Unavailable, "E0401", "no leader is known"));
    // On a busy machine, a short timeout may expire before the first response.
    for timeout in ["300ms", "3s", "10s"] {
        let fleet =
            FakeFleet::start(Script { apply: queue((0..100).map(|_| no_leader())), ..Script::default() })
                .await;
        let (_dir, file) = spec();
        let output = run(&[&fleet], &["app", "apply", "-f", &file, "--timeout", timeout]).await;
        if timeout != "10s" && !output.stderr.contains("E0401") {
            continue;
        }
        assert_eq!(output.code, Some(4), "{}", output.stderr);
        assert!(output.stderr.starts_with("error[E0401]: no leader is known\n"), "{}", output.stderr);
        break;
    }
}

#[tokio::test]
async fn a_retry_that_the_timeout_cuts_short_does_not_hide_the_cause() {
    let apply = queue([Err(api_error(Code::Unavailable, "E0401", "no leader is known"))]);
    let fleet = FakeFleet::start(Script { apply, apply_hangs: true, ..Script::default() }).await;
    let (_dir, file) = spec();
    let output = run(&[&fleet], &["app", "apply", "-f", &file, "--timeout", "5s"]).await;
    assert_eq!(output.code, Some(4), "{}", output.stderr);
    assert!(output.stderr.starts_with("error[E0401]: no leader is known\n"), "{}", output.stderr);
    assert!(output.stderr.contains("may or may not have been applied"), "{}", output.stderr);
}

#[tokio::test]
async fn the_next_address_is_tried_when_the_first_is_unavailable() {
    let unavailable =
        FakeFleet::start(Script { list: queue([Err(Status::unavailable("stopping"))]), ..Script::default() });
    let unavailable = unavailable.await;
    let apps = ListAppsReply { apps: vec![app("web")], index: 1, ports: Vec::new() };
    let fleet = FakeFleet::start(Script { list: queue([Ok(apps)]), ..Script::default() }).await;
    let output = run(&[&unavailable, &fleet], &["app", "list", "--no-headers"]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(output.stdout.starts_with("web"), "{}", output.stdout);
}

#[tokio::test]
async fn a_successful_rollout_prints_each_phase_and_the_result() {
    let script = Script {
        apply: queue([Ok(changed(Outcome::Changed))]),
        watches: queue([vec![
            Ok(rollout("progressing", "preparing")),
            Ok(rollout("progressing", "shifting")),
            Ok(rollout("completed", "done")),
        ]]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let (_dir, file) = spec();
    let output = run(&[&fleet], &["app", "apply", "-f", &file]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert_eq!(output.stdout, "✓ web is at version 13 on 1 node (0:00). Undo: flotilla app rollback web\n");
    let phases: Vec<&str> =
        output.stderr.lines().filter_map(|line| Some(line.split_once(" phase=")?.1)).collect();
    assert_eq!(phases, ["progressing", "completed"]);
}

#[tokio::test]
async fn a_broken_watch_resumes_on_another_node_without_an_error() {
    let first = FakeFleet::start(Script {
        apply: queue([Ok(changed(Outcome::Changed))]),
        watches: queue([vec![
            Ok(rollout("progressing", "preparing")),
            Err(Status::unknown("h2 protocol error: broken")),
        ]]),
        ..Script::default()
    })
    .await;
    let second = FakeFleet::start(Script {
        watches: queue([vec![Ok(rollout("completed", "done"))]]),
        ..Script::default()
    })
    .await;
    let (_dir, file) = spec();
    let output = run(&[&first, &second], &["app", "apply", "-f", &file, "-o", "json"]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(document["kind"], "AppsApplied");
    assert_eq!(document["apps"][0]["outcome"], "changed");
    assert_eq!(document["apps"][0]["rollout"]["state"], "completed");
}

#[tokio::test]
async fn a_rollback_is_exit_1_with_its_reasons() {
    let mut failed = rollout("rolled back", "failed");
    failed.reason = "n1: connection refused by 127.0.0.1:3000".to_owned();
    let script = Script {
        apply: queue([Ok(changed(Outcome::Changed))]),
        watches: queue([vec![Ok(failed)]]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let (_dir, file) = spec();
    let output = run(&[&fleet], &["app", "apply", "-q", "-f", &file]).await;
    assert_eq!(output.code, Some(1));
    assert!(
        output.stderr.starts_with("✗ web 13 rolled back to 12 after 0:00\n  n1: connection refused"),
        "{}",
        output.stderr
    );
    assert_eq!(output.stdout, "");
}

#[tokio::test]
async fn a_timeout_while_watching_is_not_reported_as_a_failed_rollout() {
    // On a busy machine, a short timeout may expire before the app is applied.
    for timeout in ["500ms", "3s", "10s"] {
        let script = Script {
            apply: queue([Ok(changed(Outcome::Changed))]),
            watches: queue([vec![Ok(rollout("progressing", "preparing"))]]),
            ..Script::default()
        };
        let fleet = FakeFleet::start(script).await;
        let (_dir, file) = spec();
        let output = run(&[&fleet], &["app", "apply", "-f", &file, "--timeout", timeout]).await;
        if timeout != "10s" && output.code != Some(7) {
            continue;
        }
        assert_eq!(output.code, Some(7), "{}", output.stderr);
        assert!(
            output
                .stderr
                .contains("help: the rollout continues; watch it with `flotilla rollout status web --watch`"),
            "{}",
            output.stderr
        );
        break;
    }
}

#[tokio::test]
async fn ctrl_c_detaches_and_prints_how_to_reattach() {
    let script = Script {
        apply: queue([Ok(changed(Outcome::Changed))]),
        watches: queue([vec![Ok(rollout("progressing", "preparing"))]]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let (_dir, file) = spec();
    let mut child = flotilla(&[&fleet], &["app", "apply", "-f", &file]).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    assert!(line.contains("phase=progressing"), "{line}");
    kill(Pid::from_raw(child.id().unwrap().try_into().unwrap()), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().await.unwrap().code(), Some(130));
    let mut last_line = String::new();
    while let Some(line) = lines.next_line().await.unwrap() {
        last_line = line;
    }
    assert_eq!(
        last_line,
        "detached; the rollout continues. Watch it again with: flotilla rollout status web --watch"
    );
}

#[tokio::test]
async fn an_unchanged_app_that_serves_is_not_waited_for() {
    let script = Script {
        apply: queue([Ok(changed(Outcome::Unchanged))]),
        watches: queue([vec![Ok(rollout("completed", "done"))]]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let (_dir, file) = spec();
    let output = run(&[&fleet], &["app", "apply", "-f", &file]).await;
    assert_eq!((output.code, output.stdout.as_str()), (Some(0), ""));
    assert_eq!(output.stderr, "= web is unchanged and serving (version 13)\n");
}

fn events(index: u64, messages: &[&str], forgotten: bool) -> EventsReply {
    let event = |message: &&str| Event {
        index,
        time_ms: 1_748_779_200_123,
        app: "web".to_owned(),
        message: (*message).to_owned(),
        ..Event::default()
    };
    EventsReply { events: messages.iter().map(event).collect(), index, forgotten }
}

#[tokio::test]
async fn events_are_printed_as_json_with_a_notice_about_discarded_ones() {
    let script = Script {
        events: queue([vec![Ok(events(5, &["generation 5 is serving"], true))]]),
        ..Script::default()
    };
    let fleet = FakeFleet::start(script).await;
    let output = run(&[&fleet], &["events", "web", "--since", "1h", "-o", "json"]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    let event = serde_json::json!({
        "index": 5,
        "time": "2025-06-01T12:00:00.123Z",
        "app": "web",
        "node": null,
        "message": "generation 5 is serving",
    });
    assert_eq!(document["kind"], "EventList");
    assert_eq!(document["items"], serde_json::json!([event]));
    assert!(output.stderr.contains("older events were discarded"), "{}", output.stderr);
    let requests = fleet.script.event_requests.lock().unwrap();
    let expected =
        WatchEventsRequest { app: "web".to_owned(), after: 0, since_ms: Some(3_600_000), follow: false };
    assert_eq!(*requests, [expected]);
}

#[tokio::test]
async fn following_events_resumes_on_another_node_after_the_last_index() {
    let first = FakeFleet::start(Script {
        events: queue([vec![
            Ok(events(5, &["version 1 accepted", "generation 5 is serving"], false)),
            Err(Status::unknown("h2 protocol error: broken")),
        ]]),
        ..Script::default()
    })
    .await;
    let second = FakeFleet::start(Script {
        events: queue([vec![Ok(events(9, &["node n2 became the leader (term 2)"], false))]]),
        ..Script::default()
    })
    .await;
    let mut child =
        flotilla(&[&first, &second], &["events", "-f", "--since", "1h", "-o", "json"]).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for expected in ["version 1 accepted", "generation 5 is serving", "node n2 became the leader (term 2)"] {
        let event: Value = serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap();
        assert_eq!((event["kind"].as_str(), event["message"].as_str()), (Some("Event"), Some(expected)));
    }
    child.kill().await.unwrap();
    let requests = second.script.event_requests.lock().unwrap();
    let wanted = WatchEventsRequest { app: String::new(), after: 5, since_ms: None, follow: true };
    assert_eq!(requests[0], wanted);
}

#[tokio::test]
async fn an_unknown_name_is_exit_6_with_a_suggestion() {
    let not_found = api_error(Code::NotFound, "E0301", "there is no app `wbe`");
    let apps = ListAppsReply { apps: vec![app("mail"), app("web")], index: 1, ports: Vec::new() };
    let script = Script { describe: queue([Err(not_found)]), list: queue([Ok(apps)]), ..Script::default() };
    let fleet = FakeFleet::start(script).await;
    let output = run(&[&fleet], &["app", "describe", "wbe"]).await;
    assert_eq!(output.code, Some(6));
    assert_eq!(
        output.stderr,
        "error[E0301]: there is no app `wbe`\n  help: what to do?\n  help: did you mean `web`?\n"
    );
}

#[tokio::test]
async fn nothing_is_deleted_without_confirmation() {
    let description = || Ok(AppDescription { app: Some(app("web")), ..AppDescription::default() });
    let fleet = FakeFleet::start(Script { describe: queue([description()]), ..Script::default() }).await;
    let output = run(&[&fleet], &["app", "delete", "web"]).await;
    assert_eq!(output.code, Some(2));
    assert!(output.stderr.contains("flotilla app delete web --yes"), "{}", output.stderr);
    assert!(fleet.script.writes.lock().unwrap().is_empty());
}

/// Replaces elapsed times in command output, such as `(0:02)`, with `(T)`, so that tests can compare the output.
fn mask_elapsed_time(text: &str) -> String {
    match (text.find('('), text.find(')')) {
        (Some(from), Some(to)) => format!("{}(T{}", &text[..from], &text[to..]),
        (_, _) => text.to_owned(),
    }
}

#[tokio::test]
async fn a_delete_waits_for_the_sessions_and_with_closed_for_the_ports() {
    let deleting = || {
        let app = App { state: "deleting".to_owned(), nodes_placed: 2, ..app("web") };
        Ok(ListAppsReply { apps: vec![app], index: 1, ports: Vec::new() })
    };
    let described = |desired: [&str; 2]| {
        let on = |(node, desired): (&str, &str)| NodeGeneration {
            node: node.to_owned(),
            desired: desired.to_owned(),
            ..NodeGeneration::default()
        };
        let nodes = ["n1", "n2"].into_iter().zip(desired).map(on).collect();
        Ok(AppDescription { app: Some(app("web")), nodes, ..AppDescription::default() })
    };
    let gone = || Ok(ListAppsReply { apps: vec![app("mail")], index: 2, ports: Vec::new() });
    let stale =
        || Ok(ListAppsReply { apps: vec![App { wanted: 41, ..app("web") }], index: 1, ports: Vec::new() });
    let draining = "app=web phase=deleting draining on n1, n2\napp=web phase=deleting draining on n2\n";
    let closing = "app=web phase=deleting closing its ports\n";
    for (wait, out, err) in [
        ("--wait", "✓ web is deleted (T); its ports are closing\n", draining.to_owned()),
        ("--wait=closed", "✓ web is deleted (T)\n", format!("{draining}{closing}")),
        ("--no-wait", "✓ web is being deleted; its sessions are draining\n", String::new()),
    ] {
        let deleted = AppChanged {
            app: "web".to_owned(),
            outcome: Outcome::Deleted.into(),
            version: 13,
            generation: 41,
            warnings: Vec::new(),
        };
        let script = Script {
            delete: queue([Ok(deleted)]),
            list: queue([stale(), deleting(), deleting(), deleting(), gone()]),
            describe: queue([
                described(["drain", "drain"]),
                described(["remove", "drain"]),
                described(["remove", "remove"]),
            ]),
            ..Script::default()
        };
        let fleet = FakeFleet::start(script).await;
        let output = run(&[&fleet], &["app", "delete", "web", "--yes", wait]).await;
        assert_eq!(
            (output.code, mask_elapsed_time(&output.stdout)),
            (Some(0), out.to_owned()),
            "{}",
            output.stderr
        );
        assert_eq!(output.stderr, err, "{wait}");
    }
}

#[tokio::test]
async fn a_plan_with_changes_is_exit_10_with_the_exit_code_flag() {
    let plan = |outcome: Outcome| PlanAppsReply {
        apps: vec![AppPlan {
            app: "web".to_owned(),
            outcome: outcome.into(),
            version_before: 12,
            ..AppPlan::default()
        }],
        cluster: "fra".to_owned(),
        ..PlanAppsReply::default()
    };
    let (_dir, file) = spec();
    for (outcome, args, code) in [
        (Outcome::Changed, &["app", "plan", "--exit-code", "-f", &file][..], 10),
        (Outcome::Unchanged, &["app", "plan", "--exit-code", "-f", &file], 0),
        (Outcome::Changed, &["app", "plan", "-f", &file], 0),
        (Outcome::Changed, &["app", "apply", "--dry-run", "-f", &file], 0),
    ] {
        let fleet = FakeFleet::start(Script { plan: queue([Ok(plan(outcome))]), ..Script::default() }).await;
        let output = run(&[&fleet], args).await;
        assert_eq!(output.code, Some(code), "{outcome:?} {args:?}: {}", output.stderr);
        assert!(fleet.script.writes.lock().unwrap().is_empty());
    }
}

#[tokio::test]
async fn the_status_of_a_cluster_without_a_reachable_leader_is_printed_with_exit_4() {
    let status = |leader: u64, answered_by: &str| ClusterStatusReply {
        name: "fra".to_owned(),
        leader,
        leader_name: if leader == 0 { String::new() } else { format!("n{leader}") },
        term: 7,
        voters: 3,
        voters_live: 3,
        tolerates: 1,
        commit: 9,
        health: "healthy".to_owned(),
        answered_by: answered_by.to_owned(),
        ..ClusterStatusReply::default()
    };
    for (status, code, head) in [
        (
            status(1, "n1"),
            0,
            "fra   healthy   3/3 voters   leader n1 (term 7)   commit 9   tolerates 1 more failure",
        ),
        (status(2, "n1"), 4, "fra   leader n2 is unreachable from n1 (term 7)   3 voters   commit 9"),
        (status(0, "n1"), 4, "fra   n1 has no leader (term 7)   3 voters   commit 9"),
    ] {
        let fleet = FakeFleet::start(Script { status: queue([Ok(status)]), ..Script::default() }).await;
        let output = run(&[&fleet], &["cluster", "status"]).await;
        assert_eq!(
            (output.code, output.stdout.lines().next()),
            (Some(code), Some(head)),
            "{}",
            output.stderr
        );
    }
}

#[tokio::test]
async fn the_schema_is_a_spec_and_overwrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.toml");
    let path = file.to_str().unwrap();
    assert_eq!(run(&[], &["app", "schema", "--file", path]).await.code, Some(0));
    assert_eq!(run(&[], &["app", "schema"]).await.stdout, fs::read_to_string(&file).unwrap());
    let output = run(&[], &["app", "validate", "-f", path]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    fs::write(&file, "mine").unwrap();
    assert_eq!(run(&[], &["app", "schema", "--file", path]).await.code, Some(1));
    assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
}

#[tokio::test]
async fn an_invalid_spec_never_reaches_the_fleet() {
    let fleet = FakeFleet::start(Script::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.toml");
    fs::write(&file, "[[app]]\nname = \"web\"\nbalanse = \"p2c\"\n").unwrap();
    let output = run(&[&fleet], &["app", "apply", "-f", file.to_str().unwrap()]).await;
    assert_eq!(output.code, Some(2));
    assert!(output.stderr.contains("unknown field `balanse`"), "{}", output.stderr);
    assert!(fleet.script.writes.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_node_that_accepts_but_never_responds_does_not_delay_a_read_for_long() {
    let unresponsive = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let apps = ListAppsReply { apps: vec![app("web")], index: 1, ports: Vec::new() };
    let fleet = FakeFleet::start(Script { list: queue([Ok(apps)]), ..Script::default() }).await;
    let addresses = format!("{},{}", unresponsive.local_addr().unwrap(), fleet.address);
    let started = Instant::now();
    let output = run(&[], &["app", "list", "--addr", &addresses]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(started.elapsed() < Duration::from_secs(9), "{:?}", started.elapsed());
}

#[tokio::test]
async fn the_output_of_get_is_valid_input_for_apply_in_every_format() {
    let spec = r#"{"name":"web","description":"a: \"b\" # c","labels":{"on":"no","v":"1.20"},"listen":["http:8080",{"port":8081,"protocol":"http","hosts":["shop.example"]}],"targets":["127.0.0.1:3001",{"address":"127.0.0.1:3002","weight":50}],"retry":{"attempts":2,"on":["connect",503]},"route":[{"name":"tea","match":{"path":"/tea"},"respond":{"status":418,"body":"short and stout\n"}}]}"#;
    let description = || AppDescription { spec: spec.into(), ..AppDescription::default() };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("printed").display().to_string();
    for format in ["json", "yaml", "toml", "table"] {
        let fleet =
            FakeFleet::start(Script { describe: queue([Ok(description())]), ..Script::default() }).await;
        let printed = run(&[&fleet], &["app", "get", "web", "-o", format]).await;
        assert_eq!(printed.code, Some(0), "{format}: {}", printed.stderr);
        if format == "json" {
            // Scripts parse this output as the app's JSON object.
            assert_eq!(printed.stdout.trim_end(), spec);
        }
        fs::write(&file, &printed.stdout).unwrap();
        let read = run(&[&fleet], &["app", "validate", "-f", &file, "-o", "json"]).await;
        let summary: Value =
            serde_json::from_str(&read.stdout).unwrap_or_else(|_| panic!("{format}: {}", read.stderr));
        assert_eq!(summary["apps"][0]["listen"], serde_json::json!(["http:8080", "http:8081"]), "{format}");
    }
    let refused = run(&[], &["app", "list", "-o", "yaml"]).await;
    assert_eq!(refused.code, Some(2));
    assert!(refused.stderr.contains("-o json"), "{}", refused.stderr);
}

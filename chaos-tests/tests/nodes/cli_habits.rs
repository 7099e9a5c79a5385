//! Tests conventional CLI behaviour: a default context, tokens from the environment, `whoami`, `edit`, and readable
//! tables.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    origin::Echo,
    process::{NodeSettings, TestFleet},
    spec,
};

use crate::{
    PROGRAM,
    machines::{address, as_user, as_user_with_env, assert_output, setup_machines, start_nodes},
};

/// Runs the CLI with the test cluster's directory as `HOME`. `FLOTILLA_ADDR` is unset, unless it is among the variables
/// given in `environment`.
fn run(fleet: &TestFleet, environment: &[(&str, &str)], arguments: &str) -> (Option<i32>, String) {
    let mut command = Command::new(PROGRAM);
    command.args(arguments.split(' ')).env("HOME", fleet.directory()).env("TMPDIR", fleet.directory());
    let command = command.env_remove("FLOTILLA_ADDR").env_remove("XDG_CONFIG_HOME");
    let output = command.envs(environment.iter().copied()).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_command_goes_only_to_the_chosen_cluster_and_names_it() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(1).await;
    let init = ["cluster", "init", "--name", "fra"];
    fleet.cli_at(0, init).await.assert_exit(0);
    assert_output(run(&fleet, &[], "app ls"), 3, "flotilla context use NAME");
    assert_output(run(&fleet, &[], "context use fra"), 0, "");
    assert_output(run(&fleet, &[], "team add shop"), 0, "Cluster: fra\n");
    assert_output(run(&fleet, &[], "team add bank -o json"), 0, "\"cluster\": \"fra\"");

    // Another cluster gets the same name and address.
    let first = run(&fleet, &[], "context export fra");
    fleet.node_mut(0).kill();
    fleet.node_mut(0).wipe();
    fleet.node_mut(0).start().await;
    fleet.cli_at(0, init).await.assert_exit(0).assert_contains("saved as context fra-2");
    assert_eq!(run(&fleet, &[], "context export fra"), first);
    assert_output(run(&fleet, &[], "team add shop"), 3, "failed to verify the node as a member");
    fleet.cli(["--context", "fra", "team", "add", "shop"]).await.assert_exit(3);
    assert_output(run(&fleet, &[], "--context fra-2 team add shop"), 0, "");
    fleet.cli(["team", "add", "bank"]).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_token_may_be_a_variable_or_utf_16_and_is_not_spent_without_a_writable_home() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(1).await;
    fleet.init(0).await;
    fleet.cli(["team", "add", "shop"]).await.assert_exit(0);
    let add = async |name| {
        let arguments = ["cluster", "user", "add", name, "--role", "deployer", "--team", "shop"];
        fleet.cli(arguments).await.assert_exit(0).stdout
    };
    let token = add("ci").await;
    let variable = ("FLOTILLA_TOKEN", Path::new(&token));
    // Even root cannot create a directory there.
    let unwritable = ("XDG_CONFIG_HOME", Path::new("/dev/null"));
    for command in ["whoami", "context add fra"] {
        assert_output(
            as_user_with_env(&fleet, "ci", [variable, unwritable], command),
            1,
            "the token was not used",
        );
    }
    let expected = "user     ci\nrole     deployer\nteam     shop\n";
    assert_output(as_user_with_env(&fleet, "ci", [variable], "whoami"), 0, expected);
    assert!(!as_user_with_env(&fleet, "ci", [variable], "whoami").1.contains("is not used"));
    let other = add("other").await;
    let other_variable = ("FLOTILLA_TOKEN", Path::new(&other));
    // A second job in the same home has its own rights, also once its single-use token is spent.
    for _ in 0..2 {
        assert_output(as_user_with_env(&fleet, "ci", [other_variable], "whoami"), 0, "user     other");
    }
    assert_output(as_user(&fleet, "ci", "whoami"), 0, "user     ci");
    let chosen = as_user_with_env(&fleet, "ci", [other_variable], "--context test whoami");
    assert_output(chosen, 0, "the token in the environment is not used, because a context was chosen");
    // Neither an invalid token nor that of a removed user gets the rights of the first job.
    for (name, value, code, expected) in [
        ("FLOTILLA_TOKEN", "garbage", 2, "invalid token"),
        ("FLOTILLA_TOKEN", "", 2, "invalid token"),
        ("FLOTILLA_TOKEN_FILE", "", 2, "is set, but empty"),
        ("FLOTILLA_CONTEXT", "", 6, "there is no context"),
    ] {
        assert_output(as_user_with_env(&fleet, "ci", [(name, Path::new(value))], "whoami"), code, expected);
    }
    fleet.cli(["cluster", "user", "remove", "other"]).await.assert_exit(0);
    assert_output(as_user_with_env(&fleet, "ci", [other_variable], "whoami"), 1, "E0602");

    // The token file is a pipe, and root on a node's machine needs no token, but has only its rights.
    let (piped, home) = (add("piped").await, fleet.directory().join("root"));
    let script = format!(
        "ip netns exec m1 env XDG_CONFIG_HOME={} {PROGRAM} --addr {} whoami",
        home.display(),
        address(1)
    );
    let with_token = format!("echo {} | FLOTILLA_TOKEN_FILE=/dev/stdin {script}", piped.trim());
    let shell = |script: &str| {
        let output = Command::new("sh").args(["-c", script]).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    assert_output(shell(&with_token), 0, "user     piped");
    assert_output(shell(&script), 0, "user     root");
    fleet.cli(["cluster", "user", "remove", "piped"]).await.assert_exit(0);
    assert_output(shell(&with_token), 1, "E0602");
    assert_output(shell(&format!("FLOTILLA_TOKEN={} {script}", other.trim())), 1, "failed to use the token");

    // A token that a command has used up still creates a context, whether it was the first in its home or not.
    for name in ["first", "second"] {
        let token = add(name).await;
        let variable = ("FLOTILLA_TOKEN", Path::new(&token));
        assert_output(as_user_with_env(&fleet, "job", [variable], "whoami"), 0, name);
        let added = as_user_with_env(&fleet, "job", [variable], &format!("context add {name}"));
        assert_output(added, 0, &format!("you are {name} of cluster"));
        assert_output(as_user(&fleet, "job", &format!("--context {name} whoami")), 0, name);
    }
    assert_output(as_user_with_env(&fleet, "ci", [other_variable], "context add removed"), 1, "token");

    let file = fleet.directory().join("ann.token");
    let text = format!("\u{feff}{}\r\n", add("ann").await.trim());
    fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
    let add_context = format!("context add fra --token-file {}", file.display());
    assert_output(as_user(&fleet, "ann", &add_context), 0, "you are ann");

    // Each of two contexts for one cluster uses its own certificate, whichever sorts first.
    let file = fleet.file("zoe.token", &add("zoe").await);
    assert_output(
        as_user(&fleet, "ann", &format!("context add second --token-file {file}")),
        0,
        "you are zoe",
    );
    assert_output(as_user(&fleet, "ann", "context use second"), 0, "");
    assert_output(as_user(&fleet, "ann", "whoami"), 0, "user     zoe");
    for (context, user) in [("fra", "user     ann"), ("second", "user     zoe")] {
        assert_output(
            as_user_with_env(&fleet, "ann", [("FLOTILLA_CONTEXT", Path::new(context))], "whoami"),
            0,
            user,
        );
    }
}

#[tokio::test]
async fn an_edit_is_applied_unless_it_is_invalid_or_the_app_has_changed_meanwhile() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = Echo::start("origin");
    let web =
        |label: &str| spec::app("web", "8080", &[origin.address()], &format!("labels = {{ a = {label:?} }}"));
    fleet.apply(&web("first")).await.assert_exit(0);
    let address = fleet.node(0).cluster_address().to_string();
    let edit = |editor: &str| run(&fleet, &[("VISUAL", editor), ("FLOTILLA_ADDR", &address)], "app edit web");
    assert_output(edit("true"), 0, "web is unchanged");
    assert_output(edit("false"), 1, "nothing was changed");
    assert_output(edit("sed -i s/web/shop/"), 2, "must contain only the app `web`");
    assert_output(edit("sed -i s/first/second/"), 0, "web is at version 2");

    let other = fleet.file("other.toml", &web("other"));
    let (code, text) = edit(&format!("{PROGRAM} app apply -f {other} && sed -i s/second/third/"));
    assert_eq!(code, Some(5), "{text}");
    let kept =
        text.lines().find_map(|line| line.split_once("current spec: flotilla app plan -f ")).unwrap().1;
    assert!(fs::read_to_string(kept).unwrap().contains("third"));
    fleet.cli(["app", "get", "web"]).await.assert_contains("other");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn tables_list_nodes_by_name_and_show_versions_instead_of_generations() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for name in ["zulu", "alfa"] {
        let node = fleet.prepare(NodeSettings::default());
        fleet.node_mut(node).rename(name);
        fleet.node_mut(node).start().await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.wait_until_settled().await;
    let origin = Echo::start("origin");
    let applied = fleet.apply(&spec::app("web", "8080", &[origin.address()], "")).await.assert_exit(0);
    assert!(!applied.stderr.contains("generation"), "{applied}");
    for command in
        ["status", "node ls", "cluster status", "app describe web", "app ports", "rollout status web"]
    {
        let output = fleet.cli(command.split(' ')).await.assert_exit(0);
        let position = |name| output.stdout.rfind(name).unwrap_or_else(|| panic!("{output}"));
        assert!(position("alfa") < position("zulu"), "{output}");
        assert!(!output.stdout.to_lowercase().contains("generation"), "{output}");
    }
    fleet.cli(["events", "web"]).await.assert_contains("version 1 is serving");
    let logs = fleet.cli(["logs", "web"]).await.assert_contains("version 1 is serving");
    assert!(!logs.stdout.contains("generation"), "{logs}");
    for command in ["status", "node ls", "app describe web", "app ports", "rollout status web", "target list"]
    {
        let output = fleet.cli(command.split(' ').chain(["-o", "json"])).await.assert_exit(0);
        assert!(
            output.stdout.rfind("\"alfa\"").unwrap() < output.stdout.rfind("\"zulu\"").unwrap(),
            "{output}"
        );
    }
    assert!(fleet.node(0).status().await.unwrap().nodes.iter().map(|node| &node.name).eq(["alfa", "zulu"]));
    fleet.cli(["app", "history", "web", "-o", "wide"]).await.assert_contains("GENERATION");

    let described = fleet.cli(["node", "describe", "alfa", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!((&described["node"]["name"], &described["ports"][0]["app"]), (&"alfa".into(), &"web".into()));
    assert_eq!(described["ports"].as_array().unwrap().len(), 1);
    fleet.cli(["node", "describe", "bravo"]).await.assert_exit(6);
}

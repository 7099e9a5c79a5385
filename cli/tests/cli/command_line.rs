//! Tests of the CLI binary that need no running fleet.

use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    process::{Command, Output, Stdio},
};

use serde_json::Value;

fn flotilla(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(args).env_remove("FLOTILLA_ADDR").env_remove("NO_COLOR").stdin(Stdio::null());
    // The contexts of the user who runs the tests must not be used.
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    command
}

fn run(args: &[&str]) -> Output {
    let output = flotilla(args).output().unwrap();
    flotilla_panics::check_output(&stderr(&output));
    output
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Returns the given CLI command and all its subcommands, recursively, as listed by `--help`.
fn subcommands(path: &[String]) -> Vec<Vec<String>> {
    let mut args: Vec<&str> = path.iter().map(String::as_str).collect();
    args.push("--help");
    let help = stdout(&run(&args));
    let mut found = vec![path.to_owned()];
    let sections = help.split("\n\n").filter(|section| section.starts_with("Commands"));
    for line in sections.flat_map(str::lines) {
        // Names are indented by two spaces; lines with more indentation continue a description.
        let name = line
            .strip_prefix("  ")
            .filter(|line| !line.starts_with(' '))
            .and_then(|line| line.split(' ').next());
        if let Some(name) = name.filter(|name| *name != "help") {
            found.extend(subcommands(&[path, &[name.to_owned()]].concat()));
        }
    }
    found
}

#[test]
fn the_help_of_every_subcommand_has_an_example() {
    let paths = subcommands(&[]);
    assert!(paths.len() > 20, "{paths:?}");
    for subcommand in paths {
        let mut args: Vec<&str> = subcommand.iter().map(String::as_str).collect();
        args.push("--help");
        let output = run(&args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(stdout(&output).contains("Examples:\n  "), "{args:?}: {}", stdout(&output));
    }
}

#[test]
fn invalid_arguments_are_a_usage_error_with_a_suggestion() {
    for (args, suggestion) in [
        (&["app", "aply"][..], "'apply'"),
        (&["app", "list", "--no-header"], "--no-headers"),
        (&["app", "list", "-o", "jso"], "json"),
    ] {
        let output = run(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(stderr(&output).contains(suggestion), "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn an_unreachable_fleet_is_exit_3_with_the_address_and_a_hint() {
    let address = flotilla_panics::free_addr().to_string();
    for args in
        [&["app", "list"][..], &["cluster", "status"], &["cluster", "init"], &["app", "rollback", "web"]]
    {
        let output = run(&[args, &["--addr", &address]].concat());
        assert_eq!(output.status.code(), Some(3), "{args:?}: {}", stderr(&output));
        let message = stderr(&output);
        assert!(message.starts_with(&format!("error[E0400]: failed to connect to {address}\n")), "{message}");
        assert!(message.contains("connection refused"), "{message}");
        assert!(message.contains("flotilla dev"), "{message}");
        assert_eq!(stdout(&output), "");
    }
}

#[test]
fn a_node_that_accepts_a_write_but_does_not_respond_is_not_called_unreachable() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let output = run(&["app", "rollback", "web", "--timeout", "1s", "--addr", &address]);
    let message = stderr(&output);
    assert_eq!(output.status.code(), Some(3), "{message}");
    assert!(message.starts_with(&format!("error[E0400]: no response from {address}\n")), "{message}");
    assert!(message.contains("quorum") && !message.contains("flotilla dev"), "{message}");
}

#[test]
fn with_json_an_error_is_one_line_of_json_on_stderr() {
    let output = run(&["app", "list", "--addr", "127.0.0.1:1", "-o", "json"]);
    let message: Value = serde_json::from_str(stderr(&output).trim()).unwrap();
    assert_eq!(message["kind"], "Error");
    assert_eq!(message["code"], "E0400");
    assert_eq!(message["exit"], 3);
}

#[test]
fn the_address_flag_overrides_the_environment() {
    let from_env = flotilla(&["app", "list"]).env("FLOTILLA_ADDR", "127.0.0.1:1").output().unwrap();
    assert!(stderr(&from_env).contains("127.0.0.1:1:"), "{}", stderr(&from_env));
    let from_flag =
        flotilla(&["app", "list", "--addr", "127.0.0.1:2"]).env("FLOTILLA_ADDR", "127.0.0.1:1").output();
    assert!(stderr(&from_flag.unwrap()).contains("127.0.0.1:2:"));
}

#[test]
fn completions_for_every_shell_include_the_subcommands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completion", shell]);
        assert_eq!(output.status.code(), Some(0));
        assert!(stdout(&output).contains("rollback"), "{shell}");
    }
}

#[test]
fn every_code_is_listed_and_explained() {
    let list = stdout(&run(&["explain"]));
    assert!(list.lines().count() > 30, "{list}");
    for line in list.lines() {
        let code = line.split(' ').next().unwrap();
        let output = run(&["explain", &code.to_lowercase()]);
        assert_eq!(output.status.code(), Some(0), "{code}");
        assert!(stdout(&output).starts_with(&format!("{code}: ")), "{code}");
    }
    assert_eq!(run(&["explain", "E9999"]).status.code(), Some(6));
}

#[test]
fn the_version_is_printed_to_stdout_as_text_or_json() {
    assert_eq!(stdout(&run(&["version"])), format!("flotilla {}\n", env!("CARGO_PKG_VERSION")));
    let json: Value = serde_json::from_slice(&run(&["version", "-o", "json"]).stdout).unwrap();
    assert_eq!(json["apiVersion"], "flotilla/v1");
    assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn a_closed_stdout_pipe_causes_no_panic() {
    for args in [&["completion", "zsh"][..], &["explain"], &["--help"]] {
        let mut child = flotilla(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        assert_eq!(stderr(&output), "", "{args:?}");
        assert_eq!(output.status.code(), Some(0), "{args:?}");
    }
}

#[test]
fn colour_is_off_for_pipes_unless_the_flag_enables_it() {
    let error = |args: &[&str], env: Option<(&str, &str)>| {
        let mut command = flotilla(&[&["app", "list", "--addr", "127.0.0.1:1"], args].concat());
        command.envs(env);
        stderr(&command.output().unwrap()).contains('\x1b')
    };
    // Here stderr is a pipe, so colour is off by default.
    assert!(!error(&[], None));
    assert!(error(&["--color", "always"], None));
    assert!(error(&["--color", "always"], Some(("NO_COLOR", "1"))));
    assert!(!error(&["--color", "never"], Some(("CLICOLOR_FORCE", "1"))));
}

#[test]
fn a_node_with_invalid_settings_names_them_in_the_error() {
    let output = run(&["node", "run", "--cluster-listen", ":7400", "--data-dir", "/nonexistent"]);
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert!(stderr(&output).contains("advertise"), "{}", stderr(&output));
    let output = run(&["node", "run", "-f", "/nonexistent/node.toml"]);
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert!(stderr(&output).contains("failed to read /nonexistent/node.toml"), "{}", stderr(&output));
}

#[test]
fn an_empty_address_is_an_error_only_for_commands_that_contact_a_fleet() {
    for empty in ["", " ", ","] {
        let output = flotilla(&["app", "list"]).env("FLOTILLA_ADDR", empty).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
        assert!(stderr(&output).contains("FLOTILLA_ADDR is set but empty"), "{}", stderr(&output));
        let events = flotilla(&["events", "--addr", empty]).output().unwrap();
        assert_eq!(events.status.code(), Some(2), "{}", stderr(&events));
        let schema = flotilla(&["app", "schema"]).env("FLOTILLA_ADDR", empty).output().unwrap();
        assert_eq!(schema.status.code(), Some(0), "{}", stderr(&schema));
    }
}

/// Starts a server that sends the same response on every connection, and returns its address.
fn server(response: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _request = stream.read(&mut [0; 1024]);
            let _written = stream.write_all(response.as_bytes());
        }
    });
    address
}

#[test]
fn the_error_identifies_an_admin_port_or_another_http_server() {
    let admin = server("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok\n");
    let web = server("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n");
    for (address, message) in [
        (&admin, "this is the admin port of a node"),
        (&admin, "--addr 127.0.0.1:7400"),
        (&web, "this is an HTTP server, not a Flotilla node"),
    ] {
        for subcommand in [&["app", "list"][..], &["events"]] {
            let output = flotilla(&[subcommand, &["--addr", address]].concat()).output().unwrap();
            assert_eq!(output.status.code(), Some(3), "{subcommand:?}: {}", stderr(&output));
            assert!(stderr(&output).contains(message), "{subcommand:?}: {}", stderr(&output));
        }
    }
}

#[test]
fn aliases_work_but_help_shows_one_of_each() {
    let listed: Vec<String> = subcommands(&[]).iter().map(|path| path.join(" ")).collect();
    for (other, shown) in
        [("app ls", "app list"), ("app rm", "app delete"), ("cluster user rm", "cluster user remove")]
    {
        assert!(
            listed.iter().any(|path| path == shown) && listed.iter().all(|path| path != other),
            "{other}"
        );
        let arguments: Vec<&str> = other.split(' ').chain(["--help"]).collect();
        assert_eq!(run(&arguments).status.code(), Some(0), "{other}");
    }
}

#[test]
fn a_name_of_an_earlier_release_is_a_usage_error_that_suggests_the_new_one() {
    for (old, new) in [
        ("lb export haproxy", "flotilla balancer"),
        ("rollout events web", "flotilla events APP"),
        ("node check -f node.toml", "flotilla check --pre"),
        ("cluster init --open", "--insecure"),
    ] {
        let output = run(&Vec::from_iter(old.split(' ')));
        assert_eq!(output.status.code(), Some(2), "{old}");
        assert!(stderr(&output).contains(&format!("did you mean `{new}`?")), "{}", stderr(&output));
    }
    assert!(!stderr(&run(&["app", "check"])).contains("--pre"));
}

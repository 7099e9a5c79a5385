//! Tests how the CLI reads spec and config files with various encodings and names, and reloads them when they change.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

use flotilla_panics::free_addr;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::NamedTempFile;

fn offline(args: &[&str], stdin: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_flotilla"))
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    let output = child.wait_with_output().unwrap();
    flotilla_panics::check_output(&String::from_utf8_lossy(&output.stderr));
    output
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn app_spec(name: &str, port: u16) -> String {
    format!("[[app]]\nname = \"{name}\"\nlisten = [{port}]\ntargets = [\"a:1\"]\n")
}

/// The names of the apps that `app validate` finds.
fn app_names(args: &[&str]) -> Vec<String> {
    let output = offline(&[&["app", "validate", "-o", "json"], args].concat(), b"");
    assert_eq!(output.status.code(), Some(0), "{args:?}: {}", stderr(&output));
    let found: Value = serde_json::from_slice(&output.stdout).unwrap();
    found["apps"].as_array().unwrap().iter().map(|app| app["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn multiple_files_and_directories_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    fs::create_dir(path("apps")).unwrap();
    fs::write(path("apps/B.TOML"), app_spec("b", 2)).unwrap();
    fs::write(path("apps/a.toml"), format!("\u{feff}{}", app_spec("a", 1)).replace('\n', "\r\n")).unwrap();
    fs::write(path("apps/a.toml~"), "what an editor keeps").unwrap();
    fs::write(path("c.yml"), "app: [{ name: c, listen: [3], targets: [a:1] }]").unwrap();
    assert_eq!(app_names(&["-f", &path("apps"), "-f", &path("c.yml")]), ["b", "a", "c"]);
    assert_eq!(app_names(&["-f", &path("apps/a.toml"), "-f", &path("apps")]), ["a", "b"]);

    fs::write(path("apps/z-old.toml"), app_spec("a", 1)).unwrap();
    let output = offline(&["app", "validate", "-f", &path("apps")], b"");
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("another app is named `a` too"), "{}", stderr(&output));
    assert!(
        stderr(&output).contains(&format!("the first one is in {}, line 2", path("apps/a.toml"))),
        "{}",
        stderr(&output)
    );
}

#[test]
fn the_config_of_another_proxy_is_converted_from_utf_8_and_utf_16() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.json").display().to_string();
    let text = "\u{feff}{\"Apps\":[{\"Name\":\"web\",\"Ports\":[80],\"Targets\":[\"a:1\"]}]}";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &wide] {
        fs::write(&file, bytes).unwrap();
        let output = offline(&["app", "convert", "--from", "fproxy", &file], b"");
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        let specs = offline(&["app", "validate", "-f", "-"], &output.stdout);
        assert_eq!(specs.status.code(), Some(0), "{}", stderr(&specs));
    }
    fs::write(&file, "{\"Apps\":[],}").unwrap();
    let output = offline(&["app", "convert", "--from", "fproxy", &file], b"");
    assert!(stderr(&output).contains("config.json:1:12: "), "{}", stderr(&output));
    assert!(stderr(&output).contains("remove the trailing comma"), "{}", stderr(&output));
}

#[test]
fn an_invalid_log_level_is_rejected_in_files_and_flags() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml").display().to_string();
    fs::write(&file, "[cluster]\nlisten = \"127.0.0.1:1\"\n[log]\nlevel = \"loud\"\n").unwrap();
    let flag = ["--log-level", "loud"];
    for args in [
        &["node", "run", "-f", &file][..],
        &["node", "run", "--cluster-listen", "127.0.0.1:1", flag[0], flag[1]],
        &["proxy", "--listen", "tcp:127.0.0.1:1", "--to", "a:1", flag[0], flag[1]],
        &["dev", flag[0], flag[1]],
    ] {
        let output = offline(args, b"");
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let list = "`loud` is not a log level: write one of off, error, warn, info, debug, trace";
        assert!(stderr(&output).contains(list), "{args:?}: {}", stderr(&output));
    }
}

/// A `flotilla proxy` process, and the file with its log.
struct Proxy(Child, NamedTempFile);

impl Proxy {
    fn start(command: &mut Command) -> Proxy {
        let log = NamedTempFile::new().unwrap();
        Proxy(command.stderr(log.reopen().unwrap()).spawn().unwrap(), log)
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.1).unwrap()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
        flotilla_panics::check_output(&self.log());
    }
}

/// Returns the spec of an app that sends a direct response to every request.
fn direct_response_app(name: &str, port: u16, status: u16) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nlisten = [\"http:127.0.0.1:{port}\"]\ntargets = [\"127.0.0.1:1\"]\ncheck = \"none\"\n\
         [[app.route]]\nname = \"all\"\nrespond = {{ status = {status} }}\n"
    )
}

fn status(port: u16) -> Option<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

#[track_caller]
fn wait_until(mut condition: impl FnMut() -> bool, what: &str) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(30), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
fn wait_for_status(port: u16, expected: u16) {
    wait_until(|| status(port) == Some(expected), &format!("port {port} responds with {expected}"));
}

#[test]
fn a_proxy_reloads_changed_added_and_removed_files_in_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(Path::new(dir.path()).join(name), text).unwrap();
    let (first, second) = (free_addr().port(), free_addr().port());
    write("a.toml", &direct_response_app("a", first, 201));
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    let proxy = Proxy::start(command.args(["proxy", "--workers", "1", "-f"]).arg(dir.path()));
    wait_for_status(first, 201);
    write("a.toml", &direct_response_app("a", first, 202));
    wait_for_status(first, 202);
    write("B.TOML", &direct_response_app("b", second, 203));
    wait_for_status(second, 203);
    fs::remove_file(dir.path().join("B.TOML")).unwrap();
    // Check the log, because the port stays open for a while for clients that still have its address.
    let log_has = |text: &str| proxy.log().matches(text).count();
    wait_until(|| log_has("removed=[b]") == 1, "the app is removed with its file");
    // An invalid file changes nothing, and its error is logged again on SIGHUP.
    write("a.toml", "[[app]]\nnme = 1\n");
    wait_until(|| log_has("unknown field `nme`") == 1, "the error is logged");
    kill(Pid::from_raw(proxy.0.id().try_into().unwrap()), Signal::SIGHUP).unwrap();
    wait_until(|| log_has("unknown field `nme`") == 2, "the error is logged again");
    assert_eq!(status(first), Some(202));
}

#[test]
fn a_proxy_serves_many_clients_despite_a_low_soft_limit_on_open_files() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_addr().port());
    fs::write(dir.path().join("a.toml"), direct_response_app("a", port, 204)).unwrap();
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        r#"ulimit -Sn 128; exec "$0" -q proxy --workers 1 -f "$1""#,
        env!("CARGO_BIN_EXE_flotilla"),
    ]);
    let _proxy = Proxy::start(shell.arg(dir.path()));
    wait_for_status(port, 204);
    let send_requests = |mut client: &TcpStream, requests: usize| {
        client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        client.write_all(&b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".repeat(requests)).unwrap();
        let lines = BufReader::new(client).lines().map(Result::unwrap);
        assert_eq!(lines.filter(String::is_empty).take(requests).count(), requests);
    };
    // Later connections are parked after their first response, unless a second request is pipelined.
    let clients = (0..600).map(|number| {
        let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        send_requests(&client, 1 + number % 2);
        client
    });
    clients.collect::<Vec<_>>().iter().for_each(|client| send_requests(client, 1));
}

#[test]
fn convert_reads_stdin_and_its_exit_code_says_whether_the_specs_are_complete() {
    for (from, input, code, message) in [
        ("nginx", "\u{feff}server {\r\n\treturn 204;\r\n}\r\n", 0, ""),
        (
            "nginx",
            "server {\nlocation / { fastcgi_pass a:1; } }",
            1,
            "<stdin>:2: fails closed: `fastcgi_pass a:1`",
        ),
        ("nginx", "server {\nlisten 80 }", 2, "<stdin>:2: the directive does not end with `;`"),
        ("haproxy", "listen db\n bind :5432\n server a 10.0.0.1:5432\n", 0, ""),
    ] {
        let output = offline(&["app", "convert", "--from", from, "-"], input.as_bytes());
        assert_eq!(output.status.code(), Some(code), "{input}: {}", stderr(&output));
        assert!(stderr(&output).contains(message), "{input}: {}", stderr(&output));
        let validated = offline(&["app", "validate", "-f", "-"], &output.stdout);
        assert_eq!(validated.status.success(), code != 2, "{input}: {}", stderr(&validated));
    }
}

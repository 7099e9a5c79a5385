//! Finds the external programs that tests need. If one is missing, the test prints a notice and is skipped.

use std::{
    env, fs,
    net::Ipv4Addr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// Returns the path of the program `name`. If it is not installed, prints that the test is skipped and returns `None`.
/// With `FLOTILLA_REQUIRE=all` the test fails instead, so that CI cannot pass by skipping it.
pub fn program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // Debian keeps some daemons out of users' PATH.
    let found = env::split_paths(&path)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file());
    if found.is_none() {
        skip(name);
    }
    found
}

/// Returns the path of a Python interpreter that has the module `name`. If there is none, the test is skipped as with
/// [`program`].
pub fn python_with(name: &str) -> Option<PathBuf> {
    let python = program("python3")?;
    let imported = Command::new(&python).args(["-c", &format!("import {name}")]).output();
    if imported.is_ok_and(|imported| imported.status.success()) {
        return Some(python);
    }
    skip(name);
    None
}

/// Returns the path of Node.js, and the directory of the npm package `name`, which `.ci/run` installs below `/opt/NAME`.
/// If either is missing, the test is skipped as with [`program`].
pub fn node_with(name: &str) -> Option<(PathBuf, PathBuf)> {
    let (node, package) = (program("node")?, PathBuf::from(format!("/opt/{name}/node_modules/{name}")));
    if package.is_dir() {
        return Some((node, package));
    }
    skip(name);
    None
}

/// Like [`program`] for PostgreSQL's `initdb`, which Debian keeps out of `PATH`. The server is beside it.
pub fn initdb() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian =
        versions.map(|version| version.unwrap().path().join("bin/initdb")).find(|path| path.is_file());
    debian.or_else(|| program("initdb"))
}

/// Returns the line that loads nginx's stream module, or nothing if it is built in. Distributions ship it apart.
pub fn nginx_stream_module() -> String {
    program("nginx").map_or_else(String::new, |nginx| stream_module_of(&nginx))
}

fn build_options(nginx: &Path) -> String {
    String::from_utf8(Command::new(nginx).arg("-V").output().unwrap().stderr).unwrap()
}

fn stream_module_of(nginx: &Path) -> String {
    let options = build_options(nginx);
    let option = |name: &str| options.split_whitespace().find_map(|option| option.strip_prefix(name));
    option("--modules-path=")
        .filter(|_| options.contains("--with-stream=dynamic"))
        .map(|modules| {
            Path::new(option("--prefix=").unwrap_or("/")).join(modules).join("ngx_stream_module.so")
        })
        .filter(|module| module.exists())
        .map_or_else(String::new, |module| format!("load_module {};\n", module.display()))
}

/// Asserts that the distribution's and the current version of `haproxy`, `nginx` or `envoy` accept a configuration without
/// a warning. `nginx -t` binds the ports, so it gets the address `bind`.
pub fn assert_accepted(balancer: &str, text: &str, bind: Ipv4Addr) {
    // No distribution packages Envoy, so the installed one is current.
    let current = (balancer != "envoy").then(|| format!("{balancer}-current"));
    for program in [balancer].into_iter().chain(current.as_deref()).filter_map(program) {
        let (directory, mut command) = (tempfile::tempdir().unwrap(), Command::new(&program));
        let (name, text) = match balancer {
            "haproxy" => {
                command.args(["-c", "-dW", "-f"]);
                ("haproxy.cfg", text.to_owned())
            }
            "nginx" => {
                // Not every system has the group of the default user, and only root may name another.
                let is_root = fs::metadata(directory.path()).unwrap().uid() == 0;
                let user = if is_root { "user root;" } else { "" };
                let settings =
                    format!("{user} pid {}/pid; error_log stderr warn;", directory.path().display());
                command.args(["-t", "-e", "stderr", "-g", &settings, "-c"]);
                let lines = text.lines().filter(|line| !line.starts_with("load_module "));
                let mut text =
                    Vec::from_iter(lines).join("\n").replace("listen ", &format!("listen {bind}:"));
                // The current build leaves this optional module out, so only the distribution's checks its use.
                if !build_options(&program).contains("stream_ssl_preread_module") {
                    text =
                        text.replace("ssl_preread on;", "").replace("$ssl_preread_server_name", "$hostname");
                }
                ("nginx.conf", stream_module_of(&program) + &text)
            }
            _ => {
                command.args(["--mode", "validate", "--log-level", "warn", "-c"]);
                (if text.starts_with('{') { "envoy.json" } else { "envoy.yaml" }, text.to_owned())
            }
        };
        let file = directory.path().join(name);
        fs::write(&file, &text).unwrap();
        let output = command.arg(file).output().unwrap();
        let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // Envoy warns of both ways to name the cluster of a UDP listener: the other one is deprecated.
        let mut lines = report
            .lines()
            .filter(|line| !line.contains("UdpProxyConfig.matcher' is marked as work-in-progress"));
        let is_accepted = output.status.success() && !lines.any(|line| line.to_lowercase().contains("[warn"));
        assert!(is_accepted, "{}: {report}\n{text}", program.display());
    }
}

/// Whether the test runs as root. If not, the test is reported as skipped, as [`program`] does when an external program
/// is missing.
pub fn is_root() -> bool {
    let is_root = fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if !is_root {
        flotilla_panics::skip("needs root");
    }
    is_root
}

/// Prints that the test is skipped because `name` is not installed; see [`program`].
pub(crate) fn skip(name: &str) {
    flotilla_panics::skip(&format!("`{name}` is not installed"));
}

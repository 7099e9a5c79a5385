//! Finds the external programs that tests need. If one is missing, the test prints a notice and is skipped.

use std::{env, fs, os::unix::fs::MetadataExt as _, path::PathBuf, process::Command};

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
    let Some(nginx) = program("nginx") else { return String::new() };
    let options = String::from_utf8(Command::new(nginx).arg("-V").output().unwrap().stderr).unwrap();
    let modules = options.split_whitespace().find_map(|option| option.strip_prefix("--modules-path="));
    modules
        .filter(|_| options.contains("--with-stream=dynamic"))
        .map(|modules| format!("{modules}/ngx_stream_module.so"))
        .filter(|module| fs::exists(module).unwrap_or(false))
        .map_or_else(String::new, |module| format!("load_module {module};\n"))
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

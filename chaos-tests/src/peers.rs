//! Finds programs of others that tests run against. A test without its program is loudly skipped.

use std::{env, fs, os::unix::fs::MetadataExt as _, path::PathBuf, process::Command};

/// Path of the program `name`. Where it is not installed this returns `None` and prints that the test is skipped. With
/// `FLOTILLA_REQUIRE=all` the test fails instead, as in continuous integration, where a skipped test would be a lie.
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

/// Path of a Python that has the module `name`; otherwise as with [`program`].
pub fn python_with(name: &str) -> Option<PathBuf> {
    let python = program("python3")?;
    let imported = Command::new(&python).args(["-c", &format!("import {name}")]).output();
    if imported.is_ok_and(|imported| imported.status.success()) {
        return Some(python);
    }
    skip(name);
    None
}

/// Whether the test runs as root; otherwise it is skipped, as with [`program`].
pub fn is_root() -> bool {
    let is_root = fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if !is_root {
        assert!(!is_required(), "the test needs root, and FLOTILLA_REQUIRE=all");
        eprintln!("SKIPPED: needs root");
    }
    is_root
}

fn is_required() -> bool {
    env::var_os("FLOTILLA_REQUIRE").is_some_and(|required| required == "all")
}

/// Says that a test is skipped because `name` is not there; see [`program`].
pub(crate) fn skip(name: &str) {
    assert!(!is_required(), "`{name}` is not installed, and FLOTILLA_REQUIRE=all");
    eprintln!("SKIPPED: `{name}` is not installed");
}

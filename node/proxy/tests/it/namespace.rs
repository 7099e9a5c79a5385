//! Runs a test in its own network, PID and mount namespaces.

use std::{env, process::Command};

use crate::peers::{is_root, program};

/// Environment variable that tells the test it is running as the child process, inside its own Linux namespaces.
const IN_NAMESPACE: &str = "FLOTILLA_TEST_INSIDE";

/// Whether this is the child process. Otherwise runs `test` in one, which needs root and `programs`.
pub(crate) fn is_inside(test: &str, programs: &[&str]) -> bool {
    if env::var_os(IN_NAMESPACE).is_some() {
        return true;
    }
    if programs.iter().chain(&["unshare", "ip"]).any(|name| program(name).is_none()) || !is_root() {
        return false;
    }
    let run = Command::new("unshare")
        .args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .arg(env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(IN_NAMESPACE, "1")
        .env_remove("LOCALDOMAIN")
        .env_remove("RES_OPTIONS")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&run.stdout) + String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success() && output.contains("1 passed"), "{output}");
    false
}

pub(crate) fn run(line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    assert!(Command::new(words[0]).args(&words[1..]).status().unwrap().success(), "{line}");
}

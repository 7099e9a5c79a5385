//! Runs a test in its own network namespace: every address and port is free, kernel settings are private, and
//! everything is removed when the test ends.

use std::{
    env,
    process::{Command, Stdio},
};

use crate::peers;

/// Environment variable that is set in a test process that was re-executed inside its own network namespace.
const IN_NAMESPACE_VARIABLE: &str = "FLOTILLA_NETWORK_OF_ITS_OWN";

/// Returns true if the caller runs in its own network namespace, after setting it up with the shell script `commands`.
///
/// Otherwise this runs the calling test again in new namespaces, and returns false once it has passed, so the caller
/// should return. If namespaces are unavailable, it prints that the test is skipped and returns false.
pub fn enter_namespace(commands: &str) -> bool {
    let thread = std::thread::current();
    let test = thread.name().filter(|name| name.contains("::")).expect("a test thread has the test's name");
    if env::var_os(IN_NAMESPACE_VARIABLE).is_some() {
        let built = Command::new("sh").args(["-ec", commands]).stdin(Stdio::null()).status();
        assert!(built.expect("failed to run sh").success(), "failed to set up the network of {test}");
        return true;
    }
    let Some(unshare) = peers::program("unshare") else { return false };
    let run_in_namespace = |arguments: &[&str]| {
        let flags = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"];
        let mut command = Command::new(&unshare);
        command.args(flags).args(arguments).env(IN_NAMESPACE_VARIABLE, "1").stdin(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    if !run_in_namespace(&["ip", "link", "set", "lo", "up"]) {
        flotilla_panics::skip("failed to create a network namespace");
        return false;
    }
    let program = env::current_exe().expect("failed to find the test binary");
    let program = program.to_str().expect("the path is valid UTF-8");
    assert!(
        run_in_namespace(&[program, "--exact", test, "--include-ignored", "--nocapture"]),
        "{test} failed in its network namespace: see above"
    );
    false
}

//! Gives a test a network of its own: every address and port is free, it has its own kernel settings, and all of it
//! ends with the test.

use std::{
    env,
    process::{Command, Stdio},
};

use crate::peers;

/// Environment variable of the process that runs inside the network.
const IN_NAMESPACE_VARIABLE: &str = "FLOTILLA_NETWORK_OF_ITS_OWN";

/// Whether the caller runs in a network of its own, which `commands` for `sh` have set up.
///
/// Outside of one this runs the calling test again in new namespaces, and returns false when it has passed: nothing is
/// left to do. Where there are no namespaces the test is skipped, which is printed.
pub fn enter_namespace(commands: &str) -> bool {
    let thread = std::thread::current();
    let test = thread.name().filter(|name| name.contains("::")).expect("the thread of a test has its name");
    if env::var_os(IN_NAMESPACE_VARIABLE).is_some() {
        let built = Command::new("sh").args(["-ec", commands]).stdin(Stdio::null()).status();
        assert!(built.expect("sh runs").success(), "the network of {test}");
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
        eprintln!("SKIPPED: no network namespaces here");
        return false;
    }
    let program = env::current_exe().expect("the test is a program");
    let program = program.to_str().expect("its path is text");
    assert!(
        run_in_namespace(&[program, "--exact", test, "--include-ignored", "--nocapture"]),
        "{test} has failed in a network of its own: see above"
    );
    false
}

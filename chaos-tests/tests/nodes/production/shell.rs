//! Runs shell commands and background processes for the production deployment test. Any that are still running end with
//! the test's PID namespace.

use std::{
    fs::File,
    io::{Seek as _, SeekFrom},
    path::Path,
    process::Stdio,
};

use tokio::process::{Child, Command};

/// Runs a script that must succeed, and returns its standard output.
pub(super) async fn sh(script: &str) -> String {
    try_sh(script).await.unwrap_or_else(|output| panic!("`{script}` failed:\n{output}"))
}

/// Returns the standard output of a script, or everything that it printed if it fails.
pub(super) async fn try_sh(script: &str) -> Result<String, String> {
    let output = command(script).output().await.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(stdout) } else { Err(format!("{stdout}{stderr}({})", output.status)) }
}

/// Starts a script in the background, and appends its output to `log`.
pub(super) fn spawn(script: &str, log: &Path) -> Child {
    let mut log = File::options().create(true).append(true).open(log).unwrap();
    // For a program that clears `O_APPEND`.
    log.seek(SeekFrom::End(0)).unwrap();
    command(script).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// Returns a shell command prefix that runs a program as `user` with only one Linux capability, as a systemd unit
/// would.
pub(super) fn unprivileged(user: u32, capability: &str) -> String {
    format!(
        "setpriv --reuid={user} --regid={user} --clear-groups --no-new-privs --bounding-set=-all,+{capability} \
         --inh-caps=+{capability} --ambient-caps=+{capability}"
    )
}

fn command(script: &str) -> Command {
    let mut command = Command::new("sh");
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    command.args(["-ec", script]).env("PATH", path).stdin(Stdio::null()).kill_on_drop(true);
    command
}

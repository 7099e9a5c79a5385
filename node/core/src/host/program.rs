//! Runs the operator's hooks and plugins.

use std::{
    io,
    process::{Output, Stdio},
    time::Duration,
};

use tokio::{io::AsyncReadExt as _, process::Command, time::sleep};

/// How long the pipes of a program that has exited are still read. A process that it has started may keep them open.
const LINGER: Duration = Duration::from_millis(250);

/// Runs a program without input until it exits. Dropping the future kills it.
pub async fn output(command: &mut Command) -> io::Result<Output> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let (mut child, mut stdout, mut stderr) = (command.spawn()?, Vec::new(), Vec::new());
    let (mut out, mut err) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    // Cancel-safe: the buffers keep what was read, and the child keeps its status.
    tokio::select! {
        biased;
        _ = async { tokio::join!(out.read_to_end(&mut stdout), err.read_to_end(&mut stderr)) } => {}
        () = async { drop(child.wait().await); sleep(LINGER).await } => {}
    }
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_background_process_that_holds_a_pipe_is_not_awaited() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo done; while echo >&2; do sleep 1; done & exit 3"]);
        let output =
            tokio::time::timeout(Duration::from_secs(30), output(&mut command)).await.unwrap().unwrap();
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b"done\n"[..]));
    }
}

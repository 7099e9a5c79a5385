//! Runs the `flotilla` CLI as a user does, and captures its output.

use std::{fmt, path::PathBuf, process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

/// How long a command may run before its test fails; far longer than any command should take.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub struct Output {
    command: String,
    /// Exit code; `None` if the command was killed by a signal.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Asserts that the command exited with `code`. A failure shows the whole output.
    pub fn assert_exit(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// Asserts that stdout or stderr contains `text`.
    pub fn assert_contains(self, text: &str) -> Self {
        assert!(self.stdout.contains(text) || self.stderr.contains(text), "`{text}` not found in: {self}");
        self
    }

    /// The JSON document that the command printed with `-o json`.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|err| panic!("{err}: {self}"))
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, code, stdout, stderr } = self;
        write!(f, "$ flotilla {command}\n{stdout}{stderr}(exit {code:?})")
    }
}

/// A test handle for running the `flotilla` CLI: the binary, and the addresses of the nodes that it connects to.
#[derive(Clone, Debug)]
pub struct Cli {
    pub(super) program: PathBuf,
    pub(super) directory: PathBuf,
    /// The node addresses that the CLI connects to, passed as `FLOTILLA_ADDR`.
    pub(super) addresses: String,
}

impl Cli {
    /// Creates a runner for CLI commands. `directory` is both the working directory and `HOME`. `addresses` is the
    /// value of `FLOTILLA_ADDR`.
    pub fn new(program: impl Into<PathBuf>, directory: impl Into<PathBuf>, addresses: &str) -> Self {
        Self { program: program.into(), directory: directory.into(), addresses: addresses.to_owned() }
    }

    /// Starts a long-running command, and returns the process and its stdout lines. The process is killed when dropped.
    pub fn spawn(&self, arguments: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
        let mut child = self.command(arguments).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        (child, lines)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let Self { program, directory, addresses } = self;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(directory)
            .env("FLOTILLA_ADDR", addresses)
            .env("FLOTILLA_UNDER_TEST", "1")
            .envs(flotilla_panics::child_environment())
            .env("HOME", directory)
            .env_remove("XDG_CONFIG_HOME")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    pub async fn run<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Output {
        let arguments: Vec<_> = arguments.into_iter().collect();
        let child = self.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
        let command = arguments.join(" ");
        match timeout(TIMEOUT, child.wait_with_output()).await {
            Ok(output) => {
                let output = output.unwrap();
                Output {
                    command,
                    code: output.status.code(),
                    stdout: String::from_utf8(output.stdout).unwrap(),
                    stderr: String::from_utf8(output.stderr).unwrap(),
                }
            }
            Err(_) => panic!("`flotilla {command}` did not exit within {TIMEOUT:?}"),
        }
    }
}

//! Runs the `flotilla` command as a user does, and keeps what it said.

use std::{fmt, path::PathBuf, process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

/// How long a command may run before its test fails. No command of the tests takes as long.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub struct Output {
    command: String,
    /// Exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Fails the test, with all that was said, unless the exit code is this one.
    pub fn assert_exit(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// Fails the test unless the text is on stdout or stderr.
    pub fn assert_contains(self, text: &str) -> Self {
        assert!(self.stdout.contains(text) || self.stderr.contains(text), "`{text}` is not said: {self}");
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

/// The `flotilla` command of one program, and the nodes that it asks.
#[derive(Clone, Debug)]
pub struct Cli {
    pub(super) program: PathBuf,
    pub(super) directory: PathBuf,
    /// Addresses as `FLOTILLA_ADDR` has them.
    pub(super) addresses: String,
}

impl Cli {
    /// `directory` is both the working directory and the home of the user. `addresses` is the value of `FLOTILLA_ADDR`.
    pub fn new(program: impl Into<PathBuf>, directory: impl Into<PathBuf>, addresses: &str) -> Self {
        Self { program: program.into(), directory: directory.into(), addresses: addresses.to_owned() }
    }

    /// Starts a command that goes on, and returns what it prints line by line. It ends when it is dropped.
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
            Err(_) => panic!("`flotilla {command}` did not end within {TIMEOUT:?}"),
        }
    }
}

//! Runs the commands from the docs in a shell, in a network namespace that has the hosts they refer to.
//!
//! A transcript in `testdata/pages` lists the commands verbatim, with any setup that they need in between:
//!
//! | line | meaning |
//! |---|---|
//! | `$ COMMAND` | runs once and must succeed |
//! | `? COMMAND` | is retried until it succeeds |
//! | `& COMMAND` | runs in the background until a `^C` line |
//! | `  TEXT` | the previous command must print this text |
//! | `  [exit N]` | the previous command must exit with this code |
//! | `  [type TEXT]` | the previous command runs in a terminal, with this text as input |

use std::{
    fs,
    io::Write as _,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Stdio,
};

use flotilla_chaos_tests::{network, peers, poll::eventually, process::SOON};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tempfile::{NamedTempFile, TempDir};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use crate::PROGRAM;

/// Defines one test per transcript, a file of shell commands with their expected output.
macro_rules! transcripts {
    ($($name:ident),*) => {
        const ALL: &[&str] = &[$(stringify!($name)),*];
        $(#[tokio::test]
        #[ignore = "long scenario"]
        async fn $name() {
            follow(stringify!($name)).await;
        })*
    };
}

transcripts!(tutorial, one_machine, apps, nodes, people, balancers, restrictions, compose);

/// One step of a transcript test: a shell command with its expected output and exit code.
#[derive(Default)]
struct Step {
    prompt: String,
    command: String,
    expected_output: Vec<String>,
    exit_code: i32,
    terminal_input: Option<String>,
}

/// A spawned command and the file that captures its output.
struct Job {
    child: Child,
    output: NamedTempFile,
}

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/pages").join(name)
}

fn steps(transcript: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let text = fs::read_to_string(file(transcript).with_extension("txt")).unwrap();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let Some(expectation) = line.strip_prefix("  ") else {
            let (prompt, command) = line.split_once(' ').unwrap_or((line, ""));
            steps.push(Step { prompt: prompt.to_owned(), command: command.to_owned(), ..Step::default() });
            continue;
        };
        let step = steps.last_mut().unwrap();
        match expectation.strip_suffix(']').and_then(|expectation| expectation.split_once(' ')) {
            Some(("[exit", code)) => step.exit_code = code.parse().unwrap(),
            Some(("[type", text)) => step.terminal_input = Some(text.to_owned()),
            _ => step.expected_output.push(expectation.to_owned()),
        }
    }
    steps
}

/// All shell commands that the transcript tests run.
pub(super) fn commands() -> Vec<String> {
    ALL.iter().flat_map(|transcript| steps(transcript)).map(|step| step.command).collect()
}

/// Returns the output that a test expects from the shell commands in a documentation example.
pub(super) fn output(transcript: &str) -> Vec<String> {
    steps(transcript).into_iter().flat_map(|step| step.expected_output).collect()
}

async fn follow(transcript: &str) {
    let is_missing = |program: &&str| peers::program(program).is_none();
    if ["haproxy", "nginx", "curl", "htpasswd", "jq", "less", "openssl", "script", "socat"]
        .iter()
        .any(is_missing)
        || transcript == "tutorial" && is_missing(&"/usr/bin/python3")
        || transcript == "compose" && is_missing(&"podman-compose")
        || !network::enter_namespace(&fs::read_to_string(file("machines.sh")).unwrap())
    {
        return;
    }
    let (home, mut jobs) = (TempDir::new().unwrap(), Vec::new());
    fs::create_dir(home.path().join("bin")).unwrap();
    symlink(PROGRAM, home.path().join("bin/flotilla")).unwrap();
    for step in steps(transcript) {
        eprintln!("{} {}", step.prompt, step.command);
        match step.prompt.as_str() {
            "$" => {
                let result = step.run(home.path()).await;
                result
                    .unwrap_or_else(|error| panic!("{}: {error}\n{}", step.command, log_tails(home.path())));
            }
            "?" => eventually(&step.command, SOON, async || step.run(home.path()).await).await,
            "&" => {
                let job = step.start(home.path());
                eventually(&step.command, 2 * SOON, async || step.check_output(&job)).await;
                jobs.push(job);
            }
            "^C" => jobs.pop().unwrap().interrupt().await,
            other => panic!("unknown line prefix `{other}`"),
        }
    }
}

/// Returns the last log lines of each node that the shell commands under test have started in the directory `home`.
fn log_tails(home: &Path) -> String {
    let tail =
        std::process::Command::new("sh").args(["-c", "tail -v -n 15 n?.log"]).current_dir(home).output();
    String::from_utf8_lossy(&tail.unwrap().stdout).into_owned()
}

impl Step {
    fn start(&self, home: &Path) -> Job {
        let [mut input, output] = [(); 2].map(|()| NamedTempFile::new_in(home).unwrap());
        let mut shell = Command::new("env");
        // Tests that run as a background job ignore SIGINT, and their children would inherit that.
        shell.arg("--default-signal=INT");
        match &self.terminal_input {
            Some(typed) => {
                writeln!(input, "{typed}").unwrap();
                shell.args(["script", "-qec", &self.command, "/dev/null"]).stdin(input.reopen().unwrap())
            }
            None => shell.args(["bash", "-c", &self.command]).stdin(Stdio::null()),
        };
        let child = shell
            .current_dir(home)
            .env_clear()
            .envs(flotilla_panics::child_environment())
            .env("PATH", format!("{}/bin:/usr/sbin:/usr/bin:/sbin:/bin", home.display()))
            .envs([
                ("HOME", home),
                ("TMPDIR", home),
                ("SHELL", Path::new("/bin/bash")),
                ("BASH_ENV", &file("shell.sh")),
            ])
            .stdout(output.as_file().try_clone().unwrap())
            .stderr(output.as_file().try_clone().unwrap())
            .process_group(0)
            .spawn();
        Job { child: child.unwrap(), output }
    }

    async fn run(&self, home: &Path) -> Result<(), String> {
        let mut job = self.start(home);
        match timeout(4 * SOON, job.child.wait()).await {
            Ok(Ok(status)) if status.code() == Some(self.exit_code) => self.check_output(&job),
            status => Err(format!("{status:?}\n{}", job.read_output())),
        }
    }

    fn check_output(&self, job: &Job) -> Result<(), String> {
        let printed = job.read_output();
        let missing = self.expected_output.iter().find(|text| !printed.contains(*text));
        missing.map_or(Ok(()), |text| Err(format!("`{text}` is not in:\n{printed}")))
    }
}

impl Job {
    fn read_output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.output.path()).unwrap()).into_owned()
    }

    /// Sends SIGINT to the command's process group, like Ctrl-C, and waits for the command to exit. Panics if it has
    /// failed.
    async fn interrupt(mut self) {
        let group = Pid::from_raw(self.child.id().unwrap().cast_signed());
        killpg(group, Signal::SIGINT).unwrap();
        let status = timeout(2 * SOON, self.child.wait()).await.expect("SIGINT stops the command").unwrap();
        assert!(matches!(status.code(), None | Some(0 | 130)), "{status}\n{}", self.read_output());
    }
}

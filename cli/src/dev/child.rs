//! Starts, supervises, restarts and stops the node processes of `flotilla dev`.

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep_until, timeout},
};

use super::{
    layout::{Layout, NodeLayout},
    parent_death::die_with_parent,
    startup_failure,
};
use crate::{exit::Failure, globals::GlobalArgs};

/// Delay before a node that exited is restarted, long enough to watch the cluster operate without it. With a shorter
/// delay, a killed leader would be back before the other nodes elect a new one.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// How long a node may take to stop before it is killed. It drains for two seconds (see `layout.rs`) and then closes
/// its store.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
/// Number of trailing log lines shown for a node that failed to start.
const TAIL_LINES: usize = 5;

pub(super) struct Children {
    nodes: Vec<Node>,
}

struct Node {
    name: String,
    config_file: PathBuf,
    log: PathBuf,
    process: Process,
}

enum Process {
    Running(Child),
    Exited { restart_at: Instant },
}

enum Event {
    Exited(ExitStatus),
    RestartDue,
}

impl Children {
    pub(super) fn start(layout: &Layout, data_dir: &Path, sections: &str) -> Result<Self, Failure> {
        let start = |node| Node::start(node, data_dir, sections);
        let nodes = layout.nodes.iter().map(start).collect::<Result<_, _>>()?;
        Ok(Self { nodes })
    }

    /// Returns the process id of each node of the development cluster, in node order; 0 for a node that is not running.
    pub(super) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.pid().unwrap_or(0)).collect()
    }

    /// Waits until any node exits, and returns a failure with the end of its log. Cancel-safe.
    pub(super) async fn wait_for_first_exit(&mut self) -> Failure {
        let (index, _) = self.next_event().await;
        let node = &self.nodes[index];
        startup_failure(&format!("{} exited during startup\n{}", node.name, tail(&node.log)))
            .help(format!("see the log at {}", node.log.display()))
    }

    /// Restarts the node processes of `flotilla dev` when they exit. Returns only if a restart fails.
    pub(super) async fn supervise(&mut self, globals: &GlobalArgs) -> Result<(), Failure> {
        loop {
            let (index, event) = self.next_event().await;
            let node = &mut self.nodes[index];
            match event {
                Event::Exited(status) => {
                    globals
                        .output
                        .note(format!("! {} exited ({status}); restarting in {RESTART_DELAY:?}", node.name));
                    node.process = Process::Exited { restart_at: Instant::now() + RESTART_DELAY };
                }
                Event::RestartDue => {
                    node.process = Process::Running(spawn(&node.config_file, &node.log)?);
                    let pid = node.pid().unwrap_or(0);
                    globals.output.note(format!("✓ {} restarted (pid {pid})", node.name));
                }
            }
        }
    }

    /// Stops the nodes gracefully with SIGTERM, and kills those that have not exited after `STOP_TIMEOUT`.
    pub(super) async fn stop(self) {
        for node in &self.nodes {
            if let Some(pid) = node.pid().and_then(|pid| i32::try_from(pid).ok()) {
                // Sending the signal fails only if the process has just exited.
                kill(Pid::from_raw(pid), Signal::SIGTERM).ok();
            }
        }
        let mut exits: FuturesUnordered<_> = self.nodes.into_iter().map(Node::wait_or_kill).collect();
        while exits.next().await.is_some() {}
    }

    /// Waits until a node exits or is due for a restart, and returns its index with the event. Cancel-safe, because
    /// `Child::wait` is.
    async fn next_event(&mut self) -> (usize, Event) {
        let mut events: FuturesUnordered<_> = self
            .nodes
            .iter_mut()
            .enumerate()
            .map(|(index, node)| async move { (index, node.process.event().await) })
            .collect();
        match events.next().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }
}

impl Node {
    fn start(layout: &NodeLayout, data_dir: &Path, sections: &str) -> Result<Self, Failure> {
        let dir = data_dir.join(&layout.name);
        fs::create_dir_all(&dir)?;
        let config_file = dir.join("node.toml");
        fs::write(&config_file, layout.config_toml(&dir.join("data")) + sections)?;
        let log = dir.join("node.log");
        let process = Process::Running(spawn(&config_file, &log)?);
        Ok(Self { name: layout.name.clone(), config_file, log, process })
    }

    fn pid(&self) -> Option<u32> {
        match &self.process {
            Process::Running(child) => child.id(),
            Process::Exited { .. } => None,
        }
    }

    async fn wait_or_kill(self) {
        if let Process::Running(mut child) = self.process
            && timeout(STOP_TIMEOUT, child.wait()).await.is_err()
        {
            // Killing fails only if the process has already exited.
            drop(child.kill().await);
        }
    }
}

impl Process {
    async fn event(&mut self) -> Event {
        match self {
            Self::Exited { restart_at } => {
                sleep_until(*restart_at).await;
                Event::RestartDue
            }
            Self::Running(child) => match child.wait().await {
                Ok(status) => Event::Exited(status),
                // The process is no longer a child: something else has reaped it.
                Err(_) => Event::Exited(ExitStatus::default()),
            },
        }
    }
}

/// Starts `flotilla node run -f FILE` in its own process group, so that Ctrl-C reaches only the parent, which then
/// stops the nodes gracefully.
fn spawn(file: &Path, log: &Path) -> Result<Child, Failure> {
    let log: File = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("node").arg("run").arg("-f").arg(file);
    // `FLOTILLA_…` variables are meant for the user's own node, and would override the generated config file.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("FLOTILLA_")) {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0).kill_on_drop(true);
    die_with_parent(&mut command);
    Ok(command.spawn()?)
}

fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| format!("  {line}\n")).collect()
}

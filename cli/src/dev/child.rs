//! The nodes as child processes: started, watched, started again, stopped.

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
use crate::{args::GlobalArgs, exit::Failure};

/// How long a node that ended stays down before it is started again: long enough to see the fleet carry on without it.
/// With less, a leader that is killed is back before the others have elected another.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// How long a node may take to stop before it is killed. It drains for two seconds (`layout.rs`) and then closes its
/// store.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
/// Last lines of a node's log that are shown when the node did not start.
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
    pub(super) fn start(layout: &Layout, data_dir: &Path, log_level: Option<&str>) -> Result<Self, Failure> {
        let start = |node| Node::start(node, data_dir, log_level);
        let nodes = layout.nodes.iter().map(start).collect::<Result<_, _>>()?;
        Ok(Self { nodes })
    }

    /// Process ids in the order of the nodes; 0 for a node that is not running.
    pub(super) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.pid().unwrap_or(0)).collect()
    }

    /// Waits for the first node that ends, and says why it did. Cancel-safe.
    pub(super) async fn wait_for_first_exit(&mut self) -> Failure {
        let (index, _) = self.next_event().await;
        let node = &self.nodes[index];
        startup_failure(&format!("{} ended while it started\n{}", node.name, tail(&node.log)))
            .help(format!("its log is {}", node.log.display()))
    }

    /// Starts nodes again when they end. Returns only when that fails.
    pub(super) async fn supervise(&mut self, globals: &GlobalArgs) -> Result<(), Failure> {
        loop {
            let (index, event) = self.next_event().await;
            let node = &mut self.nodes[index];
            match event {
                Event::Exited(status) => {
                    globals.output.note(format!(
                        "! {} ended ({status}); it is started again in {RESTART_DELAY:?}",
                        node.name
                    ));
                    node.process = Process::Exited { restart_at: Instant::now() + RESTART_DELAY };
                }
                Event::RestartDue => {
                    node.process = Process::Running(spawn(&node.config_file, &node.log)?);
                    let pid = node.pid().unwrap_or(0);
                    globals.output.note(format!("✓ {} is started again (pid {pid})", node.name));
                }
            }
        }
    }

    /// Lets the nodes finish what they are doing, and kills those that take too long.
    pub(super) async fn stop(self) {
        for node in &self.nodes {
            if let Some(pid) = node.pid().and_then(|pid| i32::try_from(pid).ok()) {
                // The signal only fails for a process that has just ended.
                kill(Pid::from_raw(pid), Signal::SIGTERM).ok();
            }
        }
        let mut exits: FuturesUnordered<_> = self.nodes.into_iter().map(Node::wait_or_kill).collect();
        while exits.next().await.is_some() {}
    }

    /// Waits until a node ends or is due to be started again, and returns its index. Cancel-safe: waiting for a child
    /// can be given up and begun again.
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
    fn start(layout: &NodeLayout, data_dir: &Path, log_level: Option<&str>) -> Result<Self, Failure> {
        let dir = data_dir.join(&layout.name);
        fs::create_dir_all(&dir)?;
        let config_file = dir.join("node.toml");
        let log_section = log_level.map(|level| format!("\n[log]\nlevel = {level:?}\n")).unwrap_or_default();
        fs::write(&config_file, layout.config_toml(&dir.join("data")) + &log_section)?;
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
            // Killing fails only for a process that has ended.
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
                // The process is no longer a child: something else has waited for its end.
                Err(_) => Event::Exited(ExitStatus::default()),
            },
        }
    }
}

/// Starts `flotilla node run -f FILE` in a process group of its own, so that Ctrl-C reaches the parent alone, which
/// stops the nodes in good order.
fn spawn(file: &Path, log: &Path) -> Result<Child, Failure> {
    let log: File = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("node").arg("run").arg("-f").arg(file);
    // `FLOTILLA_…` variables are settings of the user's own node and would overrule those in `file`.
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

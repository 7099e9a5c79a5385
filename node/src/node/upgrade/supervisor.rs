//! Keeps a node's original process alive as a supervisor after a binary upgrade has moved its traffic to a new process.
//! This is needed because systemd, a shell, a container runtime or `flotilla dev` tracks the node by the original
//! process id. The supervisor forwards signals, and exits when the node does.
//!
//! To free its memory, the original process re-executes its own binary as `flotilla node keep`.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{Child, Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context as _, bail};
use flotilla_proxy::Proxy;
use nix::{
    errno::Errno,
    sys::{
        prctl::set_child_subreaper,
        signal::{SigSet, Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use tokio::{
    runtime::Runtime,
    signal::unix::{Signal as Signals, SignalKind, signal},
    time::timeout,
};

use super::TAKE_OVER_FLAG;
use crate::telemetry::log_queue;

/// How often to poll for exited children. When two exit at once, their SIGCHLD signals may be merged.
pub(super) const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// How long the original process waits for a pending stop signal after a binary upgrade, before it turns into a
/// supervisor that forwards signals to the new process. One of its runtime threads may have received such a signal just
/// before exiting, and the signal must not be lost.
const LAST_SIGNAL_TIMEOUT: Duration = Duration::from_millis(20);
const HANDLED_SIGNALS: [Signal; 5] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

/// Makes this process a child subreaper (`PR_SET_CHILD_SUBREAPER`). Each binary upgrade starts the new node process as
/// a child of the old one. When the old one exits, the new one is then reparented to this process rather than to init.
pub(in super::super) fn become_subreaper() -> io::Result<()> {
    Ok(set_child_subreaper(true)?)
}

/// The async signal streams on which this process receives SIGTERM and SIGINT.
pub(in super::super) struct StopSignals {
    terminate: Signals,
    pub(in super::super) interrupt: Signals,
}

impl StopSignals {
    /// Also ignores SIGUSR1 and SIGUSR2 from now on, which scripts written for nginx and HAProxy send.
    pub(in super::super) fn listen() -> io::Result<Self> {
        drop((signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?));
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next SIGTERM or SIGINT. Cancel-safe: no signal is lost.
    pub(in super::super) async fn recv(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::SIGTERM,
            _ = self.interrupt.recv() => Signal::SIGINT,
        }
    }
}

/// Forwards stop signals from the supervisor to its child processes, so that each child gets each signal once. The
/// supervisor is the node's original process, which stays alive after a binary upgrade to keep its process id.
///
/// Signals are also replayed to children that appear later. In a further upgrade, the child starts a new process and
/// exits without signalling it, and that process is then reparented to the supervisor.
///
/// A process that has forwarded a signal must wait for its children to exit. Otherwise they would be reparented and
/// signalled again, and a second SIGINT aborts their sessions.
#[derive(Default)]
pub(super) struct SignalRelay {
    received: Vec<Signal>,
    /// For each child process, how many of the stop signals that this supervisor process has received have already been
    /// forwarded to it.
    sent: BTreeMap<Pid, usize>,
}

impl SignalRelay {
    /// How many stop signals this process has received.
    pub(super) fn count(&self) -> usize {
        self.received.len()
    }

    pub(super) fn receive(&mut self, signal: Signal) {
        // A service manager may send SIGTERM to every process, so that it arrives from the parent too.
        if self.received.is_empty() || signal == Signal::SIGINT {
            self.received.push(signal);
        }
    }

    /// Forwards to each child process the stop signals that it has not been sent yet.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.received.is_empty() {
            return Ok(());
        }
        for child in children(Pid::this())? {
            let sent = self.sent.insert(child, self.received.len()).unwrap_or(0);
            for signal in &self.received[sent..] {
                // The child may have exited meanwhile.
                let _ignored = kill(child, *signal);
            }
        }
        Ok(())
    }
}

/// Re-executes this process as a supervisor, once the new process of a binary upgrade has taken over. The supervisor
/// keeps the node's original process id alive and forwards signals. Returns only if the exec fails, or if the node is
/// being stopped at that moment.
pub(in super::super) fn exec_supervisor(
    control: Runtime,
    mut stop_signals: StopSignals,
) -> anyhow::Result<()> {
    // Once the other threads have exited, new signals stay pending until the supervisor can forward them.
    handled_set().thread_block().context("failed to block signals")?;
    drop(control);
    // This may take a second, so it comes before the last check for a signal.
    log_queue::flush();
    // A runtime thread may have received a signal just before it exited.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Ok(signal) = runtime.block_on(async { timeout(LAST_SIGNAL_TIMEOUT, stop_signals.recv()).await }) {
        let mut relay = SignalRelay::default();
        relay.receive(signal);
        return runtime.block_on(wait_for_children(stop_signals, relay));
    }
    let error = Command::new("/proc/self/exe").arg0("flotilla").args(["node", "keep"]).exec();
    Err(error).context("failed to re-execute as the node's supervisor")
}

fn handled_set() -> SigSet {
    HANDLED_SIGNALS.into_iter().collect()
}

/// Runs in the node's original process after a binary upgrade has replaced it, because service managers track the node
/// by that process id. Forwards signals to its child processes, which now run the node, until none is left. Fails if
/// the node does.
pub fn supervise() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { wait_for_children(StopSignals::listen()?, SignalRelay::default()).await })
}

/// Forwards stop signals to the child processes until all have exited. Fails as soon as the one that serves has.
pub(super) async fn wait_for_children(
    mut stop_signals: StopSignals,
    mut relay: SignalRelay,
) -> anyhow::Result<()> {
    let (mut hangup, mut child) = (signal(SignalKind::hangup())?, signal(SignalKind::child())?);
    handled_set().thread_unblock()?;
    let (mut successors, mut failure) = (Successors::new(Pid::this(), None), None);
    loop {
        successors.discover()?;
        let mut exited = Vec::new();
        let end = loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => break Ok(()),
                Ok(status) => exited.push(status),
                Err(error) => break Err(error),
            }
        };
        // A child may fail before it has been seen to be a successor.
        failure = exited.iter().find_map(failure_of).or(failure);
        successors.check(&exited)?;
        match (end, failure) {
            (Ok(()) | Err(Errno::EINTR), _) => relay.flush()?,
            (Err(Errno::ECHILD), Some(status)) => bail!("the node exited: {status}"),
            (Err(Errno::ECHILD), None) => return Ok(()),
            (Err(error), _) => return Err(error).context("failed to wait for the node process"),
        }
        // Cancel-safe: no signal is lost.
        tokio::select! {
            signal = stop_signals.recv() => relay.receive(signal),
            _ = hangup.recv() => request_reload()?,
            _ = child.recv() => {}
            () = tokio::time::sleep(REAP_INTERVAL) => {}
        }
    }
}

/// The children that have taken over in an upgrade, with their start times. The newest one serves, or is an ancestor of
/// the process that does.
pub(super) struct Successors {
    supervisor: Pid,
    started_at: BTreeMap<Pid, u64>,
}

impl Successors {
    pub(super) fn new(supervisor: Pid, child: Option<&Child>) -> Self {
        let pid = child.map(|child| Pid::from_raw(child.id().cast_signed()));
        Self {
            supervisor,
            started_at: pid.map(|pid| (pid, start_time(pid).unwrap_or(0))).into_iter().collect(),
        }
    }

    /// Fails if the newest has. Other children are left to their owners.
    pub(super) fn reap(&mut self) -> anyhow::Result<()> {
        let statuses =
            self.started_at.keys().filter_map(|pid| waitpid(*pid, Some(WaitPidFlag::WNOHANG)).ok());
        self.check(&statuses.collect::<Vec<_>>())
    }

    /// Whether no process of the node is newer than this one, so that none serves.
    pub(super) fn have_all_stopped(&self) -> bool {
        self.started_at.is_empty() && start_time(Pid::this()).is_some_and(|mine| self.is_newest(mine))
    }

    /// Whether no process of the node has started after `time`.
    fn is_newest(&self, time: u64) -> bool {
        let search = || processes(self.supervisor).into_iter().all(|pid| start_time(pid) <= Some(time));
        // One search may miss a process that is being adopted.
        search() && search()
    }

    fn discover(&mut self) -> io::Result<()> {
        let successors = children(Pid::this())?.into_iter().filter(|pid| is_successor(*pid));
        self.started_at.extend(successors.filter_map(|pid| Some((pid, start_time(pid)?))));
        Ok(())
    }

    fn check(&mut self, exited: &[WaitStatus]) -> anyhow::Result<()> {
        let ended = exited
            .iter()
            .filter_map(|status| Some((self.started_at.remove(&status.pid()?)?, failure_of(status))));
        let newest = ended.max_by_key(|(started_at, _)| *started_at);
        // The successors of those that have ended are children of the supervisor by now.
        self.discover()?;
        match newest {
            Some((at, Some(status))) if self.is_newest(at) => {
                bail!("the node exited: {status}")
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn failure_of(status: &WaitStatus) -> Option<ExitStatus> {
    match *status {
        WaitStatus::Exited(_, code) if code != 0 => Some(ExitStatus::from_raw(code << 8)),
        WaitStatus::Signaled(_, signal, _) => Some(ExitStatus::from_raw(signal as i32)),
        _ => None,
    }
}

fn is_successor(pid: Pid) -> bool {
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    // One that crashed just before its parent exited has only its name left.
    let name = |pid| fs::read(format!("/proc/{pid}/comm")).ok();
    let is_zombie = || name(pid).is_some_and(|its| its == b"flotilla\n" || Some(its) == name(Pid::this()));
    match arguments.is_empty() {
        true => is_zombie(),
        false => arguments.split(|byte| *byte == 0).any(|argument| argument == TAKE_OVER_FLAG.as_bytes()),
    }
}

/// In clock ticks since the boot.
pub(super) fn start_time(pid: Pid) -> Option<u64> {
    // Field 22 in proc_pid_stat(5). The second is the program's name, which may contain anything.
    fs::read_to_string(format!("/proc/{pid}/stat"))
        .ok()?
        .rsplit_once(") ")?
        .1
        .split(' ')
        .nth(19)?
        .parse()
        .ok()
}

/// Passes SIGHUP on toward the process that serves.
pub(super) fn request_reload() -> io::Result<()> {
    for child in children(Pid::this())? {
        // The child may have exited meanwhile.
        let _ignored = kill(child, Signal::SIGHUP);
    }
    Ok(())
}

/// Kills the child that prepares to take over from this process.
pub(super) fn kill_successor() {
    for child in children(Pid::this()).into_iter().flatten().filter(|child| is_successor(*child)) {
        // The child may have exited meanwhile.
        let _ignored = kill(child, Signal::SIGKILL);
    }
}

/// Keeps the old and new processes of upgrades within one memory budget.
pub(in super::super) async fn share_memory_budget(supervisor: Pid, proxy: Proxy) {
    loop {
        let others = processes(supervisor).into_iter().filter(|pid| *pid != Pid::this());
        proxy.set_sibling_processes(others.map(|pid| pid.as_raw().cast_unsigned()).collect());
        tokio::time::sleep(REAP_INTERVAL).await;
    }
}

/// Returns the first process of a node, and all that reloads have started.
fn processes(supervisor: Pid) -> Vec<Pid> {
    let (mut found, mut unvisited) = (Vec::new(), vec![supervisor]);
    while let Some(pid) = unvisited.pop() {
        found.push(pid);
        unvisited.extend(children(pid).into_iter().flatten().filter(|child| is_successor(*child)));
    }
    found
}

fn children(parent: Pid) -> io::Result<Vec<Pid>> {
    // The main thread starts the successors and adopts the orphans. Not every kernel lists them.
    if let Ok(listed) = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")) {
        return Ok(listed.split_whitespace().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).collect());
    }
    let me = format!("PPid:\t{parent}\n");
    let mut children = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // The process may have exited by now.
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        if status.contains(&me) {
            children.push(Pid::from_raw(pid));
        }
    }
    Ok(children)
}

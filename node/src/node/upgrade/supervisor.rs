//! Keeps a node's original process alive as a supervisor after a binary upgrade has moved its traffic to a new process.
//! This is needed because systemd, a shell, a container runtime or `flotilla dev` tracks the node by the original
//! process id. The supervisor forwards signals, and exits when the node does.
//!
//! To free its memory, the original process re-executes its own binary as `flotilla node keep`.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context as _, bail};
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

/// How often to poll for exited children. When two exit at once, their SIGCHLD signals may be merged.
pub(super) const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// How long the original process waits for a pending stop signal after a binary upgrade, before it turns into a
/// supervisor that forwards signals to the new process. One of its runtime threads may have received such a signal just
/// before exiting, and the signal must not be lost.
const LAST_SIGNAL_TIMEOUT: Duration = Duration::from_millis(20);
const FORWARDED_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];

/// Makes this process a child subreaper (`PR_SET_CHILD_SUBREAPER`). Each binary upgrade starts the new node process as
/// a child of the old one. When the old one exits, the new one is then reparented to this process rather than to init.
pub(in super::super) fn become_subreaper() -> io::Result<()> {
    Ok(set_child_subreaper(true)?)
}

/// The async signal streams on which this process receives SIGTERM and SIGINT.
pub(in super::super) struct StopSignals {
    pub(in super::super) terminate: Signals,
    pub(in super::super) interrupt: Signals,
}

impl StopSignals {
    /// Waits for the next SIGTERM or SIGINT. Cancel-safe: no signal is lost.
    pub(super) async fn recv(&mut self) -> Signal {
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
/// signalled again, and a second stop signal aborts their sessions.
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
        self.received.push(signal);
    }

    /// Forwards to each child process the stop signals that it has not been sent yet.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.received.is_empty() {
            return Ok(());
        }
        for child in children()? {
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
    forwarded_set().thread_block().context("failed to block signals")?;
    drop(control);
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

fn forwarded_set() -> SigSet {
    FORWARDED_SIGNALS.into_iter().collect()
}

/// Runs in the node's original process after a binary upgrade has replaced it, because service managers track the node
/// by that process id. Forwards signals to its child processes, which now run the node, until none is left. Fails if
/// the last child failed.
pub fn supervise() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let stop_signals = StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        };
        wait_for_children(stop_signals, SignalRelay::default()).await
    })
}

/// Forwards stop signals to the child processes until all have exited. Fails if the last one to exit failed.
pub(super) async fn wait_for_children(
    mut stop_signals: StopSignals,
    mut relay: SignalRelay,
) -> anyhow::Result<()> {
    let (mut hangup, mut child) = (signal(SignalKind::hangup())?, signal(SignalKind::child())?);
    forwarded_set().thread_unblock()?;
    let mut last = None;
    while !reap_children(&mut last)? {
        relay.flush()?;
        // Cancel-safe: no signal is lost.
        tokio::select! {
            signal = stop_signals.recv() => relay.receive(signal),
            _ = hangup.recv() => forward(Signal::SIGHUP)?,
            _ = child.recv() => {}
            () = tokio::time::sleep(REAP_INTERVAL) => {}
        }
    }
    match last {
        Some(status) if !status.success() => bail!("the node exited: {status}"),
        Some(_) | None => Ok(()),
    }
}

/// Reaps exited child processes, and returns true if no child remains. `last` is set to the most recent exit status.
fn reap_children(last: &mut Option<ExitStatus>) -> anyhow::Result<bool> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(_, code)) => *last = Some(ExitStatus::from_raw(code << 8)),
            Ok(WaitStatus::Signaled(_, signal, _)) => *last = Some(ExitStatus::from_raw(signal as i32)),
            Ok(WaitStatus::StillAlive) => return Ok(false),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(Errno::ECHILD) => return Ok(true),
            Err(err) => return Err(err).context("failed to wait for the node process"),
        }
    }
}

/// Sends a signal to all children of this process.
fn forward(signal: Signal) -> io::Result<()> {
    for child in children()? {
        // The child may have exited meanwhile.
        let _ignored = kill(child, signal);
    }
    Ok(())
}

fn children() -> io::Result<Vec<Pid>> {
    let me = format!("PPid:\t{}\n", Pid::this());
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

//! Keeps a process alive after its successor has taken over and its last session has ended, because somebody outside
//! knows the node by that process: systemd, a shell, a container, `flotilla dev`. It passes signals on, and ends as the
//! node does.
//!
//! The smallest program for that is this one, started anew in its place.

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

/// How often to look for children that have ended: when two end at once, one of the signals may be lost.
pub(super) const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a signal that a thread took just as it ended.
const LAST_SIGNAL_TIMEOUT: Duration = Duration::from_millis(20);
const FORWARDED_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];

/// Makes successors of successors children of this process when the one between them ends.
pub(in super::super) fn become_subreaper() -> io::Result<()> {
    Ok(set_child_subreaper(true)?)
}

/// The signals that ask a process to stop.
pub(in super::super) struct StopSignals {
    pub(in super::super) terminate: Signals,
    pub(in super::super) interrupt: Signals,
}

impl StopSignals {
    /// Waits for the next signal. Cancel-safe: a signal that is not taken now is there next time.
    pub(super) async fn recv(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::SIGTERM,
            _ = self.interrupt.recv() => Signal::SIGINT,
        }
    }
}

/// Passes stop signals on to the children of this process.
///
/// A child that is just exiting after its own upgrade does not pass a signal on, and its successor becomes a child of this
/// process a moment later; that one gets the signals then. A process that has passed a signal on waits for its children, so
/// none gets a signal twice, which would cut its sessions.
#[derive(Default)]
pub(super) struct SignalRelay {
    received: Vec<Signal>,
    /// How many of the received signals each child has been sent.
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

    /// Sends each child the signals that it has not been sent yet.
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

/// Turns this process into the one that keeps the node. Returns only if that fails, or if the node stops at that moment.
pub(in super::super) fn exec_supervisor(
    control: Runtime,
    mut stop_signals: StopSignals,
) -> anyhow::Result<()> {
    // With the other threads gone, signals that arrive now wait until the keeper can pass them on.
    forwarded_set().thread_block().context("hold signals back")?;
    drop(control);
    // The threads may have taken a signal just before they ended.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Ok(signal) = runtime.block_on(async { timeout(LAST_SIGNAL_TIMEOUT, stop_signals.recv()).await }) {
        let mut relay = SignalRelay::default();
        relay.receive(signal);
        return runtime.block_on(wait_for_children(stop_signals, relay));
    }
    let error = Command::new("/proc/self/exe").arg0("flotilla").args(["node", "keep"]).exec();
    Err(error).context("start anew as the keeper of the node")
}

fn forwarded_set() -> SigSet {
    FORWARDED_SIGNALS.into_iter().collect()
}

/// Stays until no child is left, and ends as the last one did.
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

/// Passes signals on until no child is left. Fails if the last one did.
pub(super) async fn wait_for_children(
    mut stop_signals: StopSignals,
    mut relay: SignalRelay,
) -> anyhow::Result<()> {
    let (mut hangup, mut child) = (signal(SignalKind::hangup())?, signal(SignalKind::child())?);
    forwarded_set().thread_unblock()?;
    let mut last = None;
    while !reap_children(&mut last)? {
        relay.flush()?;
        // Cancel-safe: signals are kept.
        tokio::select! {
            signal = stop_signals.recv() => relay.receive(signal),
            _ = hangup.recv() => forward(Signal::SIGHUP)?,
            _ = child.recv() => {}
            () = tokio::time::sleep(REAP_INTERVAL) => {}
        }
    }
    match last {
        Some(status) if !status.success() => bail!("the node ended: {status}"),
        Some(_) | None => Ok(()),
    }
}

/// Whether no child is left. `last` is set to how the latest one ended.
fn reap_children(last: &mut Option<ExitStatus>) -> anyhow::Result<bool> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(_, code)) => *last = Some(ExitStatus::from_raw(code << 8)),
            Ok(WaitStatus::Signaled(_, signal, _)) => *last = Some(ExitStatus::from_raw(signal as i32)),
            Ok(WaitStatus::StillAlive) => return Ok(false),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(Errno::ECHILD) => return Ok(true),
            Err(err) => return Err(err).context("wait for the node"),
        }
    }
}

/// Sends a signal to all children of this process.
fn forward(signal: Signal) -> io::Result<()> {
    for child in children()? {
        // The child may have ended meanwhile.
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
        // A process may be gone by now.
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        if status.contains(&me) {
            children.push(Pid::from_raw(pid));
        }
    }
    Ok(children)
}

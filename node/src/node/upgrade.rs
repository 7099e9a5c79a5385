//! Lets another binary take this node over, on the same machine and without any client noticing.
//!
//! 1. The successor starts, hears what the node serves and prepares all of it, without a socket and without the
//!    store.
//! 2. When it is ready, this process leaves the cluster for a moment: its tasks end and its store closes. Traffic
//!    goes on.
//! 3. The successor gets every listening socket, opens the store, takes part in Raft, and serves. Both accept now.
//! 4. This process finishes its sessions, and ends. Until then it enforces the successor's `client_policies`.
//!
//! Whatever goes wrong before the fourth step ends the successor, and this process takes its store back: only one of
//! them ever has the store, and only one is a member. How a node is asked for an upgrade is in `door`.

use std::{
    ffi::OsString,
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::Ordering,
    time::Duration,
};

use anyhow::Context as _;
use flotilla_proxy::InheritedPort;
use flotilla_raft_store::{LastKnownGood, codec::encode_fleet};
use nix::unistd::Pid;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::{
    new_process::OldProcess,
    protocol::{ChildMessage, Handoff, Hello, IpcChannel},
    supervisor::StopSignals,
};
use super::{Node, NodeContext};
use crate::{agent::RunningState, last_known_good::ServingState, sockets};

pub(super) mod client_policies;
pub(crate) mod control_socket;
pub(super) mod new_process;
mod program;
mod protocol;
pub(crate) mod supervisor;

/// Argument that tells a program to take over. A program that does not know it says so, and ends.
pub(crate) const TAKE_OVER_FLAG: &str = "--take-over";

/// How long a program may take to say that it is one that can take over.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the successor may take to prepare what serves here.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer than the successor this process waits for the preparation, so that a successor that gives up can
/// say why.
const PREPARE_GRACE: Duration = Duration::from_secs(5);
/// How long the successor may take to open the store and to serve. In the meantime the node is no member.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(30);
/// How long connections to other nodes and people may take to end.
const STOP_TASKS_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a process that has closed its end of the line may take to end itself.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State of the node's upgrades.
pub(super) struct UpgradeState {
    /// Path by which the program was started, with its symbolic links. It may lead to another file by now.
    program: PathBuf,
    /// The process that stays as long as the node lives, whatever process serves.
    supervisor: Pid,
    is_in_progress: bool,
    /// Whether this process takes over from another one, which gets the store back if this one cannot use it.
    pub(super) is_taking_over: bool,
    events: mpsc::Sender<UpgradeEvent>,
    incoming: mpsc::Receiver<UpgradeEvent>,
}

pub(super) enum UpgradeEvent {
    Requested(control_socket::UpgradeRequest),
    /// The successor is ready to take over, or the error says why there is none.
    Prepared(control_socket::UpgradeRequest, Result<NewProcess, String>),
}

/// The process that will take over.
pub(super) struct NewProcess {
    process: Child,
    channel: IpcChannel,
    program: PathBuf,
    version: String,
}

impl UpgradeState {
    /// `keeper` is the process that stays, if this process is a successor itself.
    pub(super) fn new(supervisor: Option<Pid>) -> Self {
        let (events, incoming) = mpsc::channel(4);
        let supervisor = supervisor.unwrap_or_else(Pid::this);
        let program = program::current();
        Self { program, supervisor, is_in_progress: false, is_taking_over: false, events, incoming }
    }

    pub(super) fn events(&self) -> mpsc::Sender<UpgradeEvent> {
        self.events.clone()
    }

    /// Waits for the next event. Cancel-safe: it takes an event or nothing.
    pub(super) async fn next_event(&mut self) -> UpgradeEvent {
        self.incoming.recv().await.expect("it has a sender itself")
    }

    fn hello(&self, running: &RunningState, workers: usize) -> Hello {
        let healthy = running.healthy_generations().map(|(app, generation)| format!("{app}/{generation}"));
        Hello {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            workers,
            well: healthy.collect(),
            keeper: self.supervisor.as_raw(),
            ..Hello::default()
        }
    }
}

impl Node {
    /// Completes a take-over: once this process serves what the previous one did, it reports that, and the previous one
    /// stops accepting.
    pub(super) fn confirm_take_over(&mut self, mut old_process: OldProcess) {
        let shared = self.shared.clone();
        self.spawn("succession", async move {
            shared.wait_until_caught_up().await?;
            let running = shared.serving.borrow().as_ref().map(|serving| serving.running.borrow().clone());
            if let Err(reason) = old_process.check_served(&running.unwrap_or_default()) {
                // The previous process kills this one. An orderly shutdown would close the ports that both share.
                old_process.report_failure(&reason);
                return std::future::pending().await;
            }
            shared.proxy.close_unused_inherited_sockets();
            sockets::close_inherited();
            old_process.report_serving()?;
            match old_process.supervisor() {
                Some(supervisor) => new_process::exit_with_supervisor(supervisor).await,
                None => Ok(()),
            }
        });
    }

    /// Does the next step of an upgrade. Returns the successor once it serves.
    pub(super) async fn upgrade(&mut self, event: UpgradeEvent) -> anyhow::Result<Option<NewProcess>> {
        let (request, outcome) = match event {
            UpgradeEvent::Requested(request) if self.upgrades.is_in_progress => {
                request.respond(Err("another upgrade is under way".to_owned()));
                return Ok(None);
            }
            UpgradeEvent::Requested(request) => match self.spawn_new_process(request.binary.as_deref()) {
                Ok(prepare) => {
                    self.upgrades.is_in_progress = true;
                    let events = self.upgrades.events();
                    // Nobody waits for this thread when the node ends, and the successor ends when its line closes.
                    std::thread::Builder::new()
                        .name("successor".to_owned())
                        .spawn(move || drop(events.blocking_send(UpgradeEvent::Prepared(request, prepare()))))
                        .context("start a thread")?;
                    return Ok(None);
                }
                Err(reason) => (request, Err(reason)),
            },
            UpgradeEvent::Prepared(request, outcome) => {
                self.upgrades.is_in_progress = false;
                match outcome {
                    Ok(new_process) => (request, self.hand_over(new_process).await?),
                    Err(reason) => (request, Err(reason)),
                }
            }
        };
        match outcome {
            Ok(new_process) => {
                let sessions = self.shared.proxy.connections();
                let pid = new_process.process.id();
                info!(version = new_process.version, pid, sessions, "another process has taken over");
                let NewProcess { version, .. } = &new_process;
                request.respond(Ok(format!(
                    "node {} runs {version} (process {pid}); {sessions} sessions end in the process before it",
                    self.shared.config.name
                )));
                Ok(Some(new_process))
            }
            Err(reason) => {
                error!(error = reason, "not upgraded: this process goes on");
                request.respond(Err(reason));
                Ok(None)
            }
        }
    }

    /// Starts the successor. This must happen on the main thread, because the process ends with the thread that
    /// started it. Returns the rest of the preparation, which blocks until the successor is ready.
    fn spawn_new_process(
        &self,
        binary: Option<&Path>,
    ) -> Result<impl FnOnce() -> Result<NewProcess, String> + Send + 'static, String> {
        let program = binary.unwrap_or(&self.upgrades.program).to_owned();
        let disk_fails =
            self.replica.borrow().as_ref().is_some_and(|replica| !replica.disk().problem.is_empty());
        let (channel, theirs) = IpcChannel::pair().map_err(|err| err.to_string())?;
        let process = Command::new(&program)
            .args(arguments(std::env::args_os().skip(1)))
            .stdin(Stdio::from(theirs))
            .spawn()
            .map_err(|err| format!("start {}: {err}", program.display()))?;
        info!(program = %program.display(), pid = process.id(), "another process prepares to take over");
        let serving = self.serving.borrow().clone();
        let served = serving.as_ref().map(|serving| serving.desired.borrow().clone());
        let running = serving.map(|serving| serving.running.borrow().clone()).unwrap_or_default();
        let node = served.as_ref().map_or(0, |served| served.identity.node.0);
        let hello = Hello { node, disk_fails, ..self.upgrades.hello(&running, self.shared.proxy.workers()) };
        let new_process = NewProcess { process, channel, program, version: String::new() };
        Ok(move || {
            let fleet = served.map(|served| encode_fleet(&served.fleet)).unwrap_or_default();
            new_process.prepare(&Hello { fleet_bytes: fleet.len(), ..hello }, &fleet)
        })
    }

    /// Gives everything to the successor. After an inner error this process has its store and its tasks again.
    async fn hand_over(&mut self, new_process: NewProcess) -> anyhow::Result<Result<NewProcess, String>> {
        let started = Instant::now();
        // Once for the successor, and once for this process, if it has to go on.
        let (theirs, own) =
            match sockets::duplicate_all().and_then(|theirs| Ok((theirs, sockets::duplicate_all()?))) {
                Ok(both) => both,
                Err(err) => {
                    return Ok(Err(new_process.abort(&format!("duplicate the sockets of the node: {err}"))));
                }
            };
        self.transfer_leadership().await;
        let served = self.stop_tasks().await;
        let closed = self.close_store().await;
        let result = match closed.and_then(|()| Ok(self.shared.proxy.hand_off_sockets()?)) {
            Ok(apps) => {
                let served = served.clone();
                let handoff = move || new_process.hand_off(served.as_ref(), apps, theirs);
                tokio::task::spawn_blocking(handoff).await.context("wait for the successor")?
            }
            Err(err) => Err(new_process.abort(&format!("{err:#}"))),
        };
        match result {
            Ok(new_process) => {
                info!(without_a_member = ?started.elapsed(), "the successor is the member now");
                Ok(Ok(new_process))
            }
            Err(reason) => {
                warn!(error = reason, "the successor has not taken over: back to the cluster");
                self.shared.proxy.cancel_handoff();
                sockets::inherit(own);
                self.resume(served).await.context("failed to resume after a failed upgrade")?;
                sockets::close_inherited();
                Ok(Err(reason))
            }
        }
    }

    /// Ends this node's membership for the upgrade: nothing is applied, reported or decided here any more. Traffic
    /// goes on as it is. Returns what the node serves.
    async fn stop_tasks(&mut self) -> Option<LastKnownGood> {
        self.opening.shutdown().await;
        self.postponed_rejoin.shutdown().await;
        self.stop.cancel();
        let ended = async {
            while super::next_member_task(&mut self.member_tasks).await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
        };
        if timeout(STOP_TASKS_TIMEOUT, ended).await.is_err() {
            self.tasks.shutdown().await;
        }
        self.member_tasks = None;
        self.stop = CancellationToken::new();
        // Its file may be older: the task that writes it has no time to finish.
        self.serving.send_replace(None).map(|serving| serving.desired.borrow().clone())
    }

    async fn close_store(&mut self) -> anyhow::Result<()> {
        let Some(replica) = self.replica.send_replace(None) else { return Ok(()) };
        replica.store.close();
        replica.raft.shutdown().await.context("stop Raft")?;
        let store = replica.store.clone();
        drop(replica);
        timeout(HANDOFF_TIMEOUT, store.closed()).await.context("close the store")
    }

    /// Finishes the remaining sessions, while the successor has all new ones. Signals are for both processes. Returns
    /// them if this process has to stay, see `keep`.
    pub(super) async fn drain_after_upgrade(
        self,
        mut signals: StopSignals,
    ) -> anyhow::Result<Option<StopSignals>> {
        let is_supervisor = self.upgrades.supervisor == Pid::this();
        if is_supervisor {
            supervisor::become_subreaper().context("keep the node")?;
        }
        let finished = self.shared.proxy.clone().shutdown(self.shared.config.drain);
        let policies = client_policies::follow(&self.shared.config.data_dir, &self.shared.proxy);
        tokio::pin!(finished, policies);
        let mut relay = supervisor::SignalRelay::default();
        while relay.count() < 2 {
            // Cancel-safe: signals are kept, and both futures are pinned outside.
            tokio::select! {
                () = &mut finished => break,
                never = &mut policies => match never {},
                signal = signals.recv() => relay.receive(signal),
                () = tokio::time::sleep(supervisor::REAP_INTERVAL) => {}
            }
            relay.flush().context("pass a signal on")?;
        }
        match relay.count() {
            0 | 1 => info!("the last session has ended"),
            _ => warn!("second signal: sessions are cut"),
        }
        if relay.count() > 0 {
            return supervisor::wait_for_children(signals, relay).await.map(|()| None);
        }
        Ok(is_supervisor.then_some(signals))
    }
}

impl NodeContext {
    /// Waits until everything serves that this node, or the process before this one, served last.
    pub(super) async fn wait_until_caught_up(&self) -> anyhow::Result<()> {
        if !self.was_member.load(Ordering::Relaxed) {
            return Ok(());
        }
        let serving = self.serving.clone().wait_for(Option::is_some).await?.clone();
        let ServingState { desired, mut running } = serving.context("waited for")?;
        let target_index = desired.borrow().fleet.index.max(1);
        running.wait_for(|running| running.applied >= target_index).await?;
        Ok(())
    }
}

impl NewProcess {
    /// Tells the successor what there is to prepare, and waits until it has done so.
    fn prepare(mut self, hello: &Hello, fleet: &[u8]) -> Result<Self, String> {
        let handshake = self
            .channel
            .set_timeout(HANDSHAKE_TIMEOUT)
            .and_then(|()| self.channel.send(hello))
            .and_then(|()| self.channel.send_bytes(fleet))
            .and_then(|()| self.channel.receive::<ChildMessage>());
        match handshake {
            Ok(ChildMessage::Understands { version }) => self.version = version,
            Ok(ChildMessage::Fails { why: reason }) => return Err(self.abort(&reason)),
            Ok(message) => return Err(self.abort(&format!("its first word is {message:?}"))),
            Err(err) => return Err(self.abort_after_io_error(&err, "has answered")),
        }
        let prepared = self
            .channel
            .set_timeout(PREPARE_TIMEOUT + PREPARE_GRACE)
            .and_then(|()| self.channel.receive::<ChildMessage>());
        match prepared {
            Ok(ChildMessage::Ready) => Ok(self),
            Ok(ChildMessage::Fails { why: reason }) => Err(self.abort(&reason)),
            Ok(message) => Err(self.abort(&format!("instead of being ready it says {message:?}"))),
            Err(err) => Err(self.abort_after_io_error(&err, "was ready")),
        }
    }

    /// Gives the successor the sockets and the store, and waits until it serves.
    fn hand_off(
        mut self,
        served: Option<&LastKnownGood>,
        apps: Vec<InheritedPort>,
        own: Vec<(std::net::SocketAddr, OwnedFd)>,
    ) -> Result<Self, String> {
        let node = served.map_or(0, |served| served.identity.node.0);
        let encode = |served: &LastKnownGood| encode_fleet(&served.fleet.node_view(served.identity.node));
        let fleet = served.map(encode).unwrap_or_default();
        let handoff = Handoff {
            node,
            fleet_bytes: fleet.len(),
            apps: apps.iter().map(|port| (port.address, port.port, port.sockets.len())).collect(),
            own: own.iter().map(|(address, _)| *address).collect(),
        };
        let sockets: Vec<OwnedFd> = apps
            .into_iter()
            .flat_map(|port| port.sockets)
            .chain(own.into_iter().map(|(_, own)| own))
            .collect();
        let served = self
            .channel
            .set_timeout(HANDOFF_TIMEOUT)
            .and_then(|()| self.channel.send(&handoff))
            .and_then(|()| self.channel.send_bytes(&fleet))
            .and_then(|()| self.channel.send_sockets(&sockets))
            .and_then(|()| self.channel.receive::<ChildMessage>());
        drop(sockets);
        match served {
            Ok(ChildMessage::Serves) => Ok(self),
            Ok(ChildMessage::Fails { why: reason }) => Err(self.abort(&reason)),
            Ok(message) => Err(self.abort(&format!("instead of serving it says {message:?}"))),
            Err(err) => Err(self.abort_after_io_error(&err, "served")),
        }
    }

    /// Explains why the successor did not answer.
    fn abort_after_io_error(mut self, error: &io::Error, stage: &str) -> String {
        let program = self.program.display().to_string();
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                self.abort(&format!("{program} was there for too long before it {stage}"))
            }
            io::ErrorKind::InvalidData => self.abort(&format!("{program} is another program: {error}")),
            _ => {
                let status = self.wait_for_exit();
                let exit_reason = status.map_or_else(|| "it hung up".to_owned(), |status| status.to_string());
                self.abort(&format!(
                    "{program} ended before it {stage} ({exit_reason}): its last lines are in the log of this node. Versions before \
                     0.2 cannot take over, and want a restart"
                ))
            }
        }
    }

    fn wait_for_exit(&mut self) -> Option<ExitStatus> {
        let started = Instant::now();
        loop {
            match self.process.try_wait() {
                Ok(Some(status)) => return Some(status),
                Ok(None) if started.elapsed() < EXIT_TIMEOUT => pause(),
                Ok(None) | Err(_) => return None,
            }
        }
    }

    /// Ends the successor, and returns the reason when it is gone for certain, with everything that it had of the
    /// node.
    fn abort(mut self, reason: &str) -> String {
        // The process may have ended by itself.
        let _ignored = self.process.kill();
        if let Err(err) = self.process.wait() {
            error!(error = %err, "wait for the process that should have taken over");
        }
        reason.to_owned()
    }
}

#[allow(clippy::disallowed_methods, reason = "on a thread that waits for a process")]
fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}

/// Arguments for the successor: those of this process, with [`TAKE_OVER_FLAG`] once.
fn arguments(own: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    own.filter(|argument| argument != TAKE_OVER_FLAG).chain([TAKE_OVER_FLAG.into()])
}

//! Hot restart: hands this node over to another binary on the same machine, without clients noticing.
//!
//! 1. The new process starts, receives the state that the node serves and prepares all of it, without sockets and
//!    without the store.
//! 2. When it is ready, this process briefly leaves the cluster: its tasks stop and its store closes. Traffic continues.
//! 3. The new process receives every listening socket, opens the store, joins Raft, and serves. Both processes accept
//!    connections now.
//! 4. This process follows the fleet through the new one until its last session has ended, and exits (`replaced`). It
//!    ends earlier only if it cannot follow, or a later reload needs its memory (`old_processes`).
//!
//! Any failure before step 4 kills the new process, and this process reopens its store. So only one of the two ever has
//! the store, and only one is a member. Upgrade requests arrive through `control_socket`.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_node_core::migration;
use flotilla_proxy::InheritedPort;
use flotilla_raft_store::{LastKnownGood, codec::encode_fleet};
use futures_util::future::join_all;
use nix::unistd::Pid;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::{
    new_process::OldProcess,
    protocol::{ChildMessage, Handoff, Hello, IpcChannel},
};
use super::Node;
use crate::{
    agent::recheck,
    api::context::NodeContext,
    cluster::{
        observed::{Readiness, RunningState},
        ticket_keys::KeySet,
    },
    host::{data_dir, sockets},
};

pub(super) mod client_ca_sync;
pub(crate) mod control_socket;
pub(crate) mod executable_path;
pub(super) mod new_process;
pub(super) mod old_processes;
mod protocol;
mod replaced;
pub(super) mod state_sync;
pub(crate) mod supervisor;

/// The command-line flag that makes a new binary take over from a running node process in a hot restart. A binary that
/// does not support it prints an error and exits.
pub(crate) const TAKE_OVER_FLAG: &str = "--take-over";

pub(super) const NEEDS_RESTART: &str = "`[limits] workers` has changed, and takes effect only at a restart";

/// How long the new process of a binary upgrade may take to confirm that it can take over.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the new process of a binary upgrade may take to prepare the config generations that the old process serves.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer the old process of a binary upgrade waits than the new process's own timeout for preparing the apps.
/// The extra time lets the new process report why it timed out.
const PREPARE_GRACE: Duration = Duration::from_secs(5);
/// How long the new process of a binary upgrade may take to open the Raft store and start serving. The node is not a
/// Raft member meanwhile.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the old process of a binary upgrade waits for its connections to peers and API clients to close.
const STOP_TASKS_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the old process of a binary upgrade waits for the new process to exit, after the new process has closed its
/// end of the IPC channel.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State of the node's binary upgrades (hot restarts).
pub(super) struct UpgradeState {
    /// The path by which the binary was started, with symbolic links unresolved. It may point to another file by now.
    program: PathBuf,
    /// Process id of the supervisor: the node's first process, which keeps running across binary upgrades regardless of
    /// which process serves traffic.
    pub(super) supervisor: Pid,
    is_in_progress: bool,
    /// Whether this process is the new process of a binary upgrade, and is taking over from the old one. If it then
    /// fails to open the Raft store, the old process opens the store again.
    pub(super) is_taking_over: bool,
    events: mpsc::Sender<UpgradeEvent>,
    incoming: mpsc::Receiver<UpgradeEvent>,
}

pub(super) enum UpgradeEvent {
    Requested(control_socket::UpgradeRequest),
    /// The new process of a binary upgrade is ready to take over, or has failed with this error.
    Prepared(control_socket::UpgradeRequest, Result<NewProcess, String>),
}

/// The new process that will take over from this one in a binary upgrade.
pub(super) struct NewProcess {
    process: Child,
    channel: IpcChannel,
    program: PathBuf,
    version: String,
    needs_restart: bool,
    /// Makes the thread that sends the shared data of filters do so at once. It then drops the message.
    filter_data: SyncSender<oneshot::Sender<()>>,
    /// What this process served when it handed over. The tasks that outlast the handover still subscribe to it.
    served: Option<watch::Sender<LastKnownGood>>,
}

impl UpgradeState {
    /// Whether a reload has started this process.
    pub(super) fn is_successor(&self) -> bool {
        self.supervisor != Pid::this()
    }

    /// Creates the state for binary upgrades. `supervisor` is the PID of the node's original process, which stays alive
    /// to supervise its successors; `None` if the current process is the original one.
    pub(super) fn new(supervisor: Option<Pid>) -> Self {
        let (events, incoming) = mpsc::channel(4);
        let supervisor = supervisor.unwrap_or_else(Pid::this);
        let program = executable_path::current();
        Self { program, supervisor, is_in_progress: false, is_taking_over: false, events, incoming }
    }

    pub(super) fn events(&self) -> mpsc::Sender<UpgradeEvent> {
        self.events.clone()
    }

    /// Waits for the next binary upgrade event. Cancel-safe: no event is lost.
    pub(super) async fn next_event(&mut self) -> UpgradeEvent {
        self.incoming.recv().await.expect("`self` holds a sender")
    }

    /// Ends an upgrade in progress. Its process would outlive this one, and its failure would count as the node's.
    pub(super) async fn abort(&mut self) {
        const REASON: &str = "the node is stopping";
        if !self.is_in_progress {
            return;
        }
        supervisor::kill_successor();
        while let Ok(event) = timeout(EXIT_TIMEOUT, self.next_event()).await {
            match event {
                UpgradeEvent::Requested(request) => request.respond(Err(REASON.to_owned())),
                UpgradeEvent::Prepared(request, outcome) => {
                    let reason = outcome.map_or_else(|_| REASON.to_owned(), |process| process.abort(REASON));
                    return request.respond(Err(reason));
                }
            }
        }
    }

    fn hello(&self, running: &RunningState, workers: usize) -> Hello {
        let healthy = running.healthy_generations().map(|(app, generation)| format!("{app}/{generation}"));
        let serving = running.generations.iter().filter(|(_, report)| report.readiness == Readiness::Serving);
        Hello {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            workers,
            well: healthy.collect(),
            serving: serving.map(|((app, generation), _)| format!("{app}/{generation}")).collect(),
            rechecks: true,
            keeper: self.supervisor.as_raw(),
            ..Hello::default()
        }
    }
}

impl Node {
    /// Completes a binary upgrade in the new process: once it serves all apps that the old process served, it notifies
    /// the old process, which then stops accepting connections.
    pub(super) fn confirm_take_over(&mut self, mut old_process: OldProcess) {
        let shared = self.shared.clone();
        self.spawn("takeover", async move {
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

    /// Handles one event of a binary upgrade (hot restart) in the old process, such as a request to start the upgrade.
    /// Returns the new process once that process is serving traffic.
    pub(super) async fn upgrade(&mut self, event: UpgradeEvent) -> anyhow::Result<Option<NewProcess>> {
        let (request, outcome) = match event {
            UpgradeEvent::Requested(request) if self.upgrades.is_in_progress => {
                request.respond(Err("another upgrade is in progress".to_owned()));
                return Ok(None);
            }
            UpgradeEvent::Requested(request) => match self.spawn_new_process(request.binary.as_deref()) {
                Ok(prepare) => {
                    self.upgrades.is_in_progress = true;
                    let events = self.upgrades.events();
                    // This thread is not joined at shutdown; the new process exits when its IPC channel closes.
                    std::thread::Builder::new()
                        .name("successor".to_owned())
                        .spawn(move || drop(events.blocking_send(UpgradeEvent::Prepared(request, prepare()))))
                        .context("failed to spawn the upgrade thread")?;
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
                info!(version = new_process.version, pid, sessions, "the new process has taken over");
                let NewProcess { version, needs_restart, .. } = &new_process;
                let note = if *needs_restart { format!("; {NEEDS_RESTART}") } else { String::new() };
                request.respond(Ok(format!(
                    "node {} runs {version} (process {pid}); the old process keeps its {sessions} sessions until they end{note}",
                    self.shared.config.name
                )));
                Ok(Some(new_process))
            }
            Err(reason) => {
                error!(error = reason, "upgrade failed; this process keeps running");
                request.respond(Err(reason));
                Ok(None)
            }
        }
    }

    /// Spawns the new process of a binary upgrade. This must happen on the main thread, because the child is killed
    /// when the thread that spawned it exits. Returns the rest of the preparation as a closure, which blocks until the
    /// new process is ready.
    fn spawn_new_process(
        &self,
        binary: Option<&Path>,
    ) -> Result<impl FnOnce() -> Result<NewProcess, String> + Send + 'static, String> {
        let program = binary.unwrap_or(&self.upgrades.program).to_owned();
        let disk_fails = self.replica.borrow().as_ref().is_some_and(|replica| replica.disk().is_degraded);
        let (channel, theirs) = IpcChannel::pair().map_err(|err| err.to_string())?;
        let (out, input) = UnixStream::pair().map_err(|err| err.to_string())?;
        let (filter_data, flushes) = sync_channel(1);
        let export = self.shared.proxy.filter_stores().exporter(io::BufWriter::new(out));
        let input = export.is_some().then(|| OwnedFd::from(input));
        if let Some(mut export) = export {
            let send = move || loop {
                let flush = flushes.recv_timeout(POLL_INTERVAL);
                if matches!(flush, Err(RecvTimeoutError::Disconnected)) || export().is_err() {
                    break;
                }
            };
            std::thread::Builder::new()
                .name("filter-data".to_owned())
                .spawn(send)
                .map_err(|err| err.to_string())?;
        }
        let process = Command::new(&program)
            .args(arguments(std::env::args_os().skip(1)))
            .stdin(Stdio::from(theirs))
            .spawn()
            .map_err(|err| format!("failed to start {}: {err}", program.display()))?;
        info!(program = %program.display(), pid = process.id(), "the new process is preparing to take over");
        let serving = self.serving.borrow().clone();
        let served = serving.as_ref().map(|serving| serving.desired.borrow().clone());
        let running = serving.map(|serving| serving.running.borrow().clone()).unwrap_or_default();
        let node = served.as_ref().map_or(0, |served| served.identity.node.0);
        let mut healthy_endpoints = self.shared.proxy.healthy_endpoints();
        healthy_endpoints.truncate(protocol::HEALTHY_ENDPOINTS_MAX);
        let hello = Hello {
            node,
            disk_fails,
            healthy_endpoints,
            memory_footprint: self.shared.proxy.memory_footprint(),
            certificate_files: self.shared.proxy.certificate_files(),
            ..self.upgrades.hello(&running, self.shared.proxy.workers())
        };
        let new_process = NewProcess {
            process,
            channel,
            program,
            version: String::new(),
            needs_restart: false,
            filter_data,
            served: None,
        };
        let (shared, runtime) = (self.shared.clone(), tokio::runtime::Handle::current());
        Ok(move || {
            // Neither process could use the store, and this one would not get it back.
            if data_dir::hangs(&shared.config.data_dir) {
                return Err(new_process.abort("the disk hangs, so the store cannot be handed over"));
            }
            let fleet = served.as_ref().map(|served| encode_fleet(&served.fleet)).unwrap_or_default();
            let hello = Hello { fleet_bytes: fleet.len(), has_filter_data: input.is_some(), ..hello };
            let new_process = new_process.handshake(&hello, &fleet)?;
            let deadline = Instant::now() + PREPARE_TIMEOUT;
            new_process.prepare(input.as_slice(), |unready| {
                runtime.block_on(failing_here(&shared, served.as_ref(), unready, deadline))
            })
        })
    }

    /// Hands the listening sockets and the Raft store over to the new process of a binary upgrade. `Ok(Err(_))` means
    /// that the handover has failed, and that this process has reopened its store and restarted its tasks.
    async fn hand_over(&mut self, new_process: NewProcess) -> anyhow::Result<Result<NewProcess, String>> {
        let started = Instant::now();
        // One set of sockets for the new process, and one for this process in case it has to resume.
        let (theirs, own) = match sockets::duplicate_all()
            .and_then(|theirs| Ok((theirs, sockets::duplicate_all()?)))
        {
            Ok(both) => both,
            Err(err) => {
                return Ok(Err(new_process.abort(&format!("failed to duplicate the node's sockets: {err}"))));
            }
        };
        new_process.flush_filter_data().await;
        self.shared.limits.resign();
        self.transfer_leadership().await;
        let desired = self.stop_tasks().await;
        // The state on disk may be older, because the task that writes it has had no time to finish.
        let served = desired.as_ref().map(|desired| desired.borrow().clone());
        let closed = self.close_store().await;
        let result = match closed.and_then(|()| Ok(self.shared.proxy.hand_off_sockets()?)) {
            Ok(apps) => {
                let (served, ticket_keys) = (served.clone(), self.shared.ticket_keys.export());
                let auth = self.shared.proxy.export_auth_state();
                let handoff = move || new_process.hand_off(served.as_ref(), apps, theirs, ticket_keys, &auth);
                tokio::task::spawn_blocking(handoff).await.context("failed to wait for the new process")?
            }
            Err(err) => Err(new_process.abort(&format!("{err:#}"))),
        };
        match result {
            Ok(new_process) => {
                info!(handover_time = ?started.elapsed(), "the new process is now the cluster member");
                Ok(Ok(NewProcess { served: desired, ..new_process }))
            }
            Err(reason) => {
                warn!(error = reason, "the new process failed to take over; resuming cluster membership");
                self.shared.proxy.cancel_handoff();
                sockets::inherit(own);
                self.resume(served).await.context("failed to resume after a failed upgrade")?;
                sockets::close_inherited();
                Ok(Err(reason))
            }
        }
    }

    /// Stops this node's control plane tasks for a binary upgrade, so that it no longer applies changes, sends reports
    /// or makes decisions. Traffic continues unchanged. Returns the cluster state that the node serves.
    async fn stop_tasks(&mut self) -> Option<watch::Sender<LastKnownGood>> {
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
        self.serving.send_replace(None).map(|serving| serving.desired)
    }

    async fn close_store(&mut self) -> anyhow::Result<()> {
        let Some(replica) = self.publish(None) else { return Ok(()) };
        replica.close().await
    }
}

impl NewProcess {
    async fn flush_filter_data(&self) {
        let (flush, flushed) = oneshot::channel();
        drop(self.filter_data.try_send(flush));
        let _is_flushed = timeout(EXIT_TIMEOUT, flushed).await.is_ok();
    }

    /// Aborts the upgrade because of an unexpected `reply` to a step, and returns the reason.
    fn reject(self, reply: io::Result<ChildMessage>, stage: &str) -> String {
        match reply {
            Ok(ChildMessage::Fails { why }) => self.abort(&why),
            Ok(message) => self.abort(&format!("the new process sent {message:?} before it {stage}")),
            Err(err) => self.abort_after_io_error(&err, stage),
        }
    }

    /// Sends the cluster state to the new process of a binary upgrade, and waits until that process has decoded it.
    fn handshake(mut self, hello: &Hello, fleet: &[u8]) -> Result<Self, String> {
        let handshake = self
            .channel
            .set_timeout(HANDSHAKE_TIMEOUT)
            .and_then(|()| self.channel.send(hello))
            .and_then(|()| self.channel.send_bytes(fleet))
            .and_then(|()| self.channel.receive::<ChildMessage>());
        let Ok(ChildMessage::Understands { version, workers, .. }) = handshake else {
            return Err(self.reject(handshake, "responded"));
        };
        if let Err(err) = migration::check_version("the new process", &version) {
            return Err(self.abort(&err.to_string()));
        }
        self.version = version;
        self.needs_restart = workers.is_some_and(|workers| workers != hello.workers);
        Ok(self)
    }

    /// Waits until the new process of a binary upgrade has prepared its apps.
    fn prepare(
        mut self,
        filter_data: &[OwnedFd],
        failing: impl Fn(&BTreeSet<String>) -> Vec<String>,
    ) -> Result<Self, String> {
        let mut prepared = self
            .channel
            .set_timeout(PREPARE_TIMEOUT + PREPARE_GRACE)
            .and_then(|()| self.channel.send_sockets(filter_data))
            .and_then(|()| self.channel.receive::<ChildMessage>());
        while let Ok(ChildMessage::Unready { generations }) = &prepared {
            prepared = self.channel.send(&failing(generations)).and_then(|()| self.channel.receive());
        }
        match prepared {
            Ok(ChildMessage::Ready) => Ok(self),
            reply => Err(self.reject(reply, "was ready")),
        }
    }

    /// Sends the listening sockets and the final cluster state to the new process of a binary upgrade, and waits until
    /// it is serving.
    fn hand_off(
        mut self,
        served: Option<&LastKnownGood>,
        apps: Vec<InheritedPort>,
        own: Vec<(std::net::SocketAddr, OwnedFd)>,
        ticket_keys: KeySet,
        auth: &[u8],
    ) -> Result<Self, String> {
        let node = served.map_or(0, |served| served.identity.node.0);
        let encode = |served: &LastKnownGood| encode_fleet(&served.fleet.node_view(served.identity.node));
        let fleet = served.map(encode).unwrap_or_default();
        let handoff = Handoff {
            node,
            fleet_bytes: fleet.len(),
            apps: apps.iter().map(|port| (port.address, port.port, port.sockets.len())).collect(),
            own: own.iter().map(|(address, _)| *address).collect(),
            ticket_keys,
            auth_bytes: auth.len(),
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
            .and_then(|()| self.channel.send_bytes(auth))
            .and_then(|()| self.channel.send_sockets(&sockets))
            .and_then(|()| self.channel.receive::<ChildMessage>());
        drop(sockets);
        match served {
            Ok(ChildMessage::Serves) => Ok(self),
            reply => Err(self.reject(reply, "started serving")),
        }
    }

    /// Kills the new process of a binary upgrade after an error on the IPC channel, and returns a message that explains
    /// the failure.
    fn abort_after_io_error(mut self, error: &io::Error, stage: &str) -> String {
        let program = self.program.display().to_string();
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                self.abort(&format!("{program} timed out before it {stage}"))
            }
            io::ErrorKind::InvalidData => {
                self.abort(&format!("{program} sent an invalid upgrade message: {error}"))
            }
            _ => {
                let status = self.wait_for_exit();
                let exit_reason =
                    status.map_or_else(|| "connection closed".to_owned(), |status| status.to_string());
                self.abort(&format!(
                    "{program} exited before it {stage} ({exit_reason}): see this node's log for its output"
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

    /// Aborts a binary upgrade: kills the new process and waits for it to exit, so that it has released the node's Raft
    /// store and sockets. Returns the given failure reason.
    fn abort(mut self, reason: &str) -> String {
        // The process may have exited already.
        let _ignored = self.process.kill();
        if let Err(err) = self.process.wait() {
            error!(error = %err, "failed to wait for the new process to exit");
        }
        reason.to_owned()
    }
}

/// Returns those of the generations in `unready` that fail in this process too, which may not have noticed yet. One
/// without a result by `deadline` may well work here, so it does not count.
async fn failing_here(
    shared: &NodeContext,
    served: Option<&LastKnownGood>,
    unready: &BTreeSet<String>,
    deadline: Instant,
) -> Vec<String> {
    let generations = served.into_iter().flat_map(|served| served.fleet.generations.iter());
    let checks = generations.filter_map(|(key, generation)| {
        let name = unready.get(&format!("{}/{}", key.0, key.1))?;
        Some(async move {
            let passes = timeout_at(deadline, recheck(&shared.proxy, &shared.config, key, &generation.spec));
            (passes.await == Ok(false)).then(|| name.clone())
        })
    });
    join_all(checks).await.into_iter().flatten().collect()
}

#[allow(clippy::disallowed_methods, reason = "on a thread that waits for a process")]
fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}

/// Returns the command-line arguments for the new process of a hot restart: those of this process, with
/// [`TAKE_OVER_FLAG`] exactly once.
fn arguments(own: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    own.filter(|argument| argument != TAKE_OVER_FLAG).chain([TAKE_OVER_FLAG.into()])
}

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
    keep::Heard,
    line::{Hello, Line, Word, Yours},
    successor::Predecessor,
};
use super::{Node, Shared};
use crate::{agent::Running, serving::Serving, sockets};

pub(super) mod client_policies;
pub(crate) mod door;
pub(crate) mod keep;
mod line;
mod program;
pub(super) mod successor;

/// Argument that tells a program to take over. A program that does not know it says so, and ends.
pub(crate) const FLAG: &str = "--take-over";

/// How long a program may take to say that it is one that can take over.
const GREET_MAX: Duration = Duration::from_secs(10);
/// How long the successor may take to prepare what serves here.
const PREPARE_MAX: Duration = Duration::from_secs(60);
/// How much longer than the successor this process waits for the preparation, so that a successor that gives up can
/// say why.
const PREPARE_GRACE: Duration = Duration::from_secs(5);
/// How long the successor may take to open the store and to serve. In the meantime the node is no member.
const TAKE_MAX: Duration = Duration::from_secs(30);
/// How long connections to other nodes and people may take to end.
const LEAVE_MAX: Duration = Duration::from_millis(250);
/// How long a process that has closed its end of the line may take to end itself.
const END_MAX: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(20);

/// State of the node's upgrades.
pub(super) struct Upgrades {
    /// Path by which the program was started, with its symbolic links. It may lead to another file by now.
    program: PathBuf,
    /// The process that stays as long as the node lives, whatever process serves.
    keeper: Pid,
    is_under_way: bool,
    /// Whether this process takes over from another one, which gets the store back if this one cannot use it.
    pub(super) takes_over: bool,
    events: mpsc::Sender<Event>,
    incoming: mpsc::Receiver<Event>,
}

pub(super) enum Event {
    Asked(door::Asked),
    /// The successor is ready to take over, or the error says why there is none.
    Prepared(door::Asked, Result<Successor, String>),
}

/// The process that will take over.
pub(super) struct Successor {
    process: Child,
    line: Line,
    program: PathBuf,
    version: String,
}

impl Upgrades {
    /// `keeper` is the process that stays, if this process is a successor itself.
    pub(super) fn new(keeper: Option<Pid>) -> Self {
        let (events, incoming) = mpsc::channel(4);
        let keeper = keeper.unwrap_or_else(Pid::this);
        let program = program::own();
        Self { program, keeper, is_under_way: false, takes_over: false, events, incoming }
    }

    pub(super) fn events(&self) -> mpsc::Sender<Event> {
        self.events.clone()
    }

    /// Waits for the next event. Cancel-safe: it takes an event or nothing.
    pub(super) async fn next(&mut self) -> Event {
        self.incoming.recv().await.expect("it has a sender itself")
    }

    fn hello(&self, running: &Running, workers: usize) -> Hello {
        let well = running.serves_well().map(|(app, generation)| format!("{app}/{generation}"));
        Hello {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            workers,
            well: well.collect(),
            keeper: self.keeper.as_raw(),
            ..Hello::default()
        }
    }
}

impl Node {
    /// Completes a take-over: once this process serves what the previous one did, it reports that, and the previous one
    /// stops accepting.
    pub(super) fn confirm_take_over(&mut self, mut predecessor: Predecessor) {
        let shared = self.shared.clone();
        self.spawn("succession", async move {
            shared.has_caught_up().await?;
            let running = shared.serving.borrow().as_ref().map(|serving| serving.running.borrow().clone());
            if let Err(why) = predecessor.check_served(&running.unwrap_or_default()) {
                // The previous process kills this one. An orderly shutdown would close the ports that both share.
                predecessor.fails(&why);
                return std::future::pending().await;
            }
            shared.proxy.close_unused_inherited_sockets();
            sockets::disinherit();
            predecessor.serves()?;
            match predecessor.keeper() {
                Some(keeper) => successor::end_with(keeper).await,
                None => Ok(()),
            }
        });
    }

    /// Does the next step of an upgrade. Returns the successor once it serves.
    pub(super) async fn upgrade(&mut self, event: Event) -> anyhow::Result<Option<Successor>> {
        let (asked, outcome) = match event {
            Event::Asked(asked) if self.upgrades.is_under_way => {
                asked.answer(Err("another upgrade is under way".to_owned()));
                return Ok(None);
            }
            Event::Asked(asked) => match self.start_successor(asked.binary.as_deref()) {
                Ok(prepare) => {
                    self.upgrades.is_under_way = true;
                    let events = self.upgrades.events();
                    // Nobody waits for this thread when the node ends, and the successor ends when its line closes.
                    std::thread::Builder::new()
                        .name("successor".to_owned())
                        .spawn(move || drop(events.blocking_send(Event::Prepared(asked, prepare()))))
                        .context("start a thread")?;
                    return Ok(None);
                }
                Err(why) => (asked, Err(why)),
            },
            Event::Prepared(asked, outcome) => {
                self.upgrades.is_under_way = false;
                match outcome {
                    Ok(successor) => (asked, self.hand_over(successor).await?),
                    Err(why) => (asked, Err(why)),
                }
            }
        };
        match outcome {
            Ok(successor) => {
                let sessions = self.shared.proxy.connections();
                let pid = successor.process.id();
                info!(version = successor.version, pid, sessions, "another process has taken over");
                let Successor { version, .. } = &successor;
                asked.answer(Ok(format!(
                    "node {} runs {version} (process {pid}); {sessions} sessions end in the process before it",
                    self.shared.config.name
                )));
                Ok(Some(successor))
            }
            Err(why) => {
                error!(error = why, "not upgraded: this process goes on");
                asked.answer(Err(why));
                Ok(None)
            }
        }
    }

    /// Starts the successor. This must happen on the main thread, because the process ends with the thread that
    /// started it. Returns the rest of the preparation, which blocks until the successor is ready.
    fn start_successor(
        &self,
        binary: Option<&Path>,
    ) -> Result<impl FnOnce() -> Result<Successor, String> + Send + 'static, String> {
        let program = binary.unwrap_or(&self.upgrades.program).to_owned();
        let disk_fails =
            self.replica.borrow().as_ref().is_some_and(|replica| !replica.disk().trouble.is_empty());
        let (line, theirs) = Line::pair().map_err(|err| err.to_string())?;
        let process = Command::new(&program)
            .args(arguments(std::env::args_os().skip(1)))
            .stdin(Stdio::from(theirs))
            .spawn()
            .map_err(|err| format!("start {}: {err}", program.display()))?;
        info!(program = %program.display(), pid = process.id(), "another process prepares to take over");
        let serving = self.serving.borrow().clone();
        let served = serving.as_ref().map(|serving| serving.asked.borrow().clone());
        let running = serving.map(|serving| serving.running.borrow().clone()).unwrap_or_default();
        let node = served.as_ref().map_or(0, |served| served.identity.node.0);
        let hello = Hello { node, disk_fails, ..self.upgrades.hello(&running, self.shared.proxy.workers()) };
        let successor = Successor { process, line, program, version: String::new() };
        Ok(move || {
            let fleet = served.map(|served| encode_fleet(&served.fleet)).unwrap_or_default();
            successor.prepared(&Hello { fleet_bytes: fleet.len(), ..hello }, &fleet)
        })
    }

    /// Gives everything to the successor. After an inner error this process has its store and its tasks again.
    async fn hand_over(&mut self, successor: Successor) -> anyhow::Result<Result<Successor, String>> {
        let begun = Instant::now();
        // Once for the successor, and once for this process, if it has to go on.
        let (theirs, own) = match sockets::pass_on().and_then(|theirs| Ok((theirs, sockets::pass_on()?))) {
            Ok(both) => both,
            Err(err) => return Ok(Err(successor.end(&format!("duplicate the sockets of the node: {err}")))),
        };
        self.give_office_away().await;
        let served = self.stop_tasks().await;
        let left = self.close_store().await;
        let taken = match left.and_then(|()| Ok(self.shared.proxy.hand_off_sockets()?)) {
            Ok(apps) => {
                let served = served.clone();
                let take = move || successor.takes(served.as_ref(), apps, theirs);
                tokio::task::spawn_blocking(take).await.context("wait for the successor")?
            }
            Err(err) => Err(successor.end(&format!("{err:#}"))),
        };
        match taken {
            Ok(successor) => {
                info!(without_a_member = ?begun.elapsed(), "the successor is the member now");
                Ok(Ok(successor))
            }
            Err(why) => {
                warn!(error = why, "the successor has not taken over: back to the cluster");
                self.shared.proxy.cancel_handoff();
                sockets::inherit(own);
                self.resume(served).await.context("failed to resume after a failed upgrade")?;
                sockets::disinherit();
                Ok(Err(why))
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
            while super::next(&mut self.membership).await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
        };
        if timeout(LEAVE_MAX, ended).await.is_err() {
            self.tasks.shutdown().await;
        }
        self.membership = None;
        self.stop = CancellationToken::new();
        // Its file may be older: the task that writes it has no time to finish.
        self.serving.send_replace(None).map(|serving| serving.asked.borrow().clone())
    }

    async fn close_store(&mut self) -> anyhow::Result<()> {
        let Some(replica) = self.replica.send_replace(None) else { return Ok(()) };
        replica.store.close();
        replica.raft.shutdown().await.context("stop Raft")?;
        let store = replica.store.clone();
        drop(replica);
        timeout(TAKE_MAX, store.closed()).await.context("close the store")
    }

    /// Finishes the remaining sessions, while the successor has all new ones. Signals are for both processes. Returns
    /// them if this process has to stay, see `keep`.
    pub(super) async fn outlive(self, mut heard: Heard) -> anyhow::Result<Option<Heard>> {
        let stays = self.upgrades.keeper == Pid::this();
        if stays {
            keep::adopt().context("keep the node")?;
        }
        let finished = self.shared.proxy.clone().shutdown(self.shared.config.drain);
        let policies = client_policies::follow(&self.shared.config.data_dir, &self.shared.proxy);
        tokio::pin!(finished, policies);
        let mut relay = keep::Relay::default();
        while relay.count() < 2 {
            // Cancel-safe: signals are kept, and both futures are pinned outside.
            tokio::select! {
                () = &mut finished => break,
                never = &mut policies => match never {},
                signal = heard.next() => relay.receive(signal),
                () = tokio::time::sleep(keep::LOOK) => {}
            }
            relay.flush().context("pass a signal on")?;
        }
        match relay.count() {
            0 | 1 => info!("the last session has ended"),
            _ => warn!("second signal: sessions are cut"),
        }
        if relay.count() > 0 {
            return keep::wait_for_children(heard, relay).await.map(|()| None);
        }
        Ok(stays.then_some(heard))
    }
}

impl Shared {
    /// Waits until everything serves that this node, or the process before this one, served last.
    pub(super) async fn has_caught_up(&self) -> anyhow::Result<()> {
        if !self.returns.load(Ordering::Relaxed) {
            return Ok(());
        }
        let serving = self.serving.clone().wait_for(Option::is_some).await?.clone();
        let Serving { asked, mut running } = serving.context("waited for")?;
        let due = asked.borrow().fleet.index.max(1);
        running.wait_for(|running| running.applied >= due).await?;
        Ok(())
    }
}

impl Successor {
    /// Tells the successor what there is to prepare, and waits until it has done so.
    fn prepared(mut self, hello: &Hello, fleet: &[u8]) -> Result<Self, String> {
        let greeted = self
            .line
            .patience(GREET_MAX)
            .and_then(|()| self.line.say(hello))
            .and_then(|()| self.line.send_bytes(fleet))
            .and_then(|()| self.line.hear::<Word>());
        match greeted {
            Ok(Word::Understands { version }) => self.version = version,
            Ok(Word::Fails { why }) => return Err(self.end(&why)),
            Ok(word) => return Err(self.end(&format!("its first word is {word:?}"))),
            Err(err) => return Err(self.lost(&err, "has answered")),
        }
        let prepared =
            self.line.patience(PREPARE_MAX + PREPARE_GRACE).and_then(|()| self.line.hear::<Word>());
        match prepared {
            Ok(Word::Ready) => Ok(self),
            Ok(Word::Fails { why }) => Err(self.end(&why)),
            Ok(word) => Err(self.end(&format!("instead of being ready it says {word:?}"))),
            Err(err) => Err(self.lost(&err, "was ready")),
        }
    }

    /// Gives the successor the sockets and the store, and waits until it serves.
    fn takes(
        mut self,
        served: Option<&LastKnownGood>,
        apps: Vec<InheritedPort>,
        own: Vec<(std::net::SocketAddr, OwnedFd)>,
    ) -> Result<Self, String> {
        let node = served.map_or(0, |served| served.identity.node.0);
        let seen = |served: &LastKnownGood| encode_fleet(&served.fleet.node_view(served.identity.node));
        let fleet = served.map(seen).unwrap_or_default();
        let yours = Yours {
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
            .line
            .patience(TAKE_MAX)
            .and_then(|()| self.line.say(&yours))
            .and_then(|()| self.line.send_bytes(&fleet))
            .and_then(|()| self.line.send_sockets(&sockets))
            .and_then(|()| self.line.hear::<Word>());
        drop(sockets);
        match served {
            Ok(Word::Serves) => Ok(self),
            Ok(Word::Fails { why }) => Err(self.end(&why)),
            Ok(word) => Err(self.end(&format!("instead of serving it says {word:?}"))),
            Err(err) => Err(self.lost(&err, "served")),
        }
    }

    /// Explains why the successor did not answer.
    fn lost(mut self, error: &io::Error, until: &str) -> String {
        let program = self.program.display().to_string();
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                self.end(&format!("{program} was there for too long before it {until}"))
            }
            io::ErrorKind::InvalidData => self.end(&format!("{program} is another program: {error}")),
            _ => {
                let status = self.ended();
                let how = status.map_or_else(|| "it hung up".to_owned(), |status| status.to_string());
                self.end(&format!(
                    "{program} ended before it {until} ({how}): its last lines are in the log of this node. Versions before \
                     0.2 cannot take over, and want a restart"
                ))
            }
        }
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        let begun = Instant::now();
        loop {
            match self.process.try_wait() {
                Ok(Some(status)) => return Some(status),
                Ok(None) if begun.elapsed() < END_MAX => pause(),
                Ok(None) | Err(_) => return None,
            }
        }
    }

    /// Ends the successor, and returns the reason when it is gone for certain, with everything that it had of the
    /// node.
    fn end(mut self, why: &str) -> String {
        // The process may have ended by itself.
        let _gone = self.process.kill();
        if let Err(err) = self.process.wait() {
            error!(error = %err, "wait for the process that should have taken over");
        }
        why.to_owned()
    }
}

#[allow(clippy::disallowed_methods, reason = "on a thread that waits for a process")]
fn pause() {
    std::thread::sleep(LOOK);
}

/// Arguments for the successor: those of this process, with [`FLAG`] once.
fn arguments(own: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    own.filter(|argument| argument != FLAG).chain([FLAG.into()])
}

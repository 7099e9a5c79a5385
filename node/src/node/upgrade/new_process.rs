//! The side of the process that takes over. Until it reports that it serves it may fail at any point, and only the
//! process before it notices.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::AsFd as _,
    os::unix::net::UnixStream,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use flotilla_proxy::{InheritedPort, Proxy};
use flotilla_raft_store::{Desired, Fleet, Identity, LastKnownGood, NodeId, codec::decode_fleet};
use flotilla_spec::AppName;
use nix::{
    sys::{
        prctl::set_pdeathsig,
        signal::{Signal, kill},
    },
    unistd::{Pid, getppid},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    PREPARE_TIMEOUT,
    protocol::{ChildMessage, Handoff, Hello, IpcChannel},
};
use crate::{
    agent::{Agent, CrashJournal, RunningState},
    config::Config,
    failpoints::{self, Failpoint},
    rollout::observed::Readiness,
    sockets,
};

/// How often a process checks that the one which keeps it is still there.
const PARENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The process before this one, which serves and waits.
pub(crate) struct OldProcess {
    channel: IpcChannel,
    hello: Hello,
    fleet: Option<Fleet>,
}

impl OldProcess {
    /// Reads the first message of the process that started this one.
    pub(crate) fn handshake() -> anyhow::Result<Self> {
        let stream =
            UnixStream::from(io::stdin().as_fd().try_clone_to_owned().context("take the standard input")?);
        let mut channel = IpcChannel::new(stream);
        channel.set_timeout(PREPARE_TIMEOUT)?;
        let hello: Hello = channel.receive().context(
            "hear from a node: `--take-over` is for a process that a node starts, see `flotilla node upgrade`",
        )?;
        let bytes = channel.receive_bytes(hello.fleet_bytes).context("hear what is served")?;
        let mut this = Self { channel, hello, fleet: None };
        if !bytes.is_empty() {
            match decode_fleet(&bytes) {
                Ok(fleet) => this.fleet = Some(fleet),
                Err(err) => {
                    let version = env!("CARGO_PKG_VERSION");
                    let reason = format!("{version} does not know what the fleet has stored: {err}");
                    this.report_failure(&reason);
                    bail!(reason);
                }
            }
        }
        this.channel.send(&ChildMessage::Understands { version: env!("CARGO_PKG_VERSION").to_owned() })?;
        Ok(this)
    }

    pub(crate) fn workers(&self) -> usize {
        self.hello.workers.max(1)
    }

    /// The process that passes signals on to this one, see [`Hello::keeper`]; `None` if there is none.
    pub(crate) fn supervisor(&self) -> Option<Pid> {
        (self.hello.keeper != 0).then(|| Pid::from_raw(self.hello.keeper))
    }

    /// Whether the previous process can use its store. If so, this one has to as well.
    pub(crate) fn has_store(&self) -> bool {
        !self.hello.disk_fails
    }

    /// What the previous process served when it started this one; `None` if it belongs to no cluster.
    pub(crate) fn last_known_good(&self, config: &Config) -> Option<LastKnownGood> {
        self.fleet.clone().map(|fleet| build_state(NodeId(self.hello.node), fleet, config))
    }

    /// Prepares everything that serves, reports that, and takes the sockets over. Returns what the node served last;
    /// `None` if it belongs to no cluster.
    pub(crate) async fn prepare(
        &mut self,
        config: &Config,
        proxy: &Proxy,
    ) -> anyhow::Result<Option<LastKnownGood>> {
        proxy.await_sockets();
        let initial = self.fleet.take();
        if let Some(fleet) = &initial {
            let healthy: BTreeSet<&str> = self.hello.well.iter().map(String::as_str).collect();
            warm_up(NodeId(self.hello.node), fleet, &healthy, config, proxy).await?;
        }
        info!(generations = self.hello.well.len(), before = self.hello.version, "ready to take over");
        self.channel.send(&ChildMessage::Ready)?;
        let Handoff { node, fleet_bytes, apps, own } =
            self.channel.receive().context("wait for the sockets")?;
        let fleet = self.channel.receive_bytes(fleet_bytes).context("hear what was served last")?;
        let count = apps.iter().map(|(_, _, sockets)| sockets).sum::<usize>() + own.len();
        let mut sockets = self.channel.receive_sockets(count).context("take the sockets")?.into_iter();
        let apps = apps.into_iter().map(|(address, port, count)| InheritedPort {
            address,
            port,
            sockets: sockets.by_ref().take(count).collect(),
        });
        let apps: Vec<InheritedPort> = apps.collect();
        proxy.inherit(apps)?;
        sockets::inherit(own.into_iter().zip(sockets).collect());
        failpoints::trigger(Failpoint::TakeOver, &BTreeMap::new(), &|| {});
        if fleet.is_empty() {
            return Ok(None);
        }
        let fleet = decode_fleet(&fleet)?;
        // Version 0.2 sends the certificates only with its first message.
        let completed = initial.and_then(|initial| fleet.completed_from(&initial));
        Ok(Some(build_state(NodeId(node), completed.unwrap_or(fleet), config)))
    }

    /// Fails if an app that served in the previous process does not serve here.
    pub(crate) fn check_served(&self, running: &RunningState) -> Result<(), String> {
        let apps = self.hello.well.iter().filter_map(|key| AppName::parse(key.rsplit_once('/')?.0).ok());
        let mut failed = apps.filter_map(|app| Some((running.unserved.get(&app)?, app)));
        failed.next().map_or(Ok(()), |(reason, app)| Err(format!("app {app} does not serve: {reason}")))
    }

    /// Reports that this process serves. The one before it then ends with its last session.
    pub(crate) fn report_serving(&mut self) -> anyhow::Result<()> {
        self.channel.send(&ChildMessage::Serves).context("tell the process before this one")
    }

    pub(crate) fn report_failure(&mut self, reason: &str) {
        // If the other process does not get the message, it sees that the line is closed.
        let _ignored = self.channel.send(&ChildMessage::Fails { why: reason.to_owned() });
    }
}

/// Prepares what serves with an agent of its own, for a fleet that asks this node to be ready for everything and to
/// serve nothing.
async fn warm_up(
    me: NodeId,
    fleet: &Fleet,
    healthy: &BTreeSet<&str>,
    config: &Config,
    proxy: &Proxy,
) -> anyhow::Result<()> {
    let (_sender, desired) = watch::channel(build_state(me, prepare_only(fleet, me), config));
    let (agent, mut running) = Agent::from_config(desired, proxy.clone(), config, CrashJournal::default());
    let ready = async {
        loop {
            let waiting = pending_generations(&running.borrow_and_update(), healthy)?;
            if waiting.is_empty() {
                return Ok(());
            }
            let changed = timeout(PREPARE_TIMEOUT, running.changed());
            if changed.await.is_err() {
                bail!("not ready after {} s: {}", PREPARE_TIMEOUT.as_secs(), waiting.join("; "));
            }
        }
    };
    // Cancel-safe: the agent that takes over from this one looks at what is there.
    tokio::select! {
        ready = ready => ready,
        ended = agent.run(CancellationToken::new()) => ended.context("prepare what serves"),
    }
}

fn build_state(node: NodeId, fleet: Fleet, config: &Config) -> LastKnownGood {
    let identity = Identity {
        cluster: fleet.cluster.id.clone(),
        cluster_name: fleet.cluster.name.clone(),
        node,
        node_name: config.name.clone(),
    };
    LastKnownGood { identity, fleet: Arc::new(fleet) }
}

/// Generations that serve well in the process before this one, and are not ready here yet.
fn pending_generations(running: &RunningState, healthy: &BTreeSet<&str>) -> anyhow::Result<Vec<String>> {
    let mut waiting = Vec::new();
    let mut known = BTreeSet::new();
    for ((app, generation), report) in running.generations() {
        let key = format!("{app}/{generation}");
        if !healthy.contains(key.as_str()) {
            continue;
        }
        match report.readiness {
            Readiness::Ready | Readiness::Serving => {}
            Readiness::Rejected => bail!("generation {generation} of {app} cannot run: {}", report.detail),
            Readiness::Preparing | Readiness::Draining | Readiness::Removed => {
                waiting.push(format!("generation {generation} of {app}: {}", report.detail));
            }
        }
        known.insert(key);
    }
    waiting.extend(
        healthy.iter().filter(|key| !known.contains(**key)).map(|key| format!("{key} is not prepared")),
    );
    Ok(waiting)
}

/// The fleet, changed so that this node only prepares what it is asked to serve.
fn prepare_only(fleet: &Fleet, me: NodeId) -> Fleet {
    let mut fleet = fleet.clone();
    // Ports for ACME challenges are opened by the agent that serves, which also closes them again.
    fleet.orders.clear();
    if let Some(assignments) = fleet.assignments.get_mut(&me) {
        *assignments = assignments
            .iter()
            .filter(|(_, assignment)| match assignment.desired {
                Desired::Prepare | Desired::Serve => true,
                Desired::Drain | Desired::Remove => false,
            })
            .map(|(key, assignment)| {
                let mut assignment = assignment.as_ref().clone();
                assignment.desired = Desired::Prepare;
                (key.clone(), Arc::new(assignment))
            })
            .collect();
    }
    fleet
}

/// Ends this process when the one that passes signals on to it ends. That may be its parent's parent at first.
pub(crate) async fn exit_with_supervisor(supervisor: Pid) -> anyhow::Result<()> {
    while getppid() != supervisor {
        // Signal 0 only checks that the process exists.
        kill(supervisor, None).context("find the process that keeps this node")?;
        sleep(PARENT_POLL_INTERVAL).await;
    }
    set_pdeathsig(Signal::SIGKILL).context("ask to end with the process that keeps this node")?;
    std::future::pending().await
}

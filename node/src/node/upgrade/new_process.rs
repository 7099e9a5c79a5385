//! The part of a binary upgrade that runs in the new process. The old process keeps serving until the new one reports
//! that it has taken over, so an earlier failure of the new process does not affect clients.

use std::{
    collections::BTreeSet,
    io,
    os::{fd::AsFd as _, unix::net::UnixStream},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use flotilla_node_core::migration;
use flotilla_proxy::InheritedPort;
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
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    PREPARE_TIMEOUT, old_processes,
    protocol::{ChildMessage, Handoff, Hello, IpcChannel},
    replaced::FOREVER,
};
use crate::{
    agent::{Agent, CrashJournal},
    api::context::Components,
    cluster::observed::{Readiness, RunningState, TargetFailure, TargetReport},
    config::Config,
    host::sockets,
};

/// How often the new process of a binary upgrade checks that the node's supervisor process is still running.
const PARENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the new process waits for the first lookups and health checks of apps that have a problem in the old one.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(10);
/// How often the old process has to repeat the checks of apps that do not become ready in the new one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A connection to the old process of a binary upgrade, which keeps serving until this process takes over.
pub(crate) struct OldProcess {
    channel: IpcChannel,
    hello: Hello,
    fleet: Option<Fleet>,
}

impl OldProcess {
    /// Reads the first message from the old process of a binary upgrade, and confirms that this process can take over.
    pub(crate) fn handshake(config: &Config) -> anyhow::Result<Self> {
        let stream =
            UnixStream::from(io::stdin().as_fd().try_clone_to_owned().context("failed to duplicate stdin")?);
        let mut channel = IpcChannel::new(stream);
        channel.set_timeout(PREPARE_TIMEOUT)?;
        let hello: Hello = channel.receive().context(
            "failed to read the upgrade handshake: `--take-over` is for internal use, see `flotilla node upgrade`",
        )?;
        let bytes = channel.receive_bytes(hello.fleet_bytes).context("failed to receive the fleet state")?;
        let mut this = Self { channel, hello, fleet: None };
        if let Err(err) = migration::check_version("the old process", &this.hello.version) {
            let reason = format!("{err}: upgrade through each release in turn, or stop all nodes first");
            this.report_failure(&reason);
            bail!(reason);
        }
        if !bytes.is_empty() {
            match decode_fleet(&bytes) {
                Ok(fleet) => this.fleet = Some(fleet),
                Err(err) => {
                    let version = env!("CARGO_PKG_VERSION");
                    let reason = format!("version {version} cannot decode the fleet state: {err}");
                    this.report_failure(&reason);
                    bail!(reason);
                }
            }
        }
        this.channel.send(&ChildMessage::Understands {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            reload_drain: Some(FOREVER),
            workers: Some(config.workers),
            reads_auth_state: true,
        })?;
        Ok(this)
    }

    pub(crate) fn workers(&self) -> usize {
        self.hello.workers.max(1)
    }

    /// The process id of the supervisor, if there is one (see [`Hello::keeper`]). The supervisor is the node's original
    /// process, which stays running after a binary upgrade to forward signals to this process.
    pub(crate) fn supervisor(&self) -> Option<Pid> {
        (self.hello.keeper != 0).then(|| Pid::from_raw(self.hello.keeper))
    }

    /// Whether the old process of a binary upgrade has a working Raft store. If so, the upgrade succeeds only if the
    /// new process can open that store too.
    pub(crate) fn has_store(&self) -> bool {
        !self.hello.disk_fails
    }

    /// The cluster state that the old process of a binary upgrade was serving when it started the new one; `None` if
    /// the node belongs to no cluster.
    pub(crate) fn last_known_good(&self, config: &Config) -> Option<LastKnownGood> {
        self.fleet.clone().map(|fleet| build_state(NodeId(self.hello.node), fleet, config))
    }

    /// Runs in the new process of a binary upgrade: prepares all app configurations that the old process serves,
    /// reports readiness to it, and receives its sockets. Returns the last cluster state that the node served; `None`
    /// if the node belongs to no cluster.
    pub(crate) async fn prepare(&mut self, context: &Components) -> anyhow::Result<Option<LastKnownGood>> {
        let Components { config, proxy, .. } = context;
        proxy.await_sockets();
        let _presumed = proxy.presume_healthy(&self.hello.healthy_endpoints);
        if let Some(socket) = self.channel.receive_sockets(self.hello.has_filter_data.into())?.pop() {
            let mut import = proxy.filter_stores().importer(io::BufReader::new(UnixStream::from(socket)));
            // Filters read the data when they start. The thread ends with the old process's drain.
            import().context("failed to receive the shared data of filters")?;
            std::thread::Builder::new()
                .name("filter-data".to_owned())
                .spawn(move || while import().is_ok() {})?;
        }
        let check_budget = || match proxy.has_room_for_requests() {
            true => Ok(()),
            false => Err(anyhow!(
                "the memory budget leaves nothing for requests; raise `[limits] memory_budget_bytes`"
            )),
        };
        check_budget()?;
        if let Some(fleet) = &self.fleet.take() {
            let fits = |older: &[u32]| proxy.has_room_beside(self.hello.memory_footprint.0, older);
            old_processes::make_room(&config.data_dir, Pid::from_raw(self.hello.keeper), fleet, fits).await;
            Box::pin(warm_up(&mut self.hello, &mut self.channel, fleet, context)).await?;
            check_budget()?;
            proxy.check_certificate_files(&self.hello.certificate_files).map_err(anyhow::Error::msg)?;
        }
        info!(generations = self.hello.well.len(), before = self.hello.version, "ready to take over");
        self.channel.send(&ChildMessage::Ready)?;
        let Handoff { node, fleet_bytes, apps, own, ticket_keys, auth_bytes } =
            self.channel.receive().context("failed to receive the handoff")?;
        context.ticket_keys.import(ticket_keys);
        let fleet =
            self.channel.receive_bytes(fleet_bytes).context("failed to receive the final fleet state")?;
        let auth = self.channel.receive_bytes(auth_bytes);
        proxy.import_auth_state(&auth.context("failed to receive the authentication state")?);
        let count = apps.iter().map(|(_, _, sockets)| sockets).sum::<usize>() + own.len();
        let mut sockets =
            self.channel.receive_sockets(count).context("failed to receive the sockets")?.into_iter();
        let apps = apps.into_iter().map(|(address, port, count)| InheritedPort {
            address,
            port,
            sockets: sockets.by_ref().take(count).collect(),
        });
        let apps: Vec<InheritedPort> = apps.collect();
        proxy.inherit(apps)?;
        sockets::inherit(own.into_iter().zip(sockets).collect());
        #[cfg(feature = "test-hooks")]
        crate::failpoints::trigger(
            crate::failpoints::Failpoint::TakeOver,
            &std::collections::BTreeMap::new(),
            &|| {},
        );
        if fleet.is_empty() {
            return Ok(None);
        }
        Ok(Some(build_state(NodeId(node), decode_fleet(&fleet)?, config)))
    }

    /// Fails if an app that the old process of a binary upgrade served is not served by the new process.
    pub(crate) fn check_served(&self, running: &RunningState) -> Result<(), String> {
        let apps = self.hello.well.iter().filter_map(|key| AppName::parse(key.rsplit_once('/')?.0).ok());
        let mut failed = apps.filter_map(|app| Some((running.unserved.get(&app)?, app)));
        failed.next().map_or(Ok(()), |(reason, app)| Err(format!("app {app} does not serve: {reason}")))
    }

    /// Notifies the old process of a binary upgrade that the new process is serving. The old process then drains its
    /// sessions and exits.
    pub(crate) fn report_serving(&mut self) -> anyhow::Result<()> {
        self.channel.send(&ChildMessage::Serves).context("failed to notify the old process")
    }

    pub(crate) fn report_failure(&mut self, reason: &str) {
        // If this message is lost, the old process still notices that the channel is closed.
        let _ignored = self.channel.send(&ChildMessage::Fails { why: reason.to_owned() });
    }
}

/// Compiles and health-checks the app configurations that the old process of a binary upgrade serves, so that the new
/// process is ready before it takes over the traffic.
async fn warm_up(
    hello: &mut Hello,
    channel: &mut IpcChannel,
    fleet: &Fleet,
    Components { config, proxy, secrets, .. }: &Components,
) -> anyhow::Result<()> {
    let me = NodeId(hello.node);
    let fleet = prepare_only(fleet, me);
    let assigned = fleet.assignments.get(&me).cloned().unwrap_or_default();
    let is_checked = |running: &RunningState| {
        assigned.keys().all(|key| {
            running.generations.get(key).is_some_and(|report| {
                report.readiness != Readiness::Preparing
                    || !report.targets.is_empty() && !report.targets.iter().any(TargetReport::is_pending)
            })
        })
    };
    let (_sender, desired) = watch::channel(build_state(me, fleet, config));
    let (agent, mut running) =
        Agent::new(desired, proxy.clone(), config, secrets.clone(), CrashJournal::default());
    let deadline = Instant::now() + PREPARE_TIMEOUT;
    let ready = async {
        let mut recheck_at = Instant::now() + RECHECK_INTERVAL;
        loop {
            let healthy = hello.well.iter().map(String::as_str).collect();
            let waiting = pending_generations(&running.borrow_and_update(), &healthy, &hello.serving)?;
            if waiting.is_empty() {
                // The other apps may never get ready, but their working targets have clients too.
                drop(
                    timeout_at(deadline.min(Instant::now() + FIRST_CHECK_WAIT), running.wait_for(is_checked))
                        .await,
                );
                return pending_generations(&running.borrow(), &healthy, &hello.serving).map(drop);
            }
            if Instant::now() >= deadline {
                bail!("not ready after {} s: {}", PREPARE_TIMEOUT.as_secs(), waiting.join("; "));
            }
            if Instant::now() < recheck_at {
                drop(timeout_at(deadline.min(recheck_at), running.changed()).await);
                continue;
            }
            let generations = unready_generations(&running.borrow(), &healthy);
            if !generations.is_empty() {
                channel.send(&ChildMessage::Unready { generations })?;
                let failing: BTreeSet<String> = channel.receive()?;
                hello.well.retain(|key| !failing.contains(key));
            }
            recheck_at = Instant::now() + RECHECK_INTERVAL;
        }
    };
    // Cancel-safe: the next agent starts from the proxy's actual state.
    tokio::select! {
        ready = ready => ready,
        ended = agent.run(CancellationToken::new()) => ended.context("failed to prepare the apps"),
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

/// During a binary upgrade, lists the app configuration versions (generations) that are healthy in the old process but
/// not yet ready in the new one. Fails if the new process has rejected one of them, or any that is `serving`.
fn pending_generations(
    running: &RunningState,
    healthy: &BTreeSet<&str>,
    serving: &BTreeSet<String>,
) -> anyhow::Result<Vec<String>> {
    let mut waiting = Vec::new();
    let mut known = BTreeSet::new();
    let refuses =
        |target: &TargetReport| target.endpoints == 1 && target.failure == Some(TargetFailure::Refused);
    for ((app, generation), report) in &running.generations {
        let key = format!("{app}/{generation}");
        let is_lost = report.readiness == Readiness::Rejected && serving.contains(&key);
        if !is_lost && !healthy.contains(key.as_str()) {
            continue;
        }
        match report.readiness {
            Readiness::Ready | Readiness::Serving => {}
            // The old process has yet to notice this. Any other failure may be the fault of the new one.
            Readiness::Preparing if !report.targets.is_empty() && report.targets.iter().all(refuses) => {}
            Readiness::Rejected => bail!("generation {generation} of {app} cannot run: {}", report.detail()),
            Readiness::Preparing | Readiness::Draining | Readiness::Removed => {
                waiting.push(format!("generation {generation} of {app}: {}", report.detail()));
            }
        }
        known.insert(key);
    }
    waiting.extend(
        healthy.iter().filter(|key| !known.contains(**key)).map(|key| format!("{key} is not prepared")),
    );
    Ok(waiting)
}

/// Lists those of `healthy` that are loaded, and wait for their targets or probes.
fn unready_generations(running: &RunningState, healthy: &BTreeSet<&str>) -> BTreeSet<String> {
    let unready = running.generations.iter().filter(|(_, report)| {
        report.readiness == Readiness::Preparing && !(report.targets.is_empty() && report.probes.is_empty())
    });
    let keys = unready.map(|((app, generation), _)| format!("{app}/{generation}"));
    keys.filter(|key| healthy.contains(key.as_str())).collect()
}

/// Returns a copy of the cluster state in which this node is only assigned to load its app configurations, not to serve
/// traffic with them. The new process of a binary upgrade uses it while the old process is still serving.
fn prepare_only(fleet: &Fleet, me: NodeId) -> Fleet {
    let mut fleet = fleet.clone();
    // Ports for ACME challenges are opened by the agent that serves, which also closes them again.
    fleet.orders.clear();
    fleet.domains = Default::default();
    // A node that the leader has given up would serve apps that it is not assigned.
    fleet.absences.clear();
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

/// Makes the new process of a binary upgrade exit when the supervisor exits. The supervisor is the node's original
/// process, which stays running to forward signals.
///
/// This uses the parent-death signal, which works only for a direct child. The new process may start as a grandchild of
/// the supervisor, so it first waits until it has been reparented to the supervisor.
pub(crate) async fn exit_with_supervisor(supervisor: Pid) -> anyhow::Result<()> {
    while getppid() != supervisor {
        // Signal 0 only checks that the process exists.
        kill(supervisor, None).context("failed to find the supervisor process")?;
        sleep(PARENT_POLL_INTERVAL).await;
    }
    set_pdeathsig(Signal::SIGKILL).context("failed to set the parent-death signal")?;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::GenerationId;

    use super::*;
    use crate::{cluster::observed::Resolution, testing};

    #[test]
    fn a_reload_must_load_an_unhealthy_app_but_does_not_wait_for_it() {
        let key = (AppName::parse("web").unwrap(), GenerationId(1));
        for (readiness, serving, expected) in [
            (Readiness::Preparing, "web/1", Some(0)),
            (Readiness::Rejected, "web/1", None),
            (Readiness::Rejected, "web/0", Some(0)),
        ] {
            let mut running = RunningState::default();
            running
                .generations
                .insert(key.clone(), Arc::new(testing::report(&Fleet::default(), &key, readiness)));
            let waiting = pending_generations(&running, &BTreeSet::new(), &[serving.to_owned()].into());
            assert_eq!(waiting.ok().map(|waiting| waiting.len()), expected, "{serving}");
        }
    }

    #[test]
    fn a_reload_does_not_wait_for_targets_that_all_refuse_connections() {
        let target = |failure: &Option<TargetFailure>| TargetReport {
            target: "a:1".to_owned(),
            dependency: flotilla_proxy::Dependency::Pool("default".into()),
            resolution: Resolution::Resolved,
            endpoints: 1,
            available: 0,
            ejected: 0,
            failing: 0,
            terminating: 0,
            addresses: Vec::new(),
            failing_since_ms: 0,
            failure: failure.clone(),
        };
        let (key, refused) =
            ((AppName::parse("web").unwrap(), GenerationId(1)), Some(TargetFailure::Refused));
        for (details, expected) in [
            (vec![refused.clone()], 0),
            (vec![refused, None], 1),
            (vec![testing::failure("timed out")], 1),
            (vec![], 1),
        ] {
            let mut report = testing::report(&Fleet::default(), &key, Readiness::Preparing);
            report.targets = details.iter().map(target).collect();
            let mut running = RunningState::default();
            running.generations.insert(key.clone(), Arc::new(report));
            let waiting =
                pending_generations(&running, &BTreeSet::from(["web/1"]), &BTreeSet::new()).unwrap();
            assert_eq!(waiting.len(), expected, "{details:?}");
        }
    }
}

//! Tells the leader what runs on this node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_proxy::{GenerationStats, Proxy};
use flotilla_raft_store::{Fleet, GenerationId, NodeId, RolloutState};
use flotilla_spec::AppName;
use prost::Message as _;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{Key, Running, records::keep};
use crate::{
    announce, convert, extensions,
    load::{Meter, per_minute},
    peer::lane::{Lane, transfer_time},
    replica::Replica,
    reports::{Report, Told},
    rollout::observed::{Before, Generations},
};

/// Reports to the leader what runs here: at every heartbeat, and at once after a change.
pub(crate) async fn report(
    replica: Arc<Replica>,
    mut running: watch::Receiver<Running>,
    proxy: Proxy,
    stopping: CancellationToken,
) -> anyhow::Result<()> {
    let mut metrics = replica.raft.metrics();
    let mut heartbeat = tokio::time::interval(replica.heartbeat);
    heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let incarnation = replica.incarnation;
    let mut meter = Meter::start();
    let mut sequence = 0;
    let mut told_stopping = false;
    let mut agents = replica.agents.changes();
    // The last report that the leader has; a new leader has none yet.
    let mut told: Option<Acknowledged> = None;
    let mut compared = Compared::default();
    let mut load = Arc::new(meter.measure(&proxy));
    let mut store_bytes = 0;
    loop {
        let Running { applied, generations, .. } = running.borrow_and_update().clone();
        let leader = metrics.borrow_and_update().current_leader;
        // The leader must not count on a node that refuses its entries.
        if let Some(leader) = leader.filter(|_| !replica.consistency.is_stale()) {
            sequence += 1;
            let known = told.take().filter(|told| told.by == leader);
            let report = Report {
                sequence,
                incarnation,
                applied,
                connections: proxy.connections(),
                store_bytes,
                load: load.clone(),
                stopping: stopping.is_cancelled(),
                disk: replica.disk(),
                told_drain: replica.agents.told_drain(&replica.standings.borrow(), Instant::now()),
                extensions: extensions::names(),
                tallies: compared.tallies(&replica.fleet(), &proxy),
                before: compared.before(replica.me(), &meter, &proxy),
                generations: known
                    .map_or_else(|| Told::Whole(generations.clone()), |known| known.told(&generations)),
            };
            let taken = tokio::select! {
                biased;
                taken = send(&replica, leader, report) => taken?,
                // The report is given up: the next leader needs a whole one, and now.
                changed = leader_changed(&mut metrics, Some(leader)) => changed.map(|()| None)?,
            };
            told = taken.map(|Taken { takes_changes }| Acknowledged {
                by: leader,
                sequence,
                generations,
                takes_changes,
            });
        }
        // Cancel-safe: watch channels and intervals remember.
        tokio::select! {
            changed = running.changed() => changed?,
            changed = leader_changed(&mut metrics, leader) => changed?,
            () = stopping.cancelled(), if !told_stopping => {}
            changed = agents.changed() => changed?,
            // Measurements that look at everything are made only now and then.
            _ = heartbeat.tick() => {
                load = Arc::new(meter.measure(&proxy));
                store_bytes = replica.store.size_bytes().unwrap_or(0);
            }
        }
        told_stopping = stopping.is_cancelled();
    }
}

/// The last report that a leader confirmed.
struct Acknowledged {
    by: NodeId,
    sequence: u64,
    generations: Generations,
    takes_changes: bool,
}

impl Acknowledged {
    fn told(&self, now: &Generations) -> Told {
        match Told::since(self.sequence, &self.generations, now) {
            Told::Since { .. } | Told::Whole(_) if !self.takes_changes => Told::Whole(now.clone()),
            told => told,
        }
    }
}

/// The rollouts in which two generations are compared.
#[derive(Default)]
struct Compared {
    fleet: Arc<Fleet>,
    of_apps: BTreeMap<AppName, [Key; 2]>,
    /// When this process first knew each generation that serves or should serve.
    known: BTreeMap<Key, Instant>,
    /// The share that each newer generation has here, and the load of the app before it had that share.
    before: BTreeMap<Key, (u8, Before)>,
}

impl Compared {
    fn tallies(&mut self, fleet: &Arc<Fleet>, proxy: &Proxy) -> BTreeMap<Key, GenerationStats> {
        for app in fleet.apps_changed_since(&self.fleet) {
            self.know(fleet, &app);
            match compared(fleet, &app) {
                Some(keys) => drop(self.of_apps.insert(app, keys)),
                None => drop(self.of_apps.remove(&app)),
            }
        }
        self.fleet = fleet.clone();
        let tally = |key: &Key| Some((key.clone(), proxy.generation_stats(key.0.as_str(), key.1.0)?));
        self.of_apps.values().flatten().filter_map(tally).collect()
    }

    fn know(&mut self, fleet: &Fleet, app: &AppName) {
        let record = fleet.apps.get(app);
        let now: Vec<GenerationId> =
            record.into_iter().flat_map(|record| record.serving.into_iter().chain([record.wanted])).collect();
        keep(&mut self.known, &[app.clone()].into(), |key, _| now.contains(&key.1));
        for generation in now {
            self.known.entry((app.clone(), generation)).or_insert_with(Instant::now);
        }
    }

    /// Load of each app on this node before its newer generation took the share that it has now.
    fn before(&mut self, me: NodeId, meter: &Meter, proxy: &Proxy) -> BTreeMap<Key, Before> {
        let mut told = BTreeMap::new();
        for [from, to] in self.of_apps.values() {
            let share = self.fleet.traffic(me, &to.0).map_or(0, |traffic| traffic.share_of(to.1));
            let known = self.before.get(to).copied().filter(|(of, _)| *of == share && share > 0);
            let (_, before) = known.unwrap_or_else(|| {
                let served = self.known.get(from).map_or(Duration::ZERO, Instant::elapsed);
                let rejected =
                    proxy.generation_stats(from.0.as_str(), from.1.0).map_or(0, |tally| tally.rejected);
                (share, Before { rejected: per_minute(rejected, served), ..meter.lately(&to.0) })
            });
            told.insert(to.clone(), (share, before));
        }
        self.before = told;
        self.before.iter().map(|(key, (_, before))| (key.clone(), *before)).collect()
    }
}

fn compared(fleet: &Fleet, app: &AppName) -> Option<[Key; 2]> {
    let (to, rollout) = fleet.newest_rollout(app)?;
    let from = rollout.from.filter(|_| rollout.state == RolloutState::Progressing)?;
    let bakes = fleet.generation(app, to).is_ok_and(|to| !to.spec.rollout.min_healthy.is_zero());
    bakes.then(|| [(app.clone(), from), (app.clone(), to)])
}

async fn leader_changed<N: openraft::Node>(
    metrics: &mut watch::Receiver<openraft::RaftMetrics<NodeId, N>>,
    known: Option<NodeId>,
) -> anyhow::Result<()> {
    metrics.wait_for(|metrics| metrics.current_leader != known).await?;
    Ok(())
}

/// Confirms that the leader knows all that the report says.
struct Taken {
    takes_changes: bool,
}

/// Sends a report to the leader. An error means that this process has to end.
async fn send(replica: &Replica, leader: NodeId, report: Report) -> anyhow::Result<Option<Taken>> {
    let stopping = report.stopping;
    if leader == replica.me() {
        let accepted = replica.reports.insert(leader, report, Instant::now());
        replica.let_go.send_replace(stopping && accepted && replica.is_let_go(leader));
        return Ok(accepted.then_some(Taken { takes_changes: true }));
    }
    let request = convert::report_to_pb(&report, replica.peers.envelope(leader));
    let bytes = request.encoded_len();
    let Ok(mut client) = replica.peers.client_on(leader, Lane::for_bytes(bytes)) else { return Ok(None) };
    // After a report that was given up comes a whole one, which is no smaller.
    let within = replica.heartbeat * 2 + transfer_time(bytes as u64);
    Ok(match tokio::time::timeout(within, client.report(request)).await {
        Ok(Ok(reply)) => {
            let reply = reply.into_inner();
            anyhow::ensure!(!reply.is_double, announce::double(replica));
            if !reply.lacks_quorum {
                replica.hears_leader();
            }
            replica.let_go.send_replace(reply.let_go);
            replica.progress.remember(reply.reached);
            reply.accepted.then_some(Taken { takes_changes: reply.takes_changes })
        }
        Ok(Err(status)) => {
            debug!(%leader, error = %status, "report not taken");
            None
        }
        Err(_) => None,
    })
}

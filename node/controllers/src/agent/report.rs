//! Sends this node's status reports to the leader, with the state of the apps that it runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_api::v1::{CanvassRequest, OldProcess};
use flotilla_node_core::migration;
use flotilla_proxy::{GenerationStats, Proxy};
use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use super::{GenerationKey, state::retain_for_apps};
use crate::{
    agent::{extensions, load::LoadMeter},
    balancer::Balancers,
    cluster::{
        convert,
        observed::{Advice, Generations, NodeLoad, RunningState, delta},
        reports::{GenerationReports, Report, Reports},
    },
    pace,
    raft::{
        elections::is_voter,
        peer::channel::{PeerChannel, response_timeout},
        replica::Replica,
    },
};

/// How often a node measures the size of its store on disk, which takes a walk through the directory.
const STORE_SIZE_INTERVAL: Duration = Duration::from_secs(10);
/// The recent traffic of a generation spans at least this time and this many requests, if it has had them.
const MARK_INTERVAL: Duration = Duration::from_secs(10);
const MARK_REQUESTS_MIN: u64 = 20;
/// Traffic that has left a node is forgotten after twice this time.
const MARK_AGE_MAX: Duration = Duration::from_secs(600);
/// How many members a node without a leader queries at once: the voters that it knows, and some that may have become one.
const SEARCHED_PEERS_MAX: usize = 8;

/// Sends this node's status report to the leader at every heartbeat interval, and immediately after a change.
/// `old_processes` is `None` until those of a reload have been counted.
pub async fn report(
    replica: Arc<Replica>,
    reports: Arc<Reports>,
    balancers: Arc<Balancers>,
    mut running: watch::Receiver<RunningState>,
    proxy: Proxy,
    old_processes: watch::Receiver<Option<Vec<OldProcess>>>,
    stopping: CancellationToken,
) -> anyhow::Result<()> {
    let mut metrics = replica.raft.metrics();
    let mut heartbeat = tokio::time::interval(replica.heartbeat);
    heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let incarnation = replica.incarnation;
    let mut meter = LoadMeter::start();
    let mut sequence = 0;
    let mut reported_stopping = false;
    let mut reported_wish = false;
    // The last report that the leader acknowledged; a new leader has none yet.
    let mut last_ack: Option<AckedReport> = None;
    let mut first_report: Option<(NodeId, Instant)> = None;
    let mut comparisons = RolloutComparisons::default();
    let measure = |meter: &mut LoadMeter| {
        let load = meter.measure(&proxy);
        // Workers that have exited make no progress either.
        Arc::new(NodeLoad {
            is_stalled: load.is_stalled && !stopping.is_cancelled(),
            old_processes: old_processes.borrow().clone().unwrap_or_default(),
            ..load
        })
    };
    let mut load = measure(&mut meter);
    let (mut store_bytes, mut store_size_due) = (0, Instant::now());
    loop {
        let known = metrics.borrow_and_update().current_leader;
        // Cancel-safe: the search changes nothing, and a watch channel keeps its state.
        let leader = tokio::select! {
            biased;
            leader = find_leader(&replica, first_report.map(|(to, _)| to)) => leader,
            Ok(()) = leader_changed(&mut metrics, known) => continue,
        };
        first_report.take_if(|(to, _)| Some(*to) != leader);
        let state = running.borrow_and_update().clone();
        let rotation = balancers.local.rotation(&state);
        let RunningState { applied, generations, .. } = state;
        // The leader must not rely on a node that rejects its log entries.
        if let Some(leader) = leader.or(known).filter(|_| !replica.consistency.is_stale()) {
            sequence += 1;
            let reported_for = first_report.get_or_insert_with(|| (leader, Instant::now())).1.elapsed();
            let previous = last_ack.take().filter(|last_ack| last_ack.acked_by == leader);
            // Until they are counted, a drain must not take the old processes for empty.
            let old_connections =
                old_processes.borrow().as_ref().map_or(1, |all| all.iter().map(|old| old.connections).sum());
            let report = Report {
                sequence,
                incarnation,
                applied,
                connections: proxy.connections() + old_connections,
                store_bytes,
                load: load.clone(),
                stopping: stopping.is_cancelled(),
                disk: replica.disk(),
                rotation,
                extensions: extensions::names(),
                stats: comparisons.generation_stats(replica.me(), &replica.fleet(), &proxy),
                generations: previous.map_or_else(
                    || GenerationReports::Full(generations.clone()),
                    |previous| {
                        GenerationReports::diff(previous.sequence, &previous.generations, &generations)
                    },
                ),
            };
            let is_acked = tokio::select! {
                biased;
                ack = send(&replica, &reports, &balancers, leader, report, reported_for) => ack?,
                // Abandon the report: the new leader needs a full one immediately.
                changed = leader_changed(&mut metrics, known) => changed.map(|()| false)?,
            };
            last_ack = is_acked.then_some(AckedReport { acked_by: leader, sequence, generations });
        }
        // Cancel-safe: watch channels and intervals keep their state.
        tokio::select! {
            changed = running.changed() => changed?,
            changed = leader_changed(&mut metrics, known) => changed?,
            () = stopping.cancelled(), if !reported_stopping => {}
            () = balancers.local.wants_to_stop.cancelled(), if !reported_wish => reported_wish = true,
            // Expensive measurements are taken only once per heartbeat.
            _ = heartbeat.tick() => {
                load = measure(&mut meter);
                comparisons.mark_recent(&load, &proxy);
                if Instant::now() >= store_size_due {
                    store_bytes = replica.store.size_bytes().unwrap_or(0);
                    store_size_due = Instant::now() + STORE_SIZE_INTERVAL;
                }
            }
        }
        reported_stopping = stopping.is_cancelled();
    }
}

/// The last status report of this node that a leader acknowledged.
struct AckedReport {
    acked_by: NodeId,
    sequence: u64,
    generations: Generations,
}

/// Tracks the rollouts in which this node compares the traffic statistics of the old and the new generation.
#[derive(Default)]
struct RolloutComparisons {
    fleet: Arc<Fleet>,
    pairs: BTreeMap<AppName, [GenerationKey; 2]>,
    /// Two earlier readings of the counters of each serving generation, older first, and the time of the newer. A rollout
    /// gets the traffic since the older one, to compare with what the stable version does now, and not with its whole life.
    marks: BTreeMap<GenerationKey, ([GenerationStats; 2], Instant)>,
    marked_at: Option<Instant>,
}

impl RolloutComparisons {
    /// Both generations are measured against the latency limit of the candidate.
    fn read(&self, app: &AppName, generation: GenerationId, proxy: &Proxy) -> Option<GenerationStats> {
        let limiting = self.pairs.get(app).map_or(generation, |[_, candidate]| candidate.1);
        proxy.rollout_stats(
            app.as_str(),
            generation.0,
            self.fleet.generation(app, limiting).ok()?.spec.rollout.abort_on.p99,
        )
    }

    fn mark_recent(&mut self, load: &NodeLoad, proxy: &Proxy) {
        if self.marked_at.is_some_and(|at| at.elapsed() < MARK_INTERVAL) {
            return;
        }
        self.marked_at = Some(Instant::now());
        let busy = load.apps.iter().filter(|(_, load)| load.requests_per_second > 0);
        let mut apps = BTreeSet::from_iter(self.marks.keys().map(|(app, _)| app.clone()));
        apps.extend(busy.map(|(app, _)| app.clone()));
        // During a rollout, the leader subtracts one reading from another.
        for app in apps.iter().filter(|app| !self.pairs.contains_key(*app)) {
            let Some(serving) = self.fleet.apps.get(app).and_then(|record| record.serving) else { continue };
            let Some(now) = self.read(app, serving, proxy) else { continue };
            let ([older, newer], at) = self
                .marks
                .entry((app.clone(), serving))
                .or_insert_with(|| (Default::default(), Instant::now()));
            if now.requests.abs_diff(newer.requests) >= MARK_REQUESTS_MIN || at.elapsed() >= MARK_AGE_MAX {
                (*older, *at) = (std::mem::replace(newer, now), Instant::now());
            }
        }
    }

    fn generation_stats(
        &mut self,
        me: NodeId,
        fleet: &Arc<Fleet>,
        proxy: &Proxy,
    ) -> BTreeMap<GenerationKey, GenerationStats> {
        for app in fleet.apps_changed_on(me, &self.fleet) {
            let stable = fleet.apps.get(&app).and_then(|record| record.serving);
            retain_for_apps(&mut self.marks, &[app.clone()].into(), |key, _| Some(key.1) == stable);
            match pace::gated_generations(fleet, &app) {
                Some(ids) => drop(self.pairs.insert(app.clone(), ids.map(|id| (app.clone(), id)))),
                None => drop(self.pairs.remove(&app)),
            }
        }
        self.fleet = fleet.clone();
        let tally = |key: &GenerationKey| {
            let total = self.read(&key.0, key.1, proxy)?;
            Some((
                key.clone(),
                self.marks.get(key).map_or(total.clone(), |([older, _], _)| delta(&total, older)),
            ))
        };
        self.pairs.values().flatten().filter_map(tally).collect()
    }
}

/// Queries the other members if Raft has no leader, because a node that no entries reach must still learn that it is behind.
async fn find_leader(replica: &Replica, last: Option<NodeId>) -> Option<NodeId> {
    if let Some(leader) = replica.leader() {
        return Some(leader);
    }
    let mut nodes = Vec::from_iter(replica.fleet().current_members().map(|(node, _)| node));
    nodes.retain(|node| *node != replica.me());
    nodes.sort_by_cached_key(|node| (Some(*node) != last, !is_voter(replica, *node), rand::random::<u32>()));
    nodes.truncate(SEARCHED_PEERS_MAX);
    let query = |node: NodeId| async move {
        let request = CanvassRequest { envelope: replica.peers.envelope(node), last_log_id: None };
        let mut client = replica.peers.client_on(node, PeerChannel::Forwarded).ok()?;
        let reply = tokio::time::timeout(replica.heartbeat, client.canvass(request)).await.ok()?.ok()?;
        reply.into_inner().leads.then_some(node)
    };
    let queries: FuturesUnordered<_> = nodes.into_iter().map(query).collect();
    queries.filter_map(std::future::ready).next().await
}

async fn leader_changed<N: openraft::Node>(
    metrics: &mut watch::Receiver<openraft::RaftMetrics<NodeId, N>>,
    previous: Option<NodeId>,
) -> anyhow::Result<()> {
    metrics.wait_for(|metrics| metrics.current_leader != previous).await?;
    Ok(())
}

/// Sends this node's status report to the leader and returns whether the leader has stored all of it. An error
/// means that this process must exit.
async fn send(
    replica: &Replica,
    reports: &Reports,
    balancers: &Balancers,
    leader: NodeId,
    report: Report,
    reported_for: Duration,
) -> anyhow::Result<bool> {
    let (stopping, wants_to_stop) = (report.stopping, report.rotation.wants_to_stop);
    // A node that cannot store what it has missed would wait for it in vain.
    let index_max = if report.disk.is_unwritable { report.applied } else { u64::MAX };
    let timeout = replica.liveness.timeout;
    // A leader without a quorum may be cut off together with this node.
    let record_reply = |index: u64, mut advice: Advice, has_quorum: bool| {
        advice.replaced.take_if(|_| !has_quorum);
        balancers.local.record_reply(index.min(index_max), advice, timeout);
    };
    if leader == replica.me() {
        let rotation = report.rotation.clone();
        let accepted = reports.insert(leader, report, Instant::now());
        let has_quorum = replica.has_quorum();
        record_reply(replica.fleet().index, balancers.advice(leader, &rotation), has_quorum);
        if has_quorum {
            balancers.local.record_leader(replica.heartbeat);
        }
        balancers.drained.send_replace(stopping && accepted && balancers.have_drained(leader));
        let blockers = balancers.stop_blockers_of(leader, wants_to_stop && !stopping);
        balancers.stop_blockers.send_replace((accepted && wants_to_stop && has_quorum).then_some(blockers));
        return Ok(accepted);
    }
    let request = convert::report_to_pb(&report, replica.peers.envelope(leader));
    let bytes = request.encoded_len();
    let Ok(mut client) = replica.peers.client_on(leader, PeerChannel::for_bytes(bytes)) else {
        return Ok(false);
    };
    let time_limit = response_timeout(replica.heartbeat, bytes);
    let sent_at = Instant::now();
    Ok(match tokio::time::timeout(time_limit, client.report(request)).await {
        Ok(Ok(reply)) => {
            let reply = reply.into_inner();
            anyhow::ensure!(!reply.is_double, replica.duplicate_identity_error());
            if let Err(err) = migration::check_report_reply(&reply) {
                if reported_for < timeout {
                    error!(%leader, error = %err, "refusing the leader's reply");
                }
                return Ok(false);
            }
            if !reply.lacks_quorum {
                replica.record_report_ack(sent_at);
            }
            if reply.leader == 0 {
                let advice = convert::advice(reply.advice.unwrap_or_default()).unwrap_or_default();
                record_reply(reply.applied, advice, reply.can_commit);
            }
            if reply.can_commit {
                balancers.local.record_leader(replica.heartbeat);
            }
            balancers.drained.send_replace(reply.let_go);
            let is_decided = wants_to_stop && reply.accepted && reply.can_commit;
            balancers.stop_blockers.send_replace(is_decided.then_some(reply.stop_blockers));
            replica.progress.merge(reply.reached);
            reply.accepted
        }
        Ok(Err(status)) => {
            debug!(%leader, error = %status, "failed to send the report to the leader");
            // A node that cannot apply its removal would otherwise learn of it only after the advice has expired.
            if status.code() == tonic::Code::PermissionDenied {
                replica.consistency.wake.notify_one();
            }
            false
        }
        Err(_) => false,
    })
}

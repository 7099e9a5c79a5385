//! The tasks with which one process takes part in enforcing fleet-wide rate and concurrency limits. They select the
//! aggregator (the process that sums all nodes' usage), report to it, and act as the aggregator if this process is
//! selected.
//!
//! The network transport is passed in, so that simulation tests can run the same code.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_proxy::shared_limits::{Extent, MINOR_REPORT_INTERVAL, REPORT_INTERVAL, SharedLimits};
use flotilla_raft_store::NodeId;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::info;

use super::{
    aggregator::{Aggregator, Forward, REPLY_TIMEOUT},
    election,
    membership::{Membership, count},
    message::{Body, Candidate, NodeReport, Process, Request, Response},
};

/// Interval at which a node with no usage to report sends a heartbeat to the node that adds up all nodes' usage of
/// cluster-wide rate and concurrency limits.
const HEARTBEAT: Duration = Duration::from_millis(300);
/// How long a node waits for its peers' responses when it selects the aggregator, the node that sums the usage of
/// cluster-wide limits. Also the interval at which the aggregator polls the nodes that send it no usage reports.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const URGENT_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The number of waiting requests at which this node starts to batch its usage reports for fleet-wide rate limits. If
/// this many requests wait for the same reply from the node that coordinates the limits, reports are sent at least
/// [`BUSY_REPORT_SPACING`] apart.
const BUSY_WAITING_MIN: usize = 4;
/// Minimum time between two usage reports of a busy node to the node that aggregates fleet-wide limits. A report costs
/// far more CPU time than a request, so the requests that wait for a decision are collected for this long.
const BUSY_REPORT_SPACING: Duration = Duration::from_millis(1);

/// One node process's state in the protocol that shares rate and concurrency limits across the cluster.
pub struct Participant {
    me: Process,
    shared: Arc<SharedLimits>,
    started: Instant,
    membership: watch::Sender<Arc<Membership>>,
    /// The node process that aggregates cluster-wide limits, to which this process reports its usage; `None` while none
    /// is selected.
    selection: watch::Sender<Option<Selection>>,
    aggregator: Mutex<Aggregator>,
    sequence: AtomicU64,
    has_state: AtomicBool,
    is_leaving: AtomicBool,
    /// Signals that a new aggregator (the node that sums the usage of fleet-wide limits) must be selected, because the
    /// current one has failed or stepped down.
    select_again: Notify,
    /// Signals that the number of permits allocated to this process under a cluster-wide concurrency limit has changed.
    leases_changed: Notify,
    /// Wakes the task that notifies other nodes when their allocated permits of a fleet-wide concurrency limit have
    /// changed. It is used only while this process allocates the permits.
    has_urgent: Notify,
    /// Signals that this process, as the aggregator of cluster-wide rate limits, has modified buckets that must be
    /// replicated to another node.
    has_copies: Notify,
}

#[derive(Clone, Debug)]
struct Selection {
    aggregator: Process,
    /// The nodes that were reachable when this process selected the node that aggregates usage of cluster-wide limits.
    reachable: BTreeSet<NodeId>,
    /// Whether it already acted as the aggregator. If so, this process stops probing until it sees it step down.
    was_acting: bool,
}

impl Participant {
    pub fn new(me: Process, shared: Arc<SharedLimits>) -> Self {
        Self {
            me,
            shared,
            started: Instant::now(),
            membership: watch::Sender::default(),
            selection: watch::Sender::default(),
            aggregator: Mutex::default(),
            sequence: AtomicU64::new(0),
            has_state: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            select_again: Notify::new(),
            leases_changed: Notify::new(),
            has_urgent: Notify::new(),
            has_copies: Notify::new(),
        }
    }

    /// Sets the nodes that enforce fleet-wide rate and concurrency limits together, in the cluster with the id
    /// `cluster`. No usage data is sent between them while no app has such a limit.
    pub fn set_membership(&self, cluster: &str, membership: Membership) {
        self.shared.set_group(cluster, count(membership.members.len()));
        if **self.membership.borrow() != membership {
            self.membership.send_replace(Arc::new(membership));
        }
    }

    /// Sets whether this process is shutting down, and must therefore not be chosen to aggregate all nodes' usage of
    /// cluster-wide rate and concurrency limits.
    pub fn set_leaving(&self, is_leaving: bool) {
        if self.is_leaving.swap(is_leaving, Relaxed) != is_leaving {
            self.select_again.notify_one();
        }
    }

    /// Returns the node that this process has selected as the aggregator of fleet-wide limits.
    pub fn aggregator(&self) -> Option<NodeId> {
        self.selection.borrow().as_ref().map(|selection| selection.aggregator.node)
    }

    /// Returns the nodes that report their usage of cluster-wide limits to this process. The set is empty unless this
    /// process acts as the aggregator, which sums all nodes' usage.
    pub fn followers(&self) -> BTreeSet<NodeId> {
        if self.is_aggregator() { self.state().followers() } else { BTreeSet::new() }
    }

    /// Handles a message about cluster-wide rate and concurrency limits from another node or from this one.
    pub fn handle(&self, Request { from, body }: Request) -> Response {
        let mut reply = None;
        match body {
            Body::Probe => {}
            Body::PermitsInUse(in_use) => {
                self.has_state.store(true, Relaxed);
                self.state().predecessor = Some((from, in_use));
            }
            Body::LeasesChanged => self.leases_changed.notify_one(),
            Body::Copy(copy) => {
                let forward = if self.is_aggregator() { Forward::Yes } else { Forward::No };
                self.has_state.store(true, Relaxed);
                self.state().rates.merge(&copy, forward, self.shared.stall(), self.started.elapsed());
            }
            Body::Report(report) => {
                let (membership, mut state) = (self.membership.borrow().clone(), self.state());
                reply = state.handle(from, report, &membership, self.started.elapsed());
                if state.has_urgent() {
                    self.has_urgent.notify_one();
                }
                if state.rates.has_changes() {
                    self.has_copies.notify_one();
                }
            }
        }
        Response { candidate: self.candidate(), reply }
    }

    /// Drops the buckets of a deleted app, so that a new one with its name does not inherit them.
    pub(super) fn forget(&self, app: &str) {
        self.state().rates.forget(app);
    }

    /// Exchanges the state of fleet-wide limits with the other nodes whenever an app has such limits, until the future
    /// is dropped. The callback `send` delivers a message to another node, and returns `None` if that fails.
    pub async fn run<F: Future<Output = Option<Response>>>(&self, send: impl Fn(NodeId, Request) -> F) {
        let tasks = Tasks { node: self, send };
        let mut membership = self.membership.subscribe();
        while membership.wait_for(|membership| !membership.apps.is_empty()).await.is_ok() {
            // Cancel-safe: an interrupted report counts as lost, and the other tasks keep no state of their own.
            tokio::select! {
                biased;
                () = async { drop(membership.wait_for(|membership| membership.apps.is_empty()).await) } => {}
                () = tasks.select_aggregator() => {}
                () = tasks.report() => {}
                () = tasks.notify_holders() => {}
                () = tasks.copy_buckets() => {}
                () = tasks.copy_permits_in_use() => {}
            }
            self.selection.send_replace(None);
            *self.state() = Aggregator::default();
        }
    }

    fn is_aggregator(&self) -> bool {
        self.selection.borrow().as_ref().is_some_and(|selection| selection.aggregator == self.me)
    }

    fn candidate(&self) -> Candidate {
        let is_leaving = self.is_leaving.load(Relaxed);
        let followers = if self.is_aggregator() && !is_leaving { self.followers().len().max(1) } else { 0 };
        Candidate {
            process: self.me,
            followers: count(followers),
            has_state: self.has_state.load(Relaxed),
            is_leaving,
        }
    }

    fn state(&self) -> MutexGuard<'_, Aggregator> {
        self.aggregator.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The background loops with which one process shares fleet-wide rate and concurrency limits with other nodes, and the
/// function that sends their messages.
struct Tasks<'a, S> {
    node: &'a Participant,
    send: S,
}

impl<F: Future<Output = Option<Response>>, S: Fn(NodeId, Request) -> F> Tasks<'_, S> {
    /// Repeatedly selects the aggregator, the node that sums all nodes' usage of cluster-wide rate and concurrency
    /// limits.
    ///
    /// While this node is the aggregator, it keeps querying the nodes that send it no usage reports. This detects a
    /// competing aggregator that has been selected by more nodes than this one.
    async fn select_aggregator(&self) {
        let node = self.node;
        let mut last = None;
        loop {
            let started = Instant::now();
            node.state().expire(node.started.elapsed());
            if let Some(other) = last.filter(|last| *last != node.me) {
                node.state().await_report_of(other, node.started.elapsed());
            }
            let is_leaving = node.is_leaving.load(Relaxed);
            let mut reachable = if is_leaving { BTreeSet::new() } else { node.followers() };
            let others = self.probe(&reachable).await;
            reachable.extend(others.iter().map(|other| other.process.node));
            let best = election::select(node.candidate(), &others);
            let membership = node.membership.borrow().clone();
            // A link may be blocked in one direction, so this counts the nodes that respond, not those that report.
            let has_reached_majority = best.followers as usize * 2 >= membership.running()
                || membership.allows_whole_rate(&(&reachable | &[node.me.node].into()));
            node.state().record_probe(has_reached_majority);
            last = Some(best.process);
            node.selection.send_if_modified(|selection| {
                let is_new = selection.as_ref().is_none_or(|selection| selection.aggregator != best.process);
                if is_new {
                    info!(aggregator = %best.process.node, reachable = ?reachable, "selected the aggregator of fleet-wide limits");
                    node.has_state.fetch_or(best.process == node.me, Relaxed);
                    node.has_copies.notify_one();
                }
                *selection = Some(Selection { aggregator: best.process, reachable, was_acting: best.followers > 0 });
                is_new
            });
            // The new process of an upgrade must soon know the permits in use here, and none are granted in doubt.
            let is_urgent = is_leaving || !node.state().knows_its_side();
            let interval = if is_urgent { URGENT_PROBE_INTERVAL } else { PROBE_TIMEOUT };
            // Cancel-safe: a notification that is not consumed stays pending.
            tokio::select! {
                biased;
                () = sleep(interval), if best.process == node.me || best.followers == 0 => {}
                () = node.select_again.notified() => sleep_until(started + REPORT_INTERVAL).await,
            }
        }
    }

    /// Queries all cluster members except those in `skipped` to find the aggregator, the node that sums all nodes'
    /// usage of fleet-wide limits. Returns early once it finds one to which most members send their usage.
    async fn probe(&self, skipped: &BTreeSet<NodeId>) -> Vec<Candidate> {
        let node = self.node;
        let members = node.membership.borrow().members.clone();
        // In the old process of an upgrade, this node's own address leads to the new process.
        let is_other = |member: &&NodeId| **member != node.me.node || node.is_leaving.load(Relaxed);
        let probe = |&member: &NodeId| {
            let request = (self.send)(member, Request { from: node.me, body: Body::Probe });
            async move { (member, timeout(PROBE_TIMEOUT, request).await) }
        };
        let mut probes: FuturesUnordered<_> =
            members.difference(skipped).filter(is_other).map(probe).collect();
        let mut found = Vec::new();
        while let Some((member, response)) = probes.next().await {
            if matches!(response, Ok(None)) {
                node.state().mark_dead(member);
            }
            let Ok(Some(Response { candidate, .. })) = response else { continue };
            found.push(candidate);
            if candidate.followers as usize * 2 > members.len() {
                break;
            }
        }
        found
    }

    /// Sends this process's usage of fleet-wide rate and concurrency limits to the node selected to aggregate all
    /// nodes' usage, and applies that node's replies.
    async fn report(&self) {
        let node = self.node;
        let mut selections = node.selection.subscribe();
        let mut needs_full = true;
        let mut replied_at = Instant::now();
        loop {
            let selection = selections.borrow_and_update().clone();
            let Some(Selection { aggregator, reachable, was_acting }) = selection else {
                drop(selections.changed().await);
                needs_full = true;
                continue;
            };
            let started = Instant::now();
            let sequence = node.sequence.fetch_add(1, Relaxed);
            let (usage, pending) =
                node.shared.take_report(if needs_full { Extent::Full } else { Extent::Changes });
            let waiting =
                usage.rates.iter().flat_map(|rate| &rate.keys).filter(|key| key.allowed == 0).count();
            let report = NodeReport {
                sequence,
                reachable: needs_full.then_some(reachable),
                is_leaving: node.is_leaving.load(Relaxed),
                since_reply: started - replied_at,
                usage,
            };
            let response = self.call(aggregator, Body::Report(report)).await;
            replied_at = Instant::now();
            let running = node.membership.borrow().running();
            if response.as_ref().is_none_or(|response| (response.candidate.followers as usize) < running) {
                node.shared.mark_inexact();
            }
            let Some(Response { candidate, reply }) = response else {
                drop(pending);
                node.selection
                    .send_if_modified(|now| now.take_if(|now| now.aggregator == aggregator).is_some());
                node.select_again.notify_one();
                needs_full = true;
                continue;
            };
            if was_acting && candidate.followers == 0 {
                node.select_again.notify_one();
            }
            needs_full = reply.is_none();
            match reply {
                Some(reply) => pending.apply(&reply),
                None => drop(pending),
            }
            if waiting >= BUSY_WAITING_MIN {
                sleep_until(started + BUSY_REPORT_SPACING).await;
            }
            // Cancel-safe: only wakeups are lost, and the report that follows covers them.
            tokio::select! {
                biased;
                _ = selections.changed() => needs_full = true,
                () = sleep(REPORT_INTERVAL), if needs_full => {}
                () = node.shared.urgent() => {}
                () = node.leases_changed.notified() => {}
                () = async { node.shared.changed().await; sleep_until(started + REPORT_INTERVAL).await } => {}
                () = async { node.shared.minor_change().await; sleep_until(started + MINOR_REPORT_INTERVAL).await } => {}
                () = sleep_until(started + HEARTBEAT) => {}
            }
            // With a local aggregator, the loop may not have waited for anything.
            tokio::task::yield_now().await;
        }
    }

    /// Notifies nodes with queued requests that they have been allocated more permits of a fleet-wide concurrency
    /// limit. Runs on the node that allocates the permits. Nodes are notified concurrently, with at most one
    /// notification in flight to each, so a slow node delays no other.
    async fn notify_holders(&self) {
        let node = self.node;
        let (mut due, mut busy, mut in_flight) = (BTreeSet::new(), BTreeSet::new(), FuturesUnordered::new());
        loop {
            due.extend(node.state().take_urgent());
            if due.remove(&node.me.node) {
                node.leases_changed.notify_one();
            }
            for to in &due - &busy {
                let request = (self.send)(to, Request { from: node.me, body: Body::LeasesChanged });
                in_flight.push(async move { (timeout(REPLY_TIMEOUT, request).await, to).1 });
                due.remove(&to);
                busy.insert(to);
            }
            // Cancel-safe: the calls in flight are kept outside, and a notification that is not consumed stays pending.
            tokio::select! {
                biased;
                Some(done) = in_flight.next() => { busy.remove(&done); }
                () = node.has_urgent.notified() => {}
            }
        }
    }

    /// Continuously replicates changed token buckets of fleet-wide rate limits to another node, so that they survive a
    /// failover. The aggregator, the node that coordinates these limits, sends them to its standby node. Any other node
    /// sends the buckets that it still holds to the current aggregator. When the recipient changes, all buckets are
    /// sent again.
    async fn copy_buckets(&self) {
        let node = self.node;
        let mut recipient = None;
        loop {
            let selected = node.selection.borrow().as_ref().map(|selection| selection.aggregator);
            let (copies, has_backlog) = {
                let (mut state, now) = (node.state(), node.started.elapsed());
                let wanted = if selected == Some(node.me) { state.standby(node.me.node) } else { selected };
                match wanted {
                    Some(_) if wanted != recipient => state.rates.restart_copying(now),
                    Some(_) => {}
                    None => state.rates.stop_copying(),
                }
                recipient = wanted;
                (state.rates.take_copies(now), state.rates.has_backlog())
            };
            let Some(to) = recipient.filter(|_| !copies.is_empty()) else {
                drop(timeout(HEARTBEAT, node.has_copies.notified()).await);
                continue;
            };
            let responses = join_all(copies.into_iter().map(|copy| self.call(to, Body::Copy(copy)))).await;
            if responses.iter().any(Option::is_none) {
                recipient = None;
                sleep(HEARTBEAT).await;
            } else if !has_backlog {
                sleep(REPORT_INTERVAL).await;
            }
        }
    }

    /// Periodically sends this node's usage of fleet-wide concurrency limits to the standby node, for as long as this
    /// node is the aggregator. The aggregator divides the permits among the nodes, and the standby takes over if it
    /// fails.
    ///
    /// Only the aggregator's own usage has to be copied. After a failover, all other nodes report their usage to the
    /// new aggregator themselves.
    async fn copy_permits_in_use(&self) {
        let node = self.node;
        let mut sent = None;
        loop {
            sleep(HEARTBEAT).await;
            let standby = node.state().standby(node.me.node).filter(|_| node.is_aggregator());
            let current = standby.map(|standby| (standby, node.state().in_use_by(node.me)));
            if let Some((standby, in_use)) = current.clone().filter(|_| current != sent) {
                sent = self.call(standby, Body::PermitsInUse(in_use)).await.and(current);
            }
        }
    }

    /// Sends a message about cluster-wide rate and concurrency limits to a specific process of a node. Returns `None`
    /// if that fails or times out, or if a different process of that node responds, as after a restart.
    async fn call(&self, to: Process, body: Body) -> Option<Response> {
        let request = Request { from: self.node.me, body };
        if to == self.node.me {
            return Some(self.node.handle(request));
        }
        let response = timeout(REPLY_TIMEOUT, (self.send)(to.node, request)).await.ok()??;
        (response.candidate.process == to).then_some(response)
    }
}

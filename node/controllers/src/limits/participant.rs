//! The tasks with which one process takes part in enforcing fleet-wide rate and concurrency limits. They select the
//! aggregator (the process that sums all nodes' usage), report to it, and act as the aggregator if this process is
//! selected.
//!
//! The network transport is passed in, so that simulation tests can run the same code.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_proxy::shared_limits::{Extent, MINOR_REPORT_INTERVAL, REPORT_INTERVAL, Reply, SharedLimits};
use flotilla_raft_store::NodeId;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tracing::info;

use super::{
    aggregator::{Aggregator, Forward},
    election,
    membership::{Membership, count},
    message::{Body, Candidate, NodeReport, Process, RecallRequest, RecallResponse, Request, Response},
};

/// Interval at which a node with no usage to report sends a heartbeat to the node that adds up all nodes' usage of
/// cluster-wide rate and concurrency limits.
const HEARTBEAT: Duration = Duration::from_millis(300);
/// How long a node waits for a reply from the aggregator, the node that sums all nodes' usage of fleet-wide limits,
/// before it selects an aggregator again.
const REPLY_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a node waits for its peers' responses when it selects the aggregator, the node that sums the usage of
/// cluster-wide limits. Also the interval at which the aggregator polls the nodes that send it no usage reports.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// Signals that there are recall messages to send to other proxies. This process keeps the token buckets of
    /// fleet-wide rate limits, and reserves one token of each bucket for each proxy. A recall stops a proxy from using
    /// that token for keys that are near their limit.
    has_recalls: Notify,
    /// Wakes the pending decisions on rate-limited requests whenever a recall that they wait for may have completed. In
    /// a recall, this process, as the coordinator (aggregator) of fleet-wide rate limits, takes back tokens that it had
    /// reserved for other proxies.
    ///
    /// Unlike a `watch` channel, it wakes them in the order of their arrival, and not at random.
    recall_progress: Notify,
}

#[derive(Clone, Debug)]
struct Selection {
    aggregator: Process,
    /// The nodes that were reachable when this process selected the node that aggregates usage of cluster-wide limits.
    reachable: BTreeSet<NodeId>,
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
            has_recalls: Notify::new(),
            recall_progress: Notify::new(),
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

    /// Handles a message about cluster-wide rate and concurrency limits from another node or from this one. It normally
    /// returns at once. It waits only if a usage report requests rate limit tokens that are reserved for other nodes
    /// and must be taken back first.
    pub async fn handle(&self, Request { from, body }: Request) -> Response {
        let (mut reply, mut recall) = (None, None);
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
                self.state().rates.merge(&copy, forward, self.started.elapsed());
            }
            Body::Report(report) => reply = self.handle_report(from, report).await,
            Body::Recall(request) => {
                recall = (request.incarnation == self.me.incarnation).then(|| {
                    let usage = self.shared.recall(request.escrow, &request.recall);
                    RecallResponse { usage, next_sequence: self.sequence.load(Relaxed) }
                });
            }
        }
        Response { candidate: self.candidate(), reply, recall }
    }

    /// Exchanges the state of fleet-wide limits with the other nodes whenever an app has such limits, until the future
    /// is dropped. The callback `send` delivers a message to another node, and returns `None` if that fails.
    pub async fn run<F: Future<Output = Option<Response>>>(&self, send: impl Fn(NodeId, Request) -> F) {
        let tasks = Tasks { node: self, send };
        let mut membership = self.membership.subscribe();
        while membership.wait_for(|membership| !membership.apps.is_empty()).await.is_ok() {
            // Cancel-safe: an interrupted report is sent again, and the other tasks keep no state of their own.
            tokio::select! {
                biased;
                () = async { drop(membership.wait_for(|membership| membership.apps.is_empty()).await) } => {}
                () = tasks.select_aggregator() => {}
                () = tasks.report() => {}
                () = tasks.notify_holders() => {}
                () = tasks.recall_escrows() => {}
                () = tasks.copy_buckets() => {}
                () = tasks.copy_permits_in_use() => {}
            }
            self.selection.send_replace(None);
            *self.state() = Aggregator::default();
        }
    }

    /// Handles another node's usage report on this node, which coordinates fleet-wide limits. A report can list client
    /// requests that are waiting for a decision. The reply is returned once each of them has been allowed or rejected.
    async fn handle_report(&self, from: Process, report: NodeReport) -> Option<Reply> {
        // The rest of a request's waiting time is for the report and the reply to travel.
        let recall_timeout = (self.shared.wait() * 3 / 5).min(REPLY_TIMEOUT / 2);
        let (deadline, membership) = (Instant::now() + recall_timeout, self.membership.borrow().clone());
        let mut progress = pin!(self.recall_progress.notified());
        let mut draft =
            self.update(|state, now| state.handle(from, report, &membership, recall_timeout, now))?;
        self.recall_progress.notify_waiters();
        while !draft.is_complete() {
            let is_late = timeout_at(deadline, progress.as_mut()).await.is_err() || Instant::now() > deadline;
            // Renewed before the state is read, so that no progress is missed.
            progress.set(self.recall_progress.notified());
            let recall_timeout = if is_late { Duration::ZERO } else { recall_timeout };
            self.update(|state, now| state.decide_deferred(&mut draft, recall_timeout, now));
        }
        Some(draft.reply)
    }

    /// Calls `change` with the current time and the state of the aggregator, the component that sums all nodes' usage
    /// of fleet-wide limits. If the call has queued messages for other nodes, wakes the tasks that send them.
    fn update<T>(&self, change: impl FnOnce(&mut Aggregator, Duration) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state, self.started.elapsed());
        if state.has_urgent() {
            self.has_urgent.notify_one();
        }
        if state.escrows.has_recalls() {
            self.has_recalls.notify_one();
        }
        if state.rates.has_changes() {
            self.has_copies.notify_one();
        }
        result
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
        loop {
            let started = Instant::now();
            node.state().expire(node.started.elapsed());
            let is_leaving = node.is_leaving.load(Relaxed);
            let mut reachable = if is_leaving { BTreeSet::new() } else { node.followers() };
            let others = self.probe(&reachable).await;
            reachable.extend(others.iter().map(|other| other.process.node));
            let best = election::select(node.candidate(), &others);
            let previous = node.selection.borrow().as_ref().map(|selection| selection.aggregator);
            if previous != Some(best.process) {
                info!(aggregator = %best.process.node, reachable = ?reachable, "selected the aggregator of fleet-wide limits");
                node.has_state.fetch_or(best.process == node.me, Relaxed);
                node.selection.send_replace(Some(Selection { aggregator: best.process, reachable }));
                node.has_copies.notify_one();
            }
            // Cancel-safe: a notification that is not consumed stays pending.
            tokio::select! {
                biased;
                () = sleep(PROBE_TIMEOUT), if best.process == node.me || best.followers == 0 => {}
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
        let mut was_acting = false;
        loop {
            let selection = selections.borrow_and_update().clone();
            let Some(Selection { aggregator, reachable }) = selection else {
                drop(selections.changed().await);
                needs_full = true;
                continue;
            };
            let started = Instant::now();
            // Numbered first, so that the response to a concurrent recall accounts for this report.
            let sequence = node.sequence.fetch_add(1, Relaxed);
            let (usage, pending) =
                node.shared.take_report(if needs_full { Extent::Full } else { Extent::Changes });
            let waiting =
                usage.rates.iter().flat_map(|rate| &rate.keys).filter(|key| key.allowed == 0).count();
            let report = NodeReport {
                sequence,
                reachable: needs_full.then_some(reachable),
                is_leaving: node.is_leaving.load(Relaxed),
                usage,
            };
            let response = self.call(aggregator, Body::Report(report)).await;
            let Some(Response { candidate, reply, .. }) = response else {
                drop(pending);
                node.selection
                    .send_if_modified(|now| now.take_if(|now| now.aggregator == aggregator).is_some());
                node.select_again.notify_one();
                needs_full = true;
                continue;
            };
            let is_acting = candidate.followers > 0;
            if std::mem::replace(&mut was_acting, is_acting) && !is_acting {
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

    /// The task that revokes token reservations (escrows), on the node that coordinates fleet-wide rate limits.
    ///
    /// With a reservation, a proxy may take one token per rate limit key without contacting this node. When a key is
    /// near its limit, this task sends each such proxy a message to stop doing so for that key, and counts the requests
    /// that the proxy has already allowed.
    async fn recall_escrows(&self) {
        let node = self.node;
        let mut in_flight = FuturesUnordered::new();
        loop {
            let recalls = node.state().escrows.take_recalls(node.started.elapsed());
            for (id, recall) in recalls {
                let (to, escrow) = (id.holder.process, id.holder.escrow);
                let body = Body::Recall(RecallRequest { incarnation: to.incarnation, escrow, recall });
                in_flight.push(async move { (id, self.call(to, body).await) });
            }
            // Cancel-safe: the calls in flight are kept outside, and a notification that is not consumed stays pending.
            tokio::select! {
                biased;
                Some((id, response)) = in_flight.next() => {
                    let response = response.and_then(|response| response.recall);
                    let membership = node.membership.borrow().clone();
                    node.update(|state, now| state.finish_recall(id, response, &membership, now));
                    node.recall_progress.notify_waiters();
                }
                () = node.has_recalls.notified() => {}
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
            return Some(self.node.handle(request).await);
        }
        let response = timeout(REPLY_TIMEOUT, (self.send)(to.node, request)).await.ok()??;
        (response.candidate.process == to).then_some(response)
    }
}

//! A simulated network that delays, reorders and drops messages in both directions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{CanvassReply, Reached, RecallReply, RecallRequest};
use flotilla_node::simulated::{Member, NodeReport};
use flotilla_raft_store::{
    Identity, NodeId,
    types::{LogId, Snapshot, Timings, TypeConfig, Vote},
};
use openraft::{
    BasicNode, RaftNetwork, RaftNetworkFactory,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::task::JoinSet;

use super::{
    disk::{read_snapshot, snapshot_file},
    history::{History, RarePath},
    random::Random,
};

/// Timeout for an RPC on the simulated network. It is longer than the timeouts that nodes themselves apply to pre-vote
/// requests and to queries about Raft log progress, so those expire first.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a machine on the simulated network. The identifier stays the same when the machine's node rejoins under a
/// new node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u64);

/// The simulated network that connects all machines. Clones share their state.
#[derive(Clone)]
pub struct Network {
    random: Random,
    history: History,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The node process that runs on each simulated machine, with its incarnation number, which increases with every
    /// start.
    running: BTreeMap<Host, (u64, Arc<Member>)>,
    incarnations: u64,
    /// The simulated machines that are partitioned from the rest of the network and reach only each other.
    isolated: BTreeSet<Host>,
    /// The machines that accept no connections, as behind a wrong firewall rule. Their own requests get responses.
    deaf: BTreeSet<Host>,
    /// The machine whose link passes heartbeats but no entries, as with a wrong MTU.
    narrow: Option<Host>,
    /// The percentage of messages that the simulated network drops.
    loss_percent: u64,
    /// The additional delay from one machine to another.
    distances: BTreeMap<(Host, Host), Duration>,
    /// The percentage of requests that arrive a second time, seconds later.
    duplicate_percent: u64,
    duplicates: JoinSet<()>,
    traffic: Traffic,
}

/// The Raft appends, status reports and consistency checks that have been sent between machines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub requests: u64,
    pub bytes: u64,
}

/// The error for a request or response that was lost on the simulated network.
#[derive(Debug)]
pub struct MessageLost;

impl fmt::Display for MessageLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no response")
    }
}

impl std::error::Error for MessageLost {}

impl Network {
    pub fn new(random: Random, history: History) -> Self {
        Self { random, history, state: Arc::default() }
    }

    /// Creates the simulated network transport for one run of a node process. It can send requests to peers at once,
    /// and can receive requests after [`Network::attach`].
    pub fn transport(&self, host: Host, identity: Identity) -> Transport {
        let mut state = self.state();
        state.incarnations += 1;
        Transport { network: self.clone(), host, identity, incarnation: state.incarnations }
    }

    pub fn attach(&self, transport: &Transport, member: Arc<Member>) {
        self.state().running.insert(transport.host, (transport.incarnation, member));
    }

    pub fn detach(&self, host: Host) {
        self.state().running.remove(&host);
    }

    /// Partitions the given machines from the rest. An empty set heals the partition.
    pub fn partition(&self, isolated: BTreeSet<Host>) {
        self.state().isolated = isolated;
    }

    pub fn set_deaf(&self, deaf: BTreeSet<Host>) {
        self.state().deaf = deaf;
    }

    pub fn set_narrow(&self, narrow: Option<Host>) {
        self.state().narrow = narrow;
    }

    pub fn is_deaf(&self, host: Host) -> bool {
        self.state().deaf.contains(&host)
    }

    pub fn set_loss(&self, percent: u64) {
        self.state().loss_percent = percent;
    }

    pub fn set_distance(&self, from: Host, to: Host, delay: Duration) {
        self.state().distances.insert((from, to), delay);
    }

    pub fn set_duplicates(&self, percent: u64) {
        self.state().duplicate_percent = percent;
    }

    /// Now and then, delivers a request again, to the process that runs on `to` by that time.
    pub fn duplicate<R: Clone + Send + 'static, F: Future<Output = ()> + Send>(
        &self,
        to: Host,
        request: &R,
        receive: impl FnOnce(Arc<Member>, R) -> F + Send + 'static,
    ) {
        let percent = self.state().duplicate_percent;
        if percent == 0 || !self.random.chance(percent) {
            return;
        }
        let (network, request, delay) = (self.clone(), request.clone(), self.random.duration_up_to(4_000));
        let duplicates = &mut self.state().duplicates;
        while duplicates.try_join_next().is_some() {}
        duplicates.spawn(async move {
            tokio::time::sleep(delay).await;
            let receiver = network.state().running.get(&to).cloned();
            if let Some((_, member)) = receiver.filter(|_| !network.is_deaf(to)) {
                drop(tokio::time::timeout(CALL_TIMEOUT, receive(member, request)).await);
            }
        });
    }

    /// Whether two machines are on the same side of the partition.
    pub fn connects(&self, one: Host, other: Host) -> bool {
        let state = self.state();
        state.isolated.contains(&one) == state.isolated.contains(&other)
    }

    /// Decides whether a message that is sent now arrives.
    pub fn delivers(&self, from: Host, to: Host) -> bool {
        let loss = self.state().loss_percent;
        self.connects(from, to) && !self.random.chance(loss)
    }

    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    fn count_request(&self, bytes: usize) {
        let traffic = &mut self.state().traffic;
        traffic.requests += 1;
        traffic.bytes += bytes as u64;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The handle through which one node process sends messages on the simulated network.
#[derive(Clone)]
pub struct Transport {
    network: Network,
    host: Host,
    identity: Identity,
    incarnation: u64,
}

impl Transport {
    /// Sends a Raft pre-vote request over the simulated network. Returns `None` if the sender or the receiver is not
    /// running, or a message is lost.
    pub async fn pre_vote(self, target: NodeId, last: Option<LogId>) -> Option<CanvassReply> {
        let (me, host) = (self.identity.node, self.host_of(target)?);
        self.member()?;
        self.call(host, CALL_TIMEOUT, async |member| member.handle_pre_vote(me, last)).await.ok()
    }

    /// Queries the simulated node at `address`, regardless of its node id and cluster, for the highest Raft log index
    /// that the sender is known to have stored. The sender uses the reply to detect that it has lost log entries.
    pub async fn query_high_water_mark(self, address: String, request: RecallRequest) -> Option<RecallReply> {
        let host = self.find(|identity| address.strip_suffix(":7400") == Some(&identity.node_name))?;
        self.network.count_request(prost::Message::encoded_len(&request));
        let caller = format!("{}:7400", self.identity.node_name);
        self.call(host, CALL_TIMEOUT, async move |member| {
            member.record_caller(&request, &caller);
            member.recall(request).await
        })
        .await
        .ok()?
    }

    /// Sends a status report of `bytes` bytes, and returns the leader's response.
    pub async fn report(&self, leader: NodeId, report: NodeReport, bytes: usize) -> Option<Vec<Reached>> {
        let (me, host) = (self.identity.node, self.host_of(leader)?);
        if host == self.host {
            return self.member()?.handle_report(me, report);
        }
        self.network.count_request(bytes);
        self.call(host, CALL_TIMEOUT, async |member| member.handle_report(me, report)).await.ok()?
    }

    /// Returns the simulated cluster member that owns this network transport, if it is still running.
    fn member(&self) -> Option<Arc<Member>> {
        self.process(self.host)
            .filter(|(incarnation, _)| *incarnation == self.incarnation)
            .map(|(_, member)| member)
    }

    /// Returns the node process that currently runs on a simulated machine, with its incarnation number, which
    /// increases with every start.
    fn process(&self, host: Host) -> Option<(u64, Arc<Member>)> {
        self.network.state().running.get(&host).cloned()
    }

    /// Finds the simulated machine that runs the given node in the sender's cluster. A node of another cluster would
    /// reject the sender's messages.
    fn host_of(&self, node: NodeId) -> Option<Host> {
        let is_node =
            |identity: &Identity| identity.node == node && identity.cluster == self.identity.cluster;
        // A machine keeps the number of its first node, unless that node has rejoined.
        let first = self.process(Host(node.0)).filter(|(_, member)| is_node(member.identity()));
        first.map(|_| Host(node.0)).or_else(|| self.find(is_node))
    }

    fn find(&self, matches: impl Fn(&Identity) -> bool) -> Option<Host> {
        let state = self.network.state();
        state.running.iter().find(|(_, (_, member))| matches(member.identity())).map(|(host, _)| *host)
    }

    /// Sends a request over the simulated network, and waits up to `timeout` for the response.
    async fn call<T, F: Future<Output = T>>(
        &self,
        to: Host,
        timeout: Duration,
        response: impl FnOnce(Arc<Member>) -> F,
    ) -> Result<T, MessageLost> {
        let initial = self.process(to).map(|(incarnation, _)| incarnation);
        let receiver = || self.process(to).filter(|(incarnation, _)| Some(*incarnation) == initial);
        let exchange = async {
            self.transmit(self.host, to).await;
            let Some((_, member)) = receiver().filter(|_| !self.network.is_deaf(to)) else {
                return std::future::pending().await;
            };
            let response = response(member).await;
            // The response is lost if the process has crashed in the meantime.
            if receiver().is_none() {
                return std::future::pending().await;
            }
            self.transmit(to, self.host).await;
            response
        };
        tokio::time::timeout(timeout, exchange).await.map_err(|_| MessageLost)
    }

    /// Waits for the transit time of a message on the simulated network, or forever if the message is dropped.
    async fn transmit(&self, from: Host, to: Host) {
        let network = &self.network;
        // One message in twenty is delayed enough to be reordered.
        let max_ms = if network.random.chance(5) { 250 } else { 10 };
        let distance = network.state().distances.get(&(from, to)).copied().unwrap_or_default();
        let delay = distance + network.random.duration_up_to(max_ms);
        if !network.delivers(from, to) {
            return std::future::pending().await;
        }
        tokio::time::sleep(delay).await;
    }
}

impl RaftNetworkFactory<TypeConfig> for Transport {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, _node: &BasicNode) -> PeerClient {
        PeerClient { transport: self.clone(), target }
    }
}

pub struct PeerClient {
    transport: Transport,
    target: NodeId,
}

impl PeerClient {
    /// Sends a Raft RPC over the simulated network. It is lost unless both nodes keep running until the response
    /// arrives.
    async fn call<T, F: Future<Output = T>>(
        &self,
        timeout: Duration,
        response: impl FnOnce(Arc<Member>) -> F,
    ) -> Result<T, MessageLost> {
        let transport = &self.transport;
        let Some(host) = transport.host_of(self.target).filter(|_| transport.member().is_some()) else {
            tokio::time::sleep(timeout).await;
            return Err(MessageLost);
        };
        let response = transport.call(host, timeout, response).await?;
        transport.member().map(|_| response).ok_or(MessageLost)
    }
}

type RpcError<E> = RPCError<NodeId, BasicNode, E>;

impl PeerClient {
    fn reachable_host(&self) -> Option<Host> {
        let Transport { network, host, .. } = &self.transport;
        self.transport.member()?;
        self.transport.host_of(self.target).filter(|other| network.connects(*host, *other))
    }

    fn is_narrow(&self) -> bool {
        let narrow = self.transport.network.state().narrow;
        narrow.is_some_and(|host| {
            host == self.transport.host || Some(host) == self.transport.host_of(self.target)
        })
    }

    /// As in production, every failure counts as unreachable, so that openraft backs off.
    fn unreachable(&self) -> Unreachable {
        self.transport.network.history.reach(RarePath::UnreachablePeer);
        Unreachable::new(&MessageLost)
    }
}

impl RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError<RaftError<NodeId>>> {
        let (mut request, mut sent) = (rpc.clone(), None);
        if let Some(me) = self.transport.member() {
            me.pending_appends().check_term(&rpc)?;
            self.transport.network.count_request(me.encoded_len(self.target, &rpc));
            sent = me.pending_appends().record_request(self.target, &rpc);
        }
        // As in production, heartbeats continue beside entries that do not arrive.
        let is_lost = !rpc.entries.is_empty() && self.is_narrow();
        if is_lost {
            request.entries.clear();
            tokio::time::sleep(option.hard_ttl() / 2).await;
        }
        if let Some(host) = self.reachable_host() {
            let receive =
                |member: Arc<Member>, request| async move { _ = member.append_entries(request).await };
            self.transport.network.duplicate(host, &request, receive);
        }
        let response =
            self.call(option.hard_ttl(), |member| async move { member.append_entries(request).await });
        let response = response.await.ok().flatten().map(|response| match response.is_success() && is_lost {
            true => AppendEntriesResponse::PartialSuccess(rpc.prev_log_id),
            false => response,
        });
        if let Some((me, response)) = self.transport.member().zip(response.as_ref()) {
            me.pending_appends().record_response(self.target, sent, response);
        }
        let accepted =
            |response: &_| self.transport.member().is_some_and(|me| me.accepts(self.target, &rpc, response));
        response.filter(accepted).ok_or_else(|| self.unreachable().into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError<RaftError<NodeId>>> {
        let me = self.transport.identity.node;
        if let Some(host) = self.reachable_host() {
            let receive = move |member: Arc<Member>, rpc| async move { drop(member.vote(me, rpc).await) };
            self.transport.network.duplicate(host, &rpc, receive);
        }
        match self.call(option.hard_ttl(), |member| async move { member.vote(me, rpc).await }).await {
            Ok(Some(Ok(response))) => Ok(response),
            Ok(Some(Err(_)) | None) | Err(MessageLost) => Err(self.unreachable().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let me = self.transport.member();
        me.iter()
            .for_each(|me| me.pending_appends().record_snapshot(self.target, snapshot.meta.last_log_id, 0));
        if self.is_narrow() {
            tokio::time::sleep(option.hard_ttl()).await;
            return Err(self.unreachable().into());
        }
        let (meta, body) = (snapshot.meta, read_snapshot(snapshot.snapshot).await);
        let install = |member: Arc<Member>| async move {
            member.install_snapshot(vote, Snapshot { meta, snapshot: snapshot_file(&body) }).await
        };
        match self.call(option.hard_ttl(), install).await {
            Ok(Some(response)) => Ok(response),
            Ok(None) | Err(MessageLost) => Err(self.unreachable().into()),
        }
    }

    fn backoff(&self) -> Backoff {
        flotilla_node::simulated::backoff(Timings::PRODUCTION.heartbeat)
    }
}

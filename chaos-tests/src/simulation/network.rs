//! An invented network: messages take their time, overtake each other, and are lost on either way.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{CanvassReply, RecallReply, RecallRequest};
use flotilla_node::simulated::Member;
use flotilla_raft_store::{
    Identity, NodeId,
    types::{LogId, Snapshot, TypeConfig, Vote},
};
use openraft::{
    BasicNode, RaftNetwork, RaftNetworkFactory,
    error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};

use super::{
    disk::{read_snapshot, snapshot_file},
    random::Random,
};

/// Longer than any member waits for the answer to a canvass or a poll.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A machine on the network. It stays the same when its node rejoins under a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u64);

/// Clones are the same network.
#[derive(Clone)]
pub struct Network {
    random: Random,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Processes that run, and which start on their machine they are.
    running: BTreeMap<Host, (u64, Arc<Member>)>,
    incarnations: u64,
    /// Machines that reach only each other.
    isolated: BTreeSet<Host>,
    /// Messages that are lost, in percent.
    loss_percent: u64,
}

/// A message, or the answer to it, did not arrive.
#[derive(Debug)]
pub struct MessageLost;

impl fmt::Display for MessageLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no answer")
    }
}

impl std::error::Error for MessageLost {}

impl Network {
    pub fn new(random: Random) -> Self {
        Self { random, state: Arc::default() }
    }

    /// For one start of a node. It may poll the others at once, and is reached after [`Network::attach`].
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

    /// These reach each other and no other machine.
    pub fn partition(&self, isolated: BTreeSet<Host>) {
        self.state().isolated = isolated;
    }

    pub fn set_loss(&self, percent: u64) {
        self.state().loss_percent = percent;
    }

    /// Whether a message arrives that is sent now.
    pub fn delivers(&self, from: Host, to: Host) -> bool {
        let state = self.state();
        let same_partition = state.isolated.contains(&from) == state.isolated.contains(&to);
        let loss = state.loss_percent;
        drop(state);
        same_partition && !self.random.chance(loss)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one process sends by.
#[derive(Clone)]
pub struct Transport {
    network: Network,
    host: Host,
    identity: Identity,
    incarnation: u64,
}

impl Transport {
    /// Asks a member whether it would vote for this one. `None`: it does not run.
    pub async fn pre_vote(self, target: NodeId, last: Option<LogId>) -> Option<CanvassReply> {
        let (me, host) = (self.identity.node, self.host_of(target)?);
        self.member()?;
        self.call(host, CALL_TIMEOUT, async |member| member.handle_pre_vote(me, last)).await.ok()
    }

    /// Polls the node at `address`, whichever id and cluster it has.
    pub async fn query_high_water_mark(self, address: String, request: RecallRequest) -> Option<RecallReply> {
        let host = self.find(|identity| address.strip_suffix(":7400") == Some(&identity.node_name))?;
        self.call(host, CALL_TIMEOUT, async |member| member.recall(request).await).await.ok()?
    }

    /// The member that sends by this wire, while it runs.
    fn member(&self) -> Option<Arc<Member>> {
        self.process(self.host)
            .filter(|(incarnation, _)| *incarnation == self.incarnation)
            .map(|(_, member)| member)
    }

    /// The process that runs on a machine now, and which start it is.
    fn process(&self, host: Host) -> Option<(u64, Arc<Member>)> {
        self.network.state().running.get(&host).cloned()
    }

    /// Where a member of this cluster runs. A node of another cluster would refuse the message.
    fn host_of(&self, node: NodeId) -> Option<Host> {
        self.find(|identity| identity.node == node && identity.cluster == self.identity.cluster)
    }

    fn find(&self, matches: impl Fn(&Identity) -> bool) -> Option<Host> {
        let state = self.network.state();
        state.running.iter().find(|(_, (_, member))| matches(member.identity())).map(|(host, _)| *host)
    }

    /// Sends, and waits for the answer as long as the caller is prepared to.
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
            let Some((_, member)) = receiver() else { return std::future::pending().await };
            let response = response(member).await;
            // What a process says after its end is not received.
            if receiver().is_none() {
                return std::future::pending().await;
            }
            self.transmit(to, self.host).await;
            response
        };
        tokio::time::timeout(timeout, exchange).await.map_err(|_| MessageLost)
    }

    /// Waits while a message is on its way: for ever, where it does not arrive.
    async fn transmit(&self, from: Host, to: Host) {
        let network = &self.network;
        // One in twenty is overtaken by what is sent after it.
        let max_ms = if network.random.chance(5) { 250 } else { 10 };
        let delay = network.random.duration_up_to(max_ms);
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
    /// A message of Raft. It is lost unless both ends run, from when it is sent until it is answered.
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

/// As a network error and not as "unreachable": after one of those openraft waits for whichever comes first of two
/// things, and which does where both are there is not up to the seed.
async fn network_error<E: std::error::Error>(lost: MessageLost) -> RpcError<E> {
    tokio::time::sleep(Duration::from_millis(20)).await;
    RPCError::Network(NetworkError::new(&lost))
}

impl RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError<RaftError<NodeId>>> {
        let request = rpc.clone();
        let response =
            self.call(option.hard_ttl(), |member| async move { member.append_entries(request).await });
        let response = response.await.ok().flatten();
        let accepted =
            |response: &_| self.transport.member().is_some_and(|me| me.accepts(self.target, &rpc, response));
        match response.filter(accepted) {
            Some(response) => Ok(response),
            None => Err(network_error(MessageLost).await),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError<RaftError<NodeId>>> {
        let me = self.transport.identity.node;
        match self.call(option.hard_ttl(), |member| async move { member.vote(me, rpc).await }).await {
            Ok(Some(Ok(response))) => Ok(response),
            Ok(Some(Err(_)) | None) => Err(network_error(MessageLost).await),
            Err(none) => Err(network_error(none).await),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let (meta, body) = (snapshot.meta, read_snapshot(snapshot.snapshot).await);
        let install = |member: Arc<Member>| async move {
            member.install_snapshot(vote, Snapshot { meta, snapshot: snapshot_file(&body) }).await
        };
        match self.call(option.hard_ttl(), install).await {
            Ok(Some(response)) => Ok(response),
            Ok(None) | Err(MessageLost) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                Err(StreamingError::Network(NetworkError::new(&MessageLost)))
            }
        }
    }
}

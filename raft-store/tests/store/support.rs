//! Shared helpers of the store tests: entries derived from their index, and a way to run this test binary as a child
//! process to kill.

#![allow(clippy::result_large_err, reason = "openraft's errors")]

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader},
    ops::Range,
    path::Path,
    process::{Child, ChildStdout, Command as Process, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_raft_store::{
    Batch, Change, ClusterId, Command, Identity, LogStore, Member, NodeId, OpenError, OpenedStore, Store,
    StoreOptions, Timestamp, Transition,
    types::{Entry, LogId, Raft, Snapshot, Timings, TypeConfig, Vote, recommended_config},
};
use flotilla_spec::AppName;
use openraft::{
    BasicNode, CommittedLeaderId, EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder,
    error::{
        Fatal, Infallible, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError, Unreachable,
    },
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(crate) const DIR_ENV: &str = "FLOTILLA_TEST_DIR";

pub(crate) fn identity() -> Identity {
    Identity {
        cluster: ClusterId("0123456789abcdef0123456789abcdef".to_owned()),
        cluster_name: "berlin".to_owned(),
        node: NodeId(7),
        node_name: "n7".to_owned(),
    }
}

pub(crate) async fn create(dir: &Path) -> OpenedStore {
    Store::create(dir, &identity(), StoreOptions::default()).await.unwrap()
}

pub(crate) async fn open(dir: &Path) -> Result<OpenedStore, OpenError> {
    Store::open(dir, StoreOptions::default()).await
}

/// Closes the Raft store and waits until its directory can be opened again.
pub(crate) async fn close(opened: OpenedStore) {
    let status = opened.status.clone();
    drop(opened);
    tokio::time::timeout(Duration::from_secs(10), status.closed()).await.expect("the store closes");
}

pub(crate) fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, NodeId(7)), index)
}

/// Builds the test Raft log entry for `index`. Every 17th entry spans several storage chunks, and the others fit in
/// one.
pub(crate) fn entry(index: u64) -> Entry {
    let bytes = if index % 17 == 3 { 20_000 } else { index * 37 % 500 };
    entry_with_size(index, usize::try_from(bytes).unwrap())
}

pub(crate) fn entry_with_size(index: u64, bytes: usize) -> Entry {
    let reason = format!("{index:08}").chars().cycle().take(bytes).collect();
    let transition =
        Transition::RollBack { app: AppName::parse("shop").unwrap(), generation: index.into(), reason };
    let change = Change::Coordinate { term: index, transition };
    normal(index, vec![Command { request: None, time: Timestamp(index), change }])
}

pub(crate) fn normal(index: u64, commands: Vec<Command>) -> Entry {
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(Batch(commands)) }
}

pub(crate) async fn append(log: &mut LogStore, indexes: Range<u64>) {
    log.blocking_append(indexes.map(entry)).await.unwrap();
}

/// Appends, commits and applies the test log entries at `indexes`, as Raft does.
pub(crate) async fn write(opened: &mut OpenedStore, indexes: Range<u64>) {
    append(&mut opened.log, indexes.clone()).await;
    opened.log.save_committed(Some(log_id(indexes.end - 1))).await.unwrap();
    opened.state_machine.apply(indexes.map(entry)).await.unwrap();
}

pub(crate) async fn build_snapshot(opened: &mut OpenedStore) {
    opened.state_machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
}

/// Checks that the Raft log is contiguous after its purged entries, that every entry matches what was written, and that
/// it contains the acknowledged index `acked`.
pub(crate) async fn check_log(log: &mut LogStore, acked: Option<u64>) -> LogState<TypeConfig> {
    let state = log.get_log_state().await.unwrap();
    let begin = state.last_purged_log_id.map_or(0, |purged| purged.index + 1);
    let end = state.last_log_id.map_or(0, |last| last.index + 1);
    assert!(acked.is_none_or(|acked| acked < end), "{acked:?} was acknowledged, the log ends before {end}");
    let entries = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries.len() as u64, end - begin, "{state:?}");
    for (found, index) in entries.iter().zip(begin..) {
        assert!(*found == entry(index), "entry {index} is not what was written");
    }
    state
}

pub(crate) fn member(name: &str) -> Member {
    Member {
        region: "eu".to_owned(),
        zone: String::new(),
        cluster_address: "127.0.0.1:7400".to_owned(),
        admin_address: "127.0.0.1:7401".to_owned(),
        traffic_address: "127.0.0.1".to_owned(),
        ..flotilla_raft_store::testing::member(name, "0.1.0")
    }
}

pub(crate) fn vote(term: u64) -> Vote {
    Vote::new(term, NodeId(7))
}

/// Runs the ignored test `name` of this binary in a child process.
pub(crate) fn spawn_child(name: &str, dir: &Path) -> (Child, BufReader<ChildStdout>) {
    let mut child = Process::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", name, "--nocapture"])
        .env(DIR_ENV, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap());
    (child, stdout)
}

/// Reads a child process's stdout up to and including the line `expected`.
pub(crate) fn wait_for_line(stdout: &mut BufReader<ChildStdout>, expected: &str) {
    let mut line = String::new();
    while stdout.read_line(&mut line).unwrap() > 0 {
        if line.trim_end() == expected {
            return;
        }
        line.clear();
    }
    panic!("the child exited without printing `{expected}`");
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for item in from.read_dir().unwrap() {
        let item = item.unwrap();
        let target = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy_dir(&item.path(), &target);
        } else {
            std::fs::copy(item.path(), target).unwrap();
        }
    }
}

/// An in-process Raft network. Nodes that are not in the map are unreachable.
#[derive(Clone, Default)]
pub(crate) struct Network {
    pub(crate) peers: Arc<Mutex<BTreeMap<NodeId, Raft>>>,
}

/// The connection to one peer in the in-process Raft test network.
pub(crate) struct PeerClient {
    network: Network,
    target: NodeId,
}

type RpcResult<T, E = Infallible> = Result<T, RPCError<NodeId, BasicNode, RaftError<NodeId, E>>>;

impl PeerClient {
    fn peer<E: std::error::Error>(&self) -> Result<Raft, RPCError<NodeId, BasicNode, E>> {
        let peer = self.network.peers.lock().unwrap().get(&self.target).cloned();
        peer.ok_or_else(|| RPCError::Unreachable(Unreachable::new(&not_connected())))
    }

    fn map_remote_error<T, E: std::error::Error>(
        &self,
        result: Result<T, RaftError<NodeId, E>>,
    ) -> RpcResult<T, E> {
        result.map_err(|err| RPCError::RemoteError(RemoteError::new(self.target, err)))
    }
}

impl openraft::RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, _node: &BasicNode) -> PeerClient {
        PeerClient { network: self.clone(), target }
    }
}

impl openraft::RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<NodeId>> {
        self.map_remote_error(self.peer()?.append_entries(rpc).await)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        mut snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let peer = self.peer::<Infallible>().map_err(|_| Unreachable::new(&not_connected()))?;
        let mut received = peer.begin_receiving_snapshot().await.unwrap();
        let mut chunk = [0; 256];
        loop {
            let bytes = snapshot.snapshot.read(&mut chunk).await.unwrap();
            if bytes == 0 {
                break;
            }
            received.write_all(&chunk[..bytes]).await.unwrap();
        }
        let installed =
            peer.install_full_snapshot(vote, Snapshot { meta: snapshot.meta, snapshot: received }).await;
        Ok(installed.unwrap())
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, _: RPCOption) -> RpcResult<VoteResponse<NodeId>> {
        self.map_remote_error(self.peer()?.vote(rpc).await)
    }
}

fn not_connected() -> std::io::Error {
    std::io::ErrorKind::NotConnected.into()
}

/// Starts a Raft node and registers it in `network`.
pub(crate) async fn start(opened: OpenedStore, network: &Network) -> Raft {
    let config = Arc::new(recommended_config(Timings::faster(10)));
    let node = opened.identity.node;
    let raft = Raft::new(node, config, network.clone(), opened.log, opened.state_machine).await.unwrap();
    network.peers.lock().unwrap().insert(node, raft.clone());
    raft
}

pub(crate) const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

/// Initializes a test Raft node as the only voter, and waits until it is the leader.
pub(crate) async fn become_leader(raft: &Raft) {
    raft.initialize(BTreeSet::from([identity().node])).await.unwrap();
    raft.wait(TIMEOUT).state(openraft::ServerState::Leader, "the only voter becomes leader").await.unwrap();
}

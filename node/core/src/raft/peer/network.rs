//! openraft's network layer, implemented over the connections of [`Peers`].
//!
//! openraft 0.9 cancels every AppendEntries call after one heartbeat interval, and then retries it. If a large entry, a
//! slow link or a busy machine takes longer, no entry would ever arrive, and no heartbeat, which causes an election.
//! Calls therefore continue after openraft has cancelled them. Until an [`InflightAppend`] completes, each retry by
//! openraft is sent as an empty heartbeat.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{
    LogStore, NodeId,
    codec::raft::encode_snapshot_meta,
    types::{LogId, TypeConfig},
};
use futures_util::StreamExt as _;
use openraft::{
    AnyError, BasicNode, RaftNetwork, RaftNetworkFactory, Snapshot, Vote,
    error::{
        Fatal, NetworkError, PayloadTooLarge, RPCError, RaftError, ReplicationClosed, StreamingError,
        Unreachable,
    },
    network::{Backoff, RPCOption},
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::{
    fs::File,
    io::AsyncReadExt as _,
    task::{self, JoinSet},
    time::Instant,
};
use tonic::transport::Channel;

use super::{
    Peers,
    channel::{PeerChannel, response_timeout, transfer_time},
    entries, peer_client,
};
use crate::{
    raft::{consistency::log_check::SentAppend, convert},
    telemetry::metrics,
};

const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

type AppendRequest = AppendEntriesRequest<TypeConfig>;
type AppendResponse = AppendEntriesResponse<NodeId>;
/// The heartbeats in flight to a peer. Each returns the vote and `prev_log_id` of its request, and the response.
type Heartbeats = JoinSet<((Vote<NodeId>, Option<LogId>), Result<AppendResponse, Unreachable>)>;

/// The factory for openraft's connections to other cluster members; [`Peers`] resolves the members' addresses.
#[derive(Clone)]
pub(crate) struct Network {
    pub peers: Arc<Peers>,
    /// The initial backoff before an unreachable peer is retried. It doubles up to eight times this value.
    pub retry: Duration,
    /// `None` if the store is not open, in which case this node never leads.
    pub log: Option<LogStore>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> PeerConnection {
        PeerConnection {
            peers: self.peers.clone(),
            target,
            address: node.addr.clone(),
            retry: self.retry,
            log: self.log.clone(),
            inflight: None,
            heartbeats: JoinSet::new(),
            is_behind: false,
        }
    }
}

pub(crate) struct PeerConnection {
    peers: Arc<Peers>,
    target: NodeId,
    /// The peer's address from openraft's membership config. It is used until this node has applied enough of the Raft
    /// log to find the address in the cluster state.
    address: String,
    retry: Duration,
    log: Option<LogStore>,
    inflight: Option<InflightAppend>,
    heartbeats: Heartbeats,
    /// Whether the peer was found to lack entries of earlier terms.
    is_behind: bool,
}

/// A Raft AppendEntries request that is being sent to a peer in the background. Dropping it cancels the request.
struct InflightAppend {
    vote: Vote<NodeId>,
    /// The id of the log entry just before the first entry of this AppendEntries request.
    prev_log_id: LogId,
    last_log_id: LogId,
    task: JoinSet<Result<AppendResponse, Unreachable>>,
}

type RpcError<E = RaftError<NodeId>> = RPCError<NodeId, BasicNode, E>;

impl InflightAppend {
    /// Whether the entries of this in-flight AppendEntries request are a prefix of those in the new request `rpc`. The
    /// new request may have more entries, because the log may have grown in the meantime.
    fn is_prefix_of(&self, rpc: &AppendRequest) -> bool {
        (rpc.vote, rpc.prev_log_id) == (self.vote, Some(self.prev_log_id))
            && rpc.entries.iter().any(|entry| entry.log_id == self.last_log_id)
    }

    async fn response(&mut self) -> Result<AppendResponse, Unreachable> {
        let ended =
            self.task.join_next().await.expect("an in-flight append is dropped once it has completed");
        ended.map_err(|panic| Unreachable::new(&panic))?
    }
}

impl PeerConnection {
    fn client(&self, kind: PeerChannel) -> Result<PeerClient<Channel>, Unreachable> {
        let channel = self.peers.channel_or(self.target, kind, Some(&self.address));
        Ok(peer_client(channel.map_err(|err| Unreachable::new(&err))?))
    }

    /// Sends `rpc` without its entries, for [`heartbeat_response`].
    fn send_heartbeat(&mut self, rpc: &AppendRequest, time_limit: Duration) -> task::Id {
        while self.heartbeats.try_join_next().is_some() {}
        let call = self.send(self.peers.heartbeat_request(self.target, rpc), time_limit);
        let key = (rpc.vote, rpc.prev_log_id);
        self.heartbeats.spawn(async move { (key, call.await) }).id()
    }

    fn send(
        &self,
        request: v1::AppendEntriesRequest,
        time_limit: Duration,
    ) -> impl Future<Output = Result<AppendResponse, Unreachable>> + use<> {
        let bytes = entries::plain_bytes(&request.entries);
        self.peers.pending_appends.record_transfer(self.target, bytes as u64);
        let (client, target) = (self.client(PeerChannel::for_bytes(bytes)), self.target);
        async move {
            let started = Instant::now();
            let response = call(response_timeout(time_limit, bytes), client?.append_entries(request)).await;
            let reply = response?.into_inner();
            metrics::record_peer_rtt(target, started.elapsed());
            convert::append_reply(reply).map_err(|err| Unreachable::new(&err))
        }
    }

    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn append(
        &mut self,
        mut rpc: AppendRequest,
        time_limit: Duration,
    ) -> Result<AppendResponse, RpcError> {
        let Some(last_log_id) = rpc.entries.last().map(|entry| entry.log_id) else {
            let sent = self.send_heartbeat(&rpc, time_limit);
            return Ok(heartbeat_response(&mut self.heartbeats, sent, &rpc, Late::Success).await?);
        };
        let term = rpc.vote.leader_id.term;
        let inherited = rpc.entries.iter().map(|entry| entry.log_id).rfind(|id| id.leader_id.term < term);
        if let Some(last) = inherited.filter(|_| !self.is_behind) {
            return self.probe(rpc, last, time_limit).await;
        }
        self.inflight.take_if(|inflight| !inflight.is_prefix_of(&rpc));
        if self.inflight.is_none() {
            let request = self.peers.append_request(self.target, &rpc);
            // Decoding and storing the entries takes as long as without compression.
            let is_large =
                PeerChannel::for_bytes(entries::plain_bytes(&request.entries)) == PeerChannel::Bulk;
            let prev_log_id = match rpc.prev_log_id {
                Some(prev_log_id) => prev_log_id,
                // A partial success cannot express that nothing matches yet, so send the first log entry on its own.
                None if is_large && rpc.entries.len() > 1 => {
                    return Err(PayloadTooLarge::new_entries_hint(1).into());
                }
                None => return Ok(self.send(request, time_limit).await?),
            };
            let mut task = JoinSet::new();
            task.spawn(self.send(request, time_limit));
            let inflight =
                self.inflight.insert(InflightAppend { vote: rpc.vote, prev_log_id, last_log_id, task });
            // Small entries need no separate heartbeat until openraft retries.
            if !is_large {
                let response = inflight.response().await;
                self.inflight = None;
                return Ok(response?);
            }
        }
        self.recycle_entries(&mut rpc);
        Ok(self.wait_for_inflight(&rpc, time_limit).await?)
    }

    fn recycle_entries(&self, rpc: &mut AppendRequest) {
        if let Some(log) = &self.log {
            log.recycle(&rpc.vote, std::mem::take(&mut rpc.entries));
        }
    }

    /// Asks whether the peer already has the entries of `rpc` up to `last`, instead of sending them. After an election,
    /// openraft sends every member the second half of the log, which nearly all of them have.
    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn probe(
        &mut self,
        mut rpc: AppendRequest,
        last: LogId,
        time_limit: Duration,
    ) -> Result<AppendResponse, RpcError> {
        self.recycle_entries(&mut rpc);
        rpc.prev_log_id = Some(last);
        let sent = self.send_heartbeat(&rpc, time_limit);
        match heartbeat_response(&mut self.heartbeats, sent, &rpc, Late::Any).await? {
            AppendResponse::Success => Ok(AppendResponse::PartialSuccess(Some(last))),
            rejection @ AppendResponse::HigherVote(_) => Ok(rejection),
            // This says nothing about the entry before those of `rpc`. After this error, openraft retries at once.
            AppendResponse::Conflict | AppendResponse::PartialSuccess(_) => {
                self.is_behind = true;
                Err(NetworkError::new(&AnyError::error("the member lacks entries of earlier terms")).into())
            }
        }
    }

    /// Waits for the response to an earlier AppendEntries request that is still in flight to the peer, and sends a Raft
    /// heartbeat meanwhile. Returns how far the peer's log is known to match the leader's. If the heartbeat succeeds,
    /// the wait ends after half of the RPC timeout.
    async fn wait_for_inflight(
        &mut self,
        rpc: &AppendRequest,
        time_limit: Duration,
    ) -> Result<AppendResponse, Unreachable> {
        let (sent, pause) = (self.send_heartbeat(rpc, time_limit), tokio::time::sleep(time_limit / 2));
        let heartbeat = async {
            match heartbeat_response(&mut self.heartbeats, sent, rpc, Late::Success).await? {
                AppendResponse::Success => pause.await,
                rejection => return Ok(rejection),
            }
            Ok(AppendResponse::PartialSuccess(rpc.prev_log_id))
        };
        let mut heartbeat = std::pin::pin!(heartbeat);
        let Some(inflight) = &mut self.inflight else { return heartbeat.await };
        let last_log_id = inflight.last_log_id;
        // Cancel-safe: the in-flight append is a task, and the heartbeat is pinned outside.
        let result = tokio::select! {
            biased;
            result = inflight.response() => result,
            response = &mut heartbeat => return response,
        };
        self.inflight = None;
        match result? {
            AppendResponse::Success => Ok(AppendResponse::PartialSuccess(Some(last_log_id))),
            // The rejection may be stale, and openraft would conclude that the peer's log has been truncated.
            AppendResponse::PartialSuccess(_) | AppendResponse::Conflict | AppendResponse::HigherVote(_) => {
                heartbeat.await
            }
        }
    }
}

/// Which responses to an earlier heartbeat also answer a new one that asks the same. A conflict may be stale by then.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Late {
    Success,
    Any,
}

/// Waits for the response to the heartbeat `sent`, or for a `late` one. Otherwise openraft would see no response from a
/// peer that always takes longer than a heartbeat interval, and the leader would lose its quorum. Cancel-safe.
async fn heartbeat_response(
    heartbeats: &mut Heartbeats,
    sent: task::Id,
    rpc: &AppendRequest,
    late: Late,
) -> Result<AppendResponse, Unreachable> {
    loop {
        let ended =
            heartbeats.join_next_with_id().await.expect("the heartbeat is in the set until it has ended");
        let (id, (key, response)) = ended.map_err(|panic| Unreachable::new(&panic))?;
        let is_usable = response.as_ref().is_ok_and(|response| late == Late::Any || response.is_success());
        if id == sent || (key == (rpc.vote, rpc.prev_log_id) && is_usable) {
            return response;
        }
    }
}

impl RaftNetwork<TypeConfig> for PeerConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, RpcError> {
        self.peers.pending_appends.check_term(&rpc)?;
        let sent = SentAppend::from_request(&rpc);
        let last = self.peers.pending_appends.record_request(self.target, &rpc);
        let response = self.append(rpc, option.hard_ttl()).await?;
        self.peers.pending_appends.record_response(self.target, last, &response);
        self.peers.acknowledged.check(self.target, sent, &response).map_err(|err| Unreachable::new(&err))?;
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError> {
        let request = v1::VoteRequest {
            envelope: self.peers.envelope(self.target),
            vote: Some(convert::vote_to_pb(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(convert::log_id_to_pb),
            handed_over: self.peers.transfer_term.load(Ordering::Relaxed),
        };
        let reply =
            call(option.hard_ttl(), self.client(PeerChannel::Control)?.vote(request)).await?.into_inner();
        convert::vote_reply(reply).map_err(|err| RPCError::Network(NetworkError::new(&err)))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let size_bytes = snapshot
            .snapshot
            .metadata()
            .await
            .map_err(|err| StreamingError::Network(NetworkError::new(&err)))?
            .len();
        let head = v1::SnapshotHead {
            envelope: self.peers.envelope(self.target),
            vote: Some(convert::vote_to_pb(&vote)),
            meta: encode_snapshot_meta(&snapshot.meta),
            size_bytes,
        };
        let head = v1::SnapshotChunk { part: Some(v1::snapshot_chunk::Part::Head(head)) };
        let chunks = futures_util::stream::unfold(*snapshot.snapshot, next_chunk);
        let mut client = self.client(PeerChannel::Bulk)?;
        self.peers.pending_appends.record_snapshot(self.target, snapshot.meta.last_log_id, size_bytes);
        let install = client.install_snapshot(futures_util::stream::iter([head]).chain(chunks));
        let reply = tokio::select! {
            // Cancel-safe: the receiver installs only complete snapshots.
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = call(option.hard_ttl() + transfer_time(size_bytes), install) => reply?.into_inner(),
        };
        let vote =
            convert::vote(reply.vote).map_err(|err| StreamingError::Network(NetworkError::new(&err)))?;
        self.peers.pending_appends.clear(self.target);
        Ok(SnapshotResponse { vote })
    }

    fn backoff(&self) -> Backoff {
        backoff(self.retry)
    }
}

/// Returns the delays between the attempts to reach an unreachable peer, of which `retry` is the first.
pub fn backoff(retry: Duration) -> Backoff {
    Backoff::new((0..).map(move |attempt: u32| retry * 2_u32.pow(attempt.min(3))))
}

/// Reads the next chunk of a Raft snapshot that is being streamed to a peer. A read error ends the stream early, and
/// the receiver detects the missing bytes.
async fn next_chunk(mut file: File) -> Option<(v1::SnapshotChunk, File)> {
    let mut chunk = vec![0; SNAPSHOT_CHUNK_BYTES];
    let read = file.read(&mut chunk).await.unwrap_or(0);
    chunk.truncate(read);
    (read > 0).then_some((v1::SnapshotChunk { part: Some(v1::snapshot_chunk::Part::Data(chunk)) }, file))
}

/// Waits for a peer's response to a Raft RPC, with a timeout. A gRPC error status is also reported as `Unreachable`, so
/// that openraft backs off: its causes (the peer is starting, or a different node now has its address) would also fail
/// an immediate retry.
async fn call<T>(
    time_limit: Duration,
    response: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<tonic::Response<T>, Unreachable> {
    match tokio::time::timeout(time_limit, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(Unreachable::new(&status)),
        Err(elapsed) => Err(Unreachable::new(&elapsed)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_response_answers_only_a_heartbeat_that_asks_the_same() {
        let key = |term, index| {
            (
                Vote::new_committed(term, NodeId(1)),
                Some(LogId::new(CommittedLeaderId::new(1, NodeId(1)), index)),
            )
        };
        let (vote, prev_log_id) = key(2, 7);
        let rpc = AppendRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
        for (earlier, response, late, expected_ms) in [
            (key(2, 7), AppendResponse::Success, Late::Success, 100),
            (key(2, 7), AppendResponse::Conflict, Late::Success, 600),
            (key(2, 7), AppendResponse::Conflict, Late::Any, 100),
            (key(2, 6), AppendResponse::Success, Late::Any, 600),
            (key(1, 7), AppendResponse::Success, Late::Any, 600),
        ] {
            let (mut heartbeats, start) = (Heartbeats::new(), Instant::now());
            let mut respond_after = |ms, key, response| {
                let delay = tokio::time::sleep(Duration::from_millis(ms));
                heartbeats.spawn(async move {
                    delay.await;
                    (key, Ok(response))
                })
            };
            let expects_success = response.is_success() || late == Late::Success;
            respond_after(100, earlier, response);
            let sent = respond_after(600, key(2, 7), AppendResponse::Success).id();
            let response = heartbeat_response(&mut heartbeats, sent, &rpc, late).await.unwrap();
            assert_eq!(response.is_success(), expects_success, "{earlier:?}");
            assert_eq!(start.elapsed().as_millis(), expected_ms, "{earlier:?}");
        }
    }
}

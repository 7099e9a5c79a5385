//! The `Peer` gRPC service, for RPCs between cluster members. Each call names the cluster and node that it is meant
//! for, and any other receiver rejects it before using its contents. This is needed because a network address may have
//! been reassigned to a different node.

use std::sync::{Arc, atomic::Ordering};

use flotilla_api::v1::{self, peer_server::Peer, snapshot_chunk::Part};
use flotilla_node_core::migration;
use flotilla_raft_store::{Change, NodeId, codec::raft::decode_snapshot_meta};
use openraft::{Snapshot, raft::AppendEntriesRequest};
use prost::Message as _;
use tokio::{
    io::{AsyncSeekExt as _, AsyncWriteExt as _},
    time::Instant,
};
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info};

use super::spawn_blocking;
use crate::{
    api::{auth, context::NodeContext},
    balancer::{
        self,
        sync::{self, SyncError},
    },
    cluster::{self, enable_mtls},
    error::ApiError,
    raft::{
        self,
        peer::{self, channel::PeerChannel},
        replica::Replica,
    },
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

impl Service {
    /// Checks that a message from a peer is addressed to this cluster and node. Returns this node's Raft replica and
    /// the sender's node id.
    pub(super) fn check_envelope(
        &self,
        envelope: Option<&v1::Envelope>,
    ) -> Result<(Arc<Replica>, NodeId), Status> {
        let replica = self.shared.replica()?;
        let envelope = envelope.ok_or_else(|| ApiError::WrongNode("it has no envelope".to_owned()))?;
        let me = &replica.identity;
        if envelope.cluster_id != me.cluster.0 {
            let reason = format!(
                "it is for cluster {}, this is {} ({})",
                envelope.cluster_id, me.cluster, me.cluster_name
            );
            return Err(ApiError::WrongNode(reason).into());
        }
        let to = NodeId(envelope.to);
        if to != me.node && to != peer::ANY_NODE {
            return Err(ApiError::WrongNode(format!("it is for node {to}, this is node {}", me.node)).into());
        }
        Ok((replica, NodeId(envelope.from)))
    }
}

fn raft_error(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

#[tonic::async_trait]
impl Peer for Service {
    async fn append_entries(
        &self,
        request: Request<v1::AppendEntriesRequest>,
    ) -> Result<Response<v1::AppendEntriesReply>, Status> {
        let mut request = request.into_inner();
        let (replica, _) = self.check_envelope(request.envelope.as_ref())?;
        peer::entries::decompress(&mut request.entries).map_err(ApiError::from)?;
        let is_large = PeerChannel::for_bytes(request.encoded_len()) == PeerChannel::Bulk;
        let read = || Ok(raft::convert::append_request(request).map_err(ApiError::from)?);
        let request = if is_large { spawn_blocking(read).await? } else { read()? };
        replica.check_append(&request)?;
        replica.record_leader_contact(&request.vote);
        if let Some(reason) = &replica.store_error {
            // Pass on only a heartbeat, so that Raft learns the leader without storing anything.
            let heartbeat = AppendEntriesRequest {
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
                ..request
            };
            drop(replica.raft.append_entries(heartbeat).await);
            return Err(ApiError::DiskFailure(reason.clone()).into());
        }
        if !request.entries.is_empty() && !replica.store.has_space_for(0) {
            return Err(ApiError::DiskFailure(replica.disk().problem).into());
        }
        let response = replica.raft.append_entries(request).await.map_err(raft_error)?;
        Ok(Response::new(raft::convert::append_reply_to_pb(&response)))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.check_envelope(request.envelope.as_ref())?;
        if let Some(reason) = &replica.store_error {
            return Err(ApiError::DiskFailure(reason.clone()).into());
        }
        if replica.has_left(from) {
            return Err(ApiError::WrongNode(format!("node {from} has left the cluster")).into());
        }
        let handed_over = request.handed_over;
        let request = raft::convert::vote_request(request).map_err(ApiError::from)?;
        let response = replica.vote(from, request, handed_over).await.map_err(raft_error)?;
        Ok(Response::new(raft::convert::vote_reply_to_pb(&response)))
    }

    async fn canvass(
        &self,
        request: Request<v1::CanvassRequest>,
    ) -> Result<Response<v1::CanvassReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.check_envelope(request.envelope.as_ref())?;
        let last = request.last_log_id.map(raft::convert::log_id);
        Ok(Response::new(replica.handle_pre_vote(from, last)))
    }

    async fn ping(&self, request: Request<v1::PingRequest>) -> Result<Response<v1::PingReply>, Status> {
        let v1::PingRequest { envelope, padding } = request.into_inner();
        self.check_envelope(envelope.as_ref())?;
        Ok(Response::new(v1::PingReply { padding }))
    }

    async fn take_over(
        &self,
        request: Request<v1::TakeOverRequest>,
    ) -> Result<Response<v1::TakeOverReply>, Status> {
        let v1::TakeOverRequest { envelope, term } = request.into_inner();
        let (replica, from) = self.check_envelope(envelope.as_ref())?;
        let leadership = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_term, metrics.current_leader)
        };
        if replica.store_error.is_some() || leadership != (term, Some(from)) {
            let reason = format!("this node does not recognize node {from} as the leader in term {term}");
            return Err(Status::failed_precondition(reason));
        }
        replica.peers.transfer_term.store(term, Ordering::Relaxed);
        replica.raft.trigger().elect().await.map_err(raft_error)?;
        Ok(Response::new(v1::TakeOverReply {}))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::InstallSnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let Some(Part::Head(head)) = chunks.message().await?.and_then(|chunk| chunk.part) else {
            return Err(Status::invalid_argument("snapshot stream must start with a header"));
        };
        let (replica, from) = self.check_envelope(head.envelope.as_ref())?;
        let vote = raft::convert::vote(head.vote).map_err(ApiError::from)?;
        let meta =
            decode_snapshot_meta(&head.meta).map_err(|err| Status::invalid_argument(err.to_string()))?;
        replica.check_snapshot(&vote, meta.last_log_id)?;
        replica.record_leader_contact(&vote);
        // The snapshot needs twice its size on disk: it is received into one file and then written again.
        if replica.store_error.is_some() || !replica.store.has_space_for(head.size_bytes.saturating_mul(2)) {
            return Err(ApiError::DiskFailure(replica.disk().problem).into());
        }

        let mut file = replica.raft.begin_receiving_snapshot().await.map_err(raft_error)?;
        let mut received: u64 = 0;
        while let Some(chunk) = chunks.message().await? {
            let Some(Part::Data(data)) = chunk.part else {
                return Err(Status::invalid_argument("expected a data chunk after the snapshot header"));
            };
            received += data.len() as u64;
            if received > head.size_bytes {
                return Err(Status::invalid_argument("snapshot is larger than its declared size"));
            }
            file.write_all(&data).await.map_err(raft_error)?;
        }
        if received != head.size_bytes {
            let reason =
                format!("snapshot is truncated: expected {} bytes, received {received}", head.size_bytes);
            return Err(Status::data_loss(reason));
        }
        file.flush().await.map_err(raft_error)?;
        file.rewind().await.map_err(raft_error)?;
        info!(%from, bytes = received, "snapshot received");
        crate::telemetry::metrics::record_snapshot("received");
        let response = replica
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot: file })
            .await
            .map_err(raft_error)?;
        Ok(Response::new(v1::InstallSnapshotReply { vote: Some(raft::convert::vote_to_pb(&response.vote)) }))
    }

    async fn report(&self, request: Request<v1::NodeReport>) -> Result<Response<v1::ReportReply>, Status> {
        let report = request.into_inner();
        let (replica, from) = self.check_envelope(report.envelope.as_ref())?;
        let control = self.shared.control_plane()?;
        migration::check_report(&report)?;
        let report = cluster::convert::report(report).map_err(ApiError::from)?;
        let now = Instant::now();
        if replica.leader_term().is_some() && control.duplicates.is_duplicate(from, report.incarnation, now) {
            return Ok(Response::new(v1::ReportReply { is_double: true, ..v1::ReportReply::default() }));
        }
        let (stopping, wants_to_stop) = (report.stopping, report.rotation.wants_to_stop);
        let rotation = report.rotation.clone();
        let accepted = control.reports.insert(from, report, now);
        let let_go = stopping && accepted && control.balancers.have_drained(from);
        let leader = replica.leader().filter(|&leader| leader != replica.me()).map_or(0, |leader| leader.0);
        let reached = if leader == 0 { replica.share_progress() } else { Vec::new() };
        Ok(Response::new(v1::ReportReply {
            leader,
            accepted,
            let_go,
            stop_blockers: control.balancers.stop_blockers_of(from, wants_to_stop && !stopping),
            advice: Some(cluster::convert::advice_to_pb(control.balancers.advice(from, &rotation))),
            applied: replica.fleet().index,
            can_commit: replica.leader_term().is_some() && replica.has_quorum(),
            takes_changes: true,
            reached,
            is_double: false,
            lacks_quorum: replica.leader_term().is_some() && !replica.has_quorum(),
        }))
    }

    async fn recall(&self, request: Request<v1::RecallRequest>) -> Result<Response<v1::RecallReply>, Status> {
        let (replica, request) = (self.shared.replica()?, request.into_inner());
        // Members of a cluster that this one was recovered from use the former cluster id, and are served too.
        let is_former =
            |from: &v1::Envelope| replica.fleet().cluster.formerly.iter().any(|id| id.0 == from.cluster_id);
        if !request.envelope.as_ref().is_some_and(is_former) {
            let (_, from) = self.check_envelope(request.envelope.as_ref())?;
            if !request.cluster_address.is_empty() {
                replica.record_caller(from, &request.cluster_address);
            }
        }
        let reply = replica.handle_recall(request).await;
        Ok(Response::new(reply.ok_or_else(|| ApiError::WrongNode("it is for another cluster".to_owned()))?))
    }

    async fn balance(
        &self,
        request: Request<v1::BalanceRequest>,
    ) -> Result<Response<v1::BalanceReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.check_envelope(request.envelope.as_ref())?;
        let control = self.shared.control_plane()?;
        let fleet = replica.fleet();
        let to_status = |error| match error {
            SyncError::Fenced(reason) => Status::aborted(reason),
            SyncError::Failed(reason) => Status::unavailable(reason),
        };
        sync::check_term(&fleet, request.term).map_err(to_status)?;
        let balancer = request.balancer.ok_or_else(|| Status::invalid_argument("missing balancer"))?;
        let (name, balancer) = balancer::convert::balancer(&fleet, balancer).map_err(ApiError::from)?;
        let services = balancer::convert::services(request.services).map_err(ApiError::from)?;
        debug!(%from, term = request.term, balancer = name, "syncing a balancer on behalf of the leader");
        let authority = sync::Authority::Leader { term: request.term };
        let outcome =
            control.balancers.local_syncer.reconcile(&fleet, authority, &name, &balancer, &services).await;
        Ok(Response::new(balancer::convert::outcome_to_pb(&outcome.map_err(to_status)?)))
    }

    async fn announce(
        &self,
        request: Request<v1::AnnounceRequest>,
    ) -> Result<Response<v1::AnnounceReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.check_envelope(request.envelope.as_ref())?;
        let control = self.shared.control_plane()?;
        let member = cluster::convert::member(request.member).map_err(ApiError::from)?;
        migration::check_version(&format!("node {}", member.name), &member.binary_version)?;
        let fleet = replica.fleet();
        if !fleet.members.contains_key(&from) {
            return Err(ApiError::WrongNode(format!("node {from} is not a member")).into());
        }
        debug!(%from, address = %member.cluster_address, "member announced itself");
        let is_leader = replica.leader_term().is_some();
        let has_moved = fleet
            .members
            .get(&from)
            .is_some_and(|existing| existing.cluster_address != member.cluster_address);
        let is_duplicate = request.incarnation != 0
            && control.duplicates.is_taken(from, request.incarnation, Instant::now());
        if is_leader && has_moved && is_duplicate {
            return Err(ApiError::DuplicateNode(from).into());
        }
        // A follower with a leader leaves the update to the leader, which knows whether the old address is still in use.
        if is_leader || replica.leader().is_none() {
            replica.peers.set_announced_address(from, member.cluster_address.clone());
        }
        if is_leader {
            // The sender retries until it sees the update in the fleet state.
            let response = replica.propose(None, Change::UpdateMember { node: from, member }).await?;
            if let Err(rejection) = response {
                return Err(crate::error::rejected(&rejection));
            }
        }
        Ok(Response::new(v1::AnnounceReply {}))
    }

    async fn identify(
        &self,
        request: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::NodePublicKey>, Status> {
        self.check_envelope(request.into_inner().envelope.as_ref())?;
        Ok(Response::new(enable_mtls::handle_identify(&self.shared.config)?))
    }

    async fn refused(
        &self,
        request: Request<v1::RefusedRequest>,
    ) -> Result<Response<v1::RefusedReply>, Status> {
        let v1::RefusedRequest { envelope, who, what, why: reason } = request.into_inner();
        let (replica, _) = self.check_envelope(envelope.as_ref())?;
        auth::append_denial(&replica, who, what, reason).await?;
        Ok(Response::new(v1::RefusedReply {}))
    }

    async fn get_endpoints(
        &self,
        request: Request<v1::GetEndpointsRequest>,
    ) -> Result<Response<v1::GetEndpointsReply>, Status> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        self.shared.endpoints.handle_query(request).map(Response::new)
    }
}

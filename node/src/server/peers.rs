//! What members say to each other. A call that names another cluster or node is refused before
//! anything in it is looked at: addresses are reused, identities are not.

use std::sync::{Arc, atomic::Ordering};

use flotilla_api::v1::{self, peer_server::Peer, snapshot_chunk::Part};
use flotilla_raft_store::{Change, NodeId, codec::raft::decode_snapshot_meta};
use openraft::{Snapshot, raft::AppendEntriesRequest};
use prost::Message as _;
use tokio::{
    io::{AsyncSeekExt as _, AsyncWriteExt as _},
    time::Instant,
};
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info};

use super::{aside, error::Refusal};
use crate::{
    balancer::local::{self, Refused},
    convert,
    node::Shared,
    peer::lane::Lane,
    replica::Replica,
    trust,
};

pub(super) struct Service {
    pub(super) shared: Shared,
}

impl Service {
    /// The replica, if the message is meant for it and comes from a node of the same cluster.
    fn receiver(&self, envelope: Option<&v1::Envelope>) -> Result<(Arc<Replica>, NodeId), Status> {
        let replica = self.shared.replica()?;
        let envelope = envelope.ok_or_else(|| Refusal::WrongNode("it names no receiver".to_owned()))?;
        let me = &replica.identity;
        if envelope.cluster_id != me.cluster.0 {
            let why = format!(
                "it is for cluster {}, this is {} ({})",
                envelope.cluster_id, me.cluster, me.cluster_name
            );
            return Err(Refusal::WrongNode(why).into());
        }
        let to = NodeId(envelope.to);
        if to != me.node && to != convert::ANY_NODE {
            return Err(Refusal::WrongNode(format!("it is for node {to}, this is node {}", me.node)).into());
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
        let request = request.into_inner();
        let (replica, _) = self.receiver(request.envelope.as_ref())?;
        let is_large = Lane::for_bytes(request.encoded_len()) == Lane::Bulk;
        let read = || Ok(convert::append_request(request).map_err(Refusal::from)?);
        let request = if is_large { aside(read).await? } else { read()? };
        replica.check_append(&request)?;
        replica.heard(&request.vote);
        if let Some(why) = &replica.without_store {
            // The caller may know the leader, and nothing else.
            let known = AppendEntriesRequest {
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
                ..request
            };
            drop(replica.raft.append_entries(known).await);
            return Err(Refusal::DiskFails(why.clone()).into());
        }
        if !request.entries.is_empty() && !replica.store.has_space_for(0) {
            return Err(Refusal::DiskFails(replica.disk().trouble).into());
        }
        let answer = replica.raft.append_entries(request).await.map_err(raft_error)?;
        Ok(Response::new(convert::append_reply_to_pb(&answer)))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.receiver(request.envelope.as_ref())?;
        if let Some(why) = &replica.without_store {
            return Err(Refusal::DiskFails(why.clone()).into());
        }
        if replica.has_left(from) {
            return Err(Refusal::WrongNode(format!("node {from} has left the cluster")).into());
        }
        let handed_over = request.handed_over;
        let request = convert::vote_request(request).map_err(Refusal::from)?;
        let answer = replica.vote(from, request, handed_over).await.map_err(raft_error)?;
        Ok(Response::new(convert::vote_reply_to_pb(&answer)))
    }

    async fn canvass(
        &self,
        request: Request<v1::CanvassRequest>,
    ) -> Result<Response<v1::CanvassReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.receiver(request.envelope.as_ref())?;
        let last = request.last_log_id.map(convert::log_id);
        Ok(Response::new(replica.canvassed(from, last)))
    }

    async fn take_over(
        &self,
        request: Request<v1::TakeOverRequest>,
    ) -> Result<Response<v1::TakeOverReply>, Status> {
        let v1::TakeOverRequest { envelope, term } = request.into_inner();
        let (replica, from) = self.receiver(envelope.as_ref())?;
        let led_by = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_term, metrics.current_leader)
        };
        if replica.without_store.is_some() || led_by != (term, Some(from)) {
            let why = format!("node {from} does not lead in term {term} as far as this node knows");
            return Err(Status::failed_precondition(why));
        }
        replica.peers.handed_over.store(term, Ordering::Relaxed);
        replica.raft.trigger().elect().await.map_err(raft_error)?;
        Ok(Response::new(v1::TakeOverReply {}))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::InstallSnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let Some(Part::Head(head)) = chunks.message().await?.and_then(|chunk| chunk.part) else {
            return Err(Status::invalid_argument("a snapshot begins with its head"));
        };
        let (replica, from) = self.receiver(head.envelope.as_ref())?;
        let vote = convert::vote(head.vote).map_err(Refusal::from)?;
        let meta =
            decode_snapshot_meta(&head.meta).map_err(|err| Status::invalid_argument(err.to_string()))?;
        replica.check_snapshot(&vote, meta.last_log_id)?;
        replica.heard(&vote);
        // It is received, and then written once more.
        if replica.without_store.is_some() || !replica.store.has_space_for(head.size_bytes.saturating_mul(2))
        {
            return Err(Refusal::DiskFails(replica.disk().trouble).into());
        }

        let mut file = replica.raft.begin_receiving_snapshot().await.map_err(raft_error)?;
        let mut received: u64 = 0;
        while let Some(chunk) = chunks.message().await? {
            let Some(Part::Data(data)) = chunk.part else {
                return Err(Status::invalid_argument("a snapshot has one head"));
            };
            received += data.len() as u64;
            if received > head.size_bytes {
                return Err(Status::invalid_argument("a snapshot is longer than announced"));
            }
            file.write_all(&data).await.map_err(raft_error)?;
        }
        if received != head.size_bytes {
            let why = format!("a snapshot of {} bytes ended after {received}", head.size_bytes);
            return Err(Status::data_loss(why));
        }
        file.flush().await.map_err(raft_error)?;
        file.rewind().await.map_err(raft_error)?;
        info!(%from, bytes = received, "snapshot received");
        crate::metrics::snapshot("received");
        let answer = replica
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot: file })
            .await
            .map_err(raft_error)?;
        Ok(Response::new(v1::InstallSnapshotReply { vote: Some(convert::vote_to_pb(&answer.vote)) }))
    }

    async fn report(&self, request: Request<v1::NodeReport>) -> Result<Response<v1::ReportReply>, Status> {
        let report = request.into_inner();
        let (replica, from) = self.receiver(report.envelope.as_ref())?;
        let report = convert::report(report).map_err(Refusal::from)?;
        let now = Instant::now();
        if replica.leads().is_some() && replica.doubles.is_double(from, report.incarnation, now) {
            return Ok(Response::new(v1::ReportReply { is_double: true, ..v1::ReportReply::default() }));
        }
        let stopping = report.stopping;
        let accepted = replica.reports.insert(from, report, now);
        let let_go = stopping && accepted && replica.is_let_go(from);
        let leader = replica.leader().filter(|&leader| leader != replica.me()).map_or(0, |leader| leader.0);
        let reached = if leader == 0 { replica.share_progress() } else { Vec::new() };
        Ok(Response::new(v1::ReportReply {
            leader,
            accepted,
            let_go,
            takes_changes: true,
            reached,
            is_double: false,
            lacks_quorum: replica.leads().is_some() && !replica.has_quorum(),
        }))
    }

    async fn recall(&self, request: Request<v1::RecallRequest>) -> Result<Response<v1::RecallReply>, Status> {
        let (replica, request) = (self.shared.replica()?, request.into_inner());
        // Members of a cluster that this one was recovered from call under its id, and are answered too.
        let is_former =
            |from: &v1::Envelope| replica.fleet().cluster.formerly.iter().any(|id| id.0 == from.cluster_id);
        if !request.envelope.as_ref().is_some_and(is_former) {
            self.receiver(request.envelope.as_ref())?;
        }
        let reply = replica.answer_recall(request).await;
        Ok(Response::new(reply.ok_or_else(|| Refusal::WrongNode("it is for another cluster".to_owned()))?))
    }

    async fn balance(
        &self,
        request: Request<v1::BalanceRequest>,
    ) -> Result<Response<v1::BalanceReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.receiver(request.envelope.as_ref())?;
        let fleet = replica.fleet();
        let fenced = |refused| match refused {
            Refused::Fenced(why) => Status::aborted(why),
            Refused::Failed(why) => Status::unavailable(why),
        };
        local::check_term(&fleet, request.term).map_err(fenced)?;
        let balancer = request.balancer.ok_or_else(|| Status::invalid_argument("no balancer"))?;
        let (name, balancer) = convert::balancer(&fleet, balancer).map_err(Refusal::from)?;
        let services = convert::services(request.services).map_err(Refusal::from)?;
        debug!(%from, term = request.term, balancer = name, "tell balancer for the leader");
        let outcome = replica.local.reconcile(request.term, &name, &balancer.kind, &services).await;
        Ok(Response::new(convert::outcome_to_pb(&outcome.map_err(fenced)?)))
    }

    async fn announce(
        &self,
        request: Request<v1::AnnounceRequest>,
    ) -> Result<Response<v1::AnnounceReply>, Status> {
        let request = request.into_inner();
        let (replica, from) = self.receiver(request.envelope.as_ref())?;
        let member = convert::member(request.member).map_err(Refusal::from)?;
        let fleet = replica.fleet();
        if !fleet.members.contains_key(&from) {
            return Err(Refusal::WrongNode(format!("node {from} is no member")).into());
        }
        debug!(%from, address = %member.cluster_address, "member announced itself");
        let leads = replica.leads().is_some();
        let has_moved =
            fleet.members.get(&from).is_some_and(|known| known.cluster_address != member.cluster_address);
        let other =
            request.incarnation != 0 && replica.doubles.is_taken(from, request.incarnation, Instant::now());
        if leads && has_moved && other {
            return Err(Refusal::Double(from).into());
        }
        // One that is led leaves it to the leader, which knows whether the old address is still in use.
        if leads || replica.leader().is_none() {
            replica.peers.announced(from, member.cluster_address.clone());
        }
        if leads {
            // Whether it was accepted shows in the fleet; the sender repeats itself until it does.
            let answer = replica.propose(None, Change::UpdateMember { node: from, member }).await?;
            if let Err(rejection) = answer {
                return Err(super::error::rejected(&rejection));
            }
        }
        Ok(Response::new(v1::AnnounceReply {}))
    }

    async fn identify(
        &self,
        request: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::NodePublicKey>, Status> {
        self.receiver(request.into_inner().envelope.as_ref())?;
        Ok(Response::new(trust::identify(&self.shared.config)?))
    }

    async fn refused(
        &self,
        request: Request<v1::RefusedRequest>,
    ) -> Result<Response<v1::RefusedReply>, Status> {
        let v1::RefusedRequest { envelope, who, what, why } = request.into_inner();
        let (replica, _) = self.receiver(envelope.as_ref())?;
        trust::write_refusal(&replica, who, what, why).await?;
        Ok(Response::new(v1::RefusedReply {}))
    }
}

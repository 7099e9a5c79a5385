//! Converts between openraft's messages and the API's protobuf messages.

use flotilla_api::v1::{self, append_entries_reply as reply};
use flotilla_raft_store::{NodeId, codec::raft::decode_entry, types::TypeConfig};
use openraft::{
    CommittedLeaderId, LogId, Vote,
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse},
};

use crate::error::{MalformedMessage, required};

pub fn vote_to_pb(vote: &Vote<NodeId>) -> v1::RaftVote {
    v1::RaftVote { term: vote.leader_id.term, node: vote.leader_id.node_id.0, committed: vote.committed }
}

pub fn vote(vote: Option<v1::RaftVote>) -> Result<Vote<NodeId>, MalformedMessage> {
    let vote = required(vote, "vote")?;
    Ok(if vote.committed {
        Vote::new_committed(vote.term, NodeId(vote.node))
    } else {
        Vote::new(vote.term, NodeId(vote.node))
    })
}

pub(crate) fn log_id_to_pb(id: &LogId<NodeId>) -> v1::RaftLogId {
    v1::RaftLogId { term: id.leader_id.term, node: id.leader_id.node_id.0, index: id.index }
}

pub fn log_id(id: v1::RaftLogId) -> LogId<NodeId> {
    LogId::new(CommittedLeaderId::new(id.term, NodeId(id.node)), id.index)
}

pub fn append_request(
    request: v1::AppendEntriesRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, MalformedMessage> {
    let entries = request
        .entries
        .iter()
        .map(|entry| decode_entry(entry).map_err(|err| MalformedMessage(format!("log entry: {err}"))))
        .collect::<Result<_, _>>()?;
    Ok(AppendEntriesRequest {
        vote: vote(request.vote)?,
        prev_log_id: request.prev_log_id.map(log_id),
        entries,
        leader_commit: request.leader_commit.map(log_id),
    })
}

pub fn append_reply_to_pb(response: &AppendEntriesResponse<NodeId>) -> v1::AppendEntriesReply {
    let result = match response {
        AppendEntriesResponse::Success => reply::Result::Success(true),
        AppendEntriesResponse::PartialSuccess(matching) => {
            reply::Result::Partial(reply::PartialSuccess { matching: matching.as_ref().map(log_id_to_pb) })
        }
        AppendEntriesResponse::Conflict => reply::Result::Conflict(true),
        AppendEntriesResponse::HigherVote(vote) => reply::Result::HigherVote(vote_to_pb(vote)),
    };
    v1::AppendEntriesReply { result: Some(result) }
}

pub fn append_reply(
    response: v1::AppendEntriesReply,
) -> Result<AppendEntriesResponse<NodeId>, MalformedMessage> {
    Ok(match required(response.result, "result")? {
        reply::Result::Success(_) => AppendEntriesResponse::Success,
        reply::Result::Partial(partial) => {
            AppendEntriesResponse::PartialSuccess(partial.matching.map(log_id))
        }
        reply::Result::Conflict(_) => AppendEntriesResponse::Conflict,
        reply::Result::HigherVote(higher) => AppendEntriesResponse::HigherVote(vote(Some(higher))?),
    })
}

pub fn vote_request(request: v1::VoteRequest) -> Result<VoteRequest<NodeId>, MalformedMessage> {
    Ok(VoteRequest { vote: vote(request.vote)?, last_log_id: request.last_log_id.map(log_id) })
}

pub fn vote_reply_to_pb(response: &VoteResponse<NodeId>) -> v1::VoteReply {
    v1::VoteReply {
        vote: Some(vote_to_pb(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_pb),
    }
}

pub fn vote_reply(response: v1::VoteReply) -> Result<VoteResponse<NodeId>, MalformedMessage> {
    Ok(VoteResponse {
        vote: vote(response.vote)?,
        vote_granted: response.granted,
        last_log_id: response.last_log_id.map(log_id),
    })
}

//! Handles operator actions on a node: cordon, drain, remove, promote, demote and leadership transfer.

use std::time::Duration;

use flotilla_api::v1::{self, set_node_request::Action};
use flotilla_raft_store::{
    Availability, Change, DRAIN_DEADLINE, DRAIN_QUIET, Fleet, NodeId, VoterPreference,
};
use tonic::Status;

use super::node_lookup;
use crate::{
    error::ApiError,
    raft::{elections, replica::Replica},
};

/// Translates an API request to act on a node, such as to drain, promote or demote it, into a change of the cluster
/// state. Performs no I/O.
pub(super) fn change(fleet: &Fleet, request: &v1::SetNodeRequest) -> Result<(NodeId, Change), Status> {
    let (node, member) = node_lookup::node_of(fleet, request)?;
    let set = |availability| Ok((node, Change::SetAvailability { node, availability }));
    let refuse = |reason: String| Err(ApiError::WrongAvailability(reason).into());
    let name = &member.name;
    let vote = |ballot| Ok((node, Change::SetBallot { node, ballot }));
    match (request.action(), member.availability) {
        (Action::Promote, _) => vote(VoterPreference::Preferred),
        (Action::Demote, _) => vote(VoterPreference::Never),
        (Action::Cordon, Availability::Active | Availability::Cordoned) => set(Availability::Cordoned),
        (Action::Uncordon, Availability::Active | Availability::Cordoned) => set(Availability::Active),
        (Action::Cordon | Action::Uncordon, _) => refuse(format!("node {name} is draining")),
        (Action::Undrain, Availability::Draining | Availability::Active) => set(Availability::Active),
        (Action::Undrain, _) => refuse(format!("node {name} is not draining")),
        (Action::Drain | Action::Remove, _) => {
            let millis = |ms: Option<u64>, default| ms.map_or(default, Duration::from_millis);
            Ok((
                node,
                Change::DrainNode {
                    node,
                    deadline: millis(request.deadline_ms, DRAIN_DEADLINE),
                    quiet: millis(request.quiet_ms, DRAIN_QUIET),
                    leaves: request.action() == Action::Remove,
                    cut: request.force,
                },
            ))
        }
        (Action::Unspecified | Action::Lead, _) => {
            Err(Status::invalid_argument("no action specified for the node"))
        }
    }
}

/// Transfers leadership to the voter `target`, or to the best candidate if that is empty. Returns the new leader.
pub(super) async fn transfer_leadership(replica: &Replica, target: &str) -> Result<NodeId, Status> {
    let refuse = |reason: String| ApiError::LeadershipTransferFailed(reason);
    let to = match target {
        "" => elections::pick_transferee(replica)
            .ok_or_else(|| refuse("no other voter is up and has free disk space".to_owned()))?,
        target => {
            let fleet = replica.fleet();
            let (node, member) = node_lookup::node(&fleet, target)?;
            if !elections::is_voter(replica, node) {
                return Err(refuse(format!("node {} is not a voter", member.name)).into());
            }
            if elections::is_down(replica, node) {
                return Err(refuse(format!("node {} is down", member.name)).into());
            }
            node
        }
    };
    if to != replica.me() {
        elections::transfer_leadership(replica, to).await.map_err(|err| match replica.leader_term() {
            Some(_) => refuse(format!("{err:#}")),
            // Another leadership transfer happened first, so the client retries on the new leader.
            None => ApiError::NoLeader,
        })?;
    }
    Ok(to)
}

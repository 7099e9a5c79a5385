//! Checks whether the cluster may be recovered (forced into a new cluster) from this node, and reports what would be lost.
//!
//! Recovery is rejected while the reachable voters can still elect a leader, or if a reachable node has a longer log
//! than this one: both would discard acknowledged changes.

use std::sync::Arc;

use flotilla_api::v1;
use flotilla_raft_store::{Fleet, NodeId};
use tonic::Status;

use crate::{
    config::Config,
    error::ApiError,
    host::clock,
    raft::{consistency::poll, elections::is_voter, replica::Replica},
};

/// The state of another cluster member, as polled by this node before disaster recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerState {
    name: String,
    is_voter: bool,
    /// Whether the cluster member can vote: it responds, its Raft store is up to date, and it shares this node's log
    /// history.
    can_vote: bool,
    /// The cluster member's last Raft log index and its current leader; `None` if it does not respond or its log is not
    /// comparable with this node's.
    progress: Option<(u64, Option<NodeId>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnVote {
    None,
    Counts,
    /// This node is a Raft voter, but its Raft store is out of date.
    Stale,
}

pub(super) async fn preflight(replica: &Arc<Replica>, config: &Config) -> Result<v1::RecoverReply, Status> {
    let fleet = replica.fleet();
    if let Some(leader) = replica.leader_status().leader {
        let reason = format!("node {} is the leader and is reachable", fleet.node_name(leader));
        return Err(ApiError::NothingToRecover(reason).into());
    }
    if fleet.member(replica.me()).is_err() {
        let reason =
            "this node has joined, but has not received the cluster's state yet; recover on another node";
        return Err(ApiError::NothingToRecover(reason.to_owned()).into());
    }
    if !replica.store.has_free_space() {
        // Recovery writes a new store and keeps the current one.
        return Err(ApiError::DiskFull { free_bytes: replica.store.free_bytes().unwrap_or(0) }.into());
    }
    let others = poll_peers(replica, &fleet, config).await;
    let index = replica.last_index();
    let me = fleet.node_name(replica.me());
    let own_vote = match (is_voter(replica, replica.me()), replica.consistency.is_stale()) {
        (false, _) => OwnVote::None,
        (true, false) => OwnVote::Counts,
        (true, true) => OwnVote::Stale,
    };
    if let Some(reason) = rejection_reason(&me, own_vote, index, &others) {
        return Err(ApiError::NothingToRecover(reason).into());
    }
    let highest_index = fleet.members.keys().filter(|node| **node != replica.me());
    let highest_index = highest_index.map(|node| replica.progress_of(*node)).max().unwrap_or(0);
    let other = |other: PeerState| v1::LostMember {
        node: other.name,
        voter: other.is_voter,
        answers: other.progress.is_some(),
        index: other.progress.map_or(0, |(index, _)| index),
    };
    Ok(v1::RecoverReply {
        cluster_id: replica.identity.cluster.to_string(),
        cluster_name: replica.identity.cluster_name.clone(),
        node: me,
        index,
        last_change_ms: fleet.events.back().map_or(0, |event| event.time.0),
        // The cluster's clock has stood still while this node was down.
        now_ms: fleet.wall_time(replica.now()).max(clock::now()).0,
        seen: highest_index,
        others: others.into_iter().map(other).collect(),
        apps: u32::try_from(fleet.apps.values().filter(|app| !app.deleted).count()).unwrap_or(u32::MAX),
    })
}

async fn poll_peers(replica: &Replica, fleet: &Fleet, config: &Config) -> Vec<PeerState> {
    let transport = poll::GrpcTransport { replica, seeds: &config.join };
    let view = poll::collect_view(replica, &transport, poll::Phase::Running, poll::Leadership::Assumed).await;
    let other = |node: &NodeId| {
        let peer = view.peers.iter().find(|peer| peer.id == *node);
        // Log indexes of diverged histories are not comparable.
        let comparable = peer.filter(|peer| peer.difference.is_none() || peer.leader.is_some());
        PeerState {
            name: peer.map_or_else(|| fleet.node_name(*node), |peer| peer.name.clone()),
            is_voter: is_voter(replica, *node),
            can_vote: comparable.is_some_and(|peer| peer.can_vote),
            progress: comparable.map(|peer| (peer.last_index, peer.leader)),
        }
    };
    let others = fleet.members.keys().filter(|node| **node != replica.me() && fleet.member(**node).is_ok());
    // These have joined while this node was down.
    let unknown = view.peers.iter().map(|peer| &peer.id).filter(|node| !fleet.members.contains_key(*node));
    others.chain(unknown).map(other).collect()
}

/// Returns why disaster recovery, which forces a new cluster from this node's state, must be rejected; `None` if it may
/// proceed. Performs no I/O.
fn rejection_reason(me: &str, own_vote: OwnVote, index: u64, others: &[PeerState]) -> Option<String> {
    let voting = || others.iter().filter(|other| other.is_voter);
    let voters = voting().count() + usize::from(own_vote != OwnVote::None);
    let present = voting().filter(|other| other.can_vote).count() + usize::from(own_vote == OwnVote::Counts);
    if present * 2 > voters {
        return Some(format!(
            "{present} of {voters} voters are reachable, which is a majority: they will elect a leader within seconds"
        ));
    }
    let with_leader = others.iter().find(|other| matches!(other.progress, Some((_, Some(_)))));
    if let Some(with_leader) = with_leader {
        return Some(format!("node {} has a leader", with_leader.name));
    }
    let furthest = others.iter().filter_map(|other| Some((other.progress?.0, &other.name))).max();
    let (max_index, name) = furthest.filter(|(max_index, _)| *max_index > index)?;
    Some(format!(
        "node {name} is reachable and has log entries up to {max_index}, while {me} has them up to {index}: recover on {name}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_most_up_to_date_node_of_a_minority_may_recover_the_cluster() {
        /// A peer in a cluster recovery test case: whether it is a voter and, if it responds, its last log index and
        /// whether it has a leader.
        type PeerCase = (bool, Option<(u64, bool)>);
        let check = |others: &[PeerCase], expected: Option<&str>| {
            let other = |(number, (is_voter, says)): (usize, &PeerCase)| PeerState {
                name: format!("n{}", number + 2),
                is_voter: *is_voter,
                can_vote: says.is_some(),
                progress: says.map(|(index, with_leader)| (index, with_leader.then_some(NodeId(9)))),
            };
            let others: Vec<_> = others.iter().enumerate().map(other).collect();
            let actual = rejection_reason("n1", OwnVote::Counts, 100, &others);
            let same =
                actual.as_deref().zip(expected).is_some_and(|(actual, expected)| actual.contains(expected));
            assert!(same || (actual.is_none() && expected.is_none()), "{others:?}: {actual:?}");
        };
        check(&[(true, None), (true, None)], None);
        check(&[(true, Some((90, false))), (true, None)], Some("2 of 3 voters are reachable"));
        let lost = [(true, None), (true, None), (true, None)];
        check(&[&lost[..], &[(true, Some((100, false)))]].concat(), None);
        check(&[&lost[..], &[(true, Some((101, false)))]].concat(), Some("recover on n5"));
        check(&[&lost[..], &[(true, Some((90, true)))]].concat(), Some("n5 has a leader"));
        // A learner may have a longer log, but does not count towards a majority.
        check(&[(true, None), (true, None), (false, Some((101, false)))], Some("recover on n4"));
        check(&[(true, None), (true, None), (false, Some((99, false)))], None);
    }

    #[test]
    fn voters_with_outdated_or_damaged_stores_make_no_majority() {
        let other = |can_vote| PeerState {
            name: "n2".to_owned(),
            is_voter: true,
            can_vote,
            progress: Some((90, None)),
        };
        assert_eq!(rejection_reason("n1", OwnVote::Counts, 100, &[other(false), other(false)]), None);
        assert_eq!(rejection_reason("n1", OwnVote::Stale, 100, &[other(true), other(false)]), None);
        assert!(rejection_reason("n1", OwnVote::Stale, 100, &[other(true), other(true)]).is_some());
    }
}

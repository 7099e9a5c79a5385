//! Updates this node's member record in the fleet when its address, version or labels have changed.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{Change, Fleet, Member, NodeId};
use tokio::{sync::watch, time::Instant};
use tracing::{debug, info};

use crate::{
    cluster::convert,
    raft::{peer, replica::Replica},
};

const TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the leader to contact a node that has just joined.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long, in heartbeat intervals, a restarted node ignores warnings that another process uses its node id, because
/// its own previous process may still appear to be alive.
const DUPLICATE_GRACE_HEARTBEATS: u32 = 20;
/// A node that has no leader this long after its start may be recorded under an address that it has missed.
const UNREACHED_HEARTBEATS: u32 = 10;
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Sends this node's address, version and labels to the cluster whenever its entry in the member list is out of date.
/// `seeds` are fallback addresses for reaching a member when all recorded addresses are out of date. `traffic_address`
/// is the address at which the node's apps are currently reached.
pub async fn run(
    replica: Arc<Replica>,
    seeds: Vec<String>,
    mut traffic_address: watch::Receiver<String>,
) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut backoff = replica.heartbeat * 2;
    let mut duplicate_since = None;
    let name_conflict = flotilla_proxy::Concern::default();
    let mut check_at = Some(Instant::now() + replica.heartbeat * UNREACHED_HEARTBEATS);
    loop {
        let current = fleet.borrow_and_update().clone();
        let recorded = current.members.get(&replica.me()).cloned();
        let local =
            Member { traffic_address: traffic_address.borrow_and_update().clone(), ..replica.member.clone() };
        // A node that has received no member record yet may have joined with an unreachable address.
        let (wanted, fault) = wanted_record(&current, replica.me(), local);
        name_conflict.set(fault);
        drop(current);
        match recorded {
            Some(recorded) if *recorded == wanted => {
                (backoff, duplicate_since) = (replica.heartbeat * 2, None);
                // Cancel-safe: watch channels keep their changed flag.
                tokio::select! {
                    changed = fleet.changed() => changed?,
                    Ok(()) = traffic_address.changed() => {}
                    () = tokio::time::sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                        check_at = None;
                        if replica.leader().is_none() && !replica.consistency.is_stale() {
                            announce(&replica, &seeds, wanted).await;
                        }
                    }
                }
            }
            recorded => {
                let is_member = |fleet: &Arc<Fleet>| fleet.members.contains_key(&replica.me());
                if recorded.is_none()
                    && tokio::time::timeout(FIRST_CONTACT_TIMEOUT, fleet.wait_for(is_member)).await.is_ok()
                {
                    continue;
                }
                let leader = replica.raft.metrics().borrow().current_leader;
                if announce(&replica, &seeds, wanted.clone()).await == AnnounceOutcome::Duplicate {
                    // The previous process counts as live for a moment after it has stopped.
                    let since = *duplicate_since.get_or_insert_with(Instant::now);
                    anyhow::ensure!(
                        since.elapsed() < replica.heartbeat * DUPLICATE_GRACE_HEARTBEATS,
                        replica.duplicate_identity_error()
                    );
                }
                let is_updated = |fleet: &Arc<Fleet>| {
                    fleet.members.get(&replica.me()).is_some_and(|recorded| **recorded == wanted)
                };
                let mut metrics = replica.raft.metrics();
                // Cancel-safe: watch channels keep their changed flag.
                tokio::select! {
                    recorded = fleet.wait_for(is_updated) => drop(recorded?),
                    // Retry with a new leader: until it has this node's new version, it rejects features that need it.
                    new = metrics.wait_for(|now| now.current_leader.is_some() && now.current_leader != leader) => {
                        drop(new?);
                        backoff = replica.heartbeat * 2;
                    }
                    // Back off: each announcement is a log entry.
                    () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(BACKOFF_MAX),
                }
            }
        }
    }
}

/// Returns this node's cluster member record, updated with its local values such as address, version and labels.
/// Availability and drain state are managed by the cluster and stay unchanged. So does the name if another member has
/// the new one, because the whole update would be rejected; the second value then says so.
fn wanted_record(fleet: &Fleet, me: NodeId, mut local: Member) -> (Member, Option<String>) {
    let Some(recorded) = fleet.members.get(&me) else { return (local, None) };
    let mut fault = None;
    if local.name != recorded.name && fleet.member_named(&local.name).is_some() {
        fault = Some(format!("another member is named {}: change `name` in node.toml", local.name));
        local.name.clone_from(&recorded.name);
    }
    (Member { availability: recorded.availability, drain: recorded.drain, ..local }, fault)
}

/// The outcome of sending this node's updated member record to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnnounceOutcome {
    Accepted,
    /// Another process is running with the same node id.
    Duplicate,
    Failed,
}

async fn announce(replica: &Replica, seeds: &[String], member: Member) -> AnnounceOutcome {
    if replica.leader_term().is_some() {
        let change = Change::UpdateMember { node: replica.me(), member };
        match replica.propose(None, change).await {
            Ok(Ok(_)) => info!("own member record updated"),
            Ok(Err(rejection)) => info!(error = %rejection, "update of own member record rejected"),
            Err(err) => debug!(error = %err, "failed to update own member record"),
        }
        return AnnounceOutcome::Accepted;
    }
    let request = |to| v1::AnnounceRequest {
        envelope: replica.peers.envelope(to),
        member: Some(convert::member_to_pb(&member)),
        incarnation: replica.incarnation,
    };
    let others: Vec<_> = replica
        .fleet()
        .current_members()
        .map(|(node, _)| node)
        .filter(|&node| node != replica.me())
        .collect();
    let mut outcome = AnnounceOutcome::Failed;
    for node in others {
        if let Ok(client) = replica.peers.client(node) {
            outcome = outcome.merge(send(client, request(node)).await);
        }
    }
    for seed in seeds {
        if let Ok(channel) = replica.peers.connector.channel(seed) {
            outcome = outcome.merge(send(PeerClient::new(channel), request(peer::ANY_NODE)).await);
        }
    }
    outcome
}

impl AnnounceOutcome {
    /// Combines the responses of two peers to this node's request to update its membership record. A response that
    /// another process uses the same node id takes precedence over an acceptance, because only the leader can detect
    /// this.
    fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Duplicate, _) | (_, Self::Duplicate) => Self::Duplicate,
            (Self::Accepted, _) | (_, Self::Accepted) => Self::Accepted,
            (Self::Failed, Self::Failed) => Self::Failed,
        }
    }
}

async fn send(
    mut client: PeerClient<tonic::transport::Channel>,
    request: v1::AnnounceRequest,
) -> AnnounceOutcome {
    match tokio::time::timeout(TIMEOUT, client.announce(request)).await {
        Ok(Ok(_)) => AnnounceOutcome::Accepted,
        Ok(Err(status)) => {
            debug!(error = %status, "announcement failed");
            let is_duplicate = status.metadata().get("flotilla-code").is_some_and(|code| code == "E0504")
                && status.code() == tonic::Code::AlreadyExists;
            if is_duplicate { AnnounceOutcome::Duplicate } else { AnnounceOutcome::Failed }
        }
        Err(_) => {
            debug!("announcement timed out");
            AnnounceOutcome::Failed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[test]
    fn a_name_that_is_taken_is_reported_and_does_not_hold_up_other_changes() {
        let mut fleet = Fleet::default();
        fleet.members.extend([(NodeId(2), Arc::new(member("n2"))), (NodeId(3), Arc::new(member("n3")))]);
        for (name, expected, is_fault) in [("n2", "n2", false), ("new", "new", false), ("n3", "n2", true)] {
            let local = Member { zone: "moved".to_owned(), ..member(name) };
            let (wanted, fault) = wanted_record(&fleet, NodeId(2), local);
            assert_eq!((&*wanted.name, &*wanted.zone, fault.is_some()), (expected, "moved", is_fault));
        }
    }
}

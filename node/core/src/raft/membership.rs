//! Decides which cluster members are Raft voters. The leader adds every member as a learner, and then promotes enough
//! of them to maximize the number of failures that the cluster survives with a quorum.
//!
//! A single task makes one membership change at a time, because concurrent changes can leave Raft in a joint
//! configuration (see openraft's FAQ). If such a configuration is found, its change is completed first.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{Availability, Change, Fleet, NodeId, VoterPreference, types::TypeConfig};
use openraft::{BasicNode, ChangeMembers, Raft, RaftMetrics, ServerState};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::raft::{liveness::Liveness, replica::Replica};

/// Maximum number of Raft voters. More voters would slow down every commit, and would only help if an unrealistic
/// number of nodes failed at once.
pub const VOTERS_MAX: usize = 5;
/// Maximum number of entries by which a learner may lag behind the leader's Raft log and still count as caught up.
const CAUGHT_UP_ENTRIES: u64 = 100;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the leader re-evaluates the Raft membership when no event triggers it, to notice nodes that have stopped
/// sending status reports.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a pass that has found nothing to change, for each member.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner {
        node: NodeId,
        address: String,
    },
    SetVoters(BTreeSet<NodeId>),
    /// Marks a drained non-voter as having left the cluster. The log entry that records this is still replicated to
    /// that node.
    MarkLeft(NodeId),
    /// Removes a Raft learner that has left the cluster and no longer sends status reports, which stops log replication
    /// to it.
    RemoveLearner(NodeId),
}

impl MembershipChange {
    /// Describes the Raft membership change for a log message, with node names instead of ids.
    fn describe(&self, fleet: &Fleet) -> String {
        match self {
            Self::AddLearner { node, address } => {
                format!("add learner {} at {address}", fleet.node_name(*node))
            }
            Self::SetVoters(voters) => {
                let names: Vec<String> = voters.iter().map(|node| fleet.node_name(*node)).collect();
                format!("set the voters to {}", names.join(", "))
            }
            Self::MarkLeft(node) => format!("mark {} as removed", fleet.node_name(*node)),
            Self::RemoveLearner(node) => format!("remove learner {}", fleet.node_name(*node)),
        }
    }
}

/// The properties of one cluster member, such as its zone and liveness, that are used to choose the Raft voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterCandidate {
    pub zone: String,
    pub address: String,
    /// Whether the member is live, that is, still sends status reports to the leader.
    pub live: bool,
    /// Whether the member may be promoted to a Raft voter: it is live and has replicated nearly all of the leader's
    /// log.
    pub(crate) promotable: bool,
    /// Whether the member has been down long enough to be replaced as a voter.
    pub lost: bool,
    /// Whether the member's drain has finished and it is to leave the cluster.
    pub(crate) leaving: bool,
    /// The operator's preference for whether this cluster member is a Raft voter.
    pub(crate) preference: VoterPreference,
}

/// The cluster membership as Raft sees it: the leader, the voters and the learners.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftMembership {
    pub leader: NodeId,
    pub voters: BTreeSet<NodeId>,
    pub(crate) learners: BTreeSet<NodeId>,
    /// Raft learners that have left the cluster and no longer send status reports to the leader.
    pub(crate) departed: BTreeSet<NodeId>,
    /// Whether a voter change is unfinished, so that Raft is in a joint configuration.
    pub(crate) joint: bool,
}

/// Returns the next Raft membership change to make; `None` if none is needed. The result is deterministic.
pub fn plan(
    candidates: &BTreeMap<NodeId, VoterCandidate>,
    current: &RaftMembership,
) -> Option<MembershipChange> {
    let known = |node: &NodeId| current.voters.contains(node) || current.learners.contains(node);
    let missing = candidates.iter().find(|(node, candidate)| !known(node) && !candidate.leaving);
    if let Some((&node, candidate)) = missing {
        return Some(MembershipChange::AddLearner { node, address: candidate.address.clone() });
    }
    let desired = desired_voters(candidates, current);
    // Before the cluster is initialised the fleet has no members, and Raft has one.
    if !desired.is_empty() && (desired != current.voters || current.joint) {
        return Some(MembershipChange::SetVoters(desired));
    }
    let leaving =
        candidates.iter().find(|(node, candidate)| candidate.leaving && !current.voters.contains(node));
    if let Some((&node, _)) = leaving {
        return Some(MembershipChange::MarkLeft(node));
    }
    current
        .learners
        .iter()
        .find(|node| current.departed.contains(node))
        .map(|node| MembershipChange::RemoveLearner(*node))
}

/// Returns the desired Raft voters: an odd number, at most five, spread over as many zones as possible. Existing voters
/// are kept unless a learner improves that spread, so a restart changes nothing. A voter that has been unreachable for
/// too long is replaced by an eligible learner. Voters that are leaving are demoted: those that are down first, the
/// leader last.
///
/// Every change of voters uses joint consensus (Raft §6), which needs a majority of both the old and the new set until
/// it completes. A new voter therefore counts before the one it replaces is removed. A set in which fewer than a
/// majority are live is never proposed.
fn desired_voters(
    candidates: &BTreeMap<NodeId, VoterCandidate>,
    current: &RaftMembership,
) -> BTreeSet<NodeId> {
    let existing: BTreeSet<NodeId> =
        current.voters.iter().copied().filter(|node| candidates.contains_key(node)).collect();
    let mut promotable: BTreeSet<NodeId> = candidates
        .iter()
        .filter(|(node, candidate)| {
            candidate.promotable && !must_be_demoted(candidate) && !existing.contains(node)
        })
        .map(|(&node, _)| node)
        .collect();
    let mut chosen = existing.clone();
    // Remove at most one voter, and observe the result before the next change.
    let leaving = existing.iter().filter(|node| must_be_demoted(&candidates[node]));
    let lost = existing.iter().filter(|node| candidates[node].lost);
    if let Some(demoted) =
        leaving.copied().min_by_key(|node| (candidates[node].live, *node == current.leader, *node))
    {
        chosen.remove(&demoted);
    } else if let Some(lost) = lost.copied().next().filter(|_| !promotable.is_empty()) {
        chosen.remove(&lost);
    } else if target_voter_count(chosen.len(), promotable.len()) == chosen.len() {
        let zone_size = |node: &NodeId| count_in_zone(&existing, candidates, &candidates[node].zone);
        let is_better = |learner: &NodeId, voter: &NodeId| {
            candidates[learner].preference == VoterPreference::Preferred
                || (*voter != current.leader && zone_size(learner) + 1 < zone_size(voter))
        };
        let replaceable = existing.iter().copied().filter(|node| {
            candidates[node].preference == VoterPreference::Open
                && promotable.iter().any(|learner| is_better(learner, node))
        });
        if let Some(replaced) = replaceable
            .max_by_key(|node| (*node != current.leader, zone_size(node), !candidates[node].live, *node))
        {
            chosen.remove(&replaced);
        }
    }
    let target = target_voter_count(chosen.len(), promotable.len());
    while chosen.len() < target {
        let rank = |node: &NodeId| {
            let VoterCandidate { preference, zone, .. } = &candidates[node];
            (*preference != VoterPreference::Preferred, count_in_zone(&chosen, candidates, zone), *node)
        };
        let Some(next) = promotable.iter().copied().min_by_key(rank) else { break };
        promotable.remove(&next);
        chosen.insert(next);
    }
    let live = chosen.iter().filter(|node| candidates[*node].live).count();
    if live > chosen.len() / 2 { chosen } else { existing }
}

/// Returns a member whose `cluster promote` or `demote` is not in effect, and why, given that [`plan`] has no change.
fn unmet_preference(
    candidates: &BTreeMap<NodeId, VoterCandidate>,
    current: &RaftMembership,
) -> Option<(NodeId, &'static str)> {
    candidates.iter().find_map(|(node, candidate)| {
        match (candidate.preference, current.voters.contains(node)) {
            (VoterPreference::Preferred, false) if candidate.promotable && !candidate.leaving => {
                Some((*node, "was promoted, but can replace no voter: demote one"))
            }
            (VoterPreference::Never, true) => Some((*node, "was demoted, but the quorum needs its vote")),
            (VoterPreference::Open | VoterPreference::Preferred | VoterPreference::Never, _) => None,
        }
    })
}

/// Returns the number of Raft voters that the cluster should have, given how many current `voters` remain and how many
/// learners are `promotable`. An odd number is preferred, because an even number of voters tolerates no more failures
/// than one voter fewer.
fn target_voter_count(voters: usize, promotable: usize) -> usize {
    let odd = |count: usize| if count.is_multiple_of(2) { count.saturating_sub(1) } else { count };
    odd((voters + promotable).min(VOTERS_MAX)).max(voters.min(VOTERS_MAX))
}

fn must_be_demoted(candidate: &VoterCandidate) -> bool {
    candidate.leaving || candidate.preference == VoterPreference::Never
}

fn count_in_zone(
    voters: &BTreeSet<NodeId>,
    candidates: &BTreeMap<NodeId, VoterCandidate>,
    zone: &str,
) -> usize {
    voters.iter().filter(|node| candidates[*node].zone == zone).count()
}

/// Runs the loop that adjusts the Raft membership, such as which nodes are voters. It runs on every node, but acts only
/// while the node is the leader.
pub async fn run(replica: Arc<Replica>, lost_after: Duration) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let mut metrics = replica.raft.metrics();
    let mut observed = replica.liveness.changes();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut leader_since = None;
    let preference = flotilla_proxy::Concern::default();
    loop {
        let change = {
            let metrics = metrics.borrow_and_update().clone();
            let fleet = fleet.borrow_and_update().clone();
            if metrics.state == ServerState::Leader {
                let leader_for = leader_since.get_or_insert_with(Instant::now).elapsed();
                let candidates = candidates(&fleet, &metrics, &replica.liveness, leader_for, lost_after);
                let current = raft_membership(&fleet, &metrics, &replica.liveness);
                let change = plan(&candidates, &current);
                let unmet = unmet_preference(&candidates, &current).filter(|_| change.is_none());
                preference.set(unmet.map(|(node, reason)| format!("{} {reason}", fleet.node_name(node))));
                change
            } else {
                leader_since = None;
                preference.clear();
                None
            }
        };
        // A leader that has left could not hand over any more, because the others would reject its request.
        if change == Some(MembershipChange::MarkLeft(replica.me())) {
            let handed_over = metrics.wait_for(|metrics| metrics.state != ServerState::Leader);
            if matches!(tokio::time::timeout(CHANGE_TIMEOUT, handed_over).await, Ok(Ok(_))) {
                continue;
            }
        }
        if let Some(change) = change {
            let description = change.describe(&replica.fleet());
            match tokio::time::timeout(CHANGE_TIMEOUT, apply_change(&replica, &change)).await {
                Ok(Ok(())) => info!(change = description, "membership changed"),
                Ok(Err(err)) => {
                    warn!(error = %err, change = description, "failed to change the membership");
                    // While an earlier change is in progress, a retry fails immediately and triggers another metrics
                    // update.
                    tokio::time::sleep(replica.heartbeat).await;
                }
                Err(_) => warn!(change = description, "membership change timed out; it may still be applied"),
            }
        } else if leader_since.is_some() {
            // Every response and report of every member wakes this loop, and a pass visits all members.
            let members = u32::try_from(replica.fleet().members.len()).unwrap_or(u32::MAX);
            tokio::time::sleep(POLL_INTERVAL.min(PAUSE_PER_MEMBER * members)).await;
        }
        // Cancel-safe: watch channels and intervals keep their state.
        tokio::select! {
            // As in `rollout`.
            biased;
            changed = fleet.changed() => changed?,
            changed = metrics.changed() => changed?,
            changed = observed.changed() => changed?,
            _ = ticker.tick() => {}
        }
    }
}

async fn apply_change(replica: &Replica, change: &MembershipChange) -> anyhow::Result<()> {
    let raft: &Raft<TypeConfig> = &replica.raft;
    match change {
        MembershipChange::AddLearner { node, address } => {
            let _guard = replica.leadership.defer_transfer().await;
            raft.add_learner(*node, BasicNode::new(address), false).await?;
        }
        MembershipChange::SetVoters(voters) => {
            let _guard = replica.leadership.defer_transfer().await;
            raft.change_membership(voters.clone(), true).await?;
        }
        MembershipChange::MarkLeft(node) => {
            let change = Change::SetAvailability { node: *node, availability: Availability::Left };
            let result = replica.propose(None, change).await;
            result??;
        }
        MembershipChange::RemoveLearner(node) => {
            let _guard = replica.leadership.defer_transfer().await;
            raft.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([*node])), false).await?;
        }
    }
    Ok(())
}

fn raft_membership(
    fleet: &Fleet,
    metrics: &RaftMetrics<NodeId, BasicNode>,
    liveness: &Liveness,
) -> RaftMembership {
    let membership = metrics.membership_config.membership();
    let has_left = |node: &NodeId| {
        fleet.members.get(node).is_some_and(|member| member.availability == Availability::Left)
    };
    let learners: BTreeSet<NodeId> = membership.learner_ids().collect();
    RaftMembership {
        leader: metrics.id,
        voters: membership.voter_ids().collect(),
        departed: learners
            .iter()
            .copied()
            .filter(|node| has_left(node) && !liveness.is_live(*node))
            .collect(),
        learners,
        joint: membership.get_joint_config().len() > 1,
    }
}

fn candidates(
    fleet: &Fleet,
    metrics: &RaftMetrics<NodeId, BasicNode>,
    liveness: &Liveness,
    leader_for: Duration,
    lost_after: Duration,
) -> BTreeMap<NodeId, VoterCandidate> {
    let last = metrics.last_log_index.unwrap_or(0);
    let matched = |node: &NodeId| {
        let replication = metrics.replication.as_ref()?;
        replication.get(node)?.map(|id| id.index)
    };
    fleet
        .members
        .iter()
        .filter(|(_, member)| member.availability != Availability::Left)
        .map(|(&node, member)| {
            let caught_up = matched(&node).is_some_and(|index| index + CAUGHT_UP_ENTRIES >= last);
            let live = node == metrics.id || liveness.is_healthy(node);
            let since_healthy = liveness.since_healthy(node).unwrap_or(leader_for).min(leader_for);
            let candidate = VoterCandidate {
                zone: member.zone.clone(),
                address: member.cluster_address.clone(),
                live,
                promotable: node == metrics.id || (caught_up && live),
                lost: !live && since_healthy >= lost_after,
                leaving: member.drain.is_some_and(|drain| drain.leaves && drain.phase.is_over()),
                preference: fleet.ballots.get(&node).copied().unwrap_or_default(),
            };
            (node, candidate)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks which Raft membership change is planned for a test cluster. Each of `members` is a node id, a zone and
    /// whether the node can be promoted to voter. `voters` and `learners` are node ids.
    fn check(
        members: &[(u64, &str, bool)],
        voters: &[u64],
        learners: &[u64],
        expected: Option<MembershipChange>,
    ) {
        let candidates = members
            .iter()
            .map(|&(id, zone, promotable)| {
                let address = format!("n{id}:7400");
                (
                    NodeId(id),
                    VoterCandidate {
                        zone: zone.to_owned(),
                        address,
                        live: true,
                        promotable,
                        ..VoterCandidate::default()
                    },
                )
            })
            .collect();
        let ids = |ids: &[u64]| ids.iter().map(|&id| NodeId(id)).collect();
        let current =
            RaftMembership { voters: ids(voters), learners: ids(learners), ..RaftMembership::default() };
        assert_eq!(
            plan(&candidates, &current),
            expected,
            "{members:?} voters {voters:?} learners {learners:?}"
        );
    }

    fn set_voters(ids: &[u64]) -> Option<MembershipChange> {
        Some(MembershipChange::SetVoters(ids.iter().map(|&id| NodeId(id)).collect()))
    }

    #[test]
    fn a_new_member_becomes_a_learner_first() {
        let add = MembershipChange::AddLearner { node: NodeId(4), address: "n4:7400".to_owned() };
        check(&[(1, "a", true), (4, "b", false)], &[1], &[], Some(add));
    }

    #[test]
    fn a_fleet_without_members_changes_no_voters() {
        check(&[], &[1], &[], None);
    }

    #[test]
    fn the_voter_count_grows_in_odd_numbers_up_to_five() {
        check(&[(1, "a", true)], &[1], &[], None);
        check(&[(1, "a", true), (2, "b", true)], &[1], &[2], None);
        check(&[(1, "a", true), (2, "b", true), (3, "c", true)], &[1], &[2, 3], set_voters(&[1, 2, 3]));
        check(&[(1, "a", true), (2, "b", true), (3, "c", true), (4, "d", true)], &[1, 2, 3], &[4], None);
        let seven: Vec<_> = (1..=7).map(|id| (id, "a", true)).collect();
        check(&seven, &[1, 2, 3], &[4, 5, 6, 7], set_voters(&[1, 2, 3, 4, 5]));
        check(&seven, &[1, 2, 3, 4, 5], &[6, 7], None);
    }

    #[test]
    fn a_lagging_or_unreachable_learner_is_not_promoted() {
        check(&[(1, "a", true), (2, "b", true), (3, "c", false)], &[1], &[2, 3], None);
    }

    #[test]
    fn voters_are_spread_over_zones() {
        let members = [(1, "a", true), (2, "a", true), (3, "b", true), (4, "c", true)];
        check(&members, &[1], &[2, 3, 4], set_voters(&[1, 3, 4]));
    }

    #[test]
    fn no_order_of_joining_leaves_a_majority_in_one_of_three_zones() {
        for order in 0..3_u32.pow(7) {
            let zone = |node: u32| order / 3_u32.pow(node - 1) % 3;
            let largest =
                |nodes: &[u32]| (0..3).map(|of| nodes.iter().filter(|node| zone(**node) == of).count()).max();
            if largest(&[1, 2, 3, 4, 5, 6, 7]) > Some(3) {
                continue;
            }
            let members = [1, 2, 3, 4, 5, 6, 7].map(|node| format!("{node} {}", zone(node)));
            let steps = simulate(&members.each_ref().map(String::as_str), &[1, 2, 3, 4, 5]);
            let last = steps.last().map_or("12345", String::as_str);
            let voters: Vec<u32> = last.chars().filter_map(|digit| digit.to_digit(10)).collect();
            assert_eq!((voters.len(), largest(&voters)), (5, Some(2)), "{members:?}: {steps:?}");
        }
    }

    #[test]
    fn a_voter_that_is_down_keeps_its_vote() {
        check(&[(1, "a", true), (2, "b", false), (3, "c", true), (4, "c", true)], &[1, 2, 3], &[4], None);
    }

    #[test]
    fn a_leftover_joint_configuration_is_finished() {
        let candidates =
            [(NodeId(1), VoterCandidate { live: true, promotable: true, ..VoterCandidate::default() })]
                .into();
        let current = RaftMembership { voters: [NodeId(1)].into(), joint: true, ..RaftMembership::default() };
        assert_eq!(plan(&candidates, &current), set_voters(&[1]));
    }

    /// Applies planned Raft membership changes to a test cluster until none is left, and returns them. Each string in
    /// `members` has the form `id zone`, optionally followed by `down`, `lost`, `slow`, `leaves`, `promoted` or
    /// `demoted`. The first of `voters` is the leader.
    fn simulate(members: &[&str], voters: &[u64]) -> Vec<String> {
        let mut candidates = BTreeMap::new();
        for line in members {
            let words: Vec<&str> = line.split(' ').collect();
            let has = |word: &str| words.contains(&word);
            let live = !has("down") && !has("lost");
            let candidate = VoterCandidate {
                zone: words[1].to_owned(),
                address: String::new(),
                live,
                promotable: live && !has("slow"),
                lost: has("lost"),
                leaving: has("leaves"),
                preference: match (has("promoted"), has("demoted")) {
                    (true, _) => VoterPreference::Preferred,
                    (_, true) => VoterPreference::Never,
                    (false, false) => VoterPreference::Open,
                },
            };
            candidates.insert(NodeId(words[0].parse().unwrap()), candidate);
        }
        let voters: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
        let learners = candidates.keys().copied().filter(|node| !voters.contains(node)).collect();
        let leader = *voters.first().unwrap();
        let mut current = RaftMembership { leader, voters, learners, ..RaftMembership::default() };
        let mut steps = Vec::new();
        while let Some(change) = plan(&candidates, &current) {
            assert!(steps.len() < 9, "the plan does not converge: {steps:?}");
            match change {
                MembershipChange::AddLearner { node, .. } => {
                    steps.push(format!("learn {node}"));
                    current.learners.insert(node);
                }
                MembershipChange::SetVoters(voters) => {
                    let quorum = |of: &BTreeSet<NodeId>| {
                        of.iter().filter(|node| candidates[*node].live).count() > of.len() / 2
                    };
                    assert!(
                        quorum(&current.voters) && quorum(&voters),
                        "no quorum for the change to {voters:?}"
                    );
                    steps.push(format!("voters {:?}", voters.iter().map(|node| node.0).collect::<Vec<_>>()));
                    current.learners.extend(current.voters.difference(&voters));
                    current.learners.retain(|node| !voters.contains(node));
                    // A demoted leader is replaced by another voter.
                    current.leader = *voters.first().unwrap();
                    current.voters = voters;
                }
                MembershipChange::MarkLeft(node) => {
                    steps.push(format!("dismiss {node}"));
                    candidates.remove(&node);
                    current.departed.insert(node);
                }
                MembershipChange::RemoveLearner(node) => {
                    steps.push(format!("forget {node}"));
                    current.learners.remove(&node);
                }
            }
        }
        // A promotion takes effect unless all voters are promoted too, and every unmet preference is reported.
        let is_unmet = |(node, candidate): (&NodeId, &VoterCandidate)| match current.voters.contains(node) {
            true => candidate.preference == VoterPreference::Never,
            false if candidate.preference == VoterPreference::Preferred && candidate.promotable => {
                let is_open = |voter: &NodeId| candidates[voter].preference == VoterPreference::Open;
                assert!(!current.voters.iter().any(is_open), "{members:?}: {steps:?}");
                true
            }
            false => false,
        };
        assert_eq!(
            unmet_preference(&candidates, &current).is_some(),
            candidates.iter().any(is_unmet),
            "{members:?}"
        );
        steps
    }

    #[test]
    fn every_combination_of_preferences_is_met_or_reported() {
        for (size, voters) in [(2, &[1][..]), (3, &[1, 2, 3]), (4, &[1, 2, 3]), (6, &[1, 2, 3, 4, 5])] {
            for choice in 0..3_usize.pow(size) {
                let word = |node: u32| ["open", "promoted", "demoted"][choice / 3_usize.pow(node - 1) % 3];
                let members =
                    Vec::from_iter((1..=size).map(|node| format!("{node} {} {}", node % 3, word(node))));
                simulate(&Vec::from_iter(members.iter().map(String::as_str)), voters);
            }
        }
    }

    #[test]
    fn a_lost_voter_is_replaced_by_a_caught_up_learner() {
        let none: [&str; 0] = [];
        assert_eq!(simulate(&["1 a", "2 b", "3 c lost", "4 d"], &[1, 2, 3]), ["voters [1, 2, 4]"]);
        // No replacement during the grace period, by a lagging learner, or without a learner.
        assert_eq!(simulate(&["1 a", "2 b", "3 c down", "4 d"], &[1, 2, 3]), none);
        assert_eq!(simulate(&["1 a", "2 b", "3 c lost", "4 d slow"], &[1, 2, 3]), none);
        assert_eq!(simulate(&["1 a", "2 b", "3 c lost"], &[1, 2, 3]), none);
        // Two of five, one after the other.
        let five = ["1 a", "2 b", "3 c", "4 d lost", "5 e lost", "6 f", "7 g"];
        assert_eq!(simulate(&five, &[1, 2, 3, 4, 5]), ["voters [1, 2, 3, 5, 6]", "voters [1, 2, 3, 6, 7]"]);
    }

    #[test]
    fn a_leaving_node_is_demoted_before_removal_and_the_leader_goes_last() {
        let all = ["voters [1, 2]", "dismiss 3", "forget 3"];
        assert_eq!(simulate(&["1 a", "2 b", "3 c leaves"], &[1, 2, 3]), all);
        let replaced = ["voters [1, 2, 4]", "dismiss 3", "forget 3"];
        assert_eq!(simulate(&["1 a", "2 b", "3 c leaves", "4 d"], &[1, 2, 3]), replaced);
        assert_eq!(simulate(&["1 a", "2 b", "3 c", "4 d leaves"], &[1, 2, 3]), ["dismiss 4", "forget 4"]);
        let leader = ["voters [1, 3]", "voters [3]", "dismiss 1", "dismiss 2", "forget 1", "forget 2"];
        assert_eq!(simulate(&["1 a leaves", "2 b leaves", "3 c"], &[1, 2, 3]), leader);
    }

    #[test]
    fn operator_preferences_override_the_choice_of_voters() {
        let none: [&str; 0] = [];
        assert_eq!(simulate(&["1 a", "2 b", "3 c demoted", "4 d"], &[1, 2, 3]), ["voters [1, 2, 4]"]);
        assert_eq!(simulate(&["1 a", "2 b", "3 c demoted"], &[1, 2, 3]), ["voters [1, 2]"]);
        assert_eq!(simulate(&["1 a demoted"], &[1]), none);
        // The replaced voter is not promoted. If possible it is not the leader, and shares its zone with another voter.
        assert_eq!(simulate(&["1 a", "2 b", "3 c", "4 d promoted"], &[1, 2, 3]), ["voters [1, 2, 4]"]);
        assert_eq!(simulate(&["1 a", "2 a", "3 c", "4 d promoted"], &[1, 2, 3]), ["voters [1, 3, 4]"]);
        let all = ["1 a", "2 b promoted", "3 c promoted", "4 d promoted"];
        assert_eq!(simulate(&all, &[1, 2, 3]), ["voters [2, 3, 4]"]);
        assert_eq!(simulate(&["1 a", "2 b promoted"], &[1]), ["voters [2]"]);
        assert_eq!(simulate(&["1 a promoted", "2 b promoted"], &[1]), none);
        assert_eq!(simulate(&["1 a", "2 b", "3 c", "4 d promoted slow"], &[1, 2, 3]), none);
    }

    #[test]
    fn a_voter_is_not_removed_if_that_would_lose_the_quorum() {
        let none: [&str; 0] = [];
        assert_eq!(simulate(&["1 a", "2 b leaves", "3 c down"], &[1, 2, 3]), none);
        // The node that is down can be removed.
        let dead = ["voters [1, 2]", "dismiss 3", "forget 3"];
        assert_eq!(simulate(&["1 a", "2 b", "3 c down leaves"], &[1, 2, 3]), dead);
        let both = ["voters [1, 2]", "voters [1]", "dismiss 3", "forget 3"];
        assert_eq!(simulate(&["1 a", "2 b demoted", "3 c down leaves"], &[1, 2, 3]), both);
    }
}

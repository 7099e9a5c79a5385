//! Cluster members: their records, and whether apps may be placed on them.
//!
//! The set of Raft voters is part of openraft's membership and is not stored here.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_spec::Placement;
use serde::{Deserialize, Serialize};

use super::assignment::stale;
use super::{
    ApplyResult, ClusterId, Controller, DRAIN_DEADLINE, DRAIN_QUIET, Drain, Fleet, LogPosition, NodeId,
    WallClockOffset,
};
use crate::{Rejection, Reply};

/// The replicated record of a node in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's name, which is unique among the members that have not left the cluster.
    pub name: String,
    pub region: String,
    pub zone: String,
    /// `host:port` at which other nodes reach this member's gRPC cluster port.
    pub cluster_address: String,
    /// `host:port` of the cluster member's HTTP admin port.
    pub admin_address: String,
    /// Host name or IP address at which external load balancers reach the node's apps, except apps that listen on an
    /// address of their own.
    pub traffic_address: String,
    pub labels: BTreeMap<String, String>,
    /// Inclusive range from which ports are allocated to listeners with `port = 0`.
    pub port_pool: (u16, u16),
    /// Ports that are reserved on the node, and that apps therefore must not listen on.
    pub reserved_ports: Vec<u16>,
    pub availability: Availability,
    /// Progress of the node's drain; set if and only if the node is `Draining`.
    pub drain: Option<Drain>,
    /// The node's weight: its relative share of the cluster's load, in percent of a default node's share.
    pub weight: u32,
    /// Version of the binary that runs on the node.
    pub binary_version: String,
}

/// A node's availability for app placement: active (accepts new apps), cordoned (only keeps its current ones), draining
/// (its apps move to other nodes) or no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    Active,
    /// The node is cordoned: it keeps its current apps, and no new ones are placed on it.
    Cordoned,
    /// The node is draining: its traffic moves to other nodes, and then its apps are removed from it.
    Draining,
    /// The node has left permanently. Its id stays reserved, so that it never refers to another node.
    Left,
}

/// The operator's preference for whether a member is a Raft voter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VoterPreference {
    /// The operator has no preference on whether this node is a Raft voter: the leader chooses voters so that they are
    /// spread across zones.
    #[default]
    Open,
    /// The node should be a Raft voter, replacing an automatically chosen one if necessary.
    Preferred,
    /// The node must not be a Raft voter.
    Never,
}

impl Member {
    /// Whether the node has the region and the labels that a placement requires.
    pub fn matches(&self, placement: &Placement) -> bool {
        (placement.regions.is_empty() || placement.regions.contains(&self.region))
            && placement.require.iter().all(|(label, value)| self.labels.get(label) == Some(value))
    }
}

impl Fleet {
    pub(super) fn init_cluster(
        &mut self,
        at: LogPosition,
        id: &ClusterId,
        name: &str,
        member: &Member,
    ) -> ApplyResult {
        if !self.cluster.id.0.is_empty() {
            return Err(Rejection::AlreadyInitialised { id: self.cluster.id.clone() });
        }
        if id.0.is_empty() {
            return Err(stale("a cluster needs an id"));
        }
        self.cluster.id = id.clone();
        self.cluster.name = name.to_owned();
        self.enter_first_level(member);
        self.add_member(at, NodeId(1), member)
    }

    /// Adds a node to the cluster state as a member. It starts as active (not draining), even if the given record says
    /// otherwise.
    pub(super) fn add_member(&mut self, at: LogPosition, node: NodeId, member: &Member) -> ApplyResult {
        self.check_name_free(&member.name, None)?;
        if self.members.contains_key(&node) {
            return Err(Rejection::Stale { why: format!("node id {node} was given in the same log entry") });
        }
        let member = Member { availability: Availability::Active, drain: None, ..member.clone() };
        self.record_event(at, None, Some(node), format!("node {} joined", member.name));
        self.members.insert(node, Arc::new(member));
        self.add_deferred_balancers(at);
        Ok(Reply::Member { node })
    }

    /// Replaces the record of a member but keeps its availability: a node that restarts at another address is still
    /// cordoned.
    pub(super) fn update_member(&mut self, at: LogPosition, node: NodeId, member: &Member) -> ApplyResult {
        let current = self.member(node)?.clone();
        self.check_name_free(&member.name, Some(node))?;
        let updated = Member { availability: current.availability, drain: current.drain, ..member.clone() };
        if *current == updated {
            return Ok(Reply::Member { node });
        }
        let mut message = format!("node {} changed", updated.name);
        if current.cluster_address != updated.cluster_address {
            message = format!("node {} is now at {}", updated.name, updated.cluster_address);
        } else if current.binary_version != updated.binary_version {
            message = format!("node {} now runs {}", updated.name, updated.binary_version);
        }
        self.record_event(at, None, Some(node), message);
        self.members.insert(node, Arc::new(updated));
        Ok(Reply::Member { node })
    }

    pub(super) fn set_availability(
        &mut self,
        at: LogPosition,
        node: NodeId,
        availability: Availability,
    ) -> ApplyResult {
        let current = self.member(node)?;
        if current.availability == availability {
            return Ok(Reply::Member { node });
        }
        if availability == Availability::Draining {
            return self.drain_node(at, node, (DRAIN_DEADLINE, DRAIN_QUIET), false, false);
        }
        let name = current.name.clone();
        let member = Member { availability, drain: None, ..Member::clone(current) };
        self.members.insert(node, Arc::new(member));
        let message = match availability {
            Availability::Active => "is schedulable again",
            Availability::Cordoned => "is cordoned: it keeps its apps and gets no new ones",
            Availability::Draining => "is releasing its apps",
            Availability::Left => "left",
        };
        self.record_event(at, None, Some(node), format!("node {name} {message}"));
        if availability == Availability::Left {
            self.absences.remove(&node);
            self.ballots.remove(&node);
            self.remove_node_assignments(at, node);
            self.revoke_data_key(node);
        }
        Ok(Reply::Member { node })
    }

    pub(super) fn set_voter_preference(
        &mut self,
        at: LogPosition,
        node: NodeId,
        preference: VoterPreference,
    ) -> ApplyResult {
        let name = self.member(node)?.name.clone();
        let before = match preference {
            VoterPreference::Open => self.ballots.remove(&node),
            VoterPreference::Preferred | VoterPreference::Never => self.ballots.insert(node, preference),
        };
        if before.unwrap_or_default() != preference {
            let message = match preference {
                VoterPreference::Open => "may be chosen as a voter",
                VoterPreference::Preferred => "is set to be a voter",
                VoterPreference::Never => "is set to be a learner",
            };
            self.record_event(at, None, Some(node), format!("node {name} {message}"));
        }
        Ok(Reply::Member { node })
    }

    /// Records the Raft leader of a new term as the only node that may advance rollouts. `day_offset` converts the
    /// cluster's monotonic clock to wall-clock time; the same leader may repeat this command within its term to correct
    /// that offset.
    pub(super) fn take_control(
        &mut self,
        at: LogPosition,
        term: u64,
        node: NodeId,
        day_offset: WallClockOffset,
    ) -> ApplyResult {
        let name = self.member(node)?.name.clone();
        let current = self.cluster.controller;
        let proposed = Controller { term, node };
        if proposed == current {
            self.cluster.day_offset = day_offset;
            return Ok(Reply::Done);
        }
        if term <= current.term {
            return Err(Rejection::StaleTerm { proposed: term, current: current.term });
        }
        self.cluster.controller = proposed;
        self.cluster.day_offset = day_offset;
        let at = LogPosition { wall_time: self.wall_time(at.time), ..at };
        self.record_event(at, None, Some(node), format!("node {name} became the leader (term {term})"));
        Ok(Reply::Done)
    }

    /// Looks up a cluster member by node id. Fails if the node is unknown or has left.
    pub fn member(&self, node: NodeId) -> Result<&Arc<Member>, Rejection> {
        let member = self.members.get(&node).filter(|member| member.availability != Availability::Left);
        member.ok_or(Rejection::NoSuchNode { node })
    }

    /// Returns the members that have not left the cluster, ordered by node id.
    pub fn current_members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        let members = self.members.iter().map(|(node, member)| (*node, member.as_ref()));
        members.filter(|(_, member)| member.availability != Availability::Left)
    }

    /// The name of a node for use in messages, or its id if there is no such member.
    pub fn node_name(&self, node: NodeId) -> String {
        self.members.get(&node).map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    fn check_name_free(&self, name: &str, except: Option<NodeId>) -> Result<(), Rejection> {
        let taken = self.members.iter().find(|(id, member)| {
            member.name == name && member.availability != Availability::Left && Some(**id) != except
        });
        match taken {
            Some((node, _)) => Err(Rejection::NameTaken { name: name.to_owned(), node: *node }),
            None => Ok(()),
        }
    }
}

//! Node drains and their phases. In order, these are: lame duck (other nodes take over), quiet (the node leaves the
//! load balancers and waits for new sessions to stop arriving), and draining (the node closes its connections). A drain
//! ends as empty when no connection is left, or as cut when its deadline passes.
//!
//! Until the drain ends, the node keeps its apps and keeps accepting connections. The drain can therefore be cancelled
//! at any time, and a load balancer that reacts slowly loses no requests. The rollout coordinator on the leader decides
//! when the next phase starts; this module only ensures that phases move forward.

use std::{fmt, sync::Arc, time::Duration};

use super::{ApplyResult, Availability, Fleet, LogPosition, Member, NodeId, Timestamp, assignment::stale};
use crate::{Rejection, Reply};

/// Default time that a node's drain may take before its remaining sessions are force-closed.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(300);
/// Default time without new sessions after which a draining node starts closing its connections. Longer than the health
/// check interval of load balancers.
pub const DRAIN_QUIET: Duration = Duration::from_secs(5);

/// Progress and deadline of a node's drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    pub phase: DrainPhase,
    /// When the current phase of the node's drain began.
    pub since: Timestamp,
    /// When the node's drain began.
    pub started: Timestamp,
    /// When the sessions that are still open on the draining node are force-closed.
    pub deadline: Timestamp,
    /// How long a draining node must receive no new session before it starts closing its connections.
    pub quiet: Duration,
    /// Whether the node leaves the cluster when the drain is over.
    pub leaves: bool,
}

/// The phase of a node's drain. It only advances, unless the drain is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainPhase {
    /// The node stays in the external load balancers until another node of each of its apps is up in them.
    LameDuck,
    /// The node leaves the external load balancers, and waits for new sessions to stop arriving.
    Quiet,
    /// The draining node closes its connections gracefully, spread over time. New connections that still arrive are
    /// served.
    Draining,
    /// The phase of a node drain in which the node's last connection has closed, and its apps are removed from it.
    Empty,
    /// The drain deadline has passed: the node's remaining connections are force-closed, and its apps are removed from
    /// it.
    Cut,
}

impl DrainPhase {
    pub fn is_over(self) -> bool {
        match self {
            Self::LameDuck | Self::Quiet | Self::Draining => false,
            Self::Empty | Self::Cut => true,
        }
    }
}

impl fmt::Display for DrainPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LameDuck => "lame duck",
            Self::Quiet => "quiet",
            Self::Draining => "draining",
            Self::Empty => "empty",
            Self::Cut => "cut",
        })
    }
}

impl Member {
    /// Whether the node is meant to keep serving: it neither drains nor has left.
    pub fn wants_traffic(&self) -> bool {
        match self.availability {
            Availability::Active | Availability::Cordoned => true,
            Availability::Draining | Availability::Left => false,
        }
    }

    /// Whether external load balancers must send the node no new sessions.
    pub fn is_out_of_rotation(&self) -> bool {
        !self.wants_traffic() && self.drain.is_none_or(|drain| drain.phase > DrainPhase::LameDuck)
    }

    /// Whether the node's apps are to be removed from it, because its drain has ended or it has left the cluster.
    pub fn is_releasing_apps(&self) -> bool {
        match self.availability {
            Availability::Active | Availability::Cordoned => false,
            Availability::Draining => self.drain.is_none_or(|drain| drain.phase.is_over()),
            Availability::Left => true,
        }
    }
}

impl Fleet {
    /// Starts draining a node. `quiet` is how long no new session must arrive before the node starts closing its
    /// connections. Repeating the command updates `deadline` and `quiet` without restarting the drain. `cut` ends the
    /// drain immediately, which is meant for a node that is permanently down.
    pub(super) fn drain_node(
        &mut self,
        at: LogPosition,
        node: NodeId,
        (deadline, quiet): (Duration, Duration),
        leaves: bool,
        cut: bool,
    ) -> ApplyResult {
        let current = self.member(node)?.clone();
        let others = self.members.keys().filter(|other| **other != node && self.member(**other).is_ok());
        if leaves && others.count() == 0 {
            return Err(Rejection::LastMember { node: current.name.clone() });
        }
        let before = current.drain;
        let first_phase = DrainPhase::LameDuck;
        let mut drain = Drain {
            phase: before.map_or(first_phase, |drain| drain.phase),
            since: before.map_or(at.time, |drain| drain.since),
            started: before.map_or(at.time, |drain| drain.started),
            deadline: Timestamp(at.time.0.saturating_add(millis(deadline))),
            quiet: Duration::from_millis(millis(quiet)),
            leaves: leaves || before.is_some_and(|drain| drain.leaves),
        };
        if cut && drain.phase < DrainPhase::Cut {
            (drain.phase, drain.since) = (DrainPhase::Cut, at.time);
        }
        if before == Some(drain) {
            return Ok(Reply::Member { node });
        }
        let purpose = if drain.leaves { "to leave the cluster" } else { "temporarily" };
        let message = format!("node {} started draining {purpose}: {}", current.name, drain.phase);
        let member =
            Member { availability: Availability::Draining, drain: Some(drain), ..Member::clone(&current) };
        self.members.insert(node, Arc::new(member));
        self.record_event(at, None, Some(node), message);
        Ok(Reply::Member { node })
    }

    pub(super) fn advance_drain(
        &mut self,
        at: LogPosition,
        node: NodeId,
        phase: DrainPhase,
        reason: &str,
    ) -> Result<(), Rejection> {
        let current = self.member(node)?;
        let Some(drain) = current.drain else { return Err(stale("the node is not draining")) };
        if drain.phase.is_over() || phase <= drain.phase {
            return Err(stale("the drain has already reached that phase"));
        }
        let suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
        let message = format!("node {}: {phase}{suffix}", current.name);
        let drain = Some(Drain { phase, since: at.time, ..drain });
        let member = Member { drain, ..Member::clone(current) };
        self.members.insert(node, Arc::new(member));
        self.record_event(at, None, Some(node), message);
        Ok(())
    }

    pub(super) fn fail_drain(
        &mut self,
        at: LogPosition,
        node: NodeId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let current = self.member(node)?;
        // The operator may have extended the deadline since the leader decided.
        if current.drain.is_none_or(|drain| drain.phase.is_over() || at.time < drain.deadline) {
            return Err(stale("the node has no overdue drain"));
        }
        let message = format!("the drain of node {} failed at its deadline: {reason}", current.name);
        let member = Member { availability: Availability::Active, drain: None, ..Member::clone(current) };
        self.members.insert(node, Arc::new(member));
        self.record_event(at, None, Some(node), message);
        Ok(())
    }
}

/// Converts a duration to whole milliseconds, the form in which the Raft log stores it.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

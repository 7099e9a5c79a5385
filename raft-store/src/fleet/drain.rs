//! A node that gives its traffic up: lame duck, quiet, draining, empty.
//!
//! Until the drain is over the node keeps its apps and goes on accepting, so that the drain can be called off at any
//! moment and a balancer that is slow to notice loses nothing. The coordinator decides when the next phase begins;
//! here a phase only moves up.

use std::{fmt, sync::Arc, time::Duration};

use super::{ApplyResult, Availability, Fleet, LogPosition, Member, NodeId, Timestamp, assignment::stale};
use crate::{Rejection, Reply};

/// Deadline of a drain that was asked for without one.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(300);
/// How long a node must be quiet if a drain does not say: longer than the interval in which balancers check their
/// servers.
pub const DRAIN_QUIET: Duration = Duration::from_secs(5);

/// How far a node has given up its traffic, and by when it must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    pub phase: DrainPhase,
    /// When the phase began.
    pub since: Timestamp,
    /// When the drain began.
    pub started: Timestamp,
    /// When the sessions that are still open are cut.
    pub deadline: Timestamp,
    /// How long no new session may have begun before the node counts as quiet.
    pub quiet: Duration,
    /// Whether the node leaves the cluster when the drain is over.
    pub leaves: bool,
}

/// How far a drain has come. Only moves up, until the drain is called off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainPhase {
    /// Balancers are told and other nodes take over; this node serves as before.
    LameDuck,
    /// The balancers have confirmed, so new sessions must die down.
    Quiet,
    /// Connections are asked to close, spread over time. New ones that come all the same are served.
    Draining,
    /// The last connection has gone, and the node gives its apps back.
    Empty,
    /// The deadline passed: the remaining connections are cut, and the node gives its apps back.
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
    /// Whether balancers should send new connections to the node.
    pub fn wants_traffic(&self) -> bool {
        match self.availability {
            Availability::Active | Availability::Cordoned => true,
            Availability::Draining | Availability::Left => false,
        }
    }

    /// Whether the node gives its apps back now, or has left.
    pub fn is_releasing_apps(&self) -> bool {
        match self.availability {
            Availability::Active | Availability::Cordoned => false,
            Availability::Draining => self.drain.is_none_or(|drain| drain.phase.is_over()),
            Availability::Left => true,
        }
    }
}

impl Fleet {
    /// Starts the drain of a node. Asking again changes deadline and quiet time, not the phase. `cut` ends the drain
    /// at once, for a node that is gone.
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
        let purpose = if drain.leaves { "to leave the cluster" } else { "for now" };
        let message = format!("node {} gives its traffic up {purpose}: {}", current.name, drain.phase);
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
        let Some(drain) = current.drain else { return Err(stale("the node does not drain")) };
        if drain.phase.is_over() || phase <= drain.phase {
            return Err(stale("the drain is that far already"));
        }
        let suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
        let message = format!("node {}: {phase}{suffix}", current.name);
        let drain = Some(Drain { phase, since: at.time, ..drain });
        let member = Member { drain, ..Member::clone(current) };
        self.members.insert(node, Arc::new(member));
        self.record_event(at, None, Some(node), message);
        Ok(())
    }
}

/// A duration in milliseconds, as the log stores it.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

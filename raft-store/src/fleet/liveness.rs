//! Nodes that are away, as the coordinator recorded them: so a leader reports each absence once, and the next leader
//! does not report it again.

use super::{Fleet, LogPosition, NodeId, Timestamp, assignment::stale};
use crate::Rejection;

/// The time since when a member is away, and whether that was planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absence {
    pub since: Timestamp,
    /// Whether the node was asked to stop, or had given up its traffic before; neither its going nor its return is
    /// then an event.
    pub planned: bool,
}

/// Whether a node is there, as the coordinator sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Up,
    /// The node went silent.
    Down,
    /// The node announced that it stops, or had given up its traffic before it went silent.
    Stopped,
}

impl Fleet {
    pub(super) fn record_liveness(
        &mut self,
        at: LogPosition,
        node: NodeId,
        presence: Presence,
        reason: &str,
    ) -> Result<(), Rejection> {
        let name = self.member(node)?.name.clone();
        let recorded = self.absences.get(&node).copied();
        let message = match (recorded, presence) {
            (None, Presence::Up) => return Err(stale("the node is not away")),
            (Some(_), Presence::Down | Presence::Stopped) => return Err(stale("the node is away already")),
            (None, Presence::Down | Presence::Stopped) => {
                let planned = presence == Presence::Stopped;
                self.absences.insert(node, Absence { since: at.time, planned });
                (!planned).then(|| format!("node {name} is down: {reason}"))
            }
            (Some(absence), Presence::Up) => {
                self.absences.remove(&node);
                (!absence.planned).then(|| {
                    let seconds = at.time.since(absence.since).as_secs();
                    format!("node {name} is up again after {seconds} s")
                })
            }
        };
        if let Some(message) = message {
            self.record_event(at, None, Some(node), message);
        }
        Ok(())
    }
}

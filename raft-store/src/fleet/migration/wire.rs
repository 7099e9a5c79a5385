//! Earlier encodings of the state.

use super::{Fleet, FormatLevel, issuer_note};
use crate::{
    StopReason, Timestamp,
    codec::{
        DecodeError,
        fleet::wire,
        restore::wire::{DeferredBalancer, NodePorts, Reservation},
    },
};

pub(crate) mod certificates;

/// Up to level 4, an inactive balancer waits for a node with this prefix, which no node has.
const INACTIVE: &str = "inactive:";

/// Returns the snapshot of a cluster. Until that is finalized, the previous release can read it.
pub(crate) fn write_snapshot(fleet: &Fleet) -> wire::Fleet {
    if fleet.is_finalized() {
        return fleet.into();
    }
    let mut old = fleet.clone();
    old.write_marks();
    old.trust = fleet.trust.as_deref().map(|trust| issuer_note::write_trust(trust).into());
    let mut snapshot = wire::Fleet::from(&old);
    for Reservation { nodes, hosts, .. } in &mut snapshot.port_reservations {
        let as_node = |json: Vec<u8>| NodePorts {
            node: String::from_utf8_lossy(&json).into_owned(),
            ports: Vec::new(),
        };
        nodes.extend(hosts.drain(..).map(as_node));
    }
    for deferred in &mut snapshot.deferred_balancers {
        if std::mem::take(&mut deferred.is_inactive) {
            deferred.node.insert_str(0, INACTIVE);
        }
    }
    snapshot
}

/// Up to level 4, a reserved host is a node without ports, whose name is the JSON.
pub(crate) fn read_reservation(Reservation { nodes, hosts, .. }: &mut Reservation) {
    let is_host = |entry: &mut NodePorts| entry.ports.is_empty() && entry.node.starts_with('{');
    hosts.extend(nodes.extract_if(.., is_host).map(|entry| entry.node.into_bytes()));
}

pub(crate) fn read_deferred(deferred: &mut DeferredBalancer) {
    if let Some(node) = deferred.node.strip_prefix(INACTIVE) {
        (deferred.node, deferred.is_inactive) = (node.to_owned(), true);
    }
}

/// Version 0.5 omits the team of a sync's event, and has it only at the start of the source.
pub(crate) fn read_team(team: Option<String>, source: &str) -> Option<String> {
    let of_source = || Some(source.strip_prefix("team ")?.split_once('/')?.0.to_owned());
    team.or_else(of_source).filter(|team| !team.is_empty())
}

pub(crate) fn read_event_team(team: Option<String>, message: &str) -> Option<String> {
    read_team(team, message.strip_prefix("sync from ").unwrap_or_default())
}

/// Up to 0.5, the reason of a rollout is only a text.
pub(crate) fn read_stop_reason(text: String) -> Option<StopReason> {
    match text.as_str() {
        "" => None,
        "paused by a user" => Some(StopReason::PausedByUser),
        "aborted by a user" => Some(StopReason::AbortedByUser),
        _ => Some(StopReason::Failure(text)),
    }
}

pub(crate) fn check_level(level: u32) -> Result<(), DecodeError> {
    match level > FormatLevel::NEWEST as u32 {
        true => Err(DecodeError::Newer { what: format!("format level {level}") }),
        false => Ok(()),
    }
}

pub(crate) fn complete_snapshot(fleet: &mut Fleet) {
    fleet.read_issuer_notes();
    fleet.read_marks();
    // A snapshot of 0.1 has no clock, but its events are dated by the same one.
    if fleet.time == Timestamp(0) {
        let events = fleet.events.iter().map(|event| event.time).max().unwrap_or_default();
        fleet.time = fleet.latest_timestamp().max(events);
    }
}

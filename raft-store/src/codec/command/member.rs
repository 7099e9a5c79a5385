//! Protobuf encoding of cluster members and their drain state.

use std::time::Duration;

use super::{millis, wire};
use crate::codec::{DecodeError, read_json, read_port, required, write_json};
use crate::{
    Availability, Drain, DrainPhase, Member, NodeId, Presence, ReplaceMember, Timestamp, VoterPreference,
};

pub(in crate::codec) fn write_voter_preference(preference: VoterPreference) -> i32 {
    let preference = match preference {
        VoterPreference::Open => wire::Ballot::Open,
        VoterPreference::Preferred => wire::Ballot::Preferred,
        VoterPreference::Never => wire::Ballot::Never,
    };
    preference.into()
}

pub(in crate::codec) fn read_voter_preference(preference: i32) -> Result<VoterPreference, DecodeError> {
    match wire::Ballot::try_from(preference) {
        Ok(wire::Ballot::Open) => Ok(VoterPreference::Open),
        Ok(wire::Ballot::Preferred) => Ok(VoterPreference::Preferred),
        Ok(wire::Ballot::Never) => Ok(VoterPreference::Never),
        Err(_) => required(None, "unknown voter preference"),
    }
}

impl From<&Member> for wire::Member {
    fn from(member: &Member) -> Self {
        Self {
            name: member.name.clone(),
            region: member.region.clone(),
            zone: member.zone.clone(),
            cluster_address: member.cluster_address.clone(),
            admin_address: member.admin_address.clone(),
            labels: member.labels.clone(),
            port_pool_from: member.port_pool.0.into(),
            port_pool_to: member.port_pool.1.into(),
            reserved_ports: member.reserved_ports.iter().map(|port| u32::from(*port)).collect(),
            availability: wire::Availability::from(member.availability).into(),
            binary_version: member.binary_version.clone(),
            drain: member.drain.map(|drain| wire::Drain {
                phase: wire::DrainPhase::from(drain.phase).into(),
                since: drain.since.0,
                started: drain.started.0,
                deadline: drain.deadline.0,
                quiet_ms: millis(drain.quiet),
                leaves: drain.leaves,
            }),
            weight: member.weight,
            traffic_address: member.traffic_address.clone(),
        }
    }
}

impl TryFrom<wire::Member> for Member {
    type Error = DecodeError;
    fn try_from(member: wire::Member) -> Result<Self, DecodeError> {
        Ok(Self {
            name: member.name,
            region: member.region,
            zone: member.zone,
            cluster_address: member.cluster_address,
            admin_address: member.admin_address,
            labels: member.labels,
            port_pool: (read_port(member.port_pool_from)?, read_port(member.port_pool_to)?),
            reserved_ports: member.reserved_ports.into_iter().map(read_port).collect::<Result<_, _>>()?,
            availability: read_availability(member.availability)?,
            binary_version: member.binary_version,
            drain: member.drain.map(read_drain).transpose()?,
            weight: member.weight,
            traffic_address: member.traffic_address,
        })
    }
}

impl From<&ReplaceMember> for wire::ReplaceMember {
    fn from(change: &ReplaceMember) -> Self {
        Self {
            former: change.former.0,
            member: Some((&change.member).into()),
            key: change.key.as_ref().map(write_json),
            invitation: change.invitation.clone(),
            diverged_store: change.diverged_store.clone(),
        }
    }
}

impl TryFrom<wire::ReplaceMember> for ReplaceMember {
    type Error = DecodeError;
    fn try_from(change: wire::ReplaceMember) -> Result<Self, DecodeError> {
        Ok(Self {
            former: NodeId(change.former),
            member: required(change.member, "missing member")?.try_into()?,
            key: change.key.as_deref().map(read_json).transpose()?,
            invitation: change.invitation,
            diverged_store: change.diverged_store,
        })
    }
}

impl From<Availability> for wire::Availability {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Active => Self::Active,
            Availability::Cordoned => Self::Cordoned,
            Availability::Draining => Self::Draining,
            Availability::Left => Self::Left,
        }
    }
}

pub(super) fn read_availability(number: i32) -> Result<Availability, DecodeError> {
    match wire::Availability::try_from(number) {
        Ok(wire::Availability::Active) => Ok(Availability::Active),
        Ok(wire::Availability::Cordoned) => Ok(Availability::Cordoned),
        Ok(wire::Availability::Draining) => Ok(Availability::Draining),
        Ok(wire::Availability::Left) => Ok(Availability::Left),
        Ok(wire::Availability::Unknown) | Err(_) => required(None, "unknown member availability"),
    }
}

pub(super) fn read_drain(wire: wire::Drain) -> Result<Drain, DecodeError> {
    Ok(Drain {
        phase: read_drain_phase(wire.phase)?,
        since: Timestamp(wire.since),
        started: Timestamp(wire.started),
        deadline: Timestamp(wire.deadline),
        quiet: Duration::from_millis(wire.quiet_ms),
        leaves: wire.leaves,
    })
}

impl From<DrainPhase> for wire::DrainPhase {
    fn from(phase: DrainPhase) -> Self {
        match phase {
            DrainPhase::LameDuck => Self::LameDuck,
            DrainPhase::Quiet => Self::Quiet,
            DrainPhase::Draining => Self::Draining,
            DrainPhase::Empty => Self::Empty,
            DrainPhase::Cut => Self::Cut,
        }
    }
}

pub(super) fn read_drain_phase(number: i32) -> Result<DrainPhase, DecodeError> {
    match wire::DrainPhase::try_from(number) {
        Ok(wire::DrainPhase::LameDuck) => Ok(DrainPhase::LameDuck),
        Ok(wire::DrainPhase::Quiet) => Ok(DrainPhase::Quiet),
        Ok(wire::DrainPhase::Draining) => Ok(DrainPhase::Draining),
        Ok(wire::DrainPhase::Empty) => Ok(DrainPhase::Empty),
        Ok(wire::DrainPhase::Cut) => Ok(DrainPhase::Cut),
        Ok(wire::DrainPhase::Unknown) | Err(_) => required(None, "unknown drain phase"),
    }
}

impl From<Presence> for wire::Presence {
    fn from(presence: Presence) -> Self {
        match presence {
            Presence::Up => Self::Up,
            Presence::Down => Self::Down,
            Presence::Stopped => Self::Stopped,
        }
    }
}

pub(super) fn read_liveness(number: i32) -> Result<Presence, DecodeError> {
    match wire::Presence::try_from(number) {
        Ok(wire::Presence::Up) => Ok(Presence::Up),
        Ok(wire::Presence::Down) => Ok(Presence::Down),
        Ok(wire::Presence::Stopped) => Ok(Presence::Stopped),
        Ok(wire::Presence::Unknown) | Err(_) => required(None, "unknown node liveness state"),
    }
}

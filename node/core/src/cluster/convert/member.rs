//! Converts cluster member records to and from protobuf.

use flotilla_api::v1;
use flotilla_raft_store::{Availability, Member};

use crate::error::{MalformedMessage, required};

pub(crate) fn member_to_pb(member: &Member) -> v1::MemberSpec {
    v1::MemberSpec {
        name: member.name.clone(),
        region: member.region.clone(),
        zone: member.zone.clone(),
        cluster_address: member.cluster_address.clone(),
        admin_address: member.admin_address.clone(),
        labels: member.labels.clone().into_iter().collect(),
        port_pool_from: member.port_pool.0.into(),
        port_pool_to: member.port_pool.1.into(),
        reserved_ports: member.reserved_ports.iter().copied().map(u32::from).collect(),
        version: member.binary_version.clone(),
        weight: member.weight,
        traffic_address: member.traffic_address.clone(),
    }
}

pub fn member(member: Option<v1::MemberSpec>) -> Result<Member, MalformedMessage> {
    let member = required(member, "member")?;
    Ok(Member {
        name: member.name,
        region: member.region,
        zone: member.zone,
        cluster_address: member.cluster_address,
        admin_address: member.admin_address,
        labels: member.labels.into_iter().collect(),
        port_pool: (port(member.port_pool_from)?, port(member.port_pool_to)?),
        reserved_ports: member.reserved_ports.into_iter().map(port).collect::<Result<_, _>>()?,
        availability: Availability::Active,
        drain: None,
        weight: member.weight,
        binary_version: member.version,
        traffic_address: member.traffic_address,
    })
}

pub fn port(port: u32) -> Result<u16, MalformedMessage> {
    u16::try_from(port).map_err(|_| MalformedMessage(format!("{port} is not a port")))
}

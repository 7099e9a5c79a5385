//! The key that identifies a listening port on the local host.

use std::net::IpAddr;

use crate::protocol::TransportProtocol;

/// Identifies a listening port on the local host. Keys that differ only by IP address sort next to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortKey {
    pub port: u16,
    pub transport: TransportProtocol,
    pub address: IpAddr,
}

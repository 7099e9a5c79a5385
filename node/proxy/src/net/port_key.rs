//! The key that identifies a listening port on the local host.

use std::net::IpAddr;

use crate::model::{PortSettings, TransportProtocol};

/// Identifies a listening port on the local host. Keys that differ only by IP address sort next to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PortKey {
    pub(crate) port: u16,
    pub(crate) transport: TransportProtocol,
    pub(crate) address: IpAddr,
}

impl PortKey {
    pub(crate) fn from_config(config: &PortSettings) -> PortKey {
        PortKey {
            address: config.listen.address,
            port: config.listen.port,
            transport: config.protocol.transport(),
        }
    }
}

//! The state of the ports during a hot restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use flotilla_net::{port_key::PortKey, socket::PortSockets};

use crate::tls::client_auth::ClientPolicy;

/// The policies for client certificates, by app and listening address.
pub type ClientPolicies = BTreeMap<(Arc<str>, SocketAddr), Arc<ClientPolicy>>;

/// Whether a newly opened port binds its own sockets, or inherits them from the old process in a hot restart.
#[derive(Default)]
pub(crate) enum SocketSource {
    #[default]
    /// The port binds new listening sockets instead of inheriting them from the old process in a hot restart.
    Bind,
    /// The port waits for the old process to hand over its sockets in a hot restart.
    Await,
    /// The port uses the sockets inherited from the old process in a hot restart, or binds new ones if it inherited
    /// none.
    Inherit(BTreeMap<PortKey, PortSockets>),
}

/// Ports whose sockets were handed off to the new process of a hot restart.
pub(crate) type HandedOffPorts = BTreeSet<PortKey>;

impl SocketSource {
    /// Takes the sockets that a port inherits in a hot restart; `None` if new ones must be bound.
    pub(crate) fn take(&mut self, key: PortKey) -> Option<PortSockets> {
        match self {
            Self::Bind => None,
            Self::Await => Some(PortSockets::placeholder()),
            Self::Inherit(ports) => ports.remove(&key),
        }
    }

    /// Whether the old process listens on the same port at another address, which may overlap that of `key`.
    pub(crate) fn has_port_of(&self, key: PortKey) -> bool {
        let is_same = |other: &PortKey| (other.port, other.transport) == (key.port, key.transport);
        matches!(self, Self::Inherit(ports) if ports.keys().any(is_same))
    }

    /// Ends a hot restart.
    pub(crate) fn close_unused(&mut self) {
        if let Self::Inherit(ports) = std::mem::take(self) {
            ports.values().for_each(PortSockets::stop_receiving);
        }
    }
}

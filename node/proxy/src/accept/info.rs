//! Details of a client connection that WebAssembly filters can read as properties.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use super::listener_filters::{DownstreamInfo, TlsSession};
use crate::port::ListenerState;

pub(crate) struct ConnectionInfo {
    /// Unique among the connections of this process.
    pub(crate) id: u64,
    /// The address that the client has connected to.
    pub(crate) local: SocketAddr,
    pub(crate) tls: Option<TlsSession>,
}

impl DownstreamInfo {
    /// Builds the connection details for filters. `local_address` reads the socket's address, and is called only on a
    /// wildcard listener.
    pub(crate) fn connection_info(
        &self,
        listener: &ListenerState,
        local_address: impl FnOnce() -> Option<SocketAddr>,
    ) -> Arc<ConnectionInfo> {
        static LAST_ID: AtomicU64 = AtomicU64::new(0);
        let local = self.local.or_else(|| listener.address.is_unspecified().then(local_address).flatten());
        let local = local.unwrap_or(SocketAddr::new(listener.address, listener.port));
        Arc::new(ConnectionInfo {
            id: LAST_ID.fetch_add(1, Relaxed) + 1,
            local: SocketAddr::new(local.ip().to_canonical(), local.port()),
            tls: self.tls.clone(),
        })
    }
}

impl ConnectionInfo {
    /// Builds the details of a plaintext connection that was accepted before its app had any filter, from the listener
    /// and the peer address.
    pub(crate) fn fallback(listener: &ListenerState, peer: SocketAddr) -> ConnectionInfo {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((listener.id, peer));
        // Larger than every sequential id, and positive for filters that read a signed number.
        ConnectionInfo {
            id: hash >> 2 | 1 << 62,
            local: SocketAddr::new(listener.address, listener.port),
            tls: None,
        }
    }
}

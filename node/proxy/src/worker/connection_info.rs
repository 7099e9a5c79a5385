//! What is known about a client connection: its addresses and its TLS session.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use flotilla_net::proxy_protocol;
use flotilla_rules::{
    connection_info::{ConnectionInfo, TlsSession},
    headers::ClientInfo,
    split::{AddressKind, SplitKey},
};

use super::generation::WorkerConfig;
use crate::{port::ListenerState, worker::Worker};

impl DownstreamInfo {
    /// Builds the connection details that WebAssembly filters can read. `local_address` reads the socket's address, and
    /// is called only on a wildcard listener.
    pub(crate) fn connection_info(
        &self,
        listener: &ListenerState,
        local_address: impl FnOnce() -> Option<SocketAddr>,
    ) -> Arc<ConnectionInfo> {
        let local = self.local.or_else(|| listener.address.is_unspecified().then(local_address).flatten());
        let local = local.unwrap_or(SocketAddr::new(listener.address, listener.port));
        Arc::new(ConnectionInfo {
            id: next_connection_id(),
            local: SocketAddr::new(local.ip().to_canonical(), local.port()),
            tls: self.tls.clone(),
        })
    }
}

pub(super) fn next_connection_id() -> u64 {
    static LAST_ID: AtomicU64 = AtomicU64::new(0);
    LAST_ID.fetch_add(1, Relaxed) + 1
}

/// Builds the connection details that WebAssembly filters can read, using only the listener and the peer address.
/// This is a fallback for a plaintext connection that was accepted before its app had any filter, so that no
/// details were recorded for it.
pub(crate) fn fallback(listener: &ListenerState, peer: SocketAddr) -> ConnectionInfo {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((listener.id, peer));
    // Larger than every sequential id, and positive for filters that read a signed number.
    ConnectionInfo {
        id: hash >> 2 | 1 << 62,
        local: SocketAddr::new(listener.address, listener.port),
        tls: None,
    }
}

/// What is known about a downstream connection before the application protocol starts.
#[derive(Clone, Debug)]
pub(crate) struct DownstreamInfo {
    /// Client address: the one reported by a trusted proxy if there is one, otherwise the socket's peer.
    pub(crate) peer: SocketAddr,
    /// Address that the client connected to, if a trusted proxy reported it.
    pub(crate) local: Option<SocketAddr>,
    /// The TLVs of the PROXY protocol header received on the client connection.
    pub(crate) tlvs: Bytes,
    pub(crate) tls: Option<TlsSession>,
    /// Whether the first bytes may still be a PROXY header, late or from an unlisted sender. It closes the connection.
    pub(crate) may_send_header: bool,
}

impl DownstreamInfo {
    pub(crate) fn new(peer: SocketAddr) -> DownstreamInfo {
        DownstreamInfo { peer, local: None, tlvs: Bytes::new(), tls: None, may_send_header: false }
    }

    pub(crate) fn split_key(&self, worker: &Worker, worker_config: &WorkerConfig) -> SplitKey {
        let split_key = peer_split_key(worker, self.peer);
        let kind = match split_key.kind {
            _ if worker_config.shared.trusts(self.peer.ip()) => AddressKind::Balancer,
            _ if self.local.is_some() => AddressKind::Forwarded,
            _ if worker_config.shared.trusts_proxy_header(self.peer.ip()) => AddressKind::Balancer,
            kind => kind,
        };
        SplitKey { kind, ..split_key }
    }

    pub(crate) fn client_info(&self, worker: &Worker, worker_config: &WorkerConfig, port: u16) -> ClientInfo {
        let local_port = self.local.map_or(port, |local| local.port());
        let is_secure = self.tls.is_some() || proxy_protocol::is_tls(&self.tlvs);
        let tls = self.tls.as_ref().and_then(|tls| tls.version);
        let mut client_info = ClientInfo::with_address_kind(
            self.peer,
            self.split_key(worker, worker_config).kind,
            local_port,
            is_secure,
        );
        client_info.tls = tls;
        client_info
    }
}

/// Returns the hash key that assigns a connection to the old or the new version of an app's configuration while a
/// rollout splits traffic between them. Used when only the connection's peer address is known.
pub(crate) fn peer_split_key(worker: &Worker, address: SocketAddr) -> SplitKey {
    let is_balancer = worker.shared.admission.is_balancer(address.ip());
    let kind = if is_balancer { AddressKind::Balancer } else { AddressKind::Peer };
    SplitKey { kind, ..SplitKey::peer(address) }
}

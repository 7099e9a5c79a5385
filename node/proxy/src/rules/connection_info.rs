//! What routes and filters can read of a client connection.

use std::{net::SocketAddr, sync::Arc};

use flotilla_spec::TlsVersion;

pub(crate) struct ConnectionInfo {
    /// The id of the client connection, unique within this process.
    pub(crate) id: u64,
    /// The address that the client has connected to.
    pub(crate) local: SocketAddr,
    pub(crate) tls: Option<TlsSession>,
}

/// The parameters negotiated in a client's TLS handshake, such as the TLS version and the ALPN protocol.
#[derive(Clone, Debug)]
pub(crate) struct TlsSession {
    pub(crate) alpn: Option<Vec<u8>>,
    pub(crate) version: Option<TlsVersion>,
    /// The negotiated TLS cipher suite; `None` for QUIC, whose library does not report it.
    pub(crate) cipher: Option<rustls::CipherSuite>,
    /// Server name (SNI) that the client sent.
    pub(crate) name: Option<String>,
    /// The verified client certificate, in DER.
    pub(crate) peer_certificate: Option<Arc<[u8]>>,
}

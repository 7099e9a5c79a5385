//! What routes and filters can read of a client connection.

use std::{net::SocketAddr, sync::Arc};

use flotilla_spec::TlsVersion;

pub struct ConnectionInfo {
    /// The id of the client connection, unique within this process.
    pub id: u64,
    /// The address that the client has connected to.
    pub local: SocketAddr,
    pub tls: Option<TlsSession>,
}

/// The parameters negotiated in a client's TLS handshake, such as the TLS version and the ALPN protocol.
#[derive(Clone, Debug)]
pub struct TlsSession {
    pub alpn: Option<Vec<u8>>,
    pub version: Option<TlsVersion>,
    /// The negotiated TLS cipher suite; `None` for QUIC, whose library does not report it.
    pub cipher: Option<rustls::CipherSuite>,
    /// Server name (SNI) that the client sent.
    pub name: Option<String>,
    /// The verified client certificate, in DER.
    pub peer_certificate: Option<Arc<[u8]>>,
}

//! Settings of a port: its protocol, its socket options and TLS.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use ipnet::IpNet;

use super::{CertificateSource, Protocol};

pub use flotilla_spec::{ProxyMode as ProxyProtocol, TcpKeepalive, TlsVersion};

/// A port that an app listens on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortConfig {
    /// Address to listen on. `::` accepts IPv4 and IPv6 (only IPv4 if the kernel has no IPv6).
    pub address: IpAddr,
    pub port: u16,
    pub protocol: Protocol,
    /// Maximum number of open connections on this port; 0 = no per-port limit.
    pub max_connections: usize,
    /// TLS that this port terminates; `None`: connections are not decrypted.
    pub tls: Option<TlsConfig>,
    /// Whether connections to this port begin with a PROXY protocol header.
    pub proxy_protocol: ProxyProtocol,
    /// Load balancers that are trusted to report the client address in a PROXY header, `X-Forwarded-…` or `Forwarded`.
    /// From other peers, these headers are ignored or replaced.
    pub trusted_proxies: Vec<IpNet>,
    /// Host names that this app serves on the port, written as in [`super::RouteConfig::hosts`]. They are matched
    /// against the host of an HTTP request or the server name (SNI) of a TLS connection. Other apps may share the port
    /// under other names.
    ///
    /// If the list is empty, the app serves the hosts of its routes, provided that every route lists hosts and there is
    /// no pool named `default`. Otherwise an empty list means every name that no other app claims.
    ///
    /// On an HTTP port, a name without a wildcard may have a path prefix, as in `shop.example/api`.
    pub hosts: Vec<String>,
    /// The upstream pool that receives the sessions of a TCP or UDP port; `None` = the pool named `default`.
    pub pool: Option<String>,
    /// The HTTPS port to which every request is redirected, with status 308 and an otherwise unchanged URL; `None` = no
    /// redirect.
    pub redirect_https: Option<u16>,
    /// For UDP: the number of response datagrams expected for each client datagram. Each client datagram is then a
    /// separate request, which ends with its last response. 0 = unknown: all datagrams of a client belong to one
    /// session, until [`super::Timeouts::udp_idle`].
    pub answers: u32,
    /// Options of the listening sockets.
    pub socket: SocketOptions,
}

impl PortConfig {
    /// Returns a port with this address and protocol, and defaults for everything else.
    pub fn new(listen: SocketAddr, protocol: Protocol) -> Self {
        Self {
            address: listen.ip(),
            port: listen.port(),
            protocol,
            max_connections: 0,
            tls: None,
            proxy_protocol: ProxyProtocol::Off,
            trusted_proxies: Vec::new(),
            hosts: Vec::new(),
            pool: None,
            answers: 0,
            socket: SocketOptions::default(),
            redirect_https: None,
        }
    }

    /// Returns the HTTP/3 port configuration that corresponds to this TCP port, with the same number and settings. The
    /// TCP port must terminate TLS. An app that has both ports advertises HTTP/3 on the TCP port with `Alt-Svc`.
    pub fn http3(&self) -> Self {
        let tls = self.tls.as_ref().map(|tls| TlsConfig {
            min_version: TlsVersion::V13,
            alpn: vec!["h3".to_owned()],
            ..tls.clone()
        });
        Self {
            protocol: Protocol::Http3,
            tls,
            proxy_protocol: ProxyProtocol::Off,
            redirect_https: None,
            ..self.clone()
        }
    }
}

/// Options of the listening sockets of a port, which accepted connections inherit. When another config generation
/// starts serving, the options change in place and apply to connections accepted from then on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketOptions {
    /// Length of the queue of connections waiting to be accepted, per socket; the kernel caps it at
    /// `net.core.somaxconn`.
    pub backlog: u32,
    /// Whether small writes are sent at once (`TCP_NODELAY`).
    pub nodelay: bool,
    /// TCP keepalive probes; `None` = off.
    pub keepalive: Option<TcpKeepalive>,
    /// How long sent data may stay unacknowledged before the connection is closed; zero = the kernel's default.
    pub user_timeout: Duration,
    /// Size of the socket's receive buffer, in bytes; 0 = the kernel's default, or up to 4 MiB for a UDP socket.
    pub receive_buffer: usize,
    /// Size of the send buffer, in bytes; 0 = the kernel's default, and for UDP up to 4 MiB.
    pub send_buffer: usize,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            backlog: 4096,
            nodelay: true,
            keepalive: None,
            user_timeout: Duration::ZERO,
            receive_buffer: 0,
            send_buffer: 0,
        }
    }
}

/// Settings for TLS that the proxy terminates.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TlsConfig {
    /// Certificates to select from by SNI. The first is the default for clients that send no matching server name.
    pub certificates: Vec<CertificateSource>,
    /// Minimum TLS version that clients may use.
    pub min_version: TlsVersion,
    /// Application protocols (ALPN) offered to clients, the preferred one first; empty: none is negotiated.
    pub alpn: Vec<String>,
    /// PEM file of client CAs (mTLS). Clients must present a certificate that one of them issued; `None` = no client
    /// certificate is requested.
    pub client_ca: Option<PathBuf>,
    /// Whether a client certificate is required or optional when a client CA is configured for mTLS.
    pub client_auth: ClientAuth,
    /// File of certificate revocation lists (CRLs), in PEM or DER. Client certificates that they list are rejected.
    pub client_crl: Option<PathBuf>,
}

/// Whether a TLS client certificate is required or optional. In both modes, a certificate that is presented must be
/// valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientAuth {
    #[default]
    Required,
    Optional,
}

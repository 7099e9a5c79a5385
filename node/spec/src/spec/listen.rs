//! Listeners: the ports of an app, and TLS termination.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{RedirectHttps, TcpKeepalive, serde_impls, units};

/// A port that the app listens on, written as `9000` (tcp), `"http:8080"`, `"udp:53"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Listen {
    /// Port number to listen on. `0`: the cluster assigns one from the node's port pool.
    pub port: u16,
    /// Address to listen on; `::` accepts both IPv4 and IPv6.
    #[serde(default = "any_address", deserialize_with = "units::address")]
    pub address: IpAddr,
    /// Protocol that clients use on the port.
    #[serde(default)]
    pub protocol: Protocol,
    /// TLS termination settings of the listener, written as `"https:443"` or a table. `None`: connections are not
    /// decrypted.
    #[serde(default)]
    pub tls: Option<Tls>,
    /// Whether client connections on this port begin with a PROXY protocol header.
    #[serde(default)]
    pub proxy_protocol: ProxyMode,
    /// Load balancers that are trusted to report the client address in a PROXY header, `X-Forwarded-…` or `Forwarded`.
    #[serde(default, deserialize_with = "units::networks")]
    pub trusted_proxies: Vec<IpNet>,
    /// Host names that the app serves on the port. Other apps may share the port with other names. If the list is
    /// empty, the app serves the hosts of its routes or all other hosts; see [`crate::claims`]. On HTTP ports a name
    /// may have a path prefix, as in `shop.example/api`.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Largest number of open connections on the port, per node; 0 = no limit.
    #[serde(default)]
    pub max_connections: u32,
    /// Whether requests are redirected to the same URL over HTTPS instead of being served.
    #[serde(default)]
    pub redirect_https: RedirectHttps,
    /// Number of response datagrams that a UDP listener expects from the target for each client datagram. Each datagram
    /// is then a separate request. 0 = unknown: all datagrams of a client belong to one session.
    ///
    /// In spec files this setting is named `responses`. Its name in earlier releases, `answers`, is accepted too, and
    /// is used when a spec is serialised.
    #[serde(default, alias = "responses")]
    pub answers: u32,
    /// The upstream pool for the sessions of a TCP or UDP port; `None` = the default pool, formed by the app's
    /// `targets`.
    #[serde(default)]
    pub pool: Option<String>,
    /// Socket options for the port's listening sockets.
    #[serde(default)]
    pub socket: SocketOptions,
}

/// Options of a port's listening sockets, which accepted connections inherit. Changes are applied without reopening the
/// sockets, and affect connections accepted from then on.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SocketOptions {
    /// Length of the queue of connections waiting to be accepted, per worker; the kernel caps it at
    /// `net.core.somaxconn`.
    pub backlog: u32,
    /// Whether small writes are sent at once (`TCP_NODELAY`).
    pub nodelay: bool,
    /// TCP keepalive probes; `None` = off.
    pub keepalive: Option<TcpKeepalive>,
    /// How long sent data may stay unacknowledged before the connection is closed; zero = the kernel's default.
    #[serde(deserialize_with = "units::duration")]
    pub user_timeout: Duration,
    /// Size of the socket's receive buffer, in bytes; 0 = the kernel's default.
    #[serde(deserialize_with = "units::size")]
    pub receive_buffer: u64,
    /// Size of the socket's send buffer, in bytes; 0 = the kernel's default.
    #[serde(deserialize_with = "units::size")]
    pub send_buffer: u64,
}

/// TLS termination settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// Certificates to select from by SNI. The first one is the default for clients whose SNI matches none. Empty: all
    /// certificates in the node's certificate directory.
    #[serde(deserialize_with = "serde_impls::one_or_many")]
    pub certificate: Vec<Certificate>,
    /// Oldest version of TLS that clients may use.
    pub min_version: TlsVersion,
    /// Application protocols (ALPN) offered to clients, in order of preference. The default list applies only to HTTP
    /// listeners; a TCP listener offers none unless the spec sets some.
    pub alpn: Vec<String>,
    /// CA bundle that client certificates must chain to (mTLS): a file on the node, or a name in its certificate
    /// directory. `None`: clients need no certificate.
    pub client_ca: Option<String>,
    /// Whether a client certificate is required or optional when `client_ca` is set.
    pub client_auth: ClientAuth,
    /// Certificate revocation lists for mTLS client certificates: a file on the node, a name in the node's certificate
    /// directory, or a secret.
    pub client_crl: Option<String>,
    /// Whether the port also serves HTTP/3 over UDP, and advertises it to TCP clients with `Alt-Svc`.
    pub http3: bool,
    /// Whether the fleet obtains and renews a certificate for each of the port's `hosts` through ACME.
    pub acme: bool,
    /// Whether the fleet's internal CA issues a certificate for each of the port's `hosts`. Clients must trust that CA,
    /// whose certificate `flotilla cert ca` prints.
    pub internal: bool,
}

/// A TLS certificate with its private key, given as a name in the node's certificate directory, or as the paths of a
/// certificate file and a key file on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Certificate {
    Named(String),
    Files(CertificateFiles),
}

/// The paths of a TLS certificate file and its private key file on the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateFiles {
    /// PEM file of the certificate, followed by its chain.
    pub cert: String,
    /// Path of the PEM file with the certificate's private key.
    pub key: String,
}

/// Whether an mTLS client certificate is required or optional. A certificate that a client presents must be valid in
/// both modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientAuth {
    #[default]
    Require,
    Optional,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, PartialOrd, Ord, Hash)]
pub enum TlsVersion {
    #[default]
    #[serde(rename = "1.2")]
    V12,
    #[serde(rename = "1.3")]
    V13,
}

/// Whether connections to a port begin with a PROXY header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, PartialOrd, Ord, Hash)]
#[serde(rename_all = "snake_case")]
pub enum ProxyMode {
    /// Connections to the port are not expected to begin with a PROXY protocol header.
    #[default]
    Off,
    /// Connections from trusted proxies may begin with a PROXY protocol header.
    Accept,
    /// Every connection must begin with a PROXY protocol header, and only trusted proxies may connect.
    Require,
}

/// Protocol that clients use on a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    #[default]
    Tcp,
    Http,
    Udp,
}

/// Returns the default listen address `::`, which also accepts IPv4 clients.
fn any_address() -> IpAddr {
    IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

impl Default for Listen {
    fn default() -> Self {
        Self {
            port: 0,
            address: any_address(),
            protocol: Protocol::Tcp,
            tls: None,
            proxy_protocol: ProxyMode::Off,
            trusted_proxies: Vec::new(),
            hosts: Vec::new(),
            answers: 0,
            pool: None,
            socket: SocketOptions::default(),
            max_connections: 0,
            redirect_https: RedirectHttps::Off,
        }
    }
}

impl Listen {
    /// Whether HTTP/3 is enabled, so that the listener binds both the TCP and the UDP port.
    pub fn has_http3(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.http3)
    }
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            certificate: Vec::new(),
            min_version: TlsVersion::V12,
            alpn: vec!["h2".to_owned(), "http/1.1".to_owned()],
            client_ca: None,
            client_auth: ClientAuth::Require,
            client_crl: None,
            http3: false,
            acme: false,
            internal: false,
        }
    }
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

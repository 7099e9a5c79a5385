//! Listeners: the ports of an app, and TLS termination.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{
    RedirectHttps, TcpKeepalive,
    serde_impls::{one_or_list, one_or_many},
    table::{OFF, Table, days, texts},
};

/// A port that the app listens on, written as `9000` (tcp), `"http:8080"`, `"udp:53"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct Listen {
    /// 0 = the cluster picks a port from the node's pool.
    #[setting(no_default, example = "8080")]
    pub port: u16,
    /// All addresses of the node, IPv4 and IPv6.
    #[setting(default = Ipv6Addr::UNSPECIFIED.into())]
    pub address: IpAddr,
    /// Protocol that clients use.
    #[setting(or = r#""http", "udp""#)]
    pub protocol: Protocol,
    /// The node terminates TLS; merges with the app's table.
    #[setting(table, inherit = Merges)]
    pub tls: Option<Tls>,
    /// PROXY headers from trusted_proxies; default: as the port.
    #[setting(or = r#""accept", "require""#)]
    pub proxy_protocol: ProxyMode,
    /// As in the table `port`, which is the better place.
    #[setting(example = r#"["10.0.0.0/8"]"#)]
    pub trusted_proxies: Vec<IpNet>,
    /// As in the table `port`.
    #[setting(example = r#"["198.51.100.0/24"]"#)]
    pub forwarding_proxies: Vec<IpNet>,
    /// Host names of this app; other apps can share the port with other names, or a name by path:
    /// "shop.example.com/api".
    ///
    /// Without any, the app serves the hosts of its routes or all other hosts; see [`crate::claims`].
    #[setting(example = r#"["shop.example.com"]"#)]
    pub hosts: Vec<String>,
    /// Open connections per node; 0 = no limit.
    pub max_connections: u32,
    /// Responses expected per client datagram, for udp; 0 = one session per client.
    #[setting(alias = "responses")]
    pub answers: u32,
    /// Changes apply to new connections, without closing the port.
    #[setting(table)]
    pub socket: SocketOptions,
    /// Redirect requests to HTTPS on that port, before authentication.
    #[setting(or = "true, 443")]
    pub redirect_https: RedirectHttps,
    /// Pool for the sessions of a tcp or udp port; default: the app's targets.
    #[setting(example = r#""canary""#)]
    pub pool: Option<String>,
    /// The only header in which trusted proxies report the client's address, or proxy_protocol.
    #[setting(example = r#""cf-connecting-ip""#)]
    pub client_ip_header: Option<String>,
    /// `true`: clients need no certificate here, although another port requires one; declining the app's client_ca implies it.
    pub public: bool,
}

/// Options of a port's listening sockets, which accepted connections inherit. Changes are applied without reopening the
/// sockets, and affect connections accepted from then on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct SocketOptions {
    /// Connections waiting to be accepted, per worker.
    ///
    /// The kernel caps it at `net.core.somaxconn`.
    #[setting(default = 4096, range = 1..=1 << 20)]
    pub backlog: u32,
    /// Send small writes immediately (TCP_NODELAY).
    #[setting(default = true)]
    pub nodelay: bool,
    /// Off without this table.
    #[setting(table)]
    pub keepalive: Option<TcpKeepalive>,
    /// How long sent data may stay unacknowledged; 0 = kernel default, also for the buffer sizes.
    #[setting(range = OFF..=days(1))]
    pub user_timeout: Duration,
    /// Size of the kernel's receive buffer; for udp, 0 = up to 4 MiB.
    pub receive_buffer: u64,
    /// Size of the kernel's send buffer.
    pub send_buffer: u64,
}

/// TLS termination settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Tls {
    /// Name in the node's directory, { cert, key } or a list; default: all.
    ///
    /// They are selected by SNI, and the first one is the default.
    #[setting(read = one_or_many, write = one_or_list, example = r#""shop""#)]
    pub certificate: Vec<Certificate>,
    /// `"1.3"`: clients must use TLS 1.3.
    pub min_version: TlsVersion,
    /// ALPN protocols to offer, the preferred one first; a TCP port offers none unless this is set.
    #[setting(default = texts(["h2", "http/1.1"]))]
    pub alpn: Vec<String>,
    /// CA that must have issued client certificates (mTLS).
    ///
    /// It is a file on the node, a name in its certificate directory, or a secret.
    #[setting(example = r#""staff""#)]
    pub client_ca: Option<String>,
    /// `"optional"`: clients may also connect without a certificate.
    pub client_auth: ClientAuth,
    /// Certificate revocation lists; clients with a revoked certificate are rejected.
    #[setting(example = r#""secret:staff-crl""#)]
    pub client_crl: Option<String>,
    /// `true`: also serve HTTP/3, over UDP on the same port; load balancers must forward it.
    pub http3: bool,
    /// `true`: order a certificate for each host through ACME, see `[acme]`.
    pub acme: bool,
    /// `true`: issue certificates from the fleet's internal CA, which `flotilla cert ca` prints.
    pub internal: bool,
    /// Cipher suites, by IANA or OpenSSL names; a TLS version of which none is listed keeps all of its own.
    #[setting(example = r#"["ECDHE-ECDSA-AES256-GCM-SHA384"]"#)]
    pub ciphers: Vec<String>,
    /// Key exchange groups; default: X25519MLKEM768, x25519, secp256r1 and secp384r1.
    #[setting(example = r#"["secp384r1"]"#)]
    pub groups: Vec<String>,
}

/// A TLS certificate with its private key, given as a name in the node's certificate directory, or as the paths of a
/// certificate file and a key file on the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Certificate {
    Named(String),
    Files(CertificateFiles),
}

/// The paths of a TLS certificate file and its private key file on the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateFiles {
    /// PEM file of the certificate, followed by its chain.
    pub cert: String,
    /// Path of the PEM file with the certificate's private key.
    pub key: String,
}

/// Whether an mTLS client certificate is required or optional. A certificate that a client presents must be valid in
/// both modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

impl Default for Listen {
    fn default() -> Self {
        Self::with_defaults(0)
    }
}

impl Listen {
    /// The value of `client_ip_header` that names the PROXY header.
    pub const PROXY_HEADER: &str = "proxy_protocol";

    /// Returns the proxies whose request headers are trusted. A load balancer that sends PROXY headers cannot remove a
    /// client's own, so there that trust must be granted separately.
    pub fn forwarders(&self) -> &[IpNet] {
        match (&self.client_ip_header, self.proxy_protocol) {
            (Some(name), _) if name.eq_ignore_ascii_case(Self::PROXY_HEADER) => &[],
            _ if !self.forwarding_proxies.is_empty() => &self.forwarding_proxies,
            (Some(_), _) | (None, ProxyMode::Off) => &self.trusted_proxies,
            (None, ProxyMode::Accept | ProxyMode::Require) => &[],
        }
    }

    /// Whether HTTP/3 is enabled, so that the listener binds both the TCP and the UDP port.
    pub fn has_http3(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.http3)
    }
}

//! The client of a request, as observed by this proxy or reported by a trusted downstream proxy.

use std::{
    io::Write,
    net::{IpAddr, SocketAddr},
};

use flotilla_http::head::Head;
use flotilla_net::ip_rules::Networks;
use flotilla_spec::TlsVersion;

use super::forwarded;
use crate::split::{AddressKind, SplitKey};

/// A client's address and scheme, preformatted for headers. Formatting an address costs as much as parsing a small
/// request, so this is normally built once per connection. It is built per request only if the peer is a trusted proxy,
/// whose requests may come from different clients.
#[derive(Clone, Copy)]
pub struct ClientInfo {
    /// The client address used by access rules, rate limits and routes.
    pub ip: IpAddr,
    /// Whether the client uses TLS, either to this proxy or to a trusted downstream proxy.
    pub is_secure: bool,
    /// TLS version of the connection to this proxy; `None` if TLS is terminated downstream or not used.
    pub tls: Option<TlsVersion>,
    /// Whether the recorded client IP address belongs to an actual client or to a load balancer.
    pub(crate) address_kind: AddressKind,
    /// The direct peer of the downstream connection: the client itself, or a proxy in front of this one.
    peer: PeerInfo,
    /// Whether the peer is a trusted proxy, whose forwarding headers are passed upstream.
    is_peer_trusted: bool,
    /// Whether a trusted downstream proxy reported the scheme (`http` or `https`) that the client used.
    has_forwarded_scheme: bool,
    /// The client's IP address as text. 39 bytes fit every address, because IPv4-mapped addresses are written as IPv4.
    ip_text: [u8; 39],
    ip_text_len: u8,
}

/// The direct peer of a connection, from the socket or a PROXY protocol header.
#[derive(Clone, Copy)]
struct PeerInfo {
    ip: IpAddr,
    port: u16,
    is_secure: bool,
    address_kind: AddressKind,
    local_port: [u8; 5],
    local_port_len: u8,
}

impl ClientInfo {
    /// Creates the client info for a directly connected peer. `local_port` is the port that it connected to,
    /// `is_secure` whether it uses TLS.
    #[inline]
    pub fn new(client: SocketAddr, local_port: u16, is_secure: bool) -> ClientInfo {
        ClientInfo::with_address_kind(client, AddressKind::Peer, local_port, is_secure)
    }

    /// Creates the information about a connection's client, like [`ClientInfo::new`]. In addition, `address_kind`
    /// states whether the address `client` belongs to the actual client or to a load balancer in front of the proxy.
    #[inline]
    pub fn with_address_kind(
        client: SocketAddr,
        address_kind: AddressKind,
        local_port: u16,
        is_secure: bool,
    ) -> ClientInfo {
        let (ip, port) = (client.ip().to_canonical(), client.port());
        let (local_port, local_port_len) = format_to_array(local_port);
        ClientInfo::from_peer(PeerInfo { ip, port, is_secure, address_kind, local_port, local_port_len })
    }

    fn from_peer(peer: PeerInfo) -> ClientInfo {
        let (ip_text, ip_text_len) = format_to_array(peer.ip);
        let PeerInfo { ip, is_secure, address_kind, .. } = peer;
        ClientInfo {
            ip,
            is_secure,
            tls: None,
            address_kind,
            peer,
            is_peer_trusted: false,
            has_forwarded_scheme: false,
            ip_text,
            ip_text_len,
        }
    }

    /// Takes the client address and scheme from the request's forwarding headers, if the peer is one of the `trusted`
    /// proxies. `None` trusts no proxy. With a `header`, only that has the address.
    #[inline]
    pub fn apply_forwarded_headers(
        &mut self,
        request: &Head,
        trusted: Option<&Networks>,
        header: Option<&str>,
    ) {
        let is_trusted = trusted.filter(|trusted| trusted.contains(self.peer.ip));
        if self.is_peer_trusted {
            *self = ClientInfo { tls: self.tls, ..ClientInfo::from_peer(self.peer) };
        }
        let Some(trusted) = is_trusted else { return };
        let mut info = forwarded::parse(request, trusted, self.peer.ip);
        if let Some(name) = header {
            (info.client, info.is_client) = forwarded::in_header(request, name, self.peer.ip);
        }
        if info.client != self.ip {
            (self.ip_text, self.ip_text_len) = format_to_array(info.client);
        }
        (self.is_peer_trusted, self.has_forwarded_scheme) = (true, info.is_secure.is_some());
        self.ip = info.client;
        self.address_kind = if info.is_client { AddressKind::Forwarded } else { AddressKind::Balancer };
        self.is_secure = info.is_secure.unwrap_or(self.peer.is_secure);
    }

    /// The address of the client; `None` if only a load balancer's address is known.
    #[inline]
    pub fn client_address(&self) -> Option<IpAddr> {
        (self.address_kind != AddressKind::Balancer).then_some(self.ip)
    }

    /// Returns the client's IP address as text.
    #[inline]
    pub fn client(&self) -> &str {
        std::str::from_utf8(self.client_ascii()).expect("an address is ASCII")
    }

    /// Returns the client's address as ASCII bytes. Unlike [`ClientInfo::client`], it avoids the cost of validating
    /// UTF-8.
    #[inline]
    pub fn client_ascii(&self) -> &[u8] {
        &self.ip_text[..usize::from(self.ip_text_len)]
    }

    #[inline]
    pub fn is_secure(&self) -> bool {
        self.is_secure
    }

    /// Returns the key, based on the client's address, that assigns a request to one of two config generations while
    /// traffic is split between them.
    #[inline]
    pub fn split_key(&self) -> SplitKey {
        SplitKey {
            address: SocketAddr::new(self.ip, self.peer.port),
            kind: self.address_kind,
            is_request: true,
        }
    }

    /// Returns the address of the connection's direct peer, from the socket or a PROXY protocol header.
    #[inline]
    pub fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.peer.ip.to_canonical(), self.peer.port)
    }

    #[inline]
    pub fn is_peer_trusted(&self) -> bool {
        self.is_peer_trusted
    }

    #[inline]
    pub(super) fn has_forwarded_scheme(&self) -> bool {
        self.has_forwarded_scheme
    }

    /// The address of the direct peer, which may be a proxy.
    #[inline]
    pub fn peer_ip(&self) -> IpAddr {
        self.peer.ip
    }

    #[inline]
    pub fn local_port(&self) -> &[u8] {
        &self.peer.local_port[..usize::from(self.peer.local_port_len)]
    }
}

fn format_to_array<const N: usize>(value: impl std::fmt::Display) -> ([u8; N], u8) {
    let mut text = [0; N];
    let mut left = &mut text[..];
    write!(left, "{value}").expect("the array fits any address or port");
    let bytes = N - left.len();
    (text, u8::try_from(bytes).expect("the array is shorter than 256 bytes"))
}

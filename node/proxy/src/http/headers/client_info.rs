//! The client of a request, as seen by this proxy or described by a trusted one in front.

use std::{
    io::Write,
    net::{IpAddr, SocketAddr},
};

use super::{super::head::Head, forwarded};
use crate::{
    accept::access::Networks,
    config::TlsVersion,
    generation::split::{AddressKind, SplitKey},
};

/// A client's address and scheme, ready to be written into header fields. Made once per connection, and for each
/// request only if a proxy in front is trusted: formatting an address costs as much as parsing a small request.
#[derive(Clone, Copy)]
pub(crate) struct ClientInfo {
    /// The address that access rules, rates and routes see as the client's.
    pub(crate) ip: IpAddr,
    /// Whether the client uses TLS, with this proxy or with a trusted one in front.
    pub(crate) is_secure: bool,
    /// Version of TLS with this proxy; `None`: another one in front ends it, or nobody does.
    pub(crate) tls: Option<TlsVersion>,
    /// Whether `ip` is the address of a client or of a balancer.
    pub(crate) address_kind: AddressKind,
    /// The other end of the connection.
    peer: PeerInfo,
    /// Whether the sender is trusted. What it says about the client then goes on to endpoints.
    is_peer_trusted: bool,
    /// Whether the trusted sender also says which scheme the client uses.
    has_forwarded_scheme: bool,
    /// The address as text. 39 bytes fit every address, because IPv4 in IPv6 form is written as IPv4.
    ip_text: [u8; 39],
    ip_text_len: u8,
}

/// The other end of a connection, as the socket or a PROXY header names it.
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
    /// Describes a client by its address. `local_port`: the port that it connected to. `is_secure`: it uses TLS.
    pub(crate) fn new(client: SocketAddr, local_port: u16, is_secure: bool) -> ClientInfo {
        ClientInfo::with_address_kind(client, AddressKind::Peer, local_port, is_secure)
    }

    /// Like [`ClientInfo::new`], for an address of which it is known what it stands for.
    pub(crate) fn with_address_kind(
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

    /// Takes over what a request says about its client, if the request came from one of the `trusted` proxies. `None`:
    /// no proxy is trusted.
    pub(crate) fn apply_forwarded_headers(&mut self, request: &Head, trusted: Option<&Networks>) {
        let is_trusted = trusted.filter(|trusted| trusted.contains(self.peer.ip));
        if self.is_peer_trusted {
            *self = ClientInfo { tls: self.tls, ..ClientInfo::from_peer(self.peer) };
        }
        let Some(trusted) = is_trusted else { return };
        let info = forwarded::parse(request, trusted, self.peer.ip);
        if info.client != self.ip {
            (self.ip_text, self.ip_text_len) = format_to_array(info.client);
        }
        (self.is_peer_trusted, self.has_forwarded_scheme) = (true, info.is_secure.is_some());
        self.ip = info.client;
        self.address_kind = if info.is_client { AddressKind::Forwarded } else { AddressKind::Balancer };
        self.is_secure = info.is_secure.unwrap_or(self.peer.is_secure);
    }

    /// The address of the client; `None` if only that of a balancer is known.
    pub(crate) fn client_address(&self) -> Option<IpAddr> {
        (self.address_kind != AddressKind::Balancer).then_some(self.ip)
    }

    /// The address of the client as text.
    pub(crate) fn client(&self) -> &str {
        std::str::from_utf8(self.client_ascii()).expect("an address is ASCII")
    }

    /// Like [`ClientInfo::client`], without the cost of validating UTF-8.
    pub(crate) fn client_ascii(&self) -> &[u8] {
        &self.ip_text[..usize::from(self.ip_text_len)]
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.is_secure
    }

    /// The identity by which a request is assigned to one of two generations while both share the clients.
    pub(crate) fn split_key(&self) -> SplitKey {
        SplitKey {
            address: SocketAddr::new(self.ip, self.peer.port),
            kind: self.address_kind,
            is_request: true,
        }
    }

    pub(crate) fn is_peer_trusted(&self) -> bool {
        self.is_peer_trusted
    }

    pub(super) fn has_forwarded_scheme(&self) -> bool {
        self.has_forwarded_scheme
    }

    /// The address that the request came from, which may be a proxy's.
    pub(super) fn peer_ip(&self) -> IpAddr {
        self.peer.ip
    }

    pub(super) fn local_port(&self) -> &[u8] {
        &self.peer.local_port[..usize::from(self.peer.local_port_len)]
    }
}

fn format_to_array<const N: usize>(value: impl std::fmt::Display) -> ([u8; N], u8) {
    let mut text = [0; N];
    let mut left = &mut text[..];
    write!(left, "{value}").expect("it fits, see the fields");
    let bytes = N - left.len();
    (text, u8::try_from(bytes).expect("it is short"))
}

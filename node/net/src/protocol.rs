//! The protocols of ports.

/// Protocol that clients speak on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Http,
    /// HTTP/3, which runs over UDP and always uses TLS.
    Http3,
    Udp,
}

impl Protocol {
    /// Returns the transport protocol, TCP or UDP, that a port's protocol runs over.
    #[inline]
    pub fn transport(self) -> TransportProtocol {
        match self {
            Protocol::Tcp | Protocol::Http => TransportProtocol::Tcp,
            Protocol::Http3 | Protocol::Udp => TransportProtocol::Udp,
        }
    }

    /// Whether the port's protocol is a version of HTTP.
    #[inline]
    pub fn is_http(self) -> bool {
        match self {
            Protocol::Tcp | Protocol::Udp => false,
            Protocol::Http | Protocol::Http3 => true,
        }
    }
}

/// Transport protocol of a port. A TCP and a UDP port with the same number are different ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransportProtocol {
    Tcp,
    Udp,
}

/// Version of the PROXY protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProxyVersion {
    V1,
    V2,
}

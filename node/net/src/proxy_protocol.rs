//! The PROXY protocol, versions 1 and 2 (haproxy.org, `doc/proxy-protocol.txt`). A load balancer uses it to pass the
//! client address to this proxy, and this proxy to pass it to the upstream.
//!
//! Pure: parses and writes headers. `listener_filters` decides which peers may send one, and applies the timeout.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::Bytes;

use crate::protocol::ProxyVersion;

/// Maximum length of a PROXY protocol version 1 header in bytes, including the CRLF.
const V1_BYTES_MAX: usize = 107;
/// Maximum size of the addresses and TLVs of a PROXY protocol version 2 header, in bytes. The format allows 65,535;
/// real load balancers stay far below this limit.
pub const V2_BYTES_MAX: usize = 4096;
/// Maximum size of an accepted PROXY protocol header of either version, in bytes.
pub const HEADER_BYTES_MAX: usize = V2_PREFIX + V2_BYTES_MAX;

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the fixed part of a PROXY protocol version 2 header (signature, version and command, family, length), in
/// bytes.
const V2_PREFIX: usize = 16;

const ALPN: u8 = 0x01;
const AUTHORITY: u8 = 0x02;
const CRC32C: u8 = 0x03;
const NOOP: u8 = 0x04;
const UNIQUE_ID: u8 = 0x05;
const SSL: u8 = 0x20;
/// Flag in the first byte of the PROXY protocol `SSL` TLV: the client connected over TLS.
const CLIENT_SSL: u8 = 0x01;
const NETNS: u8 = 0x30;
/// Maximum length of the value of the PROXY protocol `UNIQUE_ID` TLV, in bytes (§2.2.5).
const UNIQUE_ID_BYTES_MAX: usize = 128;

/// A parsed PROXY header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The client address and the address that it connected to. `None` if the load balancer opened the connection on
    /// its own behalf (LOCAL, UNKNOWN), or if the client did not use TCP.
    pub addresses: Option<(SocketAddr, SocketAddr)>,
    /// The TLVs that follow the addresses in the PROXY protocol header, validated but unchanged.
    pub tlvs: Bytes,
}

/// The result of parsing the first bytes of a connection as a PROXY protocol header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseOutcome {
    /// The PROXY protocol header is incomplete: all bytes so far belong to it, and more are needed.
    Incomplete,
    /// A complete PROXY protocol header and its length in bytes. The bytes after it are client data.
    Complete(Header, usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("not a PROXY header")]
    NoSignature,
    #[error("malformed PROXY v1 line")]
    InvalidLine,
    #[error("unsupported version, command or address family")]
    Version,
    #[error("the header is longer than {V2_BYTES_MAX} bytes")]
    TooLong,
    #[error("the header is too short for its addresses")]
    TooShort,
    #[error("malformed TLVs")]
    Tlv,
    #[error("checksum mismatch")]
    Checksum,
}

/// What the first bytes of a connection say about a PROXY protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeaderLength {
    /// There is no valid header.
    Absent,
    /// More bytes are needed.
    Incomplete,
    /// The header takes this many bytes.
    Complete(usize),
}

/// Measures the PROXY protocol header, of version 1 or 2, with which `bytes` begin, for a server that skips it.
pub fn proxy_header_length(bytes: &[u8]) -> ProxyHeaderLength {
    match parse(bytes) {
        Ok(ParseOutcome::Complete(_, length)) => ProxyHeaderLength::Complete(length),
        Ok(ParseOutcome::Incomplete) => ProxyHeaderLength::Incomplete,
        Err(_) => ProxyHeaderLength::Absent,
    }
}

/// Parses the first bytes of a connection as a PROXY protocol header.
pub fn parse(bytes: &[u8]) -> Result<ParseOutcome, ParseError> {
    if matches_prefix(bytes, SIGNATURE) {
        parse_v2(bytes)
    } else if matches_prefix(bytes, b"PROXY ") {
        parse_v1(bytes)
    } else {
        Err(ParseError::NoSignature)
    }
}

/// Whether `bytes` begin with `prefix`, or may do so once more bytes have arrived.
fn matches_prefix(bytes: &[u8], prefix: &[u8]) -> bool {
    let n = bytes.len().min(prefix.len());
    bytes[..n] == prefix[..n]
}

fn parse_v1(bytes: &[u8]) -> Result<ParseOutcome, ParseError> {
    let line = &bytes[..bytes.len().min(V1_BYTES_MAX)];
    let Some(end) = memchr::memchr(b'\n', line) else {
        return if line.len() == V1_BYTES_MAX {
            Err(ParseError::InvalidLine)
        } else {
            Ok(ParseOutcome::Incomplete)
        };
    };
    let line = line[..end].strip_suffix(b"\r").ok_or(ParseError::InvalidLine)?;
    let line = std::str::from_utf8(line).map_err(|_| ParseError::InvalidLine)?;
    let mut tokens = line.split(' ').skip(1);
    let mut next_token = || tokens.next().ok_or(ParseError::InvalidLine);
    let addresses = match next_token()? {
        // The rest of the line must be ignored (§2.1).
        "UNKNOWN" => return Ok(ParseOutcome::Complete(Header::default(), end + 1)),
        "TCP4" => {
            let (from, to) = (next_token()?, next_token()?);
            (IpAddr::V4(parse_address::<Ipv4Addr>(from)?), IpAddr::V4(parse_address::<Ipv4Addr>(to)?))
        }
        "TCP6" => {
            let (from, to) = (next_token()?, next_token()?);
            (IpAddr::V6(parse_address::<Ipv6Addr>(from)?), IpAddr::V6(parse_address::<Ipv6Addr>(to)?))
        }
        _ => return Err(ParseError::InvalidLine),
    };
    let ports = (parse_port(next_token()?)?, parse_port(next_token()?)?);
    if next_token().is_ok() {
        return Err(ParseError::InvalidLine);
    }
    let addresses = Some((SocketAddr::new(addresses.0, ports.0), SocketAddr::new(addresses.1, ports.1)));
    Ok(ParseOutcome::Complete(Header { addresses, tlvs: Bytes::new() }, end + 1))
}

fn parse_address<A: std::str::FromStr>(text: &str) -> Result<A, ParseError> {
    text.parse().map_err(|_| ParseError::InvalidLine)
}

/// Parses a port number in a PROXY protocol version 1 header, which has no sign and no leading zero (§2.1).
fn parse_port(text: &str) -> Result<u16, ParseError> {
    let plain = text.bytes().all(|b| b.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if plain { text.parse().map_err(|_| ParseError::InvalidLine) } else { Err(ParseError::InvalidLine) }
}

fn parse_v2(bytes: &[u8]) -> Result<ParseOutcome, ParseError> {
    let Some((prefix, rest)) = bytes.split_at_checked(V2_PREFIX) else { return Ok(ParseOutcome::Incomplete) };
    let (version, command, family) = (prefix[12] >> 4, prefix[12] & 0x0f, prefix[13]);
    if version != 2 || command > 1 || family >> 4 > 3 || family & 0x0f > 2 {
        return Err(ParseError::Version);
    }
    let length = usize::from(u16::from_be_bytes([prefix[14], prefix[15]]));
    if length > V2_BYTES_MAX {
        return Err(ParseError::TooLong);
    }
    let Some(body) = rest.get(..length) else { return Ok(ParseOutcome::Incomplete) };
    let (addresses, tlvs) = split_addresses(family, body)?;
    check_tlvs(tlvs, &bytes[..V2_PREFIX + length])?;
    // With the command LOCAL, the addresses must be ignored, whatever they are (§2.2).
    let addresses = if command == 0 { None } else { addresses };
    let header = Header { addresses, tlvs: Bytes::copy_from_slice(tlvs) };
    Ok(ParseOutcome::Complete(header, V2_PREFIX + length))
}

type Addresses = Option<(SocketAddr, SocketAddr)>;

fn split_addresses(family: u8, body: &[u8]) -> Result<(Addresses, &[u8]), ParseError> {
    let length = match family >> 4 {
        1 => 12,
        2 => 36,
        3 => 216,
        _ => 0,
    };
    let (block, tlvs) = body.split_at_checked(length).ok_or(ParseError::TooShort)?;
    // Only TCP addresses are used: a datagram source cannot be the client of a TCP connection.
    let addresses = match (family, block) {
        (0x11, [a, b, c, d, e, f, g, h, p, q, r, s]) => Some((
            SocketAddr::new(Ipv4Addr::new(*a, *b, *c, *d).into(), u16::from_be_bytes([*p, *q])),
            SocketAddr::new(Ipv4Addr::new(*e, *f, *g, *h).into(), u16::from_be_bytes([*r, *s])),
        )),
        (0x21, block) => {
            let ip = |at: usize| {
                let bytes: [u8; 16] = block[at..at + 16].try_into().expect("the slice is 16 bytes long");
                IpAddr::from(bytes)
            };
            let port = |at: usize| u16::from_be_bytes([block[at], block[at + 1]]);
            Some((SocketAddr::new(ip(0), port(32)), SocketAddr::new(ip(16), port(34))))
        }
        _ => None,
    };
    Ok((addresses, tlvs))
}

/// Checks that the TLVs fill the rest of the PROXY protocol header exactly, and verifies the checksum if there is one.
fn check_tlvs(tlvs: &[u8], header: &[u8]) -> Result<(), ParseError> {
    let mut at = 0;
    while at < tlvs.len() {
        let (kind, value) = tlv_at(tlvs, at).ok_or(ParseError::Tlv)?;
        if kind == CRC32C {
            let sent: [u8; 4] = value.try_into().map_err(|_| ParseError::Tlv)?;
            let from = header.len() - tlvs.len() + at + 3;
            // The checksum is computed with its own field set to zero (§2.2.3).
            let crc = crc32c([&header[..from], &[0; 4], &header[from + 4..]]);
            if crc != u32::from_be_bytes(sent) {
                return Err(ParseError::Checksum);
            }
        }
        if kind == UNIQUE_ID && value.len() > UNIQUE_ID_BYTES_MAX {
            return Err(ParseError::Tlv);
        }
        at += 3 + value.len();
    }
    Ok(())
}

fn tlv_at(tlvs: &[u8], at: usize) -> Option<(u8, &[u8])> {
    let [kind, high, low] = *tlvs.get(at..at + 3)? else { return None };
    let length = usize::from(u16::from_be_bytes([high, low]));
    Some((kind, tlvs.get(at + 3..at + 3 + length)?))
}

/// Whether the client used TLS to reach the load balancer that sent these PROXY protocol TLVs (§2.2.6).
pub fn is_tls(tlvs: &[u8]) -> bool {
    let mut at = 0;
    while let Some((kind, value)) = tlv_at(tlvs, at) {
        if kind == SSL {
            return value.first().is_some_and(|client| client & CLIENT_SSL != 0);
        }
        at += 3 + value.len();
    }
    false
}

/// Computes CRC32c (Castagnoli, RFC 4960 appendix B) bit by bit, which is fast enough: headers are short, and few have
/// a checksum.
fn crc32c<const N: usize>(parts: [&[u8]; N]) -> u32 {
    let mut crc = u32::MAX;
    for byte in parts.into_iter().flatten() {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0x82F6_3B78 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}

/// The TLVs to send in a PROXY protocol version 2 header.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tlvs<'a> {
    /// The application protocol negotiated with the client (ALPN), to send in the PROXY protocol header.
    pub alpn: Option<&'a [u8]>,
    /// Server name (SNI) that the client sent.
    pub authority: Option<&'a str>,
    /// Whether the client used TLS to reach this proxy.
    pub terminates_tls: bool,
    /// Session id to send in the PROXY protocol header, for correlating the logs of the proxy and the upstream.
    pub unique_id: Option<&'a [u8]>,
    /// TLVs of the PROXY header received on the client connection, to be forwarded.
    pub received: &'a [u8],
}

/// Writes a PROXY protocol header for the upstream. Without `addresses`, the header marks a connection opened by the
/// proxy itself, such as a health check.
pub fn write(version: ProxyVersion, addresses: Option<(SocketAddr, SocketAddr)>, tlvs: &Tlvs<'_>) -> Vec<u8> {
    let addresses = addresses.map(|(from, to)| same_family(from, to));
    match version {
        ProxyVersion::V1 => match addresses {
            None => b"PROXY UNKNOWN\r\n".to_vec(),
            Some((from, to)) => {
                let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
                let line =
                    format!("PROXY {family} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port());
                line.into_bytes()
            }
        },
        ProxyVersion::V2 => write_v2(addresses, tlvs),
    }
}

fn write_v2(addresses: Addresses, tlvs: &Tlvs<'_>) -> Vec<u8> {
    let mut header = Vec::with_capacity(128);
    header.extend_from_slice(SIGNATURE);
    match addresses {
        None => header.extend_from_slice(&[0x20, 0x00, 0, 0]),
        Some((from, to)) => {
            header.extend_from_slice(&[0x21, if from.is_ipv4() { 0x11 } else { 0x21 }, 0, 0]);
            for ip in [from.ip(), to.ip()] {
                match ip {
                    IpAddr::V4(ip) => header.extend_from_slice(&ip.octets()),
                    IpAddr::V6(ip) => header.extend_from_slice(&ip.octets()),
                }
            }
            header.extend_from_slice(&from.port().to_be_bytes());
            header.extend_from_slice(&to.port().to_be_bytes());
            write_tlvs(&mut header, tlvs);
        }
    }
    let length = u16::try_from(header.len() - V2_PREFIX).expect("the header size is bounded");
    header[14..16].copy_from_slice(&length.to_be_bytes());
    header
}

fn write_tlvs(header: &mut Vec<u8>, tlvs: &Tlvs<'_>) {
    let mut put = |kind: u8, value: &[u8]| {
        let Ok(length) = u16::try_from(value.len()) else { return };
        if header.len() + 3 + value.len() <= HEADER_BYTES_MAX {
            header.push(kind);
            header.extend_from_slice(&length.to_be_bytes());
            header.extend_from_slice(value);
        }
    };
    let has = |kind: u8| match kind {
        ALPN => tlvs.alpn.is_some(),
        AUTHORITY => tlvs.authority.is_some(),
        SSL => tlvs.terminates_tls,
        _ => false,
    };
    if let Some(alpn) = tlvs.alpn {
        put(ALPN, alpn);
    }
    if let Some(authority) = tlvs.authority {
        put(AUTHORITY, authority.as_bytes());
    }
    if tlvs.terminates_tls {
        // The `verify` field after the flags is 1: a 0 would claim a verified client certificate.
        put(SSL, &[CLIENT_SSL, 0, 0, 0, 1]);
    }
    let mut has_id = false;
    let mut at = 0;
    while let Some((kind, value)) = tlv_at(tlvs.received, at) {
        at += 3 + value.len();
        has_id |= kind == UNIQUE_ID;
        // Drop TLVs that apply only to the previous hop or to the received header, and those written above.
        let is_dropped = matches!(kind, CRC32C | NOOP | NETNS) || has(kind);
        if !is_dropped {
            put(kind, value);
        }
    }
    if let (false, Some(id)) = (has_id, tlvs.unique_id) {
        put(UNIQUE_ID, id);
    }
}

/// Converts the source and destination addresses to the same family, because a PROXY protocol header has only one. An
/// IPv4 address paired with an IPv6 one becomes an IPv4-mapped address.
fn same_family(from: SocketAddr, to: SocketAddr) -> (SocketAddr, SocketAddr) {
    let (from_ip, to_ip) = match (from.ip().to_canonical(), to.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V6(to)) => (from.to_ipv6_mapped().into(), to.into()),
        (IpAddr::V6(from), IpAddr::V4(to)) => (from.into(), to.to_ipv6_mapped().into()),
        same => same,
    };
    (SocketAddr::new(from_ip, from.port()), SocketAddr::new(to_ip, to.port()))
}

#[cfg(test)]
mod tests;

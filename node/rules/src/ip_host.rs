//! Handles IP addresses in the host part of a URL. An IPv6 address has many text forms, so hosts are compared in the
//! canonical one (RFC 5952).

use std::net::{IpAddr, Ipv6Addr};

/// Formats an IP address as a URL host: `192.0.2.1` or `[2001:db8::1]`. An IPv4-mapped address counts as IPv4.
pub fn from_ip(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

/// Normalizes a host: a bracketed IPv6 address is converted to its canonical form, and any other host to lower case.
pub fn normalize(host: &str) -> String {
    let literal = host.strip_circumfix('[', ']');
    match literal.and_then(|literal| literal.parse::<Ipv6Addr>().ok()) {
        Some(address) => from_ip(address.into()),
        None => host.to_ascii_lowercase(),
    }
}

/// Writes a host in normalized form (see [`normalize`]) to `buffer`; `None` if it does not fit.
#[cold]
pub(crate) fn normalize_into<'a>(host: &str, buffer: &'a mut [u8]) -> Option<&'a str> {
    let host = normalize(host);
    let written = buffer.get_mut(..host.len())?;
    written.copy_from_slice(host.as_bytes());
    std::str::from_utf8(written).ok()
}

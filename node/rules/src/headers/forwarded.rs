//! Parses and generates the forwarding headers: `X-Forwarded-*` and `Forwarded` (RFC 7239).
//!
//! Each proxy appends the address of the peer that it received the request from. The last address that is not a trusted
//! proxy is therefore the client; anything before it may be spoofed. `Forwarded` is used only if there is no
//! `X-Forwarded-For`: a proxy maintains one of the two, and passes the other through from clients unchecked. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use flotilla_http::head::{Head, HeaderField, KnownHeader, is_host};
use flotilla_net::ip_rules::Networks;

use super::client_info::ClientInfo;

/// The client of a request, according to the forwarding headers from a trusted proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ForwardedInfo {
    /// The address of the client, or of the last known proxy if the headers do not identify the client.
    pub(super) client: IpAddr,
    /// Whether the address taken from the forwarding headers is that of a client, and not of a proxy.
    pub(super) is_client: bool,
    /// Whether the original client used TLS, according to the request's forwarding headers; `None` if they give no
    /// scheme.
    pub(super) is_secure: Option<bool>,
}

/// Parses the forwarding headers of a request. `peer` is the trusted proxy that the request came from.
pub(super) fn parse(request: &Head, trusted: &Networks, peer: IpAddr) -> ForwardedInfo {
    let mut info = ForwardedInfo { client: peer, is_client: false, is_secure: None };
    if request.has(KnownHeader::XForwarded) {
        let addresses = list_members(request, "x-forwarded-for").map(parse_address);
        (info.client, info.is_client) = find_client(addresses, trusted, peer);
        info.is_secure = scheme(request).map(is_secure);
        if info.is_client || list_members(request, "x-forwarded-for").next().is_some() {
            return info;
        }
    }
    if request.has(KnownHeader::Forwarded) {
        let elements = || request.get_all(KnownHeader::Forwarded).rev().flat_map(elements);
        let addresses = elements().map(|element| parse_address(parameter(element, "for")?));
        (info.client, info.is_client) = find_client(addresses, trusted, peer);
        // Use the scheme from the element that identifies the client, which a trusted proxy has written.
        let is_client_hop =
            |element: &&[u8]| parameter(element, "for").and_then(parse_address) == Some(info.client);
        let client_proto = elements().find(is_client_hop).and_then(|element| parameter(element, "proto"));
        info.is_secure = info.is_secure.or(client_proto.filter(|proto| is_scheme(proto)).map(is_secure));
    }
    info
}

/// Takes the client from the last value of the header `name`, which is the one that the trusted `peer` has written.
pub(super) fn in_header(request: &Head, name: &str, peer: IpAddr) -> (IpAddr, bool) {
    let value = request
        .get_all_named(name.as_bytes())
        .last()
        .and_then(|line| line.rsplit(|byte| *byte == b',').next());
    value.and_then(|value| parse_address(value.trim_ascii())).map_or((peer, false), |client| (client, true))
}

/// Finds the client address in a forwarding header, searching backwards from the last hop. The result is the first
/// address that is not a trusted proxy, or the earliest address if all are trusted.
///
/// The flag is `true` if the client was found. An entry that is not an IP address ends the search, because the hops
/// before it cannot be trusted. The last trusted proxy visited is then returned with `false`.
fn find_client(
    addresses: impl Iterator<Item = Option<IpAddr>>,
    trusted: &Networks,
    peer: IpAddr,
) -> (IpAddr, bool) {
    let (mut last, mut is_client) = (peer, false);
    for address in addresses {
        let Some(address) = address else { return (last, false) };
        (last, is_client) = (address, true);
        if !trusted.contains(address) {
            break;
        }
    }
    (last, is_client)
}

/// Returns the elements of a comma-separated `X-Forwarded-*` request header across all its lines, last one first.
fn list_members<'a>(request: &'a Head, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let has_name = move |header: &HeaderField<'_>| {
        header.kind == KnownHeader::XForwarded && header.name.eq_ignore_ascii_case(name.as_bytes())
    };
    let lines = request.iter().rev().filter(has_name).map(|header| header.value);
    let items = lines.flat_map(|line| line.rsplit(|byte| *byte == b','));
    items.map(<[u8]>::trim_ascii).filter(|item| !item.is_empty())
}

/// Parses an IP address in a forwarding header such as `X-Forwarded-For`: with or without a port, IPv6 with or without
/// brackets, quoted or not. Returns `None` for `unknown`, for an obfuscated identifier (RFC 7239 §6.3), and for
/// anything else.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(unquoted(text)).ok()?;
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some(ip.to_canonical());
    }
    let (ip, rest): (IpAddr, &str) = match text.strip_prefix('[') {
        Some(text) => {
            let (ip, rest) = text.split_once(']')?;
            (ip.parse::<Ipv6Addr>().ok()?.into(), rest)
        }
        None => {
            let colon = text.find(':')?;
            (text[..colon].parse::<Ipv4Addr>().ok()?.into(), &text[colon..])
        }
    };
    // The port may be obfuscated too (RFC 7239 §6).
    let is_port = |port: &str| {
        let is_obfuscated = port.len() > 1 && port.starts_with('_');
        is_obfuscated || (1..=5).contains(&port.len()) && port.bytes().all(|byte| byte.is_ascii_digit())
    };
    (rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port)).then(|| ip.to_canonical())
}

/// Iterates over the elements of one `Forwarded` header line, last one first. A trusted proxy appends its element after
/// those from the client. Parsing from the end keeps an unterminated quote in the client's part from hiding that
/// element.
fn elements(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(line);
    std::iter::from_fn(move || {
        let line = rest?;
        let (before, element) = split_last(line, b',');
        rest = before;
        Some(element)
    })
    .map(<[u8]>::trim_ascii)
    .filter(|element| !element.is_empty())
}

/// The unquoted value of a parameter in a `Forwarded` element.
fn parameter<'a>(element: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = Some(element);
    while let Some(text) = rest {
        let (before, pair) = split_last(text, b';');
        rest = before;
        let Some(equals) = pair.iter().position(|byte| *byte == b'=') else { continue };
        if pair[..equals].trim_ascii().eq_ignore_ascii_case(name.as_bytes()) {
            return Some(unquoted(pair[equals + 1..].trim_ascii()));
        }
    }
    None
}

/// Splits `text` at the last `delimiter` that is outside quotes.
fn split_last(text: &[u8], delimiter: u8) -> (Option<&[u8]>, &[u8]) {
    let mut is_quoted = false;
    for (at, byte) in text.iter().enumerate().rev() {
        if *byte == b'"' {
            is_quoted ^= at == 0 || text[at - 1] != b'\\';
        } else if *byte == delimiter && !is_quoted {
            return (Some(&text[..at]), &text[at + 1..]);
        }
    }
    (None, text)
}

fn unquoted(text: &[u8]) -> &[u8] {
    text.strip_circumfix(b"\"", b"\"").unwrap_or(text)
}

/// The scheme that the client used: the first value of `X-Forwarded-Proto`, since each proxy may append its own.
fn scheme(request: &Head) -> Option<&[u8]> {
    list_members(request, "x-forwarded-proto").last().filter(|scheme| is_scheme(scheme))
}

fn is_scheme(scheme: &[u8]) -> bool {
    [&b"http"[..], b"https", b"ws", b"wss"].iter().any(|known| scheme.eq_ignore_ascii_case(known))
}

fn is_secure(scheme: &[u8]) -> bool {
    [&b"https"[..], b"wss"].iter().any(|secure| scheme.eq_ignore_ascii_case(secure))
}

/// The host that the client requested, from `X-Forwarded-Host`. `None` unless a trusted proxy sent a valid one.
pub(super) fn host<'a>(request: &'a Head, client_info: &ClientInfo) -> Option<&'a [u8]> {
    if !client_info.is_peer_trusted() {
        return None;
    }
    list_members(request, "x-forwarded-host").last().filter(|host| is_host(host))
}

/// Removes `X-Forwarded-Host` and `Forwarded` if they name a host that is neither the request's nor `is_own`. Most
/// proxies pass a client's value on, which would then choose the host of redirects and links.
pub fn remove_foreign_hosts(request: &mut Head, is_own: impl Fn(&str) -> bool) {
    let is_foreign =
        |host: &[u8]| !str::from_utf8(host).is_ok_and(|host| host == super::host_of(request) || is_own(host));
    let in_header = list_members(request, "x-forwarded-host").last().is_some_and(is_foreign);
    let in_chain = request
        .get_all(KnownHeader::Forwarded)
        .flat_map(elements)
        .filter_map(|element| parameter(element, "host"))
        .any(is_foreign);
    if in_chain {
        request.remove_named(b"forwarded");
    }
    if in_header {
        request.remove_named(b"x-forwarded-host");
    }
}

/// Whether an `X-Forwarded-*` header from a trusted proxy is forwarded unchanged. This is true only for
/// `X-Forwarded-Prefix`. All others are regenerated or removed, because not even a trusted proxy may set an identity
/// header such as `X-Forwarded-User`.
pub(super) fn is_preserved(header: &HeaderField<'_>) -> bool {
    header.name.eq_ignore_ascii_case(b"x-forwarded-prefix")
}

/// The `X-Forwarded-*` and `Forwarded` headers to send upstream for a request from a trusted proxy: the values that the
/// trusted proxy supplied, with that proxy's address appended as a further hop.
pub(super) struct ForwardedHeaders {
    headers: Vec<(&'static str, Vec<u8>)>,
}

impl ForwardedHeaders {
    /// Computes the forwarding headers, such as `X-Forwarded-Host`, to send upstream. `request` must still have the
    /// forwarding headers from the trusted downstream proxy.
    pub(super) fn from_request(request: &Head, client_info: &ClientInfo) -> ForwardedHeaders {
        let (peer, client) = (client_info.peer_ip().to_string(), client_info.client());
        let mut headers: Vec<(&'static str, Vec<u8>)> = Vec::with_capacity(6);
        let original_host = host(request, client_info).or_else(|| request.get(KnownHeader::Host));
        if let Some(host) = original_host {
            headers.push(("X-Forwarded-Host", host.to_vec()));
        }
        let mut hops: Vec<&[u8]> = list_members(request, "x-forwarded-for").collect();
        hops.reverse();
        let last_hop = hops.last().copied().map(parse_address);
        if last_hop.is_none() && client != peer {
            hops.push(client.as_bytes());
        }
        hops.push(peer.as_bytes());
        headers.push(("X-Forwarded-For", hops.join(&b", "[..])));
        let default_scheme: &[u8] = if client_info.is_secure() { b"https" } else { b"http" };
        let forwarded_scheme = scheme(request);
        headers.push((
            "X-Forwarded-Proto",
            forwarded_scheme.map_or_else(|| default_scheme.to_vec(), <[u8]>::to_ascii_lowercase),
        ));
        headers.push(("X-Forwarded-Port", port(request, client_info, original_host)));
        if request.has(KnownHeader::XRealIp) {
            headers.push(("X-Real-IP", client.as_bytes().to_vec()));
        }
        let chain: Vec<&[u8]> = request.get_all(KnownHeader::Forwarded).collect();
        let mut for_value =
            chain.iter().rev().flat_map(|line| elements(line)).map(|element| parameter(element, "for"));
        // If `Forwarded` ends with a different address than `X-Forwarded-For`, it came from the client.
        let agrees = |last_hop| {
            for_value.next().is_some_and(|for_value| for_value.and_then(parse_address) == last_hop)
        };
        if !chain.is_empty() && last_hop.is_none_or(agrees) {
            let hop = match client_info.peer_ip() {
                IpAddr::V4(ip) => format!("for={ip}"),
                IpAddr::V6(ip) => format!("for=\"[{ip}]\""),
            };
            headers.push(("Forwarded", [&chain[..], &[hop.as_bytes()]].concat().join(&b", "[..])));
        }
        ForwardedHeaders { headers }
    }

    pub(super) fn add_to(&self, request: &mut Head) {
        for (name, value) in &self.headers {
            request.add(name, &[value]);
        }
    }
}

/// Returns the port that the original client connected to. If a trusted proxy forwarded a scheme but no port, returns
/// the port in the request's host, or else the scheme's default port, rather than the port on which that proxy reached
/// this node.
fn port(request: &Head, client_info: &ClientInfo, host: Option<&[u8]>) -> Vec<u8> {
    let forwarded_port = list_members(request, "x-forwarded-port").last();
    let is_port = |port: &&[u8]| {
        std::str::from_utf8(port).ok().and_then(|port| port.parse::<u16>().ok()).is_some_and(|port| port != 0)
    };
    if let Some(forwarded_port) = forwarded_port.filter(is_port) {
        return forwarded_port.to_vec();
    }
    if !client_info.has_forwarded_scheme() {
        return client_info.local_port().to_vec();
    }
    let host_port = host.and_then(|host| {
        let colon = host.iter().rposition(|byte| *byte == b':')?;
        Some(&host[colon + 1..]).filter(is_port)
    });
    let default_port: &[u8] = if client_info.is_secure() { b"443" } else { b"80" };
    host_port.unwrap_or(default_port).to_vec()
}

#[cfg(test)]
mod tests;

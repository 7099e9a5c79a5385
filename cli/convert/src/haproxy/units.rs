//! Parses HAProxy's times, integer ranges, networks and addresses.

use std::{
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
    time::Duration,
};

use ipnet::IpNet;

/// A number without a unit is in milliseconds.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number = u64::from(number.parse::<u32>().ok()?);
    let millis = match unit {
        "us" => number.div_ceil(1000),
        "" | "ms" => number,
        "s" => number * 1000,
        "m" => number * 60_000,
        "h" => number * 3_600_000,
        "d" => number * 86_400_000,
        _ => return None,
    };
    Some(Duration::from_millis(millis))
}

/// Parses the values of an integer ACL, such as `80 8000:8100` or `ge 500`.
pub(super) fn ranges(words: &[String]) -> Option<Vec<RangeInclusive<u64>>> {
    let (mut operator, mut ranges) = ("eq", Vec::new());
    for word in words {
        if ["eq", "ge", "gt", "le", "lt"].contains(&word.as_str()) {
            operator = word;
            continue;
        }
        let bound = |text: &str, open| if text.is_empty() { Some(open) } else { text.parse().ok() };
        let (from, to) = word.split_once([':', '-']).unwrap_or((word, word));
        let (from, to) = (bound(from, 0)?, bound(to, u64::MAX)?);
        ranges.push(match operator {
            "ge" => from..=u64::MAX,
            "gt" => from.checked_add(1)?..=u64::MAX,
            "le" => 0..=to,
            "lt" => 0..=to.checked_sub(1)?,
            _ => from..=to,
        });
    }
    Some(ranges)
}

/// Parses an address, with an optional prefix length or dotted mask.
pub(super) fn network(text: &str) -> Option<IpNet> {
    if text.eq_ignore_ascii_case("localhost") {
        return network("127.0.0.1");
    }
    let Some((address, mask)) = text.split_once('/') else {
        return text.parse::<IpAddr>().ok().map(IpNet::from);
    };
    let network = match mask.parse() {
        Ok(length) => IpNet::new(address.parse().ok()?, length),
        Err(_) => IpNet::with_netmask(address.parse().ok()?, mask.parse().ok()?),
    };
    network.ok().map(|network| network.trunc())
}

/// Returns the IPv4 clients that an IPv6 network matches in HAProxy, which compares them as `::ffff:a.b.c.d`.
pub(super) fn mapped_ipv4(network: &IpNet) -> Option<IpNet> {
    let IpNet::V6(network) = network else { return None };
    let first = network.addr().to_ipv4_mapped().unwrap_or(Ipv4Addr::UNSPECIFIED);
    let mapped = IpNet::new(first.into(), network.prefix_len().saturating_sub(96)).ok()?;
    network.contains(&first.to_ipv6_mapped()).then_some(mapped)
}

/// Splits `HOST:PORT` at its last colon, and removes the brackets of an IPv6 address. The port may be empty.
pub(super) fn host_and_port(text: &str) -> (&str, &str) {
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    (host.trim_matches(['[', ']']), port)
}

pub(super) fn join_host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

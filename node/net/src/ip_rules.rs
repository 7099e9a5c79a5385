//! IP allow and deny lists, compiled for fast lookup of client addresses.
//!
//! Pure. A lookup is a binary search, so a long list costs hardly more than a short one.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

/// A set of IP addresses, stored as disjoint ascending ranges of 128-bit numbers. IPv4 addresses are stored as
/// IPv4-mapped IPv6 addresses, so a client matches the same way on a dual-stack socket and on an IPv4 socket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<(u128, u128)>);

impl Networks {
    pub fn new(networks: &[IpNet]) -> Networks {
        let mut ranges: Vec<(u128, u128)> = networks
            .iter()
            .flat_map(|network| {
                let (from, to) = (to_u128(network.network()), to_u128(network.broadcast()));
                let (first, last) =
                    (to_u128(Ipv4Addr::UNSPECIFIED.into()), to_u128(Ipv4Addr::BROADCAST.into()));
                // An IPv6 network such as `::/8` surrounds the IPv4 addresses, but does not mean them.
                match from < first && last <= to {
                    true => [(from, first - 1), (last + 1, to)],
                    false => [(from, to); 2],
                }
            })
            .filter(|(from, to)| from <= to)
            .collect();
        ranges.sort_unstable();
        let mut merged: Vec<(u128, u128)> = Vec::with_capacity(ranges.len());
        for (from, to) in ranges {
            match merged.last_mut() {
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                Some(_) | None => merged.push((from, to)),
            }
        }
        Networks(merged)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub fn contains(&self, ip: IpAddr) -> bool {
        let ip = to_u128(ip);
        let after = self.0.partition_point(|&(from, _)| from <= ip);
        after > 0 && ip <= self.0[after - 1].1
    }
}

#[inline]
fn to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// An app's allow and deny lists of client addresses. A match in `deny` always wins; a non-empty allow list rejects
/// every address that it does not contain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpAccessList {
    allow: Option<Networks>,
    deny: Networks,
}

impl IpAccessList {
    /// Compiles the allow and deny lists of client IP networks; `None` if both lists are empty.
    pub fn new(allow: &[IpNet], deny: &[IpNet]) -> Option<IpAccessList> {
        if allow.is_empty() && deny.is_empty() {
            return None;
        }
        let allow = (!allow.is_empty()).then(|| Networks::new(allow));
        Some(IpAccessList { allow, deny: Networks::new(deny) })
    }

    #[inline]
    pub fn allows(&self, ip: IpAddr) -> bool {
        // RFC 6052 §2.1: an IPv4 client behind NAT64.
        let is_denied_as_ipv4 = matches!(to_u128(ip).to_be_bytes(), [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0, v4 @ ..]
            if self.deny.contains(v4.into()));
        !self.deny.contains(ip)
            && !is_denied_as_ipv4
            && self.allow.as_ref().is_none_or(|allow| allow.contains(ip))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nets(text: &str) -> Vec<IpNet> {
        text.split_whitespace().map(|net| net.parse().unwrap()).collect()
    }

    #[test]
    fn deny_wins_and_an_allow_list_rejects_all_other_addresses() {
        for (allow, deny, ip, want) in [
            ("10.0.0.0/8", "", "10.255.255.255", true),
            ("10.0.0.0/8", "", "11.0.0.0", false),
            ("10.0.0.0/8", "", "::ffff:10.1.2.3", true),
            ("10.0.0.0/8", "", "2001:db8::1", false),
            ("10.0.0.0/8", "10.1.0.0/16", "10.1.2.3", false),
            ("10.0.0.0/8", "10.1.0.0/16", "10.2.0.1", true),
            ("", "10.1.0.0/16", "10.1.2.3", false),
            ("", "10.1.0.0/16", "64:ff9b::10.1.2.3", false),
            ("", "10.1.0.0/16", "192.0.2.1", true),
            ("", "10.1.0.0/16", "2001:db8::1", true),
            ("", "0.0.0.0/0", "192.0.2.1", false),
            ("", "0.0.0.0/0", "2001:db8::1", true),
            ("", "::/0", "2001:db8::1", false),
            ("", "::/0 ::/8 ::/80", "192.0.2.1", true),
            ("::/8", "", "::ffff:192.0.2.1", false),
            ("::/8", "", "::1", true),
            ("::/8", "", "0:0:1::", true),
            ("::ffff:0:0/96", "", "192.0.2.1", true),
            ("2001:db8::/32 192.0.2.7/32", "", "192.0.2.7", true),
            ("2001:db8::/32 192.0.2.7/32", "", "2001:db8:ffff::", true),
            ("192.0.2.64/26 192.0.2.0/25", "", "192.0.2.127", true),
        ] {
            let access = IpAccessList::new(&nets(allow), &nets(deny)).unwrap();
            assert_eq!(access.allows(ip.parse().unwrap()), want, "allow {allow} deny {deny}: {ip}");
        }
        assert_eq!(IpAccessList::new(&[], &[]), None);
    }

    proptest! {
        #[test]
        fn the_compiled_list_agrees_with_a_linear_search(
            list in proptest::collection::vec((any::<std::net::Ipv4Addr>(), 0u8..=32), 0..20),
            ip in any::<std::net::Ipv4Addr>(),
        ) {
            let list: Vec<IpNet> = list
                .into_iter()
                .map(|(ip, length)| IpNet::new(ip.into(), length).unwrap())
                .collect();
            let probes = list.iter().flat_map(|net| [net.network(), net.broadcast()]).chain([ip.into()]);
            let networks = Networks::new(&list);
            for ip in probes {
                prop_assert_eq!(networks.contains(ip), list.iter().any(|net| net.contains(&ip)));
            }
        }
    }
}

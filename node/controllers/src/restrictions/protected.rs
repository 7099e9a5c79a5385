//! Parses the IP networks of client bans, and finds networks that must not be banned by accident. Performs no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use flotilla_raft_store::Fleet;
use ipnet::{IpNet, Ipv4Net};

/// Minimum prefix length for a trusted proxy network to be protected from client bans that apply to all apps. The value
/// is the prefix length of `fc00::/7`.
///
/// Wider networks are not protected, because they identify no particular proxy. Otherwise, a single app that trusts
/// `0.0.0.0/0` would prevent every such ban.
const TRUSTED_PREFIX_MIN: u8 = 7;

/// The IP networks of nodes, load balancers and trusted proxies. They are protected from accidental bans, because
/// banning one would block all clients whose traffic passes through it. Each has a description for use in error
/// messages.
pub struct Protected(BTreeMap<IpNet, String>);

impl Protected {
    /// Collects the addresses that a client ban must not block by accident: those of the nodes, the external load
    /// balancers, and the trusted proxies of `app` (of all apps if it is `None`).
    pub fn new(fleet: &Fleet, app: Option<&str>, nodes: &[(IpAddr, String)], balancers: &[IpAddr]) -> Self {
        let mut networks = BTreeMap::new();
        for (name, stored) in fleet.apps.iter().filter(|(name, _)| app.is_none_or(|app| name.as_str() == app))
        {
            let listeners = fleet.specs_in_use(stored).flat_map(|spec| &spec.listen);
            let listeners = listeners.map(|listen| fleet.effective_listener(name, listen));
            let trusted = listeners.flat_map(|listen| {
                // A wide network of senders of the PROXY header also has the clients.
                let is_protected = |network: &&IpNet| {
                    normalize(**network).prefix_len() >= TRUSTED_PREFIX_MIN
                        || app.is_some() && listen.forwarders().contains(network)
                };
                let networks = listen.trusted_proxies.iter().chain(&listen.forwarding_proxies);
                Vec::from_iter(networks.filter(is_protected).copied().map(normalize))
            });
            for network in trusted {
                networks.entry(network).or_insert_with(|| format!("a trusted proxy of app {name}"));
            }
        }
        networks.extend(balancers.iter().map(|ip| (normalize((*ip).into()), "a load balancer".to_owned())));
        networks.extend(nodes.iter().map(|(ip, name)| (normalize((*ip).into()), format!("node {name}"))));
        Self(networks)
    }

    /// Checks that banning `networks` would not affect a node, load balancer or trusted proxy. The error describes the
    /// first network that would.
    pub fn check(&self, networks: &[IpNet]) -> Result<(), String> {
        for network in networks {
            if let Some((protected, what)) =
                self.0.iter().find(|(protected, _)| overlaps(**protected, *network))
            {
                return Err(format!("banning {network} would affect {what} ({protected})"));
            }
        }
        Ok(())
    }
}

/// Whether two IP networks overlap. As in the proxy, only an IPv4-mapped IPv6 network has IPv4 addresses.
pub fn overlaps(one: IpNet, other: IpNet) -> bool {
    let (one, other) = (normalize(one), normalize(other));
    one.contains(&other) || other.contains(&one)
}

/// Parses an IP address, or a network in CIDR notation, into the canonical form that the ban list uses.
pub fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map(normalize).map_err(|_| {
        let text: String = text.chars().take(60).flat_map(char::escape_debug).collect();
        format!("`{text}` is not an IP address or a network such as 192.0.2.0/24")
    })
}

/// Clears the host bits, and converts an IPv4-mapped network to IPv4.
fn normalize(network: IpNet) -> IpNet {
    match (network.network().to_canonical(), network) {
        (IpAddr::V4(address), IpNet::V6(mapped)) => {
            Ipv4Net::new_assert(address, mapped.prefix_len() - 96).into()
        }
        _ => network.trunc(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_network_has_the_same_form() {
        for (text, network) in [
            ("192.0.2.7", Some("192.0.2.7/32")),
            ("192.0.2.7/24", Some("192.0.2.0/24")),
            ("::ffff:192.0.2.7", Some("192.0.2.7/32")),
            ("::ffff:192.0.2.7/96", Some("0.0.0.0/0")),
            ("::ffff:192.0.2.7/95", Some("::fffe:0:0/95")),
            ("2001:DB8::1/32", Some("2001:db8::/32")),
            ("192.0.2.0/33", None),
            ("example.com", None),
            ("", None),
        ] {
            assert_eq!(
                parse_network(text).ok().map(|network| network.to_string()).as_deref(),
                network,
                "{text}"
            );
        }
    }

    #[test]
    fn a_network_that_contains_a_node_or_a_balancer_is_reported() {
        let (node, balancer) = ("10.0.0.1".parse().unwrap(), "2001:db8::9".parse().unwrap());
        let protected = Protected::new(&Fleet::default(), None, &[(node, "n1".to_owned())], &[balancer]);
        for (network, what) in [
            ("10.0.0.0/8", Some("node n1")),
            ("::/8", None),
            ("2001:db8::/64", Some("a load balancer")),
            ("10.0.0.2", None),
        ] {
            let error = protected.check(&[parse_network(network).unwrap()]).err();
            assert_eq!(error.is_some(), what.is_some(), "{network}");
            assert!(error.zip(what).is_none_or(|(error, what)| error.contains(what)), "{network}");
        }
    }
}

//! Groups of apps with shared limits: the upstream networks that they may connect to, and a limit on their client
//! connections.
//!
//! A change to a group also applies to config generations that are already running. Connections that are already open
//! are not closed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use tokio::sync::Semaphore;

use crate::limit::admission::{ConnectionLimit, Permit};

/// How many password hashes the apps of a group may compute at once, however many apps it has.
const PASSWORD_CHECKS_MAX: usize = 4;
/// How many health checks the apps of a group may run at once. Further checks of that group wait.
const HEALTH_CHECKS_MAX: usize = 256;

/// The loopback and link-local networks, which reach the node itself and cloud metadata services.
const LOCAL: [IpNet; 5] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10)),
    // The IPv6 range of the AWS instance services.
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 32)),
];

/// A group of apps, with the connection limit and allowed upstream networks that they share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupConfig {
    pub apps: BTreeSet<Arc<str>>,
    /// The IP networks that the apps in this group may connect to. This applies to their upstream targets,
    /// authorization services and JWKS servers. Addresses are checked after DNS resolution.
    pub networks: Networks,
    /// Maximum number of open client connections in total for a group of apps that share limits; 0 = no limit.
    pub max_connections: usize,
    /// Maximum memory for the cached responses of this app group, in bytes; 0 = an equal share of the proxy's cache
    /// memory.
    pub max_cache_bytes: u64,
}

/// An allow list of IP networks. A loopback or link-local address is allowed only by an entry that lies entirely within
/// the loopback or link-local range, so `0.0.0.0/0` does not include it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(pub Vec<IpNet>);

impl Networks {
    pub fn allows(&self, ip: IpAddr) -> bool {
        let ip = Self::destination(ip);
        let local = LOCAL.iter().find(|range| range.contains(&ip));
        self.0.iter().any(|net| net.contains(&ip) && local.is_none_or(|range| range.contains(net)))
    }

    /// The address that a connection to `ip` reaches: the kernel treats an unspecified address as loopback.
    pub fn destination(ip: IpAddr) -> IpAddr {
        match ip.to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
        }
    }
}

struct Group {
    networks: Networks,
    max_connections: usize,
    usage: Usage,
}

/// What a group has in use. It outlasts changes of the group.
#[derive(Clone)]
struct Usage {
    connections: Arc<ConnectionLimit>,
    password_checks: Arc<Semaphore>,
    health_checks: Arc<Semaphore>,
}

/// The app group (apps that share a connection limit and allowed upstream networks) that an app currently belongs to,
/// if any. Shared by all config generations of the app.
#[derive(Default)]
pub(crate) struct Membership(ArcSwapOption<Group>);

/// The error returned when a group of apps has reached its shared connection limit.
pub(crate) struct GroupFull;

impl Membership {
    pub(crate) fn may_connect_to(&self, ip: IpAddr) -> bool {
        self.0.load().as_ref().is_none_or(|group| group.networks.allows(ip))
    }

    /// Acquires a permit for a client connection under the connection limit that this app shares with a group of other
    /// apps; `None` if the app is in no such group.
    pub(crate) fn admit(&self) -> Result<Option<Permit>, GroupFull> {
        let group = self.0.load();
        group
            .as_ref()
            .map(|group| group.usage.connections.try_acquire(group.max_connections).ok_or(GroupFull))
            .transpose()
    }

    pub(crate) fn shares_group(&self, other: &Self) -> bool {
        let (own, other) = (self.0.load(), other.0.load());
        own.as_ref().zip(other.as_ref()).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
    }

    pub(crate) fn password_checks(&self) -> Option<Arc<Semaphore>> {
        Some(Arc::clone(&self.0.load().as_ref()?.usage.password_checks))
    }

    pub(crate) fn health_checks(&self) -> Option<Arc<Semaphore>> {
        Some(Arc::clone(&self.0.load().as_ref()?.usage.health_checks))
    }
}

/// The app groups of a proxy. The apps of a group share a connection limit and a list of allowed upstream networks.
#[derive(Default)]
pub(crate) struct Groups {
    by_app: BTreeMap<Arc<str>, Arc<Group>>,
    usage: BTreeMap<String, Usage>,
}

impl Groups {
    pub(crate) fn replace(&mut self, configs: BTreeMap<String, GroupConfig>) {
        let mut previous = std::mem::take(self);
        for (name, GroupConfig { apps, networks, max_connections, max_cache_bytes: _ }) in configs {
            let usage = previous.usage.remove(&name).unwrap_or_else(|| Usage {
                connections: Arc::default(),
                password_checks: Arc::new(Semaphore::new(PASSWORD_CHECKS_MAX)),
                health_checks: Arc::new(Semaphore::new(HEALTH_CHECKS_MAX)),
            });
            self.usage.insert(name, usage.clone());
            let group = Arc::new(Group { networks, max_connections, usage });
            self.by_app.extend(apps.into_iter().map(|app| (app, Arc::clone(&group))));
        }
    }

    /// Updates an app's membership in an app group (apps that share a connection limit and allowed upstream networks).
    /// Returns whether the networks that the app may connect to have changed.
    pub(crate) fn update(&self, app: &str, membership: &Membership) -> bool {
        let group = self.by_app.get(app);
        let previous = membership.0.swap(group.cloned());
        previous.as_ref().map(|group| &group.networks) != group.map(|group| &group.networks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_must_be_allowed_explicitly() {
        for (networks, ip, is_allowed) in [
            ("10.1.0.0/16", "10.1.2.3", true),
            ("10.1.0.0/16", "::ffff:10.1.2.3", true),
            ("10.1.0.0/16", "10.2.0.1", false),
            ("0.0.0.0/0 ::/0", "192.0.2.1", true),
            ("0.0.0.0/0 ::/0", "127.0.0.2", false),
            ("0.0.0.0/0 ::/0", "0.0.0.0", false),
            ("0.0.0.0/0 ::/0", "::", false),
            ("0.0.0.0/0 ::/0", "::ffff:127.0.0.1", false),
            ("0.0.0.0/0 ::/0", "169.254.1.1", false),
            ("0.0.0.0/0 ::/0", "fe80::1", false),
            ("127.0.0.0/8", "127.0.0.2", true),
            ("127.0.0.2/32", "0.0.0.0", false),
            ("::1/128", "::1", true),
        ] {
            let networks = Networks(networks.split(' ').map(|net| net.parse().unwrap()).collect());
            assert_eq!(networks.allows(ip.parse().unwrap()), is_allowed, "{ip} in {networks:?}");
        }
    }
}

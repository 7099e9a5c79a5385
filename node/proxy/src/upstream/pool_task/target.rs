//! The addresses of one target of a pool.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use flotilla_net::address::{self, Address};
use flotilla_rules::model::PoolSettings;
use tokio::sync::watch;

use super::{EndpointState, with_port};
use crate::upstream::{
    NamedAddress, Resolution, discovery,
    life_cycle::{NameState, Publisher, Zones},
    resolve::{self, QueryKind, ResolvedAddress, SrvData},
};

/// A configured upstream target, with the addresses that it currently resolves to.
pub(super) struct Target {
    pub(super) label: Arc<str>,
    /// See [`NamedAddress::name`].
    name: Option<Arc<str>>,
    pub(super) host: Arc<str>,
    pub(super) port: u16,
    pub(super) weight: u32,
    pub(super) is_backup: bool,
    pub(super) is_local_zone: bool,
    /// `None` if the target is a literal address.
    pub(super) source: Option<(Arc<Publisher>, watch::Receiver<NameState>)>,
    pub(super) resolution: Resolution,
    pub(super) addresses: Vec<TargetAddress>,
    /// The addresses that `resolve.mode` has selected last.
    selected: Vec<SocketAddr>,
    /// The zones of discovered endpoints, which override the zone of the target.
    pub(super) zones: Arc<Zones>,
    /// Whether any address is stale.
    pub(super) is_stale: bool,
    /// Whether the addresses come from a service discovery source other than DNS.
    pub(super) is_discovered: bool,
    /// The priority whose usable addresses have all been replaced. The new ones get traffic before their first check:
    /// the old ones may belong to other servers by now, and only a failure may move clients to a lower rank.
    pub(super) replaced_priority: Option<u32>,
}

/// One address of a target, with its SRV priority, family preference and weight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TargetAddress {
    pub(super) address: NamedAddress,
    /// Index of the host that this address belongs to, when an upstream target resolves to several hosts (one per DNS
    /// SRV record).
    pub(super) host: u16,
    /// Priority of the address's SRV record. Only the lowest priority value that has an available endpoint gets
    /// traffic.
    pub(super) priority: u32,
    pub(super) family: FamilyPreference,
    /// See [`crate::upstream::Endpoint::twin`].
    pub(super) twin: Option<NamedAddress>,
    pub(super) weight: u32,
    pub(super) is_stale: bool,
}

/// Whether an endpoint's IP address family (IPv4 or IPv6) is preferred, equal or only a fallback among the addresses
/// that its host resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FamilyPreference {
    /// The upstream host has addresses of only one family, IPv4 or IPv6.
    SingleStack,
    /// The upstream host has both IPv4 and IPv6 addresses, and its traffic is balanced across both IP families.
    Equal,
    /// The host has both IPv4 and IPv6 addresses, and this address is of the preferred family.
    Preferred,
    /// The upstream host has both IPv4 and IPv6 addresses, and this address is used only if no endpoint of the other IP
    /// family is available.
    Fallback,
}

impl Target {
    pub(super) fn new(
        config: &flotilla_spec::Target,
        pool: &PoolSettings,
        zone: Option<&str>,
        watch: &mut impl FnMut(&str, QueryKind) -> (Arc<Publisher>, watch::Receiver<NameState>),
    ) -> Self {
        let sends_name =
            pool.sends_target_host() || pool.tls.as_ref().is_some_and(|tls| tls.spec.server_name.is_none());
        let mut target = Self {
            name: sends_name.then(|| config.address.as_str().into()),
            label: config.address.as_str().into(),
            host: discovery::server_name(&config.address).unwrap_or_default().into(),
            port: 0,
            weight: config.weight,
            is_backup: config.backup,
            is_local_zone: zone.is_none_or(|zone| config.zone.as_deref() == Some(zone)),
            source: None,
            resolution: Resolution::Failed(
                "invalid target: expected `host:port`, `unix:/path` or `srv:_service._proto.name`".to_owned(),
            ),
            addresses: Vec::new(),
            selected: Vec::new(),
            zones: Arc::default(),
            is_stale: false,
            replaced_priority: None,
            is_discovered: discovery::parse_target(&config.address).is_some(),
        };
        if target.is_discovered {
            target.source = Some(watch(&config.address, QueryKind::Source));
            return target;
        }
        if let Some(service) = config.address.strip_prefix("srv:") {
            target.source = (!target.host.is_empty()).then(|| watch(service, QueryKind::Srv));
            return target;
        }
        if address::is_unix_socket(&config.address) {
            // Health checks of a Unix socket use the host `localhost` unless they configure another one.
            target.host = "localhost".into();
            if let Some(address) = Address::parse_unix(&config.address) {
                target.set_literal(address);
            }
            return target;
        }
        let host_and_port = config.address.rsplit_once(':').and_then(|(h, p)| Some((h, p.parse().ok()?)));
        let Some((host, port)) = host_and_port else { return target };
        (target.host, target.port) = (host.into(), port);
        if let Ok(address) = config.address.parse::<SocketAddr>() {
            target.set_literal(address.into());
        } else if !host.is_empty() && !host.contains([':', '[', ']']) {
            target.source = Some(watch(host, QueryKind::Host));
        }
        target
    }

    /// Whether the source lists the endpoint as shutting down.
    pub(super) fn is_terminating(&self, address: &TargetAddress) -> bool {
        self.is_discovered && address.priority > 0
    }

    /// Takes the latest addresses of the source.
    pub(super) fn update(&mut self, pool: &PoolSettings, endpoints: &BTreeMap<NamedAddress, EndpointState>) {
        let Some((_, name)) = &mut self.source else { return };
        let NameState { resolution, answer, withdrawn } = name.borrow_and_update().clone();
        let is_withdrawn =
            |at: SocketAddr| withdrawn.contains(&at) || withdrawn.contains(&with_port(at, pool.check.port));
        let endpoint = |one: &ResolvedAddress| {
            SocketAddr::new(one.ip, one.service.map_or(self.port, |service| service.port))
        };
        let listed =
            answer.addresses.iter().copied().filter(|one| !(one.is_stale && is_withdrawn(endpoint(one))));
        let (down, others): (Vec<_>, Vec<_>) = listed.partition(|one| {
            let key = NamedAddress { address: endpoint(one).into(), name: self.name.clone() };
            endpoints.get(&key).is_some_and(EndpointState::is_down)
        });
        let mut chosen = resolve::select_addresses(pool.resolve.mode, &others, &self.selected);
        self.selected = chosen.iter().map(endpoint).collect();
        // These stay endpoints in every mode, so that their checks continue.
        chosen.extend(down);
        self.addresses = target_addresses(&chosen, self);
        (self.resolution, self.zones, self.is_stale) =
            (resolution, answer.zones, chosen.iter().any(|one| one.is_stale));
    }

    /// Has a DNS name resolved again before its answer expires, because its server may have moved.
    pub(super) fn request_lookup(&self) {
        self.source.iter().for_each(|(publisher, _)| publisher.wanted.notify_one());
    }

    pub(super) fn best_priority(&self, is_wanted: impl Fn(&TargetAddress) -> bool) -> Option<u32> {
        self.addresses.iter().filter(|one| is_wanted(one)).map(|one| one.priority).min()
    }

    fn set_literal(&mut self, address: Address) {
        self.resolution = Resolution::Resolved;
        self.addresses = vec![TargetAddress {
            address: NamedAddress { address, name: self.name.clone() },
            host: 0,
            priority: 0,
            family: FamilyPreference::SingleStack,
            twin: None,
            weight: self.weight,
            is_stale: false,
        }];
    }
}

/// Returns the addresses of a target with their priority, family preference and weight, ordered by address.
///
/// A host with both IPv4 and IPv6 addresses is treated as one dual-stack host: IPv6 is preferred, as in RFC 6724 §2.1,
/// and IPv4 is a backup. But if there are fewer IPv6 than IPv4 addresses, some of the machines are probably IPv4-only,
/// so all addresses share the traffic. Without that exception, the first AAAA record added to a host would receive all
/// traffic. [`crate::upstream::connect()`] describes how connecting falls back from one family to the other.
///
/// For SRV records, the record with the highest weight in each priority gets the weight of the target, and the others
/// are scaled in proportion. A record of weight 0 gets minimal traffic, as RFC 2782 specifies, unless all records have
/// weight 0.
fn target_addresses(resolved: &[ResolvedAddress], target: &Target) -> Vec<TargetAddress> {
    let &Target { port, weight, ref name, .. } = target;
    let mut max_weights: HashMap<u16, u16> = HashMap::new();
    for service in resolved.iter().filter_map(|resolved| resolved.service) {
        let max_weight = max_weights.entry(service.priority).or_default();
        *max_weight = service.weight.max(*max_weight);
    }
    let share = |service: SrvData| match max_weights[&service.priority] {
        0 => weight,
        max_weight => {
            let share = u64::from(weight) * u64::from(service.weight) / u64::from(max_weight);
            u32::try_from(share).unwrap_or(weight).max(weight.min(1))
        }
    };
    let mut families: HashMap<u16, [Vec<IpAddr>; 2]> = HashMap::new();
    for resolved in resolved {
        families.entry(resolved.host).or_default()[usize::from(resolved.ip.is_ipv6())].push(resolved.ip);
    }
    let family = |resolved: &ResolvedAddress| match families[&resolved.host].each_ref().map(Vec::len) {
        [0, _] | [_, 0] => FamilyPreference::SingleStack,
        [v4, v6] if v6 < v4 => FamilyPreference::Equal,
        [..] if resolved.ip.is_ipv6() => FamilyPreference::Preferred,
        [..] => FamilyPreference::Fallback,
    };
    let target_address = |resolved: &ResolvedAddress| {
        let (port, priority, weight) = match resolved.service {
            None => (port, 0, weight),
            Some(service) => (service.port, service.priority.into(), share(service)),
        };
        let at = |ip| NamedAddress { address: SocketAddr::new(ip, port).into(), name: name.clone() };
        let twin = match families[&resolved.host].each_ref().map(Vec::as_slice) {
            [&[v4], &[v6]] => Some(if resolved.ip == v4 { v6 } else { v4 }),
            _ => None,
        };
        TargetAddress {
            address: at(resolved.ip),
            host: resolved.host,
            priority,
            family: family(resolved),
            twin: twin.map(at),
            weight,
            is_stale: resolved.is_stale,
        }
    };
    let mut addresses: Vec<TargetAddress> = resolved.iter().map(target_address).collect();
    addresses.sort_unstable();
    addresses
}

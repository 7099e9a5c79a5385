//! Pluggable service discovery outside DNS, such as containers or a registry. The embedding program provides the
//! sources, and targets refer to them by name.

use std::{
    collections::BTreeMap,
    future::{Future, pending},
    net::SocketAddr,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
};

use flotilla_spec::Family;
use tokio::time::{sleep, timeout};

use super::{
    last_known::Store,
    life_cycle::{Answer, OVERDUE_AFTER, Publisher, Report},
    resolve::{Query, ResolvedAddress, SrvData},
};

/// Name of the service discovery source that resolves targets such as `docker:app=web`.
const DOCKER: &str = "docker";
/// Prefixes of the upstream targets that are looked up in Kubernetes or Consul.
///
/// The prefixes, including the colon, are also the names under which these built-in discovery sources are registered.
/// The colon avoids a name collision with a custom source called `consul`, whose targets are written as
/// `custom:consul:QUERY`.
const REGISTRY_PREFIXES: [&str; 2] = ["k8s:", "consul:"];
/// Prefix of targets that use a custom service discovery source: `custom:NAME:QUERY`.
const CUSTOM_PREFIX: &str = "custom:";

/// A service discovery source, which resolves a target to its endpoints.
pub trait Source: Send + Sync {
    /// Returns a future that watches a target for as long as it is polled: it publishes the current addresses to
    /// `endpoints`, and again after every change. `query` is the part of the target after the name of the source.
    ///
    /// Apps with the same target share one future. It runs on the control runtime, never on the traffic path, and is
    /// dropped when no app uses the target any more. If it completes, the last published endpoints remain.
    fn follow(&self, query: &str, endpoints: Endpoints) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Whether [stored](Sources::store_in) endpoints are still of use after the machine has rebooted.
    fn outlives_reboot(&self) -> bool {
        true
    }
}

/// The handle through which a service discovery [`Source`] publishes the endpoints of an upstream target.
pub struct Endpoints {
    publisher: Arc<Publisher>,
    family: Family,
    is_udp: bool,
}

/// An endpoint that a service discovery [`Source`] has found, with the attributes that load balancing uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredEndpoint {
    pub address: SocketAddr,
    /// The endpoint's share of the traffic, relative to the other endpoints discovered for the same target. The
    /// endpoint with the largest weight gets the target's configured weight, and the others proportionally less.
    pub weight: u16,
    /// The discovered endpoint's zone, for zone-aware load balancing; `None` = the zone of the configured target that
    /// it was discovered for.
    pub zone: Option<String>,
    /// Whether the endpoint is shutting down. It then gets new traffic only if no other endpoint of its pool is
    /// available.
    pub is_terminating: bool,
    /// Identifies the server that this endpoint belongs to, so that its IPv4 and IPv6 endpoints count as one dual-stack
    /// host.
    pub host: Option<String>,
}

impl DiscoveredEndpoint {
    /// Creates an endpoint with weight 1 and no other attributes.
    pub fn new(address: SocketAddr) -> Self {
        Self { address, weight: 1, zone: None, is_terminating: false, host: None }
    }
}

impl Endpoints {
    /// Whether the discovered endpoints will receive only UDP traffic. A service that is used for both TCP and UDP is
    /// discovered once for each protocol.
    pub fn is_udp(&self) -> bool {
        self.is_udp
    }

    /// The target's `resolve.family`. Endpoints of another family are ignored.
    pub fn family(&self) -> Family {
        self.family
    }

    /// Whether any endpoints would stay in use after [`Endpoints::set_error`].
    pub fn has_last_known(&self) -> bool {
        self.publisher.first_address().is_some()
    }

    /// The port of the first of those endpoints.
    pub fn last_known_port(&self) -> Option<u16> {
        Some(self.publisher.first_address()?.service?.port)
    }

    /// Replaces the upstream endpoints that a service discovery source has found with these addresses. Endpoints that
    /// remain keep their sessions, counters and health state.
    pub fn set(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.set_discovered(addresses.into_iter().map(DiscoveredEndpoint::new));
    }

    /// Replaces the endpoints of a discovered upstream target. Unlike [`Endpoints::set`], it also takes each endpoint's
    /// weight, its zone, and whether it is terminating. If an address is listed twice, an entry that is not terminating
    /// is preferred. Endpoints beyond the first 65,536 are ignored.
    pub fn set_discovered(&self, endpoints: impl IntoIterator<Item = DiscoveredEndpoint>) {
        self.publisher.report(Report::Found { answer: answer(endpoints), problem: None, keep_for: None });
    }

    /// Replaces the endpoints with ones that may be outdated. They are treated as after [`Endpoints::set_error`].
    pub fn set_stale(
        &self,
        endpoints: impl IntoIterator<Item = DiscoveredEndpoint>,
        reason: impl Into<String>,
    ) {
        let answer = answer(endpoints).to_stale();
        self.publisher.report(Report::Found { answer, problem: Some(reason.into()), keep_for: None });
    }

    /// Reports why service discovery failed for an upstream target. The endpoints that were last discovered remain in
    /// use. One at which no server is found any more is removed until it is published again.
    pub fn set_error(&self, reason: impl Into<String>) {
        self.publisher.report(Report::Failed(reason.into()));
    }

    /// Reports a problem of the source, although the endpoints that it has last published are current.
    pub fn set_warning(&self, reason: impl Into<String>) {
        self.publisher.report(Report::Warning(reason.into()));
    }

    /// Calls `ping` whenever no server is found at an endpoint, at most once per second. Unless it returns `true` within
    /// 2 s, the source counts as failed until it does, or publishes again. For a source that would notice a hang only late.
    pub async fn ping_on_vacancy<F: Future<Output = bool>>(&self, ping: impl Fn() -> F) -> ! {
        loop {
            self.publisher.vacancy().await;
            let responds = timeout(OVERDUE_AFTER, ping()).await.unwrap_or(false);
            self.publisher.report(if responds { Report::Responsive } else { Report::Overdue });
            sleep(OVERDUE_AFTER / 2).await;
        }
    }

    /// Removes all endpoints that service discovery has published for an upstream target, and records the reason.
    pub fn clear(&self, reason: impl Into<String>) {
        self.set_stale([], reason);
    }
}

fn answer(endpoints: impl IntoIterator<Item = DiscoveredEndpoint>) -> Answer {
    let mut endpoints: Vec<DiscoveredEndpoint> = endpoints.into_iter().collect();
    endpoints.sort_by_key(|endpoint| (endpoint.address, endpoint.is_terminating));
    endpoints.dedup_by_key(|endpoint| endpoint.address);
    let mut hosts = BTreeMap::new();
    let addresses = (0..=u16::MAX).zip(&endpoints).map(|(index, endpoint)| ResolvedAddress {
        host: endpoint.host.as_ref().map_or(index, |host| *hosts.entry(host).or_insert(index)),
        service: Some(SrvData {
            priority: endpoint.is_terminating.into(),
            weight: endpoint.weight,
            port: endpoint.address.port(),
        }),
        ..endpoint.address.ip().into()
    });
    let addresses = addresses.collect();
    let zones = endpoints.into_iter().filter_map(|endpoint| Some((endpoint.address, endpoint.zone?)));
    Answer { addresses, zones: Arc::new(zones.collect()) }
}

/// The registry of service discovery sources, by name. An upstream target selects a source by its prefix:
/// `docker:QUERY` selects the source named `docker`, `k8s:QUERY` and `consul:QUERY` those named `k8s:` and `consul:`,
/// and `custom:NAME:QUERY` any other.
#[derive(Clone, Default)]
pub struct Sources {
    by_name: BTreeMap<String, Arc<dyn Source>>,
    pub(super) store: Option<Arc<Store>>,
}

impl Sources {
    /// Registers a service discovery source under a name, replacing any existing source of that name.
    pub fn register(&mut self, name: impl Into<String>, source: impl Source + 'static) {
        self.by_name.insert(name.into(), Arc::new(source));
    }

    /// Returns the names of all registered service discovery sources.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(String::as_str)
    }

    /// Stores the last known addresses from DNS and from all sources in `directory`, for use after a restart.
    pub fn store_in(&mut self, directory: impl Into<PathBuf>) {
        self.store = Some(Arc::new(Store::new(directory.into())));
    }

    pub(super) fn outlives_reboot(&self, query: &Query) -> bool {
        let source = parse_target(&query.host).and_then(|(name, _)| self.by_name.get(name));
        source.is_none_or(|source| source.outlives_reboot())
    }

    pub(super) async fn run(&self, query: &Query, publisher: Arc<Publisher>) -> ! {
        let endpoints = Endpoints { publisher, family: query.family, is_udp: query.is_udp };
        let (name, query) = parse_target(&query.host).unwrap_or_default();
        match self.by_name.get(name) {
            Some(source) => source.follow(query, endpoints).await,
            None => endpoints.clear(format!("unknown discovery source `{name}`")),
        }
        pending().await
    }
}

/// Splits a target into source name and query; `None` if it is an address or a DNS name. `docker:` followed by a port
/// number is a host named `docker`, and likewise for `k8s:` and `consul:`.
pub(super) fn parse_target(target: &str) -> Option<(&str, &str)> {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    let in_registry = |prefix| Some((prefix, target.strip_prefix(prefix).filter(|query| !is_port(query))?));
    if let Some(found) = REGISTRY_PREFIXES.into_iter().find_map(in_registry) {
        return Some(found);
    }
    match target.strip_prefix(CUSTOM_PREFIX) {
        Some(custom) => custom.split_once(':'),
        None => target.split_once(':').filter(|(name, query)| *name == DOCKER && !is_port(query)),
    }
}

/// Returns the default name for TLS and for the checks of a target that does not name a host: the domain of an SRV name
/// (RFC 9525 §6.1), and `localhost` for other sources.
pub(super) fn server_name(target: &str) -> Option<&str> {
    parse_target(target).map(|_| "localhost").or_else(|| target.strip_prefix("srv:")?.splitn(3, '.').nth(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_vacant_endpoint_is_withdrawn_only_while_its_source_ignores_pings() {
        let (publisher, address) =
            (Arc::new(Publisher::new(Family::Any)), SocketAddr::from(([10, 0, 0, 1], 80)));
        let endpoints = Endpoints { publisher: publisher.clone(), family: Family::Any, is_udp: false };
        endpoints.set([address]);
        for (delay, is_withdrawn) in [(1, false), (60, true), (1, false)] {
            publisher.report(Report::Vacant(address));
            let ping = || async move {
                sleep(OVERDUE_AFTER / 2 * delay).await;
                true
            };
            assert!(timeout(OVERDUE_AFTER * 2, endpoints.ping_on_vacancy(ping)).await.is_err());
            assert_eq!(publisher.sender.borrow().withdrawn.contains(&address), is_withdrawn);
        }
    }

    #[test]
    fn a_target_prefix_selects_the_source_but_docker_with_a_port_is_a_host() {
        for (target, expected) in [
            ("docker:app=web", Some(("docker", "app=web"))),
            ("docker:app=web:3000", Some(("docker", "app=web:3000"))),
            ("docker:3000", None),
            ("custom:consul:web", Some(("consul", "web"))),
            ("custom:consul:", Some(("consul", ""))),
            ("consul:web", Some(("consul:", "web"))),
            ("consul:8500", None),
            ("k8s:shop/web:80", Some(("k8s:", "shop/web:80"))),
            ("custom:3000", None),
            ("web:3000", None),
            ("srv:_http._tcp.a", None),
        ] {
            assert_eq!(parse_target(target), expected, "{target}");
        }
    }
}

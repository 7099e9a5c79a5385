//! Maps the instances of a Consul service to endpoints. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use flotilla_proxy::DiscoveredEndpoint;
use flotilla_spec::ConsulService;
use serde::Deserialize;

use crate::follow::Snapshot;

/// The key in the metadata of a Consul service or node that holds its zone.
const ZONE_KEY: &str = "zone";
/// The id of the Consul node check that fails while the node's agent is down or unreachable.
const AGENT_CHECK: &str = "serfHealth";
/// The prefixes of the ids of the critical checks with which Consul implements maintenance mode.
const MAINTENANCE_CHECKS: [&str; 2] = ["_node_maintenance", "_service_maintenance:"];

/// The fields of an entry of Consul's `/v1/health/service` response that discovery uses.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Instance {
    pub(super) node: Node,
    service: Service,
    /// The Consul health checks of the service instance and of its node.
    checks: Option<Vec<Check>>,
}

/// Identifies a Consul instance across responses, by the name of its node, its address and its port.
pub(super) type InstanceKey = (String, String, i64);

/// The IP addresses of the host names with which Consul instances are registered; empty for a name that failed to resolve.
pub(super) type HostNames = BTreeMap<String, Vec<IpAddr>>;

/// A node in the Consul catalog.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Node {
    #[serde(rename = "Node")]
    pub(super) name: String,
    #[serde(rename = "ID")]
    id: String,
    /// The Raft index at which the node was added to the Consul catalog.
    create_index: u64,
    address: String,
    tagged_addresses: Option<TaggedAddresses<String>>,
    meta: Option<BTreeMap<String, String>>,
}

/// The registration of a service instance in the Consul catalog.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Service {
    #[serde(rename = "ID")]
    id: String,
    address: String,
    port: i64,
    tagged_addresses: Option<TaggedAddresses<ServiceAddress>>,
    meta: Option<BTreeMap<String, String>>,
    weights: Option<Weights>,
}

/// The `TaggedAddresses` of a Consul node or service instance: alternative addresses, such as its WAN address.
#[derive(Clone, Debug, Deserialize)]
struct TaggedAddresses<T> {
    /// The address for clients in other Consul datacenters.
    wan: Option<T>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceAddress {
    address: String,
    port: i64,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u32,
    warning: u32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "Type")]
    kind: String,
    status: String,
    /// The output of the last run of the Consul check; empty if it has not run since its agent started.
    output: String,
}

/// Returns the endpoints of the healthy Consul service instances, and the reason for each healthy instance that has no
/// endpoint. `host_names` has the IP addresses of those registered with a host name.
pub(super) fn endpoints(
    instances: &[Instance],
    service: &ConsulService,
    host_names: &HostNames,
) -> (Snapshot, Vec<String>) {
    let name = &service.name;
    let (mut found, mut skipped) = (Vec::new(), Vec::new());
    for instance in instances {
        let Some(weight) = instance.weight(service) else { continue };
        let host = instance.host();
        let describe = || {
            let (id, node) = (&instance.service.id, &instance.node.name);
            format!("instance {id:?} of the Consul service `{name}` on node {node:?}")
        };
        let Some(port) = instance.port() else {
            skipped.push(format!("{} is registered without a port", describe()));
            continue;
        };
        let ips = instance.ips(host_names);
        if ips.is_empty() {
            skipped.push(format!("failed to resolve {host:?}, the address of {}", describe()));
        }
        let zone = [&instance.service.meta, &instance.node.meta]
            .into_iter()
            .find_map(|meta| meta.as_ref()?.get(ZONE_KEY));
        found.extend(ips.into_iter().map(|ip| {
            let mut endpoint = DiscoveredEndpoint::new(SocketAddr::new(ip, port));
            (endpoint.weight, endpoint.zone, endpoint.host) =
                (weight, zone.cloned(), Some(format!("{host}:{port}")));
            endpoint
        }));
    }
    // DNS servers rotate their answers, which must not look like a change.
    found.sort_by_key(|endpoint| endpoint.address);
    let snapshot = match skipped.first() {
        _ if !found.is_empty() => Ok(found),
        Some(reason) => Err(reason.clone()),
        None if instances.is_empty() => Err(format!(
            "Consul has no matching instance of the service `{name}`, or the token may not read it"
        )),
        None => Err(format!("no instance of the Consul service `{name}` is healthy")),
    };
    (snapshot, skipped)
}

impl Node {
    /// Whether `self` and `other` describe the same Consul node, and that node did not leave and rejoin the Consul
    /// catalog between the two observations.
    pub(super) fn is_same_registration(&self, other: &Self) -> bool {
        (&self.name, &self.id, self.create_index) == (&other.name, &other.id, other.create_index)
    }
}

impl Instance {
    pub(super) fn key(&self) -> InstanceKey {
        (self.node.name.clone(), self.host().to_owned(), self.service.port)
    }

    /// Replaces the addresses of the Consul instance and of its node with their WAN addresses, where they have one.
    pub(super) fn use_wan_address(&mut self) {
        let Self { node, service, checks: _ } = self;
        if let Some(wan) = node.tagged_addresses.take().and_then(|all| all.wan).filter(|wan| !wan.is_empty())
        {
            node.address = wan;
        }
        let ServiceAddress { address, port } =
            service.tagged_addresses.take().and_then(|all| all.wan).unwrap_or_default();
        if !address.is_empty() {
            service.address = address;
        }
        if port != 0 {
            service.port = port;
        }
    }

    /// Whether the Consul instance is critical only because its agent is down or has not run its checks yet.
    pub(super) fn is_health_unknown(&self) -> bool {
        let is_unknown = |check: &Check| {
            let is_maintenance = MAINTENANCE_CHECKS.iter().any(|prefix| check.id.starts_with(prefix));
            check.id == AGENT_CHECK || check.output.is_empty() && !is_maintenance
        };
        self.critical_checks().next().is_some() && self.critical_checks().all(is_unknown)
    }

    /// Whether a critical check may have failed without any output: by its kind, or because it had none in the `healthy`
    /// state of the instance either, as with `discard_check_output`.
    pub(super) fn may_fail_silently(&self, healthy: &Self) -> bool {
        let had_output =
            |id: &str| healthy.checks.iter().flatten().any(|old| old.id == id && !old.output.is_empty());
        self.critical_checks()
            .filter(|check| check.id != AGENT_CHECK)
            .any(|check| ["ttl", "script", "docker"].contains(&check.kind.as_str()) || !had_output(&check.id))
    }

    /// Whether the instance's node runs a Consul agent, unlike an external node.
    pub(super) fn has_agent(&self) -> bool {
        self.checks.iter().flatten().any(|check| check.id == AGENT_CHECK)
    }

    fn critical_checks(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().flatten().filter(|check| check.status == "critical")
    }

    /// Returns the IP address or host name of the Consul instance: that of the service, or else that of its node.
    pub(super) fn host(&self) -> &str {
        let host = if self.service.address.is_empty() { &self.node.address } else { &self.service.address };
        host.trim_matches(['[', ']'])
    }

    /// Whether the Consul instance is healthy and yields an endpoint, for which it needs a port and an IP address.
    pub(super) fn is_usable(&self, service: &ConsulService, host_names: &HostNames) -> bool {
        self.weight(service).is_some() && self.port().is_some() && !self.ips(host_names).is_empty()
    }

    /// Whether the Consul instance yields no endpoint for a reason other than its health.
    pub(super) fn is_skipped(&self, service: &ConsulService, host_names: &HostNames) -> bool {
        // Only the names of healthy instances are resolved.
        self.port().is_none() || self.weight(service).is_some() && self.ips(host_names).is_empty()
    }

    fn port(&self) -> Option<u16> {
        u16::try_from(self.service.port).ok().filter(|port| *port > 0)
    }

    fn ips(&self, host_names: &HostNames) -> Vec<IpAddr> {
        let host = self.host();
        host.parse().map_or_else(|_| host_names.get(host).cloned().unwrap_or_default(), |ip| vec![ip])
    }

    /// Returns the weight of the Consul instance for the state of its worst check, or `None` if it must get no traffic.
    /// Consul reports maintenance mode as a critical check.
    pub(super) fn weight(&self, service: &ConsulService) -> Option<u16> {
        // Registrations from before Consul 1.2.3 have no weights.
        let weights = self.service.weights.filter(|weights| weights.passing > 0);
        let Weights { passing, warning } = weights.unwrap_or(Weights { passing: 1, warning: 1 });
        let mut weight = passing;
        for check in self.checks.iter().flatten() {
            match check.status.as_str() {
                "passing" => {}
                "warning" if !service.is_passing_only => weight = warning,
                _ => return None,
            }
        }
        (weight > 0).then(|| u16::try_from(weight).unwrap_or(u16::MAX))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_instance_has_the_weight_of_its_worst_check_and_the_address_of_its_service_or_node() {
        let weights = |warning: u32| json!({ "Port": 80, "Weights": { "Passing": 9, "Warning": warning } });
        let at = |address: &str| json!({ "Address": address, "Port": 80, "Meta": { "zone": "b" } });
        let cases: [(&str, Value, &[&str], &str); 10] = [
            ("web", weights(2), &["passing"], "10.0.0.1:80 9 a"),
            ("web", weights(2), &["warning", "passing"], "10.0.0.1:80 2 a"),
            ("web", weights(0), &["warning"], "is healthy"),
            ("web?health=passing", weights(2), &["warning"], "is healthy"),
            ("web", weights(2), &["warning", "critical"], "is healthy"),
            ("web", at("fd00::1"), &[], "[fd00::1]:80 1 b"),
            ("web", at("known.test"), &[], "10.0.0.2:80 1 b"),
            ("web", at("unknown.test"), &[], "failed to resolve \"unknown.test\""),
            ("web", json!({ "Port": 0, "Meta": null }), &[], "without a port"),
            ("web", json!({ "Port": 65_616 }), &[], "without a port"),
        ];
        let host_names = BTreeMap::from([("known.test".to_owned(), vec![[10, 0, 0, 2].into()])]);
        for (query, service, checks, expected) in cases {
            let checks: Vec<_> = checks.iter().map(|status| json!({ "Status": status })).collect();
            let node = json!({ "Address": "10.0.0.1", "Meta": { "zone": "a" } });
            let instance =
                serde_json::from_value(json!({ "Node": node, "Service": service, "Checks": checks }));
            let text =
                match endpoints(&[instance.unwrap()], &ConsulService::parse(query).unwrap(), &host_names).0 {
                    Ok(found) => format!(
                        "{} {} {}",
                        found[0].address,
                        found[0].weight,
                        found[0].zone.as_ref().unwrap()
                    ),
                    Err(reason) => reason,
                };
            assert!(text.contains(expected), "{service}: {text}");
        }
    }

    fn instance(node: &Value, service: &Value) -> Instance {
        serde_json::from_value(json!({ "Node": node, "Service": service })).unwrap()
    }

    #[test]
    fn an_instance_without_a_port_is_reported_while_others_serve() {
        let node = json!({ "Node": "a", "Address": "10.0.0.1" });
        let instances = [0, 80].map(|port| instance(&node, &json!({ "ID": "web-1", "Port": port })));
        let (found, skipped) = endpoints(&instances, &ConsulService::parse("web").unwrap(), &BTreeMap::new());
        assert_eq!(found.unwrap().len(), 1);
        assert_eq!(
            skipped,
            [r#"instance "web-1" of the Consul service `web` on node "a" is registered without a port"#]
        );
    }

    #[test]
    fn the_wan_address_of_the_service_precedes_its_lan_address_and_that_of_the_node() {
        for (node_tags, address, service_tags, expected) in [
            (json!(null), "", json!(null), ("node-lan", 80)),
            (json!({ "wan": "" }), "", json!({}), ("node-lan", 80)),
            (json!({ "lan": "node-lan", "wan": "node-wan" }), "", json!(null), ("node-wan", 80)),
            (json!({ "wan": "node-wan" }), "lan", json!(null), ("lan", 80)),
            (
                json!({ "wan": "node-wan" }),
                "lan",
                json!({ "wan": { "Address": "wan", "Port": 81 } }),
                ("wan", 81),
            ),
            (json!(null), "lan", json!({ "wan": { "Address": "wan", "Port": 0 } }), ("wan", 80)),
        ] {
            let mut instance = instance(
                &json!({ "Address": "node-lan", "TaggedAddresses": node_tags }),
                &json!({ "Address": address, "Port": 80, "TaggedAddresses": service_tags }),
            );
            instance.use_wan_address();
            assert_eq!((instance.host(), instance.service.port), expected);
        }
    }
}

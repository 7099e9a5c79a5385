//! Maps the instances of a Consul service to endpoints. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use flotilla_proxy::DiscoveredEndpoint;
use flotilla_spec::ConsulService;
use serde::Deserialize;

use crate::discovery::follow::Snapshot;

/// The key in the metadata of a Consul service or node that holds its zone.
const ZONE_KEY: &str = "zone";

/// The fields of an entry of Consul's `/v1/health/service` response that discovery uses.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Instance {
    node: Registration,
    service: Registration,
    /// The Consul health checks of the service instance and of its node.
    checks: Option<Vec<Check>>,
}

/// A node or a service instance in the Consul catalog. Nodes have no port and no weights.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Registration {
    address: String,
    port: i64,
    meta: Option<BTreeMap<String, String>>,
    weights: Option<Weights>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u32,
    warning: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    status: String,
}

/// Returns the endpoints of the healthy Consul service instances. `host_names` has the IP addresses of those registered
/// with a host name.
pub(super) fn endpoints(
    instances: &[Instance],
    service: &ConsulService,
    host_names: &BTreeMap<String, Vec<IpAddr>>,
) -> Snapshot {
    let name = &service.name;
    let mut problem = match instances.len() {
        0 => format!("Consul has no matching instance of the service `{name}`, or the token may not read it"),
        _ => format!("no instance of the Consul service `{name}` is healthy"),
    };
    let mut found = Vec::new();
    for instance in instances {
        let Some(weight) = instance.weight(service) else { continue };
        let host = instance.host();
        let Ok(port @ 1..) = u16::try_from(instance.service.port) else {
            problem = format!("the Consul service `{name}` is registered without a port");
            continue;
        };
        let ips =
            host.parse().map_or_else(|_| host_names.get(host).cloned().unwrap_or_default(), |ip| vec![ip]);
        if ips.is_empty() {
            problem = format!(
                "failed to resolve {host:?}, the address of an instance of the Consul service `{name}`"
            );
        }
        let zone =
            [&instance.service, &instance.node].into_iter().find_map(|of| of.meta.as_ref()?.get(ZONE_KEY));
        found.extend(ips.into_iter().map(|ip| {
            let mut endpoint = DiscoveredEndpoint::new(SocketAddr::new(ip, port));
            (endpoint.weight, endpoint.zone, endpoint.host) =
                (weight, zone.cloned(), Some(format!("{host}:{port}")));
            endpoint
        }));
    }
    // DNS servers rotate their answers, which must not look like a change.
    found.sort_by_key(|endpoint| endpoint.address);
    if found.is_empty() { Err(problem) } else { Ok(found) }
}

impl Instance {
    /// Returns the IP address or host name of the Consul instance: that of the service, or else that of its node.
    pub(super) fn host(&self) -> &str {
        let host = if self.service.address.is_empty() { &self.node.address } else { &self.service.address };
        host.trim_matches(['[', ']'])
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
                match endpoints(&[instance.unwrap()], &ConsulService::parse(query).unwrap(), &host_names) {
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
}

//! Keeps HTTP/3 connections on a node that leaves. Envoy moves the UDP flows of a draining host, but not of a degraded one.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_api::envoy::config::{
    core::v3::{Any, HealthStatus},
    endpoint::v3::ClusterLoadAssignment,
};
use flotilla_spec::Protocol;
use prost::Message as _;

use crate::balancer::desired::Service;

/// A value of Envoy's `HealthStatus` that the public enum lacks.
const DEGRADED: i32 = 5;
/// `policy { overprovisioning_factor { value: 10000 } }` of a `ClusterLoadAssignment`, encoded: fields 4, 3 and 1. A degraded
/// node then gets no new flows while 1 % of the nodes are healthy.
const OVERPROVISIONING: [u8; 7] = [0x22, 5, 0x1a, 3, 0x08, 0x90, 0x4e];

/// Marks the draining endpoints of the resource `name` as degraded, if it is the UDP side of an HTTP port.
pub(super) fn keep_flows(mut resource: Any, name: &str, all: &BTreeMap<String, Arc<Service>>) -> Any {
    let tcp = name.strip_prefix("udp_").and_then(|rest| all.get(&format!("tcp_{rest}")));
    if tcp.is_some_and(|tcp| tcp.protocol == Protocol::Http)
        && let Ok(mut assignment) = ClusterLoadAssignment::decode(resource.value.as_slice())
    {
        let endpoints = assignment.endpoints.iter_mut().flat_map(|group| &mut group.lb_endpoints);
        endpoints
            .filter(|one| one.health_status == i32::from(HealthStatus::Draining))
            .for_each(|one| one.health_status = DEGRADED);
        resource.value = assignment.encode_to_vec();
        resource.value.extend(OVERPROVISIONING);
    }
    resource
}

#[cfg(test)]
mod tests {
    use flotilla_api::envoy::config::endpoint::v3::{LbEndpoint, LocalityLbEndpoints};

    use super::*;
    use crate::balancer::testing::Scenario;

    #[test]
    fn only_quic_flows_stay_on_a_node_that_drains() {
        let (mut scenario, draining) = (Scenario::default(), i32::from(HealthStatus::Draining));
        scenario.deploy("dns", r#""udp:53", 53"#, "");
        scenario.deploy("web", r#"{"port":443,"protocol":"http","tls":{"http3":true}}"#, "");
        let all = BTreeMap::from_iter(
            scenario.services().services.into_iter().map(|one| (one.name.clone(), Arc::new(one))),
        );
        for (name, expected) in [("udp_443", DEGRADED), ("tcp_443", draining), ("udp_53", draining)] {
            let lb_endpoints = vec![LbEndpoint { health_status: draining, ..LbEndpoint::default() }];
            let endpoints = vec![LocalityLbEndpoints { lb_endpoints, ..LocalityLbEndpoints::default() }];
            let value = ClusterLoadAssignment { cluster_name: name.to_owned(), endpoints }.encode_to_vec();
            let sent = keep_flows(Any { value, ..Any::default() }, name, &all);
            let sent = ClusterLoadAssignment::decode(sent.value.as_slice()).unwrap();
            assert_eq!(sent.endpoints[0].lb_endpoints[0].health_status, expected, "{name}");
        }
    }
}

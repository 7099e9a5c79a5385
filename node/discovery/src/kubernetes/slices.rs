//! Maps the `EndpointSlices` of a Kubernetes Service to endpoints. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use flotilla_proxy::DiscoveredEndpoint;
use flotilla_spec::{KubernetesPort, KubernetesService};
use serde::Deserialize;

use crate::{Transport, follow::Snapshot};

/// The fields of a `discovery.k8s.io/v1` `EndpointSlice` that discovery uses. The API sends empty lists as null.
#[derive(Debug, Deserialize)]
pub(super) struct EndpointSlice {
    pub(super) metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    #[serde(default)]
    pub(super) name: String,
    pub(super) resource_version: String,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    addresses: Vec<String>,
    conditions: Option<Conditions>,
    zone: Option<String>,
    target_ref: Option<ObjectReference>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct ObjectReference {
    uid: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Port {
    name: Option<String>,
    protocol: Option<String>,
    /// The port number in a Kubernetes `EndpointSlice`, on which its endpoints listen; `None` = all ports.
    #[serde(rename = "port")]
    number: Option<i32>,
}

#[derive(Default)]
pub(super) struct PortInUse {
    pub(super) name: Option<String>,
    pub(super) number: Option<i32>,
    pub(super) is_only: bool,
}

/// Returns the endpoints of a Kubernetes Service that are ready, or terminating but still serving. An address may be
/// listed twice while it moves between `EndpointSlices`.
pub(super) fn endpoints<'a>(
    slices: impl Iterator<Item = &'a EndpointSlice> + Clone,
    service: &KubernetesService,
    transport: Transport,
) -> Snapshot {
    let name = format!("the Kubernetes Service {}/{}", service.namespace, service.name);
    if slices.clone().next().is_none() {
        return Err(format!("{name} does not exist, or has no EndpointSlice"));
    }
    let in_use = || slices.clone().filter(|slice| slice.endpoints.iter().flatten().next().is_some());
    // A headless Service may have no ports. Any other slice without ports has the pods that lack a named `targetPort`.
    let is_portless = in_use().all(|slice| slice.is_headless() && !slice.has_ports());
    let with_port = || {
        in_use()
            .filter(|slice| is_portless || slice.has_ports())
            .filter_map(|slice| Some((slice, slice.port(&service.port, transport)?)))
    };
    let found: Vec<_> = with_port()
        .flat_map(|(slice, port)| {
            slice.endpoints.iter().flatten().filter_map(move |endpoint| endpoint.at_port(port))
        })
        .collect();
    if !found.is_empty() {
        return Ok(found);
    }
    if in_use().next().is_none() || with_port().next().is_some() {
        return Err(format!("{name} has no ready endpoint with an IP address"));
    }
    let ports: BTreeSet<String> =
        in_use().flat_map(|slice| slice.ports.iter().flatten()).map(Port::describe).collect();
    let ports = if ports.is_empty() { "none".to_owned() } else { Vec::from_iter(ports).join(", ") };
    let transport = transport.name();
    let problem = match &service.port {
        KubernetesPort::Only => format!("does not have exactly one {transport} port"),
        KubernetesPort::Name(port) => format!("has no {transport} port named `{port}`"),
        KubernetesPort::Number(port) => format!("has no {transport} port with the targetPort {port}"),
    };
    Err(format!("{name} {problem}: end the target with the name or targetPort of one of its ports ({ports})"))
}

/// Returns the port to use after the `previous` one, for a target that names none. A Service
/// that has gained a second port keeps the one of the same name, or else number, because an only port need not have a name.
pub(super) fn port_in_use<'a>(
    slices: impl Iterator<Item = &'a EndpointSlice>,
    previous: &PortInUse,
    transport: Transport,
) -> Option<PortInUse> {
    let slices = slices.filter(|slice| slice.endpoints.iter().flatten().next().is_some());
    let ports = slices.flat_map(|slice| slice.ports.iter().flatten());
    let ports = Vec::from_iter(ports.filter(|port| port.protocol() == transport.name()));
    let only = ports.first().filter(|first| ports.iter().all(|port| port.name == first.name));
    let by_name = || ports.iter().find(|port| port.name.is_some() && port.name == previous.name);
    let by_number = || ports.iter().find(|port| port.number.is_some() && port.number == previous.number);
    let port = only.or_else(by_name).or_else(by_number)?;
    Some(PortInUse { name: port.name.clone(), number: port.number, is_only: only.is_some() })
}

impl EndpointSlice {
    fn is_headless(&self) -> bool {
        self.metadata.labels.iter().any(|labels| labels.contains_key("service.kubernetes.io/headless"))
    }

    fn has_ports(&self) -> bool {
        self.ports.as_ref().is_some_and(|ports| !ports.is_empty())
    }

    /// Returns the number of the selected port in this Kubernetes `EndpointSlice`. It differs between the slices of a
    /// Service while pods with an old and a new `containerPort` run.
    fn port(&self, wanted: &KubernetesPort, transport: Transport) -> Option<u16> {
        let all = self.ports.as_deref().unwrap_or_default();
        let mut ports = all.iter().filter(|port| port.protocol() == transport.name());
        let number = match wanted {
            KubernetesPort::Only => ports.next().filter(|_| ports.next().is_none())?.number?,
            KubernetesPort::Name(name) => ports.find(|port| port.name.as_ref() == Some(name))?.number?,
            KubernetesPort::Number(number) => Some(i32::from(*number)).filter(|number| {
                all.is_empty() || ports.any(|port| port.number.is_none_or(|own| own == *number))
            })?,
        };
        u16::try_from(number).ok().filter(|number| *number > 0)
    }
}

impl Endpoint {
    /// Returns this Kubernetes endpoint with a port, or `None` if it must not get traffic or has no IP address.
    fn at_port(&self, port: u16) -> Option<DiscoveredEndpoint> {
        // An absent `ready` or `serving` means true, and an absent `terminating` means false.
        let Conditions { ready, serving, terminating } = self.conditions.unwrap_or_default();
        let is_terminating = terminating.unwrap_or(false);
        let is_usable = if is_terminating { serving.or(ready) } else { ready }.unwrap_or(true);
        // The API defines no meaning for further addresses.
        let ip = self.addresses.first()?.parse().ok().filter(|_| is_usable)?;
        let mut endpoint = DiscoveredEndpoint::new(SocketAddr::new(ip, port));
        endpoint.is_terminating = is_terminating;
        endpoint.zone.clone_from(&self.zone);
        endpoint.host = self.target_ref.as_ref().and_then(|pod| pod.uid.clone());
        Some(endpoint)
    }
}

impl Port {
    fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }

    fn describe(&self) -> String {
        let number = self.number.map_or_else(|| "*".to_owned(), |number| number.to_string());
        format!("{} {number}/{}", self.name.as_deref().unwrap_or_default(), self.protocol())
            .trim_start()
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[track_caller]
    fn check(slices: &[(&Value, &Value)], query: &str, transport: Transport, expected: &str) {
        let slice = |(ports, endpoints): &(&Value, &Value)| {
            let labels = query.contains("headless").then(|| json!({ "service.kubernetes.io/headless": "" }));
            let metadata = json!({ "resourceVersion": "1", "labels": labels });
            let slice = json!({ "metadata": metadata, "ports": ports, "endpoints": endpoints });
            serde_json::from_value::<EndpointSlice>(slice).unwrap()
        };
        let slices: Vec<_> = slices.iter().map(slice).collect();
        let describe = |endpoint: &DiscoveredEndpoint| {
            format!("{}{}", endpoint.address, if endpoint.is_terminating { " terminating" } else { "" })
        };
        match endpoints(slices.iter(), &KubernetesService::parse(query).unwrap(), transport) {
            Ok(found) => assert_eq!(found.iter().map(describe).collect::<Vec<_>>().join(", "), expected),
            Err(reason) => assert!(reason.contains(expected), "{reason}"),
        }
    }

    #[test]
    fn conditions_decide_whether_an_endpoint_is_ready_terminating_or_unused() {
        for (conditions, expected) in [
            (json!(null), "10.0.0.1:80"),
            (json!({}), "10.0.0.1:80"),
            (json!({ "ready": false }), "no ready endpoint"),
            // The Service sets `publishNotReadyAddresses`.
            (json!({ "ready": true, "serving": false }), "10.0.0.1:80"),
            (json!({ "ready": false, "serving": true, "terminating": true }), "10.0.0.1:80 terminating"),
            (json!({ "terminating": true }), "10.0.0.1:80 terminating"),
            (json!({ "ready": false, "serving": false, "terminating": true }), "no ready endpoint"),
            (json!({ "ready": false, "terminating": true }), "no ready endpoint"),
        ] {
            let endpoints = json!([{ "addresses": ["10.0.0.1", "10.0.0.2"], "conditions": conditions }]);
            check(&[(&json!([{ "port": 80 }]), &endpoints)], "a/b", Transport::Tcp, expected);
        }
    }

    #[test]
    fn a_port_is_selected_in_each_slice_by_protocol_and_by_name_or_number() {
        let old = json!([{ "name": "http", "port": 80 }, { "name": "admin", "port": 81 },
                         { "name": "dns", "port": 53, "protocol": "UDP" }]);
        let new = json!([{ "name": "http", "port": 8080 }, { "name": "admin", "port": 81 }]);
        let [v4, v6, name] = ["10.0.0.1", "fd00::1", "a.example"].map(|at| json!([{ "addresses": [at] }]));
        let slices = [(&old, &v4), (&new, &v6), (&new, &name), (&Value::Null, &Value::Null)];
        for (query, transport, expected) in [
            ("a/b:http", Transport::Tcp, "10.0.0.1:80, [fd00::1]:8080"),
            ("a/b:81", Transport::Tcp, "10.0.0.1:81, [fd00::1]:81"),
            ("a/b", Transport::Udp, "10.0.0.1:53"),
            ("a/b", Transport::Tcp, "does not have exactly one TCP port"),
            ("a/b:dns", Transport::Tcp, "no TCP port named `dns`"),
            ("a/b:443", Transport::Tcp, "(admin 81/TCP, dns 53/UDP, http 80/TCP, http 8080/TCP)"),
        ] {
            check(&slices, query, transport, expected);
        }
        check(&[(&Value::Null, &v4)], "a/headless:90", Transport::Tcp, "10.0.0.1:90");
        check(&[(&Value::Null, &v4)], "a/b:90", Transport::Tcp, "has no TCP port");
        check(&[(&old, &v4), (&Value::Null, &v6)], "a/headless:80", Transport::Tcp, "10.0.0.1:80");
        check(&slices[3..], "a/b:http", Transport::Tcp, "no ready endpoint");
        check(&[], "a/b", Transport::Tcp, "a/b does not exist");
    }
}

//! Parses `docker:` target queries and maps containers to endpoints. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use flotilla_spec::Family;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::Value;

use super::interfaces::Interface;

/// The Docker label that sets the port to which a container's traffic is sent, for images that expose no port or
/// several.
const PORT_LABEL: &str = "flotilla.port";
/// Docker label that selects the network to connect through, for containers on several networks.
const NETWORK_LABEL: &str = "flotilla.network";

/// A parsed `docker:` target: the labels that a container must have (`key` or `key=value`), and an optional port.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) labels: Vec<String>,
    pub(super) port: Option<u16>,
    /// Whether the app connects over UDP to the Docker containers that are its upstream targets.
    pub(super) is_udp: bool,
    pub(super) family: Family,
}

/// The properties of the node's machine that determine at which address the node can reach a Docker container.
#[derive(Debug, Default)]
pub(super) struct Host {
    /// Whether the Docker engine runs in rootless mode, so that its networks are in a separate network namespace.
    pub(super) is_rootless: bool,
    pub(super) interfaces: Vec<Interface>,
}

impl Query {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let with_port = text.rsplit_once(':').and_then(|(labels, port)| Some((labels, port.parse().ok()?)));
        let (labels, port) = with_port.map_or((text, None), |(labels, port)| (labels, Some(port)));
        let labels: Vec<String> = labels.split(',').map(|label| label.trim().to_owned()).collect();
        if labels.iter().any(|label| label.is_empty() || label.starts_with('=')) {
            return Err(format!("`{text}` has an empty label: expected a target such as `docker:app=web`"));
        }
        Ok(Self { labels, port, is_udp: false, family: Family::Any })
    }

    pub(super) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|wanted| match wanted.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|found| found == value),
            None => labels.contains_key(wanted),
        })
    }

    /// Returns the container labels to match as the value of the Docker API's `filters` parameter.
    pub(super) fn filter(&self) -> Value {
        serde_json::json!({ "label": self.labels })
    }
}

/// The fields of the Docker API's container inspect response that discovery uses.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerDetails {
    #[serde(default)]
    name: String,
    state: State,
    config: Config,
    #[serde(default)]
    host_config: HostConfig,
    #[serde(default)]
    network_settings: NetworkSettings,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
    #[serde(default)]
    paused: bool,
    /// Such a container counts as running, but has no address.
    #[serde(default)]
    restarting: bool,
    #[serde(default)]
    health: Option<Health>,
    #[serde(default)]
    started_at: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    status: String,
    #[serde(default)]
    log: Option<Vec<CheckResult>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckResult {
    start: String,
    exit_code: i64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    exposed_ports: Option<BTreeMap<String, Value>>,
    /// A name or a number.
    #[serde(default)]
    stop_signal: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    #[serde(default)]
    network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default)]
    networks: Option<BTreeMap<String, Network>>,
    #[serde(default)]
    ports: Option<BTreeMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Debug, Deserialize)]
struct Network {
    #[serde(default, rename = "IPAddress")]
    v4: String,
    #[serde(default, rename = "GlobalIPv6Address")]
    v6: String,
    #[serde(default, rename = "Gateway")]
    v4_gateway: String,
    #[serde(default, rename = "IPv6Gateway")]
    v6_gateway: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PortBinding {
    #[serde(default)]
    host_ip: String,
    #[serde(default)]
    host_port: String,
}

impl ContainerDetails {
    /// Returns the number of the signal that `docker stop` sends first.
    pub(super) fn stop_signal(&self) -> i32 {
        let text = self.config.stop_signal.to_string().to_ascii_uppercase();
        let name = text.trim_matches('"').trim_start_matches("SIG");
        // Docker numbers the real-time signals as glibc does.
        let real_time = |prefix: &str, base: i32| {
            Some(base + name.strip_prefix(prefix)?.parse::<i8>().map_or(0, i32::from))
        };
        let number = name.parse().ok().or_else(|| real_time("RTMIN", 34)).or_else(|| real_time("RTMAX", 64));
        number.unwrap_or_else(|| format!("SIG{name}").parse().unwrap_or(Signal::SIGTERM) as i32)
    }

    /// Returns the port in the container's `flotilla.port` label, if it has that label. Fails if it is not a port.
    pub(super) fn labeled_port(&self) -> Result<Option<u16>, String> {
        let Some(text) = label(&self.config, PORT_LABEL) else { return Ok(None) };
        text.parse().ok().filter(|port| *port > 0).map(Some).ok_or_else(|| {
            let name = self.name.trim_start_matches('/');
            format!(
                "the label `{PORT_LABEL}` of container {name} is {text:?}, and not a number from 1 to 65535"
            )
        })
    }

    /// Forgets the container's addresses of the other family.
    pub(super) fn retain_family(&mut self, family: Family) {
        for network in self.network_settings.networks.iter_mut().flat_map(BTreeMap::values_mut) {
            match family {
                Family::Any => {}
                Family::V4 => network.v6.clear(),
                Family::V6 => network.v4.clear(),
            }
        }
    }

    /// Returns the id or name of the container whose network stack this one shares (`--network container:ID`).
    pub(super) fn network_owner(&self) -> Option<&str> {
        self.host_config.network_mode.strip_prefix("container:")
    }

    /// Replaces the container's networks and published ports with those of the container that owns its network stack.
    /// The owner's `flotilla.network` label applies too, unless the container has its own.
    pub(super) fn use_network_of(&mut self, owner: Self) {
        if let Some(network) = label(&owner.config, NETWORK_LABEL) {
            let labels = self.config.labels.get_or_insert_default();
            labels.entry(NETWORK_LABEL.to_owned()).or_insert_with(|| network.to_owned());
        }
        (self.host_config, self.network_settings) = (owner.host_config, owner.network_settings);
    }
}

impl State {
    /// Docker resets the status without a check after a pause or a restart of the engine, so a check that has
    /// passed in this run counts for more.
    fn is_healthy(&self) -> bool {
        let Some(Health { status, log }) = &self.health else { return true };
        let time = |text: &str| text.parse::<jiff::Timestamp>().ok();
        let passed = log.iter().flatten().next_back().filter(|check| check.exit_code == 0);
        let times = passed.and_then(|check| time(&check.start)).zip(time(&self.started_at));
        !matches!(&**status, "starting" | "unhealthy")
            || times.is_some_and(|(passed, started)| passed > started)
    }
}

impl Network {
    /// Returns the container's addresses on this network, IPv4 first.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        [&self.v4, &self.v6].into_iter().filter_map(|ip| ip.parse().ok())
    }

    fn has_gateway(&self, interface: &Interface) -> bool {
        [&self.v4_gateway, &self.v6_gateway].iter().any(|gateway| gateway.parse() == Ok(interface.address))
    }

    /// Returns the container's address on this Docker network, if the node also has an interface on it.
    fn attached_address(&self, host: &Host) -> Option<IpAddr> {
        // The bridges of a rootless engine are not visible to the node. A local interface with the gateway's address
        // belongs to another engine that uses the same subnet.
        let is_other_bridge = |interface: &Interface| host.is_rootless && self.has_gateway(interface);
        self.addresses().find(|ip| {
            host.interfaces
                .iter()
                .any(|interface| interface.subnet_contains(*ip) && !is_other_bridge(interface))
        })
    }
}

/// Returns the endpoint of a container, or `None` if it is stopped, paused, starting or unhealthy. Fails if its port or
/// address cannot be determined.
pub(super) fn endpoint(
    container: &ContainerDetails,
    query: &Query,
    host: &Host,
) -> Result<Option<SocketAddr>, String> {
    let ContainerDetails { name, state, config, host_config, network_settings } = container;
    if !state.running || state.paused || state.restarting || !state.is_healthy() {
        return Ok(None);
    }
    let name = name.trim_start_matches('/');
    let protocol = if query.is_udp { "udp" } else { "tcp" };
    let labeled = container.labeled_port();
    let port =
        query.port.or(labeled.clone().unwrap_or(None)).or_else(|| single_exposed_port(config, protocol));
    let Some(port) = port else {
        labeled?;
        return Err(format!(
            "failed to determine the port of container {name}: append `:PORT` to the target, or set the container \
             label `{PORT_LABEL}`"
        ));
    };
    if host_config.network_mode == "host" {
        return Ok(Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)));
    }
    let chosen = label(config, NETWORK_LABEL);
    let networks = || {
        let all = network_settings.networks.iter().flatten();
        all.filter(|(network, _)| chosen.is_none_or(|chosen| *network == chosen))
    };
    let with_port = |ip| SocketAddr::new(ip, port);
    if let Some(chosen) = chosen {
        let ip = networks().find_map(|(_, network)| network.addresses().next()).ok_or_else(|| {
            format!("container {name} has no address on the network `{chosen}`, which its label `{NETWORK_LABEL}` names")
        })?;
        // The networks of a rootless engine cannot be reached through a route.
        if !host.is_rootless {
            return Ok(Some(with_port(ip)));
        }
    }
    // A host shares the subnet of a macvlan or ipvlan network too, but cannot reach its own containers there.
    let bridges =
        networks().filter(|(_, network)| host.interfaces.iter().any(|own| network.has_gateway(own)));
    let attached = bridges.chain(networks()).find_map(|(_, network)| network.attached_address(host));
    // The node may have a route to a network on which it has no interface, unless the engine is rootless.
    let routed =
        || networks().find_map(|(_, network)| network.addresses().next()).filter(|_| !host.is_rootless);
    attached
        .map(with_port)
        .or_else(|| published_address(network_settings, port, protocol))
        .or_else(|| routed().map(with_port))
        .map(Some)
        .ok_or_else(|| {
            format!(
                "container {name} has no address that the node can reach: publish its port {port}/{protocol}"
            )
        })
}

fn label<'a>(config: &'a Config, name: &str) -> Option<&'a str> {
    config.labels.as_ref()?.get(name).map(String::as_str)
}

/// Returns the container's exposed port for `protocol`, if it has exactly one. If it exposes no UDP port, its only
/// exposed TCP port is returned for UDP too, because `EXPOSE` without a protocol declares only TCP.
fn single_exposed_port(config: &Config, protocol: &str) -> Option<u16> {
    let exposed = |protocol: &str| -> Vec<u16> {
        let ports = config.exposed_ports.iter().flatten().filter_map(|(port, _)| port.split_once('/'));
        ports.filter(|(_, suffix)| *suffix == protocol).filter_map(|(port, _)| port.parse().ok()).collect()
    };
    match (&exposed(protocol)[..], &exposed("tcp")[..]) {
        ([port], _) | ([], [port]) => Some(*port),
        _ => None,
    }
}

/// Returns the host address on which a container's port is published.
fn published_address(settings: &NetworkSettings, port: u16, protocol: &str) -> Option<SocketAddr> {
    let bindings = settings.ports.as_ref()?.get(&format!("{port}/{protocol}"))?.as_ref()?;
    bindings.iter().find_map(|binding| {
        let ip = binding.host_ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified());
        Some(SocketAddr::new(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), binding.host_port.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_query_has_labels_and_an_optional_port() {
        let query = |labels: &[&str], port| {
            Ok(Query {
                labels: labels.iter().map(|label| (*label).to_owned()).collect(),
                port,
                is_udp: false,
                family: Family::Any,
            })
        };
        assert_eq!(Query::parse("app=web"), query(&["app=web"], None));
        assert_eq!(Query::parse("app=web, tier:3000"), query(&["app=web", "tier"], Some(3000)));
        assert_eq!(Query::parse("image=a:b"), query(&["image=a:b"], None));
        for invalid in ["", ",app", "=web", ":3000"] {
            assert!(Query::parse(invalid).unwrap_err().contains("has an empty label"), "{invalid}");
        }
    }

    #[test]
    fn a_container_is_an_endpoint_while_it_is_healthy() {
        let container = |change: &dyn Fn(&mut Value)| {
            let mut details = json!({
                "Name": "/web-1",
                "State": { "Running": true, "Paused": false },
                "Config": { "Labels": { "app": "web" }, "ExposedPorts": { "3000/tcp": {}, "53/udp": {} } },
                "HostConfig": { "NetworkMode": "bridge" },
                "NetworkSettings": { "Networks": { "shop": { "IPAddress": "10.88.0.7", "GlobalIPv6Address": "" } } },
            });
            change(&mut details);
            serde_json::from_value::<ContainerDetails>(details).unwrap()
        };
        let check = |change: &dyn Fn(&mut Value), port, expected: &str| {
            let query = Query { labels: Vec::new(), port, is_udp: false, family: Family::Any };
            let found = endpoint(&container(change), &query, &Host::default());
            let text =
                found.map_or_else(|error| error, |at| at.map_or("none".to_owned(), |at| at.to_string()));
            assert!(text.contains(expected), "{text}, not {expected}");
        };
        check(&|_| {}, None, "10.88.0.7:3000");
        check(&|details| details["State"]["Restarting"] = true.into(), None, "none");
        check(&|_| {}, Some(81), "10.88.0.7:81");
        check(&|details| details["Config"]["Labels"]["flotilla.port"] = "82".into(), None, "10.88.0.7:82");
        check(
            &|details| details["Config"]["ExposedPorts"]["443/tcp"] = json!({}),
            None,
            "failed to determine the port of container web-1",
        );
        let invalid_label = |details: &mut Value| details["Config"]["Labels"][PORT_LABEL] = "http".into();
        check(&invalid_label, None, "10.88.0.7:3000");
        assert!(container(&invalid_label).labeled_port().is_err());
        let without_other_port = |details: &mut Value| {
            invalid_label(details);
            details["Config"]["ExposedPorts"] = json!({});
        };
        check(&without_other_port, None, "`flotilla.port` of container web-1 is \"http\", and not a number");
        for (status, expected) in
            [("healthy", "10."), ("none", "10."), ("starting", "none"), ("unhealthy", "none")]
        {
            check(&|details| details["State"]["Health"] = json!({ "Status": status }), None, expected);
        }
        for (hour, code, expected) in [(13, 0, "10."), (13, 1, "none"), (11, 0, "none")] {
            let log = json!([{ "Start": format!("2026-05-01T{hour}:00:00.5+02:00"), "ExitCode": code }]);
            let health = json!({ "Status": "starting", "Log": log });
            let state = json!({ "Running": true, "StartedAt": "2026-05-01T10:00:00Z", "Health": health });
            check(&|details| details["State"] = state.clone(), None, expected);
        }
        check(&|details| details["State"]["Paused"] = true.into(), None, "none");
        check(&|details| details["State"]["Running"] = false.into(), None, "none");
        check(&|details| details["HostConfig"]["NetworkMode"] = "host".into(), None, "127.0.0.1:3000");
        // Rootless Podman: the host cannot reach the container's own address.
        let rootless = |details: &mut Value| {
            let published =
                json!({ "3000/tcp": [{ "HostIp": "0.0.0.0", "HostPort": "49153" }], "53/udp": null });
            details["NetworkSettings"] =
                json!({ "Networks": { "pasta": { "IPAddress": "" } }, "Ports": published });
        };
        check(&rootless, None, "127.0.0.1:49153");
        check(&|details| details["NetworkSettings"] = json!({}), None, "web-1 has no address");
    }

    #[test]
    fn the_address_is_on_a_network_that_the_node_can_reach_or_else_a_published_port() {
        let check = |own: &str, network: Option<&str>, is_rootless, is_udp, expected: &str| {
            let published = |port: &str| json!([{ "HostIp": "0.0.0.0", "HostPort": port }]);
            let mut details = json!({
                "State": { "Running": true },
                "Config": { "Labels": {}, "ExposedPorts": { "80/tcp": {}, "53/udp": {} } },
                "NetworkSettings": {
                    "Networks": {
                        "back": { "IPAddress": "10.1.0.7", "Gateway": "10.1.0.1" },
                        "front": { "IPAddress": "10.2.0.7", "Gateway": "10.2.0.1" },
                    },
                    "Ports": { "80/tcp": published("8080"), "53/tcp": published("1"), "53/udp": published("5353") },
                },
            });
            if let Some(network) = network {
                details["Config"]["Labels"][NETWORK_LABEL] = network.into();
            }
            let interface =
                |own: &str| Interface { address: own.parse().unwrap(), netmask: [255, 255, 0, 0].into() };
            let host = Host { is_rootless, interfaces: own.split(' ').map(interface).collect() };
            let query = Query { labels: Vec::new(), port: None, is_udp, family: Family::Any };
            let found = endpoint(&serde_json::from_value(details).unwrap(), &query, &host);
            let text = found.map_or_else(|error| error, |address| address.unwrap().to_string());
            assert!(text.contains(expected), "{text}, not {expected}");
        };
        //    node        label  rootless  udp
        check("10.1.0.1", None, false, false, "10.1.0.7:80");
        check("10.1.0.1", None, false, true, "10.1.0.7:53");
        check("10.2.0.3", None, false, false, "10.2.0.7:80");
        check("10.1.0.1", Some("front"), false, false, "10.2.0.7:80");
        check("10.1.0.1", Some("side"), false, false, "no address on the network `side`");
        check("10.9.0.1", None, true, false, "127.0.0.1:8080");
        check("10.9.0.1", None, true, true, "127.0.0.1:5353");
        check("10.9.0.1", Some("front"), true, false, "127.0.0.1:8080");
        check("10.2.0.3", Some("front"), true, false, "10.2.0.7:80");
        // `back` is a macvlan network.
        check("10.1.0.3 10.2.0.1", None, false, false, "10.2.0.7:80");
        // A second engine that runs as root has a bridge with the same subnet.
        check("10.1.0.1", None, true, false, "127.0.0.1:8080");
        // The node runs in a container of the rootless engine.
        check("10.2.0.3", None, true, false, "10.2.0.7:80");
    }

    #[test]
    fn a_stop_signal_is_a_name_or_a_number() {
        let signals = [
            json!(null),
            json!("SIGQUIT"),
            json!("int"),
            json!("9"),
            json!(3),
            json!("SIGRTMIN+3"),
            json!("RTMAX-1"),
        ]
        .map(|signal| {
            let details = json!({ "State": { "Running": true }, "Config": { "StopSignal": signal } });
            serde_json::from_value::<ContainerDetails>(details).unwrap().stop_signal()
        });
        assert_eq!(signals, [15, 3, 2, 9, 3, 37, 63]);
    }
}

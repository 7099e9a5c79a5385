//! Parses `docker:` target queries and maps containers to endpoints. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use serde::Deserialize;
use serde_json::Value;

/// Label that sets a container's port, for images that expose no port or several.
const PORT_LABEL: &str = "flotilla.port";

/// A parsed `docker:` target: the labels that a container must have (`key` or `key=value`), and an optional port.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    labels: Vec<String>,
    pub(super) port: Option<u16>,
}

impl Query {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let with_port = text.rsplit_once(':').and_then(|(labels, port)| Some((labels, port.parse().ok()?)));
        let (labels, port) = with_port.map_or((text, None), |(labels, port)| (labels, Some(port)));
        let labels: Vec<String> = labels.split(',').map(|label| label.trim().to_owned()).collect();
        if labels.iter().any(|label| label.is_empty() || label.starts_with('=')) {
            return Err(format!("`{text}` has an empty label: expected a target such as `docker:app=web`"));
        }
        Ok(Self { labels, port })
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
    #[serde(default)]
    health: Option<Health>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    exposed_ports: Option<BTreeMap<String, Value>>,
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
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PortBinding {
    #[serde(default)]
    host_ip: String,
    #[serde(default)]
    host_port: String,
}

/// Returns the endpoint of a container, or `None` if it is stopped, paused, starting or unhealthy. Fails if its port or
/// address cannot be determined.
pub(super) fn endpoint(
    container: &ContainerDetails,
    port: Option<u16>,
) -> Result<Option<SocketAddr>, String> {
    let ContainerDetails { name, state, config, host_config, network_settings } = container;
    // A running container without a health check counts as healthy.
    let is_unhealthy =
        state.health.as_ref().is_some_and(|health| matches!(&*health.status, "starting" | "unhealthy"));
    if !state.running || state.paused || is_unhealthy {
        return Ok(None);
    }
    let name = name.trim_start_matches('/');
    let port = port.or_else(|| labeled_port(config)).or_else(|| single_exposed_port(config)).ok_or_else(|| {
        format!(
            "failed to determine the port of container {name}: append `:PORT` to the target, or set the container \
             label `{PORT_LABEL}`"
        )
    })?;
    if host_config.network_mode == "host" {
        return Ok(Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)));
    }
    let networks = network_settings.networks.iter().flat_map(BTreeMap::values);
    let mut container_ips =
        networks.flat_map(|network| [&network.v4, &network.v6]).filter_map(|ip| ip.parse().ok());
    let address = container_ips.next().map(|ip: IpAddr| SocketAddr::new(ip, port));
    address
        .or_else(|| published_address(network_settings, port))
        .map(Some)
        .ok_or_else(|| format!("container {name} has neither an address nor a published port"))
}

fn labeled_port(config: &Config) -> Option<u16> {
    config.labels.as_ref()?.get(PORT_LABEL)?.parse().ok()
}

/// Returns the container's exposed TCP port, if there is exactly one.
fn single_exposed_port(config: &Config) -> Option<u16> {
    let ports = config.exposed_ports.as_ref()?;
    let mut tcp = ports.keys().filter_map(|port| port.strip_suffix("/tcp")?.parse().ok());
    tcp.next().filter(|_| tcp.next().is_none())
}

/// Returns the host address on which `port` is published, for a container that has no IP address reachable from the host.
fn published_address(settings: &NetworkSettings, port: u16) -> Option<SocketAddr> {
    let bindings = settings.ports.as_ref()?.get(&format!("{port}/tcp"))?.as_ref()?;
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
            Ok(Query { labels: labels.iter().map(|label| (*label).to_owned()).collect(), port })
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
            let found = endpoint(&container(change), port);
            let text =
                found.map_or_else(|error| error, |at| at.map_or("none".to_owned(), |at| at.to_string()));
            assert!(text.contains(expected), "{text}, not {expected}");
        };
        check(&|_| {}, None, "10.88.0.7:3000");
        check(&|_| {}, Some(81), "10.88.0.7:81");
        check(&|details| details["Config"]["Labels"]["flotilla.port"] = "82".into(), None, "10.88.0.7:82");
        check(
            &|details| details["Config"]["ExposedPorts"]["443/tcp"] = json!({}),
            None,
            "failed to determine the port of container web-1",
        );
        for (status, expected) in
            [("healthy", "10."), ("none", "10."), ("starting", "none"), ("unhealthy", "none")]
        {
            check(&|details| details["State"]["Health"] = json!({ "Status": status }), None, expected);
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
        check(&|details| details["NetworkSettings"] = json!({}), None, "web-1 has neither an address");
    }
}

//! The syntax of `k8s:` and `consul:` targets. Performs no I/O.

/// A Kubernetes Service whose endpoints are targets, written as `k8s:NAMESPACE/SERVICE:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesService {
    pub namespace: String,
    pub name: String,
    pub port: KubernetesPort,
}

/// Selects one of the ports in the `EndpointSlices` of a Kubernetes Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KubernetesPort {
    /// The `k8s:` target names no port, so the Kubernetes Service must have exactly one for the app's transport
    /// protocol.
    Only,
    /// Selects a port of the Kubernetes Service by name.
    Name(String),
    /// The port on which the pods listen: the Service's `targetPort`, and not its `port`.
    Number(u16),
}

/// A Consul service whose instances are targets, written as `consul:SERVICE?tag=TAG&dc=DATACENTER&health=passing`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsulService {
    pub name: String,
    /// The tags that a Consul service instance must all have to be used as an endpoint.
    pub tags: Vec<String>,
    /// The Consul datacenter; `None` = that of the agent.
    pub datacenter: Option<String>,
    /// Whether Consul service instances with a health check in the state `warning` are excluded.
    pub is_passing_only: bool,
    /// Whether to connect to the WAN addresses of the Consul instances instead of their LAN addresses; `None` = only if
    /// they are in another datacenter than the agent.
    pub uses_wan_address: Option<bool>,
}

impl KubernetesService {
    /// Parses the part of a target after `k8s:`. The error is the reason why it is invalid.
    pub fn parse(query: &str) -> Result<Self, &'static str> {
        let (service, port) = query.split_once(':').map_or((query, None), |(name, port)| (name, Some(port)));
        let (namespace, name) = service.split_once('/').ok_or("it has no namespace")?;
        if !is_dns_label(namespace) || !is_dns_label(name) {
            return Err("the namespace and the service must be 1 to 63 lower-case letters, digits and `-`");
        }
        let port = match port {
            None => KubernetesPort::Only,
            Some(port) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
                let number = port.parse().ok().filter(|number| *number > 0);
                KubernetesPort::Number(number.ok_or("its port is not a number from 1 to 65535")?)
            }
            Some(port) if is_dns_label(port) => KubernetesPort::Name(port.to_owned()),
            Some(_) => return Err("its port is neither a number nor the name of a port"),
        };
        Ok(Self { namespace: namespace.to_owned(), name: name.to_owned(), port })
    }
}

impl ConsulService {
    /// Parses the part of a target after `consul:`. The error is the reason why it is invalid.
    pub fn parse(query: &str) -> Result<Self, &'static str> {
        let mut parts = query.splitn(2, '?');
        let name = parts.next().unwrap_or_default();
        if name.contains(':') {
            return Err("a Consul service takes no port, because each instance registers its own");
        }
        if !is_consul_name(name) {
            return Err("the service must start with a letter or digit, followed by these, `-`, `_` and `.`");
        }
        let mut service = Self { name: name.to_owned(), ..Self::default() };
        let mut has_health = false;
        for option in parts.flat_map(|options| options.split('&')) {
            match option.split_once('=') {
                Some(("tag", tag)) if tag.is_empty() || tag.contains(char::is_control) => {
                    return Err("a tag is empty or contains a control character");
                }
                Some(("tag", tag)) => service.tags.push(tag.to_owned()),
                Some(("dc", _)) if service.datacenter.is_some() => return Err("`dc` is given twice"),
                Some(("dc", name)) if is_consul_name(name) => service.datacenter = Some(name.to_owned()),
                Some(("dc", _)) => return Err("`dc` is not the name of a datacenter"),
                Some(("health", _)) if has_health => return Err("`health` is given twice"),
                Some(("health", state @ ("passing" | "warning"))) => {
                    (service.is_passing_only, has_health) = (state == "passing", true);
                }
                Some(("health", _)) => return Err("`health` must be `passing` or `warning`"),
                Some(("address", _)) if service.uses_wan_address.is_some() => {
                    return Err("`address` is given twice");
                }
                Some(("address", kind @ ("lan" | "wan"))) => service.uses_wan_address = Some(kind == "wan"),
                Some(("address", _)) => return Err("`address` must be `lan` or `wan`"),
                _ => {
                    return Err(
                        "the options are `tag=`, `dc=`, `health=` and `address=`; a token belongs in node.toml",
                    );
                }
            }
        }
        Ok(service)
    }
}

/// Splits an upstream target address of the form `k8s:QUERY` or `consul:QUERY` into the service registry's name and the
/// query. Returns `None` for other addresses, including `consul:8500` and `consul:*`, which mean a host named `consul`
/// with a port.
pub(crate) fn split_registry_target(address: &str) -> Option<(&str, &str)> {
    let is_port = |text: &str| text == "*" || text.parse::<u16>().is_ok();
    address.split_once(':').filter(|(source, query)| matches!(*source, "k8s" | "consul") && !is_port(query))
}

/// Whether the text is an RFC 1123 label in lower case, as Kubernetes requires for names.
fn is_dns_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && !text.starts_with('-')
        && !text.ends_with('-')
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

fn is_consul_name(text: &str) -> bool {
    text.len() <= 255
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubernetes_target_has_a_namespace_a_service_and_an_optional_port() {
        let port = |query| KubernetesService::parse(query).map(|service| service.port);
        assert_eq!(port("shop/web"), Ok(KubernetesPort::Only));
        assert_eq!(port("shop/web:http"), Ok(KubernetesPort::Name("http".to_owned())));
        assert_eq!(port("shop/web:8080"), Ok(KubernetesPort::Number(8080)));
        for (query, reason) in [
            ("web:80", "no namespace"),
            ("/web:80", "lower-case"),
            ("shop/Web:80", "lower-case"),
            ("shop/../web", "lower-case"),
            ("shop/web:", "1 to 65535"),
            ("shop/web:0", "1 to 65535"),
            ("shop/web:65536", "1 to 65535"),
            ("shop/web:80/tcp", "neither"),
        ] {
            assert!(port(query).unwrap_err().contains(reason), "{query}");
        }
    }

    #[test]
    fn a_consul_target_has_a_service_and_options() {
        let expected = ConsulService {
            name: "web".to_owned(),
            tags: vec!["v2".to_owned(), "env=prod".to_owned()],
            datacenter: Some("fra".to_owned()),
            is_passing_only: true,
            uses_wan_address: Some(false),
        };
        assert_eq!(
            ConsulService::parse("web?tag=v2&dc=fra&tag=env=prod&health=passing&address=lan"),
            Ok(expected)
        );
        for (query, reason) in [
            ("", "must start"),
            ("..", "must start"),
            ("a/b", "must start"),
            ("web:80", "takes no port"),
            ("web?", "the options are"),
            ("web?token=a", "node.toml"),
            ("web?tag=", "a tag is empty"),
            ("web?dc=a&dc=b", "twice"),
            ("web?address=public", "`lan` or `wan`"),
            ("web?address=lan&address=wan", "twice"),
            ("web?health=any", "`passing` or `warning`"),
        ] {
            assert!(ConsulService::parse(query).unwrap_err().contains(reason), "{query}");
        }
    }

    #[test]
    fn a_host_may_have_the_name_of_a_source() {
        for address in ["consul:8500", "k8s:6443", "consul:*", "custom:consul:web"] {
            assert_eq!(split_registry_target(address), None, "{address}");
        }
    }
}

//! Grants: the resources, such as host names and secrets, that a team's apps may use. Grants are part of the replicated
//! state. The leader checks a change against them before it proposes that change to Raft.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Maximum length in bytes of the value in a permission granted to a team, such as a host name or name pattern that the
/// team may use.
const VALUE_BYTES_MAX: usize = 512;
const BUNDLE_QUOTA: &str = "max-bundle-size";
const DOMAIN: &str = "domain";

/// A permission that lets a team use certain hosts, ports, nodes or other resources.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Grant {
    /// Grants a team a host name with an optional path prefix, `*.domain` for all names below a domain, or `*` for all
    /// names.
    Host(String),
    Ports {
        first: u16,
        last: u16,
    },
    TargetNet(IpNet),
    /// Confines the team's apps to nodes with this label.
    NodeLabel {
        key: String,
        value: String,
    },
    /// Grants a team all resources of one kind whose name matches a pattern, in which `*` matches any text.
    Named(GrantKind, String),
}

/// The kinds of named resources that a team can be granted permission to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GrantKind {
    Secret,
    Certificate,
    File,
    UnixSocket,
    ContainerLabel,
    Command,
    LogOutput,
    Extension,
    KubernetesService,
    ConsulService,
}

impl GrantKind {
    const ALL: [Self; 10] = [
        Self::Secret,
        Self::Certificate,
        Self::File,
        Self::UnixSocket,
        Self::ContainerLabel,
        Self::Command,
        Self::LogOutput,
        Self::Extension,
        Self::KubernetesService,
        Self::ConsulService,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Certificate => "cert",
            Self::File => "file",
            Self::UnixSocket => "unix",
            Self::ContainerLabel => "docker",
            Self::Command => "command",
            Self::LogOutput => "log",
            Self::Extension => "extension",
            Self::KubernetesService => "k8s",
            Self::ConsulService => "consul",
        }
    }
}

impl Grant {
    /// Parses a grant (a team's permission to use a resource) from the name of its CLI flag, such as `target-net`, and
    /// the flag's value.
    ///
    /// # Errors
    ///
    /// Returns a message that names the invalid value and the expected format.
    pub fn parse(kind: &str, value: &str) -> Result<Self, String> {
        let invalid = |expected: &str| format!("invalid {kind} grant {value:?}: expected {expected}");
        if value.is_empty() || value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
            return Err(invalid(&format!("one line of 1 to {VALUE_BYTES_MAX} bytes")));
        }
        match kind {
            "host" => parse_host(value).ok_or_else(|| {
                invalid("a host name in ASCII, an IP address, `*.example.com` for all names below a domain, or `*`")
            }),
            "port" => parse_ports(value).ok_or_else(|| invalid("a port from 1 to 65535, or a range such as 8000-8099")),
            "target-net" => {
                let net = value.parse().or_else(|_| value.parse::<IpAddr>().map(IpNet::from)).ok();
                let net = net.filter(|net: &IpNet| *net == net.trunc()).map(Self::TargetNet);
                net.ok_or_else(|| invalid("an IP address, or a network without host bits such as 10.1.0.0/16"))
            }
            BUNDLE_QUOTA => {
                let bytes: u64 = value.parse().map_err(|_| invalid("a number of bytes"))?;
                Ok(Self::Named(GrantKind::File, format!("{BUNDLE_QUOTA}:{bytes}")))
            }
            DOMAIN => {
                let pattern = parse_host(value).filter(|_| !value.contains('/'));
                let pattern = pattern.ok_or_else(|| invalid("a domain in ASCII, `*.example.com`, or `*`"))?;
                Ok(Self::Named(GrantKind::File, format!("{DOMAIN}:{}", pattern.value())))
            }
            "node-label" => {
                let (key, value) = value.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or_else(|| invalid("KEY=VALUE"))?;
                Ok(Self::NodeLabel { key: key.to_owned(), value: value.to_owned() })
            }
            _ => {
                let named = GrantKind::ALL.into_iter().find(|named| named.name() == kind);
                let named = named.ok_or_else(|| format!("unknown kind of grant {kind:?}"))?;
                let is_path = matches!(named, GrantKind::File | GrantKind::UnixSocket);
                if is_path && (!value.starts_with('/') || value.ends_with('/')) {
                    return Err(invalid("an absolute path such as /etc/shop/users, or /etc/shop/* for a directory"));
                }
                if named == GrantKind::LogOutput && !["file:", "syslog:", "*"].iter().any(|start| value.starts_with(start)) {
                    return Err(invalid("a log output in spec syntax, such as file:shop.log or syslog:udp:HOST:PORT"));
                }
                if named == GrantKind::KubernetesService && (value.contains(':') || !value.contains(['/', '*'])) {
                    return Err(invalid("NAMESPACE/SERVICE without a port, or NAMESPACE/* for all services of a namespace"));
                }
                Ok(Self::Named(named, value.to_owned()))
            }
        }
    }

    /// The name of the CLI flag that grants a team this kind of resource, such as `host` or `port`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Host(_) => "host",
            Self::Ports { .. } => "port",
            Self::TargetNet(_) => "target-net",
            Self::NodeLabel { .. } => "node-label",
            Self::Named(..) if self.bundle_quota().is_some() => BUNDLE_QUOTA,
            Self::Named(..) if self.domain_pattern().is_some() => DOMAIN,
            Self::Named(kind, _) => kind.name(),
        }
    }

    /// Returns the limit if this stands for a team's quota of bundles. [`Quota`](super::Quota) is released and cannot grow, so that
    /// is stored as the grant of a file whose path is not absolute.
    pub fn bundle_quota(&self) -> Option<u64> {
        let Self::Named(GrantKind::File, name) = self else { return None };
        name.strip_prefix(BUNDLE_QUOTA)?.strip_prefix(':')?.parse().ok()
    }

    /// Returns the pattern if this allows a team to add customer domains. It is stored like [`Self::bundle_quota`].
    pub fn domain_pattern(&self) -> Option<&str> {
        let Self::Named(GrantKind::File, name) = self else { return None };
        name.strip_prefix(DOMAIN)?.strip_prefix(':')
    }

    /// Returns the value of a team's grant (permission to use a resource, such as a host name or port range) as text,
    /// in the form that [`Grant::parse`] takes.
    pub fn value(&self) -> String {
        if let Some(bytes) = self.bundle_quota() {
            return bytes.to_string();
        }
        match self {
            Self::Host(pattern) | Self::Named(_, pattern) => {
                self.domain_pattern().unwrap_or(pattern).to_owned()
            }
            Self::Ports { first, last } if first == last => first.to_string(),
            Self::Ports { first, last } => format!("{first}-{last}"),
            Self::TargetNet(net) => net.to_string(),
            Self::NodeLabel { key, value } => format!("{key}={value}"),
        }
    }
}

/// Formats a team's permission to use a resource as a CLI flag that can be pasted into a shell. The value may come from
/// an app spec, so it is quoted if necessary.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, value) = (self.kind(), self.value());
        match value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:=".contains(&byte)) {
            true => write!(f, "--{kind} {value}"),
            false => write!(f, "--{kind} '{}'", value.replace('\'', r"'\''")),
        }
    }
}

fn parse_host(value: &str) -> Option<Grant> {
    if value.contains('/') {
        let (host, prefix) = flotilla_spec::split_claim(value);
        let is_valid = flotilla_spec::is_claim_prefix(prefix) && (prefix.is_empty() || !host.contains('*'));
        return parse_host(host).filter(|_| is_valid).map(|host| Grant::Host(host.value() + prefix));
    }
    if let Ok(address) = value.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(Grant::Host(address.to_string()));
    }
    let host = value.strip_suffix('.').unwrap_or(value).to_ascii_lowercase();
    let name = host.strip_prefix("*.").or_else(|| host.strip_suffix(".*")).unwrap_or(&host);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    (host == "*" || name.split('.').all(is_label)).then_some(Grant::Host(host))
}

fn parse_ports(value: &str) -> Option<Grant> {
    let (first, last) = value.split_once('-').unwrap_or((value, value));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(Grant::Ports { first, last })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_displayed_as_the_flag_that_creates_it() {
        for (kind, value, flag) in [
            ("host", "*.Shop.Example.", "--host '*.shop.example'"),
            ("host", "[0::1]", "--host ::1"),
            ("port", "443", "--port 443"),
            ("max-bundle-size", "1024", "--max-bundle-size 1024"),
            ("port", "8000-8099", "--port 8000-8099"),
            ("target-net", "10.1.2.3", "--target-net 10.1.2.3/32"),
            ("node-label", "pool=shop", "--node-label pool=shop"),
            ("file", "/etc/a'; reboot", r"--file '/etc/a'\''; reboot'"),
        ] {
            let grant = Grant::parse(kind, value).unwrap();
            assert_eq!(grant.to_string(), flag);
            assert_eq!(Grant::parse(grant.kind(), &grant.value()), Ok(grant));
        }
    }

    #[test]
    fn an_ambiguous_or_invalid_grant_is_rejected() {
        for (kind, value) in [
            ("host", "*shop.example"),
            ("host", "https://shop.example"),
            ("port", "0"),
            ("port", "90-80"),
            ("target-net", "10.1.2.3/16"),
            ("file", "users"),
            ("unix", "/run/shop/"),
            ("log", "shop.log"),
            ("k8s", "shop"),
            ("k8s", "shop/web:http"),
            ("node-label", "shop"),
            ("secret", ""),
            ("colour", "red"),
        ] {
            assert!(Grant::parse(kind, value).is_err(), "{kind} {value}");
        }
    }
}

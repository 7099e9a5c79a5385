//! The settings of a port of the fleet, which hold for all its apps and all their versions.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{AppSpec, Listen, Protocol, ProxyMode, serde_impls::one_or_list, table::Table};

/// `[[port]]`: whom some TCP ports believe about the client's address.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Port {
    /// One port or a list; without other fields, their settings are removed.
    #[setting(read = one_or_more_ports, write = one_or_list, required, example = "[80, 443]")]
    pub port: Vec<u16>,
    /// PROXY headers from trusted_proxies.
    #[setting(or = r#""accept", "require""#)]
    pub proxy_protocol: ProxyMode,
    /// Load balancers whose PROXY headers are trusted, or without proxy_protocol their X-Forwarded-….
    #[setting(example = r#"["10.0.0.0/8"]"#)]
    pub trusted_proxies: Vec<IpNet>,
    /// Proxies whose X-Forwarded-… are trusted, such as a CDN in front of the load balancers.
    #[setting(example = r#"["198.51.100.0/24"]"#)]
    pub forwarding_proxies: Vec<IpNet>,
}

/// Whom a port believes about the client's address. The default is nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct PortTrust {
    pub proxy_protocol: ProxyMode,
    pub trusted_proxies: Vec<IpNet>,
    pub forwarding_proxies: Vec<IpNet>,
}

/// The settings of some ports, by number.
pub type PortTrusts = BTreeMap<u16, PortTrust>;

impl Port {
    /// Adds the table to those in `ports`. Fails with the field and the reason.
    pub fn add_to(&self, ports: &mut PortTrusts) -> Result<(), (&'static str, String)> {
        let Self { port, proxy_protocol, trusted_proxies, forwarding_proxies } = self.clone();
        if port.is_empty() || port.contains(&0) {
            return Err(("port", "`port` must name ports from 1 to 65535".to_owned()));
        }
        if proxy_protocol != ProxyMode::Off && trusted_proxies.is_empty() {
            return Err(("proxy_protocol", "`proxy_protocol` requires `trusted_proxies`".to_owned()));
        }
        let trust = PortTrust { proxy_protocol, trusted_proxies, forwarding_proxies };
        match port.into_iter().find(|port| *ports.entry(*port).or_insert_with(|| trust.clone()) != trust) {
            Some(port) => {
                Err(("port", format!("another `[[port]]` table has different settings for port {port}")))
            }
            None => Ok(()),
        }
    }

    /// Returns a list with one table for each port.
    pub fn to_json(ports: &PortTrusts) -> Vec<u8> {
        let table = |(port, PortTrust { proxy_protocol, trusted_proxies, forwarding_proxies })| Self {
            port: vec![port],
            proxy_protocol,
            trusted_proxies,
            forwarding_proxies,
        };
        let tables = Vec::from_iter(ports.clone().into_iter().map(table));
        serde_json::to_vec(&tables).unwrap_or_default()
    }
}

impl PortTrust {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Listen {
    /// Returns what the listener itself says about its port.
    pub fn trust(&self) -> PortTrust {
        PortTrust {
            proxy_protocol: self.proxy_protocol,
            trusted_proxies: self.trusted_proxies.clone(),
            forwarding_proxies: self.forwarding_proxies.clone(),
        }
    }

    pub fn set_trust(
        &mut self,
        PortTrust { proxy_protocol, trusted_proxies, forwarding_proxies }: PortTrust,
    ) {
        (self.proxy_protocol, self.trusted_proxies, self.forwarding_proxies) =
            (proxy_protocol, trusted_proxies, forwarding_proxies);
    }

    /// Whether the listener is on a port that can have settings outside its app.
    pub fn has_fixed_tcp_port(&self) -> bool {
        self.port != 0 && self.protocol != Protocol::Udp
    }

    /// Whether the listener says nothing about a port that may have settings.
    pub fn takes_port_settings(&self) -> bool {
        self.has_fixed_tcp_port() && self.trust().is_empty()
    }

    /// Describes how the listener contradicts the `[[port]]` table of its port, which has the settings `trust`.
    pub fn mismatch_with(&self, trust: &PortTrust) -> Option<String> {
        (self.has_fixed_tcp_port() && !trust.is_empty() && !self.takes_port_settings() && self.trust() != *trust).then(|| {
            format!(
                "a `[[port]]` table has other settings for port {}: remove `proxy_protocol`, `trusted_proxies` and \
                 `forwarding_proxies` from the listener",
                self.port
            )
        })
    }
}

impl AppSpec {
    /// Gives each listener the settings that `of_port` has for its port.
    pub fn set_port_trust<'a>(&mut self, of_port: impl Fn(u16) -> Option<&'a PortTrust>) {
        for listen in self.listen.iter_mut().filter(|listen| listen.has_fixed_tcp_port()) {
            of_port(listen.port).into_iter().for_each(|trust| listen.set_trust(trust.clone()));
        }
    }
}

fn one_or_more_ports<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u16>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a port or a list of ports")]
    enum Ports {
        One(u16),
        List(Vec<u16>),
    }
    Ok(match Ports::deserialize(deserializer)? {
        Ports::One(port) => vec![port],
        Ports::List(ports) => ports,
    })
}

//! Settings of the external load balancers that the cluster manages. The cluster keeps each balancer's backend lists in
//! sync with the nodes that serve each app.
//!
//! The configuration last pushed to a balancer and the balancer's observed state are not stored here: the leader keeps
//! them in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_spec::AppName;

use super::{ApplyResult, Fleet, LogPosition, NodeId};
use crate::{Rejection, Reply};

/// Maximum number of external load balancers that a cluster keeps up to date. Each costs a task on the leader, and its
/// state is held in memory.
pub const BALANCERS_MAX: usize = 64;
/// Maximum size of each string in an external load balancer's settings, in bytes.
const TEXT_BYTES_MAX: usize = 256;

/// An external load balancer in front of the cluster's nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balancer {
    /// The apps for which an external load balancer is kept up to date with the nodes that serve them; empty means all
    /// apps.
    pub apps: BTreeSet<AppName>,
    /// The labels of the nodes that it has. An empty value stands for nodes without that label.
    pub labels: BTreeMap<String, String>,
    /// Whether the operator accepts that rules about addresses see the balancer's address instead of the client's.
    pub hides_clients: bool,
    /// Minimum time between two updates that the cluster sends to an external load balancer; zero means the shortest
    /// interval that this kind of load balancer tolerates.
    pub min_interval: Duration,
    pub kind: BalancerKind,
}

/// The kind of an external load balancer, which determines how it finds the nodes that serve an app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BalancerKind {
    /// An external HAProxy load balancer, whose servers the cluster updates through its runtime API.
    Haproxy(Haproxy),
    /// An external load balancer that learns an app's health by querying an HAProxy agent-check port on each node.
    AgentCheck { port: u16 },
    /// An external load balancer that runs a TCP health check against a port on each node, which is open while the node
    /// serves the app.
    TcpCheck {
        port: u16,
        /// Whether the node closes its health check port for the external load balancer as soon as it starts draining.
        /// Otherwise the port closes when the node stops serving the app.
        closes_on_drain: bool,
    },
    /// An Envoy load balancer, which subscribes to endpoints over xDS. Every node serves xDS on the port `port`.
    Envoy {
        port: u16,
        /// `host:port` of each Envoy's admin interface, from which its current endpoint state is read.
        admin: Vec<String>,
    },
    /// An nginx whose upstreams `node` wrote until 0.5. The record stays until the operator removes it.
    Nginx { node: NodeId },
    /// A proxy that runs the file of `balancer export`.
    Exported(Exported),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    pub forwards_udp: bool,
    /// Whether the operator's own configuration decides which ports get PROXY headers.
    pub has_own_headers: bool,
    /// `None` if a watch keeps the file up to date.
    pub file: Option<ExportedFile>,
}

/// What an exported file said when it was written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportedFile {
    /// The names of its nodes.
    pub nodes: BTreeSet<String>,
    /// Its fixed TCP ports, each with whether it gets PROXY headers.
    pub ports: BTreeMap<u16, bool>,
}

/// How to reach an HAProxy instance, and how its backends and servers are named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Haproxy {
    /// `host:port` of HAProxy's runtime API, or the path of its Unix socket.
    pub address: String,
    /// The node that connects to HAProxy's runtime API; `None` means the leader.
    pub node: Option<NodeId>,
    /// Pattern for the names of HAProxy backends, with the placeholders `{app}` and `{port}`.
    pub backend: String,
    /// Name prefix of the HAProxy servers that the cluster manages; all other servers are left untouched.
    pub prefix: String,
    /// Parameters of each HAProxy server that the cluster adds at run time, written as in HAProxy's configuration file.
    pub options: String,
}

impl Fleet {
    pub(super) fn put_balancer(
        &mut self,
        at: LogPosition,
        name: &str,
        balancer: &Balancer,
        replace: bool,
    ) -> ApplyResult {
        let existing = self.balancers.get(name);
        if existing.is_some_and(|existing| **existing == *balancer) {
            return Ok(Reply::Done);
        }
        if existing.is_some() && !replace {
            return Err(Rejection::BalancerExists { name: name.to_owned() });
        }
        if existing.is_none() && self.balancers.len() >= BALANCERS_MAX {
            return Err(invalid(format!("there are {BALANCERS_MAX} balancers, which is the limit")));
        }
        self.check_balancer(name, balancer)?;
        self.deferred_balancers.remove(name);
        self.balancers.insert(name.to_owned(), Arc::new(balancer.clone()));
        self.record_event(at, None, None, format!("balancer {name} configured"));
        Ok(Reply::Done)
    }

    pub(super) fn remove_balancer(&mut self, at: LogPosition, name: &str) -> ApplyResult {
        let was_deferred = self.deferred_balancers.remove(name).is_some();
        if self.balancers.remove(name).is_none() && !was_deferred {
            return Err(Rejection::NoSuchBalancer { name: name.to_owned() });
        }
        self.record_event(at, None, None, format!("balancer {name} removed"));
        Ok(Reply::Done)
    }

    /// Whether the port is reserved for an external load balancer: every node listens on it for that load balancer's
    /// connections, so apps cannot use it.
    pub(super) fn is_balancer_port(&self, port: u16) -> bool {
        self.balancers.values().any(|balancer| balancer.kind.port() == Some(port))
    }

    fn check_balancer(&self, name: &str, balancer: &Balancer) -> Result<(), Rejection> {
        if AppName::parse(name).is_err() {
            return Err(invalid(format!(
                "invalid name `{name}`: use 1 to 63 of a-z, 0-9 and `-`, not beginning or ending with `-`"
            )));
        }
        if balancer.min_interval > Duration::from_secs(60) {
            return Err(invalid("the interval between changes must be at most one minute".to_owned()));
        }
        match &balancer.kind {
            BalancerKind::Haproxy(haproxy) => self.check_haproxy(haproxy)?,
            BalancerKind::Nginx { node } => {
                self.member(*node)?;
            }
            BalancerKind::TcpCheck { .. } if balancer.apps.len() != 1 => {
                return Err(invalid("a check port needs exactly one app".to_owned()));
            }
            BalancerKind::Envoy { admin, .. } => {
                for address in admin {
                    check_word("the address of an admin interface", address)?;
                }
            }
            BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Exported(_) => {}
        }
        match balancer.kind.port() {
            Some(port) => self.check_balancer_port(name, port),
            None => Ok(()),
        }
    }

    fn check_haproxy(&self, haproxy: &Haproxy) -> Result<(), Rejection> {
        check_word("the address", &haproxy.address)?;
        check_word("the name of the backend", &haproxy.backend)?;
        check_word("the prefix of the servers", &haproxy.prefix)?;
        if haproxy.options.len() > TEXT_BYTES_MAX || haproxy.options.contains(['\n', '\r', ';']) {
            return Err(invalid("server options must be one line, without `;`".to_owned()));
        }
        if !haproxy.backend.contains("{app}") {
            return Err(invalid(format!(
                "backend \"{}\" is the same for every app: say where the name of the app goes, as in \"be_{{app}}\"",
                haproxy.backend
            )));
        }
        match haproxy.node {
            Some(node) => drop(self.member(node)?.clone()),
            None if haproxy.address.starts_with('/') => {
                return Err(invalid(
                    "a Unix socket is reachable from one machine only: name the node that runs there, or give HAProxy a TCP address"
                        .to_owned(),
                ));
            }
            None => {}
        }
        Ok(())
    }

    fn check_balancer_port(&self, name: &str, port: u16) -> Result<(), Rejection> {
        if port == 0 {
            return Err(invalid("the port of a balancer must not be 0".to_owned()));
        }
        let held = self.ports.iter().find(|((_, taken), _)| taken.number == port);
        if let Some((node, app)) = held.and_then(|((node, _), owners)| Some((node, owners.apps.first()?))) {
            return Err(Rejection::PortTaken { port, node: self.node_name(*node), owner: app.clone() });
        }
        let reserves = |member: &&Arc<super::Member>| member.reserved_ports.contains(&port);
        if let Some(member) = self.members.values().find(reserves) {
            return Err(Rejection::PortReserved { port, node: member.name.clone() });
        }
        let has_same_port = |(other, balancer): &(&String, &Arc<Balancer>)| {
            *other != name && balancer.kind.port() == Some(port)
        };
        match self.balancers.iter().find(has_same_port) {
            Some((other, _)) => Err(invalid(format!("port {port} is already used by balancer `{other}`"))),
            None => Ok(()),
        }
    }
}

impl Balancer {
    /// A balancer for all apps and nodes.
    pub fn new(kind: BalancerKind) -> Self {
        let (apps, labels) = Default::default();
        Self { apps, labels, hides_clients: false, min_interval: Duration::ZERO, kind }
    }
}

impl BalancerKind {
    /// Whether the cluster configures and monitors the external load balancer's backend servers, as opposed to only
    /// responding to that balancer's health checks.
    pub fn is_managed(&self) -> bool {
        match self {
            Self::Haproxy(_) | Self::Envoy { .. } => true,
            Self::AgentCheck { .. } | Self::TcpCheck { .. } | Self::Nginx { .. } | Self::Exported(_) => false,
        }
    }

    /// Returns the port that every node opens for the external load balancer's health checks or xDS requests; `None` if
    /// this kind of balancer needs none.
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::AgentCheck { port } | Self::TcpCheck { port, .. } | Self::Envoy { port, .. } => Some(*port),
            Self::Haproxy(_) | Self::Nginx { .. } | Self::Exported(_) => None,
        }
    }

    /// Returns the file that the load balancer runs until it is exported again.
    pub fn file(&self) -> Option<&ExportedFile> {
        if let Self::Exported(exported) = self { exported.file.as_ref() } else { None }
    }
}

/// Validates a string that is inserted as a single word into the line-based admin commands sent to an external load
/// balancer.
fn check_word(field: &str, text: &str) -> Result<(), Rejection> {
    let is_valid = !text.is_empty()
        && text.len() <= TEXT_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b";\"'\\#".contains(&byte));
    match is_valid {
        true => Ok(()),
        false => Err(invalid(format!(
            "{field} \"{}\" is not 1 to {TEXT_BYTES_MAX} printable characters without spaces, quotes, `;`, `#`",
            text.escape_default()
        ))),
    }
}

fn invalid(reason: String) -> Rejection {
    Rejection::InvalidBalancer { why: reason }
}

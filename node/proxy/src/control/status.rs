//! The status of config generations and listening ports that the proxy reports through its API, and the errors of its
//! control operations.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use flotilla_rules::model::TransportProtocol;
use flotilla_spec::ProxyMode;

use super::{ControlState, port_owners::PortOwner};
use crate::{
    generation::stats::GenerationStats,
    upstream::{TargetStatus, failover},
};

/// The lifecycle phase of a generation, which is one compiled version of an app's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The config generation is ready to serve. This includes one that served until another replaced it: it stays
    /// loaded and can serve again immediately.
    Prepared,
    /// The config generation receives the new sessions and requests of its ports.
    Serving,
    /// This version (generation) of the app's configuration is draining: it receives no new sessions or requests,
    /// except on its ports that have not finished closing.
    Draining,
    /// The config generation is removed as soon as its ports are closed.
    Removing,
}

/// The status of a generation, which is one compiled version of an app's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenerationStatus {
    pub app: Arc<str>,
    pub generation: u64,
    pub phase: Phase,
    /// Percentage of the clients that the config generation serves: 100 if it serves alone, 0 if it does not serve.
    pub percent: u8,
    /// Digest of a config generation's compiled configuration. While the generation serves traffic, the digest is
    /// computed from the configuration that its ports actually use.
    pub digest: [u8; 32],
    pub ports: Vec<PortStatus>,
    /// Also has the JWKS servers and OpenID providers whose keys are missing, in pools named `access:…`, and the filters
    /// whose first calls have not ended, in pools named `filter:…`.
    pub targets: Vec<TargetStatus>,
    /// The pools with `balance = "failover"`.
    pub failover: Vec<failover::Status>,
    /// Number of sessions, requests and tunnels that still use this version of the app's configuration.
    pub pins: u64,
    /// Cumulative traffic counters of the config generation.
    pub tally: GenerationStats,
}

/// The status of one listening port of a config generation. Closed ports are not reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortStatus {
    pub address: IpAddr,
    pub port: u16,
    pub carrier: TransportProtocol,
    pub state: PortState,
}

/// Lifecycle state of a proxy port, such as bound, listening or closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    /// The port is bound but not listening; connections are refused until a config generation serves it.
    Bound,
    Listening,
    /// No config generation needs the listening port any more. The port keeps accepting connections until no TCP
    /// handshake can still be in progress.
    Closing {
        left: Duration,
    },
}

/// The reason why a config generation could not be prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The app's configuration failed validation; the string gives the reason.
    #[error("{0}")]
    Invalid(String),
    /// Another app uses the port with conflicting settings, or already owns one of the requested host names on that
    /// port. A retry succeeds once that app no longer uses the port or the name.
    #[error("{0}")]
    Taken(String),
    /// The listening port could not be bound.
    #[error("{}", describe_bind_error(*address, *port, *carrier, source, owner.as_deref()))]
    Bind {
        address: IpAddr,
        port: u16,
        carrier: TransportProtocol,
        source: io::Error,
        /// Name of the process that is already bound to the port, if it could be found.
        owner: Option<String>,
    },
}

fn describe_bind_error(
    address: IpAddr,
    port: u16,
    transport: TransportProtocol,
    source: &io::Error,
    owner: Option<&str>,
) -> String {
    let port = match transport {
        TransportProtocol::Tcp => port.to_string(),
        TransportProtocol::Udp => format!("udp:{port}"),
    };
    match owner {
        Some(owner) => format!("port {port} is in use by {owner}"),
        None if source.kind() == io::ErrorKind::AddrInUse => {
            format!("port {port} is in use by another process")
        }
        None => format!("failed to bind port {port} on {address}: {source}"),
    }
}

/// Error for a config generation that has not been prepared on the proxy, or is no longer loaded; prepare it first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("generation {0} is not prepared")]
pub struct UnknownGeneration(pub u64);

impl ControlState {
    pub(crate) fn port_with_proxy_headers(&self, app: &str, generation: u64) -> Option<u16> {
        self.port_that_loses_headers(&self.entry(app, generation)?.generation.config, ProxyMode::Require)
    }

    /// Returns a port that gets PROXY headers in a mode up to `strictest`, and would take none with `new`.
    pub(super) fn port_that_loses_headers(
        &self,
        new: &flotilla_rules::model::App,
        strictest: ProxyMode,
    ) -> Option<u16> {
        let filters = |owner: &PortOwner| owner.binding.active.load_full()?.listener_filters.clone();
        let (app, ports) = (&new.app, new.ports.iter());
        ports.filter(|config| config.listen.proxy_protocol == ProxyMode::Off).find_map(|config| {
            let port = self.ports.get(&config.key())?;
            let takes_headers =
                (ProxyMode::Accept..=strictest).contains(&filters(port.owner(app)?)?.proxy_protocol);
            // Any app of a shared port may supply the settings for a new connection.
            let mut all = port.owners.values().map(Box::as_ref).filter_map(filters);
            (takes_headers && all.any(|one| one.has_recent_header())).then_some(config.listen.port)
        })
    }
}

//! The status of generations and ports as callers see it, and the reasons why something is refused.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use crate::{config::TransportProtocol, generation::stats::GenerationStats, upstream::TargetStatus};

/// Stage in the life of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Ready to serve. This includes a generation that served until another one of its app took over: it stays warm and
    /// can serve again at once.
    Prepared,
    /// Takes the new sessions and requests of its ports.
    Serving,
    /// Takes no new sessions and requests, except on ports that are still closing.
    Draining,
    /// Is forgotten as soon as its ports are closed.
    Removing,
}

/// Status of one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenerationStatus {
    pub app: Arc<str>,
    pub generation: u64,
    pub phase: Phase,
    /// Percentage of the clients that it takes: 100 where it serves alone, 0 where it does not serve.
    pub percent: u8,
    /// Digest of the compiled configuration. While the generation serves, it is computed from what its ports really
    /// lead to.
    pub digest: [u8; 32],
    pub ports: Vec<PortStatus>,
    pub targets: Vec<TargetStatus>,
    /// Number of sessions, requests and tunnels that still use the generation.
    pub pins: u64,
    /// Totals of the generation so far.
    pub tally: GenerationStats,
}

/// Status of a port of a generation. A closed port is missing from the status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortStatus {
    pub address: IpAddr,
    pub port: u16,
    pub carrier: TransportProtocol,
    pub state: PortState,
}

/// Stage in the life of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    /// Reserved; clients are refused until a generation serves the port.
    Bound,
    Listening,
    /// No generation needs the port any more. It still accepts, until no client can be in the middle of connecting.
    Closing {
        left: Duration,
    },
}

/// The reason why a generation could not be prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The configuration is wrong.
    #[error("{0}")]
    Invalid(String),
    /// Another app has the port on other terms, or has claimed one of the names there. Trying again works once that app
    /// has let go.
    #[error("{0}")]
    Taken(String),
    /// The port could not be bound.
    #[error("{}", describe_bind_error(*address, *port, *carrier, source, owner.as_deref()))]
    Bind {
        address: IpAddr,
        port: u16,
        carrier: TransportProtocol,
        source: io::Error,
        /// Name of the process that has the port, if it could be found.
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
        None => format!("bind port {port} of {address}: {source}"),
    }
}

/// The generation is not prepared, or not any more; prepare it first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("generation {0} is not prepared")]
pub struct UnknownGeneration(pub u64);

//! The data plane of Flotilla: an L4 and L7 proxy whose applications can be reconfigured at run time.
//!
//! The crate can be used as a standalone library. An [`App`] is one *generation* of an application:
//! ports, routes and pools of targets.
//!
//! [`Proxy::prepare`] binds its ports and starts to resolve and health-check its targets;
//! [`Proxy::serve`] switches all new sessions and requests on its ports to it in one atomic step. This closes no
//! connections: existing sessions stay on the generation that they started with, keep-alive connections use the new one
//! for their next request, and a rollback is another `serve`.
//!
//! The proxy does not depend on a cluster, and waits only for clients and targets.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The layers, from the bottom up. `docs/architecture.md` describes them.
mod app_group;
mod bans;
mod cache;
mod limit;
mod suspension;
mod worker_services;

pub mod access_log;
mod acme_challenge;
mod quic;
mod tls;
pub mod upstream;

mod file_server;

mod auth;
mod phases;
mod policy;

mod generation;

mod port;

mod worker;

mod tcp;
#[cfg(target_os = "linux")]
mod udp;

pub mod http;

mod accept;
mod event_loop;

mod control;
pub mod explain;
pub mod file_validation;
mod hot_restart;
mod proxy;

#[doc(hidden)]
pub mod bench_support;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod traffic_shift;

pub use flotilla_net::concern::Concern;

pub use control::{
    Amendment, Compiled, Drift, DriftKind, GenerationStatus, LimitKind, LimitUsage, PermitUsage, Phase,
    PortState, PortStatus, PrepareError, ProbeListenerError, RateUsage, UnknownGeneration,
};
pub use flotilla_net::{address::Address, certificate, config_files, metrics};
pub use flotilla_rules::{domains, error::Maintenance, model};
pub use limit::{rate_limit::counted_address, shared as shared_limits};
pub use model::{App, Dependency, NodeSettings, ProxyConfig};

pub use acme_challenge::AcmeChallenges;
pub use app_group::{GroupConfig, Networks};
pub use auth::{Sign, Signers, UnsignedRequest};
pub use bans::{AutomaticBan, BanKey, Bans};
pub use cache::{Caches, PURGE_LEASE, Purge, UrlPattern};
pub use control::handoff::ClientPolicies;
pub use file_server::lending::{Lender, Lenders, LendingVersion};
pub use flotilla_net::{
    proxy_protocol::{ProxyHeaderLength, proxy_header_length},
    socket::default_close_horizon,
};
pub use generation::{
    layers::{self, Layers},
    stats::GenerationStats,
};
pub use hot_restart::InheritedPort;
pub use port::ownership::{Claim, Claimant};
pub use proxy::{AppLoad, Changes, Extensions, ProbeListener, Proxy, TargetUsage};

pub use suspension::{Activity, Pause, Suspension};
pub use tls::{
    client_auth::ClientPolicy,
    tickets::{TicketKey, TicketKeys},
};
pub use traffic_shift::ShiftError;
pub use upstream::{
    EndpointError, EndpointStatus, Resolution, TargetOverrides, TargetStatus, Weights,
    balance::Strategies,
    discovery::{DiscoveredEndpoint, Endpoints, Source, Sources},
    failover,
    grpc_health::grpc_health,
};

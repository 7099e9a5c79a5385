//! A Flotilla cluster node. One process runs the proxy (data plane), a Raft member, the agent that applies the cluster
//! state to the proxy, and the rollout coordinator.
//!
//! This is the only crate that depends on all three lower layers: the replicated state (`flotilla-raft-store`), the
//! node API (`flotilla-api`) and the data plane (`flotilla-proxy`). Start with [`run`], then read `node.rs`,
//! `coordinator/plan.rs` and `agent/plan.rs`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The layers, from the bottom up. `docs/architecture.md` describes them.
mod host;

pub mod config;

mod telemetry;

mod error;
mod security;

mod raft;

mod cluster;

mod agent;
mod balancer;
mod cache_purges;
mod certificates;
mod coordinator;
mod discovery;
#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "the simulation exports these types")
)]
mod limits;
mod oidc_sessions;
mod restrictions;

mod health;

mod api;

mod compat;
mod explain;
mod node;
mod standalone;

// For tests.
#[doc(hidden)]
#[cfg(feature = "test-hooks")]
pub mod failpoints;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(any(test, fuzzing, feature = "simulation"))]
#[doc(hidden)]
pub mod simulated;

pub use agent::extensions::extend;
pub use api::diagnostics::{
    Finding,
    preflight::{HostInfo, check_host},
};
pub use compat::root::*;
pub use config::{
    check::{CheckReport, check},
    log_filter::log_filter,
};
pub use explain::explain;
/// The data plane, with the types needed to implement layers, signers and load balancing strategies.
pub use flotilla_proxy as proxy;
pub use flotilla_proxy::Extensions;
/// Settings of the proxy, as used by [`Standalone`] to serve apps without a cluster.
pub use flotilla_proxy::ProxyConfig;
pub use node::{
    run, take_over,
    upgrade::{control_socket::upgrade, supervisor::supervise},
};
pub use standalone::{Applied, ApplyError, Standalone};

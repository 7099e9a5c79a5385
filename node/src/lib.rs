//! A Flotilla cluster node. One process runs the proxy (data plane), a Raft member, the agent that applies the cluster
//! state to the proxy, and the rollout coordinator.
//!
//! This crate serves the APIs and assembles the process from the other `flotilla-node-*` crates.
//! Start with [`run`], then read `node.rs`, and `coordinator/plan.rs` and `agent/plan.rs` of the controllers.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

use flotilla_node_certificates as certificates;
use flotilla_node_controllers::{
    agent, balancer, bundles, cache_purges, coordinator, health, limits, oidc_sessions, pace, restrictions,
    withdrawal,
};
#[cfg(test)]
use flotilla_node_core::testing;
use flotilla_node_core::{cluster, error, host, raft, security, telemetry};
use flotilla_node_discovery as discovery;

pub mod config;

mod api;

mod explain;
mod node;
mod standalone;

// For tests.
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use agent::extensions::extend;
pub use api::diagnostics::{
    Finding,
    preflight::{HostInfo, check_host},
};
pub use explain::{check_compiles, explain};
#[doc(hidden)]
#[cfg(feature = "test-hooks")]
pub use flotilla_node_controllers::failpoints;
#[doc(hidden)]
#[cfg(any(fuzzing, feature = "simulation"))]
pub use flotilla_node_controllers::simulated;
pub use flotilla_node_core::config::{
    check::{CheckReport, check},
    log_filter::log_filter,
};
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
pub use telemetry::logging::filter_for_all_crates;

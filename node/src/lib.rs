//! A member of the fleet: data plane, Raft member, agent and coordinator in one process.
//!
//! This is the only crate that depends on all three lower layers: the replicated state (`flotilla-raft-store`), the
//! node API (`flotilla-api`) and the data plane (`flotilla-proxy`). Start with [`run`], then read `node.rs`,
//! `rollout/plan.rs` and `agent/plan.rs`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// Configuration and process setup.
pub mod config;
mod node;
mod standalone;

// Creating, joining and rejoining a cluster.
mod security;

// The Raft member.

// Controllers that run on the leader.
mod balancer;
mod certificates;

// Applying the desired state on every node.
mod agent;

// The gRPC and HTTP APIs.

// Observability.

// Operating system and I/O helpers.

// For tests.
#[doc(hidden)]
pub mod failpoints;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(any(test, fuzzing, feature = "simulation"))]
#[doc(hidden)]
pub mod simulated;

pub use agent::extensions::extend;
pub use cluster::diagnostics::{
    Finding,
    preflight::{HostInfo, check_host},
};
pub use config::check::{CheckReport, check};
/// The data plane, with the types needed to implement layers, signers and load balancing strategies.
pub use flotilla_proxy as proxy;
pub use flotilla_proxy::Extensions;
/// Settings of [`Standalone`].
pub use flotilla_proxy::ProxyConfig;
pub use node::{
    run, take_over,
    upgrade::{control_socket::upgrade, supervisor::supervise},
};
pub use standalone::{Applied, ApplyError, Standalone};
pub use telemetry::logging::log_filter;

mod api;
mod cluster;
mod compat;
mod coordinator;
mod host;
mod raft;
mod telemetry;
pub use compat::root::*;

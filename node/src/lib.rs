//! A member of the fleet: data plane, Raft member, agent and coordinator in one process.
//!
//! This is the only crate that knows the three below it: what the cluster agrees on (`flotilla-raft-store`), the
//! contract of a node (`flotilla-api`) and the data plane (`flotilla-proxy`). Start with [`run`]; read `node.rs`,
//! `rollout/plan.rs` and `agent/plan.rs`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// A process, from its settings to its parts.
mod check;
pub mod config;
mod extensions;
mod node;
mod standalone;

// The way into a cluster, and back into it.
mod bootstrap;
mod duplicate_identity;
mod join;
mod member_update;
mod rejoin;
mod security;

// The Raft member.
mod consistency;
mod elections;
mod leader_status;
mod membership;
mod peer;
mod replica;

// What the leader decides.
mod balancer;
mod certificates;
mod reports;
mod rollout;
mod teams;

// What every node does about it.
mod agent;
mod balancer_addresses;
mod containers;
mod last_known_good;
mod load;
mod wasm_modules;

// What people and programs ask.
mod admin;
mod convert;
mod diagnostics;
mod http;
mod server;

// What a node tells of itself.
mod logging;
mod metrics;
mod otlp;
mod traffic_history;

// The machine below all that.
mod allocator;
mod clock;
mod data_dir;
mod disk;
mod fd_limit;
mod http_client;
mod sockets;

// For tests.
#[doc(hidden)]
pub mod failpoints;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(any(test, fuzzing, feature = "simulation"))]
#[doc(hidden)]
pub mod simulated;

pub use check::{CheckReport, check};
pub use diagnostics::{
    Finding,
    preflight::{HostInfo, check_host},
};
pub use extensions::extend;
/// What layers, signers and balance strategies are made with.
pub use flotilla_proxy as proxy;
pub use flotilla_proxy::Extensions;
/// Settings of [`Standalone`].
pub use flotilla_proxy::ProxyConfig;
pub use logging::log_filter;
pub use node::{
    run, take_over,
    upgrade::{control_socket::upgrade, supervisor::supervise},
};
pub use standalone::{Applied, ApplyError, Standalone};

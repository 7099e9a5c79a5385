//! A member of the fleet: data plane, Raft member, agent and coordinator in one process.
//!
//! This is the only crate that knows the three below it: what the cluster agrees on (`flotilla-raft-store`), the
//! contract of a node (`flotilla-api`) and the data plane (`flotilla-proxy`). Start with [`run`]; read `node.rs`,
//! `rollout/plan.rs` and `agent/plan.rs`.

mod admin;
mod agent;
mod announce;
mod balancer;
mod certificates;
mod check;
mod clock;
pub mod config;
mod containers;
mod convert;
mod data_dir;
mod disk;
mod doubles;
mod elections;
mod extensions;
#[doc(hidden)]
pub mod faults;
mod fronts;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod http;
mod join;
mod lead;
mod load;
mod logging;
mod lots;
mod membership;
mod memory;
mod metrics;
mod modules;
mod node;
mod otlp;
mod peer;
mod reach;
mod rejoin;
mod remote;
mod replica;
mod reports;
mod rollout;
mod server;
mod serving;
#[cfg(any(test, fuzzing, feature = "simulation"))]
#[doc(hidden)]
pub mod simulated;
mod sockets;
mod standalone;
mod survey;
mod traffic;
mod trust;

pub use check::{Checked, check};
pub use extensions::extend;
/// What layers, signers and balance strategies are made with.
pub use flotilla_proxy as proxy;
pub use flotilla_proxy::Extensions;
/// Settings of [`Standalone`].
pub use flotilla_proxy::ProxyConfig;
pub use logging::log_filter;
pub use node::{
    run, take_over,
    upgrade::{door::upgrade, keep::keep},
};
pub use standalone::{Applied, ApplyError, Standalone};
pub use survey::{
    Finding,
    machine::{Facts, judge},
};

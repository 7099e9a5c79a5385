//! The controllers of a Flotilla node. Each follows the replicated state, and drives one thing towards it: the proxy,
//! rollouts, load balancers, limits or bans. `health` judges the result.
//!
//! This crate is an internal part of `flotilla-node`. Only the items that that crate exports are stable.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

use flotilla_node_certificates as certificates;
#[cfg(any(test, fuzzing, feature = "simulation"))]
use flotilla_node_core::testing;
use flotilla_node_core::{cluster, config, error, host, raft, security, telemetry};

pub mod agent;
pub mod balancer;
pub mod bundles;
pub mod cache_purges;
pub mod coordinator;
pub mod limits;
pub mod migration;
pub mod oidc_sessions;
pub mod pace;
pub mod restrictions;
pub mod withdrawal;

pub mod health;

// For tests.
#[cfg(feature = "test-hooks")]
pub mod failpoints;
#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/replay.rs"]
mod replay;
#[cfg(any(test, fuzzing, feature = "simulation"))]
pub mod simulated;

//! The lower layers of a Flotilla node: settings, telemetry, credentials, the Raft replica and cluster membership.
//!
//! This crate is an internal part of `flotilla-node`. Only the items that that crate exports are stable.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The layers, from the bottom up. `docs/architecture.md` describes them.
pub mod host;

pub mod config;

pub mod telemetry;

pub mod error;
pub mod migration;
pub mod security;

pub mod raft;

pub mod cluster;

#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod testing;

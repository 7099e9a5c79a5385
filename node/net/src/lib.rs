//! What the data plane of Flotilla is built on: sockets, the services of a worker's runtime, DNS, files, certificates
//! and metrics. Nothing here depends on an app's routes or targets.
//!
//! This crate is an internal part of `flotilla-proxy`. Release builds have no LTO, so small functions that run for every
//! request are `#[inline]`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The layers, from the bottom up. `docs/architecture.md` describes them.
pub mod concern;
pub mod protocol;
pub mod secret;

pub mod certificate;
pub mod config_files;

pub mod metrics;
pub mod runtime;

pub mod address;
pub mod batch;
pub mod body_io;
pub mod close;
#[cfg(target_os = "linux")]
pub mod datagrams;
pub mod dns;
pub mod happy_eyeballs;
pub mod ip_rules;
pub mod port_key;
pub mod proxy_protocol;
pub mod raw_io;
pub mod socket;
pub mod stream;

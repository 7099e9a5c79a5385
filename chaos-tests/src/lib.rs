//! Tools for tests that break a fleet on purpose.
//!
//! Real processes ([`process`]), real traffic whose every failure is counted ([`load`]), and servers
//! behind the fleet that say what they received ([`origin`]). Nothing here knows how a node works
//! inside: the tests see what users, clients and targets see.

#![allow(clippy::unwrap_used, reason = "whatever goes wrong here, the test that asked for it fails")]
#![allow(clippy::print_stderr, reason = "a test that fails or skips says why on stderr")]

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod background;
pub mod client;
pub mod estimate;
pub mod filters;
pub mod load;
pub mod network;
pub mod origin;
pub mod peers;
pub mod poll;
pub mod process;
pub mod simulation;
pub mod spec;
pub mod wasm;

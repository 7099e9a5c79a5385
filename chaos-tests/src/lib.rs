//! Support code for end-to-end and fault-injection tests.
//!
//! It provides real node processes ([`process`]), a load generator that counts every failure ([`load`]), and origin
//! servers that report what they received ([`origin`]). These are black-box tools: the tests see only what users,
//! clients and targets see.

#![allow(clippy::unwrap_used, reason = "any error here should fail the calling test")]
#![allow(clippy::print_stderr, reason = "a failed or skipped test prints the reason on stderr")]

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

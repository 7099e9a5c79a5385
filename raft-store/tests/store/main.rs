//! Integration tests of the Raft store and of the replicated state.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod support;

mod conformance;
mod damage;
mod disk;
mod fleet;
mod kill;
mod log;
mod propose;

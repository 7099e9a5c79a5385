//! Tests that run the `flotilla` binary.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and uses real time"
)]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod fake_fleet;

mod command_line;
mod compare;
#[cfg(target_os = "linux")]
mod dev;
mod files;
#[cfg(target_os = "linux")]
mod haproxy;
mod subcommands;

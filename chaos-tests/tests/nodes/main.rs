//! End-to-end tests with real nodes, one module per topic. They form a single binary to keep link time down.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(clippy::print_stderr, reason = "tests print their counts and skip notices")]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod apps;
mod architecture;
mod backup;
mod bad_input;
mod balancers;
mod cache;
mod canary;
mod cli_habits;
mod cluster;
mod containers;
mod convert;
mod dashboard;
mod deploy;
mod dev;
mod discovery;
mod disk;
mod divergence;
mod drain;
mod ecmp;
mod elections;
mod events;
mod failover;
mod failures;
mod features;
mod files;
mod filters;
mod fleet_limits;
mod full_disk;
mod generated;
mod half_dead;
mod health;
mod http_api;
mod https;
mod hyper_sender;
mod incidents;
mod io_uring;
mod keys;
mod layers;
mod leader_loss;
mod load_balancer_configs;
mod logs;
mod long_run;
mod machines;
mod metrics_gc;
mod node_config;
mod observability;
mod oidc;
mod operator_commands;
mod otlp;
mod panics;
mod partitions;
mod poison;
mod policies;
mod production;
mod propagation;
mod recovery;
mod rejoin;
mod released;
mod reloads;
mod restrictions;
mod rollouts;
mod scale;
mod scripting;
mod security;
mod shutdown;
mod sick_nodes;
mod slow_network;
mod sources;
mod start;
mod static_balancer;
mod teams;
mod traffic;
mod udp;
mod wasm_modules;

/// The path of the `flotilla` binary under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_flotilla-under-test");

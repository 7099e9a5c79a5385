//! Integration tests of the proxy: real sockets on loopback, a few threads, no mocks.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod any_client;
mod frames;
#[allow(dead_code, reason = "unit tests use the rest of it")]
mod name_server;
mod network;
#[path = "../../../../chaos-tests/src/peers.rs"]
#[allow(dead_code, unreachable_pub, reason = "the file is shared with the chaos-tests library")]
mod peers;
mod support;

mod access;
mod amendment;
mod auth_state;
mod balance;
mod bans;
mod behind_balancer;
mod behind_haproxy_nginx;
mod bulk;
mod cache;
mod cancellation;
mod certificate_directory;
mod checks;
mod client_certificates;
mod connect;
mod connection_auth;
#[cfg(target_os = "linux")]
mod continuity;
mod defer_accept;
mod desync;
mod direct_response_auth;
mod discovery;
mod dns;
mod dual_stack;
mod early_response;
mod endpoint_state;
mod examples;
mod failover;
mod filters;
mod flow_control;
mod forward_auth;
mod grpc;
mod h2;
mod h2_conformance;
mod h2_normal_use;
mod h2_targets;
mod h3;
mod h3_conformance;
mod half_close;
mod hot_restart;
mod http;
mod isolation;
mod layers;
mod limits;
#[cfg(target_os = "linux")]
mod linger;
mod listener_filters;
mod log;
mod login;
mod metrics;
mod namespace;
mod neighbours;
mod ordered_failover;
mod panics;
mod pipeline;
mod probes_and_drift;
mod recipes;
mod request_limit;
mod resilience;
mod resolv_conf;
#[cfg(target_os = "linux")]
mod resource_limits;
mod response_isolation;
mod rollout_stats;
mod route;
mod route_actions;
mod secrets;
mod shared_checks;
mod shared_ports;
mod smuggling;
#[cfg(target_os = "linux")]
mod static_files;
mod suspension;
mod targets;
mod tcp;
mod templates;
mod timeouts;
mod tls_algorithms;
mod tls_support;
mod traffic_shift;
#[cfg(target_os = "linux")]
mod udp;
mod unix_sockets;
mod warm_connections;
mod workers;

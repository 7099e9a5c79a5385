//! The APIs of a node: gRPC, HTTP with the dashboard, and the health and metrics endpoints of the admin port.

pub(crate) mod admin;
pub(crate) mod auth;
mod changed;
pub(crate) mod context;
pub(crate) mod convert;
pub(crate) mod diagnostics;
mod fleet_health;
pub(crate) mod grpc;
pub(crate) mod http;
mod migration;
pub(crate) mod scrape;
pub(crate) mod secrets;

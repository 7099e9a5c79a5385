//! The APIs of a node: gRPC, HTTP with the dashboard, and the health and metrics endpoints of the admin port.

pub(crate) mod admin;
pub(crate) mod convert;
pub(crate) mod grpc;
pub(crate) mod http;

//! Authentication and authorization in a cluster with mTLS. Most tests put each node in its own network namespace.

mod access;
mod ca_rotation;
mod certificates;
mod enable_mtls;
mod expiry;
mod http;
mod joining;
mod mtls_overhead;
mod secrets;
mod unauthenticated;
mod users;

//! Who may speak to a closed cluster, with every node on a machine of its own: a network namespace.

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

//! The compiled rules of an app, and the decisions that they make for a request. Performs no I/O.
//!
//! The proxy, `flotilla app validate` and `flotilla app explain` all run this code.

pub(crate) mod access;
pub(crate) mod challenge;
pub(crate) mod connection_auth;
pub(crate) mod connection_info;
pub(crate) mod cors;
pub(crate) mod direct_response;
pub(crate) mod error;
pub(crate) mod error_page;
pub(crate) mod fixed_response;
pub(crate) mod headers;
pub(crate) mod heavy_hitters;
pub(crate) mod ip_host;
pub(crate) mod lending;
pub(crate) mod path;
pub(crate) mod phases;
pub(crate) mod policy;
pub(crate) mod rewrite;
pub(crate) mod route;
pub(crate) mod sources;
pub(crate) mod split;
pub(crate) mod validate;
pub(crate) mod virtual_hosts;

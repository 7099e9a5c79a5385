//! An app as plain data ([`model`]), its compiled rules, and the decisions that they make for a request. Opens no
//! socket, and holds no state of clients or targets.
//!
//! The proxy, `flotilla app validate` and `flotilla app explain` all run this code. This crate is an internal part of
//! `flotilla-proxy`. Release builds have no LTO, so small functions that run for every request are `#[inline]`.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

pub mod domains;
pub mod model;

pub mod challenge;
pub mod claims;
pub mod connection_auth;
pub mod connection_info;
pub mod cors;
pub mod direct_response;
pub mod error;
pub mod error_page;
pub mod fixed_response;
pub mod hash_key;
pub mod header_list;
pub mod headers;
pub mod heavy_hitters;
pub mod identity;
pub mod ip_host;
pub mod path;
pub mod query;
pub mod rewrite;
pub mod route;
pub mod sources;
pub mod split;
pub mod sticky_cookie;
pub mod validate;
pub mod virtual_hosts;

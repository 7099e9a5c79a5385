//! Load balancers that are told, or ask, where apps serve: real ones, in front of real nodes.

mod checks;
mod delay;
mod envoy;
mod export;
mod haproxy;
mod nginx;
pub(crate) mod support;

//! Real load balancers in front of real nodes, which learn where apps serve by push or by polling.

mod checks;
mod delay;
mod envoy;
mod export;
mod haproxy;
mod nginx;
pub(crate) mod support;

//! Tests with real load balancers in front of real nodes. The load balancers learn which nodes serve an app either from
//! pushed updates or by polling.

mod checks;
mod delay;
mod envoy;
mod export;
mod haproxy;
mod matrix;
pub(crate) mod nginx;
mod ownership;
mod ports;
pub(crate) mod support;
mod withdrawal;

//! Certificates that the fleet orders by itself, from an authority for tests: Debian's `pebble`. It refuses nonces and takes
//! its time, as it does for everybody. No test here speaks to another authority.

pub(crate) mod acme_server;
mod balancers;
mod docs;
mod hosts;
pub(crate) mod http3;
mod internal_ca;
pub(crate) mod orders;
mod renewals;
mod revocation;

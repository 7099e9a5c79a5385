//! Certificates that the fleet orders through ACME from Debian's `pebble`, a test server that by default rejects some
//! nonces and delays validation. No test here contacts any other ACME server.

pub(crate) mod acme_server;
mod balancers;
mod docs;
mod domains;
mod hosts;
pub(crate) mod http3;
mod internal_ca;
mod many_domains;
pub(crate) mod orders;
mod renewals;
mod resumption;
mod revocation;

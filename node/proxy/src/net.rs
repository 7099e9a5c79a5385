//! Networking primitives: addresses, listening sockets, byte streams and the PROXY protocol. Nothing here depends on an
//! app's configuration.

pub(crate) mod address;
pub(crate) mod batch;
pub(crate) mod body_io;
pub(crate) mod close;
#[cfg(target_os = "linux")]
pub(crate) mod datagrams;
pub(crate) mod happy_eyeballs;
pub(crate) mod ip_rules;
pub(crate) mod port_key;
pub(crate) mod proxy_protocol;
pub(crate) mod raw_io;
pub(crate) mod socket;
pub(crate) mod stream;

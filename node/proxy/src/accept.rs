//! Everything between the listening socket and the app: accepting connections, admission control, reading the PROXY
//! header or the ClientHello, and TLS termination.

pub(crate) mod client_hello;
pub(crate) mod listener;
pub(crate) mod listener_filters;
pub(crate) mod quic;

//! HTTP/2 (RFC 9113): frames, HPACK, stream states and flow control, for servers and clients.
//!
//! The streams of a connection share a [`mux::Mux`], which holds the bytes to write. `server` and `client` turn received
//! frames into requests and responses.

pub mod client;
pub(crate) mod dispatch;
pub mod flood;
pub mod frame;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub mod hpack;
mod limits;
pub mod mux;
pub mod server;
pub mod stream;
pub mod window;

pub use limits::Http2Limits;

//! HTTP/3 (RFC 9114): frames and QPACK. QUIC provides the streams.

pub mod frames;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub mod qpack;
pub(crate) mod static_table;

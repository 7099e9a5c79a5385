//! Fuzz targets for HTTP/2.

pub(super) mod connection;
mod decoders;
mod differential;
pub(super) mod remote;
mod server;

pub use decoders::{h2_frames, hpack};
pub use differential::h2_differential;
pub use server::h2_server;

pub use super::client::fuzz::h2_client;

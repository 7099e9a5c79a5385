//! Fuzz targets for HTTP/2.

mod client;
pub(crate) mod connection;
mod decoders;
mod differential;
pub(crate) mod remote;
mod server;

pub use decoders::{h2_frames, hpack};
pub use differential::h2_differential;
pub use server::h2_server;

pub use client::h2_client;

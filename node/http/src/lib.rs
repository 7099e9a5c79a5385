//! The HTTP codecs of Flotilla: message heads, HTTP/1 framing, HTTP/2 with HPACK, and HTTP/3 frames with QPACK.
//!
//! Nothing here opens a socket or spawns a task: bytes go in and come out. All versions decode into one [`head::Head`].
//! The only outside input is the clock, with which HTTP/2 sizes its receive windows.
//!
//! This crate is internal to `flotilla-proxy`, and its API may change in any version.

pub mod ascii;
pub mod byte_set;
pub mod copy;
pub mod h1;
pub mod h2;
pub mod h3;
pub mod head;
mod huffman;
pub mod percent;
pub mod pool;
mod prefix_int;
pub mod window_budget;

#[cfg(any(test, fuzzing))]
pub mod fuzz;

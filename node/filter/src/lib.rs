//! Filters in WebAssembly that follow the ABI "proxy-wasm" 0.2, as those of Envoy do: the side of the host.
//!
//! A [`Program`] is a compiled module. An [`Instance`] of it belongs to one thread of traffic, and sees many requests
//! at once. The proxy tells it what happens to a request, and gets a [`Verdict`]. What a filter can read and change of
//! the request is the proxy's own [`HttpContext`]. Nothing here waits for anything: calls to other services are left in an
//! outbox, and their answers are handed in.

mod abi;
mod engine;
mod grpc;
mod host;
mod instance;
mod limiter;
mod memory;
mod shared;
mod state;
mod wasi;

pub use abi::{Direction, Map, Pairs, write_pairs};
pub use engine::{CompileError, Program};
pub use instance::{Crash, Instance};
pub use shared::Shared;
pub use state::{Call, CallResponse, Change, HttpContext, LocalReply, PluginOptions, Setup, Verdict};

//! A host for WebAssembly filters that use the proxy-wasm ABI 0.2, like Envoy's Wasm filters.
//!
//! A [`Program`] is a compiled module. Each [`Instance`] of it belongs to one worker thread and handles many requests
//! concurrently. The proxy passes it the events of a request and gets back a [`Verdict`]. The proxy implements
//! [`HttpContext`], through which a filter reads and modifies the request. No instance blocks or does I/O: calls to
//! other services are queued for the proxy to send, and the proxy passes the responses back in.

mod abi;
mod data;
mod engine;
mod grpc;
mod host;
mod instance;
mod limiter;
mod memory;
mod shared;
mod state;
mod stores;
mod wasi;

pub use abi::{Direction, Map, Pairs, write_pairs};
pub use engine::{CompileError, Program};
pub use instance::{Crash, Instance};
pub use shared::Shared;
pub use state::{Call, CallResponse, Change, HttpContext, LocalReply, PluginOptions, Setup, Verdict};
pub use stores::Stores;

//! Settings of WebAssembly filters.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{FilterFailure, FilterModule};

/// A filter of an app: a WebAssembly module that implements the proxy-wasm 0.2 ABI, as Envoy's filters do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FilterConfig {
    /// Name of the WebAssembly filter for logs and metrics, unique within the app.
    pub name: Arc<str>,
    pub module: FilterModule,
    /// Plugin configuration that is passed to the filter's WebAssembly module. The module defines its format.
    pub settings: Bytes,
    pub failure: FilterFailure,
    /// Timeout for one call into the filter's WebAssembly module.
    pub timeout: Duration,
    /// Memory limit of the filter's WebAssembly module on each worker, in bytes.
    pub max_memory_bytes: u64,
}

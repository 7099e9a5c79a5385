//! WebAssembly filters, which requests and responses pass through.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    ModuleDigest,
    table::{Table, millis, secs},
};

/// A WebAssembly filter that uses the proxy-wasm ABI, like Envoy's Wasm filters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Filter {
    /// Name in logs and metrics.
    #[setting(always_written, required, example = r#""guard""#)]
    pub name: String,
    /// A file in the spec's directory or below it, or `sha256:…` for an uploaded module.
    #[setting(default = Wasm::File(String::new()), always_written, required, example = r#""guard.wasm""#)]
    pub wasm: Wasm,
    /// Plugin configuration passed to the filter.
    pub config: String,
    /// Root id under which a C++ or AssemblyScript plugin is registered.
    pub root_id: String,
    /// VM configuration passed to the filter.
    pub vm_config: String,
    /// `"open"`: requests bypass the filter when it fails; closed: they get a 500.
    pub fail: FilterFailure,
    /// Timeout of one call into the filter.
    ///
    /// The call blocks its worker thread.
    #[setting(default = millis(100), range = millis(1)..=secs(2))]
    pub timeout: Duration,
    /// Memory limit per worker.
    ///
    /// The range is from one WebAssembly page to the whole address space.
    #[setting(default = 64 << 20, range = 64 << 10..=4 << 30)]
    pub max_memory: u64,
    /// `false`: only for the routes that list it in their filter.
    #[setting(default = true)]
    pub enabled: bool,
}

/// The source of a filter's WebAssembly module.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Wasm {
    /// The path of a WebAssembly module, relative to the spec file. Only in spec files: parsing replaces it by the
    /// module's digest.
    File(String),
    /// A WebAssembly module that is stored in the fleet, identified by its digest.
    Module(ModuleDigest),
}

/// How a request is handled when a WebAssembly filter fails while processing it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilterFailure {
    /// Fail closed: if the WebAssembly filter fails, the client gets a 500 response.
    #[default]
    Closed,
    /// Fail open: if the WebAssembly filter fails, the request continues without it.
    Open,
}

impl Filter {
    /// Returns the digest of the filter's WebAssembly module, or `None` if the filter still refers to a file.
    pub fn module(&self) -> Option<ModuleDigest> {
        match self.wasm {
            Wasm::Module(digest) => Some(digest),
            Wasm::File(_) => None,
        }
    }
}

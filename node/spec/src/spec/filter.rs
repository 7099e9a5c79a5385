//! Filters: programs in WebAssembly that requests and responses pass through.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{ModuleDigest, units};

/// A filter that follows the ABI "proxy-wasm", as those of Envoy do.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    /// Name for logs and metrics, unique within the app.
    pub name: String,
    pub wasm: Wasm,
    /// Text that the module gets as its configuration. Its form is the module's business.
    pub config: String,
    /// Selects the plugin that the module has registered under this id, as Envoy's `root_id` does.
    pub root_id: String,
    /// Text that the module gets as its VM configuration.
    pub vm_config: String,
    pub fail: FilterFailure,
    /// The longest that one call into the module may take.
    #[serde(deserialize_with = "units::duration")]
    pub timeout: Duration,
    /// The most memory that the module may have in each worker, in bytes.
    #[serde(deserialize_with = "units::size")]
    pub max_memory: u64,
}

/// Where the code of a filter is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wasm {
    /// The code is in a file beside the spec. Only spec files say this: a parsed spec names the module by its digest.
    File(String),
    /// The code is a module that the fleet keeps under this digest.
    Module(ModuleDigest),
}

/// What becomes of requests whose filter fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilterFailure {
    /// Requests whose filter fails are answered with 500.
    #[default]
    Closed,
    /// Requests whose filter fails go on without it.
    Open,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            name: String::new(),
            wasm: Wasm::File(String::new()),
            config: String::new(),
            root_id: String::new(),
            vm_config: String::new(),
            fail: FilterFailure::Closed,
            timeout: Duration::from_millis(100),
            max_memory: 64 << 20,
        }
    }
}

impl Filter {
    /// The module, if a parsed spec has this filter.
    pub fn module(&self) -> Option<ModuleDigest> {
        match self.wasm {
            Wasm::Module(digest) => Some(digest),
            Wasm::File(_) => None,
        }
    }
}

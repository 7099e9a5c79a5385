//! Filters: programs in WebAssembly that requests and responses pass through.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_filter::PluginOptions;
use sha2::{Digest as _, Sha256};

/// A filter of an app: a module that follows the ABI "proxy-wasm" 0.2, as filters of Envoy do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterConfig {
    /// Name for logs and metrics, unique within the app.
    pub name: Arc<str>,
    pub module: FilterModule,
    /// What the module gets as its configuration. Its form is the module's business.
    pub settings: Bytes,
    pub failure: FilterFailure,
    /// The longest that one call into the module may take.
    pub timeout: Duration,
    /// The most memory that the module may have in each worker, in bytes.
    pub max_memory_bytes: u64,
}

/// What becomes of requests whose filter fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FilterFailure {
    /// Requests whose filter fails are answered with 500.
    #[default]
    Closed,
    /// Requests go on without the filter that has failed.
    Open,
}

/// The code of a filter, as `.wasm` files have it, and the options that it is started with. Code is compared by its digest.
#[derive(Clone)]
pub struct FilterModule {
    bytes: Bytes,
    digest: [u8; 32],
    options: PluginOptions,
}

impl FilterModule {
    pub fn new(bytes: impl Into<Bytes>) -> FilterModule {
        let bytes = bytes.into();
        let digest = Sha256::digest(&bytes).into();
        FilterModule { bytes, digest, options: PluginOptions::default() }
    }

    /// Selects the plugin that the module has registered under this id, as Envoy's `root_id` does.
    #[must_use]
    pub fn with_root_id(mut self, root_id: impl Into<String>) -> FilterModule {
        self.options.root_id = root_id.into();
        self
    }

    /// Sets what the module reads as its VM configuration, as Envoy's `vm_config.configuration` does.
    #[must_use]
    pub fn with_vm_config(mut self, vm_config: impl Into<Vec<u8>>) -> FilterModule {
        self.options.vm_config = vm_config.into();
        self
    }

    pub(crate) fn options(&self) -> &PluginOptions {
        &self.options
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether nobody else holds the code.
    pub fn is_unique(&self) -> bool {
        self.bytes.is_unique()
    }

    /// Returns the SHA-256 of the code.
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

impl PartialEq for FilterModule {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest && self.options == other.options
    }
}

impl Eq for FilterModule {}

impl fmt::Debug for FilterModule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FilterModule(")?;
        self.digest.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        // The digest of a configuration is taken from this text, so it has to show the options.
        if self.options != PluginOptions::default() {
            write!(f, ", {:?}", self.options)?;
        }
        f.write_str(")")
    }
}

//! The modules of WebAssembly filters, which requests and responses pass through.

use std::fmt;

use bytes::Bytes;
use flotilla_filter::PluginOptions;
use sha2::{Digest as _, Sha256};

/// The WebAssembly binary of a filter, and the options that it is started with. Binaries are compared by digest.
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

    /// Selects the proxy-wasm plugin that the WebAssembly module has registered under this root id, as Envoy's
    /// `root_id` does.
    #[must_use]
    pub fn with_root_id(mut self, root_id: impl Into<String>) -> FilterModule {
        self.options.root_id = root_id.into();
        self
    }

    /// Sets the VM configuration that is passed to the WebAssembly module, as Envoy's `vm_config.configuration` does.
    #[must_use]
    pub fn with_vm_config(mut self, vm_config: impl Into<Vec<u8>>) -> FilterModule {
        self.options.vm_config = vm_config.into();
        self
    }

    pub fn options(&self) -> &PluginOptions {
        &self.options
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether this is the only reference to the WebAssembly module's bytes.
    pub fn is_unique(&self) -> bool {
        self.bytes.is_unique()
    }

    /// Returns the SHA-256 digest of the WebAssembly module's bytes.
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
        if self.options != PluginOptions::default() {
            write!(f, ", {:?}", self.options)?;
        }
        f.write_str(")")
    }
}

impl std::hash::Hash for FilterModule {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.digest, &self.options).hash(state);
    }
}

//! Filters: programs in WebAssembly that requests and responses pass through.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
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

/// The code of a filter, as `.wasm` files have it. Two of them are the same if their digests are.
#[derive(Clone)]
pub struct FilterModule {
    bytes: Bytes,
    digest: [u8; 32],
}

impl FilterModule {
    pub fn new(bytes: impl Into<Bytes>) -> FilterModule {
        let bytes = bytes.into();
        let digest = Sha256::digest(&bytes).into();
        FilterModule { bytes, digest }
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
        self.digest == other.digest
    }
}

impl Eq for FilterModule {}

impl fmt::Debug for FilterModule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FilterModule(")?;
        self.digest.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str(")")
    }
}

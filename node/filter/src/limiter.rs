//! Limits the memory of a WebAssembly filter instance, and records whether the instance has reached the limit.

use wasmtime::ResourceLimiter;

/// Maximum number of entries in a WebAssembly table. The function table of a large module has tens of thousands.
const TABLE_ENTRIES_MAX: usize = 1 << 22;

pub(crate) struct Limiter {
    memory_bytes_max: usize,
    /// Whether the last attempt to grow a filter's WebAssembly memory was denied. The module then traps without
    /// reporting the cause.
    pub(crate) is_exhausted: bool,
}

impl Limiter {
    pub(crate) fn new(memory_bytes_max: usize) -> Limiter {
        Limiter { memory_bytes_max, is_exhausted: false }
    }
}

impl ResourceLimiter for Limiter {
    fn memory_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        self.is_exhausted = desired > self.memory_bytes_max;
        Ok(!self.is_exhausted)
    }

    fn table_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        Ok(desired <= TABLE_ENTRIES_MAX)
    }

    fn instances(&self) -> usize {
        1
    }

    fn memories(&self) -> usize {
        1
    }
}

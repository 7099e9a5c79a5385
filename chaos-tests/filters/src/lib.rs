//! WebAssembly filters for tests. Each one is a Cargo example of this crate, and is built as a separate module.

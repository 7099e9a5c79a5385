//! The filters are the examples of this crate. Each is built as a separate WebAssembly module.

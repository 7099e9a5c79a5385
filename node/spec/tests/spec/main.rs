//! Integration tests of the spec parser.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod diagnostics;
mod roundtrip;
mod written_defaults;

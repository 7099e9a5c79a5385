//! Integration tests of the spec parser.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod diagnostics;
mod inheritance;
mod refusals;
mod roundtrip;
mod written_defaults;

//! The app spec: parses and checks what users write.
//!
//! One set of types serves the file (TOML, YAML, JSON), the log and the API, so a new field is defined in one place. A
//! spec is sent as its canonical JSON (`AppSpec::to_json`): fields in a fixed order and without defaults, so that equal
//! specs are equal bytes on every node.
//!
//! This crate decides nothing about the fleet and opens no socket.

// What a spec is.
mod name;
mod resource;
mod spec;
mod units;
mod wasm;

// From the bytes of a file to a spec.
mod decode;
mod document;
mod encoding;
mod normalize;
mod parse;

// What is wrong with a spec, and how that is said.
mod diagnostic;
mod port_sharing;
mod secret;
mod suggestions;
mod validate;
mod warnings;

// From a spec back to text.
mod canonical;
mod display;
mod reference;
mod render;
mod serde_impls;

// For tests.
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use canonical::MalformedSpec;
pub use diagnostic::{Diagnostic, explain};
pub use document::Format;
pub use encoding::decode_text;
pub use name::{AppName, InvalidName};
pub use parse::{
    FileRead, Modules, Source, Specs, conflicts, locate_violation, parse, parse_all, parse_specs,
    parse_with_files,
};
pub use port_sharing::{ANY_HOST, HTTP3_TAKES_UDP, claims, conflict, settings_mismatch, tls_mismatch};
pub use reference::REFERENCE;
pub use render::{file_to_json, file_to_toml, file_to_yaml, to_toml, to_yaml};
pub use resource::{Reference, Resource, Usage, resources};
pub use secret::{header_secrets, mask, redact, scrub, secrets};
pub use spec::*;
pub use units::{parse_duration, parse_size};
pub use validate::{Violation, unknown_placeholders, validate};
pub use warnings::warnings;
pub use wasm::{MODULE_BYTES_MAX, MODULE_PART_BYTES_MAX, ModuleDigest, check_module};

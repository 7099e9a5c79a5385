//! The app spec: its types, parser and validation.
//!
//! One set of types serves spec files (TOML, YAML, JSON), the Raft log and the API, so a new field is defined in one
//! place. `canonical.rs` describes the two forms of JSON in which a spec is stored and sent.
//!
//! This crate makes no decisions about the fleet and opens no sockets.

// The spec types.
mod discovery;
mod name;
mod resource;
mod spec;
mod table;
pub mod template;
pub mod tls_algorithms;
mod units;
mod wasm;

// Parsing.
mod capture_groups;
mod decode;
mod document;
mod encoding;
mod inherit;
mod normalize;
mod parse;

// Validation and diagnostics.
mod certificate_hosts;
mod diagnostic;
mod effective_policy;
mod overlap;
mod pool_usage;
mod port_sharing;
mod protocols;
mod route_order;
mod secret;
mod suggestions;
mod validate;
mod warnings;

// Serialization.
mod bundle;
mod canonical;
mod display;
pub mod migration;
mod reference;
mod render;
mod serde_impls;

// For tests.
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use bundle::{BundleId, Upload};
pub use canonical::MalformedSpec;
pub(crate) use capture_groups::{TextPart, split_at_groups};
pub use diagnostic::{Diagnostic, ROUTE_ORDER, explain};
pub use discovery::{ConsulService, KubernetesPort, KubernetesService};
pub use document::{Format, parse_untyped_yaml};
pub use effective_policy::{EffectiveSetting, Level};
pub use encoding::decode_text;
pub use name::{AppName, InvalidName};
pub use parse::{FileRead, Modules, Source, Specs, conflicts, locate_violation, parse, parse_with_uploads};
pub use port_sharing::{
    ANY_HOST, HTTP3_TAKES_UDP, TRUST_MISMATCH, are_disjoint, claims, conflict, covers, handed_over,
    is_claim_prefix, port_claims, settings_mismatch, split_claim,
};
pub use reference::REFERENCE;
pub use render::{file_to_json, file_to_toml, file_to_yaml, file_with_ports, to_toml, to_yaml};
pub use resource::{Reference, Resource, SECRET_PREFIX, Usage, certificate_names, resources};
pub use route_order::Bypass;
pub use secret::{header_secrets, mask, redact, scrub, secrets};
pub use spec::*;
pub use units::{parse_duration, parse_size};
pub use validate::{Violation, open_guards, validate, validate_trust};
pub use warnings::warnings;
pub use wasm::{MODULE_BYTES_MAX, MODULE_PART_BYTES_MAX, ModuleDigest, check_module};

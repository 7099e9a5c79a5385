//! The canonical form of an app spec, in which it is stored and sent: JSON with fields in declaration order and without
//! default values.

use crate::{AppSpec, mask, normalize};

/// The JSON could not be parsed as an app spec. Private keys and password hashes are masked in the message.
#[derive(Debug, thiserror::Error)]
#[error("not an app spec: {0}")]
pub struct MalformedSpec(String);

impl From<serde_json::Error> for MalformedSpec {
    fn from(error: serde_json::Error) -> MalformedSpec {
        MalformedSpec(mask(&error.to_string()).into_owned())
    }
}

impl AppSpec {
    /// Serializes the app spec as canonical JSON. Equal specs serialize to identical bytes.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("string keys and plain values always serialize to JSON")
    }

    /// Parses an app spec from canonical JSON. This checks only structure and types; `validate` does the semantic
    /// checks.
    pub fn from_json(bytes: &[u8]) -> Result<Self, MalformedSpec> {
        let mut spec = serde_json::from_slice(bytes)?;
        normalize::apply_listener_defaults(&mut spec);
        Ok(spec)
    }
}

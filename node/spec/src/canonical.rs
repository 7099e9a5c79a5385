//! The canonical form, in which specs are stored and sent: JSON with fields in declaration order and without defaults.

use crate::{AppSpec, mask, normalize};

/// The text is not a spec. The message repeats no secret.
#[derive(Debug, thiserror::Error)]
#[error("not an app spec: {0}")]
pub struct MalformedSpec(String);

impl From<serde_json::Error> for MalformedSpec {
    fn from(error: serde_json::Error) -> MalformedSpec {
        MalformedSpec(mask(&error.to_string()).into_owned())
    }
}

impl AppSpec {
    /// Returns the canonical form. Equal specs are equal bytes.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("string keys and plain values are always JSON")
    }

    /// Parses the canonical form. This checks only the shape; `validate` checks what the values mean together.
    pub fn from_json(bytes: &[u8]) -> Result<Self, MalformedSpec> {
        let mut spec = serde_json::from_slice(bytes)?;
        normalize::apply_listener_defaults(&mut spec);
        Ok(spec)
    }
}

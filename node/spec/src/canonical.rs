//! The two forms of an app spec in JSON. Both have the fields in declaration order and without default values, so equal
//! specs serialize to identical bytes.
//!
//! The stored form, which the digest covers, has complete tables: a pool's `check` is all that applies to that pool. The
//! API uses the written form, as files do, in which such a table has only what differs from the app's.

use crate::{AppSpec, Format, Override, document::Node, inherit, mask, migration, parse};

/// The text could not be parsed as an app spec. Private keys and password hashes are masked in the message.
#[derive(Debug, thiserror::Error)]
#[error("not an app spec: {0}")]
pub struct MalformedSpec(String);

impl MalformedSpec {
    fn new(reason: impl ToString) -> Self {
        Self(mask(&reason.to_string()).into_owned())
    }
}

impl AppSpec {
    /// Serializes the spec in the written form.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(&self.to_document())
            .expect("string keys and plain values always serialize to JSON")
    }

    /// Parses the written form. This checks only structure and types; `validate` does the semantic checks.
    pub fn from_json(bytes: &[u8]) -> Result<Self, MalformedSpec> {
        Self::from_text(str::from_utf8(bytes).map_err(MalformedSpec::new)?, Format::Json)
    }

    /// Like [`Self::from_json`], for a file of any format with one app.
    pub fn from_text(text: &str, format: Format) -> Result<Self, MalformedSpec> {
        parse::decode_one(text, format).map_err(MalformedSpec::new)
    }

    pub fn to_stored(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("string keys and plain values always serialize to JSON")
    }

    /// Reads the stored form, exactly as it is.
    pub fn from_stored(bytes: &[u8]) -> Result<Self, MalformedSpec> {
        serde_json::from_slice(bytes).map_err(MalformedSpec::new)
    }

    /// Returns the written form.
    pub(crate) fn to_document(&self) -> Node {
        let mut spec = self.clone();
        for route in &mut spec.route {
            if let Override::Set(cache) = &mut route.cache {
                cache.inherit_key(self.cache.as_ref());
            }
        }
        migration::inherit_close_sessions(&mut spec);
        let mut document = Node::from_json(&spec.to_stored());
        inherit::omit_inherited(&mut document);
        migration::rename_stored_keys(&mut document);
        document
    }
}

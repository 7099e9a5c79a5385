//! Parses a JSON Web Key Set (RFC 7517 §5), and selects the keys for a token.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Jwt, SignatureError,
    key::{Key, Origin, is_for_signatures},
};

/// Maximum number of keys that are tried for one token. The key sets of large identity providers have about a dozen.
const CANDIDATE_KEYS_MAX: usize = 16;

/// The usable keys of a JSON Web Key Set (JWKS).
#[derive(Default)]
pub struct KeySet {
    by_id: BTreeMap<Option<String>, Vec<Key>>,
    /// The keys that were skipped as unusable, each with the reason.
    pub skipped: Vec<String>,
    faults: Vec<String>,
}

impl KeySet {
    /// Parses a JWKS or a single JWK. The result may be empty. Errors never quote the content, because it may
    /// contain secrets.
    pub fn parse(json: &[u8]) -> Result<KeySet, String> {
        let document: Value = serde_json::from_slice(json).map_err(|error| {
            format!("invalid JWKS (RFC 7517): JSON error at line {}, column {}", error.line(), error.column())
        })?;
        KeySet::from_document(&document, Origin::Configured)
    }

    /// Whether the set has no usable key.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the skipped keys, except those for encryption, which many providers publish in the same set.
    pub fn faults(&self) -> impl Iterator<Item = &String> {
        self.faults.iter()
    }

    /// Verifies the signature of a token with the keys that have its key ID, or else with those that have none. If the
    /// token has no key ID, all keys for its algorithm are tried.
    pub fn verify(&self, jwt: &Jwt<'_>) -> Result<(), SignatureError> {
        let is_known = jwt.header.kid.is_none() || self.by_id.contains_key(&jwt.header.kid);
        let unnamed = self.by_id.get(&None).filter(|_| !is_known).into_iter().flatten();
        let candidates = self.matching(jwt).chain(unnamed.filter(|key| key.algorithm == jwt.algorithm()));
        match candidates.take(CANDIDATE_KEYS_MAX).any(|key| key.has_signed(jwt)) {
            true => Ok(()),
            false if is_known && jwt.header.kid.is_some() => Err(SignatureError::Invalid),
            false => Err(SignatureError::UnknownKey),
        }
    }

    /// Reads the key set that an OpenID provider publishes.
    pub(crate) fn of_provider(document: &Value) -> Result<KeySet, String> {
        KeySet::from_document(document, Origin::Provider)
    }

    /// Returns a set for the `HS` algorithms. It verifies nothing if the secret is empty.
    pub(crate) fn of_secret(secret: &str) -> KeySet {
        let keys = Key::from_secret(secret.as_bytes()).unwrap_or_default();
        KeySet { by_id: [(None, keys)].into(), ..KeySet::default() }
    }

    /// Counts the keys that are meant for a token's algorithm, and have its key ID if it has one.
    pub(crate) fn count_matching(&self, jwt: &Jwt<'_>) -> usize {
        self.matching(jwt).count()
    }

    fn matching(&self, jwt: &Jwt<'_>) -> impl Iterator<Item = &Key> {
        let groups = match &jwt.header.kid {
            id @ Some(_) => self.by_id.range::<Option<String>, _>(id..=id),
            None => self.by_id.range::<Option<String>, _>(..),
        };
        groups.flat_map(|(_, keys)| keys).filter(move |key| key.algorithm == jwt.algorithm())
    }

    fn from_document(document: &Value, origin: Origin) -> Result<KeySet, String> {
        let jwks = match document.get("keys") {
            Some(Value::Array(keys)) => keys.as_slice(),
            None if document.get("kty").is_some() => std::slice::from_ref(document),
            Some(_) | None => return Err("invalid JWKS (RFC 7517): missing `keys` array".to_owned()),
        };
        let mut set = KeySet::default();
        for (index, jwk) in jwks.iter().enumerate() {
            let id = jwk["kid"].as_str();
            let has_valid_id = id.is_some() || jwk["kid"].is_null();
            let keys =
                if has_valid_id { Key::from_jwk(jwk, origin) } else { Err("its `kid` is not a string") };
            match keys {
                Ok(keys) => set.by_id.entry(id.map(str::to_owned)).or_default().extend(keys),
                Err(reason) => {
                    let name = id.map(|id| format!(" `{}`", id.escape_debug())).unwrap_or_default();
                    let skipped = format!("key {}{name}: {reason}", index + 1);
                    if !has_valid_id || is_for_signatures(jwk, origin) {
                        set.faults.push(skipped.clone());
                    }
                    set.skipped.push(skipped);
                }
            }
        }
        Ok(set)
    }
}

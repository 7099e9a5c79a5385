//! Decides which algorithms and keys may sign the tokens of an OpenID provider (OpenID Connect Core §10.1).

use super::Metadata;
use crate::jwt::{Jwt, KeySet};

/// The algorithms whose key is the client secret.
const MAC_ALGORITHMS: [&str; 3] = ["HS256", "HS384", "HS512"];

impl Metadata {
    /// Verifies a signature with one of the provider's keys, or with the client secret if it is a MAC.
    pub(super) fn verify_signature(&self, jwt: &Jwt<'_>, client_secret: &str) -> Result<(), &'static str> {
        if !self.lists_algorithm(jwt.algorithm()) {
            return Err("the provider does not list the signature algorithm");
        }
        let result = match MAC_ALGORITHMS.contains(&jwt.algorithm()) {
            true => KeySet::of_secret(client_secret).verify(jwt),
            false if self.keys.count_matching(jwt) == 0 => return Err("no key of the provider matches"),
            false => self.keys.verify(jwt),
        };
        result.map_err(|_| "the signature is invalid")
    }

    /// Whether the provider may sign with the client secret, for which it needs no key set.
    pub(super) fn lists_mac(&self) -> bool {
        MAC_ALGORITHMS.iter().any(|algorithm| self.lists_algorithm(algorithm))
    }

    fn lists_algorithm(&self, algorithm: &str) -> bool {
        let listed = self.id_token_signing_alg_values_supported.as_deref().unwrap_or_default();
        // Every provider must support RS256 (Discovery 1.0 §3).
        listed.iter().any(|listed| listed == algorithm) || listed.is_empty() && algorithm == "RS256"
    }
}

#[cfg(test)]
pub(super) mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
    use serde_json::{Value, json};

    use super::*;
    use crate::jwt::{
        decode_lenient,
        tests::{SECRET, example, sign},
    };

    pub(crate) fn discovery_document(algorithms: &[&str]) -> Value {
        json!({ "issuer": "https://id.example", "authorization_endpoint": "https://id.example/auth?tenant=1",
            "token_endpoint": "https://id.example/token", "jwks_uri": "https://id.example/keys",
            "id_token_signing_alg_values_supported": algorithms })
    }

    pub(crate) fn metadata(algorithms: &[&str], keys: &[Value]) -> Metadata {
        let mut metadata: Metadata = serde_json::from_value(discovery_document(algorithms)).unwrap();
        metadata.keys = KeySet::of_provider(&json!({ "keys": keys })).unwrap();
        metadata
    }

    fn check(token: &str, listed: &str, keys: &[Value]) -> Result<(), &'static str> {
        metadata(&[listed], keys).verify_signature(&Jwt::parse(token).or(Err("malformed"))?, SECRET)
    }

    #[test]
    fn each_algorithm_accepts_a_token_only_with_its_own_payload_and_signature() {
        let names =
            "HS256 HS384 HS512 RS256 RS256-1024 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA";
        for name in names.split(' ') {
            let ((token, key), algorithm) = (example(name), &name[..5]);
            let keys = [key];
            assert_eq!(check(&token, algorithm, &keys), Ok(()), "{name}");
            let [header, payload, signature] = token.split('.').collect::<Vec<_>>()[..] else { panic!() };
            for forged in [format!("{header}.e30.{signature}"), format!("{header}.{payload}.")] {
                assert_eq!(check(&forged, algorithm, &keys), Err("the signature is invalid"), "{name}");
            }
        }
    }

    #[test]
    fn a_key_must_be_meant_for_the_token() {
        let (no_match, invalid) = (Err("no key of the provider matches"), Err("the signature is invalid"));
        let padded = [vec![0], decode_lenient(example("RS256").1["n"].as_str().unwrap()).unwrap()].concat();
        for (name, field, value, expected) in [
            ("RS256", "use", json!("sig"), Ok(())),
            ("RS256", "alg", json!("RS256"), Ok(())),
            ("RS256", "x5c", json!(7), Ok(())),
            ("RS256", "n", json!(URL_SAFE_NO_PAD.encode(padded)), Ok(())),
            ("RS256", "use", json!("enc"), no_match),
            ("RS256", "alg", json!("PS256"), no_match),
            ("RS256", "kid", json!("other"), no_match),
            ("RS256", "kid", json!(null), no_match),
            ("RS256", "kty", json!("EC"), no_match),
            ("RS256", "n", example("RS256-1024").1["n"].clone(), invalid),
            ("RS256", "n", json!(null), no_match),
            ("ES256", "crv", json!("secp256k1"), no_match),
            ("ES384", "crv", json!("P-256"), no_match),
            ("EdDSA", "crv", json!("X25519"), no_match),
        ] {
            let (token, mut key) = example(name);
            key[field] = value;
            assert_eq!(check(&token, name, &[json!("not a key"), key.clone()]), expected, "{key}");
        }
    }

    #[test]
    fn a_signature_needs_the_right_key_and_an_algorithm_that_the_provider_lists() {
        let unlisted = Err("the provider does not list the signature algorithm");
        let unsupported = Err("no key of the provider matches");
        let keys = [example("RS256").1, json!({ "kty": "oct", "k": URL_SAFE_NO_PAD.encode("published") })];
        for (listed, header, secret, expected) in [
            ("HS256", json!({ "alg": "HS256" }), SECRET, Ok(())),
            ("HS256", json!({ "alg": "HS256" }), "other", Err("the signature is invalid")),
            ("HS256", json!({ "alg": "HS256" }), "published", Err("the signature is invalid")),
            ("RS256", json!({ "alg": "RS256" }), SECRET, Err("the signature is invalid")),
            ("RS256", json!({ "alg": "HS256" }), SECRET, unlisted),
            ("HS256", json!({}), SECRET, Err("malformed")),
            ("none", json!({ "alg": "none" }), SECRET, unsupported),
            ("RSA-OAEP", json!({ "alg": "RSA-OAEP" }), SECRET, unsupported),
            ("HS256", json!({ "alg": "HS256", "crit": ["b64"] }), SECRET, Err("malformed")),
        ] {
            assert_eq!(
                check(&sign(&header, &json!({}), secret), listed, &keys),
                expected,
                "{header} {secret}"
            );
        }
        let token = sign(&json!({ "alg": "HS256" }), &json!({}), "");
        assert!(metadata(&["HS256"], &[]).verify_signature(&Jwt::parse(&token).unwrap(), "").is_err());
    }
}

//! Turns a JSON Web Key (RFC 7517 §4, RFC 7518 §6) into a verifier for each algorithm that it may be used with.

use aws_lc_rs::{
    hmac,
    signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm},
};
use serde_json::Value;

use super::{Jwt, decode_lenient};

/// Minimum length of the modulus of a configured RSA key (RFC 7518 §3.3). A shorter key is skipped.
const MODULUS_BYTES_MIN: usize = 2048 / 8;

const UNKNOWN: &str = "its kind, curve or algorithm is unknown, or a required parameter is missing";
const MALFORMED: &str = "its key material is malformed";

/// A key that is bound to one algorithm, so that a token cannot choose how it is used (RFC 8725 §3.1).
pub(super) struct Key {
    pub(super) algorithm: &'static str,
    verifier: Verifier,
}

enum Verifier {
    Mac(Box<hmac::Key>),
    Public(ParsedPublicKey),
}

/// Where a key comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// A key set that the operator has named, which may hold secrets.
    Configured,
    /// The public key set of an OpenID provider. The size of its keys is the provider's choice.
    Provider,
}

impl Key {
    /// Returns at least one key, or why the JWK is unusable.
    pub(super) fn from_jwk(jwk: &Value, origin: Origin) -> Result<Vec<Key>, &'static str> {
        if !is_for_signatures(jwk, origin) {
            return Err("it is not for signatures");
        }
        let mut keys = match (jwk["kty"].as_str().ok_or(UNKNOWN)?, jwk["crv"].as_str()) {
            ("RSA", _) => rsa(jwk, origin)?,
            ("EC", Some("P-256")) => curve("ES256", &signature::ECDSA_P256_SHA256_FIXED, &point(jwk, 32)?)?,
            ("EC", Some("P-384")) => curve("ES384", &signature::ECDSA_P384_SHA384_FIXED, &point(jwk, 48)?)?,
            ("EC", Some("P-521")) => curve("ES512", &signature::ECDSA_P521_SHA512_FIXED, &point(jwk, 66)?)?,
            ("OKP", Some("Ed25519")) => curve("EdDSA", &signature::ED25519, &bytes(jwk, "x")?)?,
            ("oct", _) if origin == Origin::Configured => Key::from_secret(&bytes(jwk, "k")?)?,
            _ => return Err(UNKNOWN),
        };
        keys.retain(|key| jwk["alg"].is_null() || jwk["alg"] == key.algorithm);
        if keys.is_empty() {
            return Err("its algorithm is not a signature algorithm for this key type");
        }
        Ok(keys)
    }

    pub(super) fn from_secret(secret: &[u8]) -> Result<Vec<Key>, &'static str> {
        // Anyone can compute a MAC with an empty key.
        if secret.is_empty() {
            return Err("its secret is empty");
        }
        let key = |(algorithm, hash)| Key {
            algorithm,
            verifier: Verifier::Mac(hmac::Key::new(hash, secret).into()),
        };
        Ok([("HS256", hmac::HMAC_SHA256), ("HS384", hmac::HMAC_SHA384), ("HS512", hmac::HMAC_SHA512)]
            .map(key)
            .into())
    }

    pub(super) fn has_signed(&self, jwt: &Jwt<'_>) -> bool {
        let message = jwt.signing_input.as_bytes();
        match &self.verifier {
            Verifier::Mac(key) => hmac::verify(key, message, &jwt.signature).is_ok(),
            Verifier::Public(key) => key.verify_sig(message, &jwt.signature).is_ok(),
        }
    }
}

/// RFC 7517 §4.2 and §4.3.
pub(super) fn is_for_signatures(jwk: &Value, origin: Origin) -> bool {
    let (usage, operations) = (&jwk["use"], &jwk["key_ops"]);
    let allows = |name: &str| operations.as_array().is_some_and(|all| all.iter().any(|one| one == name));
    match origin {
        // A use may have another name, such as `jwt-svid` in a SPIFFE bundle.
        Origin::Configured => usage != "enc" && (operations.is_null() || allows("verify") || allows("sign")),
        Origin::Provider => usage.is_null() || usage == "sig",
    }
}

fn rsa(jwk: &Value, origin: Origin) -> Result<Vec<Key>, &'static str> {
    let components = RsaPublicKeyComponents { n: integer(jwk, "n")?, e: integer(jwk, "e")? };
    if origin == Origin::Configured && components.n.len() < MODULUS_BYTES_MIN {
        return Err("it is shorter than 2048 bits");
    }
    let algorithms = [
        ("RS256", &signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY),
        ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", &signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY),
        ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
        ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
        ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
    ];
    let key = |(algorithm, parameters)| {
        let key = components.to_parsed_public_key(parameters).map_err(|_| MALFORMED)?;
        Ok(Key { algorithm, verifier: Verifier::Public(key) })
    };
    algorithms.into_iter().map(key).collect()
}

fn curve(
    algorithm: &'static str,
    parameters: &'static dyn VerificationAlgorithm,
    point: &[u8],
) -> Result<Vec<Key>, &'static str> {
    let key = ParsedPublicKey::new(parameters, point).map_err(|_| MALFORMED)?;
    Ok(vec![Key { algorithm, verifier: Verifier::Public(key) }])
}

/// Returns an uncompressed point. Some issuers omit the leading zeros of a coordinate, of which P-521 often has one.
fn point(jwk: &Value, coordinate_bytes: usize) -> Result<Vec<u8>, &'static str> {
    let pad = |digits: Vec<u8>| [vec![0; coordinate_bytes.saturating_sub(digits.len())], digits].concat();
    Ok([vec![4], pad(integer(jwk, "x")?), pad(integer(jwk, "y")?)].concat())
}

/// Some issuers pad integers with a zero, which the verifier rejects (RFC 7518 §6.3.1.1).
fn integer(jwk: &Value, name: &str) -> Result<Vec<u8>, &'static str> {
    Ok(bytes(jwk, name)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

fn bytes(jwk: &Value, name: &str) -> Result<Vec<u8>, &'static str> {
    decode_lenient(jwk[name].as_str().ok_or(UNKNOWN)?).ok_or(MALFORMED)
}

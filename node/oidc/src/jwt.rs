//! Parses JSON Web Tokens and verifies their signatures (RFC 7515, RFC 7518 §3), for bearer tokens, ID tokens and logout
//! tokens. The caller decides which algorithms, types and claims it accepts. Performs no I/O.

use base64::{
    Engine as _, alphabet,
    engine::{
        GeneralPurpose,
        general_purpose::{NO_PAD, URL_SAFE_NO_PAD},
    },
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, IgnoredAny},
};

mod key;
mod key_set;

pub use key_set::KeySet;

/// A JWT in compact serialization. Nothing in it can be trusted until [`KeySet::verify`] has succeeded.
pub struct Jwt<'a> {
    header: Header,
    payload: Vec<u8>,
    signing_input: &'a str,
    signature: Vec<u8>,
}

/// Why a token cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    Malformed,
    /// The header has an extension that a recipient must understand. None is supported (RFC 7515 §4.1.11).
    Critical,
}

/// Why the signature of a token was not verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureError {
    /// The key set lacks the key that the token names, or the token names none. A newer set may have it.
    UnknownKey,
    Invalid,
}

/// The parameters of a JOSE header that are in use. A repeated one is an error (RFC 7515 §4).
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    typ: Option<String>,
    cty: Option<String>,
    #[serde(default, deserialize_with = "is_present")]
    crit: bool,
    /// Whether the payload is base64url-encoded, as that of a JWT must be (RFC 7797 §7).
    b64: Option<bool>,
}

impl<'a> Jwt<'a> {
    /// Parses a token. Its base64url must be canonical, so that a client cannot respell a token.
    pub fn parse(token: &'a str) -> Result<Self, ParseError> {
        Self::parse_with(token, |part| URL_SAFE_NO_PAD.decode(part).ok())
    }

    /// Parses a token of an OpenID provider, which may be padded.
    pub(crate) fn parse_lenient(token: &'a str) -> Result<Self, ParseError> {
        Self::parse_with(token, decode_lenient)
    }

    /// Returns the `alg` parameter, such as `RS256`.
    pub fn algorithm(&self) -> &str {
        &self.header.alg
    }

    /// Returns the `typ` parameter in lower case, and without the optional `application/` (RFC 7515 §4.1.9).
    pub fn media_type(&self) -> Option<String> {
        let name = self.header.typ.as_ref()?.to_ascii_lowercase();
        Some(name.strip_prefix("application/").map(str::to_owned).unwrap_or(name))
    }

    /// Parses the payload; `None` unless it is a JSON object of this type.
    pub fn claims<T: DeserializeOwned>(&self) -> Option<T> {
        parse_object(&self.payload)
    }

    /// Whether the header declares a payload other than claims (RFC 7519 §5.2).
    pub(crate) fn is_nested(&self) -> bool {
        self.header.cty.is_some()
    }

    fn parse_with(token: &'a str, decode: fn(&str) -> Option<Vec<u8>>) -> Result<Self, ParseError> {
        let parse = || {
            let (signing_input, signature) = token.rsplit_once('.')?;
            let (header, payload) = signing_input.split_once('.')?;
            let header = parse_object(&decode(header)?)?;
            Some(Jwt { header, payload: decode(payload)?, signing_input, signature: decode(signature)? })
        };
        let jwt = parse().ok_or(ParseError::Malformed)?;
        if jwt.header.crit || jwt.header.b64 == Some(false) { Err(ParseError::Critical) } else { Ok(jwt) }
    }
}

/// Decodes base64url that may have padding or trailing bits.
pub(crate) fn decode_lenient(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&alphabet::URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.trim_end_matches('=')).ok()
}

fn parse_object<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    // Serde also reads a struct from an array.
    serde_json::from_slice(json).ok().filter(|_| json.trim_ascii_start().starts_with(b"{"))
}

/// Reads a member with any value, even `null`, as `true`.
fn is_present<'de, D: Deserializer<'de>>(member: D) -> Result<bool, D::Error> {
    IgnoredAny::deserialize(member).map(|_| true)
}

#[cfg(test)]
pub(crate) mod tests;

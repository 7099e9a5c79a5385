//! Verifies an ID token (OpenID Connect Core §3.1.3.7). Claims that are not in use are ignored, whatever their type.
//! Performs no I/O.

use serde_json::Value;

use super::{LEEWAY_SECONDS, Metadata};
use crate::{
    Settings,
    jwt::{Jwt, ParseError},
    session::{Claims, audiences, seconds},
};

/// The claims of a verified ID token that the caller must compare with those of the login or session.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct IdToken {
    pub(super) subject: String,
    pub(super) nonce: Option<String>,
}

/// Why an ID token was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The provider's response cannot be parsed, which says nothing about the user.
    Malformed(&'static str),
    /// The signature was not verified. It may be with newer keys.
    Signature(&'static str),
    /// The token is not valid for this client at this time.
    Invalid(&'static str),
}

pub(super) fn verify(
    token: &str,
    metadata: &Metadata,
    settings: &Settings,
    client_secret: &str,
    now: u64,
) -> Result<IdToken, Rejection> {
    let unsupported = Rejection::Invalid("its header has an unsupported `typ`, `cty` or `crit`");
    let jwt = Jwt::parse_lenient(token).map_err(|error| match error {
        ParseError::Malformed => Rejection::Malformed("it is not a signed JWT"),
        ParseError::Critical => unsupported,
    })?;
    let claims: Claims = jwt.claims().ok_or(Rejection::Malformed("its payload is not a JSON object"))?;
    let claim = |name: &str| claims.get(name).unwrap_or(&Value::Null);
    let subject = claim("sub").as_str().ok_or(Rejection::Malformed("`sub` is not a string"))?;
    let expires = seconds(&claims, "exp").ok_or(Rejection::Malformed("`exp` is not a time"))?;
    seconds(&claims, "iat").ok_or(Rejection::Malformed("`iat` is not a time"))?;
    // An access token or a logout token may have the same claims, and differ only in its type (RFC 8725 §3.11).
    if jwt.is_nested() || !matches!(jwt.media_type().as_deref(), None | Some("jwt" | "jose")) {
        return Err(unsupported);
    }
    if !metadata.has_issued(&claims) {
        return Err(Rejection::Invalid("`iss` is not the configured issuer"));
    }
    let audiences = audiences(&claims);
    if !audiences.iter().any(|audience| *audience == settings.client_id) {
        return Err(Rejection::Invalid("`aud` does not include this client"));
    }
    // Core §10.1.
    if metadata.keys.count_matching(&jwt) > 1 {
        return Err(Rejection::Signature("several keys of the provider match"));
    }
    metadata.verify_signature(&jwt, client_secret).map_err(Rejection::Signature)?;
    if expires.saturating_add(LEEWAY_SECONDS) <= now {
        return Err(Rejection::Invalid("it has expired"));
    }
    if seconds(&claims, "nbf").is_some_and(|start| start > now + LEEWAY_SECONDS) {
        return Err(Rejection::Invalid("it is not valid yet"));
    }
    let is_for_this_client = match claim("azp") {
        Value::Null => audiences.len() == 1,
        party => *party == settings.client_id,
    };
    if !is_for_this_client {
        return Err(Rejection::Invalid("its `azp` claim is not this client"));
    }
    Ok(IdToken { subject: subject.to_owned(), nonce: claim("nonce").as_str().map(str::to_owned) })
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::{Rejection::*, *};
    use crate::{
        jwt::tests::{SECRET, example, sign},
        provider::signature::tests::metadata,
        seal::tests::settings,
    };

    pub(crate) fn claims() -> Value {
        json!({ "iss": "https://id.example", "aud": "client", "sub": "ann", "iat": 900, "exp": 1_000, "nonce": "n" })
    }

    fn check(header: &Value, claims: &Value) -> Result<(), Rejection> {
        verify(&sign(header, claims, SECRET), &metadata(&["HS256"], &[]), &settings(), SECRET, 1_000)
            .map(drop)
    }

    #[test]
    fn only_a_current_token_for_this_client_is_accepted() {
        let wrong_issuer = Err(Invalid("`iss` is not the configured issuer"));
        let wrong_audience = Err(Invalid("`aud` does not include this client"));
        let wrong_party = Err(Invalid("its `azp` claim is not this client"));
        for (changes, expected) in [
            (json!({ "aud": ["client"] }), Ok(())),
            (json!({ "aud": ["other", "client"], "azp": "client" }), Ok(())),
            (json!({ "exp": 941.5 }), Ok(())),
            (json!({ "exp": "1970-01-01T01:16:40+01:00", "iat": "1970-01-01T00:15:00Z" }), Ok(())),
            (json!({ "email_verified": 0 }), Ok(())),
            (json!({ "amr": "pwd", "address": "here", "updated_at": true, "locale": 7 }), Ok(())),
            (json!({ "iss": "https://id.example/" }), wrong_issuer),
            (json!({ "iss": null }), wrong_issuer),
            (json!({ "aud": "other" }), wrong_audience),
            (json!({ "aud": [], "azp": "client" }), wrong_audience),
            (json!({ "aud": null }), wrong_audience),
            (json!({ "aud": ["other", "client"] }), wrong_party),
            (json!({ "azp": "other" }), wrong_party),
            (json!({ "azp": ["client"] }), wrong_party),
            (json!({ "exp": 940 }), Err(Invalid("it has expired"))),
            (json!({ "exp": "1970-01-01T00:15:40Z" }), Err(Invalid("it has expired"))),
            (json!({ "exp": null }), Err(Malformed("`exp` is not a time"))),
            (json!({ "exp": "never" }), Err(Malformed("`exp` is not a time"))),
            (json!({ "iat": null }), Err(Malformed("`iat` is not a time"))),
            (json!({ "sub": null }), Err(Malformed("`sub` is not a string"))),
            (json!({ "sub": 7 }), Err(Malformed("`sub` is not a string"))),
            (json!({ "nbf": 1_060 }), Ok(())),
            (json!({ "nbf": 1_061 }), Err(Invalid("it is not valid yet"))),
        ] {
            let mut claims = claims();
            claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            assert_eq!(check(&json!({ "alg": "HS256" }), &claims), expected, "{changes}");
        }
    }

    #[test]
    fn a_token_of_another_type_is_rejected() {
        let unsupported = Err(Invalid("its header has an unsupported `typ`, `cty` or `crit`"));
        for (name, value, expected) in [
            ("typ", json!("JWT"), Ok(())),
            ("typ", json!("Application/JOSE"), Ok(())),
            ("typ", json!("at+jwt"), unsupported),
            ("typ", json!("logout+jwt"), unsupported),
            ("typ", json!(1), Err(Malformed("it is not a signed JWT"))),
            ("cty", json!("JWT"), unsupported),
            ("crit", json!(["exp"]), unsupported),
        ] {
            assert_eq!(
                check(&json!({ "alg": "HS256", name: value }), &claims()),
                expected,
                "{name}: {value}"
            );
        }
    }

    #[test]
    fn exactly_one_key_must_match() {
        let (token, key) = example("ES256");
        for (keys, expected) in [
            (vec![key.clone()], Ok(IdToken { subject: "ann".to_owned(), nonce: Some("n".to_owned()) })),
            (vec![], Err(Signature("no key of the provider matches"))),
            (vec![key.clone(), key], Err(Signature("several keys of the provider match"))),
        ] {
            assert_eq!(verify(&token, &metadata(&["ES256"], &keys), &settings(), SECRET, 1_000), expected);
        }
    }
}

//! Finds the bearer token of a request, and checks its type, algorithm and claims (RFC 7519). Its signature is verified
//! by [`flotilla_oidc::jwt`].

use flotilla_http::head::{Head, protected::is_same_variable};
use flotilla_oidc::jwt::{Jwt, KeySet, ParseError, SignatureError};
use serde::Deserialize;

/// Maximum length of a bearer token, in bytes. RFC 6750 sets no limit; a whole request head may have 64 KiB.
const TOKEN_BYTES_MAX: usize = 16 * 1024;
/// JWT `typ` values that identify tokens other than access tokens. Such tokens must be rejected by type, because an
/// issuer may sign them with the same keys as its access tokens (RFC 8725 §3.11).
const NON_ACCESS_TYPES: [&str; 8] = [
    "dpop+jwt",
    "entity-statement+jwt",
    "kb+jwt",
    "logout+jwt",
    "oauth-authz-req+jwt",
    "secevent+jwt",
    "statuslist+jwt",
    "token-introspection+jwt",
];

/// Why a JWT is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JwtError {
    /// The request carries no JWT.
    Missing,
    Malformed,
    Algorithm,
    /// The JWT is rejected because it has critical header parameters (`crit`), which a recipient must understand, and
    /// none are supported (RFC 7515 §4.1.11).
    Critical,
    /// The JWT's `typ` header shows that it is not an access token.
    Type,
    /// The token's signing key is not in the cached JWKS. A refreshed JWKS may have it.
    UnknownKey,
    Signature,
    Expired,
    NotYetValid,
    Issuer,
    Audience,
}

#[derive(Debug, Deserialize)]
struct Claims {
    iss: Option<String>,
    #[serde(default)]
    aud: Audience,
    exp: Option<f64>,
    nbf: Option<f64>,
    #[serde(default)]
    events: serde_json::Value,
}

/// The `aud` claim of a JWT, which names its intended recipients: one name, or a list (RFC 7519 §4.1.3).
#[derive(Debug, Default, Deserialize)]
#[serde(untagged)]
enum Audience {
    #[default]
    Nobody,
    One(String),
    Many(Vec<String>),
}

/// Extracts the token from a header value: the part after `Bearer`, or the whole value of a header other than
/// `Authorization`.
pub(crate) fn extract_token<'a>(header_name: &str, value: &'a [u8]) -> Option<&'a str> {
    let value = std::str::from_utf8(value).ok()?;
    match value.split_at_checked(7) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer ") => Some(token.trim()),
        _ if header_name.eq_ignore_ascii_case("authorization") => None,
        _ => Some(value),
    }
}

/// Verifies a JWT's signature and claims at `now`, in seconds since the Unix epoch.
pub(crate) fn verify_token(
    token: &str,
    keys: &KeySet,
    config: &flotilla_spec::Jwt,
    now: f64,
) -> Result<(), JwtError> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(JwtError::Malformed);
    }
    let jwt = Jwt::parse(token).map_err(|error| match error {
        ParseError::Malformed => JwtError::Malformed,
        ParseError::Critical => JwtError::Critical,
    })?;
    if jwt.media_type().is_some_and(|name| NON_ACCESS_TYPES.contains(&name.as_str())) {
        return Err(JwtError::Type);
    }
    if !config.algorithms.iter().any(|algorithm| algorithm.name() == jwt.algorithm()) {
        return Err(JwtError::Algorithm);
    }
    let claims = || check_claims(&jwt.claims().ok_or(JwtError::Malformed)?, config, now);
    match keys.verify(&jwt) {
        Ok(()) => claims(),
        // Fetches are rate-limited, so none is spent on a token that no key would make valid.
        Err(SignatureError::UnknownKey) => claims().and(Err(JwtError::UnknownKey)),
        Err(SignatureError::Invalid) => Err(JwtError::Signature),
    }
}

/// Returns the JWTs that a request may carry in cookies: the non-empty values of all cookies with this name (RFC 6265
/// §4.2.1), or with one that a target may read as the same: to PHP, `auth.token` is `auth_token`.
pub(crate) fn cookie_tokens<'a>(request: &'a Head, name: &'a str) -> impl Iterator<Item = String> + 'a {
    request.all_cookies().filter(move |(other, _)| is_same_variable(other, name.as_bytes())).filter_map(
        |(_, value)| {
            let value = String::from_utf8_lossy(value);
            Some(value.trim_matches('"').to_owned()).filter(|value| !value.is_empty())
        },
    )
}

/// Validates the claims of a JWT (RFC 7519 §4.1). A token without `exp` is rejected, because it could never be revoked.
fn check_claims(claims: &Claims, config: &flotilla_spec::Jwt, now: f64) -> Result<(), JwtError> {
    // A logout token need not have a `typ` (Back-Channel Logout 1.0 §2.4).
    if claims.events.get("http://schemas.openid.net/event/backchannel-logout").is_some() {
        return Err(JwtError::Type);
    }
    let leeway = config.leeway.as_secs_f64();
    if claims.exp.is_none_or(|exp| now >= exp + leeway) {
        return Err(JwtError::Expired);
    }
    if claims.nbf.is_some_and(|nbf| now < nbf - leeway) {
        return Err(JwtError::NotYetValid);
    }
    if config.issuer.as_ref().is_some_and(|expected| claims.iss.as_ref() != Some(expected)) {
        return Err(JwtError::Issuer);
    }
    let is_for = |expected: &String| match &claims.aud {
        Audience::Nobody => false,
        Audience::One(one) => one == expected,
        Audience::Many(many) => many.contains(expected),
    };
    if !config.audience.is_empty() && !config.audience.iter().any(is_for) {
        return Err(JwtError::Audience);
    }
    Ok(())
}

#[cfg(test)]
mod tests;

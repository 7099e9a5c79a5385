//! Verifies the tokens with which a provider reports a logout (OpenID Connect Back-Channel Logout 1.0 §2.6).

use serde_json::Value;

use super::{LEEWAY_SECONDS, Metadata, Provider};
use crate::{
    Settings,
    jwt::Jwt,
    session::{Claims, audiences, seconds},
};

const LOGOUT_EVENT: &str = "http://schemas.openid.net/event/backchannel-logout";

/// The sessions to end for a verified OpenID Connect back-channel logout token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LoggedOut {
    /// The logout ends the sessions that were created from the provider's session `id` (the `sid` claim). Any session
    /// of `subject` whose ID token had no `sid` may be one of them.
    ProviderSession { id: String, subject: Option<String> },
    /// The OIDC logout token ends all sessions of the user with this id (the `sub` claim).
    Subject(String),
}

impl Provider {
    /// Verifies an OIDC back-channel logout token, and returns the user sessions that it ends and the time at which it
    /// was issued.
    pub(crate) async fn verify_logout_token(
        &self,
        token: &str,
        client_secret: &str,
        now: u64,
    ) -> Result<(LoggedOut, u64), String> {
        let jwt = Jwt::parse_lenient(token).map_err(|_| "the token is not a supported JWT")?;
        let claims = jwt.claims().ok_or("the token has no claims")?;
        let logged_out = check_claims(&claims, &self.settings, now)?;
        let metadata = self.metadata().await.map_err(|error| error.to_string())?;
        let is_signed = |metadata: &Metadata| metadata.verify_signature(&jwt, client_secret).is_ok();
        // The provider may have rotated its keys.
        let is_signed =
            is_signed(&metadata) || self.discover().await.is_ok_and(|metadata| is_signed(&metadata));
        if is_signed { Ok(logged_out) } else { Err("the signature is invalid".to_owned()) }
    }
}

/// Checks the claims of an OpenID Connect back-channel logout token. `exp` is optional, because providers did not send
/// it before the specification's first errata. Replaying a token is harmless, since it ends only the sessions that
/// began before it was issued.
fn check_claims(claims: &Claims, settings: &Settings, now: u64) -> Result<(LoggedOut, u64), &'static str> {
    let text = |name: &str| claims.get(name).and_then(Value::as_str).map(str::to_owned);
    if text("iss").as_ref() != Some(&settings.issuer) {
        return Err("`iss` is not the configured issuer");
    }
    if !audiences(claims).iter().any(|audience| *audience == settings.client_id) {
        return Err("`aud` does not include this client");
    }
    if !claims.get("events").is_some_and(|events| events[LOGOUT_EVENT].is_object())
        || claims.contains_key("nonce")
    {
        return Err("the token is not a logout token");
    }
    if seconds(claims, "exp").is_some_and(|expires| expires.saturating_add(LEEWAY_SECONDS) <= now) {
        return Err("the token has expired");
    }
    // Such a token would also end sessions that begin later.
    if seconds(claims, "iat").is_some_and(|issued| issued > now + LEEWAY_SECONDS) {
        return Err("`iat` is in the future");
    }
    let logged_out = match (text("sid"), text("sub")) {
        (Some(id), subject) => LoggedOut::ProviderSession { id, subject },
        (None, Some(subject)) => LoggedOut::Subject(subject),
        (None, None) => return Err("`sid` and `sub` are missing"),
    };
    Ok((logged_out, seconds(claims, "iat").ok_or("`iat` is missing")?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::seal::tests::settings;

    #[test]
    fn only_a_logout_token_for_this_client_is_accepted() {
        let by_sid = |subject: Option<&str>| {
            Ok((LoggedOut::ProviderSession { id: "s".to_owned(), subject: subject.map(str::to_owned) }, 900))
        };
        for (name, value, expected) in [
            ("aud", json!(["other", "client"]), by_sid(Some("ann"))),
            ("exp", json!(null), by_sid(Some("ann"))),
            ("sub", json!(null), by_sid(None)),
            ("sid", json!(null), Ok((LoggedOut::Subject("ann".to_owned()), 900))),
            ("iss", json!("https://id.example/"), Err("`iss` is not the configured issuer")),
            ("aud", json!("other"), Err("`aud` does not include this client")),
            ("events", json!([LOGOUT_EVENT]), Err("the token is not a logout token")),
            ("nonce", json!("n"), Err("the token is not a logout token")),
            ("exp", json!(940), Err("the token has expired")),
            ("iat", json!(1_061), Err("`iat` is in the future")),
            ("iat", json!(null), Err("`iat` is missing")),
        ] {
            let mut claims = json!({ "iss": "https://id.example", "aud": "client", "iat": 900, "exp": 1_000,
                "sub": "ann", "sid": "s", "events": { LOGOUT_EVENT: {} } });
            claims[name] = value;
            assert_eq!(check_claims(claims.as_object().unwrap(), &settings(), 1_000), expected, "{claims}");
        }
    }
}

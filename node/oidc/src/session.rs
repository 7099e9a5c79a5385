//! The content of the OpenID Connect session cookie. Performs no I/O.
//!
//! Browsers keep these cookies across upgrades of the proxy, so the protobuf field numbers of the encoding are never
//! reused.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use crate::{Settings, jwt::decode_lenient};

/// A JSON object of OpenID Connect claims.
pub(crate) type Claims = Map<String, Value>;

/// The OpenID Connect claims that describe the authentication itself rather than the user's profile. They are always
/// taken from the ID token, and a UserInfo response cannot override them.
const PROTOCOL_CLAIMS: [&str; 11] =
    ["iss", "sub", "aud", "exp", "iat", "nonce", "sid", "azp", "acr", "amr", "auth_time"];
/// The claims about how the user signed in, which a refresh need not repeat (OpenID Connect Core §12.2).
const LOGIN_CLAIMS: [&str; 3] = ["acr", "amr", "auth_time"];
/// Maximum time by which an OpenID Connect session's tokens are refreshed ahead of their expiry, in seconds. The margin
/// keeps them from expiring during a request.
const REFRESH_MARGIN_MAX_SECONDS: u64 = 30;
/// Maximum interval between two token refreshes of an OpenID Connect session, so that changes to the user's claims take
/// effect even with long-lived tokens.
const REFRESH_INTERVAL_MAX_SECONDS: u64 = 3_600;

/// A signed-in user's session. Times are in seconds since the Unix epoch.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct Session {
    /// The OpenID Connect session's id, which is a digest of the nonce and the code of its login.
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(uint64, tag = "2")]
    pub(crate) created_at: u64,
    /// The maximum lifetime of this OpenID Connect session as configured at login time, in seconds. Raising the setting
    /// later does not extend the session. The record of a logout is kept only for the original lifetime, so an extended
    /// session would become valid again once that record expired.
    #[prost(uint64, tag = "3")]
    pub(crate) lifetime: u64,
    /// The issue time (`iat` claim) of the OIDC session's first ID token. It can be compared with the `iat` of logout
    /// tokens, because both come from the OpenID provider's clock.
    #[prost(uint64, tag = "4")]
    pub(crate) issued_at: u64,
    #[prost(string, tag = "5")]
    pub(crate) subject: String,
    /// The provider's id for the user's session there (the `sid` claim), if it sends one.
    #[prost(string, optional, tag = "6")]
    pub(crate) provider_session: Option<String>,
    /// The header, payload and signature of the session's latest OpenID Connect ID token. They are stored
    /// base64-decoded, so that the session compresses well for its cookie.
    #[prost(bytes = "vec", repeated, tag = "7")]
    id_token: Vec<Vec<u8>>,
    /// The user's claims from the OpenID provider's UserInfo endpoint, as JSON. Claims that have the same value in the
    /// ID token are omitted, except for the email address and its verification.
    #[prost(bytes = "vec", tag = "8")]
    userinfo: Vec<u8>,
    #[prost(string, optional, tag = "9")]
    pub(crate) refresh_token: Option<String>,
    #[prost(string, optional, tag = "10")]
    pub(crate) access_token: Option<String>,
    /// When the OpenID Connect session's tokens are due to be refreshed.
    #[prost(uint64, tag = "11")]
    refresh_at: u64,
    /// Number of times that the OpenID Connect session's tokens have been refreshed.
    #[prost(uint64, tag = "12")]
    pub(crate) refresh_count: u64,
    /// The claims of the ID token that UserInfo has also reported. If it stops doing so, they no longer hold.
    #[prost(string, repeated, tag = "13")]
    confirmed_claims: Vec<String>,
    /// When the provider last returned tokens; zero in a cookie that lacks the field.
    #[prost(uint64, tag = "14")]
    received_at: u64,
    /// The [`LOGIN_CLAIMS`] of earlier ID tokens that the latest one lacks, as JSON.
    #[prost(bytes = "vec", tag = "15")]
    login_claims: Vec<u8>,
    /// Like `confirmed_claims`, for the members of claims that are objects, as `.claim.member`.
    #[prost(string, repeated, tag = "16")]
    confirmed_members: Vec<String>,
    /// The id of a session that this one has replaced without revoking it, and that therefore ends with this one.
    #[prost(string, optional, tag = "17")]
    pub(crate) previous_id: Option<String>,
}

/// The verified tokens from a response of the OpenID provider's token endpoint.
pub(crate) struct Tokens {
    /// The OpenID Connect ID token, as a JWT in compact serialization; `None` if the provider's response to a token
    /// refresh did not include one.
    pub(crate) id_token: Option<String>,
    pub(crate) access_token: String,
    pub(crate) refresh_token: Option<String>,
    /// The lifetime of the OAuth access token, if the OpenID provider's token response specifies one.
    pub(crate) expires_in: Option<Duration>,
    /// The claims from the OpenID provider's UserInfo endpoint; `None` if that endpoint returned no usable response.
    pub(crate) userinfo: Option<Claims>,
}

/// Whether an OpenID Connect session is valid, must have its tokens refreshed before it can authenticate a request, or
/// has expired.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    Valid,
    RefreshDue,
    Expired,
}

impl Session {
    pub(crate) fn new(id: String, tokens: Tokens, settings: &Settings, now: u64) -> Session {
        let lifetime = lifetime_seconds(settings);
        let mut session = Session { id, created_at: now, lifetime, ..Session::default() };
        session.store_tokens(tokens, settings, now);
        let claims = session.id_token_claims();
        session.subject = text(&claims, "sub").unwrap_or_default().to_owned();
        session.issued_at = seconds(&claims, "iat").unwrap_or(now);
        session
    }

    /// Returns this OpenID Connect session, updated with the tokens from a refresh response. Tokens that the response
    /// does not replace are kept.
    pub(crate) fn refreshed(mut self, tokens: Tokens, settings: &Settings, now: u64) -> Session {
        self.store_tokens(tokens, settings, now);
        self.refresh_count += 1;
        self
    }

    /// Returns the ids to revoke when this session ends.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.id).chain(&self.previous_id)
    }

    pub(crate) fn expires_at(&self, settings: &Settings) -> u64 {
        // The login was up to a second after `created_at`.
        self.created_at.saturating_add(self.lifetime.min(lifetime_seconds(settings))).saturating_add(1)
    }

    /// Returns when the OpenID Connect session's tokens are due to be refreshed; `None` if it has no refresh token.
    pub(crate) fn next_refresh(&self) -> Option<u64> {
        self.refresh_token.as_ref().map(|_| self.refresh_at)
    }

    pub(crate) fn validity(&self, settings: &Settings, now: u64) -> Validity {
        let is_due = now >= self.refresh_at || settings.keeps_access_token && self.access_token.is_none();
        let id_token_due_at = self.id_token_due_at(settings).filter(|due_at| now >= *due_at);
        let lacks_token = id_token_due_at.is_some() || is_due && settings.keeps_access_token;
        // A refresh need not return an ID token (OpenID Connect Core §12.2).
        let is_renewable =
            self.refresh_token.is_some() && id_token_due_at.is_none_or(|due_at| self.received_at < due_at);
        match is_renewable {
            _ if now >= self.expires_at(settings) => Validity::Expired,
            true if is_due || lacks_token => Validity::RefreshDue,
            // Only a new login can replace the token that upstream servers need.
            false if lacks_token => Validity::Expired,
            true | false => Validity::Valid,
        }
    }

    /// Whether two sessions agree in the claims about the user that access or an identity header depends on.
    pub(crate) fn has_claims_of(&self, other: &Session, settings: &Settings) -> bool {
        let [own, other] = [self, other].map(|session| Value::Object(session.claims()));
        let mut names =
            settings.required_claims.iter().filter(|name| !PROTOCOL_CLAIMS.contains(&name.as_str()));
        names.all(|name| find_claim(&own, name) == find_claim(&other, name))
    }

    /// Returns the claims about the user of this OIDC session: those in the ID token, merged with those from the
    /// provider's UserInfo endpoint.
    pub(crate) fn claims(&self) -> Claims {
        let mut claims = self.id_token_claims();
        for json in [&self.login_claims, &self.userinfo] {
            claims.extend(serde_json::from_slice::<Claims>(json).unwrap_or_default());
        }
        without_unverified_email(claims)
    }

    /// Returns the first of [`Settings::required_claims`] that the session lacks. A name with dots may refer to a nested
    /// claim.
    pub(crate) fn missing_claim<'a>(&self, settings: &'a Settings) -> Option<&'a str> {
        let claims = Value::Object(self.claims());
        settings.required_claims.iter().map(String::as_str).find(|name| find_claim(&claims, name).is_none())
    }

    /// Returns the latest ID token in compact form.
    pub(crate) fn id_token(&self) -> String {
        self.id_token.iter().map(|part| URL_SAFE_NO_PAD.encode(part)).collect::<Vec<_>>().join(".")
    }

    fn id_token_claims(&self) -> Claims {
        self.id_token.get(1).and_then(|payload| serde_json::from_slice(payload).ok()).unwrap_or_default()
    }

    /// Returns when the ID token must be replaced; `None` if it is not passed on. That is shortly before it expires, or
    /// at its expiry if the provider had no newer one by then.
    fn id_token_due_at(&self, settings: &Settings) -> Option<u64> {
        let claims = settings.required_claims.contains("exp").then(|| self.id_token_claims())?;
        let expires = seconds(&claims, "exp")?;
        let early = expires - refresh_margin(expires.saturating_sub(seconds(&claims, "iat")?));
        Some(if self.received_at < early { early } else { expires })
    }

    fn store_tokens(&mut self, tokens: Tokens, settings: &Settings, now: u64) {
        let Tokens { id_token, access_token, refresh_token, expires_in, userinfo } = tokens;
        let mut earlier: Option<Claims> = None;
        if let Some(token) = id_token {
            let mut kept = self.claims();
            earlier = serde_json::from_slice(&self.userinfo).ok();
            // What UserInfo has only repeated was stored in the old token alone.
            if let Some(earlier) = earlier.as_mut().filter(|_| settings.uses_userinfo) {
                earlier.extend(self.confirmed_claims.iter().filter_map(|name| kept.remove_entry(name)));
            }
            if let Some(earlier) = &mut earlier {
                unmerge_members(earlier, &self.id_token_claims(), "", &self.confirmed_members);
            }
            self.id_token = token.split('.').map(|part| decode_lenient(part).unwrap_or_default()).collect();
            self.confirmed_claims.clear();
            self.confirmed_members.clear();
            let newer = self.id_token_claims();
            kept.retain(|name, _| {
                LOGIN_CLAIMS.contains(&&**name) && newer.get(name).is_none_or(Value::is_null)
            });
            self.login_claims = Value::Object(kept).to_string().into_bytes();
        }
        let claims = self.id_token_claims();
        self.provider_session = self.provider_session.take().or(text(&claims, "sid").map(str::to_owned));
        // Earlier UserInfo claims are kept, but must not override those of a newer ID token.
        if let Some(earlier) = &mut earlier {
            earlier.retain(|name, value| claims.get(name).is_none_or(|newer| newer == value));
        }
        if let Some(mut userinfo) = userinfo.or(earlier) {
            userinfo.retain(|name, value| !value.is_null() && !PROTOCOL_CLAIMS.contains(&&**name));
            bind_email_verification(&mut userinfo, &claims);
            merge_members(&mut userinfo, &claims, "", &mut self.confirmed_members);
            let is_new = |name: &&String| claims.contains_key(*name) && !self.confirmed_claims.contains(name);
            let confirmed: Vec<_> = userinfo.keys().filter(is_new).cloned().collect();
            self.confirmed_claims.extend(confirmed.into_iter().filter(|name| name != "email_verified"));
            // Providers omit an empty list, such as the groups of a user who has left the last one.
            for name in &self.confirmed_claims {
                userinfo.entry(name).or_insert(Value::Null);
            }
            // The address stays with its verification, because the next ID token may have another one.
            userinfo.retain(|name, value| {
                matches!(&**name, "email" | "email_verified") || claims.get(name) != Some(value)
            });
            self.userinfo = Value::Object(userinfo).to_string().into_bytes();
        }
        self.refresh_token = refresh_token.or(self.refresh_token.take());
        self.access_token = settings.keeps_access_token.then_some(access_token);
        let of_id_token = || seconds(&claims, "exp")?.checked_sub(seconds(&claims, "iat")?);
        let stated = expires_in.map(|lifetime| lifetime.as_secs()).filter(|seconds| *seconds > 0);
        let lifetime = stated.or_else(of_id_token).unwrap_or(0).max(1);
        let lifetime =
            lifetime.min(if self.refresh_token.is_some() { REFRESH_INTERVAL_MAX_SECONDS } else { u64::MAX });
        self.received_at = now;
        let id_token_due_at = self.id_token_due_at(settings).filter(|due_at| *due_at > now);
        self.refresh_at =
            now.saturating_add(lifetime - refresh_margin(lifetime)).min(id_token_due_at.unwrap_or(u64::MAX));
    }
}

/// Returns the claim with this name, or else the nested one that its dots select, as in `realm_access.roles`. The keys on
/// the way may contain dots themselves, as URLs and client ids do.
pub fn find_claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let nested = |(dot, _)| find_claim(claims.get(&name[..dot])?, &name[dot + 1..]);
    claims.get(name).or_else(|| name.match_indices('.').find_map(nested))
}

/// Removes an email address that is marked as unverified, because a user can enter any (OpenID Connect Core §5.7).
pub fn without_unverified_email(mut claims: Map<String, Value>) -> Map<String, Value> {
    if claims.get("email_verified").is_some_and(|value| !(value.is_null() || is_true(value))) {
        claims.remove("email");
    }
    claims
}

/// Completes the objects in a UserInfo response with the members that only the ID token has. A member that UserInfo has
/// reported before no longer holds.
fn merge_members(userinfo: &mut Claims, id_token: &Claims, path: &str, confirmed: &mut Vec<String>) {
    for (name, own) in id_token {
        let member = format!("{path}.{name}");
        let may_be_added = !path.is_empty() && !confirmed.contains(&member);
        if let (Some(Value::Object(reported)), Value::Object(own)) = (userinfo.get_mut(name), own) {
            merge_members(reported, own, &member, confirmed);
        }
        if may_be_added && userinfo.contains_key(name) {
            confirmed.push(member);
        } else if may_be_added {
            userinfo.insert(name.clone(), own.clone());
        }
    }
}

/// Removes what [`merge_members`] has added, which must not outlast its ID token.
fn unmerge_members(userinfo: &mut Claims, id_token: &Claims, path: &str, confirmed: &[String]) {
    for (name, own) in id_token {
        let member = format!("{path}.{name}");
        if !path.is_empty() && !confirmed.contains(&member) {
            userinfo.remove(name);
        } else if let (Some(Value::Object(reported)), Value::Object(own)) = (userinfo.get_mut(name), own) {
            unmerge_members(reported, own, &member, confirmed);
        }
    }
}

/// Adjusts the `email_verified` of a UserInfo response, so that neither it nor the ID token verifies an address that only
/// the other has.
fn bind_email_verification(userinfo: &mut Claims, id_token: &Claims) {
    let is_in_id_token =
        |address: &str| text(id_token, "email").is_some_and(|own| own.eq_ignore_ascii_case(address));
    let is_verified = match (userinfo.remove("email_verified"), text(userinfo, "email")) {
        (Some(stated), Some(_)) => Some(is_true(&stated)),
        (Some(stated), None) => (!is_true(&stated)).then_some(false),
        (None, Some(address)) => {
            let stated = id_token.get("email_verified").filter(|stated| !stated.is_null());
            stated.map(|stated| is_true(stated) && is_in_id_token(address))
        }
        (None, None) => None,
    };
    userinfo.extend(is_verified.map(|is_verified| ("email_verified".to_owned(), is_verified.into())));
}

fn refresh_margin(lifetime_seconds: u64) -> u64 {
    (lifetime_seconds / 10).min(REFRESH_MARGIN_MAX_SECONDS)
}

fn text<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    claims.get(name)?.as_str()
}

/// Cognito sends booleans as strings.
fn is_true(value: &Value) -> bool {
    *value == true || *value == "true"
}

/// Returns the values of the `aud` claim, which is a string or an array (RFC 7519 §4.1.3).
pub(crate) fn audiences(claims: &Claims) -> &[Value] {
    match claims.get("aud") {
        Some(Value::Array(audiences)) => audiences,
        audience => audience.map_or(&[], std::slice::from_ref),
    }
}

/// Returns the JWT claim `name` as a timestamp, in whole seconds since the Unix epoch. Some providers send an RFC 3339
/// string instead of a number.
pub(crate) fn seconds(claims: &Claims, name: &str) -> Option<u64> {
    match claims.get(name)? {
        Value::String(text) => text.parse::<jiff::Timestamp>().ok()?.as_second().try_into().ok(),
        number => Duration::try_from_secs_f64(number.as_f64()?).ok().map(|time| time.as_secs()),
    }
}

fn lifetime_seconds(settings: &Settings) -> u64 {
    u64::try_from(settings.session_lifetime.as_millis().div_ceil(1000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;

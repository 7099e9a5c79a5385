//! Settings of the OpenID Connect login.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    AppSpec, claim_name, find_placeholders,
    table::{Table, secs, texts},
};

/// Single sign-on with OpenID Connect, for an app or a route. A route's table without `issuer` uses the app's client,
/// and sets only `require` and `headers`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Oidc {
    /// Issuer URL of the provider, exactly as in its discovery document.
    #[setting(required, example = r#""https://id.example""#)]
    pub issuer: String,
    /// Id of the client at the provider.
    #[setting(required, example = r#""wiki""#)]
    pub client_id: String,
    /// A secret or a file on each node; changing it ends all sessions.
    #[setting(required, example = r#""secret:wiki-oidc""#)]
    pub client_secret: String,
    /// Trusted CA for the provider; default: the system's CAs.
    #[setting(example = r#""internal""#)]
    pub ca: Option<String>,
    /// Scopes to request; `openid` always is.
    #[setting(default = texts(["openid", "profile", "email"]))]
    pub scopes: Vec<String>,
    /// More parameters of the authorization request.
    #[setting(example = r#"{ prompt = "consent" }"#)]
    pub params: BTreeMap<String, String>,
    /// The proxy serves login, callback, logout and backchannel-logout below this path.
    #[setting(default = "/oauth2".into())]
    pub path: String,
    /// Time from a login to the end of its session.
    #[setting(default = secs(12 * 3_600))]
    pub session_lifetime: Duration,
    /// Path to return to after a logout; default: the provider's page.
    #[setting(example = r#""/""#)]
    pub logout_redirect: Option<String>,
    /// `false`: read claims only from the ID token, not from UserInfo.
    #[setting(default = true)]
    pub userinfo: bool,
    /// Each claim must have one of its values, or the request gets a 403.
    #[setting(required, example = r#"{ groups = ["staff"] }"#)]
    pub require: BTreeMap<String, Vec<String>>,
    /// `true`: in place of require, admit every user of the provider.
    pub any_user: bool,
    /// Request headers for the target; also {access_token} and {id_token}.
    #[setting(example = r#"{ x-user = "{claim.email}" }"#)]
    pub headers: BTreeMap<String, String>,
}

/// One part of a header value template in an app's OpenID Connect settings (`headers`): literal text or a placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OidcHeaderPart {
    Text(String),
    /// The placeholder `{claim.NAME}` in a header value, which expands to a claim about the user who has logged in with
    /// OIDC. Holds the claim's name.
    Claim(String),
    AccessToken,
    IdToken,
}

impl Oidc {
    /// Returns the `oidc` section of the spec that supplies the OpenID Connect client settings: `self` if it sets an
    /// issuer or the app has no app-level section, and otherwise the app-level section.
    pub fn client<'a>(&'a self, app: &'a AppSpec) -> &'a Oidc {
        app.access.oidc.as_ref().filter(|_| self.issuer.is_empty()).unwrap_or(self)
    }

    /// Returns a copy of these OpenID Connect settings with only the client configuration: the required claims
    /// (`require`) and the upstream request headers (`headers`) are cleared.
    pub fn without_rules(&self) -> Oidc {
        Oidc { require: BTreeMap::new(), any_user: false, headers: BTreeMap::new(), ..self.clone() }
    }
}

impl OidcHeaderPart {
    /// Splits a header value into text and placeholders.
    ///
    /// # Errors
    ///
    /// Returns the first unknown placeholder, with its braces.
    pub fn parse(mut value: &str) -> Result<Vec<OidcHeaderPart>, &str> {
        let mut parts = Vec::new();
        while let Some((start, placeholder)) = find_placeholders(value).next() {
            parts.extend((start > 0).then(|| Self::Text(value[..start].to_owned())));
            parts.push(match (placeholder, claim_name(placeholder)) {
                ("{access_token}", _) => Self::AccessToken,
                ("{id_token}", _) => Self::IdToken,
                (_, Some(name)) if !name.is_empty() => Self::Claim(name.to_owned()),
                (_, _) => return Err(placeholder),
            });
            value = &value[start + placeholder.len()..];
        }
        parts.extend((!value.is_empty()).then(|| Self::Text(value.to_owned())));
        Ok(parts)
    }
}

//! Settings of the OpenID Connect login.

use std::{collections::BTreeMap, time::Duration};

use serde::Deserialize;

use crate::{AppSpec, claim_name, find_placeholders, units};

/// Single sign-on with OpenID Connect, for an app or a route. A route's table without `issuer` uses the app's client,
/// and sets only `require` and `headers`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Oidc {
    /// The OpenID provider's issuer URL, below which its discovery document is found.
    pub issuer: String,
    pub client_id: String,
    /// Where the OAuth client secret is stored: `secret:NAME`, or a file on each node.
    pub client_secret: String,
    /// CA bundle to trust for HTTPS connections to the OpenID provider; `None` = the system's trust store.
    pub ca: Option<String>,
    /// The OAuth scopes to request. `openid` is always requested.
    pub scopes: Vec<String>,
    /// Additional query parameters of the authorization request, such as `prompt`.
    pub params: BTreeMap<String, String>,
    /// The URL path below which the proxy serves the login, callback and logout endpoints.
    pub path: String,
    /// The longest time from a login to the end of its session, however often the tokens are refreshed.
    #[serde(deserialize_with = "units::duration")]
    pub session_lifetime: Duration,
    /// The URL path to which the browser returns after a logout; `None` leaves it on the provider's page.
    pub logout_redirect: Option<String>,
    /// Whether claims from the provider's UserInfo endpoint are added to those of the ID token.
    pub userinfo: bool,
    /// Claims that a signed-in user must have, each mapped to its accepted values, of which one must match.
    pub require: BTreeMap<String, Vec<String>>,
    /// Request headers that pass the signed-in user's identity to the upstream target, as a map from header name to
    /// value template.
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

impl Default for Oidc {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            client_id: String::new(),
            client_secret: String::new(),
            ca: None,
            scopes: ["openid", "profile", "email"].map(str::to_owned).into(),
            params: BTreeMap::new(),
            path: "/oauth2".to_owned(),
            session_lifetime: Duration::from_secs(12 * 3_600),
            logout_redirect: None,
            userinfo: true,
            require: BTreeMap::new(),
            headers: BTreeMap::new(),
        }
    }
}

impl Oidc {
    /// Returns the `oidc` section of the spec that supplies the OpenID Connect client settings: `self` if it sets an
    /// issuer or the app has no app-level section, and otherwise the app-level section.
    pub fn client<'a>(&'a self, app: &'a AppSpec) -> &'a Oidc {
        app.access.oidc.as_ref().filter(|_| self.issuer.is_empty()).unwrap_or(self)
    }

    /// Returns a copy of these OpenID Connect settings with only the client configuration: the required claims
    /// (`require`) and the upstream request headers (`headers`) are cleared.
    pub(crate) fn without_rules(&self) -> Oidc {
        Oidc { require: BTreeMap::new(), headers: BTreeMap::new(), ..self.clone() }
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

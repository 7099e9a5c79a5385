//! The OpenID provider's discovery document (OpenID Connect Discovery 1.0 §3) and signing keys.

use http::{Request, StatusCode, header};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;
use url::Url;

use super::transport::{Transport, parse_json};
use crate::{Settings, jwt::KeySet, session::Claims};

/// Stands for the tenant in the issuer of Entra ID's endpoints for several tenants.
const TENANT_PLACEHOLDER: &str = "{tenantid}";

/// The fields of the discovery document that are in use, and the keys with which the provider signs tokens. Other
/// fields are ignored, whatever their type.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    issuer: String,
    pub(super) authorization_endpoint: Url,
    pub(super) token_endpoint: Option<Url>,
    #[serde(default, deserialize_with = "if_valid")]
    pub(super) userinfo_endpoint: Option<Url>,
    /// The URL of the provider's logout page (RP-Initiated Logout 1.0 §2.1).
    #[serde(default, deserialize_with = "if_valid")]
    pub(crate) end_session_endpoint: Option<Url>,
    #[serde(default, deserialize_with = "if_valid")]
    jwks_uri: Option<Url>,
    #[serde(default, deserialize_with = "if_valid")]
    pub(super) id_token_signing_alg_values_supported: Option<Vec<String>>,
    #[serde(default, deserialize_with = "if_valid")]
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    /// Whether the provider's authorization responses have the `iss` parameter (RFC 9207 §3).
    #[serde(default, deserialize_with = "if_valid")]
    pub(super) authorization_response_iss_parameter_supported: Option<bool>,
    /// The keys from the last successful fetch of `jwks_uri`.
    #[serde(skip)]
    pub(super) keys: KeySet,
    /// The discovery document and the JWKS as they were fetched. The latter is `null` if there has never been one.
    #[serde(skip)]
    pub(super) documents: [Value; 2],
    /// Why the keys could not be fetched with this document.
    #[serde(skip)]
    pub(super) keys_error: Option<String>,
}

/// Reads a malformed optional field, such as an empty URL, as missing.
fn if_valid<'de, D: Deserializer<'de>, T: DeserializeOwned>(field: D) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(field)?).ok())
}

impl Metadata {
    /// Fetches the discovery document of the configured issuer, and then its keys. A provider that may sign with the
    /// client secret is usable without them, and then keeps its `known_jwks`.
    pub(super) async fn fetch(
        settings: &Settings,
        transport: &Transport,
        known_jwks: Value,
    ) -> Result<Metadata, String> {
        let issuer = &settings.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.strip_suffix('/').unwrap_or(issuer));
        let url = Url::parse(&url).map_err(|error| format!("invalid issuer: {error}"))?;
        let document = get(&url, transport).await.map_err(|error| format!("{url}: {error}"))?;
        let mut metadata = Metadata::parse([document, known_jwks], settings)?;
        match metadata.fetch_keys(transport).await {
            Ok(fetched) => (metadata.keys, metadata.documents[1]) = fetched,
            Err(error) if metadata.lists_mac() => metadata.keys_error = Some(error),
            Err(error) => return Err(error),
        }
        Ok(metadata)
    }

    /// Reads a discovery document, which must be that of the configured issuer, and its JWKS.
    pub(super) fn parse(documents: [Value; 2], settings: &Settings) -> Result<Metadata, String> {
        let [discovery, jwks] = &documents;
        let metadata = Metadata::deserialize(discovery)
            .map_err(|error| format!("invalid discovery document: {error}"))?;
        metadata.check_issuer(settings)?;
        Ok(Metadata { keys: KeySet::of_provider(jwks).unwrap_or_default(), documents, ..metadata })
    }

    /// Whether `iss` is this provider, or one of its tenants.
    pub(super) fn has_issuer(&self, iss: &str) -> bool {
        iss == self.issuer || self.tenant_in(iss).is_some()
    }

    /// Whether the claims of a token name this provider as their issuer.
    pub(super) fn has_issued(&self, claims: &Claims) -> bool {
        let text = |name| claims.get(name).and_then(Value::as_str);
        match text("iss") {
            Some(iss) if self.issuer.contains(TENANT_PLACEHOLDER) => {
                self.tenant_in(iss).is_some_and(|tenant| Some(tenant) == text("tid"))
            }
            // Google documents both spellings.
            Some("accounts.google.com") => self.issuer == "https://accounts.google.com",
            iss => iss == Some(&self.issuer),
        }
    }

    async fn fetch_keys(&self, transport: &Transport) -> Result<(KeySet, Value), String> {
        let url = self.jwks_uri.as_ref().ok_or("the discovery document has no valid `jwks_uri`")?;
        let keys = get(url, transport).await.and_then(|jwks| Ok((KeySet::of_provider(&jwks)?, jwks)));
        keys.map_err(|error| format!("{url}: {error}"))
    }

    /// Discovery 1.0 §4.3.
    fn check_issuer(&self, Settings { issuer, required_claims, .. }: &Settings) -> Result<(), String> {
        if !self.has_issuer(issuer) {
            return Err(format!("unexpected issuer URI `{}` (expected `{issuer}`)", self.issuer));
        }
        // Anyone can create a tenant, and give its users any address or role.
        if self.issuer.contains(TENANT_PLACEHOLDER) && !required_claims.contains("tid") {
            return Err(
                "this issuer signs in the users of all tenants: use that of one tenant, or list the \
                        accepted ones as `tid` in each `require` of an app"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn tenant_in<'a>(&self, iss: &'a str) -> Option<&'a str> {
        let (before, after) = self.issuer.split_once(TENANT_PLACEHOLDER)?;
        iss.strip_prefix(before)?
            .strip_suffix(after)
            .filter(|tenant| !tenant.is_empty() && !tenant.contains('/'))
    }
}

async fn get(url: &Url, transport: &Transport) -> Result<Value, String> {
    let request = Request::get(url.as_str())
        .header(header::ACCEPT, "application/json, application/jwk-set+json")
        .body(Vec::new());
    let response = transport.send_tracked(request.map_err(|error| error.to_string())?).await?;
    match response.status() {
        StatusCode::OK => parse_json(&response),
        status => Err(format!("the provider returned {status}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{provider::signature::tests::metadata, seal::tests::settings};

    fn of_issuer(issuer: &str) -> Metadata {
        Metadata { issuer: issuer.to_owned(), ..metadata(&[], &[]) }
    }

    #[test]
    fn an_issuer_for_all_tenants_needs_a_rule_on_the_tenant() {
        for (issuer, required, is_accepted) in [
            ("https://id.example/organizations/v2.0", "tid", true),
            ("https://id.example/organizations/v2.0", "groups", false),
            ("https://id.example/a/b/v2.0", "tid", false),
            ("https://other.example/organizations/v2.0", "tid", false),
        ] {
            let settings = Settings {
                issuer: issuer.to_owned(),
                required_claims: [required.to_owned()].into(),
                ..settings()
            };
            let result = of_issuer("https://id.example/{tenantid}/v2.0").check_issuer(&settings);
            assert_eq!(result.is_ok(), is_accepted, "{issuer} {required}");
        }
    }

    #[test]
    fn a_token_names_the_provider_or_its_own_tenant() {
        let tenants = "https://id.example/{tenantid}/v2.0";
        for (issuer, claims, is_issued) in [
            (tenants, json!({ "iss": "https://id.example/a/v2.0", "tid": "a" }), true),
            (tenants, json!({ "iss": "https://id.example/a/v2.0", "tid": "b" }), false),
            (tenants, json!({ "iss": tenants }), false),
            ("https://accounts.google.com", json!({ "iss": "accounts.google.com" }), true),
            ("https://id.example", json!({ "iss": "accounts.google.com" }), false),
        ] {
            assert_eq!(of_issuer(issuer).has_issued(claims.as_object().unwrap()), is_issued, "{claims}");
        }
    }
}

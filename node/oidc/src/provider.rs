//! The calls to an OpenID provider: discovery, the token endpoint and UserInfo.

use std::{
    fmt::Display,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::header;
use serde_json::Value;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use tracing::warn;

use crate::{
    HttpClient, Settings,
    key_refresh::{FetchOutcome, KeyRefresh},
    session::{Claims, Tokens},
};

mod id_token;
pub(crate) mod logout_token;
mod metadata;
mod signature;
#[cfg(test)]
mod tests;
mod token_endpoint;
mod transport;

use id_token::{IdToken, Rejection};
use metadata::Metadata;
use token_endpoint::{ClientAuth, Grant, TokenError};
use transport::Transport;

/// How long the OpenID provider's discovery document and signing keys are fresh.
const METADATA_MAX_AGE: Duration = Duration::from_secs(300);
/// Minimum interval between two fetches of the OpenID provider's discovery document and signing keys. A token with an
/// unknown signing key triggers such a fetch, so this bounds the load that such tokens can cause.
const DISCOVERY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Minimum time between two log lines about failed token refreshes, for each OIDC client (relying party).
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Allowed clock skew between the OpenID provider and this process, in seconds.
pub(crate) const LEEWAY_SECONDS: u64 = 60;

/// An OpenID Connect relying party's access to its provider, with the cached results of provider discovery.
pub(crate) struct Provider {
    settings: Arc<Settings>,
    pub(crate) transport: Transport,
    /// Whether to send the OAuth client secret in the body of token requests instead of the `Authorization` header. It
    /// is set once the OpenID provider has rejected the header and accepted the body.
    ///
    /// Trial and error is necessary because the discovery document lists only the methods that the provider supports,
    /// not the one registered for this client.
    needs_secret_in_body: AtomicBool,
    /// The OpenID provider's discovery document and signing keys from the last successful fetch, and the time at which
    /// they become stale.
    metadata: watch::Sender<Option<(Arc<Metadata>, Instant)>>,
    /// When the last fetch of the OpenID provider's discovery document ended, successfully or not. This mutex is held
    /// for the duration of a fetch.
    last_discovery: Mutex<Option<Instant>>,
    /// Why the last fetch failed; empty if it did not.
    discovery_error: watch::Sender<String>,
    /// When a failed token refresh or UserInfo call was last logged.
    last_logged: Mutex<Option<Instant>>,
}

/// The redirect URI, nonce and PKCE verifier of one OpenID Connect login. They bind its authorization request to the
/// token request that completes the login.
pub(crate) struct Authorization<'a> {
    pub(crate) redirect_uri: String,
    pub(crate) nonce: &'a str,
    pub(crate) pkce_verifier: &'a str,
}

/// Why an OpenID provider returned no usable tokens.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    /// The OpenID provider rejected an authorization code or a refresh token.
    #[error("{0}")]
    InvalidGrant(String),
    /// The provider returned an ID token that failed verification.
    #[error("invalid ID token: {0}")]
    InvalidToken(String),
    /// The OpenID provider could not be reached, or it returned an error other than the rejection of the user's
    /// authorization code or refresh token.
    #[error("{0}")]
    Unavailable(String),
}

impl Provider {
    pub(crate) fn new(settings: Arc<Settings>, http: HttpClient) -> Provider {
        Provider {
            settings,
            transport: Transport::new(http),
            needs_secret_in_body: AtomicBool::new(false),
            metadata: watch::Sender::default(),
            last_discovery: Mutex::default(),
            discovery_error: watch::Sender::default(),
            last_logged: Mutex::default(),
        }
    }

    /// Rate-limits log messages about failed token refreshes and UserInfo calls: returns whether one may be logged now.
    /// Without the limit, an outage of the OpenID provider would log one for every session.
    pub(crate) fn may_log_failure(&self) -> bool {
        let Ok(mut last) = self.last_logged.try_lock() else { return false };
        let is_due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    /// Returns the OpenID provider's discovery document and signing keys, from the cache if they are fresh. Stale
    /// cached ones are used while the provider is unavailable.
    pub(crate) async fn metadata(&self) -> Result<Arc<Metadata>, ProviderError> {
        let cached = self.metadata.borrow().clone();
        match cached {
            Some((metadata, stale_at)) if Instant::now() < stale_at => Ok(metadata),
            Some((metadata, _)) if self.last_discovery.try_lock().is_err() => Ok(metadata),
            Some(_) | None => self.discover().await,
        }
    }

    /// Fetches the discovery document and signing keys before they become stale, until the future is dropped.
    pub(crate) async fn keep_metadata_fresh(self: Arc<Self>, report: impl Fn(Option<String>)) {
        let (this, report) = (&*self, &report);
        let fetch = move || async move {
            let has_keys = this.discover().await.is_ok();
            report((!has_keys).then(|| this.discovery_error.borrow().clone()));
            match this.discovery_error.borrow().is_empty() {
                true => FetchOutcome::Fetched { max_age: Some(METADATA_MAX_AGE) },
                false => FetchOutcome::Failed { has_keys },
            }
        };
        let schedule = KeyRefresh { interval: METADATA_MAX_AGE, floor: DISCOVERY_INTERVAL_MIN };
        schedule.run(fetch, std::future::pending::<()>).await;
    }

    pub(crate) fn export_metadata(&self) -> Option<Value> {
        self.metadata.borrow().as_ref().map(|(metadata, _)| metadata.documents.to_vec().into())
    }

    pub(crate) fn import_metadata(&self, saved: &Value) {
        if let Ok(metadata) = Metadata::parse([saved[0].clone(), saved[1].clone()], &self.settings) {
            self.metadata.send_modify(|known| _ = known.get_or_insert((Arc::new(metadata), Instant::now())));
        }
    }

    /// Whether the OpenID provider's discovery document states that its authorization responses name their issuer.
    pub(crate) async fn sends_issuer(&self) -> bool {
        self.metadata()
            .await
            .is_ok_and(|metadata| metadata.authorization_response_iss_parameter_supported == Some(true))
    }

    /// Whether the `iss` parameter of an authorization response names this provider.
    pub(crate) async fn is_named_by(&self, iss: &str) -> bool {
        iss == self.settings.issuer || self.metadata().await.is_ok_and(|metadata| metadata.has_issuer(iss))
    }

    /// Builds the URL of an OpenID Connect authorization request, which takes the browser to the provider's login page.
    pub(crate) async fn authorization_url(
        &self,
        Authorization { redirect_uri, nonce, pkce_verifier }: Authorization<'_>,
        state: &str,
    ) -> Result<String, ProviderError> {
        let scopes = self.settings.scopes.iter().map(String::as_str).filter(|scope| *scope != "openid");
        let scopes: Vec<&str> = std::iter::once("openid").chain(scopes).collect();
        // RFC 7636 §4.2.
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, pkce_verifier.as_bytes()));
        let mut url = self.metadata().await?.authorization_endpoint.clone();
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.settings.client_id)
            .append_pair("state", state)
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .append_pair("redirect_uri", &redirect_uri)
            .append_pair("scope", &scopes.join(" "))
            .append_pair("nonce", nonce)
            .extend_pairs(&self.settings.params);
        Ok(url.into())
    }

    /// Exchanges an authorization code for tokens, verifies the ID token, and fetches the user's claims.
    pub(crate) async fn exchange_code(
        &self,
        authorization: Authorization<'_>,
        code: &str,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let tokens =
            self.request_tokens(&metadata, client_secret, &Grant::Code(code, &authorization)).await?;
        let id_token =
            tokens.id_token.as_ref().ok_or(ProviderError::InvalidToken("there is none".to_owned()))?;
        let IdToken { subject, nonce } = self.verify(id_token, &metadata, client_secret, now).await?;
        if nonce.as_deref() != Some(authorization.nonce) {
            return Err(ProviderError::InvalidToken("its nonce is not that of the login".to_owned()));
        }
        let userinfo = self.userinfo(&metadata, &tokens.access_token, &subject).await;
        Ok(Tokens { userinfo, ..tokens })
    }

    /// Exchanges the OIDC refresh token of the user `subject` for new tokens. The old refresh token may be invalid once
    /// the OpenID provider has replied, so the new one is returned even if the user's claims cannot be updated.
    pub(crate) async fn refresh(
        &self,
        refresh_token: &str,
        subject: &str,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let mut tokens =
            self.request_tokens(&metadata, client_secret, &Grant::RefreshToken(refresh_token)).await?;
        if let Some(id_token) = &tokens.id_token {
            match self.verify(id_token, &metadata, client_secret, now).await {
                Ok(token) if token.subject == subject => {}
                // OpenID Connect Core §12.2.
                Ok(_) => return Err(ProviderError::InvalidToken("it is for another user".to_owned())),
                Err(ProviderError::Unavailable(error)) => {
                    if self.may_log_failure() {
                        warn!(
                            app = self.settings.realm,
                            error,
                            "ignored the ID token of an OIDC refresh; the session keeps its old claims"
                        );
                    }
                    tokens.id_token = None;
                }
                Err(error) => return Err(error),
            }
        }
        tokens.userinfo = self.userinfo(&metadata, &tokens.access_token, subject).await;
        Ok(tokens)
    }

    /// Requests tokens from the OpenID provider's token endpoint. The client secret is sent in the `Authorization`
    /// header, or in the request body if the provider requires that.
    async fn request_tokens(
        &self,
        metadata: &Metadata,
        client_secret: &str,
        grant: &Grant<'_>,
    ) -> Result<Tokens, ProviderError> {
        let endpoint = metadata.token_endpoint.as_ref();
        let endpoint = endpoint.ok_or_else(|| unavailable("the discovery document has no token endpoint"))?;
        let send = |auth| async move {
            let request = grant.request(endpoint, auth, &self.settings.client_id, client_secret)?;
            token_endpoint::parse_response(&self.transport.send_tracked(request).await?)
        };
        let methods = metadata.token_endpoint_auth_methods_supported.as_deref().unwrap_or_default();
        let supports = |name: &str| methods.iter().any(|method| method == name);
        let supports_body = supports("client_secret_post");
        let needs_body = self.needs_secret_in_body.load(Ordering::Relaxed)
            || supports_body && !supports("client_secret_basic");
        let [first, second] = match needs_body {
            true => [ClientAuth::Post, ClientAuth::Basic],
            false => [ClientAuth::Basic, ClientAuth::Post],
        };
        let mut result = send(first).await;
        if (supports_body || methods.is_empty()) && result.as_ref().is_err_and(TokenError::may_reject_client)
        {
            let other = send(second).await;
            if !other.as_ref().is_err_and(TokenError::may_reject_client) {
                result = other;
            }
            if result.is_ok() {
                self.needs_secret_in_body.store(!needs_body, Ordering::Relaxed);
            }
        }
        result.map_err(|error| match grant.is_rejected_by(&error) {
            true => ProviderError::InvalidGrant(error.message),
            false => ProviderError::Unavailable(format!("token endpoint: {}", error.message)),
        })
    }

    /// Fetches the OpenID provider's discovery document and signing keys, unless the previous attempt was very recent.
    /// If the fetch fails, returns the last ones that were fetched successfully.
    async fn discover(&self) -> Result<Arc<Metadata>, ProviderError> {
        let mut last = self.last_discovery.lock().await;
        let Settings { realm, issuer, .. } = &*self.settings;
        if last.is_none_or(|last| last.elapsed() >= DISCOVERY_INTERVAL_MIN) {
            let jwks = self.metadata.borrow().as_ref().map(|(metadata, _)| metadata.documents[1].clone());
            match Metadata::fetch(&self.settings, &self.transport, jwks.unwrap_or_default()).await {
                Ok(metadata) => {
                    self.metadata.send_replace(Some((Arc::new(metadata), Instant::now() + METADATA_MAX_AGE)));
                    self.discovery_error.send_replace(String::new());
                }
                Err(error) => {
                    if self.discovery_error.send_replace(error.clone()) != error {
                        warn!(app = realm, issuer, error, "OIDC discovery failed");
                    }
                }
            }
            *last = Some(Instant::now());
        }
        let known = self.metadata.borrow().as_ref().map(|(metadata, _)| Arc::clone(metadata));
        known.ok_or_else(|| {
            ProviderError::Unavailable(format!("failed to discover the endpoints of {issuer}"))
        })
    }

    /// Verifies an ID token. If the signature does not match, the keys are fetched again, because the provider may have
    /// rotated them.
    async fn verify(
        &self,
        token: &str,
        metadata: &Metadata,
        client_secret: &str,
        now: u64,
    ) -> Result<IdToken, ProviderError> {
        let attempt =
            |metadata: &Metadata| id_token::verify(token, metadata, &self.settings, client_secret, now);
        let result = match attempt(metadata) {
            Err(Rejection::Signature(_)) => attempt(&*self.discover().await?),
            result => result,
        };
        result.map_err(|rejection| match rejection {
            // The published keys may lag behind a key rotation.
            Rejection::Signature(reason) | Rejection::Malformed(reason) => {
                let cause =
                    metadata.keys_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
                unavailable(format!("failed to verify the ID token: {reason}{cause}"))
            }
            Rejection::Invalid(reason) => ProviderError::InvalidToken(reason.to_owned()),
        })
    }

    /// Fetches a user's claims from the UserInfo endpoint. Returns `None` if that fails, as when the access token was
    /// issued for another API.
    async fn userinfo(&self, metadata: &Metadata, token: &str, subject: &str) -> Option<Claims> {
        let Some(url) = metadata.userinfo_endpoint.as_ref().filter(|_| self.settings.uses_userinfo) else {
            return Some(Claims::new());
        };
        let request = http::Request::get(url.as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {token}"));
        let error = match self.transport.send(request.body(Vec::new()).ok()?).await {
            Ok(response) => match serde_json::from_slice::<Claims>(response.body()) {
                // OpenID Connect Core §5.3.2.
                Ok(claims)
                    if response.status().is_success()
                        && claims.get("sub").and_then(Value::as_str) == Some(subject) =>
                {
                    return Some(claims);
                }
                Ok(_) | Err(_) => format!("the provider returned {}", response.status()),
            },
            Err(error) => error,
        };
        if self.may_log_failure() {
            warn!(app = self.settings.realm, error, "ignored an unusable OIDC UserInfo response");
        }
        None
    }
}

fn unavailable(error: impl Display) -> ProviderError {
    ProviderError::Unavailable(error.to_string())
}

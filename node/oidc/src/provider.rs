//! The calls to an OpenID provider: discovery, the token endpoint and UserInfo.

use std::{
    borrow::Cow,
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use http::header;
use openidconnect::{
    AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret, ConfigurationError,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce, OAuth2TokenResponse as _,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RefreshToken, RequestTokenError, Scope,
    TokenResponse as _,
    core::{
        CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreIdToken, CoreRequestTokenError,
        CoreTokenResponse,
    },
};
use serde_json::Value;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use tracing::warn;

use crate::{
    HttpClient, Settings,
    session::{Claims, Tokens},
};

pub(crate) mod logout_token;
mod metadata;
mod transport;

use metadata::Metadata;
use transport::{CallError, Transport};

/// How long the OpenID provider's discovery document and signing keys are cached before they are fetched again.
const METADATA_MAX_AGE: Duration = Duration::from_secs(300);
/// Minimum interval between two fetches of the OpenID provider's discovery document and signing keys. A token with an
/// unknown signing key triggers such a fetch, so this bounds the load that such tokens can cause.
const DISCOVERY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Minimum time between two log lines about failed token refreshes, for each OIDC client (relying party).
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Allowed clock skew between the OpenID provider and this process, in seconds.
const LEEWAY_SECONDS: u64 = 60;

type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

type TokenResult = Result<CoreTokenResponse, CoreRequestTokenError<CallError>>;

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
    /// The OpenID provider's discovery document and signing keys from the last successful fetch, and the time of that
    /// fetch.
    metadata: watch::Sender<Option<(Arc<Metadata>, Instant)>>,
    /// When the last fetch of the OpenID provider's discovery document ended, successfully or not. This mutex is held
    /// for the duration of a fetch.
    last_discovery: Mutex<Option<Instant>>,
    /// When a failed token refresh or UserInfo call was last logged.
    last_logged: Mutex<Option<Instant>>,
}

/// The redirect URI, nonce and PKCE verifier of one OpenID Connect login. They bind its authorization request to the
/// token request that completes the login.
pub(crate) struct Authorization<'a> {
    pub(crate) redirect_uri: RedirectUrl,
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

/// The OAuth 2.0 grant that the proxy sends to the OpenID provider's token endpoint to get tokens: an authorization
/// code or a refresh token.
enum Grant<'a> {
    Code(String, &'a Authorization<'a>),
    RefreshToken(RefreshToken),
}

impl Provider {
    pub(crate) fn new(settings: Arc<Settings>, http: HttpClient) -> Provider {
        Provider {
            settings,
            transport: Transport::new(http),
            needs_secret_in_body: AtomicBool::new(false),
            metadata: watch::Sender::default(),
            last_discovery: Mutex::default(),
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
            Some((metadata, fetched)) if fetched.elapsed() < METADATA_MAX_AGE => Ok(metadata),
            Some((metadata, _)) if self.last_discovery.try_lock().is_err() => Ok(metadata),
            Some(_) | None => self.discover().await,
        }
    }

    /// Whether the OpenID provider's discovery document states that its authorization responses name their issuer.
    pub(crate) async fn sends_issuer(&self) -> bool {
        self.metadata().await.is_ok_and(|metadata| {
            metadata.additional_metadata().authorization_response_iss_parameter_supported == Some(true)
        })
    }

    /// Builds the URL of an OpenID Connect authorization request, which takes the browser to the provider's login page.
    pub(crate) async fn authorization_url(
        &self,
        Authorization { redirect_uri, nonce, pkce_verifier }: Authorization<'_>,
        state: String,
    ) -> Result<String, ProviderError> {
        let (client, nonce) = (self.client(&*self.metadata().await?, ""), Nonce::new(nonce.to_owned()));
        let verifier = PkceCodeVerifier::new(pkce_verifier.to_owned());
        let scopes = self.settings.scopes.iter().filter(|scope| *scope != "openid").cloned().map(Scope::new);
        let request = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || CsrfToken::new(state), || nonce)
            .set_redirect_uri(Cow::Owned(redirect_uri))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .add_scopes(scopes);
        let params = self.settings.params.iter();
        Ok(params.fold(request, |request, (name, value)| request.add_extra_param(name, value)).url().0.into())
    }

    /// Exchanges an authorization code for tokens, verifies the ID token, and fetches the user's claims.
    pub(crate) async fn exchange_code(
        &self,
        authorization: Authorization<'_>,
        code: String,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let response =
            self.request_tokens(&metadata, client_secret, &Grant::Code(code, &authorization)).await?;
        let id_token = response.id_token().ok_or(ProviderError::InvalidToken("there is none".to_owned()))?;
        let (subject, token_nonce) = self.verify(id_token, &metadata, client_secret, now).await?;
        if token_nonce.as_deref() != Some(authorization.nonce) {
            return Err(ProviderError::InvalidToken("its nonce is not that of the login".to_owned()));
        }
        let userinfo = self.userinfo(&metadata, response.access_token().secret(), &subject).await?;
        Ok(tokens(&response, userinfo))
    }

    /// Exchanges the OIDC refresh token of the user `subject` for new tokens. The old refresh token may be invalid once
    /// the OpenID provider has replied, so the new one is returned even if the user's claims cannot be updated.
    pub(crate) async fn refresh(
        &self,
        refresh_token: String,
        subject: &str,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let grant = Grant::RefreshToken(RefreshToken::new(refresh_token));
        let response = self.request_tokens(&metadata, client_secret, &grant).await?;
        let mut tokens = tokens(&response, None);
        if let Some(id_token) = response.id_token() {
            match self.verify(id_token, &metadata, client_secret, now).await {
                Ok((token_subject, _)) if token_subject == subject => {}
                // OpenID Connect Core §12.2.
                Ok(_) => return Err(ProviderError::InvalidToken("it is for another user".to_owned())),
                Err(ProviderError::Unavailable(_)) => tokens.id_token = None,
                Err(error) => return Err(error),
            }
        }
        tokens.userinfo = self.userinfo(&metadata, &tokens.access_token, subject).await.ok().flatten();
        Ok(tokens)
    }

    /// Requests tokens from the OpenID provider's token endpoint. The client secret is sent in the `Authorization`
    /// header, or in the request body if the provider requires that.
    async fn request_tokens(
        &self,
        metadata: &Metadata,
        client_secret: &str,
        grant: &Grant<'_>,
    ) -> Result<CoreTokenResponse, ProviderError> {
        let methods = metadata.token_endpoint_auth_methods_supported().map_or(&[][..], Vec::as_slice);
        let supports_body = methods.contains(&CoreClientAuthMethod::ClientSecretPost);
        let needs_body = self.needs_secret_in_body.load(Ordering::Relaxed)
            || supports_body && !methods.contains(&CoreClientAuthMethod::ClientSecretBasic);
        let client = |auth_type| self.client(metadata, client_secret).set_auth_type(auth_type);
        let [first, second] = match needs_body {
            true => [AuthType::RequestBody, AuthType::BasicAuth],
            false => [AuthType::BasicAuth, AuthType::RequestBody],
        };
        let mut result = self.send_grant(client(first), grant).await;
        if supports_body && error_code(&result) == Some("invalid_client") {
            result = self.send_grant(client(second), grant).await;
            if result.is_ok() {
                self.needs_secret_in_body.store(!needs_body, Ordering::Relaxed);
            }
        }
        let is_rejected = error_code(&result).is_some_and(|code| grant.is_rejected_by(code));
        result.map_err(|error| match is_rejected {
            true => ProviderError::InvalidGrant(describe(&error)),
            false => ProviderError::Unavailable(format!("token endpoint: {}", describe(&error))),
        })
    }

    async fn send_grant(&self, client: Client, grant: &Grant<'_>) -> TokenResult {
        let no_endpoint = |error: ConfigurationError| RequestTokenError::Other(error.to_string());
        match grant {
            Grant::Code(code, Authorization { redirect_uri, pkce_verifier, nonce: _ }) => {
                let request =
                    client.exchange_code(AuthorizationCode::new(code.clone())).map_err(no_endpoint)?;
                let request = request
                    .set_redirect_uri(Cow::Borrowed(redirect_uri))
                    .set_pkce_verifier(PkceCodeVerifier::new((*pkce_verifier).to_owned()));
                request.request_async(&self.transport).await
            }
            Grant::RefreshToken(token) => {
                client
                    .exchange_refresh_token(token)
                    .map_err(no_endpoint)?
                    .request_async(&self.transport)
                    .await
            }
        }
    }

    /// Fetches the OpenID provider's discovery document and signing keys, unless the previous attempt was very recent.
    /// If the fetch fails, returns the last ones that were fetched successfully.
    async fn discover(&self) -> Result<Arc<Metadata>, ProviderError> {
        let mut last = self.last_discovery.lock().await;
        let Settings { realm, issuer, .. } = &*self.settings;
        if last.is_none_or(|last| last.elapsed() >= DISCOVERY_INTERVAL_MIN) {
            let url = IssuerUrl::new(issuer.clone()).map_err(unavailable)?;
            match Metadata::discover_async(url, &self.transport).await {
                Ok(metadata) => drop(self.metadata.send_replace(Some((Arc::new(metadata), Instant::now())))),
                Err(error) => warn!(app = realm, issuer, error = describe(&error), "OIDC discovery failed"),
            }
            *last = Some(Instant::now());
        }
        let known = self.metadata.borrow().as_ref().map(|(metadata, _)| Arc::clone(metadata));
        known.ok_or_else(|| {
            ProviderError::Unavailable(format!("failed to discover the endpoints of {issuer}"))
        })
    }

    /// Verifies an ID token (OpenID Connect Core §3.1.3.7), and returns its subject and nonce. If the signature does not
    /// match, the keys are fetched again, because the provider may have rotated them.
    async fn verify(
        &self,
        token: &CoreIdToken,
        metadata: &Metadata,
        client_secret: &str,
        now: u64,
    ) -> Result<(String, Option<String>), ProviderError> {
        let attempt = |metadata: &Metadata| {
            let client = self.client(metadata, client_secret);
            let time = UNIX_EPOCH + Duration::from_secs(now.saturating_sub(LEEWAY_SECONDS));
            let verifier = client
                .id_token_verifier()
                .set_time_fn(move || time.into())
                .set_other_audience_verifier_fn(|_| true);
            token.claims(&verifier, |_: Option<&Nonce>| Ok(()))
        };
        let claims = match attempt(metadata) {
            Err(ClaimsVerificationError::SignatureVerification(_)) => attempt(&*self.discover().await?),
            result => result,
        };
        let claims = claims.map_err(|error| match error {
            // The published keys may lag behind a key rotation.
            ClaimsVerificationError::SignatureVerification(_) => unavailable(error),
            error => ProviderError::InvalidToken(describe(&error)),
        })?;
        let is_for_this_client = match claims.authorized_party() {
            Some(party) => **party == self.settings.client_id,
            None => claims.audiences().len() == 1,
        };
        match is_for_this_client {
            true => Ok((claims.subject().to_string(), claims.nonce().map(|nonce| nonce.secret().clone()))),
            false => Err(ProviderError::InvalidToken("its `azp` claim is not this client".to_owned())),
        }
    }

    /// Fetches a user's claims from the UserInfo endpoint. Returns `None` if the response is unusable, as when the
    /// access token was issued for another API.
    async fn userinfo(
        &self,
        metadata: &Metadata,
        token: &str,
        subject: &str,
    ) -> Result<Option<Claims>, ProviderError> {
        let Some(url) = metadata.userinfo_endpoint().filter(|_| self.settings.uses_userinfo) else {
            return Ok(Some(Claims::new()));
        };
        let request = http::Request::get(url.url().as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {token}"));
        let response =
            self.transport.send(request.body(Vec::new()).map_err(unavailable)?).await.map_err(unavailable)?;
        let status = response.status();
        match serde_json::from_slice::<Claims>(response.body()) {
            // OpenID Connect Core §5.3.2.
            Ok(claims)
                if status.is_success() && claims.get("sub").and_then(Value::as_str) == Some(subject) =>
            {
                Ok(Some(claims))
            }
            Ok(_) | Err(_) => {
                if self.may_log_failure() {
                    warn!(app = self.settings.realm, %status, "ignored an unusable OIDC UserInfo response");
                }
                Ok(None)
            }
        }
    }

    fn client(&self, metadata: &Metadata, client_secret: &str) -> Client {
        let (id, secret) = (self.settings.client_id.clone(), client_secret.to_owned());
        CoreClient::from_provider_metadata(
            metadata.clone(),
            ClientId::new(id),
            Some(ClientSecret::new(secret)),
        )
    }
}

impl Grant<'_> {
    /// Whether the OAuth error `code` means that the provider will never accept this authorization code or refresh
    /// token. `invalid_grant` does. For a refresh token, a few other codes count too, because providers report
    /// revocation differently: Dex, for example, sends `invalid_request`. The remaining codes may come from an outage
    /// or a misconfigured provider, and must not end the user's session.
    fn is_rejected_by(&self, code: &str) -> bool {
        match self {
            Grant::Code(..) => code == "invalid_grant",
            Grant::RefreshToken(_) => {
                ["invalid_grant", "invalid_request", "access_denied"].contains(&code)
                    || code.ends_with("_required")
            }
        }
    }
}

fn tokens(response: &CoreTokenResponse, userinfo: Option<Claims>) -> Tokens {
    Tokens {
        id_token: response.id_token().map(ToString::to_string),
        access_token: response.access_token().secret().clone(),
        refresh_token: response.refresh_token().map(|token| token.secret().clone()),
        expires_in: response.expires_in(),
        userinfo,
    }
}

/// Returns the OAuth error code of a token response (RFC 6749 §5.2), if it has one.
fn error_code(result: &TokenResult) -> Option<&str> {
    match result {
        Err(RequestTokenError::ServerResponse(response)) => Some(response.error().as_ref()),
        Ok(_) | Err(_) => None,
    }
}

fn unavailable(error: impl Error) -> ProviderError {
    ProviderError::Unavailable(describe(&error))
}

/// Formats an error together with its causes.
fn describe(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_client_or_the_server_keep_a_refresh_token_alive() {
        let grant = Grant::RefreshToken(RefreshToken::new(String::new()));
        for (code, is_rejected) in [
            ("invalid_grant", true),
            ("invalid_request", true),
            ("Realm does not exist", false),
            ("interaction_required", true),
            ("invalid_client", false),
            ("temporarily_unavailable", false),
        ] {
            assert_eq!(grant.is_rejected_by(code), is_rejected, "{code}");
        }
    }
}

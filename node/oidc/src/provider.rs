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

use futures_util::future::BoxFuture;
use http::{StatusCode, header};
use openidconnect::{
    AsyncHttpClient, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret, CsrfToken,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl, Nonce,
    OAuth2TokenResponse as _, PkceCodeChallenge, PkceCodeVerifier, ProviderMetadataWithLogout, RedirectUrl,
    RefreshToken, RequestTokenError, Scope, TokenResponse as _,
    core::{
        CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreErrorResponseType, CoreIdToken,
        CoreRequestTokenError, CoreTokenResponse,
    },
};
use serde_json::Value;
use tokio::{
    sync::{Mutex, Semaphore, watch},
    time::{Instant, timeout},
};
use tracing::{debug, warn};

use crate::{
    HttpClient, Settings,
    session::{Claims, Tokens},
};

pub(crate) mod logout_token;

/// Timeout of one HTTP call to the OpenID provider, including the wait for a free slot.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of concurrent HTTP calls from one client to its OpenID provider. Further calls wait.
const CALLS_MAX: usize = 64;
/// How long the provider's discovery document and signing keys are used before they are fetched again.
const METADATA_MAX_AGE: Duration = Duration::from_secs(300);
/// Minimum time between two discoveries, however many tokens have an unknown signing key.
const DISCOVERY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Minimum time between two log lines about failed token refreshes of one client.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Allowed clock skew between the provider and this process, in seconds.
const LEEWAY_SECONDS: u64 = 60;

/// The provider's discovery document and its signing keys.
pub(crate) type Metadata = ProviderMetadataWithLogout;
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// One client's connection to its OpenID provider, with the cached results of discovery.
pub(crate) struct Provider {
    settings: Arc<Settings>,
    http: HttpClient,
    calls: Semaphore,
    /// Whether the last HTTP call to the provider got no response, or a server error.
    is_failing: AtomicBool,
    /// The result of the last successful discovery, and its time.
    metadata: watch::Sender<Option<(Arc<Metadata>, Instant)>>,
    /// When the last discovery ended, successfully or not. The lock is held during a discovery.
    last_discovery: Mutex<Option<Instant>>,
    /// When a failed token refresh was last logged.
    last_logged: Mutex<Option<Instant>>,
}

/// The values that tie an authorization request to the token request that completes it.
pub(crate) struct Authorization<'a> {
    pub(crate) redirect_uri: RedirectUrl,
    pub(crate) nonce: &'a str,
    pub(crate) pkce_verifier: &'a str,
}

/// Why an OpenID provider returned no usable tokens.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    /// The provider rejected an authorization code or a refresh token.
    #[error("{0}")]
    InvalidGrant(String),
    /// The provider returned an ID token that failed verification.
    #[error("invalid ID token: {0}")]
    InvalidToken(String),
    /// The provider could not be reached, or it reported an error that is not about the user's grant.
    #[error("{0}")]
    Unavailable(String),
}

/// The message of an HTTP call to the OpenID provider that got no response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CallError(String);

impl Provider {
    pub(crate) fn new(settings: Arc<Settings>, http: HttpClient) -> Provider {
        Provider {
            settings,
            http,
            calls: Semaphore::new(CALLS_MAX),
            is_failing: AtomicBool::new(false),
            metadata: watch::Sender::default(),
            last_discovery: Mutex::default(),
            last_logged: Mutex::default(),
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Whether a failed token refresh may be logged now. During an outage, the refresh of every session fails.
    pub(crate) fn may_log_failure(&self) -> bool {
        let Ok(mut last) = self.last_logged.try_lock() else { return false };
        let is_due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    /// Returns the provider's discovery document and keys. An outdated copy is used while the provider is unavailable.
    pub(crate) async fn metadata(&self) -> Result<Arc<Metadata>, ProviderError> {
        let cached = self.metadata.borrow().clone();
        match cached {
            Some((metadata, fetched)) if fetched.elapsed() < METADATA_MAX_AGE => Ok(metadata),
            Some((metadata, _)) if self.last_discovery.try_lock().is_err() => Ok(metadata),
            Some(_) | None => self.discover().await,
        }
    }

    /// Returns the URL of the provider's login page for one authorization request.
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
        Authorization { redirect_uri, nonce, pkce_verifier }: Authorization<'_>,
        code: String,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let client = self.client(&metadata, client_secret);
        let request = client.exchange_code(AuthorizationCode::new(code)).map_err(unavailable)?;
        let request = request
            .set_redirect_uri(Cow::Owned(redirect_uri))
            .set_pkce_verifier(PkceCodeVerifier::new(pkce_verifier.to_owned()));
        let response = request.request_async(self).await.map_err(token_error)?;
        let id_token = response.id_token().ok_or(ProviderError::InvalidToken("there is none".to_owned()))?;
        let (subject, token_nonce) = self.verify(id_token, &metadata, client_secret, now).await?;
        if token_nonce.as_deref() != Some(nonce) {
            return Err(ProviderError::InvalidToken("its nonce is not that of the login".to_owned()));
        }
        let userinfo = self.userinfo(&metadata, response.access_token().secret(), &subject).await?;
        Ok(tokens(&response, Some(userinfo)))
    }

    /// Exchanges the refresh token of the user `subject` for new tokens. Once the provider has replied, the old refresh
    /// token may be spent, so the new one is returned even if the user's claims cannot be updated.
    pub(crate) async fn refresh(
        &self,
        refresh_token: String,
        subject: &str,
        client_secret: &str,
        now: u64,
    ) -> Result<Tokens, ProviderError> {
        let metadata = self.metadata().await?;
        let (client, refresh_token) =
            (self.client(&metadata, client_secret), RefreshToken::new(refresh_token));
        let request = client.exchange_refresh_token(&refresh_token).map_err(unavailable)?;
        let response = request.request_async(self).await.map_err(token_error)?;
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
        tokens.userinfo = self.userinfo(&metadata, &tokens.access_token, subject).await.ok();
        Ok(tokens)
    }

    /// Fetches the discovery document and the signing keys, unless that was just tried. Returns the last known ones if it
    /// fails.
    async fn discover(&self) -> Result<Arc<Metadata>, ProviderError> {
        let mut last = self.last_discovery.lock().await;
        let Settings { realm, issuer, .. } = &*self.settings;
        if last.is_none_or(|last| last.elapsed() >= DISCOVERY_INTERVAL_MIN) {
            let url = IssuerUrl::new(issuer.clone()).map_err(unavailable)?;
            match Metadata::discover_async(url, self).await {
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
            ClaimsVerificationError::SignatureVerification(_) if self.is_failing() => unavailable(error),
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

    /// Fetches a user's claims from the UserInfo endpoint. They are empty if the provider refuses the access token, as
    /// some do when it was issued for another API.
    async fn userinfo(
        &self,
        metadata: &Metadata,
        token: &str,
        subject: &str,
    ) -> Result<Claims, ProviderError> {
        let Some(url) = metadata.userinfo_endpoint().filter(|_| self.settings.uses_userinfo) else {
            return Ok(Claims::new());
        };
        let request = http::Request::get(url.url().as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {token}"));
        let response =
            self.call(request.body(Vec::new()).map_err(unavailable)?).await.map_err(unavailable)?;
        let status = response.status();
        match serde_json::from_slice::<Claims>(response.body()) {
            _ if is_outage(status) => Err(ProviderError::Unavailable(format!("UserInfo returned {status}"))),
            // OpenID Connect Core §5.3.2.
            Ok(claims)
                if status.is_success() && claims.get("sub").and_then(Value::as_str) == Some(subject) =>
            {
                Ok(claims)
            }
            Ok(_) | Err(_) => {
                debug!(app = self.settings.realm, %status, "ignored an unusable OIDC UserInfo response");
                Ok(Claims::new())
            }
        }
    }

    fn client(&self, metadata: &Metadata, client_secret: &str) -> Client {
        let methods = metadata.token_endpoint_auth_methods_supported().map_or(&[][..], Vec::as_slice);
        let only_post = methods.contains(&CoreClientAuthMethod::ClientSecretPost)
            && !methods.contains(&CoreClientAuthMethod::ClientSecretBasic);
        let (id, secret) = (self.settings.client_id.clone(), client_secret.to_owned());
        CoreClient::from_provider_metadata(
            metadata.clone(),
            ClientId::new(id),
            Some(ClientSecret::new(secret)),
        )
        .set_auth_type(if only_post { AuthType::RequestBody } else { AuthType::BasicAuth })
    }
}

impl<'c> AsyncHttpClient<'c> for Provider {
    type Error = CallError;
    type Future = BoxFuture<'c, Result<HttpResponse, CallError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let call = async {
                let _slot = self.calls.acquire().await;
                (self.http)(request).await
            };
            let result = timeout(CALL_TIMEOUT, call).await;
            let result = result.unwrap_or_else(|_| Err(format!("no response within {CALL_TIMEOUT:?}")));
            let is_failing = result.as_ref().map_or(true, |response| is_outage(response.status()));
            self.is_failing.store(is_failing, Ordering::Relaxed);
            result.map_err(CallError)
        })
    }
}

fn is_outage(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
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

fn token_error(error: CoreRequestTokenError<CallError>) -> ProviderError {
    match error {
        RequestTokenError::ServerResponse(response)
            if *response.error() == CoreErrorResponseType::InvalidGrant =>
        {
            ProviderError::InvalidGrant(response.to_string())
        }
        error => ProviderError::Unavailable(format!("token endpoint: {}", describe(&error))),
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

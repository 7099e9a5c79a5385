//! The public interface of one OpenID Connect client: authenticates requests, and dispatches those for its own
//! login, callback and logout paths.

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Digest, Environment, Event, Request, Response, Secrets, SessionStore, Settings,
    cookie::{CHUNK_BYTES, CHUNKS_MAX, Cookies, for_paths},
    provider::Provider,
    seal::Sealer,
    session::Session,
};

/// An OpenID Connect client that signs users in and keeps their sessions in cookies.
pub struct RelyingParty {
    pub(crate) settings: Arc<Settings>,
    pub(crate) provider: Arc<Provider>,
    _key_refresh: AbortOnDropHandle<()>,
    pub(crate) store: Arc<SessionStore>,
    pub(crate) secrets: Box<dyn Fn() -> Secrets + Send + Sync>,
    pub(crate) on_event: Box<dyn Fn(Event) + Send + Sync>,
    pub(crate) tasks: tokio_util::task::TaskTracker,
    pub(crate) runtime: tokio::runtime::Handle,
    /// The part of the cookie names that distinguishes the cookies of this OpenID Connect client from those of other
    /// OpenID Connect clients on the same host name.
    cookie_id: String,
}

/// An OpenID Connect endpoint, such as login or callback, that the proxy serves itself below the configured OIDC path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `PATH/login?rd=TARGET` starts a login, after which the browser returns to the local path `TARGET`.
    Login,
    /// The OpenID Connect redirect URI, `callback` under the configured path prefix. After a login, the provider
    /// redirects the browser there with an authorization code.
    Callback,
    /// The endpoint `PATH/logout`, where `PATH` is the prefix of the proxy's OpenID Connect endpoints. It ends the
    /// user's session at the proxy, and then the user's session at the OpenID provider.
    Logout,
    /// The endpoint `PATH/backchannel-logout`, which receives logout tokens from the OpenID provider. `PATH` is the
    /// prefix of the proxy's OpenID Connect endpoints, of which only this one reads a request body.
    BackChannelLogout,
}

/// The user who made a request, as authenticated by an OpenID Connect session.
pub struct User {
    /// The claims of the user's ID token and UserInfo response, as a JSON object.
    pub claims: Value,
    /// The cookies to add to the response if the user's OpenID Connect tokens were refreshed during this request.
    pub renewed_cookies: Option<RenewedCookies>,
    pub(crate) session: Session,
}

/// The new cookies of an OpenID Connect session whose tokens were refreshed during a request.
pub struct RenewedCookies {
    values: Vec<String>,
    store: Arc<SessionStore>,
    revocation_keys: Vec<Digest>,
    /// The issue time of the session's first ID token, in Unix seconds.
    issued_at: u64,
}

/// Why a request has no signed-in user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoSession {
    /// The request has no session cookie, or one that cannot be decrypted.
    Missing,
    /// The request's OIDC login session has expired, was logged out, or was ended by the OpenID provider.
    Ended,
}

impl User {
    /// Returns the user's access token; `None` unless [`Settings::keeps_access_token`] is set.
    pub fn access_token(&self) -> Option<&str> {
        self.session.access_token.as_deref()
    }

    /// Returns the user's latest OpenID Connect ID token as a JWT in compact serialization.
    pub fn id_token(&self) -> String {
        self.session.id_token()
    }

    /// Returns the time at which the user's session ends at the latest, in seconds since the Unix epoch.
    pub fn expires_at(&self, settings: &Settings) -> u64 {
        self.session.expires_at(settings)
    }

    /// Returns when the signed-in user's OpenID Connect tokens and claims are due for a refresh, in seconds since the
    /// Unix epoch. The first request after that time triggers it. Returns `None` if the session has no refresh token.
    pub fn refresh_at(&self) -> Option<u64> {
        self.session.next_refresh()
    }
}

impl RenewedCookies {
    /// Also sets the cookies for these other path prefixes of the site.
    pub fn copy_to(&mut self, paths: &[&str]) {
        self.values.extend(for_paths(self.values.iter(), paths));
    }

    /// Returns the `Set-Cookie` values for a response that is sent now. There are none if the session was logged out
    /// during the request, because they would overwrite the cookies of a later login.
    pub fn values(&self) -> &[String] {
        match self.store.is_revoked(self.revocation_keys.iter().copied(), self.issued_at) {
            true => &[],
            false => &self.values,
        }
    }
}

impl RelyingParty {
    /// Creates an OpenID Connect client (relying party), and keeps the provider's discovery document fresh in the
    /// background, so that a wrong issuer URL is logged immediately. Existing user sessions work without that document.
    pub fn start(settings: Settings, environment: Environment) -> Arc<RelyingParty> {
        Self::start_reporting(settings, environment, drop)
    }

    /// Like [`Self::start`]. After each background fetch, `report` gets its error if there is still no document.
    pub fn start_reporting(
        settings: Settings,
        environment: Environment,
        report: impl Fn(Option<String>) + Send + Sync + 'static,
    ) -> Arc<RelyingParty> {
        let Environment { secrets, http, store, tasks, runtime, on_event } = environment;
        let cookie_id = format!("{:08x}", Digest::of(&settings, &["cookie", &settings.path]).0 & 0xffff_ffff);
        store.record_lifetime(&settings.realm, settings.session_lifetime);
        let settings = Arc::new(settings);
        let provider = Arc::new(Provider::new(Arc::clone(&settings), http));
        let _key_refresh =
            AbortOnDropHandle::new(runtime.spawn(Arc::clone(&provider).keep_metadata_fresh(report)));
        Arc::new(Self {
            settings,
            provider,
            _key_refresh,
            store,
            secrets,
            on_event,
            tasks,
            runtime,
            cookie_id,
        })
    }

    /// Returns the provider's last known discovery document and keys, for [`RelyingParty::import_metadata`].
    pub fn export_metadata(&self) -> Option<Value> {
        self.provider.export_metadata()
    }

    /// Uses the discovery document and keys that another client has exported, until this one has fetched its own.
    /// Ignores them if they are invalid or belong to another issuer.
    pub fn import_metadata(&self, saved: &Value) {
        self.provider.import_metadata(saved);
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns which of this OpenID Connect client's endpoints (login, callback, logout or back-channel logout) a URL
    /// path refers to, if any. `base` is the path prefix under which the protected site is served.
    pub fn endpoint(&self, base: &str, path: &str) -> Option<Endpoint> {
        Endpoint::at(&self.settings.path, base, path)
    }

    /// Responds to a request for one of the endpoints of this OpenID Connect client (relying party), such as login or
    /// callback.
    pub async fn serve(&self, endpoint: Endpoint, request: &Request<'_>, body: &[u8]) -> Response {
        self.serve_among(&[], endpoint, request, body).await
    }

    /// Like [`Self::serve`], on a site with several `clients`. A logout, or the login of another user, also ends the
    /// browser's sessions with the others.
    pub async fn serve_among(
        &self,
        clients: &[Arc<Self>],
        endpoint: Endpoint,
        request: &Request<'_>,
        body: &[u8],
    ) -> Response {
        let others: Vec<&Self> =
            clients.iter().map(Arc::as_ref).filter(|it| !std::ptr::eq(*it, self)).collect();
        let not_allowed = |methods: &str| Response::empty(405).with_header("Allow", methods.to_owned());
        match (endpoint, request.method) {
            (Endpoint::Login, b"GET") => {
                self.start_login(request, request.local_path(&request.parameter("rd").unwrap_or_default()))
                    .await
            }
            (Endpoint::Callback, b"GET") => self.finish_login(request, &others).await,
            (Endpoint::Logout, b"GET" | b"POST") => self.log_out(request, &others).await,
            (Endpoint::BackChannelLogout, b"POST") => self.log_out_by_token(request, body).await,
            (Endpoint::Login | Endpoint::Callback, _) => not_allowed("GET"),
            (Endpoint::Logout, _) => not_allowed("GET, POST"),
            (Endpoint::BackChannelLogout, _) => not_allowed("POST"),
        }
    }

    /// Authenticates a request by its OIDC session cookie, and returns the user. If the session's tokens are due for a
    /// refresh, this waits briefly for that refresh.
    pub async fn authenticate(self: &Arc<Self>, request: &Request<'_>) -> Result<User, NoSession> {
        let session = self.session_of(request).ok_or(NoSession::Missing)?;
        if self.is_logged_out(&session) {
            return Err(NoSession::Ended);
        }
        let (session, sealed) = self.keep_fresh(session, request.now).await.ok_or(NoSession::Ended)?;
        // A refresh may have added the `sid` that a logout names.
        if sealed.is_some() && self.is_logged_out(&session) {
            return Err(NoSession::Ended);
        }
        let renewed_cookies = sealed.map(|sealed| RenewedCookies {
            values: self.session_cookies(request, &session, &sealed),
            store: Arc::clone(&self.store),
            revocation_keys: self.revocation_keys(&session).collect(),
            issued_at: session.issued_at,
        });
        Ok(User { claims: Value::Object(session.claims()), renewed_cookies, session })
    }

    /// Whether a user's session has been logged out since it authenticated a request. Long responses can poll this.
    pub fn has_logged_out(&self, user: &User) -> bool {
        self.is_logged_out(&user.session)
    }

    /// Returns the absolute URL path of an OIDC endpoint that the proxy serves, such as the login callback. It includes
    /// the base path under which the app received `request`.
    pub fn path_of(&self, endpoint: Endpoint, request: &Request<'_>) -> String {
        format!("{}{}{}", request.base, self.settings.path, endpoint.suffix())
    }

    pub(crate) fn cookies<'a>(&self, request: &'a Request<'a>) -> Cookies<'a> {
        Cookies::new(&self.cookie_id, request)
    }

    pub(crate) fn sealer(&self, purpose: &str) -> Sealer {
        Sealer::new(&self.settings, &(self.secrets)(), purpose)
    }

    /// Decrypts the OpenID Connect session in a request's cookies, whether or not the session is still valid.
    pub(crate) fn session_of(&self, request: &Request<'_>) -> Option<Session> {
        self.open_session(&self.cookies(request).session()?)
    }

    pub(crate) fn open_session(&self, sealed: &str) -> Option<Session> {
        let session: Session = self.sealer("session").open(sealed)?;
        if session.lifetime > self.settings.session_lifetime.as_secs() {
            self.store.record_lifetime(&self.settings.realm, Duration::from_secs(session.lifetime));
        }
        Some(session)
    }

    /// Encrypts an OpenID Connect session for storage in browser cookies, across which it is split. Fails if the result
    /// exceeds the total size limit of those cookies.
    pub(crate) fn seal_session(&self, session: &Session) -> Result<String, String> {
        let (sealed, max) = (self.sealer("session").seal(session), CHUNK_BYTES * CHUNKS_MAX);
        match sealed.len() {
            bytes if bytes <= max => Ok(sealed),
            bytes => Err(format!(
                "the tokens need {bytes} bytes of cookies, and the limit is {max}; request fewer claims"
            )),
        }
    }

    pub(crate) fn session_cookies(
        &self,
        request: &Request<'_>,
        session: &Session,
        sealed: &str,
    ) -> Vec<String> {
        self.cookies(request)
            .set_session(sealed, session.expires_at(&self.settings).saturating_sub(request.now))
    }
}

impl Endpoint {
    /// Returns the endpoint that `path` refers to, for a client whose endpoints are below `base` and `client_path`.
    pub fn at(client_path: &str, base: &str, path: &str) -> Option<Self> {
        let rest = path.strip_prefix(base)?.strip_prefix(client_path)?;
        [Self::Login, Self::Callback, Self::Logout, Self::BackChannelLogout]
            .into_iter()
            .find(|endpoint| endpoint.suffix() == rest)
    }

    fn suffix(self) -> &'static str {
        match self {
            Endpoint::Login => "/login",
            Endpoint::Callback => "/callback",
            Endpoint::Logout => "/logout",
            Endpoint::BackChannelLogout => "/backchannel-logout",
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

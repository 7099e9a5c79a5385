//! An OpenID Connect relying party: the authorization code flow with PKCE, token refresh, and logout.
//!
//! Sessions and unfinished logins are encrypted and stored in the browser, so any process with the same [`Secrets`] can
//! continue them. The only shared server-side state is a [`SessionStore`], which records logouts and ensures that each
//! refresh token is used by only one process. The crate opens no sockets: its users, the proxy and the dashboard, pass
//! requests in and provide the HTTP client. The proxy also verifies bearer tokens with [`jwt`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio_util::task::TaskTracker;

mod cookie;
pub mod jwt;
pub mod key_refresh;
mod login;
mod logout;
mod message;
mod provider;
mod refresh;
mod refresh_table;
mod relying_party;
mod seal;
mod session;
mod store;

pub use cookie::is_own_cookie;
pub use message::{Request, Response};
pub use refresh_table::{Claim, RefreshOutcome, RefreshTable};
pub use relying_party::{Endpoint, NoSession, RelyingParty, RenewedCookies, User};
pub use session::{find_claim, without_unverified_email};
pub use store::{ClusterRequest, Digest, Revocation, SessionStore};

/// The settings of one OpenID Connect client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The realm: the name of the app or other site that an OpenID Connect login protects. A session is valid only in
    /// the realm that created it.
    pub realm: String,
    /// The provider's issuer URL, exactly as it appears in the provider's discovery document.
    pub issuer: String,
    pub client_id: String,
    /// The OAuth scopes to request. `openid` is always requested.
    pub scopes: Vec<String>,
    /// Additional query parameters of the authorization request to the OpenID provider, such as `prompt`.
    pub params: BTreeMap<String, String>,
    /// The URL path below which the login, callback and logout endpoints are served, such as `/oauth2`.
    pub path: String,
    /// The longest time from a login to the end of its session, however often the tokens are refreshed.
    pub session_lifetime: Duration,
    /// The URL path to which the browser is redirected after a logout; `None` = the browser stays on the OpenID
    /// provider's logout page.
    pub logout_redirect: Option<String>,
    /// Whether claims from the provider's UserInfo endpoint are added to those of the ID token.
    pub uses_userinfo: bool,
    /// The OpenID Connect claims that access or an identity header depends on. If the ID token lacks one and the
    /// UserInfo response is unusable, the login fails: the session would still lack the claim after the provider has
    /// recovered. With `exp`, the ID token is renewed before it expires, and the session ends if it cannot be.
    pub required_claims: BTreeSet<String>,
    /// Whether the access token is kept in the session cookie, so that it can be passed to upstream servers.
    pub keeps_access_token: bool,
}

/// The two secrets from which the encryption keys of OpenID Connect session cookies are derived: a cluster-wide key and
/// the OAuth client secret. Changing either one ends all sessions.
pub struct Secrets {
    /// A random secret that is combined with the OAuth client secret to derive the keys of OpenID Connect session
    /// cookies. All processes that serve the same sessions must have the same value.
    pub cluster_key: [u8; 32],
    pub client_secret: String,
}

/// A function that sends one HTTP request to the OpenID provider, and returns the whole response or an error message.
pub type HttpClient = Box<
    dyn Fn(http::Request<Vec<u8>>) -> BoxFuture<'static, Result<http::Response<Vec<u8>>, String>>
        + Send
        + Sync,
>;

/// The services that the embedding program provides to a [`RelyingParty`].
pub struct Environment {
    /// A callback that returns the current OAuth client secret and the secret key that all nodes share. The encryption
    /// keys of OpenID Connect session cookies are derived from both. It is called for each request.
    pub secrets: Box<dyn Fn() -> Secrets + Send + Sync>,
    pub http: HttpClient,
    pub store: Arc<SessionStore>,
    /// Tracks the OAuth token refresh tasks. A refresh continues even if the request that started it is cancelled.
    pub tasks: TaskTracker,
    pub runtime: tokio::runtime::Handle,
    /// Callback for each OpenID Connect login, token refresh and logout, with which the program that uses this crate
    /// can count them.
    pub on_event: Box<dyn Fn(Event) + Send + Sync>,
}

/// The outcome of an OpenID Connect login, token refresh or logout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Login,
    LoginFailed,
    Refresh,
    /// The OpenID provider rejected a refresh token, which ends the user's session.
    RefreshRejected,
    /// A token refresh failed because the OpenID provider was unavailable or misconfigured. The user's session
    /// continues.
    RefreshFailed,
    Logout,
    LogoutFailed,
}

impl Event {
    /// Returns the event's name in snake case, as used in metric labels.
    pub fn label(self) -> &'static str {
        match self {
            Event::Login => "login",
            Event::LoginFailed => "login_failed",
            Event::Refresh => "refresh",
            Event::RefreshRejected => "refresh_rejected",
            Event::RefreshFailed => "refresh_failed",
            Event::Logout => "logout",
            Event::LogoutFailed => "logout_failed",
        }
    }
}

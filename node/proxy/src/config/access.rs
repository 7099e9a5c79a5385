//! Access control and authentication settings of an app.

use std::{collections::BTreeMap, fmt, path::PathBuf, time::Duration};

use ipnet::IpNet;

pub use flotilla_spec::JwtAlgorithm;

use super::StickyKey;

/// Access control for an app: rules for client addresses, and authentication of HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessConfig {
    /// Client networks that are allowed; empty = all.
    pub allow: Vec<IpNet>,
    /// Client networks that are denied, even if `allow` lists them.
    pub deny: Vec<IpNet>,
    /// Settings for HTTP Basic authentication. If several authentication methods are configured, a request must pass
    /// all of them.
    pub basic: Option<BasicConfig>,
    /// JWT authentication of HTTP requests.
    pub jwt: Option<JwtConfig>,
    /// Forward auth: an HTTP service that must authorize each request.
    pub forward: Option<ForwardAuthConfig>,
    /// A gRPC `ext_authz` service that must authorize each request.
    pub grpc: Option<GrpcAuthConfig>,
    /// Name of a request signer registered in [`crate::Signers`], which adds headers to requests before they are
    /// forwarded.
    pub signer: Option<String>,
    /// Authentication by a static key in a request header.
    pub api_key: Option<ApiKeyConfig>,
    /// Single sign-on with OpenID Connect. It runs before the other authentication methods.
    pub oidc: Option<OidcConfig>,
}

/// Single sign-on with OpenID Connect: the settings of the OIDC client (relying party), and the access rules for
/// signed-in users.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OidcConfig {
    pub client: OidcClientConfig,
    /// Claims that a signed-in user must have, each with its accepted values, of which one must match.
    pub require: BTreeMap<String, Vec<String>>,
    /// Request headers that pass the signed-in user to the target, by their lower-case names. Values may contain
    /// `{claim.NAME}`, `{access_token}` and `{id_token}`.
    pub headers: BTreeMap<String, String>,
}

/// The configuration of an OpenID Connect client (relying party). Within one app, all clients with the same `path` must
/// have identical settings, and they share their login sessions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OidcClientConfig {
    /// The OpenID provider's issuer URL, exactly as it appears in the provider's discovery document.
    pub issuer: String,
    pub client_id: String,
    /// The file that holds the OAuth client secret.
    pub client_secret: PathBuf,
    /// PEM file of the CAs that are trusted for the OpenID provider; `None` = the system's trust store.
    pub ca: Option<PathBuf>,
    /// The OAuth scopes to request. `openid` is always requested.
    pub scopes: Vec<String>,
    /// Additional query parameters of the authorization request, such as `prompt`.
    pub params: BTreeMap<String, String>,
    /// The URL path below which the proxy serves the login, callback and logout endpoints, such as `/oauth2`.
    pub path: String,
    /// Maximum lifetime of an OpenID Connect session, counted from the login. Token refreshes do not extend it.
    pub session_lifetime: Duration,
    /// The URL path to which the browser is redirected after an OIDC logout. With `None`, the browser stays on the
    /// OpenID provider's page.
    pub logout_redirect: Option<String>,
    /// Whether claims from the provider's UserInfo endpoint are added to those of the ID token.
    pub uses_userinfo: bool,
    /// Secret key material that is combined with the OAuth client secret to encrypt OpenID Connect session cookies.
    /// Proxies that share both values accept each other's sessions.
    pub key: StickyKey,
}

/// Authentication by a static key in a request header.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ApiKeyConfig {
    /// File with one accepted API key per line. It is reloaded when it changes.
    pub file: PathBuf,
    /// Name of the request header that carries the API key, in lower case. In the `authorization` header, the key
    /// follows `Bearer`.
    pub header: String,
}

/// HTTP Basic authentication with user names and passwords (RFC 7617).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct BasicConfig {
    /// Realm that the client displays when it prompts for the user name and password.
    pub realm: String,
    /// bcrypt hashes of the passwords, by user name.
    pub users: BTreeMap<String, String>,
    /// File with additional Basic auth users, one `name:hash` per line as written by `htpasswd -B`. It is loaded when
    /// the app's config generation is prepared, and reloaded when it changes. If a reload fails, the error is logged
    /// and the previous users stay in effect.
    pub file: Option<PathBuf>,
    /// Timeout for verifying a password, including time in the queue. When it expires, the request gets a 503.
    pub timeout: Duration,
}

/// Formats the Basic auth settings for debugging, with the user names but without their password hashes.
impl fmt::Debug for BasicConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { realm, users, file, timeout } = self;
        let names: Vec<_> = users.keys().collect();
        write!(
            f,
            "BasicConfig {{ realm: {realm:?}, users: {names:?}, file: {file:?}, timeout: {timeout:?} }}"
        )
    }
}

impl Default for BasicConfig {
    fn default() -> Self {
        Self {
            realm: "restricted".to_owned(),
            users: BTreeMap::new(),
            file: None,
            timeout: Duration::from_secs(2),
        }
    }
}

/// Authentication by signed tokens (JWT, RFC 7519).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JwtConfig {
    /// Location of the JWKS (RFC 7517 §5): an `http` or `https` URL, or a file.
    pub jwks: String,
    /// PEM file of the CAs that are trusted when the JWKS is fetched over HTTPS; `None` = the system's trust store.
    pub ca: Option<PathBuf>,
    /// The issuer (`iss`) that a JWT must have; `None` = any.
    pub issuer: Option<String>,
    /// Accepted audiences (`aud`); a token must list one of them. Empty: any.
    pub audience: Vec<String>,
    /// Signature algorithms that are accepted for JWTs.
    pub algorithms: Vec<JwtAlgorithm>,
    /// Name of the request header that carries the JWT, in lower case. Its value is the token, with or without a
    /// `Bearer` prefix.
    pub header: String,
    /// Allowed clock skew between the token's issuer and this node.
    pub leeway: Duration,
    /// Refresh interval of the JWKS, if its response specifies no shorter cache lifetime.
    pub refresh: Duration,
    /// Minimum time between two JWKS fetches, however many tokens refer to an unknown key.
    pub refresh_floor: Duration,
    /// How long a request may wait for the JWKS to be fetched.
    pub timeout: Duration,
    /// Name of a cookie that may carry the JWT instead of the request header.
    pub cookie: Option<String>,
    /// Claims that a JWT must have, each with its accepted values, of which one must match. Dots in a claim name select
    /// nested claims.
    pub require: BTreeMap<String, Vec<String>>,
}

impl Default for JwtConfig {
    fn default() -> Self {
        Self {
            jwks: String::new(),
            ca: None,
            issuer: None,
            audience: Vec::new(),
            algorithms: vec![JwtAlgorithm::Rs256, JwtAlgorithm::Es256, JwtAlgorithm::EdDsa],
            header: "authorization".to_owned(),
            leeway: Duration::from_secs(30),
            refresh: Duration::from_secs(300),
            refresh_floor: Duration::from_secs(10),
            cookie: None,
            require: BTreeMap::new(),
            timeout: Duration::from_secs(2),
        }
    }
}

/// Forward auth: an HTTP service authorizes each request. A 2xx response allows the request; any other response is sent
/// to the client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ForwardAuthConfig {
    /// The upstream pool of the forward auth service: a key of [`super::AppConfig::pools`].
    pub pool: String,
    /// URL path of the request that the proxy sends to the forward auth service.
    pub path: String,
    /// Headers that are copied from the auth service's response to the request, replacing those that the client sent.
    pub copy: Vec<String>,
    /// How long the auth service may take to respond.
    pub timeout: Duration,
}

/// External authorization: a gRPC service authorizes each request, using Envoy's `ext_authz` protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GrpcAuthConfig {
    /// Pool of the auth service: a key of [`super::AppConfig::pools`]. It is reached over HTTP/2.
    pub pool: String,
    /// How long the auth service may take to respond.
    pub timeout: Duration,
}

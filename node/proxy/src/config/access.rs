//! Settings that say who may use an app.

use std::{collections::BTreeMap, fmt, path::PathBuf, time::Duration};

use ipnet::IpNet;

/// Rules for who may use an app: by client address, and by what HTTP requests must show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessConfig {
    /// Networks that clients may come from; empty = all.
    pub allow: Vec<IpNet>,
    /// Networks that clients may not come from, even if `allow` lists them.
    pub deny: Vec<IpNet>,
    /// Names and passwords for HTTP requests. Each of `basic`, `jwt`, `forward` and `grpc` that is set must agree to
    /// a request.
    pub basic: Option<BasicConfig>,
    /// Signed tokens that HTTP requests must carry.
    pub jwt: Option<JwtConfig>,
    /// HTTP service that must agree to each request.
    pub forward: Option<ForwardAuthConfig>,
    /// gRPC service that must agree to each request.
    pub grpc: Option<GrpcAuthConfig>,
    /// Name of one of the [`crate::Signers`], which adds header fields to requests before they are forwarded.
    pub signer: Option<String>,
}

/// HTTP basic authentication: names and passwords (RFC 7617).
#[derive(Clone, PartialEq, Eq)]
pub struct BasicConfig {
    /// Text that the client shows when it asks its user for name and password.
    pub realm: String,
    /// bcrypt hashes of the passwords, by user name.
    pub users: BTreeMap<String, String>,
    /// File with further users, one `name:hash` per line as `htpasswd -B` writes it. It is read when the generation
    /// is prepared, and again when it changes. If it is broken then, that is reported and the users stay as they
    /// were.
    pub file: Option<PathBuf>,
    /// How long checking a password may take, waiting included; after that the request is answered with 503.
    pub timeout: Duration,
}

/// Shows the names of the users, and none of their password hashes.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtConfig {
    /// Location of the key set (RFC 7517 §5): an `http` or `https` address, or a file.
    pub jwks: String,
    /// PEM file of the certificate authorities that are trusted when the keys are fetched over HTTPS; `None` = those that
    /// the machine trusts.
    pub ca: Option<PathBuf>,
    /// Issuer that tokens must name (`iss`); `None` = any.
    pub issuer: Option<String>,
    /// Accepted audiences (`aud`); a token must name one of them. Empty: any.
    pub audience: Vec<String>,
    /// Signature algorithms that are accepted.
    pub algorithms: Vec<JwtAlgorithm>,
    /// Header field that carries the token, in lower case. The value is the token itself, or `Bearer` and the token.
    pub header: String,
    /// Allowed difference between the clock of the token's issuer and that of this node.
    pub leeway: Duration,
    /// How often the keys are fetched, if their server does not say how long they are valid.
    pub refresh: Duration,
    /// Shortest time between two fetches of the keys, however many tokens name an unknown key.
    pub refresh_floor: Duration,
    /// How long a request may wait for the keys.
    pub timeout: Duration,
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
            timeout: Duration::from_secs(2),
        }
    }
}

/// A signature algorithm for tokens (RFC 7518 §3.1, RFC 8037 §3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JwtAlgorithm {
    Rs256,
    Es256,
    EdDsa,
    Hs256,
}

/// Authentication by an HTTP service that is asked about each request. An answer of 2xx lets the request pass; any
/// other answer is sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardAuthConfig {
    /// Pool of the service: a key of [`super::AppConfig::pools`].
    pub pool: String,
    /// Path that the service is asked at.
    pub path: String,
    /// Header fields that are copied from the service's answer to the request, replacing those that the client sent.
    pub copy: Vec<String>,
    /// How long the service may take to answer.
    pub timeout: Duration,
}

/// Authentication by a gRPC service that is asked about each request, with Envoy's `ext_authz` protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcAuthConfig {
    /// Pool of the service: a key of [`super::AppConfig::pools`]. It is reached over HTTP/2.
    pub pool: String,
    /// How long the service may take to answer.
    pub timeout: Duration,
}

//! The access control settings of an app spec: IP allow and deny lists, and authentication.

use std::{collections::BTreeMap, fmt, time::Duration};

use ipnet::IpNet;
use serde::Serialize;

use crate::{
    AppSpec, HeaderEdits, Oidc, Target, UpstreamHost, UpstreamTls,
    serde_impls::jwt,
    table::{OFF, Table, days, millis, secs},
};

/// Access control for an app or a route: by client address, and by the credentials of HTTP requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Access {
    /// Client networks that may connect.
    #[setting(example = r#"["10.0.0.0/8"]"#)]
    pub allow: Vec<IpNet>,
    /// Client networks that may not connect.
    #[setting(example = r#"["192.0.2.0/24"]"#)]
    pub deny: Vec<IpNet>,
    /// HTTP only; if several methods are set, all must allow the request.
    #[setting(table)]
    pub basic: Option<Basic>,
    /// JSON Web Token authentication.
    #[setting(table)]
    pub jwt: Option<Jwt>,
    /// Forward auth: an HTTP service authorizes each request; 2xx allows it.
    #[setting(table)]
    pub forward: Option<ForwardAuth>,
    /// A gRPC service authorizes each request, using Envoy's ext_authz protocol.
    #[setting(table)]
    pub ext_authz: Option<ExtAuthz>,
    /// A request signer of the embedding program.
    #[setting(example = r#""internal""#)]
    pub signer: Option<String>,
    /// Static keys in a request header.
    #[setting(table)]
    pub api_key: Option<ApiKey>,
    /// OpenID Connect login; on a route, a table without issuer uses the app's client.
    #[setting(table)]
    pub oidc: Option<Oidc>,
    /// `false`: on a route, the app's access does not apply.
    #[setting(default = true)]
    pub inherit: bool,
}

/// Authentication by a static key in a request header.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct ApiKey {
    /// A secret or a file on each node, with one key per line; reloaded when it changes.
    #[setting(always_written, required, example = r#""secret:api-keys""#)]
    pub keys: String,
    /// Header that carries the key; in authorization it follows Bearer.
    #[setting(default = "x-api-key".into())]
    pub header: String,
}

impl AppSpec {
    /// Returns the `access` table of the app and of each route that has one, with its path in the spec.
    pub fn access_tables(&self) -> impl Iterator<Item = (String, &Access)> {
        let routes = self.route.iter().enumerate().filter(|(_, route)| route.access != Access::default());
        std::iter::once(("access".to_owned(), &self.access))
            .chain(routes.map(|(index, route)| (format!("route[{index}].access"), &route.access)))
    }
}

/// HTTP Basic authentication with user names and passwords (RFC 7617).
#[derive(Clone, PartialEq, Eq, Hash, Table)]
pub struct Basic {
    /// Text in the password prompt of the client.
    #[setting(default = "restricted".into())]
    pub realm: String,
    /// Bcrypt hashes by user name, from `htpasswd -nB`.
    #[setting(example = r#"{ ann = "$2y$05$abcdefghijklmnopqrstuuWCvIbyPfdFOLPmGfQ8dkYoJMN6i3X8u" }"#)]
    pub users: BTreeMap<String, String>,
    /// More users, in a file on each node; reloaded when it changes.
    #[setting(example = r#""/etc/flotilla/users""#)]
    pub file: Option<String>,
    /// Timeout for verifying a password, with the wait for it; the request then gets a 503.
    #[setting(default = secs(2), range = millis(1)..=secs(60))]
    pub timeout: Duration,
}

/// Authentication by signed tokens (JWT, RFC 7519).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Jwt {
    /// URL of the JWKS, a file on each node, or "secret:NAME".
    #[setting(always_written, required, example = r#""https://id.example/keys""#)]
    pub jwks: String,
    /// Trusted CA for fetching the JWKS; default: the system's CAs.
    #[setting(example = r#""internal""#)]
    pub ca: Option<String>,
    /// Value that `iss` must have; default: any.
    #[setting(example = r#""https://id.example""#)]
    pub issuer: Option<String>,
    /// `aud` must contain one of these.
    #[setting(required, example = r#"["web"]"#)]
    pub audience: Vec<String>,
    /// `true`: in place of audience, accept tokens that were issued for any application.
    pub any_audience: bool,
    /// Accepted signature algorithms.
    #[setting(default = vec![JwtAlgorithm::Rs256, JwtAlgorithm::Es256, JwtAlgorithm::EdDsa])]
    #[setting(read = jwt::read_algorithms)]
    #[setting(or = r#""rs384", "rs512", "ps256", "ps384", "ps512", "es384", "hs256""#)]
    pub algorithms: Vec<JwtAlgorithm>,
    /// Header that carries the token.
    #[setting(default = "authorization".into())]
    pub header: String,
    /// Allowed clock skew.
    #[setting(default = secs(30), range = OFF..=secs(3600))]
    pub leeway: Duration,
    /// How often the JWKS is fetched, unless its server sets a shorter cache lifetime.
    #[setting(default = secs(300), range = secs(1)..=days(30))]
    pub refresh: Duration,
    /// Minimum time between fetches for unknown keys.
    #[setting(default = secs(10), range = secs(1)..=days(30))]
    pub refresh_floor: Duration,
    /// How long a request may wait for the keys.
    #[setting(default = secs(2), range = millis(1)..=secs(60))]
    pub timeout: Duration,
    /// Cookie that may carry the token instead of the header.
    #[setting(example = r#""token""#)]
    pub cookie: Option<String>,
    /// Each claim must have one of its values, or the request gets a 403.
    ///
    /// Dots in a name select nested claims.
    #[setting(example = r#"{ groups = ["staff"] }"#)]
    pub require: BTreeMap<String, Vec<String>>,
}

/// A JWT signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum JwtAlgorithm {
    Rs256,
    Es256,
    EdDsa,
    Hs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es384,
}

impl JwtAlgorithm {
    /// Whether it is one of the four that the stored form lists before the others.
    pub(crate) fn is_listed_first(self) -> bool {
        matches!(self, Self::Rs256 | Self::Es256 | Self::EdDsa | Self::Hs256)
    }

    /// Returns the value of `alg` in a token's header (RFC 7518 §3.1).
    pub fn name(self) -> &'static str {
        match self {
            Self::Rs256 => "RS256",
            Self::Es256 => "ES256",
            Self::EdDsa => "EdDSA",
            Self::Hs256 => "HS256",
            Self::Rs384 => "RS384",
            Self::Rs512 => "RS512",
            Self::Ps256 => "PS256",
            Self::Ps384 => "PS384",
            Self::Ps512 => "PS512",
            Self::Es384 => "ES384",
        }
    }
}

/// Forward authentication: an HTTP service authorizes each request. A 2xx response allows the request; any other
/// response is sent to the client.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct ForwardAuth {
    /// Addresses of the service.
    #[setting(always_written, table, required, example = r#"["auth:9091"]"#)]
    pub targets: Vec<Target>,
    /// Path to request from the service.
    #[setting(default = "/".into())]
    pub path: String,
    /// Headers to copy from the service's response to the request.
    #[setting(example = r#"["x-user"]"#)]
    pub copy: Vec<String>,
    /// Timeout for the service, after which the request gets a 503.
    #[setting(default = secs(1), range = millis(1)..=secs(60))]
    pub timeout: Duration,
    /// For connections to the service.
    #[setting(table, same_as = "upstream.tls")]
    pub tls: Option<UpstreamTls>,
    /// `Host` header for the service; target = its address.
    #[setting(or = r#""target", "auth.internal""#)]
    pub host: UpstreamHost,
    /// For the request to the service.
    #[setting(table, same_as = "route.request_headers")]
    pub request_headers: HeaderEdits,
}

/// External authorization: a gRPC service authorizes each request, using Envoy's `ext_authz` protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct ExtAuthz {
    /// Addresses of the service.
    #[setting(always_written, table, required, example = r#"["auth:9092"]"#)]
    pub targets: Vec<Target>,
    /// Timeout for the service, after which the request gets a 503.
    #[setting(default = secs(1), range = millis(1)..=secs(60))]
    pub timeout: Duration,
    /// For connections to the service.
    #[setting(table, same_as = "upstream.tls")]
    pub tls: Option<UpstreamTls>,
}

/// Formats the HTTP Basic authentication settings with the user names but without the password hashes.
impl fmt::Debug for Basic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { realm, users, file, timeout } = self;
        let names: Vec<_> = users.keys().collect();
        write!(f, "Basic {{ realm: {realm:?}, users: {names:?}, file: {file:?}, timeout: {timeout:?} }}")
    }
}

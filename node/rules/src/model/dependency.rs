//! What an app needs on a node in order to serve, and the names that users see for it.

use std::fmt;

/// Something without which some or all requests of an app fail.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Dependency {
    Auth(AuthService),
    /// Reported only while the node lacks the keys.
    Keys(KeyServer),
    /// The roots and bundles of `files`. Reported only while they are unavailable.
    Files,
    /// The named filter. Reported only until its first calls have ended.
    Filter(String),
    /// The named pool of the app.
    Pool(String),
    /// The named readiness probe.
    Probe(String),
}

/// An external authorization service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AuthService {
    pub protocol: AuthProtocol,
    /// The route that has the rule; `None` if the app has it.
    pub route: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AuthProtocol {
    ExtAuthz,
    Forward,
}

/// A server from which the keys that verify tokens are fetched.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyServer {
    /// That of the app's `access.jwt`.
    Jwks,
    /// One that only routes use.
    RouteJwks { url: String },
    /// The OpenID provider of the login whose endpoints are under `path`.
    Oidc { path: String },
}

impl Dependency {
    /// The inverse of `Display`. No pool of a spec has a colon in its name.
    pub fn from_name(name: &str) -> Self {
        let mut parts = name.splitn(3, ':');
        let auth = |protocol, route| Self::Auth(AuthService { protocol, route });
        match (parts.next(), parts.next(), parts.next().map(str::to_owned)) {
            (Some("access"), Some("ext_authz"), route) => auth(AuthProtocol::ExtAuthz, route),
            (Some("access"), Some("forward"), route) => auth(AuthProtocol::Forward, route),
            (Some("access"), Some("jwks"), None) => Self::Keys(KeyServer::Jwks),
            (Some("access"), Some("jwks"), Some(url)) => Self::Keys(KeyServer::RouteJwks { url }),
            (Some("access"), Some("oidc"), Some(path)) => Self::Keys(KeyServer::Oidc { path }),
            (Some("files"), Some(""), None) => Self::Files,
            (Some("filter"), Some(filter), None) => Self::Filter(filter.to_owned()),
            (Some("probe"), Some(probe), None) => Self::Probe(probe.to_owned()),
            _ => Self::Pool(name.to_owned()),
        }
    }

    /// Returns the name if this is a pool.
    pub fn pool(&self) -> Option<&str> {
        if let Self::Pool(name) = self { Some(name) } else { None }
    }

    /// Whether access rules need this to admit a request.
    pub fn is_guard(&self) -> bool {
        matches!(self, Self::Auth(_) | Self::Keys(_))
    }

    /// Whether the access rules of the app need this, and not only those of a route or a login.
    pub fn is_app_guard(&self) -> bool {
        matches!(self, Self::Auth(AuthService { route: None, .. }) | Self::Keys(KeyServer::Jwks))
    }
}

/// The name in messages, metrics and reports.
impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auth(AuthService { protocol, route }) => {
                f.write_str(match protocol {
                    AuthProtocol::ExtAuthz => "access:ext_authz",
                    AuthProtocol::Forward => "access:forward",
                })?;
                route.iter().try_for_each(|route| write!(f, ":{route}"))
            }
            Self::Keys(KeyServer::Jwks) => f.write_str("access:jwks"),
            Self::Keys(KeyServer::RouteJwks { url }) => write!(f, "access:jwks:{url}"),
            Self::Keys(KeyServer::Oidc { path }) => write!(f, "access:oidc:{path}"),
            Self::Files => f.write_str("files:"),
            Self::Filter(name) => write!(f, "filter:{name}"),
            Self::Pool(name) => f.write_str(name),
            Self::Probe(name) => write!(f, "probe:{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_identifies_its_dependency() {
        let auth = |protocol, route| Dependency::Auth(AuthService { protocol, route });
        for (name, dependency) in [
            ("access:ext_authz", auth(AuthProtocol::ExtAuthz, None)),
            ("access:forward:admin", auth(AuthProtocol::Forward, Some("admin".into()))),
            ("access:jwks", Dependency::Keys(KeyServer::Jwks)),
            ("access:jwks:http://a:1/", Dependency::Keys(KeyServer::RouteJwks { url: "http://a:1/".into() })),
            ("access:oidc:/login", Dependency::Keys(KeyServer::Oidc { path: "/login".into() })),
            ("files:", Dependency::Files),
            ("filter:waf", Dependency::Filter("waf".into())),
            ("probe:smoke", Dependency::Probe("smoke".into())),
            ("access", Dependency::Pool("access".into())),
            ("files", Dependency::Pool("files".into())),
        ] {
            assert_eq!(dependency.to_string(), name);
            assert_eq!(Dependency::from_name(name), dependency);
        }
    }
}

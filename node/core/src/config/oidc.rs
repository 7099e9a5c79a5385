//! The `[admin.oidc]` section of the node config: single sign-on for the dashboard. The settings contain only a
//! reference to the OAuth client secret, not its value, so they are safe to print.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use flotilla_raft_store::Role;
use http::Uri;
use serde::Deserialize;

use super::{Problems, duration};

/// The allowed range for the lifetime of a dashboard single sign-on session. The upper bound limits storage: every node
/// must keep a record of each logout until the session would have expired.
const LIFETIME_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(60)..=Duration::from_secs(90 * 24 * 3_600);
const LIFETIME_DEFAULT: Duration = Duration::from_secs(12 * 3_600);

/// `[admin.oidc]`: the OpenID provider at which users of the dashboard sign in, and the roles that their groups get.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OidcSection {
    /// The URL at which browsers reach the dashboard, such as `https://fleet.example`.
    pub external_url: String,
    /// The OpenID provider's issuer URL, exactly as it appears in the provider's discovery document.
    pub issuer: String,
    pub client_id: String,
    /// Where the OAuth client secret is stored: `secret:NAME`, or the absolute path of a file.
    pub client_secret: String,
    /// PEM file with the CA certificates used to verify the OpenID provider. Default: the system roots.
    pub ca: Option<PathBuf>,
    /// The OAuth scopes to request. Default: `openid`, `profile` and `email`.
    pub scopes: Option<Vec<String>>,
    /// The claim that lists a user's groups. Default: `groups`.
    pub groups_claim: Option<String>,
    /// The claim that names a user in the audit log. Default: `email`.
    pub username_claim: Option<String>,
    /// The longest time from a login to the end of its session. Default: 12 hours.
    #[serde(with = "duration")]
    pub session_lifetime: Option<Duration>,
    /// Maps groups at the OpenID provider to dashboard roles. A user gets the role of the first entry that names one of
    /// the user's groups.
    pub roles: Vec<RoleMapping>,
}

/// The role that the members of one group at the OpenID provider get in the dashboard.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleMapping {
    pub group: String,
    pub role: Role,
    /// The team (tenant) to which the role of this OIDC group's members is restricted; `None` grants them the role in
    /// the whole fleet.
    pub team: Option<String>,
}

/// The validated settings of the dashboard's single sign-on, with defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OidcConfig {
    /// The dashboard's external URL in the form of a browser's `Origin` header: in lower case, and without a default port
    /// or a trailing slash.
    pub origin: String,
    pub issuer: String,
    pub client_id: String,
    pub client_secret: ClientSecretSource,
    /// PEM file with the CA certificates used to verify the OpenID provider; `None` = the system roots.
    pub ca: Option<PathBuf>,
    pub scopes: Vec<String>,
    pub groups_claim: String,
    pub username_claim: String,
    pub session_lifetime: Duration,
    /// Maps OpenID Connect groups to roles. The first entry that names one of a user's groups applies.
    pub roles: Vec<RoleMapping>,
}

/// Where the OAuth client secret of the dashboard is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientSecretSource {
    /// The dashboard's OAuth client secret is stored in the cluster, as the secret with this name.
    Cluster(String),
    /// The client secret is in this file on the node's machine.
    File(PathBuf),
}

impl OidcSection {
    /// Applies the defaults to the single sign-on settings, and records each invalid setting in `problems`.
    pub(super) fn resolve(self, problems: &mut Problems) -> OidcConfig {
        let default_scopes = || ["openid", "profile", "email"].map(str::to_owned).to_vec();
        let config = OidcConfig {
            origin: parse_origin(&self.external_url).unwrap_or_default(),
            issuer: self.issuer,
            client_id: self.client_id,
            client_secret: match self.client_secret.strip_prefix("secret:") {
                Some(name) => ClientSecretSource::Cluster(name.to_owned()),
                None => ClientSecretSource::File(self.client_secret.into()),
            },
            ca: self.ca,
            scopes: self.scopes.unwrap_or_else(default_scopes),
            groups_claim: self.groups_claim.unwrap_or_else(|| "groups".to_owned()),
            username_claim: self.username_claim.unwrap_or_else(|| "email".to_owned()),
            session_lifetime: self.session_lifetime.unwrap_or(LIFETIME_DEFAULT),
            roles: self.roles,
        };
        let found = client_problems(&config).chain(role_problems(&config.roles));
        problems.0.extend(found.map(|problem| format!("[admin.oidc] {problem}")));
        config
    }
}

/// Returns a message for each invalid setting of the dashboard's OpenID Connect client.
fn client_problems(config: &OidcConfig) -> impl Iterator<Item = String> {
    let OidcConfig { origin, issuer, client_id, ca, scopes, groups_claim, username_claim, .. } = config;
    let is_secret_valid = match &config.client_secret {
        ClientSecretSource::Cluster(name) => !name.is_empty(),
        ClientSecretSource::File(path) => path.is_absolute(),
    };
    let is_scope = |scope: &String| !scope.is_empty() && scope.bytes().all(|byte| byte.is_ascii_graphic());
    let rules = [
        (
            !origin.is_empty(),
            "external_url must be the URL at which browsers reach the dashboard, without a path, such as \
             \"https://fleet.example\"",
        ),
        (
            parse_url(issuer).is_some(),
            "issuer must be a URL such as \"https://id.example\", without a user name or a query",
        ),
        (
            !issuer.ends_with("/.well-known/openid-configuration"),
            "issuer is the URL of the discovery document: use the value of `issuer` in that document",
        ),
        (!client_id.is_empty(), "client_id is required"),
        // The message does not quote the value, because it may be the secret itself.
        (is_secret_valid, "client_secret must be `secret:NAME` or the absolute path of a file"),
        (ca.is_none() || !issuer.starts_with("http:"), "ca requires an https issuer"),
        (scopes.iter().all(is_scope), "scopes must list each scope as a separate string"),
        (!groups_claim.is_empty(), "groups_claim must not be empty"),
        (!username_claim.is_empty(), "username_claim must not be empty"),
        (LIFETIME_RANGE.contains(&config.session_lifetime), "session_lifetime must be between 1m and 90d"),
        (
            !config.roles.is_empty(),
            "roles is required, because users without a role are rejected: set it to a list such as \
             [{ group = \"ops\", role = \"admin\" }]",
        ),
    ];
    rules.into_iter().filter(|(is_valid, _)| !is_valid).map(|(_, problem)| problem.to_owned())
}

/// Returns an error message for each invalid mapping from an OpenID Connect group to a role.
fn role_problems(roles: &[RoleMapping]) -> impl Iterator<Item = String> {
    let mut groups = BTreeSet::new();
    roles.iter().filter_map(move |RoleMapping { group, role, team }| {
        let problem = match team.as_deref() {
            _ if group.is_empty() => "the group must not be empty",
            _ if !groups.insert(group) => "the group is listed twice, and only its first entry would apply",
            Some("") => "the team must not be empty",
            Some(_) if *role > Role::Deployer => "only a viewer or a deployer can be confined to a team",
            Some(_) | None => return None,
        };
        Some(format!("roles, group {group:?}: {problem}"))
    })
}

/// Parses an `http` or `https` URL that has a host, and no user name, query or fragment.
fn parse_url(text: &str) -> Option<Uri> {
    let uri: Uri = text.parse().ok()?;
    let is_valid = (text.starts_with("https://") || text.starts_with("http://"))
        && !text.contains(['?', '#'])
        && !uri.authority()?.as_str().contains('@')
        && !uri.host()?.is_empty();
    is_valid.then_some(uri)
}

/// Serializes a URL without a path as browsers do in the `Origin` header (RFC 6454 §6.2); `None` for any other text.
fn parse_origin(text: &str) -> Option<String> {
    let uri = parse_url(&text.to_ascii_lowercase()).filter(|uri| uri.path() == "/")?;
    let (scheme, host) = (uri.scheme_str()?, uri.host()?);
    match (scheme, uri.port_u16()) {
        // The port is not a number.
        (_, None) if uri.authority()?.as_str() != host => None,
        (_, None) | ("https", Some(443)) | ("http", Some(80)) => Some(format!("{scheme}://{host}")),
        (_, Some(port)) => Some(format!("{scheme}://{host}:{port}")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const VALID: &str = "external_url = 'https://fleet.example'\nissuer = 'https://id.example'\nclient_id = 'fleet'\n\
                         client_secret = 'secret:oidc'\nroles = [{ group = 'ops', role = 'admin' }]";

    /// Overrides a valid `[admin.oidc]` test section with the TOML in `changes`, and returns the resulting
    /// configuration and its validation errors.
    pub(crate) fn resolve(changes: &str) -> (OidcConfig, Vec<String>) {
        let mut table: toml::Table = toml::from_str(VALID).unwrap();
        table.extend(toml::from_str::<toml::Table>(changes).unwrap());
        let mut problems = Problems::default();
        (table.try_into::<OidcSection>().unwrap().resolve(&mut problems), problems.0)
    }

    #[test]
    fn the_external_url_is_normalized_like_an_origin_header() {
        for (url, expected) in [
            ("https://Fleet.Example/", Some("https://fleet.example")),
            ("https://fleet.example:443", Some("https://fleet.example")),
            ("http://fleet.example:443", Some("http://fleet.example:443")),
            ("http://[::1]:7401", Some("http://[::1]:7401")),
            ("https://fleet.example/dashboard", None),
            ("https://fleet.example/#/apps", None),
            ("https://fleet.example:99999", None),
            ("https://ann@fleet.example", None),
            ("fleet.example", None),
        ] {
            assert_eq!(parse_origin(url).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn each_invalid_setting_is_reported_once_with_the_reason() {
        assert_eq!(resolve("").1, Vec::<String>::new());
        for (change, reason) in [
            ("external_url = ''", "external_url must be"),
            ("issuer = 'id.example'", "issuer must be a URL"),
            ("issuer = 'https://id.example/.well-known/openid-configuration'", "discovery document"),
            ("client_id = ''", "client_id is required"),
            ("client_secret = 'hunter2'", "`secret:NAME` or the absolute path"),
            ("issuer = 'http://id.example'\nca = 'ca.pem'", "ca requires an https issuer"),
            ("scopes = ['openid groups']", "separate string"),
            ("session_lifetime = '1s'", "between 1m and 90d"),
            ("roles = []", "roles is required"),
            ("roles = [{ group = 'a', role = 'admin', team = 'shop' }]", "only a viewer or a deployer"),
            ("roles = [{ group = 'a', role = 'viewer', team = '' }]", "the team must not be empty"),
            ("roles = [{ group = 'a', role = 'viewer' }, { group = 'a', role = 'admin' }]", "listed twice"),
        ] {
            let (_, problems) = resolve(change);
            assert!(matches!(&problems[..], [one] if one.contains(reason)), "{change}: {problems:?}");
            assert!(!problems[0].contains("hunter2"));
        }
    }
}

//! Validates the OpenID Connect logins of an app and its routes.

use std::time::Duration;

use super::{Findings, route::validate_header};
use crate::{
    AppSpec, Oidc, OidcHeaderPart,
    diagnostic::{CONTRADICTION, MISSING, UNKNOWN_NAME, WRONG_VALUE},
    is_claim_prefix,
    resource::SECRET_PREFIX,
};

/// The longest session lifetime of an OpenID Connect login. Each logout is remembered on all nodes for this long.
const LIFETIME_MAX: Duration = Duration::from_secs(90 * 24 * 3_600);
/// The query parameters of an OpenID Connect authorization request that an app spec may not set, because the proxy sets
/// them itself or because they would change the login flow.
const RESERVED_PARAMS: [&str; 9] = [
    "client_id",
    "code_challenge",
    "code_challenge_method",
    "nonce",
    "redirect_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

pub(super) fn validate(oidc: &Oidc, spec: &AppSpec, findings: &mut Findings) {
    let client = oidc.client(spec);
    if std::ptr::eq(client, oidc) {
        validate_client(oidc, findings);
        let mut all = spec.access_tables().filter_map(|(path, access)| Some((path, access.oidc.as_ref()?)));
        if let Some((path, first)) = all.find(|(_, other)| other.client(spec).path == oidc.path)
            && first.client(spec).without_rules() != oidc.without_rules()
        {
            let message =
                format!("`{path}.oidc` has other client settings, and also uses the path `{}`", oidc.path);
            findings
                .add("access.oidc", CONTRADICTION, message)
                .help("set another `path`; to share the app's login, set only `require` and `headers` here");
        }
    } else if oidc.without_rules() != Oidc::default() {
        let message = "without `issuer`, a route uses the app's client, and can set only `require`, `any_user` and `headers`";
        findings.add("access.oidc", CONTRADICTION, message);
    }
    for (claim, _) in oidc.require.iter().filter(|(_, values)| values.is_empty()) {
        let message = format!("no value of `{claim}` is accepted, so every user would be rejected");
        findings.add(&format!("access.oidc.require.{claim}"), MISSING, message);
    }
    for (name, value) in &oidc.headers {
        let path = format!("access.oidc.headers.{name}");
        validate_header(&path, name, value, findings);
        if let Err(placeholder) = OidcHeaderPart::parse(value) {
            findings
                .add(&path, UNKNOWN_NAME, format!("unknown placeholder `{placeholder}`"))
                .help("use `{claim.NAME}`, `{access_token}` or `{id_token}`");
        } else if value.starts_with(SECRET_PREFIX) {
            findings.add(&path, WRONG_VALUE, "secrets are not expanded here").help("use `request_headers`");
        }
    }
}

fn validate_client(oidc: &Oidc, findings: &mut Findings) {
    let Oidc {
        issuer,
        client_id,
        client_secret,
        scopes,
        params,
        path,
        session_lifetime,
        logout_redirect,
        ..
    } = oidc;
    for (name, value) in [("issuer", issuer), ("client_id", client_id), ("client_secret", client_secret)] {
        if value.is_empty() {
            findings.add("access.oidc", MISSING, format!("`{name}` is required"));
        }
    }
    if issuer.ends_with("/.well-known/openid-configuration") {
        findings
            .add(
                "access.oidc.issuer",
                WRONG_VALUE,
                "this is the URL of the discovery document, not the issuer",
            )
            .help("use the value of `issuer` in that document");
    } else if !issuer.is_empty() && !is_issuer(issuer) {
        let message = "`issuer` must be a URL such as \"https://id.example\", without a user name or a query";
        findings.add("access.oidc.issuer", WRONG_VALUE, message);
    }
    if !client_secret.is_empty()
        && !client_secret.starts_with(SECRET_PREFIX)
        && !client_secret.starts_with('/')
    {
        // The value is not quoted, because it may be the secret.
        findings
            .add(
                "access.oidc.client_secret",
                WRONG_VALUE,
                "`client_secret` must be `secret:NAME` or an absolute path",
            )
            .help("store it with `flotilla secret put NAME`; do not put it in a spec");
    }
    for (index, scope) in
        scopes.iter().enumerate().filter(|(_, scope)| scope.is_empty() || !is_visible(scope))
    {
        findings
            .add(
                &format!("access.oidc.scopes[{index}]"),
                WRONG_VALUE,
                format!("`{scope}` is not a valid scope"),
            )
            .help("list each scope as a separate string");
    }
    for name in params.keys().filter(|name| RESERVED_PARAMS.contains(&name.as_str())) {
        let message = format!("the proxy controls the parameter `{name}`");
        findings.add(&format!("access.oidc.params.{name}"), CONTRADICTION, message);
    }
    if !path.starts_with('/') || !is_claim_prefix(path) {
        let message = format!("`{path}` is not a path such as \"/oauth2\", without a trailing slash");
        findings.add("access.oidc.path", WRONG_VALUE, message);
    }
    if let Some(path) = logout_redirect.as_ref().filter(|path| !path.starts_with('/') || !is_visible(path)) {
        let message = format!("`{path}` is not a path of this app, such as \"/\"");
        findings.add("access.oidc.logout_redirect", WRONG_VALUE, message);
    }
    findings.check_duration(
        "access.oidc.session_lifetime",
        *session_lifetime,
        Duration::from_secs(60)..=LIFETIME_MAX,
    );
}

/// Whether a text has the form of an issuer URL (OpenID Connect Discovery §3), or is such a URL with `http`.
fn is_issuer(url: &str) -> bool {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    !authority.is_empty() && !authority.contains('@') && !rest.contains(['?', '#']) && is_visible(rest)
}

fn is_visible(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

//! Validates the access control settings in an app spec. IP networks are not checked here, because parsing has already
//! validated them.

use super::{
    Findings,
    balance::{invalid_header_name, is_header_name, is_token},
    route::validate_header_edits,
    upstream::{validate_host, validate_verification},
    validate_targets,
};
use crate::{
    Access, ApiKey, AppSpec, Basic, ExtAuthz, ForwardAuth, Jwt, Protocol, Target,
    diagnostic::{CONTRADICTION, MISSING, WRONG_VALUE},
    resource::SECRET_PREFIX,
    secret::NOT_BCRYPT_MESSAGE,
    table::Table as _,
};

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let has_tcp = spec.listen.iter().any(|listen| listen.protocol != Protocol::Http);
    validate_table(&spec.access, spec, findings);
    if !spec.access.inherit {
        findings.add("access.inherit", CONTRADICTION, "`inherit` applies only to the `access` of a route");
    }
    for (index, route) in spec.route.iter().enumerate().filter(|(_, route)| route.access != Access::default())
    {
        if has_tcp {
            let message = "routes apply only to HTTP requests, so clients of this app's non-HTTP port would bypass this";
            findings.add(&format!("route[{index}].access"), CONTRADICTION, message);
        } else {
            findings.nested(&format!("route[{index}]."), |findings| {
                validate_table(&route.access, spec, findings)
            });
        }
    }
}

fn validate_table(access: &Access, spec: &AppSpec, findings: &mut Findings) {
    let Access { basic, jwt, forward, ext_authz, signer, api_key, oidc, .. } = access;
    let has_tcp = spec.listen.iter().any(|listen| listen.protocol != Protocol::Http);
    for (name, is_set) in [
        ("basic", basic.is_some()),
        ("jwt", jwt.is_some()),
        ("forward", forward.is_some()),
        ("ext_authz", ext_authz.is_some()),
        ("signer", signer.is_some()),
        ("api_key", api_key.is_some()),
        ("oidc", oidc.is_some()),
    ] {
        if is_set && has_tcp {
            let message = "this setting applies only to HTTP requests, so clients of this app's non-HTTP port would bypass it";
            findings.add(&format!("access.{name}"), CONTRADICTION, message);
        }
    }
    if let Some(basic) = basic {
        self::basic(basic, findings);
    }
    if let Some(jwt) = jwt {
        self::jwt(jwt, findings);
    }
    if let Some(oidc) = oidc {
        super::oidc::validate(oidc, spec, findings);
    }
    if let Some(ApiKey { keys, header }) = api_key {
        if keys.is_empty() {
            findings
                .add("access.api_key", MISSING, "`keys` is required")
                .help("add `keys = \"secret:NAME\"`, a secret with one key per line");
        } else if !keys.starts_with(SECRET_PREFIX) && !keys.starts_with('/') {
            // The value is not quoted, because it may be a key.
            findings
                .add("access.api_key.keys", WRONG_VALUE, "`keys` must be `secret:NAME` or an absolute path")
                .help("store the keys with `flotilla secret put NAME`; do not put them in a spec");
        }
        if !is_header_name(header) {
            findings.add("access.api_key.header", WRONG_VALUE, invalid_header_name(header));
        }
    }
    if let Some(service @ ForwardAuth { targets, path, copy, tls, host, request_headers, .. }) = forward {
        validate_host("access.forward.host", host, targets, findings);
        validate_header_edits("access.forward.request_headers", request_headers, findings);
        validate_verification("access.forward.tls", tls.as_ref(), findings);
        service.check_ranges("access.forward", findings);
        validate_auth_service("access.forward", targets, findings);
        if !path.starts_with('/') || path.bytes().any(|byte| !byte.is_ascii_graphic()) {
            findings.add(
                "access.forward.path",
                WRONG_VALUE,
                format!("`{path}` is not a path such as \"/verify\""),
            );
        }
        for (index, name) in copy.iter().enumerate().filter(|(_, name)| !is_header_name(name)) {
            let message = invalid_header_name(name);
            findings.add(&format!("access.forward.copy[{index}]"), WRONG_VALUE, message);
        }
    }
    if let Some(service @ ExtAuthz { targets, tls, .. }) = ext_authz {
        validate_verification("access.ext_authz.tls", tls.as_ref(), findings);
        service.check_ranges("access.ext_authz", findings);
        validate_auth_service("access.ext_authz", targets, findings);
    }
}

fn basic(basic: &Basic, findings: &mut Findings) {
    let Basic { realm, users, file, .. } = basic;
    basic.check_ranges("access.basic", findings);
    if users.is_empty() && file.is_none() {
        findings
            .add("access.basic", MISSING, "no users are configured, so every request would be rejected")
            .help("add `users = { NAME = \"HASH\" }` with a hash from `htpasswd -nB NAME`, or `file`");
    }
    if realm.bytes().any(|byte| !(b' '..=b'~').contains(&byte) || byte == b'"' || byte == b'\\') {
        let message = "a realm must be printable ASCII without `\"` and `\\`";
        findings.add("access.basic.realm", WRONG_VALUE, message);
    }
    for (name, hash) in users {
        let path = format!("access.basic.users.{name}");
        if name.is_empty() || name.contains(':') || name.chars().any(char::is_control) {
            findings.add(&path, WRONG_VALUE, format!("`{name}` is not a valid user name"));
        }
        let is_bcrypt = ["$2a$", "$2b$", "$2y$"].iter().any(|version| hash.starts_with(version));
        if !is_bcrypt || hash.len() != 60 {
            findings
                .add(&path, WRONG_VALUE, NOT_BCRYPT_MESSAGE)
                .help("generate one with `htpasswd -nB NAME`; do not put plaintext passwords in a spec");
        }
    }
}

fn jwt(jwt: &Jwt, findings: &mut Findings) {
    let Jwt { jwks, algorithms, header, refresh, refresh_floor, cookie, require, .. } = jwt;
    if let Some(name) = cookie.as_ref().filter(|name| !is_token(name)) {
        findings.add("access.jwt.cookie", WRONG_VALUE, format!("`{name}` is not a valid cookie name"));
    }
    for (claim, _) in require.iter().filter(|(_, values)| values.is_empty()) {
        let message = format!("no value of `{claim}` is accepted, so every token would be rejected");
        findings.add(&format!("access.jwt.require.{claim}"), MISSING, message);
    }
    jwt.check_ranges("access.jwt", findings);
    if refresh_floor > refresh {
        let message = "`refresh_floor` is longer than `refresh`";
        findings.add("access.jwt.refresh_floor", CONTRADICTION, message);
    }
    if jwks.is_empty() {
        findings
            .add("access.jwt", MISSING, "`jwks` is required to verify tokens")
            .help("add `jwks = \"https://id.example/.well-known/jwks.json\"`, or a file on each node");
    }
    if jwks.split_once("://").is_some_and(|(_, rest)| rest.is_empty() || rest.starts_with('/')) {
        findings.add("access.jwt.jwks", WRONG_VALUE, "`jwks` is a URL without a host");
    }
    if algorithms.is_empty() {
        findings.add(
            "access.jwt.algorithms",
            MISSING,
            "no algorithm is allowed, so every token would be rejected",
        );
    }
    if !is_header_name(header) {
        let message = invalid_header_name(header);
        findings.add("access.jwt.header", WRONG_VALUE, message);
    }
}

fn validate_auth_service(path: &str, targets: &[Target], findings: &mut Findings) {
    if targets.is_empty() {
        findings.add(path, MISSING, "the auth service has no targets").help("add `targets`");
    }
    validate_targets(&format!("{path}.targets"), targets, findings);
}

//! Validates that no client gets past a guard, and that a guard which admits anybody says so.

use std::collections::BTreeMap;

use super::{Findings, Violation};
use crate::{
    AppSpec, Bypass, ClientAuth, Listen, Protocol, RedirectHttps, Route, SECRET_PREFIX, ValueMatch,
    diagnostic::{CONTRADICTION, MISSING, ROUTE_ORDER, UNKNOWN_NAME, WRONG_VALUE},
    port_sharing::DEFAULT_POOL,
};

/// Returns the errors by which a spec admits more clients than it seems to. A stored spec may have some, if it was
/// valid when it was applied.
pub fn open_guards(spec: &AppSpec) -> Vec<Violation> {
    let mut findings = Findings::default();
    validate_guards(spec, &mut findings);
    findings.into()
}

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    // Beyond the limit, comparing all pairs would take long.
    if spec.route.len() > super::route::MAX_ROUTES {
        return;
    }
    validate_guards(spec, findings);
    validate_exemptions(&spec.route, findings);
    // A route with another error may only seem to hide the later ones.
    let hidden = if findings.is_empty() { spec.hidden_routes() } else { Vec::new() };
    for (index, earlier) in hidden {
        let [name, earlier] = [index, earlier].map(|index| spec.route[index].label(index));
        let message =
            format!("route `{name}` never matches, because route `{earlier}` takes all of its requests");
        findings
            .add(&format!("route[{index}].match"), ROUTE_ORDER, message)
            .help("only the first matching route applies: remove one, or put the narrower one first, with the `access` that it needs");
    }
}

fn validate_guards(spec: &AppSpec, findings: &mut Findings) {
    report_bypasses(&spec.route, &spec.bypasses(), findings);
    validate_client_certificates(spec, findings);
    validate_tcp_ports(spec, findings);
    validate_admission(spec, findings);
    validate_matched_secrets(&spec.route, findings);
}

/// Reports each earlier route once, with the first guard that it bypasses.
fn report_bypasses(routes: &[Route], bypasses: &[Bypass], findings: &mut Findings) {
    let first = BTreeMap::from_iter(bypasses.iter().rev().map(|bypass| (bypass.earlier, bypass.guarded)));
    for (earlier, guarded) in first {
        let [own, name] = [earlier, guarded].map(|index| routes[index].label(index));
        let exemption = match routes[guarded].name.is_empty() {
            true => format!("give `{name}` a `name`, and list that in this route's `exempt_from`"),
            false => format!("add `exempt_from = [\"{name}\"]` to this route"),
        };
        findings
            .add(
                &format!("route[{earlier}].match"),
                ROUTE_ORDER,
                format!("route `{own}` would serve requests that the later route `{name}` guards"),
            )
            .help(&format!(
                "move `{name}` before it, or repeat the guard here; to let them pass, {exemption}"
            ));
    }
}

fn validate_exemptions(routes: &[Route], findings: &mut Findings) {
    for (index, route) in routes.iter().enumerate() {
        let is_later =
            |name: &String| !name.is_empty() && routes[index + 1..].iter().any(|it| it.name == *name);
        if let Some((at, name)) = route.exempt_from.iter().enumerate().find(|(_, name)| !is_later(name)) {
            findings
                .add(
                    &format!("route[{index}].exempt_from[{at}]"),
                    UNKNOWN_NAME,
                    format!("no later route is named `{name}`"),
                )
                .help("write the `name` of the route whose guard does not apply here");
        }
    }
}

impl AppSpec {
    /// Returns the indexes of the listeners that serve clients without a certificate although another requires one, and
    /// that do not say so.
    pub fn open_listeners(&self) -> Vec<usize> {
        let has_guard = self.listen.iter().any(|listen| client_auth(listen) == Some(ClientAuth::Require));
        let is_open = |listen: &Listen| {
            has_guard
                && client_auth(listen).is_none()
                && listen.redirect_https == RedirectHttps::Off
                && !listen.public
        };
        (0..self.listen.len()).filter(|index| is_open(&self.listen[*index])).collect()
    }
}

fn client_auth(listen: &Listen) -> Option<ClientAuth> {
    listen.tls.as_ref().filter(|tls| tls.client_ca.is_some()).map(|tls| tls.client_auth)
}

fn validate_client_certificates(spec: &AppSpec, findings: &mut Findings) {
    for index in spec.open_listeners() {
        let listen = &spec.listen[index];
        let remedy = match (&listen.tls, listen.protocol) {
            (Some(_), _) => "write `client_ca` in the app's `tls`",
            (None, Protocol::Http) => "set `redirect_https = true`",
            (None, Protocol::Tcp | Protocol::Udp) => "remove the port",
        };
        let message = format!(
            "the app requires client certificates, but `{}` would serve clients without one",
            listen.short()
        );
        findings
            .add(&format!("listen[{index}]"), CONTRADICTION, message)
            .help(&format!("{remedy}; to let them in, write `public = true` in this listener's table"));
    }
    for (index, listen) in spec.listen.iter().enumerate() {
        if listen.public && client_auth(listen) == Some(ClientAuth::Require) {
            let message = "a `public` port cannot require client certificates";
            findings
                .add(&format!("listen[{index}].public"), CONTRADICTION, message)
                .help("remove `public`, or write `client_ca = false` in its `tls`");
        }
    }
}

/// A TCP port knows no requests, so it must not lead to targets that refusals or a limit on bodies protect.
fn validate_tcp_ports(spec: &AppSpec, findings: &mut Findings) {
    if !spec.route.iter().any(Route::is_refusal) && spec.limits.max_body_size == 0 {
        return;
    }
    let pools = spec.pools_with_requests();
    for (index, listen) in spec.listen.iter().enumerate() {
        if listen.protocol == Protocol::Tcp && pools.contains(listen.pool.as_deref().unwrap_or(DEFAULT_POOL))
        {
            let message = format!(
                "`{}` would reach the targets of the HTTP ports without their routes and `max_body_size`",
                listen.short()
            );
            findings
                .add(&format!("listen[{index}]"), CONTRADICTION, message)
                .help("give this port a `pool` of its own, or move it to another app");
        }
    }
}

/// A provider issues tokens for many applications and users, so a spec must say which of them pass.
fn validate_admission(spec: &AppSpec, findings: &mut Findings) {
    for (path, access) in spec.access_tables() {
        match access.jwt.as_ref().map(|jwt| (jwt.audience.is_empty(), jwt.any_audience)) {
            Some((true, false)) => findings
                .add(&format!("{path}.jwt"), MISSING, "without `audience`, a token for any other application would pass")
                .help("add `audience = [\"web\"]` with the `aud` of this app's tokens, or write `any_audience = true`"),
            Some((false, true)) => findings
                .add(&format!("{path}.jwt.any_audience"), CONTRADICTION, "`audience` and `any_audience` are mutually exclusive")
                .help("remove one of them"),
            Some(_) | None => {}
        }
        let Some(oidc) = &access.oidc else { continue };
        let follows_apps_rule = access.inherit && !std::ptr::eq(oidc.client(spec), oidc);
        match (oidc.require.is_empty(), oidc.any_user) {
            (true, false) if !follows_apps_rule => findings
                .add(
                    &format!("{path}.oidc"),
                    MISSING,
                    "without `require`, every user of the provider could log in",
                )
                .help("add a rule such as `require = { groups = [\"staff\"] }`, or write `any_user = true`"),
            (false, true) => findings
                .add(
                    &format!("{path}.oidc.any_user"),
                    CONTRADICTION,
                    "`require` and `any_user` are mutually exclusive",
                )
                .help("remove one of them"),
            _ => {}
        }
    }
}

/// Anybody could send the name of the secret.
fn validate_matched_secrets(routes: &[Route], findings: &mut Findings) {
    for (index, Route { matches, .. }) in routes.iter().enumerate() {
        let is_text = |value: &ValueMatch| match value {
            ValueMatch::Exact(value) => !value.starts_with(SECRET_PREFIX) && names_secret(value),
            ValueMatch::Regex(pattern) => names_secret(pattern),
            ValueMatch::Present(_) => false,
        };
        if matches.expr.as_deref().is_some_and(names_secret)
            || matches.headers.values().chain(matches.query.values()).any(is_text)
        {
            report_secret_as_text(&format!("route[{index}].match"), findings);
        }
    }
}

/// Whether a word of the text begins like a reference. In `arn:aws:…:secret:db`, none does.
pub(super) fn names_secret(text: &str) -> bool {
    let is_in_word =
        |before: &str| before.ends_with(|last: char| last.is_alphanumeric() || ":-_".contains(last));
    text.match_indices(SECRET_PREFIX).any(|(at, _)| !is_in_word(&text[..at]))
}

pub(super) fn report_secret_as_text(path: &str, findings: &mut Findings) {
    findings
        .add(path, WRONG_VALUE, "`secret:NAME` is plain text in a longer value, a `regex` or an `expr`")
        .help("put the whole value into the secret, with a prefix such as `Bearer `, and write only `secret:NAME`");
}

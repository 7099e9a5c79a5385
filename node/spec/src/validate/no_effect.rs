//! Rejects settings that are valid in themselves, but could never do what they say.

use std::collections::BTreeSet;

use super::{
    Findings,
    guards::{names_secret, report_secret_as_text},
};
use crate::{
    AppSpec, HashOn, RateKey, RedirectHttps, Retry, SECRET_PREFIX, Scheme,
    diagnostic::{CONTRADICTION, WRONG_VALUE},
    has_identity_placeholder, protocols,
};

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    for unused in protocols::unused_settings(spec) {
        findings.add(&unused.path, CONTRADICTION, unused.message).help(unused.help);
    }
    validate_listener_defaults(spec, findings);
    if !spec.listen.iter().any(crate::Listen::takes_port_settings) {
        validate_schemes(spec, findings);
    }
    validate_retries(spec, findings);
    validate_header_keys(spec, findings);
    validate_access(spec, findings);
    validate_texts(spec, findings);
}

/// Parsing has moved into the listeners whatever reaches one.
fn validate_listener_defaults(spec: &AppSpec, findings: &mut Findings) {
    if !spec.hosts.is_empty() {
        findings
            .add("hosts", CONTRADICTION, "`hosts` reaches no listener, because each has `hosts` of its own")
            .help("add the names there, or remove the listeners' `hosts`");
    }
    if spec.redirect_https != RedirectHttps::Off {
        findings.add("redirect_https", CONTRADICTION, "`redirect_https` reaches no listener").help(
            "it applies to the plain HTTP ports that do not set it: listen on \"http:80\" too, or remove it",
        );
    }
    let Some(tls) = &spec.tls else { return };
    if spec.listen.iter().all(|listen| listen.tls.is_none()) {
        return findings
            .add("tls", CONTRADICTION, "`tls` is set, but no port of this app terminates TLS")
            .help("listen on \"https:443\", or on \"tls:PORT\" for protocols other than HTTP");
    }
    for key in serde_json::json!(tls).as_object().into_iter().flat_map(|table| table.keys()) {
        let path = format!("tls.{key}");
        findings
            .add(
                &path,
                CONTRADICTION,
                format!("`{path}` reaches no listener, because each chooses otherwise"),
            )
            .help("change it in the listener's `tls`, or remove it there");
    }
}

pub(super) fn validate_schemes(spec: &AppSpec, findings: &mut Findings) {
    let may_arrive = |scheme: Scheme| {
        spec.listen.iter().any(|listen| {
            let is_own = listen.tls.is_some() == (scheme == Scheme::Https);
            let is_redirected = scheme == Scheme::Http && listen.redirect_https != RedirectHttps::Off;
            (is_own || !listen.trust().is_empty()) && !is_redirected
        })
    };
    for (index, route) in spec.route.iter().enumerate() {
        if route.matches.scheme.is_some_and(|scheme| !may_arrive(scheme)) {
            let message =
                format!("route `{}` never matches, because no request has its `scheme`", route.label(index));
            findings
                .add(&format!("route[{index}].match.scheme"), CONTRADICTION, message)
                .help("it needs a listener with that scheme or with `trusted_proxies`; `redirect_https` responds before any route");
        }
    }
}

fn validate_retries(spec: &AppSpec, findings: &mut Findings) {
    let of_routes = spec.route.iter().enumerate();
    let of_routes =
        of_routes.filter_map(|(index, route)| Some((format!("route[{index}].retry"), route.retry.as_ref()?)));
    let all = Vec::from_iter([("retry".to_owned(), &spec.retry)].into_iter().chain(of_routes));
    let default = Retry::default();
    // One table may have the conditions, and another the attempts.
    if all.iter().all(|(_, retry)| retry.attempts == 1 && retry.hedge.is_none())
        && let Some((path, _)) =
            all.iter().find(|(_, retry)| retry.on != default.on || retry.backoff != default.backoff)
    {
        findings
            .add(path, CONTRADICTION, "`retry.on` and `retry.backoff` have no effect with one attempt")
            .help("add `attempts = 2`");
    }
}

/// Routes, rate limits and hashes read a request before its user is known.
fn validate_header_keys(spec: &AppSpec, findings: &mut Findings) {
    let identities = identity_headers(spec);
    let is_identity = |name: &str| identities.contains(&name.to_ascii_lowercase());
    for (path, name) in header_keys(spec) {
        if is_identity(name) {
            findings
                .add(
                    &path,
                    CONTRADICTION,
                    format!("`header:{name}` is read before authentication sets that header"),
                )
                .help(
                    "write `client_ip`, or name what the client sends, such as its token or session cookie",
                );
        } else if ["x-forwarded-for", "x-real-ip", "forwarded"].iter().any(|it| name.eq_ignore_ascii_case(it))
        {
            findings
                .add(
                    &path,
                    WRONG_VALUE,
                    format!(
                        "`header:{name}` identifies no client: it can be missing, or partly the client's own"
                    ),
                )
                .help("write `client_ip`, and list the proxies in front in `trusted_proxies`");
        }
    }
    for (index, route) in spec.route.iter().enumerate() {
        let expr = route.matches.expr.as_deref().unwrap_or_default();
        let indexed = expr.split("headers[").skip(1).filter_map(|rest| rest.split(['"', '\'']).nth(1));
        if let Some(name) =
            route.matches.headers.keys().map(String::as_str).chain(indexed).find(|name| is_identity(name))
        {
            findings
                .add(
                    &format!("route[{index}].match"),
                    CONTRADICTION,
                    format!("routes are matched before authentication sets `{name}`"),
                )
                .help("to admit only some users, use `require` in the route's `access`");
        }
    }
}

/// Returns the headers by which a rate limit, a hash or a split tells clients apart, each after its path.
fn header_keys(spec: &AppSpec) -> Vec<(String, &String)> {
    let mut rates = Vec::from_iter(spec.limits.rate.iter().map(|rate| ("limits.rate".to_owned(), rate)));
    let mut hashes = vec![("balance.hash_on".to_owned(), &spec.balance.hash_on)];
    for (name, pool) in &spec.pool {
        hashes.extend(pool.balance.iter().map(|own| (format!("pool.{name}.balance.hash_on"), &own.hash_on)));
    }
    for (index, route) in spec.route.iter().enumerate() {
        rates.extend(route.limits.rate.iter().map(|rate| (format!("route[{index}].limits.rate"), rate)));
        hashes.extend(route.sticky.iter().map(|sticky| (format!("route[{index}].sticky"), sticky)));
    }
    let rates = rates.into_iter().filter_map(|(path, rate)| match &rate.key {
        RateKey::Header(name) => Some((path, name)),
        RateKey::ClientIp | RateKey::Route => None,
    });
    let hashes = hashes.into_iter().filter_map(|(path, key)| match key {
        HashOn::Header(name) => Some((path, name)),
        HashOn::ClientIp | HashOn::Cookie(_) | HashOn::Path => None,
    });
    rates.chain(hashes).collect()
}

fn identity_headers(spec: &AppSpec) -> BTreeSet<String> {
    let of_access = spec.access_tables().flat_map(|(_, access)| {
        let of_login = access.oidc.iter().flat_map(|oidc| oidc.headers.keys());
        of_login.chain(access.forward.iter().flat_map(|forward| &forward.copy))
    });
    let edits = spec.route.iter().map(|route| &route.request_headers).chain([&spec.request_headers]);
    let values = edits.flat_map(|edits| edits.set.iter().chain(&edits.add));
    let of_edits = values.filter(|(_, value)| has_identity_placeholder(value)).map(|(name, _)| name);
    // These two carry the client's own credentials before authentication replaces them.
    let names = of_access.chain(of_edits).map(|name| name.to_ascii_lowercase());
    names.filter(|name| !matches!(name.as_str(), "authorization" | "cookie")).collect()
}

fn validate_access(spec: &AppSpec, findings: &mut Findings) {
    for (path, access) in spec.access_tables() {
        let mut all_clients = access.deny.iter().filter(|denied| denied.prefix_len() == 0);
        if let Some(all) = all_clients.find(|all| access.allow.iter().any(|allowed| all.contains(allowed))) {
            findings
                .add(
                    &format!("{path}.deny"),
                    CONTRADICTION,
                    format!("`deny` has {all}, and wins over `allow`"),
                )
                .help("remove it: `allow` alone rejects all other clients");
        }
        let of_tokens = access.jwt.iter().map(|jwt| ("jwt", &jwt.require));
        for (table, require) in of_tokens.chain(access.oidc.iter().map(|oidc| ("oidc", &oidc.require))) {
            let mut emails = require.get("email").into_iter().flatten();
            if let Some(value) = emails.find(|value| value.starts_with(['*', '@'])) {
                findings
                    .add(
                        &format!("{path}.{table}.require.email"),
                        WRONG_VALUE,
                        format!("`{value}` matches no address: values are compared exactly"),
                    )
                    .help("list the addresses, or require a group");
            }
        }
    }
}

/// Rejects notation that would be sent as it is written.
fn validate_texts(spec: &AppSpec, findings: &mut Findings) {
    let of_routes = spec
        .route
        .iter()
        .enumerate()
        .map(|(index, route)| (format!("route[{index}]."), &route.request_headers));
    for (table, edits) in of_routes.chain([(String::new(), &spec.request_headers)]) {
        if edits
            .set
            .values()
            .chain(edits.add.values())
            .any(|it| !it.starts_with(SECRET_PREFIX) && names_secret(it))
        {
            report_secret_as_text(&format!("{table}request_headers"), findings);
        }
    }
    for (index, route) in spec.route.iter().enumerate() {
        let path = route.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
        let texts =
            [&route.rewrite.replace].into_iter().chain(path).chain(route.request_headers.set.values());
        let has_groups = route.rewrite.regex.is_some() || route.matches.path_regex.is_some();
        let mut escaped =
            texts.flat_map(|text| text.split('\\').skip(1)).filter_map(|rest| rest.chars().next());
        if let Some(group) = escaped.find(|group| has_groups && group.is_ascii_digit()) {
            findings
                .add(&format!("route[{index}]"), WRONG_VALUE, format!("`\\{group}` would be sent as it is"))
                .help(&format!("write `${{{group}}}` for the capture group"));
        }
    }
}

//! Merges the header edits of an app into its routes.

use std::{collections::BTreeMap, mem::take};

use flotilla_spec::{AppSpec, HeaderEdits, Protocol, ResponseHeaders, ResponseRule, SECRET_PREFIX, template};

use super::{
    Action, DEFAULT_POOL, EditConfig, RouteSettings,
    route::{edits, pairs},
};

const HSTS: &str = "strict-transport-security";
/// The security headers that are added to responses if an app spec enables `response_headers.security`.
const SECURITY_HEADERS: [(&str, &str); 3] = [
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "SAMEORIGIN"),
    ("referrer-policy", "strict-origin-when-cross-origin"),
];
/// The route for requests that match no other. No route of a spec has a colon in its name.
const FALLBACK_ROUTE: &str = "app:rest";

/// Returns HSTS and the security headers, which also go on the responses that the proxy generates (RFC 6797 §7.1).
pub(super) fn host_headers(app: &AppSpec) -> Vec<(String, String)> {
    let mut headers = app_header_edits(&app.response_headers).set;
    headers.retain(|(name, value)| {
        let is_for_host = name == HSTS || SECURITY_HEADERS.iter().any(|(security, _)| name == security);
        let is_fixed =
            !value.starts_with(SECRET_PREFIX) && !template::is_template(&template::parse(value, None));
        is_for_host && is_fixed && has_http(app)
    });
    headers
}

fn has_http(app: &AppSpec) -> bool {
    app.listen.iter().any(|listen| listen.protocol == Protocol::Http)
}

pub(super) fn add_to(routes: &mut Vec<RouteSettings>, app: &AppSpec) {
    let has_edits = app.response_headers != ResponseHeaders::default()
        || app.request_headers != HeaderEdits::default()
        || !app.response_rule.is_empty();
    if !has_edits || !has_http(app) {
        return;
    }
    if !app.targets.is_empty() || app.pool.contains_key(DEFAULT_POOL) {
        routes.push(RouteSettings::catch_all(FALLBACK_ROUTE));
    }
    let app_edits = app_header_edits(&app.response_headers);
    for route in routes {
        match &mut route.action {
            Action::Pool(_) | Action::Split(_) | Action::Files(_) => {}
            Action::Respond(response) => {
                let is_own =
                    |name: &str| response.headers.iter().any(|(known, _)| known.eq_ignore_ascii_case(name));
                let more: Vec<_> = app_edits.set.iter().filter(|(name, _)| !is_own(name)).cloned().collect();
                response.headers.extend(more.into_iter().chain(app_edits.add.clone()));
                continue;
            }
            Action::Redirect(_) => continue,
        }
        route.request_headers = merge(edits(&app.request_headers), take(&mut route.request_headers));
        let own = take(&mut route.response_headers);
        let mut merged = own.clone();
        if !app.response_rule.is_empty() {
            // The route's headers must follow the app's rules, so they become a rule without conditions.
            let mut rule = ResponseRule::default();
            rule.set.extend(take(&mut merged.set));
            rule.add.extend(take(&mut merged.add));
            rule.remove.clone_from(&own.remove);
            route.response_rules.splice(..0, app.response_rule.iter().cloned().chain([rule]));
        }
        route.response_headers = merge(app_edits.clone(), merged);
        // A target's own policy may be stricter than that of `security`.
        for (name, _) in &mut route.response_headers.set {
            let mut written = app.response_headers.set.keys().chain(own.set.iter().map(|(name, _)| name));
            if matches!(name.as_str(), "x-frame-options" | "referrer-policy")
                && !written.any(|written| written.eq_ignore_ascii_case(name))
            {
                name.insert(0, '?');
            }
        }
    }
}

/// Merges the app's header edits with a route's, so that the result has the effect of applying the app's first and then
/// the route's.
fn merge(mut app: EditConfig, own: EditConfig) -> EditConfig {
    let is_kept = |(name, _): &(String, String)| {
        let is_removed = |own: &String| match own.to_ascii_lowercase().split_once('*') {
            Some((start, end)) => {
                name.to_ascii_lowercase().strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
            }
            None => own.eq_ignore_ascii_case(name),
        };
        !own.set.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)) && !own.remove.iter().any(is_removed)
    };
    app.set.retain(is_kept);
    app.add.retain(is_kept);
    app.set.extend(own.set);
    app.add.extend(own.add);
    app.remove.extend(own.remove);
    app
}

fn app_header_edits(header_map: &ResponseHeaders) -> EditConfig {
    let ResponseHeaders { hsts, hsts_subdomains, hsts_preload, security, set, add, remove } = header_map;
    let mut all = BTreeMap::new();
    if !hsts.is_zero() {
        let subdomains = if *hsts_subdomains { "; includeSubDomains" } else { "" };
        let preload = if *hsts_preload { "; preload" } else { "" };
        all.insert(
            HSTS.to_owned(),
            format!("max-age={}{subdomains}{preload}", hsts.as_millis().div_ceil(1000)),
        );
    }
    if *security {
        all.extend(SECURITY_HEADERS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    all.extend(set.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())));
    EditConfig { set: pairs(&all), add: pairs(add), remove: remove.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hsts_is_rounded_up() {
        let mut headers = ResponseHeaders::default();
        for (millis, seconds) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (2_500, 3), (600_000, 600)] {
            let setting = std::time::Duration::from_millis(millis);
            headers.hsts = setting;
            assert_eq!(app_header_edits(&headers).set, [(HSTS.to_owned(), format!("max-age={seconds}"))]);
        }
    }
}

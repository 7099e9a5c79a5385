//! Translates the routes of a spec into proxy configuration. Performs no I/O.

use std::{collections::BTreeMap, mem};

use flotilla_proxy::config as proxy;
use flotilla_spec as spec;

use super::NodeSettings;

const HSTS: &str = "strict-transport-security";
/// The security headers that are added to responses if an app spec enables `response_headers.security`.
const SECURITY_HEADERS: [(&str, &str); 3] = [
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "SAMEORIGIN"),
    ("referrer-policy", "strict-origin-when-cross-origin"),
];
/// Name of the implicit route for requests that match no configured route. It contains a colon, so that it cannot
/// collide with a route name in an app spec.
const FALLBACK_ROUTE: &str = "app:rest";

/// Translates the routes of an app spec into the proxy's route configuration. Each `secret:NAME` reference is replaced
/// by the path of that secret.
pub(super) fn routes(app: &spec::AppSpec, settings: &NodeSettings) -> Vec<proxy::RouteConfig> {
    let routes = app
        .route
        .iter()
        .enumerate()
        .map(|(index, route)| translate(app, route, &route.label(index), settings));
    let mut routes = with_app_headers(app, routes.collect());
    routes.iter_mut().flat_map(header_values).for_each(|value| super::resolve_secret(value, settings));
    routes.extend(host_headers(app));
    routes
}

/// Returns HSTS and the security headers, which also go on the responses that the proxy generates (RFC 6797 §7.1).
fn host_headers(app: &spec::AppSpec) -> Option<proxy::RouteConfig> {
    let mut headers = app_header_edits(&app.response_headers).set;
    headers.retain(|(name, value)| {
        let is_for_host = name == HSTS || SECURITY_HEADERS.iter().any(|(security, _)| name == security);
        is_for_host && !value.starts_with(super::PREFIX)
    });
    let has_http = app.listen.iter().any(|listen| listen.protocol == spec::Protocol::Http);
    (has_http && !headers.is_empty()).then(|| proxy::RouteConfig::host_headers(headers))
}

/// Returns mutable references to the header values that a route sets, and to the values that its header and query
/// conditions match exactly.
fn header_values(route: &mut proxy::RouteConfig) -> impl Iterator<Item = &mut String> {
    let edits = [&mut route.request_headers, &mut route.response_headers];
    let edited = edits.into_iter().flat_map(|edits| edits.set.iter_mut().chain(&mut edits.add));
    let fixed = match &mut route.to {
        proxy::RouteTo::Respond(response) => response.headers.as_mut_slice(),
        proxy::RouteTo::Pool(_) | proxy::RouteTo::Split(_) | proxy::RouteTo::Redirect(_) => &mut [],
    };
    let conditions = route.headers.iter_mut().chain(&mut route.query);
    let matched = conditions.filter_map(|condition| match &mut condition.value {
        proxy::StringMatch::Exact(value) => Some(value),
        proxy::StringMatch::Present(_) | proxy::StringMatch::Regex(_) => None,
    });
    edited.chain(fixed).map(|(_, value)| value).chain(matched)
}

/// Merges the app-wide header changes into each route.
fn with_app_headers(app: &spec::AppSpec, mut routes: Vec<proxy::RouteConfig>) -> Vec<proxy::RouteConfig> {
    let has_http = app.listen.iter().any(|listen| listen.protocol == spec::Protocol::Http);
    let has_edits = app.response_headers != spec::ResponseHeaders::default()
        || app.request_headers != spec::HeaderEdits::default();
    if !has_edits || !has_http {
        return routes;
    }
    if !app.targets.is_empty() || app.pool.contains_key(super::DEFAULT_POOL) {
        routes.push(proxy::RouteConfig::hosts(FALLBACK_ROUTE, Vec::<String>::new(), super::DEFAULT_POOL));
    }
    let app_edits = app_header_edits(&app.response_headers);
    for route in &mut routes {
        match &mut route.to {
            proxy::RouteTo::Pool(_) | proxy::RouteTo::Split(_) => {}
            proxy::RouteTo::Respond(response) => {
                let is_own =
                    |name: &str| response.headers.iter().any(|(known, _)| known.eq_ignore_ascii_case(name));
                let more: Vec<_> = app_edits.set.iter().filter(|(name, _)| !is_own(name)).cloned().collect();
                response.headers.extend(more.into_iter().chain(app_edits.add.clone()));
                continue;
            }
            proxy::RouteTo::Redirect(_) => continue,
        }
        route.request_headers = merge(edits(&app.request_headers), mem::take(&mut route.request_headers));
        let own = mem::take(&mut route.response_headers);
        route.response_headers = merge(app_edits.clone(), own.clone());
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
    routes
}

/// Merges the app's header edits with a route's, so that the result has the effect of applying the app's first and then
/// the route's.
fn merge(mut app: proxy::EditConfig, own: proxy::EditConfig) -> proxy::EditConfig {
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

fn app_header_edits(header_map: &spec::ResponseHeaders) -> proxy::EditConfig {
    let spec::ResponseHeaders { hsts, hsts_subdomains, hsts_preload, security, set, add, remove } =
        header_map;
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
    proxy::EditConfig { set: pairs(&all), add: pairs(add), remove: remove.clone() }
}

fn translate(
    app: &spec::AppSpec,
    route: &spec::Route,
    name: &str,
    settings: &NodeSettings,
) -> proxy::RouteConfig {
    let matches = &route.matches;
    let exact = matches.path.clone().map(proxy::PathMatch::Exact);
    let prefix = matches.path_prefix.clone().map(proxy::PathMatch::Prefix);
    let regex = matches.path_regex.clone().map(proxy::PathMatch::Regex);
    proxy::RouteConfig {
        name: name.to_owned(),
        hosts: matches.host.iter().map(|host| host.to_ascii_lowercase()).collect(),
        path: exact.or(prefix).or(regex),
        other_paths: matches.other_path_prefixes.iter().cloned().map(proxy::PathMatch::Prefix).collect(),
        methods: matches.methods.clone(),
        headers: values(&matches.headers),
        query: values(&matches.query),
        expr: matches.expr.clone(),
        to: route_action(route),
        timeout: route.timeout.or(route.timeouts.request),
        rewrite: proxy::RewriteConfig {
            strip_prefix: route.rewrite.strip_prefix.clone(),
            add_prefix: route.rewrite.add_prefix.clone(),
            replace: route.rewrite.regex.clone().map(|regex| (regex, route.rewrite.replace.clone())),
            reverse: route.rewrite.reverse,
        },
        request_headers: edits(&route.request_headers),
        response_headers: edits(&route.response_headers),
        mirror: route.mirror.as_ref().map(|mirror| proxy::MirrorConfig {
            pool: mirror.pool.clone(),
            percent: u8::try_from(mirror.percent).unwrap_or(100),
            body_bytes_max: mirror.max_body_size,
        }),
        connect: route.connect,
        policy: Some(policy(app, route, name, settings))
            .filter(|policy| *policy != proxy::RoutePolicy::default())
            .map(Box::new),
    }
}

fn policy(
    app: &spec::AppSpec,
    route: &spec::Route,
    name: &str,
    settings: &NodeSettings,
) -> proxy::RoutePolicy {
    let spec::Route { access, limits, timeouts, retry, cors, cache, compression, log, filter, .. } = route;
    proxy::RoutePolicy {
        access: super::access::access(app, access, settings, Some(name)),
        skips_app_access: !access.inherit,
        rates: limits.rate.iter().map(super::rate).collect(),
        max_body_bytes: limits.max_body_size,
        buffers_requests: limits.buffer_requests,
        filters: filter.clone(),
        timeouts: (*timeouts != spec::RouteTimeouts::default())
            .then(|| super::timeouts(&timeouts.resolve(&app.timeouts))),
        retry: retry.as_ref().map(super::retry),
        cors: cors.clone(),
        cache: cache.clone(),
        compression: compression.map(super::compression),
        skips_log: *log == Some(false),
    }
}

fn values(values: &BTreeMap<String, spec::ValueMatch>) -> Vec<proxy::ValueMatch> {
    let one = |(name, value): (&String, &spec::ValueMatch)| proxy::ValueMatch {
        name: name.clone(),
        value: value.clone(),
    };
    values.iter().map(one).collect()
}

fn route_action(route: &spec::Route) -> proxy::RouteTo {
    if let Some(spec::Respond { status, headers, body }) = &route.respond {
        return proxy::RouteTo::Respond(proxy::RespondConfig {
            status: *status,
            headers: pairs(headers),
            body: body.clone(),
        });
    }
    if let Some(spec::Redirect { status, scheme, host, port, path }) = &route.redirect {
        let scheme = scheme.map(|scheme| match scheme {
            spec::Scheme::Http => "http".to_owned(),
            spec::Scheme::Https => "https".to_owned(),
        });
        return proxy::RouteTo::Redirect(proxy::RedirectConfig {
            status: *status,
            scheme,
            host: host.clone(),
            port: *port,
            path: path.clone(),
        });
    }
    if !route.split.is_empty() {
        return proxy::RouteTo::Split(proxy::SplitConfig {
            pools: route.split.iter().map(|(pool, weight)| (pool.clone(), *weight)).collect(),
            sticky: route.sticky.as_ref().map(super::hash_on),
        });
    }
    proxy::RouteTo::Pool(route.pool.clone().unwrap_or_else(|| super::DEFAULT_POOL.to_owned()))
}

fn edits(edits: &spec::HeaderEdits) -> proxy::EditConfig {
    let spec::HeaderEdits { set, add, remove } = edits;
    proxy::EditConfig { set: pairs(set), add: pairs(add), remove: remove.clone() }
}

fn pairs(header_map: &BTreeMap<String, String>) -> Vec<(String, String)> {
    header_map.iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hsts_is_rounded_up() {
        let mut headers = spec::ResponseHeaders::default();
        for (millis, seconds) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (2_500, 3), (600_000, 600)] {
            let setting = std::time::Duration::from_millis(millis);
            headers.hsts = setting;
            assert_eq!(app_header_edits(&headers).set, [(HSTS.to_owned(), format!("max-age={seconds}"))]);
        }
    }
}

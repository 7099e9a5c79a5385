//! The phases of the request pipeline that depend only on the configuration and the request head. Performs no I/O.
//!
//! The proxy runs them in the order in which this file defines them, and adds the side effects: metrics, timers, rate
//! limits, authentication and filters. `flotilla app explain` runs the same functions without the side effects.
//!
//! The functions that run for every request are always inlined, so that [`Rules`] is never built in memory.

use std::cell::Cell;

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader},
};
use flotilla_net::metrics::LocalCounter;
use flotilla_rules::{
    cors,
    direct_response::HttpsRedirect,
    error::ProxyError,
    hash_key,
    headers::{self, BadRequest, ClientInfo, RequestOptions, loop_detection},
    identity::Identity,
    model::{AppSettings, PoolSettings},
    path::{self, OriginalPath},
    rewrite::TemplateInput,
    route::{
        FileRule, RouteDestination, RouteFilters, RouteRequest, Router, SafePath, Split,
        response_edits::ResponseValues,
    },
    virtual_hosts::HostClaims,
};
use flotilla_spec::HashOn;
use http::Method;

use crate::policy::{Policies, access::AccessRules};

/// The compiled settings of one app on one port that decide how a request is handled.
#[derive(Clone, Copy)]
pub(crate) struct Rules<'a> {
    pub(crate) config: &'a AppSettings,
    pub(crate) router: &'a Router,
    pub(crate) policies: &'a Policies,
    /// The IP allow and deny lists that apply before a request is routed.
    pub(crate) access_rules: Option<&'a AccessRules>,
    /// The HTTPS redirect that all requests on the port receive, if one is configured.
    pub(crate) redirect: Option<&'a HttpsRedirect>,
    pub(crate) client_ip_header: Option<&'a str>,
    /// Whether the IP allow and deny lists of the matched route's policy are skipped, as for the node's own probes.
    pub(crate) skips_route_address_rules: bool,
    /// Whether login cookies stay until the login of another generation has seen the request.
    pub(crate) has_other_login: bool,
}

/// The method and the body framing of a validated request.
#[derive(Clone)]
pub(crate) struct ParsedRequest {
    pub(crate) method: Method,
    pub(crate) body: Framing,
    /// Whether the request's method is CONNECT, and it is passed on to routing, where a route may accept it.
    pub(crate) is_connect: bool,
    /// Whether it came with `X-Forwarded-*` headers, and so may be in a forwarding loop.
    pub(crate) is_from_proxy: bool,
}

/// The result of matching a request against the routes. It is also filled in if the request is then rejected.
#[derive(Default)]
pub(crate) struct RouteMatch {
    /// An input; see [`RouteRequest::missed_before`].
    pub(crate) missed_before: usize,
    /// An input: a route with `files`, and the route whose settings apply in its place.
    pub(crate) substitute: Option<(usize, usize)>,
    /// The index of the matched route, in the order of the app's configuration file.
    pub(crate) route: Option<usize>,
    /// The request path as the client sent it, if it differs from the normalised path and is safe to forward upstream.
    pub(crate) original_path: Option<Box<OriginalPath>>,
    /// Whether this is a CORS preflight request. If so, the CORS headers that are added to ordinary responses are not
    /// added to its response.
    pub(crate) is_preflight: bool,
}

/// The action of the matched route, such as forwarding to an upstream pool or responding directly. It applies only if
/// authentication and WebAssembly filters allow the request.
pub(crate) enum RouteAction<'a> {
    Pool(usize),
    Split(&'a Split),
    /// The proxy responds itself, because the request matched a `respond` or `redirect` route, matched no route, or has
    /// a path that upstream servers could interpret differently.
    Respond(ProxyError),
    /// With the index of the route that has the files.
    Files(usize, &'a FileRule),
}

/// Removes the hosts that a trusted proxy has forwarded, unless an HTTP port of the app serves them. `claims` is in the
/// order of the ports.
pub(crate) fn check_forwarded_host(config: &AppSettings, claims: &[HostClaims], request: &mut Head) {
    headers::forwarded::remove_foreign_hosts(request, |host| {
        config
            .ports
            .iter()
            .zip(claims)
            .any(|(port, claims)| port.protocol.is_http() && claims.matches(host, None))
    });
}

/// Validates a request head.
#[inline(always)]
pub(crate) fn validate(
    rules: Rules<'_>,
    request: &mut Head,
    can_tunnel: bool,
) -> Result<ParsedRequest, BadRequest> {
    let method = Method::from_bytes(request.method()).map_err(|_| BadRequest::Method)?;
    // Django and others read `delete` as DELETE, which no rule for that method would see. nginx rejects it too.
    if method != Method::GET && request.method().iter().any(u8::is_ascii_lowercase) {
        return Err(BadRequest::Method);
    }
    let is_from_proxy = request.has(KnownHeader::XForwarded);
    match headers::check_request(request, &method) {
        Err(BadRequest::Connect)
            if can_tunnel && rules.redirect.is_none() && rules.router.accepts_connect() =>
        {
            headers::check_connect(request)?;
            request.parse_authority_form();
            Ok(ParsedRequest { method, body: Framing::Length(0), is_connect: true, is_from_proxy })
        }
        checked => checked.map(|body| ParsedRequest { method, body, is_connect: false, is_from_proxy }),
    }
}

/// Applies the rules that hold for all routes: the body size limit, the IP allow and deny lists, and the HTTPS redirect.
#[inline(always)]
pub(crate) fn check_before_routing(
    rules: Rules<'_>,
    client_info: &ClientInfo,
    request: &Head,
    body: Framing,
) -> Result<(), ProxyError> {
    check_body_size(body, rules.policies.max_body_bytes_before_routing())?;
    if rules.access_rules.is_some_and(|access_rules| !access_rules.allows(client_info.ip)) {
        return Err(ProxyError::AddressDenied);
    }
    // Redirect before authentication requests a password or a token, which must not travel unencrypted.
    match rules.redirect.and_then(|redirect| redirect.for_client(client_info)) {
        Some(redirect) => Err(redirect.response_for(request, TemplateInput::new(client_info))),
        None => Ok(()),
    }
}

/// Removes or replaces the headers that only the proxy may set, so that no route, key or service reads a client's own.
///
/// `Client-Cert` (RFC 9440) is set to the verified client certificate. That of a trusted proxy is kept only if the
/// app asks for it.
#[inline(always)]
pub(crate) fn replace_untrusted_headers(
    rules: Rules<'_>,
    client_info: &ClientInfo,
    identity: Option<&Identity>,
    request: &mut Head,
) {
    request.remove_reserved_aliases();
    rules.config.summary.identity_headers.iter().for_each(|name| request.remove(name.as_bytes()));
    if rules.policies.gets_foreign_logins && !rules.has_other_login {
        headers::remove_login_cookies(request);
    }
    if let Some(name) = rules.client_ip_header {
        headers::keep_only_client_ip_header(request, name, client_info);
    }
    headers::set_forwarding_headers(request, client_info);
    if request.has(KnownHeader::ClientCert) {
        let accepted = &rules.config.summary.forwarded_certificate_headers;
        let is_accepted = |name: &[u8]| {
            client_info.is_peer_trusted()
                && accepted.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        };
        request.retain(|field| field.kind != KnownHeader::ClientCert || is_accepted(field.name));
    }
    if let Some(identity) = identity {
        request.add("Client-Cert", &[identity.certificate.as_bytes()]);
    }
}

/// Normalises the request's path, selects the route, and applies that route's IP allow and deny lists and body size
/// limit. Responds to a CORS preflight request, which carries no credentials. `eval_failures` counts the CEL
/// expressions that fail to evaluate.
#[inline(always)]
pub(crate) fn route<'a>(
    rules: Rules<'a>,
    client_info: &ClientInfo,
    request: &mut Head,
    parsed: &ParsedRequest,
    eval_failures: &LocalCounter,
    matched: &mut RouteMatch,
) -> Result<RouteAction<'a>, ProxyError> {
    // The target of a CONNECT is a host, not a path.
    let is_encoded = !path::is_plain(request.path_bytes()) && !parsed.is_connect && !rules.config.raw_paths;
    if is_encoded {
        matched.original_path = OriginalPath::normalize(request);
    }
    let must_reject = Cell::new(false);
    let mut input = RouteRequest::new(request, &parsed.method, client_info, eval_failures);
    (input.must_reject, input.missed_before) = (Some(&must_reject), matched.missed_before);
    let sent = matched.original_path.as_ref().map_or(input.path, |original| &original.sent);
    if is_encoded {
        input = input.with_sent_path(sent);
    }
    if rules.policies.has_cors
        && let Some(method) = cors::preflight_method(request)
    {
        // The policy is that of the route which the actual request will take.
        let route =
            rules.router.route(&RouteRequest { method: &method, ..input }).and_then(|route| route.index);
        matched.is_preflight = true;
        if let Some(cors) = &rules.policies.of(route).cors {
            matched.route = route;
            check_address(rules, client_info, route)?;
            return Err(ProxyError::from_response(cors.preflight(request, &method)));
        }
    }
    let route = match rules.router.route(&input) {
        None if parsed.is_connect => return Err(ProxyError::BadRequest(BadRequest::Connect)),
        None => Err(ProxyError::NoRoute),
        Some(route) if is_encoded => {
            matched.route = route.index;
            let consumers = rules.policies.of(route.index).path_consumers;
            let checked = rules.router.check_ambiguity(&input, sent, route, consumers);
            matched.original_path.take_if(|_| matches!(checked, Ok((_, SafePath::Normalized))));
            checked.map(|(route, _)| route).map_err(ProxyError::BadRequest)
        }
        Some(route) => Ok(route),
    };
    if must_reject.get() {
        return Err(ProxyError::BadRequest(BadRequest::Expression));
    }
    let action = match route {
        Err(error) => RouteAction::Respond(error),
        Ok(route) => {
            matched.route = route.index;
            match route.destination {
                RouteDestination::Pool(pool) => RouteAction::Pool(pool),
                RouteDestination::Split(split) => RouteAction::Split(split),
                RouteDestination::Files(site) => {
                    let own = route.index.expect("only a route has files");
                    let substitute = matched.substitute.filter(|(replaced, _)| *replaced == own);
                    matched.route = Some(substitute.map_or(own, |(_, other)| other));
                    RouteAction::Files(own, site)
                }
                RouteDestination::DirectResponse(direct) => {
                    let original_path = matched.original_path.as_deref();
                    let input = TemplateInput { original_path, ..TemplateInput::new(client_info) };
                    RouteAction::Respond(direct.response_for(request, input))
                }
            }
        }
    };
    if rules.policies.apply_after_routing() {
        let policy = rules.policies.of(matched.route);
        check_address(rules, client_info, matched.route)?;
        check_body_size(parsed.body, policy.max_body_bytes)?;
    }
    Ok(action)
}

/// Whether a request that has ended before routing would have taken a route that is logged.
pub(crate) fn is_logged(
    rules: Rules<'_>,
    client_info: &ClientInfo,
    request: &Head,
    eval_failures: &LocalCounter,
) -> bool {
    if rules.policies.are_all_logged() {
        return true;
    }
    let (mut request, mut matched) = (request.clone(), RouteMatch::default());
    if let Ok(parsed) = validate(rules, &mut request, false) {
        replace_untrusted_headers(rules, client_info, None, &mut request);
        let _action = route(rules, client_info, &mut request, &parsed, eval_failures, &mut matched);
    }
    rules.policies.of(matched.route).is_logged
}

/// Hides the host that a trusted proxy has reported from the targets of an app with an authorization service. Most
/// balancers pass a client's value on, and the target must serve the host that the service has authorized.
#[inline(always)]
pub(crate) fn restrict_to_routed_host(config: &AppSettings, client_info: &ClientInfo, request: &mut Head) {
    if client_info.is_peer_trusted() && config.summary.has_auth_service {
        request.remove_named(b"x-forwarded-host");
        request.remove_named(b"forwarded");
        request.add_copy("X-Forwarded-Host", KnownHeader::Host);
    }
}

/// Prepares a request's headers for the upstream hop: decrements `Max-Forwards`, adds this proxy to `CDN-Loop`, and
/// replaces the hop-by-hop headers. Fails, without replacing them, if the request must not be forwarded any further.
#[inline(always)]
pub(crate) fn add_hop(
    request: &mut Head,
    is_from_proxy: bool,
    options: RequestOptions<'_>,
) -> Result<(), ProxyError> {
    if let Some(response) = loop_detection::decrement_max_forwards(request) {
        return Err(ProxyError::LocalResponse(response));
    }
    if is_from_proxy && loop_detection::is_loop(request) {
        return Err(ProxyError::LoopDetected);
    }
    headers::sanitize_request(request, options);
    Ok(())
}

/// Applies a route's header changes (`request_headers`) and rewrite (`rewrite`) to the request. Returns the values for its
/// response headers. All placeholders stand for the request as it was before.
#[inline(always)]
pub(crate) fn rewrite(
    rules: Rules<'_>,
    route_filters: &RouteFilters,
    input: TemplateInput<'_>,
    request: &mut Head,
    original_path: &mut Option<Box<OriginalPath>>,
) -> Result<ResponseValues, ProxyError> {
    let input = TemplateInput { original_path: original_path.as_deref(), ..input };
    let values = route_filters.response.expand(request, input);
    if route_filters.rewrite.is_empty() {
        route_filters.request.apply_to_request(request, input);
        return Ok(values);
    }
    let expanded = route_filters.rewrite.expand(request, input).map_err(ProxyError::BadRequest)?;
    let query = route_filters.rewrite.new_query(request, input);
    route_filters.request.apply_to_request(request, input);
    // The target of a CONNECT is not a path, and both functions leave it unchanged.
    match expanded.as_deref().unwrap_or(&route_filters.rewrite) {
        rewrite if !rewrite.changes_path() => {}
        rewrite if rules.config.raw_paths => rewrite.apply(request),
        rewrite => rewrite.apply_normalized(request, original_path).map_err(ProxyError::BadRequest)?,
    }
    if let Some(query) = query {
        request.set_path(&[request.path(), &query].concat());
    }
    Ok(values)
}

/// Prepares a request for the targets of an upstream pool: restores the path as the client sent it, if `original_path`
/// is given, and applies the pool's `Host` override. Call it only after all decisions that depend on the path or the
/// host, such as routing.
#[inline(always)]
pub(crate) fn address_to_pool(pool: &PoolSettings, original_path: Option<&OriginalPath>, request: &mut Head) {
    if let Some(original) = original_path {
        original.restore(request);
    }
    if let Some(host) = pool.host().filter(|_| request.method() != b"CONNECT") {
        headers::set_host(request, host);
    }
}

/// Rejects a body whose declared length exceeds `max` bytes; 0 = no limit.
fn check_body_size(body: Framing, max: u64) -> Result<(), ProxyError> {
    match body {
        Framing::Length(length) if max != 0 && length > max => Err(ProxyError::BodyTooLarge),
        Framing::Length(_) | Framing::Chunked | Framing::UntilClose => Ok(()),
    }
}

/// Applies the IP allow and deny lists of a route's policy.
#[inline(always)]
fn check_address(rules: Rules<'_>, client_info: &ClientInfo, route: Option<usize>) -> Result<(), ProxyError> {
    let is_allowed = rules.policies.of(route).address_rules.iter().all(|list| list.allows(client_info.ip));
    if is_allowed || rules.skips_route_address_rules { Ok(()) } else { Err(ProxyError::AddressDenied) }
}

/// Hashes the configured part of the request, for consistent hashing and sticky sessions.
pub(crate) fn compute_hash_key(on: &HashOn, client_info: &ClientInfo, request: &Head) -> Option<u64> {
    match on {
        HashOn::ClientIp => client_info.client_address().map(hash_key::hash_client_ip),
        HashOn::Header(name) => request.get_all_named(name.as_bytes()).next().map(hash_key::hash),
        HashOn::Cookie(name) => request.cookies(name).next().map(hash_key::hash),
        HashOn::Path => Some(hash_key::hash(request.path_bytes())),
    }
}

/// Removes the `Expect` and `Trailer` headers, which no longer apply to a request whose body has been buffered.
pub(crate) fn remove_streaming_headers(request: &mut Head) {
    request
        .retain(|header| header.kind != KnownHeader::Expect && !header.name.eq_ignore_ascii_case(b"trailer"));
}

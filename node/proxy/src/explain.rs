//! Explains how an app handles one request, without opening a socket.
//!
//! This runs the pure phases of the request pipeline (`rules::phases`) on the compiled routes and policies.
//! Phases that need a client, a credential or shared state are assumed to allow the request: authentication, rate
//! limits, filters and layers. The headers that they set are shown with placeholders.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader, MalformedHead},
};
use flotilla_net::{ip_rules::Networks, metrics::LocalCounter};
use flotilla_oidc::Endpoint;
use flotilla_rules::{
    connection_info::TlsSession,
    cors,
    direct_response::{HttpsRedirect, LocalResponse},
    error::ProxyError,
    error_page,
    fixed_response::FixedResponse,
    headers::{self, ClientInfo, RequestOptions, is_grpc, max_head_bytes},
    model::{Action, App, AppSettings, PortSettings, Protocol, RouteSettings},
    rewrite::TemplateInput,
    route::{DEFAULT_POOL, PathForm, RouteRequest, Router, Split},
    virtual_hosts::{HostClaim, HostClaims, PathError},
};
use flotilla_spec::{HashOn, Match, Route, TlsVersion};
use http::Uri;

use crate::{
    auth::PathPrefixes,
    file_server::FilePath,
    phases::{self, RouteAction, RouteMatch, Rules},
    policy::{Policies, PolicyState, access::AccessRules},
    port::{HostRouter, PortBinding},
};

mod session;

/// A hypothetical HTTP request for which the proxy's routing decisions are to be explained.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    /// An `http` or `https` URL, whose path is used as written, or `tcp://HOST:PORT` or `udp://HOST:PORT` for a session.
    pub url: String,
    /// The headers of the request to explain, as name and value pairs.
    pub headers: Vec<(String, String)>,
    /// The client IP address of the simulated request; `None` skips the IP allow and deny lists.
    pub client: Option<IpAddr>,
}

/// The routing decisions that the proxy would make for a request, up to the point where it is forwarded or the proxy
/// responds itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The proxy port that would receive the hypothetical request whose routing is being explained.
    pub port: u16,
    /// The request path that routes and policies are evaluated against; empty for a session.
    pub path: String,
    /// The routes that were tried and did not match the request, in order.
    pub skipped: Vec<SkippedRoute>,
    /// The route that matches the request; `None` if no route matches, or the request ends before routing.
    pub route: Option<MatchedRoute>,
    pub outcome: Outcome,
}

/// A route that was skipped while explaining a hypothetical request's routing, because it does not match that request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedRoute {
    pub name: String,
    /// The conditions of the skipped route that the request does not meet: `scheme`, `host`, `path`, `methods`,
    /// `headers`, `query` or `expr`. Empty for a route with `fall_through` that would match if its file exists.
    pub unmet: Vec<&'static str>,
}

/// The route that matches the request, with its index in [`App::routes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchedRoute {
    pub index: usize,
    pub name: String,
}

/// The outcome of a simulated request: it is forwarded upstream, or the proxy responds itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request is forwarded to an upstream pool, or to one of several pools in a weighted traffic split.
    Forwarded(Vec<PoolRequest>),
    /// The proxy responds to the request itself instead of forwarding it. `head` holds the response headers in HTTP/1.1
    /// format. A rejected session has the status 0, and the reason in `body`.
    Response { status: u16, head: String, body: String },
}

/// A simulated request as it would be forwarded to the targets of one upstream pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolRequest {
    pub pool: String,
    /// The upstream pool's weight in a traffic split; `None` if the route has no split.
    pub weight: Option<u32>,
    /// The request line and headers that would be sent upstream for a simulated request, in HTTP/1.1 format.
    pub head: String,
}

/// Why the proxy's routing decisions for a hypothetical request cannot be explained.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    #[error("invalid request: {0}")]
    Request(String),
    #[error("the app has no {0} port")]
    NoPort(&'static str),
    #[error("the app does not serve `{request}`; its hosts are {hosts}")]
    OtherHost { request: String, hosts: String },
    #[error("invalid configuration: {0}")]
    Config(String),
}

/// The placeholder client address, from a documentation range (RFC 5737), for a simulated request that specifies none.
const EXAMPLE_CLIENT: [u8; 4] = [192, 0, 2, 1];

/// A simulated request as it passes through the phases of the proxy's request pipeline.
struct Simulation<'a> {
    rules: Rules<'a>,
    routes: &'a [RouteSettings],
    port: &'a PortSettings,
    client_info: ClientInfo,
    head: Head,
    /// The request's `Origin` as the client sent it.
    origin: Option<Vec<u8>>,
    matched: RouteMatch,
    /// The request path that routes are matched against.
    path: String,
    skipped: Vec<SkippedRoute>,
}

/// Simulates a request, and returns the routing decisions that the proxy would make.
pub fn explain(app: &App, request: &Request) -> Result<Explanation, ExplainError> {
    simulate(&AppSettings::new(app.clone()), request)
}

fn simulate(config: &AppSettings, request: &Request) -> Result<Explanation, ExplainError> {
    if let Some(explanation) = session::simulate(config, request) {
        return explanation;
    }
    let (text, is_secure, number) = serialize(request)?;
    // A load balancer may listen on another port than the nodes.
    let ports = || {
        config.ports.iter().filter(|port| port.protocol == Protocol::Http && port.tls.is_some() == is_secure)
    };
    let port = ports().find(|port| port.listen.port == number).or_else(|| ports().next());
    let port = port.ok_or(ExplainError::NoPort(if is_secure { "HTTPS" } else { "plain HTTP" }))?;
    let before_app = |path: &str, response: FixedResponse| Explanation {
        port: port.listen.port,
        path: path.to_owned(),
        skipped: Vec::new(),
        route: None,
        outcome: response_outcome(&response.to_local()),
    };
    let mut head = match parse_head(config, &text)? {
        Ok(head) => head,
        Err(too_large) => return Ok(before_app("", FixedResponse::for_malformed_head(too_large))),
    };
    if let Err(error) = check_host(config, port, &head)? {
        return Ok(before_app(head.path(), FixedResponse::for_path(error)));
    }
    let router = Router::for_app(config).map_err(|error| ExplainError::Config(error.to_string()))?;
    let (policies, _) = Policies::compile(config, &PolicyState::default(), None, &Arc::default(), None)
        .map_err(ExplainError::Config)?;
    let access_rules = request.client.and_then(|_| AccessRules::compile(config, &mut None, &Arc::default()));
    let redirect = HttpsRedirect::of(port, config);
    let rules = Rules {
        config,
        router: &router,
        policies: &policies,
        access_rules: access_rules.as_deref(),
        redirect: redirect.as_ref(),
        client_ip_header: port.listen.client_ip_header.as_deref(),
        skips_route_address_rules: request.client.is_none(),
        has_other_login: false,
    };
    let client = SocketAddr::new(request.client.unwrap_or(EXAMPLE_CLIENT.into()), 0);
    let mut client_info = ClientInfo::new(client, port.listen.port, is_secure);
    client_info.tls = is_secure.then_some(TlsVersion::V13);
    client_info.apply_forwarded_headers(
        &head,
        request.client.and(Some(&Networks::new(port.listen.forwarders()))),
        rules.client_ip_header,
    );
    let claims: Vec<_> = config.ports.iter().map(|port| HostClaims::of(config, port)).collect();
    phases::check_forwarded_host(config, &claims, &mut head);
    let mut simulation = Simulation {
        rules,
        routes: &config.routes,
        port,
        client_info,
        path: head.path().to_owned(),
        head,
        origin: None,
        matched: RouteMatch::default(),
        skipped: Vec::new(),
    };
    let outcome = simulation.run().map_or_else(|error| simulation.local_response(&error), Outcome::Forwarded);
    let Simulation { path, skipped, matched, .. } = simulation;
    let route = matched.route.map(|index| MatchedRoute { index, name: router.name(index).to_owned() });
    Ok(Explanation { port: port.listen.port, path, skipped, route, outcome })
}

/// Returns the request's head as HTTP/1.1 text, whether its URL is `https`, and the URL's port.
fn serialize(request: &Request) -> Result<(String, bool, u16), ExplainError> {
    let invalid_url = || ExplainError::Request(format!("`{}` is not an http or https URL", request.url));
    let (scheme, rest) = request.url.split_once("://").ok_or_else(invalid_url)?;
    let rest = rest.split('#').next().unwrap_or_default();
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (is_secure, default_port) = match &*scheme.to_ascii_lowercase() {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return Err(invalid_url()),
    };
    let port = authority.parse::<Uri>().map_err(|_| invalid_url())?.port_u16().unwrap_or(default_port);
    let slash = if target.starts_with('/') { "" } else { "/" };
    let mut lines = vec![format!("{} {slash}{target} HTTP/1.1", request.method)];
    if !request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        lines.push(format!("Host: {authority}"));
    }
    lines.extend(request.headers.iter().map(|(name, value)| format!("{name}: {value}")));
    Ok((lines.join("\r\n") + "\r\n\r\n", is_secure, port))
}

/// Parses an HTTP request head. If the head exceeds one of the app's size limits, the inner `Result` is an error that
/// names the limit.
fn parse_head(config: &AppSettings, text: &str) -> Result<Result<Head, MalformedHead>, ExplainError> {
    use MalformedHead::{HeadTooLarge, RequestLineTooLong, TooManyHeaders};
    let (mut head, limits) = (Head::default(), &config.limits);
    match head.parse_request(text.as_bytes(), max_head_bytes(limits)) {
        Ok(Some(length)) if length == text.len() => Ok(headers::check_size(&head, limits).map(|()| head)),
        Err(limit @ (HeadTooLarge | RequestLineTooLong | TooManyHeaders)) => Ok(Err(limit)),
        Ok(_) | Err(_) => {
            Err(ExplainError::Request("the method, the path or a header is not valid HTTP".to_owned()))
        }
    }
}

/// Checks that the app serves the request's host and path on this port, and returns an error if it does not.
fn check_host(app: &App, port: &PortSettings, head: &Head) -> Result<Result<(), PathError>, ExplainError> {
    let claims = HostClaims::of(app, port);
    // Which domains the app has is not part of its spec.
    if claims.is_catch_all_if_exclusive || port.domains.is_some() || claims.names.contains(&HostClaim::Any) {
        return Ok(Ok(()));
    }
    let mut table = HostRouter::new(port.address(), Arc::default());
    let binding = Arc::new(PortBinding::new(&app.app));
    claims.names.iter().for_each(|claim| table.set(claim, Some(Arc::clone(&binding))));
    let host = headers::host_of(head);
    match table.find_for_request(host, head.path()) {
        Ok(None) => Err(ExplainError::OtherHost {
            request: format!("{host}{}", head.path()),
            hosts: port.listen.hosts.join(", "),
        }),
        found => Ok(found.map(drop)),
    }
}

impl Simulation<'_> {
    fn run(&mut self) -> Result<Vec<PoolRequest>, ProxyError> {
        let Simulation { rules, port, ref client_info, ref mut head, ref mut matched, .. } = *self;
        head.remove_connection_options();
        self.origin = cors::origin(head).map(<[u8]>::to_vec);
        let parsed = phases::validate(rules, head, true).map_err(ProxyError::BadRequest)?;
        phases::check_before_routing(rules, client_info, head, parsed.body)?;
        phases::replace_untrusted_headers(rules, client_info, None, head);
        let (sent, failures) = (head.path().to_owned(), LocalCounter::new(metrics::Counter::noop()));
        // The files are on the nodes, so this shows where a request without one goes.
        matched.missed_before = usize::MAX;
        let action = phases::route(rules, client_info, head, &parsed, &failures, matched);
        head.path().clone_into(&mut self.path);
        // A preflight request is routed with the method that it names.
        let is_answered = matched.is_preflight && rules.policies.of(matched.route).cors.is_some();
        let method = cors::preflight_method(head).filter(|_| is_answered).unwrap_or(parsed.method);
        let input = RouteRequest::new(head, &method, client_info, &failures);
        let input = if rules.config.raw_paths { input } else { input.with_sent_path(&sent) };
        self.skipped =
            skipped_routes(rules.config, &self.routes[..matched.route.unwrap_or(self.routes.len())], &input);
        let action = action?;
        let route = matched.route.map(|index| &self.routes[index]);
        explain_login(rules.config, route, head)?;
        let tls = port.tls.as_ref().map(|_| TlsSession {
            alpn: None,
            version: client_info.tls,
            cipher: None,
            name: Some(headers::without_port(headers::host_of(head)).to_owned()),
            peer_certificate: None,
        });
        let values = TemplateInput {
            request_id: b"{request_id}",
            tls: tls.as_ref(),
            ..TemplateInput::new(client_info)
        };
        let pools = match (action, route.map(|route| &route.action)) {
            (RouteAction::Respond(response), _) => {
                let values = TemplateInput { original_path: matched.original_path.as_deref(), ..values };
                let direct = rules.router.response_with_templates(matched.route);
                return Err(direct.map_or(response, |direct| direct.response_for(head, values)));
            }
            (RouteAction::Split(split), Some(Action::Split(config))) => {
                let pinned = pinned_pool(rules, split, client_info, head);
                let pools = config.pools.iter().filter(|(pool, weight)| {
                    *weight > 0 && pinned.is_none_or(|pinned| pinned == pool.as_str())
                });
                pools.map(|(pool, weight)| (pool.as_str(), Some(*weight))).collect()
            }
            (RouteAction::Files(_, site), _) => {
                if let Some(filters) = matched.route.and_then(|route| rules.router.route_filters(route)) {
                    phases::rewrite(rules, filters, values, head, &mut matched.original_path)?;
                }
                return Err(explain_file(&site.spec, head));
            }
            (_, Some(Action::Pool(pool))) => vec![(pool.as_str(), None)],
            (
                _,
                Some(Action::Split(_) | Action::Respond(_) | Action::Redirect(_) | Action::Files(_)) | None,
            ) => {
                vec![(DEFAULT_POOL, None)]
            }
        };
        let policy = rules.policies.of(matched.route);
        let is_buffered = policy.buffers_requests
            && parsed.body != Framing::Length(0)
            && (policy.drops_body || !is_grpc(head));
        let options =
            RequestOptions { upgrade: headers::is_upgrade(head), body: parsed.body, default_host: "" };
        phases::restrict_to_routed_host(rules.config, client_info, head);
        phases::add_hop(head, parsed.is_from_proxy, options)?;
        if is_buffered {
            phases::remove_streaming_headers(head);
            if policy.drops_body {
                head.retain(|header| header.kind != KnownHeader::TransferEncoding);
                head.set_content_length(0);
            } else if parsed.body == Framing::Chunked {
                head.retain(|header| header.kind != KnownHeader::TransferEncoding);
                head.add("Content-Length", &[b"{length}"]);
            }
        }
        if let Some(route_filters) = matched.route.and_then(|route| rules.router.route_filters(route)) {
            phases::rewrite(rules, route_filters, values, head, &mut matched.original_path)?;
        }
        Ok(pools.into_iter().map(|(pool, weight)| self.pool_request(pool, weight)).collect())
    }

    fn pool_request(&self, pool: &str, weight: Option<u32>) -> PoolRequest {
        let (mut head, config) = (self.head.clone(), &self.rules.config.pools[pool]);
        phases::address_to_pool(config, self.matched.original_path.as_deref(), &mut head);
        if config.sends_target_host() {
            headers::set_host(&mut head, "{target}");
        }
        let mut text = Vec::new();
        head.write_request_line(&mut text);
        head.write_headers(&mut text);
        PoolRequest { pool: pool.to_owned(), weight, head: String::from_utf8_lossy(&text).into_owned() }
    }

    fn local_response(&self, error: &ProxyError) -> Outcome {
        if let ProxyError::Closed(_) = error {
            return response_outcome(&LocalResponse { header_lines: Vec::new(), ..error.to_response() });
        }
        let page = error_page::for_proxy_error(
            &self.rules.policies.of(self.matched.route).error_pages,
            error,
            &self.head,
        );
        let mut response = page.unwrap_or_else(|| error.to_response());
        let cors = self.rules.policies.of(self.matched.route).cors.as_ref();
        if let Some(cors) = cors.filter(|_| !self.matched.is_preflight) {
            cors.apply_to_local(self.origin.as_deref(), &mut response);
        }
        response.add_host_headers(&self.rules.config.host_headers, &self.client_info);
        response_outcome(&response)
    }
}

/// Names the file, without looking at a disk.
fn explain_file(files: &flotilla_spec::Files, head: &Head) -> ProxyError {
    let (status, text) = match FilePath::parse(head.path()) {
        _ if files.internal => (404, "the route is internal".to_owned()),
        _ if !matches!(head.method(), b"GET" | b"HEAD") => (405, "files are only read".to_owned()),
        Some(path) => {
            let file = std::path::Path::new(files.root.as_deref().unwrap_or("bundle:")).join(path.relative);
            (200, format!("{}, if it exists", std::path::PathBuf::from_iter(&file).display()))
        }
        None => (404, "no file may have this path".to_owned()),
    };
    ProxyError::from_response(LocalResponse { status, header_lines: Vec::new(), body: (text + "\n").into() })
}

/// Ends a request for an endpoint of a login, and otherwise shows the headers that a login or forward auth sets.
fn explain_login(
    config: &AppSettings,
    route: Option<&RouteSettings>,
    head: &mut Head,
) -> Result<(), ProxyError> {
    let prefixes = PathPrefixes::of(&config.ports);
    let base = prefixes.base(headers::host_name(head), head.path());
    for oidc in config.access_configs().filter_map(|access| access.oidc.as_ref()) {
        if let Some(endpoint) = Endpoint::at(&oidc.client.spec.path, base, head.path()) {
            let status = match endpoint {
                Endpoint::Callback if !head.query().contains("state=") => 400,
                Endpoint::BackChannelLogout if head.method() != b"POST" => 405,
                Endpoint::BackChannelLogout => 200,
                Endpoint::Login | Endpoint::Callback | Endpoint::Logout => 303,
            };
            let body = "the proxy serves this endpoint of the login itself\n".into();
            return Err(ProxyError::from_response(LocalResponse::plain_text(status, None, body)));
        }
    }
    for access in config.access_on(route) {
        let of_login =
            access.oidc.iter().flat_map(|oidc| &oidc.headers).map(|(name, value)| (name, &**value));
        let copied =
            access.spec.forward.iter().flat_map(|forward| &forward.copy).map(|name| (name, "{forward_auth}"));
        for (name, value) in of_login.chain(copied) {
            head.remove(name.as_bytes());
            head.add(name, &[value.as_bytes()]);
        }
    }
    if config.access_configs().any(|access| access.oidc.is_some()) {
        headers::remove_login_cookies(head);
    }
    Ok(())
}

/// Returns the name of the upstream pool to which a sticky traffic split pins the request; `None` if the request
/// attribute that the split hashes is not known.
fn pinned_pool<'a>(
    rules: Rules<'a>,
    split: &Split,
    client_info: &ClientInfo,
    head: &Head,
) -> Option<&'a str> {
    // The address rules are skipped if the client's address is a placeholder.
    let on = split
        .sticky
        .as_ref()
        .filter(|on| !(matches!(on, HashOn::ClientIp) && rules.skips_route_address_rules))?;
    let key = phases::compute_hash_key(on, client_info, head)?;
    let pool = split.pool_in_cookie(head).unwrap_or_else(|| split.choose(Some(key), 0));
    rules.config.pools.keys().nth(pool).map(String::as_str)
}

fn response_outcome(response: &LocalResponse) -> Outcome {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    Outcome::Response {
        status: response.status,
        head: text(&response.header_lines),
        body: text(&response.body),
    }
}

/// Returns the conditions that the request fails for each of the routes. To find those, each condition is compiled and
/// evaluated on its own.
fn skipped_routes(
    config: &AppSettings,
    routes: &[RouteSettings],
    request: &RouteRequest<'_>,
) -> Vec<SkippedRoute> {
    let any = || RouteSettings::catch_all("");
    let matching = |matches| RouteSettings { spec: Route { matches, ..Route::default() }, ..any() };
    let form = if config.raw_paths { PathForm::Raw } else { PathForm::Normalized };
    let is_met = |route: RouteSettings| {
        let router = Router::new(&[route], &[DEFAULT_POOL.to_owned()], form, &[]);
        router.is_ok_and(|router| router.route(request).is_some_and(|route| route.index.is_some()))
    };
    let explain_route = |route: &RouteSettings| {
        let RouteSettings { spec: Route { name, matches, .. }, paths, headers, query, .. } = route.clone();
        let conditions = [
            ("scheme", matching(Match { scheme: matches.scheme, ..Match::default() })),
            ("host", matching(Match { host: matches.host, ..Match::default() })),
            ("path", RouteSettings { paths, ..any() }),
            ("methods", matching(Match { methods: matches.methods, ..Match::default() })),
            ("headers", RouteSettings { headers, ..any() }),
            ("query", RouteSettings { query, ..any() }),
            ("expr", matching(Match { expr: matches.expr, ..Match::default() })),
        ];
        let unmet =
            conditions.into_iter().filter_map(|(condition, route)| (!is_met(route)).then_some(condition));
        SkippedRoute { name, unmet: unmet.collect() }
    };
    routes.iter().map(explain_route).collect()
}

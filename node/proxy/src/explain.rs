//! Explains how an app handles one request, without opening a socket.
//!
//! This calls the functions of the request pipeline (`http::forward`) in the same order. Phases that need a client, a
//! credential or shared state are assumed to allow the request: authentication, rate limits, filters and layers.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader},
};
use http::{Method, Uri};

use crate::{
    config::{
        AccessConfig, AppConfig, PoolConfig, PortConfig, Protocol, RouteConfig, RoutePolicy, RouteTo,
        TlsVersion,
    },
    generation::policy::{filter_indexes, foreign_auth_headers},
    http::{
        cors::{self, Cors},
        direct_response::Redirect,
        error::ProxyError,
        error_page,
        headers::{self, BadRequest, ClientInfo, RequestOptions},
        path::{self, OriginalPath},
        rewrite::TemplateInput,
        route::{DEFAULT_POOL, PathConsumers, PathForm, RouteDestination, RouteRequest, Router, SafePath},
    },
    metrics::LocalCounter,
    net::ip_rules::{IpAccessList, Networks},
    port::{AmbiguousPath, HostClaim, HostClaims, HostTable, PortBinding, connection_info::TlsSession},
};

/// A hypothetical HTTP request for which the proxy's routing decisions are to be explained.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    /// The `http` or `https` URL of the request to explain. Its path is used as written, without normalisation.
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
    /// The request path that routes and policies are evaluated against.
    pub path: String,
    /// The routes that were tried and did not match the request, in order.
    pub skipped: Vec<SkippedRoute>,
    /// The matching route; `None` if there is none, or the request ends before routing.
    pub route: Option<MatchedRoute>,
    pub outcome: Outcome,
}

/// A route that was skipped while explaining a hypothetical request's routing, because it does not match that request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedRoute {
    pub name: String,
    /// The conditions that the request does not meet: `host`, `path`, `methods`, `headers`, `query` or `expr`.
    pub unmet: Vec<&'static str>,
}

/// The route that matches the request, with its index in [`AppConfig::routes`].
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
    /// format.
    Response { status: u16, head: String, body: String },
}

/// A simulated request as it would be forwarded to the targets of one upstream pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolRequest {
    pub pool: String,
    /// The upstream pool's weight in a traffic split; `None` if the route has no split.
    pub weight: Option<u32>,
    /// The request line and the headers in HTTP/1.1 format.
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

/// The state of a simulated request as it passes through the phases of the proxy's request pipeline.
struct Pipeline<'a> {
    config: &'a AppConfig,
    router: &'a Router,
    head: Head,
    client: Option<IpAddr>,
    client_info: ClientInfo,
    original_path: Option<Box<OriginalPath>>,
    /// The request path that routes are matched against.
    path: String,
    skipped: Vec<SkippedRoute>,
    route: Option<usize>,
}

/// Simulates a request against an app's configuration, and returns the routing decisions that the proxy would make.
pub fn explain(config: &AppConfig, request: &Request) -> Result<Explanation, ExplainError> {
    let (head, is_secure, number) = parse_request(request, config.limits.max_header_bytes)?;
    // A load balancer may listen on another port than the nodes.
    let ports = || {
        config.ports.iter().filter(|port| port.protocol == Protocol::Http && port.tls.is_some() == is_secure)
    };
    let port = ports().find(|port| port.port == number).or_else(|| ports().next());
    let port = port.ok_or(ExplainError::NoPort(if is_secure { "HTTPS" } else { "plain HTTP" }))?;
    let router = Router::for_app(config).map_err(|error| ExplainError::Config(error.to_string()))?;
    let client = SocketAddr::new(request.client.unwrap_or(EXAMPLE_CLIENT.into()), 0);
    let is_claimed = check_host(config, port, &head)?;
    let mut pipeline = Pipeline {
        config,
        router: &router,
        path: head.path().to_owned(),
        head,
        client: request.client,
        client_info: ClientInfo::new(client, port.port, is_secure),
        original_path: None,
        skipped: Vec::new(),
        route: None,
    };
    let result = is_claimed
        .map_err(|AmbiguousPath| ProxyError::BadRequest(BadRequest::AmbiguousPath))
        .and_then(|()| pipeline.run(port));
    let outcome = result.map_or_else(|error| pipeline.local_response(&error), Outcome::Forwarded);
    let route = pipeline.route.map(|index| MatchedRoute { index, name: router.name(index).to_owned() });
    Ok(Explanation { port: port.port, path: pipeline.path, skipped: pipeline.skipped, route, outcome })
}

/// Returns the request's head, whether its URL is `https`, and the URL's port.
fn parse_request(request: &Request, bytes_max: usize) -> Result<(Head, bool, u16), ExplainError> {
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
    let text = lines.join("\r\n") + "\r\n\r\n";
    if bytes_max != 0 && text.len() > bytes_max {
        return Err(ExplainError::Request(
            "its head exceeds `limits.max_header_size`, so it gets a 431".to_owned(),
        ));
    }
    let mut head = Head::default();
    match head.parse_request(text.as_bytes(), usize::MAX) {
        Ok(Some(length)) if length == text.len() => Ok((head, is_secure, port)),
        Ok(_) | Err(_) => {
            Err(ExplainError::Request("the method, the path or a header is not valid HTTP".to_owned()))
        }
    }
}

/// Fails if the app does not serve the request's host and path on this port.
fn check_host(
    config: &AppConfig,
    port: &PortConfig,
    head: &Head,
) -> Result<Result<(), AmbiguousPath>, ExplainError> {
    let claims = HostClaims::of(config, port);
    if claims.is_catch_all_if_exclusive || claims.names.contains(&HostClaim::Any) {
        return Ok(Ok(()));
    }
    let (mut table, binding) = (HostTable::default(), Arc::new(PortBinding::new(&config.app)));
    claims.names.iter().for_each(|claim| table.insert(claim, &binding));
    let host = headers::host_of(head);
    match table.find_for_request(host, head.path()) {
        Ok(None) => Err(ExplainError::OtherHost {
            request: format!("{host}{}", head.path()),
            hosts: port.hosts.join(", "),
        }),
        found => Ok(found.map(drop)),
    }
}

impl<'a> Pipeline<'a> {
    fn run(&mut self, port: &PortConfig) -> Result<Vec<PoolRequest>, ProxyError> {
        let trusted = Networks::new(&port.trusted_proxies);
        self.client_info.apply_forwarded_headers(&self.head, self.client.and(Some(&trusted)));
        self.head.remove_connection_options();
        let method =
            Method::from_bytes(self.head.method()).map_err(|_| ProxyError::BadRequest(BadRequest::Method))?;
        let body = headers::check_request(&self.head, &method).map_err(ProxyError::BadRequest)?;
        if let Some(https_port) = port.redirect_https.filter(|_| !self.client_info.is_secure()) {
            self.check_address()?;
            let redirect = Redirect::to_https(https_port).response_for(&self.head, None, &self.client_info);
            return Err(
                redirect.map_or(ProxyError::BadRequest(BadRequest::MissingHost), ProxyError::from_response)
            );
        }
        self.head.remove_reserved_aliases();
        let is_encoded = !self.config.raw_paths && !path::is_plain(self.head.path());
        if is_encoded {
            self.original_path = OriginalPath::normalize(&mut self.head);
            self.head.path().clone_into(&mut self.path);
        }
        let destination = self.match_route(&method, is_encoded);
        self.check_address()?;
        let pools = destination?;
        let max = self
            .policy()
            .and_then(|policy| policy.max_body_bytes)
            .unwrap_or(self.config.limits.max_body_bytes);
        if max != 0 && matches!(body, Framing::Length(length) if length > max) {
            return Err(ProxyError::BodyTooLarge);
        }
        let verifies_clients =
            self.config.ports.iter().filter_map(|port| port.tls.as_ref()).any(|tls| tls.client_ca.is_some());
        if verifies_clients || !self.client_info.is_peer_trusted() {
            self.head.retain(|header| header.kind != KnownHeader::ClientCert);
        }
        if let Some(response) = headers::loop_detection::decrement_max_forwards(&mut self.head) {
            return Err(ProxyError::LocalResponse(response));
        }
        self.rewrite(body, port)?;
        Ok(pools.into_iter().map(|(pool, weight)| self.pool_request(pool, weight)).collect())
    }

    /// Returns the pools of the matching route, with their weights if it is a split.
    fn match_route(
        &mut self,
        method: &Method,
        is_encoded: bool,
    ) -> Result<Vec<(String, Option<u32>)>, ProxyError> {
        let (config, router, failures) =
            (self.config, self.router, LocalCounter::new(metrics::Counter::noop()));
        let sent = self.original_path.as_ref().map_or(self.head.path(), |original| &original.sent).to_owned();
        let input = RouteRequest::new(&self.head, method, &self.client_info, &failures);
        let input = if is_encoded { input.with_sent_path(&sent) } else { input };
        if let Some(method) = cors::preflight_method(&self.head) {
            let input = RouteRequest { method: &method, ..input };
            self.route = router.route(&input).and_then(|route| route.index);
            if let Some(cors) = self.cors() {
                self.skipped = skipped_routes(config, self.route, &input);
                return Err(ProxyError::from_response(cors.preflight(&self.head, &method)));
            }
        }
        let route = router.route(&input);
        self.route = route.and_then(|route| route.index);
        self.skipped = skipped_routes(config, self.route, &input);
        let mut route = route.ok_or(ProxyError::NoRoute)?;
        if is_encoded {
            let safe_path;
            (route, safe_path) = router
                .check_ambiguity(&input, &sent, route, self.path_consumers())
                .map_err(ProxyError::BadRequest)?;
            self.route = route.index;
            self.original_path.take_if(|_| safe_path == SafePath::Normalized);
        }
        if let RouteDestination::DirectResponse(direct) = route.destination {
            let sent = self.original_path.as_ref().map(|original| original.sent.as_str());
            let response = direct.response_for(&self.head, sent, &self.client_info);
            return Err(
                response.map_or(ProxyError::BadRequest(BadRequest::MissingHost), ProxyError::LocalResponse)
            );
        }
        Ok(match self.route.map(|index| &config.routes[index].to) {
            Some(RouteTo::Split(split)) => {
                split.pools.iter().map(|(pool, weight)| (pool.clone(), Some(*weight))).collect()
            }
            Some(RouteTo::Pool(pool)) => vec![(pool.clone(), None)],
            Some(RouteTo::Respond(_) | RouteTo::Redirect(_)) | None => vec![(DEFAULT_POOL.to_owned(), None)],
        })
    }

    fn rewrite(&mut self, body: Framing, port: &PortConfig) -> Result<(), ProxyError> {
        let overrides: Vec<_> =
            self.config.routes.iter().map(|route| (route.name.clone(), route.policy.clone())).collect();
        for name in foreign_auth_headers(self.config, &overrides, self.policy()) {
            self.head.remove(name.as_bytes());
        }
        let options = RequestOptions { upgrade: headers::is_upgrade(&self.head), body, default_host: "" };
        headers::sanitize_request(&mut self.head, &self.client_info, options);
        if let Some(filters) = self.route.and_then(|route| self.router.route_filters(route)) {
            let (name, version) =
                (headers::without_port(headers::host_of(&self.head)).to_owned(), Some(TlsVersion::V13));
            let tls = port.tls.as_ref().map(|_| TlsSession {
                alpn: None,
                version,
                cipher: None,
                name: Some(name),
                peer_certificate: None,
            });
            self.client_info.tls = tls.as_ref().and(version);
            let input = TemplateInput {
                request_id: b"{request_id}",
                tls: tls.as_ref(),
                ..TemplateInput::new(&self.client_info)
            };
            filters.request.apply_to_request(&mut self.head, input);
            if self.config.raw_paths {
                filters.rewrite.apply(&mut self.head);
            } else if !filters.rewrite.is_empty() {
                filters
                    .rewrite
                    .apply_normalized(&mut self.head, &mut self.original_path)
                    .map_err(ProxyError::BadRequest)?;
            }
        }
        self.original_path.iter().for_each(|original| original.restore(&mut self.head));
        Ok(())
    }

    fn pool_request(&self, pool: String, weight: Option<u32>) -> PoolRequest {
        let mut head = self.head.clone();
        let host = |pool: &'a PoolConfig| {
            if pool.sends_target_host { Some("{target}") } else { pool.host.as_deref() }
        };
        if let Some(host) = self.config.pools.get(&pool).and_then(host) {
            headers::set_host(&mut head, host);
        }
        let mut text = Vec::new();
        head.write_request_line(&mut text);
        head.write_headers(&mut text);
        PoolRequest { pool, weight, head: String::from_utf8_lossy(&text).into_owned() }
    }

    fn local_response(&self, error: &ProxyError) -> Outcome {
        let page = error_page::for_proxy_error(&self.config.error_pages, error, &self.head);
        let mut response = page.unwrap_or_else(|| error.to_response());
        if let Some(cors) = self.cors().filter(|_| cors::preflight_method(&self.head).is_none()) {
            cors.apply_to_local(cors::origin(&self.head), &mut response);
        }
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Outcome::Response {
            status: response.status,
            head: text(&response.header_lines),
            body: text(&response.body),
        }
    }

    fn cors(&self) -> Option<Cors> {
        let app = self.config.cors.as_ref();
        Cors::compile(self.policy().map_or(app, |policy| policy.cors.resolve(app))?).ok()
    }

    fn policy(&self) -> Option<&'a RoutePolicy> {
        self.config.routes[self.route?].policy.as_deref()
    }

    /// Returns the access settings that apply to the matched route.
    fn access(&self) -> impl Iterator<Item = &'a AccessConfig> {
        let inherited =
            Some(&self.config.access).filter(|_| self.policy().is_none_or(|policy| !policy.skips_app_access));
        inherited.into_iter().chain(self.policy().map(|policy| &policy.access))
    }

    fn check_address(&self) -> Result<(), ProxyError> {
        let mut rules = self.access().filter_map(|access| IpAccessList::new(&access.allow, &access.deny));
        let is_allowed = self.client.is_none() || rules.all(|rules| rules.allows(self.client_info.ip));
        if is_allowed { Ok(()) } else { Err(ProxyError::AddressDenied) }
    }

    fn path_consumers(&self) -> PathConsumers {
        let has_filters =
            !filter_indexes(self.config, self.policy().and_then(|policy| policy.filters.as_deref()))
                .is_empty();
        let has_service = self.access().any(|access| access.forward.is_some() || access.grpc.is_some());
        match has_filters || has_service || !self.config.layers.is_empty() {
            true => PathConsumers::External,
            false => PathConsumers::Routes,
        }
    }
}

/// Returns the routes that were tried before the matching one, or all routes if none matched, each with the conditions
/// that the request fails. Each condition is evaluated in a separate router.
fn skipped_routes(
    config: &AppConfig,
    matched: Option<usize>,
    request: &RouteRequest<'_>,
) -> Vec<SkippedRoute> {
    let any = || RouteConfig::hosts("", Vec::<String>::new(), DEFAULT_POOL);
    let form = if config.raw_paths { PathForm::Raw } else { PathForm::Normalized };
    let is_met = |route: RouteConfig| {
        let router = Router::compile(&[route], &[DEFAULT_POOL.to_owned()], form);
        router.is_ok_and(|router| router.route(request).is_some_and(|route| route.index.is_some()))
    };
    let explain_route = |route: &RouteConfig| {
        let RouteConfig { name, hosts, path, other_paths, methods, headers, query, expr, .. } = route.clone();
        let conditions = [
            ("host", RouteConfig { hosts, ..any() }),
            ("path", RouteConfig { path, other_paths, ..any() }),
            ("methods", RouteConfig { methods, ..any() }),
            ("headers", RouteConfig { headers, ..any() }),
            ("query", RouteConfig { query, ..any() }),
            ("expr", RouteConfig { expr, ..any() }),
        ];
        let unmet =
            conditions.into_iter().filter_map(|(condition, route)| (!is_met(route)).then_some(condition));
        SkippedRoute { name, unmet: unmet.collect() }
    };
    config.routes[..matched.unwrap_or(config.routes.len())].iter().map(explain_route).collect()
}

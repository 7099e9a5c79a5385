//! The compiled routes of one app, which select the pool for a request.
//!
//! Routes match the normalised path (see `path`), unless the app has raw paths. Pure.

use std::{collections::HashMap, time::Duration};

use http::Method;
use regex::bytes::Regex;

pub(crate) mod alternate_encodings;
mod ambiguity;
mod expression;
mod index_files;
mod matcher;
#[cfg(test)]
mod order_tests;
mod path_index;
mod pool_cookie;
pub mod response_edits;
mod split;

pub use crate::model::DEFAULT_POOL;
use crate::model::{Action, App, FileSource, PathMatch, RouteSettings};
use crate::{
    direct_response::DirectResponse,
    path,
    rewrite::{EditError, HeaderEdits, Rewrite, Template},
};
use alternate_encodings::Spellings;
pub use ambiguity::{PathConsumers, SafePath};
use flotilla_spec::RateKey;

use index_files::Protection;
pub use index_files::Substitution;
pub use matcher::RouteRequest;
pub(crate) use matcher::compile_pattern;
use matcher::{Matchers, Role, compile_route_pattern};
use path_index::RuleList;
pub use pool_cookie::PoolCookie;
pub use split::Split;

/// Maximum host length for routing, in bytes. A DNS name has at most 253 characters (RFC 1035 §2.3.4), so a longer host
/// matches no route that has a host condition.
pub const HOST_BYTES_MAX: usize = 255;

/// Routes, compiled against the pools of one generation.
///
/// Routes are indexed by host, and long lists also by path. The cost of a lookup therefore depends neither on the number
/// of hosts nor on the number of exact paths and prefixes.
#[derive(Debug)]
pub struct Router {
    /// The routing rules in file order. The per-host lookup tables hold indexes into this list.
    rules: Vec<Rule>,
    /// Indexes of the routing rules that match an exact host name, keyed by that name.
    exact: HashMap<Box<str>, RuleList>,
    /// Indexes of the routing rules with a leading wildcard host, keyed by suffix: `example.com` for `*.example.com`.
    by_suffix: HashMap<Box<str>, RuleList>,
    /// Indexes of the routing rules with a trailing wildcard host, keyed by prefix: `api` for `api.*`.
    by_prefix: HashMap<Box<str>, RuleList>,
    /// Indexes of the HTTP routes that have no host condition.
    any_host: RuleList,
    /// The index of the pool for requests that match no route, if there is one.
    default: Option<usize>,
    accepts_connect: bool,
    /// Whether the route of a request may depend on which files exist.
    pub depends_on_files: bool,
    /// Whether any of the app's routes has a match condition that may depend on the request path.
    depends_on_path: bool,
    /// Whether the app's rate limit counts requests separately for each route. If so, two routes with identical
    /// settings are still not interchangeable, because they count against different token buckets.
    has_per_route_rate_limit: bool,
}

/// The result of routing a request: its destination, and the route's timeout, path rewrite, header changes and mirror.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    /// The index of the route in file order. `None` if no route matched and the request goes to the pool `default`.
    pub index: Option<usize>,
    pub destination: RouteDestination<'a>,
    pub route_filters: Option<&'a RouteFilters>,
}

/// The destination of a request: a pool, or a direct response.
#[derive(Clone, Copy)]
pub enum RouteDestination<'a> {
    /// The route forwards the request to one upstream pool, identified by its index in the list given to
    /// [`Router::new`].
    Pool(usize),
    /// The route forwards the request to one of several upstream pools, chosen by weight.
    Split(&'a Split),
    /// The route responds itself, with a fixed response or a redirect, instead of forwarding the request upstream.
    DirectResponse(&'a DirectResponse),
    Files(&'a FileRule),
}

/// The timeout, path rewrite, header edits and mirror of a route. Most routes have none.
#[derive(Debug, Default)]
pub struct RouteFilters {
    pub timeout: Option<Duration>,
    pub rewrite: Rewrite,
    pub request: HeaderEdits,
    pub response: response_edits::ResponseEdits,
    pub mirror: Option<Mirror>,
    pub uses_request_id: bool,
    /// Whether the route has its own access control, limits or CORS policy. If so, the check for ambiguous request
    /// paths never treats this route as equivalent to another. A path is ambiguous if upstream servers could interpret
    /// it as belonging to a different route.
    has_security_policy: bool,
}

/// Why a route failed to compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    #[error("route `{route}`: unknown pool `{pool}`")]
    UnknownPool { route: String, pool: String },
    #[error("route `{route}`: at least one pool must have a non-zero weight")]
    NoWeight { route: String },
    #[error("route `{route}`: invalid host `{host}`: expected a host name, `*.NAME` or `NAME.*`")]
    Host { route: String, host: String },
    #[error("route `{route}`: `{method}` is not an HTTP method")]
    Method { route: String, method: String },
    #[error("route `{route}`: the path `{path}` does not start with `/`")]
    Path { route: String, path: String },
    #[error("route `{route}`: invalid regex `{pattern}`: {reason}")]
    Pattern { route: String, pattern: String, reason: String },
    #[error("route `{route}`: invalid expression: {reason}")]
    Expression { route: String, reason: String },
    #[error("route `{route}`: {error}")]
    Edit { route: String, error: EditError },
    #[error("route `{route}`: a CONNECT route must forward to a pool, and cannot have a path or a mirror")]
    Connect { route: String },
}

#[derive(Debug)]
struct Rule {
    name: Box<str>,
    /// The route's path conditions, of which the request path must match at least one; empty = any path.
    paths: Box<[PathCondition]>,
    methods: Vec<Method>,
    accepts_connect: bool,
    /// The route's own index if it may pass a request on, and otherwise `usize::MAX`; see [`RouteRequest::missed_before`].
    miss_index: usize,
    yields_to: Box<[usize]>,
    protection: Protection,
    /// The route's header, query and CEL conditions. Boxed, because most routes have none.
    matchers: Option<Box<Matchers>>,
    action: RuleAction,
    route_filters: Option<Box<RouteFilters>>,
}

#[derive(Debug)]
struct PathCondition {
    path: PathMatcher,
    /// Whether a route's configured path has percent-escapes. Such a path may also match a request path that has the
    /// decoded characters instead.
    has_escapes: bool,
    spellings: Spellings,
}

/// Whether routes are matched against the normalised request path, or against the raw path as the client sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathForm {
    Normalized,
    Raw,
}

#[derive(Debug)]
enum PathMatcher {
    Exact(Box<str>),
    Prefix(Box<str>),
    Regex(Box<Regex>),
}

#[derive(Debug)]
enum RuleAction {
    Pool(usize),
    Split(Box<Split>),
    DirectResponse(Box<DirectResponse>),
    Files(Box<FileRule>),
}

impl Router {
    /// `filters` names the WebAssembly filters of the routes that list none.
    pub fn new(
        routes: &[RouteSettings],
        pools: &[String],
        form: PathForm,
        filters: &[String],
    ) -> Result<Self, CompileError> {
        let pool = |name: &str| pools.iter().position(|pool| pool == name);
        let mut router = Self {
            rules: Vec::with_capacity(routes.len()),
            exact: HashMap::new(),
            by_suffix: HashMap::new(),
            by_prefix: HashMap::new(),
            any_host: RuleList::default(),
            default: pool(DEFAULT_POOL),
            accepts_connect: routes.iter().any(|route| route.spec.connect),
            depends_on_files: false,
            depends_on_path: routes
                .iter()
                .any(|route| !route.paths.is_empty() || route.spec.matches.expr.is_some()),
            has_per_route_rate_limit: false,
        };
        for (index, (route, role)) in routes.iter().zip(Role::of_each(routes, filters)).enumerate() {
            let mut rule = Rule::compile(route, role, filters, pool, form)?;
            if rule.file_rule().is_some_and(|files| files.spec.fall_through) {
                (rule.miss_index, router.depends_on_files) = (index, true);
            }
            if !rule.yields_to.is_empty() {
                rule.miss_index = index;
            }
            router.depends_on_files |= index_files::is_shadowed(routes, index);
            router.rules.push(rule);
            if route.spec.matches.host.is_empty() {
                router.any_host.push(index);
            }
            for host in &route.spec.matches.host {
                let lower = super::ip_host::normalize(host);
                let (name, list) = match (lower.strip_prefix("*."), lower.strip_suffix(".*")) {
                    (Some(suffix), _) => (without_trailing_dot(suffix), &mut router.by_suffix),
                    // `api.*` ends in a wildcard, so there is no trailing dot to remove.
                    (None, Some(prefix)) => (prefix, &mut router.by_prefix),
                    (None, None) => (without_trailing_dot(&lower), &mut router.exact),
                };
                if !is_host_name(name) {
                    return Err(CompileError::Host { route: route.spec.name.clone(), host: host.clone() });
                }
                list.entry(name.into()).or_default().push(index);
            }
        }
        let by_host = [&mut router.exact, &mut router.by_suffix, &mut router.by_prefix]
            .into_iter()
            .flat_map(HashMap::values_mut);
        by_host.chain([&mut router.any_host]).for_each(|list| list.index_paths(&router.rules));
        Ok(router)
    }

    /// Compiles routes without an app, for tests.
    pub fn compile(routes: &[RouteSettings], pools: &[String], form: PathForm) -> Result<Self, CompileError> {
        Self::new(routes, pools, form, &[])
    }

    /// Compiles the routes of an app. Pool indexes follow the order of `config.pools`.
    pub fn for_app(config @ App { routes, .. }: &App) -> Result<Self, CompileError> {
        let pools: Vec<String> = config.pools.keys().cloned().collect();
        let form = if config.raw_paths { PathForm::Raw } else { PathForm::Normalized };
        let is_limited_by_route = config.limits.rate.iter().any(|rate| rate.key == RateKey::Route);
        let enabled = config.filters.iter().filter(|filter| filter.spec.enabled);
        let filters = Vec::from_iter(enabled.map(|filter| filter.spec.name.clone()));
        let mut router = Self::new(routes, &pools, form, &filters)?;
        for (rule, route) in router.rules.iter_mut().zip(routes) {
            if let (RuleAction::Split(split), Action::Split(split_config)) = (&mut rule.action, &route.action)
            {
                split.keep_sticky_sessions(split_config, &config.pools);
            }
        }
        Ok(router.with_per_route_rate_limit(is_limited_by_route))
    }

    /// Sets whether the app's rate limit counts requests by route.
    pub(crate) fn with_per_route_rate_limit(self, has_per_route_rate_limit: bool) -> Self {
        Self { has_per_route_rate_limit, ..self }
    }

    /// Returns the name of the app's HTTP route at this index.
    #[inline]
    pub fn name(&self, route: usize) -> &str {
        &self.rules[route].name
    }

    /// The names of the routes, in file order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().map(|rule| &*rule.name)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether there is any route for CONNECT.
    #[inline]
    pub fn accepts_connect(&self) -> bool {
        self.accepts_connect
    }

    /// Returns the first route in configuration order that matches the request, else a route to the upstream pool named
    /// `default`, else `None` (a 404). A CONNECT request matches only routes that accept CONNECT.
    pub fn route(&self, request: &RouteRequest<'_>) -> Option<Route<'_>> {
        let mut first = self.first_rule(request);
        if self.rules.get(first).is_some_and(|rule| !rule.yields_to.is_empty()) {
            first = self.guard_behind(first, request);
        }
        match self.rules.get(first) {
            Some(rule) => Some(Route {
                index: Some(first),
                destination: match &rule.action {
                    RuleAction::Pool(pool) => RouteDestination::Pool(*pool),
                    RuleAction::Split(split) => RouteDestination::Split(split),
                    RuleAction::DirectResponse(reply) => RouteDestination::DirectResponse(reply),
                    RuleAction::Files(files) => RouteDestination::Files(files),
                },
                route_filters: rule.route_filters.as_deref(),
            }),
            None if request.is_connect() => None,
            None => {
                let destination = RouteDestination::Pool(self.default?);
                Some(Route { index: None, destination, route_filters: None })
            }
        }
    }

    #[inline]
    fn first_rule(&self, request: &RouteRequest<'_>) -> usize {
        let first = self.first_match(&self.any_host, usize::MAX, request);
        if self.any_host.len() < self.rules.len() { self.first_match_by_host(first, request) } else { first }
    }

    /// Returns the rule to which `first` yields the request, or else `first`.
    #[cold]
    fn guard_behind(&self, first: usize, request: &RouteRequest<'_>) -> usize {
        let mut next = first;
        while self.rules.get(next).is_some_and(|rule| !rule.yields_to.is_empty()) {
            next = self.first_rule(&RouteRequest { missed_before: next + 1, ..*request });
        }
        if self.rules[first].yields_to.contains(&next) { next } else { first }
    }

    /// Returns the timeout, path rewrite, header changes and mirror of the route at this index; `None` if it has none.
    #[inline]
    pub fn route_filters(&self, index: usize) -> Option<&RouteFilters> {
        self.rules.get(index)?.route_filters.as_deref()
    }

    /// Returns the direct response of a route if it has placeholders, which are complete only after authentication.
    #[inline]
    pub fn response_with_templates(&self, route: Option<usize>) -> Option<&DirectResponse> {
        self.direct_response(route?).filter(|response| response.has_templates())
    }

    #[inline]
    pub fn direct_response(&self, route: usize) -> Option<&DirectResponse> {
        let RuleAction::DirectResponse(response) = &self.rules.get(route)?.action else { return None };
        Some(response)
    }

    #[inline]
    pub fn file_rule(&self, route: Option<usize>) -> Option<&FileRule> {
        self.rules.get(route?)?.file_rule()
    }

    /// Returns the routes that serve files, with their indexes.
    pub fn file_rules(&self) -> impl Iterator<Item = (usize, &FileRule)> {
        self.rules.iter().enumerate().filter_map(|(index, rule)| Some((index, rule.file_rule()?)))
    }

    /// Returns the first internal route for a normalised path, with its index.
    pub fn internal_route(&self, path: &str) -> Option<usize> {
        let request = RouteRequest { path, method: &Method::GET, ..RouteRequest::from_server_name("") };
        let request = request.with_sent_path(path);
        self.rules.iter().position(|rule| {
            rule.file_rule().is_some_and(|files| files.spec.internal) && rule.matches(&request)
        })
    }

    /// Returns the index of the first routing rule that matches the request, applying [`Router::first_match`] to each
    /// rule list whose host condition matches.
    fn first_match_by_host(&self, mut first: usize, request: &RouteRequest<'_>) -> usize {
        let mut lower = [0; HOST_BYTES_MAX];
        let Some(host) = normalize_host(request.host_name(), &mut lower) else { return first };
        if let Some(list) = self.exact.get(host) {
            first = self.first_match(list, first, request);
        }
        if !(self.by_suffix.is_empty() && self.by_prefix.is_empty()) {
            for (dot, _) in host.match_indices('.').filter(|&(dot, _)| dot > 0) {
                let lists = [self.by_suffix.get(&host[dot + 1..]), self.by_prefix.get(&host[..dot])];
                for list in lists.into_iter().flatten() {
                    first = self.first_match(list, first, request);
                }
            }
        }
        first
    }

    /// Returns the index of the first routing rule in `list` that matches the request, if that index is below `before`;
    /// otherwise returns `before`.
    fn first_match(&self, list: &RuleList, before: usize, request: &RouteRequest<'_>) -> usize {
        list.first_match(&self.rules, before, request)
    }
}

impl Route<'_> {
    /// Returns the index of the route's upstream pool; `None` for a traffic split or a direct response.
    #[inline]
    pub fn pool(&self) -> Option<usize> {
        match self.destination {
            RouteDestination::Pool(pool) => Some(pool),
            RouteDestination::Split(_) | RouteDestination::DirectResponse(_) | RouteDestination::Files(_) => {
                None
            }
        }
    }
}

impl Rule {
    fn compile(
        route: &RouteSettings,
        role: Role,
        app_filters: &[String],
        pool: impl Fn(&str) -> Option<usize>,
        form: PathForm,
    ) -> Result<Self, CompileError> {
        let methods = route.spec.matches.methods.iter().map(|method| {
            method
                .parse()
                .map_err(|_| CompileError::Method { route: route.spec.name.clone(), method: method.clone() })
        });
        // Servers run the handler of GET for HEAD.
        let guards_get = matches!(role, Role::Guard | Role::Both)
            && route.spec.matches.methods.iter().any(|method| method == "GET");
        let methods = methods.chain(guards_get.then_some(Ok(Method::HEAD)));
        let pool = |name: &str| {
            let unknown =
                || CompileError::UnknownPool { route: route.spec.name.clone(), pool: name.to_owned() };
            pool(name).ok_or_else(unknown)
        };
        let mirror = route.spec.mirror.as_ref().map(|mirror| {
            let percent = u8::try_from(mirror.percent).unwrap_or(100);
            Ok(Mirror { pool: pool(&mirror.pool)?, percent, body_bytes_max: mirror.max_body_size })
        });
        let paths = route.paths.iter().map(|path| PathCondition::compile(route, path, form));
        let paths: Box<[_]> = paths.collect::<Result<_, _>>()?;
        let pattern = match &*paths {
            [PathCondition { path: PathMatcher::Regex(pattern), .. }] => Some(&**pattern),
            _ => None,
        };
        let is_forwarded = matches!(route.action, Action::Pool(_) | Action::Split(_));
        if route.spec.connect && (!is_forwarded || !paths.is_empty() || route.spec.mirror.is_some()) {
            return Err(CompileError::Connect { route: route.spec.name.clone() });
        }
        let action = match &route.action {
            Action::Pool(name) => RuleAction::Pool(pool(name)?),
            Action::Split(config) => RuleAction::Split(Box::new(Split::compile(route, config, pool)?)),
            Action::Respond(config) if route.closes => {
                RuleAction::DirectResponse(Box::new(DirectResponse::Close(config.status)))
            }
            Action::Respond(config) => RuleAction::DirectResponse(Box::new(
                DirectResponse::fixed(config, pattern).map_err(edit_error(route))?,
            )),
            Action::Redirect(config) => RuleAction::DirectResponse(Box::new(
                DirectResponse::redirect(config, pattern).map_err(edit_error(route))?,
            )),
            Action::Files(settings) => {
                let compile = |text: String| {
                    compile_pattern(&text).map_err(|error| edit_error(route)(EditError::Pattern(text, error)))
                };
                let hashed = settings.spec.hashed_patterns().map(compile).collect::<Result<_, _>>()?;
                RuleAction::Files(Box::new(FileRule {
                    spec: settings.spec.clone(),
                    source: settings.source.clone(),
                    hashed,
                }))
            }
        };
        Ok(Self {
            name: route.spec.name.as_str().into(),
            methods: methods.collect::<Result<_, _>>()?,
            accepts_connect: route.spec.connect,
            miss_index: usize::MAX,
            yields_to: route.yields_to.as_slice().into(),
            protection: Protection::of(route, app_filters),
            matchers: Matchers::compile(route, role, form)?.map(Box::new),
            action,
            route_filters: RouteFilters::compile(route, pattern, mirror.transpose()?)
                .map_err(edit_error(route))?
                .map(Box::new),
            paths,
        })
    }

    #[inline]
    fn file_rule(&self) -> Option<&FileRule> {
        let RuleAction::Files(files) = &self.action else { return None };
        Some(files)
    }

    #[inline]
    fn matches(&self, request: &RouteRequest<'_>) -> bool {
        (self.paths.is_empty() || self.paths.iter().any(|path| path.matches(request)))
            && (self.methods.is_empty() || self.methods.contains(request.method))
            && (self.accepts_connect || !request.is_connect())
            && self.miss_index >= request.missed_before
            && self.matchers.as_ref().is_none_or(|matchers| matchers.matches(request))
    }
}

fn edit_error(route: &RouteSettings) -> impl Fn(EditError) -> CompileError {
    |error| CompileError::Edit { route: route.spec.name.clone(), error }
}

impl PathCondition {
    fn compile(route: &RouteSettings, condition: &PathMatch, form: PathForm) -> Result<Self, CompileError> {
        let (PathMatch::Exact(text) | PathMatch::Prefix(text) | PathMatch::Regex(text)) = condition;
        let literal = match form {
            PathForm::Normalized => path::normalize(text),
            PathForm::Raw => text.into(),
        };
        let path = match condition {
            PathMatch::Exact(_) | PathMatch::Prefix(_) if !text.starts_with('/') => {
                return Err(CompileError::Path { route: route.spec.name.clone(), path: text.clone() });
            }
            PathMatch::Exact(_) => PathMatcher::Exact((*literal).into()),
            // `/v1/` and `/v1` are the same segments; `/` has no segment and matches everything.
            PathMatch::Prefix(_) => PathMatcher::Prefix(literal.strip_suffix('/').unwrap_or(&literal).into()),
            PathMatch::Regex(_) => PathMatcher::Regex(Box::new(compile_route_pattern(route, text)?)),
        };
        let has_escapes = form == PathForm::Normalized && (text.contains('%') || literal.contains('%'));
        Ok(Self { path, has_escapes, spellings: Spellings::for_condition(text, form) })
    }

    #[inline]
    fn matches(&self, request: &RouteRequest<'_>) -> bool {
        match request.is_encoded || self.has_escapes {
            true => self.matches_encoded(request),
            false => self.path.matches(request.path, |path, prefix| path.strip_prefix(prefix)),
        }
    }

    #[cold]
    fn matches_encoded(&self, request: &RouteRequest<'_>) -> bool {
        let matches = |path: &str| self.path.matches(path, path::strip_prefix);
        matches(request.path) || self.spellings.any(request, matches)
    }
}

impl PathMatcher {
    fn matches<'a>(&self, path: &'a str, strip: impl Fn(&'a str, &str) -> Option<&'a str>) -> bool {
        match self {
            PathMatcher::Exact(exact) => strip(path, exact).is_some_and(str::is_empty),
            PathMatcher::Prefix(prefix) => {
                strip(path, prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            PathMatcher::Regex(pattern) => pattern.is_match(path.as_bytes()),
        }
    }
}

impl RouteFilters {
    fn compile(
        route: &RouteSettings,
        pattern: Option<&Regex>,
        mirror: Option<Mirror>,
    ) -> Result<Option<RouteFilters>, EditError> {
        let rewrite = Rewrite::compile(&route.spec.rewrite)?.with_query(&route.spec.rewrite.query, pattern);
        let request = HeaderEdits::compile_for_requests(&route.request_headers, pattern)?;
        let response =
            response_edits::ResponseEdits::compile(&route.response_headers, &route.response_rules, pattern)?;
        let uses_request_id = request.uses_request_id
            || rewrite.templates().chain(response.templates()).any(Template::uses_request_id);
        let route_filters = RouteFilters {
            timeout: route.spec.timeout,
            rewrite,
            request,
            response,
            uses_request_id,
            mirror,
            has_security_policy: route.is_security_relevant(),
        };
        Ok((route_filters.timeout.is_some() || !route_filters.is_timeout_only()).then_some(route_filters))
    }

    fn is_timeout_only(&self) -> bool {
        let RouteFilters {
            timeout: _,
            uses_request_id: _,
            rewrite,
            request,
            response,
            mirror,
            has_security_policy,
        } = self;
        !has_security_policy
            && !rewrite.is_reversed
            && rewrite.is_empty()
            && request.is_empty()
            && response.is_empty()
            && mirror.is_none()
    }
}

/// Whether `host` is a host name, optionally with a leading `*.` or a trailing `.*`.
pub(crate) fn is_host_pattern(host: &str) -> bool {
    match host.strip_suffix(".*") {
        Some(prefix) if !host.starts_with("*.") => is_host_name(prefix),
        Some(_) | None => is_host_name(without_trailing_dot(host.strip_prefix("*.").unwrap_or(host))),
    }
}

fn without_trailing_dot(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}

/// Whether a string is a valid host: dot-separated labels of letters, digits, `-` and `_`, or an IPv6 address in
/// brackets.
fn is_host_name(name: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let literal = name.strip_circumfix('[', ']');
    match literal {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.len() < HOST_BYTES_MAX && name.split('.').all(label),
    }
}

/// Returns the host in lower case without allocating, or an IPv6 address in its canonical form. Returns `None` if it is
/// longer than any valid host name.
pub fn normalize_host<'a>(host: &'a str, buffer: &'a mut [u8; HOST_BYTES_MAX]) -> Option<&'a str> {
    if host.starts_with('[') {
        return super::ip_host::normalize_into(host, buffer);
    }
    if !host.bytes().any(|b| b.is_ascii_uppercase()) {
        return (host.len() <= HOST_BYTES_MAX).then_some(host);
    }
    let lower = buffer.get_mut(..host.len())?;
    lower.copy_from_slice(host.as_bytes());
    lower.make_ascii_lowercase();
    std::str::from_utf8(lower).ok()
}

/// The mirror settings of a route: which requests are mirrored, and to which pool.
#[derive(Debug)]
pub struct Mirror {
    /// The index of the pool that receives the mirrored requests.
    pub pool: usize,
    /// The percentage of requests that are mirrored.
    pub percent: u8,
    /// Maximum body size of a mirrored request, in bytes.
    pub body_bytes_max: u64,
}

/// The compiled `files` of a route.
#[derive(Debug)]
pub struct FileRule {
    pub spec: flotilla_spec::Files,
    pub source: FileSource,
    /// The patterns of hashed assets.
    pub hashed: Vec<Regex>,
}

#[cfg(test)]
mod tests;

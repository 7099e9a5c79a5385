//! The header, query and CEL matchers of a route.

use std::{cell::Cell, collections::BTreeSet, convert::identity};

use flotilla_http::{
    head::{Head, protected::is_same_variable},
    percent::form_decoded,
};
use flotilla_net::{config_files::SecretValue, metrics::LocalCounter};
use flotilla_spec::{Override, Scheme, ValueMatch};
use http::Method;
use regex::bytes::{Regex, RegexBuilder};

use super::{CompileError, PathForm, expression::Expression};
use crate::{
    headers::{self, ClientInfo},
    model::{Action, FieldMatch, RespondConfig, RouteSettings},
    path,
    rewrite::EditError,
};

/// Maximum length of a regex, in bytes. Matching time is proportional to the length of the pattern and of the text (the
/// `regex` crate never backtracks), so this and [`PROGRAM_BYTES_MAX`] bound the cost of a request.
const PATTERN_BYTES_MAX: usize = 1024;
/// Maximum size of a compiled regex, in bytes.
const PROGRAM_BYTES_MAX: usize = 128 * 1024;

/// The parts of a request that routes match against.
#[derive(Clone, Copy)]
pub struct RouteRequest<'a> {
    /// The `Host` header as received, in upper or lower case, with or without a port.
    pub host: &'a [u8],
    /// The request path, without the query.
    pub path: &'a str,
    /// Whether the request path may contain percent-escapes. In route matching, these equal the characters that they
    /// encode.
    pub is_encoded: bool,
    /// The request path as the client sent it, for route conditions that match a specific percent-encoding. `None` if
    /// it equals the normalised path. Also `None` if it has dot segments, because it may then resolve to an entirely
    /// different path.
    pub sent_path: Option<&'a str>,
    pub method: &'a Method,
    pub is_secure: bool,
    /// The client's address as text, for matching against route conditions.
    pub client: &'a [u8],
    /// The head of the request that is matched against the routes, as received; `None` if only a host name is known.
    pub head: Option<&'a Head>,
    /// Counts CEL expressions that failed to evaluate.
    pub eval_failures: Option<&'a LocalCounter>,
    /// Set if no route is safe for the request; see `OnFailure::Reject` and `Role::Both`.
    pub must_reject: Option<&'a Cell<bool>>,
    /// The routes before this index that may pass a request on have done so, as one with `fall_through` does that lacks the file.
    pub missed_before: usize,
}

impl<'a> RouteRequest<'a> {
    #[inline]
    pub fn new(
        head: &'a Head,
        method: &'a Method,
        client_info: &'a ClientInfo,
        eval_failures: &'a LocalCounter,
    ) -> RouteRequest<'a> {
        RouteRequest {
            host: headers::host_bytes(head),
            path: head.path(),
            is_encoded: false,
            sent_path: None,
            method,
            is_secure: client_info.is_secure(),
            client: client_info.client_ascii(),
            head: Some(head),
            eval_failures: Some(eval_failures),
            must_reject: None,
            missed_before: 0,
        }
    }

    /// Adds `sent`, the path as the client sent it, to this input for route matching, which otherwise has only the
    /// normalised path. Call it if `sent` has percent-escapes or needed other normalisation.
    #[inline]
    pub fn with_sent_path(self, sent: &'a str) -> RouteRequest<'a> {
        RouteRequest {
            is_encoded: true,
            sent_path: Some(sent).filter(|sent| path::count_dot_segments(sent) == 0),
            ..self
        }
    }

    /// Creates the input for route matching from a TLS session, for which only the server name (SNI) is known.
    pub fn from_server_name(name: &'a str) -> RouteRequest<'a> {
        RouteRequest {
            host: name.as_bytes(),
            path: "/",
            is_encoded: false,
            sent_path: None,
            method: &Method::CONNECT,
            is_secure: true,
            client: b"",
            head: None,
            eval_failures: None,
            must_reject: None,
            missed_before: 0,
        }
    }

    /// Returns the request's host without its port; empty if it is not UTF-8.
    #[inline]
    pub(super) fn host_name(&self) -> &'a str {
        headers::without_port(std::str::from_utf8(self.host).unwrap_or_default())
    }

    #[inline]
    pub(super) fn is_connect(&self) -> bool {
        *self.method == Method::CONNECT && self.head.is_some()
    }
}

/// The scheme, header, query and CEL conditions of a route, all of which must match.
#[derive(Debug)]
pub(super) struct Matchers {
    is_secure: Option<bool>,
    headers: Vec<ValueMatcher>,
    query: Vec<ValueMatcher>,
    expression: Option<Expression>,
    on_failure: OnFailure,
    role: Role,
}

/// What matching a route means for access. Servers read a repeated, encoded or misspelled value in different ways, and
/// none of them may get past a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The route restricts requests, so it matches if any reading does.
    Guard,
    /// The route spares requests the access rules or filters of the app or a later route, so every reading must match.
    Exemption,
    /// The route's access rules replace others. Neither may be the stricter ones, so readings that differ are rejected.
    Both,
    Neutral,
}

/// What becomes of a request for which the expression of a route fails. It must not get past a guard.
#[derive(Clone, Copy, Debug)]
enum OnFailure {
    /// The route keeps requests out, so it matches.
    Match,
    /// The route forwards under access rules or limits of its own. Matching could open its pool, and skipping could evade
    /// its rules.
    Reject,
    Skip,
}

/// A condition on the values of one header or query parameter.
#[derive(Debug)]
struct ValueMatcher {
    name: Box<[u8]>,
    value: ValueCondition,
}

#[derive(Debug)]
enum ValueCondition {
    Exact(Box<[u8]>),
    Secret(SecretValue),
    Present,
    Absent,
    Regex(Box<Regex>),
}

impl OnFailure {
    fn of(route: &RouteSettings) -> OnFailure {
        let own = &route.spec;
        let is_restricted = route.access.is_some()
            || !own.limits.rate.is_empty()
            || own.limits.max_body_size.is_some()
            || own.filter.is_some()
            || matches!(own.cache, Override::Off);
        match &route.action {
            Action::Respond(RespondConfig { status: 400.., .. }) | Action::Redirect(_) => OnFailure::Match,
            _ if is_restricted => OnFailure::Reject,
            Action::Pool(_) | Action::Split(_) | Action::Respond(_) | Action::Files(_) => OnFailure::Skip,
        }
    }
}

impl Role {
    /// Compares each route with those that a request could take instead: the later ones, and the app itself.
    pub(super) fn of_each<'a>(routes: &'a [RouteSettings], app_filters: &'a [String]) -> Vec<Role> {
        let (mut roles, mut any_denies) = (vec![Role::Neutral; routes.len()], false);
        let mut in_any = BTreeSet::from_iter(app_filters);
        let mut in_all = in_any.clone();
        for (route, role) in routes.iter().zip(&mut roles).rev() {
            let filters = BTreeSet::from_iter(route.spec.filter.as_deref().unwrap_or(app_filters));
            let denies = matches!(route.action, Action::Respond(RespondConfig { status: 400.., .. }))
                || route.access.is_some();
            let guards = denies || !filters.is_subset(&in_all);
            let exempts = any_denies || route.skips_app_access() || !filters.is_superset(&in_any);
            *role = match OnFailure::of(route) {
                OnFailure::Match => Role::Guard,
                _ if exempts && guards => Role::Both,
                _ if exempts => Role::Exemption,
                OnFailure::Skip if !guards => Role::Neutral,
                OnFailure::Reject | OnFailure::Skip => Role::Guard,
            };
            any_denies |= denies;
            in_all.retain(|name| filters.contains(name));
            in_any.extend(filters);
        }
        roles
    }
}

impl Matchers {
    pub(super) fn compile(
        route: &RouteSettings,
        role: Role,
        form: PathForm,
    ) -> Result<Option<Matchers>, CompileError> {
        let compile_all = |list: &[FieldMatch]| {
            list.iter().map(|config| ValueMatcher::compile(route, config)).collect::<Result<Vec<_>, _>>()
        };
        let expression = route
            .spec
            .matches
            .expr
            .as_ref()
            .map(|text| Expression::compile(route, text, form))
            .transpose()?;
        let (headers, query) = (compile_all(&route.headers)?, compile_all(&route.query)?);
        let is_secure = route.spec.matches.scheme.map(|scheme| scheme == Scheme::Https);
        let matchers =
            Matchers { is_secure, headers, query, expression, on_failure: OnFailure::of(route), role };
        let is_none =
            matchers.headers.is_empty() && matchers.query.is_empty() && matchers.expression.is_none();
        Ok((!is_none || is_secure.is_some()).then_some(matchers))
    }

    pub(super) fn matches(&self, request: &RouteRequest<'_>) -> bool {
        if self.role != Role::Both {
            return self.matches_as(self.role, request);
        }
        let is_match = self.matches_as(Role::Guard, request);
        if is_match && !self.matches_as(Role::Exemption, request) {
            request.must_reject.inspect(|must_reject| must_reject.set(true));
        }
        is_match
    }

    fn matches_as(&self, role: Role, request: &RouteRequest<'_>) -> bool {
        let Some(head) = request.head else { return false };
        self.is_secure.is_none_or(|is_secure| is_secure == request.is_secure)
            && self.headers.iter().all(|matcher| matcher.matches_header(head, role))
            && self.query.iter().all(|matcher| {
                let named =
                    query_parameters(head.query()).filter(|(name, _)| equals_decoded(name, &matcher.name));
                let mut results = named.map(|(_, value)| {
                    matcher.accepts(value)
                        || has_escapes(value) && matcher.accepts(&Vec::from_iter(form_decoded(value)))
                });
                match results.next() {
                    None => matches!(matcher.value, ValueCondition::Absent),
                    Some(first) if role == Role::Exemption => first && results.all(identity),
                    Some(first) => first || results.any(identity),
                }
            })
            && self.expression.as_ref().is_none_or(|expression| {
                expression.accepts(request, role).unwrap_or_else(|error| {
                    tracing::debug!(%error, "failed to evaluate a route expression");
                    if let Some(eval_failures) = request.eval_failures {
                        eval_failures.inc();
                    }
                    if let (OnFailure::Reject, Some(must_reject)) = (self.on_failure, request.must_reject) {
                        must_reject.set(true);
                    }
                    matches!(self.on_failure, OnFailure::Match)
                })
            })
    }
}

impl ValueMatcher {
    fn compile(route: &RouteSettings, config: &FieldMatch) -> Result<ValueMatcher, CompileError> {
        let value = match &config.value {
            ValueMatch::Exact(value) if SecretValue::is_reference(value) => {
                let secret = SecretValue::resolve(value).map_err(EditError::Secret);
                ValueCondition::Secret(secret.map_err(super::edit_error(route))?)
            }
            ValueMatch::Exact(value) => ValueCondition::Exact(value.as_bytes().into()),
            ValueMatch::Present(true) => ValueCondition::Present,
            ValueMatch::Present(false) => ValueCondition::Absent,
            ValueMatch::Regex(text) => ValueCondition::Regex(Box::new(compile_route_pattern(route, text)?)),
        };
        Ok(ValueMatcher { name: config.name.as_bytes().into(), value })
    }

    fn accepts(&self, value: &[u8]) -> bool {
        match &self.value {
            ValueCondition::Exact(exact) => value == &**exact,
            ValueCondition::Secret(secret) => secret.equals(value),
            ValueCondition::Present => true,
            ValueCondition::Absent => false,
            ValueCondition::Regex(pattern) => pattern.is_match(value),
        }
    }

    fn matches_header(&self, head: &Head, role: Role) -> bool {
        let mut values = head.get_all_named(&self.name);
        let is_match = match self.value {
            ValueCondition::Absent => values.next().is_none(),
            _ => values.any(|value| self.accepts(value)),
        };
        let mut readings = head.iter().filter(|header| is_same_variable(header.name, &self.name));
        match role {
            Role::Guard | Role::Both => is_match || readings.any(|header| self.accepts(header.value)),
            // The lines of `Cookie` are parts of one value.
            Role::Exemption if !self.name.eq_ignore_ascii_case(b"cookie") => {
                is_match && readings.all(|header| self.accepts(header.value))
            }
            Role::Exemption | Role::Neutral => is_match,
        }
    }
}

/// Whether a query parameter's name, `sent`, equals `expected` before or after percent-decoding. Clients
/// choose which characters they encode.
fn equals_decoded(sent: &[u8], expected: &[u8]) -> bool {
    sent == expected || has_escapes(sent) && form_decoded(sent).eq(expected.iter().copied())
}

pub(super) fn has_escapes(sent: &[u8]) -> bool {
    memchr::memchr2(b'%', b'+', sent).is_some()
}

/// The names and values of a URL's query parameters, as they were sent. A parameter without `=` has an empty value.
pub(super) fn query_parameters(query: &str) -> impl Iterator<Item = (&[u8], &[u8])> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (name.as_bytes(), value.as_bytes())
    })
}

pub(super) fn compile_route_pattern(route: &RouteSettings, text: &str) -> Result<Regex, CompileError> {
    let compile_error =
        |reason| CompileError::Pattern { route: route.spec.name.clone(), pattern: text.to_owned(), reason };
    compile_pattern(text).map_err(compile_error)
}

/// Compiles a regex for route matching. It matches bytes rather than Unicode characters, so that no character class has
/// more than 256 members.
pub(crate) fn compile_pattern(text: &str) -> Result<Regex, String> {
    if text.len() > PATTERN_BYTES_MAX {
        return Err(format!("longer than {PATTERN_BYTES_MAX} bytes"));
    }
    RegexBuilder::new(text)
        .unicode(false)
        .size_limit(PROGRAM_BYTES_MAX)
        .dfa_size_limit(PROGRAM_BYTES_MAX)
        .build()
        .map_err(|error| error.to_string())
}

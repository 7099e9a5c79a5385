//! Header and path rewriting: the changes that a route makes to request paths, and to request and response headers.
//!
//! Anything that could make two parsers disagree about a message is rejected when the route is compiled: framing
//! headers, hop-by-hop headers, and multi-line values. Pure.

use std::sync::Arc;

use flotilla_http::head::{self, Head, protected::matches_pattern};
use flotilla_net::config_files::SecretValue;
use flotilla_spec::template::Placeholder;
use http::{HeaderName, HeaderValue};
use regex::bytes::Regex;

use crate::{
    headers::BadRequest,
    model::EditConfig,
    path::{self, OriginalPath},
    route::compile_pattern,
};

mod query_edits;
mod reverse;
mod template;

use query_edits::QueryEdits;
pub use template::{Template, TemplateInput};

/// Maximum length of a header value that a route sets, in bytes. Servers accept 8 KiB for all headers together (Apache,
/// nginx).
const VALUE_BYTES_MAX: usize = 4 * 1024;
/// Maximum number of header changes that a route may apply to one HTTP message. A message may have at most 100 headers,
/// so this leaves room for those that the client or upstream sent.
const EDITS_MAX: usize = 50;

/// Why a route's header change, path rewrite, direct response or redirect is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error("`{0}` is not a valid header name")]
    Name(String),
    #[error("`{0}` is a framing or hop-by-hop header, which a route cannot change")]
    Framing(String),
    #[error(
        "the value of `{0}` must be one line of visible ASCII, at most {VALUE_BYTES_MAX} bytes, without surrounding whitespace"
    )]
    Value(String),
    #[error("{0}")]
    Secret(String),
    #[error("{0} header changes; at most {EDITS_MAX} are allowed")]
    TooMany(usize),
    #[error("the prefix `{0}` is not a path such as `/v1`")]
    Prefix(String),
    #[error("{0} is not a valid status for a {1}")]
    Status(u16, &'static str),
    #[error("a {0} response cannot have a body")]
    Body(u16),
    #[error("a redirect to the same URL would loop")]
    Loop,
    #[error("`{0}` is not `http` or `https`")]
    Scheme(String),
    #[error("`{0}` is not a host")]
    Host(String),
    #[error("`{0}` is not a path")]
    Path(String),
    #[error("invalid path pattern `{0}`: {1}")]
    Pattern(String, String),
}

/// The headers that a route sets to values read from secrets. Placeholders such as `{client_ip}` in a secret are not
/// expanded.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SecretHeaders(Vec<(Box<str>, SecretValue)>);

impl SecretHeaders {
    /// Selects the configured headers whose values refer to a secret, and resolves those secrets.
    pub(crate) fn compile<'a>(
        headers: impl Iterator<Item = &'a (String, String)>,
    ) -> Result<Self, EditError> {
        let secrets = headers.filter(|(_, value)| SecretValue::is_reference(value)).map(|(name, value)| {
            parse_editable_name(name)?;
            Ok((name.as_str().into(), SecretValue::resolve(value).map_err(EditError::Secret)?))
        });
        secrets.collect::<Result<_, _>>().map(Self)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| &**name)
    }

    pub fn for_each(&self, mut add: impl FnMut(&str, &[u8])) {
        self.0.iter().for_each(|(name, secret)| secret.with(|value| add(name, value)));
    }
}

/// Changes to the headers of a request or response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HeaderEdits {
    /// The headers that a route removes from a request or response. Includes those that it sets, because setting a
    /// header first removes its old values.
    to_remove: Vec<HeaderName>,
    /// The names to remove that have a `*`.
    patterns: Vec<HeaderName>,
    /// The names and values of the headers that a route adds to a request or response.
    to_add: Vec<(Box<str>, Box<str>)>,
    /// Headers to add whose values come from secrets. They are added after the headers with plain values.
    secrets: SecretHeaders,
    /// The template of each value in `to_add`; `None` for one without placeholders.
    templates: Vec<Option<Template>>,
    /// The headers and cookies that templates read, and that these edits may change.
    copied_fields: Vec<Placeholder>,
    /// The distinct names of all request headers that the configured header edits remove or add, including those with
    /// secret values.
    protected: Vec<Box<str>>,
    pub uses_request_id: bool,
}

impl HeaderEdits {
    /// Compiles changes to request headers, whose values may contain placeholders. `pattern` is the route's path regex.
    pub fn compile_for_requests(
        config: &EditConfig,
        pattern: Option<&Regex>,
    ) -> Result<HeaderEdits, EditError> {
        let edits = HeaderEdits::compile(config)?;
        let templates: Vec<_> =
            edits.to_add.iter().map(|(_, value)| Template::for_header(value, pattern)).collect();
        let names = edits
            .to_remove
            .iter()
            .map(HeaderName::as_str)
            .chain(edits.to_add.iter().map(|(name, _)| &**name));
        let mut protected: Vec<Box<str>> = Vec::new();
        for name in names.chain(edits.secrets.names()) {
            if !protected.iter().any(|known| known.eq_ignore_ascii_case(name)) {
                protected.push(name.into());
            }
        }
        let uses_request_id = templates.iter().flatten().any(Template::uses_request_id);
        let copied_fields = templates.iter().flatten().flat_map(Template::copied_fields).collect();
        Ok(HeaderEdits { templates, copied_fields, protected, uses_request_id, ..edits })
    }

    pub(crate) fn compile_for_responses(
        config: &EditConfig,
        pattern: Option<&Regex>,
    ) -> Result<HeaderEdits, EditError> {
        let edits = HeaderEdits::compile(config)?;
        let templates =
            edits.to_add.iter().map(|(name, value)| Template::for_response_header(name, value, pattern));
        Ok(HeaderEdits { templates: templates.collect(), ..edits })
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.iter().flatten()
    }

    fn compile(config: &EditConfig) -> Result<HeaderEdits, EditError> {
        let EditConfig { set, add, remove } = config;
        let count = set.len() + add.len() + remove.len();
        if count > EDITS_MAX {
            return Err(EditError::TooMany(count));
        }
        let (patterns, remove): (Vec<_>, Vec<_>) = remove.iter().partition(|name| name.contains('*'));
        let names = remove.into_iter().chain(set.iter().map(|(name, _)| name));
        let literal = set.iter().chain(add).filter(|(_, value)| !SecretValue::is_reference(value));
        let added = literal.map(|(name, value)| validate_header(name, value));
        Ok(HeaderEdits {
            to_remove: names.map(|name| parse_editable_name(name)).collect::<Result<_, _>>()?,
            patterns: patterns.into_iter().map(|name| parse_editable_name(name)).collect::<Result<_, _>>()?,
            to_add: added.collect::<Result<_, _>>()?,
            secrets: SecretHeaders::compile(set.iter().chain(add))?,
            ..HeaderEdits::default()
        })
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.to_remove.is_empty()
            && self.patterns.is_empty()
            && self.to_add.is_empty()
            && self.secrets.is_empty()
    }

    /// Whether this set of header changes adds or removes a header with this name.
    pub fn modifies(&self, name: &str) -> bool {
        self.to_remove.iter().any(|removed| removed == name)
            || self.patterns.iter().any(|pattern| matches_pattern(pattern.as_ref(), name.as_bytes()))
            || self.to_add.iter().any(|(added, _)| added.eq_ignore_ascii_case(name))
            || self.secrets.names().any(|secret| secret.eq_ignore_ascii_case(name))
    }

    /// Whether a header or an alias of it is set to a value that is not a secret.
    pub fn overwrites(&self, name: &[u8]) -> bool {
        self.to_remove.iter().any(|removed| matches_pattern(removed.as_ref(), name))
            && self.to_add.iter().any(|(added, _)| matches_pattern(added.as_bytes(), name))
    }

    /// Whether every request gets this header with this value.
    pub fn sets_constant(&self, name: &[u8], value: &[u8]) -> bool {
        let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
        let mut plain = self.to_add.iter().zip(&self.templates).filter(|(_, template)| template.is_none());
        plain.any(|((added, text), _)| is(added) && text.as_bytes() == value)
            || self.secrets.0.iter().any(|(added, secret)| is(added) && secret.equals(value))
    }

    /// Returns a hash of the headers of `request` that were set from secrets; `None` if there are none.
    pub fn hash_secrets(&self, request: &Head) -> Option<u64> {
        (!self.secrets.is_empty()).then(|| {
            let mut hasher = std::hash::DefaultHasher::new();
            // The secret follows the values of the client and of the spec.
            let values = self.secrets.names().map(|name| request.get_all_named(name.as_bytes()).last());
            values.for_each(|value| std::hash::Hash::hash(&value, &mut hasher));
            std::hash::Hasher::finish(&hasher)
        })
    }

    pub(crate) fn named_templates(&self) -> impl Iterator<Item = (&str, &Template)> {
        self.to_add
            .iter()
            .zip(&self.templates)
            .filter_map(|((name, _), template)| Some((&**name, template.as_ref()?)))
    }

    pub fn copied_fields(&self) -> &[Placeholder] {
        &self.copied_fields
    }

    /// Whether this set of header changes includes every change in `other`.
    pub fn includes(&self, other: &HeaderEdits) -> bool {
        other.to_remove.iter().all(|name| self.to_remove.contains(name))
            && other.patterns.iter().all(|pattern| self.patterns.contains(pattern))
            && other.to_add.iter().all(|header| self.to_add.contains(header))
            && other.secrets.0.iter().all(|header| self.secrets.0.contains(header))
    }

    /// Takes from `values` the expansion of each of `Self::templates`.
    pub fn apply_to_response(&self, head: &mut Head, values: &mut std::slice::Iter<'_, Option<Vec<u8>>>) {
        self.remove_headers(head);
        for ((name, text), template) in self.to_add.iter().zip(&self.templates) {
            let value = if template.is_some() {
                values.next().and_then(Option::as_deref)
            } else {
                Some(text.as_bytes())
            };
            value.into_iter().for_each(|value| head.add(name, &[value]));
        }
        self.secrets.for_each(|name, value| head.add(name, &[value]));
    }

    /// Applies a route's header changes to a request. As in nginx, a header that is empty after placeholder expansion
    /// is not sent. Nor is one that lacks a part of an identity, because different users would get the same value.
    #[inline]
    pub fn apply_to_request(&self, request: &mut Head, input: TemplateInput<'_>) {
        match self.copied_fields.is_empty() {
            true => self.apply_to_subrequest(request, None, input),
            false => self.apply_to_subrequest(request, Some(&request.clone()), input),
        }
    }

    /// Like [`Self::apply_to_request`], but placeholders stand for the parts of `original`, if there is one.
    pub fn apply_to_subrequest(&self, request: &mut Head, original: Option<&Head>, input: TemplateInput<'_>) {
        self.protected.iter().for_each(|name| request.protect(name.as_bytes()));
        self.remove_headers(request);
        let mut value = Vec::new();
        for ((name, text), template) in self.to_add.iter().zip(&self.templates) {
            let Some(template) = template else {
                if !text.is_empty() {
                    request.add(name, &[text.as_bytes()]);
                }
                continue;
            };
            if let Some(value) = template.as_client_ip(input.client_info) {
                request.add(name, &[value]);
                continue;
            }
            value.clear();
            let claims = input.claims.map(|claims| claims.for_header(name));
            let is_complete =
                template.expand(original.unwrap_or(request), TemplateInput { claims, ..input }, &mut value);
            if is_complete && let value @ [_, ..] = value.trim_ascii() {
                request.add(name, &[value]);
            }
        }
        self.secrets.for_each(|name, value| request.add(name, &[value]));
    }

    fn remove_headers(&self, head: &mut Head) {
        self.to_remove.iter().for_each(|name| head.remove_named(name.as_str().as_bytes()));
        self.patterns.iter().for_each(|pattern| head.remove_matching(pattern.as_ref()));
    }
}

/// Validates the name and value of a header that the configuration adds to a request or response, and returns both.
pub(crate) fn validate_header(name: &str, value: &str) -> Result<(Box<str>, Box<str>), EditError> {
    parse_editable_name(name)?;
    let is_valid = value.len() <= VALUE_BYTES_MAX
        && value.is_ascii()
        && HeaderValue::from_str(value).is_ok()
        && value.trim_ascii() == value;
    if is_valid { Ok((name.into(), value.into())) } else { Err(EditError::Value(name.to_owned())) }
}

/// Parses the name of a header that a route may change. Rejects hop-by-hop headers, and those that determine a
/// message's framing or destination (RFC 9110 §7.6.1, RFC 9112 §6).
fn parse_editable_name(name: &str) -> Result<HeaderName, EditError> {
    let parsed = HeaderName::from_bytes(name.as_bytes()).map_err(|_| EditError::Name(name.to_owned()))?;
    if is_editable(&parsed) { Ok(parsed) } else { Err(EditError::Framing(name.to_owned())) }
}

pub fn is_editable(name: &HeaderName) -> bool {
    let name = name.as_str().as_bytes();
    head::header_kind(name).is_editable(name)
}

/// A rewrite of the request path and query.
#[derive(Debug, Default)]
pub struct Rewrite {
    /// The prefix to remove from the request path, without a trailing `/`.
    strip: Option<Box<str>>,
    /// The prefix to prepend to the request path, without a trailing `/`.
    add: Option<Box<str>>,
    /// A regex to match in the request path, and the text that replaces the match.
    replace: Option<(Arc<Regex>, Box<[u8]>)>,
    /// The templates of the added prefix and of the replacement, if they have placeholders.
    templates: [Option<Template>; 2],
    query: Option<QueryEdits>,
    /// Whether the path rewrite is reversed in the `Location` and `Set-Cookie` headers of responses, so that they refer
    /// to the paths that the client uses.
    pub is_reversed: bool,
}

impl Rewrite {
    pub fn compile(config: &flotilla_spec::Rewrite) -> Result<Rewrite, EditError> {
        let prefix = |prefix: &Option<String>| {
            let Some(prefix) = prefix else { return Ok(None) };
            let trimmed = prefix.strip_suffix('/').unwrap_or(prefix);
            let is_path = is_path(prefix) && !prefix.contains('?');
            // A `/` strips nothing and adds nothing.
            if is_path {
                Ok((!trimmed.is_empty()).then(|| trimmed.into()))
            } else {
                Err(EditError::Prefix(prefix.clone()))
            }
        };
        let replace = config.regex.as_ref().map(|pattern| {
            let text = &config.replace;
            let is_valid =
                text.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'#' | b'<' | b'>' | b'`' | b'?'));
            if !is_valid || text.len() > VALUE_BYTES_MAX {
                return Err(EditError::Path(text.clone()));
            }
            let pattern =
                compile_pattern(pattern).map_err(|error| EditError::Pattern(pattern.clone(), error))?;
            Ok((Arc::new(pattern), text.as_bytes().into()))
        });
        let (strip, add) = (prefix(&config.strip_prefix)?, prefix(&config.add_prefix)?);
        // A group that does not exist is empty, and keeps a value from continuing the name in `$1`.
        let replacement = config.regex.as_ref().and_then(|_| Template::for_path(&config.replace, "${-}"));
        let templates = [add.as_deref().and_then(|add| Template::for_path(add, "")), replacement];
        Ok(Rewrite {
            strip,
            add,
            replace: replace.transpose()?,
            templates,
            query: None,
            is_reversed: config.reverse,
        })
    }

    /// `pattern` is the route's path regex.
    pub(crate) fn with_query(self, config: &flotilla_spec::QueryEdits, pattern: Option<&Regex>) -> Rewrite {
        Rewrite { query: QueryEdits::compile(config, pattern), ..self }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.changes_path() && self.query.is_none()
    }

    #[inline]
    pub fn changes_path(&self) -> bool {
        self.strip.is_some() || self.add.is_some() || self.replace.is_some()
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.iter().flatten().chain(self.query.iter().flat_map(QueryEdits::templates))
    }

    #[inline]
    pub fn changes_query(&self) -> bool {
        self.query.is_some()
    }

    pub fn added_parameters(&self) -> &[String] {
        self.query.as_ref().map_or(&[], |edits| &edits.names)
    }

    /// Returns the rewrite of the path for one request, if that depends on the request.
    #[inline]
    pub fn expand(
        &self,
        request: &Head,
        input: TemplateInput<'_>,
    ) -> Result<Option<Box<Rewrite>>, BadRequest> {
        if self.templates.iter().all(Option::is_none) {
            return Ok(None);
        }
        let [add, replacement] = self.templates.each_ref().map(|template| {
            let (template, mut text) = (template.as_ref()?, Vec::new());
            Some(if template.expand(request, input, &mut text) {
                Ok(text)
            } else {
                Err(BadRequest::PathSegment)
            })
        });
        let add =
            add.transpose()?.map(|text| String::from_utf8_lossy(&text).into()).or_else(|| self.add.clone());
        let mut replace = self.replace.clone();
        if let (Some((_, text)), Some(expanded)) = (&mut replace, replacement.transpose()?) {
            *text = expanded.into();
        }
        Ok(Some(Box::new(Rewrite { strip: self.strip.clone(), add, replace, ..Rewrite::default() })))
    }

    /// Returns the new query with its `?`, if the route changes it.
    #[inline]
    pub fn new_query(&self, request: &Head, input: TemplateInput<'_>) -> Option<String> {
        let edits = self.query.as_ref().filter(|_| request.path_bytes().starts_with(b"/"))?;
        Some(edits.apply(request, input))
    }

    /// Applies a route's path rewrite to both forms of the request path: the normalised one in `head`, and `original`,
    /// the path as the client sent it. If the two results are not equivalent, `original` is set to `None`. Rejects the
    /// request if an upstream server could resolve the rewritten path to a location outside the prefix that the rewrite
    /// adds.
    pub fn apply_normalized(
        &self,
        head: &mut Head,
        original: &mut Option<Box<OriginalPath>>,
    ) -> Result<(), BadRequest> {
        let current = head.path();
        if !current.starts_with('/') {
            return Ok(());
        }
        let is_plain = path::is_plain(current) && self.strip.as_deref().is_none_or(path::is_plain);
        if is_plain && original.is_none() && self.replace.is_none() {
            self.apply(head);
            return Ok(());
        }
        let sent =
            original.take().filter(|original| original.normalized == current).map(|original| original.sent);
        let should_use_original = |sent: &&str| {
            self.replace.as_ref().is_some_and(|(pattern, _)| {
                path::contains_non_normal_spelling(pattern.as_str()) && !pattern.is_match(current.as_bytes())
            }) && path::count_dot_segments(sent) == 0
        };
        let normalized = self.rewritten(sent.as_deref().filter(should_use_original).unwrap_or(current))?;
        let sent = sent.and_then(|sent| self.rewritten(&sent).ok());
        let sent = sent.filter(|sent| {
            path::normalize(sent) == path::normalize(&normalized)
                && (!path::has_empty_first_segment(sent) || path::has_empty_first_segment(&normalized))
        });
        head.set_path_before_query(&normalized);
        *original = sent.map(|sent| Box::new(OriginalPath { sent, normalized }));
        Ok(())
    }

    /// Returns what follows the prefix to remove, if `current` starts with it.
    pub fn stripped<'a>(&self, current: &'a str) -> Option<&'a str> {
        let strip = self.strip.as_deref()?;
        path::strip_prefix(current, strip).or_else(|| path::strip_prefix(current, &path::normalize(strip)))
    }

    fn rewritten(&self, current: &str) -> Result<String, BadRequest> {
        let rest = match self.stripped(current) {
            Some("") => "/",
            Some(rest) if rest.starts_with('/') => rest,
            Some(_) | None => current,
        };
        if (self.strip.is_some() || self.add.is_some()) && path::escapes_root(rest) {
            return Err(BadRequest::PathEscapesPrefix);
        }
        // Some targets would interpret the segment after the prefix as a host.
        if self.add.is_none() && rest.len() < current.len() && path::has_empty_first_segment(rest) {
            return Err(BadRequest::AmbiguousPath);
        }
        let prefixed = [self.add.as_deref().unwrap_or_default(), rest].concat();
        let Some((pattern, text)) = &self.replace else { return Ok(prefixed) };
        // As in a route's `path_regex`, `%7E` also matches `~`.
        let replace = |path: &str| {
            replace(path, pattern, text).or_else(|| {
                let mut spellings =
                    path::encode_tildes(path).filter(|_| path::contains_encoded_tilde(pattern.as_str()));
                spellings.find_map(|path| replace(&path, pattern, text))
            })
        };
        let Some(replaced) = replace(&prefixed) else {
            let is_evaded = !path::is_plain(&prefixed)
                && path::interpretations(&prefixed)
                    .is_none_or(|mut all| all.any(|path| replace(&path).is_some()));
            return if is_evaded { Err(BadRequest::AmbiguousPath) } else { Ok(prefixed) };
        };
        // A group may land anywhere in the new path, and may even form a dot segment there: `^/img(.*)` and `/files/$1`
        // turn `/img../key` into `/files/../key`. So only the dot segments of the replacement itself are accepted.
        let dots = path::count_dot_segments(&replaced);
        if dots > 0 && dots > path::count_dot_segments(&String::from_utf8_lossy(text)) {
            return Err(BadRequest::PathEscapesPrefix);
        }
        Ok(replaced)
    }

    /// Applies a route's path rewrite to the raw bytes of the request path, without validating the result. A request
    /// target that is not a path (`*`) is left unchanged.
    pub fn apply(&self, head: &mut Head) {
        let target = head.path_and_query();
        if !target.starts_with('/') {
            return;
        }
        let rest = self.strip.as_ref().and_then(|strip| target.strip_prefix(&**strip));
        let stripped = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?']));
        let skip = stripped.map_or(0, |rest| target.len() - rest.len());
        let add = self.add.as_deref().unwrap_or_default();
        if skip > 0 || !add.is_empty() {
            head.replace_path(skip, add);
        }
        if let Some(path) =
            self.replace.as_ref().and_then(|(pattern, text)| replace(head.path(), pattern, text))
        {
            head.set_path_before_query(&path);
        }
    }
}

/// Replaces the first match of a regex in a request path. Returns `None` if the path is unchanged.
fn replace(path: &str, pattern: &Regex, text: &[u8]) -> Option<String> {
    let std::borrow::Cow::Owned(path) = pattern.replace(path.as_bytes(), text) else { return None };
    // The result is valid UTF-8 unless the pattern splits a multi-byte character; the path is then left unchanged.
    let path = String::from_utf8(path).ok()?;
    Some(if path.starts_with('/') { path } else { format!("/{path}") })
}

/// Whether this is a valid path for a request line (RFC 3986 §3.3), optionally with a query.
pub fn is_path(path: &str) -> bool {
    path.starts_with('/')
        && path.len() <= VALUE_BYTES_MAX
        && path.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'#' | b'<' | b'>' | b'`'))
}

#[cfg(test)]
mod tests;

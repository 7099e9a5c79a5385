//! What is known about a class of requests at one point of nginx's processing.

use std::collections::BTreeMap;

use super::{
    condition::{Condition, Subject, Test},
    path_rewrite::replaced_prefix,
    pattern::{Pattern, escape},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
    variables::variable_name,
};

#[derive(Clone)]
pub(super) struct Request<'a> {
    /// The block or rule that has selected these requests, for the comment of their routes.
    pub(super) origin: &'a Directive,
    pub(super) facts: Vec<Condition>,
    /// From `set`, `map` and capture groups; a numbered group has its digit as its name.
    pub(super) variables: BTreeMap<String, Template>,
    /// `$uri`
    pub(super) path: Template,
    pub(super) query: Query,
    pub(super) rewrite: Rewrite,
    /// The locations whose body limit has been checked.
    pub(super) body_limits: Vec<Scope<'a>>,
    /// The locations whose access phase has run.
    pub(super) guards: Vec<Scope<'a>>,
    /// The results of `if (-f …)` and `try_files`, by absolute path.
    pub(super) files: Vec<(Template, FileState)>,
    pub(super) internal_redirects: usize,
    /// How many alternatives lead here.
    pub(super) depth: usize,
    pub(super) is_internal: bool,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Client,
    /// `error_page` does not apply again.
    ErrorPage,
    /// The subrequest of `auth_request`, which skips the access phase.
    Authorization,
    /// The internal redirect to an index file that exists.
    Index,
}

/// `$args`
#[derive(Clone, PartialEq)]
pub(super) struct Query {
    pub(super) added: Template,
    pub(super) keeps_original: bool,
}

/// What a `rewrite` in the current location has done.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rewrite {
    None,
    /// The location is searched again.
    Pending,
    /// With `break`: the request stays in its location.
    Final,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum FileState {
    Exists,
    Missing,
}

/// The result of a test for a class of requests.
pub(super) enum Decision {
    Always,
    Never,
    When(Condition),
}

impl Query {
    pub(super) const fn original(added: Template) -> Self {
        Self { added, keeps_original: true }
    }

    /// Splits a URI into its path and its query. Only `$args` or `$request_uri` keeps the client's query.
    pub(super) fn split(uri: &Template) -> (Template, Self) {
        let strip = |template: &Template, ends: &[&str]| {
            ends.iter().find_map(|end| template.strip_suffix(&Template::parse(end)))
        };
        let original = Self::original(Template::default());
        if let Some(path) = strip(uri, &["$is_args$args", "?$args"]) {
            return (path, original);
        }
        match (uri.split_once('?'), strip(uri, &["$request_uri"])) {
            (None, Some(prefix)) => (prefix.join(&Piece::Path.into()), original),
            (None, None) => (uri.clone(), Self { added: Template::default(), keeps_original: false }),
            (Some((path, added)), _) => match strip(&added, &["&$args"]) {
                Some(added) => (path, Self::original(added)),
                None => (path, Self { added, keeps_original: false }),
            },
        }
    }
}

impl<'a> Request<'a> {
    pub(super) fn new(origin: &'a Directive) -> Self {
        Self {
            origin,
            facts: Vec::new(),
            variables: BTreeMap::new(),
            path: Piece::Path.into(),
            query: Query::original(Template::default()),
            rewrite: Rewrite::None,
            body_limits: Vec::new(),
            guards: Vec::new(),
            files: Vec::new(),
            internal_redirects: 0,
            depth: 0,
            is_internal: false,
            purpose: Purpose::Client,
        }
    }

    /// Returns those of the requests that meet the conditions.
    pub(super) fn assuming(&self, conditions: &[Condition]) -> Self {
        Self { facts: [&self.facts, conditions].concat(), depth: self.depth + 1, ..self.clone() }
    }

    /// Records that a directive gives the variable in its first argument a value that no spec can express.
    pub(super) fn overwrite(&mut self, directive: &Directive) {
        let name = variable_name(directive.arg(0));
        self.variables.insert(name.clone(), Piece::Unknown(name).into());
    }

    pub(super) fn file_state(&self, file: &Template) -> Option<FileState> {
        if self.purpose == Purpose::Index && file.strip_suffix(&self.path).is_some() {
            return Some(FileState::Exists);
        }
        self.files.iter().find(|(known, _)| known == file).map(|(_, state)| *state)
    }

    /// Applies a test to a value. Returns `None` if no condition of a route has the same result.
    pub(super) fn decide(&self, value: &Template, test: &Test) -> Option<Decision> {
        let condition = match value.pieces() {
            [piece] if !matches!(piece, Piece::Group(..)) => condition(piece, test),
            _ => match before_rewrite(value, test) {
                Some(test) => Some(Condition::new(Subject::Path, test)),
                // The tests of a path are for its encoded form.
                None => joined(value, test).filter(|_| *value != self.path),
            },
        };
        let result = match (value.constant(), condition) {
            (Some(text), _) => test.passes(text),
            (None, Some(condition)) => match condition.decide(&self.facts) {
                Some(result) => result,
                None => return Some(Decision::When(condition)),
            },
            (None, None) if value.pieces().first() == Some(&Piece::Path) => {
                Condition::new(Subject::Path, test.clone()).decide(&[])?
            }
            (None, None) => match test {
                Test::Matches(pattern) if pattern.matches_every_path() && value.start().starts_with('/') => {
                    true
                }
                Test::Prefix(prefix) if prefix == "/" && *value == self.path => true,
                _ => Test::Prefix(value.start().to_owned()).implies(test)?,
            },
        };
        Some(if result { Decision::Always } else { Decision::Never })
    }

    /// Sets the groups of the regular expressions among a location's conditions.
    pub(super) fn capture_path(&mut self, conditions: &[Condition]) {
        for condition in conditions.iter().filter(|condition| !condition.is_negated) {
            if let Test::Matches(pattern) = &condition.test {
                self.capture(&self.path.clone(), pattern);
            }
        }
    }

    /// Sets `$1` and the named groups after `pattern` has matched `value`.
    pub(super) fn capture(&mut self, value: &Template, pattern: &Pattern) {
        let captures = value.constant().and_then(|text| pattern.regex().captures(text.as_bytes()));
        let groups = pattern.regex().capture_names().enumerate().skip(1);
        if pattern.regex().captures_len() > 1 {
            self.variables.retain(|name, _| !name.starts_with(|c: char| c.is_ascii_digit()));
        }
        for (number, name) in groups {
            let group = match &captures {
                Some(captures) => Template::text(&String::from_utf8_lossy(
                    captures.get(number).map_or(&[], |group| group.as_bytes()),
                )),
                None if value.is_path() => Piece::Group(pattern.clone(), number).into(),
                None if ["(.*)", "(.+)"].contains(&pattern.core()) && !value.start().is_empty() => {
                    value.clone()
                }
                None => Piece::Unknown(name.map_or(number.to_string(), str::to_owned)).into(),
            };
            self.variables.extend(name.map(|name| (name.to_ascii_lowercase(), group.clone())));
            self.variables.insert(number.to_string(), group);
        }
    }
}

impl Decision {
    /// Returns the conditions under which all tests pass, or `None` if one never does.
    pub(super) fn all(decisions: Vec<Self>) -> Option<Vec<Condition>> {
        let mut conditions = Vec::new();
        for decision in decisions {
            match decision {
                Self::Always => {}
                Self::Never => return None,
                Self::When(condition) => conditions.push(condition),
            }
        }
        Some(conditions)
    }

    pub(super) fn negated(self) -> Self {
        match self {
            Self::Always => Self::Never,
            Self::Never => Self::Always,
            Self::When(condition) => Self::When(condition.negated()),
        }
    }
}

fn condition(piece: &Piece, test: &Test) -> Option<Condition> {
    let name = match piece {
        Piece::Path => return Some(Condition::new(Subject::Path, test.clone())),
        Piece::Variable(name) => name.as_str(),
        Piece::Text(_) | Piece::Group(..) | Piece::Unknown(_) => return None,
    };
    let subject = match (name, name.split_once('_')) {
        ("host", _) => Subject::Host,
        // Every request has a host. Other tests need the header, with its port and its case.
        ("http_host", _) if matches!(test, Test::OneOf(values) if values.contains(&String::new())) => {
            Subject::Host
        }
        ("scheme", _) => Subject::Scheme,
        ("https", _) if test.passes("on") != test.passes("") => {
            let scheme = if test.passes("on") { "https" } else { "http" };
            return Some(Condition::new(Subject::Scheme, Test::equals(scheme)));
        }
        ("request_method", _) => Subject::Method,
        ("remote_addr", _) => Subject::ClientIp,
        ("content_type", _) => Subject::Header("content-type".to_owned()),
        (_, Some(("http", header))) => Subject::Header(header.replace('_', "-")),
        (_, Some(("arg", parameter))) => return Some(parameter_condition(parameter, test)),
        (_, Some(("cookie", cookie))) => return cookie_condition(cookie, test),
        _ => return None,
    };
    Some(Condition::new(subject, test.clone()))
}

/// Returns the test of several values in a row, if an expression reads each of them as it is.
fn joined(value: &Template, test: &Test) -> Option<Condition> {
    let any = Test::Prefix(String::new());
    let parts = value.pieces().iter().map(|piece| match piece {
        Piece::Text(text) => Some(Subject::Text(text.clone())),
        _ => condition(piece, &any)
            .map(|condition| condition.subject)
            .filter(|subject| !matches!(subject, Subject::Path | Subject::Parameter(_))),
    });
    Some(Condition::new(Subject::Joined(parts.collect::<Option<_>>()?), test.clone()))
}

/// Near a guard, the proxy also tests the decoded value. No query has a plain space, so accepting one adds no request.
fn parameter_condition(name: &str, test: &Test) -> Condition {
    let mut test = test.clone();
    if let Test::OneOf(values) = &mut test {
        let decoded = values.iter().filter(|value| value.contains('+')).map(|value| value.replace('+', " "));
        values.extend(Vec::from_iter(decoded));
    }
    Condition::new(Subject::Parameter(name.to_owned()), test)
}

/// Returns the test of the client's path that equals a test of `path`, if that is the client's with another prefix.
fn before_rewrite(path: &Template, test: &Test) -> Option<Test> {
    let is_about_end = |pattern: &Pattern| pattern.is_within_last_segment() || pattern.is_trailing_slash();
    if matches!(test, Test::Matches(pattern) if is_about_end(pattern)) && keeps_last_segment(path) {
        return Some(test.clone());
    }
    let (old, new) = replaced_prefix(path)?;
    let restore = |text: &String| text.strip_prefix(new).map(|rest| format!("{old}{rest}"));
    match test {
        Test::Prefix(prefix) if prefix.len() > new.len().max(1) => restore(prefix).map(Test::Prefix),
        Test::OneOf(paths) => paths.iter().map(restore).collect::<Option<_>>().map(Test::OneOf),
        Test::Matches(pattern)
            if pattern.is_within_last_segment()
                && (old.is_empty() || old.ends_with('/') == new.ends_with('/')) =>
        {
            Some(test.clone())
        }
        Test::Prefix(_) | Test::Matches(_) => None,
    }
}

/// Whether a path ends with the segments that a final `/(.*)$` has captured from the client's, and neither is `/`.
fn keeps_last_segment(path: &Template) -> bool {
    let [.., Piece::Text(before), Piece::Group(pattern, number)] = path.pieces() else { return false };
    before.ends_with('/')
        && before != "/"
        && pattern.rest_group() == Some(*number)
        && !pattern.regex().is_match(b"/")
}

/// Routes cannot match a single cookie, so this searches the `Cookie` header.
fn cookie_condition(name: &str, test: &Test) -> Option<Condition> {
    let Test::OneOf(values) = test else { return None };
    let has = |value: &str| {
        let pattern = Pattern::new(&format!("(?:^|; *)(?i:{name}) *={value}"))?;
        Some(Condition::new(Subject::Header("cookie".to_owned()), Test::Matches(pattern)))
    };
    match values.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [""] => has("[^;]").map(Condition::negated),
        ["", "0"] => has("(?:[^0;]|0[^;])").map(Condition::negated),
        values if values.contains(&"") => None,
        values => has(&format!(
            "(?:{})(?:;|$)",
            values.iter().map(|value| escape(value)).collect::<Vec<_>>().join("|")
        )),
    }
}

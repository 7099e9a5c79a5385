//! Conditions on a request, what follows from them, and their form in a route's `match`.

use super::{
    encoding::{decode_path, for_normalised_path, is_unreserved},
    pattern::{Pattern, escape},
};
use crate::table::{Table, Value};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Condition {
    pub(super) subject: Subject,
    pub(super) test: Test,
    pub(super) is_negated: bool,
}

/// A part of the request as the client has sent it. A missing header or parameter is the empty string.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Subject {
    Path,
    Host,
    /// The SNI name of a TCP session. Its values may have wildcards.
    ServerName,
    Scheme,
    Method,
    ClientIp,
    Header(String),
    /// By its name in any case.
    Parameter(String),
    /// How many spellings of a parameter's name the query has.
    Spellings(String),
    /// Several values in a row, as in `$request_method:$http_accept`.
    Joined(Vec<Subject>),
    /// A constant part of [`Subject::Joined`].
    Text(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Test {
    OneOf(Vec<String>),
    Prefix(String),
    Matches(Pattern),
}

impl Subject {
    /// Returns the names of the request headers that it reads.
    pub(super) fn headers(&self) -> impl Iterator<Item = &str> {
        let parts =
            if let Self::Joined(parts) = self { parts.as_slice() } else { std::slice::from_ref(self) };
        parts.iter().filter_map(|part| if let Self::Header(name) = part { Some(name.as_str()) } else { None })
    }

    fn expression(&self) -> String {
        match self {
            Self::Path => "request.path".to_owned(),
            Self::Host | Self::ServerName => "request.host".to_owned(),
            // The proxy has set this header when it matches routes.
            Self::Scheme => "request.headers[\"x-forwarded-proto\"]".to_owned(),
            Self::Method => "request.method".to_owned(),
            Self::ClientIp => "source.ip".to_owned(),
            Self::Header(name) => format!("request.headers[{}]", quote(name)),
            Self::Parameter(_) => "request.query[k]".to_owned(),
            Self::Spellings(name) => format!("string(size(request.query.filter(k, {})))", is_named(name)),
            Self::Joined(parts) => {
                format!("({})", Vec::from_iter(parts.iter().map(Self::expression)).join(" + "))
            }
            Self::Text(text) => quote(text),
        }
    }
}

impl Test {
    pub(super) fn equals(value: &str) -> Self {
        Self::OneOf(vec![value.to_owned()])
    }

    pub(super) fn passes(&self, text: &str) -> bool {
        match self {
            Self::OneOf(values) => values.iter().any(|value| value == text),
            Self::Prefix(prefix) => text.starts_with(prefix),
            Self::Matches(pattern) => pattern.regex().is_match(text.as_bytes()),
        }
    }

    /// Returns the result of `other` for all texts that pass this test, if that is known to be the same for all.
    pub(super) fn implies(&self, other: &Self) -> Option<bool> {
        let overlap = |a: &String| other.prefixes().iter().any(|b| a.starts_with(b) || b.starts_with(a));
        match (self, other) {
            _ if self == other => Some(true),
            (Self::OneOf(values), _) => {
                let first = other.passes(values.first()?);
                values.iter().all(|value| other.passes(value) == first).then_some(first)
            }
            (_, Self::OneOf(values)) => values.iter().all(|value| !self.passes(value)).then_some(false),
            (_, Self::Prefix(prefix)) if self.prefixes().iter().all(|own| own.starts_with(prefix)) => {
                Some(true)
            }
            (_, Self::Matches(pattern))
                if pattern
                    .as_prefix()
                    .is_some_and(|prefix| self.prefixes().iter().all(|own| own.starts_with(&prefix))) =>
            {
                Some(true)
            }
            _ => (!self.prefixes().iter().any(overlap)).then_some(false),
        }
    }

    fn prefixes(&self) -> &[String] {
        match self {
            Self::OneOf(values) => values,
            Self::Prefix(prefix) => std::slice::from_ref(prefix),
            Self::Matches(pattern) => pattern.prefixes(),
        }
    }
}

impl Condition {
    pub(super) fn new(subject: Subject, test: Test) -> Self {
        Self { subject, test, is_negated: false }
    }

    pub(super) fn negated(self) -> Self {
        Self { is_negated: !self.is_negated, ..self }
    }

    /// Returns whether the condition holds for all requests that meet the `facts`, or for none, if that is known.
    pub(super) fn decide(&self, facts: &[Self]) -> Option<bool> {
        let by_itself = match (&self.subject, &self.test) {
            (Subject::Path, Test::Prefix(prefix)) if prefix == "/" || prefix.is_empty() => Some(true),
            (Subject::Path, Test::Matches(pattern)) if pattern.matches_every_path() => Some(true),
            (Subject::Path, test) => Test::Prefix("/".to_owned()).implies(test),
            (Subject::Host | Subject::Method | Subject::ClientIp, Test::OneOf(values))
                if values.iter().all(|value| value.is_empty() || value == "0") =>
            {
                Some(false)
            }
            (Subject::Scheme, test) => Test::OneOf(vec!["http".to_owned(), "https".to_owned()]).implies(test),
            _ => None,
        };
        let by_fact = |fact: &Self| match fact.is_negated {
            false => fact.test.implies(&self.test),
            true => (self.test.implies(&fact.test) == Some(true)).then_some(false),
        };
        let passes =
            by_itself.or_else(|| facts.iter().filter(|fact| fact.subject == self.subject).find_map(by_fact));
        passes.map(|passes| passes != self.is_negated)
    }

    fn expression(&self) -> String {
        let subject = self.subject.expression();
        let Subject::Parameter(name) = &self.subject else { return self.applied_to(&subject) };
        // A missing parameter is empty, so the search is for a value with the other result.
        let matches_missing = self.test.passes("");
        let test = Self { is_negated: matches_missing, ..self.clone() }.applied_to(&subject);
        let not = if matches_missing == self.is_negated { "" } else { "!" };
        format!("{not}request.query.exists(k, {} && {test})", is_named(name))
    }

    /// Returns the condition as a pattern if its path has a character that clients may send encoded or not.
    fn with_all_encodings(&self) -> Option<Self> {
        let (paths, end) = match (&self.subject, &self.test) {
            (Subject::Path, Test::OneOf(paths)) => (paths.as_slice(), "$"),
            (Subject::Path, Test::Prefix(prefix)) => (std::slice::from_ref(prefix), ""),
            _ => return None,
        };
        let paths = Vec::from_iter(paths.iter().map(|path| decode_path(path)));
        paths
            .concat()
            .bytes()
            .find(|&byte| byte.is_ascii_graphic() && !is_unreserved(byte) && !b"/%#?".contains(&byte))?;
        let pcre = Vec::from_iter(paths.iter().map(|path| format!("^{}{end}", escape(path)))).join("|");
        Some(Self { test: Test::Matches(Pattern::for_path(&pcre, "~")?), ..self.clone() })
    }

    /// Whether the condition compares a parameter with percent-encoded text.
    pub(super) fn has_encoded_operand(&self) -> bool {
        matches!(self.subject, Subject::Parameter(_)) && self.expression().contains('%')
    }

    fn applied_to(&self, subject: &str) -> String {
        let not = if self.is_negated { "!" } else { "" };
        match &self.test {
            Test::OneOf(values) => match values.as_slice() {
                [value] => {
                    format!("{subject} {} {}", if self.is_negated { "!=" } else { "==" }, quote(value))
                }
                _ => {
                    let values: Vec<_> = values.iter().map(|value| quote(value)).collect();
                    format!("{not}({subject} in [{}])", values.join(", "))
                }
            },
            Test::Prefix(prefix) => format!("{not}{subject}.startsWith({})", quote(prefix)),
            Test::Matches(pattern) if self.subject == Subject::Path => {
                format!("{not}{subject}.matches({})", quote(&for_normalised_path(pattern.source())))
            }
            Test::Matches(pattern) => format!("{not}{subject}.matches({})", quote(pattern.source())),
        }
    }

    /// Returns the field of `match` that says the same, if there is one.
    fn field(&self, taken_paths: &[&str]) -> Option<(String, Value)> {
        let field = |name: &str, value: Value| Some((name.to_owned(), value));
        let is_literal = |path: &str| !path.contains(['*', '{']) && !path.contains("/:");
        match (&self.subject, &self.test) {
            (Subject::Scheme, test) => {
                field("scheme", if test.passes("https") == self.is_negated { "http" } else { "https" }.into())
            }
            _ if self.is_negated => None,
            (Subject::Path, Test::OneOf(paths)) => match paths.as_slice() {
                [path] if is_literal(path) => field("path", path.as_str().into()),
                [path] => field("path_regex", format!("^{}$", escape(path)).into()),
                _ => None,
            },
            // `path_prefix = "/a"` matches `/a` but not `/ab`, unlike either `location /a/` or `location /a`.
            (Subject::Path, Test::Prefix(prefix)) => match prefix.strip_suffix('/') {
                Some(path) if taken_paths.contains(&path) && is_literal(path) => {
                    field("path_prefix", path.into())
                }
                _ => field("path_regex", format!("^{}", escape(prefix)).into()),
            },
            (Subject::Path, Test::Matches(pattern)) => field("path_regex", pattern.source().into()),
            (Subject::Host, Test::OneOf(hosts)) if hosts.iter().all(|host| is_host_name(host)) => {
                field("host", hosts.clone().into())
            }
            (Subject::ServerName, Test::OneOf(hosts)) => field("host", hosts.clone().into()),
            (Subject::Method, Test::OneOf(methods)) => field("methods", methods.clone().into()),
            (Subject::Header(name), test) if !test.passes("") => match test {
                Test::OneOf(values) if values.len() == 1 && !values[0].starts_with("secret:") => {
                    field(&format!("headers.{name}"), values[0].as_str().into())
                }
                Test::Matches(pattern) => {
                    field(&format!("headers.{name}"), Table::new().with("regex", pattern.source()).into())
                }
                Test::OneOf(_) | Test::Prefix(_) => None,
            },
            _ => None,
        }
    }
}

/// Returns the `match` of a route. `captures` is the pattern whose groups the route uses, and `taken_paths` are the
/// paths that earlier routes match exactly.
pub(super) fn to_match(conditions: &[Condition], captures: Option<&Pattern>, taken_paths: &[&str]) -> Table {
    let mut table = Table::new();
    let mut facts =
        Vec::from_iter(captures.map(|pattern| Condition::new(Subject::Path, Test::Matches(pattern.clone()))));
    if let Some(pattern) = captures {
        table.set("path_regex", pattern.source());
    }
    let mut expressions = Vec::new();
    for (index, condition) in conditions.iter().enumerate() {
        if condition.decide(&[&facts, &conditions[index + 1..]].concat()) == Some(true) {
            continue;
        }
        facts.push(condition.clone());
        let condition = condition.with_all_encodings().unwrap_or_else(|| condition.clone());
        let has_path = ["path", "path_prefix", "path_regex"].iter().any(|name| table.get(name).is_some());
        let is_free =
            |name: &str| table.get(name).is_none() && !(has_path && condition.subject == Subject::Path);
        match condition.field(taken_paths).filter(|(name, _)| is_free(name)) {
            Some((name, value)) => table.set(&name, value),
            None => expressions.push(condition.expression()),
        }
    }
    if !expressions.is_empty() {
        table.set("expr", expressions.join(" && "));
    }
    table
}

pub(super) fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name != "_" && name.split('.').all(is_label)
}

/// Writes the test of the parameter name `k`.
fn is_named(name: &str) -> String {
    format!("k.matches({})", quote(&format!("(?i)^{}$", escape(name))))
}

/// Writes a CEL string.
fn quote(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

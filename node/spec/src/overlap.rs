//! Compares the sets of requests that two routes match. Performs no I/O.
//!
//! Regular expressions are compared by how their matches can begin and end, and CEL expressions as text. So two routes
//! may seem to overlap although they do not, but never seem disjoint, or one to cover the other, without being so.

use std::{cell::OnceCell, collections::BTreeMap};

use percent_encoding::percent_decode;
use regex::bytes::Regex;
use regex_syntax::hir::{
    Look,
    literal::{ExtractKind, Extractor},
};

use crate::{Match, Route, ValueMatch, validate::compile_pattern};

/// The requests that a route matches.
pub(crate) struct Requests<'a> {
    route: &'a Route,
    paths: OnceCell<Paths<'a>>,
}

enum Paths<'a> {
    /// A route without a condition on the path has the prefix `/`.
    Literal(Vec<Literal>),
    Regex(Pattern<'a>),
}

struct Literal {
    /// A prefix ends in a slash here.
    text: String,
    decoded: Vec<u8>,
    is_prefix: bool,
}

struct Pattern<'a> {
    source: &'a str,
    regex: OnceCell<Option<Regex>>,
    /// Every matching path begins with one of these, once it is decoded.
    starts: Vec<Vec<u8>>,
    ends: Vec<Vec<u8>>,
    /// Whether a path matches if its beginning does.
    is_open_ended: bool,
}

impl<'a> Requests<'a> {
    pub(crate) fn of(route: &'a Route) -> Self {
        Self { route, paths: OnceCell::new() }
    }

    /// Whether a request may match both.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let (one, two) = (&self.route.matches, &other.route.matches);
        let hosts_overlap = |a: &String, b: &String| covers_host(a, b) || covers_host(b, a);
        let is_get = |method: &String| method == "GET" || method == "HEAD";
        let methods_overlap = |a: &String, b: &String| a == b || is_get(a) && is_get(b);
        let is_connect_only = |route: &Route| route.matches.methods == ["CONNECT"];
        one.scheme.zip(two.scheme).is_none_or(|(a, b)| a == b)
            && lists_overlap(&one.host, &two.host, hosts_overlap)
            && lists_overlap(&one.methods, &two.methods, methods_overlap)
            && (self.route.connect || !is_connect_only(other.route))
            && (other.route.connect || !is_connect_only(self.route))
            && values_overlap(&one.headers, &two.headers)
            && values_overlap(&one.query, &two.query)
            && self.paths_overlap(other)
    }

    fn paths_overlap(&self, other: &Self) -> bool {
        match (self.paths(), other.paths()) {
            (Paths::Literal(literals), paths) | (paths, Paths::Literal(literals)) => {
                literals.iter().any(|literal| paths.overlap(literal))
            }
            (Paths::Regex(one), Paths::Regex(two)) => {
                any_pair(&one.starts, &two.starts, |a, b| a.starts_with(b) || b.starts_with(a))
                    && any_pair(&one.ends, &two.ends, |a, b| a.ends_with(b) || b.ends_with(a))
            }
        }
    }

    /// Whether every request that `narrow` matches is one of these, apart from CONNECT.
    pub(crate) fn covers(&self, narrow: &Self) -> bool {
        let (own, other) = (&self.route.matches, &narrow.route.matches);
        covers_list(&own.host, &other.host, |wide, narrow| covers_host(wide, narrow))
            && covers_list(&own.methods, &other.methods, String::eq)
            && own.headers.iter().all(|(name, value)| other.headers.get(name) == Some(value))
            && own.query.iter().all(|(name, value)| other.query.get(name) == Some(value))
            && (own.expr.is_none() || own.expr == other.expr)
            && (own.scheme.is_none() || own.scheme == other.scheme)
            && match (self.paths(), narrow.paths()) {
                (Paths::Literal(own), Paths::Literal(other)) => {
                    other.iter().all(|path| own.iter().any(|own| own.covers(path)))
                }
                (Paths::Literal(own), Paths::Regex(pattern)) => pattern.starts.iter().all(|start| {
                    own.iter()
                        .any(|own| own.is_root() || own.is_prefix && start.starts_with(own.text.as_bytes()))
                }),
                (Paths::Regex(_), Paths::Literal(_) | Paths::Regex(_)) => own.path_regex == other.path_regex,
            }
    }

    /// Whether these paths lie strictly inside those of `outer`. If that has none, its other conditions are all that sets
    /// its requests apart, so these must meet them too.
    pub(crate) fn lie_inside(&self, outer: &Self) -> bool {
        let is_everywhere = matches!(outer.paths(), Paths::Literal(all) if all.iter().any(Literal::is_root));
        self.has_paths_inside(outer) && (!is_everywhere || outer.covers(self))
    }

    /// Whether these paths are literal, and each that `outer` matches lies strictly inside those of `outer`.
    fn has_paths_inside(&self, outer: &Self) -> bool {
        let (Paths::Literal(own), outer) = (self.paths(), outer.paths()) else { return false };
        own.iter().filter(|path| outer.overlap(path)).all(|path| match outer {
            Paths::Literal(outer) => {
                outer.iter().any(|outer| outer.contains(path))
                    && !outer.iter().any(|outer| path.contains(outer) || path.names(outer))
            }
            Paths::Regex(pattern) if path.is_prefix => {
                let parent = path.text.trim_end_matches('/').rfind('/').map(|at| &path.text[..=at]);
                pattern.is_open_ended && parent.is_some_and(|parent| pattern.is_match(parent.as_bytes()))
            }
            Paths::Regex(_) => true,
        })
    }

    fn paths(&self) -> &Paths<'a> {
        self.paths.get_or_init(|| Paths::of(&self.route.matches))
    }
}

impl<'a> Paths<'a> {
    fn of(matches: &'a Match) -> Self {
        if let Some(source) = &matches.path_regex {
            return Self::of_regex(source);
        }
        let prefixes = matches.path_prefix.iter().map(|prefix| Literal::prefix(prefix));
        let all = Vec::from_iter(matches.path.iter().map(|path| Literal::exact(path)).chain(prefixes));
        Self::Literal(if all.is_empty() { vec![Literal::prefix("/")] } else { all })
    }

    fn of_regex(source: &'a str) -> Self {
        let mut pattern = Pattern {
            source,
            regex: OnceCell::new(),
            starts: vec![Vec::new()],
            ends: vec![Vec::new()],
            is_open_ended: false,
        };
        let mut parser = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build();
        let Ok(parsed) = parser.parse(source) else { return Self::Regex(pattern) };
        let (properties, extract) =
            (parsed.properties(), |kind| Extractor::new().kind(kind).extract(&parsed));
        let (starts, ends) = (extract(ExtractKind::Prefix), extract(ExtractKind::Suffix));
        let starts = starts.literals().filter(|_| properties.look_set_prefix().contains(Look::Start));
        let ends = ends.literals().filter(|_| properties.look_set_suffix().contains(Look::End));
        let other_assertions = properties.look_set().remove(Look::Start);
        if let (Some(paths), Some(_)) = (starts, ends)
            && other_assertions.remove(Look::End).is_empty()
            && paths.iter().all(|path| path.is_exact())
        {
            let paths = paths.iter().map(|path| Literal::exact(&String::from_utf8_lossy(path.as_bytes())));
            return Self::Literal(paths.collect());
        }
        // An escape has several spellings, so only the text beside it is certain.
        if let Some(starts) = starts {
            let certain =
                starts.iter().filter_map(|start| start.as_bytes().split(|byte| *byte == b'%').next());
            pattern.starts = certain.map(decoded).collect();
        }
        if let Some(ends) = ends.filter(|ends| ends.iter().all(|end| !end.as_bytes().contains(&b'%'))) {
            pattern.ends = ends.iter().map(|end| decoded(end.as_bytes())).collect();
        }
        pattern.is_open_ended = other_assertions.is_empty();
        Self::Regex(pattern)
    }

    fn overlap(&self, path: &Literal) -> bool {
        match self {
            Self::Literal(own) => own.iter().any(|own| own.contains(path) || path.contains(own)),
            Self::Regex(pattern) if path.is_prefix => pattern
                .starts
                .iter()
                .any(|start| start.starts_with(&path.decoded) || path.decoded.starts_with(start)),
            Self::Regex(pattern) => {
                pattern.starts.iter().any(|start| path.decoded.starts_with(start))
                    && (pattern.is_match(path.text.as_bytes()) || pattern.is_match(&path.decoded))
            }
        }
    }
}

impl Literal {
    fn exact(path: &str) -> Self {
        Self { text: path.to_owned(), decoded: decoded(path.as_bytes()), is_prefix: false }
    }

    fn prefix(prefix: &str) -> Self {
        Self { is_prefix: true, ..Self::exact(&format!("{}/", prefix.strip_suffix('/').unwrap_or(prefix))) }
    }

    fn is_root(&self) -> bool {
        self.is_prefix && self.text == "/"
    }

    /// Whether this is the very path that was written as `prefix`, with or without a slash at its end.
    fn names(&self, prefix: &Self) -> bool {
        !prefix.is_root() && Self::prefix(&self.text).decoded == prefix.decoded
    }

    /// Whether it contains `other` in some spelling of the two.
    fn contains(&self, other: &Self) -> bool {
        self.includes(other, &self.decoded, &other.decoded)
    }

    /// Whether it contains `other` as both are written.
    fn covers(&self, other: &Self) -> bool {
        self.includes(other, self.text.as_bytes(), other.text.as_bytes())
    }

    fn includes(&self, other: &Self, own_path: &[u8], other_path: &[u8]) -> bool {
        match self.is_prefix {
            true => other_path.starts_with(own_path) || own_path.strip_suffix(b"/") == Some(other_path),
            false => !other.is_prefix && own_path == other_path,
        }
    }
}

impl Pattern<'_> {
    /// An invalid pattern has an error of its own, and matches nothing.
    fn is_match(&self, path: &[u8]) -> bool {
        let regex = self.regex.get_or_init(|| compile_pattern(self.source).ok());
        regex.as_ref().is_some_and(|regex| regex.is_match(path))
    }
}

/// Returns the path without escapes and repeated slashes, which is the same for all of its spellings.
fn decoded(path: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::from_iter(percent_decode(path));
    bytes.dedup_by(|next, previous| (*previous, *next) == (b'/', b'/'));
    bytes
}

fn covers_host(wide: &str, narrow: &str) -> bool {
    let [wide, narrow] = [wide, narrow].map(|host| host.trim_end_matches('.').as_bytes());
    match wide.strip_prefix(b"*") {
        Some(suffix) => {
            narrow.len() > suffix.len() && narrow[narrow.len() - suffix.len()..].eq_ignore_ascii_case(suffix)
        }
        None => wide.eq_ignore_ascii_case(narrow),
    }
}

/// A list holds alternatives, and an empty one matches everything.
fn lists_overlap(one: &[String], two: &[String], overlap: impl Fn(&String, &String) -> bool) -> bool {
    one.is_empty() || two.is_empty() || any_pair(one, two, overlap)
}

fn covers_list(wide: &[String], narrow: &[String], covers: impl Fn(&String, &String) -> bool) -> bool {
    wide.is_empty()
        || !narrow.is_empty() && narrow.iter().all(|one| wide.iter().any(|other| covers(other, one)))
}

fn any_pair<T>(one: &[T], two: &[T], test: impl Fn(&T, &T) -> bool) -> bool {
    one.iter().any(|a| two.iter().any(|b| test(a, b)))
}

/// A request may have two different values, but the proxy then gives it to the route with the guard.
fn values_overlap(one: &BTreeMap<String, ValueMatch>, two: &BTreeMap<String, ValueMatch>) -> bool {
    let is_absent = |value: &ValueMatch| *value == ValueMatch::Present(false);
    one.iter().filter_map(|(name, value)| Some((value, two.get(name)?))).all(|pair| match pair {
        (ValueMatch::Exact(a), ValueMatch::Exact(b)) => a == b,
        (a, b) => is_absent(a) == is_absent(b),
    })
}

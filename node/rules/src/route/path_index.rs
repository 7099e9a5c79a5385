//! An index of the routes of one host, which looks routes up by request path if there are many. Performs no I/O.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

use super::{PathCondition, PathMatcher, RouteRequest, Rule};
use crate::hash_key::mix;

/// Minimum number of routing rules for which a path index is built. From this size on, hash lookups cost less than
/// comparing each rule.
const INDEXED_RULES_MIN: usize = 16;

/// A list of HTTP routing rules, stored as their indexes in the order of the configuration file.
#[derive(Debug, Default)]
pub(super) struct RuleList {
    all: Vec<usize>,
    index: Option<Box<PathIndex>>,
}

#[derive(Debug, Default)]
struct PathIndex {
    /// The indexes of the routing rules, keyed by their exact path or path prefix.
    by_literal: HashMap<Box<str>, Vec<usize>, BuildHasherDefault<PathHasher>>,
    /// A bit set of the path depths that occur in the route index. Bit N is set if an indexed path has N slashes; the
    /// last bit also stands for all deeper paths. A route lookup skips the depths whose bit is not set.
    depths: u64,
    /// The routing rules that cannot be indexed by path and so are always checked: those without a path, with a regex,
    /// or with percent-escapes.
    others: Vec<usize>,
}

/// Hashes paths eight bytes at a time. It needs no random key, because clients only look paths up and never insert any.
#[derive(Default)]
struct PathHasher(u64);

impl Hasher for PathHasher {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        for word in words.iter().map(|word| u64::from_le_bytes(*word)).chain([rest]) {
            self.0 = mix(self.0 ^ word);
        }
    }

    /// Skips the terminator byte that is appended when a `str` is hashed. It is not needed, because each key of the
    /// route index is a single string.
    fn write_u8(&mut self, _: u8) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

impl RuleList {
    pub(super) fn push(&mut self, rule: usize) {
        self.all.push(rule);
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Builds the index of routing rules by path, once all rules have been added.
    pub(super) fn index_paths(&mut self, rules: &[Rule]) {
        if self.all.len() < INDEXED_RULES_MIN {
            return;
        }
        let index = self.index.insert(Box::default());
        for &rule in &self.all {
            match rules[rule].paths.iter().map(literal).collect::<Option<Vec<_>>>() {
                Some(literals) if !literals.is_empty() => {
                    for literal in literals {
                        index.depths |= depth_bit(literal.matches('/').count());
                        index.by_literal.entry(literal.into()).or_default().push(rule);
                    }
                }
                Some(_) | None => index.others.push(rule),
            }
        }
    }

    /// Returns the index of the first routing rule that matches the request, if that index is below `before`; otherwise
    /// returns `before`.
    #[inline]
    pub(super) fn first_match(&self, rules: &[Rule], before: usize, request: &RouteRequest<'_>) -> usize {
        match &self.index {
            // A path with escapes can match a literal that differs from it.
            Some(index) if !request.is_encoded => index.first_match(rules, before, request),
            Some(_) | None => scan(&self.all, rules, before, request),
        }
    }
}

impl PathIndex {
    fn first_match(&self, rules: &[Rule], before: usize, request: &RouteRequest<'_>) -> usize {
        let (path, mut first) = (request.path, before);
        let ends = (0..=path.len()).filter(|end| path.as_bytes().get(*end).is_none_or(|byte| *byte == b'/'));
        for (depth, end) in ends.enumerate() {
            if self.depths & depth_bit(depth) != 0
                && let Some(list) = self.by_literal.get(&path[..end])
            {
                first = scan(list, rules, first, request);
            }
        }
        scan(&self.others, rules, first, request)
    }
}

#[inline]
fn scan(list: &[usize], rules: &[Rule], before: usize, request: &RouteRequest<'_>) -> usize {
    let mut earlier = list.iter().copied().take_while(|&rule| rule < before);
    earlier.find(|&rule| rules[rule].matches(request)).unwrap_or(before)
}

fn literal(condition: &PathCondition) -> Option<&str> {
    match &condition.path {
        PathMatcher::Exact(path) | PathMatcher::Prefix(path) if !condition.has_escapes => Some(path),
        PathMatcher::Exact(_) | PathMatcher::Prefix(_) | PathMatcher::Regex(_) => None,
    }
}

fn depth_bit(depth: usize) -> u64 {
    1 << depth.min(63)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        super::{PathForm, Router},
        *,
    };
    use crate::model::{PathMatch, RouteSettings};

    const PATH: &str = "(/[abc]){1,3}/?|/";

    fn condition() -> impl Strategy<Value = PathMatch> {
        prop_oneof![8 => PATH.prop_map(PathMatch::Exact), 3 => "(/[abc]){2,3}/?".prop_map(PathMatch::Prefix), 1 => "(/[abc]){3}".prop_map(PathMatch::Regex)]
    }

    proptest! {
        #[test]
        fn the_index_finds_the_same_route_as_a_scan(
            conditions in prop::collection::vec(prop::collection::vec(condition(), 1..3), INDEXED_RULES_MIN..50),
            last in prop::option::of(PATH.prop_map(PathMatch::Prefix)),
            paths in prop::collection::vec("(/[abcd]){1,4}/?|/", 20),
        ) {
            let base = RouteSettings::hosts("r", Vec::<String>::new(), "p");
            let routes = conditions.into_iter().map(|paths| RouteSettings { paths, ..base.clone() });
            let routes: Vec<_> = routes.chain([RouteSettings { paths: Vec::from_iter(last), ..base.clone() }]).collect();
            let Router { rules, any_host, .. } = Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap();
            prop_assert!(any_host.index.is_some());
            for path in &paths {
                let request = RouteRequest { path, ..RouteRequest::from_server_name("h") };
                prop_assert_eq!(any_host.first_match(&rules, usize::MAX, &request), scan(&any_host.all, &rules, usize::MAX, &request));
            }
        }
    }
}

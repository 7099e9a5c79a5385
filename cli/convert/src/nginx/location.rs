//! Orders a server's locations so that the first match is the one that nginx would choose.
//!
//! nginx takes an exact match, else finds the longest prefix and searches the locations inside it, then tries the regular
//! expressions in order unless that prefix has `^~`, and only then settles for the prefix.

use super::{
    condition::{Condition, Subject, Test},
    pattern::{Pattern, encode_path},
    scope::Scope,
    syntax::Directive,
};

#[derive(Clone)]
pub(super) struct Entry<'a> {
    pub(super) conditions: Vec<Condition>,
    pub(super) scope: Scope<'a>,
    pub(super) kind: EntryKind,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum EntryKind {
    Location,
    /// nginx redirects `/a` to a proxied `location /a/`.
    AddSlash,
    /// The pattern cannot be translated, so the conditions cover more than the location.
    Untranslatable,
}

/// The arguments of a `location`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Selector<'a> {
    Exact(&'a str),
    Prefix(&'a str),
    /// `^~`
    FinalPrefix(&'a str),
    Regex {
        operator: &'a str,
        pcre: &'a str,
    },
    Named(&'a str),
}

impl<'a> Selector<'a> {
    pub(super) fn of(location: &'a Directive) -> Self {
        let first = location.arg(0);
        let operator =
            ["=", "^~", "~*", "~"].into_iter().find(|operator| first.starts_with(operator)).unwrap_or("");
        let text = location.args.get(1).map_or(&first[operator.len()..], String::as_str);
        match operator {
            "=" => Self::Exact(text),
            "^~" => Self::FinalPrefix(text),
            "" if text.starts_with('@') => Self::Named(text),
            "" => Self::Prefix(text),
            _ => Self::Regex { operator, pcre: text },
        }
    }

    pub(super) fn prefix(self) -> Option<&'a str> {
        match self {
            Self::Prefix(prefix) | Self::FinalPrefix(prefix) => Some(prefix),
            Self::Exact(_) | Self::Regex { .. } | Self::Named(_) => None,
        }
    }

    pub(super) fn path(self) -> Option<&'a str> {
        if let Self::Exact(path) = self { Some(path) } else { self.prefix() }
    }
}

/// The last entry is the server itself, which handles the requests that match no location.
pub(super) fn entries<'a>(server: &Scope<'a>) -> Vec<Entry<'a>> {
    let Search { decisive, prefixes } = search(server, &[]);
    let rest = Entry { conditions: Vec::new(), scope: server.clone(), kind: EntryKind::Location };
    decisive.into_iter().chain(prefixes).chain([rest]).collect()
}

#[derive(Default)]
struct Search<'a> {
    /// The matches that end the search.
    decisive: Vec<Entry<'a>>,
    /// The matches that a regular expression of an outer block overrides.
    prefixes: Vec<Entry<'a>>,
}

fn search<'a>(parent: &Scope<'a>, outer: &[Condition]) -> Search<'a> {
    let locations: Vec<_> =
        parent.own("location").map(|block| (Selector::of(block), parent.enter(block))).collect();
    let entry = |test: Test, scope: &Scope<'a>, kind| Entry {
        conditions: [outer, &[Condition::new(Subject::Path, test)]].concat(),
        scope: scope.clone(),
        kind,
    };
    let mut found = Search::default();
    for (selector, scope) in &locations {
        if let Selector::Exact(path) = selector {
            found.decisive.push(entry(Test::equals(&encode_path(path)), scope, EntryKind::Location));
        }
        let bare = selector.path().and_then(|path| path.strip_suffix('/')).filter(|bare| !bare.is_empty());
        let is_proxied = scope.handler().is_some_and(|handler| handler.name.ends_with("_pass"));
        if let Some(bare) =
            bare.filter(|bare| is_proxied && locations.iter().all(|(other, _)| other.path() != Some(bare)))
        {
            found.decisive.push(entry(Test::equals(&encode_path(bare)), scope, EntryKind::AddSlash));
        }
    }

    let mut by_length: Vec<_> = locations
        .iter()
        .filter_map(|(selector, scope)| Some((selector.prefix()?, selector, scope)))
        .collect();
    // A prefix sorts after those that extend it, and otherwise keeps its place in the file.
    let extensions = |prefix: &str| {
        locations
            .iter()
            .filter_map(|(other, _)| other.prefix())
            .filter(|other| other.starts_with(prefix))
            .count()
    };
    by_length.sort_by_cached_key(|(prefix, ..)| extensions(prefix));
    for (prefix, selector, scope) in by_length {
        let own = entry(Test::Prefix(encode_path(prefix)), scope, EntryKind::Location);
        let longer = locations.iter().filter_map(|(other, _)| match other {
            Selector::Prefix(other) if other.len() > prefix.len() && other.starts_with(prefix) => {
                Some(Condition::new(Subject::Path, Test::Prefix(encode_path(other))).negated())
            }
            _ => None,
        });
        let longer: Vec<_> = longer.collect();
        // What comes before the regular expressions also comes before the longer prefixes, and must exclude them.
        let excluding =
            |entry: Entry<'a>| Entry { conditions: [entry.conditions, longer.clone()].concat(), ..entry };
        let nested = search(scope, &own.conditions);
        found.decisive.extend(nested.decisive.into_iter().map(excluding));
        let rest = nested.prefixes.into_iter().chain([own]);
        match selector {
            Selector::FinalPrefix(_) if outer.is_empty() => found.decisive.extend(rest.map(excluding)),
            _ => found.prefixes.extend(rest),
        }
    }

    for (selector, scope) in &locations {
        let Selector::Regex { operator, pcre } = selector else { continue };
        let (conditions, kind) = regex_conditions(pcre, operator);
        let mut own = Entry { conditions: [outer, &conditions].concat(), scope: scope.clone(), kind };
        // A nested `^~` disables only the regular expressions beside it.
        for (other, _) in locations.iter().filter(|_| !outer.is_empty()) {
            if let Selector::FinalPrefix(prefix) = other {
                own.conditions
                    .push(Condition::new(Subject::Path, Test::Prefix(encode_path(prefix))).negated());
            }
        }
        if own.kind == EntryKind::Location {
            found.decisive.extend(search(scope, &own.conditions).decisive);
        }
        found.decisive.push(own);
    }
    found
}

fn regex_conditions(pcre: &str, operator: &str) -> (Vec<Condition>, EntryKind) {
    let matches = |pattern| Condition::new(Subject::Path, Test::Matches(pattern));
    if let Some((pattern, exception)) = Pattern::with_exception(pcre, operator) {
        return (vec![matches(pattern), matches(exception).negated()], EntryKind::Location);
    }
    match Pattern::for_path(pcre, operator) {
        Some(pattern) => (vec![matches(pattern)], EntryKind::Location),
        None => (Vec::from_iter(Pattern::superset(pcre, operator).map(matches)), EntryKind::Untranslatable),
    }
}

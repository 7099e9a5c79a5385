//! Finds out whether nginx may pass the URL of an index file to an application. A route would send the file instead.

use std::{collections::BTreeSet, ptr};

use regex_syntax::hir::{Class, Hir, HirKind};

use super::{
    catalog,
    condition::Test,
    location::{Entry, EntryKind, Selector},
    router::Router,
    scope::Scope,
    syntax::Directive,
};

/// A pattern with more shapes is assumed to match an index.
const SAMPLES_MAX: usize = 2048;

impl<'a> Router<'a> {
    /// Whether some directory of this location has an index URL that another location does not serve as a file.
    pub(super) fn is_index_forwarded(&self, name: &str, scope: &Scope<'a>) -> bool {
        let is_active = |directive: &Directive| {
            directive.name.ends_with("_pass") || catalog::reason_to_close(directive).is_some()
        };
        self.is_index_in(name, scope, |other| {
            let mut children = other.block().children().iter();
            children.any(|child| child.name != "location" && (is_active(child) || child.contains(&is_active)))
        })
    }

    /// Whether some directory of this location has an index URL that another location looks up in another directory.
    pub(super) fn is_index_moved(&self, name: &str, scope: &Scope<'a>) -> bool {
        let root = |scope: &Scope<'a>| scope.all(&["root", "alias"]).pop().map(|it| (&it.name, &it.args));
        self.is_index_in(name, scope, |other| root(other) != root(scope))
    }

    fn is_index_in(&self, name: &str, scope: &Scope<'a>, test: impl Fn(&Scope<'a>) -> bool) -> bool {
        let is_own = |entry: &Entry<'a>| ptr::eq(entry.scope.block(), scope.location());
        let is_named = matches!(Selector::of(scope.location()), Selector::Named(_));
        let own = self.entries.iter().filter(|entry| is_own(entry)).filter_map(directories).flatten();
        let own = BTreeSet::from_iter(own.take(16).chain(["/".to_owned()]));
        let is_candidate = |entry: &&Entry<'a>| {
            entry.kind != EntryKind::AddSlash
                && entry.scope.block().name == "location"
                && !is_own(entry)
                && test(&entry.scope)
        };
        self.entries.iter().filter(is_candidate).any(|other| {
            let is_other = |entry: &Entry<'a>| ptr::eq(entry, other);
            let Some(directories) = directories(other) else { return true };
            let mut candidates =
                own.iter().flat_map(|own| directories.iter().map(move |it| format!("{own}{}", &it[1..])));
            candidates.any(|directory| {
                let url = format!("{directory}{name}");
                matches(other, &url)
                    && self.entry_for(&url).is_some_and(is_other)
                    && self
                        .entry_for(&directory)
                        .is_some_and(|entry| is_own(entry) || (is_named && !is_other(entry)))
            })
        })
    }

    fn entry_for(&self, path: &str) -> Option<&Entry<'a>> {
        self.entries.iter().find(|entry| matches(entry, path))
    }
}

fn matches(entry: &Entry<'_>, path: &str) -> bool {
    entry.conditions.iter().all(|condition| condition.test.passes(path) != condition.is_negated)
}

/// Returns directories in which the location may match, for each shape that its paths can have.
fn directories(entry: &Entry<'_>) -> Option<BTreeSet<String>> {
    let mut directories = BTreeSet::from(["/".to_owned()]);
    for condition in entry.conditions.iter().filter(|condition| !condition.is_negated) {
        let paths = match &condition.test {
            Test::OneOf(paths) => paths.clone(),
            Test::Prefix(prefix) => vec![prefix.clone()],
            Test::Matches(pattern) => {
                let mut parser = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build();
                samples(&parser.parse(pattern.source()).ok()?)?
            }
        };
        for path in paths {
            let path = format!("/{}/", path.trim_matches('/')).replace("//", "/");
            directories.extend(path.match_indices('/').map(|(end, _)| path[..=end].to_owned()));
        }
    }
    Some(directories)
}

/// Returns a text for each alternative, with and without the optional parts.
fn samples(hir: &Hir) -> Option<Vec<String>> {
    let texts = match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => vec![String::new()],
        HirKind::Literal(literal) => vec![String::from_utf8_lossy(&literal.0).into_owned()],
        HirKind::Class(class) => {
            let class = match class {
                Class::Bytes(class) => class.clone(),
                Class::Unicode(class) => class.to_byte_class()?,
            };
            let has = |byte: &u8| class.iter().any(|range| (range.start()..=range.end()).contains(byte));
            let ordinary = (b'a'..=b'z').chain(b'0'..=b'~').chain(b'!'..b'/').find(has);
            ordinary
                .into_iter()
                .chain(Some(b'/').filter(has))
                .map(|byte| char::from(byte).to_string())
                .collect()
        }
        HirKind::Capture(capture) => samples(&capture.sub)?,
        HirKind::Repetition(repetition) => {
            let counts = repetition.min.min(256)..=repetition.min.clamp(1, 256);
            let once = samples(&repetition.sub)?;
            counts.flat_map(|count| once.iter().map(move |text| text.repeat(count as usize))).collect()
        }
        HirKind::Alternation(parts) => parts.iter().map(samples).collect::<Option<Vec<_>>>()?.concat(),
        HirKind::Concat(parts) => parts.iter().try_fold(vec![String::new()], |starts, part| {
            let ends = samples(part)?;
            (starts.len() * ends.len() <= SAMPLES_MAX).then(|| {
                starts.iter().flat_map(|start| ends.iter().map(move |end| format!("{start}{end}"))).collect()
            })
        })?,
    };
    let texts = BTreeSet::from_iter(texts);
    (texts.len() <= SAMPLES_MAX).then(|| Vec::from_iter(texts))
}

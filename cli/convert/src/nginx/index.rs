//! Finds out whether nginx, which searches the locations again for an index file, may do anything but send it.

use std::{collections::BTreeSet, ptr};

use regex_syntax::hir::{Class, Hir, HirKind};

use super::{
    catalog,
    condition::{Condition, Subject, Test},
    location::{Entry, EntryKind, Selector},
    notes::Notes,
    request::{Purpose, Request, Rewrite},
    route::{Action, Route},
    router::{Converted, Router},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
};
use crate::table::{Table, Value};

/// A pattern with more shapes is assumed to match an index.
const SAMPLES_MAX: usize = 2048;

/// An index that nginx does not simply send.
pub(super) struct Interception {
    pub(super) url: String,
    /// Whether it has other access rules or a fixed response, and does not only lead to a target or another file.
    pub(super) is_guarded: bool,
}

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

    /// Returns an index URL below `uri` that nginx guards or responds to in a way that the routes would not.
    ///
    /// The proxy applies the guard of an earlier route to the client's URL with the index appended. That covers neither a
    /// rewritten path, nor a later route, nor a second guard, nor a response that guards nothing.
    pub(super) fn intercepted_index(
        &self,
        name: &str,
        uri: &Template,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Option<Interception> {
        let may_guard_any = |entry: &Entry<'a>| {
            let is_guard =
                |it: &Directive| ["deny", "auth_basic", "auth_request", "return"].contains(&it.name.as_str());
            entry.scope.block().contains(&is_guard) && directories(entry).is_none()
        };
        if !uri.is_path() && uri.constant().is_none() && self.entries.iter().any(may_guard_any) {
            return Some(Interception { url: format!("{}…/{name}", uri.start()), is_guarded: true });
        }
        let notes = Notes::default();
        let trial = self.for_trial(&notes);
        let own = trial.guarded_path(request).ok()?;
        let own = own.table.get("access");
        let position = |path: &str| self.entries.iter().position(|entry| matches(entry, path));
        let intercepted = self.index_urls(name, uri, scope, request).into_iter().filter_map(|url| {
            let is_checked = uri.is_path() && position(&url) <= position(&url[..url.len() - name.len()]);
            let path = Template::text(&url);
            let redirected =
                Request { path: path.clone(), is_internal: true, purpose: Purpose::Index, ..request.clone() };
            let routes = trial.run_script(&self.server.scope, redirected);
            let has_other_access = |route: &Route<'_>| route.table.get("access") != own;
            let differing = routes_of_get(&routes).filter(|route| match &route.action {
                Action::Files(file) => {
                    *file != path || (has_other_access(route) && !(is_checked && own.is_none()))
                }
                Action::Local => !(is_checked && is_guard(route)),
                Action::Closed(_) => !(is_checked && own.is_none()),
                Action::Proxy(_) => true,
            });
            let is_guarded = differing.map(|route| !route.has_content() || has_other_access(route)).max()?;
            Some(Interception { url, is_guarded })
        });
        intercepted.min_by_key(|it| !it.is_guarded)
    }

    /// Returns a route that has only the path of the requests and the checks that they have passed.
    pub(super) fn guarded_path(&self, request: &Request<'a>) -> Converted<'a, Route<'a>> {
        let mut route = Route::new(request.origin, Action::Files(request.path.clone()), Table::new());
        self.add_guards(&mut route, request)?;
        Ok(route)
    }

    /// Returns one index URL for each location that the directories of these requests can lead to.
    fn index_urls(
        &self,
        name: &str,
        uri: &Template,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Vec<String> {
        match uri.pieces() {
            [Piece::Text(directory)] => return vec![format!("{directory}{name}")],
            [.., Piece::Text(end)] if !end.ends_with('/') => return Vec::new(),
            _ => {}
        }
        let is_own = |entry: &Entry<'a>| ptr::eq(entry.scope.block(), scope.location());
        // Otherwise the directory may belong to any location.
        let has_selected_location =
            *uri == request.path && request.rewrite != Rewrite::Final && self.entries.iter().any(is_own);
        let is_requested = |directory: &str| {
            let mut facts =
                request.facts.iter().filter(|fact| uri.is_path() && fact.subject == Subject::Path);
            directory.starts_with(uri.start())
                // Hidden files are not served.
                && !directory.replace("/.well-known/", "/").contains("/.")
                && facts.all(|fact| fact.test.passes(directory) != fact.is_negated)
                && (!has_selected_location || self.entry_for(directory).is_some_and(is_own))
        };
        let start = format!("{}/", uri.start().trim_end_matches('/'));
        let own = self.entries.iter().filter(|entry| is_own(entry)).filter_map(directories).flatten();
        let own = BTreeSet::from_iter(own.take(16).chain(["/".to_owned(), start]));
        let urls = self.entries.iter().filter_map(|other| {
            let directories = directories(other).unwrap_or_else(|| BTreeSet::from(["/".to_owned()]));
            let mut urls = own
                .iter()
                .flat_map(|own| directories.iter().map(move |it| format!("{own}{}{name}", &it[1..])));
            urls.find(|url| {
                matches(other, url)
                    && is_requested(&url[..url.len() - name.len()])
                    && self.entry_for(url).is_some_and(|entry| ptr::eq(entry, other))
            })
        });
        urls.collect()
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

/// Returns the routes that a GET may take.
fn routes_of_get<'r, 'a>(routes: &'r [Route<'a>]) -> impl Iterator<Item = &'r Route<'a>> {
    let get = [Condition::new(Subject::Method, Test::equals("GET"))];
    let last =
        routes.iter().position(|route| route.conditions.iter().all(|it| it.decide(&get) == Some(true)));
    routes.iter().take(last.map_or(routes.len(), |last| last + 1)).filter(move |route| {
        // A path here is `$request_uri`, by which sites redirect only the clients that name the index themselves.
        let is_by_path = |it: &Condition| it.subject == Subject::Path && !it.is_negated;
        route.conditions.iter().all(|it| it.decide(&get) != Some(false))
            && !(route.table.get("redirect").is_some() && route.conditions.iter().any(is_by_path))
    })
}

/// Whether the proxy treats a fixed response as a guard: it is an error, or depends on the client.
fn is_guard(route: &Route<'_>) -> bool {
    let is_of_client =
        |it: &Condition| matches!(it.subject, Subject::Header(_) | Subject::Parameter(_) | Subject::ClientIp);
    matches!(route.table.get("respond.status"), Some(Value::Integer(400..)))
        || route.conditions.iter().any(is_of_client)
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

//! Converts `root`, `alias`, `index` and `internal` to routes with `files`.

use super::{
    access::denies_all,
    catalog,
    index::Interception,
    location::{Entry, EntryKind, Selector},
    path_rewrite::{after_prefix, path_table},
    pattern::{Pattern, escape},
    request::Request,
    respond::{error_page, takes_status_of_target},
    route::{Action, Route},
    router::{Converted, Router, Routes},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
};
use crate::{
    NoteKind,
    table::{Table, Value},
};

/// Where Debian, Red Hat and the container images have nginx's prefix.
const PREFIX: &str = "/usr/share/nginx";
const GUARDS: [&str; 5] = ["allow", "deny", "auth_basic", "auth_request", "limit_except"];
const ALWAYS_DIFFERENT: &str = "every node needs the directory. Media types are built in, whatever `default_type` says. Hidden files, links out of the root and directories without an index count as missing. Other methods than GET and HEAD get 405 with `Allow`, or skip a route with `fall_through`. `ETag` has another format, a 206 has `Accept-Ranges`, a listing has another layout and a charset, and a 404 page has no `ETag`, is not compressed, and is not sent for an `internal` location";

pub(super) struct File {
    pub(super) root: String,
    /// Below the root.
    pub(super) path: Template,
}

/// Whether a request for a directory is served.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Directories {
    Indexed,
    Missing,
}

impl<'a> Router<'a> {
    /// Maps a URI to a file by `root` or `alias`.
    pub(super) fn locate_file(
        &self,
        scope: &Scope<'a>,
        request: &Request<'a>,
        uri: &Template,
    ) -> Converted<'a, File> {
        let Some(directive) = scope.all(&["root", "alias"]).pop() else {
            return Ok(File { root: format!("{PREFIX}/html"), path: uri.clone() });
        };
        let unconvertible = || {
            directive.unconvertible("the directory depends on the request. Write a route with a constant `files.root` for each one")
        };
        if ["document_root", "realpath_root", "request_filename"]
            .iter()
            .any(|name| directive.arg(0).to_ascii_lowercase().contains(name))
        {
            return Err(unconvertible());
        }
        let mut base = self.expand(directive.arg(0), scope, request);
        if !base.start().is_empty() && !base.start().starts_with('/') {
            self.notes.difference(
                directive,
                &format!("the path is relative to nginx's prefix, for which {PREFIX} is assumed"),
            );
            base = Template::text(&format!("{PREFIX}/")).join(&base);
        }
        let file = |root: &str, path: Template| {
            let root = root
                .split('/')
                .filter(|segment| !["", "."].contains(segment))
                .flat_map(|segment| ["/", segment]);
            Ok(File { root: root.collect(), path: normalise(&path) })
        };
        if directive.name == "root" {
            return file(base.constant().ok_or_else(unconvertible)?, uri.clone());
        }
        let whole = match Selector::of(scope.parent_of(directive)).prefix() {
            // A prefix without a slash usually means a directory, and `strip_prefix` says that best.
            Some(prefix)
                if uri.is_path()
                    && !prefix.ends_with('/')
                    && !base.start().rsplit('/').next().unwrap_or_default().contains('.') =>
            {
                self.notes.difference(directive, "only whole segments are replaced: a longer name that starts like the location is looked up inside the directory");
                let pattern =
                    Pattern::new(&format!("^{}(/.*)$", escape(prefix))).ok_or_else(unconvertible)?;
                return file(base.constant().ok_or_else(unconvertible)?, Piece::Group(pattern, 1).into());
            }
            Some(prefix) => {
                if prefix.ends_with('/') && !base.start().ends_with('/') {
                    self.notes.difference(directive, "unlike its location, it has no trailing slash. File names are appended to it as in nginx, but its index is served");
                }
                base.join(&after_prefix(uri, prefix).unwrap_or(uri.clone()))
            }
            None => base.clone(),
        };
        let (root, _) = base.start().rsplit_once('/').ok_or_else(unconvertible)?;
        file(root, whole.strip_prefix(root).ok_or_else(unconvertible)?)
    }

    /// What nginx does in a location without `proxy_pass` and `try_files`.
    pub(super) fn static_files(&self, scope: &Scope<'a>, request: Request<'a>) -> Converted<'a, Routes<'a>> {
        if scope.all(&["root", "alias"]).is_empty() && scope.get("index").is_none() {
            let message =
                "without a `root`, these requests get 404, and not the pages in nginx's own directory `html`";
            self.notes.difference(scope.block(), message);
            return self.respond_with_status(404, scope, request);
        }
        let route = self.file_route(&request.path, Directories::Indexed, scope, &request)?;
        self.with_not_found(route, scope, request)
    }

    /// Applies `error_page 404` to the last route of a location, which responds with 404 for a missing file.
    pub(super) fn with_not_found(
        &self,
        mut route: Route<'a>,
        scope: &Scope<'a>,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let has_access = route.table.get("access").is_some();
        // Directories without an index and other methods fall through like missing files.
        let fallback = error_page(404, scope, &request).filter(|page| takes_status_of_target(page));
        self.note_error_pages(scope, &request, |status| match status {
            401 | 403 if has_access => true,
            403 | 405 => fallback.is_none() || error_page(status, scope, &request) != fallback,
            _ => false,
        });
        let Some(page) = error_page(404, scope, &request) else {
            self.note_error_pages(scope, &request, |status| status == 404);
            return Ok(vec![route]);
        };
        let routes = self.follow_error_page(page, scope, request.clone())?;
        if takes_status_of_target(page) {
            fall_through(&mut route);
            return Ok([vec![route], routes].concat());
        }
        let first = routes.first().filter(|first| first.table.get("access") == route.table.get("access"));
        let page_file = match first.map(|first| &first.action) {
            Some(Action::Files(file)) => file.constant().and_then(|file| below_root(file, &route)),
            _ => None,
        };
        match page_file {
            Some(file) => route.table.set("files.not_found", file),
            None => self.note_error_pages(scope, &request, |status| status == 404),
        }
        Ok(vec![route])
    }

    pub(super) fn file_route(
        &self,
        uri: &Template,
        directories: Directories,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Route<'a>> {
        let mut route = self.bare_file_route(uri, scope, request)?;
        let is_single_file = uri.constant().is_some_and(|path| !path.ends_with('/'));
        let index = if directories == Directories::Indexed && !is_single_file {
            self.index(uri, scope, request)
        } else {
            Vec::new()
        };
        if index != ["index.html"] && !is_single_file {
            route.table.set("files.index", index);
        }
        if scope.enabled("autoindex").is_some() && directories == Directories::Indexed && !is_single_file {
            route.table.set("files.listing", true);
        }
        for (directive, coding) in [("brotli_static", "br"), ("gzip_static", "gzip")] {
            if scope.enabled(directive).is_some() {
                route.table.push("files.precompressed", coding);
            }
        }
        // The `types` of `http` are the usual list, but those further in are there to change something.
        for types in scope
            .inner_blocks()
            .flat_map(Directive::children)
            .filter(|child| ["types", "default_type"].contains(&child.name.as_str()))
        {
            self.notes.difference(types, "other extensions keep their built-in media type, and unknown ones are `application/octet-stream`. See `files.types`");
            for entry in types.children() {
                entry.args.iter().for_each(|extension| {
                    route.table.table("files.types").insert(extension, entry.name.as_str())
                });
            }
        }
        self.complete(route, scope, request)
    }

    fn bare_file_route(
        &self,
        uri: &Template,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Route<'a>> {
        let origin = scope.all(&["root", "alias"]).pop().unwrap_or(scope.block());
        let file = self.locate_file(scope, request, uri)?;
        let rewrite = path_table(&file.path).map_err(|reason| {
            origin.unconvertible(format!("{reason}. Write the route's `rewrite` by hand"))
        })?;
        self.notes.difference(origin, ALWAYS_DIFFERENT);
        if Selector::of(scope.location())
            .path()
            .is_some_and(|path| path.contains("/.well-known/acme-challenge"))
        {
            self.notes.difference(scope.location(), "certbot's webroot works only if all nodes share it. With `tls = { acme = true }`, the cluster needs neither certbot nor this route");
        }
        let table = if rewrite.is_empty() { rewrite } else { Table::new().with("rewrite", rewrite) };
        Ok(Route::new(
            request.origin,
            Action::Files(absolute(&file)),
            table.with("files.root", file.root.as_str()),
        ))
    }

    /// Returns the index files. nginx searches the locations again for one, so that a script is run and not sent.
    fn index(&self, uri: &Template, scope: &Scope<'a>, request: &Request<'a>) -> Vec<String> {
        let directives = scope.all(&["index"]);
        let listed = directives
            .iter()
            .flat_map(|&directive| directive.args.iter().map(move |name| (directive, name.as_str())));
        let mut names = Vec::new();
        for (directive, name) in listed.chain(directives.is_empty().then_some((scope.block(), "index.html")))
        {
            if name.contains(['/', '$']) {
                self.notes.unsupported(
                    directive,
                    "an index is the constant name of a file in the requested directory",
                );
            } else if self.is_index_forwarded(name, scope)
                || (!directives.is_empty() && self.is_handled_elsewhere(name, scope, request))
            {
                self.notes.fails_closed(directive, &format!("nginx passes `{name}` to an application or rejects it, so it is not an index here. Write a route for the directories that have one"));
            } else if let Some(Interception { url, is_guarded }) =
                self.intercepted_index(name, uri, scope, request)
            {
                // A rewrite into a tree of files, without an `index` or a directory of its own, is not meant to reach one.
                let is_incidental =
                    !is_guarded && directives.is_empty() && !uri.is_path() && uri.constant().is_none();
                let kind = if is_incidental { NoteKind::Difference } else { NoteKind::FailsClosed };
                self.notes.add(kind, directive, &format!("nginx redirects internally to `{url}`, which has other access rules or is not served as that file, so `{name}` is not an index here. Rewrite the directory's URL to the file's, or give both the same rules"));
            } else {
                if self.is_index_moved(name, scope) {
                    self.notes.difference(directive, &format!("`{name}` is served from this location's directory, whereas nginx takes the `root` or `alias` of the location that matches its URL"));
                }
                names.push(name.to_owned());
            }
        }
        names
    }

    /// Whether a location for single files, such as `~ \.php$`, does something else with an index file than to send it.
    fn is_handled_elsewhere(&self, name: &str, scope: &Scope<'a>, request: &Request<'a>) -> bool {
        let own = Selector::of(scope.location());
        let probe = Request {
            path: Template::text(&format!("{}/{name}", own.path().unwrap_or_default().trim_end_matches('/'))),
            ..request.clone()
        };
        let is_candidate = |entry: &&Entry<'a>| {
            entry.kind != EntryKind::AddSlash
                && (own.path().is_some() || Selector::of(entry.scope.block()).prefix().is_none())
        };
        let entry = self
            .entries
            .iter()
            .filter(is_candidate)
            .find(|entry| matches!(self.open_conditions(entry, &probe), Ok(Some(_))));
        let is_active = |directive: &Directive| {
            directive.name.ends_with("_pass")
                || directive.name == "return"
                || catalog::reason_to_close(directive).is_some()
        };
        entry
            .filter(|entry| {
                entry.scope.block().name == "location" && !std::ptr::eq(entry.scope.block(), scope.location())
            })
            .is_some_and(|entry| {
                entry.scope.block().children().iter().any(is_active)
                    || !matches!(denies_all(&entry.scope), Ok(false))
            })
    }

    /// What a client gets from a location with `internal`. Its files remain available to `X-Accel-Redirect`.
    pub(super) fn internal_location(
        &self,
        scope: &Scope<'a>,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let location = scope.block();
        let entry = self
            .entries
            .iter()
            .find(|entry| std::ptr::eq(entry.scope.block(), location) && entry.kind == EntryKind::Location);
        let is_target = |directive: &Directive| {
            let target = Request {
                path: Template::text(directive.args.last().map_or("", String::as_str)),
                ..request.clone()
            };
            ["error_page", "auth_request", "try_files", "mirror"].contains(&directive.name.as_str())
                && entry.is_some_and(|entry| matches!(self.open_conditions(entry, &target), Ok(Some(_))))
        };
        let is_used_by_nginx = self.server.scope.directives().any(|directive| directive.contains(&is_target));
        let is_plain =
            ["try_files", "return", "rewrite", "if"].iter().all(|name| scope.own(name).next().is_none());
        // `spa` and `not_found` send the file of an internal route, but not one whose URL has a fixed response.
        let is_page = self.server.scope.directives().any(|directive| {
            directive.contains(&|it| is_target(it) && (it.name == "try_files" || it.has("404")))
        });
        // An internal route has no access rules, so those that another location may lack would not protect a page.
        let is_guard = |directive: &Directive| GUARDS.contains(&directive.name.as_str());
        let has_own_guard = location.children().iter().any(is_guard)
            || (is_page || Selector::of(location).prefix().is_none())
                && !scope.all(&GUARDS).is_empty()
                && self.server.scope.own("location").any(|other| other.contains(&is_guard));
        if is_page || !is_used_by_nginx {
            let mut internal = request.clone();
            let conditions = entry.map_or(&[][..], |entry| &entry.conditions);
            internal.capture_path(conditions);
            let is_convertible = is_plain
                && !has_own_guard
                && scope.handler().is_none()
                && conditions.len() == 1
                && !scope.all(&["root", "alias"]).is_empty();
            if is_convertible && let Ok(mut route) = self.bare_file_route(&request.path, scope, &internal) {
                route.table.set("files.internal", true);
                self.notes.difference(location, "`X-Accel-Redirect` reaches these files with the headers and access rules of the route that has forwarded the request, not those of this location");
                return Ok(vec![route]);
            }
            if has_own_guard {
                self.notes.fails_closed(location, "an internal route cannot have access rules, so these files get 404, also through `index`, `spa` and `not_found`. Write a route with `access`");
            } else if !is_used_by_nginx {
                self.notes.unsupported(
                    location,
                    "clients get 404, and `X-Accel-Redirect` is followed only to a plain `root` or `alias`",
                );
            }
        }
        self.respond_with_status(404, scope, request)
    }
}

/// Makes a route match only if its file exists.
pub(super) fn fall_through(route: &mut Route<'_>) {
    // With `fall_through`, the default is to have no index.
    match route.table.get("files.index") {
        _ if route.falls_through() => {}
        Some(Value::List(names)) if names.is_empty() => drop(route.table.remove("files.index")),
        None if !matches!(&route.action, Action::Files(file) if file.constant().is_some()) => {
            route.table.set("files.index", vec!["index.html"])
        }
        _ => {}
    }
    route.table.remove("files.not_found");
    route.table.set("files.fall_through", true);
}

/// Returns the path of a file from the root of a route, if it is below it.
pub(super) fn below_root<'a>(file: &'a str, route: &Route<'_>) -> Option<&'a str> {
    let Some(Value::Text(root)) = route.table.get("files.root") else { return None };
    file.strip_prefix(root.as_str()).filter(|path| path.starts_with('/'))
}

pub(super) fn absolute(file: &File) -> Template {
    normalise(&Template::text(&file.root).join(&file.path))
}

/// Merges the slashes that joining paths has doubled.
pub(super) fn normalise(path: &Template) -> Template {
    let pieces = path.pieces().iter().enumerate().map(|(index, piece)| match piece {
        Piece::Text(text) if path.pieces().get(index + 1) == Some(&Piece::Path) => {
            Piece::Text(text.replace("//", "/").trim_end_matches('/').to_owned())
        }
        Piece::Text(text) => Piece::Text(text.replace("//", "/")),
        _ => piece.clone(),
    });
    pieces.collect()
}

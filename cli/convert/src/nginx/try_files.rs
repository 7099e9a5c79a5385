//! Converts `try_files` to routes that fall through, followed by those of its last argument.

use super::{
    files::{Directories, absolute, below_root, fall_through},
    request::{FileState, Request},
    route::{Action, Route},
    router::{Converted, Router, Routes},
    scope::Scope,
    syntax::Directive,
    template::Template,
};

impl<'a> Router<'a> {
    pub(super) fn try_files(
        &self,
        directive: &'a Directive,
        scope: &Scope<'a>,
        mut request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let (last, names) =
            directive.args.split_last().ok_or_else(|| directive.unconvertible("it has no arguments"))?;
        let mut routes = Vec::new();
        for (uri, directories) in self.candidates(names, scope, &request) {
            if scope.handler().is_some() {
                return Err(directive.unconvertible(
                    "a route cannot forward a request depending on a file. Let the target respond with 404",
                ));
            }
            let file = absolute(&self.locate_file(scope, &request, &uri)?);
            let state = request.file_state(&file);
            if state != Some(FileState::Missing) || directories == Directories::Indexed {
                routes.push(self.file_route(&uri, directories, scope, &request)?);
            }
            if state == Some(FileState::Exists) {
                return Ok(falling_through(routes, Vec::new()));
            }
            request.files.push((file, FileState::Missing));
        }
        let target = self.expand(last, scope, &request);
        // If the fallback page itself is missing, nginx loops and responds with 500.
        let is_final = last == "=404" || target == request.path;
        let rest = match (
            routes.pop_if(|_| is_final),
            last.strip_prefix('=').and_then(|status| status.parse().ok()),
        ) {
            (Some(route), _) => self.with_not_found(route, scope, request)?,
            (None, Some(status)) => self.respond_with_status(status, scope, request)?,
            (None, None) if is_final => self.respond_with_status(404, scope, request)?,
            (None, None) => {
                self.or_close(request.origin, self.redirect_internally(directive, &target, request))
            }
        };
        let mut routes = falling_through(routes, rest);
        if let [.., first, page] = routes.as_slice()
            && let Some(spa) = single_page_app(first, page)
        {
            self.notes
                .difference(directive, "with `spa`, a missing script or image gets 404 instead of the page");
            routes.splice(routes.len() - 2.., [spa]);
        }
        Ok(routes)
    }

    /// Returns the URIs to look for. `$uri $uri/` is one lookup here.
    fn candidates(
        &self,
        names: &[String],
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Vec<(Template, Directories)> {
        let mut candidates: Vec<(Template, Directories)> = Vec::new();
        // These make `try_files` a plain jump.
        let is_absent = |name: &&String| {
            ["", "/dev/null"].contains(&name.as_str()) || name.replace(['-', '_'], "").contains("nonexistent")
        };
        for name in names.iter().filter(|name| !is_absent(name)) {
            let directories = if name.ends_with('/') { Directories::Indexed } else { Directories::Missing };
            let uri = self.expand(
                name.strip_suffix('/').filter(|name| !name.is_empty()).unwrap_or(name),
                scope,
                request,
            );
            match candidates.last_mut().filter(|(last, _)| *last == uri) {
                Some((_, known)) => *known = Directories::Indexed,
                None => candidates.push((uri, directories)),
            }
        }
        candidates
    }
}

/// Joins the routes so that each of `tried` falls through to the next, unless it is the last of all.
fn falling_through<'a>(mut tried: Routes<'a>, rest: Routes<'a>) -> Routes<'a> {
    let count = tried.len() - usize::from(rest.is_empty());
    tried[..count].iter_mut().for_each(fall_through);
    [tried, rest].concat()
}

/// Returns one route with `spa` for two that differ only in that the second serves a fixed HTML page.
fn single_page_app<'a>(first: &Route<'a>, page: &Route<'a>) -> Option<Route<'a>> {
    let Action::Files(file) = &page.action else { return None };
    let path = below_root(file.constant()?, first).filter(|path| path.ends_with(".html"))?;
    let policies = |route: &Route<'_>| {
        Vec::from_iter(
            route.table.entries.iter().filter(|(key, _)| key != "files" && key != "rewrite").cloned(),
        )
    };
    let is_same =
        first.falls_through() && first.conditions == page.conditions && policies(first) == policies(page);
    if !is_same || first.table.get("rewrite.regex").is_some() {
        return None;
    }
    let mut spa = first.clone();
    spa.table.remove("files.fall_through");
    match spa.table.remove("files.index") {
        Some(index) if index == vec!["index.html"].into() => {}
        index => spa.table.set("files.index", index.unwrap_or(Vec::<&str>::new().into())),
    }
    spa.table.set("files.spa", path);
    Some(spa)
}

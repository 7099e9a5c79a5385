//! Converts the responses that nginx makes itself: `return`, redirects and `error_page`.

use super::{
    catalog,
    headers::{Added, SUCCESS_STATUSES, append},
    location::Selector,
    pattern::Pattern,
    request::{Purpose, Query, Request},
    route::Route,
    router::{Converted, Router, Routes},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
};
use crate::table::{Table, Value};

impl<'a> Router<'a> {
    /// `return`
    pub(super) fn respond(
        &self,
        directive: &'a Directive,
        scope: &Scope<'a>,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let texts: Vec<_> = scope.all(&["add_header"]).iter().map(|header| header.arg(1)).collect();
        if let Some(cases) =
            self.map_cases(&texts, scope, &request).filter(|_| self.check_complexity(&request).is_ok())
        {
            return Ok(self.for_each_case(cases, |request| {
                self.or_close(request.origin, self.respond(directive, scope, request))
            }));
        }
        let (status, text) =
            directive.arg(0).parse().map_or((302, directive.arg(0)), |status| (status, directive.arg(1)));
        let text = self.expand(text, scope, &request);
        if matches!(status, 301..=303 | 307 | 308) {
            let (path, query) = Query::split(&text);
            return Ok(vec![self.redirect(directive, status, (&path, &query), scope, &request)?]);
        }
        if status < 300 {
            catalog::check_guards(scope)?;
        }
        let body = text.constant().ok_or_else(|| {
            directive.unconvertible("the body of a response cannot have variables. Let a target send it")
        })?;
        if body.is_empty() || matches!(status, 204 | 205 | 304 | 444) {
            return self.respond_with_status(status, scope, request);
        }
        let mut route = self.local_route(status, scope, &request)?;
        if route.table.get("respond.headers.content-type").is_none() {
            let media_type = self.media_type_of_text(directive, scope, &request);
            route
                .table
                .set_if_some("respond.headers.content-type", media_type.filter(|name| *name != "text/plain"));
        }
        route.table.set("respond.body", body);
        Ok(vec![route])
    }

    /// A response without a body of its own, to which `error_page` applies.
    pub(super) fn respond_with_status(
        &self,
        status: u16,
        scope: &Scope<'a>,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        if status == 444 {
            let mut route = Route::status(request.origin, status);
            route.table.set("respond.close", true);
            return Ok(vec![route]);
        }
        if let Some(page) = error_page(status, scope, &request).filter(|page| takes_status_of_target(page)) {
            return self.follow_error_page(page, scope, request);
        }
        self.note_error_pages(scope, &request, |listed| listed == status);
        Ok(vec![self.local_route(status, scope, &request)?])
    }

    pub(super) fn follow_error_page(
        &self,
        page: &'a Directive,
        scope: &Scope<'a>,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let target = self.expand(page.args.last().map_or("", String::as_str), scope, &request);
        if page.args.last().is_some_and(|target| is_url(target)) {
            let status = [301, 303, 307, 308].into_iter().find(|status| page.has(&format!("={status}")));
            let (url, query) = Query::split(&target);
            return Ok(vec![self.redirect(page, status.unwrap_or(302), (&url, &query), scope, &request)?]);
        }
        let purpose = if scope.enabled("recursive_error_pages").is_some() && target.start().starts_with('@') {
            request.purpose
        } else {
            Purpose::ErrorPage
        };
        self.redirect_internally(page, &target, Request { purpose, ..request })
    }

    /// Lists the `error_page` directives for the statuses that a route can have.
    pub(super) fn note_error_pages(
        &self,
        scope: &Scope<'a>,
        request: &Request<'a>,
        is_possible: impl Fn(u16) -> bool,
    ) {
        let pages = scope.all(&["error_page"]).into_iter().filter(|_| request.purpose == Purpose::Client);
        for page in pages.filter(|page| statuses(page).any(&is_possible)) {
            match self.routes_requests(page) {
                true => self.notes.fails_closed(page, "a request is not routed again after an error, so the client gets the error itself. For a login, let the service of `access.forward` send the redirect, or use `access.oidc`. For a fallback, see `backup` targets and `retry`"),
                false => self.notes.unsupported(page, "the client gets the error itself. For a static page, copy its file beside the spec and add an `error_page` with `file`"),
            }
        }
    }

    /// Whether an `error_page` can turn an error into a redirect or a success, rather than only give it a body.
    fn routes_requests(&self, page: &Directive) -> bool {
        let target = page.args.last().map_or("", String::as_str);
        let ends_error =
            |arg: &String| arg.strip_prefix('=').is_some_and(|status| !status.starts_with(['4', '5']));
        let redirects = |directive: &Directive| match directive.name.as_str() {
            "return" => !directive.arg(0).starts_with(['4', '5']),
            "rewrite" => is_url(directive.arg(1)) || directive.has("redirect") || directive.has("permanent"),
            _ => false,
        };
        let mut named =
            self.server.scope.own("location").filter(|it| Selector::of(it) == Selector::Named(target));
        // 497 is plain HTTP on a TLS port, which no route receives.
        statuses(page).any(|status| status != 497)
            && (page.args.iter().any(ends_error) || is_url(target) || named.any(|it| it.contains(&redirects)))
    }

    pub(super) fn note_empty_query(&self, directive: &Directive) {
        if directive.args.iter().any(|arg| arg.contains("?$args") || arg.contains("?$query_string")) {
            self.notes.difference(directive, "the `?` is left out if the query is empty");
        }
    }

    fn local_route(&self, status: u16, scope: &Scope<'a>, request: &Request<'a>) -> Converted<'a, Route<'a>> {
        let mut route = Route::status(request.origin, status);
        let headers = self.local_headers(status, scope, request, &mut route.captures);
        if !headers.is_empty() {
            route.table.set("respond.headers", headers);
        }
        self.add_guards(&mut route, request)?;
        self.add_body_limit(&mut route, request);
        self.add_log(&mut route, scope);
        Ok(route)
    }

    fn local_headers(
        &self,
        status: u16,
        scope: &Scope<'a>,
        request: &Request<'a>,
        captures: &mut Option<Pattern>,
    ) -> Table {
        let Added { mut always, on_success, replaced } = self.added_headers(scope, request, captures);
        if SUCCESS_STATUSES.contains(&status) {
            for (name, value) in on_success.entries {
                if let Value::Text(value) = value {
                    append(&mut always, &name, &value);
                }
            }
            replaced.entries.into_iter().for_each(|(name, value)| always.insert(&name, value));
        }
        always
    }

    /// A `redirect` can keep the query but has no headers, and a `respond` with a `Location` is the reverse.
    pub(super) fn redirect(
        &self,
        directive: &'a Directive,
        status: u16,
        (url, query): (&Template, &Query),
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Route<'a>> {
        let mut route = self.local_route(status, scope, request)?;
        self.note_empty_query(directive);
        let has_headers = route.table.get("respond.headers").is_some();
        let url = with_leading_slash(url);
        let (mut own_captures, mut shared_captures) = (None, route.captures.clone());
        let redirect = redirect_table(&url, query, &mut own_captures).filter(|table| !table.is_empty());
        let location = location(&url, query, &mut shared_captures);
        let has_inexact_host =
            url.pieces().contains(&Piece::Variable("host".to_owned())) && !self.server.has_default_ports();
        match (redirect, location) {
            (Some(redirect), location) if !has_headers || location.is_err() || has_inexact_host => {
                if has_headers {
                    self.notes.difference(
                        directive,
                        "this redirect does not get the headers of `add_header` and `expires`",
                    );
                }
                if query.keeps_original && !query.added.is_empty() {
                    self.notes.difference(directive, "the redirect ends in `&` if the request has no query");
                }
                route.table.remove("respond");
                let fields = Table {
                    entries: [Table::new().with("status", status).entries, redirect.entries].concat(),
                };
                route.table.entries.insert(0, ("redirect".to_owned(), fields.into()));
                route.captures = own_captures;
            }
            (_, Ok(location)) => {
                if has_inexact_host {
                    self.notes.difference(
                        directive,
                        "unlike `$host`, `{host}` has the port that the client has sent",
                    );
                }
                route.table.set("respond.headers.location", location);
                route.captures = shared_captures;
            }
            (_, Err(reason)) => {
                return Err(
                    directive.unconvertible(format!("{reason}. Write the route's `redirect` by hand"))
                );
            }
        }
        Ok(route)
    }
}

pub(super) fn error_page<'a>(status: u16, scope: &Scope<'a>, request: &Request<'a>) -> Option<&'a Directive> {
    let is_known = |page: &&Directive| {
        page.args.last().is_some_and(|target| target.starts_with(['/', '@']) || is_url(target))
    };
    let page =
        scope.all(&["error_page"]).into_iter().find(|page| statuses(page).any(|listed| listed == status));
    page.filter(is_known).filter(|_| request.purpose == Purpose::Client)
}

/// With `=`, an error page is an ordinary internal redirect. With a URL, it is a redirect.
pub(super) fn takes_status_of_target(page: &Directive) -> bool {
    page.has("=") || page.has("=200") || page.args.last().is_some_and(|target| is_url(target))
}

pub(super) fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}

fn statuses(page: &Directive) -> impl Iterator<Item = u16> {
    page.args.iter().filter_map(|arg| arg.parse().ok())
}

/// Returns the value of a `Location` header.
fn location(url: &Template, query: &Query, captures: &mut Option<Pattern>) -> Result<String, String> {
    let url = match (query.keeps_original, query.added.is_empty()) {
        (false, true) => url.clone(),
        (false, false) => url.join(&Template::text("?")).join(&query.added),
        (true, is_unchanged) => {
            let before = url.strip_suffix(&Piece::Path.into()).filter(|_| is_unchanged);
            before.ok_or("the redirect cannot keep the query")?.join(&Template::variable("request_uri"))
        }
    };
    url.to_placeholders(captures)
}

/// Returns the fields of `redirect` other than the status, if it can express the URL.
fn redirect_table(url: &Template, query: &Query, captures: &mut Option<Pattern>) -> Option<Table> {
    let mut table = Table::new();
    let mut path = url.clone();
    if let Some((scheme, rest)) =
        url.split_once(':').and_then(|(scheme, rest)| Some((scheme, rest.strip_prefix("//")?)))
    {
        if scheme != Template::variable("scheme") {
            table.set("scheme", scheme.constant().filter(|scheme| ["http", "https"].contains(scheme))?);
        }
        let start = rest.pieces().iter().position(|piece| {
            piece.starts_with_slash() || matches!(piece, Piece::Text(text) if text.contains('/'))
        });
        let (authority, tail) = rest.pieces().split_at(start.unwrap_or(rest.pieces().len()));
        let tail = Template::from_iter(tail.iter().cloned());
        let end = tail.start().split('/').next().unwrap_or_default();
        path = tail.strip_prefix(end)?;
        let authority = Template::from_iter(authority.iter().cloned()).join(&Template::text(end));
        let (host, port) = authority.split_once(':').unwrap_or((authority, Template::default()));
        match host.constant() {
            Some(host) => table.set("host", host.to_ascii_lowercase()),
            None if host == Template::variable("host") && table.get("scheme").is_some() => {}
            None => return None,
        }
        if !port.is_empty() {
            table.set("port", port.constant()?.parse::<u16>().ok()?);
        }
    }
    if path.is_empty() {
        path = Template::text("/");
    }
    let has_fragment = path.split_once('#').is_some();
    let path = match (query.keeps_original, query.added.is_empty()) {
        (true, true) if path.is_path() => return Some(table),
        (true, true) if has_fragment || path.pieces().first()?.starts_with_slash() => path,
        (true, false) => path.join(&Template::text("?")).join(&query.added).join(&Template::parse("&$args")),
        (false, false) if !has_fragment => path.join(&Template::text("?")).join(&query.added),
        // Without a query of its own, a `redirect` keeps the client's.
        _ => return None,
    };
    let path = path
        .to_placeholders(captures)
        .ok()
        .filter(|path| path.starts_with('/') || path.starts_with("{path}"))?;
    Some(table.with("path", path))
}

/// Moves the path's leading slash out of a group that starts the URL's path, as in `rewrite ^(.+)/$ $1`, because a
/// redirect must show that it stays on the site.
fn with_leading_slash(url: &Template) -> Template {
    let Some(index) = url.pieces().iter().position(|piece| matches!(piece, Piece::Group(..))) else {
        return url.clone();
    };
    let (before, rest) = url.pieces().split_at(index);
    let has_path = before
        .iter()
        .any(|piece| matches!(piece, Piece::Text(text) if text.replace("://", "").contains('/')));
    let (Piece::Group(old, 1), false) = (&rest[0], has_path) else { return url.clone() };
    let (flags, source) = old.source().split_at(if old.source().starts_with("(?i)") { 4 } else { 0 });
    let shifted = [("^(.+)", "^/(.*)"), ("^(.*)", "^/(.*)"), ("(.*)", "^/(.*)"), ("^(/", "^/(")]
        .iter()
        .find_map(|(from, to)| {
            let rest = source
                .strip_prefix(from)
                .filter(|rest| !rest.contains('|') && !rest.starts_with(['?', '*', '+', '{']))?;
            Pattern::new(&format!("{flags}{to}{rest}"))
        });
    let Some(new) = shifted else { return url.clone() };
    let pieces = url.pieces().iter().flat_map(|piece| match piece {
        Piece::Group(pattern, number) if pattern == old => {
            vec![
                Piece::Text(if *number == 1 { "/" } else { "" }.to_owned()),
                Piece::Group(new.clone(), *number),
            ]
        }
        _ => vec![piece.clone()],
    });
    pieces.collect()
}

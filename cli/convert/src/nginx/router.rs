//! Converts a `server` to routes by following nginx's phases for all possible requests at once.
//!
//! Wherever nginx would test the request (a location, an `if`, a `rewrite`, a `map`), the class of requests is split, and
//! each part is followed to its response. Every function returns routes that handle all requests of its class.

use std::{cell::Cell, collections::BTreeMap};

use super::{
    access, catalog,
    condition::{Condition, Subject, Test},
    location::{self, Entry, EntryKind, Selector},
    notes::{Notes, Unconvertible},
    request::{Decision, Purpose, Query, Request, Rewrite},
    route::{Branch, Route, first_match},
    scope::Scope,
    server::Server,
    setup::Setup,
    syntax::Directive,
    template::Template,
    variables::Case,
};

/// nginx's own limit, after which it responds with 500.
pub(super) const INTERNAL_REDIRECTS_MAX: usize = 10;
/// Conditions multiply the routes. Beyond these bounds, the requests of a server are rejected.
const ROUTES_MAX: usize = 1000;
const STEPS_MAX: usize = 20_000;
const DEPTH_MAX: usize = 24;
const TOO_COMPLEX: &str =
    "its conditions combine to too many routes. Write the routes by hand, with `match.expr`";

pub(super) type Routes<'a> = Vec<Route<'a>>;
pub(super) type Converted<'a, T> = Result<T, Unconvertible<'a>>;

pub(super) struct Router<'a> {
    pub(super) server: &'a Server<'a>,
    pub(super) notes: &'a Notes,
    pub(super) setup: &'a Setup,
    pub(super) maps: BTreeMap<String, &'a Directive>,
    pub(super) entries: Vec<Entry<'a>>,
    steps: Cell<usize>,
}

impl<'a> Router<'a> {
    pub(super) fn new(server: &'a Server<'a>, notes: &'a Notes, setup: &'a Setup) -> Self {
        let maps = server.scope.directives().filter(|directive| directive.name == "map");
        let maps = maps.map(|map| (map.arg(1).trim_start_matches('$').to_ascii_lowercase(), map)).collect();
        Self { server, notes, setup, maps, entries: location::entries(&server.scope), steps: Cell::new(0) }
    }

    /// Returns a router for a trial, whose notes and steps do not count.
    pub(super) fn for_trial(&self, notes: &'a Notes) -> Self {
        Self { notes, maps: self.maps.clone(), entries: self.entries.clone(), steps: Cell::new(0), ..*self }
    }

    pub(super) fn routes(&self) -> Routes<'a> {
        let server = self.server.scope.block();
        let routes = self.run_script(&self.server.scope, Request::new(server));
        let routes = first_match(self.ambiguous_requests(&routes), routes);
        let is_bounded = routes.len() <= ROUTES_MAX && self.steps.get() <= STEPS_MAX;
        self.or_close(server, if is_bounded { Ok(routes) } else { Err(server.unconvertible(TOO_COMPLEX)) })
    }

    /// Returns the routes, or one that rejects the requests.
    pub(super) fn or_close(&self, origin: &'a Directive, routes: Converted<'a, Routes<'a>>) -> Routes<'a> {
        routes.unwrap_or_else(|Unconvertible { directive, reason }| {
            // An unreadable `include` has a note with the cause.
            if directive.name != "include" {
                self.notes.fails_closed(directive, &reason);
            }
            vec![Route::closed(origin, directive)]
        })
    }

    pub(super) fn check_complexity(&self, request: &Request<'a>) -> Converted<'a, ()> {
        self.steps.set(self.steps.get() + 1);
        if self.steps.get() > STEPS_MAX || request.depth > DEPTH_MAX {
            return Err(self.server.scope.block().unconvertible(TOO_COMPLEX));
        }
        Ok(())
    }

    pub(super) fn for_each_case(
        &self,
        cases: Vec<Case<'a>>,
        convert: impl Fn(Request<'a>) -> Routes<'a>,
    ) -> Routes<'a> {
        let mut branches: Vec<_> = cases
            .into_iter()
            .map(|Case { conditions, mut request }| {
                request.depth += 1;
                Branch { conditions, routes: convert(request) }
            })
            .collect();
        let otherwise = branches.pop().map(|last| last.routes).unwrap_or_default();
        first_match(branches, otherwise)
    }

    /// The find-config phase.
    pub(super) fn find_location(&self, mut request: Request<'a>) -> Routes<'a> {
        request.rewrite = Rewrite::None;
        let mut branches = Vec::new();
        for entry in &self.entries {
            let conditions = match self.open_conditions(entry, &request) {
                Ok(Some(conditions)) => conditions,
                Ok(None) => continue,
                Err(cause) => return first_match(branches, self.or_close(request.origin, Err(cause))),
            };
            let mut matching = request.assuming(&conditions);
            if !request.is_internal || !conditions.is_empty() {
                matching.origin = entry.scope.block();
            }
            let routes = self.or_close(matching.origin, self.enter(entry, matching));
            match conditions.as_slice() {
                [] => return first_match(branches, routes),
                [only] => request.facts.push(only.clone().negated()),
                _ => {}
            }
            branches.push(Branch { conditions, routes });
        }
        unreachable!("the last entry has no conditions")
    }

    /// Returns the conditions of an entry that depend on the request, or `None` if the entry cannot match.
    pub(super) fn open_conditions(
        &self,
        entry: &Entry<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Option<Vec<Condition>>> {
        let mut open: Vec<Condition> = Vec::new();
        let mut is_undecided = false;
        for condition in &entry.conditions {
            let decision = request.decide(&request.path, &condition.test);
            match decision.map(|decision| if condition.is_negated { decision.negated() } else { decision }) {
                Some(Decision::Never) => return Ok(None),
                Some(Decision::When(condition)) => match condition.decide(&open) {
                    Some(false) => return Ok(None),
                    Some(true) => {}
                    None => open.push(condition),
                },
                Some(Decision::Always) => {}
                None => is_undecided = true,
            }
        }
        if is_undecided {
            let reason = "the rewritten path may match several locations, and routes are not matched again. Write a route with `rewrite` and the final action";
            return Err(request.origin.unconvertible(reason));
        }
        Ok(Some(open))
    }

    fn enter(&self, entry: &Entry<'a>, mut request: Request<'a>) -> Converted<'a, Routes<'a>> {
        let Entry { conditions, scope, kind } = entry;
        let location = scope.block();
        if *kind == EntryKind::Untranslatable {
            return Err(location.unconvertible(UNTRANSLATABLE));
        }
        if scope.get("internal").is_some() && !request.is_internal {
            return self.internal_location(scope, request);
        }
        if *kind == EntryKind::AddSlash {
            let target = Template::text(Selector::of(location).path().unwrap_or_default());
            return self
                .redirect(location, 301, (&target, &request.query), scope, &request)
                .map(|route| vec![route]);
        }
        request.capture_path(conditions);
        request.body_limits.push(scope.clone());
        match (location.name.as_str(), scope.own("limit_except").next()) {
            ("server", _) => Ok(self.content(scope, request)),
            (_, None) => Ok(self.run_script(scope, request)),
            (_, Some(limit)) => Ok(self.limit_except(limit, scope, &request)),
        }
    }

    /// Other methods get the configuration of the `limit_except` block, which has no `rewrite`, `if` or `return`.
    fn limit_except(&self, limit: &'a Directive, scope: &Scope<'a>, request: &Request<'a>) -> Routes<'a> {
        let mut methods: Vec<_> = limit.args.iter().map(|method| method.to_ascii_uppercase()).collect();
        if methods.iter().any(|method| method == "GET") && !methods.iter().any(|method| method == "HEAD") {
            methods.push("HEAD".to_owned());
        }
        let conditions = vec![Condition::new(Subject::Method, Test::OneOf(methods))];
        let routes = self.run_script(scope, request.assuming(&conditions));
        let others = self.content(&scope.enter(limit), Request { origin: limit, ..request.clone() });
        first_match(vec![Branch { conditions, routes }], others)
    }

    /// The access and content phases.
    pub(super) fn content(&self, scope: &Scope<'a>, request: Request<'a>) -> Routes<'a> {
        self.or_close(request.origin, self.try_content(scope, request))
    }

    fn try_content(&self, scope: &Scope<'a>, mut request: Request<'a>) -> Converted<'a, Routes<'a>> {
        self.check_complexity(&request)?;
        catalog::check_guards(scope)?;
        if request.purpose != Purpose::Authorization && access::denies_all(scope)? {
            return self.respond_with_status(403, scope, request);
        }
        if request.purpose != Purpose::Authorization && scope.enabled("auth_request").is_some() {
            scope.all(&["auth_request_set"]).into_iter().for_each(|set| request.overwrite(set));
        }
        if let Some(cases) = self.map_cases(&content_texts(scope), scope, &request) {
            return Ok(self.for_each_case(cases, |request| self.content(scope, request)));
        }
        request.guards.push(scope.clone());
        match (scope.own("try_files").next(), scope.handler()) {
            (_, None) if request.purpose == Purpose::Index => Ok(vec![self.guarded_path(&request)?]),
            (_, Some(handler)) if catalog::reason_to_close(handler).is_some() => {
                Err(catalog::unconvertible(handler))
            }
            (Some(try_files), _) => self.try_files(try_files, scope, request),
            (None, Some(handler)) if handler.name == "stub_status" => {
                Ok(vec![Route::status(request.origin, 404)])
            }
            (None, Some(pass)) => {
                Ok(self.with_cache_exceptions(self.proxy(pass, scope, &request)?, scope, &request))
            }
            (None, None) => self.static_files(scope, request),
        }
    }

    /// Continues at a named location or a URI, as `try_files` and `error_page` do.
    pub(super) fn redirect_internally(
        &self,
        directive: &'a Directive,
        target: &Template,
        request: Request<'a>,
    ) -> Converted<'a, Routes<'a>> {
        let mut request = self.count_redirect(directive, request)?;
        if let Some(name) = target.constant().filter(|name| name.starts_with('@')) {
            let mut locations = self.server.scope.own("location");
            let location = locations.find(|location| Selector::of(location) == Selector::Named(name));
            let location =
                location.ok_or_else(|| directive.unconvertible(format!("there is no `location {name}`")))?;
            request.rewrite = Rewrite::None;
            return Ok(self.run_script(&self.server.scope.enter(location), request));
        }
        (request.path, request.query) = Query::split(target);
        Ok(self.run_script(&self.server.scope, request))
    }

    pub(super) fn count_redirect(
        &self,
        directive: &'a Directive,
        request: Request<'a>,
    ) -> Converted<'a, Request<'a>> {
        if request.internal_redirects >= INTERNAL_REDIRECTS_MAX {
            return Err(
                directive.unconvertible("the internal redirects form a cycle, and nginx responds with 500")
            );
        }
        Ok(Request { internal_redirects: request.internal_redirects + 1, is_internal: true, ..request })
    }

    /// Completes a route that forwards requests or serves files with the settings that both kinds have.
    pub(super) fn complete(
        &self,
        mut route: Route<'a>,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Route<'a>> {
        self.add_guards(&mut route, request)?;
        self.add_body_limit(&mut route, request);
        self.add_response_headers(&mut route, scope, request);
        self.add_compression(&mut route, scope);
        self.add_log(&mut route, scope);
        Ok(route)
    }
}

pub(super) const UNTRANSLATABLE: &str = "the regular expression needs a feature of PCRE, such as a lookaround or a backreference. Write the condition with `match.expr`";

/// Returns the strings whose maps select between routes.
pub(super) fn content_texts<'a>(scope: &Scope<'a>) -> Vec<&'a str> {
    let is_automatic = |header: &&Directive| {
        ["connection", "upgrade"].contains(&header.arg(0).to_ascii_lowercase().as_str())
    };
    let request_headers = scope.handler().map(|_| scope.all(&["proxy_set_header"])).unwrap_or_default();
    let request_headers = request_headers.into_iter().filter(|header| !is_automatic(header));
    let others = [&["add_header"][..], &["root", "alias"], &["expires"], &["auth_basic"]]
        .map(|names| scope.all(names));
    let directives = scope
        .handler()
        .into_iter()
        .chain(scope.own("try_files"))
        .chain(request_headers)
        .chain(others.concat());
    directives.flat_map(|directive| &directive.args).map(String::as_str).collect()
}

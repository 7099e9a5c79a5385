//! The rewrite phase: `set`, `if`, `rewrite`, `return` and `break`, in the order of the file.

use super::{
    condition::Test,
    files,
    pattern::Pattern,
    request::{Decision, FileState, Query, Request, Rewrite},
    respond::is_url,
    route::{Action, Branch, Route, first_match},
    router::{Converted, INTERNAL_REDIRECTS_MAX, Router, Routes, UNTRANSLATABLE},
    scope::Scope,
    syntax::Directive,
    template::Template,
    variables::{Comparison, variable_name},
};

/// The rest of a script for one class of requests.
#[derive(Clone)]
struct Cursor<'a> {
    /// In reverse order: the next step is the last.
    steps: Vec<&'a Directive>,
    /// The server or location, or the last `if` that has matched in a location.
    scope: Scope<'a>,
    /// The server or location.
    base: Scope<'a>,
    request: Request<'a>,
}

enum Flow<'a> {
    /// Some requests have left the script, and the others continue with the next step.
    Continue(Option<Branch<'a>>),
    Done(Routes<'a>),
}

impl<'a> Router<'a> {
    /// Runs the script of a server or a location, and then the later phases.
    pub(super) fn run_script(&self, scope: &Scope<'a>, request: Request<'a>) -> Routes<'a> {
        self.resume(Cursor {
            steps: steps(scope.block()),
            scope: scope.clone(),
            base: scope.clone(),
            request,
        })
    }

    fn resume(&self, mut cursor: Cursor<'a>) -> Routes<'a> {
        let mut branches = Vec::new();
        loop {
            match self.step(&mut cursor) {
                Ok(Flow::Continue(branch)) => branches.extend(branch),
                Ok(Flow::Done(routes)) => return first_match(branches, routes),
                Err(cause) => return first_match(branches, self.or_close(cursor.request.origin, Err(cause))),
            }
        }
    }

    fn step(&self, cursor: &mut Cursor<'a>) -> Converted<'a, Flow<'a>> {
        self.check_complexity(&cursor.request)?;
        let Some(&step) = cursor.steps.last() else { return self.finish(cursor.clone()).map(Flow::Done) };
        let texts: Vec<_> =
            step.args.iter().map(String::as_str).skip(usize::from(step.name == "rewrite")).collect();
        if step.name != "set"
            && let Some(cases) = self.map_cases(&texts, &cursor.scope, &cursor.request)
        {
            return Ok(Flow::Done(
                self.for_each_case(cases, |request| self.resume(Cursor { request, ..cursor.clone() })),
            ));
        }
        cursor.steps.pop();
        match step.name.as_str() {
            "set" => self.set(step, cursor).map(|()| Flow::Continue(None)),
            "set_escape_uri" | "set_unescape_uri" => {
                cursor.request.overwrite(step);
                Ok(Flow::Continue(None))
            }
            "if" => self.conditional(step, cursor),
            "rewrite" => self.rewrite(step, cursor),
            "return" => self.respond(step, &cursor.scope, cursor.request.clone()).map(Flow::Done),
            _ => {
                cursor.stop();
                Ok(Flow::Continue(None))
            }
        }
    }

    fn finish(&self, Cursor { scope, base, request, .. }: Cursor<'a>) -> Converted<'a, Routes<'a>> {
        match (base.block().name.as_str(), request.rewrite) {
            ("server", _) => Ok(self.find_location(request)),
            // The fallback page of `if (!-e …)` is missing itself.
            (_, Rewrite::Pending)
                if request.internal_redirects >= INTERNAL_REDIRECTS_MAX && !request.files.is_empty() =>
            {
                Ok(vec![Route::status(request.origin, 500)])
            }
            (_, Rewrite::Pending) => Ok(self.find_location(self.count_redirect(request.origin, request)?)),
            (_, Rewrite::None | Rewrite::Final) => Ok(self.content(&scope, request)),
        }
    }

    fn set(&self, set: &'a Directive, cursor: &mut Cursor<'a>) -> Converted<'a, ()> {
        let name = variable_name(set.arg(0));
        let value = self.expand(set.arg(1), &cursor.scope, &cursor.request);
        match name.as_str() {
            "args" => cursor.request.query = Query::split(&Template::text("?").join(&value)).1,
            "limit_rate" => {
                self.notes.unsupported(set, "bandwidth is not limited. Limit it at the target, or with `tc`")
            }
            _ if name.starts_with("http_") => {
                return Err(set.unconvertible(
                    "a request header cannot be changed before routing. Use `request_headers`",
                ));
            }
            _ => drop(cursor.request.variables.insert(name, value)),
        }
        Ok(())
    }

    /// Follows the requests that pass a test with `matching`, and leaves the others at `cursor`.
    fn split(
        &self,
        decision: Decision,
        cursor: &mut Cursor<'a>,
        matching: impl FnOnce(&mut Cursor<'a>) -> Converted<'a, Option<Routes<'a>>>,
        origin: &'a Directive,
    ) -> Converted<'a, Flow<'a>> {
        let condition = match decision {
            Decision::Never => return Ok(Flow::Continue(None)),
            Decision::Always => return Ok(matching(cursor)?.map_or(Flow::Continue(None), Flow::Done)),
            Decision::When(condition) => condition,
        };
        let conditions = vec![condition.clone()];
        let mut taken =
            Cursor { request: Request { origin, ..cursor.request.assuming(&conditions) }, ..cursor.clone() };
        let routes = matching(&mut taken).map(|routes| routes.unwrap_or_else(|| self.resume(taken)));
        if condition.is_negated && condition.has_encoded_operand() {
            // A guard also matches if the decoded value differs, which it always does. An exemption before it does not.
            let conditions = vec![condition.negated()];
            let others =
                self.resume(Cursor { request: cursor.request.assuming(&conditions), ..cursor.clone() });
            return Ok(Flow::Done(first_match(
                vec![Branch { conditions, routes: others }],
                self.or_close(origin, routes),
            )));
        }
        cursor.request.facts.push(condition.negated());
        Ok(Flow::Continue(Some(Branch { conditions, routes: self.or_close(origin, routes) })))
    }

    fn conditional(&self, block: &'a Directive, cursor: &mut Cursor<'a>) -> Converted<'a, Flow<'a>> {
        let words = condition_words(block);
        let expand = |text| self.expand(text, &cursor.scope, &cursor.request);
        let (comparison, is_negated) = match *words.as_slice() {
            [operator @ ("-f" | "!-f" | "-e" | "!-e"), file] => {
                let state = if operator.starts_with('!') { FileState::Missing } else { FileState::Exists };
                let file = files::normalise(&expand(file));
                return self
                    .file_test(block, &file, state, cursor)
                    .or_else(|cause| self.skip(block, cursor, cause.reason));
            }
            [variable] => {
                let comparison = self.comparison(block, expand(variable), "=", "", &cursor.scope);
                let test = Test::OneOf(vec![String::new(), "0".to_owned()]);
                (comparison.map(|comparison| Comparison { test, ..comparison }), true)
            }
            [variable, operator @ ("=" | "!="), operand] => {
                let comparison = expand(operand).constant().and_then(|operand| {
                    self.comparison(block, expand(variable), "=", operand, &cursor.scope)
                });
                (comparison, operator == "!=")
            }
            [variable, operator @ ("~" | "~*" | "!~" | "!~*"), pcre] => (
                self.comparison(
                    block,
                    expand(variable),
                    operator.trim_start_matches('!'),
                    pcre,
                    &cursor.scope,
                ),
                operator.starts_with('!'),
            ),
            _ => (None, false),
        };
        let decided = comparison.and_then(|comparison| {
            Some((cursor.request.decide(&comparison.value, &comparison.test)?, comparison))
        });
        let Some((decision, Comparison { value, test })) = decided else {
            return self.skip(
                block,
                cursor,
                "the condition has no equivalent. Write a route with `match` or `match.expr`".to_owned(),
            );
        };
        let enter = |cursor: &mut Cursor<'a>| {
            if let (Test::Matches(pattern), false) = (&test, is_negated) {
                cursor.request.capture(&value, pattern);
            }
            cursor.enter(block);
            Ok(None)
        };
        self.split(if is_negated { decision.negated() } else { decision }, cursor, enter, block)
    }

    /// Continues after an `if` that cannot be converted, provided that it neither guards nor routes requests itself.
    fn skip(&self, block: &'a Directive, cursor: &mut Cursor<'a>, reason: String) -> Converted<'a, Flow<'a>> {
        for child in block.children() {
            match child.name.as_str() {
                "set" if child.arg(0) != "$args" => cursor.request.overwrite(child),
                "add_header" | "expires" | "access_log" | "gzip" | "limit_rate" => {}
                _ => return Err(block.unconvertible(reason)),
            }
        }
        self.notes.unsupported(block, &reason);
        Ok(Flow::Continue(None))
    }

    /// A route can depend on the existence of a file only by serving it, with `fall_through`.
    fn file_test(
        &self,
        block: &'a Directive,
        file: &Template,
        wanted: FileState,
        cursor: &mut Cursor<'a>,
    ) -> Converted<'a, Flow<'a>> {
        let assuming = |state| {
            let mut cursor = cursor.clone();
            cursor.request.files.push((file.clone(), state));
            cursor.request.depth += 1;
            if state == wanted {
                cursor.request.origin = block;
                cursor.enter(block);
            }
            cursor
        };
        if let Some(state) = cursor.request.file_state(file) {
            *cursor = assuming(state);
            return Ok(Flow::Continue(None));
        }
        let unconvertible = || {
            block.unconvertible("a route can test only for the file that it serves. For a maintenance page, use `flotilla app maintenance`")
        };
        if block.children().iter().all(|child| child.name == "set") {
            return Err(unconvertible());
        }
        let mut routes = self.resume(assuming(FileState::Exists));
        for route in &mut routes {
            match &route.action {
                Action::Files(served) if served == file => {
                    files::fall_through(route);
                    if condition_words(block).first().is_some_and(|operator| operator.ends_with('f')) {
                        route.table.remove("files.index");
                    }
                }
                Action::Files(_) | Action::Proxy(_) | Action::Local | Action::Closed(_) => {
                    return Err(unconvertible());
                }
            }
        }
        self.notes.difference(
            block,
            "only GET and HEAD test for the file; other methods are treated as if it were missing",
        );
        routes.extend(self.resume(assuming(FileState::Missing)));
        Ok(Flow::Done(routes))
    }

    fn rewrite(&self, rewrite: &'a Directive, cursor: &mut Cursor<'a>) -> Converted<'a, Flow<'a>> {
        let path = cursor.request.path.clone();
        let exact = Pattern::for_path(rewrite.arg(0), "~");
        let pattern = exact
            .clone()
            .or_else(|| Pattern::superset(rewrite.arg(0), "~"))
            .ok_or_else(|| rewrite.unconvertible(UNTRANSLATABLE))?;
        let decision = cursor.request.decide(&path, &Test::Matches(pattern.clone())).ok_or_else(|| {
            rewrite.unconvertible(
                "it may apply to the result of another rewrite, but a route has only one. Combine them",
            )
        })?;
        let apply = |cursor: &mut Cursor<'a>| {
            exact.ok_or_else(|| rewrite.unconvertible(UNTRANSLATABLE))?;
            cursor.request.capture(&path, &pattern);
            self.replace_uri(rewrite, cursor)
        };
        self.split(decision, cursor, apply, rewrite)
    }

    /// Returns the route if the rewrite is a redirect.
    fn replace_uri(
        &self,
        rewrite: &'a Directive,
        cursor: &mut Cursor<'a>,
    ) -> Converted<'a, Option<Routes<'a>>> {
        let (text, flag) = (rewrite.arg(1), rewrite.arg(2));
        let (path, mut query) = Query::split(&self.expand(
            text.strip_suffix('?').unwrap_or(text),
            &cursor.scope,
            &cursor.request,
        ));
        let is_redirect = is_url(text) || flag == "permanent" || flag == "redirect";
        if !text.ends_with('?') {
            if query.keeps_original && is_redirect {
                self.notes
                    .difference(rewrite, "nginx appends the query a second time; the redirect has it once");
            }
            let old = &cursor.request.query;
            let separator =
                Template::text(if query.added.is_empty() || old.added.is_empty() { "" } else { "&" });
            query = Query {
                added: query.added.join(&separator).join(&old.added),
                keeps_original: query.keeps_original || old.keeps_original,
            };
        }
        if is_redirect {
            let status = if flag == "permanent" { 301 } else { 302 };
            return self
                .redirect(rewrite, status, (&path, &query), &cursor.scope, &cursor.request)
                .map(|route| Some(vec![route]));
        }
        if text == "$request_uri" {
            // The idiom that undoes nginx's decoding of the path. A route never decodes it.
            self.notes
                .difference(rewrite, "it is left out: a route keeps the client's escapes and query anyway");
            cursor.request.variables.insert("uri".to_owned(), Template::parse("$request_uri"));
            return Ok(None);
        }
        if cursor.request.variables.contains_key("uri") {
            cursor.request.variables.insert("uri".to_owned(), path.join(&Template::parse("$is_args$args")));
        }
        (cursor.request.path, cursor.request.query) = (path, query);
        (cursor.request.rewrite, cursor.request.is_internal) = (Rewrite::Pending, true);
        match flag {
            "break" => cursor.stop(),
            "last" => cursor.steps.clear(),
            _ => {}
        }
        Ok(None)
    }
}

impl<'a> Cursor<'a> {
    fn enter(&mut self, block: &'a Directive) {
        self.steps.extend(steps(block));
        if self.base.block().name == "location" {
            self.scope = self.base.enter(block);
        }
    }

    /// `break`
    fn stop(&mut self) {
        self.steps.clear();
        if self.request.rewrite == Rewrite::Pending {
            self.request.rewrite = Rewrite::Final;
        }
    }
}

fn steps(block: &Directive) -> Vec<&Directive> {
    let names = ["set", "set_escape_uri", "set_unescape_uri", "if", "rewrite", "return", "break"];
    let is_step = |child: &&Directive| names.contains(&child.name.as_str());
    block.children().iter().rev().filter(is_step).collect()
}

/// Returns the words between the parentheses of an `if`.
fn condition_words(block: &Directive) -> Vec<&str> {
    let mut words: Vec<&str> = block.args.iter().map(String::as_str).collect();
    match words.first().and_then(|first| first.strip_prefix('(')) {
        Some("") => _ = words.remove(0),
        Some(rest) => words[0] = rest,
        None => return Vec::new(),
    }
    match words.pop().and_then(|last| last.strip_suffix(')')) {
        Some("") => {}
        Some(rest) => words.push(rest),
        None => return Vec::new(),
    }
    words
}

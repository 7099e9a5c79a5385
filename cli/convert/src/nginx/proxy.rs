//! Converts `proxy_pass` and `grpc_pass`: the pool, and the URI and `Host` that its targets get.

use super::{
    location::Selector,
    path_rewrite::{after_prefix, path_table, query_table},
    request::{Query, Request, Rewrite},
    route::{Action, Route},
    router::{Converted, Router},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
    upstream,
};
use crate::table::Table;

const ALWAYS_DIFFERENT: &str = "bodies are streamed, not buffered, and by default a request's may pause for 30 s. Targets get HTTP/1.1, WebSocket upgrades, headers with underscores, and `X-Forwarded-For`, `-Proto`, `-Host` and `-Port`, which replace a client's own unless it is in `trusted_proxies`. A client's other `X-Forwarded-*` headers, `X-Real-IP`, `Forwarded`, `Client-Cert` and `Proxy-Authorization` are removed. Targets may also get `CDN-Loop` and, with an access log, `X-Request-Id`. `Host` keeps its case, final dot and port, and a path its escapes, dot segments and repeated slashes. The default `proxy_redirect` covers every path of the target's address. A target's `X-Accel-*` headers reach the client";

/// The argument of `proxy_pass`.
struct Url {
    has_tls: bool,
    /// The name of an `upstream`, `HOST[:PORT]` or `unix:PATH`.
    address: String,
    uri: Template,
}

impl Url {
    fn parse(url: &Template, module: &str) -> Option<Self> {
        let (scheme, rest) = match url.start().split_once("://") {
            Some((scheme, _)) => (scheme, url.strip_prefix(&format!("{scheme}://"))?),
            None if module == "grpc" => ("grpc", url.clone()),
            None => return None,
        };
        let text = rest.start();
        let (address, skipped) = match text.strip_prefix("unix:").map(|path| path.find(':')) {
            Some(Some(end)) => (&text[.."unix:".len() + end], 1),
            Some(None) => (text, 0),
            None => (&text[..text.find(['/', '?']).unwrap_or(text.len())], 0),
        };
        let uri = rest.strip_prefix(&text[..address.len() + skipped])?;
        // Anything else after the address would let the request choose the host.
        let ends_address = uri.is_empty()
            || !uri.start().is_empty()
            || uri.pieces().first().is_some_and(Piece::starts_with_slash);
        let has_tls = scheme.eq_ignore_ascii_case("https") || scheme == "grpcs";
        (ends_address && !address.is_empty()).then(|| Self { has_tls, address: address.to_owned(), uri })
    }
}

impl<'a> Router<'a> {
    pub(super) fn proxy(
        &self,
        pass: &'a Directive,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Route<'a>> {
        let module = pass.name.trim_end_matches("_pass");
        let url = Url::parse(&self.expand(pass.arg(0), scope, request), module).ok_or_else(|| {
            pass.unconvertible("the target depends on the request in a way that routes cannot express. Write a pool and a route for each target")
        })?;
        let mut pool =
            upstream::pool(&url.address, if url.has_tls { 443 } else { 80 }, pass, scope, self.notes)?;
        upstream::add_failure_statuses(&mut pool, module, scope);
        let host = self.upstream_host(module, &url, scope, request)?;
        if let Some(host) = &host {
            pool.table.set("upstream.host", host.as_str());
        }
        if url.has_tls {
            pool.table.set(
                "upstream.tls",
                upstream::tls(module, &url.address, pass, scope, (self.setup, self.notes))?,
            );
        }
        if module == "grpc" || url.has_tls {
            pool.table.set("upstream.protocol", if module == "grpc" { "http2" } else { "http1" });
        }
        self.notes.difference(pass, ALWAYS_DIFFERENT);
        self.note_empty_query(pass);
        for rule in scope.all(&["proxy_redirect"]).into_iter().filter(|rule| rule.args.len() > 1) {
            self.notes.unsupported(rule, "`Location` is not rewritten by this rule. Let the target use `X-Forwarded-Proto` and `-Host`, or see `rewrite.reverse`");
        }

        let mut captures = None;
        let unconvertible =
            |reason: String| pass.unconvertible(format!("{reason}. Write the route's `rewrite` by hand"));
        let (path, query) = upstream_uri(pass, &url, scope, request)
            .ok_or_else(|| unconvertible("the rewritten path may not start with the location".to_owned()))?;
        let mut rewrite = path_table(&path).map_err(unconvertible)?;
        // nginx's default rule replaces only the address as it is written. A target uses the `Host` that it has got.
        let is_named_by_rule =
            host.is_some() && !url.address.ends_with(if url.has_tls { ":443" } else { ":80" });
        match (has_default_redirect_rule(pass, scope), is_named_by_rule) {
            (false, _) => {}
            (true, true) => self.reverse_redirects(pass, &mut rewrite),
            (true, false) => self.notes.difference(pass, "the default `proxy_redirect` is left out, so a `Location` with the target's own address reaches the client. If the target sends one, see `rewrite.reverse`"),
        }
        if !query.added.is_empty() {
            self.notes.difference(
                request.origin,
                "the added query parameters follow the client's, in alphabetical order and without a trailing `&`",
            );
        }
        let query = query_table(&query, &mut captures).map_err(unconvertible)?;
        if !query.is_empty() {
            rewrite.set("query", query);
        }
        let table = if rewrite.is_empty() { rewrite } else { Table::new().with("rewrite", rewrite) };
        let mut route = Route { captures, ..Route::new(request.origin, Action::Proxy(pool), table) };
        self.add_request_headers(&mut route, module, scope, request);
        if scope.is_off("proxy_pass_request_body") {
            route.table.set("forward_body", false);
        }
        self.add_timeouts(&mut route, module, scope);
        self.add_retry(&mut route, module, scope);
        self.add_cache(&mut route, scope);
        let route = self.complete(route, scope, request)?;
        self.note_error_pages(scope, request, |status| match status {
            _ if scope.enabled("proxy_intercept_errors").is_some() => true,
            401 | 403 => route.table.get("access").is_some(),
            _ => matches!(status, 400 | 408 | 413 | 429 | 494..),
        });
        Ok(route)
    }

    /// Returns `upstream.host`, or `None` for the client's.
    fn upstream_host(
        &self,
        module: &str,
        url: &Url,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Converted<'a, Option<String>> {
        let headers = scope.all(&[&format!("{module}_set_header")]);
        let header = headers.into_iter().rfind(|header| header.arg(0).eq_ignore_ascii_case("host"));
        let Some(header) = header.filter(|header| header.arg(1) != "$proxy_host") else {
            return Ok(Some(match upstream::find(&url.address, scope) {
                Some(_) => url.address.clone(),
                None if url.address.starts_with("unix:") => "localhost".to_owned(),
                None => "target".to_owned(),
            }));
        };
        let value = self.expand(header.arg(1), scope, request);
        let is = |text| value == Template::parse(text);
        let adds_port = value.split_once(':').is_some_and(|(host, _)| host == Template::variable("host"));
        if adds_port || (is("$host") && !self.server.has_default_ports()) {
            self.notes.difference(
                header,
                "targets get the client's `Host` as it is, with a port only if the client has sent one",
            );
            return Ok(None);
        }
        match value.constant() {
            _ if is("$host") || is("$http_host") => Ok(None),
            Some(host) if !["", "client", "target"].contains(&host) => Ok(Some(host.to_owned())),
            _ => Err(header.unconvertible(
                "`upstream.host` is the client's, the target's or a constant. Write one pool for each value",
            )),
        }
    }

    /// Converts the default rule of `proxy_redirect`.
    fn reverse_redirects(&self, pass: &Directive, rewrite: &mut Table) {
        let is_reversible = rewrite.get("regex").is_none();
        match (is_reversible, rewrite.is_empty()) {
            (true, true) => {}
            (true, false) => self.notes.difference(pass, "`rewrite.reverse` maps the prefix back also in a relative `Location` and in the paths of cookies"),
            (false, _) => self.notes.difference(pass, "a `Location` with the target's address is not mapped back after a rewrite by `regex`"),
        }
        if is_reversible {
            rewrite.set("reverse", true);
        }
    }
}

fn has_default_redirect_rule(pass: &Directive, scope: &Scope<'_>) -> bool {
    let rules = scope.all(&["proxy_redirect"]);
    let is_default = rules.is_empty() || rules.iter().any(|rule| rule.args == ["default"]);
    pass.name == "proxy_pass" && !pass.arg(0).contains('$') && is_default
}

/// Returns what nginx sends to the target, or `None` if the location's prefix cannot be found in a rewritten path.
fn upstream_uri(
    pass: &Directive,
    url: &Url,
    scope: &Scope<'_>,
    request: &Request<'_>,
) -> Option<(Template, Query)> {
    let has_variables = pass.arg(0).contains('$');
    if url.uri.is_empty() || (request.rewrite == Rewrite::Final && !has_variables) {
        return Some((request.path.clone(), request.query.clone()));
    }
    if has_variables {
        return Some(Query::split(&url.uri));
    }
    let rest = match Selector::of(scope.location()) {
        Selector::Prefix(prefix) | Selector::FinalPrefix(prefix) => after_prefix(&request.path, prefix)?,
        Selector::Exact(_) => Template::default(),
        Selector::Regex { .. } | Selector::Named(_) => return None,
    };
    match url.uri.join(&rest).split_once('?') {
        Some((path, added)) => Some((path, Query { added, ..request.query.clone() })),
        None => Some((url.uri.join(&rest), request.query.clone())),
    }
}

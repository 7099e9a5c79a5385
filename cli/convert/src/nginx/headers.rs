//! Converts `proxy_set_header`, `add_header`, `expires` and `proxy_hide_header`.

use super::{
    access::copied_headers,
    fidelity::has_replaced_header,
    pattern::Pattern,
    request::{Purpose, Request},
    route::{Action, Route},
    router::Router,
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
    units,
};
use crate::table::{Table, Value};

/// The responses to which `expires`, and `add_header` without `always`, apply.
pub(super) const SUCCESS_STATUSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];
/// The proxy sets these for each connection or message itself.
const AUTOMATIC: [&str; 9] = [
    "host",
    "connection",
    "upgrade",
    "keep-alive",
    "proxy-connection",
    "content-length",
    "transfer-encoding",
    "te",
    "expect",
];
const MARKS_SOURCES: &str =
    "the response also gets `Vary` for the request header, or `Cache-Control: private`";

/// The headers of `add_header` and `expires`. Repeated ones are joined.
#[derive(Default)]
pub(super) struct Added {
    pub(super) always: Table,
    pub(super) on_success: Table,
    /// On success, these replace a target's headers.
    pub(super) replaced: Table,
}

impl<'a> Router<'a> {
    pub(super) fn add_request_headers(
        &self,
        route: &mut Route<'a>,
        module: &str,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) {
        let passes_headers = module != "proxy" || !scope.is_off("proxy_pass_request_headers");
        if !passes_headers {
            route.table.push("request_headers.remove", "*");
        }
        let copied: Vec<_> = request.guards.iter().flat_map(copied_headers).collect();
        let headers = scope.all(&[&format!("{module}_set_header")]);
        self.end_chain_with_client(route, &headers, scope, request);
        for header in headers {
            let name = header.arg(0).to_ascii_lowercase();
            let value = self.expand(header.arg(1), scope, request);
            if name != "x-forwarded-for" && has_replaced_header(&value) {
                self.notes.difference(header, "the proxy replaces or removes the client's header that this one is taken from. A proxy in front must pass the value under a name that is not `X-Forwarded-*`, `X-Real-IP`, `Forwarded` or `Client-Cert`");
            }
            // `$http_x_a` reads `X-A`, and not `X_A`.
            let is_clients_own = !name.contains('_')
                && value == Template::variable(&format!("http_{}", name.replace('-', "_")));
            if AUTOMATIC.contains(&name.as_str())
                || (passes_headers && is_clients_own)
                || copied.contains(&name)
                || self.is_sent_anyway(&name, header, &value, request)
            {
                continue;
            }
            let value = self.header_value(header, &value, &mut route.captures);
            if name == "authorization" && value.as_ref().is_some_and(|value| value.contains('{')) {
                self.notes.difference(header, MARKS_SOURCES);
            }
            match value {
                Some(value) => route.table.table("request_headers.set").insert(&name, value),
                // The target must not get the client's header in place of one that nginx would have set.
                None => route.table.push("request_headers.remove", name),
            }
        }
    }

    /// Behind a trusted proxy, nginx's `X-Forwarded-For` ends with the client, whereas a node appends that proxy.
    fn end_chain_with_client(
        &self,
        route: &mut Route<'a>,
        headers: &[&Directive],
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) {
        let header = headers.iter().find(|header| header.arg(0).eq_ignore_ascii_case("x-forwarded-for"));
        let is_chain =
            header.is_none_or(|header| is_forwarded_chain(&self.expand(header.arg(1), scope, request)));
        if let Some(from) =
            scope.get("set_real_ip_from").filter(|_| is_chain && self.server.is_behind_proxy())
        {
            route.table.set("request_headers.set.x-forwarded-for", "{client_ip}");
            self.notes.difference(header.unwrap_or(&from), "targets get only the client's address in `X-Forwarded-For`. Without that entry in `request_headers`, they get the whole chain, which ends with the proxy in front");
        }
    }

    /// Whether the proxy itself sets the header to this value.
    fn is_sent_anyway(
        &self,
        name: &str,
        header: &Directive,
        value: &Template,
        request: &Request<'a>,
    ) -> bool {
        let is = |variable: &str| *value == Template::variable(variable);
        match name {
            "x-forwarded-for" => {
                is_forwarded_chain(value) || (is("remote_addr") && !self.server.is_behind_proxy())
            }
            "x-forwarded-proto" => {
                is("scheme")
                    || header.arg(1) == "$scheme"
                    || (value.constant().is_some()
                        && value.constant() == self.server.scheme()
                        && !self.server.is_behind_proxy())
            }
            "x-forwarded-host" => is("http_host") || (is("host") && self.server.has_default_ports()),
            "x-forwarded-port" => is("server_port") && request.purpose != Purpose::Authorization,
            _ => false,
        }
    }

    /// Returns `None` if the header is not sent.
    fn header_value(
        &self,
        header: &Directive,
        value: &Template,
        captures: &mut Option<Pattern>,
    ) -> Option<String> {
        if value.pieces().contains(&Piece::Variable("host".to_owned())) && !self.server.has_default_ports() {
            self.notes.difference(header, "unlike `$host`, `{host}` has the port that the client has sent");
        }
        if value.pieces().iter().any(|piece| matches!(piece, Piece::Variable(name) if name == "ssl_client_s_dn" || name == "ssl_cipher" || name == "request_id")) {
            self.notes.difference(header, "the placeholder's value has another format than the variable's, and a request id may be the client's");
        }
        let written = value.to_placeholders(captures).and_then(|text| {
            let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
            if line.is_ascii() { Ok(line) } else { Err("a header value must be ASCII".to_owned()) }
        });
        if written.as_ref().is_ok_and(|value| value.starts_with("Bearer ") || value.starts_with("Basic "))
            && value.constant().is_some()
        {
            self.notes.difference(header, "viewers can read the credential in the spec. Store it with `flotilla secret put`, and write `secret:NAME`");
        }
        written
            .inspect_err(|reason| {
                self.notes.unsupported(header, &format!("{reason}, so the header is not sent"))
            })
            .ok()
            .filter(|value| !value.is_empty())
    }

    pub(super) fn added_headers(
        &self,
        scope: &Scope<'a>,
        request: &Request<'a>,
        captures: &mut Option<Pattern>,
    ) -> Added {
        let mut added = Added { replaced: self.expires(scope, request), ..Added::default() };
        for header in scope
            .all(&["add_header"])
            .into_iter()
            .filter(|header| self.media_type_map(header.arg(1)).is_none())
        {
            let name = header.arg(0).to_ascii_lowercase();
            let value = self.header_value(header, &self.expand(header.arg(1), scope, request), captures);
            let is_validator = name == "etag" || name == "last-modified";
            if is_validator && value.is_none() {
                self.notes.unsupported(header, "the header is kept. List it in `response_headers.remove`");
            }
            let Some(value) = value.filter(|_| !AUTOMATIC.contains(&name.as_str())) else { continue };
            if value.contains("{header.") || value.contains("{cookie.") {
                self.notes.difference(header, MARKS_SOURCES);
            }
            let is_always = header.arg(2) == "always";
            if is_always {
                self.notes.difference(
                    header,
                    "the proxy's own errors, such as 401, 413 and 502, do not get the header",
                );
                append(&mut added.always, &name, &value);
            }
            if is_validator || added.replaced.get(&name).is_some() {
                append(&mut added.replaced, &name, &value);
            } else if name == "set-cookie" && added.on_success.get(&name).is_some() {
                self.notes.unsupported(header, "a route adds only one cookie");
            } else if !is_always {
                append(&mut added.on_success, &name, &value);
            }
        }
        added
    }

    fn expires(&self, scope: &Scope<'a>, request: &Request<'a>) -> Table {
        let Some(expires) =
            scope.get("expires").filter(|expires| self.media_type_map(expires.arg(0)).is_none())
        else {
            return Table::new();
        };
        self.expiry_headers(expires, self.expand(expires.arg(0), scope, request).constant().unwrap_or("?"))
    }

    /// Returns the headers for the argument of `expires`.
    pub(super) fn expiry_headers(&self, expires: &Directive, time: &str) -> Table {
        let control = |value: &str| Table::new().with("cache-control", value);
        let lifetime = match (time, units::duration(time.trim_start_matches(['+', '-']))) {
            ("off" | "", _) => return Table::new(),
            ("epoch", _) => return control("no-cache").with("expires", "Thu, 01 Jan 1970 00:00:01 GMT"),
            ("max", _) => {
                return control("max-age=315360000").with("expires", "Thu, 31 Dec 2037 23:55:55 GMT");
            }
            (_, Some(lifetime)) => lifetime,
            (_, None) => {
                self.notes.unsupported(
                    expires,
                    "only a constant time from now is converted. Set `cache-control` in a `response_rule`",
                );
                return Table::new();
            }
        };
        self.notes.difference(expires, "only `Cache-Control` is set, which clients prefer to `Expires`");
        if time.starts_with('-') {
            control("no-cache")
        } else {
            control(&format!("max-age={}", lifetime.as_secs()))
        }
    }

    pub(super) fn add_response_headers(
        &self,
        route: &mut Route<'a>,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) {
        let Added { always, on_success, replaced } = self.added_headers(scope, request, &mut route.captures);
        let mut hidden =
            if matches!(route.action, Action::Proxy(_)) { hidden_headers(scope) } else { Vec::new() };
        for (name, value) in always.entries {
            let edit = if hidden.contains(&name) { "response_headers.set" } else { "response_headers.add" };
            hidden.retain(|other| *other != name);
            route.table.table(edit).insert(&name, value);
        }
        for name in hidden {
            route.table.push("response_headers.remove", name);
        }
        let edits =
            [("set", replaced), ("add", on_success)].into_iter().filter(|(_, headers)| !headers.is_empty());
        let rule = edits.fold(on_success_rule(), |rule, (edit, headers)| rule.with(edit, headers));
        for rule in
            (rule != on_success_rule()).then_some(rule).into_iter().chain(self.media_type_rules(scope))
        {
            route.table.push("response_rule", rule);
        }
    }
}

fn is_forwarded_chain(value: &Template) -> bool {
    ["proxy_add_x_forwarded_for", "http_x_forwarded_for"].map(Template::variable).contains(value)
}

pub(super) fn on_success_rule() -> Table {
    let ranges: Vec<Value> =
        vec!["200-201".into(), 204_u16.into(), 206_u16.into(), "301-304".into(), "307-308".into()];
    Table::new().with("status", ranges)
}

/// nginx hides a target's `Server` by default.
fn hidden_headers(scope: &Scope<'_>) -> Vec<String> {
    let names = |directives: &[&str]| {
        Vec::from_iter(scope.all(directives).iter().map(|header| header.arg(0).to_ascii_lowercase()))
    };
    let passed = names(&["proxy_pass_header", "grpc_pass_header"]);
    let mut hidden = [vec!["server".to_owned()], names(&["proxy_hide_header", "grpc_hide_header"])].concat();
    hidden.retain(|name| !passed.contains(name) && !AUTOMATIC.contains(&name.as_str()));
    hidden.dedup();
    hidden
}

pub(super) fn append(headers: &mut Table, name: &str, value: &str) {
    let joined = match headers.get(name) {
        Some(Value::Text(earlier)) if name != "set-cookie" => format!("{earlier}, {value}"),
        _ => value.to_owned(),
    };
    headers.insert(name, joined);
}

//! Converts limits, timeouts, retries, compression and the cache.

use std::time::Duration;

use super::{
    condition::Test,
    fidelity::has_replaced_header,
    notes::Notes,
    request::{Decision, Purpose, Request},
    route::{Branch, Route, first_match},
    router::{Converted, Router, Routes},
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template},
    units,
};
use crate::table::{Table, Value};

/// nginx's defaults.
const TIMEOUT: Duration = Duration::from_secs(60);
const BODY_BYTES_MAX: u64 = 1 << 20;
const GZIP_BYTES_MIN: u64 = 20;

/// The longest values that a spec takes.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(300);
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 86_400);

/// Returns the first argument of a timeout directive, if there is one.
pub(super) fn timeout(name: &str, scope: &Scope<'_>, notes: &Notes) -> Option<Duration> {
    let directive = scope.get(name)?;
    let max = if name.ends_with("connect_timeout") { CONNECT_TIMEOUT_MAX } else { TIMEOUT_MAX };
    match units::duration(directive.arg(0)) {
        Some(time) if time > max => {
            notes.difference(directive, &format!("it is lowered to the limit of {} s", max.as_secs()))
        }
        Some(time) if !time.is_zero() => return Some(time),
        _ => {
            notes.unsupported(directive, "it is not a positive time, so the default applies");
            return None;
        }
    }
    Some(max)
}

/// Returns the settings that an app has only as a whole.
pub(super) fn connection_settings(server: &Scope<'_>, notes: &Notes) -> Table {
    let mut table = Table::new();
    for (name, key) in
        [("keepalive_timeout", "timeouts.idle"), ("client_header_timeout", "timeouts.request_header")]
    {
        if let Some(time) = timeout(name, server, notes) {
            table.set(key, time);
        }
    }
    if let Some(count) = server.get("keepalive_requests").and_then(|count| count.arg(0).parse::<u64>().ok()) {
        table.set("limits.max_requests_per_connection", count.min(u32::MAX.into()));
    }
    if let Some(buffers) = server.get("large_client_header_buffers") {
        let bytes = buffers
            .arg(0)
            .parse::<u64>()
            .ok()
            .zip(units::size(buffers.arg(1)))
            .map_or(0, |(count, size)| count.saturating_mul(size));
        if bytes > 64 << 10 {
            table.set("limits.max_header_size", Value::size(bytes.min(1 << 20)));
        }
    }
    if let Some(limit) = connection_limit(server, notes) {
        table.set("limits.max_connections_per_ip", limit);
    }
    table
}

pub(super) fn connection_limit(server: &Scope<'_>, notes: &Notes) -> Option<u64> {
    let limits = server.all(&["limit_conn"]).into_iter().filter_map(|limit| {
        let count = limit
            .arg(1)
            .parse()
            .ok()
            .filter(|_| zone("limit_conn_zone", limit.arg(0), server).is_some_and(is_by_address));
        match count {
            Some(_) => notes.difference(
                limit,
                "`max_connections_per_ip` counts open connections, also idle ones, and closes further ones",
            ),
            None => notes.unsupported(limit, ONE_CONNECTION_LIMIT),
        }
        count
    });
    limits.min()
}

const ONE_CONNECTION_LIMIT: &str =
    "connections are limited only for a whole app and by client address. See `limits`";

fn zone<'a>(kind: &str, name: &str, scope: &Scope<'a>) -> Option<&'a Directive> {
    scope.directives().find(|zone| {
        zone.name == kind && zone.parameter("zone").and_then(|zone| zone.split(':').next()) == Some(name)
    })
}

fn is_by_address(zone: &Directive) -> bool {
    ["$binary_remote_addr", "$remote_addr"].contains(&zone.arg(0))
}

impl<'a> Router<'a> {
    /// nginx checks the length of a body in each location that it has searched for.
    pub(super) fn add_body_limit(&self, route: &mut Route<'a>, request: &Request<'a>) {
        let limit = |scope: &Scope<'_>| {
            scope
                .get("client_max_body_size")
                .and_then(|size| units::size(size.arg(0)))
                .unwrap_or(BODY_BYTES_MAX)
        };

        let lowest = request.body_limits.iter().map(limit).filter(|bytes| *bytes > 0).min();
        route.table.set("limits.max_body_size", Value::size(lowest.unwrap_or(0)));
    }

    /// nginx counts a request only in the first location that has a `limit_req`.
    pub(super) fn add_rate_limits(&self, route: &mut Route<'a>, request: &Request<'a>) -> Converted<'a, ()> {
        let of_server = self.server.scope.all(&["limit_conn"]);
        for limit in request
            .guards
            .iter()
            .flat_map(|scope| scope.all(&["limit_conn"]))
            .filter(|limit| !of_server.contains(limit))
        {
            self.notes.unsupported(limit, ONE_CONNECTION_LIMIT);
        }
        let Some(scope) = request.guards.iter().find(|scope| scope.get("limit_req").is_some()) else {
            return Ok(());
        };
        let mut rates = scope
            .all(&["limit_req"])
            .into_iter()
            .map(|limit| self.rate(limit, scope))
            .collect::<Converted<'a, Vec<_>>>()?;
        route
            .table
            .set("limits.rate", if rates.len() == 1 { rates.remove(0).into() } else { Value::from(rates) });
        Ok(())
    }

    fn rate(&self, limit: &'a Directive, scope: &Scope<'a>) -> Converted<'a, Table> {
        let zone = limit.parameter("zone").and_then(|name| zone("limit_req_zone", name, scope));
        let rate = zone
            .and_then(|zone| zone.parameter("rate")?.split_once("r/"))
            .and_then(|(count, unit)| Some((count.parse::<u64>().ok()?, unit)));
        let (Some(zone), Some((count, unit))) = (zone, rate) else {
            return Err(limit.unconvertible(
                "its `limit_req_zone` is not in the input. Convert the output of `nginx -T`",
            ));
        };
        let mut table = Table::new().with("per_second", count);
        if unit == "m" {
            table.set("per", "1m");
        }
        // nginx's burst is in addition to the request itself.
        table.set(
            "burst",
            limit
                .parameter("burst")
                .and_then(|burst| burst.parse::<u64>().ok())
                .unwrap_or(0)
                .saturating_add(1),
        );
        let is_replaced = has_replaced_header(&Template::parse(zone.arg(0)));
        if is_replaced && !self.server.is_behind_proxy() {
            return Err(zone.unconvertible("the proxy replaces or removes this header, so all clients of a load balancer would share one limit. Use `set_real_ip_from` and `$binary_remote_addr`"));
        }
        match (
            zone.arg(0),
            zone.arg(0).strip_prefix("$http_").filter(|name| !name.contains('$') && !is_replaced),
        ) {
            _ if is_by_address(zone) => {}
            (_, Some(header)) => {
                table.set("key", format!("header:{}", header.replace('_', "-")));
                self.notes.difference(
                    zone,
                    "requests without the header are not exempt, but limited by the client's address",
                );
            }
            (key, None) if key == "$server_name" || !key.contains('$') => table.set("key", "route"),
            _ => self
                .notes
                .difference(zone, "the key is the client's address instead, and no client is exempt"),
        }
        if scope.enabled("limit_req_dry_run").is_some() {
            table.set("dry_run", true);
        }
        self.notes.difference(
            limit,
            "each route and node counts separately. Excess requests get 429, and none is delayed",
        );
        Ok(table)
    }

    pub(super) fn add_timeouts(&self, route: &mut Route<'a>, module: &str, scope: &Scope<'a>) {
        let get =
            |name: &str| timeout(&format!("{module}_{name}_timeout"), scope, self.notes).unwrap_or(TIMEOUT);
        route.table.set("timeouts.connect", get("connect"));
        route.table.set("timeouts.response_header", get("read"));
        route.table.set("timeouts.stream_idle", get("read"));
        // These two are written only in configurations that they matter to, and then for all routes.
        let mentions = |test: &dyn Fn(&Directive) -> bool| {
            self.server.scope.directives().any(|directive| directive.contains(test))
        };
        if mentions(&|directive| directive.arg(0).eq_ignore_ascii_case("upgrade")) {
            route.table.set("timeouts.tunnel", get("read"));
        }
        if mentions(&|directive| directive.name == "client_body_timeout") {
            route.table.set(
                "timeouts.request_body",
                timeout("client_body_timeout", scope, self.notes).unwrap_or(TIMEOUT),
            );
        }
    }

    pub(super) fn add_retry(&self, route: &mut Route<'a>, module: &str, scope: &Scope<'a>) {
        let Some(next) = scope.enabled(&format!("{module}_next_upstream")) else { return };
        let statuses = next.args.iter().filter_map(|case| case.strip_prefix("http_")?.parse::<u16>().ok());
        let on: Vec<Value> =
            ["connect".into(), "reset".into()].into_iter().chain(statuses.map(Value::from)).collect();
        let tries = scope
            .get(&format!("{module}_next_upstream_tries"))
            .and_then(|tries| tries.arg(0).parse::<u64>().ok());
        let attempts = tries.filter(|tries| *tries > 0).unwrap_or(3).min(route.target_count() as u64).min(10);
        if attempts > 1 {
            route.table.set("retry", Table::new().with("attempts", attempts).with("on", on));
            self.notes.difference(next, "`retry.attempts` and a budget limit the retries. Timeouts, and requests that are not idempotent, are not retried");
        }
    }

    pub(super) fn add_compression(&self, route: &mut Route<'a>, scope: &Scope<'a>) {
        let modules = [("brotli", "br"), ("gzip", "gzip")]
            .into_iter()
            .filter(|(module, _)| scope.enabled(module).is_some());
        let (modules, codings): (Vec<_>, Vec<_>) = modules.unzip();
        let Some(module) = modules.last() else { return route.table.set("compression", false) };
        if let Some(on) = scope.get(module) {
            self.notes.difference(on, "responses that can be compressed always get `Vary: Accept-Encoding`, whatever `gzip_vary` says");
        }
        let mut table = Table::new().with("codings", codings);
        if let Some(level) = scope.get("gzip_comp_level").and_then(|level| level.arg(0).parse::<u64>().ok()) {
            table.set("level", level);
        }
        table.set(
            "min_size",
            Value::size(
                scope
                    .get("gzip_min_length")
                    .and_then(|size| units::size(size.arg(0)))
                    .unwrap_or(GZIP_BYTES_MIN),
            ),
        );
        let listed = scope
            .all(&[&format!("{module}_types")])
            .into_iter()
            .flat_map(|types| &types.args)
            .map(String::as_str);
        let mut types = vec!["text/html"];
        for name in listed.flat_map(|name| {
            if name == "*" { vec!["text/*", "application/*", "image/svg+xml", "font/*"] } else { vec![name] }
        }) {
            // `.js` files have the media type `text/javascript` here.
            let alias = name.ends_with("javascript").then_some("text/javascript");
            for name in [name].into_iter().chain(alias).filter(|name| name.contains('/')) {
                if !types.contains(&name) {
                    types.push(name);
                }
            }
        }
        route.table.set("compression", table.with("types", types));
    }

    /// Without the cache the responses stay right, so it is left out wherever its rules cannot be kept.
    pub(super) fn add_cache(&self, route: &mut Route<'a>, scope: &Scope<'a>) {
        let Some(cache) = scope.enabled("proxy_cache") else { return };
        if let Some(buffering) = scope.get("proxy_buffering").filter(|it| it.arg(0) == "off") {
            return self.notes.difference(
                buffering,
                "nginx stores no unbuffered response, so these routes have no `cache`",
            );
        }
        let variables = |names: &[&str]| -> Vec<String> {
            let templates = scope
                .all(names)
                .into_iter()
                .flat_map(|directive| &directive.args)
                .map(|arg| Template::parse(arg));
            templates
                .flat_map(|template| template.pieces().to_vec())
                .filter_map(|piece| if let Piece::Variable(name) = piece { Some(name) } else { None })
                .collect()
        };
        let is_url = |name: &String| {
            [
                "scheme",
                "host",
                "http_host",
                "proxy_host",
                "server_name",
                "request_uri",
                "uri",
                "is_args",
                "args",
                "request_method",
            ]
            .contains(&name.as_str())
        };
        let key = variables(&["proxy_cache_key"]);
        let headers: Vec<_> = key
            .iter()
            .filter(|name| !is_url(name))
            .map(|name| Some(name.strip_prefix("http_")?.replace('_', "-")))
            .collect();
        let headers = headers.into_iter().collect::<Option<Vec<_>>>();
        let Some(headers) = headers.filter(|_| !cache.arg(0).contains('$')) else {
            return self
                .notes
                .unsupported(cache, "its key is not converted, so nothing is cached. See `cache`");
        };
        let mut table = Table::new().with("heuristic_max", "0s");
        if !headers.is_empty() {
            table.set("key.headers", headers);
        }
        for valid in scope.all(&["proxy_cache_valid"]) {
            let Some((ttl, statuses)) =
                valid.args.split_last().and_then(|(ttl, statuses)| Some((units::duration(ttl)?, statuses)))
            else {
                continue;
            };
            let statuses: Vec<Value> = match statuses {
                [] => vec![200_u16.into(), 301_u16.into(), 302_u16.into()],
                _ => statuses
                    .iter()
                    .map(|status| status.parse::<u16>().map_or("200-599".into(), Value::from))
                    .collect(),
            };
            table.push("lifetime", Table::new().with("status", statuses).with("ttl", ttl));
        }
        route.table.set("cache", table);
        self.notes.difference(cache, "the cache is in each node's memory, and obeys `Cache-Control` and `Set-Cookie` whatever `proxy_ignore_headers` says, but not `X-Accel-Expires`: a target that keeps a response out of the cache with that must send `Cache-Control: private`. Requests with cookies or credentials share only responses that state a lifetime (see `share_cache`). The key always has the host and the query, and its headers are added to `Vary`. Responses get `Cache-Status`, and a HEAD is forwarded as HEAD");
    }

    /// Precedes a cached route by one without the cache for each exception of `proxy_cache_bypass` and `proxy_no_cache`.
    pub(super) fn with_cache_exceptions(
        &self,
        route: Route<'a>,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Routes<'a> {
        let mut uncached = route.clone();
        if uncached.table.remove("cache").is_none() || request.purpose == Purpose::Authorization {
            return vec![route];
        }
        let mut branches: Vec<Branch<'a>> = Vec::new();
        for exception in [scope.all(&["proxy_cache_bypass"]), scope.all(&["proxy_no_cache"])].concat() {
            let values = Vec::from_iter(exception.args.iter().map(|arg| self.expand(arg, scope, request)));
            // An upgrade is never cached.
            let values = values.iter().filter(|value| {
                value.constant() != Some("0") && **value != Template::variable("http_upgrade")
            });
            for value in values.flat_map(Template::pieces).cloned().map(Template::from) {
                let is_empty =
                    request.decide(&value, &Test::equals("")).filter(|_| !has_replaced_header(&value));
                match is_empty.map(Decision::negated) {
                    Some(Decision::Never) => {}
                    Some(Decision::Always) => return vec![uncached],
                    Some(Decision::When(condition)) => {
                        let conditions = vec![condition];
                        if branches.iter().all(|known| known.conditions != conditions) {
                            branches.push(Branch { conditions, routes: vec![uncached.clone()] });
                        }
                    }
                    None => {
                        self.notes.unsupported(
                            exception,
                            "routes cannot test for this exception, so nothing is cached. See `cache`",
                        );
                        return vec![uncached];
                    }
                }
            }
        }
        first_match(branches, vec![route])
    }
}

//! Converts timeouts, retries, compression, caching and logging.

use std::time::Duration;

use super::{config::Section, context::Context, lexer::Line};
use crate::table::Table;

const WAIT_MAX: Duration = Duration::from_secs(300);
const IDLE_MAX: Duration = Duration::from_secs(30 * 86_400);
const CACHING_HEADERS: [&str; 4] = ["cache-control", "expires", "pragma", "vary"];
const NOT_CACHED: &str = "nothing is cached, because rules decide what HAProxy stores or serves; give the routes that they mean a `cache`";

/// Returns the fields of an app that come from its frontend alone, in either mode.
pub(super) fn of_frontend<'a>(cx: &mut Context<'a>, frontend: &'a Section, table: &mut Table) {
    if let Some(line) = cx.take(frontend, "maxconn") {
        let limit = cx.parsed(line, line.word(1), |text| text.parse::<u32>().ok()).filter(|limit| *limit > 0);
        if limit.is_some() {
            cx.difference(line, "clients above the limit are rejected, whereas HAProxy lets them wait; it applies to each app on each node");
        }
        table.set_if_some("limits.max_connections", limit.map(u64::from));
    }
    let has_global_log = cx.global("log").is_some();
    if let Some(line) = cx.take(frontend, "log").filter(|line| has_global_log || line.word(1) != "global") {
        cx.difference(
            line,
            "the access log goes to standard output in JSON; see logs.md for other formats and outputs. HTTP targets get the `X-Request-Id` of its lines",
        );
        table.set("log.format", "json");
    }
}

pub(super) fn of_http_frontend<'a>(cx: &mut Context<'a>, frontend: &'a Section, table: &mut Table) {
    let (client, request) = (cx.timeout(frontend, "client"), cx.timeout(frontend, "http-request"));
    if cx.take(frontend, "option abortonclose").is_some() {
        table.set("cancel_on_half_close", true);
    }
    let idle = cx.timeout(frontend, "http-keep-alive").or(request).or(client);
    for (field, timeout) in [("request_header", request), ("request_body", client), ("idle", idle)] {
        table.set_if_some(&format!("timeouts.{field}"), timeout.map(|timeout| timeout.min(IDLE_MAX)));
    }
}

/// Sets the fields of a route that forwards to a backend.
pub(super) fn of_http_backend<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    backend: &'a Section,
    route: &mut Table,
) {
    set_connect_timeout(cx, backend, route);
    if let Some(server) = cx.timeout(backend, "server") {
        route.set("timeouts.response_header", server.min(IDLE_MAX));
        route.set("timeouts.stream_idle", server.min(IDLE_MAX));
    }
    route.set_if_some("timeouts.tunnel", tunnel_timeout(cx, frontend, backend));
    route.set_if_some("retry", retry(cx, backend));
    route.set_if_some("compression", compression(cx, backend).or_else(|| compression(cx, frontend)));
    route.set_if_some("cache", cache(cx, [frontend, backend]));
}

pub(super) fn of_tcp_backend<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    backend: &'a Section,
    table: &mut Table,
) {
    set_connect_timeout(cx, backend, table);
    table.set("timeouts.tcp_idle", tunnel_timeout(cx, frontend, backend).unwrap_or_default());
}

/// How long a client waits for a server that is at its `maxconn`.
pub(super) fn queue_timeout<'a>(cx: &mut Context<'a>, backend: &'a Section) -> Duration {
    cx.timeout(backend, "queue").or_else(|| cx.timeout(backend, "connect")).unwrap_or(WAIT_MAX).min(WAIT_MAX)
}

fn set_connect_timeout<'a>(cx: &mut Context<'a>, backend: &'a Section, table: &mut Table) {
    let Some(timeout) = cx.timeout(backend, "connect") else { return };
    table.set("timeouts.connect", timeout.min(WAIT_MAX));
    if let Some(line) = backend.all("timeout connect").pop().filter(|_| timeout > WAIT_MAX) {
        cx.difference(line, "the longest connect timeout is 5 minutes");
    }
}

/// Without `timeout tunnel`, the first of the two sides to be idle for too long ends a session.
fn tunnel_timeout<'a>(cx: &mut Context<'a>, frontend: &'a Section, backend: &'a Section) -> Option<Duration> {
    let sides = [cx.timeout(frontend, "client"), cx.timeout(backend, "server")];
    cx.timeout(backend, "tunnel").or(sides.into_iter().flatten().min()).map(|timeout| timeout.min(IDLE_MAX))
}

/// Failed connections are retried without a setting.
fn retry<'a>(cx: &mut Context<'a>, backend: &'a Section) -> Option<Table> {
    let line = cx.take(backend, "retry-on")?;
    let mut retry = Table::new();
    for word in &line.words[1..] {
        match (word.as_str(), word.parse::<u16>()) {
            ("conn-failure", _) => retry.push("on", "connect"),
            ("empty-response", _) => retry.push("on", "reset"),
            ("response-timeout", _) => retry.push("on", "timeout"),
            ("all-retryable-errors", _) => {
                retry.set("on", vec!["connect", "reset", "timeout", "server_error"])
            }
            (_, Ok(status)) => retry.push("on", status),
            _ => {}
        }
    }
    cx.difference(line, "only idempotent requests are repeated, within a budget; see retries.md");
    let retries = cx.take(backend, "retries").and_then(|line| line.word(1).parse::<u16>().ok()).unwrap_or(3);
    (!retry.is_empty()).then(|| retry.with("attempts", retries.min(9) + 1))
}

/// A route caches all its responses or none, so anything that keeps some out of HAProxy's cache turns it off.
fn cache(cx: &mut Context<'_>, proxies: [&Section; 2]) -> Option<Table> {
    let all = |keyword| proxies.into_iter().flat_map(move |proxy| proxy.all(keyword));
    let is_unconditional = |line: &Line| line.words.len() == 3;
    // The cache sees a response before `response_headers` apply.
    let edits_freshness = all("http-response").any(|line| {
        let is_edit = line.word(1).ends_with("-header") || line.word(1) == "replace-value";
        is_edit && CACHING_HEADERS.iter().any(|name| line.word(2).eq_ignore_ascii_case(name))
    });
    let mut cache = None;
    for proxy in proxies {
        let mut may_be_skipped = false;
        for line in proxy.all("http-request") {
            may_be_skipped |= line.word(1) == "allow";
            if line.word(1) != "cache-use" {
                continue;
            }
            let is_stored = all("http-response cache-store")
                .any(|store| is_unconditional(store) && store.word(2) == line.word(2));
            if is_unconditional(line) && !may_be_skipped && is_stored && !edits_freshness {
                cx.difference(line, "Flotilla's cache decides what is stored, and for how long, and adds `Cache-Status`; see cache.md");
                cache = Some(Table::new());
            } else {
                cx.unsupported(line, NOT_CACHED);
            }
        }
    }
    for line in all("http-response cache-store").filter(|line| cache.is_none() && !is_unconditional(line)) {
        cx.unsupported(line, NOT_CACHED);
    }
    cache
}

fn compression<'a>(cx: &mut Context<'a>, proxy: &'a Section) -> Option<Table> {
    let line = cx.take(proxy, "compression algo").or_else(|| cx.take(proxy, "compression algo-res"))?;
    cx.difference(
        line,
        "only gzip is used, from 1 KiB, and without a list of types only for text; `offload` is left out",
    );
    let mut compression = Table::new().with("codings", vec!["gzip"]);
    let lines = [cx.take_all(proxy, "compression type"), cx.take_all(proxy, "compression type-res")].concat();
    for media_type in lines.iter().flat_map(|line| &line.words[2..]) {
        // HAProxy compares prefixes.
        let media_type = media_type.split(';').next().unwrap_or_default();
        compression.push(
            "types",
            if media_type.ends_with('/') { format!("{media_type}*") } else { media_type.to_owned() },
        );
    }
    Some(compression)
}

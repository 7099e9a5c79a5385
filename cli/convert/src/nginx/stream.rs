//! Converts the servers of `stream` to TCP and UDP apps. A server that cannot be converted gets no app.

use std::{collections::BTreeSet, time::Duration};

use flotilla_spec::AppName;

use super::{
    access::address_lists,
    app::assemble,
    catalog,
    condition::{Condition, Subject, Test, is_host_name},
    listen,
    notes::{Notes, Unconvertible},
    policy::{connection_limit, timeout},
    route::{Action, Pool, Route},
    router::Converted,
    scope::Scope,
    server::{Extent, Server, share_ports},
    setup::Setup,
    syntax::Directive,
    tls, upstream,
    variables::{map_default, map_entries},
};
use crate::{
    app_name,
    output::{App, Section},
    table::Table,
};

/// nginx's defaults.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn apps(
    stream: &Directive,
    names: &mut BTreeSet<AppName>,
    setup: &Setup,
    notes: &Notes,
) -> Vec<App> {
    let scope = Scope::new(stream);
    let mut servers: Vec<_> =
        scope.own("server").map(|block| Server::new(scope.enter(block), notes)).collect();
    share_ports(&mut servers, Extent::Complete, notes);
    let converted = servers.iter().filter(|server| !server.listeners.is_empty()).filter_map(|server| {
        let closed = |cause: Unconvertible<'_>| {
            notes.fails_closed(cause.directive, &cause.reason);
            notes.fails_closed(server.scope.block(), "the server is left out, so its ports are closed");
        };
        app(server, names, setup, notes).map_err(closed).ok()
    });
    converted.collect()
}

fn app<'a>(
    server: &Server<'a>,
    names: &mut BTreeSet<AppName>,
    setup: &Setup,
    notes: &Notes,
) -> Converted<'a, App> {
    let (scope, block) = (&server.scope, server.scope.block());
    catalog::check_guards(scope)?;
    if !scope.all(&["allow", "deny"]).is_empty() {
        server.check_client_address(scope)?;
    }
    let has_tls = server.listeners.iter().any(|listener| listener.has_tls);
    let tls = if has_tls { tls::table(server, setup, notes) } else { Some(Table::new()) };
    let tls = tls.ok_or_else(|| block.unconvertible("it accepts no TLS handshake"))?;
    let listeners = server.listeners.iter().map(|listener| {
        let table = listen::table(listener, server, if listener.is_udp { "udp" } else { "tcp" }, &tls, notes);
        if listener.is_default { table } else { table.with("hosts", server.hosts()) }
    });
    let mut head = Section { comments: vec![block.comment()], table: Table::new() };
    listen::set_listeners(&mut head.table, listeners.collect());

    let pass = scope
        .own("proxy_pass")
        .next()
        .ok_or_else(|| block.unconvertible("only a server with `proxy_pass` is converted"))?;
    let routes = routes(pass, scope, setup, notes)?;
    let label = routes
        .last()
        .and_then(Route::pool)
        .filter(|pool| routes.len() == 1 && pool.origin.name == "upstream")
        .map(|pool| pool.name.clone());
    let settings = settings(server, notes)?;
    let name = app_name(&label.unwrap_or(format!("stream-{}", server.listeners[0].port)), names);
    names.insert(name.clone());
    Ok(assemble(name, head, settings, routes, notes))
}

fn settings<'a>(server: &Server<'a>, notes: &Notes) -> Converted<'a, Table> {
    let scope = &server.scope;
    let mut table = Table::new();
    let idle = timeout("proxy_timeout", scope, notes);
    if server.listeners.iter().any(|listener| !listener.is_udp) {
        table.set(
            "timeouts.connect",
            timeout("proxy_connect_timeout", scope, notes).unwrap_or(CONNECT_TIMEOUT),
        );
        idle.into_iter()
            .filter(|idle| *idle != IDLE_TIMEOUT)
            .for_each(|idle| table.set("timeouts.tcp_idle", idle));
    }
    if server.listeners.iter().any(|listener| listener.is_udp) {
        table.set("timeouts.udp_idle", idle.unwrap_or(IDLE_TIMEOUT));
    }
    if let Some(responses) = scope.get("proxy_responses") {
        notes.difference(responses, "a UDP session lasts until it is idle. See `responses` of a listener");
    }
    if scope.enabled("proxy_protocol").is_some() {
        table.set("upstream.send_proxy", "v1");
    }
    if let Some(limit) = connection_limit(scope, notes) {
        table.set("limits.max_connections_per_ip", limit);
    }
    let all = || Table::new().with("deny", vec!["0.0.0.0/0", "::/0"]);
    let access = address_lists(scope)?.unwrap_or_else(all);
    if !access.is_empty() {
        table.set("access", access);
    }
    if let Some(log) = scope.enabled("access_log") {
        table.set("log", Table::new());
        notes.difference(log, "sessions are logged as JSON on standard output. See `log`");
    }
    Ok(table)
}

/// Returns one route, or those of a `map $ssl_preread_server_name`.
fn routes<'a>(
    pass: &'a Directive,
    scope: &Scope<'a>,
    setup: &Setup,
    notes: &Notes,
) -> Converted<'a, Vec<Route<'a>>> {
    let unconvertible = || {
        pass.unconvertible("the target must be constant, or come from a map of the TLS server name with a default and without regular expressions")
    };
    let route = |origin: &'a Directive, address: &str| {
        if address.is_empty() || address.contains('$') {
            return Err(unconvertible());
        }
        let mut pool: Pool<'a> = upstream::pool(address, 0, origin, scope, notes)?;
        if scope.enabled("proxy_ssl").is_some() {
            pool.table.set("upstream.tls", upstream::tls("proxy", address, pass, scope, (setup, notes))?);
        }
        Ok(Route::new(origin, Action::Proxy(pool), Table::new()))
    };
    let is_source = |map: &&Directive| {
        map.name == "map" && map.arg(1) == pass.arg(0) && map.arg(0) == "$ssl_preread_server_name"
    };
    let Some(map) = scope.directives().find(is_source).filter(|_| scope.enabled("ssl_preread").is_some())
    else {
        return Ok(vec![route(pass, pass.arg(0))?]);
    };
    notes.difference(map, "a client that does not start with a TLS handshake is rejected");
    let mut routes = Vec::new();
    for entry in map_entries(map).ok_or_else(unconvertible)? {
        let name = entry.name.to_ascii_lowercase();
        let has_wildcards = map.children().iter().any(|flag| flag.name == "hostnames");
        let hosts = match name.trim_start_matches('*').strip_prefix('.').filter(|_| has_wildcards) {
            Some(domain) if is_host_name(domain) => (name.starts_with('.').then(|| domain.to_owned()))
                .into_iter()
                .chain([format!("*.{domain}")])
                .collect(),
            None if is_host_name(&name) => vec![name],
            _ => return Err(unconvertible()),
        };
        routes.push(Route {
            conditions: vec![Condition::new(Subject::ServerName, Test::OneOf(hosts))],
            ..route(entry, entry.arg(0))?
        });
    }
    routes.push(route(map, map_default(map))?);
    Ok(routes)
}

//! Converts the servers of `http` to apps, one for each site.

use std::collections::BTreeSet;

use flotilla_spec::{AppName, covers};

use super::{
    app::{assemble, close_invalid_routes},
    condition::{Condition, Subject, Test},
    listen, log,
    notes::Notes,
    pattern::Pattern,
    policy,
    route::{Branch, Route, first_match},
    router::Router,
    scope::Scope,
    server::{Extent, Listener, Server, is_host, share_ports},
    setup::Setup,
    syntax::Directive,
    tls,
    variables::wildcard_regex,
};
use crate::{
    app_name,
    output::{App, Section},
    table::Table,
};

const ALWAYS_DIFFERENT: &str = "TRACE is handled like other methods; for nginx's 405, add a first route that matches it. An ambiguous path is normalised or rejected, and one with `%00` or an invalid escape may be forwarded. The proxy's own errors and redirects have other bodies, and an empty response has no `Content-Type`. A `Location` may be relative, has a port only if `Host` has, and may have a `/` added";

/// A server with the tables of its listeners.
struct Site<'a> {
    server: &'a Server<'a>,
    listeners: Vec<Table>,
}

pub(super) fn apps(
    http: &Directive,
    extent: Extent,
    names: &mut BTreeSet<AppName>,
    setup: &Setup,
    notes: &Notes,
) -> Vec<App> {
    let scope = Scope::new(http);
    let mut servers: Vec<_> =
        scope.own("server").map(|block| Server::new(scope.enter(block), notes)).collect();
    share_ports(&mut servers, extent, notes);
    let sites = servers
        .iter()
        .enumerate()
        .map(|(index, server)| Site { server, listeners: listeners(index, &servers, setup, notes) });
    let mut sites: Vec<_> = sites.filter(|site| !site.listeners.is_empty()).collect();
    let mut apps = Vec::new();
    while !sites.is_empty() {
        let mut group = vec![sites.remove(0)];
        if let Some(index) = sites.iter().position(|other| are_one_site(group[0].server, other.server)) {
            group.push(sites.remove(index));
            group.sort_by_key(|site| site.server.scheme());
        }
        let label = match (group[0].server.hosts().first(), &group[0].server.listeners[0]) {
            (Some(host), _) => host.clone(),
            (None, listener) => format!("default-{}", listener.port),
        };
        let name = app_name(&label, names);
        names.insert(name.clone());
        apps.push(app(name, &group, &servers, setup, notes));
    }
    apps
}

/// Whether the servers are the plain and the TLS half of a site. Behind a proxy, the scheme would not tell them apart.
fn are_one_site(a: &Server<'_>, b: &Server<'_>) -> bool {
    let hosts = |server: &Server<'_>| BTreeSet::from_iter(server.hosts());
    let is_direct = |server: &Server<'_>| {
        !server.is_behind_proxy() && server.listeners.iter().all(|listener| !listener.has_proxy_protocol)
    };
    a.scheme().zip(b.scheme()).is_some_and(|(a, b)| a != b)
        && hosts(a) == hosts(b)
        && is_direct(a)
        && is_direct(b)
}

/// `group` is one server, or a plain one and the TLS one whose settings the app gets.
fn app<'a>(
    name: AppName,
    group: &[Site<'a>],
    servers: &'a [Server<'a>],
    setup: &'a Setup,
    notes: &'a Notes,
) -> App {
    let (main, plain) = group.split_last().expect("a site has a server");
    let mut head = Section {
        comments: group.iter().map(|site| site.server.scope.block().comment()).collect(),
        table: Table::new(),
    };
    listen::set_listeners(&mut head.table, group.iter().flat_map(|site| site.listeners.clone()).collect());
    let settings = |server: &Server<'_>| {
        let mut settings = policy::connection_settings(&server.scope, notes);
        settings.entries.extend(log::table(&server.scope, notes).map(|log| ("log".to_owned(), log.into())));
        settings
    };
    let routes = |site: &Site<'a>| {
        first_match(unmatchable_names(site.server, servers), Router::new(site.server, notes, setup).routes())
    };
    let own = settings(main.server);
    let plain = plain.iter().map(|site| {
        if settings(site.server) != own {
            notes.difference(
                site.server.scope.block(),
                "it is one app with the site's HTTPS server, whose access log and connection limits apply",
            );
        }
        Branch {
            conditions: vec![Condition::new(Subject::Scheme, Test::equals("http"))],
            routes: routes(site),
        }
    });
    let mut routes = first_match(plain.collect(), routes(main));
    close_invalid_routes(&name, &head, &mut routes, notes);
    let (app, scope) = (assemble(name, head, own, routes, notes), &main.server.scope);
    notes.difference(scope.block(), ALWAYS_DIFFERENT);
    if ["access.allow", "access.deny"].iter().any(|list| app.section.table.get(list).is_some()) {
        let rule = scope.all(&["allow", "deny"]).pop().unwrap_or(scope.block());
        notes.difference(rule, "the address rules apply to the whole app, so the connection of a denied client may be closed without a 403");
    }
    app
}

fn listeners(index: usize, servers: &[Server<'_>], setup: &Setup, notes: &Notes) -> Vec<Table> {
    let server = &servers[index];
    let has_tls = server.listeners.iter().any(|listener| listener.has_tls);
    let tls = if has_tls { tls::table(server, setup, notes) } else { None };
    let tables = server.listeners.iter().filter(|listener| tls.is_some() || !listener.has_tls).filter_map(|listener| {
        let mut table = listen::table(listener, server, "http", &tls.clone().unwrap_or_default(), notes);
        let others = |servers: &[Server<'_>]| Vec::from_iter(servers.iter().filter(|other| shares_port(other, listener)).flat_map(Server::hosts));
        let (earlier, later) = (others(&servers[..index]), others(&servers[index + 1..]));
        let mut hosts = server.hosts();
        // Like nginx, the first server with a name keeps it.
        hosts.retain(|host| !earlier.contains(host));
        if listener.is_default {
            let is_claimed = hosts.iter().any(|host| earlier.iter().chain(&later).any(|other| covers(other, host)));
            if !is_claimed && table.get("tls.acme").is_none() {
                return Some(table);
            }
            notes.difference(listener.origin, "this is the port's default server, but its app needs `hosts`, so requests for unknown names are rejected");
        }
        if hosts.is_empty() {
            if server.names.iter().all(|(name, _)| name_pattern(name).is_none()) {
                notes.difference(listener.origin, "the listener is left out: the server is not the port's default, and has no name of its own there");
            }
            return None;
        }
        table.set("hosts", hosts);
        Some(table)
    });
    let tables = tables.collect();
    let needs_names = server.listeners.iter().any(|listener| !listener.is_default);
    for (name, directive) in server.names.iter().filter(|_| needs_names) {
        if name_pattern(name).is_some() {
            notes.fails_closed(directive, "`hosts` takes names and leading wildcards, so requests that may match another pattern or `$hostname` are rejected. List the names");
        } else if name != "_" && !is_host(name.trim_start_matches('.')) {
            notes.difference(directive, &format!("`{name}` is not a host name, so it is left out, and does not keep requests from the default server"));
        }
    }
    tables
}

fn shares_port(server: &Server<'_>, listener: &Listener<'_>) -> bool {
    server.listeners.iter().any(|other| other.socket() == listener.socket())
}

/// Returns the regular expression of a name that `hosts` cannot have.
fn name_pattern(name: &str) -> Option<String> {
    // The name of nginx's machine is not in the input, and so may be any.
    if name == "$hostname" {
        return Some(".".to_owned());
    }
    name.strip_prefix('~').map(str::to_owned).or(wildcard_regex(name).filter(|_| name.ends_with(".*")))
}

/// Keeps the requests for other servers' patterns, and for TLS servers without an app, from the default server.
fn unmatchable_names<'a>(default: &Server<'a>, servers: &'a [Server<'a>]) -> Vec<Branch<'a>> {
    let is_rival = |other: &&Server<'_>| {
        !std::ptr::eq(other.scope.block(), default.scope.block())
            && default.listeners.iter().any(|listener| listener.is_default && shares_port(other, listener))
    };
    let own = Vec::from_iter(default.hosts().into_iter().filter(|host| !host.starts_with('*')));
    let names = servers.iter().filter(is_rival).flat_map(|other| &other.names);
    let branches = names.filter_map(|(name, directive)| {
        let pcre = name_pattern(name)?;
        let pattern = Pattern::from_pcre(&pcre, "~*").or_else(|| Pattern::superset(&pcre, "~*"));
        let not_own =
            (!own.is_empty()).then(|| Condition::new(Subject::Host, Test::OneOf(own.clone())).negated());
        let conditions = pattern
            .map(|pattern| Condition::new(Subject::Host, Test::Matches(pattern)))
            .into_iter()
            .chain(not_own);
        Some(Branch { conditions: conditions.collect(), routes: vec![Route::closed(directive, directive)] })
    });
    let is_left_out = |other: &&Server<'_>| {
        other.listeners.iter().any(|listener| listener.has_tls && shares_port(default, listener))
            && tls::is_left_out(other)
    };
    let left_out = servers.iter().filter(is_rival).filter(is_left_out).filter_map(|other| {
        let hosts = Vec::from_iter(other.hosts().into_iter().filter(|host| !own.contains(host)));
        let block = other.scope.block();
        // Unlike `Host`, this subject allows wildcards.
        (!hosts.is_empty()).then(|| Branch {
            conditions: vec![Condition::new(Subject::ServerName, Test::OneOf(hosts))],
            routes: vec![Route::closed(block, block)],
        })
    });
    branches.chain(left_out).collect()
}

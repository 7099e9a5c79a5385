//! Converts each frontend to an app, or to several if its listeners treat clients differently.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use flotilla_spec::AppName;

use super::{
    bind::{self, Listener},
    condition::Test,
    config::Section,
    context::Context,
    http, keywords,
    pattern::Subject,
    routes,
    rules::{self, Rule},
    settings, tcp, trust,
};
use crate::{
    NoteKind, app_name,
    output::{self, App},
    table::{Table, Value},
};

/// An app without its name and its listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Body {
    pub(super) table: Table,
    pools: Vec<(String, output::Section)>,
    pub(super) routes: Vec<output::Section>,
    queue_timeout: Option<Duration>,
}

pub(super) fn apps(cx: &mut Context<'_>) -> Vec<App> {
    let mut frontends = Vec::new();
    for frontend in cx.config.sections.iter().filter(|it| it.header.is("frontend") || it.header.is("listen"))
    {
        if frontend.is_disabled() {
            cx.difference(&frontend.header, "a disabled section is left out");
            continue;
        }
        let earlier_commands = cx.commands.len();
        let (protocol, groups) = groups(cx, frontend);
        if groups.is_empty() {
            cx.commands.truncate(earlier_commands);
        }
        frontends.push((frontend, protocol, groups));
    }
    let listeners = frontends.iter().flat_map(|(_, _, groups)| groups).flat_map(|(listeners, _)| listeners);
    let addresses = address_of_each_port(listeners);
    let (mut apps, mut taken) = (Vec::new(), BTreeSet::new());
    for (frontend, protocol, mut groups) in frontends {
        groups.retain_mut(|(listeners, _)| {
            for listener in listeners.extract_if(.., |it| it.address != addresses[&it.port]) {
                let (port, kept) = (listener.port, addresses[&listener.port]);
                cx.fails_closed(listener.line, &format!("port {port} is open only on {kept}, because a node binds a port on one address or on all; use another port, or other nodes"));
            }
            !listeners.is_empty()
        });
        let has_several = groups.len() > 1;
        for (listeners, body) in groups {
            let name = if has_several {
                format!("{}-{}", frontend.name(), listeners[0].port)
            } else {
                frontend.name().to_owned()
            };
            let name = app_name(&name, &taken);
            taken.insert(name.clone());
            apps.push(app(cx, frontend, name, listen(&listeners, protocol), body));
        }
    }
    apps
}

/// Chooses the first of the narrowest addresses, because a wildcard would take the clients of the other listeners.
fn address_of_each_port<'l>(listeners: impl Iterator<Item = &'l Listener<'l>>) -> BTreeMap<u16, IpAddr> {
    let mut listeners = Vec::from_iter(listeners);
    // `::` takes IPv4 too.
    listeners.sort_by_key(|it| it.address.is_unspecified().then_some(it.address.is_ipv6()));
    let mut addresses = BTreeMap::new();
    for listener in listeners {
        addresses.entry(listener.port).or_insert(listener.address);
    }
    addresses
}

/// Returns the protocol, and the listeners that behave alike with their common body.
fn groups<'a>(cx: &mut Context<'a>, frontend: &'a Section) -> (&'static str, Vec<(Vec<Listener<'a>>, Body)>) {
    cx.take(frontend, "mode");
    let mut listeners = bind::listeners(cx, frontend);
    listeners.retain_mut(|listener| trust::restrict_senders(cx, frontend, listener));
    if listeners.is_empty() {
        // A `listen` section without `bind` may still be a backend.
        if frontend.header.is("frontend") || frontend.lines.iter().any(|line| line.is("bind")) {
            keywords::review(cx, frontend);
            cx.unsupported(&frontend.header, "the section has no listener, and is left out");
        }
        return ("tcp", Vec::new());
    }
    let choices = rules::choices(cx, frontend);
    let backends: Vec<_> = choices.iter().filter_map(|choice| choice.backend).collect();
    // HAProxy upgrades the connections of a TCP frontend for an HTTP backend.
    let is_http =
        frontend.is_http() || !backends.is_empty() && backends.iter().all(|backend| backend.is_http());
    let mut limits = Table::new();
    let mut rules =
        if is_http { rules::of_frontend(cx, frontend, &choices, &mut limits) } else { Vec::new() };
    trust::set_front(cx, frontend, &mut listeners, &mut rules, &limits);
    let mut groups: Vec<(Vec<Listener<'a>>, Body)> = Vec::new();
    for listener in listeners {
        let body = if is_http {
            let routes = routes::expand(cx, frontend, &listener, &rules);
            http::body(cx, frontend, &listener, &routes)
        } else {
            tcp::body(cx, frontend, &listener, &choices)
        };
        let Some(mut body) = body else {
            cx.unsupported(&frontend.header, "the section has no server to forward to, and is left out");
            continue;
        };
        limits
            .entries
            .iter()
            .for_each(|(field, value)| body.table.table("limits").insert(field, value.clone()));
        match groups.iter_mut().find(|(_, same)| *same == body) {
            Some((listeners, _)) => listeners.push(listener),
            None => groups.push((vec![listener], body)),
        }
    }
    if is_http && !groups.is_empty() {
        note_http_differences(cx, frontend, &rules);
        merge_https_redirect(&mut groups);
    }
    (if is_http { "http" } else { "tcp" }, groups)
}

fn note_http_differences(cx: &mut Context<'_>, frontend: &Section, rules: &[Rule<'_>]) {
    let mut note = |message| cx.difference(&frontend.header, message);
    note(
        "targets always get `X-Forwarded-For`, `-Proto`, `-Host` and `-Port`; a client's own, and its `Forwarded` and `X-Forwarded-Prefix`, count only if it is in `trusted_proxies`, and such a request gets `CDN-Loop`",
    );
    note(
        "targets do not get a client's `X-Real-IP`, `Client-Cert`, other `X-Forwarded-*` headers such as `-User` and `-Ssl`, or `Proxy-Authorization`; a request without `Host` gets the target's address as one, and a 400 in place of a redirect that needs it",
    );
    note(
        "targets get an absolute URL as a path, and no `..` above the root; with compression, all responses that could be compressed get `Vary: Accept-Encoding`",
    );
    note(
        "the proxy's own errors and redirects have other bodies and headers than HAProxy's, a redirect drops a final dot of the host, a failed connection to a target is a 502 instead of a 503, with the `errorfile` for 502 if there is one, and a timeout that is not set has Flotilla's default",
    );
    if rules::with_test(rules, &|test| matches!(test, Test::Text(Subject::Path | Subject::Base, _))).is_some()
    {
        note(
            "paths are matched after normalisation, so `//a` and `/%61` are `/a`, and an ambiguous path gets a 400",
        );
    }
}

/// Keeps the plain ports that only redirect to HTTPS in the app of the TLS ports.
fn merge_https_redirect(groups: &mut Vec<(Vec<Listener<'_>>, Body)>) {
    groups.sort_by_key(|(listeners, _)| listeners[0].tls.is_some());
    let [(plain, redirecting), (secure, body)] = &mut groups[..] else { return };
    let [redirect] = &redirecting.routes[..] else { return };
    // A PROXY header can report another scheme than that of the port.
    let are = |listeners: &[Listener<'_>], scheme| {
        listeners.iter().all(|it| it.scheme() == scheme && !it.has_proxy_in_front())
    };
    let has_same_access = redirecting.table.get("access") == body.table.get("access");
    if are(plain, "http")
        && are(secure, "https")
        && has_same_access
        && redirect.table.get("redirect").is_some()
    {
        let mut redirect = redirect.clone();
        redirect.table.entries.insert(0, ("match".to_owned(), Table::new().with("scheme", "http").into()));
        body.routes.insert(0, redirect);
        secure.splice(..0, plain.drain(..));
        groups.remove(0);
    }
}

fn listen(listeners: &[Listener<'_>], protocol: &str) -> Table {
    let mut all_tls = listeners.iter().filter_map(|listener| listener.tls.as_ref());
    let shared_tls = all_tls.next().filter(|first| all_tls.all(|tls| tls == *first));
    let mut table = Table::new()
        .with("listen", listeners.iter().map(|it| it.value(protocol, shared_tls)).collect::<Vec<_>>());
    table.set_if_some("tls", shared_tls.cloned());
    table
}

fn app<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    name: AppName,
    mut table: Table,
    mut body: Body,
) -> App {
    cx.note(NoteKind::Converted, &frontend.header, "");
    let mut comments = vec![frontend.header.origin()];
    if let Some(line) = cx.take(frontend, "description") {
        table.entries.insert(0, ("description".to_owned(), line.words[1..].join(" ").into()));
    }
    // Other pools would inherit `upstream` and `limits` from the app, so only a single one moves into it.
    let has_one_pool = body.pools.len() == 1;
    if let Some(last) = body
        .routes
        .pop_if(|route| has_one_pool && matches!(&route.table.entries[..], [(field, _)] if field == "pool"))
    {
        body.make_default(&last);
    }
    if let Some((_, pool)) = body.pools.pop_if(|(name, _)| has_one_pool && name == "default") {
        comments.extend(pool.comments.into_iter().filter(|comment| *comment != frontend.header.origin()));
        table.entries.extend(pool.table.entries);
        body.routes
            .iter_mut()
            .filter(|route| route.table.entries.len() > 1)
            .for_each(|route| drop(route.table.remove("pool")));
    }
    for (field, value) in body.table.entries {
        match value {
            Value::Table(fields) if field == "limits" => table.table("limits").entries.extend(fields.entries),
            value => table.insert(&field, value),
        }
    }
    settings::of_frontend(cx, frontend, &mut table);
    App { name, section: output::Section { comments, table }, pools: body.pools, routes: body.routes }
}

impl Body {
    /// Returns the name of the pool, which routes with the same backend and settings share.
    pub(super) fn add_pool<'a>(
        &mut self,
        cx: &mut Context<'a>,
        backend: &'a Section,
        table: Table,
    ) -> String {
        cx.note(NoteKind::Converted, &backend.header, "");
        cx.take(backend, "mode");
        if table.get("limits.target_hard").is_some() {
            let timeout = settings::queue_timeout(cx, backend);
            if self.queue_timeout.is_some_and(|other| other != timeout) {
                cx.difference(
                    &backend.header,
                    "an app has one queue timeout, so the longest of its backends applies",
                );
            }
            let longest = timeout.max(self.queue_timeout.unwrap_or_default());
            self.queue_timeout = Some(longest);
            self.table.set("limits.pending_timeout", longest);
        }
        let pool = output::Section { comments: vec![backend.header.origin()], table };
        if let Some((name, _)) = self.pools.iter().find(|(_, same)| *same == pool) {
            return name.clone();
        }
        let taken = self.pools.iter().map(|(name, _)| name.as_str()).chain(["default"]);
        let name = app_name(backend.name(), &taken.filter_map(|name| AppName::parse(name).ok()).collect())
            .to_string();
        self.pools.push((name.clone(), pool));
        name
    }

    /// Renames the pool of a route to `default`, which gets what no route matches.
    pub(super) fn make_default(&mut self, route: &output::Section) {
        let is_named = |name: Option<&Value>| name == route.table.get("pool");
        self.pools
            .iter_mut()
            .filter(|(name, _)| is_named(Some(&name.as_str().into())))
            .for_each(|(name, _)| "default".clone_into(name));
        self.routes
            .iter_mut()
            .filter(|other| is_named(other.table.get("pool")))
            .for_each(|other| other.table.set("pool", "default"));
    }
}

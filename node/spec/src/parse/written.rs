//! The settings for which it matters whether they were written. A parsed spec does not distinguish a default
//! value from a missing one, so these functions also read the app's table in the source.

use std::mem::take;

use serde_json::json;

use crate::{
    AppSpec, CheckKind, Protocol, RedirectHttps, Tls, Violation,
    diagnostic::{CONTRADICTION, Finding, MISSING},
    document::{Node, Value},
    validate::missing_client_ca,
};

/// Moves an app's `hosts`, `tls` and `redirect_https` into its listeners. What reaches none stays, for validation to
/// report.
pub(super) fn apply_listener_defaults(spec: &mut AppSpec, app: &Node) {
    let has_http = spec.listen.iter().any(|listen| listen.protocol == Protocol::Http);
    // A plain TCP port takes the hosts, as server names, only if no other port can.
    let is_passthrough = !has_http && spec.listen.iter().all(|listen| listen.tls.is_none());
    let (hosts, redirect) = (take(&mut spec.hosts), take(&mut spec.redirect_https));
    for (listen, source) in spec.listen.iter_mut().zip(listeners(app)) {
        let is_http = listen.protocol == Protocol::Http;
        if listen.hosts.is_empty() && (is_passthrough || is_http || listen.tls.is_some()) {
            listen.hosts.clone_from(&hosts);
        }
        if is_http && listen.tls.is_none() && source.get("redirect_https").is_none() {
            listen.redirect_https = redirect;
        }
        let Some(tls) = &mut listen.tls else { continue };
        // A written table has been merged already.
        if source.get("tls").is_none() {
            *tls = spec.tls.clone().unwrap_or_default();
        }
        let has_alpn = |table: &Node| table.get("tls").and_then(|tls| tls.get("alpn")).is_some();
        if !is_http && tls.alpn == Tls::default().alpn && has_alpn(source.get("tls").map_or(app, |_| source))
        {
            // In a stored spec, the default list means none on a TCP port. A repeated name has no effect in TLS.
            tls.alpn.push("http/1.1".to_owned());
        }
    }
    if spec.listen.iter().all(|listen| listen.hosts != hosts) {
        spec.hosts = hosts;
    }
    if redirect != RedirectHttps::Off && spec.listen.iter().all(|listen| listen.redirect_https != redirect) {
        spec.redirect_https = redirect;
    }
    // A TLS listener can lack the app's `client_ca` only by declining it.
    if spec.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()) {
        for index in spec.open_listeners() {
            spec.listen[index].public = spec.listen[index].tls.is_some();
        }
    }
    spec.tls = spec.tls.take().and_then(|tls| unused_tls(&tls, spec));
}

/// Returns the part of an app's `tls` that no listener has.
fn unused_tls(tls: &Tls, spec: &AppSpec) -> Option<Tls> {
    let own =
        Vec::from_iter(spec.listen.iter().filter_map(|listen| listen.tls.as_ref()).map(|tls| json!(tls)));
    let mut unused = json!(tls);
    unused.as_object_mut()?.retain(|key, value| own.iter().all(|own| own[key] != *value));
    serde_json::from_value(unused).ok().filter(|unused| own.is_empty() || *unused != Tls::default())
}

/// Reports the settings that are written with their default value where they do not apply.
pub(super) fn violations(spec: &AppSpec, app: &Node) -> Vec<Violation> {
    let has = |node: &Node, table, key| node.get(table).and_then(|table| table.get(key)).is_some();
    let mut found = Vec::new();
    for (index, (listen, source)) in spec.listen.iter().zip(listeners(app)).enumerate() {
        let (path, table) =
            source.get("tls").map_or((String::new(), app), |_| (format!("listen[{index}]."), source));
        if has(table, "tls", "client_auth") && listen.tls.as_ref().is_some_and(|tls| tls.client_ca.is_none())
        {
            found.push(missing_client_ca(&format!("{path}tls"), "client_auth"));
        }
    }
    let pools = app.get("pool").into_iter().flat_map(Node::entries).filter_map(|entry| {
        let own = spec.pool.get(&entry.key)?;
        Some((format!("pool.{}.", entry.key), &entry.value, own.check.as_ref(), own.balance.as_ref()))
    });
    for (path, source, check, balance) in
        pools.chain([(String::new(), app, Some(&spec.check), Some(&spec.balance))])
    {
        let mut report = |key: &str, message: &str, help: &str| {
            let (path, message, help) = (format!("{path}{key}"), message.to_owned(), Some(help.to_owned()));
            found.push(Violation { path, code: CONTRADICTION, message, help });
        };
        if has(source, "check", "path") && check.is_some_and(|check| check.kind != CheckKind::Http) {
            report("check.path", "`check.path` applies only to HTTP checks", "remove `type` or `path`");
        }
        if has(source, "balance", "hash_on") && balance.is_some_and(|balance| !balance.policy.is_hashing()) {
            report(
                "balance.hash_on",
                "the policy does not hash, so `hash_on` would do nothing",
                "write `policy = \"maglev\"`",
            );
        }
    }
    found
}

/// An empty `allow` reads as if it admitted nobody, but is the same as none.
pub(super) fn empty_allow_list(app: &Node) -> Option<Finding> {
    let routes = app.get("route").map(Node::items).unwrap_or_default();
    let mut lists = routes.iter().chain([app]).filter_map(|table| table.get("access")?.get("allow"));
    let empty = lists.find(|list| list.value == Value::List(Vec::new()))?;
    Some(Finding {
        span: empty.span.clone(),
        code: MISSING,
        message: "`allow` is empty, and would admit every client".to_owned(),
        help: Some(
            "list a network, or remove `allow`; a route with `respond.status = 403` admits nobody".to_owned(),
        ),
    })
}

fn listeners(app: &Node) -> &[Node] {
    app.get("listen").map(Node::items).unwrap_or_default()
}

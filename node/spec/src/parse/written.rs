//! The settings for which it matters whether they were written. A parsed spec does not distinguish a default
//! value from a missing one, so these functions also read the app's table in the source.

use crate::{
    AppSpec, Protocol, RedirectHttps, Tls, Violation,
    decode::decode,
    diagnostic::CONTRADICTION,
    document::{Node, Value},
    validate::missing_client_ca,
};

/// Restores the written values that equal a default, after the app's defaults were applied to its listeners.
pub(super) fn keep_written_values(spec: &mut AppSpec, app: &Node) {
    for (listen, source) in spec.listen.iter_mut().zip(listeners(app)) {
        if let Some(Ok(own)) = written(source, "redirect_https").map(decode::<RedirectHttps>) {
            listen.redirect_https = own;
        }
        let Some(tls) = listen.tls.as_mut().filter(|_| listen.protocol == Protocol::Tcp) else { continue };
        let has_alpn = |table| written(table, "tls").and_then(|tls| written(tls, "alpn")).is_some();
        if tls.alpn == Tls::default().alpn && (has_alpn(source) || has_alpn(app)) {
            // In a stored spec, the default list means none on a TCP port. A repeated name has no effect in TLS.
            tls.alpn.push("http/1.1".to_owned());
        }
    }
}

/// Reports the requirements for client certificates that no listener would enforce.
pub(super) fn violations(spec: &AppSpec, app: &Node) -> Vec<Violation> {
    let has = |table, key| written(table, "tls").and_then(|tls| written(tls, key)).is_some();
    let mut found = Vec::new();
    let has_ca = spec.listen.iter().flat_map(|listen| &listen.tls).any(|tls| tls.client_ca.is_some());
    if has(app, "client_ca") && !has_ca {
        let message =
            "`client_ca` has no effect, because each listener's own `tls` replaces the app's".to_owned();
        let help = Some("write all TLS settings in one of the two".to_owned());
        found.push(Violation { path: "tls.client_ca".to_owned(), code: CONTRADICTION, message, help });
    }
    let own = spec.listen.iter().zip(listeners(app)).enumerate().map(|(index, (listen, source))| {
        (format!("listen[{index}]."), source, listen.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()))
    });
    for (path, table, has_ca) in own.chain([(String::new(), app, has(app, "client_ca"))]) {
        if has(table, "client_auth") && !has_ca {
            found.push(missing_client_ca(&format!("{path}tls"), "client_auth"));
        }
    }
    found
}

pub(super) fn warnings(spec: &AppSpec, app: &Node) -> Vec<String> {
    let has_key = |table| written(table, "balance").and_then(|balance| written(balance, "hash_on")).is_some();
    let pools = match app.get("pool").map(|pools| &pools.value) {
        Some(Value::Table(pools)) => &pools[..],
        _ => &[],
    };
    let own = pools
        .iter()
        .filter(|pool| has_key(&pool.value))
        .filter_map(|pool| spec.pool.get(&pool.key)?.balance.as_ref());
    let unused =
        own.chain(has_key(app).then_some(&spec.balance)).find(|balance| !balance.policy.is_hashing());
    let hash_on = unused.map(|balance| {
        format!(
            "`{}` does not hash, so `hash_on` has no effect: add `policy = \"maglev\"`",
            balance.policy_name()
        )
    });
    replaced_tls(spec, app).into_iter().chain(hash_on).collect()
}

/// Warns about an app's `tls` that reaches no listener, and about each listener that its `client_ca` does not reach.
fn replaced_tls(spec: &AppSpec, app: &Node) -> Vec<String> {
    let Some(defaults) = written(app, "tls") else { return Vec::new() };
    let secure = || spec.listen.iter().zip(listeners(app)).filter(|(listen, _)| listen.tls.is_some());
    let own = |source: &Node| {
        let table =
            source.get("tls").filter(|tls| matches!(&tls.value, Value::Table(own) if !own.is_empty()));
        table.map(|table| decode::<Tls>(table).is_ok_and(|own| own == Tls::default()))
    };
    // Released versions give such a listener the app's table, and it may rely on the `client_ca` there.
    let is_ignored = |source: &Node| own(source) == Some(true);
    let ignored =
        secure().filter(|(listen, source)| is_ignored(source) && listen.tls != Some(Tls::default()));
    let ignored = ignored.map(|(listen, _)| {
        format!(
            "the `tls` of `{}` has only default values, so the app's `tls` applies instead: also write its \
             `certificate`, `acme` or `internal` there",
            listen.short()
        )
    });
    let is_unused = secure().all(|(_, source)| own(source) == Some(false));
    let lacks_ca = |tls: &Tls| written(defaults, "client_ca").is_some() && tls.client_ca.is_none();
    let replaced = secure().filter(|(listen, _)| is_unused || listen.tls.as_ref().is_some_and(lacks_ca));
    replaced
        .map(|(listen, _)| {
            format!(
                "the `tls` of `{}` replaces the app's whole `tls`: repeat there what should apply",
                listen.short()
            )
        })
        .chain(ignored)
        .collect()
}

fn written<'a>(table: &'a Node, key: &str) -> Option<&'a Node> {
    table.get(key).filter(|value| !value.is_null())
}

fn listeners(app: &Node) -> &[Node] {
    match app.get("listen") {
        Some(Node { value: Value::List(items), .. }) => items,
        other => other.map(std::slice::from_ref).unwrap_or_default(),
    }
}

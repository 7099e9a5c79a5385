//! Merges an app's tables by field into those of its listeners, pools and routes. Performs no I/O.
//!
//! Only the written form shows which fields an author has set, so this works on the document, before it is decoded. A
//! parsed or stored spec has complete tables, and [`omit_inherited`] turns it back into what an author would write.

use crate::{
    Check, Listen, Policy, Pool, Route,
    decode::decode,
    document::{Entry, Node, Value},
    table::{Field, Inheritance, Table as _},
};

/// How much text may be copied for one app. A spec that needs more is far beyond its own size limit.
const COPIED_BYTES_MAX: usize = 4 << 20;
const HTTP_CHECK_KEYS: [&str; 5] = ["path", "host", "expect", "headers", "method"];
/// What a check inherits from one of another type.
const CHECK_TIMING_KEYS: [&str; 5] = ["interval", "timeout", "rise", "fall", "close_sessions"];
/// Keys of one table that exclude each other.
const ALTERNATIVES: [&[&str]; 3] = [
    &["certificate", "acme", "internal"],
    &["ca", "insecure_accept_any_certificate"],
    &["keep_query", "drop_query"],
];

/// The merged tables would exceed the size limit of a spec.
pub(crate) struct TooLarge;

/// Completes the tables of an app's listeners, pools and routes with the fields of the app's that they do not set.
pub(crate) fn merge_tables(app: &mut Node) -> Result<(), TooLarge> {
    app.get_mut("check").into_iter().for_each(infer_check_type);
    let mut copied_bytes = 0;
    for_each_override(app, &mut |field, own, inherited| {
        copied_bytes += inherited.text_bytes();
        if copied_bytes <= COPIED_BYTES_MAX {
            merge(field, own, inherited);
        }
    });
    if copied_bytes <= COPIED_BYTES_MAX { Ok(()) } else { Err(TooLarge) }
}

/// The inverse of [`merge_tables`]: leaves in each table of a complete spec only what differs from the app's.
pub(crate) fn omit_inherited(app: &mut Node) {
    for_each_override(app, &mut omit);
}

/// Takes a declaration, a table of a listener, pool or route, and the app's table of that name, which may be empty.
type Visit<'a> = dyn FnMut(&Field, &mut Node, &Node) + 'a;

fn for_each_override(app: &mut Node, visit: &mut Visit<'_>) {
    for (key, fields) in [("listen", Listen::FIELDS), ("pool", Pool::FIELDS), ("route", Route::FIELDS)] {
        let Some(parts) = app.get_mut(key) else { continue };
        let mut parts = std::mem::replace(parts, Node::table(Vec::new()));
        let tables = match &mut parts.value {
            Value::List(items) => Vec::from_iter(items),
            Value::Table(entries) => entries.iter_mut().map(|entry| &mut entry.value).collect(),
            _ => Vec::new(),
        };
        tables.into_iter().for_each(|table| visit_fields(fields, table, Some(app), visit));
        *app.get_mut(key).expect("only its value was taken") = parts;
    }
}

fn visit_fields(fields: &[Field], table: &mut Node, app: Option<&Node>, visit: &mut Visit<'_>) {
    for field in fields {
        let (Some(own), inherited) = (table.get_mut(field.key), app.and_then(|app| app.get(field.key)))
        else {
            continue;
        };
        match field.inheritance {
            Some(Inheritance::Merges) => visit(field, own, inherited.unwrap_or(&Node::table(Vec::new()))),
            Some(Inheritance::ReplacesFields) => visit_fields(field.fields, own, inherited, visit),
            Some(Inheritance::Adds | Inheritance::Replaces) | None => {}
        }
    }
}

fn merge(table: &Field, own: &mut Node, app: &Node) {
    expand(table, own);
    let mut app = app.clone();
    expand(table, &mut app);
    if !matches!(own.value, Value::Table(_)) {
        return;
    }
    for Entry { key, key_span, value } in app.entries().iter().filter(|entry| !entry.value.is_null()) {
        let is_inherited = applies(table, key, own, &app);
        match own.entries_mut().iter_mut().find(|entry| entry.key.eq_ignore_ascii_case(key)) {
            Some(entry) => nested(table, key).into_iter().for_each(|it| merge(it, &mut entry.value, value)),
            None if is_inherited => {
                own.entries_mut().push(Entry {
                    key: key.clone(),
                    key_span: key_span.clone(),
                    value: value.clone(),
                });
            }
            None => {}
        }
    }
    own.entries_mut().retain(|entry| !is_reset(table, entry, &app));
}

fn omit(table: &Field, own: &mut Node, app: &Node) {
    let (mut long, mut app) = (own.clone(), app.clone());
    expand(table, &mut long);
    expand(table, &mut app);
    if !matches!(long.value, Value::Table(_)) {
        return;
    }
    let mut has_reset = false;
    for Entry { key, value, .. } in app.entries() {
        let is_inherited = applies(table, key, &long, &app);
        let entries = long.entries_mut();
        match entries.iter().position(|entry| entry.key.eq_ignore_ascii_case(key)) {
            Some(at) if is_inherited && entries[at].key == *key && entries[at].value == *value => {
                entries.remove(at);
            }
            Some(at) => nested(table, key).into_iter().for_each(|it| omit(it, &mut entries[at].value, value)),
            None if is_inherited => {
                entries.push(Entry::new(key, reset(table, key)));
                has_reset = true;
            }
            None => {}
        }
    }
    // A short form stays short.
    if has_reset || matches!(own.value, Value::Table(_)) {
        *own = long;
    }
}

/// Whether a key of the app's table has a place in the table `own`. It has none if `own` chooses an alternative to it.
fn applies(table: &Field, key: &str, own: &Node, app: &Node) -> bool {
    let mut alternatives = ALTERNATIVES.iter().filter(|keys| keys.contains(&key)).flat_map(|keys| *keys);
    let is_chosen =
        |key| own.get(key).is_some_and(|it| !it.is_null() && !it.is_false() && *it != reset(table, key));
    match table.key {
        _ if table.is_map() => true,
        "check" => match check_type(own) {
            Some("none") => false,
            Some(own) if own != check_type(app).unwrap_or("tcp") => CHECK_TIMING_KEYS.contains(&key),
            Some(_) | None => true,
        },
        "balance" => match text(own, "policy").filter(|own| Some(*own) != text(app, "policy")) {
            Some(policy) if policy == Policy::Failover.name() => false,
            Some(policy) if key == "hash_on" => Policy::parse(policy).is_some_and(|it| it.is_hashing()),
            Some(_) => !["per_datagram", "failback"].contains(&key),
            None => true,
        },
        // Browsers send no credentials to a site that allows any origin.
        "cors" if key == "credentials" => {
            !own.get("origins").is_some_and(|all| all.items().iter().any(|one| one.as_text() == Some("*")))
        }
        // Writing a table turns TLS on.
        "tls" if key == "enabled" || own.get("enabled").is_some_and(Node::is_false) => false,
        "tls" if key == "client_auth" || key == "client_crl" => {
            !own.get("client_ca").is_some_and(Node::is_false)
        }
        _ => !alternatives.any(|other| *other != key && is_chosen(other)),
    }
}

/// Returns the type of check that a table states or implies. `auto` counts as `tcp`.
fn check_type(check: &Node) -> Option<&str> {
    match text(check, "type") {
        Some(written) if written != "auto" => Some(written),
        _ if is_set(check, "send") => Some("udp"),
        Some(_) => Some("tcp"),
        None => is_set(check, "steps").then_some("tcp"),
    }
}

/// Writes a short form such as `"/healthz"` or `"maglev"` as the table that it stands for.
fn expand(table: &Field, node: &mut Node) {
    let key = match (table.key, node.as_text()) {
        // An invalid word is left for the decoder to report.
        ("check", Some(_)) if decode::<Check>(&node.clone()).is_err() => None,
        ("check", Some(text)) => Some(if text.starts_with('/') { "path" } else { "type" }),
        ("balance", Some(_)) => Some("policy"),
        ("sticky_cookie", Some(_)) if !node.is_false() => Some("name"),
        _ => None,
    };
    if let Some(key) = key.filter(|_| !node.is_null()) {
        node.value = Value::Table(vec![Entry::new(key, node.clone())]);
    }
    if table.key == "check" {
        infer_check_type(node);
    }
}

/// A written field of an HTTP check makes it one, also if it has its default value.
fn infer_check_type(check: &mut Node) {
    let is_untyped = check.get("type").is_none_or(|kind| kind.as_text() == Some("auto"));
    if is_untyped && HTTP_CHECK_KEYS.iter().any(|key| is_set(check, key)) {
        let http = Node::new(Value::Text("http".to_owned()), check.span.clone());
        check.entries_mut().retain(|entry| entry.key != "type");
        check.entries_mut().insert(0, Entry::new("type", http));
    }
}

/// Whether the entry is a `false` that gives a field its default in place of the app's value.
fn is_reset(table: &Field, entry: &Entry, app: &Node) -> bool {
    entry.value.is_false()
        && match field(table, &entry.key) {
            Some(field) => {
                !["bool", "Option<bool>"].contains(&field.ty) && !field.ty.starts_with("Override<")
            }
            None => app.entries().iter().any(|inherited| inherited.key.eq_ignore_ascii_case(&entry.key)),
        }
}

/// Returns the value with which a table declines the app's value of `key`.
fn reset(table: &Field, key: &str) -> Node {
    let default = field(table, key).filter(|field| field.manual.shown_default.is_empty());
    let default = default.and_then(|field| field.manual.default).map(|value| value());
    let default = default.filter(|value| !value.is_null()).unwrap_or(false.into());
    Node::from_json(default.to_string().as_bytes())
}

fn field<'a>(table: &'a Field, key: &str) -> Option<&'a Field> {
    table.fields.iter().find(|field| field.key == key)
}

fn nested<'a>(table: &'a Field, key: &str) -> Option<&'a Field> {
    field(table, key).filter(|field| !field.fields.is_empty() || field.is_map())
}

fn text<'a>(table: &'a Node, key: &str) -> Option<&'a str> {
    table.get(key).filter(|_| is_set(table, key))?.as_text()
}

fn is_set(table: &Node, key: &str) -> bool {
    table.get(key).is_some_and(|node| match &node.value {
        Value::List(items) => !items.is_empty(),
        Value::Table(entries) => !entries.is_empty(),
        _ => !node.is_null() && !node.is_false() && node.as_text() != Some(""),
    })
}

//! A table of a listener, a pool or a route merges by field with the app's.

use flotilla_spec::{AppSpec, Format, file_to_json, file_to_toml, file_to_yaml, parse};
use proptest::{prelude::*, sample::subsequence};
use serde_json::{Value, json};

/// Returns an app with `app` as its value of `key`, and `own` as that of a listener, a pool or a route.
fn text(key: &str, app: &str, own: &str) -> String {
    let (listener, part) = match key {
        "tls" => (format!(", {{ port = 444, protocol = 'http', tls = {own} }}"), String::new()),
        "retry" | "cors" | "cache" | "compression" => {
            (String::new(), format!("[[app.route]]\n{key} = {own}"))
        }
        _ => (String::new(), format!("[app.pool.b]\ntargets = ['b:1']\n{key} = {own}")),
    };
    format!(
        "[[app]]\nname = 'web'\nhosts = ['a.test']\nlisten = ['https:443'{listener}]\ntargets = ['a:1']\n{key} = {app}\n{part}"
    )
}

/// Returns the complete table of the listener, the pool or the route.
fn stored(key: &str, spec: &AppSpec) -> Value {
    let spec: Value = serde_json::from_slice(&spec.to_stored()).unwrap();
    let parts = [&spec["listen"][1], &spec["route"][0], &spec["pool"]["b"]];
    let tables = parts.map(|part| key.split('.').fold(part, |table, key| &table[key]));
    tables.into_iter().find(|table| !table.is_null()).cloned().unwrap_or(json!({}))
}

#[track_caller]
fn assert_round_trips(apps: &[AppSpec]) {
    let files = [
        (file_to_toml(apps), Format::Toml),
        (file_to_yaml(apps), Format::Yaml),
        (file_to_json(apps), Format::Json),
    ];
    for (text, format) in files {
        assert_eq!(parse(&text, format).as_deref(), Ok(apps), "{text}");
    }
    assert_eq!(AppSpec::from_json(&apps[0].to_json()).unwrap(), apps[0]);
}

#[test]
fn a_table_inherits_the_fields_that_it_neither_sets_nor_rules_out() {
    let http = "{ path = '/up', interval = '1s' }";
    let maglev = "{ policy = 'maglev', hash_on = 'path', sticky_cookie = 'srv' }";
    let tenants = "{ default_ttl = '1m', key = { headers = ['x-tenant'], drop_query = ['utm'] } }";
    let cors = "{ origins = ['https://a.test'], credentials = true }";
    for (key, app, own, expected) in [
        (
            "tls",
            "{ client_ca = 'staff' }",
            "{ min_version = '1.3' }",
            json!({ "client_ca": "staff", "min_version": "1.3" }),
        ),
        ("tls", "{ min_version = '1.3', http3 = true }", "{ min_version = '1.2' }", json!({ "http3": true })),
        (
            "tls",
            "{ internal = true, http3 = true }",
            "{ certificate = 'a' }",
            json!({ "certificate": "a", "http3": true }),
        ),
        (
            "check",
            http,
            "{ fall = 1 }",
            json!({ "type": "http", "path": "/up", "interval": "1s", "fall": 1 }),
        ),
        ("check", http, "'/'", json!({ "type": "http", "interval": "1s" })),
        ("check", http, "'tcp'", json!({ "interval": "1s" })),
        ("check", http, "'none'", json!("none")),
        ("check", "'/up'", "{ steps = [{ send = 'a' }] }", json!({ "steps": [{ "send": "a" }] })),
        ("check", "'grpc'", "{ path = '/' }", json!("/")),
        (
            "check",
            "{ headers = { a = '1', b = '2' } }",
            "{ headers = { A = '3', b = false } }",
            json!({ "type": "http", "headers": { "A": "3" } }),
        ),
        (
            "balance",
            maglev,
            "'ring_hash'",
            json!({ "policy": "ring_hash", "hash_on": "path", "sticky_cookie": "srv" }),
        ),
        ("balance", maglev, "'p2c'", json!({ "sticky_cookie": "srv" })),
        ("balance", maglev, "'failover'", json!("failover")),
        ("balance", maglev, "{ sticky_cookie = false }", json!({ "policy": "maglev", "hash_on": "path" })),
        (
            "balance",
            "{ sticky_cookie = 'srv' }",
            "{ sticky_cookie.max_age = '1h' }",
            json!({ "sticky_cookie": { "name": "srv", "max_age": "1h" } }),
        ),
        (
            "outlier",
            "{ ejection = '1s' }",
            "{ max_ejected = 9 }",
            json!({ "ejection": "1s", "max_ejected": 9 }),
        ),
        ("breaker", "{ open_for = '1s' }", "false", json!(false)),
        (
            "upstream.tls",
            "{ ca = 'internal' }",
            "{ server_name = 'b' }",
            json!({ "ca": "internal", "server_name": "b" }),
        ),
        ("upstream.tls", "{ enabled = false, ca = 'internal' }", "{}", json!({ "ca": "internal" })),
        ("upstream.tls", "{ insecure_accept_any_certificate = true }", "{ ca = 'b' }", json!({ "ca": "b" })),
        (
            "retry",
            "{ attempts = 3, on = ['reset', 503] }",
            "{ on = [502] }",
            json!({ "attempts": 3, "on": [502] }),
        ),
        (
            "cors",
            cors,
            "{ max_age = '1s' }",
            json!({ "origins": ["https://a.test"], "credentials": true, "max_age": "1s" }),
        ),
        ("cors", cors, "{ origins = ['*'] }", json!({ "origins": ["*"] })),
        (
            "cache",
            tenants,
            "{ default_ttl = '5s' }",
            json!({ "default_ttl": "5s", "key": { "headers": ["x-tenant"], "drop_query": ["utm"] } }),
        ),
        (
            "cache",
            tenants,
            "{ default_ttl = '0s', key.keep_query = [] }",
            json!({ "key": { "headers": ["x-tenant"], "keep_query": [] } }),
        ),
        ("cache", tenants, "{ key = false }", json!({ "default_ttl": "1m", "key": { "headers": [] } })),
    ] {
        let text = text(key, app, own);
        let apps = parse(&text, Format::Toml).unwrap_or_else(|errors| panic!("{text}\n{errors:?}"));
        assert_eq!(stored(key, &apps[0]), expected, "{text}");
        assert_round_trips(&apps);
    }
}

#[test]
fn the_written_form_repeats_nothing_that_is_inherited() {
    let apps = parse(&text("check", "{ path = '/up', rise = 5 }", "{ fall = 1 }"), Format::Toml).unwrap();
    let written: Value = serde_json::from_slice(&apps[0].to_json()).unwrap();
    assert_eq!(written["pool"]["b"]["check"], json!({ "fall": 1 }));
}

#[test]
fn close_sessions_is_stored_as_false_only_for_a_failover_pool() {
    let stored = |app: &str, own: &str| {
        let text = format!(
            "[[app]]\nname = 'db'\nlisten = [1, {{ port = 2, pool = 'b' }}]\ntargets = ['a:1']\n{app}\n\
                     [app.pool.b]\ntargets = ['b:1']\n{own}"
        );
        let apps = parse(&text, Format::Toml).unwrap();
        assert_round_trips(&apps);
        let own = apps[0].pool["b"].check.as_ref().and_then(|check| check.close_sessions);
        [apps[0].check.close_sessions, own]
    };
    let (closes, keeps, failover) =
        ("check.close_sessions = true", "check.close_sessions = false", "balance = 'failover'");
    assert_eq!(stored(keeps, ""), [None, None]);
    assert_eq!(stored(closes, keeps), [Some(true), None]);
    assert_eq!(stored(keeps, failover), [Some(false), None]);
    assert_eq!(stored(failover, keeps), [None, Some(false)]);
    assert_eq!(stored(closes, &format!("{keeps}\n{failover}")), [Some(true), Some(false)]);
    assert_eq!(stored(keeps, &format!("check.fall = 1\n{failover}")), [None, Some(false)]);
}

#[test]
fn a_wrong_value_is_reported_once_however_many_tables_inherit_it() {
    for app in ["{ interval = 'soon' }", "{ intervall = '1s' }", "{ rise = 0 }"] {
        assert_eq!(parse(&text("check", app, "{ fall = 1 }"), Format::Toml).unwrap_err().len(), 1, "{app}");
    }
}

#[test]
fn inheriting_cannot_multiply_a_file_beyond_the_size_limit() {
    let origins = format!("{:?}", Vec::from_iter((0..5_000).map(|n| format!("https://{n}.test"))));
    let text =
        text("cors", &format!("{{ origins = {origins} }}"), "{}") + &"\n[[app.route]]\ncors = {}".repeat(900);
    assert!(parse(&text, Format::Toml).unwrap_err()[0].message.contains("too large once"));
}

#[test]
fn a_stored_table_keeps_its_meaning_but_not_a_cache_key_that_shares_responses() {
    let stored = br#"{"name":"web","listen":["http:80"],"targets":["a:1"],"pool":{"b":{"targets":["b:1"],"check":{"fall":1}}},"check":"/up","route":[{"cache":{}}],"cache":{"default_ttl":"1m","key":{"headers":["x-tenant"]}}}"#;
    let spec = AppSpec::from_stored(stored).unwrap();
    assert_eq!(spec.to_stored(), stored);
    let mut completed = spec.route[0].cache.resolve(None).unwrap().clone();
    completed.inherit_key(spec.cache.as_ref());
    assert_eq!(completed.key, spec.cache.as_ref().unwrap().key);
    let applied_again = AppSpec::from_json(&spec.to_json()).unwrap();
    assert_eq!(applied_again.pool, spec.pool);
    assert_eq!(applied_again.route[0].cache.resolve(None), Some(&completed));
}

/// A key, and two values that are not its default.
type Field = (&'static str, [&'static str; 2]);

/// For each table, fields that never rule each other out.
const FIELDS: &[(&str, &[Field])] = &[
    (
        "tls",
        &[
            ("certificate", ["'a'", "'b'"]),
            ("alpn", ["['h2']", "['http/1.1']"]),
            ("client_ca", ["'a'", "'b'"]),
        ],
    ),
    (
        "check",
        &[("path", ["'/a'", "'/b'"]), ("port", ["1", "2"]), ("rise", ["5", "6"]), ("tls.ca", ["'a'", "'b'"])],
    ),
    (
        "balance",
        &[
            ("policy", ["'maglev'", "'random'"]),
            ("slow_start", ["'1s'", "'2s'"]),
            ("panic_threshold", ["5", "6"]),
        ],
    ),
    ("resolve", &[("family", ["'v4'", "'v6'"]), ("stale", ["'1s'", "'2s'"])]),
    ("breaker", &[("window", ["'1s'", "'2s'"]), ("min_requests", ["5", "6"])]),
    ("upstream.tls", &[("ca", ["'a'", "'b'"]), ("server_name", ["'a'", "'b'"])]),
    ("upstream.tcp_keepalive", &[("interval", ["'1s'", "'2s'"]), ("count", ["5", "6"])]),
    ("retry", &[("attempts", ["2", "3"]), ("hedge.after", ["'1s'", "'2s'"]), ("hedge.max", ["2", "3"])]),
    (
        "cache",
        &[
            ("default_ttl", ["'1s'", "'2s'"]),
            ("key.headers", ["['a']", "['b']"]),
            ("key.cookies", ["['a']", "['b']"]),
        ],
    ),
    ("compression", &[("level", ["2", "3"]), ("types", ["['a/a']", "['b/b']"])]),
];

fn table(fields: impl Iterator<Item = (&'static str, &'static str)>) -> String {
    format!("{{ {} }}", Vec::from_iter(fields.map(|(key, value)| format!("{key} = {value}"))).join(", "))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn a_table_means_the_same_as_with_the_apps_other_fields_written_out(
        (key, of_app, own, declined) in prop::sample::select(FIELDS).prop_flat_map(|(key, fields)| {
            let some = || subsequence(fields, 0..=fields.len());
            (Just(key), some(), some(), some())
        }),
    ) {
        let app = table(of_app.iter().map(|(key, values)| (*key, values[0])));
        let written = || own.iter().map(|(key, values)| (*key, values[1]));
        let inherited = of_app.iter().filter(|field| !own.contains(field)).map(|(key, values)| (*key, values[0]));
        let decode = |app: &str, own: &str| AppSpec::from_text(&text(key, app, own), Format::Toml).unwrap();
        let merged = decode(&app, &table(written()));
        // A check of another type inherits only the timing.
        let has_path = |fields: &[(&str, _)]| fields.iter().any(|(key, _)| *key == "path");
        if has_path(&of_app) || !has_path(&own) {
            prop_assert_eq!(stored(key, &merged), stored(key, &decode("{}", &table(written().chain(inherited)))));
        }
        let resets = declined.iter().filter(|field| !own.contains(field)).map(|(key, _)| (*key, "false"));
        if let Ok(apps) = parse(&text(key, &app, &table(written().chain(resets))), Format::Toml) {
            assert_round_trips(&apps);
        }
    }
}

//! Tests that the fleet and the proxy agree on which apps can share a port, by comparing the results of
//! `flotilla_spec::{claims, differ}` with a proxy that prepares both apps.

use flotilla_proxy::{PrepareError, Proxy, ProxyConfig};
use flotilla_spec as spec;
use proptest::{collection::vec, option, prelude::*, sample::select};
use serde_json::{Value, json};

use super::*;

/// A test fixture with a proxy and a free port, used to check whether two apps can share a port.
struct Fixture {
    proxy: Proxy,
    runtime: tokio::runtime::Runtime,
    port: u16,
    generation: std::cell::Cell<u64>,
}

impl Fixture {
    fn new() -> Fixture {
        let proxy = Proxy::start(ProxyConfig { workers: 1, ..ProxyConfig::default() }).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        // The port was free a moment ago; SO_REUSEADDR lets the proxy bind it.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        Fixture { proxy, runtime, port, generation: std::cell::Cell::new(0) }
    }

    /// Builds the spec of a test app that listens on the test fixture's port at 127.0.0.1.
    fn app(&self, name: &str, tables: &Value) -> spec::AppSpec {
        let mut app = tables.clone();
        app["name"] = name.into();
        app["check"] = "none".into();
        app["listen"][0]["port"] = self.port.into();
        app["listen"][0]["address"] = "127.0.0.1".into();
        let app = spec::AppSpec::from_json(app.to_string().as_bytes()).unwrap();
        assert_eq!(spec::validate(&app), [], "{tables}");
        app
    }

    /// Returns the error with which the proxy rejects two apps that share a port; `None` if it accepts both.
    fn proxy_rejection(&self, one: &spec::AppSpec, other: &spec::AppSpec) -> Option<String> {
        let generation = self.generation.get() + 1;
        self.generation.set(generation);
        let prepare = |app| {
            let compiled =
                self.proxy.compile_app(App::from_spec(app, generation, &NodeSettings::default()))?;
            self.runtime.block_on(self.proxy.prepare_compiled(compiled))
        };
        prepare(one).unwrap();
        let rejection = match prepare(other) {
            Ok(()) => None,
            Err(PrepareError::Taken(reason)) if reason.contains(" belongs to app `one`") => Some(reason),
            Err(error) => panic!("{error}: {other:?}"),
        };
        for app in [one, other] {
            // Removing an app that was rejected fails, which is expected.
            let _gone = self.proxy.remove(app.name.as_str(), generation, None);
        }
        rejection
    }

    fn check(&self, one: &Value, other: &Value) -> bool {
        let (first, second) = (self.app("one", one), self.app("two", other));
        let differ = spec::settings_mismatch(&first.listen[0], &second.listen[0]);
        let [ours, theirs] = [&first, &second].map(|app| spec::claims(app, &app.listen[0]));
        let both: Vec<_> = ours.intersection(&theirs).collect();
        let conflicts = differ.is_some() || !both.is_empty();
        let rejection = self.proxy_rejection(&first, &second);
        assert_eq!(
            rejection.is_some(),
            conflicts,
            "{one} {other}: {differ:?} {both:?}, the proxy: {rejection:?}"
        );
        conflicts
    }
}

fn http(hosts: &[&str]) -> Value {
    json!({ "listen": [{ "protocol": "http", "hosts": hosts }], "targets": ["a:1"] })
}

/// Builds a test app spec with one route for each list of host names, and no default upstream pool.
fn routed(protocol: &str, hosts: &[&[&str]]) -> Value {
    let route = |(number, hosts): (usize, &&[&str])| json!({ "name": format!("r{number}"), "match": { "host": hosts }, "pool": "p" });
    let routes: Vec<Value> = hosts.iter().enumerate().map(route).collect();
    json!({ "listen": [{ "protocol": protocol }], "pool": { "p": { "targets": ["a:1"] } }, "route": routes })
}

#[test]
fn the_fleet_and_the_proxy_agree_which_apps_can_share_a_port() {
    let fixture = Fixture::new();
    let open = |mut app: Value| {
        app["targets"] = json!(["a:1"]);
        app
    };
    let with = |mut app: Value, field: &str, value: Value| {
        app["listen"][0][field] = value;
        app
    };
    let by_default = |mut app: Value| {
        app["pool"] = json!({ "p": { "targets": ["a:1"] }, "default": { "targets": ["a:1"] } });
        app
    };
    for (what, one, other, conflicts) in [
        ("two catch-all apps", http(&[]), http(&[]), true),
        ("catch-all and one host", http(&[]), http(&["a.test"]), false),
        ("two hosts", http(&["a.test"]), http(&["b.test", "c.test"]), false),
        ("a common host", http(&["a.test", "b.test"]), http(&["b.test"]), true),
        ("different case and trailing dot", http(&["A.test."]), http(&["a.TEST"]), true),
        ("a host and a wildcard", http(&["a.test"]), http(&["*.test"]), false),
        ("the same wildcard twice", http(&["*.test"]), http(&["*.TEST."]), true),
        ("by routes", routed("http", &[&["a.test"]]), routed("http", &[&["b.test"], &["c.test"]]), false),
        ("a common route host", routed("http", &[&["a.test"]]), routed("http", &[&["A.test."]]), true),
        ("route host and listener host", routed("http", &[&["a.test"]]), http(&["a.test"]), true),
        ("wildcard in a route", routed("http", &[&["*.a.test"], &["b.test"]]), http(&["*.a.test"]), true),
        ("a catch-all route", routed("http", &[&["a.test"], &[]]), http(&[]), true),
        ("routes and a default pool", open(routed("http", &[&["a.test"]])), http(&[]), true),
        ("a default pool claims no host", open(routed("http", &[&["a.test"]])), http(&["a.test"]), false),
        ("a pool named `default`", by_default(routed("http", &[&["a.test"]])), http(&[]), true),
        ("TCP, different hosts", routed("tcp", &[&["a.test"]]), routed("tcp", &[&["b.test"]]), false),
        ("TCP, same host", routed("tcp", &[&["a.test"]]), routed("tcp", &[&["a.test"]]), true),
        ("HTTP and TCP", http(&["a.test"]), routed("tcp", &[&["b.test"]]), true),
        (
            "other socket options",
            with(http(&["a.test"]), "socket", json!({ "backlog": 7 })),
            http(&["b.test"]),
            true,
        ),
        (
            "different connection limits",
            with(http(&["a.test"]), "max_connections", json!(7)),
            http(&["b.test"]),
            false,
        ),
        (
            "other trusted proxies",
            with(http(&["a.test"]), "trusted_proxies", json!(["10.0.0.0/8"])),
            with(http(&["b.test"]), "trusted_proxies", json!(["10.0.0.9"])),
            true,
        ),
    ] {
        assert_eq!(fixture.check(&one, &other), conflicts, "{what}");
        assert_eq!(fixture.check(&other, &one), conflicts, "{what}, the other way round");
    }
}

/// Generates app specs for property tests from a small set of host names, so that host conflicts between apps are
/// likely.
fn app() -> impl Strategy<Value = Value> {
    let host = || select(vec!["a.test", "A.Test.", "b.test", "*.test", "*.a.test"]);
    let listen = (any::<bool>(), vec(host(), 0..3), option::weighted(0.1, Just(7_u32)));
    let route = vec(select(vec!["a.test", "b.test.", "*.test", "*.A.test"]), 0..3);
    (listen, vec(route, 0..3), any::<bool>()).prop_map(|((is_http, hosts, backlog), routes, has_targets)| {
        let names: Vec<&[&str]> = routes.iter().map(Vec::as_slice).collect();
        let mut app = routed(if is_http { "http" } else { "tcp" }, &names);
        app["listen"][0]["hosts"] = json!(hosts);
        if let Some(backlog) = backlog {
            app["listen"][0]["socket"] = json!({ "backlog": backlog });
        }
        if has_targets || routes.is_empty() {
            app["targets"] = json!(["a:1"]);
        }
        app
    })
}

#[test]
fn the_fleet_and_the_proxy_agree_on_random_pairs_of_apps() {
    let fixture = Fixture::new();
    let is_valid = |app: &Value| {
        let mut app = app.clone();
        app["name"] = "any".into();
        app["listen"][0]["port"] = 1.into();
        spec::validate(&spec::AppSpec::from_json(app.to_string().as_bytes()).unwrap()).is_empty()
    };
    let app = || app().prop_filter("the spec is invalid", is_valid);
    let verdicts = std::cell::Cell::new([0, 0]);
    let config = ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = proptest::test_runner::TestRunner::new(config);
    let result = runner.run(&(app(), app()), |(one, other)| {
        let mut counts = verdicts.get();
        counts[usize::from(fixture.check(&one, &other))] += 1;
        verdicts.set(counts);
        Ok(())
    });
    assert!(result.is_ok(), "{}", result.unwrap_err());
    assert!(verdicts.get().iter().all(|count| *count > 20), "one verdict is too rare: {verdicts:?}");
}

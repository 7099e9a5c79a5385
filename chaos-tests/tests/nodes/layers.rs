//! Checks that the top-level modules of the node and the proxy import only their own layer and those below it.

use std::{collections::BTreeSet, path::Path};

use crate::architecture::{root, sources};

/// Rust modules that are exempt from the test that each module imports only its own or lower layers: they exist for
/// tests, benchmarks and deprecated names.
const UNLAYERED: &str = "bench_support compat failpoints fuzz lib simulated";

#[test]
fn the_node_is_layered() {
    for (directory, layers) in [
        ("node/core/src", "host config telemetry error security raft cluster"),
        (
            "node/controllers/src",
            "cache_purges limits certificates balancer restrictions oidc_sessions discovery agent coordinator health",
        ),
        ("node/src", "config api explain standalone node"),
    ] {
        check(directory, &layers.split(' ').collect::<Vec<_>>());
    }
}

#[test]
fn the_proxy_is_layered() {
    check(
        "node/proxy/src",
        &[
            "secret",
            "certificate files",
            "config",
            "runtime",
            "net",
            "limit",
            "app_group",
            "metrics",
            "bans cache suspension",
            "worker_services",
            "tls",
            "quic",
            "acme_challenge",
            "access_log upstream",
            "generation http port tcp udp worker",
            "accept",
            "event_loop",
            "control explain hot_restart proxy traffic_shift",
        ],
    );
}

/// Checks that no module in `directory` imports from a higher layer. `layers` lists the modules of each layer, from the
/// bottom up. The modules of one layer may import each other.
#[track_caller]
fn check(directory: &str, layers: &[&str]) {
    let layer_of = |module: &str| layers.iter().position(|layer| layer.split(' ').any(|name| name == module));
    let directory = root().join(directory);
    let mut upward = BTreeSet::new();
    for (path, text) in sources(&directory) {
        let path = path.strip_prefix(&directory).unwrap().with_extension("");
        let module = path.iter().next().unwrap().to_str().unwrap();
        if is_test_code(&path) || UNLAYERED.split(' ').any(|name| name == module) {
            continue;
        }
        let layer = layer_of(module).unwrap_or_else(|| panic!("module `{module}` is in no layer"));
        let higher = imported_modules(&text).into_iter().filter(|import| layer_of(import) > Some(layer));
        upward.extend(higher.map(|import| format!("{module} -> {import}")));
    }
    assert!(upward.is_empty(), "upward imports: {upward:?}");
}

fn is_test_code(path: &Path) -> bool {
    let names = ["tests", "testing", "fuzz", "differential", "transcript"];
    path.iter().any(|part| names.iter().any(|name| part == *name))
}

/// Returns the top-level modules that a Rust source file imports: the first segment of each `crate::` path outside
/// comments and the test module. Public re-exports do not count, because they only keep a previously released path
/// working.
fn imported_modules(text: &str) -> BTreeSet<String> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = product.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
    let code = code.replace("pub use crate::", "");
    let first_segment = |path: &str| {
        path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
    };
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        modules.insert(first_segment(path));
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => drop(modules.insert(first_segment(&path[at + 1..]))),
                _ => {}
            }
        }
    }
    modules
}

//! Checks that the top-level modules of the node, the proxy and the CLI form no cycle.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::architecture::{root, sources};

/// Rust modules that are exempt from the test that each module imports only its own or lower layers: they exist for
/// tests and benchmarks.
const UNLAYERED: &str = "bench_support failpoints fuzz lib simulated";

#[test]
fn the_node_is_layered() {
    for (directory, layers) in [
        ("node/core/src", "host config telemetry error migration security raft cluster"),
        (
            "node/controllers/src",
            "migration pace withdrawal bundles cache_purges limits balancer restrictions oidc_sessions agent coordinator health",
        ),
        ("node/src", "config explain api standalone node"),
    ] {
        check(directory, &layers.split(' ').collect::<Vec<_>>());
    }
}

#[test]
fn the_proxy_is_layered() {
    let layers = "limit app_group bans cache suspension \
        worker_services tls quic acme_challenge access_log upstream file_server auth policy phases generation port worker tcp udp http \
        accept event_loop control proxy hot_restart traffic_shift explain file_validation";
    let net = "concern protocol secret config_files certificate runtime metrics address happy_eyeballs ip_rules port_key proxy_protocol \
        raw_io socket close batch stream body_io datagrams dns";
    check("node/net/src", &net.split_whitespace().collect::<Vec<_>>());
    check("node/proxy/src", &layers.split_whitespace().collect::<Vec<_>>());
}

#[test]
fn the_cli_has_no_cycle() {
    let mut imports = imports("cli/src");
    // What remains after removing the modules at the bottom, again and again, is a cycle or depends on one.
    while let Some(bottom) =
        imports.keys().find(|module| !imports[*module].iter().any(|to| imports.contains_key(to))).cloned()
    {
        imports.remove(&bottom);
    }
    assert!(imports.is_empty(), "{imports:#?}");
}

/// Checks that each module in `directory` imports only those before it in `layers`.
#[track_caller]
fn check(directory: &str, layers: &[&str]) {
    let layer_of = |module: &str| layers.iter().position(|layer| *layer == module);
    let mut upward = Vec::new();
    for (module, imported) in imports(directory) {
        let layer = layer_of(&module).unwrap_or_else(|| panic!("module `{module}` is in no layer"));
        let higher = imported.iter().filter(|import| layer_of(import) > Some(layer));
        upward.extend(higher.map(|import| format!("{module} -> {import}")));
    }
    assert!(upward.is_empty(), "upward imports: {upward:?}");
}

/// Returns the other top-level modules that each top-level module in `directory` imports.
fn imports(directory: &str) -> BTreeMap<String, BTreeSet<String>> {
    let (directory, mut imports) = (root().join(directory), BTreeMap::<_, BTreeSet<_>>::new());
    for (path, text) in sources(&directory) {
        let path = path.strip_prefix(&directory).unwrap().with_extension("");
        let module = path.iter().next().unwrap().to_str().unwrap();
        if !is_test_code(&path) && !UNLAYERED.split(' ').any(|name| name == module) {
            let others = imported_modules(&text).into_iter().filter(|import| import != module);
            imports.entry(module.to_owned()).or_default().extend(others);
        }
    }
    imports
}

fn is_test_code(path: &Path) -> bool {
    let names = ["tests", "testing", "fuzz", "differential", "transcript", "simulation"];
    path.iter().any(|part| names.iter().any(|name| part == *name))
}

/// Returns the top-level modules that a Rust source file imports: the first segment of each `crate::` path outside
/// comments and the test module.
fn imported_modules(text: &str) -> BTreeSet<String> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = product.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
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

//! Checks that the top-level modules of the two large crates import only their own layer and those below it.
//!
//! Each test also lists the upward imports that remain. That list may only shrink.

use std::{collections::BTreeSet, path::Path};

use crate::architecture::{root, sources};

/// Modules outside the layers: they exist for tests, benchmarks and deprecated names.
const UNLAYERED: &str = "bench_support compat failpoints fuzz lib simulated";

#[test]
fn the_node_is_layered() {
    check(
        "node/src",
        &[
            "host",
            "config",
            "telemetry",
            "error security",
            "raft",
            "cluster",
            "agent balancer certificates coordinator",
            "api",
            "node standalone",
        ],
        &[
            ("config", "agent balancer security telemetry"),
            ("telemetry", "balancer certificates node raft"),
            ("security", "agent certificates cluster node raft"),
            ("raft", "api balancer cluster coordinator node"),
            ("cluster", "api certificates coordinator node"),
            ("agent", "api"),
            ("balancer", "api node"),
            ("api", "node"),
        ],
    );
}

#[test]
fn the_proxy_is_layered() {
    check(
        "node/proxy/src",
        &[
            "byte_set config secret",
            "limit net runtime",
            "certificate files group metrics",
            "access_log acme_challenge tls upstream",
            "generation http port tcp udp worker",
            "accept",
            "control hot_restart proxy",
        ],
        &[
            ("config", "certificate net"),
            ("net", "accept"),
            ("certificate", "tls"),
            ("files", "http tls"),
            ("metrics", "tls upstream"),
            ("access_log", "generation http worker"),
            ("acme_challenge", "http"),
            ("tls", "generation port worker"),
            ("upstream", "control generation http worker"),
            ("generation", "accept control"),
            ("http", "accept"),
            ("port", "accept"),
            ("tcp", "accept"),
            ("udp", "accept"),
            ("worker", "accept control"),
        ],
    );
}

/// `layers` lists the modules of each layer, from the bottom up. `exceptions` lists the higher ones that a module imports.
#[track_caller]
fn check(directory: &str, layers: &[&str], exceptions: &[(&str, &str)]) {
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
    let allowed: BTreeSet<_> = exceptions
        .iter()
        .flat_map(|(module, imports)| imports.split(' ').map(move |import| format!("{module} -> {import}")))
        .collect();
    let (added, removed): (Vec<_>, Vec<_>) =
        (upward.difference(&allowed).collect(), allowed.difference(&upward).collect());
    assert!(
        added.is_empty() && removed.is_empty(),
        "new upward imports: {added:?}; exceptions to remove: {removed:?}"
    );
}

fn is_test_code(path: &Path) -> bool {
    let names = ["tests", "testing", "fuzz", "differential", "transcript"];
    path.iter().any(|part| names.iter().any(|name| part == *name))
}

/// Returns the first segment of each path that starts with `crate::`, outside comments and the test module.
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

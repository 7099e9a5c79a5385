//! Enforces the dependency rules between crates and the layout of the repository.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The workspace crates that each workspace crate may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 23] = [
    ("flotilla-panics-macros", &[]),
    ("flotilla-panics", &["flotilla-panics-macros"]),
    ("flotilla-test-summary", &[]),
    ("flotilla-test-tls", &[]),
    ("flotilla-spec-macros", &[]),
    ("flotilla-spec", &["flotilla-spec-macros"]),
    ("flotilla-api", &[]),
    ("flotilla-bundle", &["flotilla-spec"]),
    ("flotilla-convert", &["flotilla-spec"]),
    ("flotilla-filter", &[]),
    ("flotilla-http", &[]),
    ("flotilla-oidc", &[]),
    ("flotilla-net", &["flotilla-http", "flotilla-spec"]),
    (
        "flotilla-rules",
        &["flotilla-filter", "flotilla-http", "flotilla-net", "flotilla-oidc", "flotilla-spec"],
    ),
    (
        "flotilla-proxy",
        &[
            "flotilla-bundle",
            "flotilla-filter",
            "flotilla-http",
            "flotilla-oidc",
            "flotilla-spec",
            "flotilla-net",
            "flotilla-rules",
        ],
    ),
    ("flotilla-raft-store", &["flotilla-spec"]),
    (
        "flotilla-node-core",
        &["flotilla-spec", "flotilla-api", "flotilla-oidc", "flotilla-proxy", "flotilla-raft-store"],
    ),
    (
        "flotilla-node-certificates",
        &["flotilla-spec", "flotilla-api", "flotilla-proxy", "flotilla-raft-store", "flotilla-node-core"],
    ),
    (
        "flotilla-node-discovery",
        &["flotilla-spec", "flotilla-api", "flotilla-proxy", "flotilla-raft-store", "flotilla-node-core"],
    ),
    (
        "flotilla-node-controllers",
        &[
            "flotilla-spec",
            "flotilla-api",
            "flotilla-bundle",
            "flotilla-oidc",
            "flotilla-proxy",
            "flotilla-raft-store",
            "flotilla-node-core",
            "flotilla-node-certificates",
        ],
    ),
    (
        "flotilla-node",
        &[
            "flotilla-spec",
            "flotilla-api",
            "flotilla-bundle",
            "flotilla-oidc",
            "flotilla-proxy",
            "flotilla-raft-store",
            "flotilla-node-core",
            "flotilla-node-controllers",
            "flotilla-node-certificates",
            "flotilla-node-discovery",
        ],
    ),
    (
        "flotilla-cli",
        &["flotilla-spec", "flotilla-api", "flotilla-bundle", "flotilla-convert", "flotilla-node"],
    ),
    (
        "flotilla-chaos-tests",
        &[
            "flotilla-spec",
            "flotilla-api",
            "flotilla-proxy",
            "flotilla-raft-store",
            "flotilla-node",
            "flotilla-cli",
            "flotilla-panics",
        ],
    ),
];

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Returns the workspace crates that each crate depends on, by any kind of dependency. Dev-dependencies on the panic
/// guard and the TLS fixtures are ignored.
fn imports() -> BTreeMap<String, BTreeSet<String>> {
    let metadata = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(metadata.status.success(), "{}", String::from_utf8_lossy(&metadata.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&metadata.stdout).unwrap();
    let name = |value: &serde_json::Value| value["name"].as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap();
    let ours: BTreeSet<_> = packages.iter().map(name).collect();
    let is_test_support = |import: &&serde_json::Value| {
        import["kind"] == "dev"
            && matches!(import["name"].as_str(), Some("flotilla-panics" | "flotilla-test-tls"))
    };
    let imports = |package: &serde_json::Value| {
        let is_other = |other: &String| *other != name(package);
        package["dependencies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|import| !is_test_support(import))
            .map(name)
            .filter(|name| ours.contains(name) && is_other(name))
            .collect()
    };
    packages.iter().map(|package| (name(package), imports(package))).collect()
}

pub(crate) fn sources(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "toml") {
            found.push((path.clone(), fs::read_to_string(path).unwrap()));
        }
    }
    found
}

#[test]
fn crates_have_only_their_allowed_dependencies() {
    let imports = imports();
    let rules: BTreeMap<_, _> = ALLOWED_DEPENDENCIES.into_iter().collect();
    for (name, imported) in &imports {
        let allowed = rules
            .get(name.as_str())
            .unwrap_or_else(|| panic!("{name} is a new crate: list its allowed dependencies"));
        for other in imported {
            assert!(allowed.contains(&other.as_str()), "{name} must not import {other}");
        }
    }
    assert_eq!(imports.len(), rules.len(), "a rule names a crate that does not exist: {:?}", imports.keys());
}

#[test]
fn the_tests_reuse_every_crate_that_the_quick_start_builds() {
    let crates = |selection: &str| {
        let tree = Command::new(env!("CARGO"))
            .args(["tree", "--offline", "--prefix=none", "--format={p} {f}"])
            .args(selection.split(' '))
            .current_dir(root())
            .output()
            .unwrap();
        assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
        let lines = String::from_utf8(tree.stdout).unwrap();
        lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
    };
    let (quick_start, tests) = (crates("--features=test-build --edges=no-dev"), crates("--workspace"));
    let rebuilt: Vec<_> = quick_start.difference(&tests).collect();
    assert!(
        rebuilt.is_empty(),
        "the tests enable other features in {rebuilt:?}: add them to `test-build` in cli/Cargo.toml"
    );
}

#[test]
fn every_test_binary_with_tasks_or_threads_has_the_panic_guard() {
    for package in [
        "raft-store",
        "node",
        "node/core",
        "node/certificates",
        "node/controllers",
        "node/discovery",
        "node/net",
        "node/proxy",
        "node/rules",
        "cli",
        "chaos-tests",
    ]
    .map(|name| root().join(name))
    {
        let tests =
            fs::read_dir(package.join("tests")).into_iter().flatten().map(|entry| entry.unwrap().path());
        let programs = tests.map(|path| if path.is_dir() { path.join("main.rs") } else { path });
        for path in programs.filter(|path| path.exists()).chain([package.join("src/lib.rs")]) {
            let has_guard =
                fs::read_to_string(&path).unwrap().contains("extern crate flotilla_panics as tokio;");
            assert!(has_guard, "{} lacks the panic guard: see chaos-tests/panics", path.display());
        }
    }
}

/// Calls that may wait for a disk, a name server, or the reader of a pipe.
const BLOCKING_CALLS: [&str; 12] = [
    "fs::",
    "File::",
    ".exists()",
    ".is_file()",
    ".is_dir()",
    ".canonicalize()",
    ".to_socket_addrs()",
    "stdout()",
    "stderr()",
    "println!",
    "block_on(",
    "thread::sleep",
];
/// A line with one of these hands the call to another thread, or reads from the kernel's memory.
const NOT_BLOCKING: [&str; 6] = ["in_place(", "run_blocking(", ".await", "\"/proc", "\"/sys", "unix::fs::"];
/// The files below `node` with such calls, by what keeps them off the workers and Raft's threads.
const FILES_THAT_BLOCK: [(&str, &str); 6] = [
    (
        "a thread of their own",
        "core/src/telemetry/log_queue proxy/src/access_log/sink proxy/src/access_log/stdout proxy/src/access_log/writer
         proxy/src/event_loop net/src/config_files/disk net/src/config_files/watch proxy/src/proxy src/node/upgrade",
    ),
    (
        "`spawn_blocking`",
        "controllers/src/agent/translate/shared_ports discovery/src/client discovery/src/consul
         discovery/src/docker/address controllers/src/restrictions/file core/src/host/http_client
         proxy/src/upstream/last_known",
    ),
    (
        "`blocking::in_place`",
        "controllers/src/agent/crash_journal core/src/host/data_dir core/src/security/identity src/api/diagnostics/preflight",
    ),
    (
        "they run at the start or the end of the process, or in the CLI",
        "core/src/config core/src/config/check core/src/config/files core/src/config/paths core/src/host/local_socket
         src/node src/node/start src/node/upgrade/control_socket
         src/node/upgrade/executable_path src/node/upgrade/supervisor src/standalone",
    ),
    (
        "`Disk::run`, unless the kernel has the data cached",
        "net/src/raw_io proxy/src/file_server/root proxy/src/file_server/sys proxy/src/file_server/tree",
    ),
    (
        "they read only /proc",
        "net/src/socket/owner proxy/src/worker/overload
         proxy/src/worker/overload/claims",
    ),
];

#[test]
fn no_worker_and_no_thread_of_raft_makes_a_blocking_call() {
    let node = root().join("node");
    let mut listed: BTreeSet<_> =
        FILES_THAT_BLOCK.iter().flat_map(|(_, files)| files.split_whitespace()).collect();
    let crates = [
        "",
        "certificates",
        "controllers",
        "core",
        "discovery",
        "filter",
        "http",
        "net",
        "oidc",
        "proxy",
        "rules",
    ];
    let mut unlisted = Vec::new();
    for (path, text) in crates.iter().flat_map(|name| sources(&node.join(name).join("src"))) {
        let file = path.strip_prefix(&node).unwrap().with_extension("").display().to_string();
        let is_test = ["test", "simulation", "transcript", "fuzz", "differential", "bench"]
            .iter()
            .any(|word| file.contains(word));
        let code = text.lines().take_while(|line| !line.starts_with("mod tests {")).map(str::trim);
        let is_import = |line: &str| line.starts_with("use ") || line.ends_with(',') && !line.contains('(');
        let mut code = code.filter(|line| !is_test && !line.starts_with("//") && !is_import(line));
        let has = |line: &str, words: &[&str]| words.iter().any(|word| line.contains(word));
        let call = code.find(|line| has(line, &BLOCKING_CALLS) && !has(line, &NOT_BLOCKING));
        unlisted.extend(call.filter(|_| !listed.remove(file.as_str())).map(|line| format!("{file}: {line}")));
    }
    assert!(unlisted.is_empty(), "move these to another thread, and list the file: {unlisted:#?}");
    assert!(listed.is_empty(), "these files no longer block: {listed:?}");
}

#[test]
fn the_cli_uses_the_node_crate_only_where_it_runs_node_code() {
    let cli = root().join("cli/src");
    let uses_node_crate = |(path, text): (PathBuf, String)| {
        text.contains("flotilla_node").then(|| path.strip_prefix(&cli).unwrap().to_str().unwrap().to_owned())
    };
    let dependents: BTreeSet<_> = sources(&cli).into_iter().filter_map(uses_node_crate).collect();
    assert!(dependents.contains("node.rs"), "node.rs must use flotilla_node to start nodes: {dependents:?}");
    for path in &dependents {
        assert!(
            matches!(path.as_str(), "node.rs" | "node/upgrade.rs" | "proxy.rs" | "dev.rs" | "app/explain.rs")
                || path.starts_with("dev/")
                // Finds the route of a request, as `app explain` does.
                || path == "app/compare/routes.rs"
                // Runs the checks of a node on a spec.
                || path == "spec_file.rs"
                // Compiled only for tests: they generate the reference docs for node settings and log fields.
                || matches!(path.as_str(), "reference/fields.rs" | "reference/logs.rs"),
            "cli/src/{path} must not use flotilla_node"
        );
    }
}

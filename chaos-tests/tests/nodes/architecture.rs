//! Enforces the dependency rules between crates and the layout of the repository.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use flotilla_chaos_tests::peers;

/// The workspace crates that each workspace crate may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 10] = [
    ("flotilla-panics-macros", &[]),
    ("flotilla-panics", &["flotilla-panics-macros"]),
    ("flotilla-spec", &[]),
    ("flotilla-api", &[]),
    ("flotilla-filter", &[]),
    ("flotilla-proxy", &["flotilla-filter"]),
    ("flotilla-raft-store", &["flotilla-spec"]),
    ("flotilla-node", &["flotilla-spec", "flotilla-api", "flotilla-proxy", "flotilla-raft-store"]),
    ("flotilla-cli", &["flotilla-spec", "flotilla-api", "flotilla-node"]),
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

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Returns the workspace dependencies of each crate, of any kind, except a dev-dependency on the panic guard.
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
    let is_panic_guard =
        |import: &&serde_json::Value| import["kind"] == "dev" && import["name"] == "flotilla-panics";
    let imports = |package: &serde_json::Value| {
        package["dependencies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|import| !is_panic_guard(import))
            .map(name)
            .filter(|name| ours.contains(name))
            .collect()
    };
    packages.iter().map(|package| (name(package), imports(package))).collect()
}

fn sources(directory: &Path) -> Vec<(PathBuf, String)> {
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

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty())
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
fn every_test_binary_with_tasks_or_threads_has_the_panic_guard() {
    for package in ["raft-store", "node", "node/proxy", "cli", "chaos-tests"].map(|name| root().join(name)) {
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

#[test]
fn the_cli_uses_the_node_crate_only_where_it_starts_nodes() {
    let cli = root().join("cli/src");
    let uses_node_crate = |(path, text): (PathBuf, String)| {
        text.contains("flotilla_node").then(|| path.strip_prefix(&cli).unwrap().to_str().unwrap().to_owned())
    };
    let dependents: BTreeSet<_> = sources(&cli).into_iter().filter_map(uses_node_crate).collect();
    assert!(dependents.contains("node.rs"), "node.rs must use flotilla_node to start nodes: {dependents:?}");
    for path in &dependents {
        assert!(
            matches!(path.as_str(), "node.rs" | "node/upgrade.rs" | "proxy.rs" | "dev.rs")
                || path.starts_with("dev/")
                // Compiled only for tests: they generate the reference docs for node settings and log fields.
                || matches!(path.as_str(), "reference/fields.rs" | "reference/logs.rs"),
            "cli/src/{path} must not use flotilla_node"
        );
    }
}

#[test]
fn the_data_plane_does_not_refer_to_the_control_plane() {
    // The proxy's gRPC tests may use tonic as their client and server.
    let may_use_tonic = |path: &Path| path.ends_with("tests/it/grpc.rs") || path.ends_with("Cargo.toml");
    for (path, text) in sources(&root().join("node/proxy")) {
        for word in words(&text) {
            let word = word.to_ascii_lowercase();
            let is_allowed = word == "tonic" && may_use_tonic(&path);
            assert!(
                is_allowed || !["raft", "openraft", "tonic", "protobuf"].contains(&word.as_str()),
                "`{word}` in {}",
                path.display()
            );
        }
    }
}

#[test]
fn the_repository_root_has_only_the_expected_entries() {
    let Some(git) = peers::program("git") else { return };
    let listed = Command::new(git).args(["ls-files", "-z"]).current_dir(root()).output().unwrap();
    if !listed.status.success() {
        eprintln!("SKIPPED: not a git checkout: {}", String::from_utf8_lossy(&listed.stderr));
        return;
    }
    let listed = String::from_utf8(listed.stdout).unwrap();
    let top: BTreeSet<_> = listed
        .split('\0')
        .filter_map(|path| path.split('/').next())
        .filter(|name| !name.is_empty() && !name.starts_with('.'))
        .collect();
    let expected = [
        "Cargo.toml",
        "Cargo.lock",
        "LICENSE",
        "README.md",
        "docs",
        "raft-store",
        "node",
        "cli",
        "deploy",
        "chaos-tests",
    ];
    assert_eq!(top, BTreeSet::from(expected));
}

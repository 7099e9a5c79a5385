//! The public interface that users and external programs depend on, one item per line: commands and flags, spec fields,
//! node settings, protobuf fields, error codes, metrics and HTTP routes. A new version may add lines but must not remove
//! any.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use flotilla_chaos_tests::process::TestFleet;
use flotilla_raft_store::field_levels;
use regex::Regex;
use serde_json::Value;

use super::{
    client::{request, send},
    read_fixture,
};
use crate::PROGRAM;

/// The released versions. The files of each have only the lines that it added.
const VERSIONS: [&str; 4] = ["0.1", "0.2", "0.3", "0.4"];

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).unwrap()
}

pub(super) fn project_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn cli_stdout(arguments: &[&str]) -> String {
    let output = Command::new(PROGRAM).args(arguments).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Collects a command's flags and arguments, and recursively those of its subcommands.
fn collect_commands(path: &[&str], found: &mut BTreeSet<String>) {
    let help = cli_stdout(&[path, &["--help"]].concat());
    let name = if path.is_empty() { "flotilla".to_owned() } else { path.join(" ") };
    for flag in regex(r"(?m)^\s+(?:-(\w), )?--([a-z0-9-]+)").captures_iter(&help) {
        found.insert(format!("cli {name} --{}", &flag[2]));
        found.extend(flag.get(1).map(|short| format!("cli {name} -{}", short.as_str())));
    }
    let usage = help.lines().find(|line| line.starts_with("Usage: flotilla")).unwrap_or_default();
    for argument in regex(r"[\[<]([A-Z][A-Z_|:]*)[\]>]").captures_iter(usage) {
        found.insert(format!("cli {name} {}", &argument[1]));
    }
    let subcommands =
        help.split_once("\nCommands:\n").map(|(_, subcommands)| subcommands.split("\n\n").next().unwrap());
    for command in regex(r"(?m)^  ([a-z][a-z-]*)").captures_iter(subcommands.unwrap_or_default()) {
        if &command[1] != "help" {
            found.insert(format!("cli {name} > {}", &command[1]));
            collect_commands(&[path, &[command.get(1).unwrap().as_str()]].concat(), found);
        }
    }
}

fn spec_fields() -> BTreeSet<String> {
    let mut table = String::new();
    let mut found = BTreeSet::new();
    let (header, field) = (regex(r"^\[+([a-z_.]+)\]+"), regex(r"^([a-z_0-9]+)\s*="));
    for line in cli_stdout(&["app", "schema"]).lines() {
        let line = line.trim_start_matches('#').trim();
        if let Some(header) = header.captures(line) {
            table = header[1].to_owned();
        } else if let Some(field) = field.captures(line) {
            found.insert(format!("spec {table}.{}", &field[1]));
        }
    }
    found
}

/// Returns all files with this extension in a directory, recursively.
pub(super) fn find_files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let is_ours = path
            .file_name()
            .is_some_and(|name| name != "target" && !name.as_encoded_bytes().starts_with(b"."));
        match path.is_dir() {
            true if is_ours => found.extend(find_files(&path, suffix)),
            false if path.extension().is_some_and(|extension| extension == suffix) => found.push(path),
            _ => {}
        }
    }
    found
}

fn collect_settings(found: &mut BTreeSet<String>) {
    let sources = find_files(&project_root().join("node/core/src"), "rs");
    let is_config = |path: &&PathBuf| path.to_string_lossy().contains("/config");
    let section = regex(r"(?s)pub struct (ConfigFile|\w+Section) \{(.*?)\n\}");
    let setting = regex(r"(?m)^\s+pub (\w+):");
    for path in sources.iter().filter(is_config) {
        for section in section.captures_iter(&fs::read_to_string(path).unwrap()) {
            let name = section[1].trim_end_matches("Section").to_lowercase();
            let settings = setting.captures_iter(section.get(2).unwrap().as_str());
            found.extend(settings.map(|setting| format!("node.toml {name}.{}", &setting[1])));
        }
    }
}

fn collect_proto_items(found: &mut BTreeSet<String>) {
    let open = regex(r"^(message|service|enum|oneof) (\w+) \{\s*");
    let field = regex(r"^(?:optional |repeated )?([\w.<>, ]+) (\w+) = (\d+)");
    let value = regex(r"^(\w+) = (\d+);");
    let call = regex(r"^rpc (\w+)\((?:stream )?(\w+)\) returns \((stream )?(\w+)\)");
    for path in find_files(&project_root().join("node/api/proto/flotilla"), "proto") {
        let mut scopes: Vec<Option<String>> = Vec::new();
        for line in fs::read_to_string(path).unwrap().lines() {
            let mut line = line.split("//").next().unwrap().trim();
            if let Some(opened) = open.captures(line) {
                scopes.push((&opened[1] != "oneof").then(|| opened[2].to_owned()));
                line = &line[opened[0].len()..];
            }
            let scope = scopes.iter().flatten().cloned().collect::<Vec<_>>().join(".");
            if let Some(field) = field.captures(line) {
                found.insert(format!("proto {scope} {} {} {}", &field[3], field[1].trim(), &field[2]));
            } else if let Some(value) = value.captures(line) {
                found.insert(format!("proto {scope} {} {}", &value[2], &value[1]));
            } else if let Some(call) = call.captures(line) {
                let stream = call.get(3).map_or("", |stream| stream.as_str());
                found.insert(format!("proto {scope} rpc {} {} {stream}{}", &call[1], &call[2], &call[4]));
            }
            if line.ends_with('}') {
                scopes.pop();
            }
        }
    }
}

fn current_interface() -> BTreeSet<String> {
    let mut found = spec_fields();
    collect_commands(&[], &mut found);
    // `--help` does not list these commands, because others have replaced them.
    for (parent, path) in
        [("flotilla", &["lb"][..]), ("node", &["node", "check"]), ("rollout", &["rollout", "events"])]
    {
        if cli_stdout(&[path, &["--help"]].concat()).contains("Usage: ") {
            found.insert(format!("cli {parent} > {}", path[path.len() - 1]));
        }
        collect_commands(path, &mut found);
    }
    let codes = cli_stdout(&["explain"]);
    found.extend(regex(r"\b[EW]\d{4}\b").find_iter(&codes).map(|code| format!("code {}", code.as_str())));
    collect_settings(&mut found);
    collect_proto_items(&mut found);
    // Other tests check that this page lists exactly the metrics that a node declares, and that each is recorded. A
    // search of the sources would also find the names that only a test mentions.
    let page = fs::read_to_string(project_root().join("docs/metrics.md")).unwrap();
    let metric = regex(r"(?m)^\| `(flotilla_[a-z0-9_]+)` \(");
    found.extend(metric.captures_iter(&page).map(|metric| format!("metric {}", &metric[1])));
    found
}

/// Returns the lines of the file `name` of all `versions`.
fn released_lines(versions: &[&str], name: &str) -> Vec<String> {
    let files: Vec<String> =
        versions.iter().map(|version| read_fixture(&format!("{version}/{name}"))).collect();
    files.iter().flat_map(|file| file.lines()).map(str::to_owned).collect()
}

#[test]
fn no_released_interface_has_been_removed() {
    let current = current_interface();
    let mut removed = released_lines(&VERSIONS, "surface.txt");
    removed.retain(|line| !current.contains(line));
    assert!(removed.is_empty(), "released interfaces were removed:\n{}", removed.join("\n"));
}

#[tokio::test]
async fn no_released_http_route_has_been_removed() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let at = fleet.node(0).admin_address();
    let host = at.to_string();
    let document = send(at, request("GET", &host, "/v1/openapi.json", &[])).await.unwrap();
    let document: Value = serde_json::from_slice(document.body()).unwrap();
    // A node finds the route before it rejects a cross-origin request, so none of these requests has an effect.
    let status_of = async |method: &str, path: &str| {
        let request = request(method, &host, path, &[("origin", "https://other.test")]);
        send(at, request).await.unwrap().status().as_u16()
    };
    assert_eq!(status_of("GET", "/v1/nothing").await, 404);
    // Version 0.1 had no HTTP API.
    for route in released_lines(&VERSIONS[1..], "routes.txt") {
        let (method, path) = route.split_once(' ').unwrap();
        assert!(document["paths"][path][method].is_object(), "the OpenAPI document lacks `{route}`");
        let status = status_of(&method.to_uppercase(), &path.replace(['{', '}'], "")).await;
        assert_eq!(status, 403, "`{route}` is not routed");
    }
}

/// Checks that every spec field added since version 0.1 is marked with the version that introduced it. The marks keep a
/// spec that uses a new field out of the Raft log until all members are upgraded, because an older member would fail on
/// the unknown field.
#[test]
fn every_spec_field_added_since_0_1_is_marked_with_its_version() {
    let released = read_fixture("0.1/surface.txt");
    let released: BTreeSet<&str> = released.lines().collect();
    let is_marked = |field: &str| {
        // `responses` is an alias, which the log never contains.
        let path = field
            .trim_start_matches("spec app.")
            .replace("listen.responses", "listen.answers")
            .replace("pool.canary.", "pool.*.");
        field_levels().any(|(marked, _, _)| path == marked || path.starts_with(&format!("{marked}.")))
    };
    let unmarked: Vec<String> = spec_fields()
        .into_iter()
        .filter(|field| field.starts_with("spec app."))
        .filter(|field| !released.contains(field.as_str()) && !is_marked(field))
        .collect();
    assert!(unmarked.is_empty(), "add `since` to the declaration of each:\n{}", unmarked.join("\n"));
}

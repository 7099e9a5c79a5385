//! Tests the commands, specs, settings, links and figures in the README, `docs/` and `deploy/`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use flotilla_chaos_tests::peers;
use flotilla_node::config::ConfigFile;

use super::{assert_succeeds, transcripts};
use crate::PROGRAM;

fn parse_node_config(text: &str) -> Result<ConfigFile, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    ConfigFile::read(file.path()).map_err(|error| format!("{error:#}"))
}

struct DocPage {
    path: PathBuf,
    text: String,
}

struct CodeBlock {
    language: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn pages() -> Vec<DocPage> {
    let mut paths = vec![root().join("README.md")];
    for folder in ["docs", "deploy/ansible", "deploy/load-balancer", "deploy/observe", "deploy/production"] {
        let files = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path());
        paths.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    }
    assert!(paths.len() > 10, "{paths:?}");
    let read = |path: PathBuf| DocPage { text: fs::read_to_string(&path).unwrap(), path };
    paths.into_iter().map(read).collect()
}

impl DocPage {
    /// Returns the code blocks of a Markdown page: fenced ones, and those indented by four spaces after a blank line.
    fn blocks(&self) -> Vec<CodeBlock> {
        let mut blocks: Vec<CodeBlock> = Vec::new();
        let (mut is_fenced, mut is_indented, mut after_empty) = (false, false, true);
        for line in self.text.lines() {
            if let Some(language) = line.strip_prefix("```") {
                is_fenced = !is_fenced;
                if is_fenced {
                    blocks.push(CodeBlock { language: language.to_owned(), text: String::new() });
                }
                continue;
            }
            let indented = line.strip_prefix("    ").filter(|_| !is_fenced && (is_indented || after_empty));
            if indented.is_some() && !is_indented {
                blocks.push(CodeBlock { language: String::new(), text: String::new() });
            }
            is_indented = indented.is_some();
            after_empty = line.is_empty();
            if let Some(line) = indented.or(is_fenced.then_some(line)) {
                let block = blocks.last_mut().unwrap();
                block.text.push_str(line);
                block.text.push('\n');
            }
        }
        blocks
    }

    fn name(&self) -> std::path::Display<'_> {
        self.path.strip_prefix(root()).unwrap().display()
    }
}

#[test]
fn every_command_in_the_docs_is_run_by_a_transcript() {
    // The tests in `filters::docs` and `https::docs` run these commands, which need a compiler or an ACME server.
    let elsewhere = [
        "flotilla proxy -f greet.toml",
        "curl http://localhost:8080/hello",
        "flotilla app apply -f shop.toml",
    ];
    let (run, mut commands, mut missing) = (transcripts::commands(), 0, Vec::new());
    // The tests in `scripting` run the recipes of that page whole.
    for page in pages().into_iter().filter(|page| !page.path.ends_with("docs/scripting.md")) {
        for block in page.blocks().iter().filter(|block| block.language != "text") {
            for line in block.text.replace("\\\n  ", "").lines() {
                let command = line.split(" # ").next().unwrap().trim();
                let is_ours = command.starts_with("flotilla ")
                    || command.starts_with("curl ")
                    || command.contains("| flotilla ")
                    || command.contains(" flotilla --");
                // A usage synopsis is not an example.
                if !is_ours || command.contains("[OPTIONS]") {
                    continue;
                }
                commands += 1;
                if !run.iter().any(|run| run == command) && !elsewhere.contains(&command) {
                    missing.push(format!("{}: {command}", page.name()));
                }
            }
        }
    }
    assert!(missing.is_empty(), "no transcript in chaos-tests/testdata/pages has:\n{}", missing.join("\n"));
    assert!(commands >= 300, "only {commands} commands were found");
}

/// Writes each app spec in the docs to a file that is named after its page. A partial spec is wrapped in a minimal app.
fn write_specs(directory: &Path) -> Vec<PathBuf> {
    fs::create_dir(directory.join("dist")).unwrap();
    fs::write(directory.join("dist/index.html"), "").unwrap();
    let mut files = Vec::new();
    for page in pages() {
        for block in page.blocks().iter().filter(|block| block.language == "toml") {
            if parse_node_config(&block.text).is_ok() {
                continue;
            }
            let mut text = String::new();
            if !block.text.contains("[[app]]") {
                text.push_str("[[app]]\nname = \"part\"\n");
                let own = || block.text.lines().take_while(|line| !line.starts_with('['));
                for (field, value) in [("listen", "[\"http:8080\"]"), ("targets", "[\"10.0.0.1:1\"]")] {
                    if !own().any(|line| line.starts_with(field)) {
                        text.push_str(&format!("{field} = {value}\n"));
                    }
                }
            }
            let name = format!("{}-{}.toml", page.name().to_string().replace('/', "-"), files.len());
            fs::write(directory.join(&name), text + &block.text).unwrap();
            files.push(directory.join(name));
        }
    }
    assert!(files.len() >= 10, "only {} specs were found", files.len());
    files
}

#[test]
fn every_spec_and_setting_in_the_docs_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    // A spec may refer to a filter in its directory. This is the smallest valid WebAssembly module.
    fs::write(directory.path().join("greet.wasm"), b"\0asm\x01\0\0\0").unwrap();
    for file in write_specs(directory.path()) {
        assert_succeeds(Command::new(PROGRAM).args(["app", "validate", "-f"]).arg(&file));
    }
}

/// Returns a spec with one field from the directive tables of the migration guide, in the `place` that its row names.
fn spec_with_field(place: &str, field: &str) -> String {
    let mut listen = r#"listen = [{ port = 80, protocol = "http", redirect_https = true }, "https:443"]"#;
    let listener = format!("listen = [{{ port = 80, protocol = \"http\", {field} }}]");
    let (mut targets, mut route, mut rest) = ("targets = [\"10.0.0.1:1\"]", "", "");
    match place {
        "listener" => listen = listener.as_str(),
        "route" => (route, rest) = ("[[app.route]]", field),
        "TCP app" => (listen, rest) = ("listen = [5432]", field),
        "app" if field.starts_with("listen ") => listen = field,
        "app" if field.starts_with("targets ") => targets = field,
        "app" => rest = field,
        other => panic!("`{field}` has the unknown place `{other}`"),
    }
    let pool = "[app.pool.api]\ntargets = [\"10.0.0.2:1\"]";
    format!("[[app]]\nname = \"part\"\n{listen}\n{targets}\n{route}\n{rest}\n{pool}\n")
}

/// Validates each `field = value` in the last column of the directive tables.
#[test]
fn every_field_in_the_directive_tables_is_valid() {
    let page = fs::read_to_string(root().join("docs/migrate.md")).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("field.toml");
    let mut fields = 0;
    for line in page.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", _nginx, _haproxy, place, flotilla, ""] = cells[..] else { continue };
        for field in flotilla.split('`').skip(1).step_by(2).filter(|code| code.contains(" = ")) {
            if place == "node" {
                parse_node_config(field).unwrap();
            } else {
                fs::write(&file, spec_with_field(place, field)).unwrap();
                assert_succeeds(Command::new(PROGRAM).args(["app", "validate", "-f"]).arg(&file));
            }
            fields += 1;
        }
    }
    assert!(fields >= 60, "only {fields} fields were found");
}

#[test]
fn the_json_schema_accepts_the_specs_in_the_docs_and_rejects_invalid_ones() {
    let Some(python) = peers::python_with("jsonschema, tomllib") else { return };
    let directory = tempfile::tempdir().unwrap();
    let schema = directory.path().join("schema.json");
    assert_succeeds(Command::new(PROGRAM).args(["app", "schema", "-o", "json", "--file"]).arg(&schema));
    assert_succeeds(
        Command::new(python)
            .arg(root().join("chaos-tests/testdata/pages/json_schema.py"))
            .args([schema.as_path(), root()])
            .args(write_specs(directory.path())),
    );
}

/// Checks that the tutorial page shows the output that its transcript test expects. The transcript test, in turn,
/// compares that output with the real output of the commands.
#[test]
fn the_tutorial_shows_the_output_that_its_transcript_expects() {
    let page = fs::read_to_string(root().join("docs/tutorial.md")).unwrap();
    let expected = transcripts::output("tutorial");
    assert!(expected.len() >= 15, "{expected:?}");
    let missing: Vec<_> = expected.iter().filter(|text| !page.contains(*text)).collect();
    assert!(missing.is_empty(), "docs/tutorial.md does not show {missing:#?}");
}

pub(super) fn has_heading(page: &Path, wanted: &str) -> bool {
    fs::read_to_string(page).unwrap().lines().any(|line| line.starts_with('#') && anchor(line) == wanted)
}

/// Converts a Markdown heading to the URL fragment that renderers generate for it.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    kept.map(|letter| if letter == ' ' { '-' } else { letter }).collect()
}

#[test]
fn every_relative_link_in_the_docs_resolves() {
    let (mut links, mut broken) = (0, Vec::new());
    for page in pages() {
        for link in page.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => page.path.clone(),
                path => page.path.parent().unwrap().join(path),
            };
            if !target.exists() || !heading.is_empty() && !has_heading(&target, heading) {
                broken.push(format!("{}: {link}", page.name()));
            }
            links += 1;
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(links >= 30, "only {links} links were found");
}

#[test]
fn the_readme_and_the_index_link_to_every_page() {
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    for page in fs::read_dir(root().join("docs")).unwrap() {
        let name = page.unwrap().file_name().into_string().unwrap();
        if !name.ends_with(".md") {
            continue;
        }
        assert!(readme.contains(&format!("](docs/{name})")), "README.md lacks docs/{name}");
        assert!(name == "README.md" || index.contains(&format!("]({name})")), "docs/README.md lacks {name}");
    }
}

/// Returns the numbers that directly follow `prefix` in `text`, such as `1.100` for the prefix `Rust `.
fn versions_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.split(prefix)
        .skip(1)
        .filter_map(|rest| rest.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next())
        .map(|number| number.trim_end_matches('.'))
        .filter(|number| !number.is_empty())
        .collect()
}

#[test]
fn the_readme_has_the_version_and_the_minimum_rust_version_of_the_workspace() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    // This crate inherits both versions from the workspace.
    let release = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
    for (prefix, expected) in [("version ", release), ("Rust ", env!("CARGO_PKG_RUST_VERSION"))] {
        let found = versions_after(&readme, prefix);
        assert!(
            !found.is_empty() && found.iter().all(|version| *version == expected),
            "README.md has {prefix}{found:?}, but Cargo.toml has {expected}"
        );
    }
}

/// Returns the cells of the first table below `heading`, row by row. The first row has the names of the columns.
fn table_below<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let rows: Vec<Vec<&str>> = page
        .lines()
        .skip_while(|line| *line != heading)
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'))
        .filter(|line| !line.starts_with("|-"))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    assert!(rows.len() > 1, "there is no table below `{heading}`");
    rows
}

/// Returns the figure in one cell of a table of `docs/benchmarks.md`, without its confidence interval.
fn benchmark_figure<'a>(table: &[Vec<&'a str>], row: &str, column: &str) -> &'a str {
    let index = table[0].iter().position(|name| *name == column);
    let cells = table.iter().find(|cells| cells[0] == row);
    let (Some(index), Some(cells)) = (index, cells) else {
        panic!("docs/benchmarks.md has no row `{row}` with a column `{column}`");
    };
    let cell: &'a str = cells[index];
    cell.split(" (").next().unwrap()
}

#[test]
fn the_readme_has_the_figures_of_the_benchmarks() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let benchmarks = fs::read_to_string(root().join("docs/benchmarks.md")).unwrap();
    let propagation = table_below(&benchmarks, "## Control plane");
    let cpu = table_below(&benchmarks, "## CPU, latency and memory, against nginx and HAProxy");
    let ratios = |row: &str| {
        let nginx = benchmark_figure(&cpu, row, "Ratio to nginx");
        let haproxy = benchmark_figure(&cpu, row, "Ratio to HAProxy");
        format!("{nginx} / {haproxy}")
    };
    // The start of each row in the README, and the result that the row must have.
    let sources = [
        (
            "From commit to serving on all three nodes, with one app",
            format!("{} ms", benchmark_figure(&propagation, "1", "All three")),
        ),
        (
            "CPU per HTTP/1.1 keep-alive request",
            ratios("HTTP/1.1 keep-alive, 11 B, 64 connections, per 100,000"),
        ),
        (
            "CPU per request of a browser (HTTP/2, TLS) to a site",
            ratios("the site, a browser's HTTP/2 over TLS, per 100,000"),
        ),
        ("CPU per GiB of TCP over 16 connections", ratios("TCP, bulk over 16 connections, per GiB")),
    ];
    for row in table_below(&readme, "## Performance").into_iter().skip(1) {
        let measurement = row[0];
        let Some((_, expected)) = sources.iter().find(|(start, _)| measurement.starts_with(*start)) else {
            panic!("`{measurement}` in README.md has no known source in docs/benchmarks.md");
        };
        assert_eq!(row[1..].join(" | "), *expected, "`{measurement}` differs from docs/benchmarks.md");
    }
}

/// Checks that the docs list every node setting. The settings are discovered from the config parser's "unknown field"
/// error, which lists the valid fields.
#[test]
fn the_page_of_node_settings_has_every_setting() {
    let page = fs::read_to_string(root().join("docs/node.md")).unwrap();
    let known = |text: &str| -> Vec<String> {
        let error = parse_node_config(text).unwrap_err();
        let (_, expected) = error.split_once("expected").unwrap_or_else(|| panic!("{error}"));
        expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    };
    let mut settings = 0;
    for name in known("no-such-setting = 1") {
        let text = format!("[{name}]\nno-such-setting = 1");
        let is_section = parse_node_config(&text).unwrap_err().contains("unknown field");
        let fields = if is_section { known(&text) } else { vec![name.clone()] };
        for field in fields {
            assert!(
                [format!("`{field}`"), format!("`[{field}.NAME]`"), format!("`[{name}.{field}]`")]
                    .iter()
                    .any(|form| page.contains(form)),
                "deploy/nodes/reference.toml lacks {name}.{field}"
            );
            settings += 1;
        }
    }
    assert!(settings >= 40, "only {settings} settings were found");
}

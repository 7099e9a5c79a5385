//! What the README, `docs/` and `deploy/` tell people to write and to type works.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use flotilla_node::config::ConfigFile;

use super::{check, transcripts};
use crate::PROGRAM;

fn node_settings(text: &str) -> Result<ConfigFile, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    ConfigFile::read(file.path()).map_err(|error| format!("{error:#}"))
}

struct Page {
    path: PathBuf,
    text: String,
}

struct Block {
    language: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn pages() -> Vec<Page> {
    let mut paths = vec![root().join("README.md")];
    for folder in ["docs", "deploy/load-balancer", "deploy/observe", "deploy/production"] {
        let files = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path());
        paths.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    }
    assert!(paths.len() > 10, "{paths:?}");
    let read = |path: PathBuf| Page { text: fs::read_to_string(&path).unwrap(), path };
    paths.into_iter().map(read).collect()
}

impl Page {
    /// What stands between fences, and what is indented by four spaces after an empty line.
    fn blocks(&self) -> Vec<Block> {
        let mut blocks: Vec<Block> = Vec::new();
        let (mut is_fenced, mut is_indented, mut after_empty) = (false, false, true);
        for line in self.text.lines() {
            if let Some(language) = line.strip_prefix("```") {
                is_fenced = !is_fenced;
                if is_fenced {
                    blocks.push(Block { language: language.to_owned(), text: String::new() });
                }
                continue;
            }
            let indented = line.strip_prefix("    ").filter(|_| !is_fenced && (is_indented || after_empty));
            if indented.is_some() && !is_indented {
                blocks.push(Block { language: String::new(), text: String::new() });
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
fn every_command_in_the_pages_is_run_by_a_transcript() {
    // The tests `filters::page` and `https::page` run these, with a compiler and a certificate authority.
    let elsewhere = [
        "flotilla proxy -f greet.toml",
        "curl http://localhost:8080/hello",
        "flotilla app apply -f shop.toml",
    ];
    let (run, mut commands, mut missing) = (transcripts::commands(), 0, Vec::new());
    for page in pages() {
        for block in page.blocks().iter().filter(|block| block.language != "text") {
            for line in block.text.replace("\\\n  ", "").lines() {
                let command = line.split(" # ").next().unwrap().trim();
                let is_ours = command.starts_with("flotilla ")
                    || command.starts_with("curl ")
                    || command.contains("| flotilla ")
                    || command.contains(" flotilla --");
                // A synopsis is no example.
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

#[test]
fn every_spec_and_setting_in_the_pages_is_taken() {
    let directory = tempfile::tempdir().unwrap();
    let mut specs = 0;
    // A spec may name a filter beside it: this is the smallest module there is.
    fs::write(directory.path().join("greet.wasm"), b"\0asm\x01\0\0\0").unwrap();
    for page in pages() {
        for block in page.blocks().iter().filter(|block| block.language == "toml") {
            if node_settings(&block.text).is_ok() {
                continue;
            }
            let is_whole = block.text.contains("[[app]]");
            let rest = "[[app]]\nname = \"part\"\ntargets = [\"10.0.0.1:1\"]\n";
            let text = if is_whole { block.text.clone() } else { format!("{rest}{}", block.text) };
            // What is said of it names the page.
            let file =
                directory.path().join(page.name().to_string().replace('/', "-")).with_extension("toml");
            fs::write(&file, &text).unwrap();
            check(Command::new(PROGRAM).args(["app", "validate", "-f"]).arg(&file));
            specs += 1;
        }
    }
    assert!(specs >= 10, "only {specs} specs were found");
}

/// As a heading becomes part of an address where Markdown is shown.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    kept.map(|letter| if letter == ' ' { '-' } else { letter }).collect()
}

#[test]
fn every_link_between_the_pages_leads_somewhere() {
    let mut links = 0;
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
            assert!(target.exists(), "{}: {link}", page.name());
            if !heading.is_empty() {
                let text = fs::read_to_string(target).unwrap();
                let mut headings = text.lines().filter(|line| line.starts_with('#'));
                assert!(headings.any(|line| anchor(line) == heading), "{}: {link}", page.name());
            }
            links += 1;
        }
    }
    assert!(links >= 30, "only {links} links were found");
}

#[test]
fn the_readme_names_every_page() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    for page in fs::read_dir(root().join("docs")).unwrap() {
        let name = page.unwrap().file_name().into_string().unwrap();
        if !name.ends_with(".md") {
            continue;
        }
        assert!(readme.contains(&format!("](docs/{name}) |")), "docs/{name}");
    }
}

/// Each field says which ones there are when it meets one that is not.
#[test]
fn the_page_of_node_settings_has_every_setting() {
    let page = fs::read_to_string(root().join("docs/node.md")).unwrap();
    let known = |text: &str| -> Vec<String> {
        let error = node_settings(text).unwrap_err();
        let (_, expected) = error.split_once("expected").unwrap_or_else(|| panic!("{error}"));
        expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    };
    let mut settings = 0;
    for name in known("no-such-setting = 1") {
        let text = format!("[{name}]\nno-such-setting = 1");
        let is_section = node_settings(&text).unwrap_err().contains("unknown field");
        let fields = if is_section { known(&text) } else { vec![name.clone()] };
        for field in fields {
            assert!(
                page.contains(&format!("`{field}`")) || page.contains(&format!("[{name}] {field}`")),
                "{name}.{field}"
            );
            settings += 1;
        }
    }
    assert!(settings >= 40, "only {settings} settings were found");
}

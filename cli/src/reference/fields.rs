//! Generates the tables of `docs/app-spec.md` and `docs/node.md` from the annotated TOML files that list every field.

use std::{fmt::Write as _, fs};

use flotilla_node::config::{Config, ConfigFile};

use super::{cell, check_page, repo_path};
use crate::app::schema::annotated::{self, Field, Kind, Table};

const NODE_SETTINGS: &str = "deploy/nodes/reference.toml";

fn page(source: &str) -> String {
    let source = fs::read_to_string(repo_path(source)).unwrap();
    let tables = annotated::parse(&source);
    tables.iter().filter(|table| !table.path.is_empty() || !table.fields.is_empty()).map(section).collect()
}

fn section(table: &Table<'_>) -> String {
    let path = table.map_parent().map_or_else(|| table.path.to_owned(), |parent| format!("{parent}.NAME"));
    let mut text = match (table.path, table.is_list) {
        ("", _) => "### Top level\n\n".to_owned(),
        (_, true) => format!("### `[[{path}]]`\n\n"),
        (_, false) => format!("### `[{path}]`\n\n"),
    };
    if !table.comment.is_empty() {
        write!(text, "{}.\n\n", capitalize(table.comment)).unwrap();
    }
    if let Some(other) = table.same_as() {
        write!(text, "Fields: see [`[{other}]`](#{}).\n\n", other.replace('.', "")).unwrap();
    }
    if let Some(short) = table.short_form {
        write!(text, "Short form: `{short}`\n\n").unwrap();
    }
    if !table.fields.is_empty() {
        text.push_str("| Field | Default | Example | Description |\n|---|---|---|---|\n");
        text.extend(table.fields.iter().map(|field| row(field, table)));
        text.push('\n');
    }
    text
}

fn row(field: &Field<'_>, table: &Table<'_>) -> String {
    let value = format!("`{}`", cell(field.value));
    let (default, example) = match field.kind {
        Kind::Required => ("required", value),
        Kind::Example => ("", value),
        Kind::Default => {
            let alternatives: Vec<_> =
                field.alternatives().iter().map(|other| format!("`{other}`")).collect();
            (&*value, alternatives.join(", "))
        }
    };
    let name = if table.is_map() { "any key".to_owned() } else { format!("`{}`", field.name) };
    format!("| {name} | {default} | {example} | {} |\n", capitalize(&description(field)))
}

/// Returns a spec field's description for the reference table: its comment without the list of allowed values, which
/// has its own column. If the comment describes the only allowed value, that value is kept as a prefix.
fn description(field: &Field<'_>) -> String {
    let alternatives = field.alternatives();
    let Some(rest) = field.comment.strip_prefix(&format!("or {}", alternatives.join(", "))) else {
        return field.comment.to_owned();
    };
    match (&alternatives[..], rest.strip_prefix(": ")) {
        ([only], Some(text)) if !field.value.starts_with('[') => format!("`{only}`: {text}"),
        _ => rest.trim_start_matches([':', ';', ' ']).to_owned(),
    }
}

/// Capitalizes the first letter of a spec field's comment for the reference documentation, unless its first word is an
/// identifier.
fn capitalize(comment: &str) -> String {
    let mut text = cell(comment);
    let first = text.split([' ', ',', ';']).next().unwrap_or_default();
    if !first.is_empty() && first.bytes().all(|byte| byte.is_ascii_lowercase()) {
        text[..1].make_ascii_uppercase();
    }
    text
}

#[test]
fn the_page_of_the_app_spec_has_every_field() {
    check_page("docs/app-spec.md", &page("node/spec/src/reference.toml"));
}

#[test]
fn the_page_of_node_settings_follows_the_annotated_file() {
    check_page("docs/node.md", &page(NODE_SETTINGS));
}

#[test]
fn the_page_of_node_settings_has_the_real_defaults_and_valid_examples() {
    let source = fs::read_to_string(repo_path(NODE_SETTINGS)).unwrap();
    let tables = annotated::parse(&source);
    let file = |is_set: &dyn Fn(&Field<'_>) -> bool| -> ConfigFile {
        let mut text = String::new();
        for table in &tables {
            if !table.path.is_empty() {
                writeln!(text, "[{}]", table.path).unwrap();
            }
            for field in table.fields.iter().filter(|field| is_set(field)) {
                writeln!(text, "{} = {}", field.name, field.value).unwrap();
            }
        }
        toml::from_str(&text).unwrap()
    };
    // These fields have no default that works everywhere, or they enable their section.
    let is_needed =
        |field: &Field<'_>| field.kind == Kind::Required || ["advertise", "endpoint"].contains(&field.name);
    let without: Config = file(&is_needed).resolve().unwrap();
    assert_eq!(file(&|field| is_needed(field) || field.kind == Kind::Default).resolve().unwrap(), without);
    file(&|_| true);
}

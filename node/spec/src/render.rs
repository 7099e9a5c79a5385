//! Renders specs as TOML, YAML or JSON for users, omitting fields that have their default value.

use std::{collections::BTreeMap, fmt::Write as _, slice};

use serde::Serialize;

use crate::{
    AppSpec, Format,
    document::{Node, Value, resolve_plain},
};

/// Renders one app spec as a TOML file. Parsing the file returns the same spec.
pub fn to_toml(spec: &AppSpec) -> String {
    file_to_toml(slice::from_ref(spec))
}

/// Renders app specs as a TOML file with a `version` key and an `[[app]]` table for each app.
pub fn file_to_toml(apps: &[AppSpec]) -> String {
    #[derive(Serialize)]
    struct File {
        version: u32,
        app: Vec<Node>,
    }
    toml::to_string_pretty(&File { version: 1, app: apps.iter().map(AppSpec::to_document).collect() })
        .expect("every value of a spec can be represented in TOML")
}

/// Renders one app spec as a YAML file.
pub fn to_yaml(spec: &AppSpec) -> String {
    file_to_yaml(slice::from_ref(spec))
}

pub fn file_to_yaml(apps: &[AppSpec]) -> String {
    let mut text = "version: 1\napp:\n".to_owned();
    for spec in apps {
        text.push_str("  - ");
        write_yaml_value(&spec.to_document().value, 4, &mut text);
    }
    text
}

/// Renders app specs as a JSON file, with one line per app.
pub fn file_to_json(apps: &[AppSpec]) -> String {
    let app = |spec: &AppSpec| String::from_utf8(spec.to_json()).expect("JSON is UTF-8");
    let apps: Vec<String> = apps.iter().map(app).collect();
    format!("{{\"version\":1,\"app\":[\n{}\n]}}\n", apps.join(",\n"))
}

/// Renders apps, followed by the `[[port]]` tables that [`crate::Port::to_json`] has returned.
pub fn file_with_ports(apps: &[AppSpec], ports: &[u8], format: Format) -> String {
    let tables = (!matches!(ports, b"" | b"[]")).then(|| Node::from_json(ports));
    match (format, tables) {
        (Format::Toml, None) => file_to_toml(apps),
        (Format::Yaml, None) => file_to_yaml(apps),
        (Format::Json, None) => file_to_json(apps),
        (Format::Toml, Some(tables)) => {
            let tables = toml::to_string_pretty(&BTreeMap::from([("port", tables)]));
            file_to_toml(apps) + "\n" + &tables.expect("every value of a spec can be represented in TOML")
        }
        (Format::Yaml, Some(tables)) => {
            let mut text = file_to_yaml(apps) + "port:\n  ";
            write_yaml_value(&tables.value, 2, &mut text);
            text
        }
        (Format::Json, Some(_)) => file_to_json(apps).replacen(
            "\"app\"",
            &format!("\"port\":{},\"app\"", String::from_utf8_lossy(ports)),
            1,
        ),
    }
}

/// Writes a value in YAML block style, indented by `indent` spaces. The caller has already started its first line.
fn write_yaml_value(value: &Value, indent: usize, text: &mut String) {
    let write_indent = |text: &mut String, at: usize| {
        if at > 0 {
            text.extend(std::iter::repeat_n(' ', indent));
        }
    };
    match value {
        Value::Table(entries) if !entries.is_empty() => {
            for (at, entry) in entries.iter().enumerate() {
                write_indent(text, at);
                write_yaml_string(&entry.key, text);
                text.push(':');
                let is_block = match &entry.value.value {
                    Value::Table(entries) => !entries.is_empty(),
                    Value::List(items) => !items.is_empty(),
                    _ => false,
                };
                match is_block {
                    true => {
                        text.push('\n');
                        text.extend(std::iter::repeat_n(' ', indent + 2));
                        write_yaml_value(&entry.value.value, indent + 2, text);
                    }
                    false => {
                        text.push(' ');
                        write_yaml_value(&entry.value.value, indent, text);
                    }
                }
            }
        }
        Value::List(items) if !items.is_empty() => {
            for (at, item) in items.iter().enumerate() {
                write_indent(text, at);
                text.push_str("- ");
                write_yaml_value(&item.value, indent + 2, text);
            }
        }
        Value::Table(_) => text.push_str("{}\n"),
        Value::List(_) => text.push_str("[]\n"),
        Value::Text(value) => {
            write_yaml_string(value, text);
            text.push('\n');
        }
        Value::Null | Value::Plain(_) | Value::Date => text.push_str("null\n"),
        Value::Bool(flag) => writeln!(text, "{flag}").expect("writing to a String cannot fail"),
        Value::Integer(number) => writeln!(text, "{number}").expect("writing to a String cannot fail"),
        Value::Float(number) => writeln!(text, "{number}").expect("writing to a String cannot fail"),
    }
}

/// Writes a string without quotes if every YAML version reads it back unchanged, and otherwise double-quoted with escapes.
fn write_yaml_string(value: &str, text: &mut String) {
    let is_word = value.starts_with(|first: char| first.is_ascii_alphabetic())
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    let is_boolean = matches!(
        value.to_ascii_lowercase().as_str(),
        "yes" | "no" | "on" | "off" | "y" | "n" | "true" | "false"
    );
    if is_word && !is_boolean && matches!(resolve_plain(value), Value::Text(_)) {
        text.push_str(value);
        return;
    }
    text.push('"');
    for character in value.chars() {
        match character {
            '"' | '\\' => text.extend(['\\', character]),
            // YAML 1.2.2 §5.1 allows only printable characters, which byte-order marks are not.
            ' '..='~' | '\u{a0}'..='\u{2027}' | '\u{202a}'..='\u{d7ff}' | '\u{e000}'..='\u{fdff}' => {
                text.push(character)
            }
            other => write!(text, "\\U{:08X}", u32::from(other)).expect("writing to a String cannot fail"),
        }
    }
    text.push('"');
}

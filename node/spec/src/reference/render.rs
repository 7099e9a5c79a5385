//! Writes the reference from the declarations of the settings.

use serde_json::Value;

use crate::{
    Acme, AppSpec, Port,
    table::{Field, Manual, Table as _, paths},
};

const NOTATION: &str = r#"# Every field of an app spec. A line without a leading `#` is required. `#field = value` shows the default of an
# optional field; `e.g.` after it marks an example, and the field is then empty or unset by default. Other allowed
# values follow `or`. A table with a leading `#` is off, or uses its defaults, unless you write it; its fields that are
# marked `required` must then be set.
#
# Times are written "250ms", "2s" or "5m" (minutes), sizes "64KiB" (1 KiB = 1024 bytes) or "10MB" (1 MB = 1000 kB); only 0
# needs no unit. Status codes are written 204 or "200-399". YAML and JSON have the same fields.
# `flotilla app validate -f FILE` checks a spec, `flotilla app plan -f FILE` shows what it would change.
"#;
const ACME: &str = "The ACME server for all apps with tls.acme; once per cluster, set by an operator.";
const PORT: &str = "Settings of TCP ports for all their apps and versions; set by an operator.";
/// Stands for the name of a pool.
const MAP_KEY: &str = "canary";

pub(super) fn reference() -> String {
    let mut text = NOTATION.to_owned();
    let app = Field::new("app", "Vec<AppSpec>", "").table(AppSpec::FIELDS).required();
    write_table(&mut text, "app", &app, "");
    write_table(&mut text, "port", &Field::new("port", "Vec<Port>", PORT).table(Port::FIELDS), "#");
    write_table(&mut text, "acme", &Field::new("acme", "Acme", ACME).table(Acme::FIELDS), "#");
    text
}

/// `mark` is `#` within an optional table.
fn write_table(text: &mut String, path: &str, table: &Field, mark: &str) {
    let Manual { example, note, is_required, is_override, .. } = table.manual;
    let mark = if is_required { mark } else { "#" };
    let path =
        if table.is_map() && example.is_empty() { format!("{path}.{MAP_KEY}") } else { path.to_owned() };
    let same_as = if is_override { path_in_app(&path) } else { table.manual.same_as.to_owned() };
    let is_list = table.ty.trim_start_matches("Option<").starts_with("Vec<")
        && !is_override
        && !table.manual.is_one_or_more;
    let header = if is_list { format!("{mark}[[{path}]]") } else { format!("{mark}[{path}]") };
    *text += "\n";
    *text += &note_line(note);
    if !same_as.is_empty() {
        return *text += &line(&header, &format!("as {same_as}: {}", comment(table)));
    }
    *text += &line(&header, &comment(table));
    if !example.is_empty() {
        *text += &line(&format!("#{example}"), "e.g.");
    }
    let is_table = |field: &&Field| match field.fields {
        [] => field.is_map() && !field.manual.example.starts_with('{'),
        _ => field.manual.example.is_empty(),
    };
    let (tables, keys): (Vec<_>, Vec<_>) = table.fields.iter().partition(is_table);
    keys.into_iter().for_each(|field| write_key(text, &path, field, mark));
    tables.into_iter().for_each(|field| write_table(text, &format!("{path}.{}", field.key), field, mark));
}

fn write_key(text: &mut String, table: &str, field: &Field, mark: &str) {
    let Manual { alias, example, note, is_override, .. } = field.manual;
    let key = if alias.starts_with(char::is_lowercase) { alias } else { field.key };
    let is_required = field.manual.is_required || field.manual.default.is_none();
    let (value, kind) = match (is_required, example) {
        (true, _) => (example.to_owned(), if mark.is_empty() { "" } else { "required: " }),
        (false, "") if is_override => {
            let path = path_in_app(&format!("{table}.{key}"));
            (default(paths(AppSpec::FIELDS).into_iter().find(|(of, _)| *of == path).unwrap().1), "e.g.: ")
        }
        (false, "") => (default(field), ""),
        (false, _) => (example.to_owned(), "e.g.: "),
    };
    assert!(!value.is_empty() && value != "null", "`{table}.{key}` needs an example");
    let mark = if is_required { mark } else { "#" };
    *text += &line(&format!("{mark}{key} = {value}"), &format!("{kind}{}", comment(field)));
    *text += &note_line(note);
}

/// Returns the setting that the one at `path` overrides.
fn path_in_app(path: &str) -> String {
    path.replace("app.route.", "").replace(&format!("app.pool.{MAP_KEY}."), "")
}

fn default(field: &Field) -> String {
    match (field.manual.shown_default, field.manual.default.unwrap()()) {
        ("", Value::Array(items)) => {
            format!("[{}]", Vec::from_iter(items.iter().map(Value::to_string)).join(", "))
        }
        ("", value) => value.to_string(),
        (shown, _) => shown.to_owned(),
    }
}

/// Turns a doc comment into a phrase, which starts with the other allowed values.
fn comment(field: &Field) -> String {
    let doc = field.manual.doc.trim_end_matches('.');
    let first_word = doc.split([' ', '-']).next().unwrap();
    let is_name = first_word.chars().skip(1).any(char::is_uppercase);
    let doc = if is_name { doc.to_owned() } else { first_word.to_lowercase() + &doc[first_word.len()..] };
    let single = doc.strip_prefix('`').and_then(|doc| doc.split_once("`: "));
    match (field.manual.alternatives, single) {
        ("", Some((value, rest))) => format!("or {value}: {rest}"),
        ("", None) => doc,
        (values, _) => format!("or {values}: {doc}"),
    }
}

fn line(code: &str, comment: &str) -> String {
    match comment.trim_end_matches([':', ' ']) {
        "" => format!("{code}\n"),
        comment => format!("{code:41} # {comment}\n"),
    }
}

fn note_line(note: &str) -> String {
    if note.is_empty() { String::new() } else { format!("# {note}\n") }
}

//! Writes apps as TOML in the style of the manual: aligned keys, inline tables, and dotted keys where a line is too long.

use crate::{
    output::{App, Section},
    source::one_line,
    table::{Table, Value},
};

const LINE_CHARS_MAX: usize = 110;
/// A longer key does not move the `=` of the other lines.
const ALIGNED_KEY_CHARS_MAX: usize = 20;

pub(crate) fn apps(apps: &[App]) -> String {
    apps.iter().flat_map(app).collect::<Vec<_>>().join("\n")
}

fn app(app: &App) -> Vec<String> {
    let mut named = app.section.clone();
    named.table.entries.insert(0, ("name".to_owned(), app.name.as_str().into()));
    let pools = app.pools.iter().map(|(name, pool)| section(&format!("[app.pool.{}]", key(name)), pool));
    let routes = app.routes.iter().map(|route| section("[[app.route]]", route));
    [section("[[app]]", &named)].into_iter().chain(pools).chain(routes).collect()
}

fn section(header: &str, section: &Section) -> String {
    let comments: String =
        section.comments.iter().map(|text| format!("# {}\n", one_line(text).trim_end())).collect();
    format!("{comments}{header}\n{}", fields(&section.table))
}

/// Returns the lines of a table without a header.
pub(crate) fn fields(table: &Table) -> String {
    let lines = assignments("", table);
    let lengths = lines.iter().map(|(key, _)| key.len());
    let width = lengths.filter(|length| *length <= ALIGNED_KEY_CHARS_MAX).max().unwrap_or(0);
    lines.iter().map(|(key, value)| format!("{key:width$} = {value}\n")).collect()
}

fn assignments(prefix: &str, table: &Table) -> Vec<(String, String)> {
    let lines = table.entries.iter().flat_map(|(name, value)| {
        let path = format!("{prefix}{}", key(name));
        let text = inline(value);
        let fits = path.len().max(ALIGNED_KEY_CHARS_MAX) + text.len() + 3 <= LINE_CHARS_MAX;
        match value {
            Value::Table(table) if !fits && !table.is_empty() => assignments(&format!("{path}."), table),
            Value::List(items) if !fits && items.len() > 1 => vec![(path, wrapped(items))],
            _ => vec![(path, text)],
        }
    });
    lines.collect()
}

/// Writes a list with one table, or as many other values as fit, on each line.
fn wrapped(items: &[Value]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for item in items {
        let text = inline(item);
        match lines.last_mut() {
            Some(line)
                if !matches!(item, Value::Table(_)) && line.len() + text.len() + 2 <= LINE_CHARS_MAX =>
            {
                line.push_str(&format!(" {text},"));
            }
            _ => lines.push(format!("    {text},")),
        }
    }
    format!("[\n{}\n]", lines.join("\n"))
}

fn inline(value: &Value) -> String {
    match value {
        Value::Text(text) => string(text),
        Value::Integer(number) => number.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::List(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Table(table) if table.is_empty() => "{}".to_owned(),
        Value::Table(table) => {
            let fields =
                table.entries.iter().map(|(name, value)| format!("{} = {}", key(name), inline(value)));
            format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
        }
    }
}

fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if is_bare { name.to_owned() } else { string(name) }
}

fn string(text: &str) -> String {
    // A literal string keeps regular expressions readable.
    if text.contains(['\\', '"']) && !text.contains(|c: char| c == '\'' || c.is_control()) {
        return format!("'{text}'");
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".to_owned(),
        '\r' => "\\r".to_owned(),
        _ if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        _ => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_spec::{AppName, Format, parse};

    use super::*;

    fn app_with(comment: &str, table: Table) -> App {
        let table = table.with("listen", vec!["http:80"]).with("targets", vec!["10.0.0.1:80"]);
        let section = Section { comments: vec![comment.to_owned()], table };
        App { name: AppName::parse("web").unwrap(), section, pools: vec![], routes: vec![] }
    }

    #[test]
    fn keys_are_aligned_and_short_tables_are_inline() {
        let table = Table::new()
            .with("limits.max_body_size", Value::size(1 << 20))
            .with("timeouts.idle", Duration::from_secs(120));
        let expected = r#"# a.conf:1
[[app]]
name     = "web"
limits   = { max_body_size = "1MiB" }
timeouts = { idle = "2m" }
listen   = ["http:80"]
targets  = ["10.0.0.1:80"]
"#;
        assert_eq!(apps(&[app_with("a.conf:1", table)]), expected);
    }

    #[test]
    fn text_from_a_configuration_stays_text() {
        for text in ["a\"b", "it's \\d", "\n[[app]]\nname = 'x'", "\u{1b}[2J\u{7f}\r", "'''", "é"] {
            let toml = apps(&[app_with(text, Table::new().with("description", text))]);
            let parsed = parse(&toml, Format::Toml).unwrap();
            assert_eq!(parsed.iter().map(|app| app.description.as_str()).collect::<Vec<_>>(), [text]);
        }
    }
}

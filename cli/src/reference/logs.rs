//! Generates the tables of `docs/logs.md` from the doc comments of the access log's fields and end reasons.

use std::{fmt::Write as _, fs};

use flotilla_node::proxy::access_log::Reason;
use flotilla_spec::LogField;

use super::{cell, check_page, repo_path};

/// Returns a Markdown table row for each of `names`. A row's description is the doc comment of the enum variant that is
/// declared as `Variant "name",` in the Rust source file `source`.
fn rows(source: &str, names: impl Iterator<Item = &'static str>) -> String {
    let source = fs::read_to_string(repo_path(source)).unwrap();
    let mut text = String::new();
    for name in names {
        let (before, _) = source.split_once(&format!(" \"{name}\",\n")).expect(name);
        let above = before.lines().rev().skip(1).map(str::trim).filter(|line| !line.starts_with("#["));
        let mut comment: Vec<&str> = above.map_while(|line| line.strip_prefix("/// ")).collect();
        assert!(!comment.is_empty(), "`{name}` needs a doc comment");
        comment.reverse();
        writeln!(text, "| `{name}` | {} |", cell(&comment.join(" "))).unwrap();
    }
    text
}

#[test]
fn the_page_of_access_logs_has_every_field_and_end_reason() {
    let fields = rows("node/spec/src/spec/log_field.rs", LogField::ALL.iter().map(|field| field.name()));
    let reasons = rows("node/proxy/src/access_log/record.rs", Reason::ALL.iter().map(|reason| reason.word()));
    let text = format!(
        "| Field | Content |\n|---|---|\n{fields}\n## End reasons\n\n| `end` | Meaning |\n|---|---|\n{reasons}"
    );
    check_page("docs/logs.md", &text);
}

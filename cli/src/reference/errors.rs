//! Generates `docs/errors.md` from the texts of `flotilla explain`.

use std::fmt::Write as _;

use super::{cell, check_page};
use crate::explain::pages;

/// Returns the section heading for an error code, based on its letter and first two digits.
fn group(code: &str) -> &'static str {
    match &code[..3] {
        "E01" => "Invalid specs",
        "E02" => "Ports, placement and capacity",
        "E03" => "Missing objects and conflicts",
        "E04" => "Availability",
        "E05" => "Cluster membership, backup and recovery",
        "E06" => "Authentication and authorization",
        "E07" => "HTTP API",
        "W07" => "Warnings of `flotilla check`",
        _ => "Other codes",
    }
}

#[test]
fn the_page_of_error_codes_has_every_code() {
    let (mut text, mut current) = (String::new(), "");
    for page in pages() {
        if group(&page.code) != current {
            current = group(&page.code);
            write!(text, "\n## {current}\n\n| Code | Meaning |\n|---|---|\n").unwrap();
        }
        // The title of a spec error is the start of its text.
        let title =
            if page.text.starts_with(page.title) { String::new() } else { format!("**{}.** ", page.title) };
        writeln!(text, "| `{}` | {title}{} |", page.code, cell(page.text)).unwrap();
    }
    check_page("docs/errors.md", &text);
}

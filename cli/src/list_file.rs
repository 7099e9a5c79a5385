//! Reads a file with one entry per line, and comments after `#` or `;`.

use std::{
    fs,
    io::{self, Read as _},
    path::Path,
};

use crate::exit::Failure;

/// `-` is stdin. An error names the line of the first entry that `parse` rejects.
pub(crate) fn read(
    file: &Path,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, Failure> {
    let mut bytes = Vec::new();
    let read = if file == "-" { io::stdin().read_to_end(&mut bytes).map(|_| bytes) } else { fs::read(file) };
    let bytes =
        read.map_err(|error| Failure::usage(format!("failed to read {}: {error}", file.display())))?;
    // Comments may have any encoding.
    let text = flotilla_spec::decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    entries(&text, parse).map_err(|error| Failure::usage(format!("{}:{error}", file.display())))
}

pub(crate) fn entries(
    text: &str,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, String> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let entries = lines.map(|line| line.split(['#', ';']).next().unwrap_or_default().trim()).zip(1..);
    let entries = entries.filter(|(entry, _)| !entry.is_empty());
    entries
        .map(|(entry, line): (&str, usize)| parse(entry).map_err(|error| format!("{line}: {error}")))
        .collect()
}

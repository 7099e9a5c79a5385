//! The fuzz target for HAProxy configurations. `chaos-tests/fuzz` runs it for minutes, and the test here replays its corpus.

use std::{collections::BTreeSet, io};

use flotilla_spec::{Format, parse};

use crate::SourceFile;

/// Fuzz target: a file is rejected at one of its lines, or becomes well-formed TOML with a note for each directive.
pub fn haproxy_config(data: &[u8]) {
    let Ok(source) = SourceFile::decode("fuzz.cfg", data) else { return };
    // Pattern files, maps and error pages get arbitrary content too.
    let reader = |path: &str| match path.starts_with('/') {
        true => Ok(vec![(path.to_owned(), data[..data.len().min(200)].to_vec())]),
        false => Err(io::ErrorKind::NotFound.into()),
    };
    let conversion = match super::convert(&source, &reader) {
        Ok(conversion) => conversion,
        Err(error) => return assert!((1..=source.lines().count()).contains(&error.position.line), "{error}"),
    };
    let diagnostics = parse(&conversion.specs, Format::Toml).err().unwrap_or_default();
    assert!(diagnostics.iter().all(|diagnostic| diagnostic.code != "E0101"), "{}", conversion.specs);
    let noted: BTreeSet<_> = conversion.notes.iter().map(|note| note.position.line).collect();
    for (position, text) in source.lines() {
        let is_directive = text.trim_start_matches([' ', '\t']).starts_with(|c| c != '#');
        assert!(!is_directive || noted.contains(&position.line), "line {} has no note", position.line);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_is_rejected_with_its_line_or_every_directive_is_accounted_for() {
        crate::replay::replay("haproxy_config", 200, super::haproxy_config);
    }
}

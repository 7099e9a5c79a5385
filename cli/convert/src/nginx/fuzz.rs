//! The fuzz target for nginx configurations. `chaos-tests/fuzz` runs it for minutes, and the test here replays its corpus.

use std::io;

use flotilla_spec::{Format, parse};

use crate::SourceFile;

/// Fuzz target: a file is rejected at one of its lines, or becomes well-formed TOML.
pub fn nginx_config(data: &[u8]) {
    let Ok(source) = SourceFile::decode("nginx.conf", data) else { return };
    match super::convert(&source, &|_| Err(io::ErrorKind::NotFound.into())) {
        Ok(conversion) => {
            let diagnostics = parse(&conversion.specs, Format::Toml).err().unwrap_or_default();
            assert!(diagnostics.iter().all(|diagnostic| diagnostic.code != "E0101"), "{}", conversion.specs);
            assert!(conversion.report().iter().all(|line| !line.contains(char::is_control)));
        }
        Err(error) => assert!((1..=source.lines().count() + 1).contains(&error.position.line), "{error}"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_is_rejected_with_its_line_or_becomes_toml() {
        crate::replay::replay("nginx_config", 100, super::nginx_config);
    }
}

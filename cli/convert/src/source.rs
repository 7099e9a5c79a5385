//! The text of a configuration file, and positions in it.

use std::{fmt, sync::Arc};

use flotilla_spec::decode_text;

/// A decoded configuration file. Its lines end in LF, and it has no byte-order mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// The path as the user or an `include` has written it.
    pub name: Arc<str>,
    pub text: String,
}

/// A line of a file, counted from 1.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub file: Arc<str>,
    pub line: usize,
}

/// The reason why a configuration could not be read at all.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{position}: {message}")]
pub struct SourceError {
    pub position: Position,
    pub message: String,
    pub help: Option<String>,
}

impl SourceFile {
    /// Decodes UTF-8 or UTF-16. Other bytes are read as Latin-1: neither nginx nor HAProxy checks the encoding, so old
    /// files have such comments.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, SourceError> {
        let name = Arc::<str>::from(name);
        let text = decode_text(bytes).or_else(|error| {
            decode_text(utf8_or_latin1(bytes).as_bytes()).map_err(|_| {
                SourceError::new(&Position { file: name.clone(), line: error.line }, error.message)
            })
        })?;
        Ok(Self { name, text: text.replace("\r\n", "\n") })
    }

    pub fn position(&self, line: usize) -> Position {
        Position { file: self.name.clone(), line }
    }

    pub fn lines(&self) -> impl Iterator<Item = (Position, &str)> {
        self.text.lines().zip(1..).map(|(text, line)| (self.position(line), text))
    }
}

impl SourceError {
    pub(crate) fn new(position: &Position, message: impl Into<String>) -> Self {
        Self { position: position.clone(), message: message.into(), help: None }
    }

    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", one_line(&self.file), self.line)
    }
}

/// Replaces control characters, so that text from a configuration cannot leave a comment or drive a terminal.
pub(crate) fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

fn utf8_or_latin1(bytes: &[u8]) -> String {
    bytes
        .utf8_chunks()
        .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().copied().map(char::from)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let utf16: Vec<u8> = "\u{feff}a\r\n# é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["a\n# é\n".as_bytes(), "\u{feff}a\r\n# é\r\n".as_bytes(), b"a\r# \xe9\r", &utf16] {
            assert_eq!(SourceFile::decode("f", bytes).unwrap().text, "a\n# é\n");
        }
    }

    #[test]
    fn a_binary_file_is_rejected_with_its_line() {
        let error = SourceFile::decode("f", b"text\n\0").unwrap_err();
        assert_eq!(error.to_string(), "f:2: found a NUL byte: this is not a text file");
    }
}

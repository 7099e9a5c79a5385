//! What became of each directive.

use std::fmt;

use crate::source::{Position, one_line};

/// A directive is shown up to this length.
const DIRECTIVE_CHARS_MAX: usize = 72;

/// In order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NoteKind {
    /// The specs have the same meaning.
    Converted,
    /// The directive tunes the other proxy's process, and has no meaning here.
    Tuning,
    /// The directive is converted, but clients or targets can see a difference.
    Difference,
    /// The directive is left out. It neither guards nor routes requests.
    Unsupported,
    /// The directive is unsupported and guards or routes requests, so the specs reject those requests.
    FailsClosed,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Note {
    pub position: Position,
    pub kind: NoteKind,
    /// The directive as written, shortened, such as `auth_request /auth`.
    pub directive: String,
    /// What differs, and what to do instead. Empty for `Converted` and `Tuning`.
    pub message: String,
}

impl Note {
    pub(crate) fn new(kind: NoteKind, position: &Position, directive: &str, message: &str) -> Self {
        let mut directive = one_line(directive);
        if let Some((end, _)) = directive.char_indices().nth(DIRECTIVE_CHARS_MAX) {
            directive.replace_range(end.., "…");
        }
        Self { position: position.clone(), kind, directive, message: one_line(message) }
    }
}

impl fmt::Display for NoteKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Converted => "converted",
            Self::Tuning => "tuning",
            Self::Difference => "difference",
            Self::Unsupported => "unsupported",
            Self::FailsClosed => "fails closed",
        })
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: `{}`", self.position, self.kind, self.directive)?;
        if self.message.is_empty() { Ok(()) } else { write!(f, ": {}", self.message) }
    }
}

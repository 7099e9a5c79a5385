//! Converts the configuration of another proxy to app specs.
//!
//! Each language has a module with a `convert` function from source text to a [`Conversion`]. It opens no file: included
//! files come from a [`Reader`]. No directive is dropped silently: each one is converted or has a [`Note`].

// The languages.
pub mod haproxy;
pub mod nginx;

// Input.
mod include;
mod source;

// Output.
mod conversion;
mod exemptions;
mod names;
mod note;
mod output;
mod render;
mod setup;
mod table;

#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/replay.rs"]
mod replay;

pub use conversion::Conversion;
pub use include::{Reader, read_from_disk};
pub use names::app_name;
pub use note::{Note, NoteKind};
pub use setup::Command;
pub use source::{Position, SourceError, SourceFile};

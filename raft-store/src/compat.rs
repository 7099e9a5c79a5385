//! The rules by which the log entries of versions 0.1 to 0.4 are replayed.

pub(crate) mod spec_fields;
pub(crate) mod spec_values;
mod wording;

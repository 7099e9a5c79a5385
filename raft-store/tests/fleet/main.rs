//! The replicated value: what commands do to it, and how it is written down.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "tests")]

mod apply;
mod arbitrary;
mod codec;
mod learners;
mod properties;

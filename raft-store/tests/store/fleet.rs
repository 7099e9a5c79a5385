//! Tests of the replicated state: applying commands, and encoding.

#![allow(clippy::cast_possible_truncation, reason = "tests")]

mod amend;
mod apply;
mod arbitrary;
mod codec;
mod learners;
mod properties;

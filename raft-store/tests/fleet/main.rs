//! Tests of the replicated state: applying commands, and encoding.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "tests")]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

mod apply;
mod arbitrary;
mod codec;
mod learners;
mod properties;

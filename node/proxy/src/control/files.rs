//! Finds and checks the files that a configuration refers to.

pub(crate) mod preflight;
pub(crate) mod public_keys;
pub(crate) mod validate;

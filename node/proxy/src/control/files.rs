//! Finds and checks the files that an app's configuration refers to, such as TLS certificates and keys.

pub(crate) mod preflight;
pub(crate) mod public_keys;
pub(crate) mod validate;

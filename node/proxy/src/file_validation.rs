//! Validates the files that an app refers to (certificates, CAs, password files, JWKS), before they replace those in use.

pub(crate) mod public_keys;
pub(crate) mod validate;

pub use self::validate::validate_certificate;

//! Validates the files that an app refers to (certificates, CAs, password files, JWKS), before they replace those in use.

pub(crate) mod public_keys;
pub(crate) mod validate;

pub use self::{
    public_keys::public_keys,
    validate::{validate_certificate, validate_file},
};

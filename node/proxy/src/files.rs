//! Handles the files that proxy configurations refer to (certificates, CAs, password files, JWKS). They can be provided
//! from memory, and a new file is validated before it replaces one that is in use.

use std::{io, path::Path};

pub(crate) mod public_keys;
pub(crate) mod validate;

pub use self::validate::validate_certificate;
pub use crate::filesystem::MemoryDirectory;

/// Reads a file that a configuration refers to from disk.
///
/// # Errors
///
/// Fails if it is not a regular file, has more than `bytes_max` bytes, or cannot be read within a few seconds.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    crate::filesystem::disk::read(path, bytes_max)
}

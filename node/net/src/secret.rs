//! A wrapper that keeps secret values out of logs and error messages.

use std::fmt;

/// A sensitive value: a key, a password or its hash, or file contents that may include one. Its `Debug` and `Display`
/// output is redacted, so formatting a value that contains it cannot leak it into a log, an error or a response.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret<T>(T);

impl<T> Secret<T> {
    pub fn new(value: T) -> Secret<T> {
        Secret(value)
    }

    /// Returns the secret value. The caller must not log it or write it anywhere.
    pub fn reveal(&self) -> &T {
        &self.0
    }
}

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

impl<T> fmt::Display for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

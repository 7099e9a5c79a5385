//! Header values that come from secrets.
//!
//! A configured value that starts with [`PREFIX`] names a file in a [`super::MemoryDirectory`], and the file's content
//! becomes the header value. The file is never looked up on disk, so a route cannot leak a local file to an upstream
//! server.

use std::{fmt, path::Path, sync::Arc};

use arc_swap::ArcSwap;

const PREFIX: &str = "secret:";
/// Maximum length of a header value that is read from a secret, in bytes: the same as for a literal value in a route.
const VALUE_BYTES_MAX: usize = 4 * 1024;

/// A header value that is read from a secret's file. It is updated when the file changes, and keeps the last valid
/// content.
#[derive(Clone)]
pub struct SecretValue(Arc<ArcSwap<Box<[u8]>>>);

impl SecretValue {
    /// Whether a configured header value is a reference to a secret rather than literal text.
    pub fn is_reference(value: &str) -> bool {
        value.starts_with(PREFIX)
    }

    /// Looks up the secret that a configured value refers to. The error never includes the secret's content.
    pub fn resolve(reference: &str) -> Result<SecretValue, String> {
        let path = Path::new(reference);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = name.strip_prefix(PREFIX).unwrap_or(&name);
        match super::header_value(path) {
            Some(value) => value.map_err(|reason| format!("secret `{name}` {reason}")),
            None => Err(format!("there is no secret `{name}`")),
        }
    }

    pub fn new(content: &[u8]) -> Result<SecretValue, String> {
        Ok(SecretValue(Arc::new(ArcSwap::from_pointee(parse(content)?))))
    }

    pub fn update(&self, content: &[u8]) {
        if let Ok(value) = parse(content) {
            self.0.store(Arc::new(value));
        }
    }

    /// Calls `use_value` with the secret's current value, which must not be logged.
    pub fn with<T>(&self, use_value: impl FnOnce(&[u8]) -> T) -> T {
        use_value(&self.0.load())
    }

    /// Compares the secret with `other`, in a time that does not depend on where they differ.
    pub fn equals(&self, other: &[u8]) -> bool {
        self.with(|value| {
            let difference =
                value.iter().zip(other).fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
            value.len() == other.len() && difference == 0
        })
    }
}

/// Two secret header values are equal if they refer to the same secret.
impl PartialEq for SecretValue {
    fn eq(&self, other: &SecretValue) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SecretValue {}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

/// Validates a secret as a header value, and trims surrounding whitespace such as a trailing newline.
fn parse(content: &[u8]) -> Result<Box<[u8]>, String> {
    let value = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content).trim_ascii();
    let is_line = value.iter().all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
    match is_line && (1..=VALUE_BYTES_MAX).contains(&value.len()) {
        true => Ok(value.into()),
        false => Err(format!("is not one line of 1 to {VALUE_BYTES_MAX} printable ASCII characters")),
    }
}

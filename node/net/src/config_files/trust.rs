//! Files that say whom to trust: passwords, API keys, key sets, CAs and CRLs.
//!
//! Only their present content counts, because earlier content may hold a credential that has been removed. An entry
//! that cannot be used admits nobody, and neither does an invalid file.

/// The content of such a file.
pub struct Entries<T> {
    pub usable: T,
    /// The place and the fault of each other entry. Never quotes a secret.
    pub unusable: Vec<String>,
}

impl<T> Entries<T> {
    /// `usable` has `count` entries. A file without any entry revokes all, but one with only unusable entries is invalid.
    pub fn new(usable: T, count: usize, unusable: Vec<String>) -> Result<Self, String> {
        match unusable.first() {
            Some(first) if count == 0 => Err(first.clone()),
            Some(_) | None => Ok(Self { usable, unusable }),
        }
    }

    pub fn all(usable: T) -> Self {
        Self { usable, unusable: Vec::new() }
    }

    pub fn fault(&self) -> Option<String> {
        match self.unusable.as_slice() {
            [] => None,
            [only] => Some(format!("an entry is unusable and admits nobody: {only}")),
            all => Some(format!("{} entries are unusable and admit nobody: {}", all.len(), all.join("; "))),
        }
    }
}

/// Describes a file that has become invalid.
pub fn invalid(what: &str, error: &str) -> String {
    format!("failed to reload the {what}, so nobody is accepted: {error}")
}

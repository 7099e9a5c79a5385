//! What exists only for released versions: deprecated aliases for renamed items, and the health of an older leader.
//!
//! Each module of aliases is re-exported by the public module of the same name, and `root` by the crate root.

use crate::Method;

pub(crate) mod older_leader;

pub(crate) mod backup {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `BackupError`")]
    pub use crate::backup::BackupError as Unusable;
}

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `InvalidToken`")]
    pub use crate::InvalidToken as NoToken;
}

impl Method {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `from_path`")]
    pub fn at(path: &str) -> Option<Self> {
        Self::from_path(path)
    }
}

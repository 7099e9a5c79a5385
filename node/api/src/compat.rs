//! Hidden, deprecated aliases that keep names from earlier releases of this crate available. Nothing in this workspace
//! uses them.
//!
//! Each module here is re-exported by the public module of the same name, and `root` by the crate root.

use crate::Method;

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

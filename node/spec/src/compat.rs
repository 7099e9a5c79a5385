//! Hidden, deprecated aliases for public names that have been renamed since a release. Nothing in this workspace uses
//! them.
//!
//! The crate root re-exports the contents of the module `root`. Each other module here is re-exported by the crate's
//! public module of the same name.

use crate::Acme;

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `MalformedSpec`")]
    pub use crate::MalformedSpec as Malformed;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `decode_text`")]
    pub use crate::decode_text as text_of;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `locate_violation`")]
    pub use crate::locate_violation as place;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `settings_mismatch`")]
    pub use crate::settings_mismatch as differ;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `REQUEST_PLACEHOLDERS`")]
    pub use crate::REQUEST_PLACEHOLDERS as REQUEST_FACTS;
}

impl Acme {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `find_error`")]
    pub fn mistake(&self) -> Option<(&'static str, &'static str, &'static str)> {
        self.find_error()
    }
}

//! Names that released versions exported, kept as hidden, deprecated aliases. Nothing in this workspace uses them.
//!
//! Each module here is re-exported by the public module of the same name, and `root` by the crate root.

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

//! What exists only for released versions: deprecated aliases for renamed items, and a rule for older nodes.
//!
//! The crate root re-exports the contents of the module `root`. Each other module here is re-exported by the crate's
//! public module of the same name.

use crate::{Acme, Listen, Tls};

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

/// Checks whether two listeners can share a port on nodes older than version 0.3, which support only one TLS
/// configuration per port. Returns the reason if they cannot.
pub fn tls_mismatch(one: &Listen, other: &Listen) -> Option<&'static str> {
    let settings = |tls: &Tls| Tls {
        certificate: Vec::new(),
        http3: false,
        acme: false,
        internal: false,
        ..tls.clone()
    };
    let is_same = one.tls.as_ref().map(settings) == other.tls.as_ref().map(settings);
    (!is_same).then_some("their TLS settings differ in more than the certificates")
}

//! Hidden, deprecated aliases that keep names from earlier releases of this crate available. Nothing in this workspace
//! uses them.
//!
//! The crate root re-exports the contents of the module `root`.

use flotilla_spec::Modules;

use crate::Standalone;

pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `CheckReport`")]
    pub type Checked = crate::CheckReport;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `failpoints`")]
    #[cfg(feature = "test-hooks")]
    pub use crate::failpoints as faults;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `supervise`")]
    pub use crate::supervise as keep;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `check_host`")]
    pub use crate::check_host as judge;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `HostInfo`")]
    pub type Facts = crate::HostInfo;
}

impl Standalone {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_modules`")]
    pub fn bring(&mut self, modules: Modules) {
        self.set_modules(modules)
    }
}

//! Tells the caller of a write whether it has changed anything, so that scripts can repeat their commands.

use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, HeaderValue};

/// A request extension in which the handler notes its result; `None` until it has done so.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changed(Arc<Mutex<Option<bool>>>);

impl Changed {
    /// A call has changed something if any of its steps has.
    pub(crate) fn record(&self, is_changed: bool) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(false) |= is_changed;
    }

    /// A forwarded call records nothing here, and keeps the leader's header.
    pub(crate) fn write_to(&self, headers: &mut HeaderMap) {
        if let Some(is_changed) = *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            let value = HeaderValue::from_static(if is_changed { "true" } else { "false" });
            headers.insert(flotilla_api::CHANGED_KEY, value);
        }
    }
}

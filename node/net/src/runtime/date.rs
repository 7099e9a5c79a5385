//! The `Date` header for responses that lack one. The value is formatted once per second and cached.

use std::{
    cell::{Cell, RefCell},
    time::SystemTime,
};

/// The length in bytes of an HTTP date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
const DATE_LEN: usize = 29;

/// The current time, formatted as an HTTP date.
pub struct CachedDate {
    text: RefCell<[u8; DATE_LEN]>,
    /// When the cached HTTP date was last formatted, in seconds of the worker's clock.
    second: Cell<u64>,
}

impl Default for CachedDate {
    fn default() -> Self {
        CachedDate { text: RefCell::new([b' '; DATE_LEN]), second: Cell::new(u64::MAX) }
    }
}

impl CachedDate {
    /// Returns the current HTTP date. `now`: the worker's clock, in milliseconds.
    #[inline]
    pub fn at(&self, now: u64) -> [u8; DATE_LEN] {
        if self.second.replace(now / 1000) != now / 1000 {
            #[allow(clippy::disallowed_methods, reason = "the Date header needs wall-clock time")]
            let time = SystemTime::now();
            let text = httpdate::fmt_http_date(time);
            self.text.borrow_mut().copy_from_slice(text.as_bytes());
        }
        *self.text.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_date_is_a_valid_http_date_and_is_formatted_once_per_second() {
        let date = CachedDate::default();
        let first = date.at(1500);
        assert!(httpdate::parse_http_date(std::str::from_utf8(&first).unwrap()).is_ok());
        date.text.borrow_mut()[0] = b'x';
        assert_eq!(date.at(1999)[0], b'x');
        assert_ne!(date.at(2000)[0], b'x');
    }
}

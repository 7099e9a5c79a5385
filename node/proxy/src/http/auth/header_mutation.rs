//! Headers that an authorization service adds to a message, and how they combine with existing headers of the same name.

use flotilla_http::head::{Head, header_lines::write_line};

use crate::auth::may_be_copied;

/// The response headers that take precedence over `Cache-Control` in some shared caches.
pub(crate) const SHARED_CACHE_HEADERS: [&str; 3] =
    ["cdn-cache-control", "surrogate-control", "x-accel-expires"];

/// How a header is added to a message (Envoy's `HeaderAppendAction`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppendAction {
    /// Appends the header from the auth service to the message, and keeps existing headers of the same name.
    Append,
    /// Adds the authorization service's header only if the HTTP message has no header with the same name.
    AddIfAbsent,
    /// Adds the authorization service's header to the HTTP message, replacing any headers with the same name.
    Overwrite,
    /// Replaces existing headers of the same name with the authorization service's header. Does nothing if the HTTP
    /// message has no such header.
    OverwriteIfExists,
}

/// The headers that an authorization service adds to an HTTP message, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderMutations(Vec<(String, Vec<u8>, AppendAction)>);

impl HeaderMutations {
    /// Adds a header to the list of header changes, unless it is a framing or hop-by-hop header, or its value is
    /// invalid.
    pub(super) fn push(&mut self, name: String, value: Vec<u8>, action: AppendAction) {
        if may_be_copied(&name) && http::HeaderValue::from_bytes(&value).is_ok() {
            self.0.push((name, value, action));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn has_cookies(&self) -> bool {
        self.contains("set-cookie")
    }

    /// Also keeps a cache in front from giving the service's cookies to other users.
    #[inline]
    pub(crate) fn apply_to_response(&self, response: &mut Head) {
        if !self.has_cookies() {
            return self.apply(response);
        }
        SHARED_CACHE_HEADERS.iter().for_each(|name| response.remove_named(name.as_bytes()));
        response.add("Cache-Control", &[b"private"]);
        // The last cookie of a name wins, and the target's are newer: it may just have ended the session.
        let newer: Vec<_> = response.get_all_named(b"set-cookie").map(<[u8]>::to_vec).collect();
        response.remove_named(b"set-cookie");
        self.apply(response);
        newer.iter().for_each(|cookie| response.add("Set-Cookie", &[cookie]));
    }

    /// Adds the cookies to a response of the proxy, because the service may no longer accept the client's old ones.
    pub(crate) fn add_cookies(&self, header_lines: &mut Vec<u8>) {
        for (name, value, _) in self.0.iter().filter(|(name, ..)| name.eq_ignore_ascii_case("set-cookie")) {
            write_line(name.as_bytes(), value, header_lines);
        }
        write_line(b"Cache-Control", b"private", header_lines);
    }

    pub(super) fn apply(&self, head: &mut Head) {
        for (name, value, action) in &self.0 {
            head.protect(name.as_bytes());
            let exists = || head.iter().any(|header| header.name.eq_ignore_ascii_case(name.as_bytes()));
            let (should_add, replaces) = match action {
                AppendAction::Append => (true, false),
                AppendAction::AddIfAbsent => (!exists(), false),
                AppendAction::Overwrite => (true, true),
                AppendAction::OverwriteIfExists => (exists(), true),
            };
            if should_add && replaces {
                head.retain(|header| !header.name.eq_ignore_ascii_case(name.as_bytes()));
            }
            if should_add {
                head.add(name, &[value]);
            }
        }
    }

    /// Serializes the headers from an authorization service as header lines, for a response that has no other headers.
    pub(super) fn to_header_lines(&self) -> Vec<u8> {
        let pieces = self.0.iter().flat_map(|(name, value, _)| [name.as_bytes(), b": ", value, b"\r\n"]);
        pieces.collect::<Vec<_>>().concat()
    }

    /// Whether the list of header changes has a header with this name, ignoring case.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _, _)| key.eq_ignore_ascii_case(name))
    }
}

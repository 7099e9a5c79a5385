//! Appends decoded headers to a head, and validates them as HTTP/2 and HTTP/3 require (RFC 9113 §8.2).
//!
//! The headers are stored as HTTP/1.1 lines, because most requests are forwarded in HTTP/1.1. The lines are not parsed
//! again, and no value can inject a second header. Pure.

use super::{
    HEADER_COUNT_MAX, Head, KnownHeader, MalformedHead, Span, header_kind, header_lines::write_line, span,
};
use crate::ascii::has_control_character;

impl Head {
    /// Returns the size in bytes of the HTTP message head (start line and headers) as HTTP/1.1 text.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    #[inline]
    pub(super) fn push_bytes(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        span(start, self.bytes.len())
    }

    pub(super) fn append_header(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        if self.slots.len() == HEADER_COUNT_MAX {
            return Err(MalformedHead::TooManyHeaders);
        }
        self.append_header_unbounded(name, value)
    }

    /// Validates and appends a header, ignoring the limit on the number of headers.
    pub(super) fn append_header_unbounded(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        let kind = header_kind(name);
        if !is_valid_header(kind, value) {
            return Err(MalformedHead::Syntax);
        }
        self.push_line(kind, name, &[value]);
        if kind != KnownHeader::Other {
            self.framing.record(kind, value);
        }
        Ok(())
    }
}

/// Whether two authorities are equivalent, ignoring case and the scheme's default port (RFC 3986 §6.2).
pub(super) fn is_same_authority(one: &[u8], other: &[u8], scheme: Option<&str>) -> bool {
    let default: &[u8] = if scheme == Some("https") { b"443" } else { b"80" };
    let host = |text: &[u8]| {
        let colon = memchr::memrchr(b':', text).filter(|colon| !text[*colon..].contains(&b']'));
        let port = colon.map(|colon| &text[colon + 1..]);
        let is_default_port = port.is_some_and(|port| port.is_empty() || port == default);
        if is_default_port { colon.unwrap_or(text.len()) } else { text.len() }
    };
    one[..host(one)].eq_ignore_ascii_case(&other[..host(other)])
}

/// Whether a header is allowed in HTTP/2. Connection-specific headers are malformed (RFC 9113 §8.2.2), and so are
/// values that contain a control character (§8.2.1). The caller has trimmed the value.
#[inline]
pub(super) fn is_valid_header(kind: KnownHeader, value: &[u8]) -> bool {
    !kind.is_connection_specific()
        && !has_control_character(value)
        && (kind != KnownHeader::Te || value.eq_ignore_ascii_case(b"trailers"))
}

/// Writes a trailer as an HTTP/1.1 header line if it may be forwarded.
pub(super) fn write_trailer(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    let kind = header_kind(name);
    if kind.is_allowed_in_trailers() && is_valid_header(kind, value) {
        write_line(name, value, out);
    }
}

//! Writes and parses headers as HTTP/1.1 lines. Pure.

use std::borrow::Cow;

use super::{KnownHeader, header_kind};

/// A header with a constant value, for [`Head::add_line`](super::Head::add_line).
#[derive(Debug, PartialEq, Eq)]
pub struct HeaderLine {
    pub(super) text: Box<str>,
    pub(super) name_bytes: usize,
    pub(super) kind: KnownHeader,
}

impl HeaderLine {
    /// The caller has validated the name and the value.
    pub fn new(name: &str, value: &str) -> HeaderLine {
        let text = format!("{name}: {value}\r\n").into();
        HeaderLine { text, name_bytes: name.len(), kind: header_kind(name.as_bytes()) }
    }

    #[inline]
    pub fn name(&self) -> &[u8] {
        &self.text.as_bytes()[..self.name_bytes]
    }
}

/// Appends a header as `name: value` and CRLF.
#[inline]
pub fn write_line(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    for part in [name, b": ", value, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

/// Parses a buffer of HTTP/1.1 header lines into name and value pairs.
#[inline]
pub fn parse_lines(lines: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    lines.split(|byte| *byte == b'\n').filter_map(|line| {
        let colon = memchr::memchr(b':', line)?;
        Some((&line[..colon], line[colon + 1..].trim_ascii()))
    })
}

/// Returns a header name in lower case, as HTTP/2 and HTTP/3 require. A name that fits into `scratch` needs no allocation.
pub(crate) fn lowercase_name<'a>(name: &[u8], scratch: &'a mut [u8; 64]) -> Cow<'a, [u8]> {
    match scratch.get_mut(..name.len()) {
        Some(lower) => {
            lower.copy_from_slice(name);
            lower.make_ascii_lowercase();
            Cow::Borrowed(lower)
        }
        None => Cow::Owned(name.to_ascii_lowercase()),
    }
}

//! Fields as the lines of HTTP/1.1. Pure.

use std::borrow::Cow;

/// Appends a field.
pub(crate) fn write_line(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    for part in [name, b": ", value, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

/// The names and values of fields that were written as lines.
pub(crate) fn parse_lines(lines: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    lines.split(|byte| *byte == b'\n').filter_map(|line| {
        let colon = memchr::memchr(b':', line)?;
        Some((&line[..colon], line[colon + 1..].trim_ascii()))
    })
}

/// The name of a field in lower case, as HTTP/2 and HTTP/3 have it. `room`: names that fit in need no memory of their own.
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

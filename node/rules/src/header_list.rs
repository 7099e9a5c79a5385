//! Headers whose value is a list (RFC 9110 §5.6.1), such as `Vary`. Pure.

use flotilla_http::head::{Head, protected::is_same_variable, tokens};

/// Returns the elements of a comma-separated header, across all its lines. A comma inside a quoted string is not a
/// separator.
pub fn list<'a>(head: &'a Head, name: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    head.get_all_named(name).flat_map(split_list)
}

pub fn split_list(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    split_unquoted(line, b',')
}

/// Splits a header value at each `separator` that is not inside a quoted string. Empty parts are skipped.
pub fn split_unquoted(line: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = move |byte: &u8| {
        match (*byte, std::mem::take(&mut is_escaped)) {
            (b'"', false) => is_quoted = !is_quoted,
            (b'\\', false) => is_escaped = is_quoted,
            (_, _) => {}
        }
        *byte == separator && !is_quoted
    };
    line.split(is_separator).map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

/// Whether the `Vary` header of a response lists the request header `name`.
pub fn varies_on(response: &Head, name: &[u8]) -> bool {
    list(response, b"vary").any(|listed| is_same_variable(listed, name))
}

/// Extends the `Vary` of a response, and leaves it in one line. Before version 1.23, nginx caches by the last line only.
pub fn add_vary(response: &mut Head, names: &[u8]) {
    let mut line = Vec::new();
    for name in response.get_all_named(b"vary").flat_map(tokens) {
        line.extend_from_slice(name);
        line.extend_from_slice(b", ");
    }
    response.remove_named(b"vary");
    response.add("Vary", &[line.as_slice(), names]);
}

//! Fuzz target for the `Range` header, which the cache and the file server evaluate.

use std::sync::LazyLock;

use flotilla_http::head::Head;
use regex::Regex;

use super::Choices;
use crate::cache::conditional::Conditions;

/// A single range of RFC 9110 §14.1.2.
static GRAMMAR: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^(?i-u:bytes)=\s*([0-9]*)-([0-9]*)\s*$").expect("a valid pattern"));

/// Checks that a response has exactly the bytes that were asked for, and that its head describes them. The first byte
/// of the input selects the length of the body, and the rest is the header's value.
pub fn http_range(data: &[u8]) {
    let mut choices = Choices(data);
    let length = choices.pick(&[0, 1, 2, 100, 1 << 32, (1 << 53) + 1]);
    let (mut request, mut response) = (Head::default(), Head::default());
    let sent = [b"GET / HTTP/1.1\r\nhost: a\r\nrange: ", choices.0, b"\r\n\r\n"].concat();
    if choices.0.contains(&b'\n') || !matches!(request.parse_request(&sent, usize::MAX), Ok(Some(_))) {
        return;
    }
    response.parse_response(b"HTTP/1.1 200 OK\r\n\r\n", usize::MAX).expect("a valid head");
    response.set_content_length(length);
    let range = Conditions::of(&request).select(&response, Some(length)).apply(&mut response);
    let content_range = response.get_all_named(b"content-range").next().map(String::from_utf8_lossy);
    let seen = (response.status(), content_range.unwrap_or_default().into_owned());
    let (expected, bytes) = match reference(choices.0, length) {
        None => ((200, String::new()), 0..length),
        Some((first, end)) if first >= end => ((416, format!("bytes */{length}")), 0..0),
        Some((first, end)) => ((206, format!("bytes {first}-{}/{length}", end - 1)), first..end),
    };
    assert_eq!(seen, expected);
    assert_eq!(range.start..range.end.min(length), bytes);
    assert_eq!(response.framing().content_length, Some(bytes.end - bytes.start));
}

/// Returns the first byte and the end of the range; `None` if the header is to be ignored.
fn reference(header: &[u8], length: u64) -> Option<(u64, u64)> {
    let (_, numbers) = GRAMMAR.captures(std::str::from_utf8(header).ok()?.trim_ascii_start())?.extract();
    let append = |number: u64, digit: u8| number.saturating_mul(10).saturating_add(u64::from(digit - b'0'));
    match numbers.map(|digits| (!digits.is_empty()).then(|| digits.bytes().fold(0, append))) {
        [None, None] => None,
        [None, Some(suffix)] => (length > 0).then(|| (length - suffix.min(length), length)),
        [Some(first), None] => Some((first, length)),
        [Some(first), Some(last)] => {
            (first <= last).then(|| (first, if last < length { last + 1 } else { length }))
        }
    }
}

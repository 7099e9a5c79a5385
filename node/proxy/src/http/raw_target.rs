//! Request targets that contain an unencoded `"`, `<` or `>`, as old clients send them.
//!
//! HTTP/1.1 and HTTP/2 accept them. HTTP/3 heads pass through the types of the `http` crate, which rejects them. Such a
//! target is therefore replaced with a placeholder, and the real one is carried in a header whose name is random and
//! secret. Pure.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue};
use ring::rand::{SecureRandom, SystemRandom};

/// The prefix of every placeholder target. It contains a control character, which no client sends in a target.
const PLACEHOLDER_PREFIX: &str = "/\u{80}";

/// The name of the header that carries the real target.
static HEADER_NAME: LazyLock<HeaderName> = LazyLock::new(|| {
    let mut random = [0; 16];
    SystemRandom::new().fill(&mut random).expect("the system RNG is available");
    let name = format!("target-{:032x}", u128::from_be_bytes(random));
    HeaderName::from_bytes(name.as_bytes()).expect("letters, digits and `-` form a valid header name")
});

pub(super) fn header_name() -> &'static HeaderName {
    &HEADER_NAME
}

/// Whether the `http` crate rejects this target because of a character that HTTP/1.1 accepts.
pub(super) fn needs_placeholder(target: &[u8]) -> bool {
    let is_disallowed = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`');
    target.len() >= PLACEHOLDER_PREFIX.len()
        && target[0] == b'/'
        && target.iter().any(is_disallowed)
        && !target.iter().any(u8::is_ascii_control)
        && std::str::from_utf8(target).is_ok()
}

/// Returns a placeholder target of `length` bytes.
pub(super) fn placeholder(length: usize) -> String {
    format!("{PLACEHOLDER_PREFIX}{}", "x".repeat(length.saturating_sub(PLACEHOLDER_PREFIX.len())))
}

/// The header value that carries a target that the `http` crate rejects; `None` for other targets.
pub(super) fn header_value(target: &[u8]) -> Option<HeaderValue> {
    if needs_placeholder(target) { HeaderValue::from_bytes(target).ok() } else { None }
}

/// Returns the request target as the client sent it, and whether it came from the header. Returns `None` for a
/// placeholder without that header.
pub(super) fn original_target<'a>(target: &'a str, headers: &'a HeaderMap) -> Option<(&'a str, bool)> {
    if !target.starts_with(PLACEHOLDER_PREFIX) {
        return Some((target, false));
    }
    let real = headers.get(&*HEADER_NAME)?.as_bytes();
    Some((std::str::from_utf8(real).ok()?, true))
}

#[cfg(test)]
mod tests {
    use http::uri::PathAndQuery;

    use super::*;

    #[test]
    fn a_placeholder_parses_where_the_real_target_does_not() {
        for target in ["/?q=<b>", "/?\"", "/a<b", "/?q={\"a\":1}", "/é?a=>"] {
            assert!(
                needs_placeholder(target.as_bytes()) && PathAndQuery::try_from(target).is_err(),
                "{target}"
            );
            let substitute = placeholder(target.len());
            assert_eq!(substitute.len(), target.len());
            assert!(PathAndQuery::try_from(substitute.as_str()).is_ok());
            let mut headers = HeaderMap::new();
            assert_eq!(original_target(&substitute, &headers), None);
            headers.insert(header_name(), header_value(target.as_bytes()).unwrap());
            assert_eq!(original_target(&substitute, &headers), Some((target, true)));
        }
        for target in ["/", "/?a=1", "*", "", "a?<b>", "/?<\n>"] {
            assert!(!needs_placeholder(target.as_bytes()), "{target:?}");
        }
        assert_eq!(original_target("/x", &HeaderMap::new()), Some(("/x", false)));
    }
}

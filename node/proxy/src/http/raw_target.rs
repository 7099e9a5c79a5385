//! Targets with `"`, `<` or `>` in them, which old programs send as they are.
//!
//! HTTP/1.1 and HTTP/2 take them. The heads of HTTP/3 come in types of the `http` crate, which has no room for them. So
//! another target stands in for such a one, and the real one travels in a field whose name nobody outside can know. Pure.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue};
use ring::rand::{SecureRandom, SystemRandom};

/// How every stand-in begins: with a control character, which nobody sends in a target.
const PLACEHOLDER_PREFIX: &str = "/\u{80}";

/// The name of the field with the real target.
static HEADER_NAME: LazyLock<HeaderName> = LazyLock::new(|| {
    let mut random = [0; 16];
    SystemRandom::new().fill(&mut random).expect("the system has random bytes");
    let name = format!("target-{:032x}", u128::from_be_bytes(random));
    HeaderName::from_bytes(name.as_bytes()).expect("letters and digits are a name")
});

pub(super) fn header_name() -> &'static HeaderName {
    &HEADER_NAME
}

/// Whether the crate refuses this target for a character that HTTP/1.1 takes.
pub(super) fn needs_placeholder(target: &[u8]) -> bool {
    let is_disallowed = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`');
    target.len() >= PLACEHOLDER_PREFIX.len()
        && target[0] == b'/'
        && target.iter().any(is_disallowed)
        && !target.iter().any(u8::is_ascii_control)
        && std::str::from_utf8(target).is_ok()
}

/// What stands in for a refused target of this length, in bytes.
pub(super) fn placeholder(length: usize) -> String {
    format!("{PLACEHOLDER_PREFIX}{}", "x".repeat(length.saturating_sub(PLACEHOLDER_PREFIX.len())))
}

/// The value of the field for a target that the crate refuses; `None` for others.
pub(super) fn header_value(target: &[u8]) -> Option<HeaderValue> {
    if needs_placeholder(target) { HeaderValue::from_bytes(target).ok() } else { None }
}

/// The target of a request as its client has sent it, and whether it was in the field. `None`: a stand-in came without it.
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

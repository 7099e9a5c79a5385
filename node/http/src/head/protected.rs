//! Keeps the client from forging or removing request headers that the proxy sets. Performs no I/O.
//!
//! CGI, WSGI and PHP read `X_User` and `X-User` as the same variable (RFC 3875 §4.1.18), and some of them treat all
//! punctuation as equivalent. This module calls such names aliases. Some servers also merge trailers into the headers.
//! Code that sets, removes or verifies a header therefore marks its name as protected, which removes its aliases and
//! any trailers of that name. Other headers with underscores are forwarded unchanged.

use super::{
    Head, HeaderSlot, KnownHeader, Span,
    header_lines::{parse_lines, write_line},
    retain_slots, slice,
};

/// Header names that a client may never spoof through an alternative spelling (such as `_` for `-`) or a trailer, in
/// addition to those that begin with `X-Forwarded-`.
const ALWAYS_PROTECTED: [&[u8]; 7] = [
    b"client-cert",
    b"client-cert-chain",
    b"x-real-ip",
    b"x-request-id",
    b"content-length",
    b"transfer-encoding",
    b"proxy-authorization",
];

/// The header names that a client must not send in request trailers, so that it cannot forge headers that the proxy
/// sets.
#[derive(Default)]
pub struct ProtectedNames(Vec<Box<[u8]>>);

#[derive(Clone, Copy)]
pub(super) struct ProtectedName {
    name: Span,
    /// Whether the client's headers of this name were removed, so that any that exist are the proxy's.
    is_replaced: bool,
}

impl Head {
    /// Removes the headers listed in `Connection` (RFC 9110 §7.6.1). The list refers to the message as received, so
    /// this must run before the proxy adds a header. A second call has no effect.
    ///
    /// Each [`KnownHeader`] that the next hop depends on, such as `Host` and `Content-Length`, is kept.
    #[inline]
    pub fn remove_connection_options(&mut self) {
        if std::mem::take(&mut self.framing.options.lists_headers) {
            self.remove_listed_headers();
        }
    }

    #[cold]
    fn remove_listed_headers(&mut self) {
        let options: Vec<Vec<u8>> = self.tokens(KnownHeader::Connection).map(<[u8]>::to_vec).collect();
        self.retain(|header| {
            !matches!(header.kind, KnownHeader::Other | KnownHeader::Date | KnownHeader::Expect)
                || !options.iter().any(|option| option.eq_ignore_ascii_case(header.name))
        });
    }

    /// Removes alternative spellings, such as `X_Forwarded_For`, of the headers that a client may never spoof.
    #[inline]
    pub fn remove_reserved_aliases(&mut self) {
        let is_candidate = |slot: &HeaderSlot| {
            let first = self.bytes.get(slot.name.start as usize);
            slot.kind == KnownHeader::Other && may_be_reserved_alias(first, slot.name.len())
        };
        if self.slots.iter().any(is_candidate) {
            self.remove_candidate_aliases();
        }
    }

    /// Removes request headers whose names are alternative spellings of a protected header that clients must not spoof,
    /// such as `X_Forwarded_For` for `X-Forwarded-For`.
    #[inline(never)]
    fn remove_candidate_aliases(&mut self) {
        let Head { bytes, slots, .. } = self;
        retain_slots(slots, |slot| {
            slot.kind != KnownHeader::Other || !is_reserved_alias(slice(bytes, slot.name))
        });
    }

    /// Protects a request header from spoofing: removes its aliases (such as `X_User` for `X-User`), and bans its name
    /// from the trailers. Aliases that are themselves protected are kept. A response is not changed.
    pub fn protect(&mut self, name: &[u8]) {
        self.add_protected(name);
    }

    fn add_protected(&mut self, name: &[u8]) -> Option<&mut ProtectedName> {
        let may_have_alias = self.may_have(name);
        let Head { bytes, slots, protected, status: 0, .. } = self else { return None };
        let find = |name: &[u8]| {
            protected.iter().position(|known| slice(bytes, known.name).eq_ignore_ascii_case(name))
        };
        let is_alias = |other: &[u8]| {
            is_same_variable(other, name) && !other.eq_ignore_ascii_case(name) && find(other).is_none()
        };
        if may_have_alias {
            retain_slots(slots, |slot| {
                slot.name.len() != name.len()
                    || slot.kind != KnownHeader::Other
                    || !is_alias(slice(bytes, slot.name))
            });
        }
        if let Some(index) = find(name) {
            return self.protected.get_mut(index);
        }
        let name = self.push_bytes(name);
        self.protected.push(ProtectedName { name, is_replaced: false });
        self.protected.last_mut()
    }

    /// Removes all headers with this name. In a request, also removes aliases (such as `X_User` for `X-User`) and
    /// prevents the name from being forwarded in the trailers.
    #[inline]
    pub fn remove(&mut self, name: &[u8]) {
        self.remove_named(name);
        if let Some(protected) = self.add_protected(name) {
            protected.is_replaced = true;
        }
    }

    /// Like [`Head::remove`], for all headers that [match a pattern](matches_pattern), except framing and hop-by-hop ones.
    /// A request keeps the headers with which the proxy has replaced the client's.
    pub fn remove_matching(&mut self, pattern: &[u8]) {
        let Head { bytes, slots, protected, status, .. } = self;
        retain_slots(slots, |slot| {
            let name = slice(bytes, slot.name);
            !(matches_pattern(pattern, name) && slot.kind.is_editable(name))
                || *status == 0 && !matches!(slot.kind, KnownHeader::Other | KnownHeader::Date)
                || protected
                    .iter()
                    .any(|it| it.is_replaced && slice(bytes, it.name).eq_ignore_ascii_case(name))
        });
        self.protect(pattern);
    }

    /// Prevents the client from forging any request header that the proxy has set or removed since the copy `before`
    /// was taken. Removes the alternative spellings of those headers (such as `X_User` for `X-User`), and blocks their
    /// names in the trailers. Intended for callers that replace all headers at once.
    pub fn protect_changes(&mut self, before: &Head) {
        let names = self.iter().chain(before.iter()).map(|header| header.name);
        let changed = names.filter(|name| self.get_all_named(name).ne(before.get_all_named(name)));
        let changed: Vec<Vec<u8>> = changed.map(<[u8]>::to_vec).collect();
        // All are recorded first, so that none of them is removed as an alias of another.
        for name in &changed {
            let name = self.push_bytes(name);
            self.protected.push(ProtectedName { name, is_replaced: false });
        }
        changed.iter().for_each(|name| self.protect(name));
    }

    /// Whether more than one header has this name or an alternative spelling of it, such as `X_User` for `X-User`.
    #[inline]
    pub fn is_repeated(&self, name: &[u8]) -> bool {
        self.iter().filter(|header| is_same_variable(header.name, name)).nth(1).is_some()
    }

    #[inline]
    pub fn protected_names(&self) -> ProtectedNames {
        ProtectedNames(self.protected.iter().map(|it| self.slice(it.name).into()).collect())
    }
}

impl ProtectedNames {
    /// Removes credentials, trace context and the headers that a client may not spoof from request trailers, which are
    /// given as HTTP/1.1 header lines (RFC 9110 §6.5.1).
    pub(crate) fn remove_from(&self, trailers: &mut Vec<u8>) {
        let is_protected = |name: &[u8]| {
            let fixed = ALWAYS_PROTECTED.into_iter().chain([&b"authorization"[..], b"traceparent"]);
            let mut all = fixed.chain(self.0.iter().map(|name| &**name));
            is_reserved_alias(name) || all.any(|protected| matches_pattern(protected, name))
        };
        if parse_lines(trailers).any(|(name, _)| is_protected(name)) {
            let lines = std::mem::take(trailers);
            for (name, value) in parse_lines(&lines).filter(|(name, _)| !is_protected(name)) {
                write_line(name, value, trailers);
            }
        }
    }
}

/// Whether a header name that is not a [`KnownHeader`] is an alternative spelling, such as `X_Forwarded_For`, of a
/// header that is always protected from spoofing by clients.
#[inline]
fn is_reserved_alias(name: &[u8]) -> bool {
    let is_alias =
        |reserved: &&[u8]| is_same_variable(name, reserved) && !name.eq_ignore_ascii_case(reserved);
    may_be_reserved_alias(name.first(), name.len())
        && (name.get(..12).is_some_and(|start| is_same_variable(start, b"x-forwarded-"))
            || ALWAYS_PROTECTED.iter().any(is_alias))
}

/// Whether a header name, judging only by its first letter and length, could be an alternative spelling (such as
/// `X_Real_IP`) of a header that clients must not spoof. This fast check runs for every request header, and rules out
/// nearly all.
#[inline]
fn may_be_reserved_alias(first: Option<&u8>, length: usize) -> bool {
    matches!(
        (first.map(|first| first | 0x20), length),
        (Some(b'x'), 9 | 12..) | (Some(b'c'), 11 | 14 | 17) | (Some(b't'), 17) | (Some(b'p'), 19)
    )
}

/// Whether a header name or an alias of it matches `pattern`, in which one `*` may stand for any text.
pub fn matches_pattern(pattern: &[u8], name: &[u8]) -> bool {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return is_same_variable(pattern, name);
    };
    let (start, end) = (&pattern[..star], &pattern[star + 1..]);
    name.len() >= start.len() + end.len()
        && is_same_variable(&name[..start.len()], start)
        && is_same_variable(&name[name.len() - end.len()..], end)
}

/// Whether two header names are equal if case is ignored and all punctuation counts as the same character, as with
/// `X-User` and `x_user`.
pub fn is_same_variable(one: &[u8], other: &[u8]) -> bool {
    let fold = |byte: &u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'_' };
    one.len() == other.len() && one.iter().map(fold).eq(other.iter().map(fold))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a test HTTP request with the headers `names`, applies `change` to it, and returns the names of the
    /// remaining headers.
    fn check(names: &str, change: impl FnOnce(&mut Head)) -> String {
        let lines: String = names.split(' ').map(|name| format!("{name}: 1\r\n")).collect();
        let mut head = Head::default();
        head.parse_request(format!("GET / HTTP/1.1\r\n{lines}\r\n").as_bytes(), 4096).unwrap();
        change(&mut head);
        head.iter().map(|header| String::from_utf8_lossy(header.name)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_aliases_of_reserved_headers_are_removed_from_every_request() {
        let aliases = "X_Forwarded_For x-forwarded_host X.Real.IP x_request_id Content_Length \
                       Transfer_Encoding Proxy_Authorization";
        assert_eq!(check(aliases, Head::remove_reserved_aliases), "");
        let others = "X-Forwarded-For X-Request-Id Content-Length api_key X_User x_forwardedness";
        assert_eq!(check(others, Head::remove_reserved_aliases), others);
    }

    #[test]
    fn a_protected_header_loses_its_aliases() {
        let names = "X-User X_User x.user X-Users";
        assert_eq!(check(names, |head| head.protect(b"x-user")), "X-User X-Users");
        assert_eq!(check(names, |head| head.remove(b"x_user")), "X-Users");
        assert_eq!(check("Content-Length", |head| head.remove(b"content_length")), "Content-Length");
        let set_both = |head: &mut Head| {
            for name in ["x-user", "x_user"] {
                head.remove(name.as_bytes());
                head.add(name, &[b"ann"]);
            }
        };
        assert_eq!(check(names, set_both), "X-Users x-user x_user");
    }

    #[test]
    fn a_pattern_removes_headers_with_their_aliases_and_trailers() {
        let names = "X-Internal-User x_internal_id X-Internal X-Other-Id Content-Length";
        assert_eq!(
            check(names, |head| head.remove_matching(b"x-internal-*")),
            "X-Internal X-Other-Id Content-Length"
        );
        assert_eq!(
            check(names, |head| head.remove_matching(b"x-*-id")),
            "X-Internal-User X-Internal Content-Length"
        );
        assert_eq!(check(names, |head| head.remove_matching(b"*")), "Content-Length");
        let (mut head, mut trailers) = (Head::default(), b"X-Internal-User: a\r\nchecksum: 7\r\n".to_vec());
        head.remove_matching(b"x-internal-*");
        head.protected_names().remove_from(&mut trailers);
        assert_eq!(trailers, b"checksum: 7\r\n");
    }

    #[test]
    fn a_pattern_keeps_a_header_only_if_no_value_of_the_client_can_be_left() {
        let steps: [fn(&mut Head); 3] =
            [|head| head.remove(b"x-user"), |head| head.protect(b"x-user"), |head| head.remove(b"x_user")];
        for order in (0..27).map(|number| [number % 3, number / 3 % 3, number / 9]) {
            let kept = check("X-User X_User X-Other", |head| {
                order.iter().for_each(|step| steps[*step](head));
                head.add("X-Forwarded-For", &[b"::1"]);
                head.add("x-user", &[b"ann"]);
                head.remove_matching(b"x-*");
            });
            let expected = if order.contains(&0) { "X-Forwarded-For x-user" } else { "X-Forwarded-For" };
            assert_eq!(kept, expected, "{order:?}");
        }
    }

    #[test]
    fn protected_names_are_removed_from_trailers() {
        let mut head = Head::default();
        head.remove(b"x-user");
        let mut trailers =
            b"X_User: a\r\nchecksum: 7\r\nAuthorization: b\r\nx_forwarded_for: c\r\nx-request-id: d\r\n"
                .to_vec();
        head.protected_names().remove_from(&mut trailers);
        assert_eq!(trailers, b"checksum: 7\r\n");
    }
}

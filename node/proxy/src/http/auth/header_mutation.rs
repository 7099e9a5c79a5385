//! Headers that an authorization service or a login adds to a message, and how they combine with existing headers of the same name.

use flotilla_http::head::{
    Head,
    header_lines::{parse_lines, write_line},
    protected::matches_pattern,
    tokens,
};
use flotilla_oidc::RenewedCookies;
use flotilla_rules::headers::may_be_copied;

/// `Cache-Control`, and the response headers that take precedence over it in some shared caches.
const CACHE_HEADERS: [&[u8]; 4] =
    [b"cache-control", b"cdn-cache-control", b"surrogate-control", b"x-accel-expires"];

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
#[derive(Default)]
pub(crate) struct HeaderMutations {
    headers: Vec<(String, Vec<u8>, AppendAction)>,
    /// The cookies of the OpenID Connect sessions that were refreshed during the request; usually none.
    pub(crate) sessions: Vec<RenewedCookies>,
}

impl HeaderMutations {
    /// Adds a header to the list of header changes, unless it is a framing or hop-by-hop header, or its value is
    /// invalid.
    pub(super) fn push(&mut self, name: String, value: Vec<u8>, action: AppendAction) {
        if may_be_copied(&name) && http::HeaderValue::from_bytes(&value).is_ok() {
            self.headers.push((name, value, action));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.headers.clear();
        self.sessions.clear();
    }

    pub(crate) fn has_cookies(&self) -> bool {
        !self.sessions.is_empty() || self.contains("set-cookie")
    }

    /// Also keeps a cache in front from giving the cookies to other users.
    #[inline]
    pub(crate) fn apply_to_response(&self, response: &mut Head) {
        if !(self.headers.is_empty() && self.sessions.is_empty()) {
            self.change_response(response);
        }
    }

    #[cold]
    fn change_response(&self, response: &mut Head) {
        if !self.has_cookies() {
            return self.apply(response);
        }
        // The last cookie of a name wins, and the target's are newer: it may just have ended the session.
        let mut newer = Vec::new();
        if self.service_cookies().all(|(_, action)| action == AppendAction::Append) {
            newer.extend(response.get_all_named(b"set-cookie").map(<[u8]>::to_vec));
            response.remove_named(b"set-cookie");
        }
        self.apply(response);
        for cookie in newer.iter().map(Vec::as_slice).chain(self.session_cookies()) {
            response.add("Set-Cookie", &[cookie]);
        }
        self.make_private(response);
    }

    /// Keeps shared caches from storing a response.
    pub(crate) fn make_private(&self, response: &mut Head) {
        let control = self.cache_control(response.iter().map(|header| (header.name, header.value)));
        CACHE_HEADERS.iter().for_each(|name| response.remove_named(name));
        response.add("Cache-Control", &[&control]);
    }

    /// Adds the cookies to a response of the proxy, because the client's old ones may no longer be accepted.
    pub(crate) fn add_cookies(&self, header_lines: &mut Vec<u8>) {
        let own = std::mem::take(header_lines);
        for cookie in self.service_cookies().map(|(cookie, _)| cookie).chain(self.session_cookies()) {
            write_line(b"Set-Cookie", cookie, header_lines);
        }
        parse_lines(&own)
            .filter(|(name, _)| !CACHE_HEADERS.iter().any(|other| name.eq_ignore_ascii_case(other)))
            .for_each(|(name, value)| write_line(name, value, header_lines));
        write_line(b"Cache-Control", &self.cache_control(parse_lines(&own)), header_lines);
    }

    /// Puts the cookies that earlier checks have set into the request for the next one, as a browser would.
    pub(super) fn update_cookies(&self, subrequest: &mut Head) {
        for (cookie, _) in self.service_cookies() {
            let pair = cookie.split(|byte| *byte == b';').next().unwrap_or_default();
            let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii();
            let others = subrequest.all_cookies().filter(|(other, _)| *other != name);
            let pairs = others.map(|(name, value)| [name, b"=", value].concat());
            let pairs: Vec<_> = pairs.chain((pair.len() > name.len() + 1).then(|| pair.to_vec())).collect();
            subrequest.remove_named(b"cookie");
            subrequest.add("Cookie", &[&pairs.join(&b"; "[..])]);
        }
    }

    fn service_cookies(&self) -> impl Iterator<Item = (&[u8], AppendAction)> {
        let cookies = self.headers.iter().filter(|(name, ..)| name.eq_ignore_ascii_case("set-cookie"));
        cookies.map(|(_, value, action)| (value.as_slice(), *action))
    }

    fn session_cookies(&self) -> impl Iterator<Item = &[u8]> {
        self.sessions.iter().flat_map(RenewedCookies::values).map(String::as_bytes)
    }

    /// Returns the `Cache-Control` for a response with these headers that is meant for one user.
    fn cache_control<'a>(&self, headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<u8> {
        if !self.sessions.is_empty() {
            return b"no-store".to_vec();
        }
        let own = headers.filter(|(name, _)| name.eq_ignore_ascii_case(b"cache-control"));
        let kept = own.flat_map(|(_, value)| tokens(value)).filter(|directive| {
            ![&b"public"[..], b"private", b"s-maxage*"].iter().any(|scope| matches_pattern(scope, directive))
        });
        std::iter::once(&b"private"[..]).chain(kept).collect::<Vec<_>>().join(&b", "[..])
    }

    pub(super) fn apply(&self, head: &mut Head) {
        for (name, value, action) in &self.headers {
            head.protect(name.as_bytes());
            let exists = || head.iter().any(|header| header.name.eq_ignore_ascii_case(name.as_bytes()));
            match action {
                AppendAction::AddIfAbsent if exists() => continue,
                AppendAction::OverwriteIfExists if !exists() => continue,
                AppendAction::Append | AppendAction::AddIfAbsent => {}
                AppendAction::Overwrite | AppendAction::OverwriteIfExists => head.remove(name.as_bytes()),
            }
            head.add(name, &[value]);
            // Many servers read only one such line (RFC 6265 §5.4).
            if name.eq_ignore_ascii_case("cookie") {
                let joined = head.get_all_named(b"cookie").collect::<Vec<_>>().join(&b"; "[..]);
                head.remove_named(b"cookie");
                head.add(name, &[&joined]);
            }
        }
    }

    /// Serializes the headers from an authorization service as header lines, for a response that has no other headers.
    pub(super) fn to_header_lines(&self) -> Vec<u8> {
        let pieces =
            self.headers.iter().flat_map(|(name, value, _)| [name.as_bytes(), b": ", value, b"\r\n"]);
        pieces.collect::<Vec<_>>().concat()
    }

    /// Whether the list of header changes has a header with this name, ignoring case.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.headers.iter().any(|(key, _, _)| key.eq_ignore_ascii_case(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_cookies_are_one_line() {
        let (mut mutations, mut request) = (HeaderMutations::default(), Head::default());
        request.add("Cookie", &[b"a=1"]);
        mutations.push("cookie".to_owned(), b"b=2".to_vec(), AppendAction::Append);
        mutations.apply(&mut request);
        assert_eq!(Vec::from_iter(request.get_all_named(b"cookie")), [b"a=1; b=2"]);
    }

    #[test]
    fn no_response_with_a_cookie_of_a_service_is_public() {
        let own = "Set-Cookie: a=1\r\nCache-Control: Public, s-maxage=9, max-age=5\r\nCDN-Cache-Control: max-age=9\r\n";
        let (cookie, control) = ("Set-Cookie: a=2\r\n", "Cache-Control: private, max-age=5\r\n");
        for (action, kept) in [(AppendAction::Append, "Set-Cookie: a=1\r\n"), (AppendAction::Overwrite, "")] {
            let (mut mutations, mut response) = (HeaderMutations::default(), Head::default());
            mutations.push("Set-Cookie".to_owned(), b"a=2".to_vec(), action);
            response.parse_response(format!("HTTP/1.1 200 OK\r\n{own}\r\n").as_bytes(), 8192).unwrap();
            mutations.apply_to_response(&mut response);
            let (mut forwarded, mut local) = (Vec::new(), own.as_bytes().to_vec());
            response.write_headers(&mut forwarded);
            mutations.add_cookies(&mut local);
            assert_eq!(String::from_utf8_lossy(&forwarded), format!("{cookie}{kept}{control}"));
            assert_eq!(String::from_utf8_lossy(&local), format!("{cookie}Set-Cookie: a=1\r\n{control}"));
        }
    }
}

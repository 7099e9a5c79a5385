//! What a request over HTTP shows of where it comes from, apart from the connection.
//!
//! A browser on the node's machine runs as a user who may do everything, and other websites can make it send requests. So a
//! request without a token counts as that user's only if no website but the dashboard can have caused it: other sites show in
//! `Origin` and `Sec-Fetch-Site`, a site whose name was bound to the node's address shows in `Host`, and a form cannot send JSON.

use std::net::IpAddr;

use http::{HeaderMap, header};

/// Left by programs that pass requests on for others.
const PASSED_ON: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// PURE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source<'a> {
    /// What `Authorization: Bearer` has. No other website knows it.
    Token(&'a str),
    /// Whoever has the other end of the connection.
    Direct,
    /// The sender may have been made to send the request, or it was passed on: the connection identifies nobody.
    Indirect,
    /// Another website.
    OtherSite,
}

pub(super) fn source(headers: &HeaderMap) -> Source<'_> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    if let Some(said) = text("authorization") {
        let token = said.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        return Source::Token(token.map_or("", |(_, token)| token.trim()));
    }
    let host = text("host").unwrap_or_default();
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, named)| named == host);
    let is_other = text("origin").is_some_and(|origin| !is_own(origin));
    if is_other || text("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none")) {
        return Source::OtherSite;
    }
    if PASSED_ON.iter().any(|name| headers.contains_key(*name)) || !is_bound_by_nobody(host) {
        return Source::Indirect;
    }
    Source::Direct
}

/// Whether no stranger can have given this name to the address of the node. Addresses are names of nobody, and names without
/// a dot belong to the machine or its network.
fn is_bound_by_nobody(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    let ip = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    ip.parse::<IpAddr>().is_ok() || !name.contains('.')
}

pub(super) fn is_json(headers: &HeaderMap) -> bool {
    let said = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    said.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let read = |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        lines.iter().map(read).collect()
    }

    #[test]
    fn only_what_no_other_website_can_have_caused_is_direct() {
        use Source::{Direct, Indirect, OtherSite, Token};
        let at_home = ("host", "127.0.0.1:7401");
        for (lines, expected) in [
            (&[at_home][..], Direct),
            (&[], Direct),
            (&[("host", "[::1]:7401")], Direct),
            (&[("host", "localhost:7401"), ("origin", "http://localhost:7401")], Direct),
            (&[at_home, ("sec-fetch-site", "same-origin")], Direct),
            (&[at_home, ("sec-fetch-site", "none")], Direct),
            // A page elsewhere, one at another port of this machine, and one without a name.
            (&[at_home, ("origin", "https://evil.example")], OtherSite),
            (&[at_home, ("origin", "http://127.0.0.1:8080")], OtherSite),
            (&[at_home, ("origin", "null")], OtherSite),
            (&[at_home, ("sec-fetch-site", "cross-site")], OtherSite),
            (&[at_home, ("sec-fetch-site", "same-site")], OtherSite),
            // A name that was bound to this address, which is of the same origin then.
            (&[("host", "evil.example:7401"), ("origin", "http://evil.example:7401")], Indirect),
            (&[("host", "evil.example")], Indirect),
            (&[("host", "127.0.0.1.evil.example")], Indirect),
            (&[at_home, ("x-forwarded-for", "192.0.2.1")], Indirect),
            // Whoever knows a token means it.
            (&[("host", "fleet.example"), ("authorization", "bearer abc")], Token("abc")),
            (&[at_home, ("authorization", "Basic abc")], Token("")),
        ] {
            assert_eq!(source(&headers(lines)), expected, "{lines:?}");
        }
    }

    #[test]
    fn forms_do_not_pass_for_json() {
        for (kind, expected) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("text/plain", false),
            ("text/plain; application/json", false),
            ("", false),
        ] {
            assert_eq!(is_json(&headers(&[("content-type", kind)])), expected, "{kind}");
        }
        assert!(!is_json(&headers(&[])));
    }
}

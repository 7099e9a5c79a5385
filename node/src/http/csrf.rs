//! What a request over HTTP shows of where it comes from, apart from the connection.
//!
//! A browser on the node's machine runs as a user who may do everything, and other websites can make it send requests. So a
//! request without a token counts as that user's only if no website but the dashboard can have caused it: other sites show in
//! `Origin` and `Sec-Fetch-Site`, a site whose name was bound to the node's address shows in `Host`, and a form cannot send JSON.

use std::net::IpAddr;

use http::{HeaderMap, header};

/// Left by programs that pass requests on for others.
const FORWARDING_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// PURE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestSource<'a> {
    /// What `Authorization: Bearer` has. No other website knows it.
    Token(&'a str),
    /// Whoever has the other end of the connection.
    Direct,
    /// The sender may have been made to send the request, or it was passed on: the connection identifies nobody.
    Indirect,
    /// Another website.
    CrossOrigin,
}

pub(super) fn classify(headers: &HeaderMap) -> RequestSource<'_> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    if let Some(authorization) = text("authorization") {
        let token = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        return RequestSource::Token(token.map_or("", |(_, token)| token.trim()));
    }
    let host = text("host").unwrap_or_default();
    let is_same_origin =
        |origin: &str| origin.split_once("://").is_some_and(|(_, authority)| authority == host);
    let is_cross_origin = text("origin").is_some_and(|origin| !is_same_origin(origin));
    if is_cross_origin || text("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none")) {
        return RequestSource::CrossOrigin;
    }
    if FORWARDING_HEADERS.iter().any(|name| headers.contains_key(*name)) || !is_safe_from_dns_rebinding(host)
    {
        return RequestSource::Indirect;
    }
    RequestSource::Direct
}

/// Whether no stranger can have given this name to the address of the node. Addresses are names of nobody, and names without
/// a dot belong to the machine or its network.
fn is_safe_from_dns_rebinding(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    let ip = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    ip.parse::<IpAddr>().is_ok() || !name.contains('.')
}

pub(super) fn is_json(headers: &HeaderMap) -> bool {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    content_type
        .split(';')
        .next()
        .is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case("application/json"))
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
    fn only_requests_that_other_sites_cannot_forge_are_direct() {
        use RequestSource::{CrossOrigin, Direct, Indirect, Token};
        let loopback = ("host", "127.0.0.1:7401");
        for (lines, expected) in [
            (&[loopback][..], Direct),
            (&[], Direct),
            (&[("host", "[::1]:7401")], Direct),
            (&[("host", "localhost:7401"), ("origin", "http://localhost:7401")], Direct),
            (&[loopback, ("sec-fetch-site", "same-origin")], Direct),
            (&[loopback, ("sec-fetch-site", "none")], Direct),
            // A page elsewhere, one at another port of this machine, and one without a name.
            (&[loopback, ("origin", "https://evil.example")], CrossOrigin),
            (&[loopback, ("origin", "http://127.0.0.1:8080")], CrossOrigin),
            (&[loopback, ("origin", "null")], CrossOrigin),
            (&[loopback, ("sec-fetch-site", "cross-site")], CrossOrigin),
            (&[loopback, ("sec-fetch-site", "same-site")], CrossOrigin),
            // A name that was bound to this address, which is of the same origin then.
            (&[("host", "evil.example:7401"), ("origin", "http://evil.example:7401")], Indirect),
            (&[("host", "evil.example")], Indirect),
            (&[("host", "127.0.0.1.evil.example")], Indirect),
            (&[loopback, ("x-forwarded-for", "192.0.2.1")], Indirect),
            // Whoever knows a token means it.
            (&[("host", "fleet.example"), ("authorization", "bearer abc")], Token("abc")),
            (&[loopback, ("authorization", "Basic abc")], Token("")),
        ] {
            assert_eq!(classify(&headers(lines)), expected, "{lines:?}");
        }
    }

    #[test]
    fn form_content_types_are_not_accepted_as_json() {
        for (media_type, expected) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("text/plain", false),
            ("text/plain; application/json", false),
            ("", false),
        ] {
            assert_eq!(is_json(&headers(&[("content-type", media_type)])), expected, "{media_type}");
        }
        assert!(!is_json(&headers(&[])));
    }
}

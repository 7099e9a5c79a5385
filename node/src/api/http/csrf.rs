//! Classifies HTTP API requests by their headers, to prevent CSRF and DNS rebinding.
//!
//! A request without a token is attributed to the local OS user who sent it, and that user may have full permissions.
//! But any website can make a browser on the node's machine send such requests. They are therefore attributed to the
//! user only if no site other than the dashboard can have triggered them. `Origin` and `Sec-Fetch-Site` reveal
//! cross-origin requests, `Host` reveals DNS rebinding, and a JSON body rules out an HTML form.
//!
//! Browsers also attach session cookies to cross-site requests, so a session is accepted only from the dashboard's
//! configured origin.

use std::net::IpAddr;

use http::{HeaderMap, Method, header};

/// Headers that proxies add when they forward a request.
const FORWARDING_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// The classification of an HTTP API request by its headers, for authentication and CSRF protection: it has a bearer
/// token, or is direct, possibly proxied, or cross-origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestSource<'a> {
    /// The HTTP API request has this bearer token in its `Authorization` header. It cannot be a forged cross-site
    /// request, because other websites do not know the token.
    Token(&'a str),
    /// The HTTP API request came directly from its sender: no proxy forwarded it, and it is not cross-site. The peer of
    /// the connection can therefore be treated as the caller.
    Direct,
    /// The HTTP API request was forwarded by a proxy, or may be a cross-site request that uses DNS rebinding. The local
    /// OS user who owns the client's socket may therefore not be the real caller, so the request must not be
    /// authenticated as that user.
    Indirect,
    /// The HTTP request is cross-origin: a page on another website triggered it.
    CrossOrigin,
}

/// Classifies an HTTP API request for authentication and CSRF protection: it has a bearer token, or is direct, possibly
/// proxied, or cross-origin. `external_origin` is the dashboard's origin behind a proxy, if configured.
pub(super) fn classify<'a>(headers: &'a HeaderMap, external_origin: Option<&str>) -> RequestSource<'a> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    if let Some(authorization) = text("authorization") {
        let token = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        return RequestSource::Token(token.map_or("", |(_, token)| token.trim()));
    }
    let host = text("host").unwrap_or_default();
    let is_same_origin =
        |origin: &str| origin.split_once("://").is_some_and(|(_, authority)| authority == host);
    let other_origin = text("origin").filter(|origin| !is_same_origin(origin));
    if other_origin.is_some() && other_origin != external_origin || is_from_other_site(headers) {
        return RequestSource::CrossOrigin;
    }
    // The external origin differs from `Host` if a proxy has rewritten that header.
    let is_forwarded =
        other_origin.is_some() || FORWARDING_HEADERS.iter().any(|name| headers.contains_key(*name));
    if is_forwarded || !is_safe_from_dns_rebinding(host) {
        return RequestSource::Indirect;
    }
    RequestSource::Direct
}

/// Whether an HTTP API request may be authenticated by its session cookie. As CSRF protection, the request must come
/// from a page of the dashboard's `origin`. The cookie's `SameSite` attribute is not enough, because browsers also send
/// the cookie from sibling domains and other ports.
pub(super) fn may_use_session(method: &Method, headers: &HeaderMap, origin: &str) -> bool {
    // Browsers omit `Origin` only from GET and HEAD requests, whose responses other origins cannot read.
    headers.get(header::ORIGIN).map_or(method.is_safe(), |value| value == origin)
        && !is_from_other_site(headers)
}

/// Whether the browser reports in `Sec-Fetch-Site` that a page of another origin has triggered a request.
fn is_from_other_site(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

/// Whether a host name is safe from DNS rebinding, in which an attacker points a name at the node's address. That holds
/// for IP literals, and for names without a dot, which belong to the machine or its local network.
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
            // Another site, another port on this machine, and an opaque origin.
            (&[loopback, ("origin", "https://evil.example")], CrossOrigin),
            (&[loopback, ("origin", "http://127.0.0.1:8080")], CrossOrigin),
            (&[loopback, ("origin", "null")], CrossOrigin),
            (&[loopback, ("sec-fetch-site", "cross-site")], CrossOrigin),
            (&[loopback, ("sec-fetch-site", "same-site")], CrossOrigin),
            // DNS rebinding: the request appears to be same-origin.
            (&[("host", "evil.example:7401"), ("origin", "http://evil.example:7401")], Indirect),
            (&[("host", "evil.example")], Indirect),
            (&[("host", "127.0.0.1.evil.example")], Indirect),
            (&[loopback, ("x-forwarded-for", "192.0.2.1")], Indirect),
            // A request with a token is not forged.
            (&[("host", "fleet.example"), ("authorization", "bearer abc")], Token("abc")),
            (&[loopback, ("authorization", "Basic abc")], Token("")),
        ] {
            assert_eq!(classify(&headers(lines), None), expected, "{lines:?}");
        }
    }

    #[test]
    fn the_external_origin_is_accepted_behind_a_proxy_but_never_gets_the_rights_of_that_proxy() {
        let (host, external) = (("host", "127.0.0.1:7401"), Some("https://fleet.example"));
        for (origin, expected) in [
            ("https://fleet.example", RequestSource::Indirect),
            ("http://fleet.example", RequestSource::CrossOrigin),
            ("http://127.0.0.1:7401", RequestSource::Direct),
        ] {
            assert_eq!(classify(&headers(&[host, ("origin", origin)]), external), expected, "{origin}");
        }
    }

    #[test]
    fn a_session_is_accepted_only_from_the_external_origin() {
        let own = ("origin", "https://fleet.example");
        for (method, lines, expected) in [
            (Method::GET, &[][..], true),
            (Method::GET, &[("sec-fetch-site", "none")], true),
            (Method::GET, &[("sec-fetch-site", "same-site")], false),
            (Method::GET, &[("origin", "https://wiki.fleet.example")], false),
            (Method::POST, &[own, ("sec-fetch-site", "same-origin")], true),
            (Method::DELETE, &[own], true),
            (Method::DELETE, &[], false),
            (Method::POST, &[own, ("sec-fetch-site", "cross-site")], false),
            (Method::POST, &[("origin", "null")], false),
            (Method::POST, &[("origin", "https://fleet.example:8443")], false),
            (Method::POST, &[("origin", "http://fleet.example"), ("host", "fleet.example")], false),
            (Method::POST, &[("origin", "https://a.example"), ("x-forwarded-host", "a.example")], false),
        ] {
            assert_eq!(may_use_session(&method, &headers(lines), own.1), expected, "{method} {lines:?}");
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

//! Recognizes HTTP API requests that another site has triggered (CSRF).
//!
//! Browsers attach session cookies to cross-site requests, so a session is accepted only from the dashboard's configured
//! origin. `Origin` and `Sec-Fetch-Site` reveal cross-origin requests, and a JSON body rules out an HTML form.

use http::{HeaderMap, Method, header};

/// Whether a page of another origin has triggered a request. `external_origin` is the dashboard's origin behind a proxy,
/// if configured.
pub(super) fn is_cross_origin(headers: &HeaderMap, external_origin: Option<&str>) -> bool {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let is_own = |origin: &str| {
        Some(origin) == external_origin
            || origin.split_once("://").is_some_and(|(_, host)| Some(host) == text("host"))
    };
    !text("origin").is_none_or(is_own) || is_from_other_site(headers)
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
    fn a_request_is_cross_origin_unless_it_comes_from_its_host_or_the_external_origin() {
        for (line, expected) in [
            (("accept", "*/*"), false),
            (("origin", "http://127.0.0.1:7401"), false),
            (("origin", "https://fleet.example"), false),
            (("sec-fetch-site", "same-origin"), false),
            (("sec-fetch-site", "none"), false),
            (("origin", "http://fleet.example"), true),
            (("origin", "http://127.0.0.1:8080"), true),
            (("origin", "null"), true),
            (("sec-fetch-site", "cross-site"), true),
            (("sec-fetch-site", "same-site"), true),
        ] {
            let headers = headers(&[("host", "127.0.0.1:7401"), line]);
            assert_eq!(is_cross_origin(&headers, Some("https://fleet.example")), expected, "{line:?}");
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

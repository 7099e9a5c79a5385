//! Invalidates the cached responses that a request with an unsafe method, such as POST, may have changed (RFC 9111
//! §4.4).

use flotilla_http::head::Head;
use flotilla_rules::{headers, path};

use crate::cache::{AppCache, UrlPattern, key};

/// After a successful request with an unsafe method such as POST, invalidates the cached responses for its URL, whose
/// cache key is `key`, and for the URLs on the same host that its response refers to. The URLs in `response` must be
/// those that the client receives.
pub(super) fn after_unsafe_request(app: &AppCache, key: &[u8], request: &Head, response: &Head) {
    if !matches!(response.status(), 200..400) {
        return;
    }
    app.invalidate(key);
    let Some((host, base)) = key::split_key(key, app.id) else { return };
    let (Ok(host), Ok(base)) = (std::str::from_utf8(host), std::str::from_utf8(base)) else { return };
    let is_own =
        |other: &String| other == host || other.eq_ignore_ascii_case(key::host_of(headers::host_of(request)));
    let locations = response.get_all_named(b"location").chain(response.get_all_named(b"content-location"));
    // The target of WebDAV's COPY and MOVE (RFC 4918 §10.3).
    let locations = locations.chain(request.get_all_named(b"destination"));
    for url in locations.filter_map(|url| resolve(base, std::str::from_utf8(url).ok()?)) {
        if url.host.as_ref().is_none_or(is_own) {
            let ([path, query], mut key) = (url.path_and_query(), Vec::new());
            key::write_key(app.id, host, [&path::normalize(path), query], &mut key);
            app.invalidate(&key);
        }
    }
}

/// Resolves a URI reference against `base`, the path and query of the request (RFC 3986 §5.2). Dot segments are kept.
/// Returns `None` if the result is not an HTTP URL.
fn resolve(base: &str, reference: &str) -> Option<UrlPattern> {
    let path = base.split('?').next()?;
    let prefix = match reference.as_bytes() {
        [b'/', b'/', ..] => "http:",
        [b'/', ..] => "",
        [] | [b'#', ..] => base,
        [b'?', ..] => path,
        _ if reference.split(['/', '?', '#']).next()?.contains(':') => "",
        _ => &path[..=path.rfind('/')?],
    };
    UrlPattern::parse(&[prefix, reference].concat())
}

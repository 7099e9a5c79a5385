//! Fuzz target for path normalisation: no path bypasses a route or escapes a prefix, however the upstream interprets it.

use std::{path::Component, sync::LazyLock};

use flotilla_http::head::Head;
use flotilla_rules::{
    model::{PathMatch, RouteSettings},
    path::{self, OriginalPath},
    rewrite::Rewrite,
    route::{PathConsumers, PathForm, RouteRequest, Router, SafePath},
};
use http::Method;

use crate::file_server::FilePath;

/// The router for request path fuzzing. Its only route sends `/admin` to a separate pool.
static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let path = Some(PathMatch::Prefix("/admin".to_owned()));
    let route =
        RouteSettings { paths: Vec::from_iter(path), ..RouteSettings::hosts("admin", ["a"], "admin") };
    let pools = ["default", "admin"].map(str::to_owned);
    Router::compile(&[route], &pools, PathForm::Normalized).expect("a valid route")
});

/// Fuzz target that checks the normalization of a request target, and compares the forwarded path with models of how
/// real HTTP servers parse it.
pub fn http_path(data: &[u8]) {
    let mut head = Head::default();
    let text = [b"GET /", data, b" HTTP/1.1\r\nHost: a\r\n\r\n"].concat();
    if head.parse_request(&text, 64 * 1024) != Ok(Some(text.len())) {
        return;
    }
    let (sent, query) = (head.path().to_owned(), head.query().to_owned());
    let normalized = path::normalize(&sent).into_owned();
    assert_eq!(path::normalize(&normalized), normalized, "normalisation is idempotent");
    assert!(normalized.starts_with('/') && !normalized.contains("//") && !normalized.contains('?'));
    assert!(normalized.bytes().all(|byte| byte.is_ascii_graphic()));
    let decoded_segments = |path: &str| path.split('/').map(|segment| decode(segment.as_bytes())).collect();
    let expected = resolve(decoded_segments(&sent), Slashes::Merged);
    let mut actual: Vec<Vec<u8>> = decoded_segments(&normalized);
    actual.retain(|segment| !segment.is_empty());
    assert_eq!(actual, expected, "{sent} keeps its meaning");
    if let Some(readings) = path::interpretations(&sent) {
        let readings: Vec<String> = readings.collect();
        assert_eq!(readings[0], normalized);
        assert!(!path::is_plain(&sent) || readings == [sent.as_str()]);
    }

    for path in [&sent, &normalized].into_iter().filter_map(|path| FilePath::parse(path)) {
        let names = path.relative.components().filter_map(|part| match part {
            Component::Normal(name) => Some(name.as_encoded_bytes().to_vec()),
            Component::CurDir => None,
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => {
                panic!("{sent} leaves the root")
            }
        });
        assert_eq!(Vec::from_iter(names), expected, "{sent} names the file that the routes have seen");
    }

    let request =
        RouteRequest { path: &normalized, method: &Method::GET, ..RouteRequest::from_server_name("a") }
            .with_sent_path(&sent);
    let route = ROUTER.route(&request).expect("there is a default pool");
    let Ok((route, safe_path)) = ROUTER.check_ambiguity(&request, &sent, route, PathConsumers::Routes) else {
        return;
    };
    if route.index.is_some() {
        return;
    }
    let forwarded = if safe_path == SafePath::AsSent { &sent } else { &normalized };
    for segments in server_interpretations(forwarded) {
        assert!(segments.first().is_none_or(|first| first != b"admin"), "{sent} bypasses the route");
    }

    let (strip_prefix, add_prefix) = (Some("/v1".to_owned()), Some("/app".to_owned()));
    let rewrite =
        Rewrite::compile(&flotilla_spec::Rewrite { strip_prefix, add_prefix, ..Default::default() })
            .expect("valid");
    head.set_path_before_query(&normalized);
    let mut original =
        (*forwarded != normalized).then(|| Box::new(OriginalPath { sent: sent.clone(), normalized }));
    if rewrite.apply_normalized(&mut head, &mut original).is_ok() {
        assert_eq!(head.query(), query);
        for segments in
            server_interpretations(original.as_ref().map_or(head.path(), |original| &original.sent))
        {
            assert!(segments.first().is_some_and(|first| first == b"app"), "{sent} escapes the prefix");
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Slashes {
    Merged,
    Kept,
}

/// Returns the segments of a request path as several kinds of HTTP servers would parse them. Shares no code with the
/// proxy's own path normalization.
fn server_interpretations(path: &str) -> [Vec<Vec<u8>>; 5] {
    let split = |path: &[u8], separators: &[u8]| -> Vec<Vec<u8>> {
        path.split(|byte| separators.contains(byte)).skip(1).map(<[u8]>::to_vec).collect()
    };
    let decoded = decode(path.as_bytes());
    let without_parameters: Vec<&str> =
        path.split('/').filter_map(|segment| segment.split(';').next()).collect();
    let url_segments = split(path.as_bytes(), b"/\\").iter().map(|segment| decode(segment)).collect();
    [
        // nginx, IIS, Tomcat, a URL parser, and a framework that resolves nothing.
        resolve(split(&decoded, b"/"), Slashes::Merged),
        resolve(split(&decoded, b"/\\"), Slashes::Merged),
        resolve(split(&decode(without_parameters.join("/").as_bytes()), b"/"), Slashes::Merged),
        resolve(url_segments, Slashes::Kept),
        split(&decoded, b"/"),
    ]
}

fn resolve(segments: Vec<Vec<u8>>, slashes: Slashes) -> Vec<Vec<u8>> {
    let mut resolved = Vec::new();
    for segment in segments {
        match &segment[..] {
            b".." => drop(resolved.pop()),
            b"." => {}
            b"" if slashes == Slashes::Merged => {}
            _ => resolved.push(segment),
        }
    }
    resolved
}

fn decode(mut text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::new();
    while let Some((&first, rest)) = text.split_first() {
        let digits = rest.get(..2).filter(|digits| first == b'%' && digits.iter().all(u8::is_ascii_hexdigit));
        let escape = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        decoded.push(escape.unwrap_or(first));
        text = if escape.is_some() { &rest[2..] } else { rest };
    }
    decoded
}

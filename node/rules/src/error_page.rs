//! Custom error pages. They replace the proxy's default error bodies and, if configured, the error responses of endpoints.

use bytes::Bytes;
use flotilla_http::head::Head;
use flotilla_spec::ErrorPage;

use crate::{
    challenge::challenge_of,
    direct_response::LocalResponse,
    error::ProxyError,
    headers::{is_forwardable_header, is_grpc},
    rewrite,
};

/// Headers that describe the response body, in addition to all that start with `content-`.
const BODY_HEADERS: [&[u8]; 7] = [
    b"accept-ranges",
    b"digest",
    b"etag",
    b"last-modified",
    b"repr-digest",
    b"server-timing",
    b"want-digest",
];

/// Checks that the content type of a custom error page is a valid header value.
pub fn validate(page: &ErrorPage) -> Result<(), String> {
    rewrite::validate_header("Content-Type", &page.media_type)
        .map(drop)
        .map_err(|error| format!("error page: {error}"))
}

/// Returns the custom error page for a response that the proxy generates. A route's direct response or an auth
/// service's response keeps its own body, if it has one.
pub fn for_proxy_error(pages: &[ErrorPage], error: &ProxyError, request: &Head) -> Option<LocalResponse> {
    if pages.is_empty() || is_grpc(request) || matches!(error, ProxyError::Closed(_)) {
        return None;
    }
    let (status, headers) = match error {
        ProxyError::LocalResponse(local_response) => match challenge_of(local_response) {
            Some(challenge) => (local_response.status, challenge.to_vec()),
            None if local_response.body.is_empty() => {
                let lines = local_response.header_lines.split_inclusive(|byte| *byte == b'\n');
                let kept =
                    lines.filter(|line| !line.split(|byte| *byte == b':').next().is_some_and(is_body_header));
                (local_response.status, kept.flatten().copied().collect())
            }
            None => return None,
        },
        error => {
            let retry_after = error.retry_after().map(|seconds| format!("Retry-After: {seconds}\r\n"));
            (error.status_and_body().0, retry_after.unwrap_or_default().into_bytes())
        }
    };
    pages.iter().find(|page| matches_status(page, status)).map(|page| build_response(page, status, headers))
}

/// Returns the custom error page that replaces an upstream response, if one is configured for its status.
#[inline]
pub fn for_upstream_response<'a>(
    pages: &'a [ErrorPage],
    request: &Head,
    response: &Head,
) -> Option<&'a ErrorPage> {
    let status = response.status();
    let page = pages.iter().find(|page| page.targets && matches_status(page, status))?;
    // Browsers do not display a challenge, and discarding its body could close the connection that carries the login.
    (!is_grpc(request) && !is_grpc(response) && !super::connection_auth::is_challenge(response))
        .then_some(page)
}

/// Returns `page` with the status and the headers of an upstream response, except those that describe its body.
pub fn replace(page: &ErrorPage, response: &Head) -> LocalResponse {
    let kept = response
        .iter()
        .filter(|header| is_forwardable_header(response, header.name) && !is_body_header(header.name));
    let headers =
        kept.flat_map(|header| [header.name, b": ", header.value, b"\r\n"]).collect::<Vec<_>>().concat();
    build_response(page, response.status(), headers)
}

pub fn is_body_header(name: &[u8]) -> bool {
    name.get(..8).is_some_and(|prefix| prefix.eq_ignore_ascii_case(b"content-"))
        || BODY_HEADERS.iter().any(|body_header| name.eq_ignore_ascii_case(body_header))
}

fn matches_status(page: &ErrorPage, status: u16) -> bool {
    status >= 400 && page.status.iter().any(|(from, to)| (*from..=*to).contains(&status))
}

fn build_response(page: &ErrorPage, status: u16, mut header_lines: Vec<u8>) -> LocalResponse {
    for part in ["Content-Type: ", &page.media_type, "\r\n"] {
        header_lines.extend_from_slice(part.as_bytes());
    }
    LocalResponse { status, header_lines, body: Bytes::copy_from_slice(page.body.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(text: &str) -> Head {
        let mut head = Head::default();
        let text = format!("{}\r\n\r\n", text.replace('\n', "\r\n"));
        let read = match text.starts_with("HTTP") {
            true => head.parse_response(text.as_bytes(), usize::MAX),
            false => head.parse_request(text.as_bytes(), usize::MAX),
        };
        assert_eq!(read, Ok(Some(text.len())));
        head
    }

    fn page(from: u16, to: u16, of_endpoints: bool, body: &str) -> ErrorPage {
        let content_type = "text/html".to_owned();
        let (status, body) = (vec![(from, to)], body.into());
        ErrorPage { status, media_type: content_type, body, targets: of_endpoints, file: None }
    }

    #[test]
    fn the_first_matching_page_replaces_the_default_error_body() {
        let pages = [page(503, 503, false, "soon"), page(400, 599, false, "sorry")];
        let request = head("GET / HTTP/1.1\nHost: a");
        let body = |error: &ProxyError| {
            for_proxy_error(&pages, error, &request).map(|local_response| local_response.body)
        };
        assert_eq!(body(&ProxyError::ConcurrencyLimited), Some("soon".into()));
        assert_eq!(body(&ProxyError::NoRoute), Some("sorry".into()));
        let busy = for_proxy_error(&pages, &ProxyError::ConcurrencyLimited, &request).unwrap();
        assert_eq!(busy.header_lines, b"Retry-After: 1\r\nContent-Type: text/html\r\n");
        let direct = |status, body: &'static str| {
            ProxyError::from_response(LocalResponse { status, header_lines: Vec::new(), body: body.into() })
        };
        assert_eq!(body(&direct(503, "")), Some("soon".into()));
        assert_eq!(body(&direct(503, "maintenance")), None, "a route's own body is kept");
        assert_eq!(body(&direct(302, "")), None);
        let header_lines = b"content-type: application/json\r\nX-A: 1\r\nETag: \"1\"\r\n".to_vec();
        let denial =
            ProxyError::from_response(LocalResponse { status: 401, header_lines, body: Bytes::new() });
        let replaced = for_proxy_error(&pages, &denial, &request).unwrap();
        assert_eq!(replaced.header_lines, b"X-A: 1\r\nContent-Type: text/html\r\n");
        let grpc = head("POST /a.B/C HTTP/1.1\nHost: a\nContent-Type: application/grpc+proto");
        assert!(for_proxy_error(&pages, &ProxyError::ConcurrencyLimited, &grpc).is_none());
    }

    #[test]
    fn replacing_an_upstream_error_keeps_headers_unrelated_to_the_body() {
        let pages = [page(500, 599, false, "own"), page(500, 599, true, "sorry")];
        let request = head("GET / HTTP/1.1\nHost: a");
        let response = head(
            "HTTP/1.1 503 X\nContent-Length: 9\nContent-Type: text/x\nContent-Encoding: br\nETag: \"1\"\nConnection: x-a\n\
             X-A: 1\nSet-Cookie: a=b\nRetry-After: 7",
        );
        let local_response = replace(for_upstream_response(&pages, &request, &response).unwrap(), &response);
        assert_eq!((local_response.status, &local_response.body[..]), (503, &b"sorry"[..]));
        let headers = String::from_utf8(local_response.header_lines).unwrap();
        assert_eq!(headers, "Set-Cookie: a=b\r\nRetry-After: 7\r\nContent-Type: text/html\r\n");
        assert!(for_upstream_response(&pages, &request, &head("HTTP/1.1 404 X")).is_none());
        assert!(
            for_upstream_response(&pages, &request, &head("HTTP/1.1 503 X\nContent-Type: application/grpc"))
                .is_none()
        );
    }
}

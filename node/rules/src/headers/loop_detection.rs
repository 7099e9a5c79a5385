//! Hop limits and loop detection.
//!
//! `Max-Forwards` limits how many more proxies a request may pass (RFC 9110 §7.6.2), so that a client can inspect each
//! hop. `CDN-Loop` lists the proxies already passed (RFC 8586), so that a forwarding loop can be stopped.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_http::head::{Head, HeaderField, KnownHeader, tokens};

use super::super::direct_response::LocalResponse;

const MAX_FORWARDS: &str = "Max-Forwards";

/// The name of the header (`CDN-Loop`) that lists the proxies a request has passed through, for loop detection. `Via`
/// would work too, but an upstream nginx disables compression for requests that carry `Via`.
const CDN_LOOP: &str = "CDN-Loop";
/// This proxy's identifier in `CDN-Loop`. It is the same for all clusters, because a loop may pass through any of them.
const CDN_ID: &[u8] = b"flotilla";
/// Number of times that a request must already have passed through Flotilla to count as being in a forwarding loop. No
/// real deployment chains that many proxies.
const HOPS_MAX: usize = 10;

/// Whether the request is in a forwarding loop: its `CDN-Loop` header shows that it has already passed through Flotilla
/// `HOPS_MAX` times, as happens if an upstream target points back to its own app. If not, adds this hop to `CDN-Loop`.
#[inline]
pub fn is_loop(request: &mut Head) -> bool {
    let lines = request.iter().filter(|header| header.name.eq_ignore_ascii_case(CDN_LOOP.as_bytes()));
    let own_hops = lines.flat_map(|line| tokens(line.value)).filter(|name| name.eq_ignore_ascii_case(CDN_ID));
    if own_hops.count() >= HOPS_MAX {
        return true;
    }
    request.add(CDN_LOOP, &[CDN_ID]);
    false
}

/// Decrements the `Max-Forwards` header, which applies only to OPTIONS and TRACE. If it is already zero, the request
/// must not be forwarded, and the proxy's own response is returned.
#[inline]
pub fn decrement_max_forwards(request: &mut Head) -> Option<Arc<LocalResponse>> {
    if matches!(request.method(), b"OPTIONS" | b"TRACE") { count_hop(request) } else { None }
}

#[cold]
fn count_hop(request: &mut Head) -> Option<Arc<LocalResponse>> {
    let is_trace = request.method() == b"TRACE";
    let is_max_forwards =
        |header: &HeaderField<'_>| header.name.eq_ignore_ascii_case(MAX_FORWARDS.as_bytes());
    let value = request.iter().find(is_max_forwards)?.value;
    // A value that is not a number, or is too large, is ignored.
    let left = std::str::from_utf8(value).ok()?.parse::<u64>().ok()?;
    if let Some(left) = left.checked_sub(1) {
        request.retain(|header| !is_max_forwards(&header));
        request.add(MAX_FORWARDS, &[left.to_string().as_bytes()]);
        return None;
    }
    Some(Arc::new(if is_trace { trace_response(request) } else { options_response() }))
}

fn options_response() -> LocalResponse {
    let body = Bytes::from_static(b"response from the proxy: Max-Forwards is 0\n");
    LocalResponse { status: 200, header_lines: b"Content-Type: text/plain\r\n".to_vec(), body }
}

/// Builds the response to TRACE, which echoes the request without cookies, credentials and forwarded headers (RFC
/// 9110 §9.3.8).
fn trace_response(request: &Head) -> LocalResponse {
    let mut echoed = request.clone();
    echoed.retain(|header| {
        let is_secret =
            [&b"cookie"[..], b"authorization"].iter().any(|name| header.name.eq_ignore_ascii_case(name));
        !is_secret && !matches!(header.kind, KnownHeader::ProxyAuthorization | KnownHeader::XForwarded)
    });
    let mut body = Vec::new();
    echoed.write_request_line(&mut body);
    echoed.write_headers(&mut body);
    body.extend_from_slice(b"\r\n");
    LocalResponse { status: 200, header_lines: b"Content-Type: message/http\r\n".to_vec(), body: body.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decremented(text: &str) -> (Head, Option<Arc<LocalResponse>>) {
        let text = format!("{}\r\n\r\n", text.replace('\n', "\r\n"));
        let mut head = Head::default();
        assert_eq!(head.parse_request(text.as_bytes(), 4_096), Ok(Some(text.len())));
        let response = decrement_max_forwards(&mut head);
        (head, response)
    }

    #[test]
    fn max_forwards_is_decremented_and_zero_gets_a_local_response() {
        for (request, left) in [
            ("OPTIONS / HTTP/1.1\nMax-Forwards: 2", Some("1")),
            ("TRACE / HTTP/1.1\nmax-forwards: 1", Some("0")),
            ("OPTIONS * HTTP/1.1\nMax-Forwards: many", Some("many")),
            ("OPTIONS * HTTP/1.1\nMax-Forwards: -1", Some("-1")),
            ("GET / HTTP/1.1\nMax-Forwards: 0", Some("0")),
            ("OPTIONS / HTTP/1.1", None),
        ] {
            let (head, response) = decremented(request);
            assert!(response.is_none(), "{request}");
            let value = head.iter().next().map(|header| String::from_utf8(header.value.to_vec()).unwrap());
            assert_eq!(value.as_deref(), left, "{request}");
        }
        let (_, response) = decremented("OPTIONS / HTTP/1.1\nMax-Forwards: 0");
        assert_eq!(response.unwrap().status, 200);
    }

    #[test]
    fn a_forwarding_loop_is_detected() {
        let request = |text: &str| decremented(&format!("GET / HTTP/1.1\nHost: a{text}")).0;
        let mut from_proxy = request("\nX-Forwarded-For: 192.0.2.1\nCDN-Loop: other; loops=90, Flotilla");
        let passes = std::iter::from_fn(|| (!is_loop(&mut from_proxy)).then_some(()));
        assert_eq!(passes.count(), HOPS_MAX - 1);
    }

    #[test]
    fn trace_echoes_the_request_without_credentials() {
        let request =
            "TRACE /a HTTP/1.1\nHost: a\nCookie: s=1\nAuthorization: Basic x\nMax-Forwards: 0\nVia: 1.1 b";
        let response = decremented(request).1.unwrap();
        assert_eq!(response.body, "TRACE /a HTTP/1.1\r\nHost: a\r\nMax-Forwards: 0\r\nVia: 1.1 b\r\n\r\n");
        assert_eq!(response.header_lines, b"Content-Type: message/http\r\n");
    }
}

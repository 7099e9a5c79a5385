//! Determines which HTTP version a request requires upstream. Pure.

use flotilla_http::head::{Head, KnownHeader};
use flotilla_rules::headers::is_grpc;
use flotilla_spec::UpstreamProtocol;

/// The HTTP version that a request requires; `Auto` if any will do. An upgrade or a CONNECT needs a dedicated HTTP/1.1
/// connection. gRPC uses trailers and full-duplex streaming, which its servers support only over HTTP/2.
pub(super) fn required_protocol(request: &Head, has_body: bool) -> UpstreamProtocol {
    if requests_tunnel(request) {
        UpstreamProtocol::Http1
    } else if has_body && is_grpc(request) {
        UpstreamProtocol::Http2
    } else {
        UpstreamProtocol::Auto
    }
}

pub(super) fn requests_tunnel(request: &Head) -> bool {
    request.get(KnownHeader::Upgrade).is_some() || request.method() == b"CONNECT"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrades_require_http1_and_grpc_requires_http2() {
        use UpstreamProtocol::{Auto, Http1, Http2};
        for (method, headers, has_body, expected) in [
            ("GET", "Connection: upgrade\r\nUpgrade: websocket\r\n", false, Http1),
            ("CONNECT", "", false, Http1),
            ("GET", "", false, Auto),
            ("POST", "Content-Type: application/json\r\n", true, Auto),
            ("POST", "content-type: application/grpc\r\n", true, Http2),
            ("POST", "Content-Type: Application/GRPC+proto\r\n", true, Http2),
            ("POST", "Content-Type: application/grpc; charset=utf-8\r\n", true, Http2),
            ("POST", "Content-Type: application/grpc-web+proto\r\n", true, Auto),
            ("POST", "Content-Type: application/grp\r\n", true, Auto),
            ("GET", "Content-Type: application/grpc\r\n", false, Auto),
        ] {
            let mut head = Head::default();
            let target = if method == "CONNECT" { "a:1" } else { "/" };
            let text = format!("{method} {target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
            assert_eq!(head.parse_request(text.as_bytes(), usize::MAX), Ok(Some(text.len())), "{text}");
            assert_eq!(required_protocol(&head, has_body), expected, "{text}");
        }
    }
}

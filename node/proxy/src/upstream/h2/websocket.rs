//! Proxies WebSockets to HTTP/2-only endpoints (RFC 8441), where each WebSocket uses one stream instead of a whole
//! connection. Performs no I/O.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_http::head::{Head, KnownHeader};

/// The GUID that is appended to `Sec-WebSocket-Key` before hashing (RFC 6455 §1.3).
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const ACCEPT: &str = "sec-websocket-accept";

/// Computes `Sec-WebSocket-Accept` for a client's WebSocket handshake. The proxy must do this for an HTTP/2 upstream,
/// because `Sec-WebSocket-Key` exists only in HTTP/1.1 (RFC 8441 §5). Returns `None` if the request is not a WebSocket
/// handshake.
pub(super) fn accept_key(request: &Head) -> Option<String> {
    let is_websocket =
        request.tokens(KnownHeader::Upgrade).any(|protocol| protocol.eq_ignore_ascii_case(b"websocket"));
    if !is_websocket || request.method() != b"GET" {
        return None;
    }
    let key = request.iter().find(|header| header.name.eq_ignore_ascii_case(b"sec-websocket-key"))?;
    Some(STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.value, WEBSOCKET_GUID].concat())))
}

/// Converts the 2xx response to an extended CONNECT into an HTTP/1.1 `101 Switching Protocols`.
pub(super) fn convert_to_upgrade(response: &mut Head, accept: &str) {
    response.set_status(101);
    response.retain(|header| header.kind != KnownHeader::ContentLength && header.name != ACCEPT.as_bytes());
    response.add(ACCEPT, &[accept.as_bytes()]);
    response.add("Upgrade", &[b"websocket"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept_key_for(headers: &str) -> Option<String> {
        let mut head = Head::default();
        let text = format!("GET /chat HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
        assert_eq!(head.parse_request(text.as_bytes(), 4_096), Ok(Some(text.len())));
        accept_key(&head)
    }

    #[test]
    fn the_accept_key_matches_the_rfc_example() {
        // RFC 6455 §1.3.
        let key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        assert_eq!(
            accept_key_for(&format!("Upgrade: WebSocket\r\n{key}")).unwrap(),
            "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        );
        for other in ["", "Upgrade: websocket\r\n", &format!("Upgrade: chat\r\n{key}")] {
            assert_eq!(accept_key_for(other), None, "{other}");
        }
    }
}

//! WebSockets to endpoints that speak HTTP/2 alone (RFC 8441): one stream takes the place of a connection. Pure.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::http::head::{Head, Tag};

/// What is put behind the key of a client before both are hashed (RFC 6455 §1.3).
const BEHIND_KEY: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const ACCEPT: &str = "sec-websocket-accept";

/// What the client of a WebSocket wants to read in the answer; keys exist only in HTTP/1.1 (RFC 8441 §5). `None`: the
/// request asks for something else.
pub(super) fn proof(request: &Head) -> Option<String> {
    let is_wanted = request.tokens(Tag::Upgrade).any(|protocol| protocol.eq_ignore_ascii_case(b"websocket"));
    if !is_wanted || request.method() != b"GET" {
        return None;
    }
    let key = request.iter().find(|field| field.name.eq_ignore_ascii_case(b"sec-websocket-key"))?;
    Some(STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.value, BEHIND_KEY].concat())))
}

/// Makes the answer that begins a WebSocket on a stream one that begins it on a connection.
pub(super) fn switch(answer: &mut Head, proof: &str) {
    answer.set_status(101);
    answer.retain(|field| field.tag != Tag::ContentLength && field.name != ACCEPT.as_bytes());
    answer.add(ACCEPT, &[proof.as_bytes()]);
    answer.add("Upgrade", &[b"websocket"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(fields: &str) -> Option<String> {
        let mut head = Head::default();
        let text = format!("GET /chat HTTP/1.1\r\nHost: a\r\n{fields}\r\n");
        assert_eq!(head.parse_request(text.as_bytes(), 4_096), Ok(Some(text.len())));
        proof(&head)
    }

    #[test]
    fn the_example_of_the_standard_gets_the_answer_of_the_standard() {
        // RFC 6455 §1.3.
        let key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        assert_eq!(asked(&format!("Upgrade: WebSocket\r\n{key}")).unwrap(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        for other in ["", "Upgrade: websocket\r\n", &format!("Upgrade: chat\r\n{key}")] {
            assert_eq!(asked(other), None, "{other}");
        }
    }
}

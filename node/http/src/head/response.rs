//! Parses the head of an HTTP/1 response. Pure.
//!
//! Responses are parsed more leniently than requests: the upstream is the operator's own server, and every head is
//! re-serialised for the client. Deviations that leave no doubt about the framing are repaired. Conflicting lengths,
//! folded lines, invalid header names, NUL and a bare CR are rejected.

use memchr::memchr;

use super::{
    Head, KnownHeader, MalformedHead, classify, header_kind, parse_content_length,
    scanner::{Scanner, StatusLine},
};

/// Maximum number of headers in a response. More cause a 502.
pub const HEADERS_MAX: usize = 1000;

impl Head {
    /// Parses the response head at the start of `bytes`. Returns its length in bytes, or `None` if it is incomplete.
    #[inline]
    pub fn parse_response(&mut self, bytes: &[u8], max: usize) -> Result<Option<usize>, MalformedHead> {
        self.parse_regular_response(bytes, max).or_else(|_| self.parse_irregular_response(bytes, max))
    }

    #[cold]
    fn parse_irregular_response(&mut self, bytes: &[u8], max: usize) -> Result<Option<usize>, MalformedHead> {
        let mut repaired = bytes.to_vec();
        repair(&mut repaired);
        self.parse_regular_response(&repaired, max)
    }

    /// Lines may end with a bare LF: they are forwarded to the client with CR LF.
    fn parse_regular_response(&mut self, bytes: &[u8], max: usize) -> Result<Option<usize>, MalformedHead> {
        let mut scanner = Scanner::new(bytes);
        let scanned = match scanner.status_line() {
            Ok(line) => scanner.headers(&mut self.slots, HEADERS_MAX).map(|framing| (line, framing)),
            Err(stop) => Err(stop),
        };
        let (StatusLine { status, reason, is_http10 }, framing) = match scanned {
            Ok(scanned) => scanned,
            Err(stop) => {
                let too_large = (bytes.len() >= max).then_some(MalformedHead::HeadTooLarge);
                return classify(stop, bytes).or(too_large).map_or(Ok(None), Err);
            }
        };
        let used = scanner.at;
        if used > max {
            return self.refuse(MalformedHead::HeadTooLarge);
        }
        self.fill(&bytes[..used], framing, is_http10);
        (self.status, self.reason) = (status, reason);
        if self.framing.content_length_count > u8::from(self.framing.content_length.is_some()) {
            self.merge_content_lengths();
        }
        Ok(Some(used))
    }

    /// Replaces a repeated `Content-Length` by a single one if all values are equal (RFC 9110 §8.6).
    #[cold]
    fn merge_content_lengths(&mut self) {
        let common = {
            let values =
                self.get_all(KnownHeader::ContentLength).flat_map(|line| line.split(|&byte| byte == b','));
            let mut lengths = values.map(|value| parse_content_length(value.trim_ascii()));
            lengths.next().flatten().filter(|&first| lengths.all(|length| length == Some(first)))
        };
        let Some(length) = common else { return };
        self.retain(|header| header.kind != KnownHeader::ContentLength);
        self.add("Content-Length", &[length.to_string().as_bytes()]);
        (self.framing.content_length_count, self.framing.content_length) = (1, Some(length));
    }
}

/// Repairs harmless syntax errors in an HTTP response head by overwriting bytes in place, so that no byte offset
/// changes. The head may be incomplete.
fn repair(message: &mut [u8]) {
    let is_empty = |line: &&mut [u8]| matches!(**line, [b'\n'] | [b'\r', b'\n']);
    let mut lines = message.split_inclusive_mut(|&byte| byte == b'\n').skip_while(is_empty);
    if let Some(line) = lines.next() {
        repair_status_line(line);
    }
    for line in lines.take_while(|line| !is_empty(line)) {
        // Headers that the proxy itself acts on are never repaired.
        if let Some(colon) = memchr(b':', line)
            && header_kind(&line[..colon]) == KnownHeader::Other
        {
            blank_control_characters(&mut line[colon..]);
        }
    }
}

fn repair_status_line(line: &mut [u8]) {
    let [b'H', b'T', b'T', b'P', b'/', b'1', b'.', minor, rest @ ..] = line else { return };
    // RFC 9110 §2.5: a higher minor version is read as the highest known one.
    if matches!(minor, b'2'..=b'9') {
        *minor = b'1';
    }
    let spaces = rest.iter().take_while(|&&byte| byte == b' ').count();
    let Some(after_status) = rest.get_mut(spaces + 3..) else { return };
    // IIS appends a substatus, as in `403.1`.
    if after_status.first() == Some(&b'.') {
        let digits = after_status[1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        after_status[..=digits].fill(b' ');
    }
    blank_control_characters(after_status);
}

/// Replaces control characters in an HTTP/1 response's header value or reason phrase with spaces, because HTTP/2 and
/// HTTP/3 clients reject them.
fn blank_control_characters(text: &mut [u8]) {
    for byte in text {
        if byte.is_ascii_control() && !matches!(byte, 0 | b'\t' | b'\r' | b'\n') {
            *byte = b' ';
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a response head and serialises it again. Also checks that its prefixes parse as incomplete.
    fn round_trip(text: &str) -> Result<String, MalformedHead> {
        let (mut head, message) = (Head::default(), format!("{text}\r\n\r\n\x01body"));
        let length = text.len() + 4;
        assert_eq!(head.parse_response(message.as_bytes(), 64 * 1024)?, Some(length));
        let mut out = Vec::new();
        head.write_status_line(&mut out);
        head.write_headers(&mut out);
        for end in 0..length.min(200) {
            assert_eq!(
                head.parse_response(&message.as_bytes()[..end], 64 * 1024),
                Ok(None),
                "{text:?} {end}"
            );
        }
        Ok(String::from_utf8(out).unwrap().trim_end().to_owned())
    }

    #[test]
    fn harmless_deviations_are_repaired() {
        for (text, expected) in [
            ("HTTP/1.2 200 OK", "HTTP/1.1 200 OK"),
            ("HTTP/1.1  200  OK", "HTTP/1.1 200 OK"),
            ("\r\nHTTP/1.1 403.14 a\x01b", "HTTP/1.1 403 a b"),
            ("HTTP/1.1 200 OK\r\nX: a\x1bb\x7f \t", "HTTP/1.1 200 OK\r\nX: a b"),
            (
                "HTTP/1.1 200 OK\r\ncontent-length: 2, 2\r\ncontent-length: 02",
                "HTTP/1.1 200 OK\r\nContent-Length: 2",
            ),
        ] {
            assert_eq!(round_trip(text).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn ambiguous_heads_are_rejected() {
        for header in [
            "X: a\0",
            "X: a\rb",
            "X: a\r\n b",
            "X : a",
            "Content-Length: \x0b1",
            "Transfer-Encoding: chunked\x0c",
        ] {
            assert_eq!(
                round_trip(&format!("HTTP/1.1 200 OK\r\n{header}")),
                Err(MalformedHead::Syntax),
                "{header:?}"
            );
        }
        assert!(Head::default().parse_response(b"SSH-2.0-", 1024).is_err(), "rejected without more input");
    }

    #[test]
    fn the_number_of_headers_is_bounded() {
        let with = |count| round_trip(&format!("HTTP/1.1 200 OK{}", "\r\na: b".repeat(count)));
        assert_eq!(with(HEADERS_MAX).unwrap().lines().count(), HEADERS_MAX + 1);
        assert_eq!(with(HEADERS_MAX + 1), Err(MalformedHead::TooManyHeaders));
    }
}

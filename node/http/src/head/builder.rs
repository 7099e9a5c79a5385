//! Builds an HTTP message head from headers that are decoded one at a time, as in HTTP/2 (RFC 9113 §8) and HTTP/3 (RFC
//! 9114 §4). Performs no I/O.
//!
//! A request's headers are stored directly as HTTP/1.1 lines, because most requests are forwarded in HTTP/1.1.

use http::{
    Method, StatusCode,
    uri::{Authority, Scheme},
};

use super::{
    Head, KnownHeader, MalformedHead, REQUEST_LINE_MAX, TARGET_CHARS,
    header_list::{is_same_authority, write_trailer},
    parse_content_length,
};
use crate::{ascii::has_control_character, byte_set::ByteSet, pool::Recycle as _};

/// Size of a header in addition to its name and value, for the header list size limit (RFC 9113 §6.5.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Builds and validates a request head from decoded headers.
pub struct HeadBuilder<'a> {
    head: &'a mut Head,
    /// Scratch buffer for joining the request's `Cookie` header, which HTTP/2 and HTTP/3 clients may split into several
    /// headers.
    cookies: &'a mut Vec<u8>,
    /// The size of the HTTP/2 or HTTP/3 header list decoded so far, in bytes. Its limit is `max`.
    size: usize,
    max: usize,
    is_http3: bool,
    has: PseudoHeaders,
    /// The first validation error found in the request's headers, if any.
    error: Option<MalformedHead>,
}

/// Tracks which pseudo-headers of a request have been received so far, and whether `Host` or any other regular header
/// has been received.
#[derive(Default)]
struct PseudoHeaders {
    method: bool,
    scheme: bool,
    /// Whether the request's `:scheme` pseudo-header is `https`.
    https: bool,
    authority: bool,
    path: bool,
    /// Whether the header block has a `:protocol` pseudo-header, which makes the request an extended CONNECT (RFC
    /// 9220).
    protocol: bool,
    /// Whether a regular (non-pseudo) header has been received in this HTTP/2 or HTTP/3 header block.
    regular_header: bool,
    host: bool,
}

impl<'a> HeadBuilder<'a> {
    /// Clears `head` and starts building a new request in it from decoded HTTP/2 or HTTP/3 headers. `max` is the header
    /// list size limit, in bytes.
    pub fn new(head: &'a mut Head, cookies: &'a mut Vec<u8>, max: usize) -> HeadBuilder<'a> {
        head.recycle();
        cookies.clear();
        HeadBuilder {
            head,
            cookies,
            size: 0,
            max,
            is_http3: false,
            has: PseudoHeaders::default(),
            error: None,
        }
    }

    /// Starts building the head of an HTTP/3 request. It differs from the HTTP/2 constructor [`HeadBuilder::new`] in
    /// two ways. The `:protocol` pseudo-header is accepted, so that a WebTransport client gets an HTTP response. And
    /// validation is not relaxed for old clients.
    pub(crate) fn for_http3(head: &'a mut Head, cookies: &'a mut Vec<u8>, max: usize) -> HeadBuilder<'a> {
        HeadBuilder { is_http3: true, ..HeadBuilder::new(head, cookies, max) }
    }

    /// Returns the size of the HTTP/2 or HTTP/3 header list decoded so far, in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        self.size
    }

    /// Validates the next decoded header and adds it to the request. After an error, further headers only count towards
    /// the header list size.
    #[inline]
    pub fn push_header(&mut self, name: &[u8], value: &[u8]) {
        self.size += name.len() + value.len() + HEADER_OVERHEAD_BYTES;
        if self.error.is_none() && self.size <= self.max {
            self.error = self.try_push_header(name, value).err();
        }
    }

    fn try_push_header(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        if name.first() == Some(&b':') {
            // RFC 9113 §8.3: pseudo-headers must precede all regular headers.
            return if self.has.regular_header {
                Err(MalformedHead::Syntax)
            } else {
                self.push_pseudo_header(name, value)
            };
        }
        self.has.regular_header = true;
        if !is_valid_name(name) {
            return Err(MalformedHead::Syntax);
        }
        let value = trim_value(value);
        match name {
            b"host" => self.push_host(value),
            // RFC 9113 §8.2.3: crumbs must be joined for HTTP/1.1. An empty one would leave trailing whitespace.
            b"cookie" => {
                if has_control_character(value) {
                    return Err(MalformedHead::Syntax);
                }
                if !value.is_empty() && !self.cookies.is_empty() {
                    self.cookies.extend_from_slice(b"; ");
                }
                self.cookies.extend_from_slice(value);
                Ok(())
            }
            b"content-length" => self.head.append_content_length(value),
            _ => self.head.append_header(name, value),
        }
    }

    fn push_pseudo_header(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        let HeadBuilder { head, has, is_http3, .. } = self;
        let (is_present, is_valid) = match name {
            b":method" => (&mut has.method, Method::from_bytes(value).is_ok()),
            b":scheme" => {
                has.https = value == b"https";
                (
                    &mut has.scheme,
                    matches!(value, b"http" | b"https")
                        || !value.is_empty() && Scheme::try_from(value).is_ok(),
                )
            }
            b":authority" => {
                (&mut has.authority, is_simple_authority(value) || Authority::try_from(value).is_ok())
            }
            b":path" => (&mut has.path, !value.is_empty() && std::str::from_utf8(value).is_ok()),
            b":protocol" => (&mut has.protocol, *is_http3),
            _ => return Err(MalformedHead::Syntax),
        };
        if std::mem::replace(is_present, true) || !is_valid {
            return Err(MalformedHead::Syntax);
        }
        match name {
            b":method" => head.method = head.push_bytes(value),
            b":path" => head.target = head.push_bytes(value),
            // RFC 9113 §8.3.1: `:authority` is the host.
            b":authority" => head.append_header(b"Host", value)?,
            _ => {}
        }
        Ok(())
    }

    /// Adds a `Host` header. If `:authority` is present, both must name the same host.
    fn push_host(&mut self, value: &[u8]) -> Result<(), MalformedHead> {
        if std::mem::replace(&mut self.has.host, true) {
            return Err(MalformedHead::Syntax);
        }
        if !self.has.authority {
            return self.head.append_header(b"Host", value);
        }
        let authority = self.head.get(KnownHeader::Host).unwrap_or_default();
        let scheme = if self.has.https { "https" } else { "http" };
        let is_same = authority == value || is_same_authority(authority, value, Some(scheme));
        if is_same { Ok(()) } else { Err(MalformedHead::Syntax) }
    }

    /// Validates and completes the HTTP/2 or HTTP/3 request after its last header. `end_stream` means that the request
    /// has no body.
    pub fn finish(self, end_stream: bool) -> Result<(), MalformedHead> {
        let HeadBuilder { head, cookies, size, max, is_http3, has, error } = self;
        if size > max {
            return Err(MalformedHead::HeadTooLarge);
        }
        if let Some(error) = error {
            return Err(error);
        }
        let is_connect = head.method() == b"CONNECT";
        match (has.method, has.scheme, has.path) {
            (true, true, true) if is_connect == has.protocol => {}
            _ if has.protocol || is_http3 && !(is_connect && has.authority) => {
                return Err(MalformedHead::Syntax);
            }
            // RFC 9113 §8.5.
            (true, false, false) if is_connect => head.target = head.push_bytes(b""),
            // RFC 9113 §8.3.1 requires `:path`. For compatibility, it defaults to `/` without `:authority`.
            (true, true, false) if !is_connect && !has.authority => head.target = head.push_bytes(b"/"),
            _ => return Err(MalformedHead::Syntax),
        }
        head.path = head.target;
        let target = head.slice(head.target);
        // 10: two spaces and `HTTP/1.1`.
        if head.method().len() + target.len() + 10 > REQUEST_LINE_MAX {
            return Err(MalformedHead::RequestLineTooLong);
        }
        let has_valid_form = is_connect || target.first() == Some(&b'/') || target == b"*";
        if !has_valid_form || !TARGET_CHARS.contains_all(target) {
            return Err(MalformedHead::InvalidTarget);
        }
        if !cookies.is_empty() {
            head.append_header(b"Cookie", cookies)?;
        }
        // RFC 9113 §8.1.1.
        if end_stream && head.framing.content_length.is_some_and(|length| length > 0) {
            return Err(MalformedHead::Syntax);
        }
        head.framing.has_framed_body = !end_stream;
        Ok(())
    }
}

impl Head {
    /// Marks this HTTP request as having no body. Used when the end of the stream becomes known only after the request
    /// head was built.
    #[inline]
    pub fn set_end_stream(&mut self) {
        self.framing.has_framed_body = false;
    }

    /// Starts building a response head from HTTP/2 or HTTP/3 headers that are decoded one at a time. Its status is 0
    /// until `:status` is received.
    #[inline]
    pub fn begin_response(&mut self) {
        self.recycle();
    }

    /// Adds a header to the response head that is being built. `max` is the head's size limit, in bytes of HTTP/1.1
    /// text.
    pub(crate) fn push_response_header(
        &mut self,
        name: &[u8],
        value: &[u8],
        max: usize,
    ) -> Result<(), MalformedHead> {
        let value = trim_value(value);
        match (self.status, name) {
            // RFC 9113 §8.3.2: `:status` comes first, and is the only pseudo-header.
            (0, b":status") => {
                self.status = StatusCode::from_bytes(value).map_err(|_| MalformedHead::Syntax)?.as_u16()
            }
            (1.., b"content-length") => self.append_response_content_length(value)?,
            (1.., _) if is_valid_name(name) => self.append_header_unbounded(name, value)?,
            _ => return Err(MalformedHead::Syntax),
        }
        if self.len() > max { Err(MalformedHead::HeadTooLarge) } else { Ok(()) }
    }

    /// Sets the framing of a response that may have a body. With `end_stream` the body is empty, so `content-length`
    /// must be 0 or absent (RFC 9113 §8.1.1).
    pub(crate) fn set_response_framing(&mut self, end_stream: bool) -> Result<(), MalformedHead> {
        self.framing.has_framed_body = !end_stream;
        if end_stream && self.framing.content_length != Some(0) {
            self.append_response_content_length(b"0")
        } else {
            Ok(())
        }
    }

    /// Adds a decoded `Content-Length` header to the response head being built. Repetitions of the same value are
    /// dropped (RFC 9110 §8.6).
    fn append_response_content_length(&mut self, value: &[u8]) -> Result<(), MalformedHead> {
        for value in value.split(|byte| *byte == b',').map(trim_value) {
            let length = parse_content_length(value).ok_or(MalformedHead::Syntax)?;
            match self.framing.content_length {
                None => self.append_header_unbounded(b"content-length", value)?,
                Some(first) if first == length => {}
                Some(_) => return Err(MalformedHead::Syntax),
            }
        }
        Ok(())
    }

    /// Adds a decoded `Content-Length` header to an HTTP/2 or HTTP/3 request. Its value must be a number and equal to
    /// that of any previous `Content-Length`.
    fn append_content_length(&mut self, value: &[u8]) -> Result<(), MalformedHead> {
        let length = parse_content_length(value).ok_or(MalformedHead::Syntax)?;
        if self.framing.content_length_count > 0 && self.framing.content_length != Some(length) {
            return Err(MalformedHead::Syntax);
        }
        self.append_header(b"content-length", value)
    }
}

/// Removes the spaces and tabs around a header value. RFC 9113 §8.2.1 forbids them, but gRPC allows them in metadata
/// and `grpc-message`, and they are not part of the value (RFC 9110 §5.5).
fn trim_value(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}

/// Validates a trailer, and appends it to `lines` as an HTTP/1.1 header line if it may be forwarded.
pub(crate) fn push_trailer(name: &[u8], value: &[u8], lines: &mut Vec<u8>) -> Result<(), MalformedHead> {
    // Pseudo-headers are not allowed in trailers, and are dropped.
    if name.first() == Some(&b':') {
        return Ok(());
    }
    let (kind, value) = (super::header_kind(name), trim_value(value));
    if !is_valid_name(name)
        || has_control_character(value)
        || kind.is_connection_specific()
        || kind == KnownHeader::Te && value != b"trailers"
    {
        return Err(MalformedHead::Syntax);
    }
    write_trailer(name, value, lines);
    Ok(())
}

/// Whether an authority is a simple host with an optional port, so that its full validation can be skipped.
fn is_simple_authority(value: &[u8]) -> bool {
    static HOST: ByteSet = ByteSet::ALPHANUMERIC.with(b"-.");
    let end = HOST.leading(value);
    match value.split_at(end) {
        ([], _) => false,
        (_, [b':', port @ ..]) => matches!(port.len(), 1..=5) && port.iter().all(u8::is_ascii_digit),
        (_, rest) => rest.is_empty(),
    }
}

/// Whether a header name is a lower-case token, as HTTP/2 requires (RFC 9113 §8.2.1). Header values are checked
/// separately, when they are added to the message.
fn is_valid_name(name: &[u8]) -> bool {
    static NAME: ByteSet = ByteSet::range(b'a'..=b'z').with_range(b'0'..=b'9').with(b"!#$%&'*+-.^_`|~");
    !name.is_empty() && NAME.contains_all(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 20_000;

    /// Builds a request from an HTTP/2 header list, and returns it as it would be forwarded in HTTP/1.1, or the
    /// validation error.
    fn check(headers: &[(&str, &str)], end_stream: bool) -> Result<String, MalformedHead> {
        let (mut head, mut cookies, mut out) = (Head::default(), b"left behind".to_vec(), Vec::new());
        let mut builder = HeadBuilder::new(&mut head, &mut cookies, MAX);
        headers.iter().for_each(|(name, value)| builder.push_header(name.as_bytes(), value.as_bytes()));
        builder.finish(end_stream)?;
        head.write_request_line(&mut out);
        head.write_headers(&mut out);
        assert_eq!(head.framing().has_framed_body, !end_stream);
        if head.method() != b"CONNECT" {
            // The strict HTTP/1.1 parser must find the same headers.
            let (mut reparsed, text) = (Head::default(), [&out[..], b"\r\n"].concat());
            assert_eq!(reparsed.parse_request(&text, MAX), Ok(Some(text.len())));
            let fields = |head: &Head| {
                head.iter().map(|field| [field.name.to_vec(), field.value.to_vec()]).collect::<Vec<_>>()
            };
            assert_eq!(fields(&head), fields(&reparsed));
        }
        Ok(String::from_utf8(out).unwrap())
    }

    #[test]
    fn a_request_is_built_or_rejected_as_the_rfc_requires() {
        let get = [(":method", "GET"), (":scheme", "http"), (":path", "/x?y=z"), (":authority", "a.test")];
        let with = |more: &[(&'static str, &'static str)]| check(&[&get[..], more].concat(), true);
        let with_value = |at: usize, value: &'static str| {
            let mut other = get;
            other[at].1 = value;
            check(&other, true)
        };
        let begin = "GET /x?y=z HTTP/1.1\r\nHost: a.test\r\n";
        for (more, want) in [
            (&[][..], Ok("")),
            (&[("x", ""), ("y", "\tz ")], Ok("x: \r\ny: z\r\n")),
            (&[("x", "a\n ")], Err(MalformedHead::Syntax)),
            (
                &[("cookie", ""), ("cookie", "b=1"), ("x", "1"), ("cookie", "c=2"), ("cookie", "")],
                Ok("x: 1\r\nCookie: b=1; c=2\r\n"),
            ),
            (&[("cookie", "a"), ("cookie", " b"), ("cookie", " ")], Ok("Cookie: a; b\r\n")),
            (&[("host", "A.test:80")], Ok("")),
            (&[("host", "b.test")], Err(MalformedHead::Syntax)),
            (&[("host", "a.test"), ("host", "a.test")], Err(MalformedHead::Syntax)),
            (&[("content-length", "0")], Ok("content-length: 0\r\n")),
            (&[("content-length", "1")], Err(MalformedHead::Syntax)),
            (&[("content-length", "0"), ("content-length", "1")], Err(MalformedHead::Syntax)),
            (&[("te", "trailers")], Ok("te: trailers\r\n")),
            (&[("te", "gzip")], Err(MalformedHead::Syntax)),
            (&[("connection", "x")], Err(MalformedHead::Syntax)),
            (&[("X", "1")], Err(MalformedHead::Syntax)),
            (&[("", "1")], Err(MalformedHead::Syntax)),
            (&[("x", "a\u{7f}")], Err(MalformedHead::Syntax)),
            (&[("x", "a\r\nb: c")], Err(MalformedHead::Syntax)),
            (&[("cookie", "a\u{1}b")], Err(MalformedHead::Syntax)),
            (&[("host", "a.test\n")], Err(MalformedHead::Syntax)),
            (&[("content-length", "0\n")], Err(MalformedHead::Syntax)),
            (&[("x", "1"), (":path", "/")], Err(MalformedHead::Syntax)),
            (&[(":path", "/")], Err(MalformedHead::Syntax)),
            (&[(":protocol", "websocket")], Err(MalformedHead::Syntax)),
        ] {
            assert_eq!(with(more), want.map(|want| format!("{begin}{want}")), "{more:?}");
        }
        for (got, want) in [
            (with_value(0, "G T"), MalformedHead::Syntax),
            (with_value(1, ""), MalformedHead::Syntax),
            (with_value(1, "http://b/?"), MalformedHead::Syntax),
            (with_value(2, ""), MalformedHead::Syntax),
            (with_value(2, "x"), MalformedHead::InvalidTarget),
            (with_value(2, "/a b"), MalformedHead::InvalidTarget),
            (with_value(2, "/a#b"), MalformedHead::InvalidTarget),
            (with_value(3, ""), MalformedHead::Syntax),
            (with_value(3, "a/b"), MalformedHead::Syntax),
        ] {
            assert_eq!(got, Err(want));
        }
        assert!(with_value(3, "[::1]:8080").unwrap().contains("Host: [::1]:8080\r\n"));
        assert_eq!(check(&get[..3], true).unwrap(), "GET /x?y=z HTTP/1.1\r\n");
        assert_eq!(check(&[get[0], get[1], ("host", "a")], true).unwrap(), "GET / HTTP/1.1\r\nHost: a\r\n");
        assert_eq!(check(&[get[0], get[1], get[3]], true), Err(MalformedHead::Syntax), "no path");
        assert_eq!(check(&get[1..], true), Err(MalformedHead::Syntax), "no method");
        assert_eq!(
            check(&[(":method", "CONNECT"), get[3]], true).unwrap(),
            "CONNECT  HTTP/1.1\r\nHost: a.test\r\n"
        );
        assert_eq!(check(&[&[(":method", "CONNECT")], &get[1..]].concat(), true), Err(MalformedHead::Syntax));
        assert!(check(&[&get[..], &[("content-length", "7")]].concat(), false).is_ok());
        let long = "y".repeat(MAX);
        assert_eq!(
            check(&[&get[..], &[("x", &long), ("X", "")]].concat(), true),
            Err(MalformedHead::HeadTooLarge)
        );
        assert_eq!(check(&[&get[..], &[("x", "1"); 100]].concat(), true), Err(MalformedHead::TooManyHeaders));
    }

    #[test]
    fn host_and_authority_must_name_the_same_host() {
        for (scheme, authority, host, is_same) in [
            ("http", "a.test", "A.Test", true),
            ("http", "a", "a:80", true),
            ("http", "a:80", "a", true),
            ("https", "a", "a:443", true),
            ("http", "[::1]", "[::1]:80", true),
            ("https", "a", "a:80", false),
            ("http", "a", "a:443", false),
            ("http", "a:8080", "a", false),
            ("http", "a.test", "a.test.", false),
            ("http", "[::1]", "[::2]", false),
        ] {
            let headers = [
                (":method", "GET"),
                (":scheme", scheme),
                (":path", "/"),
                (":authority", authority),
                ("host", host),
            ];
            let expected = is_same.then(|| format!("GET / HTTP/1.1\r\nHost: {authority}\r\n"));
            assert_eq!(check(&headers, true).ok(), expected, "{headers:?}");
        }
    }

    #[test]
    fn framing_and_routing_trailers_are_dropped_or_rejected() {
        for (name, value, want) in [
            ("grpc-status", "0", Ok("grpc-status: 0\r\n")),
            ("x", " a\t", Ok("x: a\r\n")),
            ("content-length", "3", Ok("")),
            ("host", "a", Ok("")),
            (":method", "GET", Ok("")),
            ("transfer-encoding", "chunked", Err(MalformedHead::Syntax)),
            ("X", "1", Err(MalformedHead::Syntax)),
            ("x", "a\nb", Err(MalformedHead::Syntax)),
        ] {
            let mut lines = Vec::new();
            let result = push_trailer(name.as_bytes(), value.as_bytes(), &mut lines);
            assert_eq!(result.map(|()| std::str::from_utf8(&lines).unwrap()), want, "{name}");
        }
    }
}

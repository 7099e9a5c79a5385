//! Builds a head from a decoded header list, as received in HTTP/2 and HTTP/3 (RFC 9113 §8).
//!
//! The headers are stored as HTTP/1.1 lines, because most requests are forwarded in HTTP/1.1. The lines are not parsed
//! again, and no value can inject a second header. Pure.

use http::{HeaderMap, header, request};

use super::{
    super::raw_target, HEADER_COUNT_MAX, Head, HeaderSlot, KnownHeader, MalformedHead, REQUEST_LINE_MAX,
    Span, TARGET_CHARS, header_kind, header_lines::write_line, span,
};

impl Head {
    /// Replaces this head with the request in `parts`. `end_stream` means that it has no body. `max` is the size limit
    /// of the head, in bytes of HTTP/1.1 text.
    pub(crate) fn set_request_parts(
        &mut self,
        parts: &request::Parts,
        end_stream: bool,
        max: usize,
    ) -> Result<(), MalformedHead> {
        self.reset(&[], false);
        // RFC 9113 §8.3.1: a request without a path is malformed, except for CONNECT.
        let path = match parts.uri.path_and_query() {
            Some(path) => path.as_str(),
            None if parts.method == http::Method::CONNECT => "",
            None => return Err(MalformedHead::Syntax),
        };
        let (path, is_raw) =
            raw_target::original_target(path, &parts.headers).ok_or(MalformedHead::InvalidTarget)?;
        let hidden = if is_raw { Some(raw_target::header_name()) } else { None };
        let method = parts.method.as_str();
        if method.len() + path.len() + 10 > REQUEST_LINE_MAX {
            return Err(MalformedHead::RequestLineTooLong);
        }
        if !TARGET_CHARS.contains_all(path.as_bytes()) {
            return Err(MalformedHead::InvalidTarget);
        }
        self.method = self.push_bytes(method.as_bytes());
        self.target = self.push_bytes(path.as_bytes());
        self.path = self.target;
        // RFC 9113 §8.3.1: `:authority` is the host. A `Host` header, if also present, must name the same host.
        let mut hosts = parts.headers.get_all(header::HOST).iter();
        let host = hosts.next();
        if hosts.next().is_some() {
            return Err(MalformedHead::Syntax);
        }
        let authority = parts.uri.authority().map(|authority| authority.as_str().as_bytes());
        let host = host.map(http::HeaderValue::as_bytes);
        if let (Some(authority), Some(host)) = (authority, host)
            && authority != host
            && !is_same_authority(authority, host, parts.uri.scheme_str())
        {
            return Err(MalformedHead::Syntax);
        }
        if let Some(host) = authority.or(host) {
            self.append_header(b"Host", host)?;
        }
        for (name, value) in &parts.headers {
            if *name != header::HOST && *name != header::COOKIE && Some(name) != hidden {
                self.append_header(name.as_str().as_bytes(), value.as_bytes())?;
            }
        }
        // RFC 9113 §8.2.3: `Cookie` may be split into crumbs, which must be joined for HTTP/1.1. An empty crumb would
        // leave trailing whitespace.
        let mut cookies = parts.headers.get_all(header::COOKIE).iter().filter(|crumb| !crumb.is_empty());
        if let Some(first) = cookies.next() {
            self.append_header(b"Cookie", first.as_bytes())?;
            cookies.try_for_each(|next| self.extend_last_value(b"; ", next.as_bytes()))?;
        }
        self.framing.has_framed_body = !end_stream;
        if self.bytes.len() > max { Err(MalformedHead::HeadTooLarge) } else { Ok(()) }
    }

    /// Returns the size of the head, in bytes of HTTP/1.1 text.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn push_bytes(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        span(start, self.bytes.len())
    }

    pub(super) fn append_header(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        if self.slots.len() == HEADER_COUNT_MAX {
            return Err(MalformedHead::TooManyHeaders);
        }
        self.append_header_unbounded(name, value)
    }

    /// Validates and appends a header, ignoring the limit on the number of headers.
    pub(super) fn append_header_unbounded(&mut self, name: &[u8], value: &[u8]) -> Result<(), MalformedHead> {
        let kind = header_kind(name);
        if !is_valid_header(kind, value) {
            return Err(MalformedHead::Syntax);
        }
        let name = self.push_bytes(name);
        self.push_bytes(b": ");
        let value = self.push_bytes(value);
        self.push_bytes(b"\r\n");
        if kind != KnownHeader::Other {
            let Head { bytes, framing, .. } = self;
            framing.record(kind, super::slice(bytes, value));
        }
        self.slots.push(HeaderSlot { name, value, kind, is_canonical: true });
        Ok(())
    }

    /// Appends to the value of the last header.
    fn extend_last_value(&mut self, separator: &[u8], more: &[u8]) -> Result<(), MalformedHead> {
        let Some(slot) = self.slots.last_mut() else { return Ok(()) };
        if !is_valid_header(slot.kind, more) {
            return Err(MalformedHead::Syntax);
        }
        self.bytes.truncate(slot.value.end as usize);
        self.bytes.extend_from_slice(separator);
        self.bytes.extend_from_slice(more);
        slot.value = span(slot.value.start as usize, self.bytes.len());
        self.bytes.extend_from_slice(b"\r\n");
        Ok(())
    }
}

/// Whether two authorities are equivalent, ignoring case and the scheme's default port (RFC 3986 §6.2).
pub(super) fn is_same_authority(one: &[u8], other: &[u8], scheme: Option<&str>) -> bool {
    let default: &[u8] = if scheme == Some("https") { b"443" } else { b"80" };
    let host = |text: &[u8]| {
        let colon = memchr::memrchr(b':', text).filter(|colon| !text[*colon..].contains(&b']'));
        let port = colon.map(|colon| &text[colon + 1..]);
        let is_default_port = port.is_some_and(|port| port.is_empty() || port == default);
        if is_default_port { colon.unwrap_or(text.len()) } else { text.len() }
    };
    one[..host(one)].eq_ignore_ascii_case(&other[..host(other)])
}

/// Whether a header is allowed in HTTP/2. Connection-specific headers are malformed (RFC 9113 §8.2.2), and so are
/// values that start or end with whitespace or contain a control character (§8.2.1).
pub(super) fn is_valid_header(kind: KnownHeader, value: &[u8]) -> bool {
    let is_space = |byte: Option<&u8>| matches!(byte, Some(b' ' | b'\t'));
    let is_clean = !is_space(value.first()) && !is_space(value.last()) && !has_control_character(value);
    !kind.is_connection_specific()
        && is_clean
        && (kind != KnownHeader::Te || value.eq_ignore_ascii_case(b"trailers"))
}

/// Whether a value has a control character other than a tab.
pub(super) fn has_control_character(value: &[u8]) -> bool {
    // No early exit, so that the loop is vectorised.
    value.iter().fold(false, |any, &byte| any | (byte < b' ' && byte != b'\t' || byte == 0x7f))
}

/// Writes the trailers that may be forwarded, as HTTP/1.1 header lines (RFC 9110 §6.5.1).
pub(crate) fn write_trailers(trailers: &HeaderMap, out: &mut Vec<u8>) {
    for (name, value) in trailers {
        write_trailer(name.as_str().as_bytes(), value.as_bytes(), out);
    }
}

/// Writes a trailer as an HTTP/1.1 header line if it may be forwarded.
pub(super) fn write_trailer(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    let kind = header_kind(name);
    if super::super::headers::is_allowed_in_trailers(kind) && is_valid_header(kind, value) {
        write_line(name, value, out);
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    /// Returns the request as it would be forwarded in HTTP/1.1, or the error.
    fn check(request: http::request::Builder, end_stream: bool) -> Result<String, MalformedHead> {
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let mut head = Head::default();
        head.set_request_parts(&parts, end_stream, 4096)?;
        let mut out = Vec::new();
        head.write_request_line(&mut out);
        head.write_headers(&mut out);
        out.extend_from_slice(b"\r\n");
        // The strict HTTP/1.1 parser must find the same headers.
        let mut reparsed = Head::default();
        assert_eq!(reparsed.parse_request(&out, 8192), Ok(Some(out.len())));
        let fields = |head: &Head| -> Vec<(Vec<u8>, Vec<u8>)> {
            head.iter().map(|field| (field.name.to_vec(), field.value.to_vec())).collect()
        };
        assert_eq!(fields(&head), fields(&reparsed));
        assert_eq!((head.method(), head.path()), (reparsed.method(), reparsed.path()));
        assert_eq!(head.framing().has_framed_body, !end_stream);
        Ok(String::from_utf8(out).unwrap())
    }

    #[test]
    fn a_header_list_converts_to_equivalent_http1_lines() {
        let get = |uri: &str| Request::get(uri);
        for (request, want) in [
            (get("http://a.test/x?y=z"), Ok("GET /x?y=z HTTP/1.1\r\nHost: a.test\r\n\r\n")),
            (get("http://a/").header("host", "a"), Ok("GET / HTTP/1.1\r\nHost: a\r\n\r\n")),
            (get("/").header("host", "a"), Ok("GET / HTTP/1.1\r\nHost: a\r\n\r\n")),
            (
                get("http://a/").header("cookie", "b=1").header("x", "").header("cookie", "c=2"),
                Ok("GET / HTTP/1.1\r\nHost: a\r\nx: \r\nCookie: b=1; c=2\r\n\r\n"),
            ),
            (
                get("http://a/").header("cookie", "").header("cookie", "b=1").header("cookie", ""),
                Ok("GET / HTTP/1.1\r\nHost: a\r\nCookie: b=1\r\n\r\n"),
            ),
            (Request::options("*").header("host", "a"), Ok("OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n")),
            (get("http://a/").header("host", "b"), Err(MalformedHead::Syntax)),
            // Both name the same host: the one in `:authority` is used.
            (get("http://a.test/").header("host", "A.Test"), Ok("GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")),
            (get("http://a/").header("host", "a:80"), Ok("GET / HTTP/1.1\r\nHost: a\r\n\r\n")),
            (get("http://a:80/").header("host", "a"), Ok("GET / HTTP/1.1\r\nHost: a:80\r\n\r\n")),
            (get("https://a/").header("host", "a:443"), Ok("GET / HTTP/1.1\r\nHost: a\r\n\r\n")),
            (get("http://[::1]/").header("host", "[::1]:80"), Ok("GET / HTTP/1.1\r\nHost: [::1]\r\n\r\n")),
            (get("https://a/").header("host", "a:80"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("host", "a:443"), Err(MalformedHead::Syntax)),
            (get("http://a:8080/").header("host", "a"), Err(MalformedHead::Syntax)),
            (get("http://a.test/").header("host", "a.test."), Err(MalformedHead::Syntax)),
            (get("http://[::1]/").header("host", "[::2]"), Err(MalformedHead::Syntax)),
            (get("/").header("host", "a").header("host", "a"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("x", " a"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("x", "a\t"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("cookie", "a").header("cookie", " b"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("connection", "x"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("transfer-encoding", "chunked"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("keep-alive", "1"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("proxy-connection", "x"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("upgrade", "websocket"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("te", "gzip"), Err(MalformedHead::Syntax)),
            (get("http://a/").header("x", "y".repeat(4096)), Err(MalformedHead::HeadTooLarge)),
            (
                (0..HEADER_COUNT_MAX).fold(get("http://a/"), |request, _| request.header("x", "y")),
                Err(MalformedHead::TooManyHeaders),
            ),
            (
                get(&format!("http://a/{}", "x".repeat(REQUEST_LINE_MAX))),
                Err(MalformedHead::RequestLineTooLong),
            ),
        ] {
            let description = format!("{:?}", request.headers_ref());
            assert_eq!(
                check(request, true).as_deref(),
                want.as_ref().map(|want| *want),
                "{description:.200}"
            );
        }
        assert!(check(Request::post("http://a/"), false).is_ok());
    }

    #[test]
    fn framing_and_routing_trailers_are_not_forwarded() {
        let mut trailers = HeaderMap::new();
        for (name, value) in [("grpc-status", "0"), ("content-length", "3"), ("host", "a"), ("x", " y")] {
            trailers.insert(name, value.parse().unwrap());
        }
        let mut out = Vec::new();
        write_trailers(&trailers, &mut out);
        assert_eq!(out, b"grpc-status: 0\r\n");
    }
}

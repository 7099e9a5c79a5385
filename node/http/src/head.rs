//! The head of an HTTP message (start line and headers): its bytes as received, with an index of the headers.
//!
//! Requests and responses use the same type. Parsing checks the syntax of RFC 9112 strictly and records what the
//! framing rules need; `headers` applies those rules. Headers keep their order, case and bytes; added headers are
//! appended. Pure.

use std::borrow::Cow;

use memchr::memchr;

use self::{
    header_lines::HeaderLine,
    scanner::{RequestLine, Scanner, Stop},
};
use crate::{
    ascii::eq_ignore_case,
    byte_set::ByteSet,
    pool::{Recycle, clear},
};

pub mod builder;
pub mod header_lines;
pub(crate) mod header_list;
pub mod protected;
pub mod response;
mod scanner;

/// Maximum length of a request line, in bytes. RFC 9112 §3 recommends at least 8,000.
pub(crate) const REQUEST_LINE_MAX: usize = 16 * 1024;
/// Maximum number of headers in one HTTP request.
pub const HEADER_COUNT_MAX: usize = 100;
/// How many empty lines before a request are ignored (RFC 9112 §2.2).
const EMPTY_LINES_MAX: usize = 2;

/// The bytes allowed in a request target. Besides what RFC 3986 §2 allows, that is everything that cannot be mistaken
/// for the end of the target: browsers leave `` ` ``, `{`, `|` and `}` unescaped in a query (URL Standard, "query
/// percent-encode set"), and other clients also send `"`, `<`, `>`, `[`, `\`, `]`, `^` and raw UTF-8. Control
/// characters, spaces and `#` are rejected; some parsers drop `#` and everything after it.
static TARGET_CHARS: ByteSet = ByteSet::range(b'!'..=0xff).without(b"#\x7f");

/// Why an HTTP message head (start line and headers) was rejected as malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MalformedHead {
    Syntax,
    /// A line of the HTTP/1 message head ends with a bare LF, which other parsers may not treat as a line ending (RFC
    /// 9112 §2.2).
    BareLineFeed,
    /// The request line is preceded by more empty lines than the parser allows.
    TooManyEmptyLines,
    /// The request target has characters that no URI may contain, or a fragment, which parsers handle inconsistently.
    InvalidTarget,
    /// The request line exceeds its size limit.
    RequestLineTooLong,
    /// The start line and headers of the HTTP message together exceed their size limit.
    HeadTooLarge,
    /// The HTTP message has more headers than the limit allows.
    TooManyHeaders,
}

/// Identifies the HTTP headers that a proxy must treat specially. All other headers share the catch-all variant
/// `Other`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum KnownHeader {
    Other,
    Host,
    ContentLength,
    TransferEncoding,
    Connection,
    KeepAlive,
    ProxyConnection,
    ProxyAuthenticate,
    ProxyAuthorization,
    Te,
    Upgrade,
    Http2Settings,
    Expect,
    Date,
    /// Any header whose name starts with `X-Forwarded-`.
    XForwarded,
    Forwarded,
    XRealIp,
    /// The `Client-Cert` or `Client-Cert-Chain` header, which carries the client's TLS certificate (RFC 9440).
    ClientCert,
}

impl KnownHeader {
    /// Whether the header may be forwarded as a trailer. Those that affect framing or routing may not (RFC 9110 §6.5.1).
    #[inline]
    pub fn is_allowed_in_trailers(self) -> bool {
        matches!(self, KnownHeader::Other | KnownHeader::Date)
    }

    /// Whether the header is specific to an HTTP/1.1 connection. It makes an HTTP/2 or HTTP/3 message malformed (RFC
    /// 9113 §8.2.2, RFC 9114 §4.2).
    pub(crate) fn is_connection_specific(self) -> bool {
        match self {
            KnownHeader::Connection
            | KnownHeader::KeepAlive
            | KnownHeader::ProxyConnection
            | KnownHeader::TransferEncoding
            | KnownHeader::Upgrade => true,
            KnownHeader::Other
            | KnownHeader::Host
            | KnownHeader::ContentLength
            | KnownHeader::ProxyAuthenticate
            | KnownHeader::ProxyAuthorization
            | KnownHeader::Te
            | KnownHeader::Http2Settings
            | KnownHeader::Expect
            | KnownHeader::Date
            | KnownHeader::XForwarded
            | KnownHeader::Forwarded
            | KnownHeader::ClientCert
            | KnownHeader::XRealIp => false,
        }
    }

    /// Whether routes, middleware layers and WebAssembly filters may add and remove the header `name`. `self` must be
    /// the `KnownHeader` value for that name. Hop-by-hop headers and those that determine framing or the host are not
    /// editable (RFC 9110 §7.6.1, RFC 9112 §6).
    pub fn is_editable(self, name: &[u8]) -> bool {
        match self {
            KnownHeader::Other => !name.eq_ignore_ascii_case(b"trailer"),
            KnownHeader::Date
            | KnownHeader::ClientCert
            | KnownHeader::XForwarded
            | KnownHeader::Forwarded
            | KnownHeader::XRealIp => true,
            KnownHeader::Host
            | KnownHeader::ContentLength
            | KnownHeader::TransferEncoding
            | KnownHeader::Connection
            | KnownHeader::KeepAlive
            | KnownHeader::ProxyConnection
            | KnownHeader::ProxyAuthenticate
            | KnownHeader::ProxyAuthorization
            | KnownHeader::Te
            | KnownHeader::Upgrade
            | KnownHeader::Http2Settings
            | KnownHeader::Expect => false,
        }
    }
}

/// Information on an HTTP message's body framing and connection options, collected from its headers as received.
#[derive(Clone, Copy, Debug, Default)]
pub struct FramingInfo {
    /// A bit set of the specially treated headers that are present in the message, one bit per [`KnownHeader`].
    present: u32,
    /// The [`length_bit`] of each header name, which ends most searches for an absent header at once.
    name_lengths: u64,
    /// Number of `Host` headers.
    pub host_count: u8,
    /// Number of `Content-Length` headers.
    pub content_length_count: u8,
    /// The value of `Content-Length`; `None` if it is absent or not a single number.
    pub content_length: Option<u64>,
    /// Number of `Transfer-Encoding` headers.
    pub transfer_encoding_count: u8,
    /// Whether the last `Transfer-Encoding` is exactly `chunked`.
    pub is_chunked: bool,
    pub options: ConnectionOptions,
    /// Whether the message has a body in HTTP/2 or HTTP/3 DATA frames, which ends with its stream.
    pub has_framed_body: bool,
}

/// The options listed in an HTTP message's `Connection` headers, such as `close` and `keep-alive`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionOptions {
    pub close: bool,
    pub keep_alive: bool,
    pub upgrade: bool,
    /// Whether the `Connection` header names an additional hop-by-hop header, one that the proxy would otherwise
    /// forward.
    pub lists_headers: bool,
}

/// A byte range in the buffer that stores an HTTP message's start line and headers, [`Head::bytes`].
#[derive(Clone, Copy, Debug, Default)]
struct Span {
    start: u32,
    end: u32,
}

/// The position of one header in the buffer that stores an HTTP message's start line and headers, [`Head::bytes`].
#[derive(Clone, Copy, Debug)]
struct HeaderSlot {
    name: Span,
    value: Span,
    kind: KnownHeader,
    /// Whether the header is stored as `Name: value CR LF`, and can be copied verbatim.
    is_canonical: bool,
}

/// One HTTP header, borrowed from the message that contains it.
#[derive(Clone, Copy, Debug)]
pub struct HeaderField<'a> {
    pub kind: KnownHeader,
    pub name: &'a [u8],
    /// The HTTP header's value, without surrounding whitespace.
    pub value: &'a [u8],
}

/// The start line and headers of a request or a response. Can be reused for the next message.
#[derive(Clone, Default)]
pub struct Head {
    /// The bytes of the start line and headers as received, followed by the bytes of all later additions, such as new
    /// headers.
    bytes: Vec<u8>,
    slots: Vec<HeaderSlot>,
    /// The method of a request; empty for a response.
    method: Span,
    target: Span,
    /// The path and query of a request. They differ from the received request target if that is in absolute form or the
    /// path was rewritten.
    path: Span,
    /// The location of the authority (host) in the HTTP request target, if the request target has one.
    authority: Option<Span>,
    /// The status of a response; 0 for a request.
    status: u16,
    reason: Span,
    is_http10: bool,
    framing: FramingInfo,
    /// The names of the request headers that the proxy has set or removed. A client must not be able to send its own
    /// values for them, either under an alternative spelling of the name or as trailers; see [`protected`].
    protected: Vec<protected::ProtectedName>,
}

impl Recycle for Head {
    #[inline]
    fn recycle(&mut self) {
        clear(&mut self.slots);
        self.reset(FramingInfo::default());
    }
}

impl Head {
    /// Parses the request head at the start of `bytes`. Returns its length in bytes, or `None` if it is incomplete.
    pub fn parse_request(&mut self, bytes: &[u8], max: usize) -> Result<Option<usize>, MalformedHead> {
        let Some(skipped) = leading_empty_lines(bytes)? else { return Ok(None) };
        let message = &bytes[skipped..];
        let mut scanner = Scanner::new(message);
        let scanned = match scanner.request_line() {
            Ok(line) => scanner.headers(&mut self.slots, HEADER_COUNT_MAX).map(|framing| (line, framing)),
            Err(stop) => Err(stop),
        };
        let (RequestLine { method, target, is_http10 }, framing) = match scanned {
            Ok(scanned) => scanned,
            Err(stop) => return classify(stop, message).map_or_else(|| check_partial(message, max), Err),
        };
        let used = scanner.at;
        // 10: two spaces and `HTTP/1.1`.
        if method.len() + target.len() + 10 > REQUEST_LINE_MAX {
            return self.refuse(MalformedHead::RequestLineTooLong);
        }
        if skipped + used > max {
            return self.refuse(MalformedHead::HeadTooLarge);
        }
        self.fill(&message[..used], framing, is_http10);
        (self.method, self.target) = (method, target);
        if !TARGET_CHARS.contains_all(self.slice(target)) {
            return Err(MalformedHead::InvalidTarget);
        }
        self.parse_target();
        if scanner.has_bare_line_feed {
            return Err(MalformedHead::BareLineFeed);
        }
        Ok(Some(skipped + used))
    }

    /// Checks a request against the app's limits on request line length and header count, which are stricter than the
    /// global ones.
    #[inline]
    pub fn check_size(&self, line_bytes_max: u16, headers_max: u8) -> Result<(), MalformedHead> {
        // 10: two spaces and `HTTP/1.1`.
        if self.slice(self.method).len() + self.slice(self.target).len() + 10 > usize::from(line_bytes_max) {
            return Err(MalformedHead::RequestLineTooLong);
        }
        if self.slots.len() > usize::from(headers_max) { Err(MalformedHead::TooManyHeaders) } else { Ok(()) }
    }

    #[inline]
    pub fn method(&self) -> &[u8] {
        self.slice(self.method)
    }

    /// Returns the path and query of a request, or `*` for an asterisk-form request target.
    #[inline]
    pub fn path_and_query(&self) -> &str {
        std::str::from_utf8(self.slice(self.path)).expect("the path was validated as UTF-8")
    }

    /// The path of a request without the query, as used for route matching.
    #[inline]
    pub fn path(&self) -> &str {
        std::str::from_utf8(self.path_bytes()).expect("the path was validated as UTF-8")
    }

    /// Returns the path and query of a request as bytes. Unlike [`Head::path_and_query`], it does not validate UTF-8
    /// again.
    #[inline]
    pub fn path_and_query_bytes(&self) -> &[u8] {
        self.slice(self.path)
    }

    /// Returns the path of a request as bytes. Unlike [`Head::path`], it does not validate UTF-8 again.
    #[inline]
    pub fn path_bytes(&self) -> &[u8] {
        let path = self.slice(self.path);
        memchr(b'?', path).map_or(path, |query| &path[..query])
    }

    /// The query of a request without its `?`; empty if there is none.
    #[inline]
    pub fn query(&self) -> &str {
        let target = self.path_and_query();
        memchr(b'?', target.as_bytes()).map_or("", |at| &target[at + 1..])
    }

    /// Replaces the method of a request.
    #[inline]
    pub fn set_method(&mut self, method: &[u8]) {
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(method);
        self.method = span(begin, self.bytes.len());
    }

    /// Replaces the path and query of a request.
    #[inline]
    pub fn set_path(&mut self, path: &str) {
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(path.as_bytes());
        self.path = span(begin, self.bytes.len());
    }

    /// Replaces the path of a request, and keeps its query.
    #[inline]
    pub fn set_path_before_query(&mut self, path: &str) {
        let query = self.path.start as usize + self.path_bytes().len()..self.path.end as usize;
        self.set_path(path);
        self.bytes.extend_from_within(query);
        self.path = span(self.path.start as usize, self.bytes.len());
    }

    /// Replaces the status of a response, and drops its reason phrase.
    #[inline]
    pub fn set_status(&mut self, status: u16) {
        self.status = status;
        self.reason = Span::default();
    }

    /// Replaces the first `skip` bytes of the request path with the prefix `add`. A `/` is inserted after the prefix if
    /// the rest of the path does not start with one.
    #[inline]
    pub fn replace_path(&mut self, skip: usize, add: &str) {
        let rest = self.path.start as usize + skip..self.path.end as usize;
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(add.as_bytes());
        if self.bytes[rest.clone()].first() != Some(&b'/') {
            self.bytes.push(b'/');
        }
        self.bytes.extend_from_within(rest);
        self.path = span(begin, self.bytes.len());
    }

    /// The host in the request target, if the target is in absolute form, or in authority form and
    /// [`Head::parse_authority_form`] was called.
    #[inline]
    pub fn authority(&self) -> Option<&[u8]> {
        self.authority.map(|authority| self.slice(authority))
    }

    /// Treats the whole HTTP request target as a host and port, as in a CONNECT request (RFC 9112 §3.2.3).
    #[inline]
    pub fn parse_authority_form(&mut self) {
        self.authority = Some(self.target);
    }

    #[inline]
    pub fn status(&self) -> u16 {
        self.status
    }

    #[inline]
    pub fn is_http10(&self) -> bool {
        self.is_http10
    }

    #[inline]
    pub fn framing(&self) -> &FramingInfo {
        &self.framing
    }

    /// Whether the HTTP message has a header of the given kind, or had one that has since been removed.
    #[inline]
    pub fn has(&self, kind: KnownHeader) -> bool {
        self.framing.present & kind.bit() != 0
    }

    /// Like [`Head::has`], for all headers that a proxy may have to remove because they apply to one hop.
    #[inline]
    pub fn has_hop_by_hop(&self) -> bool {
        use KnownHeader::{ClientCert, ContentLength, Date, Forwarded, Host, Other, XForwarded, XRealIp};
        let end_to_end = [Other, Host, ContentLength, Date, XForwarded, Forwarded, XRealIp, ClientCert];
        self.framing.present & !end_to_end.iter().fold(0, |bits, kind| bits | kind.bit()) != 0
    }

    /// Returns false if no header has a name as long as `name`.
    #[inline]
    fn may_have(&self, name: &[u8]) -> bool {
        self.framing.name_lengths & length_bit(name.len()) != 0
    }

    /// Returns the values of all headers with this name, compared case-insensitively.
    #[inline]
    pub fn get_all_named<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        let slots = if self.may_have(name) { &self.slots[..] } else { &[] };
        slots.iter().filter(|slot| slot.is_named(&self.bytes, name)).map(|slot| self.slice(slot.value))
    }

    /// Returns the values of all cookies with this name in a request's `Cookie` headers, in order (RFC 6265 §5.4).
    pub fn cookies<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        self.all_cookies().filter(move |(other, _)| *other == name.as_bytes()).map(|(_, value)| value)
    }

    /// Returns the name and the value of each cookie in a request's `Cookie` headers, in order.
    pub fn all_cookies(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let pairs = self.get_all_named(b"cookie").flat_map(|header| header.split(|byte| *byte == b';'));
        pairs.filter_map(|pair| {
            let at = pair.iter().position(|byte| *byte == b'=')?;
            Some((pair[..at].trim_ascii(), pair[at + 1..].trim_ascii()))
        })
    }

    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = HeaderField<'_>> {
        self.slots.iter().map(|slot| HeaderField {
            kind: slot.kind,
            name: self.slice(slot.name),
            value: self.slice(slot.value),
        })
    }

    /// Returns the values of all headers in the HTTP message that have the given well-known name.
    #[inline]
    pub fn get_all(&self, kind: KnownHeader) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.slots.iter().filter(move |slot| slot.kind == kind).map(|slot| self.slice(slot.value))
    }

    /// Returns the elements of a comma-separated header, across all its lines (RFC 9110 §5.6.1).
    #[inline]
    pub fn tokens(&self, kind: KnownHeader) -> impl Iterator<Item = &[u8]> {
        self.get_all(kind).flat_map(tokens)
    }

    /// Returns the value of the first header with this well-known name. Very cheap if there is none.
    #[inline]
    pub fn get(&self, kind: KnownHeader) -> Option<&[u8]> {
        if self.has(kind) { self.get_all(kind).next() } else { None }
    }

    /// Overwrites this HTTP message head with a copy of `other`, reusing the buffers that it has already allocated.
    pub fn copy_from(&mut self, other: &Head) {
        let Head { mut bytes, mut slots, mut protected, .. } = std::mem::take(self);
        bytes.clone_from(&other.bytes);
        slots.clone_from(&other.slots);
        protected.clone_from(&other.protected);
        *self = Head { bytes, slots, protected, ..*other };
    }

    /// Returns the allocated capacity of this HTTP message head's buffers, in bytes.
    pub fn allocated_bytes(&self) -> usize {
        self.bytes.capacity()
            + self.slots.capacity() * size_of::<HeaderSlot>()
            + self.protected.capacity() * size_of::<protected::ProtectedName>()
    }

    /// Removes every header for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(HeaderField<'_>) -> bool) {
        let Head { bytes, slots, .. } = self;
        retain_slots(slots, |slot| {
            keep(HeaderField {
                kind: slot.kind,
                name: slice(bytes, slot.name),
                value: slice(bytes, slot.value),
            })
        });
    }

    /// Removes all headers with this name, compared case-insensitively. Unlike [`Head::remove`], this leaves
    /// alternative spellings (such as `X_User` for `X-User`) and trailers of that name alone.
    #[inline]
    pub fn remove_named(&mut self, name: &[u8]) {
        if self.may_have(name) {
            let Head { bytes, slots, .. } = self;
            retain_slots(slots, |slot| !slot.is_named(bytes, name));
        }
    }

    /// Replaces the framing headers of an HTTP message with a `Content-Length`, once its whole body is known.
    pub fn set_content_length(&mut self, length: u64) {
        self.retain(|header| {
            !matches!(header.kind, KnownHeader::ContentLength | KnownHeader::TransferEncoding)
        });
        self.add("Content-Length", &[length.to_string().as_bytes()]);
        let framing = &mut self.framing;
        (framing.content_length, framing.content_length_count) = (Some(length), 1);
        framing.present &= !KnownHeader::TransferEncoding.bit();
        (framing.transfer_encoding_count, framing.has_framed_body) = (0, false);
    }

    /// Appends a header whose value is the concatenation of the parts in `value`.
    pub fn add(&mut self, name: &str, value: &[&[u8]]) {
        self.add_known(header_kind(name.as_bytes()), name, value);
    }

    /// Like [`Head::add`], for a constant header `name` whose `kind` is already known. Inlining turns copying the name
    /// and the separators into a few store instructions.
    #[inline(always)]
    pub fn add_known(&mut self, kind: KnownHeader, name: &str, value: &[&[u8]]) {
        debug_assert_eq!(kind, header_kind(name.as_bytes()));
        self.push_line(kind, name.as_bytes(), value);
    }

    #[inline(always)]
    fn push_line(&mut self, kind: KnownHeader, name: &[u8], value: &[&[u8]]) {
        self.push_line_with(kind, name, |bytes| value.iter().for_each(|part| bytes.extend_from_slice(part)));
    }

    #[inline(always)]
    fn push_line_with(&mut self, kind: KnownHeader, name: &[u8], write_value: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(b": ");
        write_value(&mut self.bytes);
        self.bytes.extend_from_slice(b"\r\n");
        self.index_line(kind, start, name.len());
    }

    /// Appends a header that was serialised in advance.
    #[inline]
    pub fn add_line(&mut self, line: &HeaderLine) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(line.text.as_bytes());
        self.index_line(line.kind, start, line.name_bytes);
    }

    /// Makes the line from `start` to the end of the buffer a header.
    #[inline(always)]
    fn index_line(&mut self, kind: KnownHeader, start: usize, name_bytes: usize) {
        let (name, value) =
            (span(start, start + name_bytes), span(start + name_bytes + 2, self.bytes.len() - 2));
        self.framing.present |= kind.bit();
        self.framing.name_lengths |= length_bit(name_bytes);
        self.slots.push(HeaderSlot { name, value, kind, is_canonical: true });
    }

    /// Appends a header `name` with a copy of the value of the first existing header that matches the well-known header
    /// `of`. Returns false if there is no such header.
    #[inline(always)]
    pub fn add_copy(&mut self, name: &str, of: KnownHeader) -> bool {
        let Some(slot) = self.slots.iter().find(|slot| slot.kind == of) else { return false };
        let value = slot.value.start as usize..slot.value.end as usize;
        let name = name.as_bytes();
        self.push_line_with(header_kind(name), name, |bytes| bytes.extend_from_within(value));
        true
    }

    /// Sets `Host` to the authority of the request target, if it has one (RFC 9112 §3.2.2).
    #[inline]
    pub fn set_host_from_authority(&mut self) {
        let Some(authority) = self.authority else { return };
        if !self.slots.iter().any(|slot| slot.kind == KnownHeader::Host) {
            self.add("Host", &[]);
        }
        if let Some(slot) = self.slots.iter_mut().find(|slot| slot.kind == KnownHeader::Host) {
            slot.value = authority;
            slot.is_canonical = false;
        }
    }

    /// Writes the HTTP/1.1 request line, such as `GET /path HTTP/1.1`. The version is fixed, because an intermediary
    /// sends its own (RFC 9110 §2.5).
    #[inline]
    pub fn write_request_line(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.slice(self.method));
        out.push(b' ');
        out.extend_from_slice(self.slice(self.path));
        out.extend_from_slice(b" HTTP/1.1\r\n");
    }

    /// Writes a line such as `HTTP/1.1 200 OK`, even for an HTTP/1.0 client: a sender states its own version (RFC 9110
    /// §2.5).
    #[inline]
    pub fn write_status_line(&self, out: &mut Vec<u8>) {
        let mut start = *b"HTTP/1.1 000 ";
        start[9..12].copy_from_slice(&status_digits(self.status));
        out.extend_from_slice(&start);
        out.extend_from_slice(self.slice(self.reason));
        out.extend_from_slice(b"\r\n");
    }

    /// Serializes the header lines of an HTTP message. Adjacent headers that need no change are copied together.
    pub fn write_headers(&self, out: &mut Vec<u8>) {
        let mut slots = &self.slots[..];
        while let [first, rest @ ..] = slots {
            slots = rest;
            if !first.is_canonical {
                self.write_canonical(first, out);
                continue;
            }
            let mut end = first.value.end + 2;
            while let [next, rest @ ..] = slots
                && next.is_canonical
                && next.name.start == end
            {
                (end, slots) = (next.value.end + 2, rest);
            }
            out.extend_from_slice(self.slice(Span { start: first.name.start, end }));
        }
    }

    #[inline(never)]
    fn write_canonical(&self, slot: &HeaderSlot, out: &mut Vec<u8>) {
        header_lines::write_line(self.slice(slot.name), self.slice(slot.value), out);
    }

    /// Starts a new message, whose headers the scanner has put into `slots`.
    #[inline(always)]
    fn fill(&mut self, bytes: &[u8], framing: FramingInfo, is_http10: bool) {
        self.reset(framing);
        self.is_http10 = is_http10;
        self.bytes.extend_from_slice(bytes);
    }

    /// Resets everything but `slots`.
    #[inline(always)]
    fn reset(&mut self, new_framing: FramingInfo) {
        let Head {
            bytes,
            slots: _,
            method,
            target,
            path,
            authority,
            status,
            reason,
            is_http10,
            framing,
            protected,
        } = self;
        clear(bytes);
        clear(protected);
        (*method, *target, *path, *authority, *status, *reason, *is_http10) = Default::default();
        *framing = new_framing;
    }

    /// Drops the scanned headers of a message that is too large to copy.
    #[cold]
    fn refuse(&mut self, reason: MalformedHead) -> Result<Option<usize>, MalformedHead> {
        self.recycle();
        Err(reason)
    }

    /// Splits an absolute-form request target into authority and path (RFC 9112 §3.2.2). A target in neither absolute
    /// form nor origin form is left for later request validation.
    fn parse_target(&mut self) {
        self.path = self.target;
        let target = self.slice(self.target);
        if target.first() == Some(&b'/') {
            return;
        }
        let scheme = [&b"http://"[..], b"https://"].into_iter().find(|scheme| {
            target.len() >= scheme.len() && target[..scheme.len()].eq_ignore_ascii_case(scheme)
        });
        let Some(scheme) = scheme else { return };
        let start = self.target.start as usize + scheme.len();
        let rest = &target[scheme.len()..];
        let end = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).unwrap_or(rest.len());
        let has_path = rest.get(end) == Some(&b'/');
        self.authority = Some(span(start, start + end));
        let path = start + end..self.target.end as usize;
        if has_path {
            self.path = span(path.start, path.end);
        } else {
            let begin = self.bytes.len();
            self.bytes.push(b'/');
            self.bytes.extend_from_within(path);
            self.path = span(begin, self.bytes.len());
        }
    }

    #[inline]
    fn slice(&self, span: Span) -> &[u8] {
        slice(&self.bytes, span)
    }
}

impl Span {
    fn len(self) -> usize {
        (self.end - self.start) as usize
    }
}

impl HeaderSlot {
    /// Whether the header has the given name, compared case-insensitively. Lengths are compared first, which rules out
    /// most headers without reading the message buffer.
    #[inline]
    fn is_named(&self, bytes: &[u8], name: &[u8]) -> bool {
        self.name.len() == name.len() && eq_ignore_case(slice(bytes, self.name), name)
    }
}

impl KnownHeader {
    fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// Names whose lengths differ by a multiple of 64 share a bit.
#[inline]
fn length_bit(length: usize) -> u64 {
    1 << (length % 64)
}

impl FramingInfo {
    #[inline]
    fn record(&mut self, kind: KnownHeader, value: &[u8]) {
        self.present |= kind.bit();
        match kind {
            KnownHeader::Host => self.host_count = self.host_count.saturating_add(1),
            KnownHeader::ContentLength => {
                self.content_length_count = self.content_length_count.saturating_add(1);
                self.content_length = parse_content_length(value);
            }
            KnownHeader::TransferEncoding => {
                self.transfer_encoding_count = self.transfer_encoding_count.saturating_add(1);
                self.is_chunked = value.eq_ignore_ascii_case(b"chunked");
            }
            KnownHeader::Connection if value == b"keep-alive" => self.options.keep_alive = true,
            KnownHeader::Connection => tokens(value).for_each(|token| self.options.record(token)),
            KnownHeader::Other
            | KnownHeader::KeepAlive
            | KnownHeader::ProxyConnection
            | KnownHeader::ProxyAuthenticate
            | KnownHeader::ProxyAuthorization
            | KnownHeader::Te
            | KnownHeader::Upgrade
            | KnownHeader::Http2Settings
            | KnownHeader::Expect
            | KnownHeader::Date
            | KnownHeader::XForwarded
            | KnownHeader::Forwarded
            | KnownHeader::ClientCert
            | KnownHeader::XRealIp => {}
        }
    }
}

impl ConnectionOptions {
    fn record(&mut self, token: &[u8]) {
        if token.eq_ignore_ascii_case(b"close") {
            self.close = true;
        } else if token.eq_ignore_ascii_case(b"keep-alive") {
            self.keep_alive = true;
        } else if token.eq_ignore_ascii_case(b"upgrade") {
            self.upgrade = true;
        } else if !token.eq_ignore_ascii_case(b"te") {
            self.lists_headers = true;
        }
    }
}

/// Returns the non-empty elements of a comma-separated header value.
#[inline]
pub fn tokens(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|&byte| byte == b',').map(<[u8]>::trim_ascii).filter(|token| !token.is_empty())
}

/// Classifies a header by its name, case-insensitively.
#[inline(always)]
pub fn header_kind(name: &[u8]) -> KnownHeader {
    match name.len() {
        2 if has_prefix(name, b"te") => KnownHeader::Te,
        4 if has_prefix(name, b"host") => KnownHeader::Host,
        4 if has_prefix(name, b"date") => KnownHeader::Date,
        6 if has_prefix(name, b"expect") => KnownHeader::Expect,
        7 if has_prefix(name, b"upgrade") => KnownHeader::Upgrade,
        9 if has_prefix(name, b"forwarded") => KnownHeader::Forwarded,
        9 if has_prefix(name, b"x-real-ip") => KnownHeader::XRealIp,
        10 if has_prefix(name, b"connection") => KnownHeader::Connection,
        10 if has_prefix(name, b"keep-alive") => KnownHeader::KeepAlive,
        11 if has_prefix(name, b"client-cert") => KnownHeader::ClientCert,
        14 if has_prefix(name, b"content-length") => KnownHeader::ContentLength,
        14 if has_prefix(name, b"http2-settings") => KnownHeader::Http2Settings,
        16 if has_prefix(name, b"proxy-connection") => KnownHeader::ProxyConnection,
        17 if has_prefix(name, b"transfer-encoding") => KnownHeader::TransferEncoding,
        17 if has_prefix(name, b"client-cert-chain") => KnownHeader::ClientCert,
        18 if has_prefix(name, b"proxy-authenticate") => KnownHeader::ProxyAuthenticate,
        19 if has_prefix(name, b"proxy-authorization") => KnownHeader::ProxyAuthorization,
        _ if has_prefix(name, b"x-forwarded-") => KnownHeader::XForwarded,
        _ => KnownHeader::Other,
    }
}

/// Whether `name` starts with `prefix`, compared case-insensitively. `prefix` is a literal of lower-case letters,
/// digits and `-`, so that inlining leaves one comparison with a constant for every eight bytes.
#[inline(always)]
fn has_prefix(name: &[u8], prefix: &[u8]) -> bool {
    let word = |bytes: &[u8]| {
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        u64::from_le_bytes(word)
    };
    let Some(name) = name.get(..prefix.len()) else { return false };
    (0..prefix.len()).step_by(8).all(|start| {
        let end = prefix.len().min(start + 8);
        let (name, prefix) = (word(&name[start..end]), word(&prefix[start..end]));
        // Only the letters of the prefix have bit 0x40, and their two cases differ in bit 0x20.
        let case_bits = (prefix & 0x4040_4040_4040_4040) >> 1;
        (name | case_bits) == prefix
    })
}

/// Removes the header entries for which `keep` returns false. Used instead of [`Vec::retain`], which costs a call for
/// each element because its predicate is not inlined.
#[inline]
fn retain_slots(slots: &mut Vec<HeaderSlot>, keep: impl Fn(&HeaderSlot) -> bool) {
    let mut kept = 0;
    for index in 0..slots.len() {
        if keep(&slots[index]) {
            if kept < index {
                slots[kept] = slots[index];
            }
            kept += 1;
        }
    }
    slots.truncate(kept);
}

/// Writes a status code as three digits, the only form that a status line allows.
#[inline]
pub(crate) fn write_status(status: u16, out: &mut Vec<u8>) {
    out.extend_from_slice(&status_digits(status));
}

#[inline]
fn status_digits(status: u16) -> [u8; 3] {
    let digit = |value: u16| b'0' + u8::try_from(value % 10).expect("a digit fits in u8");
    [digit(status / 100), digit(status / 10), digit(status)]
}

/// Parses the value of `Content-Length`: digits only, unlike `u64::from_str`, which also accepts a `+`. Values above 63
/// bits are rejected, because RFC 9110 §8.6 warns of overflows: many implementations use a signed integer and would
/// read a negative length.
fn parse_content_length(value: &[u8]) -> Option<u64> {
    if value.is_empty() {
        return None;
    }
    let number = value.iter().try_fold(0_i64, |number, byte| {
        let digit = byte.is_ascii_digit().then(|| i64::from(byte - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })?;
    u64::try_from(number).ok()
}

/// Returns the length in bytes of the empty lines before a request, or `None` if no other line has started yet.
fn leading_empty_lines(bytes: &[u8]) -> Result<Option<usize>, MalformedHead> {
    let mut at = 0;
    loop {
        match bytes[at..] {
            [b'\r', b'\n', ..] if at == 2 * EMPTY_LINES_MAX => return Err(MalformedHead::TooManyEmptyLines),
            [b'\r', b'\n', ..] => at += 2,
            [] | [b'\r'] => return Ok(None),
            [b'\n', ..] => return Err(MalformedHead::BareLineFeed),
            [..] => return Ok(Some(at)),
        }
    }
}

/// Whether newly received bytes may contain the empty line that ends an HTTP header section. `scanned` is the number of
/// leading bytes already searched.
#[inline]
pub fn may_be_complete(bytes: &[u8], scanned: usize) -> bool {
    let from = scanned.saturating_sub(2);
    memchr::memchr_iter(b'\n', &bytes[from..])
        .any(|at| matches!(bytes[..from + at], [.., b'\n'] | [.., b'\n', b'\r']))
}

/// Rejects an incomplete HTTP header section that already exceeds its size limit. Returns `Ok(None)` if more bytes may
/// follow.
#[inline]
pub fn check_partial(message: &[u8], max: usize) -> Result<Option<usize>, MalformedHead> {
    let line = memchr(b'\n', &message[..message.len().min(REQUEST_LINE_MAX)]);
    if line.is_none() && message.len() >= REQUEST_LINE_MAX {
        return Err(MalformedHead::RequestLineTooLong);
    }
    if message.len() >= max { Err(MalformedHead::HeadTooLarge) } else { Ok(None) }
}

/// Returns `None` if more bytes may complete the message.
fn classify(stop: Stop, message: &[u8]) -> Option<MalformedHead> {
    match stop {
        Stop::Incomplete => None,
        Stop::TooManyHeaders => Some(MalformedHead::TooManyHeaders),
        // This affects only logs and metrics: the connection is closed in either case.
        Stop::Invalid => Some(match memchr(b'\n', message) {
            Some(end) if end == 0 || message[end - 1] != b'\r' => MalformedHead::BareLineFeed,
            Some(_) | None => MalformedHead::Syntax,
        }),
    }
}

/// Percent-encodes the characters of a request target that strict parsers reject, such as the `http` crate and many
/// HTTP/2 servers.
pub fn escape_target(target: &str) -> Cow<'_, str> {
    let needs_escape = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`');
    if !target.as_bytes().iter().any(needs_escape) {
        return target.into();
    }
    let mut encoded = String::with_capacity(target.len() + 16);
    for char in target.chars() {
        match char {
            '"' => encoded.push_str("%22"),
            '<' => encoded.push_str("%3C"),
            '>' => encoded.push_str("%3E"),
            '`' => encoded.push_str("%60"),
            char => encoded.push(char),
        }
    }
    encoded.into()
}

#[inline]
fn slice(bytes: &[u8], span: Span) -> &[u8] {
    &bytes[span.start as usize..span.end as usize]
}

#[allow(clippy::cast_possible_truncation, reason = "the bytes of a head are bounded far below 2^32")]
#[inline]
fn span(start: usize, end: usize) -> Span {
    Span { start: start as u32, end: end as u32 }
}

/// Whether `host` is a valid host, with or without a port (RFC 3986 §3.2.2). An empty host is rejected (RFC 9110
/// §4.2.1), and so is the comma that the RFC allows: it looks like two merged `Host` headers.
pub fn is_host(host: &[u8]) -> bool {
    let is_valid_port = |rest: &[u8]| match rest.split_first() {
        None => true,
        Some((b':', port)) => port.iter().all(u8::is_ascii_digit),
        Some(_) => false,
    };
    if let Some(rest) = host.strip_prefix(b"[") {
        let Some(end) = rest.iter().position(|&b| b == b']') else { return false };
        let literal = |b: &u8| b.is_ascii_hexdigit() || matches!(b, b':' | b'.');
        return end > 0 && rest[..end].iter().all(literal) && is_valid_port(&rest[end + 1..]);
    }
    static NAME: ByteSet = ByteSet::ALPHANUMERIC.with(b"-._~%!$&'()*+;=");
    let end = NAME.leading(host);
    end > 0 && is_valid_port(&host[end..])
}

impl AsMut<Head> for Head {
    fn as_mut(&mut self) -> &mut Head {
        self
    }
}

#[cfg(test)]
mod tests;

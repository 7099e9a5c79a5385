//! Reads the lines of an HTTP/1 head (RFC 9112 §3 to §5) in one pass, and rejects a wrong byte as soon as it has arrived.

use super::{FramingInfo, HeaderSlot, KnownHeader, Span, header_kind, length_bit, span};
use crate::{ascii::printable_bytes, byte_set::ByteSet};

/// RFC 9110 §5.6.2.
static TOKEN: ByteSet = ByteSet::ALPHANUMERIC.with(b"!#$%&'*+-.^_`|~");

/// Why a scan has not reached the end of the head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Incomplete,
    Invalid,
    TooManyHeaders,
}

pub(super) struct RequestLine {
    pub(super) method: Span,
    pub(super) target: Span,
    pub(super) is_http10: bool,
}

pub(super) struct StatusLine {
    pub(super) status: u16,
    /// Empty unless it is ASCII.
    pub(super) reason: Span,
    pub(super) is_http10: bool,
}

pub(super) struct Scanner<'a> {
    bytes: &'a [u8],
    /// How many bytes have been read.
    pub(super) at: usize,
    /// Whether a line has ended without its CR.
    pub(super) has_bare_line_feed: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Scanner { bytes, at: 0, has_bare_line_feed: false }
    }

    #[inline(always)]
    pub(super) fn request_line(&mut self) -> Result<RequestLine, Stop> {
        let method = self.word(|byte| TOKEN.contains(byte), b' ')?;
        let target = self.word(|byte| byte > b' ' && byte != 0x7f, b' ')?;
        let text = super::slice(self.bytes, target);
        if !text.is_ascii() && std::str::from_utf8(text).is_err() {
            return Err(Stop::Invalid);
        }
        let is_http10 = self.version()?;
        self.line_end()?;
        Ok(RequestLine { method, target, is_http10 })
    }

    /// Also accepts empty lines before it, several spaces for one, and a missing reason.
    #[inline(always)]
    pub(super) fn status_line(&mut self) -> Result<StatusLine, Stop> {
        while matches!(self.peek()?, b'\r' | b'\n') {
            self.line_end()?;
        }
        let is_http10 = self.version()?;
        self.next(|byte| byte == b' ')?;
        self.skip(|byte| byte == b' ');
        let mut status = 0;
        for _ in 0..3 {
            status = status * 10 + u16::from(self.next(|byte| byte.is_ascii_digit())? - b'0');
        }
        let has_reason = self.skip(|byte| byte == b' ').len() > 0;
        let reason = Some(if has_reason { self.text() } else { Span::default() });
        self.line_end()?;
        let reason = reason.filter(|reason| super::slice(self.bytes, *reason).is_ascii()).unwrap_or_default();
        Ok(StatusLine { status, reason, is_http10 })
    }

    /// Reads up to `max` headers and the empty line, and replaces `slots` with them. A failure leaves `slots` as it was.
    #[inline(always)]
    pub(super) fn headers(&mut self, slots: &mut Vec<HeaderSlot>, max: usize) -> Result<FramingInfo, Stop> {
        let (before, mut framing) = (slots.len(), FramingInfo::default());
        let end = append_headers(self.bytes, self.at, slots, before + max, &mut framing);
        let result = end.and_then(|(at, has_bare_line_feed)| {
            self.at = at;
            self.has_bare_line_feed |= has_bare_line_feed;
            self.line_end()
        });
        match result {
            Ok(_) if before == 0 => {}
            Ok(_) => drop(slots.drain(..before)),
            Err(_) => slots.truncate(before),
        }
        result.map(|_| framing)
    }

    /// Reads a header in any valid form.
    #[cold]
    fn header(&mut self) -> Result<(Span, Span), Stop> {
        let is_blank = |byte| matches!(byte, b' ' | b'\t');
        let name = self.word(|byte| TOKEN.contains(byte), b':')?;
        self.skip(is_blank);
        let mut value = self.text();
        self.line_end()?;
        while value.end > value.start && is_blank(self.bytes[value.end as usize - 1]) {
            value.end -= 1;
        }
        Ok((name, value))
    }

    /// Returns whether it is HTTP/1.0.
    #[inline(always)]
    fn version(&mut self) -> Result<bool, Stop> {
        match &self.bytes[self.at..] {
            [b'H', b'T', b'T', b'P', b'/', b'1', b'.', minor @ (b'0' | b'1'), ..] => {
                self.at += 8;
                Ok(*minor == b'0')
            }
            rest if b"HTTP/1.".starts_with(rest) => Err(Stop::Incomplete),
            _ => Err(Stop::Invalid),
        }
    }

    /// Returns whether it has a CR.
    #[inline(always)]
    fn line_end(&mut self) -> Result<bool, Stop> {
        let has_return = match self.bytes[self.at..] {
            [b'\r', b'\n', ..] => true,
            [b'\n', ..] => false,
            [] | [b'\r'] => return Err(Stop::Incomplete),
            _ => return Err(Stop::Invalid),
        };
        self.at += 1 + usize::from(has_return);
        self.has_bare_line_feed |= !has_return;
        Ok(has_return)
    }

    /// Reads up to the next control character other than a tab.
    #[inline(always)]
    fn text(&mut self) -> Span {
        let start = self.at;
        loop {
            self.at += printable_bytes(&self.bytes[self.at..]);
            if self.peek() != Ok(b'\t') {
                return span(start, self.at);
            }
            self.at += 1;
        }
    }

    /// Reads one or more allowed bytes, and the `delimiter` after them.
    #[inline(always)]
    fn word(&mut self, is_allowed: impl Fn(u8) -> bool, delimiter: u8) -> Result<Span, Stop> {
        let word = self.skip(is_allowed);
        self.next(|byte| byte == delimiter && word.len() > 0)?;
        Ok(word)
    }

    #[inline(always)]
    fn skip(&mut self, is_skipped: impl Fn(u8) -> bool) -> Span {
        let start = self.at;
        while self.peek().is_ok_and(&is_skipped) {
            self.at += 1;
        }
        span(start, self.at)
    }

    #[inline(always)]
    fn next(&mut self, is_expected: impl Fn(u8) -> bool) -> Result<u8, Stop> {
        let byte = self.peek()?;
        self.at += 1;
        if is_expected(byte) { Ok(byte) } else { Err(Stop::Invalid) }
    }

    #[inline(always)]
    fn peek(&self) -> Result<u8, Stop> {
        self.bytes.get(self.at).copied().ok_or(Stop::Incomplete)
    }
}

/// Reads the headers from `at` on. Returns where the empty line begins, and whether a line has ended without its CR.
/// Requests and responses share this code, so that it stays in the CPU's cache.
#[inline(never)]
fn append_headers(
    bytes: &[u8],
    mut at: usize,
    slots: &mut Vec<HeaderSlot>,
    max: usize,
    framing: &mut FramingInfo,
) -> Result<(usize, bool), Stop> {
    let mut has_bare_line_feed = false;
    loop {
        let line = &bytes[at..];
        if matches!(line.first().ok_or(Stop::Incomplete)?, b'\r' | b'\n') {
            return Ok((at, has_bare_line_feed));
        }
        let (name, value, is_canonical) = match canonical_line(line) {
            Some((colon, end)) => {
                let start = at;
                at += end + 2;
                (span(start, start + colon), span(start + colon + 2, start + end), true)
            }
            None => {
                let mut scanner = Scanner { bytes, at, has_bare_line_feed };
                let (name, value) = scanner.header()?;
                (at, has_bare_line_feed) = (scanner.at, scanner.has_bare_line_feed);
                (name, value, false)
            }
        };
        if slots.len() == max {
            return Err(Stop::TooManyHeaders);
        }
        let kind = header_kind(super::slice(bytes, name));
        framing.name_lengths |= length_bit(name.len());
        if kind != KnownHeader::Other {
            framing.record(kind, super::slice(bytes, value));
        }
        slots.push(HeaderSlot { name, value, kind, is_canonical });
    }
}

/// Returns where the name and the value end, if `bytes` starts with `Name: value CR LF` without further blanks around
/// the value or tabs in it.
#[inline(always)]
fn canonical_line(bytes: &[u8]) -> Option<(usize, usize)> {
    let colon = TOKEN.leading(bytes);
    let rest = bytes.get(colon..)?.strip_prefix(b": ").filter(|_| colon > 0)?;
    match rest.split_at_checked(printable_bytes(rest))? {
        ([b' ', ..] | [.., b' '], _) => None,
        (value, after) => after.starts_with(b"\r\n").then_some((colon, colon + 2 + value.len())),
    }
}

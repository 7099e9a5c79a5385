//! Reads the lines of an HTTP/1 head (RFC 9112 §3 to §5) in one pass, and rejects a wrong byte as soon as it has arrived.

use super::{FramingInfo, HeaderSlot, KnownHeader, Span, header_kind, span};
use crate::byte_set::ByteSet;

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
        let before = slots.len();
        let result = self.append_headers(slots, before + max);
        match result {
            Ok(_) if before == 0 => {}
            Ok(_) => drop(slots.drain(..before)),
            Err(_) => slots.truncate(before),
        }
        result
    }

    #[inline(always)]
    fn append_headers(&mut self, slots: &mut Vec<HeaderSlot>, max: usize) -> Result<FramingInfo, Stop> {
        let mut framing = FramingInfo::default();
        while !matches!(self.peek()?, b'\r' | b'\n') {
            let slot = self.header()?;
            if slots.len() == max {
                return Err(Stop::TooManyHeaders);
            }
            if slot.kind != KnownHeader::Other {
                framing.record(slot.kind, super::slice(self.bytes, slot.value));
            }
            slots.push(slot);
        }
        self.line_end()?;
        Ok(framing)
    }

    #[inline(always)]
    fn header(&mut self) -> Result<HeaderSlot, Stop> {
        let is_blank = |byte| matches!(byte, b' ' | b'\t');
        let start = self.at;
        self.at += token_bytes(&self.bytes[start..]);
        let name = span(start, self.at);
        self.next(|byte| byte == b':' && name.len() > 0)?;
        let has_space = self.peek()? == b' ';
        self.at += usize::from(has_space);
        let has_more_blanks = self.skip(is_blank).len() > 0;
        let mut value = self.text();
        let end = value.end;
        let has_return = self.line_end()?;
        while value.end > value.start && is_blank(self.bytes[value.end as usize - 1]) {
            value.end -= 1;
        }
        let is_canonical = has_space && !has_more_blanks && value.end == end && has_return;
        Ok(HeaderSlot { name, value, kind: header_kind(super::slice(self.bytes, name)), is_canonical })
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

/// Inlined, its loop would find no free registers.
#[inline(never)]
fn token_bytes(bytes: &[u8]) -> usize {
    bytes.iter().position(|byte| !TOKEN.contains(*byte)).unwrap_or(bytes.len())
}

/// Returns how many bytes come before the first control character. DEL is one (RFC 9110 §5.5).
#[inline(always)]
fn printable_bytes(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let mut rest = bytes;
    // Without an early exit, a block takes a few vector instructions.
    while let Some((block, after)) = rest.split_first_chunk::<16>()
        && !block.iter().fold(false, |any, byte| any | (*byte < b' ') | (*byte == 0x7f))
    {
        rest = after;
    }
    while let Some((word, after)) = rest.split_first_chunk() {
        // The subtraction borrows first at the first byte below `limit`, which sets that byte's highest bit.
        let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES * 0x80);
        let word = u64::from_le_bytes(*word);
        let controls = below(word, 0x20) | below(word ^ (ONES * 0x7f), 1);
        if controls != 0 {
            return bytes.len() - rest.len() + controls.trailing_zeros() as usize / 8;
        }
        rest = after;
    }
    bytes.len() - rest.len() + rest.iter().take_while(|byte| !byte.is_ascii_control()).count()
}

#[cfg(test)]
mod tests;

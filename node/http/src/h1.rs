//! Decodes the framing of HTTP/1 bodies (RFC 9112 §6 and §7).
//!
//! Request chunks are parsed strictly; response chunks may end their lines with a bare LF.

use std::ops::Range;

use memchr::{memchr, memchr_iter};

use crate::{
    head::{self, protected::ProtectedNames},
    pool::{Recycle, clear},
};

/// Longest chunk-size line, including extensions, in bytes. Known extensions take about a hundred.
pub const CHUNK_LINE_MAX: usize = 1024;
/// Largest trailer section of a body, in bytes.
pub const TRAILER_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of trailers per body.
const TRAILERS_MAX: usize = 100;

/// How the end of an HTTP message body is determined: by its length, by chunked encoding, or by the end of the
/// connection or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    Length(u64),
    Chunked,
    /// The body ends when the connection closes (HTTP/1) or with the last frame of its stream (HTTP/2 and HTTP/3).
    UntilClose,
}

/// Why reading an HTTP message body failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyError {
    /// The sender closed or reset the connection in the middle of the body.
    Incomplete,
    /// The framing of the HTTP/1 body, such as its chunked encoding, is malformed.
    Framing,
    /// The body is larger than the app allows.
    TooLarge,
    /// A WebAssembly filter has aborted the request.
    Filter,
}

/// The decoder of an incoming HTTP message body.
#[derive(Default)]
pub struct Decoder {
    state: DecodeState,
    line_ends: LineEnds,
    /// The range of decoded HTTP body bytes in the read buffer. Bytes that are not yet decoded follow it.
    decoded: Range<usize>,
    trailers: Vec<u8>,
    /// Header names that are stripped from a request's trailers; `None` when decoding a response.
    protected: Option<ProtectedNames>,
    /// Number of bytes of the HTTP message body read so far.
    bytes: u64,
    /// Maximum allowed size of the HTTP message body, in bytes.
    bytes_max: u64,
}

/// The line endings that are accepted in HTTP/1.1 chunked encoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LineEnds {
    #[default]
    Crlf,
    /// Accepts CRLF or a bare LF as the line ending in chunked encoding. nginx and HAProxy accept a bare LF from
    /// upstreams, so some upstreams send it.
    CrlfOrLf,
}

/// The part of an HTTP/1 body that the decoder expects next, such as a chunk size or chunk data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DecodeState {
    #[default]
    Done,
    /// Decoder state for an HTTP body of known length; holds the number of bytes that remain.
    Length(u64),
    ChunkSize,
    /// Decoder state inside a chunk of a chunked HTTP body; holds the number of bytes that remain in the chunk.
    Chunk(u64),
    /// The chunked body decoder expects the line ending that follows a chunk's data.
    ChunkEnd,
    Trailers,
    UntilClose,
}

impl Recycle for Decoder {
    #[inline]
    fn recycle(&mut self) {
        let Decoder { state, line_ends, decoded, trailers, protected, bytes, bytes_max } = self;
        (*state, *line_ends, *decoded, *bytes, *bytes_max) = Default::default();
        clear(trailers);
        if protected.is_some() {
            *protected = None;
        }
    }
}

impl Decoder {
    /// Starts decoding a new HTTP/1 message body. `bytes_max` is the size limit, in bytes; 0 = no limit.
    #[inline]
    pub fn begin(&mut self, framing: Framing, bytes_max: u64) {
        self.recycle();
        self.state = match framing {
            Framing::Length(0) => DecodeState::Done,
            Framing::Length(bytes) => DecodeState::Length(bytes),
            Framing::Chunked => DecodeState::ChunkSize,
            Framing::UntilClose => DecodeState::UntilClose,
        };
        self.bytes_max = if bytes_max == 0 { u64::MAX } else { bytes_max };
    }

    /// Starts decoding an HTTP/1 response body. Unlike with [`Decoder::begin`], the lines of its chunked encoding may
    /// end with a bare LF.
    #[inline]
    pub fn begin_response(&mut self, framing: Framing, bytes_max: u64) {
        self.begin(framing, bytes_max);
        self.line_ends = LineEnds::CrlfOrLf;
    }

    /// Removes the given header names from the trailers of a request, whether or not the trailers have arrived yet.
    #[inline]
    pub fn protect_trailers(&mut self, names: ProtectedNames) {
        self.protected = Some(names);
        self.filter_trailers();
    }

    fn filter_trailers(&mut self) {
        if let Some(protected) = self.protected.as_ref().filter(|_| !self.trailers.is_empty()) {
            protected.remove_from(&mut self.trailers);
        }
    }

    /// Makes the decoder read a body of known length until its HTTP/2 or HTTP/3 stream ends, because trailers may
    /// follow the last byte. The HTTP/2 or HTTP/3 layer checks the length instead.
    #[inline]
    pub fn read_until_end_stream(&mut self) {
        if let DecodeState::Length(_) = self.state {
            self.state = DecodeState::UntilClose;
        }
    }

    /// Whether the whole HTTP/1 body has been read and decoded, even if the caller has not consumed all of its bytes
    /// yet.
    #[inline]
    pub fn is_done(&self) -> bool {
        self.state == DecodeState::Done
    }

    /// Returns the number of bytes of the HTTP message body read so far.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of bytes left to decode in an HTTP body of known length; 0 for other bodies.
    pub fn remaining(&self) -> u64 {
        match self.state {
            DecodeState::Length(remaining) => remaining,
            DecodeState::Done
            | DecodeState::ChunkSize
            | DecodeState::Chunk(_)
            | DecodeState::ChunkEnd
            | DecodeState::Trailers
            | DecodeState::UntilClose => 0,
        }
    }

    /// Accounts for `n` bytes of an HTTP/1 body that were forwarded with `splice(2)`, bypassing the body decoder.
    #[inline]
    pub fn record_spliced(&mut self, n: u64) {
        if let DecodeState::Length(remaining) = self.state {
            self.state = if remaining == n { DecodeState::Done } else { DecodeState::Length(remaining - n) };
            self.bytes += n;
        }
    }

    /// Returns the range of the read buffer that holds decoded body bytes which have not been consumed.
    #[inline]
    pub fn decoded(&self) -> Range<usize> {
        self.decoded.clone()
    }

    #[inline]
    pub fn consume(&mut self, n: usize) {
        self.decoded.start += n;
    }

    /// Whether the HTTP body is close-delimited: it ends when its connection or stream does.
    #[inline]
    pub fn is_close_delimited(&self) -> bool {
        self.state == DecodeState::UntilClose
    }

    /// Marks the end of an HTTP body that is delimited by the end of its stream or connection. The callback
    /// `read_trailers` appends the body's trailers, as header lines, to the buffer that it is given.
    pub fn finish(&mut self, read_trailers: impl FnOnce(&mut Vec<u8>)) {
        self.state = DecodeState::Done;
        read_trailers(&mut self.trailers);
        self.filter_trailers();
    }

    /// Returns the trailers of the HTTP/1 body as header lines. They are complete once the body has ended.
    #[inline]
    pub fn trailers(&self) -> &[u8] {
        &self.trailers
    }

    /// Decodes the HTTP/1 body framing of `buffer[*start..]` in place, so that the body data is contiguous afterwards,
    /// and advances `start` past the consumed input.
    pub fn decode(&mut self, buffer: &mut [u8], start: &mut usize) -> Result<(), BodyError> {
        debug_assert!(self.decoded.is_empty(), "previously decoded bytes have not been consumed");
        let end = buffer.len();
        self.decoded = *start..*start;
        while *start < end {
            match self.state {
                DecodeState::Done => break,
                DecodeState::UntilClose => self.take_data(buffer, start, end, u64::MAX),
                DecodeState::Length(remaining) => {
                    let remaining = remaining - self.take_data(buffer, start, end, remaining);
                    self.state =
                        if remaining == 0 { DecodeState::Done } else { DecodeState::Length(remaining) };
                    0
                }
                DecodeState::Chunk(remaining) => {
                    let remaining = remaining - self.take_data(buffer, start, end, remaining);
                    self.state =
                        if remaining == 0 { DecodeState::ChunkEnd } else { DecodeState::Chunk(remaining) };
                    0
                }
                DecodeState::ChunkEnd => {
                    *start += match buffer[*start..end] {
                        [b'\r', b'\n', ..] => 2,
                        [b'\r'] => break,
                        [b'\n', ..] if self.line_ends == LineEnds::CrlfOrLf => 1,
                        _ => return Err(BodyError::Framing),
                    };
                    self.state = DecodeState::ChunkSize;
                    0
                }
                DecodeState::ChunkSize => {
                    let Some((size, used)) = parse_chunk_size(&buffer[*start..end], self.line_ends)? else {
                        break;
                    };
                    *start += used;
                    self.state = if size == 0 { DecodeState::Trailers } else { DecodeState::Chunk(size) };
                    0
                }
                DecodeState::Trailers => {
                    let Some(used) =
                        parse_trailers(&buffer[*start..end], self.line_ends, &mut self.trailers)?
                    else {
                        break;
                    };
                    self.filter_trailers();
                    *start += used;
                    self.state = DecodeState::Done;
                    0
                }
            };
        }
        if self.bytes > self.bytes_max { Err(BodyError::TooLarge) } else { Ok(()) }
    }

    /// Appends up to `max` bytes of body data to the decoded part of the read buffer, moving them within the buffer if
    /// needed. Returns the number of bytes appended.
    fn take_data(&mut self, buffer: &mut [u8], start: &mut usize, end: usize, max: u64) -> u64 {
        let n = usize::try_from(max).map_or(end - *start, |max| max.min(end - *start));
        if self.decoded.is_empty() {
            self.decoded = *start..*start + n;
        } else {
            buffer.copy_within(*start..*start + n, self.decoded.end);
            self.decoded.end += n;
        }
        *start += n;
        self.bytes += n as u64;
        n as u64
    }
}

/// Parses a chunk-size line (RFC 9112 §7.1). Returns the chunk size and the length of the line. Chunk extensions are
/// hop-by-hop and are dropped.
fn parse_chunk_size(bytes: &[u8], line_ends: LineEnds) -> Result<Option<(u64, usize)>, BodyError> {
    let Some(end) = memchr(b'\n', &bytes[..bytes.len().min(CHUNK_LINE_MAX)]) else {
        return if bytes.len() < CHUNK_LINE_MAX { Ok(None) } else { Err(BodyError::Framing) };
    };
    let line = match &bytes[..end] {
        [line @ .., b'\r'] => line,
        // After an extension, the sender may have meant the LF as part of the extension.
        line if line_ends == LineEnds::CrlfOrLf && !line.contains(&b';') => line,
        _ => return Err(BodyError::Framing),
    };
    let digits = line.iter().position(|byte| !byte.is_ascii_hexdigit()).unwrap_or(line.len());
    let (size, extensions) = line.split_at(digits);
    let is_extension = |rest: &[u8]| rest.is_empty() || rest[0] == b';';
    let is_text = |byte: &u8| *byte >= b' ' && *byte != 0x7f || *byte == b'\t';
    // At most sixteen digits fit into 64 bits, and a parser that uses a signed integer has one bit less.
    if size.is_empty()
        || size.len() > 16
        || size.len() == 16 && size[0] > b'7'
        || !is_extension(extensions.trim_ascii_start())
        || !extensions.iter().all(is_text)
    {
        return Err(BodyError::Framing);
    }
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map_or(0, u64::from);
    Ok(Some((size.iter().fold(0, |size, byte| size << 4 | digit(byte)), end + 1)))
}

/// Parses the trailer section, and writes the trailers that may be forwarded to `out`. Returns the length of the
/// section once it is complete.
fn parse_trailers(bytes: &[u8], line_ends: LineEnds, out: &mut Vec<u8>) -> Result<Option<usize>, BodyError> {
    if bytes.starts_with(b"\r\n") {
        return Ok(Some(2));
    }
    let Some(length) = trailers_length(bytes, line_ends)? else { return Ok(None) };
    let section = &bytes[..length];
    let mut fields = [httparse::EMPTY_HEADER; TRAILERS_MAX];
    match httparse::parse_headers(section, &mut fields) {
        Ok(httparse::Status::Complete((used, fields))) if used == section.len() => {
            for field in fields
                .iter()
                .filter(|field| head::header_kind(field.name.as_bytes()).is_allowed_in_trailers())
            {
                head::header_lines::write_line(field.name.as_bytes(), field.value, out);
            }
            Ok(Some(section.len()))
        }
        Ok(_) | Err(_) => Err(BodyError::Framing),
    }
}

/// Returns the length of the trailer section of a chunked HTTP body, once its terminating empty line has arrived.
fn trailers_length(bytes: &[u8], line_ends: LineEnds) -> Result<Option<usize>, BodyError> {
    let mut start = 0;
    for end in memchr_iter(b'\n', &bytes[..bytes.len().min(TRAILER_BYTES_MAX)]) {
        let line = &bytes[start..end];
        if line_ends == LineEnds::Crlf && !line.ends_with(b"\r") {
            return Err(BodyError::Framing);
        }
        if matches!(line, b"" | b"\r") {
            return Ok(Some(end + 1));
        }
        start = end + 1;
    }
    if bytes.len() < TRAILER_BYTES_MAX { Ok(None) } else { Err(BodyError::Framing) }
}

//! Bodies in transit: their old framing is taken off, the new framing is put on.
//!
//! No body is collected. Each direction has one lent buffer, and the next read waits until everything of the last one
//! is written. Chunks are decoded and encoded again, so no two readers can split them differently. Those of a request
//! are read strictly; those of a response may end their lines in a bare LF.

use std::{
    io::{self, IoSlice},
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};

use memchr::{memchr, memchr_iter};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use super::{
    disconnect::{self, DisconnectWatch, Disconnected},
    head::{self, protected::ProtectedNames},
    headers,
    read_buf::ReadBuffer,
    splice::{self, RemainingBody},
};
use crate::{
    metrics::LocalCounter,
    tcp::{pipe::Pipe, socket::LazySocket, stream::Stream},
    worker::buffers::{ReadBufferPool, Recycle, take_cleared},
};

/// Longest line with the size of a chunk and its extensions, in bytes. Known extensions have about a hundred.
const CHUNK_LINE_MAX: usize = 1024;
/// Largest trailer section of a body, in bytes.
const TRAILER_BYTES_MAX: usize = 16 * 1024;
/// Most trailers of a body.
const TRAILERS_MAX: usize = 100;
/// Largest piece of a body that is copied behind the head or chunk size before it, so that both leave in one plain
/// write. A larger piece is written from where it lies: a gathering write costs the kernel about as much as copying
/// this many bytes.
const COPY_MAX: usize = 4 * 1024;

/// A connection, or one stream of a connection. It carries either text, or frames that say themselves where a body
/// ends.
pub(crate) trait BodyIo: AsyncRead + AsyncWrite + Unpin {
    /// Whether bodies go in frames instead of text.
    fn is_framed(&self) -> bool {
        false
    }
    /// Sends some of `bytes`, and returns how many. If the third argument is there, these are the last bytes of the
    /// body, and it holds the trailers as field lines.
    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        _: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, bytes)
    }
    /// Writes some of the last bytes that the connection will ever carry, and returns how many.
    fn poll_write_last(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, bytes)
    }
    /// Writes the trailers of a body that came in frames, as field lines.
    fn take_trailers(&mut self, _: &mut Vec<u8>) {}
    /// Ready once the other end of a framed stream waits for nothing more.
    fn poll_peer_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
    /// Whether there is a TCP socket that bytes may be written to directly.
    fn is_plain_tcp(&self) -> bool {
        self.plain_tcp().is_some()
    }
    /// The TCP socket, if bytes may be written to it directly; `None` with TLS or HTTP/2.
    fn plain_tcp(&self) -> Option<&TcpStream> {
        None
    }
    /// Ready once the connection can tell that the other end has gone.
    fn poll_registered(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
    /// A future that is ready once a client that no longer sends has gone. `None`: this cannot be watched.
    fn watch_disconnect(&self) -> Option<Disconnected> {
        None
    }
}

impl BodyIo for LazySocket {
    #[cfg(target_os = "linux")]
    fn poll_write_last(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.send_with_fin(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Pin::new(self).poll_write(cx, bytes),
            sent => Poll::Ready(sent),
        }
    }

    fn is_plain_tcp(&self) -> bool {
        true
    }

    fn plain_tcp(&self) -> Option<&TcpStream> {
        self.register().ok()
    }

    fn poll_registered(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        LazySocket::poll_registered(self, cx)
    }

    fn watch_disconnect(&self) -> Option<Disconnected> {
        disconnect::watch_for_reset(self.register().ok()?)
    }
}

impl BodyIo for Stream {
    fn plain_tcp(&self) -> Option<&TcpStream> {
        match self {
            Stream::Plain(stream) => Some(stream),
            Stream::Tls(_) => None,
        }
    }

    fn watch_disconnect(&self) -> Option<Disconnected> {
        disconnect::watch_for_reset(self.tcp())
    }
}

/// How the end of a body is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(u64),
    Chunked,
    /// The body ends with the connection, or with the last of its frames.
    UntilClose,
}

/// Why a body broke off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyError {
    /// The sender went away in the middle of the body.
    Incomplete,
    /// The framing of the body is malformed.
    Framing,
    /// The body is larger than the app allows.
    TooLarge,
    /// A filter has stopped the exchange.
    Filter,
}

/// A body with its framing taken off.
pub(crate) trait BodySource {
    /// Ready once there are bytes, or there will be no more.
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>>;
    fn bytes(&self) -> &[u8];
    fn consume(&mut self, n: usize);
    /// Whether the body ends with what [`BodySource::bytes`] returns.
    fn is_end(&self) -> bool;
    /// Whether no bytes are there, and so many are still to come that moving them inside the kernel pays off; see
    /// `splice`.
    fn should_splice(&self) -> bool {
        false
    }
    /// What the kernel needs to move the rest of a long body. `None`: it cannot.
    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        None
    }
    /// The trailers as field lines. Complete once the body has ended.
    fn trailers(&self) -> &[u8];
}

/// How far a body has been read.
#[derive(Default)]
pub(crate) struct BodyDecoder {
    state: DecodeState,
    line_ends: LineEnds,
    /// Where in the buffer the bytes without framing lie. What is still framed lies behind them.
    decoded: Range<usize>,
    trailers: Vec<u8>,
    /// Names that are removed from the trailers; `None` for a response.
    protected: Option<ProtectedNames>,
    /// Bytes of the body read so far.
    bytes: u64,
    /// Largest body, in bytes.
    bytes_max: u64,
    /// Whether the sender of the body is still there.
    pub(super) sender: DisconnectWatch,
}

/// The line ends that chunked framing may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LineEnds {
    #[default]
    Crlf,
    /// nginx and HAProxy accept a bare LF from a target, so there are targets that send it.
    CrlfOrLf,
}

/// The part of a body that is read next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DecodeState {
    #[default]
    Done,
    /// This many bytes of a body of known length.
    Length(u64),
    ChunkSize,
    /// This many bytes of the current chunk.
    Chunk(u64),
    /// The line end behind a chunk.
    ChunkEnd,
    Trailers,
    UntilClose,
}

impl Recycle for BodyDecoder {
    fn recycle(&mut self) {
        *self = BodyDecoder { trailers: take_cleared(&mut self.trailers), ..BodyDecoder::default() };
    }
}

impl BodyDecoder {
    /// Begins a new body. `bytes_max`: the largest body, in bytes; 0 = no limit.
    pub(crate) fn begin(&mut self, framing: Framing, bytes_max: u64) {
        let state = match framing {
            Framing::Length(0) => DecodeState::Done,
            Framing::Length(bytes) => DecodeState::Length(bytes),
            Framing::Chunked => DecodeState::ChunkSize,
            Framing::UntilClose => DecodeState::UntilClose,
        };
        let bytes_max = if bytes_max == 0 { u64::MAX } else { bytes_max };
        *self = BodyDecoder {
            state,
            bytes_max,
            trailers: take_cleared(&mut self.trailers),
            ..BodyDecoder::default()
        };
    }

    /// Begins the body of a response, like [`BodyDecoder::begin`].
    pub(crate) fn begin_response(&mut self, framing: Framing, bytes_max: u64) {
        self.begin(framing, bytes_max);
        self.line_ends = LineEnds::CrlfOrLf;
    }

    /// Removes these names from the trailers of a request, whether those have arrived yet or not.
    pub(crate) fn protect_trailers(&mut self, names: ProtectedNames) {
        self.protected = Some(names);
        self.filter_trailers();
    }

    fn filter_trailers(&mut self) {
        if let Some(protected) = self.protected.as_ref().filter(|_| !self.trailers.is_empty()) {
            protected.remove_from(&mut self.trailers);
        }
    }

    /// Reads a body of known length on to the end of its frames, where trailers may follow. The frames check the length.
    pub(crate) fn read_until_end_stream(&mut self) {
        if let DecodeState::Length(_) = self.state {
            self.state = DecodeState::UntilClose;
        }
    }

    /// Whether the whole body has been read, though maybe not used.
    pub(crate) fn is_done(&self) -> bool {
        self.state == DecodeState::Done
    }

    /// Bytes of the body read so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// How many bytes of a body of known length are still to come; 0 for other bodies.
    pub(crate) fn remaining(&self) -> u64 {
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

    /// Counts `n` bytes of the body that were moved without being read here.
    pub(crate) fn record_spliced(&mut self, n: u64) {
        if let DecodeState::Length(remaining) = self.state {
            self.state = if remaining == n { DecodeState::Done } else { DecodeState::Length(remaining - n) };
            self.bytes += n;
        }
    }

    /// Skips what has been read of the body. True if that was all of it.
    pub(crate) fn discard_buffered(&mut self, read_buf: &mut ReadBuffer) -> bool {
        while self.state != DecodeState::Done && !read_buf.is_empty() {
            let before = read_buf.start;
            self.decoded = 0..0;
            if self.decode(read_buf).is_err() || read_buf.start == before {
                return false;
            }
        }
        self.state == DecodeState::Done
    }

    /// Takes the framing off what was read. The bytes of the body then lie in one piece.
    fn decode(&mut self, read_buf: &mut ReadBuffer) -> Result<(), BodyError> {
        debug_assert!(self.decoded.is_empty(), "what was read before is still wanted");
        let ReadBuffer { buffer: Some(buffer), start } = read_buf else { return Ok(()) };
        let buffer: &mut [u8] = buffer;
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

    /// Takes up to `max` bytes that belong to the body, and moves them behind those taken before. Returns how many.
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

/// A body that arrives on a connection, with everything needed to read it.
pub(crate) struct BodyReader<'a, R> {
    pub(crate) io: &'a mut R,
    pub(crate) read_buf: &'a mut ReadBuffer,
    pub(crate) decoder: &'a mut BodyDecoder,
    pub(crate) buffers: &'a ReadBufferPool,
    /// Counts the bytes received.
    pub(crate) received: &'a LocalCounter,
}

impl<R> BodyReader<'_, R> {
    /// Gives the buffer back if nothing in it is still wanted.
    pub(super) fn release(&mut self) {
        if self.decoder.decoded.is_empty() {
            self.read_buf.release_if_empty(self.buffers);
        }
    }
}

impl<R: BodyIo> BodySource for BodyReader<'_, R> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        loop {
            if !self.decoder.decoded.is_empty() || self.decoder.is_done() {
                return Poll::Ready(Ok(()));
            }
            if !self.read_buf.is_empty() {
                self.decoder.decode(self.read_buf)?;
                if !self.decoder.decoded.is_empty() || self.decoder.is_done() {
                    return Poll::Ready(Ok(()));
                }
                if self.read_buf.is_full() {
                    // A chunk or trailer line that does not end; its own limit is far below the size of the buffer.
                    return Poll::Ready(Err(BodyError::Framing));
                }
            }
            match ready!(self.read_buf.poll_fill(cx, self.buffers, self.io)) {
                Ok(0) if self.decoder.state == DecodeState::UntilClose => {
                    self.decoder.state = DecodeState::Done;
                    self.io.take_trailers(&mut self.decoder.trailers);
                    self.decoder.filter_trailers();
                }
                Ok(n) if n > 0 => self.received.add(n as u64),
                // Many servers close a TLS connection without close_notify.
                Err(error)
                    if error.kind() == io::ErrorKind::UnexpectedEof
                        && self.decoder.state == DecodeState::UntilClose
                        && !self.io.is_framed() =>
                {
                    self.decoder.state = DecodeState::Done;
                }
                ended => {
                    self.decoder.sender = DisconnectWatch::from_last_read(&ended);
                    return Poll::Ready(Err(BodyError::Incomplete));
                }
            }
        }
    }

    fn bytes(&self) -> &[u8] {
        match &self.read_buf.buffer {
            Some(buffer) if !self.decoder.decoded.is_empty() => &buffer[self.decoder.decoded.clone()],
            Some(_) | None => &[],
        }
    }

    fn consume(&mut self, n: usize) {
        self.decoder.decoded.start += n;
    }

    fn is_end(&self) -> bool {
        self.decoder.is_done()
    }

    fn should_splice(&self) -> bool {
        self.read_buf.is_empty()
            && self.decoder.decoded.is_empty()
            && self.decoder.remaining() >= splice::BYTES_MIN
            && self.io.is_plain_tcp()
    }

    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        Some(RemainingBody { from: self.io.plain_tcp()?, body: self.decoder, received: self.received })
    }

    fn trailers(&self) -> &[u8] {
        &self.decoder.trailers
    }
}

/// Reads the line before a chunk (RFC 9112 §7.1). Returns the size of the chunk and the length of the line. Extensions
/// are for this hop alone and are dropped.
fn parse_chunk_size(bytes: &[u8], line_ends: LineEnds) -> Result<Option<(u64, usize)>, BodyError> {
    let Some(end) = memchr(b'\n', &bytes[..bytes.len().min(CHUNK_LINE_MAX)]) else {
        return if bytes.len() < CHUNK_LINE_MAX { Ok(None) } else { Err(BodyError::Framing) };
    };
    let line = match &bytes[..end] {
        [line @ .., b'\r'] => line,
        // After an extension, the sender may mean the LF as a part of that.
        line if line_ends == LineEnds::CrlfOrLf && !line.contains(&b';') => line,
        _ => return Err(BodyError::Framing),
    };
    let digits = line.iter().position(|byte| !byte.is_ascii_hexdigit()).unwrap_or(line.len());
    let (size, extensions) = line.split_at(digits);
    let is_extension = |rest: &[u8]| rest.is_empty() || rest[0] == b';';
    let is_text = |byte: &u8| *byte >= b' ' && *byte != 0x7f || *byte == b'\t';
    // Sixteen digits are all that fit into 64 bits; a reader that counts with a sign has one bit less.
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

/// Reads the trailer section, and writes the trailers that may be passed on to `out`. Returns the length of the section
/// once all of it is there.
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
                .filter(|field| headers::is_allowed_in_trailers(head::header_kind(field.name.as_bytes())))
            {
                head::header_lines::write_line(field.name.as_bytes(), field.value, out);
            }
            Ok(Some(section.len()))
        }
        Ok(_) | Err(_) => Err(BodyError::Framing),
    }
}

/// Returns the length of a trailer section, once the empty line at its end is there.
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

/// How a body is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BodyEncoding {
    /// The body goes without framing: its length was announced, or the connection ends with it.
    #[default]
    Plain,
    Chunked,
}

/// A message on its way out.
#[derive(Default)]
pub(crate) struct MessageWriter {
    /// Bytes to be written first: a head, the size of a chunk, a small body.
    prefix: Vec<u8>,
    prefix_sent: usize,
    /// How many bytes of the source are to be written behind `front`, from where they lie.
    body_len: usize,
    /// Bytes to be written behind those of the source.
    suffix: Vec<u8>,
    suffix_sent: usize,
    encoding: BodyEncoding,
    /// Whether `front` holds only a head so far: the first bytes of the body then leave with it.
    is_head_only: bool,
    /// Whether the latest move went to a stream of HTTP/2 or HTTP/3.
    is_framed: bool,
    /// Whether the end of the message has been laid out or sent.
    is_complete: bool,
    /// Whether the connection ends with this message.
    pub(super) is_last: bool,
    /// Whether `splice` may move long stretches of the body.
    may_splice: bool,
    /// Whether to stop before such a stretch.
    yields_to_splice: bool,
    /// Holds bytes of the body that the kernel has taken from the source and the other side has not yet.
    pub(super) pipe: Option<Pipe>,
    /// Bytes of this message written so far.
    written: u64,
}

/// The side that ended a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferError {
    Source(BodyError),
    Destination,
}

impl Recycle for MessageWriter {
    fn recycle(&mut self) {
        *self = MessageWriter {
            prefix: take_cleared(&mut self.prefix),
            suffix: take_cleared(&mut self.suffix),
            ..MessageWriter::default()
        };
    }
}

impl MessageWriter {
    /// The bytes that are written first, from the beginning of the message.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Forgets whatever was left of the last message.
    pub(crate) fn reset(&mut self) {
        self.prefix.clear();
        self.suffix.clear();
        (self.prefix_sent, self.body_len, self.suffix_sent) = (0, 0, 0);
        self.written = 0;
        self.pipe = None;
    }

    /// Begins a message and returns the buffer for its head. Messages without a body that are not yet written stay in
    /// front of it.
    pub(crate) fn begin(&mut self, encoding: BodyEncoding) -> &mut Vec<u8> {
        self.encoding = encoding;
        self.is_head_only = true;
        self.is_complete = false;
        self.is_last = false;
        self.allow_splice(false);
        &mut self.prefix
    }

    /// The message as text, as far as it is laid out.
    pub(crate) fn serialized(&self) -> &[u8] {
        &self.prefix
    }

    /// Bytes of this message written so far.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.written
    }

    /// Starts over with the same bytes. Only for a message without a body.
    pub(crate) fn rewind(&mut self) {
        self.prefix_sent = 0;
    }

    /// Starts over with a message that went in frames. Its source must start over as well.
    pub(crate) fn rewind_frames(&mut self) {
        (self.prefix_sent, self.written, self.is_complete) = (0, 0, false);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether a pending move waits for the receiver to accept data, and not for `source` to provide it.
    pub(super) fn is_blocked(&self, source: &impl BodySource) -> bool {
        // In frames, the head has been sent separately and stays in `front`.
        let has_text = self.has_pending() && !self.is_framed;
        has_text || self.pipe.is_some() || !source.bytes().is_empty()
    }

    /// Sets whether `splice` may move long stretches of the body.
    pub(super) fn allow_splice(&mut self, may_splice: bool) {
        (self.may_splice, self.yields_to_splice) = (may_splice, may_splice);
    }

    /// Sets whether [`MessageWriter::poll_write_message`] stops before a long stretch of the body, if `splice` may move it.
    pub(super) fn set_yield_to_splice(&mut self, yields_to_splice: bool) {
        self.yields_to_splice = self.may_splice && yields_to_splice;
    }

    /// Counts `n` bytes that were written by `splice`.
    pub(crate) fn record_spliced(&mut self, n: u64) {
        self.written += n;
    }

    /// Writes as much as possible. Ready once everything is written, or a long stretch is left to `splice`.
    pub(crate) fn poll_write_message<S: BodySource, W: BodyIo>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut S,
        to: &mut W,
        sent: &LocalCounter,
    ) -> Poll<Result<(), TransferError>> {
        self.is_framed = to.is_framed();
        if self.is_framed {
            return self.poll_write_frames(cx, source, to, sent);
        }
        loop {
            if self.yields_to_splice && !self.is_head_only && !self.has_pending() && source.should_splice() {
                return Poll::Ready(Ok(()));
            }
            if !self.is_complete && (self.is_head_only || !self.has_pending()) {
                match source.poll_bytes(cx) {
                    Poll::Ready(Ok(())) => self.stage_next(source),
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(TransferError::Source(error))),
                    Poll::Pending if self.has_pending() => {}
                    Poll::Pending => return Poll::Pending,
                }
            }
            while self.has_pending() {
                let n = match ready!(self.poll_write(cx, source.bytes(), to)) {
                    Ok(0) | Err(_) => return Poll::Ready(Err(TransferError::Destination)),
                    Ok(n) => n,
                };
                sent.add(n as u64);
                source.consume(self.advance(n));
            }
            if self.is_complete {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Writes the body in frames; the head was sent on its own.
    fn poll_write_frames<S: BodySource, W: BodyIo>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut S,
        to: &mut W,
        sent: &LocalCounter,
    ) -> Poll<Result<(), TransferError>> {
        while !self.is_complete {
            ready!(source.poll_bytes(cx)).map_err(TransferError::Source)?;
            let bytes = source.bytes();
            let end = source.is_end().then(|| source.trailers());
            let Ok(n) = ready!(to.poll_send_frame(cx, bytes, end)) else {
                return Poll::Ready(Err(TransferError::Destination));
            };
            self.is_complete = n == bytes.len() && end.is_some();
            self.written += n as u64;
            sent.add(n as u64);
            source.consume(n);
        }
        Poll::Ready(Ok(()))
    }

    /// Writes only the head, and nothing of the body.
    pub(crate) fn poll_write_head<W: BodyIo>(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut W,
        sent: &LocalCounter,
    ) -> Poll<Result<(), TransferError>> {
        while self.prefix_sent < self.prefix.len() && !to.is_framed() {
            let n = match ready!(Pin::new(&mut *to).poll_write(cx, &self.prefix[self.prefix_sent..])) {
                Ok(0) | Err(_) => return Poll::Ready(Err(TransferError::Destination)),
                Ok(n) => n,
            };
            sent.add(n as u64);
            self.prefix_sent += n;
            self.written += n as u64;
        }
        Poll::Ready(Ok(()))
    }

    /// Frees what an unusual message needed. `max`: how many bytes may stay allocated.
    pub(crate) fn shrink(&mut self, max: usize) {
        if self.prefix.capacity() > max {
            self.prefix = Vec::new();
        }
        self.pipe = None;
    }

    fn has_pending(&self) -> bool {
        self.prefix_sent < self.prefix.len() || self.body_len > 0 || self.suffix_sent < self.suffix.len()
    }

    /// Lays out the next piece of the message.
    fn stage_next<S: BodySource>(&mut self, source: &mut S) {
        if !std::mem::take(&mut self.is_head_only) {
            self.prefix.clear();
            self.prefix_sent = 0;
        }
        self.suffix.clear();
        self.suffix_sent = 0;
        let n = source.bytes().len();
        self.is_complete = source.is_end();
        if self.encoding == BodyEncoding::Chunked {
            if n > 0 {
                write_chunk_size(n, &mut self.prefix);
                self.suffix.extend_from_slice(b"\r\n");
            }
            if self.is_complete {
                self.suffix.extend_from_slice(b"0\r\n");
                self.suffix.extend_from_slice(source.trailers());
                self.suffix.extend_from_slice(b"\r\n");
            }
        }
        if n <= COPY_MAX {
            self.prefix.extend_from_slice(source.bytes());
            source.consume(n);
            self.prefix.extend_from_slice(&self.suffix);
            self.suffix.clear();
        } else {
            self.body_len = n;
        }
    }

    fn poll_write<W: BodyIo>(
        &self,
        cx: &mut Context<'_>,
        body: &[u8],
        to: &mut W,
    ) -> Poll<io::Result<usize>> {
        let prefix = &self.prefix[self.prefix_sent..];
        let (body, suffix) = (&body[..self.body_len], &self.suffix[self.suffix_sent..]);
        let to = Pin::new(to);
        match (prefix.is_empty(), body.is_empty(), suffix.is_empty()) {
            (false, true, true) if self.is_last && self.is_complete => {
                to.get_mut().poll_write_last(cx, prefix)
            }
            (false, true, true) => to.poll_write(cx, prefix),
            (true, false, true) => to.poll_write(cx, body),
            (true, true, _) => to.poll_write(cx, suffix),
            (_, _, _) => to.poll_write_vectored(cx, &[prefix, body, suffix].map(IoSlice::new)),
        }
    }

    /// Notes that `n` bytes were written. Returns how many of them came from the source.
    fn advance(&mut self, n: usize) -> usize {
        self.written += n as u64;
        let prefix = n.min(self.prefix.len() - self.prefix_sent);
        let body = (n - prefix).min(self.body_len);
        self.prefix_sent += prefix;
        self.body_len -= body;
        self.suffix_sent += n - prefix - body;
        body
    }
}

/// Writes the line before a chunk of `n` bytes.
fn write_chunk_size(n: usize, out: &mut Vec<u8>) {
    let digits = (usize::BITS - n.leading_zeros()).div_ceil(4).max(1);
    for digit in (0..digits).rev() {
        out.push(b"0123456789abcdef"[n >> (4 * digit) & 15]);
    }
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests;

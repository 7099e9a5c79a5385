//! Streams message bodies: decodes the incoming framing and encodes the outgoing one.
//!
//! Bodies are never buffered in full. Each direction uses one pooled buffer, and the next read waits until all data of
//! the previous one is written. Chunks are decoded and re-encoded, so two parsers cannot disagree about their
//! boundaries.

use std::{
    io::{self, IoSlice},
    ops::{Deref, DerefMut},
    pin::Pin,
    task::{Context, Poll, ready},
};

use flotilla_http::{
    h1::{self, BodyError, Framing},
    head::Head,
    pool::{Recycle, clear},
};
use flotilla_net::{
    batch::BatchedSocket,
    body_io::{BodyIo, Disconnected, watch_for_reset},
    metrics::LocalCounter,
    runtime::{buffers::ReadBufferPool, heavy, pipe::Pipe, read_buf::ReadBuffer},
};
use tokio::io::AsyncWrite;

use super::{
    disconnect::{BlockedUpload, DisconnectWatch},
    splice::{self, RemainingBody},
    upstream::ReplayBuffer,
};
use crate::tcp::socket::LazySocket;

/// Maximum size, in bytes, of a piece of an HTTP body that is copied behind the buffered headers or chunk-size line, so
/// that both are sent in one plain write. A larger piece is sent with a vectored write instead, without copying. At
/// this size, the copy costs about as much as the kernel's overhead for a vectored write.
const COPY_MAX: usize = 4 * 1024;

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

    fn plain_tcp(&self) -> Option<&BatchedSocket> {
        self.register().ok()
    }

    fn registered_tcp(&self) -> Option<&BatchedSocket> {
        self.registered()
    }

    fn poll_registered(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        LazySocket::poll_registered(self, cx)
    }

    fn watch_disconnect(&self) -> Option<Disconnected> {
        watch_for_reset(self.register().ok()?.tcp())
    }
}

/// A stream of decoded body bytes, without framing.
pub(crate) trait BodySource {
    /// Polls until bytes of the HTTP body are available or the body has ended.
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>>;
    fn bytes(&self) -> &[u8];
    fn consume(&mut self, n: usize);
    /// Whether the buffered bytes that [`BodySource::bytes`] returns are the last ones of the HTTP body.
    fn is_end(&self) -> bool;
    /// Whether the rest of the body should be forwarded with `splice(2)`: no bytes are buffered, and enough remain to
    /// outweigh its overhead.
    fn should_splice(&self) -> bool {
        false
    }
    /// Returns the unread rest of the HTTP body as a source for `splice(2)`; `None` if the body cannot be spliced.
    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        None
    }
    /// Returns the body's trailers, serialized as header lines. They are complete once the body has ended.
    fn trailers(&self) -> &[u8];
}

/// The state of an incoming body: its decoder, and whether its sender is still connected.
#[derive(Default)]
pub(crate) struct BodyDecoder {
    decoder: h1::Decoder,
    pub(super) sender: DisconnectWatch,
    /// Whether a sender that has closed its write side counts as disconnected.
    pub(super) is_half_close_final: bool,
    pub(super) blocked: Option<Box<BlockedUpload>>,
}

impl Recycle for BodyDecoder {
    fn recycle(&mut self) {
        let BodyDecoder { decoder, sender, is_half_close_final, blocked } = self;
        decoder.recycle();
        (*sender, *is_half_close_final) = (DisconnectWatch::default(), false);
        if blocked.is_some() {
            *blocked = None;
        }
    }
}

impl Deref for BodyDecoder {
    type Target = h1::Decoder;

    fn deref(&self) -> &h1::Decoder {
        &self.decoder
    }
}

impl DerefMut for BodyDecoder {
    fn deref_mut(&mut self) -> &mut h1::Decoder {
        &mut self.decoder
    }
}

impl BodyDecoder {
    /// Whether a response body has ended with a TLS connection that sent no close_notify (RFC 9112 §9.8).
    pub(crate) fn may_be_truncated(&self) -> bool {
        self.sender.is_half_closed()
    }

    /// Resets the decoder to read a request body of at most `bytes_max` bytes; 0 = no limit.
    pub(crate) fn begin(&mut self, framing: Framing, bytes_max: u64) {
        self.sender = DisconnectWatch::default();
        self.decoder.begin(framing, bytes_max);
    }

    /// Resets the decoder to read a response body with this framing and of at most `bytes_max` bytes.
    pub(crate) fn begin_response(&mut self, framing: Framing, bytes_max: u64) {
        self.sender = DisconnectWatch::default();
        self.decoder.begin_response(framing, bytes_max);
    }

    /// Discards the bytes of an incoming HTTP body that are already in the read buffer. Returns `true` if the body has
    /// then ended.
    pub(crate) fn discard_buffered(&mut self, read_buf: &mut ReadBuffer) -> bool {
        while !self.is_done() && !read_buf.is_empty() {
            let before = read_buf.start;
            self.decoder.consume(self.decoder.decoded().len());
            if self.decode(read_buf).is_err() || read_buf.start == before {
                return false;
            }
        }
        self.is_done()
    }

    fn decode(&mut self, read_buf: &mut ReadBuffer) -> Result<(), BodyError> {
        let ReadBuffer { buffer: Some(buffer), start } = read_buf else { return Ok(()) };
        self.decoder.decode(buffer, start)
    }
}

/// Reads a body from a connection, using the connection's read buffer and a decoder.
pub(crate) struct BodyReader<'a, R> {
    pub(crate) io: &'a mut R,
    pub(crate) read_buf: &'a mut ReadBuffer,
    pub(crate) decoder: &'a mut BodyDecoder,
    pub(crate) buffers: &'a ReadBufferPool,
    /// The counter of bytes received on the connection that the body is read from.
    pub(crate) received: &'a LocalCounter,
}

impl<R> BodyReader<'_, R> {
    /// Returns the read buffer to its pool if it holds no unconsumed bytes.
    pub(super) fn release(&mut self) {
        if self.decoder.decoded().is_empty() {
            self.read_buf.release_if_empty(self.buffers);
        }
    }
}

impl<R: BodyIo> BodySource for BodyReader<'_, R> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        loop {
            if !self.decoder.decoded().is_empty() || self.decoder.is_done() {
                return Poll::Ready(Ok(()));
            }
            if !self.read_buf.is_empty() {
                self.decoder.decode(self.read_buf)?;
                if !self.decoder.decoded().is_empty() || self.decoder.is_done() {
                    return Poll::Ready(Ok(()));
                }
                if self.read_buf.is_full() {
                    // An unterminated chunk or trailer line; the limit for such lines is far below the buffer size.
                    return Poll::Ready(Err(BodyError::Framing));
                }
            }
            match ready!(self.io.poll_fill(cx, self.read_buf, self.buffers, usize::MAX)) {
                Ok(0) if self.decoder.is_close_delimited() => {
                    self.decoder.finish(|trailers| self.io.take_trailers(trailers))
                }
                Ok(n) if n > 0 => self.received.add(n as u64),
                // Many servers close a TLS connection without close_notify.
                Err(error)
                    if error.kind() == io::ErrorKind::UnexpectedEof
                        && self.decoder.is_close_delimited()
                        && !self.io.is_framed() =>
                {
                    self.decoder.finish(|_| ());
                    self.decoder.sender = DisconnectWatch::HalfClosed;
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
            Some(buffer) if !self.decoder.decoded().is_empty() => &buffer[self.decoder.decoded()],
            Some(_) | None => &[],
        }
    }

    fn consume(&mut self, n: usize) {
        self.decoder.consume(n);
    }

    fn is_end(&self) -> bool {
        self.decoder.is_done()
    }

    fn should_splice(&self) -> bool {
        self.read_buf.is_empty()
            && self.decoder.decoded().is_empty()
            && self.decoder.remaining() >= splice::BYTES_MIN
            && self.io.is_plain_tcp()
    }

    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        Some(RemainingBody { from: self.io.plain_tcp()?, body: self.decoder, received: self.received })
    }

    fn trailers(&self) -> &[u8] {
        self.decoder.trailers()
    }
}

/// The HTTP/1 framing of an outgoing message body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BodyEncoding {
    /// The HTTP body is written without chunked encoding: it has a `Content-Length`, or is delimited by closing the
    /// connection.
    #[default]
    Plain,
    Chunked,
}

/// The encoding state and write buffers of an outgoing request or response.
#[derive(Default)]
pub(crate) struct MessageWriter {
    /// The bytes of an outgoing HTTP message that are written first: a message head, a chunk-size line, or a small
    /// body.
    prefix: Vec<u8>,
    prefix_sent: usize,
    /// How many body bytes to write directly from the body source's buffer, after the buffered message head or
    /// chunk-size line.
    body_len: usize,
    /// HTTP framing bytes to be written after the current piece of the message body.
    suffix: Vec<u8>,
    suffix_sent: usize,
    encoding: BodyEncoding,
    /// Whether the write buffer holds only an HTTP message head so far. The first body bytes are then sent in the same
    /// write.
    is_head_only: bool,
    /// Whether the most recent write of the outgoing HTTP message went to an HTTP/2 or HTTP/3 stream rather than an
    /// HTTP/1 connection.
    is_framed: bool,
    /// Whether the end of the outgoing HTTP message has been buffered or sent.
    is_complete: bool,
    /// Whether the next read waits for TLS to send what it has buffered.
    pub(super) is_flushing: bool,
    /// Whether the connection is closed after the outgoing HTTP message.
    pub(super) is_last: bool,
    /// Whether large parts of the body may be transferred with `splice`.
    may_splice: bool,
    /// Whether buffered writing stops before a large part of the body, so that `splice(2)` can transfer that part
    /// instead.
    yields_to_splice: bool,
    /// The `splice(2)` pipe, which holds body bytes that have been read from the source but not yet written to the
    /// destination.
    pub(super) pipe: Option<Pipe>,
    /// What a retry had yet to resend of the request body when the response head arrived.
    pub(super) replay: Option<Box<ReplayBuffer>>,
    /// Number of bytes of the outgoing HTTP message written so far.
    written: u64,
}

/// Whether the transfer of an HTTP message failed while reading from the sender or while writing to the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferError {
    Source(BodyError),
    Destination,
}

impl Recycle for MessageWriter {
    fn recycle(&mut self) {
        let MessageWriter {
            prefix,
            prefix_sent,
            body_len,
            suffix,
            suffix_sent,
            encoding,
            is_head_only,
            is_framed,
            is_complete,
            is_flushing,
            is_last,
            may_splice,
            yields_to_splice,
            pipe,
            replay,
            written,
        } = self;
        clear(prefix);
        clear(suffix);
        (*prefix_sent, *body_len, *suffix_sent, *encoding, *pipe, *replay, *written) = Default::default();
        (*is_head_only, *is_framed, *is_complete, *is_flushing, *is_last, *may_splice, *yields_to_splice) =
            Default::default();
    }
}

impl MessageWriter {
    /// Returns the buffer that the HTTP message writer sends first (a message head, a chunk-size line or a small body),
    /// including any bytes already written.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Discards the unwritten rest of the previous HTTP message, so that the writer can be reused.
    pub(crate) fn reset(&mut self) {
        self.prefix.clear();
        self.suffix.clear();
        (self.prefix_sent, self.body_len, self.suffix_sent) = (0, 0, 0);
        (self.written, self.is_flushing) = (0, false);
        (self.pipe, self.replay) = (None, None);
    }

    /// Starts an outgoing HTTP message and returns the buffer for its start line and headers. Unsent messages without a
    /// body, such as interim responses, stay queued before it.
    pub(crate) fn begin(&mut self, encoding: BodyEncoding) -> &mut Vec<u8> {
        self.encoding = encoding;
        self.is_head_only = true;
        self.is_complete = false;
        self.is_last = false;
        self.allow_splice(false);
        &mut self.prefix
    }

    /// Discards what is buffered, and starts a request.
    pub(crate) fn start_request(&mut self, request: &Head, encoding: BodyEncoding) {
        self.reset();
        let out = self.begin(encoding);
        request.write_request_line(out);
        request.write_headers(out);
        out.extend_from_slice(b"\r\n");
    }

    /// Starts the same request again. Its body source must be rewound as well.
    pub(crate) fn restart(&mut self, request: &Head) {
        self.start_request(request, self.encoding);
    }

    /// Replaces the HTTP request head that is buffered for sending upstream, and keeps any body bytes queued after it.
    /// Must be called before any part of the request is sent on the current connection.
    pub(crate) fn replace_request_head(&mut self, request: &Head) {
        let Some(end) = memchr::memmem::find(&self.prefix, b"\r\n\r\n") else { return };
        let mut head = Vec::with_capacity(end);
        request.write_request_line(&mut head);
        request.write_headers(&mut head);
        self.prefix.splice(..end + 2, head);
    }

    /// The part of the outgoing HTTP message that has been serialized so far, in HTTP/1 format.
    pub(crate) fn serialized(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns the number of bytes of the outgoing HTTP message written so far.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.written
    }

    /// Rewinds an outgoing HTTP message so that the same bytes are written again. None of its body may have been written.
    pub(crate) fn rewind(&mut self) {
        self.prefix_sent = 0;
    }

    /// Rewinds a message that was sent on an HTTP/2 or HTTP/3 stream, so that it can be sent again. Its body source
    /// must be rewound as well.
    pub(crate) fn rewind_frames(&mut self) {
        (self.prefix_sent, self.written, self.is_complete) = (0, 0, false);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether writing an HTTP message is blocked on the receiver accepting data, rather than on the body's source
    /// providing more.
    pub(super) fn is_blocked(&self, source: &impl BodySource) -> bool {
        // On a framed stream, the head has been sent separately and stays in `prefix`.
        let has_text = self.has_pending() && !self.is_framed;
        has_text
            || self.is_flushing
            || self.pipe.is_some()
            || self.replay.is_some()
            || !source.bytes().is_empty()
    }

    /// Sets whether large parts of an HTTP body may be moved between sockets with `splice(2)`, without copying through
    /// user space.
    pub(super) fn allow_splice(&mut self, may_splice: bool) {
        (self.may_splice, self.yields_to_splice) = (may_splice, may_splice);
    }

    /// Sets whether [`MessageWriter::poll_write_message`] returns before a large part of the HTTP body, so that
    /// `splice(2)` can transfer that part. Has no effect unless splicing is allowed.
    pub(super) fn set_yield_to_splice(&mut self, yields_to_splice: bool) {
        self.yields_to_splice = self.may_splice && yields_to_splice;
    }

    /// Adds `n` bytes that `splice(2)` has transferred to the count of bytes written for this HTTP message.
    pub(crate) fn record_spliced(&mut self, n: u64) {
        self.written += n;
    }

    /// Returns the unwritten rest of the HTTP message head, so that the caller can write the head and the body directly
    /// to the socket. Returns `None` if that is not possible: the body needs framing, or this writer has already queued
    /// part of the body.
    pub(super) fn head_before_raw_body(&self) -> Option<&[u8]> {
        (self.is_head_only && self.encoding == BodyEncoding::Plain).then(|| &self.prefix[self.prefix_sent..])
    }

    /// Records that the caller has written `n` bytes of [`MessageWriter::head_before_raw_body`] to the socket.
    pub(super) fn record_head_written(&mut self, n: usize) {
        self.prefix_sent += n;
        self.written += n as u64;
    }

    /// Writes as much of the HTTP message as possible. Ready once all of it is written, or when `splice(2)` should
    /// transfer the next part of the body.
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
        let yield_at = self.written + heavy::COPY_BYTES;
        loop {
            if self.yields_to_splice && !self.is_head_only && !self.has_pending() && source.should_splice() {
                return Poll::Ready(Ok(()));
            }
            if !self.is_complete && (self.is_head_only || !self.has_pending()) {
                if !self.is_head_only {
                    self.is_flushing = true;
                    ready!(Pin::new(&mut *to).poll_flush(cx)).map_err(|_| TransferError::Destination)?;
                    self.is_flushing = false;
                }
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
            if self.written >= yield_at {
                heavy::requeue(cx);
                return Poll::Pending;
            }
        }
    }

    /// Writes the body of an HTTP message to an HTTP/2 or HTTP/3 stream. The message's headers have already been sent
    /// separately.
    fn poll_write_frames<S: BodySource, W: BodyIo>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut S,
        to: &mut W,
        sent: &LocalCounter,
    ) -> Poll<Result<(), TransferError>> {
        let yield_at = self.written + heavy::COPY_BYTES;
        while !self.is_complete {
            if self.written >= yield_at {
                heavy::requeue(cx);
                return Poll::Pending;
            }
            if source.poll_bytes(cx).map_err(TransferError::Source)?.is_pending() {
                // What the stream has buffered must not wait for more of the body.
                ready!(Pin::new(to).poll_flush(cx)).map_err(|_| TransferError::Destination)?;
                return Poll::Pending;
            }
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

    /// Writes only the head of the HTTP message, and none of its body.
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

    /// Shrinks the write buffers after an unusually large HTTP message. `max` is the number of bytes that may stay
    /// allocated.
    pub(crate) fn shrink(&mut self, max: usize) {
        if self.prefix.capacity() > max {
            self.prefix = Vec::new();
        }
        self.pipe = None;
    }

    fn has_pending(&self) -> bool {
        self.prefix_sent < self.prefix.len() || self.body_len > 0 || self.suffix_sent < self.suffix.len()
    }

    /// Encodes the next part of the HTTP message body and queues it for writing.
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

    /// Records that `n` more bytes of the HTTP message were written. Returns how many of them came from the body source
    /// rather than from the writer's own buffers.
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

/// Writes the chunk-size line for a chunk of `n` bytes.
fn write_chunk_size(n: usize, out: &mut Vec<u8>) {
    let digits = (usize::BITS - n.leading_zeros()).div_ceil(4).max(1);
    for digit in (0..digits).rev() {
        out.push(b"0123456789abcdef"[n >> (4 * digit) & 15]);
    }
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests;

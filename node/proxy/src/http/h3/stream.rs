//! Adapts one downstream HTTP/3 request stream to the interface through which the proxy reads requests from client
//! connections. HTTP/2 streams have a similar adapter.
//!
//! All HTTP versions therefore share the request handling code, with the same checks, limits, deadlines, routes and
//! metrics.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use flotilla_http::{
    h3::{
        frames::{self, FrameReader},
        qpack::{self, QpackError},
    },
    head::{Head, MalformedHead},
};
use flotilla_net::{
    body_io::BodyIo,
    runtime::clock::{Expiry, Timer},
    stream::Stream,
};
use quinn::{Connection, RecvStream, SendStream, VarInt, WriteError};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::timeout,
};

use super::{
    super::{connection::Downstream, linger::SEND_TIME_MAX},
    error_code,
};
use crate::{limit::memory::Account, quic::windows::WindowShare, tcp::linger::STALL_TIMEOUT, worker::Worker};

/// Maximum number of bytes to read at once from an HTTP/3 request stream.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum size of an HTTP/3 body chunk that is copied into the write buffer after its frame header, so that both are
/// written together.
const COPY_MAX: usize = 4 * 1024;
/// Maximum size of a trailer section, in bytes.
pub(crate) const TRAILER_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of the head of a response that the proxy generates itself, in bytes of HTTP/1.1 text.
const LOCAL_HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long an HTTP/3 client may pause in a request body that is being discarded, before the proxy sends STOP_SENDING.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Maximum size, in bytes, of an HTTP/3 response that counts as delivered as soon as it is written. QUIC sends a
/// response this small at once, and retransmits it at once if it is lost. For a larger response, the proxy waits for
/// the client's acknowledgement.
const SMALL_RESPONSE_BYTES: u64 = 12 * 1024;
/// How long to wait for an incomplete HTTP/3 response to be delivered before its stream is reset, which discards unsent
/// data.
const RESET_DELAY: Duration = Duration::from_millis(300);

/// One request stream of a downstream HTTP/3 connection.
pub(crate) struct StreamIo {
    input: RecvHalf,
    output: SendHalf,
    /// Whether the HTTP/3 request's method is HEAD, so that the response has no body.
    is_head: bool,
    has_responded: bool,
    window_share: WindowShare,
}

/// An error while reading a request from an HTTP/3 stream.
#[derive(Debug)]
pub(super) enum RequestError {
    /// The client has reset the HTTP/3 request stream or closed the connection.
    Aborted,
    /// An HTTP/3 connection error occurred, and the whole QUIC connection was closed.
    Connection,
    /// The HTTP/3 request is malformed (RFC 9114 §4.1.2), or exceeds a limit.
    Malformed(MalformedHead),
}

impl From<QpackError> for RequestError {
    fn from(error: QpackError) -> RequestError {
        match error {
            QpackError::Compression => RequestError::Connection,
            QpackError::Head(error) => RequestError::Malformed(error),
        }
    }
}

impl From<RequestError> for io::Error {
    fn from(error: RequestError) -> io::Error {
        match error {
            RequestError::Aborted | RequestError::Connection => io::ErrorKind::ConnectionReset.into(),
            RequestError::Malformed(_) => io::ErrorKind::InvalidData.into(),
        }
    }
}

/// The part of an HTTP/3 request that is expected next on its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecvState {
    Head,
    Body,
    /// The trailers of the HTTP/3 request were read, so only the end of the stream may follow.
    End,
    Done,
}

/// The next item read from an HTTP/3 request stream, such as body data or a header block.
enum RecvEvent {
    /// Request body bytes are available at the start of the stream's receive buffer, `data`.
    Data,
    /// A complete QPACK-encoded header block.
    Headers(Vec<u8>),
    End,
}

/// The receiving half of an HTTP/3 request stream.
struct RecvHalf {
    recv: RecvStream,
    connection: Connection,
    /// Bytes that were received on the HTTP/3 request stream but not yet consumed.
    data: Bytes,
    frames: FrameReader,
    state: RecvState,
    /// The part of a QPACK-encoded header block received so far on this HTTP/3 stream.
    header_block: Vec<u8>,
    /// Maximum size of an HTTP/3 header block, in bytes.
    header_list_max: usize,
    /// The trailers of the HTTP/3 request, serialized as header lines.
    trailers: Vec<u8>,
    /// Number of body bytes that the HTTP/3 request's `content-length` declares but that no DATA frame has accounted
    /// for yet; `None` if the client sent no length.
    content_length_left: Option<u64>,
}

/// The sending half of an HTTP/3 request stream, which carries the response.
struct SendHalf {
    send: SendStream,
    state: SendState,
    /// Buffered bytes to write to the HTTP/3 stream before anything else: frame headers, header blocks and small body
    /// chunks.
    write_buf: Vec<u8>,
    write_pos: usize,
    /// Number of payload bytes of the current HTTP/3 DATA frame that have not been written yet.
    payload_left: u64,
    /// Total number of response bytes written to the HTTP/3 stream.
    bytes_written: u64,
    /// A future that completes when the client sends STOP_SENDING or the connection closes.
    stop_future: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    Head,
    Body,
    /// The whole HTTP/3 response has been buffered or written. The stream is finished once the write buffer is flushed.
    Finishing,
    Done,
}

impl StreamIo {
    pub(super) fn new(
        connection: Connection,
        send: SendStream,
        recv: RecvStream,
        header_list_max: usize,
        window_share: WindowShare,
    ) -> StreamIo {
        let input = RecvHalf {
            recv,
            connection,
            data: Bytes::new(),
            frames: FrameReader::default(),
            state: RecvState::Head,
            header_block: Vec::new(),
            header_list_max,
            trailers: Vec::new(),
            content_length_left: None,
        };
        let output = SendHalf {
            send,
            state: SendState::Head,
            write_buf: Vec::new(),
            write_pos: 0,
            payload_left: 0,
            bytes_written: 0,
            stop_future: None,
        };
        StreamIo { input, output, is_head: false, has_responded: false, window_share }
    }

    /// Returns the index of this stream among the request streams of its HTTP/3 connection.
    pub(super) fn index(&self) -> u32 {
        u32::try_from(self.input.recv.id().index()).unwrap_or(u32::MAX)
    }

    /// Reads the HTTP/3 request head into `head`. Ready once it is also known whether the request has a body; returns
    /// `true` if it has one.
    pub(super) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        head: &mut Head,
    ) -> Poll<Result<bool, RequestError>> {
        let input = &mut self.input;
        if input.state == RecvState::Head {
            let RecvEvent::Headers(block) = ready!(input.poll_next(cx))? else {
                return Poll::Ready(Err(RequestError::Malformed(MalformedHead::Syntax)));
            };
            qpack::decode_request(&block, input.header_list_max, head)
                .map_err(|error| input.handle_qpack_error(error))?;
            input.header_list_max = input.header_list_max.min(TRAILER_BYTES_MAX);
            input.content_length_left = head.framing().content_length;
            self.is_head = head.method() == b"HEAD";
        }
        // The FIN nearly always arrives with the head. If not, a method that rarely has a body waits for it, because an
        // endpoint might reject such a request with a body of unknown length.
        let wait_for_fin = matches!(head.method(), b"GET" | b"HEAD");
        let has_body = match input.poll_next(cx)? {
            Poll::Pending if wait_for_fin => return Poll::Pending,
            Poll::Pending | Poll::Ready(RecvEvent::Data) => true,
            Poll::Ready(RecvEvent::End) => false,
            Poll::Ready(RecvEvent::Headers(block)) => input.recv_trailers(&block).map(|()| true)?,
        };
        if has_body {
            self.window_share.begin_upload(
                input.content_length_left.map(|unframed| unframed.saturating_add(input.frames.payload_left)),
            );
        }
        Poll::Ready(Ok(has_body))
    }

    /// Whether the head of the final (non-1xx) response was sent on this HTTP/3 stream.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Rejects a malformed request by aborting both directions of the stream (RFC 9114 §4.1.2).
    pub(super) fn reject(&mut self, code: VarInt) {
        self.output.reset(code);
        self.input.state = RecvState::Done;
        let _closed = self.input.recv.stop(code);
    }

    /// Whether the HTTP/3 stream needs no further handling: the request has been received completely, and the response
    /// has been written and is small enough that the proxy does not wait for the client to acknowledge it.
    pub(super) fn is_finished(&mut self) -> bool {
        if self.input.is_awaiting_fin() {
            let _end = self.input.poll_next(&mut Context::from_waker(Waker::noop()));
        }
        self.input.state == RecvState::Done
            && self.output.state == SendState::Done
            && self.output.bytes_written <= SMALL_RESPONSE_BYTES
    }

    /// Returns the number of response bytes that were written, including headers and framing.
    pub(super) fn bytes_sent(&self) -> u64 {
        self.output.bytes_written
    }

    /// Waits until the client has received the whole HTTP/3 response, or delivery stalls. Otherwise the QUIC connection
    /// could be closed as idle, which discards data still in flight. Meanwhile the rest of the request is read and
    /// discarded.
    pub(super) async fn finish(&mut self, worker: &Worker, timer: &Timer) {
        let StreamIo { input, output, window_share, .. } = self;
        let connection = input.connection.clone();
        let progress = || {
            let stats = connection.stats();
            (stats.frame_tx.stream, stats.frame_rx.acks)
        };
        let deliver = async {
            if poll_fn(|cx| output.poll_flush(cx)).await.is_ok() && output.state == SendState::Done {
                let _done_or_stopped = output.send.stopped().await;
            }
        };
        let discard = async {
            if input.state != RecvState::Done {
                let _done_or_timed_out = Box::pin(timeout(SEND_TIME_MAX, input.discard(window_share))).await;
            }
        };
        let mut done = pin!(async { tokio::join!(deliver, discard) });
        let mut before = progress();
        while worker.clock.timeout_at(timer, worker.clock.after(STALL_TIMEOUT), &mut done).await
            == Err(Expiry::Deadline)
        {
            let (sent, acknowledged) = progress();
            if sent == before.0 || acknowledged == before.1 {
                return;
            }
            before = (sent, acknowledged);
        }
    }

    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        ready!(self.window_share.poll_turn(cx));
        let sent = self.output.poll_frame(cx, bytes, end);
        self.window_share.on_written(self.output.bytes_written, &sent);
        sent
    }
}

impl RecvHalf {
    /// Reads the next event, such as body data or the end of the request, from the HTTP/3 request stream. Body bytes
    /// stay in the receive buffer, and count as part of the current frame until they are consumed.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<RecvEvent, RequestError>> {
        loop {
            if self.state == RecvState::Done {
                return Poll::Ready(Ok(RecvEvent::End));
            }
            if self.frames.payload_left > 0 && !self.data.is_empty() {
                match self.frames.kind {
                    frames::DATA => return Poll::Ready(Ok(RecvEvent::Data)),
                    frames::HEADERS => {
                        let fragment = self.frames.take_payload(&mut self.data, usize::MAX);
                        self.header_block.extend_from_slice(&fragment);
                        if self.frames.payload_left == 0 {
                            return Poll::Ready(Ok(self.finish_header_block()));
                        }
                    }
                    _ => drop(self.frames.take_payload(&mut self.data, usize::MAX)),
                }
                continue;
            }
            if self.frames.payload_left == 0 && self.frames.read_header(&mut self.data) {
                self.validate_frame()?;
                if self.frames.kind == frames::HEADERS && self.frames.payload_left == 0 {
                    return Poll::Ready(Ok(self.finish_header_block()));
                }
                continue;
            }
            let chunk = ready!(pin!(self.recv.read_chunk(CHUNK_BYTES, true)).poll(cx));
            match chunk {
                Ok(Some(chunk)) => self.data = chunk.bytes,
                Ok(None) => {
                    let previous = std::mem::replace(&mut self.state, RecvState::Done);
                    if !self.frames.is_at_boundary() {
                        return Poll::Ready(Err(self.close(error_code::FRAME_ERROR, b"truncated frame")));
                    }
                    if previous == RecvState::Head
                        || self.content_length_left.is_some_and(|remaining| remaining > 0)
                    {
                        return Poll::Ready(Err(RequestError::Malformed(MalformedHead::Syntax)));
                    }
                    return Poll::Ready(Ok(RecvEvent::End));
                }
                Err(_) => {
                    self.state = RecvState::Done;
                    return Poll::Ready(Err(RequestError::Aborted));
                }
            }
        }
    }

    /// Reads and discards the rest of an HTTP/3 request body after the response was sent. RFC 9114 §4.1 would allow
    /// sending STOP_SENDING instead, but Chromium then never finishes its upload and never delivers the response.
    async fn discard(&mut self, share: &mut WindowShare) {
        while let Ok(read) = timeout(DISCARD_PAUSE_MAX, self.recv.read_chunk(CHUNK_BYTES, true)).await {
            let Ok(Some(chunk)) = read else {
                self.state = RecvState::Done;
                return;
            };
            share.on_read(chunk.bytes.len());
        }
    }

    /// Whether the received DATA frames add up to the request's `content-length`, but the HTTP/3 stream has not ended
    /// yet.
    fn is_awaiting_fin(&self) -> bool {
        self.state == RecvState::Body && self.content_length_left == Some(0)
    }

    /// Checks that the HTTP/3 frame whose header was just read is allowed at this point in the request stream (RFC 9114
    /// §4.1, §7.2).
    fn validate_frame(&mut self) -> Result<(), RequestError> {
        let is_allowed = match self.frames.kind {
            frames::HEADERS => matches!(self.state, RecvState::Head | RecvState::Body),
            frames::DATA => self.state == RecvState::Body,
            frames::CANCEL_PUSH
            | frames::SETTINGS
            | frames::PUSH_PROMISE
            | frames::GOAWAY
            | frames::MAX_PUSH_ID => false,
            kind => !frames::RESERVED_H2_TYPES.contains(&kind),
        };
        if !is_allowed {
            return Err(self.close(error_code::FRAME_UNEXPECTED, b"unexpected frame on a request stream"));
        }
        match self.frames.kind {
            frames::HEADERS if self.frames.payload_left > self.header_list_max as u64 => {
                Err(RequestError::Malformed(MalformedHead::HeadTooLarge))
            }
            frames::DATA => match self
                .content_length_left
                .map(|remaining| remaining.checked_sub(self.frames.payload_left))
            {
                // The body is longer than its `content-length`.
                Some(None) => Err(RequestError::Malformed(MalformedHead::Syntax)),
                remaining => {
                    self.content_length_left = remaining.flatten();
                    Ok(())
                }
            },
            _ => Ok(()),
        }
    }

    fn finish_header_block(&mut self) -> RecvEvent {
        self.state = if self.state == RecvState::Head { RecvState::Body } else { RecvState::End };
        RecvEvent::Headers(std::mem::take(&mut self.header_block))
    }

    fn recv_trailers(&mut self, block: &[u8]) -> Result<(), RequestError> {
        self.trailers = qpack::decode_trailers(block, TRAILER_BYTES_MAX)
            .map_err(|error| self.handle_qpack_error(error))?;
        Ok(())
    }

    fn handle_qpack_error(&self, error: QpackError) -> RequestError {
        if error == QpackError::Compression {
            self.close(error_code::QPACK_DECOMPRESSION_FAILED, b"failed to decode the header block");
        }
        error.into()
    }

    /// Closes the QUIC connection with an HTTP/3 connection error.
    fn close(&self, code: VarInt, reason: &[u8]) -> RequestError {
        self.connection.close(code, reason);
        RequestError::Connection
    }

    /// Reads bytes of the HTTP/3 request body; zero bytes means the end of the body.
    fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            match ready!(self.poll_next(cx))? {
                RecvEvent::Data => {
                    buffer.put_slice(&self.frames.take_payload(&mut self.data, buffer.remaining()));
                    return Poll::Ready(Ok(()));
                }
                RecvEvent::Headers(block) => self.recv_trailers(&block)?,
                RecvEvent::End => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl SendHalf {
    /// Writes the buffered bytes to the HTTP/3 stream, and finishes the stream if the response is complete.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.write_pos < self.write_buf.len() {
            let write = pin!(self.send.write(&self.write_buf[self.write_pos..])).poll(cx);
            match ready!(write) {
                Ok(n) => {
                    self.write_pos += n;
                    self.bytes_written += n as u64;
                }
                Err(error) => return Poll::Ready(Err(self.handle_write_error(error))),
            }
        }
        self.write_buf.clear();
        self.write_pos = 0;
        if self.state == SendState::Finishing {
            self.state = SendState::Done;
            // This fails only if the stream is already closed.
            let _closed = self.send.finish();
        }
        Poll::Ready(Ok(()))
    }

    /// Writes as many buffered bytes as the windows allow now. The request's task writes the rest with
    /// [`SendHalf::poll_flush`], which it polls whenever it waits for the target, and last in [`StreamIo::finish`].
    fn flush(&mut self) -> io::Result<()> {
        match self.poll_flush(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    fn handle_write_error(&mut self, error: WriteError) -> io::Error {
        self.state = SendState::Done;
        self.write_buf.clear();
        self.write_pos = 0;
        error.into()
    }

    fn begin_frame(&mut self, kind: u64, length: usize) {
        frames::write_varint(kind, &mut self.write_buf);
        frames::write_varint(length as u64, &mut self.write_buf);
    }

    /// Queues a HEADERS frame with the header block that `write` encodes.
    fn queue_headers(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut block = Vec::with_capacity(256);
        write(&mut block);
        self.begin_frame(frames::HEADERS, block.len());
        self.write_buf.extend_from_slice(&block);
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        if matches!(self.state, SendState::Finishing | SendState::Done) {
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(self.poll_flush(cx))?;
        let mut written = 0;
        if !bytes.is_empty() {
            if self.payload_left == 0 {
                self.begin_frame(frames::DATA, bytes.len());
                if bytes.len() <= COPY_MAX {
                    self.write_buf.extend_from_slice(bytes);
                    written = bytes.len();
                } else {
                    self.payload_left = bytes.len() as u64;
                }
            }
            if written == 0 {
                ready!(self.poll_flush(cx))?;
                let max =
                    usize::try_from(self.payload_left).map_or(bytes.len(), |left| left.min(bytes.len()));
                let write = pin!(self.send.write(&bytes[..max])).poll(cx);
                written = ready!(write).map_err(|error| self.handle_write_error(error))?;
                self.payload_left -= written as u64;
                self.bytes_written += written as u64;
            }
        }
        if let Some(trailers) = end.filter(|_| written == bytes.len()) {
            if !trailers.is_empty() {
                self.queue_headers(|block| qpack::encode_trailers(trailers, block));
            }
            self.state = SendState::Finishing;
        }
        let _later: Poll<()> = self.poll_flush(cx)?;
        Poll::Ready(Ok(written))
    }

    /// Resets the HTTP/3 request stream unless its response is complete.
    fn reset(&mut self, code: VarInt) {
        if self.state != SendState::Done {
            self.state = SendState::Done;
            // This fails only if the stream is already closed.
            let _closed = self.send.reset(code);
        }
    }
}

impl Downstream for StreamIo {
    const IS_FRAMED: bool = true;
    const VERSION: Option<&'static str> = Some("HTTP/3.0");
    const IS_HTTP3: bool = true;

    fn is_first_stream(&self) -> bool {
        self.index() == 0
    }

    fn stream_number(&self) -> Option<u32> {
        Some(self.index().saturating_add(1))
    }

    fn reset(&mut self) {
        self.output.reset(error_code::INTERNAL_ERROR);
    }

    async fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) {
        // quinn does not report when the last byte has been sent. This delay is enough for what a typical client
        // accepts at once.
        let flush = async {
            if poll_fn(|cx| self.output.poll_flush(cx)).await.is_ok() {
                std::future::pending::<()>().await;
            }
        };
        let _timed_out = worker.clock.timeout_at(timer, worker.clock.after(RESET_DELAY), flush).await;
    }

    fn reserve_granted(&mut self, memory: &Rc<Account>) -> bool {
        self.window_share.reserve_granted(memory)
    }

    fn into_stream(self) -> Option<Stream> {
        None
    }

    fn send_head(&mut self, head: &Head, end_stream: bool) -> io::Result<()> {
        self.output.queue_headers(|block| qpack::encode_response(head, block));
        if head.status() >= 200 {
            let end_stream = end_stream || self.is_head || matches!(head.status(), 204 | 304);
            self.output.state = if end_stream { SendState::Finishing } else { SendState::Body };
        }
        self.output.flush()?;
        self.has_responded |= head.status() >= 200;
        Ok(())
    }

    fn send_continue(&mut self) -> io::Result<()> {
        // RFC 9204 appendix A: entry 63 of the static table is `:status: 100`.
        self.output.queue_headers(|block| block.extend_from_slice(&[0, 0, 0xff, 0]));
        self.output.flush()
    }

    fn send_raw_response(&mut self, text: &[u8]) -> io::Result<()> {
        let mut head = Head::default();
        let Ok(Some(used)) = head.parse_response(text, LOCAL_HEAD_BYTES_MAX) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let body = &text[used..];
        let output = &mut self.output;
        output.queue_headers(|block| qpack::encode_response(&head, block));
        if !body.is_empty() && !self.is_head {
            output.begin_frame(frames::DATA, body.len());
            output.write_buf.extend_from_slice(body);
        }
        output.state = SendState::Finishing;
        output.flush()
    }
}

/// On drop, resets the HTTP/3 stream if the response is incomplete, and sends STOP_SENDING if the request was not read
/// to its end.
impl Drop for StreamIo {
    fn drop(&mut self) {
        let is_complete = self.output.state == SendState::Done;
        self.reset();
        if self.input.state != RecvState::Done {
            // RFC 9114 §4.1: after a complete response, this is not an error.
            let code = if is_complete { error_code::NO_ERROR } else { error_code::INTERNAL_ERROR };
            let _closed = self.input.recv.stop(code);
        }
    }
}

impl BodyIo for StreamIo {
    fn is_framed(&self) -> bool {
        true
    }

    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, bytes, end)
    }

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        out.append(&mut self.input.trailers);
    }

    fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let SendHalf { send, state, stop_future, .. } = &mut self.output;
        if matches!(state, SendState::Finishing | SendState::Done) {
            return Poll::Pending;
        }
        let stopped = stop_future.get_or_insert_with(|| {
            let stopped = send.stopped();
            Box::pin(async move { drop(stopped.await) })
        });
        ready!(stopped.as_mut().poll(cx));
        // A completed future must not be polled again.
        *stop_future = None;
        Poll::Ready(())
    }
}

impl AsyncRead for StreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let Poll::Ready(read) = this.input.poll_read(cx, buffer) else {
            this.window_share.on_caught_up();
            // A client may cancel with STOP_SENDING alone, which does not end this direction.
            return this.poll_peer_closed(cx).map(|()| Err(RequestError::Aborted.into()));
        };
        this.window_share.on_read(buffer.filled().len() - before);
        if read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            this.output.reset(error_code::MESSAGE_ERROR);
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for StreamIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, bytes, None)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().output.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

//! The streams of one upstream HTTP/2 connection: matches received frames to requests. No I/O.
//!
//! The requests belong to many clients, so an error in one response ends only that stream (RFC 9113 §5.4.2). For a
//! request without a response, the error says whether the endpoint may have processed it (§8.7).

use std::{
    collections::VecDeque,
    rc::Rc,
    task::{Context, Poll},
};

use h2::Reason;

use crate::{
    h2::{
        Http2Limits,
        dispatch::{FrameDecoder, FrameEvent, HeaderBlock},
        frame::{END_STREAM, Frame, H2Error, PING, SETTINGS, is_valid_length},
        hpack::PseudoOptions,
        mux::{Mux, Peer},
    },
    head::{Head, MalformedHead},
    pool::{ObjectPool, WriteBufferPool},
};

/// Maximum number of concurrent requests on one upstream HTTP/2 connection, if the endpoint allows that many. Further
/// requests use another connection.
pub const STREAMS_MAX: u32 = 1000;
/// The initial flow-control receive window of an upstream HTTP/2 stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 64 * 1024;
/// Maximum size of a response head (status line and headers), in bytes.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The highest HTTP/2 stream ID. Once an upstream connection has used it, further requests use another connection (RFC
/// 9113 §5.1.1).
const STREAM_ID_MAX: u32 = u32::MAX >> 1;
/// Maximum number of unread interim (1xx) responses per request. If there are more, the response is treated as
/// malformed.
const INTERIM_RESPONSES_MAX: usize = 32;
/// Maximum number of PING and SETTINGS frames that an upstream endpoint may send while it is not reading from the
/// connection. Exceeding it closes the connection.
const BACKLOGGED_FRAMES_MAX: u32 = 1000;

/// The state of all requests on an upstream HTTP/2 connection.
pub struct ClientStreams {
    pub mux: Mux,
    decoder: FrameDecoder,
    /// The state of each request on the upstream connection, indexed by the index of its stream in the multiplexer's
    /// stream table.
    requests: Vec<RequestState>,
    head_pool: Rc<ObjectPool<Head>>,
    next_stream_id: u32,
    /// Number of PING and SETTINGS frames that the upstream HTTP/2 server has sent while not reading the proxy's
    /// output. Each needs a reply that must be buffered, so the count is limited.
    backlogged_frames: u32,
    /// Positions in the connection's outgoing byte stream of the latest PING sent and of the latest PING acknowledged,
    /// in bytes.
    ping_offset: u64,
    acked_offset: u64,
    /// Whether the endpoint has sent a final response on this connection.
    has_responded: bool,
    /// Whether the endpoint has sent GOAWAY with HTTP_1_1_REQUIRED.
    requires_http1: bool,
    /// Whether the endpoint has blamed a request for an error, as HTTP/1 does with a 4xx.
    pub has_rejected: bool,
    /// Whether the upstream HTTP/2 server has refused a stream although its advertised limit on concurrent streams was
    /// not reached. The connection task clears this flag.
    pub hit_stream_limit: bool,
    /// Whether the upstream HTTP/2 connection is closing, and so accepts no further requests.
    pub is_closing: bool,
}

/// The state of one upstream HTTP/2 request until its response headers are received.
#[derive(Default)]
struct RequestState {
    /// The byte offset at which the request starts in the data sent on the upstream HTTP/2 connection.
    offset: u64,
    is_head: bool,
    is_websocket: bool,
    /// Whether the response has arrived, and has no body whatever its headers say.
    is_bodiless: bool,
    /// Interim (1xx) responses that were received from the upstream but not read yet.
    interim: VecDeque<Box<Head>>,
    response: ResponseState,
}

/// Whether the final (non-1xx) response head of an upstream HTTP/2 request is pending, received, already consumed, or
/// has failed.
#[derive(Default)]
enum ResponseState {
    #[default]
    Pending,
    Received(Box<Head>),
    Taken,
    Failed(HeadError),
}

impl ClientStreams {
    pub fn new(buffer_pool: Rc<WriteBufferPool>, head_pool: Rc<ObjectPool<Head>>) -> ClientStreams {
        let limits = Http2Limits {
            streams: STREAMS_MAX,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            connection_window_bytes: STREAMS_MAX * STREAM_WINDOW_BYTES,
            // A head above this size closes the connection; one above `HEAD_BYTES_MAX` resets only its stream.
            header_list_bytes: 1024 * 1024,
            header_table_bytes: 4 * 1024,
            ..Http2Limits::default()
        };
        ClientStreams {
            mux: Mux::new(Peer::Endpoint, limits, buffer_pool),
            decoder: FrameDecoder::new(limits),
            requests: Vec::new(),
            head_pool,
            next_stream_id: 1,
            backlogged_frames: 0,
            ping_offset: 0,
            acked_offset: 0,
            has_responded: false,
            requires_http1: false,
            has_rejected: false,
            hit_stream_limit: false,
            is_closing: false,
        }
    }

    /// Opens a stream, queues the request headers, and returns the stream's index in the stream table. `end_stream`
    /// means that no body follows.
    pub fn send_request(
        &mut self,
        head: &Head,
        options: PseudoOptions,
        end_stream: bool,
    ) -> Result<usize, HeadError> {
        if self.is_closing {
            return Err(HeadError::Unprocessed);
        }
        self.mux.make_room();
        self.mux.begin_stream(self.next_stream_id);
        let slot = self.mux.open_stream(self.next_stream_id, false, None);
        self.next_stream_id += 2;
        self.is_closing = self.next_stream_id > STREAM_ID_MAX;
        if self.requests.len() <= slot {
            self.requests.resize_with(slot + 1, RequestState::default);
        }
        self.requests[slot] = RequestState {
            offset: self.mux.queued(),
            is_head: head.method() == b"HEAD",
            is_websocket: options.is_websocket,
            ..RequestState::default()
        };
        let result = self
            .mux
            .send_headers(slot, end_stream, |encoder, out| encoder.encode_request(head, options, out));
        result.expect("the stream has just been opened");
        Ok(slot)
    }

    /// Polls for the status and headers of the final or an interim response on an upstream HTTP/2 stream.
    pub fn poll_head(
        &mut self,
        slot: usize,
        cx: &Context<'_>,
        head: &mut Head,
    ) -> Poll<Result<(), HeadError>> {
        let request = &mut self.requests[slot];
        let mut received = match request.interim.pop_front() {
            Some(interim) => interim,
            None => match std::mem::replace(&mut request.response, ResponseState::Taken) {
                ResponseState::Received(received) => received,
                ResponseState::Failed(error) => return Poll::Ready(Err(error)),
                ResponseState::Taken => return Poll::Pending,
                ResponseState::Pending => {
                    request.response = ResponseState::Pending;
                    let is_sent = request.offset < self.mux.written();
                    let reason = match (self.requires_http1, is_sent) {
                        (true, _) => HeadError::Http1Required { is_unprocessed: !is_sent },
                        (false, true) => HeadError::Stale,
                        (false, false) => HeadError::Unprocessed,
                    };
                    return self.mux.poll_reset(slot, cx).map(|()| Err(reason));
                }
            },
        };
        std::mem::swap(head, &mut received);
        self.head_pool.put(received);
        Poll::Ready(Ok(()))
    }

    /// Returns `Ready` once the upstream HTTP/2 server has read the first `offset` bytes sent on the connection, or
    /// once the stream at index `slot` is reset. The ACK of a PING sent after those bytes proves that they were read.
    /// All streams share one outstanding PING, because servers rate limit PINGs.
    #[inline]
    pub fn poll_acked(&mut self, slot: usize, cx: &Context<'_>, offset: u64) -> Poll<()> {
        if self.acked_offset >= offset || self.mux.poll_reset(slot, cx).is_ready() {
            return Poll::Ready(());
        }
        if self.ping_offset == self.acked_offset {
            self.ping_offset = self.mux.queued();
            self.mux.send_ping(self.ping_offset.to_be_bytes());
        }
        Poll::Pending
    }

    /// Frees the upstream HTTP/2 stream of a request, and cancels it with RST_STREAM if it is incomplete.
    #[inline]
    pub fn release_stream(&mut self, slot: usize) {
        let released = RequestState { response: ResponseState::Taken, ..RequestState::default() };
        let request = std::mem::replace(&mut self.requests[slot], released);
        self.mux.release_request(slot, request.is_bodiless);
    }

    /// Handles an HTTP/2 frame from the upstream endpoint. An error closes the connection.
    pub fn recv_frame(&mut self, frame: &Frame<'_>) -> Result<(), H2Error> {
        if !is_valid_length(frame.kind, frame.flags, frame.payload.len()) {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }
        if matches!(frame.kind, PING | SETTINGS) {
            self.backlogged_frames = if self.mux.is_backlogged() { self.backlogged_frames + 1 } else { 0 };
            if self.backlogged_frames > BACKLOGGED_FRAMES_MAX {
                return Err(Reason::ENHANCE_YOUR_CALM.into());
            }
        }
        match self.dispatch_frame(frame) {
            Err(H2Error::Stream(stream_id, reason)) => {
                self.reset_malformed(stream_id, reason, MalformedHead::Syntax)
            }
            result => result,
        }
    }

    fn dispatch_frame(&mut self, frame: &Frame<'_>) -> Result<(), H2Error> {
        match self.decoder.recv_frame(frame, &mut self.mux)? {
            FrameEvent::PingAck
                if self.acked_offset < self.ping_offset
                    && frame.payload == self.ping_offset.to_be_bytes() =>
            {
                self.acked_offset = self.ping_offset;
                self.mux.wake_streams();
            }
            FrameEvent::Handled | FrameEvent::PingAck => {}
            FrameEvent::Headers(block) => self.recv_headers(&block)?,
            FrameEvent::Data(data) => {
                if self
                    .mux
                    .find(frame.stream_id)
                    .is_some_and(|slot| self.is_awaiting_response(slot) || self.mux.is_recv_closed(slot))
                {
                    self.reset_malformed(frame.stream_id, Reason::PROTOCOL_ERROR, MalformedHead::Syntax)?;
                }
                self.mux.recv_data(frame.stream_id, data, frame.payload.len(), frame.has_flag(END_STREAM))?;
            }
            FrameEvent::Reset(reason) => {
                let error = match reason {
                    Reason::REFUSED_STREAM if self.has_responded => HeadError::TooManyStreams,
                    Reason::REFUSED_STREAM => HeadError::Refused,
                    Reason::HTTP_1_1_REQUIRED => HeadError::Http1Required { is_unprocessed: true },
                    _ => HeadError::Stale,
                };
                if is_rejection(reason)
                    && self.mux.find(frame.stream_id).is_some_and(|slot| self.is_awaiting_response(slot))
                {
                    // Node.js then rejects every further stream of the connection.
                    (self.has_rejected, self.is_closing) = (true, true);
                }
                self.hit_stream_limit |= error == HeadError::TooManyStreams;
                self.fail(frame.stream_id, error);
                self.mux.recv_reset(frame.stream_id);
            }
            FrameEvent::GoAway { last_stream_id, reason } => {
                self.is_closing = true;
                self.has_rejected |= is_rejection(reason);
                self.requires_http1 |= reason == Reason::HTTP_1_1_REQUIRED;
                let error = match self.requires_http1 {
                    true => HeadError::Http1Required { is_unprocessed: true },
                    false => HeadError::Unprocessed,
                };
                while let Some(stream_id) =
                    self.mux.last_open_id().filter(|stream_id| *stream_id > last_stream_id)
                {
                    self.fail(stream_id, error);
                    self.mux.recv_reset(stream_id);
                }
            }
        }
        Ok(())
    }

    fn is_awaiting_response(&self, slot: usize) -> bool {
        matches!(self.requests[slot].response, ResponseState::Pending)
    }

    /// Fails the request on an upstream HTTP/2 stream with `error`, unless its response head was already received.
    fn fail(&mut self, stream_id: u32, error: HeadError) {
        if let Some(slot) = self.mux.find(stream_id).filter(|slot| self.is_awaiting_response(*slot)) {
            self.requests[slot].response = ResponseState::Failed(error);
        }
    }

    /// Resets an HTTP/2 stream on which the upstream server has violated the protocol, unless the stream is already
    /// closed.
    fn reset_malformed(
        &mut self,
        stream_id: u32,
        reason: Reason,
        malformed: MalformedHead,
    ) -> Result<(), H2Error> {
        self.fail(stream_id, HeadError::Malformed(malformed));
        self.mux.find(stream_id).map_or(Ok(()), |_| self.mux.handle_stream_error(stream_id, reason))
    }

    /// Handles an HTTP/2 header block from the upstream server: the head or the trailers of a response.
    fn recv_headers(&mut self, block: &HeaderBlock<'_>) -> Result<(), H2Error> {
        let slot = match self.mux.find(block.stream_id) {
            None if self.mux.is_idle(block.stream_id) => return Err(Reason::PROTOCOL_ERROR.into()),
            None => return self.decoder.discard_block(block),
            Some(slot) if self.is_awaiting_response(slot) => slot,
            Some(slot) => return self.decoder.recv_trailers(block, slot, &mut self.mux),
        };
        let (mut head, mut result) = (self.head_pool.take(), Ok(()));
        head.begin_response();
        self.decoder.hpack.decode(&block.bytes, |name, value| {
            result = result.and_then(|()| head.push_response_header(name, value, HEAD_BYTES_MAX));
        })?;
        let result = result.and_then(|()| self.recv_response_head(slot, head, block.end_stream));
        result.or_else(|malformed| self.reset_malformed(block.stream_id, Reason::PROTOCOL_ERROR, malformed))
    }

    /// Delivers the status and headers of an interim or final HTTP/2 response to the request that is waiting for them.
    fn recv_response_head(
        &mut self,
        slot: usize,
        mut head: Box<Head>,
        end_stream: bool,
    ) -> Result<(), MalformedHead> {
        let request = &mut self.requests[slot];
        let has_body = match head.status() {
            100 | 102..200 if !end_stream && request.interim.len() < INTERIM_RESPONSES_MAX => {
                request.interim.push_back(head);
                self.mux.wake_stream(slot);
                return Ok(());
            }
            // This includes 101, which HTTP/2 does not support (RFC 9113 §8.6).
            ..200 => return Err(MalformedHead::Syntax),
            204 | 304 => false,
            200..300 if request.is_websocket => false,
            _ => !request.is_head,
        };
        if has_body {
            head.set_response_framing(end_stream)?;
        }
        self.mux.recv_response_head(slot, end_stream, head.framing().content_length.filter(|_| has_body));
        request.is_bodiless = !has_body && !request.is_websocket;
        request.response = ResponseState::Received(head);
        self.has_responded = true;
        Ok(())
    }
}

fn is_rejection(reason: Reason) -> bool {
    matches!(reason, Reason::PROTOCOL_ERROR | Reason::COMPRESSION_ERROR | Reason::ENHANCE_YOUR_CALM)
}

/// Why no response head was received on an upstream HTTP/2 stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadError {
    /// The endpoint closed the connection or stream without sending a byte. It may or may not have processed the request.
    Stale,
    /// The endpoint has not processed the request: it was never sent, or a GOAWAY excluded its stream.
    Unprocessed,
    /// The endpoint sent REFUSED_STREAM, so it has not processed the request.
    Refused,
    /// The upstream endpoint refused the stream (REFUSED_STREAM) on a connection where it has served other requests.
    /// The likely cause is that the connection has reached the endpoint's limit on concurrent streams.
    TooManyStreams,
    /// The endpoint requires HTTP/1.1 for the request (RFC 9113 §7). `is_unprocessed` means that the endpoint cannot
    /// have processed the request.
    Http1Required {
        is_unprocessed: bool,
    },
    /// The upstream HTTP/2 connection ended in the middle of the response headers.
    Truncated,
    Malformed(MalformedHead),
}

#[cfg(test)]
mod tests;

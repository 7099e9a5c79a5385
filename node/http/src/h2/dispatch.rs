//! Frame handling that the HTTP/2 server and client have in common (RFC 9113 §6).

use std::borrow::Cow;

use h2::Reason;

use super::{
    Http2Limits,
    frame::{
        ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, H2Error, HEADERS, PING, PRIORITY,
        PRIORITY_FLAG, PUSH_PROMISE, RST_STREAM, SETTINGS, WINDOW_UPDATE, read_u31,
    },
    hpack::{DecodeError, Decoder},
    mux::{Mux, Peer},
};
use crate::head::builder::push_trailer;

/// A header list that exceeds its size limit by this factor is a connection error instead of a stream error.
const HARD_LIMIT_FACTOR: usize = 4;
/// Maximum number of frames (HEADERS and CONTINUATION) in one header block.
const BLOCK_FRAMES_MAX: u32 = 64;

/// The decoding state that an HTTP/2 connection keeps between frames.
pub(crate) struct FrameDecoder {
    pub hpack: Decoder,
    pub limits: Http2Limits,
    /// An incomplete HTTP/2 header block that is waiting for a CONTINUATION frame with END_HEADERS.
    partial_block: Option<HeaderBlock<'static>>,
    /// Whether the peer has acknowledged our SETTINGS frame.
    settings_acked: bool,
}

/// An HPACK-encoded header block. It must always be decoded, because it may update the dynamic table.
pub(crate) struct HeaderBlock<'a> {
    pub stream_id: u32,
    /// Whether the HEADERS frame has the END_STREAM flag.
    pub end_stream: bool,
    /// Whether the priority information makes the stream depend on itself (RFC 7540 §5.3.1).
    pub(crate) depends_on_itself: bool,
    pub bytes: Cow<'a, [u8]>,
    frame_count: u32,
}

/// The result of decoding an HTTP/2 frame, for the server or client to act on.
pub(crate) enum FrameEvent<'a> {
    Handled,
    /// The payload of a DATA frame, without padding.
    Data(&'a [u8]),
    Headers(HeaderBlock<'a>),
    /// The peer has reset an HTTP/2 stream with RST_STREAM.
    Reset(Reason),
    /// The peer has acknowledged a PING.
    PingAck,
    /// The HTTP/2 peer has sent GOAWAY: it is closing the connection, and processes no stream above `last_stream_id`.
    GoAway {
        last_stream_id: u32,
        reason: Reason,
    },
}

impl From<DecodeError> for H2Error {
    fn from(DecodeError: DecodeError) -> H2Error {
        H2Error::Connection(Reason::COMPRESSION_ERROR)
    }
}

impl FrameDecoder {
    #[inline]
    pub(crate) fn new(limits: Http2Limits) -> FrameDecoder {
        FrameDecoder {
            hpack: Decoder::new(limits.header_table_bytes as usize),
            limits,
            partial_block: None,
            settings_acked: false,
        }
    }

    /// Handles a received HTTP/2 frame whose payload size has been checked with
    /// [`is_valid_length`](super::frame::is_valid_length).
    pub(crate) fn recv_frame<'a>(
        &mut self,
        frame: &Frame<'a>,
        mux: &mut Mux,
    ) -> Result<FrameEvent<'a>, H2Error> {
        let connection_error = Err(Reason::PROTOCOL_ERROR.into());
        // RFC 9113 §6.10: no other frame may be interleaved with the frames of a header block.
        if self
            .partial_block
            .as_ref()
            .is_some_and(|block| frame.kind != CONTINUATION || frame.stream_id != block.stream_id)
        {
            return connection_error;
        }
        let is_stream_frame = match frame.kind {
            DATA | HEADERS | PRIORITY | RST_STREAM | CONTINUATION => true,
            SETTINGS | PING | GOAWAY => false,
            WINDOW_UPDATE => frame.stream_id != 0,
            PUSH_PROMISE => return connection_error,
            _ => return Ok(FrameEvent::Handled),
        };
        if is_stream_frame != (frame.stream_id != 0) {
            return connection_error;
        }
        let u31_at = |at: usize| frame.payload.get(at..).and_then(read_u31).ok_or(Reason::PROTOCOL_ERROR);
        let error_code_at = |at: usize| {
            let bytes = frame.payload.get(at..).and_then(<[u8]>::first_chunk);
            bytes.map(|bytes| Reason::from(u32::from_be_bytes(*bytes))).ok_or(Reason::PROTOCOL_ERROR)
        };
        let stream_error = Err(H2Error::Stream(frame.stream_id, Reason::PROTOCOL_ERROR));
        match frame.kind {
            DATA => return frame.unpadded().map(FrameEvent::Data),
            HEADERS => return self.recv_headers(frame),
            CONTINUATION => return self.recv_continuation(frame),
            // RFC 7540 §5.3.1: a stream cannot depend on itself.
            PRIORITY if u31_at(0)? == frame.stream_id => return stream_error,
            RST_STREAM if mux.is_idle(frame.stream_id) => return connection_error,
            RST_STREAM => return Ok(FrameEvent::Reset(error_code_at(0)?)),
            SETTINGS => self.recv_settings(frame, mux)?,
            PING if frame.has_flag(ACK) => return Ok(FrameEvent::PingAck),
            PING => mux.send_ping_ack(frame.payload),
            GOAWAY => {
                return Ok(FrameEvent::GoAway { last_stream_id: u31_at(0)?, reason: error_code_at(4)? });
            }
            WINDOW_UPDATE => match u31_at(0)? {
                // Only a stream error upstream, because the other streams belong to other clients.
                0 if is_stream_frame && mux.peer == Peer::Endpoint => return stream_error,
                0 => return connection_error,
                increment => mux.recv_window_update(frame.stream_id, increment)?,
            },
            _ => {}
        }
        Ok(FrameEvent::Handled)
    }

    fn recv_settings(&mut self, frame: &Frame<'_>, mux: &mut Mux) -> Result<(), H2Error> {
        if !frame.has_flag(ACK) {
            for &[a, b, value @ ..] in frame.payload.as_chunks::<6>().0 {
                mux.apply_setting(u16::from_be_bytes([a, b]), u32::from_be_bytes(value))?;
            }
            mux.send_settings_ack();
            return Ok(());
        }
        if std::mem::replace(&mut self.settings_acked, true) {
            // Only one SETTINGS frame is ever sent, so a second ACK is invalid.
            return Err(Reason::PROTOCOL_ERROR.into());
        }
        self.hpack.set_max_table_size(self.limits.header_table_bytes as usize);
        mux.on_settings_ack();
        Ok(())
    }

    fn recv_headers<'a>(&mut self, frame: &Frame<'a>) -> Result<FrameEvent<'a>, H2Error> {
        let mut bytes = frame.unpadded()?;
        let mut depends_on_itself = false;
        if frame.has_flag(PRIORITY_FLAG) {
            let (priority, rest) = bytes.split_at_checked(5).ok_or(Reason::PROTOCOL_ERROR)?;
            depends_on_itself = read_u31(priority) == Some(frame.stream_id);
            bytes = rest;
        }
        let block = HeaderBlock {
            stream_id: frame.stream_id,
            end_stream: frame.has_flag(END_STREAM),
            depends_on_itself,
            bytes: bytes.into(),
            frame_count: 1,
        };
        if frame.has_flag(END_HEADERS) {
            return Ok(FrameEvent::Headers(block));
        }
        self.partial_block = Some(HeaderBlock { bytes: bytes.to_vec().into(), ..block });
        Ok(FrameEvent::Handled)
    }

    fn recv_continuation(&mut self, frame: &Frame<'_>) -> Result<FrameEvent<'static>, H2Error> {
        let mut block = self.partial_block.take().ok_or(Reason::PROTOCOL_ERROR)?;
        block.frame_count += 1;
        if block.frame_count > BLOCK_FRAMES_MAX
            || block.bytes.len() + frame.payload.len() > self.hard_limit_bytes()
        {
            return Err(Reason::ENHANCE_YOUR_CALM.into());
        }
        block.bytes.to_mut().extend_from_slice(frame.payload);
        if frame.has_flag(END_HEADERS) {
            return Ok(FrameEvent::Headers(block));
        }
        self.partial_block = Some(block);
        Ok(FrameEvent::Handled)
    }

    /// Returns the size in bytes above which an HTTP/2 header list is treated as an attack and causes a connection
    /// error.
    pub(crate) fn hard_limit_bytes(&self) -> usize {
        (self.limits.header_list_bytes as usize).saturating_mul(HARD_LIMIT_FACTOR)
    }

    /// Decodes a header block only to keep the dynamic table in sync.
    pub(crate) fn discard_block(&mut self, block: &HeaderBlock<'_>) -> Result<(), H2Error> {
        Ok(self.hpack.decode(&block.bytes, |_, _| ())?)
    }

    /// Decodes HTTP/2 trailers, and passes those that may be forwarded to the stream at index `slot` of the stream
    /// table.
    pub(crate) fn recv_trailers(
        &mut self,
        block: &HeaderBlock<'_>,
        slot: usize,
        mux: &mut Mux,
    ) -> Result<(), H2Error> {
        // RFC 9113 §8.1: trailers must end the stream.
        let (mut lines, mut is_valid) = (Vec::new(), block.end_stream && !mux.is_recv_closed(slot));
        let max = self.limits.header_list_bytes as usize;
        self.hpack.decode(&block.bytes, |name, value| {
            is_valid &= lines.len() <= max && push_trailer(name, value, &mut lines).is_ok();
        })?;
        if is_valid {
            mux.recv_trailers(slot, lines)
        } else {
            Err(H2Error::Stream(block.stream_id, Reason::PROTOCOL_ERROR))
        }
    }
}

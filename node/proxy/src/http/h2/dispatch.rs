//! Follows the frames of a peer as far as clients and endpoints are alike (RFC 9113 §6).

use std::borrow::Cow;

use h2::Reason;

use super::{
    frame::{
        ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, H2Error, HEADERS, PING, PRIORITY,
        PRIORITY_FLAG, PUSH_PROMISE, RST_STREAM, SETTINGS, WINDOW_UPDATE, read_u31,
    },
    hpack::{DecodeError, Decoder},
    mux::{Mux, Peer},
};
use crate::{
    config::Http2Limits,
    http::head::builder::{push_trailer, trim_value},
};

/// How often the largest list of fields may be exceeded before the whole connection ends.
const HARD_LIMIT_FACTOR: usize = 4;
/// How many frames a list of fields may come in.
const BLOCK_FRAMES_MAX: u32 = 64;

/// What a connection remembers from one frame to the next.
pub(super) struct FrameDecoder {
    pub(super) hpack: Decoder,
    pub(super) limits: Http2Limits,
    /// A list of fields whose end has not come.
    partial_block: Option<HeaderBlock<'static>>,
    /// Whether the peer has heard of the settings of this side.
    settings_acked: bool,
}

/// A compressed list of fields. It must be read in any case, because later ones may refer to it.
pub(super) struct HeaderBlock<'a> {
    pub(super) stream_id: u32,
    /// Whether the message ends with the list.
    pub(super) end_stream: bool,
    /// Whether the stream is said to depend on itself (RFC 7540 §5.3.1).
    pub(super) depends_on_itself: bool,
    pub(super) bytes: Cow<'a, [u8]>,
    frame_count: u32,
}

/// What is left to do about a frame.
pub(super) enum FrameEvent<'a> {
    Handled,
    /// A part of a body has come.
    Data(&'a [u8]),
    Headers(HeaderBlock<'a>),
    /// The peer has reset the stream of the frame.
    Reset(Reason),
    /// The peer has answered a PING.
    PingAck,
    /// The peer ends the connection, and looks at no stream behind `last`.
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
    pub(super) fn new(limits: Http2Limits) -> FrameDecoder {
        FrameDecoder {
            hpack: Decoder::new(limits.header_table_bytes as usize),
            limits,
            partial_block: None,
            settings_acked: false,
        }
    }

    /// Takes a frame for which [`is_valid_length`](super::frame::is_valid_length) holds.
    pub(super) fn recv_frame<'a>(
        &mut self,
        frame: &Frame<'a>,
        mux: &mut Mux,
    ) -> Result<FrameEvent<'a>, H2Error> {
        let connection_error = Err(Reason::PROTOCOL_ERROR.into());
        // RFC 9113 §6.10: nothing may come between the pieces of a list.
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
        let stream_error = Err(H2Error::Stream(frame.stream_id, Reason::PROTOCOL_ERROR));
        match frame.kind {
            DATA => return frame.unpadded().map(FrameEvent::Data),
            HEADERS => return self.recv_headers(frame),
            CONTINUATION => return self.recv_continuation(frame),
            // RFC 7540 §5.3.1: a stream cannot depend on itself.
            PRIORITY if u31_at(0)? == frame.stream_id => return stream_error,
            RST_STREAM if mux.is_idle(frame.stream_id) => return connection_error,
            RST_STREAM => return Ok(FrameEvent::Reset(u31_at(0)?.into())),
            SETTINGS => self.recv_settings(frame, mux)?,
            PING if frame.has_flag(ACK) => return Ok(FrameEvent::PingAck),
            PING => mux.send_ping_ack(frame.payload),
            GOAWAY => {
                return Ok(FrameEvent::GoAway { last_stream_id: u31_at(0)?, reason: u31_at(4)?.into() });
            }
            WINDOW_UPDATE => match u31_at(0)? {
                // The other streams to an endpoint belong to other clients.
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
            for setting in frame.payload.chunks_exact(6) {
                let [a, b, value @ ..] = *setting.first_chunk::<6>().expect("it has six bytes");
                mux.apply_setting(u16::from_be_bytes([a, b]), u32::from_be_bytes(value))?;
            }
            mux.send_settings_ack();
            return Ok(());
        }
        if std::mem::replace(&mut self.settings_acked, true) {
            // Nothing was said that could be acknowledged again.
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

    /// The size from which on a list of fields is an attack.
    pub(super) fn hard_limit_bytes(&self) -> usize {
        (self.limits.header_list_bytes as usize).saturating_mul(HARD_LIMIT_FACTOR)
    }

    /// Reads a list of fields that nobody wants.
    pub(super) fn discard_block(&mut self, block: &HeaderBlock<'_>) -> Result<(), H2Error> {
        Ok(self.hpack.decode(&block.bytes, |_, _| ())?)
    }

    /// Reads trailers, and hands those that may be passed on to the stream at `place`.
    pub(super) fn recv_trailers(
        &mut self,
        block: &HeaderBlock<'_>,
        slot: usize,
        mux: &mut Mux,
    ) -> Result<(), H2Error> {
        // RFC 9113 §8.1: trailers end their message.
        let (mut lines, mut is_valid) = (Vec::new(), block.end_stream && !mux.is_recv_closed(slot));
        let max = self.limits.header_list_bytes as usize;
        let is_response = mux.peer == Peer::Endpoint;
        self.hpack.decode(&block.bytes, |name, value| {
            let value = if is_response { trim_value(value) } else { value };
            is_valid &= lines.len() <= max && push_trailer(name, value, &mut lines).is_ok();
        })?;
        if is_valid {
            mux.recv_trailers(slot, lines)
        } else {
            Err(H2Error::Stream(block.stream_id, Reason::PROTOCOL_ERROR))
        }
    }
}

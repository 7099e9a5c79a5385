//! The server side of HTTP/2: turns a client's frames into requests, and classifies its protocol violations as stream
//! or connection errors.

use h2::Reason;

use super::{
    Http2Limits,
    dispatch::{FrameDecoder, FrameEvent, HeaderBlock},
    frame::{END_STREAM, Frame, H2Error},
    mux::{Mux, RETAINED_BYTES_MAX},
};
use crate::{
    head::{Head, MalformedHead, builder::HeadBuilder},
    pool::{ObjectPool, Recycle},
};

/// Payload of the PING that follows the first GOAWAY. Its ACK proves that the client has received the GOAWAY.
pub const GOAWAY_PING: [u8; 8] = *b"flotilla";
/// Payload of the PING that follows the last response. Its ACK proves that the client has read the whole response.
pub const LAST_PING: [u8; 8] = *b"finished";
/// Maximum number of empty HTTP/2 DATA frames that a client may send. Each non-empty DATA frame cancels out one earlier
/// empty frame.
const EMPTY_FRAMES_MAX: u32 = 100;

pub struct RequestReceiver {
    decoder: FrameDecoder,
    /// Scratch buffer for joining the `cookie` headers of a request.
    cookies: Vec<u8>,
    empty_frames: u32,
}

/// An event that results from handling a client's HTTP/2 frame, for the connection task to act on.
pub enum ServerEvent<B> {
    Handled,
    Request(NewStream<B>),
    /// An HTTP/2 request was refused because the client has too many streams open.
    Refused,
    /// The HTTP/2 client has acknowledged the PING that follows the first GOAWAY of a graceful shutdown.
    GoAwayAcked,
    /// The client has acknowledged [`LAST_PING`], the PING sent after the last response, so it has read that whole
    /// response.
    LastPingAcked,
    /// The client has sent GOAWAY, and will start no more requests.
    GoAway(Reason),
}

/// A request stream whose headers have been received. `B` is the reusable, pooled object that holds the parsed request
/// headers.
pub struct NewStream<B> {
    pub is_head: bool,
    pub stream_id: u32,
    /// The index of the stream in the stream table of the connection's [`Mux`].
    pub slot: usize,
    pub buffers: Box<B>,
    /// The result of validating the head of the received HTTP/2 request.
    pub head_result: Result<(), MalformedHead>,
}

impl RequestReceiver {
    #[inline]
    pub fn new(limits: Http2Limits) -> RequestReceiver {
        RequestReceiver { decoder: FrameDecoder::new(limits), cookies: Vec::new(), empty_frames: 0 }
    }

    /// Handles an HTTP/2 frame from a client. For frame types of fixed size, the
    /// [`FloodGuard`](super::flood::FloodGuard) has already checked the size.
    pub fn recv_frame<B: Recycle + AsMut<Head>>(
        &mut self,
        frame: &Frame<'_>,
        mux: &mut Mux,
        pool: &ObjectPool<B>,
    ) -> Result<ServerEvent<B>, H2Error> {
        match self.decoder.recv_frame(frame, mux)? {
            FrameEvent::Data(data) => self.recv_data(frame, data, mux)?,
            FrameEvent::Headers(block) => return self.recv_headers(&block, mux, pool),
            FrameEvent::Reset(_) => mux.recv_reset(frame.stream_id),
            FrameEvent::PingAck if frame.payload == GOAWAY_PING => return Ok(ServerEvent::GoAwayAcked),
            FrameEvent::PingAck if frame.payload == LAST_PING => return Ok(ServerEvent::LastPingAcked),
            FrameEvent::GoAway { reason, .. } => return Ok(ServerEvent::GoAway(reason)),
            FrameEvent::Handled | FrameEvent::PingAck => {}
        }
        Ok(ServerEvent::Handled)
    }

    fn recv_data(&mut self, frame: &Frame<'_>, data: &[u8], mux: &mut Mux) -> Result<(), H2Error> {
        let end_stream = frame.has_flag(END_STREAM);
        if data.is_empty() && !end_stream {
            self.empty_frames += 1;
            if self.empty_frames > EMPTY_FRAMES_MAX {
                return Err(Reason::ENHANCE_YOUR_CALM.into());
            }
        } else {
            self.empty_frames = self.empty_frames.saturating_sub(1);
        }
        mux.recv_data(frame.stream_id, data, frame.payload.len(), end_stream)
    }

    /// Handles an HTTP/2 header block: the headers or the trailers of a request.
    fn recv_headers<B: Recycle + AsMut<Head>>(
        &mut self,
        block: &HeaderBlock<'_>,
        mux: &mut Mux,
        pool: &ObjectPool<B>,
    ) -> Result<ServerEvent<B>, H2Error> {
        let HeaderBlock { stream_id, end_stream, depends_on_itself, .. } = *block;
        if let Some(slot) = mux.find(stream_id) {
            if mux.is_recv_closed(slot) {
                return Err(Reason::STREAM_CLOSED.into());
            }
            self.decoder.recv_trailers(block, slot, mux)?;
            return Ok(ServerEvent::Handled);
        }
        if mux.is_ignored(stream_id) {
            self.decoder.discard_block(block)?;
            return Ok(ServerEvent::Handled);
        }
        // RFC 9113 §5.1.1: client-initiated streams have odd, increasing IDs.
        if stream_id.is_multiple_of(2) || !mux.is_idle(stream_id) {
            return Err(Reason::PROTOCOL_ERROR.into());
        }
        if !mux.begin_stream(stream_id) {
            self.decoder.discard_block(block)?;
            mux.refuse_stream(stream_id);
            return Ok(ServerEvent::Refused);
        }
        let mut buffers = pool.take();
        let head = (*buffers).as_mut();
        let list_max = self.decoder.limits.header_list_bytes as usize;
        let mut builder = HeadBuilder::new(head, &mut self.cookies, list_max);
        self.decoder.hpack.decode(&block.bytes, |name, value| builder.push_header(name, value))?;
        if builder.size() > self.decoder.hard_limit_bytes() {
            return Err(Reason::ENHANCE_YOUR_CALM.into());
        }
        let head_result = builder.finish(end_stream);
        if self.cookies.capacity() > RETAINED_BYTES_MAX {
            self.cookies = Vec::new();
        }
        let head_result = if depends_on_itself { Err(MalformedHead::Syntax) } else { head_result };
        let slot = mux.open_stream(stream_id, end_stream, head.framing().content_length);
        let is_head = head.method() == b"HEAD";
        Ok(ServerEvent::Request(NewStream { is_head, stream_id, slot, buffers, head_result }))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use proptest::prelude::*;

    use super::*;
    use crate::h2::{
        frame::{END_HEADERS, HEADERS, write_frame},
        mux::Peer,
    };

    proptest! {
        /// Tests that the HTTP/2 server neither panics nor leaks a stream when it receives almost valid frames in any
        /// order.
        #[test]
        fn arbitrary_frames_are_accepted_or_rejected(
            frames in proptest::collection::vec(
                (0_u8..11, any::<u8>(), 0_u32..12, proptest::collection::vec(any::<u8>(), 0..12), any::<bool>()), 0..60),
        ) {
            let limits = Http2Limits { streams: 3, ..Http2Limits::default() };
            let (mut receiver, mut mux, pool) = (RequestReceiver::new(limits), Mux::new(Peer::Client, limits, Rc::default()), ObjectPool::<Head>::default());
            let mut open = Vec::new();
            for (kind, flags, stream_id, noise, is_request) in frames {
                let get = b"\x82\x86\x84\x01\x01a";
                let (kind, flags, payload) = match is_request {
                    true => (HEADERS, flags & END_STREAM | END_HEADERS, &get[..]),
                    false => (kind, flags, &noise[..]),
                };
                let mut bytes = Vec::new();
                write_frame(&mut bytes, kind, flags, stream_id, payload);
                let (frame, _) = Frame::parse(&bytes).unwrap().unwrap();
                match receiver.recv_frame(&frame, &mut mux, &pool) {
                    Ok(ServerEvent::Request(new_stream)) => open.push(new_stream.slot),
                    Ok(_) => {}
                    Err(H2Error::Stream(stream_id, reason)) => prop_assert!(mux.handle_stream_error(stream_id, reason).is_ok()),
                    Err(H2Error::Connection(_)) => break,
                }
                let unsent = mux.unsent().len();
                mux.mark_written(unsent);
                if open.len() > 2 {
                    mux.release_stream(open.remove(usize::from(flags) % open.len()));
                }
            }
            mux.abort_streams();
            open.into_iter().for_each(|slot| mux.release_stream(slot));
            prop_assert!(!mux.has_streams());
        }
    }
}

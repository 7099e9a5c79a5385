//! Follows the frames of a peer as far as clients and endpoints are alike (RFC 9113 §6).

use std::borrow::Cow;

use h2::Reason;

use super::{
    frame::{
        ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Fault, Frame, GOAWAY, HEADERS, PING, PRIORITIZED,
        PRIORITY, PUSH_PROMISE, RST_STREAM, SETTINGS, WINDOW_UPDATE, number,
    },
    hpack::{Decoder, Unread},
    mux::{Mux, Peer},
};
use crate::{
    config::Http2Limits,
    http::head::reading::{take_trailer, trim_value},
};

/// How often the largest list of fields may be exceeded before the whole connection ends.
const EXCESS_MAX: usize = 4;
/// How many frames a list of fields may come in.
const PIECES_MAX: u32 = 64;

/// What a connection remembers from one frame to the next.
pub(super) struct Follower {
    pub(super) decoder: Decoder,
    pub(super) limits: Http2Limits,
    /// A list of fields whose end has not come.
    list: Option<List<'static>>,
    /// Whether the peer has heard of the settings of this side.
    is_heard: bool,
}

/// A compressed list of fields. It must be read in any case, because later ones may refer to it.
pub(super) struct List<'a> {
    pub(super) number: u32,
    /// Whether the message ends with the list.
    pub(super) is_end: bool,
    /// Whether the stream is said to depend on itself (RFC 7540 §5.3.1).
    pub(super) is_circular: bool,
    pub(super) bytes: Cow<'a, [u8]>,
    pieces: u32,
}

/// What is left to do about a frame.
pub(super) enum Said<'a> {
    Nothing,
    /// A part of a body has come.
    Data(&'a [u8]),
    List(List<'a>),
    /// The peer has reset the stream of the frame.
    Reset(Reason),
    /// The peer has answered a PING.
    Pong,
    /// The peer ends the connection, and looks at no stream behind `last`.
    Goodbye {
        last: u32,
        reason: Reason,
    },
}

impl From<Unread> for Fault {
    fn from(Unread: Unread) -> Fault {
        Fault::Connection(Reason::COMPRESSION_ERROR)
    }
}

impl Follower {
    pub(super) fn new(limits: Http2Limits) -> Follower {
        Follower {
            decoder: Decoder::new(limits.header_table_bytes as usize),
            limits,
            list: None,
            is_heard: false,
        }
    }

    /// Takes a frame for which [`is_sized`](super::frame::is_sized) holds.
    pub(super) fn take<'a>(&mut self, frame: &Frame<'a>, mux: &mut Mux) -> Result<Said<'a>, Fault> {
        let broken = Err(Reason::PROTOCOL_ERROR.into());
        // RFC 9113 §6.10: nothing may come between the pieces of a list.
        if self.list.as_ref().is_some_and(|list| frame.kind != CONTINUATION || frame.number != list.number) {
            return broken;
        }
        let is_of_stream = match frame.kind {
            DATA | HEADERS | PRIORITY | RST_STREAM | CONTINUATION => true,
            SETTINGS | PING | GOAWAY => false,
            WINDOW_UPDATE => frame.number != 0,
            PUSH_PROMISE => return broken,
            _ => return Ok(Said::Nothing),
        };
        if is_of_stream != (frame.number != 0) {
            return broken;
        }
        let word = |at: usize| frame.payload.get(at..).and_then(number).ok_or(Reason::PROTOCOL_ERROR);
        let of_stream = Err(Fault::Stream(frame.number, Reason::PROTOCOL_ERROR));
        match frame.kind {
            DATA => return frame.unpadded().map(Said::Data),
            HEADERS => return self.headers(frame),
            CONTINUATION => return self.go_on(frame),
            // RFC 7540 §5.3.1: a stream cannot depend on itself.
            PRIORITY if word(0)? == frame.number => return of_stream,
            RST_STREAM if mux.is_idle(frame.number) => return broken,
            RST_STREAM => return Ok(Said::Reset(word(0)?.into())),
            SETTINGS => self.settings(frame, mux)?,
            PING if frame.has(ACK) => return Ok(Said::Pong),
            PING => mux.put_pong(frame.payload),
            GOAWAY => return Ok(Said::Goodbye { last: word(0)?, reason: word(4)?.into() }),
            WINDOW_UPDATE => match word(0)? {
                // The other streams to an endpoint belong to other clients.
                0 if is_of_stream && mux.peer == Peer::Endpoint => return of_stream,
                0 => return broken,
                more => mux.widen(frame.number, more)?,
            },
            _ => {}
        }
        Ok(Said::Nothing)
    }

    fn settings(&mut self, frame: &Frame<'_>, mux: &mut Mux) -> Result<(), Fault> {
        if !frame.has(ACK) {
            for setting in frame.payload.chunks_exact(6) {
                let [a, b, value @ ..] = *setting.first_chunk::<6>().expect("it has six bytes");
                mux.set(u16::from_be_bytes([a, b]), u32::from_be_bytes(value))?;
            }
            mux.acknowledge();
            return Ok(());
        }
        if std::mem::replace(&mut self.is_heard, true) {
            // Nothing was said that could be acknowledged again.
            return Err(Reason::PROTOCOL_ERROR.into());
        }
        self.decoder.limit(self.limits.header_table_bytes as usize);
        mux.on_settings_ack();
        Ok(())
    }

    fn headers<'a>(&mut self, frame: &Frame<'a>) -> Result<Said<'a>, Fault> {
        let mut bytes = frame.unpadded()?;
        let mut is_circular = false;
        if frame.has(PRIORITIZED) {
            let (priority, rest) = bytes.split_at_checked(5).ok_or(Reason::PROTOCOL_ERROR)?;
            is_circular = number(priority) == Some(frame.number);
            bytes = rest;
        }
        let list = List {
            number: frame.number,
            is_end: frame.has(END_STREAM),
            is_circular,
            bytes: bytes.into(),
            pieces: 1,
        };
        if frame.has(END_HEADERS) {
            return Ok(Said::List(list));
        }
        self.list = Some(List { bytes: bytes.to_vec().into(), ..list });
        Ok(Said::Nothing)
    }

    fn go_on(&mut self, frame: &Frame<'_>) -> Result<Said<'static>, Fault> {
        let mut list = self.list.take().ok_or(Reason::PROTOCOL_ERROR)?;
        list.pieces += 1;
        if list.pieces > PIECES_MAX || list.bytes.len() + frame.payload.len() > self.bytes_max() {
            return Err(Reason::ENHANCE_YOUR_CALM.into());
        }
        list.bytes.to_mut().extend_from_slice(frame.payload);
        if frame.has(END_HEADERS) {
            return Ok(Said::List(list));
        }
        self.list = Some(list);
        Ok(Said::Nothing)
    }

    /// The size from which on a list of fields is an attack.
    pub(super) fn bytes_max(&self) -> usize {
        (self.limits.header_list_bytes as usize).saturating_mul(EXCESS_MAX)
    }

    /// Reads a list of fields that nobody wants.
    pub(super) fn skip(&mut self, list: &List<'_>) -> Result<(), Fault> {
        Ok(self.decoder.read(&list.bytes, |_, _| ())?)
    }

    /// Reads trailers, and hands those that may be passed on to the stream at `place`.
    pub(super) fn trailers(&mut self, list: &List<'_>, place: usize, mux: &mut Mux) -> Result<(), Fault> {
        // RFC 9113 §8.1: trailers end their message.
        let (mut lines, mut is_fit) = (Vec::new(), list.is_end && !mux.has_ended(place));
        let max = self.limits.header_list_bytes as usize;
        let is_response = mux.peer == Peer::Endpoint;
        self.decoder.read(&list.bytes, |name, value| {
            let value = if is_response { trim_value(value) } else { value };
            is_fit &= lines.len() <= max && take_trailer(name, value, &mut lines).is_ok();
        })?;
        if is_fit {
            mux.trailers(place, lines)
        } else {
            Err(Fault::Stream(list.number, Reason::PROTOCOL_ERROR))
        }
    }
}

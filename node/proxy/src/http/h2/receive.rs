//! Turns the frames of a client into requests, and says which of its mistakes ends what.

use h2::Reason;

use super::{
    follow::{Follower, List, Said},
    frame::{END_STREAM, Fault, Frame},
    mux::{KEPT_BYTES, Mux},
};
use crate::{
    config::Http2Limits,
    http::{
        forward::Parts,
        head::{Malformed, reading::Reading},
    },
    worker::buffers::Spares,
};

/// The PING by which this side finds out that the client has heard that the connection ends.
pub(super) const GOODBYE: [u8; 8] = *b"flotilla";
/// The PING that follows the last response. Its acknowledgement proves that the client has read all of it.
pub(super) const LAST_PING: [u8; 8] = *b"finished";
/// How many empty frames of data a client may send, beside one for each that is not empty.
const EMPTY_MAX: u32 = 100;

pub(super) struct Receiver {
    follower: Follower,
    /// Room for the cookies of a request.
    cookies: Vec<u8>,
    empty: u32,
}

/// What a frame is to the connection.
pub(super) enum Event {
    Nothing,
    Request(Begun),
    /// A request was refused, because too many are open.
    Refused,
    /// The client has heard that the connection ends.
    Heard,
    /// The client has acknowledged [`LAST_PING`].
    ReadAll,
    /// The client will begin no more requests.
    Leaves(Reason),
}

/// A request whose head has come.
pub(super) struct Begun {
    pub(super) number: u32,
    /// Where the stream is in the [`Mux`].
    pub(super) place: usize,
    pub(super) parts: Box<Parts>,
    /// Whether the head is one.
    pub(super) taken: Result<(), Malformed>,
}

impl Receiver {
    pub(super) fn new(limits: Http2Limits) -> Receiver {
        Receiver { follower: Follower::new(limits), cookies: Vec::new(), empty: 0 }
    }

    /// Takes a frame. Its size was checked by the [`Meter`](super::meter::Meter), where its kind has only one.
    pub(super) fn take(
        &mut self,
        frame: &Frame<'_>,
        mux: &mut Mux,
        spares: &Spares<Parts>,
    ) -> Result<Event, Fault> {
        match self.follower.take(frame, mux)? {
            Said::Data(data) => self.data(frame, data, mux)?,
            Said::List(list) => return self.list(&list, mux, spares),
            Said::Reset(_) => mux.given_up(frame.number),
            Said::Pong if frame.payload == GOODBYE => return Ok(Event::Heard),
            Said::Pong if frame.payload == LAST_PING => return Ok(Event::ReadAll),
            Said::Goodbye { reason, .. } => return Ok(Event::Leaves(reason)),
            Said::Nothing | Said::Pong => {}
        }
        Ok(Event::Nothing)
    }

    fn data(&mut self, frame: &Frame<'_>, data: &[u8], mux: &mut Mux) -> Result<(), Fault> {
        let is_end = frame.has(END_STREAM);
        if data.is_empty() && !is_end {
            self.empty += 1;
            if self.empty > EMPTY_MAX {
                return Err(Reason::ENHANCE_YOUR_CALM.into());
            }
        } else {
            self.empty = self.empty.saturating_sub(1);
        }
        mux.data(frame.number, data, frame.payload.len(), is_end)
    }

    /// Takes the head or the trailers of a request.
    fn list(&mut self, list: &List<'_>, mux: &mut Mux, spares: &Spares<Parts>) -> Result<Event, Fault> {
        let List { number, is_end, is_circular, .. } = *list;
        if let Some(place) = mux.find(number) {
            if mux.has_ended(place) {
                return Err(Reason::STREAM_CLOSED.into());
            }
            self.follower.trailers(list, place, mux)?;
            return Ok(Event::Nothing);
        }
        if mux.is_skipped(number) {
            self.follower.skip(list)?;
            return Ok(Event::Nothing);
        }
        // RFC 9113 §5.1.1: clients begin odd streams, one after the other.
        if number.is_multiple_of(2) || !mux.is_idle(number) {
            return Err(Reason::PROTOCOL_ERROR.into());
        }
        if !mux.begin(number) {
            self.follower.skip(list)?;
            mux.refuse(number);
            return Ok(Event::Refused);
        }
        let mut parts = spares.take();
        let list_max = self.follower.limits.header_list_bytes as usize;
        let mut reading = Reading::new(&mut parts.request, &mut self.cookies, list_max);
        self.follower.decoder.read(&list.bytes, |name, value| reading.field(name, value))?;
        if reading.size() > self.follower.bytes_max() {
            return Err(Reason::ENHANCE_YOUR_CALM.into());
        }
        let taken = reading.finish(is_end);
        if self.cookies.capacity() > KEPT_BYTES {
            self.cookies = Vec::new();
        }
        let taken = if is_circular { Err(Malformed::Syntax) } else { taken };
        let place = mux.open(number, is_end, parts.request.facts().length);
        Ok(Event::Request(Begun { number, place, parts, taken }))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use proptest::prelude::*;

    use super::*;
    use crate::http::h2::{
        frame::{END_HEADERS, HEADERS, put},
        mux::Peer,
    };

    proptest! {
        /// Frames that are nearly right, in any order: whatever they do, nothing panics and no stream is left behind.
        #[test]
        fn any_frames_are_taken_or_refused(
            frames in proptest::collection::vec(
                (0_u8..11, any::<u8>(), 0_u32..12, proptest::collection::vec(any::<u8>(), 0..12), any::<bool>()), 0..60),
        ) {
            let limits = Http2Limits { streams: 3, ..Http2Limits::default() };
            let (mut receiver, mut mux, spares) = (Receiver::new(limits), Mux::new(Peer::Client, limits, Rc::default()), Spares::default());
            let mut open = Vec::new();
            for (kind, flags, number, noise, is_request) in frames {
                let get = b"\x82\x86\x84\x01\x01a";
                let (kind, flags, payload) = match is_request {
                    true => (HEADERS, flags & END_STREAM | END_HEADERS, &get[..]),
                    false => (kind, flags, &noise[..]),
                };
                let mut bytes = Vec::new();
                put(&mut bytes, kind, flags, number, payload);
                let (frame, _) = Frame::first(&bytes).unwrap().unwrap();
                match receiver.take(&frame, &mut mux, &spares) {
                    Ok(Event::Request(begun)) => open.push(begun.place),
                    Ok(_) => {}
                    Err(Fault::Stream(number, reason)) => prop_assert!(mux.fault(number, reason).is_ok()),
                    Err(Fault::Connection(_)) => break,
                }
                let unsent = mux.unsent().len();
                mux.sent(unsent);
                if open.len() > 2 {
                    mux.leave(open.remove(usize::from(flags) % open.len()));
                }
            }
            mux.end();
            open.into_iter().for_each(|place| mux.leave(place));
            prop_assert!(!mux.has_streams());
        }
    }
}

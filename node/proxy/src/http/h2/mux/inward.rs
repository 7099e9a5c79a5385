//! The messages of the peer: how they arrive, how they are read, and how much more it may send.

use std::{
    io,
    task::{Context, Poll},
};

use h2::Reason;
use tokio::io::ReadBuf;

use super::{Mux, Peer};
use crate::http::h2::frame::Fault;

impl Mux {
    /// Takes note of the head of a final response. `announced`: the length of its body, if that is known.
    pub(in super::super) fn head(&mut self, place: usize, is_whole: bool, announced: Option<u64>) {
        self.streams[place].announced = announced;
        if is_whole { self.end_inward(place) } else { self.notify(place) }
    }

    /// Wakes the task of a stream.
    pub(in super::super) fn notify(&self, place: usize) {
        self.streams[place].wake();
    }

    /// Takes a part of the peer's body. `length`: with padding, which counts as well.
    pub(in super::super) fn data(
        &mut self,
        number: u32,
        data: &[u8],
        length: usize,
        is_end: bool,
    ) -> Result<(), Fault> {
        let length = length as i64;
        self.window -= length;
        if self.window < 0 {
            return Err(Reason::FLOW_CONTROL_ERROR.into());
        }
        let Some(place) = self.find(number) else {
            self.give_back(length);
            return match (self.is_idle(number), self.is_skipped(number)) {
                (true, _) => Err(Reason::PROTOCOL_ERROR.into()),
                (false, true) => Ok(()),
                (false, false) => Err(Fault::Stream(number, Reason::STREAM_CLOSED)),
            };
        };
        let stream = &mut self.streams[place];
        if stream.has_ended {
            return Err(Reason::STREAM_CLOSED.into());
        }
        stream.window -= length;
        let left = stream.announced.map(|announced| announced.checked_sub(data.len() as u64));
        let fault = match left {
            _ if stream.window < 0 => Some(Reason::FLOW_CONTROL_ERROR),
            // RFC 9113 §8.1.1: more than was announced, or less.
            Some(None) => Some(Reason::PROTOCOL_ERROR),
            Some(Some(1..)) if is_end => Some(Reason::PROTOCOL_ERROR),
            _ => None,
        };
        if let Some(reason) = fault {
            self.give_back(length);
            return Err(Fault::Stream(number, reason));
        }
        stream.announced = left.flatten();
        stream.data.extend(data);
        let padding = length - data.len() as i64;
        stream.owed += padding;
        if is_end {
            self.end_inward(place);
        } else {
            stream.wake();
        }
        self.give_back(padding);
        Ok(())
    }

    /// Takes the peer's trailers, as field lines.
    pub(in super::super) fn trailers(&mut self, place: usize, lines: Vec<u8>) -> Result<(), Fault> {
        let stream = &mut self.streams[place];
        if stream.announced.is_some_and(|announced| announced > 0) {
            return Err(Fault::Stream(stream.number, Reason::PROTOCOL_ERROR));
        }
        stream.trailers = lines;
        self.end_inward(place);
        Ok(())
    }

    pub(in super::super) fn has_ended(&self, place: usize) -> bool {
        self.streams[place].has_ended
    }

    fn end_inward(&mut self, place: usize) {
        let stream = &mut self.streams[place];
        stream.has_ended = true;
        stream.wake();
        if stream.is_sent {
            self.close(place);
        }
    }

    /// Reads bytes of the peer's body; none at its end.
    pub(in super::super) fn poll_read(
        &mut self,
        place: usize,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = &mut self.streams[place];
        let data = stream.data.as_slices().0;
        // What an endpoint has sent before its reset is still the response (RFC 9113 §8.1).
        let is_readable = self.peer == Peer::Endpoint && (stream.has_ended || !data.is_empty());
        if stream.is_gone && !is_readable {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if data.is_empty() {
            if stream.has_ended {
                return Poll::Ready(Ok(()));
            }
            stream.wait(cx);
            return Poll::Pending;
        }
        let n = data.len().min(buffer.remaining());
        buffer.put_slice(&data[..n]);
        stream.data.drain(..n);
        let (number, n) = (stream.number, n as i64);
        stream.owed += n;
        if !stream.has_ended
            && !stream.is_gone
            && 2 * stream.owed >= i64::from(self.limits.stream_window_bytes)
        {
            let more = std::mem::take(&mut stream.owed);
            stream.window += more;
            self.put_window(number, more);
        }
        self.give_back(n);
        Poll::Ready(Ok(()))
    }

    /// Lets the peer send `n` more bytes on the connection. It is told once that doubles what it may send, so
    /// streams that nobody reads do not hold up the others.
    pub(super) fn give_back(&mut self, n: i64) {
        self.owed += n;
        if self.owed > 0 && self.owed >= self.window {
            let more = std::mem::take(&mut self.owed);
            self.window += more;
            self.put_window(0, more);
        }
    }

    /// Appends the peer's trailers, as field lines.
    pub(in super::super) fn take_trailers(&mut self, place: usize, out: &mut Vec<u8>) {
        out.append(&mut self.streams[place].trailers);
    }
}

#[cfg(test)]
mod tests {
    use std::{rc::Rc, task::Waker};

    use super::*;
    use crate::config::Http2Limits;

    const PIECE: [u8; 1024] = [0; 1024];

    /// A connection that takes 64 pieces, with the streams 1 and 3 at the places 0 and 1.
    fn connection() -> Mux {
        let limits = Http2Limits {
            stream_window_bytes: 65_536,
            connection_window_bytes: 65_536,
            ..Http2Limits::default()
        };
        let mut mux = Mux::new(Peer::Client, limits, Rc::default());
        for number in [1, 3] {
            mux.begin(number);
            mux.open(number, false, None);
        }
        mux
    }

    fn pass_a_thousand(mux: &mut Mux, number: u32) {
        let place = mux.find(number).unwrap();
        for _ in 0..1000 {
            assert_eq!(mux.data(number, &PIECE, PIECE.len(), false), Ok(()));
            let read = mux.poll_read(
                place,
                &Context::from_waker(Waker::noop()),
                &mut ReadBuf::new(&mut [0; PIECE.len()]),
            );
            assert!(matches!(read, Poll::Ready(Ok(()))));
        }
    }

    #[test]
    fn a_reader_that_never_catches_up_keeps_only_what_it_has_not_read() {
        let mut mux = connection();
        mux.data(1, &PIECE, PIECE.len(), false).unwrap();
        pass_a_thousand(&mut mux, 1);
        assert!(mux.streams[0].data.capacity() <= 4 * PIECE.len());
    }

    #[test]
    fn a_stream_that_nobody_reads_leaves_the_rest_of_the_window_to_others() {
        let mut mux = connection();
        (0..60).for_each(|_| mux.data(1, &PIECE, PIECE.len(), false).unwrap());
        pass_a_thousand(&mut mux, 3);
    }
}

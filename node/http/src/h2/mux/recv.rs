//! The receive side of an HTTP/2 connection: buffering and reading of bodies, and inbound flow control.
//!
//! A stream window reopens as the body is read, which bounds memory use. The connection window reopens as data arrives,
//! so streams that are not being read cannot block the others (RFC 9113 §5.2).
//!
//! If the response is complete before the request body, the client gets only the window updates that it needs to finish
//! its upload. Such a client may close its socket as soon as it has written the upload, and an unread WINDOW_UPDATE
//! would then make its kernel reset the connection and discard the unsent data.

use std::{
    io,
    task::{Context, Poll},
};

use h2::Reason;
use tokio::{io::ReadBuf, time::Instant};

use super::{DEFAULT_WINDOW, Mux, Peer, WINDOW_MAX};
use crate::h2::{
    frame::H2Error,
    window::{self, Sample, UPDATE_INTERVAL_MAX, UPDATES_PER_WINDOW},
};

/// Size of an HTTP/2 flow-control window, in bytes, below which the sender may be blocked, because some implementations
/// wait until a whole frame fits.
const LOW_WINDOW: i64 = 16 * 1024;

impl Mux {
    /// Records that the head of a final (non-1xx) response was received on the HTTP/2 stream at index `slot` of the
    /// stream table. `content_length` is the length of its body, if known.
    pub(crate) fn recv_response_head(&mut self, slot: usize, end_stream: bool, content_length: Option<u64>) {
        self.streams[slot].content_length_left = content_length;
        if end_stream { self.close_recv(slot) } else { self.wake_stream(slot) }
    }

    /// Wakes the task that serves an HTTP/2 stream.
    pub(crate) fn wake_stream(&self, slot: usize) {
        self.streams[slot].wake();
    }

    /// Handles a DATA frame. `length` includes padding, which counts against the flow-control windows.
    pub(crate) fn recv_data(
        &mut self,
        id: u32,
        data: &[u8],
        length: usize,
        end_stream: bool,
    ) -> Result<(), H2Error> {
        let length = length as i64;
        self.recv_window -= length;
        if self.recv_window < 0 {
            return Err(Reason::FLOW_CONTROL_ERROR.into());
        }
        let found = self.find(id);
        if self.recv_window < LOW_WINDOW || !found.is_some_and(|slot| self.has_early_response(slot)) {
            self.update_connection_window();
        }
        let Some(slot) = found else {
            return match (self.is_idle(id), self.is_ignored(id)) {
                (true, _) => Err(Reason::PROTOCOL_ERROR.into()),
                (false, true) => Ok(()),
                (false, false) => Err(H2Error::Stream(id, Reason::STREAM_CLOSED)),
            };
        };
        let stream = &mut self.streams[slot];
        if stream.is_recv_closed {
            return Err(Reason::STREAM_CLOSED.into());
        }
        stream.recv_window -= length;
        let left = stream.content_length_left.map(|expected| expected.checked_sub(data.len() as u64));
        let error = match left {
            _ if stream.recv_window < 0 => Some(Reason::FLOW_CONTROL_ERROR),
            _ if stream.is_released && self.peer == Peer::Endpoint && !data.is_empty() => {
                Some(Reason::CANCEL)
            }
            // RFC 9113 §8.1.1: the body is longer or shorter than its `content-length`.
            Some(None) => Some(Reason::PROTOCOL_ERROR),
            Some(Some(1..)) if end_stream && !stream.may_truncate => Some(Reason::PROTOCOL_ERROR),
            _ => None,
        };
        if let Some(reason) = error {
            return Err(H2Error::Stream(id, reason));
        }
        stream.content_length_left = left.flatten();
        if stream.growth > 0 && stream.recv_buf.capacity() - stream.recv_buf.len() < data.len() {
            // Doubling alone could allocate twice the window.
            let window_left = usize::try_from(stream.recv_window).unwrap_or(0);
            stream.recv_buf.reserve_exact(data.len() + stream.recv_buf.len().min(window_left));
        }
        stream.recv_buf.extend(data);
        // Padding counts as read.
        stream.pending_window_update += length - data.len() as i64;
        if end_stream {
            self.close_recv(slot);
        } else {
            stream.wake();
        }
        Ok(())
    }

    /// Stores the received trailers, given as HTTP/1.1 header lines, and closes the receive side of the stream.
    #[inline]
    pub fn recv_trailers(&mut self, slot: usize, lines: Vec<u8>) -> Result<(), H2Error> {
        let stream = &mut self.streams[slot];
        if stream.content_length_left.is_some_and(|left| left > 0) {
            return Err(H2Error::Stream(stream.id, Reason::PROTOCOL_ERROR));
        }
        stream.trailers = lines;
        self.close_recv(slot);
        Ok(())
    }

    pub(crate) fn is_recv_closed(&self, slot: usize) -> bool {
        self.streams[slot].is_recv_closed
    }

    fn close_recv(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        stream.is_recv_closed = true;
        stream.wake();
        if stream.is_send_closed {
            self.close_stream(slot);
        }
        self.release_if_drained(slot);
        if self.peer == Peer::Endpoint && self.streams[slot].is_released {
            self.remove_stream(slot);
        }
    }

    /// Reads body bytes that the peer has sent on an HTTP/2 stream. A read of zero bytes marks the end of the body.
    pub fn poll_read(
        &mut self,
        slot: usize,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = &mut self.streams[slot];
        let data = stream.recv_buf.as_slices().0;
        let is_readable = || match self.peer {
            // Data that an endpoint sent before its reset is still part of the response (RFC 9113 §8.1).
            Peer::Endpoint => stream.is_recv_closed || !data.is_empty(),
            // A client that has sent its request and received an early response may close the connection.
            Peer::Client => stream.is_recv_closed && stream.is_send_closed,
        };
        if stream.is_reset && !is_readable() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if data.is_empty() {
            if stream.is_recv_closed {
                let is_truncated =
                    stream.may_truncate && stream.content_length_left.is_some_and(|unsent| unsent > 0);
                return Poll::Ready(if is_truncated {
                    Err(io::ErrorKind::UnexpectedEof.into())
                } else {
                    Ok(())
                });
            }
            stream.register_waker(cx);
            return Poll::Pending;
        }
        let n = data.len().min(buffer.remaining());
        buffer.put_slice(&data[..n]);
        stream.recv_buf.drain(..n);
        stream.pending_window_update += n as i64;
        if stream.is_recv_closed {
            self.release_if_drained(slot);
        } else if self.is_update_due(slot) {
            self.update_stream_window(slot);
        }
        Poll::Ready(Ok(()))
    }

    /// Whether more body data may still arrive from the peer on an HTTP/2 stream.
    #[inline]
    pub fn is_receiving(&self, slot: usize) -> bool {
        let stream = &self.streams[slot];
        !stream.is_recv_closed && !stream.is_reset
    }

    /// Discards the buffered body data received on an HTTP/2 stream, and returns the number of bytes discarded; 0 once
    /// no more data can arrive.
    pub fn poll_discard(&mut self, slot: usize, cx: &Context<'_>) -> Poll<usize> {
        if !self.is_receiving(slot) {
            return Poll::Ready(0);
        }
        let stream = &mut self.streams[slot];
        stream.may_truncate = true;
        let n = std::mem::take(&mut stream.recv_buf).len();
        if n == 0 {
            stream.register_waker(cx);
            return Poll::Pending;
        }
        stream.pending_window_update += n as i64;
        // Without a sample, the window keeps its size.
        stream.updated_at = None;
        if self.is_update_due(slot) {
            self.update_stream_window(slot);
        }
        Poll::Ready(n)
    }

    /// Whether the whole response on an HTTP/2 stream was sent before the client finished its request. Only meaningful
    /// while the client is still sending that request.
    fn has_early_response(&self, slot: usize) -> bool {
        self.peer == Peer::Client && self.streams[slot].is_send_closed
    }

    /// Whether the HTTP/2 connection has a stream on which the whole response was sent while the client is still
    /// sending its request.
    #[inline]
    pub fn has_early_responses(&self) -> bool {
        self.open.iter().any(|(_, slot)| self.has_early_response(*slot))
    }

    /// Whether the peer needs more flow-control credit to finish sending its body on an HTTP/2 stream. Without a
    /// `content-length`, this is assumed when the window is low.
    fn needs_credit(&self, slot: usize) -> bool {
        let stream = &self.streams[slot];
        // A configured window below the protocol's default is advertised, but not enforced.
        let advertised =
            stream.recv_window - (DEFAULT_WINDOW - i64::from(self.limits.stream_window_bytes)).max(0);
        stream
            .content_length_left
            .map_or(advertised < LOW_WINDOW, |unsent| i128::from(unsent) > advertised.into())
    }

    fn is_update_due(&self, slot: usize) -> bool {
        let stream = &self.streams[slot];
        let size = i64::from(self.limits.stream_window_bytes) + i64::from(stream.growth);
        let is_late = || stream.updated_at.is_some_and(|at| at.elapsed() >= UPDATE_INTERVAL_MAX);
        !stream.is_reset
            && (UPDATES_PER_WINDOW * stream.pending_window_update >= size || stream.growth > 0 && is_late())
            && (!self.has_early_response(slot) || self.needs_credit(slot))
    }

    /// Sends a WINDOW_UPDATE for the bytes that were read from an HTTP/2 stream, and resizes the stream's receive
    /// window.
    fn update_stream_window(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        let (now, initial) = (Instant::now(), u64::from(self.limits.stream_window_bytes));
        let (read, before) = (std::mem::take(&mut stream.pending_window_update), stream.growth);
        if let Some(since) = stream.updated_at.replace(now) {
            let remaining =
                stream.content_length_left.map(|unsent| unsent.saturating_add(stream.recv_buf.len() as u64));
            let sample =
                Sample { bytes: read.unsigned_abs(), elapsed: now - since, rtt: self.rtt, remaining };
            let wanted = window::next_size(initial + u64::from(before), initial, sample) - initial;
            let others = self.growth.bytes() - u64::from(before);
            let granted = self.growth.resize(others + wanted) - others;
            stream.growth = u32::try_from(granted).expect("a window size fits in u32");
            let size = usize::try_from(initial + granted).unwrap_or(usize::MAX);
            if stream.recv_buf.capacity() / 2 > size {
                stream.recv_buf.shrink_to(size);
            }
        }
        let increment = read + i64::from(stream.growth) - i64::from(before);
        stream.recv_window += increment;
        let id = stream.id;
        // The connection's window must cover a grown one at once. After an early response, the stream's update may be
        // the last frame that the client reads, so it comes second.
        if stream.growth > before || self.has_early_response(slot) {
            self.reopen_connection_window();
        } else {
            self.update_connection_window();
        }
        if increment > 0 {
            self.send_window_update(id, increment);
        }
    }

    /// Returns the full size of the HTTP/2 connection's receive window: the configured size plus the growth of all
    /// stream windows.
    fn connection_window_size(&self) -> i64 {
        let configured = i64::from(self.limits.connection_window_bytes);
        configured.saturating_add_unsigned(self.growth.bytes()).min(WINDOW_MAX)
    }

    /// Sends a connection-level WINDOW_UPDATE if enough of the HTTP/2 connection's receive window has been used.
    fn update_connection_window(&mut self) {
        let size = self.connection_window_size();
        if UPDATES_PER_WINDOW * (size - self.recv_window) >= size {
            self.reopen_connection_window();
        }
    }

    fn reopen_connection_window(&mut self) {
        let increment = self.connection_window_size() - self.recv_window;
        if increment > 0 {
            self.recv_window += increment;
            self.send_window_update(0, increment);
        }
    }

    /// Releases the memory reserved for an HTTP/2 stream's enlarged receive window, once the body has been fully
    /// received and read from the buffer. This does not wait for the stream to close, which may happen much later.
    pub(super) fn release_if_drained(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        if stream.growth > 0 && stream.recv_buf.is_empty() {
            stream.recv_buf.shrink_to_fit();
            self.growth.resize(self.growth.bytes() - u64::from(std::mem::take(&mut stream.growth)));
        }
    }

    /// Moves the trailers received on an HTTP/2 stream to `out`, as HTTP/1.1 header lines.
    #[inline]
    pub fn take_trailers(&mut self, slot: usize, out: &mut Vec<u8>) {
        out.append(&mut self.streams[slot].trailers);
    }
}

#[cfg(test)]
mod tests {
    use std::{rc::Rc, task::Waker, time::Duration};

    use super::*;
    use crate::{h2::Http2Limits, window_budget::WindowBudget};

    const CHUNK: [u8; 1024] = [0; 1024];

    /// Returns a test connection whose flow-control windows hold 64 chunks of test data, with streams 1 and 3 open at
    /// indices 0 and 1 of the stream table.
    fn connection() -> Mux {
        let limits = Http2Limits {
            stream_window_bytes: 65_536,
            connection_window_bytes: 65_536,
            ..Http2Limits::default()
        };
        let mut mux = Mux::new(Peer::Client, limits, Rc::default());
        for id in [1, 3] {
            mux.begin_stream(id);
            mux.open_stream(id, false, None);
        }
        mux
    }

    fn recv_and_read_1000_chunks(mux: &mut Mux, id: u32) {
        let slot = mux.find(id).unwrap();
        for _ in 0..1000 {
            assert_eq!(mux.recv_data(id, &CHUNK, CHUNK.len(), false), Ok(()));
            let read = mux.poll_read(
                slot,
                &Context::from_waker(Waker::noop()),
                &mut ReadBuf::new(&mut [0; CHUNK.len()]),
            );
            assert!(matches!(read, Poll::Ready(Ok(()))));
        }
    }

    #[test]
    fn a_lagging_reader_buffers_only_unread_data() {
        let mut mux = connection();
        mux.recv_data(1, &CHUNK, CHUNK.len(), false).unwrap();
        recv_and_read_1000_chunks(&mut mux, 1);
        assert!(mux.streams[0].recv_buf.capacity() <= 4 * CHUNK.len());
    }

    /// Feeds the HTTP/2 connection under test as much DATA on stream `id` as the flow-control windows allow.
    fn fill(mux: &mut Mux, id: u32) {
        while let Ok(n @ 1..) = usize::try_from(mux.streams[mux.find(id).unwrap()].recv_window) {
            let chunk = &CHUNK[..n.min(CHUNK.len())];
            assert_eq!(mux.recv_data(id, chunk, chunk.len(), false), Ok(()));
        }
    }

    fn read(mux: &mut Mux, slot: usize, bytes: usize) {
        let mut buffer = vec![0; bytes];
        let mut buffer = ReadBuf::new(&mut buffer);
        while buffer.remaining() > 0 {
            assert!(mux.poll_read(slot, &Context::from_waker(Waker::noop()), &mut buffer).is_ready());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn windows_grow_within_the_budget_and_return_it() {
        const BUDGET: u64 = 1 << 20;
        let budget = WindowBudget::new(Some(8 * BUDGET));
        let free = || budget.reservation(u64::MAX).resize(u64::MAX);
        let mut mux = connection();
        mux.allow_growth(budget.reservation(u64::MAX));
        for (slot, id) in [(0, 1), (1, 3)] {
            fill(&mut mux, id);
            (0..2).for_each(|_| read(&mut mux, slot, 16_384));
            fill(&mut mux, id);
        }
        assert_eq!([0, 1].map(|slot| mux.streams[slot].recv_buf.len() as u64), [65_536 + BUDGET, 65_536]);
        assert!(mux.streams[0].recv_buf.capacity() as u64 <= 65_536 + BUDGET);
        assert_eq!(free(), 0);

        // A slow reader returns half of what it reads to the sender, and half to the budget.
        tokio::time::advance(Duration::from_secs(2)).await;
        read(&mut mux, 0, 2_000);
        assert!(mux.streams[0].recv_window > 0 && free() > 0);

        mux.recv_data(1, &[], 0, true).unwrap();
        let buffered = mux.streams[0].recv_buf.len();
        read(&mut mux, 0, buffered);
        assert_eq!((free(), mux.streams[0].recv_buf.capacity()), (BUDGET, 0));

        (0..4).for_each(|_| read(&mut mux, 1, 16_384));
        assert_eq!(free(), 0);
        mux.release_stream(1);
        assert_eq!(free(), BUDGET);
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_window_covers_a_stream_window_that_has_grown() {
        let mut mux = connection();
        mux.allow_growth(WindowBudget::new(None).reservation(u64::MAX));
        // An earlier upload has left most of its credit.
        mux.recv_window = 7 << 20;
        fill(&mut mux, 1);
        (0..2).for_each(|_| read(&mut mux, 0, 16_384));
        assert!(mux.streams[0].recv_window > 7 << 20 && mux.recv_window >= mux.streams[0].recv_window);
    }

    #[test]
    fn after_an_early_response_a_client_gets_only_the_updates_that_it_needs() {
        // The length of the body, how much of it was sent and read, and whether an update follows.
        for (content_length, sent, is_updated) in
            [(Some(65_536), 40, false), (Some(65_537), 40, true), (None, 40, false), (None, 60, true)]
        {
            let mut mux = connection();
            mux.streams[0].content_length_left = content_length;
            mux.send_headers(0, true, |encoder, out| encoder.encode_status(200, out)).unwrap();
            let before = mux.queued();
            (0..sent).for_each(|_| mux.recv_data(1, &CHUNK, CHUNK.len(), false).unwrap());
            read(&mut mux, 0, sent * CHUNK.len());
            assert_eq!(mux.queued() > before, is_updated, "{content_length:?} {sent}");
        }
    }

    #[test]
    fn a_stream_that_is_not_read_does_not_block_the_others() {
        let mut mux = connection();
        fill(&mut mux, 1);
        recv_and_read_1000_chunks(&mut mux, 3);
    }
}

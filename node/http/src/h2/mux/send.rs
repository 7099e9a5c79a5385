//! The send side of a connection: HEADERS and DATA frames, outbound flow control, and fair scheduling of streams.

use std::{
    io,
    task::{Context, Poll},
};

use h2::Reason;

use super::{Mux, Stream, WINDOW_MAX, WRITE_BUF_BYTES};
use crate::{
    h2::{
        flood::ping_credit_for,
        frame::{self, CONTINUATION, DATA, END_HEADERS, END_STREAM, H2Error, HEADER_BYTES, HEADERS},
        hpack::Encoder,
    },
    head::Head,
};

/// Maximum number of body bytes that one stream may send per round of the send scheduler.
const QUANTUM_BYTES: usize = 64 * 1024;

impl Mux {
    /// Sends the head of a response. `end_stream` means that no body follows.
    pub(crate) fn send_response_head(
        &mut self,
        slot: usize,
        head: &Head,
        end_stream: bool,
    ) -> io::Result<()> {
        self.send_headers(slot, end_stream, |encoder, out| encoder.encode_response(head, out))?;
        self.responses_started = self.responses_started.saturating_add((head.status() >= 200).into());
        // curl ends its upload immediately on such a status, and a reset would destroy the response.
        self.streams[slot].may_truncate = head.status() >= 300;
        Ok(())
    }

    #[inline]
    pub fn send_continue(&mut self, slot: usize) -> io::Result<()> {
        self.send_headers(slot, false, |encoder, out| encoder.encode_status(100, out))
    }

    /// Sends the header block that `write` encodes, split into HEADERS and CONTINUATION frames as needed.
    pub(crate) fn send_headers(
        &mut self,
        slot: usize,
        end_stream: bool,
        write: impl FnOnce(&mut Encoder, &mut Vec<u8>),
    ) -> io::Result<()> {
        self.ensure_write_buf();
        let Mux { write_buf, encoder, .. } = self;
        let Stream { id, is_reset, .. } = self.streams[slot];
        if is_reset {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let start = write_buf.len();
        write_buf.extend_from_slice(&[0; HEADER_BYTES]);
        write(encoder, write_buf);
        let length = write_buf.len() - start - HEADER_BYTES;
        let end = if end_stream { END_STREAM } else { 0 };
        if length <= self.max_frame_size {
            let header = frame::encode_header(length, HEADERS, END_HEADERS | end, id);
            write_buf[start..start + HEADER_BYTES].copy_from_slice(&header);
        } else {
            let block = write_buf.split_off(start + HEADER_BYTES);
            write_buf.truncate(start);
            let (first, rest) = block.split_at(self.max_frame_size);
            frame::write_frame(write_buf, HEADERS, end, id, first);
            let chunks = rest.chunks(self.max_frame_size);
            for (left, chunk) in (0..chunks.len()).rev().zip(chunks) {
                frame::write_frame(
                    write_buf,
                    CONTINUATION,
                    if left == 0 { END_HEADERS } else { 0 },
                    id,
                    chunk,
                );
            }
        }
        self.ping_credit = self.ping_credit.saturating_add(1);
        self.wake();
        if end_stream {
            self.close_send(slot);
        }
        Ok(())
    }

    /// Sends as much of `bytes` as possible on an HTTP/2 stream, and returns the number of bytes sent. If `end` is set,
    /// `bytes` is the end of the body and `end` holds the trailers as HTTP/1.1 header lines.
    pub fn poll_send_body(
        &mut self,
        slot: usize,
        cx: &Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        if self.streams[slot].is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let n = bytes.len().min(self.send_capacity(slot));
        if n == 0 && !bytes.is_empty() {
            self.streams[slot].register_waker(cx);
            self.block_stream(slot);
            return Poll::Pending;
        }
        let end = end.filter(|_| n == bytes.len());
        let end_stream = end.is_some_and(<[u8]>::is_empty);
        if n > 0 || end_stream {
            self.send_data(slot, &bytes[..n], end_stream);
        }
        if let Some(lines) = end.filter(|_| !end_stream) {
            self.send_headers(slot, true, |encoder, out| encoder.encode_trailers(lines, out))?;
        }
        Poll::Ready(Ok(n))
    }

    /// Sends a complete response body. Whatever exceeds the current send capacity is buffered and sent later.
    pub(crate) fn send_buffered_body(&mut self, slot: usize, bytes: &[u8]) {
        self.streams[slot].pending_body = bytes.to_vec();
        self.send_pending_body(slot);
    }

    /// Returns how many body bytes may be sent on an HTTP/2 stream now, given flow control, write buffer space and fair
    /// scheduling.
    fn send_capacity(&mut self, slot: usize) -> usize {
        let waiting = self.unsent().len();
        let stream = &mut self.streams[slot];
        if stream.write_cycle != self.write_cycle {
            (stream.write_cycle, stream.cycle_bytes) = (self.write_cycle, 0);
        }
        let capacity = usize::try_from(stream.send_window.min(self.send_window)).unwrap_or(0);
        capacity.min(WRITE_BUF_BYTES.saturating_sub(waiting)).min(QUANTUM_BYTES - stream.cycle_bytes)
    }

    /// Queues an HTTP/2 stream that is waiting for send capacity for the next scheduling round. A stream whose own
    /// flow-control window is exhausted is resumed by a WINDOW_UPDATE instead.
    fn block_stream(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        if stream.send_window > 0 && !std::mem::replace(&mut stream.is_blocked, true) {
            if stream.cycle_bytes == 0 { self.blocked_starved.push(slot) } else { self.blocked.push(slot) }
        }
    }

    /// Resumes all HTTP/2 streams that are waiting for send capacity, starting with those that sent nothing in the
    /// current scheduling round.
    pub(super) fn resume_blocked(&mut self) {
        if self.send_window <= 0 || self.blocked_starved.is_empty() && self.blocked.is_empty() {
            return;
        }
        let waiting =
            std::mem::take(&mut self.blocked_starved).into_iter().chain(std::mem::take(&mut self.blocked));
        for slot in waiting {
            if let Some(stream) = self.streams.get_mut(slot) {
                stream.is_blocked = false;
                self.resume_stream(slot);
            }
        }
    }

    pub(super) fn resume_stream(&mut self, slot: usize) {
        if self.streams[slot].pending_body.is_empty() {
            self.streams[slot].wake()
        } else {
            self.send_pending_body(slot)
        }
    }

    /// Sends as much as possible of the buffered response body that is waiting on an HTTP/2 stream.
    fn send_pending_body(&mut self, slot: usize) {
        let capacity = self.send_capacity(slot);
        let stream = &mut self.streams[slot];
        let rest = std::mem::take(&mut stream.pending_body);
        let (start, end) = (stream.pending_sent, rest.len().min(stream.pending_sent + capacity));
        stream.pending_sent = end;
        let end_stream = end == rest.len();
        if end > start {
            self.send_data(slot, &rest[start..end], end_stream);
        }
        if !end_stream {
            self.streams[slot].pending_body = rest;
            self.block_stream(slot);
        } else if self.streams[slot].is_released {
            self.release_stream(slot);
        }
    }

    fn send_data(&mut self, slot: usize, bytes: &[u8], end_stream: bool) {
        self.ensure_write_buf();
        let Mux { write_buf, ping_credit, .. } = self;
        let stream = &mut self.streams[slot];
        let length = bytes.len() as i64;
        stream.cycle_bytes += bytes.len();
        stream.send_window -= length;
        self.send_window -= length;
        let mut left = bytes;
        loop {
            let (chunk, tail) = left.split_at(left.len().min(self.max_frame_size));
            left = tail;
            let is_last = left.is_empty();
            frame::write_frame(
                write_buf,
                DATA,
                if is_last && end_stream { END_STREAM } else { 0 },
                stream.id,
                chunk,
            );
            *ping_credit = ping_credit.saturating_add(ping_credit_for(chunk.len()));
            if is_last {
                break;
            }
        }
        self.wake();
        if end_stream {
            self.close_send(slot);
        }
    }

    fn close_send(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        stream.is_send_closed = true;
        if stream.is_recv_closed {
            self.close_stream(slot);
        }
    }

    /// Handles a WINDOW_UPDATE for a stream, or for the connection if `id` is 0.
    pub(crate) fn recv_window_update(&mut self, id: u32, increment: u32) -> Result<(), H2Error> {
        if id == 0 {
            self.send_window += i64::from(increment);
            if self.send_window > WINDOW_MAX {
                return Err(Reason::FLOW_CONTROL_ERROR.into());
            }
            self.resume_blocked();
        } else if let Some(slot) = self.find(id) {
            let stream = &mut self.streams[slot];
            stream.send_window += i64::from(increment);
            if stream.send_window > WINDOW_MAX {
                return Err(H2Error::Stream(id, Reason::FLOW_CONTROL_ERROR));
            }
            self.resume_stream(slot);
        } else if self.is_idle(id) {
            return Err(Reason::PROTOCOL_ERROR.into());
        }
        Ok(())
    }
}

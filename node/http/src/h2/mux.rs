//! State that the streams of an HTTP/2 connection share: the write buffer, stream states and flow control (RFC 9113 §5).
//!
//! The server and the client follow the same rules, except for a few that depend on the [`Peer`]. Streams append their
//! frames to one buffer, which the connection task writes after all streams have run. A stream that runs out of send
//! capacity blocks, and streams that sent nothing in one write cycle go first in the next.

use std::{
    collections::VecDeque,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use h2::Reason;
use slab::Slab;
use tokio::time::Instant;

use super::{
    Http2Limits,
    frame::{self, ACK, GOAWAY, H2Error, PING, PREFACE, RST_STREAM, SETTINGS, WINDOW_UPDATE},
    hpack::Encoder,
    window::INITIAL_RTT,
};
use crate::{pool::WriteBufferPool, window_budget::Reservation};

mod recv;
mod send;

/// Number of unsent bytes in an HTTP/2 connection's write buffer at which further DATA frames are held back.
const WRITE_BUF_BYTES: usize = 256 * 1024;
/// Number of unsent bytes in the write buffer above which the HTTP/2 server stops reading from the connection. Only a
/// peer that sends without reading reaches this limit.
const BACKLOG_BYTES_MAX: usize = 1024 * 1024;
/// Maximum capacity that an HTTP/2 scratch buffer keeps between uses, in bytes.
pub(crate) const RETAINED_BYTES_MAX: usize = 16 * 1024;
/// The default flow-control window, in bytes (RFC 9113 §6.9.2).
const DEFAULT_WINDOW: i64 = 65_535;
/// The maximum flow-control window (RFC 9113 §6.9.1).
const WINDOW_MAX: i64 = 0x7fff_ffff;
/// Maximum number of stream errors before the connection is closed. Each new stream reduces the error count by one.
const STREAM_ERRORS_MAX: u32 = 1024;
/// Maximum number of locally reset HTTP/2 streams that are remembered, so that their frames still in flight can be
/// ignored.
const RECENTLY_RESET_MAX: usize = 256;

/// Whether the remote side of an HTTP/2 connection is a client or a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Client,
    Endpoint,
}

/// The HTTP/2 multiplexer: the streams of one connection, and its queue of outgoing frames.
pub struct Mux {
    pub peer: Peer,
    /// The peer's SETTINGS_MAX_CONCURRENT_STREAMS.
    pub peer_streams_max: u32,
    /// Whether the peer has set SETTINGS_ENABLE_CONNECT_PROTOCOL, which allows WebSockets (RFC 8441 §3).
    pub peer_supports_websockets: bool,
    /// Total number of bytes written to the HTTP/2 connection.
    written: u64,
    /// The buffer of outgoing HTTP/2 frames, of which the first `write_pos` bytes are already written to the socket. It
    /// is returned to the buffer pool whenever it is empty.
    write_buf: Vec<u8>,
    write_pos: usize,
    buffer_pool: Rc<WriteBufferPool>,
    /// Number of further PINGs that the HTTP/2 peer may send without counting against the PING rate limit. Sending
    /// frames to the peer adds to this credit.
    ping_credit: u32,
    /// Number of final (non-1xx) responses started on the HTTP/2 connection since this counter was last read and reset.
    responses_started: u32,
    encoder: Encoder,
    streams: Slab<Stream>,
    /// The IDs of the open HTTP/2 streams in ascending order, each with its index in the stream table.
    open: Vec<(u32, usize)>,
    /// Locally reset streams on which the peer may still be sending. Their frames are ignored.
    recently_reset: VecDeque<u32>,
    /// The ID of the most recently opened stream on the HTTP/2 connection.
    last_stream_id: u32,
    /// Whether the final GOAWAY was sent. Streams with a higher ID than the last stream ID in that frame are then
    /// ignored.
    goaway_sent: bool,
    /// The HTTP/2 connection-level send window, and the initial send window of a stream, in bytes.
    send_window: i64,
    initial_send_window: i64,
    /// The peer's SETTINGS_MAX_FRAME_SIZE, in bytes.
    max_frame_size: usize,
    /// The number of the HTTP/2 connection's current scheduling round, in which each stream may send a limited amount
    /// of DATA. It advances with each socket write that leaves the write buffer less than half full.
    write_cycle: u32,
    /// HTTP/2 streams that are blocked on write buffer space or the connection's flow-control window, in two queues:
    /// those that sent nothing in the current scheduling round, and all others.
    blocked_starved: Vec<usize>,
    blocked: Vec<usize>,
    /// The connection-level receive window, in bytes.
    recv_window: i64,
    /// The memory reserved for the growth of this HTTP/2 connection's stream receive windows beyond their initial size,
    /// in bytes.
    growth: Reservation,
    /// When this side sent its HTTP/2 SETTINGS frame. The round-trip time is measured from then until the frame's ACK.
    opened_at: Instant,
    rtt: Duration,
    limits: Http2Limits,
    stream_errors: u32,
    /// The waker of the task that drives the HTTP/2 connection.
    waker: Option<Waker>,
    /// Whether the HTTP/2 connection's task is already going to flush the write buffer, so that it need not be woken.
    is_awake: bool,
}

/// The state of one HTTP/2 stream.
struct Stream {
    id: u32,
    /// The HTTP/2 stream's flow-control send window, in bytes. It can be negative after the peer lowers its initial
    /// window.
    send_window: i64,
    /// The last round of the HTTP/2 connection's send scheduler in which this stream tried to send DATA. Each stream
    /// may send a limited number of bytes per round.
    write_cycle: u32,
    cycle_bytes: usize,
    is_blocked: bool,
    /// The buffered response body that is still being sent after the HTTP/2 stream's task has finished. `pending_sent`
    /// is the number of its bytes already sent.
    pending_body: Vec<u8>,
    pending_sent: usize,
    /// Body bytes received on the HTTP/2 stream that have not been read yet.
    recv_buf: VecDeque<u8>,
    /// The flow-control receive window of this HTTP/2 stream, in bytes.
    recv_window: i64,
    /// Number of bytes read from the HTTP/2 stream since its last WINDOW_UPDATE. `updated_at` is the time of that
    /// update.
    pending_window_update: i64,
    updated_at: Option<Instant>,
    /// Number of bytes by which the HTTP/2 stream's receive window has grown beyond its initial size.
    growth: u32,
    /// Bytes of the peer's `content-length` that have not been received yet; `None` if it sent no length.
    content_length_left: Option<u64>,
    /// Whether the client may end its request body short of its `content-length` without a stream error, because the
    /// proxy does not need the rest.
    may_truncate: bool,
    /// The trailers received on the HTTP/2 stream, serialized as HTTP/1.1 header lines.
    trailers: Vec<u8>,
    /// Whether END_STREAM was received on this HTTP/2 stream.
    is_recv_closed: bool,
    /// Whether END_STREAM was sent on this HTTP/2 stream.
    is_send_closed: bool,
    /// Whether the HTTP/2 stream was reset, or its connection has closed.
    is_reset: bool,
    /// Whether the handle of the HTTP/2 stream was dropped, so that no task reads or writes the stream any more.
    is_released: bool,
    /// Whether [`Mux::cancel_overdue`] has already found this released stream waiting for END_STREAM.
    is_overdue: bool,
    waker: Option<Waker>,
}

impl Stream {
    fn register_waker(&mut self, cx: &Context<'_>) {
        if !self.waker.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }

    fn wake(&self) {
        if let Some(task) = &self.waker {
            task.wake_by_ref();
        }
    }
}

impl Mux {
    /// Creates the state of a new HTTP/2 connection and queues the local SETTINGS frame (RFC 9113 §6.5.2).
    pub fn new(peer: Peer, limits: Http2Limits, buffer_pool: Rc<WriteBufferPool>) -> Mux {
        let configured_window = i64::from(limits.connection_window_bytes);
        let mut mux = Mux {
            peer,
            peer_streams_max: u32::MAX,
            peer_supports_websockets: false,
            written: 0,
            write_buf: if peer == Peer::Endpoint { PREFACE.to_vec() } else { Vec::new() },
            write_pos: 0,
            buffer_pool,
            ping_credit: 0,
            responses_started: 0,
            encoder: Encoder::new(),
            streams: Slab::new(),
            open: Vec::new(),
            recently_reset: VecDeque::new(),
            last_stream_id: 0,
            goaway_sent: false,
            send_window: DEFAULT_WINDOW,
            initial_send_window: DEFAULT_WINDOW,
            max_frame_size: 16 * 1024,
            write_cycle: 0,
            blocked_starved: Vec::new(),
            blocked: Vec::new(),
            recv_window: configured_window.max(DEFAULT_WINDOW),
            growth: Reservation::default(),
            opened_at: Instant::now(),
            rtt: INITIAL_RTT,
            limits,
            stream_errors: 0,
            waker: None,
            is_awake: true,
        };
        let settings = [
            (1_u16, limits.header_table_bytes),
            match peer {
                Peer::Client => (3, limits.streams),
                // Disable server push.
                Peer::Endpoint => (2, 0),
            },
            (4, limits.stream_window_bytes),
            (6, limits.header_list_bytes),
        ];
        let settings = settings.map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat());
        mux.send_frame(SETTINGS, 0, 0, &settings.concat());
        if configured_window > DEFAULT_WINDOW {
            mux.send_window_update(0, configured_window - DEFAULT_WINDOW);
        }
        mux
    }

    /// Lets the HTTP/2 flow-control receive windows grow within the memory budget `reservation`. Without this call they
    /// keep their initial size.
    #[inline]
    pub fn allow_growth(&mut self, reservation: Reservation) {
        self.growth = reservation;
    }

    // Methods for the connection task.

    /// Records that the HTTP/2 connection's task is being polled, and stores its waker.
    #[inline]
    pub fn begin_poll(&mut self, cx: &Context<'_>) {
        self.is_awake = true;
        if !self.waker.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }

    /// Records that the HTTP/2 connection task is about to yield. `is_blocked` means that the task will be woken when
    /// the socket becomes writable.
    #[inline]
    pub fn end_poll(&mut self, is_blocked: bool) {
        self.is_awake = is_blocked;
    }

    /// Wakes the task that drives the HTTP/2 connection, unless it is going to run anyway.
    #[inline]
    pub fn wake(&mut self) {
        if !std::mem::replace(&mut self.is_awake, true)
            && let Some(task) = &self.waker
        {
            task.wake_by_ref();
        }
    }

    /// Returns the bytes of queued HTTP/2 frames that have not been written to the socket yet.
    #[inline]
    pub fn unsent(&self) -> &[u8] {
        &self.write_buf[self.write_pos..]
    }

    /// Returns the total number of bytes written to the connection.
    #[inline]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns the total number of bytes written to the HTTP/2 connection or queued for writing.
    #[inline]
    pub fn queued(&self) -> u64 {
        self.written + self.unsent().len() as u64
    }

    /// Records that `n` bytes of the HTTP/2 connection's write buffer were written, and resumes blocked streams once
    /// the buffer has drained enough.
    pub fn mark_written(&mut self, n: usize) {
        self.write_pos += n;
        self.written += n as u64;
        let left = self.write_buf.len() - self.write_pos;
        if left == 0 {
            self.buffer_pool.put(std::mem::take(&mut self.write_buf));
            self.write_pos = 0;
        } else if self.write_pos > left {
            self.write_buf.drain(..self.write_pos);
            self.write_pos = 0;
        }
        if left < WRITE_BUF_BYTES / 2 {
            self.write_cycle = self.write_cycle.wrapping_add(1);
            self.resume_blocked();
        }
    }

    /// Whether the connection's flow-control window has room for body data.
    pub fn has_send_window(&self) -> bool {
        self.send_window > 0
    }

    /// Whether the HTTP/2 connection's write buffer exceeds its limit, because the peer keeps sending without reading.
    #[inline]
    pub fn is_backlogged(&self) -> bool {
        self.unsent().len() > BACKLOG_BYTES_MAX
    }

    /// Returns how many more PINGs the HTTP/2 peer may send without counting against the PING rate limit, and resets
    /// that number to zero. The number grows as frames are queued for sending to the peer.
    #[inline]
    pub fn take_ping_credit(&mut self) -> u32 {
        std::mem::take(&mut self.ping_credit)
    }

    /// Returns how many final (non-1xx) responses have started on the HTTP/2 connection since the last call.
    #[inline]
    pub fn take_responses_started(&mut self) -> u32 {
        std::mem::take(&mut self.responses_started)
    }

    #[inline]
    pub fn has_streams(&self) -> bool {
        !self.open.is_empty()
    }

    /// Announces a graceful shutdown: a GOAWAY with the maximum stream ID, which refuses no stream yet, followed by a
    /// PING (RFC 9113 §6.8).
    #[inline]
    pub fn send_graceful_goaway(&mut self, ping: [u8; 8]) {
        self.send_goaway(u32::MAX >> 1, Reason::NO_ERROR);
        self.send_frame(PING, 0, 0, &ping);
    }

    /// Sends a GOAWAY with the last stream ID that was processed. Later streams are ignored from now on.
    #[inline]
    pub fn send_final_goaway(&mut self, reason: Reason) {
        self.goaway_sent = true;
        self.send_goaway(if self.peer == Peer::Client { self.last_stream_id } else { 0 }, reason);
    }

    fn send_goaway(&mut self, last_stream_id: u32, reason: Reason) {
        let payload = [last_stream_id.to_be_bytes(), u32::from(reason).to_be_bytes()];
        self.send_frame(GOAWAY, 0, 0, payload.as_flattened());
    }

    #[inline]
    pub fn send_ping(&mut self, payload: [u8; 8]) {
        self.send_frame(PING, 0, 0, &payload);
    }

    pub(crate) fn send_ping_ack(&mut self, payload: &[u8]) {
        self.send_frame(PING, ACK, 0, payload);
    }

    pub(crate) fn wake_streams(&self) {
        self.streams.iter().for_each(|(_, stream)| stream.wake());
    }

    /// Marks all streams as reset and wakes their tasks, because the HTTP/2 connection is closing.
    #[inline]
    pub fn abort_streams(&mut self) {
        for (_, stream) in &mut self.streams {
            stream.is_reset = true;
            stream.wake();
        }
        self.open.clear();
    }

    /// Takes a write buffer from the pool if the connection has none.
    fn ensure_write_buf(&mut self) {
        if self.write_buf.capacity() == 0 {
            self.write_buf = self.buffer_pool.take();
        }
    }

    fn send_frame(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        self.ensure_write_buf();
        frame::write_frame(&mut self.write_buf, kind, flags, id, payload);
        self.wake();
    }

    fn send_window_update(&mut self, id: u32, increment: i64) {
        let increment = u32::try_from(increment).expect("a window increment fits in u32");
        self.send_frame(WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
    }

    // Methods for received frames.

    #[inline]
    pub fn find(&self, id: u32) -> Option<usize> {
        let found = self.open.binary_search_by_key(&id, |(id, _)| *id);
        found.ok().map(|index| self.open[index].1)
    }

    /// Returns the highest stream ID among the open streams of the HTTP/2 connection.
    pub(crate) fn last_open_id(&self) -> Option<u32> {
        self.open.last().map(|(id, _)| *id)
    }

    /// Whether a stream is idle, that is, was never opened (RFC 9113 §5.1).
    #[inline]
    pub fn is_idle(&self, id: u32) -> bool {
        id.is_multiple_of(2) || id > self.last_stream_id && !self.goaway_sent
    }

    /// Whether frames for an HTTP/2 stream that is not open are silently dropped instead of causing an error, for
    /// example after a recent reset.
    pub(crate) fn is_ignored(&self, id: u32) -> bool {
        if id > self.last_stream_id {
            self.goaway_sent
        } else {
            self.peer == Peer::Endpoint || self.recently_reset.contains(&id)
        }
    }

    /// Records the ID of a new HTTP/2 stream. Returns false if the limit on concurrent streams is reached.
    pub(crate) fn begin_stream(&mut self, id: u32) -> bool {
        self.last_stream_id = id;
        self.open.len() < usize::try_from(self.limits.streams).unwrap_or(usize::MAX)
    }

    /// Opens an HTTP/2 stream and returns its index in the stream table. `content_length_left` is the length of the
    /// peer's body, if it declared one.
    pub fn open_stream(&mut self, id: u32, end_stream: bool, content_length_left: Option<u64>) -> usize {
        self.stream_errors = self.stream_errors.saturating_sub(1);
        let slot = self.streams.insert(Stream {
            id,
            send_window: self.initial_send_window,
            write_cycle: self.write_cycle,
            cycle_bytes: 0,
            is_blocked: false,
            pending_body: Vec::new(),
            pending_sent: 0,
            recv_buf: VecDeque::new(),
            recv_window: i64::from(self.limits.stream_window_bytes).max(DEFAULT_WINDOW),
            pending_window_update: 0,
            updated_at: None,
            growth: 0,
            content_length_left,
            may_truncate: false,
            trailers: Vec::new(),
            is_recv_closed: end_stream,
            is_send_closed: false,
            is_reset: false,
            is_released: false,
            is_overdue: false,
            waker: None,
        });
        self.open.push((id, slot));
        slot
    }

    /// Closes an HTTP/2 stream for which the peer has sent RST_STREAM.
    pub(crate) fn recv_reset(&mut self, id: u32) {
        if let Some(slot) = self.find(id) {
            self.abort_stream(slot);
        }
    }

    /// Sends RST_STREAM for a stream error. Too many stream errors become a connection error.
    pub fn handle_stream_error(&mut self, id: u32, reason: Reason) -> Result<(), H2Error> {
        self.stream_errors += 1;
        if self.stream_errors > STREAM_ERRORS_MAX {
            return Err(Reason::ENHANCE_YOUR_CALM.into());
        }
        self.send_reset(id, reason);
        self.ignore_stream(id);
        if let Some(slot) = self.find(id) {
            self.abort_stream(slot);
        }
        Ok(())
    }

    fn abort_stream(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        stream.is_reset = true;
        stream.wake();
        let is_released = stream.is_released;
        if self.peer == Peer::Client {
            // The stream no longer counts towards the limit on streams, so it must not keep its buffer.
            stream.recv_buf = VecDeque::new();
            self.release_if_drained(slot);
        }
        self.close_stream(slot);
        if is_released {
            self.remove_stream(slot);
        }
    }

    /// Applies one of the peer's settings (RFC 9113 §6.5.2).
    pub(crate) fn apply_setting(&mut self, id: u16, value: u32) -> Result<(), H2Error> {
        match (id, value) {
            (1, _) => self.encoder.set_max_table_size(usize::try_from(value).unwrap_or(usize::MAX)),
            (3, _) => self.peer_streams_max = value,
            (8, 0 | 1) => self.peer_supports_websockets = value == 1,
            (4, 0..0x8000_0000) => {
                let delta = i64::from(value) - self.initial_send_window;
                self.initial_send_window += delta;
                for index in 0..self.open.len() {
                    let slot = self.open[index].1;
                    self.streams[slot].send_window += delta;
                    if self.streams[slot].send_window > WINDOW_MAX {
                        return Err(Reason::FLOW_CONTROL_ERROR.into());
                    }
                }
                if delta > 0 {
                    let slots: Vec<_> = self.open.iter().map(|(_, slot)| *slot).collect();
                    slots.into_iter().for_each(|slot| self.resume_stream(slot));
                }
            }
            (5, 0x4000..0x100_0000) => self.max_frame_size = usize::try_from(value).unwrap_or(usize::MAX),
            (4, _) => return Err(Reason::FLOW_CONTROL_ERROR.into()),
            (2 | 8, 2..) | (5, _) => return Err(Reason::PROTOCOL_ERROR.into()),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn send_settings_ack(&mut self) {
        self.send_frame(SETTINGS, ACK, 0, &[]);
    }

    /// Measures the round-trip time when the peer acknowledges our SETTINGS frame.
    pub(crate) fn on_settings_ack(&mut self) {
        self.rtt = self.opened_at.elapsed();
    }

    // Methods for stream tasks.

    /// Returns `Ready` once the HTTP/2 stream has been reset or its connection has closed.
    pub(crate) fn poll_reset(&mut self, slot: usize, cx: &Context<'_>) -> Poll<()> {
        let stream = &mut self.streams[slot];
        if stream.is_reset {
            return Poll::Ready(());
        }
        stream.register_waker(cx);
        Poll::Pending
    }

    /// Resets an HTTP/2 stream with RST_STREAM, unless it is already closed.
    pub(crate) fn reset_stream(&mut self, slot: usize, reason: Reason) {
        let Stream { id, is_reset, is_send_closed, is_recv_closed, .. } = self.streams[slot];
        if is_reset || is_send_closed && is_recv_closed {
            return;
        }
        self.send_reset(id, reason);
        if !is_recv_closed {
            self.ignore_stream(id);
        }
        self.streams[slot].is_reset = true;
        self.close_stream(slot);
    }

    /// Sends REFUSED_STREAM for a stream that exceeds the limit on concurrent streams.
    pub(crate) fn refuse_stream(&mut self, id: u32) {
        self.send_reset(id, Reason::REFUSED_STREAM);
        self.ignore_stream(id);
    }

    fn send_reset(&mut self, id: u32, reason: Reason) {
        self.send_frame(RST_STREAM, 0, id, &u32::from(reason).to_be_bytes());
    }

    /// Records an HTTP/2 stream as recently reset, so that frames which the peer may still send on it are ignored.
    fn ignore_stream(&mut self, id: u32) {
        if self.recently_reset.len() == RECENTLY_RESET_MAX {
            self.recently_reset.pop_front();
        }
        self.recently_reset.push_back(id);
    }

    /// Cleans up an HTTP/2 stream whose handle was dropped. A buffered body is still sent; any other incomplete stream
    /// is reset.
    pub fn release_stream(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        stream.waker = None;
        stream.is_released = true;
        if !stream.is_reset && !stream.pending_body.is_empty() {
            return;
        }
        let reason = match self.peer {
            // RFC 9113 §8.1: after a complete response, NO_ERROR only signals that the rest of the request is not needed.
            Peer::Client if stream.is_send_closed => Reason::NO_ERROR,
            Peer::Client => Reason::INTERNAL_ERROR,
            Peer::Endpoint => Reason::CANCEL,
        };
        self.reset_stream(slot, reason);
        self.remove_stream(slot);
    }

    /// Like [`Mux::release_stream`], but lets an endpoint end a stream whose response has been read completely. Many
    /// send END_STREAM in a frame of its own, and report a reset before it as a failed request.
    pub(crate) fn release_request(&mut self, slot: usize, is_bodiless: bool) {
        let stream = &mut self.streams[slot];
        let is_read = (is_bodiless || stream.content_length_left == Some(0)) && stream.recv_buf.is_empty();
        if stream.is_recv_closed || stream.is_reset || !stream.is_send_closed || !is_read {
            return self.release_stream(slot);
        }
        (stream.waker, stream.is_released, stream.recv_buf) = (None, true, VecDeque::new());
    }

    /// Cancels the released streams that an endpoint has not ended since the previous call.
    pub fn cancel_overdue(&mut self) {
        for index in (0..self.open.len()).rev() {
            let slot = self.open[index].1;
            let stream = &mut self.streams[slot];
            if stream.is_released && std::mem::replace(&mut stream.is_overdue, true) {
                self.release_stream(slot);
            }
        }
    }

    /// Cancels released streams until the endpoint's limit on concurrent streams allows another.
    pub(crate) fn make_room(&mut self) {
        while self.open.len() >= self.peer_streams_max.min(self.limits.streams) as usize
            && let Some(&(_, slot)) = self.open.iter().find(|(_, slot)| self.streams[*slot].is_released)
        {
            self.release_stream(slot);
        }
    }

    fn remove_stream(&mut self, slot: usize) {
        let growth = self.streams.remove(slot).growth;
        if growth > 0 {
            self.growth.resize(self.growth.bytes() - u64::from(growth));
        }
    }

    /// Removes a stream from the HTTP/2 connection's list of open streams.
    fn close_stream(&mut self, slot: usize) {
        let id = self.streams[slot].id;
        if let Ok(index) = self.open.binary_search_by_key(&id, |(id, _)| *id) {
            self.open.remove(index);
        }
    }
}

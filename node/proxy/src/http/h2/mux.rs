//! What the streams of a connection share: the way to the peer, and how much each side may send (RFC 9113 §5).
//!
//! Connections of clients and connections to endpoints follow the same rules, but for the few that ask who the [`Peer`] is.
//! Each stream lays its frames out in one buffer, which the task of the connection writes once all streams had their
//! turn. A stream that has more to send than there is room for waits, and those that got nothing go first next time.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use h2::Reason;
use slab::Slab;
use tokio::{io::AsyncWrite, time::Instant};

use super::{
    frame::{self, ACK, GOAWAY, H2Error, PING, PREFACE, RST_STREAM, SETTINGS, WINDOW_UPDATE},
    hpack::Encoder,
    window::INITIAL_RTT,
};
use crate::{
    config::Http2Limits,
    worker::{buffers::WriteBufferPool, window_budget::Reservation},
};

mod recv;
mod send;

/// How many bytes may wait to be sent before bodies are held back.
const WRITE_BUF_BYTES: usize = 256 * 1024;
/// How many bytes may wait before nothing more is read from the peer. Only one that asks and does not listen gets there.
const BACKLOG_BYTES_MAX: usize = 1024 * 1024;
/// How many bytes a buffer may keep allocated.
pub(super) const RETAINED_BYTES_MAX: usize = 16 * 1024;
/// The windows of both sides before anybody has changed them, in bytes (RFC 9113 §6.9.2).
const DEFAULT_WINDOW: i64 = 65_535;
/// The largest window (RFC 9113 §6.9.1).
const WINDOW_MAX: i64 = 0x7fff_ffff;
/// How many mistakes of the peer may be answered with resets, beside one for each request.
const STREAM_ERRORS_MAX: u32 = 1024;
/// How many streams are remembered that ended here before the peer had ended them.
const RECENTLY_RESET_MAX: usize = 256;

/// The other side of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    Client,
    Endpoint,
}

/// The streams of one connection, and the frames that wait to be sent on it.
pub(super) struct Mux {
    pub(super) peer: Peer,
    /// How many streams the peer takes at once.
    pub(super) peer_streams_max: u32,
    /// Whether the peer takes WebSockets on streams (RFC 8441 §3).
    pub(super) peer_supports_websockets: bool,
    /// How many bytes have left since the connection began.
    written: u64,
    /// Frames for the peer, and how many bytes of them have left. The buffer is lent only while there are any.
    write_buf: Vec<u8>,
    write_pos: usize,
    buffer_pool: Rc<WriteBufferPool>,
    /// How many PINGs the peer may send because of these frames.
    ping_credit: u32,
    /// How many final responses have begun since this was last taken.
    responses_started: u32,
    encoder: Encoder,
    streams: Slab<Stream>,
    /// The numbers of the open streams in ascending order, each with its place in `streams`.
    open: Vec<(u32, usize)>,
    /// Streams that ended here while the peer may still be sending. What comes on them is skipped.
    recently_reset: VecDeque<u32>,
    /// The latest stream that was begun.
    last_stream_id: u32,
    /// Whether later streams are skipped, because the peer was told so.
    goaway_sent: bool,
    /// How many bytes of bodies the peer takes on all streams together, and on a new one.
    send_window: i64,
    initial_send_window: i64,
    /// Longest payload that the peer takes, in bytes.
    max_frame_size: usize,
    /// Counts how often the buffer was written.
    write_cycle: u32,
    /// Streams that wait for room in the buffer or on the connection: those that got none in this turn, and the others.
    blocked_starved: Vec<usize>,
    blocked: Vec<usize>,
    /// How many bytes of bodies the peer may send on all streams together.
    recv_window: i64,
    /// How many bytes the receive windows of all streams have grown by.
    growth: Reservation,
    /// When this side sent its SETTINGS frame, and the round-trip time that the acknowledgement took.
    opened_at: Instant,
    rtt: Duration,
    limits: Http2Limits,
    stream_errors: u32,
    /// The task of the connection.
    waker: Option<Waker>,
    /// Whether that task looks at the buffer anyway, without being woken.
    is_awake: bool,
}

/// One request and its response.
struct Stream {
    id: u32,
    /// How many bytes of this side's body the peer takes. Less than nothing after it has thought better of it.
    send_window: i64,
    /// In which turn bytes of the body last went out, and how many.
    write_cycle: u32,
    cycle_bytes: usize,
    is_blocked: bool,
    /// The rest of a body whose sender has left, and how much of it went out.
    pending_body: Vec<u8>,
    pending_sent: usize,
    /// Bytes of the peer's body that were not read yet.
    recv_buf: VecDeque<u8>,
    /// How many bytes the peer may send.
    recv_window: i64,
    /// How many bytes were read since the last window update, and when that was.
    pending_window_update: i64,
    updated_at: Option<Instant>,
    /// How many bytes the receive window has grown by.
    growth: u32,
    /// How many bytes the peer has announced and not sent.
    content_length_left: Option<u64>,
    /// Whether the client may end its body short of the announced length, because the rest is not wanted.
    may_truncate: bool,
    /// The peer's trailers, as field lines.
    trailers: Vec<u8>,
    /// Whether the peer's message has come whole.
    is_recv_closed: bool,
    /// Whether this side's message was sent whole.
    is_send_closed: bool,
    /// Whether the stream was reset, or its connection has ended.
    is_reset: bool,
    /// Whether nobody reads or writes the stream any more.
    is_released: bool,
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
    /// Begins a connection with the settings of this side (RFC 9113 §6.5.2).
    pub(super) fn new(peer: Peer, limits: Http2Limits, buffer_pool: Rc<WriteBufferPool>) -> Mux {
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
                // Endpoints may not push.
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

    /// Lets the receive windows grow within `reservation`. Without this they keep their initial size.
    pub(super) fn allow_growth(&mut self, reservation: Reservation) {
        self.growth = reservation;
    }

    // The task of the connection.

    /// Notes that the task of the connection runs.
    pub(super) fn begin_poll(&mut self, cx: &Context<'_>) {
        self.is_awake = true;
        if !self.waker.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }

    /// Notes that the task of the connection goes to sleep. `is_blocked`: it is woken once more can be written.
    pub(super) fn end_poll(&mut self, is_blocked: bool) {
        self.is_awake = is_blocked;
    }

    /// Has the task of the connection run.
    pub(super) fn wake(&mut self) {
        if !std::mem::replace(&mut self.is_awake, true)
            && let Some(task) = &self.waker
        {
            task.wake_by_ref();
        }
    }

    /// The bytes that wait to be sent.
    pub(super) fn unsent(&self) -> &[u8] {
        &self.write_buf[self.write_pos..]
    }

    /// How many bytes have left since the connection began.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Returns how many bytes were written or wait to be.
    pub(super) fn queued(&self) -> u64 {
        self.written + self.unsent().len() as u64
    }

    /// Writes what the streams have laid out.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        while !self.unsent().is_empty() {
            match ready!(Pin::new(&mut *io).poll_write(cx, self.unsent()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => self.mark_written(n),
            }
        }
        Pin::new(io).poll_flush(cx)
    }

    /// Notes that `n` bytes were sent.
    pub(super) fn mark_written(&mut self, n: usize) {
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

    /// Whether the peer asks and does not listen.
    pub(super) fn is_backlogged(&self) -> bool {
        self.unsent().len() > BACKLOG_BYTES_MAX
    }

    /// How many PINGs the peer may send because of what it got since this was last asked.
    pub(super) fn take_ping_credit(&mut self) -> u32 {
        std::mem::take(&mut self.ping_credit)
    }

    /// Returns how many final responses have begun since the last call.
    pub(super) fn take_responses_started(&mut self) -> u32 {
        std::mem::take(&mut self.responses_started)
    }

    pub(super) fn has_streams(&self) -> bool {
        !self.open.is_empty()
    }

    /// Tells the peer that the connection ends. Nothing is lost by that yet (RFC 9113 §6.8).
    pub(super) fn send_graceful_goaway(&mut self, ping: [u8; 8]) {
        self.send_goaway(u32::MAX >> 1, Reason::NO_ERROR);
        self.send_frame(PING, 0, 0, &ping);
    }

    /// Tells the peer which of its streams was the last one. Later ones are skipped from now on.
    pub(super) fn send_final_goaway(&mut self, reason: Reason) {
        self.goaway_sent = true;
        self.send_goaway(if self.peer == Peer::Client { self.last_stream_id } else { 0 }, reason);
    }

    fn send_goaway(&mut self, last_stream_id: u32, reason: Reason) {
        let payload = [last_stream_id.to_be_bytes(), u32::from(reason).to_be_bytes()];
        self.send_frame(GOAWAY, 0, 0, payload.as_flattened());
    }

    pub(super) fn send_ping(&mut self, payload: [u8; 8]) {
        self.send_frame(PING, 0, 0, &payload);
    }

    pub(super) fn send_ping_ack(&mut self, payload: &[u8]) {
        self.send_frame(PING, ACK, 0, payload);
    }

    pub(super) fn wake_streams(&self) {
        self.streams.iter().for_each(|(_, stream)| stream.wake());
    }

    /// Ends all streams with the connection.
    pub(super) fn abort_streams(&mut self) {
        for (_, stream) in &mut self.streams {
            stream.is_reset = true;
            stream.wake();
        }
        self.open.clear();
    }

    /// Makes sure that there is a buffer for frames.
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
        let increment = u32::try_from(increment).expect("it is part of a window");
        self.send_frame(WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
    }

    // What the peer says.

    pub(super) fn find(&self, id: u32) -> Option<usize> {
        let found = self.open.binary_search_by_key(&id, |(id, _)| *id);
        found.ok().map(|index| self.open[index].1)
    }

    /// The number of the latest stream that is open.
    pub(super) fn last_open_id(&self) -> Option<u32> {
        self.open.last().map(|(id, _)| *id)
    }

    /// Whether a stream was never begun.
    pub(super) fn is_idle(&self, id: u32) -> bool {
        id.is_multiple_of(2) || id > self.last_stream_id && !self.goaway_sent
    }

    /// Whether nothing is to be said about what comes on a stream.
    pub(super) fn is_ignored(&self, id: u32) -> bool {
        if id > self.last_stream_id {
            self.goaway_sent
        } else {
            self.peer == Peer::Endpoint || self.recently_reset.contains(&id)
        }
    }

    /// Notes that a stream was begun. False if there are too many.
    pub(super) fn begin_stream(&mut self, id: u32) -> bool {
        self.last_stream_id = id;
        self.open.len() < usize::try_from(self.limits.streams).unwrap_or(usize::MAX)
    }

    /// Opens a stream. `announced`: the length of its body, if the peer has said it.
    pub(super) fn open_stream(
        &mut self,
        id: u32,
        end_stream: bool,
        content_length_left: Option<u64>,
    ) -> usize {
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
            waker: None,
        });
        self.open.push((id, slot));
        slot
    }

    /// Ends a stream that the peer has reset.
    pub(super) fn recv_reset(&mut self, id: u32) {
        if let Some(slot) = self.find(id) {
            self.abort_stream(slot);
        }
    }

    /// Answers a mistake on a stream with a reset. Too many of them end the connection.
    pub(super) fn handle_stream_error(&mut self, id: u32, reason: Reason) -> Result<(), H2Error> {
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

    /// Follows a setting of the peer (RFC 9113 §6.5.2).
    pub(super) fn apply_setting(&mut self, id: u16, value: u32) -> Result<(), H2Error> {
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

    pub(super) fn send_settings_ack(&mut self) {
        self.send_frame(SETTINGS, ACK, 0, &[]);
    }

    /// Measures the round-trip time, now that the peer has acknowledged the settings of this side.
    pub(super) fn on_settings_ack(&mut self) {
        self.rtt = self.opened_at.elapsed();
    }

    // What the streams do.

    /// Ready once the peer waits for nothing more on a stream.
    pub(super) fn poll_reset(&mut self, slot: usize, cx: &Context<'_>) -> Poll<()> {
        let stream = &mut self.streams[slot];
        if stream.is_reset {
            return Poll::Ready(());
        }
        stream.register_waker(cx);
        Poll::Pending
    }

    /// Ends a stream with a reset, unless it has ended.
    pub(super) fn reset_stream(&mut self, slot: usize, reason: Reason) {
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

    /// Refuses a stream that was not opened, because there are too many.
    pub(super) fn refuse_stream(&mut self, id: u32) {
        self.send_reset(id, Reason::REFUSED_STREAM);
        self.ignore_stream(id);
    }

    fn send_reset(&mut self, id: u32, reason: Reason) {
        self.send_frame(RST_STREAM, 0, id, &u32::from(reason).to_be_bytes());
    }

    /// Skips what the peer may still send on a stream.
    fn ignore_stream(&mut self, id: u32) {
        if self.recently_reset.len() == RECENTLY_RESET_MAX {
            self.recently_reset.pop_front();
        }
        self.recently_reset.push_back(id);
    }

    /// Notes that nobody reads or writes a stream any more. One that is not complete is reset.
    pub(super) fn release_stream(&mut self, slot: usize) {
        let stream = &mut self.streams[slot];
        stream.waker = None;
        stream.is_released = true;
        if !stream.is_reset && !stream.pending_body.is_empty() {
            return;
        }
        let reason = match self.peer {
            // RFC 9113 §8.1: behind a complete response, a client is only told that the rest of its request is not needed.
            Peer::Client if stream.is_send_closed => Reason::NO_ERROR,
            Peer::Client => Reason::INTERNAL_ERROR,
            Peer::Endpoint => Reason::CANCEL,
        };
        self.reset_stream(slot, reason);
        self.remove_stream(slot);
    }

    fn remove_stream(&mut self, slot: usize) {
        let growth = self.streams.remove(slot).growth;
        if growth > 0 {
            self.growth.resize(self.growth.bytes() - u64::from(growth));
        }
    }

    /// Takes a stream out of the open ones.
    fn close_stream(&mut self, slot: usize) {
        let id = self.streams[slot].id;
        if let Ok(index) = self.open.binary_search_by_key(&id, |(id, _)| *id) {
            self.open.remove(index);
        }
    }
}

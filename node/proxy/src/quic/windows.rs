//! The flow-control windows of an HTTP/3 connection (RFC 9000 §4), within the memory budget of the process.
//!
//! quinn cannot change the per-stream receive window after the handshake. That window is therefore large from the
//! start, and the connection's receive window bounds memory use instead. For each upload, the connection window grows
//! by the amount that the upload can buffer, so an upload that is waiting for its upstream target never blocks other
//! streams. The send window follows the congestion window, which is quinn's estimate of the bandwidth-delay product.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
};

use flotilla_http::window_budget::{Reservation, WindowBudget};
use flotilla_rules::model::Http2Limits;
use quinn::{Connection, VarInt};

use crate::limit::memory::{self, Account, Need};

/// The medium receive window of an HTTP/3 stream, in bytes. It is used while the flow-control memory budget has
/// headroom, and allows 150 Mbit/s at a round-trip time of 100 ms.
const MEDIUM_BYTES: u32 = 2 << 20;
/// The largest receive window of an HTTP/3 stream, in bytes. It is used while the flow-control memory budget has room
/// for a window of this size on every stream of a connection. Linux limits a TCP sender to the same size.
///
/// A larger window is not safe. quinn closes a connection when a stream's received data has 1,024 gaps, and with a
/// larger window, packet loss at the end of slow start could cause that many.
const LARGE_BYTES: u32 = 4 << 20;
/// The initial and the maximum send window of an HTTP/3 connection: how many response bytes may be unsent or
/// unacknowledged. The initial one is charged to no budget.
pub(crate) const SEND_BYTES: u64 = 64 << 10;
const SEND_BYTES_MAX: u64 = 16 << 20;
/// How many bytes an HTTP/3 stream reads or writes between two adjustments of the connection's flow-control windows.
const STEP_BYTES: u64 = 64 << 10;

/// The size class of the flow-control receive window that each stream of an HTTP/3 connection gets.
#[derive(Clone, Copy)]
pub(crate) enum StreamWindow {
    /// The HTTP/3 stream receive window has its configured size, and is not charged to the memory budget for
    /// flow-control windows.
    Initial,
    Medium,
    Large,
}

impl StreamWindow {
    /// Chooses the stream receive window size for a new HTTP/3 connection. It gets only the initial size unless more
    /// than half of the process's memory budget for flow-control windows is free. That leaves room for the windows of
    /// open connections to grow.
    pub(crate) fn choose(budget: &WindowBudget, limits: &Http2Limits) -> StreamWindow {
        if !budget.has_headroom() {
            StreamWindow::Initial
        } else if window_for(u64::from(limits.streams) * u64::from(LARGE_BYTES)) > budget.free() {
            StreamWindow::Medium
        } else {
            StreamWindow::Large
        }
    }

    pub(crate) fn bytes(self, limits: &Http2Limits) -> u32 {
        match self {
            StreamWindow::Initial => limits.stream_window_bytes,
            StreamWindow::Medium => limits.stream_window_bytes.max(MEDIUM_BYTES),
            StreamWindow::Large => limits.stream_window_bytes.max(LARGE_BYTES),
        }
    }
}

/// Returns the initial receive window of an HTTP/3 connection, which is large enough for every stream to fill its
/// configured stream window.
pub(crate) fn initial_receive_window(limits: &Http2Limits) -> VarInt {
    let buffered = u64::from(limits.streams) * u64::from(limits.stream_window_bytes);
    let bytes = window_for(buffered).max(limits.connection_window_bytes.into());
    VarInt::from_u64(bytes).unwrap_or(VarInt::MAX)
}

/// Returns the QUIC connection receive window that keeps the client from being blocked while `buffered` bytes are
/// unread. It includes a margin, because quinn sends new flow-control credit only once that amounts to an eighth of the
/// window.
fn window_for(buffered: u64) -> u64 {
    buffered.saturating_add(buffered.div_ceil(7))
}

/// The flow-control send and receive windows of one HTTP/3 connection.
pub(crate) struct Windows {
    quic: Connection,
    initial_receive_window: u64,
    /// How many bytes an HTTP/3 stream may buffer without drawing on the process's memory budget for flow-control
    /// windows. With memory from that budget, it may buffer up to the per-stream maximum (`stream_max`).
    stream_initial: u64,
    stream_max: u64,
    /// Total bytes of the connection's receive window that request bodies have reserved beyond the initial window of
    /// each stream.
    claimed: Cell<u64>,
    receive_growth: RefCell<Reservation>,
    /// The number of open HTTP/3 streams whose responses have adjusted the connection's send window.
    downloads: Cell<u32>,
    /// Increases when all streams that wait for the send window have had a turn.
    round: Cell<u64>,
    send_growth: RefCell<Reservation>,
}

impl Windows {
    pub(crate) fn new(
        quic: Connection,
        limits: &Http2Limits,
        stream_window: StreamWindow,
        budget: &Arc<WindowBudget>,
    ) -> Windows {
        Windows {
            quic,
            initial_receive_window: initial_receive_window(limits).into_inner(),
            stream_initial: limits.stream_window_bytes.into(),
            stream_max: stream_window.bytes(limits).into(),
            claimed: Cell::new(0),
            // The limit on concurrent streams bounds this reservation.
            receive_growth: RefCell::new(budget.reservation(u64::MAX)),
            downloads: Cell::new(0),
            round: Cell::new(1),
            send_growth: RefCell::new(budget.reservation(SEND_BYTES_MAX - SEND_BYTES)),
        }
    }

    /// Resizes the QUIC connection's receive window to fit the buffer space that its request bodies have reserved.
    /// `read` is the number of bytes just consumed. The window shrinks by at most that amount, because flow-control
    /// credit that was already advertised cannot be revoked.
    fn adjust_receive_window(&self, read: u64) {
        let mut growth = self.receive_growth.borrow_mut();
        let before = growth.bytes();
        let after = growth.resize(window_for(self.claimed.get()).max(before.saturating_sub(read)));
        if after != before {
            let window = VarInt::from_u64(self.initial_receive_window + after);
            self.quic.set_receive_window(window.unwrap_or(VarInt::MAX));
        }
    }

    fn set_send_window(&self, wanted: u64) {
        let mut growth = self.send_growth.borrow_mut();
        let before = growth.bytes();
        let after = growth.resize(wanted.saturating_sub(SEND_BYTES));
        if after != before {
            self.quic.set_send_window(SEND_BYTES + after);
        }
    }
}

/// One HTTP/3 stream's share of its connection's flow-control [`Windows`]. The share is released on drop.
pub(crate) struct WindowShare {
    windows: Rc<Windows>,
    /// Bytes of the request body that had not been read at the last receive window adjustment; `u64::MAX` if the length
    /// is unknown.
    remaining: u64,
    has_length: bool,
    /// Bytes of the HTTP/3 request body that were read since the last receive window adjustment.
    read: u64,
    /// How many bytes of the HTTP/3 connection's receive window this stream has reserved; included in the total for all
    /// streams, [`Windows::claimed`].
    claimed: u64,
    /// The part of the first claim that the connection's initial window covers. The client may send that much whatever
    /// the budget for windows has left.
    granted: u64,
    /// Memory for `granted`, which is released as the body ends.
    memory: Option<memory::Reservation>,
    /// Number of response bytes that had been written on this HTTP/3 stream when the send window was last adjusted.
    written: u64,
    turn: Turn,
    /// The last round in which this stream has written after waiting.
    round: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Writing,
    Blocked,
    Yielded,
}

impl WindowShare {
    pub(crate) fn new(windows: &Rc<Windows>) -> WindowShare {
        WindowShare {
            windows: Rc::clone(windows),
            remaining: 0,
            has_length: false,
            read: 0,
            claimed: 0,
            granted: 0,
            memory: None,
            written: 0,
            turn: Turn::Writing,
            round: 0,
        }
    }

    /// Extends the HTTP/3 connection's receive window for a request body of `length` bytes, or of unknown length.
    pub(crate) fn begin_upload(&mut self, length: Option<u64>) {
        (self.has_length, self.remaining) = (length.is_some(), length.unwrap_or(u64::MAX));
        if self.remaining > self.windows.stream_initial {
            let unclaimed = self.windows.initial_receive_window.saturating_sub(self.windows.claimed.get());
            self.claim();
            self.granted = self.claimed.min(unclaimed);
        }
    }

    /// Most bodies of unknown length are small or slow, so these are charged only while they are read in bulk.
    pub(crate) fn reserve_granted(&mut self, memory: &Rc<Account>) -> bool {
        self.memory = (self.granted > 0).then(|| memory.reservation());
        !self.has_length
            || self.memory.as_mut().is_none_or(|memory| memory.grow(self.granted, Need::Required))
    }

    /// Records that `n` bytes of the request body were read; 0 at its end.
    pub(crate) fn on_read(&mut self, n: usize) {
        self.read += n as u64;
        if n == 0 {
            self.remaining = 0;
        }
        if self.read >= STEP_BYTES || n == 0 && self.claimed > 0 {
            self.claim();
        }
    }

    /// Records that all of the body that has arrived was read.
    pub(crate) fn on_caught_up(&mut self) {
        self.memory.iter_mut().filter(|_| !self.has_length).for_each(|memory| memory.resize(0));
    }

    fn claim(&mut self) {
        let windows = &self.windows;
        let read = std::mem::take(&mut self.read);
        self.remaining = self.remaining.saturating_sub(read);
        let claimed = self.remaining.min(windows.stream_max).saturating_sub(windows.stream_initial);
        let before = std::mem::replace(&mut self.claimed, claimed);
        self.memory.iter_mut().for_each(|memory| memory.resize(self.granted.min(claimed)));
        windows.claimed.update(|all| all - before + claimed);
        windows.adjust_receive_window(read);
    }

    /// Yields to the streams that have had no turn in this round. quinn wakes all blocked streams, always with one of the
    /// same two first, which would take the whole window.
    pub(crate) fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.turn == Turn::Blocked
            && self.round == self.windows.round.get()
            && self.windows.downloads.get() > 1
        {
            self.turn = Turn::Yielded;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Updates the HTTP/3 flow-control accounting after a write. `total` is the number of response bytes written so
    /// far.
    pub(crate) fn on_written<T>(&mut self, total: u64, result: &Poll<T>) {
        let before =
            std::mem::replace(&mut self.turn, if result.is_ready() { Turn::Writing } else { Turn::Blocked });
        if result.is_ready() && before != Turn::Writing {
            self.windows.round.update(|round| round + u64::from(before == Turn::Yielded));
            self.round = self.windows.round.get();
        }
        // Many small responses can fill the window together.
        if total < self.written + STEP_BYTES && result.is_ready() {
            return;
        }
        let windows = &self.windows;
        if std::mem::replace(&mut self.written, total.max(1)) == 0 {
            windows.downloads.update(|n| n + 1);
        }
        // The congestion window can double within one round trip.
        windows.set_send_window(windows.quic.stats().path.cwnd.saturating_mul(2));
    }
}

impl Drop for WindowShare {
    fn drop(&mut self) {
        let windows = &self.windows;
        windows.claimed.update(|all| all - self.claimed);
        if self.written > 0 {
            windows.downloads.update(|n| n - 1);
            if windows.downloads.get() == 0 {
                windows.set_send_window(SEND_BYTES);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eighth_of_the_window_is_free_when_all_uploads_are_buffered() {
        for buffered in [1, 65_535, 100 << 16, 200 << 20] {
            let window = window_for(buffered);
            assert!(window - buffered >= window / 8, "{buffered}");
        }
    }

    #[test]
    fn the_window_of_a_new_connection_follows_the_free_budget() {
        let limits = Http2Limits::default();
        // The size of the budget and its reserved part, in MiB.
        for (total, reserved, expected) in [
            (1024, 0, LARGE_BYTES),
            (1024, 500, LARGE_BYTES),
            (1024, 600, limits.stream_window_bytes),
            (512, 100, MEDIUM_BYTES),
            (128, 0, MEDIUM_BYTES),
            (128, 100, limits.stream_window_bytes),
        ] {
            let budget = WindowBudget::new(Some((8 * total) << 20));
            let mut others = budget.reservation(u64::MAX);
            others.resize(reserved << 20);
            assert_eq!(StreamWindow::choose(&budget, &limits).bytes(&limits), expected, "{total} {reserved}");
        }
    }
}

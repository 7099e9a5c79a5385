//! Joins two connections of which at least one uses TLS or HTTP/2. The data is copied through a buffer, because the kernel
//! cannot move data that has to be encrypted or framed.
//!
//! The rules are those of `tcp`: a session that one side has closed halfway stays open in the other direction, and one
//! that breaks on one side is reset on the other, after everything that was sent before.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    metrics::{AppCells, Count},
    serving::session::{End, reset_on_close},
    tcp::{
        self, Broke, Carried, Ending, Progress, Streams,
        delivery::{self, SendQueues},
        stream::Stream,
    },
    worker::{
        Worker,
        buffers::Buffer,
        clock::{Expired, Timer},
    },
};

/// Number of reads of one direction before other tasks get their turn: 1 MiB of full buffers.
const TURN_READS: u32 = 32;

/// Copies both ways until both have ended, through the kernel if neither connection uses TLS. `first` are bytes to send
/// before anything is read: to the upstream, and to the client.
pub(crate) async fn join(
    worker: &Worker,
    timer: &Timer,
    client: Stream,
    upstream: Stream,
    idle: Duration,
    cells: &AppCells,
    first: [Bytes; 2],
) -> Carried {
    match (client, upstream) {
        (Stream::Plain(client), Stream::Plain(upstream)) => {
            tcp::join(worker, timer, &Streams { client, upstream }, idle, cells, first).await
        }
        (client, upstream) => Box::pin(relay(worker, timer, client, upstream, idle, cells, first)).await,
    }
}

/// The side of a session that is not the client: a connection, or a stream of one that requests share.
pub(crate) trait Far: AsyncRead + AsyncWrite + Unpin {
    /// Waits until everything that was written has arrived.
    async fn delivered(&mut self, worker: &Worker, timer: &Timer);
    /// Returns the number of bytes that wait in a socket of its own for the peer's acknowledgement.
    fn undelivered(&self) -> u32 {
        0
    }
    /// Makes the end look like a break.
    fn reset(&self);
}

impl Far for Stream {
    async fn delivered(&mut self, worker: &Worker, timer: &Timer) {
        delivery::complete_stream(worker, timer, self).await;
    }

    fn undelivered(&self) -> u32 {
        delivery::undelivered(self.tcp())
    }

    fn reset(&self) {
        reset_on_close(self.tcp());
    }
}

/// Copies both ways until both have ended. `first`: as for [`join`].
pub(crate) async fn relay<U: Far>(
    worker: &Worker,
    timer: &Timer,
    mut client: Stream,
    mut upstream: U,
    idle: Duration,
    cells: &AppCells,
    first: [Bytes; 2],
) -> Carried {
    let [to_upstream, to_client] = first;
    // Number of bytes that the proxy itself sends first.
    let preface = to_upstream.len() as u64;
    let mut has_begun = false;
    let mut up = Half::new(to_upstream, &cells.received_client, &cells.sent_upstream);
    let mut down = Half::new(to_client, &cells.received_upstream, &cells.sent_client);
    let mut ending = Ending::default();
    let mut queues = SendQueues::default();
    worker.clock.set(timer, worker.clock.after(idle));
    let end = poll_fn(|cx| {
        let before = up.moved + down.moved;
        let one = up.poll(cx, worker, &mut client, &mut upstream, down.has_broken);
        let other = down.poll(cx, worker, &mut upstream, &mut client, up.has_broken);
        if let Some(end) = ending.after(one, other) {
            return Poll::Ready(end);
        }
        if up.moved + down.moved != before {
            if !has_begun && up.moved > preface {
                has_begun = true;
                cells.begun.one();
            }
            queues = SendQueues::default();
            worker.clock.set(timer, worker.clock.after(idle));
        }
        let expired = ready!(worker.clock.poll_expired(timer, cx));
        if expired == Expired::Deadline && queues.are_draining([client.undelivered(), upstream.undelivered()])
        {
            worker.clock.set(timer, worker.clock.after(idle));
            return worker.clock.poll_expired(timer, cx).map(End::from);
        }
        Poll::Ready(End::from(expired))
    })
    .await;
    up.free(worker);
    down.free(worker);
    let moved = [up.moved, down.moved];
    match end {
        End::Reset => upstream.delivered(worker, timer).await,
        End::Broken => delivery::complete_stream(worker, timer, &mut client).await,
        // The kernel would deliver the rest by itself, but the process must not exit before that.
        End::Done if worker.is_stopping() => {
            client.delivered(worker, timer).await;
            upstream.delivered(worker, timer).await;
        }
        End::Done | End::Idle | End::Cut | End::NoTarget => {}
    }
    if end != End::Done {
        reset_on_close(client.tcp());
        upstream.reset();
    }
    Carried { end, up: moved[0], down: moved[1] }
}

/// One direction of a session.
struct Half<'a> {
    first: Bytes,
    /// Buffer for bytes that were read; held only while there are any.
    buffer: Option<Buffer>,
    filled: std::ops::Range<usize>,
    progress: Progress,
    /// Whether something was written since the last flush, so that TLS may still hold it back.
    is_unflushed: bool,
    /// Whether the target accepts no more data.
    has_broken: bool,
    moved: u64,
    received: &'a Count,
    sent: &'a Count,
}

impl<'a> Half<'a> {
    fn new(first: Bytes, received: &'a Count, sent: &'a Count) -> Half<'a> {
        Half {
            first,
            buffer: None,
            filled: 0..0,
            progress: Progress::Open,
            is_unflushed: false,
            has_broken: false,
            moved: 0,
            received,
            sent,
        }
    }

    /// Moves what can be moved. Ready once the source has ended and the target was told so.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        is_broken: bool,
    ) -> Poll<Result<(), Broke>> {
        for _ in 0..TURN_READS {
            if self.progress == Progress::Done {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.write(cx, to)).is_err() {
                (self.progress, self.has_broken) = (Progress::Done, true);
                return Poll::Ready(Err(Broke::Sink));
            }
            if self.progress == Progress::Draining {
                self.free(worker);
                // If the other direction has broken, a reset follows, and nothing that looks like a regular end may
                // precede it.
                if !is_broken {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx)).map_err(|_| Broke::Sink)?;
                }
                self.progress = Progress::Done;
                continue;
            }
            let read = self.read(cx, worker, from);
            if read.is_pending() {
                self.free(worker);
                // There is nothing more to read for now, so everything that TLS has gathered is sent.
                ready!(self.flush(cx, to)).map_err(|_| Broke::Sink)?;
            }
            ready!(read).map_err(|_| Broke::Source)?;
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn read(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<()>> {
        let buffer = self.buffer.get_or_insert_with(|| worker.buffers.take());
        buffer.clear();
        self.filled = 0..0;
        match ready!(buffer.poll_read(cx, from, usize::MAX)) {
            // Many clients and servers end their direction without close_notify.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => drop(read?),
        }
        let n = buffer.len();
        if n == 0 {
            self.progress = Progress::Draining;
        }
        self.filled = 0..n;
        self.received.add(n as u64);
        Poll::Ready(Ok(()))
    }

    fn write(&mut self, cx: &mut Context<'_>, to: &mut (impl AsyncWrite + Unpin)) -> Poll<io::Result<()>> {
        loop {
            let bytes: &[u8] = match &self.buffer {
                Some(buffer) if self.first.is_empty() => &buffer[self.filled.clone()],
                Some(_) | None => &self.first,
            };
            if bytes.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let n = ready!(Pin::new(&mut *to).poll_write(cx, bytes))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.is_unflushed = true;
            self.moved += n as u64;
            self.sent.add(n as u64);
            if self.first.is_empty() {
                self.filled.start += n;
            } else {
                self.first.advance(n);
            }
        }
    }

    fn flush(&mut self, cx: &mut Context<'_>, to: &mut (impl AsyncWrite + Unpin)) -> Poll<io::Result<()>> {
        if self.is_unflushed {
            ready!(Pin::new(to).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the buffer to the worker.
    fn free(&mut self, worker: &Worker) {
        if let Some(buffer) = self.buffer.take() {
            worker.buffers.give(buffer);
        }
        self.filled = 0..0;
    }
}

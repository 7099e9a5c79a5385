//! Forwards the rest of a large request or response body with splice(2), if neither side uses TLS.
//!
//! Only long stretches of a body of known length are spliced. The `body` module reads and writes everything that must
//! be parsed. When `splice` moves no data, an ordinary read follows, because only a read can distinguish an empty
//! socket from EOF.

use std::{
    io,
    os::fd::AsFd,
    task::{Context, Poll, ready},
};

use flotilla_http::h1::BodyError;
use flotilla_net::{
    batch::BatchedSocket,
    body_io::BodyIo,
    metrics::LocalCounter,
    runtime::{
        heavy,
        pipe::{Pipe, PipePool},
    },
};
use tokio::io::Interest;

use super::body::{BodyDecoder, BodySource, MessageWriter, TransferError};

/// Minimum number of HTTP body bytes for which `splice(2)` is used. Copying this much through user space costs about as
/// much as two system calls and a pipe.
pub(super) const BYTES_MIN: u64 = 24 * 1024;

/// Whether `splice(2)` has forwarded a whole HTTP body or only part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SpliceProgress {
    /// The whole body has been forwarded with `splice(2)`.
    Complete,
    /// Only part of the HTTP body was forwarded with `splice(2)`; the next bytes must be read into a buffer as usual.
    Partial,
}

/// The part of an HTTP body that has not been read from its socket yet, and is to be forwarded with `splice(2)`.
pub(crate) struct RemainingBody<'a> {
    pub(super) from: &'a BatchedSocket,
    pub(super) body: &'a mut BodyDecoder,
    pub(super) received: &'a LocalCounter,
}

/// Transfers one HTTP body from a source socket to a destination socket with `splice(2)`.
struct Splice<'a> {
    pipes: &'a PipePool,
    from: &'a BatchedSocket,
    to: &'a BatchedSocket,
    received: &'a LocalCounter,
    sent: &'a LocalCounter,
}

/// Writes as much of an HTTP message as possible, using `splice(2)` for large parts of the body. Ready once everything
/// is written.
pub(super) fn poll_send<S: BodySource, W: BodyIo>(
    cx: &mut Context<'_>,
    pipes: &PipePool,
    out: &mut MessageWriter,
    source: &mut S,
    to: &mut W,
    sent: &LocalCounter,
) -> Poll<Result<(), TransferError>> {
    loop {
        // Bytes that are already in a pipe are sent before anything else is read.
        if out.pipe.is_none() {
            match out.poll_write_message(cx, source, to, sent) {
                Poll::Ready(Ok(())) if !out.is_complete() => {}
                Poll::Pending => {
                    out.set_yield_to_splice(true);
                    return Poll::Pending;
                }
                done @ Poll::Ready(_) => return done,
            }
        }
        let progress = match (source.splice_source(), to.plain_tcp()) {
            (Some(RemainingBody { from, body, received }), Some(to)) => {
                ready!(Splice { pipes, from, to, received, sent }.poll(cx, body, out))?
            }
            _ => SpliceProgress::Partial,
        };
        match progress {
            SpliceProgress::Complete => return Poll::Ready(Ok(())),
            SpliceProgress::Partial => out.set_yield_to_splice(false),
        }
    }
}

impl Splice<'_> {
    /// Forwards as much of the body as possible with `splice(2)`. The message writer `out` keeps a pipe only while
    /// there are bytes in it.
    fn poll(
        &self,
        cx: &mut Context<'_>,
        body: &mut BodyDecoder,
        out: &mut MessageWriter,
    ) -> Poll<Result<SpliceProgress, TransferError>> {
        let yield_at = out.bytes_written() + heavy::COPY_BYTES;
        loop {
            if let Some(mut full) = out.pipe.take() {
                let drained = self.poll_drain(cx, &mut full, out);
                if full.buffered() == 0 {
                    self.pipes.release(full);
                } else {
                    out.pipe = Some(full);
                }
                ready!(drained)?;
            }
            let left = body.remaining();
            if left == 0 {
                return Poll::Ready(Ok(SpliceProgress::Complete));
            }
            if left < BYTES_MIN {
                return Poll::Ready(Ok(SpliceProgress::Partial));
            }
            if out.bytes_written() >= yield_at {
                heavy::requeue(cx);
                return Poll::Pending;
            }
            let Some(mut fresh) = self.pipes.take() else { return Poll::Ready(Ok(SpliceProgress::Partial)) };
            let filled = self.fill(cx, &mut fresh, left);
            if fresh.buffered() == 0 {
                self.pipes.release(fresh);
            } else {
                out.pipe = Some(fresh);
            }
            match ready!(filled) {
                Ok(n) if n > 0 => {
                    self.received.add(n as u64);
                    body.record_spliced(n as u64);
                }
                Ok(_) => return Poll::Ready(Ok(SpliceProgress::Partial)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Ok(SpliceProgress::Partial));
                }
                Err(_) => return Poll::Ready(Err(TransferError::Source(BodyError::Incomplete))),
            }
        }
    }

    fn fill(&self, cx: &mut Context<'_>, pipe: &mut Pipe, left: u64) -> Poll<io::Result<usize>> {
        ready!(self.from.poll_read_ready(cx))?;
        let max = usize::try_from(left).unwrap_or(usize::MAX);
        let source = self.from.splice_source()?;
        Poll::Ready(self.from.tcp().try_io(Interest::READABLE, || pipe.fill_at_most(source, max)))
    }

    fn poll_drain(
        &self,
        cx: &mut Context<'_>,
        pipe: &mut Pipe,
        out: &mut MessageWriter,
    ) -> Poll<Result<(), TransferError>> {
        while pipe.buffered() > 0 {
            if ready!(self.to.tcp().poll_write_ready(cx)).is_err() {
                return Poll::Ready(Err(TransferError::Destination));
            }
            match self.to.tcp().try_io(Interest::WRITABLE, || pipe.drain(self.to.flushed()?.as_fd())) {
                Ok(n) if n > 0 => {
                    self.sent.add(n as u64);
                    out.record_spliced(n as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => return Poll::Ready(Err(TransferError::Destination)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

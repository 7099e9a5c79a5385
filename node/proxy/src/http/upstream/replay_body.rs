//! Buffers the start of a request body until a response arrives, so that it can be replayed on another connection.
//!
//! Used for idempotent requests, and on multiplexed connections, which routinely close before the endpoint has processed
//! the most recent requests.

use std::task::{Context, Poll};

use flotilla_http::{h1::BodyError, head::Head};
use flotilla_net::runtime::clock::Clock;
use flotilla_rules::error::ProxyError;

use super::RequestSource;
use crate::{
    http::{body::BodySource, splice::RemainingBody},
    upstream::concurrency_limit::Permit,
    worker::Worker,
};

/// Maximum size of a streamed request body that is buffered for replay, in bytes. A larger body can be sent only once.
pub(crate) const REPLAY_BYTES_MAX: usize = 64 * 1024;

/// A wrapper around the source of a request body that buffers the bytes read so far, so that they can be sent again on
/// a retry.
pub(crate) struct ReplayBody<'a, F: ?Sized> {
    source: &'a mut F,
    bytes_max: usize,
    /// The request body bytes sent so far, kept for a retry; `None` if nothing is buffered.
    buffer: Option<Box<ReplayBuffer>>,
    /// Whether some request body bytes were sent upstream without being buffered, so the body cannot be replayed for a
    /// retry.
    is_truncated: bool,
}

#[derive(Default)]
pub(crate) struct ReplayBuffer {
    bytes: Vec<u8>,
    /// Number of request body bytes in the retry buffer that have been sent on the current upstream connection.
    position: usize,
    /// Whether further request body bytes are buffered for a retry as they are sent upstream.
    is_recording: bool,
}

impl ReplayBuffer {
    fn remaining(&self) -> &[u8] {
        &self.bytes[self.position..]
    }
}

impl<'a, F: ?Sized> ReplayBody<'a, F> {
    pub(super) fn new(source: &'a mut F, bytes_max: usize) -> ReplayBody<'a, F> {
        ReplayBody { source, bytes_max, buffer: None, is_truncated: false }
    }

    /// Continues the last attempt after its response head, with the result of [`ReplayBody::into_rest`].
    pub(crate) fn resume(source: &'a mut F, buffer: Option<Box<ReplayBuffer>>) -> ReplayBody<'a, F> {
        ReplayBody { source, bytes_max: 0, buffer, is_truncated: true }
    }

    /// Returns the bytes that must still be sent before those of the source.
    pub(crate) fn into_rest(self) -> Option<Box<ReplayBuffer>> {
        self.buffer.filter(|buffer| !buffer.remaining().is_empty())
    }

    /// Prepares the request body for a retry on another upstream connection. `is_recording` selects whether the bytes
    /// sent in this attempt are buffered for a further retry.
    ///
    /// If the previous attempt buffered the body bytes that it sent, they are replayed from that buffer. If it did not,
    /// those bytes are still in the request's write buffer, and only the rest of the body is read.
    pub(super) fn start_attempt(&mut self, is_recording: bool) {
        if is_recording || self.buffer.is_some() {
            let buffer = self.buffer.get_or_insert_default();
            if std::mem::replace(&mut buffer.is_recording, is_recording) {
                buffer.position = 0;
            }
        }
    }

    /// Whether the whole request body can still be resent on a retry.
    pub(super) fn can_replay(&self) -> bool {
        !self.is_truncated
    }

    /// Returns the buffered request body bytes that have yet to be resent in the current upstream attempt.
    fn pending_replay(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], |buffer| buffer.remaining())
    }
}

impl<F: BodySource + ?Sized> BodySource for ReplayBody<'_, F> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.pending_replay().is_empty() { self.source.poll_bytes(cx) } else { Poll::Ready(Ok(())) }
    }

    fn bytes(&self) -> &[u8] {
        match self.pending_replay() {
            [] => self.source.bytes(),
            pending => pending,
        }
    }

    #[inline]
    fn consume(&mut self, n: usize) {
        match &mut self.buffer {
            Some(buffer) if !buffer.remaining().is_empty() => return buffer.position += n,
            Some(buffer)
                if buffer.is_recording && buffer.position + n <= self.bytes_max && !self.is_truncated =>
            {
                buffer.bytes.extend_from_slice(&self.source.bytes()[..n]);
                buffer.position += n;
            }
            buffer if n > 0 => (*buffer, self.is_truncated) = (None, true),
            _ => {}
        }
        self.source.consume(n);
    }

    fn is_end(&self) -> bool {
        self.pending_replay().is_empty() && self.source.is_end()
    }

    fn should_splice(&self) -> bool {
        self.buffer.is_none() && self.source.should_splice()
    }

    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        self.is_truncated = true;
        self.source.splice_source()
    }

    fn trailers(&self) -> &[u8] {
        self.source.trailers()
    }
}

impl<F: RequestSource> RequestSource for ReplayBody<'_, F> {
    fn app_permit(&mut self) -> Option<&mut Option<Permit>> {
        self.source.app_permit()
    }

    fn reserve_window(&mut self, worker: &Worker) -> Result<(), ProxyError> {
        self.source.reserve_window(worker)
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_disconnected(cx)
    }

    fn poll_aborted(&mut self, cx: &mut Context<'_>, clock: &Clock) -> Poll<()> {
        self.source.poll_aborted(cx, clock)
    }

    fn send_interim(&mut self, response: &mut Head) {
        self.source.send_interim(response);
    }

    fn bytes_received(&self) -> u64 {
        self.source.bytes_received()
    }

    fn waits_for_filter(&self) -> bool {
        self.source.waits_for_filter()
    }

    fn expect_trailers(&mut self) {
        self.source.expect_trailers();
    }

    fn send_continue(&mut self) {
        self.source.send_continue();
    }

    fn poll_flush_interim(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_flush_interim(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::http::subrequest::SubrequestBody;

    /// Reads a body from `from` in chunks of `size` bytes, until `max` bytes are read or the body ends, and returns
    /// those bytes.
    fn send(from: &mut impl BodySource, size: usize, max: usize) -> Vec<u8> {
        let mut sent = Vec::new();
        while sent.len() < max {
            assert!(from.poll_bytes(&mut Context::from_waker(Waker::noop())).is_ready());
            let n = size.min(from.bytes().len());
            sent.extend_from_slice(&from.bytes()[..n]);
            let is_last = from.is_end() && n == from.bytes().len();
            from.consume(n);
            if is_last {
                break;
            }
        }
        sent
    }

    #[test]
    fn buffered_bytes_are_replayed_before_the_rest_of_the_body() {
        let body: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        let mut sender = SubrequestBody::new(&body, |_: &mut Context<'_>| Poll::Pending);
        let mut replay = ReplayBody::new(&mut sender, REPLAY_BYTES_MAX);
        for (size, max) in [(100, 1_000), (7, 700), (1_000, 5_000), (4_096, usize::MAX), (4_096, usize::MAX)]
        {
            replay.start_attempt(true);
            let sent = send(&mut replay, size, max);
            assert!(replay.can_replay() && sent == body[..sent.len()], "{size} {max}");
            assert!(sent.len() == body.len() || sent.len() >= max);
        }
    }

    #[test]
    fn an_oversized_or_unbuffered_body_cannot_be_replayed() {
        let body = vec![1; REPLAY_BYTES_MAX + 1];
        for (length, is_recording, can_replay) in [
            (0, false, true),
            (1, false, false),
            (REPLAY_BYTES_MAX, true, true),
            (REPLAY_BYTES_MAX + 1, true, false),
        ] {
            let mut sender = SubrequestBody::new(&body[..length], |_: &mut Context<'_>| Poll::Pending);
            let mut replay = ReplayBody::new(&mut sender, REPLAY_BYTES_MAX);
            replay.start_attempt(is_recording);
            assert_eq!(send(&mut replay, 1_000, usize::MAX).len(), length);
            assert_eq!(replay.can_replay(), can_replay, "{length} {is_recording}");
        }
    }
}

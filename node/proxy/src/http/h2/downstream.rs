//! Adapts an HTTP/2 stream to the client connection interface that the request pipeline uses.

use std::{
    future::poll_fn,
    io,
    task::{Poll, ready},
    time::Duration,
};

use flotilla_http::{
    h2::{stream::ServerStream, window::GROWN_BYTES_MAX},
    head::Head,
};
use flotilla_net::{runtime::clock::Timer, stream::Stream};

use crate::{http::connection::Downstream, worker::Worker};

/// How long the proxy reads and discards the rest of an HTTP/2 request body after sending an early response, before it
/// resets the stream. It is short, because browsers report the response only once their upload has ended.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum number of request body bytes that the proxy reads and discards after it has sent an early HTTP/2 response.
/// The limit is larger than the amount that a client can send before the response reaches it.
const DISCARD_BYTES_MAX: u64 = 2 * GROWN_BYTES_MAX;

/// Reads and discards the rest of an HTTP/2 request body after the response was sent, up to a time and size limit. RFC
/// 9113 §8.1 would allow an immediate RST_STREAM(NO_ERROR) instead, but curl 7 drops a response if it receives the
/// reset in the same read.
pub(super) async fn discard_request(stream: &ServerStream, worker: &Worker, timer: &Timer) {
    let mut discarded = 0;
    let discard = poll_fn(|cx| {
        while discarded < DISCARD_BYTES_MAX
            && let n @ 1.. = ready!(stream.poll_discard(cx))
        {
            discarded += n as u64;
        }
        Poll::Ready(())
    });
    let _done_or_timed_out =
        worker.clock.timeout_at(timer, worker.clock.after(DISCARD_TIME_MAX), discard).await;
    if !stream.is_receiving() {
        // No reset follows, and curl 7 notices that it has closed the stream only when another frame arrives.
        stream.send_ping();
    }
}

impl Downstream for ServerStream {
    const IS_FRAMED: bool = true;
    const VERSION: Option<&'static str> = Some("HTTP/2.0");

    /// Boxes the future that handles a request up to its response head, so that its memory is freed before a
    /// long-running response body is streamed.
    #[inline(always)]
    fn maybe_box<F: Future>(future: F) -> impl Future<Output = F::Output> {
        Box::into_pin(Box::write(Box::new_uninit(), future))
    }

    async fn wait_delivered(&mut self, _: &Worker, _: &Timer) {
        // Nothing to wait for: RST_STREAM is queued after everything that was already sent.
    }

    fn is_first_stream(&self) -> bool {
        self.stream_id() == 1
    }

    fn stream_number(&self) -> Option<u32> {
        Some(self.stream_id().div_ceil(2))
    }

    fn into_stream(self) -> Option<Stream> {
        None
    }

    fn reset(&mut self) {
        ServerStream::reset(self);
    }

    fn send_head(&mut self, head: &Head, end_stream: bool) -> io::Result<()> {
        ServerStream::send_head(self, head, end_stream)
    }

    fn send_continue(&mut self) -> io::Result<()> {
        ServerStream::send_continue(self)
    }

    fn send_raw_response(&mut self, text: &[u8]) -> io::Result<()> {
        ServerStream::send_raw_response(self, text)
    }
}

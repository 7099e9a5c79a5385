//! Streams the response body to the client, and the rest of the request body to the endpoint.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use flotilla_http::h1::BodyError;
use flotilla_net::{
    close::CloseReason,
    metrics::{AppMetrics, LocalCounter},
    runtime::{clock::Expiry, read_buf::ReadBuffer},
};
use flotilla_spec::Timeouts;
use tokio::io::AsyncWrite as _;

use super::{
    body::{BodyDecoder, BodyReader, BodySource, MessageWriter, TransferError},
    compress::{CompressedBody, Compressor},
    connection::{CloseAction, Downstream},
    deadline::{Deadline, TimeoutKind},
    filter::{Direction, FilterChain, FilteredBody},
    splice,
    upstream::{ReplayBody, UploadState, UpstreamResponse},
};
use crate::{tcp::linger::SendQueues, upstream::conn::UpstreamIo, worker::Worker};

/// Ends a call whose target has failed. Clients reconnect after UNAVAILABLE, but report a reset as INTERNAL.
const GRPC_UNAVAILABLE: &[u8] = b"grpc-status: 14\r\ngrpc-message: the target broke off the call\r\n";

/// Forwards the request and response bodies between the client and the upstream, once the response head has been
/// received. By then, the request head and the response head have each either been sent or been queued in the
/// corresponding writer.
pub(super) struct BodyCopy<'a, C> {
    pub(super) io: &'a mut C,
    pub(super) read_buf: &'a mut ReadBuffer,
    pub(super) worker: &'a Worker,
    pub(super) deadline: &'a mut Deadline,
    pub(super) metrics: &'a AppMetrics,
    pub(super) upstream_response: UpstreamResponse,
    /// The decoder for the request body that is read from the client.
    pub(super) upload: &'a mut BodyDecoder,
    pub(super) request_writer: &'a mut MessageWriter,
    /// The decoder for the response body that is read from the upstream.
    pub(super) download: &'a mut BodyDecoder,
    pub(super) response_writer: &'a mut MessageWriter,
    /// The response compressor; `None` if the response is sent unchanged.
    pub(super) compressor: Option<Box<Compressor>>,
    /// The WebAssembly filters that the request and response bodies pass through, if any.
    pub(super) filter_chain: Option<&'a mut FilterChain>,
    pub(super) timeouts: &'a Timeouts,
    pub(super) state: CopyState,
}

#[derive(Default)]
pub(super) struct CopyState {
    /// Whether the upstream endpoint stopped sending the response before it was complete.
    pub(super) is_truncated: bool,
    /// Whether the response can report that in gRPC trailers.
    pub(super) is_grpc: bool,
    /// Whether copying the request and response bodies had to wait for I/O at least once.
    pub(super) has_waited: bool,
    /// Whether the rest of the request body cannot be sent because the upstream endpoint is not accepting more data.
    /// This is tracked only after the response is complete; until then it is `None`.
    is_upload_blocked: Option<bool>,
    send_queue: SendQueues,
}

fn client_disconnected() -> CloseAction {
    CloseAction::Reset(CloseReason::ClientReset)
}

impl<C: Downstream> BodyCopy<'_, C> {
    /// Forwards the request and response bodies. Resolves to `None` when the response is complete, or to the action
    /// that closes the client connection if the response cannot be completed.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<CloseAction>> {
        if self.state.is_upload_blocked.is_some() {
            return self.poll_rest_of_upload(cx);
        }
        let before = self.progress();
        if self.upstream_response.upload == UploadState::Sending && self.poll_request(cx).is_err() {
            return Poll::Ready(Some(client_disconnected()));
        }
        if let Poll::Ready(close) = self.poll_response(cx) {
            if self.upstream_response.finishes_upload && close.is_none() {
                return self.poll_rest_of_upload(cx);
            }
            return Poll::Ready(close);
        }
        self.state.has_waited = true;
        if self.poll_disconnected(cx).is_ready() {
            return Poll::Ready(Some(client_disconnected()));
        }
        if self.progress() != before {
            self.state.send_queue = SendQueues::default();
            self.deadline.extend(&self.worker.clock);
        }
        poll_idle(cx, self.worker, self.deadline, &mut self.state.send_queue, self.io).map(Some)
    }

    /// Grows with each byte that is read or written. A filter may read a whole body before it writes any of it.
    fn progress(&self) -> u64 {
        let written = self.request_writer.bytes_written() + self.response_writer.bytes_written();
        written + self.upload.bytes() + self.download.bytes()
    }

    /// Forwards the rest of the request body upstream after the complete response has been sent to the client. If
    /// forwarding fails, the client's connection is not reset, because a TCP reset could discard response data that the
    /// client has not read yet.
    #[cold]
    fn poll_rest_of_upload(&mut self, cx: &mut Context<'_>) -> Poll<Option<CloseAction>> {
        self.state.has_waited = true;
        let before = self.progress();
        if self.upstream_response.upload == UploadState::Sending && self.poll_request(cx).is_err() {
            return Poll::Ready(None);
        }
        let flushed = match &mut self.upstream_response.conn.stream {
            // The process must not exit while the HTTP/2 connection still buffers the end of the upload.
            UpstreamIo::Http2(stream)
                if self.upstream_response.upload == UploadState::Done && self.worker.is_stopping() =>
            {
                stream.poll_delivered(cx).map(Ok)
            }
            // Nothing reads from the endpoint any more, so only a flush sends what TLS has buffered.
            stream => Pin::new(stream).poll_flush(cx),
        };
        match (&flushed, self.upstream_response.upload) {
            (Poll::Pending, UploadState::Done)
            | (Poll::Pending | Poll::Ready(Ok(())), UploadState::Sending) => {}
            _ => return Poll::Ready(None),
        }
        let Self { io, read_buf, upload, worker, metrics, .. } = self;
        let source = BodyReader {
            io: &mut **io,
            read_buf,
            decoder: upload,
            buffers: &worker.buffers,
            received: &metrics.received_client,
        };
        let is_blocked = flushed.is_pending() || self.request_writer.is_blocked(&source);
        if self.state.is_upload_blocked.replace(is_blocked) != Some(is_blocked) || self.progress() != before {
            let window = if is_blocked { self.timeouts.stream_idle } else { self.timeouts.request_body };
            self.deadline.start(&self.worker.clock, TimeoutKind::Body, window);
        }
        self.deadline.poll_expired(&self.worker.clock, cx).map(|expired| match expired {
            Expiry::Aborted => Some(CloseAction::Reset(CloseReason::Cut)),
            Expiry::Deadline => {
                self.worker.limit_metrics.body_idle.inc();
                self.upstream_response.upload = UploadState::Aborted;
                None
            }
        })
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut reader = BodyReader {
            io: &mut *self.io,
            read_buf: self.read_buf,
            decoder: self.upload,
            buffers: &self.worker.buffers,
            received: &self.metrics.received_client,
        };
        if self.upstream_response.upload != UploadState::Sending {
            return reader.poll_disconnected(cx);
        }
        // Otherwise reading the body reports it.
        if !self.request_writer.is_blocked(&reader) {
            return Poll::Pending;
        }
        ready!(reader.poll_aborted(cx, &self.worker.clock));
        self.upstream_response.conn.stream.reset_on_drop();
        Poll::Ready(())
    }

    /// Sends more of the request body upstream. Fails if reading the body from the client fails.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Result<(), BodyError> {
        let Self {
            io,
            read_buf,
            worker,
            metrics,
            upstream_response,
            upload,
            request_writer,
            filter_chain: chain,
            ..
        } = self;
        let mut reader = BodyReader {
            io: &mut **io,
            read_buf,
            decoder: upload,
            buffers: &worker.buffers,
            received: &metrics.received_client,
        };
        let (to, sent) = (&mut upstream_response.conn.stream, &metrics.sent_upstream);
        let chain = chain.as_deref_mut().filter(|chain| chain.filters_body(Direction::Request));
        let source: &mut dyn BodySource = match chain {
            None => &mut reader,
            Some(chain) => &mut FilteredBody { source: &mut reader, chain, direction: Direction::Request },
        };
        let mut source = ReplayBody::resume(source, request_writer.replay.take());
        let moved = splice::poll_send(cx, &worker.pipes, request_writer, &mut source, to, sent);
        request_writer.replay = source.into_rest();
        match moved {
            Poll::Ready(Ok(())) => upstream_response.upload = UploadState::Done,
            Poll::Ready(Err(TransferError::Destination)) => upstream_response.upload = UploadState::Aborted,
            // The client half-closed, but the response may still explain why the rest is not needed. So the half-close
            // is propagated to the endpoint.
            Poll::Ready(Err(TransferError::Source(BodyError::Incomplete)))
                if upload.sender.is_half_closed() && (C::IS_FRAMED || !upstream_response.conn.is_http2()) =>
            {
                upstream_response.upload = UploadState::Aborted;
                // If the shutdown fails, reading the response reports the error.
                let _shutdown: Poll<_> = Pin::new(&mut upstream_response.conn.stream).poll_shutdown(cx);
            }
            Poll::Ready(Err(TransferError::Source(error))) => {
                upstream_response.conn.stream.reset_on_drop();
                return Err(error);
            }
            Poll::Pending => {}
        }
        Ok(())
    }

    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Option<CloseAction>> {
        if !self.state.is_truncated {
            match ready!(self.poll_copy_response(cx)) {
                Ok(()) => return Poll::Ready(None),
                Err(TransferError::Destination) => return Poll::Ready(Some(client_disconnected())),
                Err(TransferError::Source(_)) => self.state.is_truncated = true,
            }
        }
        self.state.is_grpc &= self.filter_chain.as_ref().is_none_or(|chain| chain.error().is_none());
        if self.state.is_grpc {
            self.state.is_grpc = ready!(self.io.poll_send_frame(cx, &[], Some(GRPC_UNAVAILABLE))).is_ok();
        }
        // The buffered part of the response is sent first, even if it is only the head.
        let sent = self.response_writer.poll_write_head(cx, self.io, &self.metrics.sent_client);
        sent.map(|sent| {
            Some(if sent.is_ok() { CloseAction::ResetAfterDelivery } else { client_disconnected() })
        })
    }

    fn poll_copy_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), TransferError>> {
        let Self {
            io,
            worker,
            metrics,
            upstream_response,
            download,
            response_writer,
            compressor,
            filter_chain: chain,
            ..
        } = self;
        let mut response = BodyReader {
            io: &mut upstream_response.conn.stream,
            read_buf: &mut upstream_response.conn.read_buf,
            decoder: download,
            buffers: &worker.buffers,
            received: &metrics.received_upstream,
        };
        let chain = chain.as_deref_mut().filter(|chain| chain.filters_body(Direction::Response));
        let (to, sent) = (&mut **io, &metrics.sent_client);
        match (chain, compressor.as_deref_mut()) {
            (None, None) => splice::poll_send(cx, &worker.pipes, response_writer, &mut response, to, sent),
            transforms => poll_transformed(cx, response_writer, &mut response, transforms, to, sent),
        }
    }
}

/// Writes a response body to the client, through the WebAssembly filters and the compressor if there are any.
pub(super) fn poll_transformed<S: BodySource, C: Downstream>(
    cx: &mut Context<'_>,
    writer: &mut MessageWriter,
    source: &mut S,
    (chain, compressor): (Option<&mut FilterChain>, Option<&mut Compressor>),
    to: &mut C,
    sent: &LocalCounter,
) -> Poll<Result<(), TransferError>> {
    let direction = Direction::Response;
    match (chain.filter(|chain| chain.filters_body(direction)), compressor) {
        (None, None) => writer.poll_write_message(cx, source, to, sent),
        (None, Some(compressor)) => {
            writer.poll_write_message(cx, &mut CompressedBody { source, compressor }, to, sent)
        }
        (Some(chain), None) => {
            writer.poll_write_message(cx, &mut FilteredBody { source, chain, direction }, to, sent)
        }
        (Some(chain), Some(compressor)) => {
            let source = &mut FilteredBody { source, chain, direction };
            writer.poll_write_message(cx, &mut CompressedBody { source, compressor }, to, sent)
        }
    }
}

/// Ready once a response has timed out or was aborted. The caller resets `queue` at each progress.
pub(super) fn poll_idle(
    cx: &Context<'_>,
    worker: &Worker,
    deadline: &Deadline,
    queue: &mut SendQueues,
    client: &impl Downstream,
) -> Poll<CloseAction> {
    loop {
        let expired = ready!(deadline.poll_expired(&worker.clock, cx));
        if expired == Expiry::Deadline {
            // A slow client reads from the socket's buffer for long before it has room for another write.
            if worker.clock.now() < deadline.hard_deadline()
                && queue.are_draining([client.unacked_bytes(), 0])
            {
                deadline.extend(&worker.clock);
                continue;
            }
            worker.limit_metrics.body_idle.inc();
        }
        return Poll::Ready(CloseAction::Reset(expired.into()));
    }
}

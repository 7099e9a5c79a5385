//! Requests that the proxy originates: mirrored requests, hedged attempts, and calls by auth providers and filters.

use std::{
    future::poll_fn,
    task::{Context, Poll},
    time::Duration,
};

use flotilla_http::{
    h1::{BodyError, Framing},
    head::Head,
};
use flotilla_rules::{error::ProxyError, headers};

use super::{
    body::{BodyDecoder, BodyReader, BodySource, MessageWriter},
    deadline::{Deadline, TimeoutKind},
    upstream::{RequestSource, UpstreamRequest, send_upstream},
};
use crate::{
    policy::Policy,
    worker::{Worker, generation::WorkerConfig},
};

/// Supplies the body of a request that the proxy originates itself. The whole body is available from the start, and
/// interim responses are ignored.
pub(super) struct SubrequestBody<'a, G> {
    body: &'a [u8],
    poll_cancelled: G,
}

impl<'a, G: FnMut(&mut Context<'_>) -> Poll<()>> SubrequestBody<'a, G> {
    /// Creates the body source of a request that the proxy originates, such as a mirrored request. The callback
    /// `poll_cancelled` returns ready once the response is no longer needed.
    pub(super) fn new(body: &'a [u8], poll_cancelled: G) -> Self {
        SubrequestBody { body, poll_cancelled }
    }
}

impl<G> BodySource for SubrequestBody<'_, G> {
    fn poll_bytes(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        Poll::Ready(Ok(()))
    }

    fn bytes(&self) -> &[u8] {
        self.body
    }

    fn consume(&mut self, n: usize) {
        self.body = &self.body[n..];
    }

    fn is_end(&self) -> bool {
        true
    }

    fn trailers(&self) -> &[u8] {
        &[]
    }
}

impl<G: FnMut(&mut Context<'_>) -> Poll<()>> RequestSource for SubrequestBody<'_, G> {
    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (self.poll_cancelled)(cx)
    }

    fn send_interim(&mut self, _: &mut Head) {}

    fn send_continue(&mut self) {}

    fn poll_flush_interim(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// A request that the proxy originates, independent of any client connection.
pub(super) struct Subrequest<'a> {
    /// The index of the upstream pool to which a proxy-originated request is sent.
    pub(super) pool: usize,
    pub(super) policy: &'a Policy,
    pub(super) request: &'a Head,
    /// The writer for a request that the proxy originates, such as a mirrored request. It already contains the
    /// serialised request head.
    pub(super) writer: MessageWriter,
    pub(super) body: &'a [u8],
    pub(super) has_body: bool,
    /// Whether the request is safe to send twice (RFC 9110 §9.2.2).
    pub(super) is_idempotent: bool,
    pub(super) may_queue: bool,
    /// Timeout for the whole of a request that the proxy originates, such as a mirrored request or an auth call,
    /// including the response body.
    pub(super) timeout: Duration,
    /// Maximum size, in bytes, of a subrequest's response body that the proxy reads to its end.
    pub(super) response_bytes_max: u64,
}

/// The head and trailers of the response to a [`Subrequest`], a request that the proxy itself originates.
pub(super) struct SubrequestResponse {
    pub(super) response: Head,
    /// The trailers of the subrequest's response, serialised as header lines.
    pub(super) trailers: Vec<u8>,
    /// Whether the body of the subrequest's response was read to its end.
    pub(super) is_complete: bool,
}

impl Subrequest<'_> {
    /// Sends an HTTP request that the proxy originates itself, and passes each chunk of the response body to
    /// `on_chunk`. Returns `None` if the response has invalid framing or status 101.
    pub(super) async fn run(
        self,
        worker: &Worker,
        worker_config: &WorkerConfig,
        mut on_chunk: impl FnMut(&[u8]),
    ) -> Result<Option<SubrequestResponse>, ProxyError> {
        let Subrequest {
            pool,
            policy,
            request,
            mut writer,
            body,
            has_body,
            is_idempotent,
            may_queue,
            timeout,
            response_bytes_max,
        } = self;
        let generation_guard = worker_config.local.users.acquire();
        let mut deadline = Deadline::new(&worker.clock);
        deadline.timer.set_generation(generation_guard.generation());
        deadline.set_hard_deadline(worker.clock.after(timeout));
        let mut source = SubrequestBody::new(body, |_| Poll::Pending);
        let mut response = Head::default();
        let upstream_request = UpstreamRequest {
            pool,
            policy,
            hash_key: None,
            request,
            request_writer: &mut writer,
            response: &mut response,
            has_body,
            replay_bytes_max: 0,
            is_idempotent,
            may_queue,
            expects_continue: false,
            tried: None,
            attempt_log: None,
            owner: None,
        };
        let mut upstream_response =
            send_upstream(worker, worker_config, &mut deadline, upstream_request, &mut source).await?;
        let is_bodiless = request.method() == b"HEAD" || matches!(response.status(), 204 | 304);
        let framing = headers::check_response_with_trailers(&response, is_bodiless).ok();
        let Some(framing) = framing.filter(|_| response.status() != 101) else { return Ok(None) };
        let mut decoder = BodyDecoder::default();
        decoder.begin_response(framing, response_bytes_max);
        deadline.start(
            &worker.clock,
            TimeoutKind::Body,
            worker_config.local.generation.config.timeouts.stream_idle,
        );
        let mut reader = BodyReader {
            io: &mut upstream_response.conn.stream,
            read_buf: &mut upstream_response.conn.read_buf,
            decoder: &mut decoder,
            buffers: &worker.buffers,
            received: &worker_config.local.metrics.received_upstream,
        };
        let read = poll_fn(|cx| {
            while let Poll::Ready(read) = reader.poll_bytes(cx) {
                on_chunk(reader.bytes());
                reader.consume(reader.bytes().len());
                if read.is_err() || reader.is_end() {
                    return Poll::Ready(read.is_ok());
                }
                deadline.extend(&worker.clock);
            }
            deadline.poll_expired(&worker.clock, cx).map(|_expired| false)
        });
        let is_complete = read.await;
        let trailers = reader.trailers().to_vec();
        upstream_response.release(
            worker,
            is_complete && framing != Framing::UntilClose && !headers::closes_connection(&response),
        );
        Ok(Some(SubrequestResponse { response, trailers, is_complete }))
    }
}

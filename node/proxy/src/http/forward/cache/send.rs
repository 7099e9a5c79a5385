//! Sends the body of a cached response to the client.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
};

use flotilla_http::h1::BodyError;

use crate::{
    cache::fill::BodyCursor,
    http::{
        body::{BodyReader, BodySource, TransferError},
        body_copy::poll_transformed,
        compress::Compressor,
        connection::{CloseAction, Connection, Downstream},
        deadline::TimeoutKind,
        forward::{
            Exchange, KeepAlive, RequestBuffers,
            respond::{ResponsePlan, log_reason},
        },
    },
    net::close::CloseReason,
    runtime::clock::Expiry,
};

/// A reader of a cached response body that counts the bytes read.
struct CountedBody {
    cursor: BodyCursor,
    bytes: u64,
}

impl BodySource for CountedBody {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.cursor.poll_bytes(cx)
    }

    fn bytes(&self) -> &[u8] {
        self.cursor.bytes()
    }

    fn consume(&mut self, n: usize) {
        self.bytes += n as u64;
        self.cursor.consume(n);
    }

    fn is_end(&self) -> bool {
        self.cursor.is_end()
    }

    fn trailers(&self) -> &[u8] {
        self.cursor.trailers()
    }
}

/// Sends a response body from the cache to the client, through the WebAssembly filters and the compressor. The request
/// must have no body.
pub(in crate::http::forward) async fn send_cached_body<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { upload, response_writer: writer, .. }: &mut RequestBuffers,
    plan: ResponsePlan,
) -> KeepAlive {
    let worker_config = Rc::clone(&exchange.worker_config);
    let (policy, metrics) =
        (worker_config.local.generation.policies.of(exchange.route), &worker_config.local.metrics);
    let Connection { io, read_buf, worker, deadline, .. } = connection;
    let cursor =
        exchange.cache.as_mut().filter(|_| !plan.end_stream).map(|cache| std::mem::take(&mut cache.body));
    let mut body = CountedBody { cursor: cursor.unwrap_or_default(), bytes: 0 };
    let coding = policy.compression.as_ref().zip(plan.content_coding);
    let mut compressor =
        coding.map(|(config, coding)| Box::new(Compressor::new(coding, config).with_time_slices()));
    writer.is_last = exchange.close_requested;
    deadline.start(&worker.clock, TimeoutKind::Body, policy.timeouts.stream_idle);
    let (mut is_truncated, mut has_waited) = (false, false);
    let disconnected = || Some(CloseAction::Reset(CloseReason::ClientReset));
    let abort = poll_fn(|cx| {
        let (before, sent) = (writer.bytes_written(), &metrics.sent_client);
        if !is_truncated {
            let transforms = (exchange.filter_chain.as_deref_mut(), compressor.as_deref_mut());
            match poll_transformed(cx, writer, &mut body, transforms, io, sent) {
                Poll::Ready(Ok(())) => return Poll::Ready(None),
                Poll::Ready(Err(TransferError::Destination)) => return Poll::Ready(disconnected()),
                Poll::Ready(Err(TransferError::Source(_))) => is_truncated = true,
                Poll::Pending => {}
            }
        }
        // The buffered part of a truncated response is sent first, even if it is only the head.
        if is_truncated && let Poll::Ready(result) = writer.poll_write_head(cx, io, sent) {
            return Poll::Ready(if result.is_ok() {
                Some(CloseAction::ResetAfterDelivery)
            } else {
                disconnected()
            });
        }
        has_waited = true;
        let received = &metrics.received_client;
        if (BodyReader { io, read_buf, decoder: upload, buffers: &worker.buffers, received })
            .poll_disconnected(cx)
            .is_ready()
        {
            return Poll::Ready(disconnected());
        }
        if writer.bytes_written() != before {
            deadline.extend(&worker.clock);
        }
        deadline.poll_expired(&worker.clock, cx).map(|expired| {
            if expired == Expiry::Deadline {
                worker.limit_metrics.body_idle.inc();
            }
            Some(CloseAction::Reset(expired.into()))
        })
    })
    .await;
    exchange.ends_at_first_byte = !has_waited && compressor.is_none();
    metrics.response_bytes.add(body.bytes);
    if compressor.is_some() {
        metrics.compressed.inc();
        metrics.compressed_bytes.add(body.bytes);
    }
    if let (true, Some(stats)) = (is_truncated, &worker_config.stats) {
        stats.record_reset();
    }
    if let Some(log_record) = &mut exchange.log_record {
        // The compressed size is known only as a total that includes the head.
        log_record.set_byte_counts(0, if compressor.is_some() { writer.bytes_written() } else { body.bytes });
        log_record.set_reason(log_reason(abort.as_ref()));
    }
    match abort {
        Some(close) => KeepAlive::Close(close),
        None if plan.reuse_downstream => KeepAlive::Reuse,
        None if exchange.close_requested => KeepAlive::Close(CloseAction::Immediate),
        None => KeepAlive::Close(CloseAction::Linger),
    }
}

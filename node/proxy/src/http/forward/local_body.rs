//! Sends a response body that no target is sending: one from the cache, or a file.

use std::{
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll, ready},
};

use flotilla_http::head::Head;
use flotilla_net::{
    batch::BatchedSocket, body_io::BodyIo, close::CloseReason, metrics::LocalCounter, raw_io,
    runtime::pipe::PipePool,
};
use flotilla_rules::headers::ClientInfo;

use super::{
    Exchange, KeepAlive, RequestBuffers,
    respond::{ResponsePlan, record_body},
};
use crate::{
    http::{
        body::{BodyReader, BodySource, MessageWriter, TransferError},
        body_copy::{poll_idle, poll_transformed},
        compress::Compressor,
        connection::{CloseAction, Connection, Downstream},
        deadline::TimeoutKind,
        filter::Direction,
    },
    policy::Policy,
    tcp::linger::SendQueues,
};

pub(super) trait LocalBody: BodySource {
    /// Returns how many bytes have been consumed.
    fn consumed(&self) -> u64;

    /// Runs before each attempt to send, also while the client does not read.
    fn refresh(&mut self, _: &Context<'_>, _request: (&Head, &ClientInfo), _: &Policy) {}

    /// Sends as much as it can without copying. The writer then sends the rest.
    fn poll_splice(
        &mut self,
        _: &mut Context<'_>,
        _: &PipePool,
        _: &mut MessageWriter,
        _to: &impl BodyIo,
        _sent: &LocalCounter,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Sends `body` to the client, through the WebAssembly filters and the compressor. The request's body is not read.
pub(super) async fn send_local_body<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { request, upload, response_writer: writer, .. }: &mut RequestBuffers,
    plan: ResponsePlan,
    body: &mut impl LocalBody,
) -> KeepAlive {
    let worker_config = Rc::clone(&exchange.worker_config);
    let (policy, metrics) =
        (worker_config.local.generation.policies.of(exchange.route), &worker_config.local.metrics);
    let Connection { io, read_buf, worker, deadline, client_info, .. } = connection;
    let coding = policy.compression.as_ref().zip(plan.content_coding);
    let mut compressor = coding.map(|(config, coding)| Box::new(Compressor::new(coding, config)));
    let is_filtered =
        exchange.filter_chain.as_ref().is_some_and(|chain| chain.filters_body(Direction::Response));
    let may_splice = !is_filtered && compressor.is_none();
    writer.is_last = exchange.close_requested;
    deadline.start(&worker.clock, TimeoutKind::Body, policy.timeouts.stream_idle);
    let (mut is_truncated, mut has_waited, mut send_queue) = (false, false, SendQueues::default());
    let disconnected = || Some(CloseAction::Reset(CloseReason::ClientReset));
    let abort = poll_fn(|cx| {
        body.refresh(cx, (request, client_info), policy);
        let (before, sent) = (writer.bytes_written() + body.consumed(), &metrics.sent_client);
        let spliced = if may_splice {
            body.poll_splice(cx, &worker.pipes, writer, &*io, sent)
        } else {
            Poll::Ready(Ok(()))
        };
        if matches!(spliced, Poll::Ready(Err(_))) {
            return Poll::Ready(disconnected());
        }
        if spliced.is_ready() && !is_truncated {
            let transforms = (exchange.filter_chain.as_deref_mut(), compressor.as_deref_mut());
            match poll_transformed(cx, writer, body, transforms, io, sent) {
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
        if writer.bytes_written() + body.consumed() != before {
            send_queue = SendQueues::default();
            deadline.extend(&worker.clock);
        }
        poll_idle(cx, worker, deadline, &mut send_queue, &*io).map(Some)
    })
    .await;
    exchange.ends_at_first_byte = !has_waited && compressor.is_none();
    if is_truncated {
        exchange.record_truncation();
    }
    record_body(exchange, (0, body.consumed()), compressor.map(|it| it.sent_total), abort.as_ref());
    match abort {
        Some(close) => KeepAlive::Close(close),
        None if plan.reuse_downstream => KeepAlive::Reuse,
        None if exchange.close_requested => KeepAlive::Close(CloseAction::Immediate),
        None => KeepAlive::Close(CloseAction::Linger),
    }
}

/// Sends what precedes a body that bypasses `writer`.
pub(super) fn poll_head(
    cx: &mut Context<'_>,
    writer: &mut MessageWriter,
    socket: &BatchedSocket,
    sent: &LocalCounter,
) -> Poll<io::Result<()>> {
    ready!(socket.poll_send_queued(cx))?;
    while let Some(head) = writer.head_before_raw_body().filter(|head| !head.is_empty()) {
        let n = ready!(poll_some(cx, socket, sent, || raw_io::send_more(socket.tcp(), head)))?;
        writer.record_head_written(n);
    }
    Poll::Ready(Ok(()))
}

/// Runs `write` once the socket is writable, and fails if it writes nothing.
pub(super) fn poll_some(
    cx: &mut Context<'_>,
    socket: &BatchedSocket,
    sent: &LocalCounter,
    write: impl FnMut() -> io::Result<usize>,
) -> Poll<io::Result<usize>> {
    let n = ready!(raw_io::poll_write_with(socket.tcp(), cx, write))?;
    sent.add(n as u64);
    Poll::Ready(if n == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(n) })
}

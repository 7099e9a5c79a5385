//! Sends the body of a cached response to the client.

use std::{
    future::poll_fn,
    io,
    os::fd::AsFd as _,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use flotilla_http::{h1::BodyError, head::Head};

use super::{
    background::{Destination, RepeatedRequest},
    store::FetchContext,
};
use crate::{
    cache::{CachePolicy, CacheResult, fill::BodyCursor, response::CachedResponse},
    http::{
        body::{BodyReader, BodySource, MessageWriter, TransferError},
        body_copy::{poll_idle, poll_transformed},
        compress::Compressor,
        connection::{CloseAction, Connection, Downstream},
        deadline::{Deadline, TimeoutKind},
        filter::Direction,
        forward::{
            Exchange, KeepAlive, RequestBuffers,
            respond::{ResponsePlan, record_body},
        },
        splice,
    },
    metrics::LocalCounter,
    net::{body_io::BodyIo, close::CloseReason, raw_io},
    rules::headers::ClientInfo,
    runtime::{
        clock::{Clock, Expiry},
        pipe::{Pipe, PipePool},
    },
    tcp::linger::SendQueues,
};

/// A reader of a cached response body that counts the bytes read.
struct CountedBody {
    cursor: BodyCursor,
    bytes: u64,
    /// The pipe through which a cached response body is sent with `vmsplice(2)` and `splice(2)`. It is held only while
    /// it contains bytes that did not fit in the client socket's send buffer.
    pipe: Option<Pipe>,
}

/// What a client of a response that is still being received needs to continue with a fetch of its own.
struct Resumption {
    context: FetchContext,
    destination: Destination,
    response: Arc<CachedResponse>,
    stall: Stall,
}

/// How a client that has joined another's fetch handles a pause in the body.
enum Stall {
    /// The fetch is the client's own, or a second one has differed from it.
    Ignored,
    /// Expires when the body has stalled for `lock_timeout`.
    Timed(Deadline),
    /// The fetch that a stall has started, and how many bytes the client had by then.
    Refetching(BodyCursor, u64),
}

impl Stall {
    fn timed(clock: &Clock, policy: &CachePolicy) -> Stall {
        let mut deadline = Deadline::new(clock);
        deadline.start(clock, TimeoutKind::Body, policy.config.lock_timeout);
        Stall::Timed(deadline)
    }
}

impl Resumption {
    fn new<C>(connection: &Connection<C>, exchange: &mut Exchange) -> Option<Box<Resumption>> {
        let response = exchange.cache.as_mut()?.streamed.take()?;
        let (cache, policy) = (exchange.cache.as_ref()?, exchange.policy().cache.as_ref()?);
        let has_joined = cache.result == Some(CacheResult::Collapsed);
        let stall = if has_joined { Stall::timed(&connection.worker.clock, policy) } else { Stall::Ignored };
        let context = FetchContext::new(
            connection,
            &exchange.worker_config,
            exchange.route,
            exchange.client_host.clone(),
        );
        Some(Box::new(Resumption { context, destination: cache.destination, response, stall }))
    }

    /// Returns the client's own fetch once it has fallen behind the others, or that fetch has overtaken a stalled body.
    fn poll_own_fetch(
        &mut self,
        cx: &Context<'_>,
        body: &CountedBody,
        (request, client_info): (&Head, &ClientInfo),
        policy: &CachePolicy,
    ) -> Option<BodyCursor> {
        let fetch = |remainder| {
            RepeatedRequest::new(request, *client_info, self.destination).resume(
                self.context.clone(),
                policy,
                Arc::clone(&self.response),
                remainder,
            )
        };
        if let Some(remainder) = body.cursor.remainder() {
            return Some(fetch(remainder));
        }
        let clock = &self.context.worker.clock;
        // A page that only pauses may differ on each fetch, so the first stays in use until the second has matched.
        if matches!(self.stall, Stall::Refetching(_, start) if start != body.bytes || !body.cursor.is_waiting())
        {
            self.stall = Stall::timed(clock, policy);
        }
        if let Stall::Timed(deadline) = &self.stall {
            if !body.cursor.is_waiting() {
                deadline.extend(clock);
            }
            if deadline.poll_expired(clock, cx) == Poll::Ready(Expiry::Deadline) {
                let rest = body.cursor.awaited_remainder();
                self.stall = rest.map_or(Stall::Ignored, |rest| Stall::Refetching(fetch(rest), body.bytes));
            }
        }
        let Stall::Refetching(second, _) = &mut self.stall else { return None };
        let Poll::Ready(result) = second.poll_bytes(cx) else { return None };
        let second = std::mem::take(second);
        self.stall = Stall::Ignored;
        result.is_ok().then_some(second)
    }
}

impl CountedBody {
    /// Sends the head and large body of a cached response without copying the body, using `vmsplice(2)` and
    /// `splice(2)`.
    ///
    /// Returns `Ready` when no more can be sent this way; the caller then sends the rest with `writer`. Nothing can be
    /// sent this way if the body is on the heap rather than in its own memory mapping, or if the connection is not
    /// plain TCP (it uses TLS or framing).
    fn poll_splice(
        &mut self,
        cx: &mut Context<'_>,
        pipes: &PipePool,
        writer: &mut MessageWriter,
        to: &impl BodyIo,
        sent: &LocalCounter,
    ) -> Poll<io::Result<()>> {
        while let (Some(bytes), Some(head)) = (self.cursor.mapped_bytes(), writer.head_before_raw_body()) {
            let is_worthwhile = self.pipe.is_some() || bytes.as_slice().len() as u64 >= splice::BYTES_MIN;
            let Some(socket) = is_worthwhile.then(|| to.plain_tcp()).flatten() else { break };
            if self.pipe.is_none() {
                self.pipe = pipes.take_filled(bytes);
            }
            let Some(pipe) = &mut self.pipe else { break };
            ready!(socket.poll_send_queued(cx))?;
            let socket = socket.tcp();
            let is_head = !head.is_empty();
            let write = || if is_head { raw_io::send_more(socket, head) } else { pipe.drain(socket.as_fd()) };
            let n = match ready!(raw_io::poll_write_with(socket, cx, write))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => n,
            };
            sent.add(n as u64);
            if is_head {
                writer.record_head_written(n);
                continue;
            }
            writer.record_spliced(n as u64);
            self.consume(n);
            if let Some(empty) = self.pipe.take_if(|pipe| pipe.buffered() == 0) {
                pipes.release(empty);
            }
        }
        Poll::Ready(Ok(()))
    }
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
    RequestBuffers { request, upload, response_writer: writer, .. }: &mut RequestBuffers,
    plan: ResponsePlan,
) -> KeepAlive {
    let worker_config = Rc::clone(&exchange.worker_config);
    let (policy, metrics) =
        (worker_config.local.generation.policies.of(exchange.route), &worker_config.local.metrics);
    let mut resumption = Resumption::new(connection, exchange);
    let Connection { io, read_buf, worker, deadline, client_info, .. } = connection;
    let cursor =
        exchange.cache.as_mut().filter(|_| !plan.end_stream).map(|cache| std::mem::take(&mut cache.body));
    let mut body = CountedBody { cursor: cursor.unwrap_or_default(), bytes: 0, pipe: None };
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
        if let Some((pending, cache)) = resumption.as_mut().zip(policy.cache.as_ref())
            && let Some(own) = pending.poll_own_fetch(cx, &body, (request, client_info), cache)
        {
            (body.cursor, resumption) = (own, None);
        }
        let (before, sent) = (writer.bytes_written() + body.bytes, &metrics.sent_client);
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
        if writer.bytes_written() + body.bytes != before {
            send_queue = SendQueues::default();
            deadline.extend(&worker.clock);
        }
        poll_idle(cx, worker, deadline, &mut send_queue, &*io).map(Some)
    })
    .await;
    exchange.ends_at_first_byte = !has_waited && compressor.is_none();
    if let (true, Some(stats)) = (is_truncated, &worker_config.stats) {
        stats.record_reset();
    }
    record_body(exchange, (0, body.bytes), compressor.map(|it| it.sent_total), abort.as_ref());
    match abort {
        Some(close) => KeepAlive::Close(close),
        None if plan.reuse_downstream => KeepAlive::Reuse,
        None if exchange.close_requested => KeepAlive::Close(CloseAction::Immediate),
        None => KeepAlive::Close(CloseAction::Linger),
    }
}

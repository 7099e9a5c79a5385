//! The body of a cached response, as one client reads it.

use std::{
    io,
    os::fd::AsFd as _,
    sync::Arc,
    task::{Context, Poll, ready},
};

use flotilla_http::{h1::BodyError, head::Head};
use flotilla_net::{
    body_io::BodyIo,
    metrics::LocalCounter,
    runtime::{
        clock::{Clock, Expiry},
        pipe::{Pipe, PipePool},
    },
};
use flotilla_rules::headers::ClientInfo;

use super::{
    background::{Destination, RepeatedRequest},
    store::FetchContext,
};
use crate::{
    cache::{CachePolicy, CacheResult, fill::BodyCursor, response::CachedResponse},
    http::{
        body::{BodySource, MessageWriter},
        connection::Connection,
        deadline::{Deadline, TimeoutKind},
        forward::{
            Exchange,
            local_body::{LocalBody, poll_head, poll_some},
            respond::ResponsePlan,
        },
        splice,
    },
    policy::Policy,
};

/// A reader of a cached response body that counts the bytes read.
pub(in crate::http::forward) struct CountedBody {
    cursor: BodyCursor,
    bytes: u64,
    /// The pipe through which a cached response body is sent with `vmsplice(2)` and `splice(2)`. It is held only while
    /// it contains bytes that did not fit in the client socket's send buffer.
    pipe: Option<Pipe>,
    resumption: Option<Box<Resumption>>,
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

/// Returns the body for a response that is served from the cache.
pub(in crate::http::forward) fn take_body<C>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    plan: ResponsePlan,
) -> CountedBody {
    let resumption = Resumption::new(connection, exchange);
    let cursor =
        exchange.cache.as_mut().filter(|_| !plan.end_stream).map(|cache| std::mem::take(&mut cache.body));
    CountedBody { cursor: cursor.unwrap_or_default(), bytes: 0, pipe: None, resumption }
}

impl LocalBody for CountedBody {
    fn consumed(&self) -> u64 {
        self.bytes
    }

    fn refresh(&mut self, cx: &Context<'_>, request: (&Head, &ClientInfo), policy: &Policy) {
        let Some((mut pending, cache)) = self.resumption.take().zip(policy.cache.as_ref()) else { return };
        match pending.poll_own_fetch(cx, self, request, cache) {
            Some(own) => self.cursor = own,
            None => self.resumption = Some(pending),
        }
    }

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
        while let (Some(bytes), Some(_)) = (self.cursor.mapped_bytes(), writer.head_before_raw_body()) {
            let is_worthwhile = self.pipe.is_some() || bytes.as_slice().len() as u64 >= splice::BYTES_MIN;
            let Some(socket) = is_worthwhile.then(|| to.plain_tcp()).flatten() else { break };
            if self.pipe.is_none() {
                self.pipe = pipes.take_filled(bytes);
            }
            let Some(pipe) = &mut self.pipe else { break };
            ready!(poll_head(cx, writer, socket, sent))?;
            let n = ready!(poll_some(cx, socket, sent, || pipe.drain(socket.tcp().as_fd())))?;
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

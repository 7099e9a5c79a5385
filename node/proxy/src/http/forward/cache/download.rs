//! Receives a response body into the cache. It runs in a task of its own, so that a slow or disconnected client delays
//! neither the target nor the other clients that read the same response.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Poll, ready},
};

use flotilla_http::h1::Framing;
use flotilla_net::runtime::clock::NEVER;
use tokio::time::Instant;

use super::store::FetchContext;
use crate::{
    cache::{
        fetch::{Fetch, Outcome},
        fill::{Demand, FillWriter, Prefix},
        response::CachedResponse,
    },
    http::{
        body::{BodyDecoder, BodyReader, BodySource as _},
        deadline::TimeoutKind,
        upstream::UpstreamResponse,
    },
};

pub(super) struct Download {
    pub(super) writer: FillWriter,
    /// `None` once it is known that the body is not stored.
    pub(super) storing: Option<Storing>,
    /// For a client that was detached from another response: what it has read of that, and what has arrived of this.
    pub(super) resumed: Option<(Prefix, Prefix)>,
}

pub(super) struct Storing {
    pub(super) fetch: Fetch,
    pub(super) stale: Option<Arc<CachedResponse>>,
    pub(super) response: Arc<CachedResponse>,
    pub(super) received_bytes: u64,
}

impl Download {
    pub(super) async fn run(
        mut self,
        context: FetchContext,
        mut upstream: UpstreamResponse,
        (framing, keeps_alive): (Framing, bool),
    ) {
        #[cfg(feature = "test-hooks")]
        flotilla_net::runtime::task::failpoint("cache download");
        let (worker, local, mut deadline) =
            (&context.worker, &context.worker_config.local, context.deadline());
        let policy = local.generation.policies.of(context.route);
        // A background fetch has its own deadline instead.
        let cache = policy.cache.as_ref().filter(|_| context.slot.is_none());
        let unread_timeout = cache.map(|cache| cache.config.lock_timeout).unwrap_or_default();
        let mut decoder = BodyDecoder::default();
        decoder.begin_response(framing, 0);
        let mut reader = BodyReader {
            io: &mut upstream.conn.stream,
            read_buf: &mut upstream.conn.read_buf,
            decoder: &mut decoder,
            buffers: &worker.buffers,
            received: &local.metrics.received_upstream,
        };
        let (mut last_demand, mut is_truncated) = (Demand::None, false);
        let has_ended = poll_fn(|cx| {
            loop {
                let demand = self.writer.demand(cx);
                // Each client has its own deadline, which may be later than that of the first.
                let (timeout, hard_deadline) = match demand {
                    Demand::None => return Poll::Ready(false),
                    Demand::Readers => (policy.timeouts.stream_idle, NEVER),
                    Demand::OnlyCache => (unread_timeout, context.hard_deadline),
                    Demand::Blocked => {
                        last_demand = demand;
                        return Poll::Pending;
                    }
                };
                if std::mem::replace(&mut last_demand, demand) != demand {
                    deadline.set_hard_deadline(hard_deadline);
                    deadline.start(&worker.clock, TimeoutKind::Body, timeout);
                }
                if let Poll::Ready(result) = reader.poll_bytes(cx) {
                    if result.is_err() || reader.is_end() {
                        is_truncated = result.is_err();
                        return Poll::Ready(result.is_ok());
                    }
                    let Some(bytes) = self.unread(reader.bytes()) else { return Poll::Ready(false) };
                    self.append(bytes);
                    reader.consume(reader.bytes().len());
                    // A body without a length may be endless, so it gets no more time once nobody reads it.
                    if demand == Demand::Readers || matches!(framing, Framing::Length(_)) {
                        deadline.extend(&worker.clock);
                    }
                    continue;
                }
                ready!(deadline.poll_expired(&worker.clock, cx));
                return Poll::Ready(false);
            }
        })
        .await;
        if has_ended {
            if reader.decoder.may_be_truncated() {
                self.storing = None;
            }
            if let Some(last) = self.unread(reader.bytes()).filter(|_| self.resumed.is_none()) {
                self.finish(last, reader.trailers());
            }
            reader.consume(reader.bytes().len());
        } else if self.storing.is_some() {
            context.record_truncated_refresh();
        }
        if is_truncated {
            upstream.report_truncated(worker, &context.worker_config);
        }
        upstream.release(worker, has_ended && keeps_alive);
    }

    /// Returns those of `bytes` that the client does not have yet; `None` if what it has was of a different body.
    fn unread<'a>(&mut self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let Some((read, arrived)) = &mut self.resumed else { return Some(bytes) };
        let rest = arrived.skip(read, bytes)?;
        self.resumed.take_if(|(read, arrived)| !arrived.is_shorter_than(read));
        Some(rest)
    }

    fn append(&mut self, bytes: &[u8]) {
        if let Some(Storing { fetch, received_bytes, .. }) = &mut self.storing {
            fetch.make_room(bytes.len() as u64);
            *received_bytes += bytes.len() as u64;
        }
        self.writer.append(bytes);
        let abandoned = self.storing.take_if(|_| !self.writer.is_storable());
        let Some(Storing { fetch, stale, received_bytes, .. }) = abandoned else { return };
        if received_bytes > fetch.body_bytes_max() {
            let now = fetch.policy().app.millis_at(Instant::now());
            fetch.mark_uncacheable(stale.as_ref(), now);
        } else {
            // The cache is short of memory, which says nothing about the next response for this URL.
            fetch.publish(Outcome::Private);
        }
    }

    /// Stores the complete response in the cache, and only then passes `last`, the final bytes of its body, to the
    /// clients that are reading it.
    fn finish(mut self, last: &[u8], trailers: &[u8]) {
        self.storing.iter().for_each(|storing| storing.fetch.make_room(last.len() as u64));
        // A stored response has a length, after which HTTP/1.1 cannot send trailers.
        let whole = trailers.is_empty().then(|| self.writer.join(last)).flatten();
        match &whole {
            Some(body) => {
                self.storing.take().into_iter().for_each(|it| it.fetch.store(&it.response, body.clone()))
            }
            None => self.append(last),
        }
        self.writer.finish(whole, trailers);
    }
}

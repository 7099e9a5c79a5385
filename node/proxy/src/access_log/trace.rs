//! Distributed tracing of requests. It is active only for apps that enable it, and only while something consumes the
//! traces; see [`Traces`].
//!
//! Trace context is propagated in the `traceparent` header (W3C Trace Context). A request with that header keeps its
//! sender's sampling decision; a sampled fraction of the other requests starts a new trace at this proxy.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::SystemTime,
};

use flotilla_http::head::Head;
use flotilla_net::{address::Address, metrics::Outcome};
use tokio::sync::mpsc;

use super::{
    AccessLog, attempts,
    builder::{hex, should_sample},
    record::{Batch, Record},
};
use crate::worker_services::Services;

pub(super) const TRACE_PARENT: &str = "traceparent";
pub(super) const TRACE_STATE: &str = "tracestate";
/// How many batches of traced requests may be queued for the trace exporter on a node with few workers. A batch has up
/// to 256 requests.
const QUEUED_BATCHES_MIN: usize = 256;
/// Maximum length in bytes of a request header that is copied to a span; a longer header is left out. The value is the
/// minimum that W3C Trace Context §3.3.1.5 recommends supporting for `tracestate`.
const HEADER_BYTES_MAX: usize = 512;

/// The id of a span within a trace.
pub type SpanId = [u8; 8];

/// A parsed `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceParent<'a> {
    /// The trace id, as 32 hexadecimal digits.
    pub(super) trace_id: &'a [u8],
    pub(super) span_id: SpanId,
    /// Whether the sampled flag of the `traceparent` header is set.
    pub(super) is_sampled: bool,
}

impl<'a> TraceParent<'a> {
    /// Parses a `traceparent` header (W3C Trace Context §3.2.2). Returns `None` if it is malformed.
    pub(super) fn parse(text: &'a [u8]) -> Option<TraceParent<'a>> {
        let is_hex = |part: &[u8]| part.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let [version, trace_id, span, flags] =
            [text.get(..2)?, text.get(3..35)?, text.get(36..52)?, text.get(53..55)?];
        let has_dashes = [2, 35, 52].iter().all(|at| text[*at] == b'-');
        // Later versions may append more fields.
        let is_valid_version = version != b"ff" && (text.len() == 55 || version != b"00" && text[55] == b'-');
        let is_nonzero = |part: &[u8]| part.iter().any(|digit| *digit != b'0');
        let are_hex = [version, trace_id, span, flags].into_iter().all(is_hex);
        let number = |part: &[u8]| u64::from_str_radix(std::str::from_utf8(part).ok()?, 16).ok();
        (has_dashes && is_valid_version && are_hex && is_nonzero(trace_id) && is_nonzero(span))
            .then_some(())?;
        Some(TraceParent {
            trace_id,
            span_id: number(span)?.to_be_bytes(),
            is_sampled: number(flags)? & 1 == 1,
        })
    }
}

/// The span of a traced request, stored alongside its access log record.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    pub(super) id: SpanId,
    /// The client's span id; `None` if the trace starts at this proxy.
    pub(super) parent: Option<SpanId>,
    pub(super) attempts: Vec<attempts::AttemptRecord>,
    /// The query as the client sent it; empty unless the access log has it.
    pub(super) query: String,
    /// The path that was sent to the targets, after any rewrite; empty if the request was not forwarded.
    pub(super) upstream_path: Vec<u8>,
    pub(super) is_upstream_tls: bool,
    /// The direct peer of the downstream connection: the client itself, or a proxy in front of this one.
    peer: SocketAddr,
    /// The `tracestate` of the client's trace; empty if it has none, or if the trace starts at this proxy.
    state: Vec<u8>,
    user_agent: Vec<u8>,
}

impl Span {
    /// Starts the span of a request; `None` if the request is not traced.
    pub(crate) fn start(
        services: &Services,
        trace: &flotilla_spec::Trace,
        request: &Head,
        peer: SocketAddr,
    ) -> Option<Box<Span>> {
        let mut incoming =
            request.iter().filter(|header| header.name.eq_ignore_ascii_case(TRACE_PARENT.as_bytes()));
        let incoming = incoming.next().and_then(|header| TraceParent::parse(header.value));
        let should_trace =
            incoming.map_or_else(|| should_sample(trace.sample, services), |parent| parent.is_sampled);
        should_trace.then(|| {
            Box::new(Span {
                id: new_span_id(services),
                peer,
                parent: incoming.map(|parent| parent.span_id),
                attempts: Vec::new(),
                query: String::new(),
                upstream_path: Vec::new(),
                is_upstream_tls: false,
                state: incoming.map(|_| header_list(request, TRACE_STATE)).unwrap_or_default(),
                user_agent: header_list(request, "user-agent"),
            })
        })
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Span>()
            + self.query.capacity()
            + self.upstream_path.capacity()
            + self.state.capacity()
            + self.user_agent.capacity()
            + self.attempts.capacity() * size_of::<attempts::AttemptRecord>()
    }
}

/// Returns a random span id. It is never all zeros, which would be invalid.
pub(crate) fn new_span_id(services: &Services) -> SpanId {
    services.random().max(1).to_be_bytes()
}

/// Changes the parent id in a request's `traceparent` header from `old` to `new`. A header that a filter or a header
/// rule has replaced or removed is left as it is.
pub(crate) fn replace_parent_id(request: &mut Head, old: SpanId, new: SpanId) {
    let names_old = |value: &&[u8]| TraceParent::parse(value).is_some_and(|parent| parent.span_id == old);
    let value = request.get_all_named(TRACE_PARENT.as_bytes()).next().filter(names_old).map(<[u8]>::to_vec);
    let Some(value) = value else { return };
    request.remove_named(TRACE_PARENT.as_bytes());
    request.add(TRACE_PARENT, &[&value[..36], &hex(new), &value[52..]]);
}

/// Joins the values of a request header with commas. Returns an empty vector if the result is longer than
/// [`HEADER_BYTES_MAX`].
fn header_list(request: &Head, name: &str) -> Vec<u8> {
    let headers = request.iter().filter(|header| header.name.eq_ignore_ascii_case(name.as_bytes()));
    let list = headers.map(|header| header.value).collect::<Vec<_>>().join(&b',');
    if list.len() <= HEADER_BYTES_MAX { list } else { Vec::new() }
}

/// A subscription to the request traces of all apps. Without a subscriber, no request is traced.
pub struct Traces {
    log: Arc<AccessLog>,
    batches: mpsc::Receiver<Arc<Batch>>,
}

impl Traces {
    /// Subscribes to the proxy's request traces, replacing any previous subscriber.
    pub(crate) fn new(log: &Arc<AccessLog>) -> Traces {
        // Each worker submits a batch per tick, however small, so this queue grows with their number like the writer's.
        let (sender, batches) = mpsc::channel(log.writer.max_capacity().max(QUEUED_BATCHES_MIN));
        *log.lock_trace_sender() = Some(sender);
        log.is_traced.store(true, Relaxed);
        Traces { log: Arc::clone(log), batches }
    }

    /// Returns the next batch of access log records that contains traced requests, or `None` if the proxy has shut down
    /// or another trace consumer has replaced this one. Cancel-safe.
    pub async fn next(&mut self) -> Option<Arc<Batch>> {
        self.batches.recv().await
    }

    /// Returns an already queued batch of access log records with traced requests, without waiting.
    pub fn take(&mut self) -> Option<Arc<Batch>> {
        self.batches.try_recv().ok()
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        let mut trace_sender = self.log.lock_trace_sender();
        // Another consumer may have replaced this one.
        self.batches.close();
        if trace_sender.as_ref().is_some_and(mpsc::Sender::is_closed) {
            *trace_sender = None;
            self.log.is_traced.store(false, Relaxed);
        }
    }
}

/// An HTTP request that was sampled for distributed tracing, with its access log record and span.
#[derive(Clone, Copy)]
pub struct Trace<'a> {
    /// The access log record of the request. Its path includes the query only if the app logs queries.
    pub record: Record<'a>,
    span: &'a Span,
}

/// One upstream attempt of a traced request.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub target: &'a Address,
    /// When selection of an upstream target started for this attempt. The selection may include a wait for capacity, or
    /// the backoff after a failure.
    pub choosing: SystemTime,
    pub chosen: SystemTime,
    /// When this attempt to forward a request upstream ended: when the response head arrived or the attempt failed. For
    /// an abandoned attempt, this is when the request ended.
    pub ended: SystemTime,
    /// The outcome of the upstream attempt: `served`, `error` (the target responded with 500 or 501), `failed` (it did
    /// not serve the request), or empty if the attempt was abandoned.
    pub result: &'static str,
}

/// What was sent and received in one upstream attempt of a traced request.
#[derive(Clone, Copy, Debug)]
pub struct AttemptDetails {
    /// The span id that the target received as the parent id in `traceparent`; `None` if the request was not sent.
    pub span_id: Option<SpanId>,
    /// The HTTP version of the upstream connection, `1.1` or `2`; `None` if the request was not sent.
    pub http_version: Option<&'static str>,
    /// The status code of the target's response; `None` if there was no response.
    pub status: Option<u16>,
}

impl Batch {
    /// Iterates over the traced requests in this batch of access log records.
    pub fn traces(&self) -> impl Iterator<Item = Trace<'_>> {
        self.all_records().filter_map(|record| Some(Trace { record, span: record.entry.span.as_deref()? }))
    }
}

impl<'a> Trace<'a> {
    pub fn id(&self) -> SpanId {
        self.span.id
    }

    /// The client's span id; `None` if the trace starts at this proxy.
    pub fn parent(&self) -> Option<SpanId> {
        self.span.parent
    }

    /// The `tracestate` header of the client's trace; empty if there is none.
    pub fn state(&self) -> &'a [u8] {
        &self.span.state
    }

    /// The request's `User-Agent` header; empty if there is none.
    pub fn user_agent(&self) -> &'a [u8] {
        &self.span.user_agent
    }

    pub fn began(&self) -> SystemTime {
        self.ended() - self.record.took()
    }

    pub fn ended(&self) -> SystemTime {
        self.record.system_time(self.record.entry.ended_at)
    }

    /// Returns the scheme with which the traced request is sent upstream: `http` or `https`.
    pub fn upstream_scheme(&self) -> &'static str {
        if self.span.is_upstream_tls { "https" } else { "http" }
    }

    /// Returns the request's query without its `?`; empty unless the lines of the app's access log have it.
    pub fn query(&self) -> &'a str {
        &self.span.query
    }

    /// Returns the traced request's path as it was sent upstream, after any rewrite. Of its query, it includes only the
    /// parameters that [`Trace::query`] has too.
    pub fn upstream_path(&self) -> &'a [u8] {
        &self.span.upstream_path
    }

    /// Returns the direct peer of the downstream connection: the client itself, or a proxy in front of this one.
    pub fn peer(&self) -> SocketAddr {
        self.span.peer
    }

    /// Returns the details of each upstream attempt of a traced request, in the order of [`Trace::attempts`].
    pub fn attempt_details(&self) -> impl Iterator<Item = AttemptDetails> + use<'a> {
        self.span.attempts.iter().map(|attempt| AttemptDetails {
            span_id: attempt.span_id,
            http_version: attempt.http_version,
            status: attempt.status,
        })
    }

    pub fn attempts(&self) -> impl Iterator<Item = Attempt<'a>> + use<'a> {
        let record = self.record;
        self.span.attempts.iter().map(move |attempt| {
            let (ended, result) = match attempt.ended {
                Some((ended, Outcome::Success)) => (Some(ended), "served"),
                Some((ended, Outcome::Error)) => (Some(ended), "error"),
                Some((ended, Outcome::Failed)) => (Some(ended), "failed"),
                None => (record.entry.ended_at, ""),
            };
            Attempt {
                target: &attempt.target,
                choosing: record.system_time(Some(attempt.selection_started_at)),
                chosen: record.system_time(Some(attempt.selected_at)),
                ended: record.system_time(ended),
                result,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_holds_five_seconds_of_batches_from_every_worker() {
        let ticks = usize::try_from(5_000 / flotilla_net::runtime::clock::TICK.as_millis()).unwrap();
        for workers in [1, 8, 64] {
            let traces = Traces::new(&Arc::new(AccessLog::new(workers).0));
            assert!(traces.batches.max_capacity() >= workers * ticks, "{workers} workers");
        }
    }

    #[test]
    fn only_a_well_formed_traceparent_is_accepted() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        let span_id = 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes();
        for (parent, is_sampled) in [
            (format!("00-{id}-00f067aa0ba902b7-01"), Some(true)),
            (format!("00-{id}-00f067aa0ba902b7-02"), Some(false)),
            (format!("cc-{id}-00f067aa0ba902b7-01-what-comes"), Some(true)),
            (format!("00-{id}-00f067aa0ba902b7-01-more"), None),
            (format!("ff-{id}-00f067aa0ba902b7-01"), None),
            (format!("00-{}-00f067aa0ba902b7-01", id.to_uppercase()), None),
            (format!("00-{id}-0000000000000000-01"), None),
            (format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32)), None),
            (format!("00-{id}"), None),
            (String::new(), None),
        ] {
            let expected =
                is_sampled.map(|is_sampled| TraceParent { trace_id: id.as_bytes(), span_id, is_sampled });
            assert_eq!(TraceParent::parse(parent.as_bytes()), expected, "{parent}");
        }
    }
}

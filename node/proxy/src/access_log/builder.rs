//! The worker side of the access log: builds a record while its request or session runs, and adds it to a batch.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    mem,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use flotilla_http::{
    head::{Head, KnownHeader},
    pool::{ObjectPool, Recycle, take_cleared},
};
use flotilla_rules::{
    model::{PoolSettings, Protocol},
    query,
};
use flotilla_spec::TlsVersion;
use tokio::time::Instant;

use super::{
    AccessLog, AttemptLog, Batch, Kind, LogSource, Reason, TextField, WriterMessage,
    record::{Entry, TEXT_FIELDS, split_header_values},
    template::TemplateValues,
    trace::{Span, TRACE_PARENT, TRACE_STATE, TraceParent},
};
use crate::worker_services::Services;

/// Text size in bytes at which a batch of access log records is submitted to the writer thread without waiting for the
/// next clock tick.
const BATCH_BYTES: usize = 32 * 1024;
/// Number of access log records at which a batch is submitted to the writer thread.
const BATCH_RECORDS: usize = 256;
/// Maximum length of a header value in an access log record, in bytes. Longer values are truncated.
const VALUE_BYTES_MAX: usize = 4 * 1024;
/// Maximum length of an `X-Request-Id` accepted from a client, in bytes.
const ID_BYTES_MAX: usize = 128;
const REQUEST_ID: &str = "X-Request-Id";

/// Collects the access log records of one worker thread into batches for the writer thread.
pub(crate) struct WorkerLog {
    shared: Arc<AccessLog>,
    batch: RefCell<Batch>,
    builder_pool: ObjectPool<RecordBuilder>,
}

/// The access log record of a request or session in progress. Nothing is logged if it is dropped without being
/// finished.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    log: Option<Rc<WorkerLog>>,
    source: Option<Arc<LogSource>>,
    start: Option<Instant>,
    entry: Entry,
    text: Vec<u8>,
    pub(crate) attempt_log: AttemptLog,
    /// Whether the request has been matched against the routes.
    pub(crate) is_routed: bool,
    /// Whether an auth provider has rejected the request.
    is_unauthorized: bool,
    /// The tracing span of the request; `None` if it is not traced.
    span: Option<Box<Span>>,
    /// What to do with the `X-Request-Id` header before the request is sent upstream.
    request_id_action: IdHeaderAction,
    /// What to do with the `traceparent` header before the request is sent upstream.
    traceparent_action: IdHeaderAction,
}

/// What to do with a header that identifies a request (`X-Request-Id` or `traceparent`).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum IdHeaderAction {
    /// Leave the request's `X-Request-Id` or `traceparent` header as the client sent it, and add none if it is missing.
    #[default]
    Keep,
    Generate,
    /// Replace the client's invalid `X-Request-Id` or `traceparent` header.
    Replace,
    /// Continue the trace in the client's `traceparent` header with a new span for this proxy.
    Continue,
}

impl WorkerLog {
    /// Whether an API client is currently streaming this app's access log.
    pub(crate) fn has_reader(&self, app: &Arc<str>) -> bool {
        self.shared.has_reader(app)
    }

    pub(crate) fn new(shared: &Arc<AccessLog>) -> WorkerLog {
        WorkerLog {
            shared: Arc::clone(shared),
            batch: RefCell::default(),
            builder_pool: ObjectPool::default(),
        }
    }

    /// Submits the access log records collected since the last flush to the writer thread.
    pub(crate) fn flush(&self) {
        let mut batch = self.batch.borrow_mut();
        if batch.len() > 0 || batch.lost > 0 {
            self.submit(&mut batch);
        }
    }

    /// Whether a consumer, such as the OTLP exporter, has subscribed to request traces.
    pub(crate) fn is_traced(&self) -> bool {
        self.shared.is_traced.load(Relaxed)
    }

    pub(crate) fn shrink(&self) {
        self.builder_pool.shrink();
    }

    fn submit(&self, batch: &mut Batch) {
        let next = Batch {
            entries: Vec::with_capacity(batch.len().min(BATCH_RECORDS)),
            text: Vec::with_capacity(batch.text.len()),
            ..Batch::default()
        };
        let full = mem::replace(batch, next);
        let records = full.lost + full.len() as u64;
        let traces = full.traces_lost + full.traces().count() as u64;
        if self.shared.writer.try_send(WriterMessage::Batch(full)).is_err() {
            (batch.lost, batch.traces_lost) = (records, traces);
        }
    }

    fn add(&self, source: &Arc<LogSource>, mut entry: Entry, text: &[u8]) {
        let mut batch = self.batch.borrow_mut();
        let existing = batch.sources.iter().rposition(|existing| Arc::ptr_eq(existing, source));
        let index = existing.unwrap_or_else(|| {
            batch.sources.push(Arc::clone(source));
            batch.sources.len() - 1
        });
        entry.source = u32::try_from(index).expect("a batch is limited to BATCH_RECORDS");
        let offset = |text: &[u8]| u32::try_from(text.len()).expect("a batch is far smaller than 4 GiB");
        let start = offset(&batch.text);
        batch.text.extend_from_slice(text);
        entry.text = start..offset(&batch.text);
        batch.entries.push(entry);
        if batch.text.len() >= BATCH_BYTES || batch.len() >= BATCH_RECORDS {
            self.submit(&mut batch);
        }
    }
}

impl Recycle for RecordBuilder {
    fn recycle(&mut self) {
        *self = RecordBuilder { text: take_cleared(&mut self.text), ..RecordBuilder::default() };
    }
}

impl RecordBuilder {
    /// Starts an access log record for the app and config generation that `source` identifies.
    pub(crate) fn new(
        services: &Services,
        log: &Rc<WorkerLog>,
        source: &Arc<LogSource>,
    ) -> Box<RecordBuilder> {
        let mut log_record = log.builder_pool.take();
        let sample = source.config.as_ref().map_or(0.0, |config| config.spec.sample);
        log_record.entry.is_for_readers = should_sample(sample, services);
        log_record.log = Some(Rc::clone(log));
        log_record.source = Some(Arc::clone(source));
        log_record
    }

    /// Marks this access log record as that of a TCP or UDP session.
    pub(crate) fn begin_session(&mut self, protocol: Protocol) {
        self.start = Some(Instant::now());
        (self.entry.kind, self.entry.protocol) =
            (Kind::Session, if protocol == Protocol::Udp { "UDP" } else { "TCP" });
    }

    /// Initializes this access log record for an HTTP request with the given protocol version. The request is traced if
    /// `span` is given.
    pub(crate) fn begin_request(&mut self, version: &'static str, span: Option<Box<Span>>) {
        self.entry.protocol = version;
        if let Some(span) = span {
            self.attempt_log.enable_tracing(span.id);
            self.span = Some(span);
        }
    }

    /// Sets the client's address and TLS version in the access log record. `port` is the port that the client connected
    /// to.
    pub(crate) fn set_client(&mut self, client: Option<IpAddr>, port: u16, tls: Option<TlsVersion>) {
        (self.entry.client, self.entry.port, self.entry.tls) = (client, port, tls);
    }

    /// Copies the logged fields of a request into the access log record. `host` is the host that the client requested.
    pub(crate) fn capture_request(&mut self, services: &Services, host: &str, request: &Head) {
        let source = self.source.clone().expect("the record has been started");
        let logs_query = source.config.as_ref().is_some_and(|config| config.spec.query);
        let path = if logs_query { request.path_and_query_bytes() } else { request.path_bytes() };
        let mut ids = request.get_all_named(REQUEST_ID.as_bytes());
        // Repeated ids are replaced like an invalid one: the target could use a different one than the log.
        let id = ids.next().map(|id| if ids.next().is_none() { id } else { &[] });
        let trace = request.get_all_named(TRACE_PARENT.as_bytes()).next();
        self.push_text(TextField::Method, request.method());
        self.push_text(TextField::Host, host.as_bytes());
        self.push_text(TextField::Path, path);
        if let Some(span) = self.span.as_mut().filter(|_| source.writes_query()) {
            request.query().clone_into(&mut span.query);
        }
        let has_log = source.config.is_some();
        match id.filter(|id| is_valid_request_id(id)) {
            Some(id) => self.push_text(TextField::RequestId, id),
            None if has_log => {
                self.request_id_action =
                    if id.is_some() { IdHeaderAction::Replace } else { IdHeaderAction::Generate };
                self.push_text(TextField::RequestId, &random_id(services));
            }
            None => {}
        }
        match trace.and_then(TraceParent::parse) {
            Some(parent) => {
                self.traceparent_action =
                    if self.span.is_some() { IdHeaderAction::Continue } else { IdHeaderAction::Keep };
                self.push_text(TextField::TraceId, parent.trace_id);
            }
            None if source.generates_trace_ids || self.span.is_some() => {
                self.traceparent_action =
                    if trace.is_some() { IdHeaderAction::Replace } else { IdHeaderAction::Generate };
                self.push_text(TextField::TraceId, &random_id(services));
            }
            None => {}
        }
        for name in &source.headers {
            let mut value = request.get_all_named(name.as_bytes()).next();
            if !logs_query && name == "referer" {
                value = value.and_then(|url| url.split(|byte| *byte == b'?').next());
            }
            self.push_header(value.filter(|_| !source.identity_headers.contains(name)).unwrap_or_default());
        }
    }

    #[inline]
    pub(crate) fn has_template(&self) -> bool {
        self.source.as_ref().is_some_and(|source| !source.template.is_empty())
    }

    #[cold]
    pub(crate) fn capture_for_template(
        &mut self,
        value_of: impl Fn(&flotilla_spec::template::Placeholder) -> Vec<u8>,
        connection: u64,
        connection_requests: u32,
    ) {
        let Some(source) = &self.source else { return };
        let values = TemplateValues { connection, connection_requests, ..TemplateValues::default() };
        self.entry.values.insert(Box::new(values)).capture_request(source, value_of);
        self.attempt_log.enable_timing();
    }

    pub(crate) fn capture_user(&mut self, name: Option<String>, claim: impl Fn(&str) -> Option<Vec<u8>>) {
        if let (Some(values), Some(source)) = (&mut self.entry.values, &self.source) {
            values.capture_user(source, name, claim);
        }
    }

    /// Stops tracing a request whose route is not logged. Its target must not get the id of a span that is never exported.
    pub(crate) fn set_routed(&mut self, is_logged: bool) {
        self.is_routed = true;
        if !is_logged {
            (self.span, self.attempt_log, self.traceparent_action) =
                (None, AttemptLog::default(), IdHeaderAction::Keep);
        }
    }

    /// Copies the logged headers that identify the user. The client's own must already have been removed.
    pub(crate) fn capture_identity(&mut self, request: &Head) {
        let Some(source) = self.source.as_ref().filter(|it| !it.identity_headers.is_empty()).cloned() else {
            return;
        };
        self.entry.values.iter_mut().for_each(|values| values.capture_identity(&source, request));
        let captured = self.text.split_off(self.entry.text_lengths.iter().copied().map(usize::from).sum());
        for (name, earlier) in source.headers.iter().zip(split_header_values(&captured)) {
            let value = request.get_all_named(name.as_bytes()).next();
            self.push_header(value.filter(|_| source.identity_headers.contains(name)).unwrap_or(earlier));
        }
    }

    fn push_header(&mut self, value: &[u8]) {
        let value = &value[..value.len().min(VALUE_BYTES_MAX)];
        let length = u16::try_from(value.len()).expect("the value was truncated");
        self.text.extend_from_slice(&length.to_le_bytes());
        self.text.extend_from_slice(value);
    }

    /// Records in a request's trace span the scheme and the path with which the request is sent to a target of the
    /// upstream pool `pool`.
    pub(crate) fn capture_upstream_request(&mut self, pool: &PoolSettings, request: &Head) {
        let Some(span) = &mut self.span else { return };
        // A parameter that a route or a filter has added may be a credential.
        let logged = BTreeSet::from_iter(query::pairs(&span.query));
        let mut path = request.path_bytes().to_vec();
        for (index, pair) in query::pairs(request.query()).filter(|pair| logged.contains(pair)).enumerate() {
            path.push(if index == 0 { b'?' } else { b'&' });
            path.extend_from_slice(pair.as_bytes());
        }
        path.truncate(VALUE_BYTES_MAX);
        span.upstream_path = path;
        span.is_upstream_tls = pool.tls.is_some();
    }

    /// Appends a text field to the access log record. Fields must be added in their declaration order.
    fn push_text(&mut self, text: TextField, value: &[u8]) {
        let value = &value[..value.len().min(usize::from(u16::MAX))];
        self.entry.text_lengths[text as usize] = u16::try_from(value.len()).expect("the value was truncated");
        self.text.extend_from_slice(value);
    }

    fn request_id_range(&self) -> std::ops::Range<usize> {
        let begin: usize =
            self.entry.text_lengths[..TextField::RequestId as usize].iter().copied().map(usize::from).sum();
        begin..begin + usize::from(self.entry.text_lengths[TextField::RequestId as usize])
    }

    /// Sets `X-Request-Id` and `traceparent` on a request, where needed, before it is sent upstream.
    pub(crate) fn add_id_headers(&self, services: &Services, request: &mut Head) {
        let std::ops::Range { start: begin, end: middle } = self.request_id_range();
        let end = middle + usize::from(self.entry.text_lengths[TextField::TraceId as usize]);
        if self.request_id_action == IdHeaderAction::Replace {
            request.remove_named(REQUEST_ID.as_bytes());
        }
        if self.request_id_action != IdHeaderAction::Keep {
            request.add_known(KnownHeader::Other, REQUEST_ID, &[&self.text[begin..middle]]);
        }
        match self.traceparent_action {
            IdHeaderAction::Keep => return,
            IdHeaderAction::Generate => {}
            IdHeaderAction::Replace | IdHeaderAction::Continue => {
                request.remove_named(TRACE_PARENT.as_bytes())
            }
        }
        // W3C Trace Context §3.2: version, trace id, parent id, and the sampled flag.
        let parent =
            self.span.as_ref().map_or_else(|| services.random().max(1).to_be_bytes(), |span| span.id);
        let is_sampled =
            self.span.is_some() || self.source.as_ref().is_none_or(|source| !source.samples_traces);
        let flags: &[u8] = if is_sampled { b"-01" } else { b"-00" };
        request.add(TRACE_PARENT, &[b"00-", &self.text[middle..end], b"-", &hex(parent), flags]);
        if self.traceparent_action == IdHeaderAction::Replace {
            // `tracestate` belongs to the discarded trace, so it is removed too (W3C Trace Context §3.3).
            request.remove_named(TRACE_STATE.as_bytes());
        }
    }

    pub(crate) fn set_cache_result(&mut self, result: crate::cache::CacheResult) {
        self.entry.cache = Some(result);
    }

    pub(crate) fn set_grpc_status(&mut self, status: u32) {
        self.entry.grpc_status = Some(status);
    }

    /// Records why the request or session ended.
    pub(crate) fn set_reason(&mut self, end_reason: Reason) {
        self.entry.reason = end_reason;
    }

    pub(crate) fn mark_unauthorized(&mut self) {
        self.is_unauthorized = true;
    }

    /// Sets the end reason in the access log record of a request that the proxy responds to itself, instead of
    /// forwarding an upstream response.
    pub(crate) fn set_local_reason(&mut self, end_reason: Reason) {
        let is_auth_rejection = self.is_unauthorized && end_reason == Reason::Answered;
        self.entry.reason = if is_auth_rejection { Reason::Unauthorized } else { end_reason };
    }

    /// Records the number of bytes received from and sent to the client.
    pub(crate) fn set_byte_counts(&mut self, received: u64, sent: u64) {
        (self.entry.received, self.entry.sent) = (received, sent);
    }

    /// Finishes the access log record of a request that started at `start` and lasted for `duration`.
    pub(crate) fn finish_request(
        mut self: Box<Self>,
        status: u16,
        route: Option<usize>,
        duration: Duration,
        first_byte: Option<Duration>,
        start: Instant,
    ) {
        let entry = &mut self.entry;
        (entry.status, entry.duration, entry.first_byte) = (status, duration, first_byte);
        entry.route = route.and_then(|route| u32::try_from(route).ok());
        entry.ended_at = Some((start + duration).into_std());
        self.commit();
    }

    /// Finishes the access log record of a TCP or UDP session, or of a request that became a tunnel.
    pub(crate) fn finish_session(mut self: Box<Self>, end_reason: Reason, received: u64, sent: u64) {
        let now = Instant::now();
        // For a tunnel, this overwrites the byte counts from before the upgrade.
        (self.entry.received, self.entry.sent) = (received, sent);
        self.entry.duration = self.start.map_or(Duration::ZERO, |start| now.saturating_duration_since(start));
        self.entry.ended_at = Some(now.into_std());
        self.entry.reason = match end_reason {
            Reason::NoTarget if self.attempt_log.tries() > 0 => Reason::Unreachable,
            end_reason => end_reason,
        };
        self.commit();
    }

    /// Converts the access log record of an HTTP request into that of a tunnel, such as a WebSocket. The record stays
    /// open until the tunnel closes.
    pub(crate) fn start_tunnel(
        &mut self,
        status: u16,
        route: Option<usize>,
        first_byte: Duration,
        start: Instant,
    ) {
        (self.entry.status, self.entry.first_byte, self.start) = (status, Some(first_byte), Some(start));
        self.entry.route = route.and_then(|route| u32::try_from(route).ok());
    }

    fn commit(mut self: Box<Self>) {
        let (Some(log), Some(source)) = (self.log.take(), self.source.take()) else { return };
        let mut entry = mem::take(&mut self.entry);
        entry.values.iter_mut().for_each(|values| values.upstream = self.attempt_log.times());
        let attempts;
        (entry.tries, entry.target, attempts) = self.attempt_log.take();
        entry.span = self.span.take().map(|mut span| {
            span.attempts = attempts;
            span
        });
        let is_error = entry.status >= 500 || entry.grpc_status.is_some_and(super::is_grpc_error);
        entry.is_for_readers |= source.config.is_some() && (is_error || entry.reason.is_failure());
        entry.is_for_sink = entry.is_for_readers && source.has_sink();
        entry.is_for_readers = entry.is_for_readers || log.shared.has_reader(&source.app);
        if entry.is_for_readers || entry.span.is_some() {
            log.add(&source, entry, &self.text);
        }
        log.builder_pool.put(self);
    }
}

/// Makes a random sampling decision that is true with probability `sample`.
pub(super) fn should_sample(sample: f64, services: &Services) -> bool {
    #[allow(clippy::cast_precision_loss, reason = "a sampling rate needs no more than 52 bits")]
    let random = || (services.random() >> 12) as f64 / (1_u64 << 52) as f64;
    sample >= 1.0 || sample > 0.0 && random() < sample
}

fn random_id(services: &Services) -> [u8; 32] {
    let mut id = [0; 32];
    for half in id.chunks_mut(16) {
        half.copy_from_slice(&hex(services.random().to_le_bytes()));
    }
    id
}

pub(super) fn hex(bytes: [u8; 8]) -> [u8; 16] {
    const ONES: u128 = u128::from_le_bytes([1; 16]);
    // Each step moves half of the bits apart, until each byte has one digit.
    let mut digits = u128::from(u64::from_be_bytes(bytes));
    for bits in [32, 16, 8, 4] {
        digits = (digits | digits << bits) & (u128::MAX / ((1 << bits) + 1));
    }
    let letters = (digits + 6 * ONES) >> 4 & ONES;
    (digits + u128::from(b'0') * ONES + u128::from(b'a' - b'0' - 10) * letters).to_be_bytes()
}

/// Whether a request id from a client is safe to write to logs and to send upstream.
fn is_valid_request_id(id: &[u8]) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
}

const _: () = assert!(TEXT_FIELDS == TextField::TraceId as usize + 1);

/// Returns the request's `X-Request-Id`, which is also the id in its access log record, or a new random id if the
/// request has no valid one.
pub(crate) fn request_id(services: &Services, request: &Head) -> Vec<u8> {
    let mut ids = request.get_all_named(REQUEST_ID.as_bytes());
    let id = ids.next().filter(|id| is_valid_request_id(id) && ids.next().is_none());
    id.map_or_else(|| random_id(services).to_vec(), <[u8]>::to_vec)
}

/// Sets `X-Request-Id` ahead of the other proxy headers, so that a subrequest has the same id as the target and the log.
pub(crate) fn fix_request_id(record: Option<&mut RecordBuilder>, services: &Services, request: &mut Head) {
    let logged = record.map(|record| {
        record.request_id_action = IdHeaderAction::Keep;
        record.text[record.request_id_range()].to_vec()
    });
    let id = logged.filter(|id| !id.is_empty()).unwrap_or_else(|| request_id(services, request));
    request.remove_named(REQUEST_ID.as_bytes());
    request.add(REQUEST_ID, &[&id]);
}

#[test]
fn every_digit_is_written_at_every_position() {
    for value in (0..16).map(|shift| 0x0123_4567_89ab_cdef_u64.rotate_left(4 * shift)).chain([0, u64::MAX]) {
        assert_eq!(hex(value.to_be_bytes()), format!("{value:016x}").as_bytes());
    }
}

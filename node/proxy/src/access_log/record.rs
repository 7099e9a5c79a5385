//! Access log records of requests and sessions, and the batches that hold them.

use std::{
    net::IpAddr,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use flotilla_net::{address::Address, close::CloseReason, runtime::clock::Timer};
use flotilla_rules::{
    error::ProxyError,
    model::{AppSettings, LogSettings, LogTo},
};
use flotilla_spec::{
    LogField, LogFormat, TlsVersion,
    template::{self, LogPart, Placeholder},
};

use super::{template::TemplateValues, trace::Span};

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident $word:literal,)*) => {
        /// Why a request or session ended, as reported in the access log. The logged values are a stable interface.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub enum Reason { $($(#[$doc])* $name,)* }

        impl Reason {
            /// All reasons why a request or session can end.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the string that represents this reason for ending a request or session in the `end` field of the
            /// access log.
            pub fn word(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

reasons! {
    /// The client received the whole response, or both sides closed the session.
    Done "done",
    /// The client disconnected before the request or session was complete.
    #[default]
    ClientGone "client_gone",
    /// The client took too long to send its request (408).
    ClientTimeout "client_timeout",
    /// The request or session ended because an idle timeout expired.
    Idle "idle",
    /// The target closed the connection in the middle of its response, or reset the session; or a file changed while it was sent.
    TargetBroke "target_broke",
    /// The target closed the connection without a response, or sent an invalid one (502).
    TargetFailed "target_failed",
    /// The target did not respond in time (504).
    TargetTimeout "target_timeout",
    /// The request failed because the target signalled that it accepts no more requests (503).
    TargetRefused "target_refused",
    /// Forwarding loop: a target leads back to the app (508).
    Circle "circle",
    /// The connection to every target that was tried failed (502).
    Unreachable "unreachable",
    /// The request failed because no connection to a target was established in time (504).
    ConnectTimeout "connect_timeout",
    /// The request or session failed because no upstream target was available (503).
    NoTarget "no_target",
    /// No route matches, and the app has no default targets (404).
    NoRoute "no_route",
    /// The proxy sent a redirect or a fixed response from the app's configuration, without contacting an upstream.
    Answered "answered",
    /// The request is malformed, or its head is too large (400, 431 and others).
    BadRequest "bad_request",
    /// The request body exceeds the limit (413).
    TooLarge "too_large",
    /// The request was rejected because its client address is not allowed (403).
    Denied "denied",
    /// Authentication or authorization rejected the request.
    Unauthorized "unauthorized",
    /// The credentials could not be checked in time (503).
    Unverified "unverified",
    /// The client exceeded the rate limit (429).
    RateLimited "rate_limited",
    /// The request or session was rejected because a concurrency limit was reached and the queue was full or the wait too long,
    /// or because the node had no memory or file descriptor left for the app (503).
    Busy "busy",
    /// A middleware layer of the program that embeds the proxy failed (500).
    LayerFailed "layer_failed",
    /// A WebAssembly filter failed (500), paused a request for too long (504), or ended a response that had begun.
    FilterFailed "filter_failed",
    /// The proxy aborted the request or session: a drain deadline passed, or its target failed a health check and the
    /// `close_sessions` setting is enabled.
    Cut "cut",
    /// The request was rejected because the client is banned (403), or a ban ended its request or session.
    Banned "banned",
    /// The request was rejected because the app is in maintenance mode (503).
    Maintenance "maintenance",
    /// The request was rejected because the app is paused and its queue of waiting requests was full (503).
    Paused "paused",
}

impl Reason {
    /// Returns the reason that the access log records for a request that ended with `error`.
    pub(crate) fn of_error(error: &ProxyError) -> Reason {
        match error {
            ProxyError::BadRequest(_) | ProxyError::MalformedBody => Reason::BadRequest,
            ProxyError::BodyTooLarge => Reason::TooLarge,
            ProxyError::NoRoute => Reason::NoRoute,
            ProxyError::NoTarget => Reason::NoTarget,
            ProxyError::ConcurrencyLimited | ProxyError::Overloaded => Reason::Busy,
            ProxyError::RateLimited(_) => Reason::RateLimited,
            ProxyError::AddressDenied => Reason::Denied,
            ProxyError::Banned => Reason::Banned,
            ProxyError::Maintenance(_) => Reason::Maintenance,
            ProxyError::Paused => Reason::Paused,
            ProxyError::Unreachable => Reason::Unreachable,
            ProxyError::ConnectTimeout => Reason::ConnectTimeout,
            ProxyError::UpstreamRefused => Reason::TargetRefused,
            ProxyError::LoopDetected => Reason::Circle,
            ProxyError::Upstream(_) => Reason::TargetFailed,
            ProxyError::ResponseTimeout => Reason::TargetTimeout,
            ProxyError::UploadTimeout => Reason::ClientTimeout,
            ProxyError::ClientDisconnected => Reason::ClientGone,
            ProxyError::Aborted => Reason::Cut,
            ProxyError::LayerFailed => Reason::LayerFailed,
            ProxyError::FilterFailed | ProxyError::FilterTimeout => Reason::FilterFailed,
            ProxyError::AuthUnavailable => Reason::Unverified,
            ProxyError::LocalResponse(_) | ProxyError::Closed(_) | ProxyError::Files(..) => Reason::Answered,
        }
    }

    /// Returns the close reason to write to the access log for a session: `Banned` if the session's `timer` records
    /// that a client ban aborted it, and otherwise `close_reason`.
    pub(crate) fn of_session(close_reason: CloseReason, timer: &Timer) -> Reason {
        if timer.is_banned() { Reason::Banned } else { close_reason.into() }
    }

    /// Whether the request or session failed because of this proxy or its targets. Such records are always written,
    /// regardless of sampling.
    pub(super) fn is_failure(self) -> bool {
        match self {
            Reason::Idle
            | Reason::TargetBroke
            | Reason::TargetFailed
            | Reason::TargetTimeout
            | Reason::TargetRefused
            | Reason::Circle
            | Reason::Unreachable
            | Reason::ConnectTimeout
            | Reason::NoTarget
            | Reason::Unverified
            | Reason::Busy
            | Reason::LayerFailed
            | Reason::FilterFailed
            | Reason::Paused
            | Reason::Cut => true,
            Reason::Done
            | Reason::ClientGone
            | Reason::ClientTimeout
            | Reason::NoRoute
            | Reason::Answered
            | Reason::BadRequest
            | Reason::TooLarge
            | Reason::Denied
            | Reason::Banned
            | Reason::Maintenance
            | Reason::Unauthorized
            | Reason::RateLimited => false,
        }
    }
}

impl From<CloseReason> for Reason {
    fn from(end: CloseReason) -> Reason {
        match end {
            CloseReason::Done => Reason::Done,
            CloseReason::ClientReset => Reason::ClientGone,
            CloseReason::Aborted => Reason::TargetBroke,
            CloseReason::Idle => Reason::Idle,
            CloseReason::Cut => Reason::Cut,
            CloseReason::NoTarget => Reason::NoTarget,
            CloseReason::Busy => Reason::Busy,
        }
    }
}

/// The type of an access log record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Request,
    Session,
    /// An access log record for an event concerning the app's upstream targets, rather than for a request.
    /// [`Record::path`] holds its description.
    Note,
}

/// The text fields of an access log record, in storage order. The logged header values are stored after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TextField {
    Method,
    Host,
    Path,
    RequestId,
    TraceId,
}

pub(super) const TEXT_FIELDS: usize = 5;

/// The app and config generation that access log records belong to, with its log settings. Each worker has its own
/// copy.
pub(crate) struct LogSource {
    pub(super) app: Arc<str>,
    pub(super) generation: u64,
    pub(super) version: Option<u64>,
    /// The access log settings; `None` if the app has no access log, and its requests are recorded only for live log
    /// streaming and tracing.
    pub(super) config: Option<LogSettings>,
    /// The lower-case names of the headers whose values are recorded in the access log.
    pub(super) headers: Vec<String>,
    /// Empty without `log.template`.
    pub(super) template: Vec<LogPart>,
    /// Those of `headers` and of the template that tell the target who the user is. They are logged as the proxy sets them.
    pub(super) identity_headers: Vec<String>,
    pub(super) generates_trace_ids: bool,
    /// Whether distributed tracing is configured for the app, in which case the proxy decides which requests are
    /// sampled.
    pub(super) samples_traces: bool,
    /// Names of the app's routes, in the order of its configuration file.
    pub(super) routes: Vec<Box<str>>,
}

impl LogSource {
    pub(crate) fn new<'a>(app: &AppSettings, routes: impl Iterator<Item = &'a str>) -> LogSource {
        let config = app.log.as_deref().cloned();
        let headers = match &config {
            Some(log) if log.spec.format == LogFormat::Combined => {
                ["referer", "user-agent"].map(str::to_owned).to_vec()
            }
            Some(config) => config.spec.headers.clone(),
            None => Vec::new(),
        };
        let is_identity =
            |name: &&String| app.summary.identity_headers.iter().any(|it| it.eq_ignore_ascii_case(name));
        let template =
            config.iter().flat_map(|log| &log.spec.template).flat_map(|text| template::parse_log(text));
        let template = Vec::from_iter(template);
        let (mut of_template, mut fields) =
            (Vec::new(), Vec::from_iter(config.iter().flat_map(|log| &log.spec.fields)));
        for part in &template {
            match part {
                LogPart::Request(Placeholder::Header(name)) => of_template.push(name),
                LogPart::Field(field) => fields.push(field),
                _ => {}
            }
        }
        LogSource {
            app: Arc::clone(&app.app),
            generation: app.generation,
            version: app.version,
            identity_headers: headers.iter().chain(of_template).filter(is_identity).cloned().collect(),
            headers,
            generates_trace_ids: fields.iter().any(|field| **field == LogField::TraceId),
            template,
            samples_traces: app.trace.is_some(),
            config,
            routes: routes.map(Into::into).collect(),
        }
    }

    /// Whether the lines of the access log have the query of a request.
    pub(super) fn writes_query(&self) -> bool {
        let Some(log) = self.config.as_ref().map(|config| &config.spec).filter(|log| log.query) else {
            return false;
        };
        let has_query =
            |part: &LogPart| matches!(part, LogPart::Request(Placeholder::Uri | Placeholder::Query));
        match log.format {
            _ if log.template.is_some() => self.template.iter().any(has_query),
            LogFormat::Common | LogFormat::Combined => true,
            LogFormat::Json | LogFormat::Logfmt => {
                log.fields.is_empty() || log.fields.contains(&LogField::Path)
            }
        }
    }

    pub(super) fn has_sink(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.to != LogTo::Nowhere)
    }
}

/// The fixed-size part of an access log record. Its text fields are stored in the text buffer of the record's batch.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// When the request or session ended.
    pub(super) ended_at: Option<Instant>,
    /// The app and config generation that this access log record belongs to, as an index into a table shared by all
    /// records of the same batch.
    pub(super) source: u32,
    pub(super) client: Option<IpAddr>,
    pub(super) port: u16,
    pub(super) status: u16,
    pub(super) grpc_status: Option<u32>,
    pub(super) protocol: &'static str,
    pub(super) received: u64,
    pub(super) sent: u64,
    pub(super) duration: Duration,
    pub(super) first_byte: Option<Duration>,
    pub(super) target: Option<Address>,
    pub(super) tries: u32,
    pub(super) tls: Option<TlsVersion>,
    pub(super) route: Option<u32>,
    pub(super) reason: Reason,
    pub(super) cache: Option<crate::cache::CacheResult>,
    /// Whether the access log record is written to the app's log sink, and not only published to clients that stream
    /// the log.
    pub(super) is_for_sink: bool,
    /// Whether the access log record is published to clients that stream the log, and not only exported as a trace.
    pub(super) is_for_readers: bool,
    /// The span of the request; `None` if it is not traced.
    pub(super) span: Option<Box<Span>>,
    /// `None` for a session, and without `log.template`.
    pub(super) values: Option<Box<TemplateValues>>,
    /// Length of each text field of the access log record, in bytes.
    pub(super) text_lengths: [u16; TEXT_FIELDS],
    /// The byte range of this access log record's text fields, within the buffer that holds the text of all records in
    /// its batch.
    pub(super) text: Range<u32>,
}

/// A batch of access log records from one worker, in the order in which their requests or sessions ended.
#[derive(Default)]
pub struct Batch {
    /// Proxy-wide sequence number of the first access log record in the batch, starting at 1. Lost records also consume
    /// sequence numbers.
    pub(super) first_sequence: u64,
    /// Number of access log records that were lost before this batch.
    pub(super) lost: u64,
    /// Number of access log records of traced requests that were lost before this batch of records.
    pub(super) traces_lost: u64,
    pub(super) sources: Vec<Arc<LogSource>>,
    pub(super) entries: Vec<Entry>,
    pub(super) text: Vec<u8>,
    /// The same instant on the monotonic clock and the wall clock, for converting record timestamps; `None` until the
    /// access log writer receives the batch.
    pub(super) clock_reference: Option<(Instant, SystemTime)>,
}

impl Batch {
    pub(super) fn note(app: &Arc<str>, text: &str) -> Batch {
        let source = LogSource {
            app: Arc::clone(app),
            generation: 0,
            version: None,
            config: None,
            headers: Vec::new(),
            identity_headers: Vec::new(),
            template: Vec::new(),
            generates_trace_ids: false,
            samples_traces: false,
            routes: Vec::new(),
        };
        let length = u16::try_from(text.len()).unwrap_or(0);
        let ended_at = Some(tokio::time::Instant::now().into_std());
        let mut entry = Entry {
            kind: Kind::Note,
            ended_at,
            reason: Reason::Done,
            is_for_readers: true,
            ..Entry::default()
        };
        entry.text_lengths[TextField::Path as usize] = length;
        entry.text = 0..length.into();
        let text = text.as_bytes()[..usize::from(length)].to_vec();
        Batch { sources: vec![Arc::new(source)], entries: vec![entry], text, ..Batch::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the memory that this batch of access log records uses, in bytes.
    pub(super) fn size(&self) -> usize {
        let spans = self.entries.iter().filter_map(|entry| entry.span.as_ref()).map(|span| span.size());
        let entries = self.entries.capacity() * size_of::<Entry>();
        let values =
            self.entries.iter().filter_map(|entry| entry.values.as_ref()).map(|values| values.size());
        self.text.capacity() + entries + size_of::<Batch>() + spans.chain(values).sum::<usize>()
    }

    pub fn records(&self) -> impl Iterator<Item = Record<'_>> {
        self.all_records().filter(|record| record.entry.is_for_readers)
    }

    pub(super) fn all_records(&self) -> impl Iterator<Item = Record<'_>> {
        self.entries.iter().map(|entry| Record { batch: self, entry })
    }
}

/// The access log record of one request, one TCP or UDP session, or one event concerning an app's upstream targets.
#[derive(Clone, Copy)]
pub struct Record<'a> {
    batch: &'a Batch,
    pub(super) entry: &'a Entry,
}

impl<'a> Record<'a> {
    pub(super) fn source(&self) -> &'a Arc<LogSource> {
        &self.batch.sources[self.entry.source as usize]
    }

    pub fn kind(&self) -> Kind {
        self.entry.kind
    }

    /// When the request or session ended, in microseconds since the Unix epoch.
    pub fn time_micros(&self) -> u64 {
        micros(self.system_time(self.entry.ended_at).duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// Converts a monotonic timestamp of an access log record to wall-clock time. For `None`, returns the time at which
    /// the log writer received the record's batch.
    pub(super) fn system_time(&self, at: Option<Instant>) -> SystemTime {
        let Some((reference, wall_clock)) = self.batch.clock_reference else { return UNIX_EPOCH };
        let ago = at.map_or(Duration::ZERO, |at| reference.saturating_duration_since(at));
        wall_clock.checked_sub(ago).unwrap_or(UNIX_EPOCH)
    }

    pub fn app(&self) -> &'a str {
        &self.source().app
    }

    /// Version number (generation) of the app configuration that served the logged request or session.
    pub fn generation(&self) -> u64 {
        self.source().generation
    }

    /// The version of the app that served the logged request or session; `None` if the app has no versions.
    pub fn version(&self) -> Option<u64> {
        self.source().version
    }

    /// Port that the client connected to.
    pub fn port(&self) -> u16 {
        self.entry.port
    }

    pub fn client(&self) -> Option<IpAddr> {
        self.entry.client
    }

    pub fn method(&self) -> &'a [u8] {
        self.text(TextField::Method)
    }

    /// The host that the client requested, as recorded in the access log.
    pub fn host(&self) -> &'a [u8] {
        self.text(TextField::Host)
    }

    /// Path of the logged request, with its query string if the app's access log includes queries.
    pub fn path(&self) -> &'a [u8] {
        self.text(TextField::Path)
    }

    pub fn request_id(&self) -> &'a [u8] {
        self.text(TextField::RequestId)
    }

    pub fn trace_id(&self) -> &'a [u8] {
        self.text(TextField::TraceId)
    }

    /// The protocol of the logged request or session, such as `HTTP/1.1` or `TCP`.
    pub fn protocol(&self) -> &'static str {
        self.entry.protocol
    }

    /// HTTP status code of the logged response; 0 for a TCP or UDP session.
    pub fn status(&self) -> u16 {
        self.entry.status
    }

    /// The `grpc-status` of the target's response.
    pub fn grpc_status(&self) -> Option<u32> {
        self.entry.grpc_status
    }

    /// Returns the number of bytes received from the client during the logged request or session.
    pub fn received(&self) -> u64 {
        self.entry.received
    }

    /// Returns the number of bytes that the logged request or session sent to the client.
    pub fn sent(&self) -> u64 {
        self.entry.sent
    }

    pub fn took(&self) -> Duration {
        self.entry.duration
    }

    /// Time from the start of the request until its response headers (time to first byte); `None` if there was no
    /// response.
    pub fn first_byte(&self) -> Option<Duration> {
        self.entry.first_byte
    }

    /// Address of the last target that was tried.
    pub fn target(&self) -> Option<&'a Address> {
        self.entry.target.as_ref()
    }

    /// Number of attempts to forward the logged request or session to an upstream endpoint.
    pub fn tries(&self) -> u32 {
        self.entry.tries
    }

    /// TLS version between the client and this proxy: `1.2`, `1.3`, or empty.
    pub fn tls(&self) -> &'static str {
        match self.entry.tls {
            None => "",
            Some(TlsVersion::V12) => "1.2",
            Some(TlsVersion::V13) => "1.3",
        }
    }

    /// Name of the route that matched the request; empty if none did.
    pub fn route(&self) -> &'a str {
        let route = self.entry.route.and_then(|route| self.source().routes.get(route as usize));
        route.map_or("", |name| name)
    }

    /// How the cache handled the request, such as `hit`; empty if it did not.
    pub fn cache(&self) -> &'static str {
        self.entry.cache.map_or("", crate::cache::CacheResult::name)
    }

    pub fn reason(&self) -> Reason {
        self.entry.reason
    }

    /// Returns the request headers that the app's access log includes, with their values. The value of a missing header
    /// is empty.
    pub fn headers(&self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let names = if self.entry.kind == Kind::Request { self.source().headers.as_slice() } else { &[] };
        names.iter().map(String::as_str).zip(split_header_values(self.header_values()))
    }

    fn text(&self, text: TextField) -> &'a [u8] {
        let lengths = &self.entry.text_lengths;
        let before: usize = lengths[..text as usize].iter().copied().map(usize::from).sum();
        &self.record_text()[before..][..usize::from(lengths[text as usize])]
    }

    /// Returns the header values in this access log record, each prefixed with its length. Empty if the request could
    /// not be parsed.
    fn header_values(&self) -> &'a [u8] {
        &self.record_text()[self.entry.text_lengths.iter().copied().map(usize::from).sum::<usize>()..]
    }

    /// Returns the text fields of this access log record as one slice. A batch of records, which may belong to
    /// different apps, stores all their text in one buffer. That buffer is read only through this method.
    fn record_text(&self) -> &'a [u8] {
        &self.batch.text[self.entry.text.start as usize..self.entry.text.end as usize]
    }
}

/// Splits values that are each prefixed with their length. Empty ones follow without end.
pub(super) fn split_header_values(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::repeat_with(move || {
        let Some((length, text)) = rest.split_first_chunk() else { return &[][..] };
        let (value, tail) = text.split_at(usize::from(u16::from_le_bytes(*length)).min(text.len()));
        rest = tail;
        value
    })
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

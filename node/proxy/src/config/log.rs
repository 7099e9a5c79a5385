//! Settings of the access log of an app.

use std::{path::PathBuf, sync::Arc};

pub use flotilla_spec::LogFormat;

/// The access log of an app: a line for each HTTP request, and one at the end of each TCP session.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    pub format: LogFormat,
    pub to: LogTo,
    /// Fields of JSON and logfmt lines, in this order; empty = all that have a value. If [`LogField::TraceId`] is
    /// listed, a request without trace context starts a new trace.
    pub fields: Vec<LogField>,
    /// Request headers to include in JSON and logfmt lines, in lower case.
    pub headers: Vec<String>,
    /// Fraction of requests and sessions that are logged, from 0 to 1. Failures are always logged.
    pub sample: f64,
    /// Whether request paths in the access log include the query string.
    pub query: bool,
    /// Name of this proxy node in access log lines; empty = none.
    pub node: Arc<str>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Json,
            to: LogTo::Stdout,
            fields: Vec::new(),
            headers: Vec::new(),
            sample: 1.0,
            query: true,
            node: "".into(),
        }
    }
}

/// Destination of the lines of an access log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogTo {
    /// The access log is not written to any destination. Its most recent lines can be read with
    /// [`crate::proxy::Proxy::watch_log`].
    Nowhere,
    Stdout,
    /// A file that lines are appended to. It is reopened when it has been rotated or removed.
    File(PathBuf),
    /// Access log lines are sent to the systemd journal.
    Journal,
    /// A syslog server (RFC 5424) over UDP: `host:port`.
    SyslogUdp(String),
    /// A syslog server over TCP, with octet-counting framing (RFC 6587 §3.4.1): `host:port`.
    SyslogTcp(String),
    /// A local syslog daemon on a Unix datagram socket, such as `/dev/log`.
    SyslogUnix(PathBuf),
}

macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident $word:literal,)*) => {
        /// A field of an access log line in JSON or logfmt format.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum LogField { $($(#[$doc])* $name,)* }

        impl LogField {
            /// All access log fields, in their default order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the field's name as it appears in access log lines.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

fields! {
    /// When the request or session ended, in UTC.
    Time "time",
    /// Access log field: the name of the app that handled the request or session.
    App "app",
    /// Generation of the app that served the request or session.
    Generation "generation",
    /// Access log field: the name of the proxy node that handled the request or session.
    Node "node",
    /// Port that the client connected to.
    Port "port",
    /// Address of the client, as a trusted proxy reported it if there is one.
    Client "client",
    /// Request method.
    Method "method",
    /// Host of the request.
    Host "host",
    /// Access log field: the request path as the client sent it, with the query unless query logging is turned off.
    Path "path",
    /// HTTP version of the client, such as `HTTP/1.1`; `TCP` or `UDP` for a session.
    Protocol "protocol",
    /// Response status.
    Status "status",
    /// Access log field: the number of bytes received from the client, in the request body or over the whole TCP or UDP
    /// session.
    Received "received",
    /// Access log field: the number of bytes sent to the client, in the response body or over the whole TCP or UDP
    /// session.
    Sent "sent",
    /// Access log field: the duration of the request or session in milliseconds, measured from the request head or the
    /// start of the session.
    Duration "duration_ms",
    /// Milliseconds from the request head to the response head.
    FirstByte "first_byte_ms",
    /// Address of the last target that was tried.
    Target "target",
    /// Number of upstream attempts.
    Tries "tries",
    /// TLS version of the client connection.
    Tls "tls",
    /// Name of the route that matched.
    Route "route",
    /// Access log field: the client's `X-Request-Id`, or a generated one. The upstream target receives the same value.
    RequestId "request_id",
    /// Trace id of the `traceparent` header (W3C Trace Context).
    TraceId "trace_id",
    /// Why the request or session ended.
    End "end",
}

//! The fields of an access log line. The manual lists them with the comments that they have here.

macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident $word:literal,)*) => {
        /// A field of a JSON or logfmt access log line.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum LogField { $($(#[$doc])* $name,)* }

        impl LogField {
            /// All fields, in their default order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];
            /// The names of all fields.
            pub const WORDS: [&'static str; Self::ALL.len()] = [$($word,)*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

fields! {
    /// When the request or session ended, in UTC.
    Time "time",
    /// The name of the app.
    App "app",
    /// The config generation of the app that served the request or session.
    Generation "generation",
    /// The name of the node that served the request or session.
    Node "node",
    /// Port that the client connected to.
    Port "port",
    /// The client's address, as reported by a trusted proxy if there is one.
    Client "client",
    /// The HTTP request method.
    Method "method",
    /// The host of the request.
    Host "host",
    /// The request path as the client sent it, including the query string unless query logging is
    /// turned off.
    Path "path",
    /// HTTP version of the client, such as `HTTP/1.1`; `TCP` or `UDP` for a session.
    Protocol "protocol",
    /// The HTTP status code of the response.
    Status "status",
    /// Number of bytes received from the client: the request body for HTTP, or all data of a TCP or UDP session.
    Received "received",
    /// The number of bytes sent to the client: the response body for HTTP, or all data of a TCP
    /// or UDP session.
    Sent "sent",
    /// The duration in milliseconds, from the request head or the start of the session until the
    /// request or session ended.
    Duration "duration_ms",
    /// The time from receiving the request head until the response head is available (time to first byte), in
    /// milliseconds.
    FirstByte "first_byte_ms",
    /// The address of the last upstream target that was tried.
    Target "target",
    /// The number of attempts to reach an upstream target.
    Tries "tries",
    /// TLS version of the client connection.
    Tls "tls",
    /// The name of the route that matched the request.
    Route "route",
    /// The `X-Request-Id` that the client sent, or a newly generated one. The upstream target receives the same value.
    RequestId "request_id",
    /// The trace id from the `traceparent` header (W3C Trace Context).
    TraceId "trace_id",
    /// Why the request or session ended.
    End "end",
    /// How the cache handled the request: `hit`, `stale`, `collapsed`, `revalidated`, `miss` or `bypass`.
    Cache "cache",
    /// The version of the app that served the request or session, as in `flotilla app history`.
    Version "version",
}

impl LogField {
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|field| field.name() == name)
    }
}

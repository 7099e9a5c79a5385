//! The limits of an HTTP/2 connection.

/// Limits for one HTTP/2 connection from a client (RFC 9113 §6.5.2, §10.5). They are per process rather than per app,
/// because SETTINGS are exchanged before the first request identifies the app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Limits {
    /// Maximum number of concurrent streams on one HTTP/2 connection.
    pub streams: u32,
    /// Initial flow-control window of one request's body, in bytes: how much the client may send before the proxy reads
    /// it. Windows grow with the bandwidth-delay product, all together by at most an eighth of the process's memory
    /// budget.
    pub stream_window_bytes: u32,
    /// Initial HTTP/2 connection flow-control window, in bytes, shared by all request bodies. Data that has been
    /// received and buffered no longer uses up this window; its size is bounded instead by the per-stream window and
    /// the limit on concurrent streams.
    pub connection_window_bytes: u32,
    /// Maximum size of a request's header list, in bytes as RFC 9113 §6.5.2 counts them, including CONTINUATION frames.
    pub header_list_bytes: u32,
    /// Size of the header compression table (HPACK), in bytes.
    pub header_table_bytes: u32,
    /// Maximum number of HTTP/2 streams that the client may reset within ten seconds; one more closes the connection.
    /// The limit grows by one for each request whose response has started, or that was cancelled too late to be a rapid
    /// reset.
    pub resets: u32,
    /// Maximum number of PING frames within ten seconds; one more closes the connection. PINGs that accompany data are
    /// not counted, because clients use them to estimate bandwidth.
    pub pings: u32,
    /// Maximum number of SETTINGS frames within ten seconds; one more closes the connection.
    pub settings: u32,
}

impl Default for Http2Limits {
    fn default() -> Self {
        Self {
            streams: 100,
            stream_window_bytes: 64 << 10,
            connection_window_bytes: 1 << 20,
            header_list_bytes: 64 << 10,
            header_table_bytes: 4 << 10,
            resets: 100,
            pings: 100,
            settings: 100,
        }
    }
}

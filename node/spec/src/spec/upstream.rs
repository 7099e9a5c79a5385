//! App spec settings for connections to upstream targets.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Certificate,
    table::{OFF, Table, days, secs},
};

/// Settings for upstream connections to an app's targets.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(pool = PoolUpstream)]
pub struct UpstreamOptions {
    /// Idle connections to keep, per address and worker.
    #[setting(default = 64, range = 0..=65_535, on = Http, pool)]
    pub max_idle: u32,
    /// Connections to open in advance, per address and worker.
    #[setting(range = 0..=1_000, on = Http, pool)]
    pub warm: u32,
    /// How long an idle connection is kept.
    #[setting(default = secs(30), range = OFF..=days(30), on = Http, pool)]
    pub idle_timeout: Duration,
    /// TCP keepalive probes.
    #[setting(table, on = HttpOrTcp, pool)]
    pub tcp_keepalive: TcpKeepalive,
    /// Start connections with a PROXY protocol header.
    #[setting(on = All, pool, or = r#""v1", "v2""#)]
    pub send_proxy: SendProxy,
    /// HTTP version; auto is negotiated by ALPN with TLS, and otherwise HTTP/2 only for gRPC.
    #[setting(on = Http, pool, or = r#""http1", "http2""#)]
    pub protocol: UpstreamProtocol,
    /// TLS to targets; off without this table.
    #[setting(table, on = All, pool)]
    pub tls: Option<UpstreamTls>,
    /// `Host` header of requests; target = the address of the target.
    #[setting(on = Http, pool, or = r#""target", "shop.internal:8080""#)]
    pub host: UpstreamHost,
    /// `true`: a response with `X-Accel-Redirect` is replaced by that file of an internal route.
    #[setting(on = Http, pool)]
    pub accel_redirect: bool,
}

/// The `Host` header of requests to targets, written as `"client"`, `"target"` or a host with an optional port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum UpstreamHost {
    /// The `Host` header that the client sent is passed on to the upstream target.
    #[default]
    Client,
    /// The `Host` header is the address of the target that receives the request, as written in the spec.
    Target,
    Literal(String),
}

impl From<String> for UpstreamHost {
    fn from(text: String) -> Self {
        match text.as_str() {
            "client" => Self::Client,
            "target" => Self::Target,
            _ => Self::Literal(text),
        }
    }
}

impl From<UpstreamHost> for String {
    fn from(host: UpstreamHost) -> Self {
        match host {
            UpstreamHost::Client => "client".to_owned(),
            UpstreamHost::Target => "target".to_owned(),
            UpstreamHost::Literal(text) => text,
        }
    }
}

/// Version of HTTP for requests to targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamProtocol {
    /// The upstream HTTP version is chosen automatically. With TLS it is negotiated by ALPN; without TLS it is HTTP/2
    /// for gRPC and HTTP/1.1 for everything else. Protocol upgrades (WebSockets) always use HTTP/1.1.
    #[default]
    Auto,
    Http1,
    #[serde(alias = "h2")]
    Http2,
}

/// TLS for connections to targets.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct UpstreamTls {
    /// `false`: turns TLS off and keeps the table.
    #[setting(default = true)]
    pub enabled: bool,
    /// Name to send in SNI and to verify; default: the host of the target.
    #[setting(example = r#""shop.internal""#)]
    pub server_name: Option<String>,
    /// Trusted CA: a file on the node, or a name in its certificate directory; default: the system's CAs.
    #[setting(example = r#""internal""#)]
    pub ca: Option<String>,
    /// Client certificate for targets that request one (mTLS).
    #[setting(example = r#""gateway""#)]
    pub certificate: Option<Certificate>,
    /// `true`: present a client certificate that the internal CA issues for the app.
    pub internal: bool,
    /// `true`: skip certificate verification, which allows man-in-the-middle attacks.
    pub insecure_accept_any_certificate: bool,
}

/// The PROXY protocol header that passes the client address at the start of each connection to a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SendProxy {
    #[default]
    Off,
    V1,
    V2,
}

/// Settings for TCP keepalive probes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Table)]
pub struct TcpKeepalive {
    /// Idle time before the first TCP keepalive probe.
    ///
    /// Linux accepts up to 32,767 seconds, and up to 127 probes (tcp(7)).
    #[setting(default = secs(10), range = secs(1)..=secs(9 * 3600))]
    pub idle: Duration,
    /// Time between two probes.
    #[setting(default = secs(75), range = secs(1)..=secs(9 * 3600), shown_default = r#""75s""#)]
    pub interval: Duration,
    /// Unanswered probes after which the connection is closed.
    #[setting(default = 9, range = 1..=127)]
    pub count: u32,
}

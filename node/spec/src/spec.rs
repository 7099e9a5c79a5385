//! The types of an app spec. Every field here has an effect. Unimplemented fields are left out, so a spec that uses one
//! is rejected instead of silently ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    AppName,
    table::{Table, texts},
};

mod access;
mod acme;
mod cache;
mod check;
mod cors;
mod domains;
mod error_page;
mod files;
mod filter;
mod limits;
mod listen;
mod log;
mod log_field;
mod metrics;
mod oidc;
mod overrides;
mod placement;
mod port;
mod resilience;
mod rollout;
mod route;
mod targets;
mod trace;
mod upstream;

pub use access::*;
pub use acme::*;
pub use cache::*;
pub use check::*;
pub use cors::*;
pub use domains::*;
pub use error_page::*;
pub use files::*;
pub use filter::*;
pub use limits::*;
pub use listen::*;
pub use log::*;
pub use log_field::*;
pub use metrics::*;
pub use oidc::*;
pub use overrides::*;
pub use placement::*;
pub use port::*;
pub use resilience::*;
pub use rollout::*;
pub use route::*;
pub use targets::*;
pub use trace::*;
pub use upstream::*;

/// The label whose value names the `flotilla sync` that manages an app.
pub const SYNC_LABEL: &str = "synced-from";

/// The spec of one app. The capitalised field aliases accept the JSON config keys of fproxy, a TCP proxy whose
/// configuration can be imported.
#[derive(Clone, Debug, PartialEq, Table)]
pub struct AppSpec {
    /// 1 to 63 characters: a-z, 0-9 and `-`.
    #[setting(alias = "Name", no_default, on = All, example = r#""web""#)]
    pub name: AppName,
    /// Free text, shown with the app.
    #[setting(on = All)]
    pub description: String,
    /// For your own use; flotilla ignores them.
    #[setting(on = All, example = r#"team = "shop""#)]
    pub labels: BTreeMap<String, String>,
    /// Ports that the app listens on; at least one.
    #[setting(alias = "Ports", table, on = All, required)]
    #[setting(
        note = r#"Shorter: listen = [9000, "http:8080", "https:443", "http:127.0.0.1:8081", "udp:53"]"#
    )]
    pub listen: Vec<Listen>,
    /// Default for all listeners that set no hosts; by SNI on a TCP port.
    ///
    /// Only in spec files: parsing moves it into `listen`.
    #[setting(on = All, example = r#"["shop.example.com"]"#)]
    pub hosts: Vec<String>,
    /// For all TLS listeners, which can override single fields.
    ///
    /// Only in spec files: parsing moves it into `listen`.
    #[setting(table, on = All, same_as = "app.listen.tls")]
    pub tls: Option<Tls>,
    /// Default for all plain HTTP listeners.
    ///
    /// Only in spec files: parsing moves it into `listen`.
    #[setting(on = All, or = "true, 443")]
    pub redirect_https: RedirectHttps,
    /// Customers' own host names, which `flotilla domain add` gives to the app; off without this table.
    #[setting(table, on = All)]
    pub domains: Option<CustomerDomains>,
    /// For all requests to targets, before a route's own changes.
    #[setting(table, on = Http, same_as = "route.request_headers")]
    pub request_headers: HeaderEdits,
    /// Headers of all responses from targets; set and add also apply to respond routes.
    #[setting(table, on = Http)]
    pub response_headers: ResponseHeaders,
    /// Headers of the responses from targets that have a certain status or content type; every match applies.
    #[setting(table, on = Http)]
    pub response_rule: Vec<ResponseRule>,
    /// Targets of the default pool; at least one unless every route names a pool.
    #[setting(alias = "Targets", table, on = All, required)]
    #[setting(
        note = r#"Shorter: targets = ["10.0.0.11:3000", "srv:_http._tcp.shop.internal", "docker:app=web"]"#
    )]
    pub targets: Vec<Target>,
    /// Additional named pools of targets, for routes.
    #[setting(table)]
    pub pool: BTreeMap<String, Pool>,
    /// How the host names of targets are resolved.
    #[setting(table, on = All)]
    pub resolve: Resolve,
    /// How requests and sessions are load-balanced across the targets of a pool.
    #[setting(table, note = r#"Shorter: balance = "p2c""#)]
    pub balance: Balance,
    /// Health check of each target.
    #[setting(table, on = All, note = r#"Shorter: check = "/healthz", or "tcp", "udp", "grpc", "none""#)]
    pub check: Check,
    /// End-to-end requests through the app on each node, as a client would send them.
    #[setting(table, on = All)]
    pub probe: Vec<Probe>,
    /// Outlier detection: eject targets that fail requests and sessions, also with check = "none".
    #[setting(table, on = All)]
    pub outlier: Outlier,
    /// Circuit breaker; off without this table.
    #[setting(table, on = All)]
    pub breaker: Option<Breaker>,
    /// Retries of HTTP requests; never after part of the response was sent to the client.
    #[setting(table, on = Http)]
    pub retry: Retry,
    /// 0s = off.
    #[setting(table)]
    pub timeouts: Timeouts,
    /// 0 = no limit.
    #[setting(table)]
    pub limits: Limits,
    /// Connections to targets.
    #[setting(table)]
    pub upstream: UpstreamOptions,
    /// The first matching route handles the request.
    ///
    /// If all ports are TCP, routes match TLS server names.
    #[setting(table, on = All)]
    pub route: Vec<Route>,
    /// `true`: paths are matched and forwarded as sent, without normalisation.
    #[setting(on = Http)]
    pub raw_paths: bool,
    /// `true`: an HTTP/1 client that closes its sending side cancels its request.
    #[setting(on = Http)]
    pub cancel_on_half_close: bool,
    /// Also applies to respond and redirect; deny takes precedence; no allow = all clients.
    #[setting(table, on = All)]
    pub access: Access,
    /// Cross-origin requests; the proxy responds to preflight requests; off without this table.
    #[setting(table, on = Http)]
    pub cors: Option<Cors>,
    /// HTTP cache in each node's memory; off without this table.
    #[setting(table, on = Http)]
    pub cache: Option<Cache>,
    /// Response compression; off without this table.
    #[setting(table, on = Http)]
    pub compression: Option<Compression>,
    /// Replaces the proxy's built-in error responses; never for gRPC.
    #[setting(table, on = Http)]
    pub error_page: Vec<ErrorPage>,
    /// WebAssembly filters that process requests, in this order.
    #[setting(table, on = All)]
    pub filter: Vec<Filter>,
    /// Access log; off without this table.
    #[setting(table)]
    pub log: Option<Log>,
    /// Export request spans to the OTLP collector in each node's settings; off without this table.
    #[setting(table, on = Http)]
    pub trace: Option<Trace>,
    /// Per-app metrics.
    #[setting(table, on = All)]
    pub metrics: Metrics,
    /// Middleware layers of the embedding program, outermost first.
    #[setting(on = Http, example = r#"["audit"]"#)]
    pub layers: Vec<String>,
    /// Which nodes run the app.
    #[setting(table, on = All)]
    pub placement: Placement,
    /// How a new generation of the app is rolled out.
    #[setting(table, on = All)]
    pub rollout: Rollout,
}

/// Compression of responses, for clients that accept it. Only complete responses of the listed types that
/// have no other content coding are compressed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Compression {
    /// gzip's level, from 1 = fast to 9 = small; other codings use one that takes as long.
    #[setting(default = 1, range = 1..=9)]
    pub level: u32,
    /// Content codings; the first one wins among those that a client prefers equally.
    #[setting(default = vec![ContentCoding::Zstd, ContentCoding::Gzip, ContentCoding::Brotli])]
    pub codings: Vec<ContentCoding>,
    /// Smaller responses are not compressed.
    #[setting(default = 1 << 10)]
    pub min_size: u64,
    /// Media types to compress; `text/*` is a whole family.
    #[setting(default = texts(["text/*", "application/json", "application/javascript", "application/xml", "image/svg+xml"]))]
    pub types: Vec<String>,
}

/// A content coding for compressing responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContentCoding {
    Zstd,
    #[serde(rename = "br")]
    Brotli,
    Gzip,
}

impl ContentCoding {
    /// All HTTP content codings, in the default order of preference: for the same CPU time, zstd compresses text better
    /// than gzip, and gzip better than Brotli.
    pub const ALL: [Self; 3] = [Self::Zstd, Self::Gzip, Self::Brotli];

    /// Returns the name of the compression algorithm as it appears in the `Content-Encoding` header.
    pub fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Brotli => "br",
            Self::Gzip => "gzip",
        }
    }
}

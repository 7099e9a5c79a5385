//! The types of an app spec. Every field here has an effect. Unimplemented fields are left out, so a spec that uses one
//! is rejected instead of silently ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{AppName, units};

mod access;
mod acme;
mod cache;
mod check;
mod cors;
mod error_page;
mod filter;
mod limits;
mod listen;
mod log;
mod metrics;
mod oidc;
mod overrides;
mod placement;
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
pub use error_page::*;
pub use filter::*;
pub use limits::*;
pub use listen::*;
pub use log::*;
pub use metrics::*;
pub use oidc::*;
pub use overrides::*;
pub use placement::*;
pub use resilience::*;
pub use rollout::*;
pub use route::*;
pub use targets::*;
pub use trace::*;
pub use upstream::*;

/// The spec of one app. The capitalised field aliases accept the JSON config keys of fproxy, a TCP proxy whose
/// configuration can be imported.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppSpec {
    /// Name of the app: a DNS label, unique in the fleet.
    #[serde(alias = "Name")]
    pub name: AppName,
    /// Free-form description of the app.
    #[serde(default)]
    pub description: String,
    /// Free-form labels for the user; they have no effect on traffic.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Ports that the app listens on; at least one.
    #[serde(default, alias = "Ports")]
    pub listen: Vec<Listen>,
    /// Default host names for all HTTP and TLS listeners that do not set their own, or for the TCP listeners of an app
    /// that has neither. Only in spec files: parsing moves
    /// them into `listen`.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Default TLS settings for all of the app's TLS listeners that do not set their own. Only in spec files: parsing
    /// moves them into the listeners.
    #[serde(default)]
    pub tls: Option<Tls>,
    /// Targets of the default pool; at least one unless every route names a pool.
    #[serde(default, alias = "Targets")]
    pub targets: Vec<Target>,
    /// Additional named pools of targets, which routes can refer to.
    #[serde(default)]
    pub pool: BTreeMap<String, Pool>,
    /// How the host names of targets are resolved.
    #[serde(default)]
    pub resolve: Resolve,
    /// How requests and sessions are load-balanced across the targets of a pool.
    #[serde(default)]
    pub balance: Balance,
    /// Health check of each target.
    #[serde(default)]
    pub check: Check,
    /// User-defined readiness and liveness probes, which are sent through the app itself.
    #[serde(default)]
    pub probe: Vec<Probe>,
    /// Outlier detection: when targets are ejected because of failed requests and sessions.
    #[serde(default)]
    pub outlier: Outlier,
    /// Circuit breaker for targets; `None` = off.
    #[serde(default)]
    pub breaker: Option<Breaker>,
    /// Retry policy for HTTP requests.
    #[serde(default)]
    pub retry: Retry,
    #[serde(default)]
    pub timeouts: Timeouts,
    #[serde(default)]
    pub limits: Limits,
    /// Settings for upstream connections to the app's targets.
    #[serde(default)]
    pub upstream: UpstreamOptions,
    /// The app's routes, which match HTTP requests or, if all its ports are TCP, TLS server names (SNI). The first
    /// match wins.
    #[serde(default)]
    pub route: Vec<Route>,
    /// Whether paths are matched, rewritten and forwarded exactly as the client sent them, without normalisation.
    #[serde(default)]
    pub raw_paths: bool,
    /// Whether an HTTP/1 client cancels its request by closing its sending side. A full close looks the same.
    #[serde(default)]
    pub cancel_on_half_close: bool,
    /// Default HTTPS redirect for all of the app's plain HTTP listeners that do not set their own. Only in spec files:
    /// parsing moves it into the listeners.
    #[serde(default)]
    pub redirect_https: RedirectHttps,
    /// Header changes that apply to all requests to targets. A route's own changes are applied after these.
    #[serde(default)]
    pub request_headers: HeaderEdits,
    /// Header changes that apply to all responses.
    #[serde(default)]
    pub response_headers: ResponseHeaders,
    /// Access control for the app, by client address and request credentials.
    #[serde(default)]
    pub access: Access,
    /// CORS policy; `None` = off, and the targets' own CORS headers pass unchanged.
    #[serde(default)]
    pub cors: Option<Cors>,
    /// The HTTP cache; `None` = off.
    #[serde(default)]
    pub cache: Option<Cache>,
    /// Compression of responses; `None` = off.
    #[serde(default)]
    pub compression: Option<Compression>,
    /// Custom error pages that replace the proxy's default error bodies for this app.
    #[serde(default)]
    pub error_page: Vec<ErrorPage>,
    /// WebAssembly filters that requests and responses pass through, in order, before the app's middleware layers.
    #[serde(default)]
    pub filter: Vec<Filter>,
    /// The app's access log settings; `None` = off.
    #[serde(default)]
    pub log: Option<Log>,
    /// Request tracing; `None` = off.
    #[serde(default)]
    pub trace: Option<Trace>,
    #[serde(default)]
    pub metrics: Metrics,
    /// Names of middleware layers that requests and responses pass through, outermost first. The program that embeds
    /// the proxy registers them.
    #[serde(default)]
    pub layers: Vec<String>,
    /// Which nodes run the app.
    #[serde(default)]
    pub placement: Placement,
    /// How a new generation of the app is rolled out.
    #[serde(default)]
    pub rollout: Rollout,
}

/// Compression of responses, for clients that accept it. Only complete responses of the listed types that
/// have no other content coding are compressed.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compression {
    /// gzip compression level, from 1 (fastest) to 9 (smallest output). Other content codings use the level that takes
    /// about the same time.
    pub level: u32,
    /// Content codings, in order of preference. The order breaks ties between codings that a client accepts with equal
    /// weight.
    pub codings: Vec<ContentCoding>,
    /// Smallest response to compress, in bytes.
    #[serde(deserialize_with = "units::size")]
    pub min_size: u64,
    /// Media types to compress, such as `text/html`, or `text/*` for a whole family.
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

impl Default for Compression {
    fn default() -> Self {
        let types =
            ["text/*", "application/json", "application/javascript", "application/xml", "image/svg+xml"];
        Self {
            level: 1,
            codings: vec![ContentCoding::Zstd, ContentCoding::Gzip, ContentCoding::Brotli],
            min_size: 1 << 10,
            types: types.map(str::to_owned).to_vec(),
        }
    }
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

//! The types of an app spec. Every field here has an effect. A field that nothing acts on yet is not here, so a spec
//! that uses it is refused and not silently ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{AppName, units};

mod access;
mod acme;
mod check;
mod error_page;
mod filter;
mod limits;
mod listen;
mod log;
mod metrics;
mod placement;
mod resilience;
mod rollout;
mod route;
mod targets;
mod trace;
mod upstream;

pub use access::*;
pub use acme::*;
pub use check::*;
pub use error_page::*;
pub use filter::*;
pub use limits::*;
pub use listen::*;
pub use log::*;
pub use metrics::*;
pub use placement::*;
pub use resilience::*;
pub use rollout::*;
pub use route::*;
pub use targets::*;
pub use trace::*;
pub use upstream::*;

/// The spec of one app. The capitalised aliases are the keys of fproxy's own JSON.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppSpec {
    /// Name of the app: a DNS label, unique in the fleet.
    #[serde(alias = "Name")]
    pub name: AppName,
    /// Free text for people.
    #[serde(default)]
    pub description: String,
    /// Free labels for people; nothing acts on them.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Ports that the app listens on; at least one.
    #[serde(default, alias = "Ports")]
    pub listen: Vec<Listen>,
    /// Host names that the app serves on all ports of HTTP or TLS that name none. Only files have them: a parsed spec has
    /// them in `listen`.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// TLS of all ports that end TLS and say no more. Only files have it, like `hosts`.
    #[serde(default)]
    pub tls: Option<Tls>,
    /// Targets of the default pool; at least one unless every route names a pool.
    #[serde(default, alias = "Targets")]
    pub targets: Vec<Target>,
    /// Further pools of targets by name, for routes.
    #[serde(default)]
    pub pool: BTreeMap<String, Pool>,
    /// How the host names of targets are resolved.
    #[serde(default)]
    pub resolve: Resolve,
    /// How requests and sessions are spread over the targets of a pool.
    #[serde(default)]
    pub balance: Balance,
    /// Health check of each target.
    #[serde(default)]
    pub check: Check,
    /// Test requests of the user, sent through the app itself.
    #[serde(default)]
    pub probe: Vec<Probe>,
    /// When targets are ejected because requests and sessions fail there.
    #[serde(default)]
    pub outlier: Outlier,
    /// Circuit breaker for targets; `None` = off.
    #[serde(default)]
    pub breaker: Option<Breaker>,
    /// When HTTP requests are tried again.
    #[serde(default)]
    pub retry: Retry,
    #[serde(default)]
    pub timeouts: Timeouts,
    #[serde(default)]
    pub limits: Limits,
    /// Connections to targets.
    #[serde(default)]
    pub upstream: UpstreamOptions,
    /// Routes for HTTP requests, or for server names if all ports are TCP. The first one that matches counts.
    #[serde(default)]
    pub route: Vec<Route>,
    /// Whether paths are matched, rewritten and forwarded exactly as the client sent them, without normalisation.
    #[serde(default)]
    pub raw_paths: bool,
    /// Redirect to https of all ports of plain HTTP that say no more. Only files have it, like `hosts`.
    #[serde(default)]
    pub redirect_https: RedirectHttps,
    /// Header fields of all responses.
    #[serde(default)]
    pub response_headers: ResponseHeaders,
    /// Rules for who may use the app.
    #[serde(default)]
    pub access: Access,
    /// Compression of responses; `None` = off.
    #[serde(default)]
    pub compression: Option<Compression>,
    /// Pages that clients get with errors.
    #[serde(default)]
    pub error_page: Vec<ErrorPage>,
    /// Filters that requests and responses pass through, in order, before the layers.
    #[serde(default)]
    pub filter: Vec<Filter>,
    /// Access log; `None` = off.
    #[serde(default)]
    pub log: Option<Log>,
    /// Traces of requests; `None` = off.
    #[serde(default)]
    pub trace: Option<Trace>,
    #[serde(default)]
    pub metrics: Metrics,
    /// Names of layers that requests and responses pass through, the outermost first. The program that embeds the proxy
    /// registers them.
    #[serde(default)]
    pub layers: Vec<String>,
    /// Choice of the nodes that carry the app.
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
    /// Compression level of gzip, from 1 (fast) to 9 (small). The others have the level that takes about as long.
    pub level: u32,
    /// Codings to compress with. Of those that a client likes alike, it gets the first one.
    pub codings: Vec<ContentCoding>,
    /// Smallest response to compress, in bytes.
    #[serde(deserialize_with = "units::size")]
    pub min_size: u64,
    /// Media types to compress, such as `text/html`, or `text/*` for a whole family.
    pub types: Vec<String>,
}

/// A way to compress responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

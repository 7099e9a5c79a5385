//! What the proxy compiles: the tables of an app spec, and what only a node knows about them. Performs no I/O.
//!
//! The types here hold the spec's own, so a new setting reaches the code that acts on it without a copy. A value that
//! had to be resolved, such as a file name or a merged list, is *moved* out of the spec's table into a field beside it,
//! and only that field is read. Code that fills in these types itself writes host and header names in lower case.

mod access;
mod app;
mod app_headers;
mod cache_scope;
mod dependency;
mod digest;
mod filter;
mod node;
mod pool;
mod port;
mod proxy;
mod route;
mod route_parts;
mod sticky;
mod summary;

pub use access::{AccessFiles, AccessSettings, OidcClient, OidcSettings};
pub use app::{App, FilterSettings, LogSettings, LogTo};
pub use cache_scope::CacheScope;
pub use dependency::{AuthProtocol, AuthService, Dependency, KeyServer};
pub use filter::FilterModule;
pub use flotilla_net::protocol::{Protocol, ProxyVersion, TransportProtocol};
pub use node::NodeSettings;
pub use pool::{PoolSettings, UpstreamTlsSettings};
pub use port::{CertificateSource, PortSettings, TlsSettings};
pub use proxy::{Http2Limits, NamesPolicy, ProxyConfig};
pub(crate) use route::edits;
pub use route::{Action, FileSource, FilesSettings, RouteSettings};
pub use route_parts::{EditConfig, FieldMatch, PathMatch, RedirectConfig, RespondConfig, SplitConfig};
pub use sticky::{StickyCookieConfig, StickyKey};
pub use summary::AppSettings;

/// The name of the pool for requests that match no route.
pub const DEFAULT_POOL: &str = "default";

/// The default of `limits.max_requests_per_connection`.
///
/// With this value, only HTTP/1 connections are limited, because some HTTP/2 and HTTP/3 clients fail requests after a
/// GOAWAY. This also holds if a spec sets the same value explicitly, because a stored spec does not record whether a
/// value is the default.
pub const HTTP1_REQUESTS_PER_CONNECTION: u32 = 10_000;

/// Converts a size to `usize`. One that does not fit is as good as unlimited.
#[inline]
pub fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;

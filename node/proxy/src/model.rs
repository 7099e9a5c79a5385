//! What the proxy compiles: the tables of an app spec, and what only a node knows about them. Performs no I/O.
//!
//! The types here hold the spec's own, so a new setting reaches the code that acts on it without a copy. A value that
//! had to be resolved, such as a file name or a merged list, is *moved* out of the spec's table into a field beside it.

mod access;
mod app;
mod app_headers;
mod cache_scope;
mod digest;
pub(crate) mod from_config;
mod node;
mod pool;
mod port;
mod route;
mod summary;

pub use access::AUTH_POOL_PREFIX;
pub(crate) use access::{AccessFiles, AccessSettings, OidcClient, OidcSettings};
pub use app::App;
pub(crate) use app::{AppSettings, FilterSettings, LogSettings};
pub(crate) use cache_scope::CacheScope;
pub use node::NodeSettings;
pub(crate) use pool::{PoolSettings, UpstreamTlsSettings};
pub(crate) use port::{PortSettings, TlsSettings};
pub(crate) use route::{Action, FileSource, FilesSettings, RouteSettings, edits};

/// The name of the pool for requests that match no route.
pub(crate) const DEFAULT_POOL: &str = "default";

/// Converts a size to `usize`. One that does not fit is as good as unlimited.
pub(crate) fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;

//! Selects the cached responses that a purge applies to.

use flotilla_http::head::Head;

use super::key::host_of;

/// A request to remove an app's cached responses: those that match any of its URLs, prefixes or tags, or all of them if
/// it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purge {
    pub urls: Vec<UrlPattern>,
    pub prefixes: Vec<UrlPattern>,
    /// The cache tags to purge. They are matched against the `Cache-Tag` and `Surrogate-Key` headers of cached
    /// responses.
    pub tags: Vec<String>,
    /// Whether this is a soft purge, which marks the matching cached responses stale instead of removing them, so that
    /// they can still be revalidated or served stale.
    pub is_soft: bool,
}

/// A URL or URL prefix to purge from the cache, in the form that clients request. The scheme and port are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlPattern {
    /// The host that a URL to purge from the cache must have, in lower case; `None` = any host.
    pub(crate) host: Option<String>,
    /// The path of the URL to purge from the cache, including its query.
    pub(crate) path: String,
}

impl UrlPattern {
    /// Parses a URL for a cache purge: either `https://HOST/PATH?QUERY` (or `http://`), or only a path, which matches
    /// on all hosts. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<UrlPattern> {
        let text =
            text.split('#').next().filter(|text| !text.contains(|c: char| c.is_control() || c == ' '))?;
        if text.starts_with('/') {
            return Some(UrlPattern { host: None, path: text.to_owned() });
        }
        let (scheme, rest) = text.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let is_http = ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
        (is_http && !authority.is_empty() && flotilla_http::head::is_host(authority.as_bytes())).then(|| {
            UrlPattern {
                host: Some(host_of(authority).to_ascii_lowercase()),
                path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
            }
        })
    }

    /// Splits the URL pattern of a cache purge into its path and its query. The query includes the leading `?`, or is
    /// empty.
    pub(crate) fn path_and_query(&self) -> [&str; 2] {
        self.path.split_at(self.path.find('?').unwrap_or(self.path.len())).into()
    }

    fn has_host(&self, host: &[u8]) -> bool {
        self.host.as_ref().is_none_or(|own| own.as_bytes() == host)
    }
}

impl Purge {
    /// Whether this cache purge matches the URL with the given host and path, so that all responses for the URL are
    /// removed regardless of their tags.
    pub(super) fn matches_url(&self, (host, path): (&[u8], &[u8])) -> bool {
        self.urls.is_empty() && self.prefixes.is_empty() && self.tags.is_empty()
            || self.urls.iter().any(|url| url.has_host(host) && path == url.path.as_bytes())
            || self
                .prefixes
                .iter()
                .any(|prefix| prefix.has_host(host) && path.starts_with(prefix.path.as_bytes()))
    }

    /// Whether the cache purge lists only complete URLs, whose cache keys can be looked up without a scan.
    pub(super) fn has_only_keys(&self) -> bool {
        let has_only_urls = !self.urls.is_empty() && self.prefixes.is_empty() && self.tags.is_empty();
        has_only_urls && self.urls.iter().all(|url| url.host.is_some())
    }
}

/// Whether a response has one of `tags` in its `Cache-Tag` or `Surrogate-Key` header.
pub(super) fn has_tag(response: &Head, tags: &[String]) -> bool {
    let lines = response.get_all_named(b"cache-tag").chain(response.get_all_named(b"surrogate-key"));
    let mut own = lines.flat_map(|line| line.split(|byte| b", \t".contains(byte)));
    !tags.is_empty() && own.any(|own| tags.iter().any(|tag| tag.as_bytes() == own))
}

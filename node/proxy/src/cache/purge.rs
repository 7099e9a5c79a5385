//! Selects the cached responses that a purge applies to.

use flotilla_http::head::Head;

use super::key::host_of;

/// A request to remove an app's cached responses: those that match any of its URLs, prefixes or tags, or all of them if
/// it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purge {
    pub urls: Vec<UrlPattern>,
    pub prefixes: Vec<UrlPattern>,
    /// Values in the `Cache-Tag` or `Surrogate-Key` header of responses.
    pub tags: Vec<String>,
    /// Whether the responses are only marked stale, so that they can still be revalidated or served stale.
    pub is_soft: bool,
}

/// A URL, or the start of one, as clients request it. Its scheme and port do not matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlPattern {
    /// The host, in lower case; `None` = any.
    pub(crate) host: Option<String>,
    /// The path with the query.
    pub(crate) path: String,
}

impl UrlPattern {
    /// Parses `https://HOST/PATH?QUERY`, or only a path for all hosts. Returns `None` for anything else.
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

    /// Splits the pattern's path from its query, which starts with `?` unless it is empty.
    pub(crate) fn path_and_query(&self) -> [&str; 2] {
        self.path.split_at(self.path.find('?').unwrap_or(self.path.len())).into()
    }

    fn has_host(&self, host: &[u8]) -> bool {
        self.host.as_ref().is_none_or(|own| own.as_bytes() == host)
    }
}

impl Purge {
    /// Whether the purge applies to all responses for a URL, whatever their tags.
    pub(super) fn matches_url(&self, (host, path): (&[u8], &[u8])) -> bool {
        self.urls.is_empty() && self.prefixes.is_empty() && self.tags.is_empty()
            || self.urls.iter().any(|url| url.has_host(host) && path == url.path.as_bytes())
            || self
                .prefixes
                .iter()
                .any(|prefix| prefix.has_host(host) && path.starts_with(prefix.path.as_bytes()))
    }

    /// Whether the purge names only complete URLs, whose keys can be looked up without a scan.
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

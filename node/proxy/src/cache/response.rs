//! A cached response: its head, its body, and the data that determines whether it may be served.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use flotilla_http::head::{Head, HeaderField, KnownHeader};
use flotilla_rules::header_list::{self, add_vary, varies_on};

use super::{
    CachePolicy,
    backoff::Backoff,
    complete_body::CompleteBody,
    conditional::opaque,
    fill::Fill,
    freshness::{Credentials, Freshness},
    memory::Reservation,
    vary::Vary,
};

/// Estimated memory overhead of one cached response, in bytes: everything besides its head and body, namely its
/// structures in this module and in the cache partition, and the allocator's overhead.
const OVERHEAD_BYTES: usize = 768;
/// The response headers that are never cached: those specific to one client or one proxy (RFC 9111 §3.1), and `Age`,
/// which is computed for each response.
const UNSTORED_HEADERS: [&[u8]; 4] =
    [b"set-cookie", b"age", b"proxy-authenticate", b"proxy-authentication-info"];
/// The headers that describe the body of a cached response, and that a 304 response therefore does not update (RFC 9111
/// §3.2).
const FIXED_HEADERS: [&[u8]; 4] = [b"content-length", b"content-encoding", b"content-range", b"etag"];

/// A response in the HTTP cache, which may be served to requests other than the one that fetched it.
pub(crate) struct CachedResponse {
    /// The cached response's head, without hop-by-hop headers. It has a `Content-Length` if the body's length is known.
    pub(crate) head: Head,
    pub(crate) body: Body,
    pub(crate) metadata: Metadata,
    /// When a soft purge marked the cached response stale instead of removing it; `u64::MAX` = never.
    expired_at: AtomicU64,
    backoff: Mutex<Backoff>,
    /// The cache memory reserved for this response, excluding its body; `None` until the response is stored in the
    /// cache.
    pub(super) memory: Option<Reservation>,
}

#[derive(Clone)]
pub(crate) enum Body {
    Complete(CompleteBody),
    /// The body of the cached response is still being received from the upstream target.
    Streaming(Arc<Fill>),
}

/// The metadata that determines which requests a cached response may be served to, and for how long. Times are on the
/// clock of [`super::AppCache::millis_at`].
#[derive(Clone)]
pub(crate) struct Metadata {
    /// The cache policy under which the response was stored. The policy is dropped when its config generation is
    /// retired.
    pub(super) policy: Weak<CachePolicy>,
    pub(super) selector: Arc<[u8]>,
    pub(crate) vary: Vary,
    pub(crate) freshness: Freshness,
    /// The credentials of the request that fetched the response.
    pub(crate) credentials: Credentials,
    pub(crate) requested_at: u64,
    pub(super) received_at: u64,
}

impl Metadata {
    /// Whether two cached responses for one URL compete for the same requests, so that only the newer one may be kept.
    /// The older one would otherwise be served again once the newer one is removed.
    pub(super) fn competes_with(&self, other: &Metadata) -> bool {
        let has_same_clients = self.freshness.credentials_max == other.freshness.credentials_max;
        self.selector == other.selector
            && (self.vary == other.vary || has_same_clients && self.vary.overlaps(&other.vary))
    }
}

impl CachedResponse {
    /// Creates a cached response. `head` must have no hop-by-hop headers.
    pub(super) fn new(head: &Head, body: Body, metadata: Metadata) -> CachedResponse {
        let mut stored = head.clone();
        stored.retain(|header| !is_one_of(&header, &UNSTORED_HEADERS));
        if let (Body::Complete(body), false) = (&body, stored.status() == 204) {
            stored.set_content_length(body.length());
        }
        CachedResponse {
            head: compact(&stored),
            body,
            metadata,
            expired_at: AtomicU64::new(u64::MAX),
            backoff: Mutex::default(),
            memory: None,
        }
    }

    /// Whether this cached response may be served for `request`. `selector` is the request's secondary cache key, which
    /// covers its route, pool and forwarded URL.
    ///
    /// A request with credentials may be entitled to a different response than an anonymous one. It therefore matches
    /// only responses that would also be cacheable for a request with such credentials.
    pub(crate) fn is_for(&self, selector: &[u8], request: &Head, credentials: Credentials) -> bool {
        let Metadata { selector: own, vary, freshness, .. } = &self.metadata;
        **own == *selector && credentials <= freshness.credentials_max && vary.matches(request)
    }

    /// Returns the response's age in milliseconds (RFC 9111 §4.2.3).
    pub(crate) fn age(&self, now: u64) -> u64 {
        self.metadata.freshness.initial_age + now.saturating_sub(self.metadata.received_at)
    }

    /// Returns for how many milliseconds the response has been stale; `None` while it is fresh.
    pub(crate) fn staleness(&self, now: u64) -> Option<u64> {
        let expired_at = Some(self.expired_at.load(Relaxed)).filter(|at| *at != u64::MAX);
        let by_age = self.age(now).checked_sub(self.metadata.freshness.lifetime);
        by_age.max(expired_at.map(|at| now.saturating_sub(at)))
    }

    /// The background refreshes of this response. A successful one replaces the response.
    pub(crate) fn backoff(&self) -> MutexGuard<'_, Backoff> {
        self.backoff.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn expire(&self, now: u64) {
        self.expired_at.fetch_min(now, Relaxed);
    }

    /// The length of the cached response's body in bytes, if it is known.
    pub(crate) fn length(&self) -> Option<u64> {
        match &self.body {
            Body::Complete(body) => Some(body.length()),
            Body::Streaming(_) => self.head.framing().content_length,
        }
    }

    /// Makes a request conditional on this response's validators (RFC 9111 §4.3.1). Returns false if it has none.
    pub(crate) fn add_validators(&self, request: &mut Head) -> bool {
        // A 304 stands for a 200, and must not confirm an error page that has the same body.
        self.validator()
            .filter(|_| self.head.status() == 200)
            .inspect(|(_, condition, value)| request.add(condition, &[value]))
            .is_some()
    }

    /// Returns the name, the condition and the value of the one validator in use. Given both, a server that evaluates
    /// only the date would confirm a response whose entity tag has changed.
    fn validator(&self) -> Option<(&[u8], &str, &[u8])> {
        [(&b"etag"[..], "If-None-Match"), (b"last-modified", "If-Modified-Since")]
            .into_iter()
            .find_map(|(name, condition)| Some((name, condition, self.head.get_all_named(name).next()?)))
    }

    /// Whether the upstream response `newer` has another value for the validator of this cached response. The weak
    /// prefix `W/` is ignored: a server that compresses responses often adds it to the full response, but not to a 304.
    pub(crate) fn has_other_validator(&self, newer: &Head) -> bool {
        let Some((name, _, own)) = self.validator() else { return false };
        newer.get_all_named(name).next().is_some_and(|other| opaque(own) != opaque(other))
    }

    /// Whether the body of the upstream response `newer` can be sent to a client that has received this head.
    pub(crate) fn describes_body_of(&self, newer: &Head) -> bool {
        let [own, other] = [&self.head, newer].map(|head| head.get_all_named(b"content-encoding"));
        self.head.status() == newer.status()
            && self.length().is_none_or(|length| newer.framing().content_length == Some(length))
            // Generated pages state the current time as `Last-Modified`.
            && !(self.head.get_all_named(b"etag").next().is_some() && self.has_other_validator(newer))
            && own.eq(other)
    }

    /// Returns the cached response's head, updated with the headers of the 304 response that revalidated it (RFC 9111
    /// §4.3.4).
    ///
    /// `Vary` is only extended. Some servers send a shorter one with a 304, but the stored body still depends on the
    /// original headers, and could otherwise be served to other users.
    pub(crate) fn updated_head(&self, not_modified: &Head) -> Head {
        let updates = || {
            not_modified
                .iter()
                .filter(|header| !is_one_of(header, &FIXED_HEADERS) && !is_one_of(header, &[b"vary"]))
        };
        let mut head = self.head.clone();
        head.retain(|header| updates().all(|update| !update.name.eq_ignore_ascii_case(header.name)));
        updates().for_each(|header| head.add(&String::from_utf8_lossy(header.name), &[header.value]));
        for name in header_list::list(not_modified, b"vary").filter(|name| !varies_on(&self.head, name)) {
            add_vary(&mut head, name);
        }
        head
    }

    /// Estimates the memory that this cached response uses, including its body, in bytes.
    pub(super) fn total_memory(&self) -> u64 {
        let body = match &self.body {
            Body::Complete(body) => body.memory(),
            Body::Streaming(_) => self.length().unwrap_or(0),
        };
        self.overhead() + body
    }

    /// Estimates the memory that this cached response uses, excluding its body, in bytes.
    pub(super) fn overhead(&self) -> u64 {
        (OVERHEAD_BYTES
            + self.head.allocated_bytes()
            + self.metadata.selector.len()
            + self.metadata.vary.size()) as u64
    }
}

fn is_one_of(header: &HeaderField<'_>, names: &[&[u8]]) -> bool {
    names.iter().any(|name| header.name.eq_ignore_ascii_case(name))
}

/// Returns a compact copy of a response head for caching: without the leftover bytes of removed headers, and without
/// the message framing of the connection that it arrived on.
fn compact(head: &Head) -> Head {
    let (mut text, mut compact) = (Vec::new(), Head::default());
    head.write_status_line(&mut text);
    head.write_headers(&mut text);
    text.extend_from_slice(b"\r\n");
    if matches!(compact.parse_response(&text, usize::MAX), Ok(Some(_))) {
        return compact;
    }
    // HTTP/2 allows more headers than the HTTP/1 parser.
    compact = Head::default();
    compact.set_status(head.status());
    for header in head.iter().filter(|header| header.kind != KnownHeader::ContentLength) {
        compact.add(&String::from_utf8_lossy(header.name), &[header.value]);
    }
    head.framing().content_length.into_iter().for_each(|length| compact.set_content_length(length));
    compact
}

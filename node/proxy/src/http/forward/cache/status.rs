//! Adds the `Cache-Status` (RFC 9211) and `Age` headers to a response.

use std::io::Write as _;

use flotilla_http::head::Head;

use crate::cache::{CacheResult, response::CachedResponse};

const HEADER: &str = "Cache-Status";
/// The name by which this cache identifies itself in the `Cache-Status` response header.
const NAME: &str = "Flotilla";

/// Why the HTTP cache forwarded a request upstream, as reported in the `Cache-Status` header (RFC 9211 §2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardReason {
    Bypass,
    Method,
    UriMiss,
    VaryMiss,
    /// The cache has a matching response, but the request's credentials do not allow serving it.
    Request,
    Stale,
}

impl ForwardReason {
    fn name(self) -> &'static str {
        match self {
            Self::Bypass => "bypass",
            Self::Method => "method",
            Self::UriMiss => "uri-miss",
            Self::VaryMiss => "vary-miss",
            Self::Request => "request",
            Self::Stale => "stale",
        }
    }
}

/// Adds the `Cache-Status` header to a response that comes from an upstream target and is not stored in the cache.
pub(super) fn add_forwarded(reason: Option<ForwardReason>, status: u16, response: &mut Head) {
    if let Some(reason) = reason.filter(|_| status != 101) {
        response.add(HEADER, &[NAME.as_bytes(), b"; fwd=", reason.name().as_bytes()]);
    }
}

/// Adds the `Cache-Status` and `Age` headers to a response that is served from the cache. `upstream_status` is the
/// status code of the target's response to this request, or 0 if there was none.
pub(super) fn add_served(
    cached: &CachedResponse,
    (result, reason): (CacheResult, Option<ForwardReason>),
    upstream_status: u16,
    now: u64,
    response: &mut Head,
) {
    let age = cached.age(now) / 1000;
    if age > 0 || result.is_hit() {
        response.add("Age", &[decimal(age, &mut [0; 20])]);
    }
    let mut digits = [0; 20];
    let (sign, ttl): (&[u8], _) = match cached.staleness(now) {
        None => (b"", (cached.metadata.freshness.lifetime / 1000).saturating_sub(age)),
        Some(staleness) => (if staleness < 1000 { b"" } else { b"-" }, staleness / 1000),
    };
    let ttl = decimal(ttl, &mut digits);
    let Some(reason) = reason.filter(|_| result != CacheResult::Hit) else {
        return response.add(HEADER, &[NAME.as_bytes(), b"; hit; ttl=", sign, ttl]);
    };
    let mut value = format!("{NAME}; fwd={}", reason.name()).into_bytes();
    if upstream_status >= 200 && upstream_status != response.status() {
        let _infallible = write!(value, "; fwd-status={upstream_status}");
    }
    let flag: &[u8] = match result {
        CacheResult::Miss => b"; stored",
        CacheResult::Collapsed => b"; collapsed",
        CacheResult::Hit | CacheResult::Stale | CacheResult::Revalidated | CacheResult::Bypass => b"",
    };
    response.add(HEADER, &[&value, flag, b"; ttl=", sign, ttl]);
}

/// Formats a number without allocating.
fn decimal(mut number: u64, digits: &mut [u8; 20]) -> &[u8] {
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &digits[start..];
        }
    }
}

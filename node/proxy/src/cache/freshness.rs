//! Decides whether a response may be stored, and for how long it may be served (RFC 9111 §3 and §4.2).
//!
//! A request with credentials stores a response, or is served one, only by consent: the target has stated a positive
//! lifetime, or the route has `share_cache`. Neither `public` nor a validator is consent, because frameworks put both on
//! personal files by default.

use std::time::{Duration, UNIX_EPOCH};

use flotilla_http::head::{Head, protected::matches_pattern};
use flotilla_net::runtime::clock::millis;
use flotilla_rules::header_list::{self, varies_on};
use flotilla_spec::{Cache, StatusLifetime};

use super::{
    directives::{self, Directives},
    vary::CredentialHeaders,
};

/// Divisor for heuristic freshness: a response without an explicit lifetime stays fresh for the time since its last
/// modification divided by this number (RFC 9111 §4.2.2).
const HEURISTIC_DIVISOR: u64 = 10;

/// The media types of endless streaming responses, which are not worth caching because a later client has no use for
/// the start of the stream.
const STREAM_TYPES: [&[u8]; 3] = [b"text/event-stream", b"multipart/x-mixed-replace", b"application/grpc"];

/// The kind of client credentials that a request carries, from least to most identifying. The more identifying they
/// are, the more explicitly the response must allow shared caching.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Credentials {
    #[default]
    None,
    /// The request has a cookie, or another header by which the target may identify its client.
    Cookie,
    /// The request has an `Authorization` header, or has passed an access check that may have identified its client.
    Authenticated,
    /// The request is authenticated, and the proxy has removed or changed a header with its credentials, such as
    /// `Cookie`. A response that lists these headers in `Vary` is therefore no longer guaranteed to be cached
    /// separately for each client.
    Rewritten,
}

impl Credentials {
    /// The number of variants of [`Credentials`].
    pub(super) const COUNT: usize = Credentials::Rewritten as usize + 1;

    /// Whether a header or query parameter is named like a credential, as `X-Api-Key` is. A wrong match costs only hits.
    pub(crate) fn may_be_in(name: &[u8]) -> bool {
        const ENDINGS: [&[u8]; 15] = [
            b"cookie",
            b"key",
            b"token",
            b"auth",
            b"authentication",
            b"authorization",
            b"session",
            b"sessionid",
            b"secret",
            b"password",
            b"jwt",
            b"sig",
            b"signature",
            b"hmac",
            b"expires",
        ];
        name.split(|byte| matches!(byte, b'-' | b'_')).any(|word| {
            ENDINGS
                .iter()
                .any(|ending| word[word.len().saturating_sub(ending.len())..].eq_ignore_ascii_case(ending))
        })
    }

    /// Whether a query has such a parameter. Some servers also split at `;`.
    pub(crate) fn may_be_in_query(query: &str) -> bool {
        query.split(['&', ';']).filter_map(|pair| pair.split_once('=')).any(|(name, _)| {
            Self::may_be_in(name.as_bytes())
                || name.contains('%') && Self::may_be_in(&flotilla_rules::query::name(name))
        })
    }
}

/// The properties of a request that restrict whether its response may be cached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestTraits {
    pub(crate) credentials: Credentials,
    /// Whether the request has `Cache-Control: no-store`.
    pub(crate) forbids_storing: bool,
    /// Whether the request's route declares that its responses are the same for every user.
    pub(crate) shares_cache: bool,
    /// Whether the URL has a query. Any query may be a signature that expires, so no lifetime is guessed.
    pub(crate) has_query: bool,
    /// Whether a query parameter is named like a credential, which also rules out `default_ttl`.
    pub(crate) has_signed_query: bool,
}

/// How long a cached response may be served. All times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Freshness {
    pub(crate) lifetime: u64,
    /// The cached response's age when it was received, in milliseconds (RFC 9111 §4.2.3).
    pub(crate) initial_age: u64,
    /// How long the cached response may be served stale while it is revalidated, in milliseconds
    /// (`stale-while-revalidate`, RFC 5861 §3).
    pub(crate) while_revalidating: u64,
    /// How long the cached response may be served stale if an upstream target responds with an error, in milliseconds
    /// (RFC 5861 §4).
    pub(crate) if_error: u64,
    /// How long the cached response may be served stale if no upstream target responds, in milliseconds (RFC 9111
    /// §4.2.4).
    pub(crate) if_unreachable: u64,
    /// The highest level of client credentials for which this response may be cached. The levels, from lowest to
    /// highest, are no credentials, a cookie, and authentication. For a request with a higher level, the response is
    /// neither stored nor served from the cache.
    pub(crate) credentials_max: Credentials,
}

/// When an upstream response was received, and how long after its request. Used to compute the age of a cached
/// response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    /// The wall-clock time at which the response was received, in seconds since the Unix epoch.
    pub(crate) unix_seconds: u64,
    /// Time from sending the upstream request to receiving the response, in milliseconds.
    pub(crate) delay: u64,
}

impl RequestTraits {
    pub(super) fn of(request: &Head, credentials: Credentials, shares_cache: bool) -> Self {
        let query = if shares_cache { "" } else { request.query() };
        let has_signed_query = Credentials::may_be_in_query(query);
        let forbids_storing =
            header_list::list(request, b"cache-control").any(|name| name.eq_ignore_ascii_case(b"no-store"));
        Self { credentials, forbids_storing, shares_cache, has_query: !query.is_empty(), has_signed_query }
    }

    /// Whether a 304 to this request would confirm a body that was fetched with the credentials `stored`. The files of
    /// two users can have the same validators, which are often made of only a time and a size.
    pub(crate) fn may_validate(self, stored: Credentials) -> bool {
        self.shares_cache || self.credentials.max(stored) == Credentials::None
    }
}

/// Computes how long a complete response to a GET request may be served from the cache. Returns `None` if the response
/// must not be stored, or could never be served.
pub(crate) fn evaluate(
    config: &Cache,
    credential_headers: &CredentialHeaders,
    request: RequestTraits,
    response: &Head,
    arrival: Arrival,
) -> Option<Freshness> {
    let directives = Directives::of(response);
    if request.forbids_storing || is_forbidden(&directives, response) {
        return None;
    }
    let has_status = |(from, to): &(u16, u16)| (*from..=*to).contains(&response.status());
    let status_ttl =
        config.lifetime.iter().find(|one| one.status.iter().any(has_status)).map(|one| millis(one.ttl));
    let date = first_date(response, b"date").unwrap_or(arrival.unix_seconds);
    let explicit = if directives.no_cache { Some(0) } else { explicit_lifetime(&directives, response, date) };
    let lifetime = match explicit {
        Some(seconds) => seconds * 1000,
        None => implicit_lifetime(config, status_ttl, request, &directives, response, date)?,
    };
    // `Expires: <now>` is no lifetime, even from a server whose cached `Date` lags behind.
    let remaining =
        explicit.min(explicit_lifetime(&directives, response, (date + 1).max(arrival.unix_seconds)));
    let has_consent = request.shares_cache || remaining.is_some_and(|seconds| seconds > 0);
    let is_public = directives.is_public();
    let credentials_max = match (has_consent, is_public || request.shares_cache) {
        (false, _) => Credentials::None,
        // RFC 9111 §3.5: a lifetime is not enough for an authenticated request.
        (true, false) => Credentials::Cookie,
        (true, true) if credential_headers.are_in_vary_of(response) => Credentials::Authenticated,
        (true, true) => Credentials::Rewritten,
    };
    // The body may contain the new cookie, such as a CSRF token, and all clients without cookies share one variant.
    let has_own_cookie =
        has(response, b"set-cookie") && (!has_consent || !is_public || varies_on(response, b"cookie"));
    if request.credentials > credentials_max || has_own_cookie {
        return None;
    }
    let stated_age =
        header_list::list(response, b"age").next().and_then(directives::parse_seconds).unwrap_or(0);
    // Unlike in RFC 9111 §4.2.3, the target's delay is no part of the age: a short lifetime would stop shielding it as
    // soon as it becomes slow. Some servers take the `Date` when the request arrives.
    let apparent_age = (arrival.unix_seconds.saturating_sub(date) * 1000).saturating_sub(arrival.delay);
    let initial_age = match explicit.is_none() && lifetime == status_ttl.unwrap_or(millis(config.default_ttl))
    {
        true => stated_age * 1000,
        false => apparent_age.max(stated_age * 1000),
    };
    // `s-maxage` forbids stale responses too, but it is commonly combined with the directives that allow them.
    let allows_stale = !directives.no_cache && !directives.must_revalidate;
    let window = |seconds: Option<u64>| seconds.filter(|_| allows_stale).unwrap_or(0) * 1000;
    let (while_revalidating, if_error) =
        (window(directives.stale_while_revalidate), window(directives.stale_if_error));
    let has_default_window =
        allows_stale && lifetime > 0 && directives.s_maxage.or(directives.stale_if_error).is_none();
    let if_unreachable = if has_default_window { millis(config.stale_if_unreachable) } else { if_error };
    let can_validate = has(response, b"etag") || has(response, b"last-modified");
    (can_validate || lifetime + while_revalidating.max(if_error) > initial_age).then_some(Freshness {
        lifetime,
        initial_age,
        while_revalidating,
        // A refresh in the foreground hides the failures that one in the background would.
        if_error: if_error.max(while_revalidating),
        if_unreachable: if_unreachable.max(while_revalidating),
        credentials_max,
    })
}

fn is_forbidden(directives: &Directives, response: &Head) -> bool {
    let status = response.status();
    // RFC 9111 §5.2.2.3: `must-understand` replaces `no-store` for a cache that knows the status.
    let is_known = http::StatusCode::from_u16(status).is_ok_and(|status| status.canonical_reason().is_some());
    let forbids_storing = if directives.must_understand { !is_known } else { directives.no_store };
    let is_stream = |media_type: &[u8]| {
        STREAM_TYPES.iter().any(|known| media_type.to_ascii_lowercase().starts_with(known))
    };
    forbids_storing
        || response.get_all_named(b"content-type").any(is_stream)
        || directives.private
        // It has no body of its own, and the target decides for each request who gets the file.
        || response.get_all_named(b"x-accel-redirect").next().is_some()
        // Targets that were written for nginx rely on this to keep a response out of its cache.
        || header_list::list(response, b"x-accel-buffering").any(|value| value.eq_ignore_ascii_case(b"no"))
        || matches!(status, ..200 | 206 | 304 | 412 | 416)
        || StatusLifetime::is_never_stored(status)
        // Long polls carry their position in the conditions, which the cache evaluates and replaces.
        || header_list::list(response, b"vary").any(|name| name == b"*" || matches_pattern(b"if-*", name))
        || header_list::list(response, b"vary").any(|name| http::HeaderName::from_bytes(name).is_err())
}

/// Returns the freshness lifetime that a response specifies with `s-maxage`, `max-age` or `Expires`, in seconds (RFC
/// 9111 §4.2.1).
fn explicit_lifetime(directives: &Directives, response: &Head, date: u64) -> Option<u64> {
    let expires = response.get_all_named(b"expires").next().filter(|_| !directives.is_targeted);
    // RFC 9111 §5.3: an invalid date is in the past.
    let until_expiry = |expires| parse_date(expires).map_or(0, |expires| expires.saturating_sub(date));
    directives.s_maxage.or(directives.max_age).or_else(|| expires.map(until_expiry))
}

/// Returns the freshness lifetime, in milliseconds, of a response without an explicit expiration time; `None` if no
/// default or heuristic lifetime applies.
fn implicit_lifetime(
    config: &Cache,
    status_ttl: Option<u64>,
    request: RequestTraits,
    directives: &Directives,
    response: &Head,
    date: u64,
) -> Option<u64> {
    // RFC 9110 §15.1.
    let is_cacheable_by_default =
        matches!(response.status(), 200 | 203 | 204 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501);
    if !has(response, b"cache-control")
        && header_list::list(response, b"pragma").any(|it| it.eq_ignore_ascii_case(b"no-cache"))
    {
        return None;
    }
    if let Some(ttl) = status_ttl.filter(|_| !request.has_signed_query) {
        return Some(ttl).filter(|ttl| *ttl > 0);
    }
    let modified = first_date(response, b"last-modified").filter(|_| !request.has_query);
    let unchanged_for = date.saturating_sub(modified.unwrap_or(date));
    let lifetime =
        if is_cacheable_by_default && config.default_ttl > Duration::ZERO && !request.has_signed_query {
            millis(config.default_ttl)
        } else {
            (unchanged_for * 1000 / HEURISTIC_DIVISOR).min(millis(config.heuristic_max))
        };
    (directives.public || is_cacheable_by_default && lifetime > 0).then_some(lifetime)
}

fn has(head: &Head, name: &[u8]) -> bool {
    head.get_all_named(name).next().is_some()
}

/// Returns the date in the first header of this name, in seconds since the Unix epoch.
pub(super) fn first_date(head: &Head, name: &[u8]) -> Option<u64> {
    parse_date(head.get_all_named(name).next()?)
}

/// Parses an HTTP date, case-insensitively as RFC 9111 §4.2 recommends. Returns seconds since the Unix epoch.
pub(crate) fn parse_date(text: &[u8]) -> Option<u64> {
    let mut is_in_word = false;
    let capitalize = |byte: &u8| match std::mem::replace(&mut is_in_word, byte.is_ascii_alphabetic()) {
        true => char::from(byte.to_ascii_lowercase()),
        false => char::from(byte.to_ascii_uppercase()),
    };
    let text = text.iter().map(capitalize).collect::<String>().replace("Gmt", "GMT");
    Some(httpdate::parse_http_date(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const ANONYMOUS: RequestTraits = RequestTraits {
        credentials: Credentials::None,
        forbids_storing: false,
        shares_cache: false,
        has_query: false,
        has_signed_query: false,
    };

    /// Computes the cache freshness of a test response that arrives at [`DATE`]. In `response`, the status and the
    /// headers are separated by `|`.
    fn freshness(request: RequestTraits, response: &str) -> Option<Freshness> {
        let (mut head, text) =
            (Head::default(), format!("HTTP/1.1 {}\r\n\r\n", response.replace('|', "\r\n")));
        head.parse_response(text.as_bytes(), usize::MAX).unwrap().unwrap();
        let arrival = Arrival { unix_seconds: parse_date(DATE.as_bytes()).unwrap(), delay: 0 };
        evaluate(&Cache::default(), &CredentialHeaders::default(), request, &head, arrival)
    }

    #[track_caller]
    fn check(request: RequestTraits, cases: &[(&str, Option<u64>)]) {
        for (response, seconds) in cases {
            let lifetime = freshness(request, response).map(|freshness| freshness.lifetime / 1000);
            assert_eq!(lifetime, *seconds, "{response}");
        }
    }

    #[test]
    fn the_most_specific_header_gives_the_lifetime() {
        check(
            ANONYMOUS,
            &[
                ("200|cache-control: max-age=5, s-maxage=7", Some(7)),
                ("200|cache-control: MAX-AGE=\"5\"|expires: 0", Some(5)),
                ("200|cache-control: x=\"a, max-age=9\", max-age=5", Some(5)),
                ("200|cache-control: max-age=99999999999999999999999", Some(1 << 31)),
                ("200|cache-control: no-store|cdn-cache-control: max-age=9", Some(9)),
                ("200|cache-control: max-age=5|cdn-cache-control: max-age=x", Some(5)),
                ("200|expires: sun, 06 nov 1994 08:50:37 gmt", Some(60)),
                ("200|last-modified: Sun, 06 Nov 1994 08:39:37 GMT", Some(60)),
                ("200|last-modified: Sat, 06 Nov 1993 08:39:37 GMT", Some(600)),
                ("200|cache-control: no-cache, max-age=5|etag: \"a\"", Some(0)),
                ("500|cache-control: max-age=5", Some(5)),
                ("200|cache-control: max-age=5, x=\"a; private; b\"", Some(5)),
            ],
        );
    }

    #[test]
    fn responses_that_forbid_it_or_could_never_be_used_are_not_stored() {
        let responses = [
            "200",
            "200|cache-control: max-age=-1",
            "200|cache-control: max-age=5|age: 6",
            "200|cache-control: max-age=5, private=\"x\"",
            "200|cache-control: max-age=5|cache-control: No-Store",
            "200|cache-control: max-age=5|cdn-cache-control: no-store",
            "200|cache-control: max-age=5|vary: accept cookie",
            "200|cache-control: max-age=5|vary: a, *",
            "200|cache-control: max-age=5|content-type: text/event-stream; charset=utf-8",
            "200|cache-control: max-age=5; private",
            "200|cache-control: max-age=5;No-Store",
            "200|cache-control: private|cdn-cache-control: stale-if-error=9|last-modified: Sat, 06 Nov 1993 08:39:37 GMT",
            "200|pragma: no-cache|last-modified: Sat, 06 Nov 1993 08:39:37 GMT",
            "401|cache-control: max-age=5",
            "429|cache-control: max-age=5",
            "431|cache-control: max-age=5",
            "206|cache-control: max-age=5",
            "302|last-modified: Sat, 06 Nov 1993 08:39:37 GMT",
            "599|cache-control: max-age=5, must-understand",
        ];
        check(ANONYMOUS, &responses.map(|response| (response, None)));
    }

    #[test]
    fn a_response_that_may_be_personal_is_stored_only_if_it_says_so() {
        check(
            ANONYMOUS,
            &[
                ("200|cache-control: max-age=5|x-accel-buffering: no", None),
                ("200|cache-control: max-age=5|set-cookie: a=b", None),
                ("200|cache-control: max-age=5, public|set-cookie: a=b", Some(5)),
                ("200|cache-control: max-age=5, public|set-cookie: a=b|vary: Accept, Cookie", None),
                ("200|cache-control: max-age=5, public|vary: Cookie", Some(5)),
                ("200|cache-control: public|expires: Sun, 06 Nov 1994 08:49:38 GMT|set-cookie: a=b", None),
                ("200|cache-control: max-age=0, public|etag: \"a\"|set-cookie: a=b", None),
            ],
        );
        check(
            RequestTraits { credentials: Credentials::Authenticated, ..ANONYMOUS },
            &[
                ("200|cache-control: max-age=5, must-revalidate", None),
                ("200|cache-control: s-maxage=5", Some(5)),
            ],
        );
        check(
            RequestTraits { credentials: Credentials::Cookie, ..ANONYMOUS },
            &[
                ("200|last-modified: Sat, 06 Nov 1993 08:39:37 GMT", None),
                ("200|cache-control: no-cache|last-modified: Sat, 06 Nov 1993 08:39:37 GMT", None),
                ("200|cache-control: max-age=5", Some(5)),
            ],
        );
    }

    #[test]
    fn a_stale_response_is_served_only_as_its_directives_allow() {
        let windows = |directives: &str| {
            let it = freshness(ANONYMOUS, &format!("200|cache-control: {directives}")).unwrap();
            [it.while_revalidating, it.if_error, it.if_unreachable].map(|millis| millis / 1000)
        };
        assert_eq!(windows("max-age=5"), [0, 0, 60]);
        assert_eq!(windows("s-maxage=5"), [0, 0, 0]);
        assert_eq!(windows("s-maxage=5, stale-while-revalidate=7, stale-if-error=9"), [7, 9, 9]);
        assert_eq!(windows("max-age=5, stale-while-revalidate=7, proxy-revalidate"), [0, 0, 0]);
    }

    #[test]
    fn a_slow_response_keeps_its_lifetime_less_its_age() {
        let (mut head, date) = (Head::default(), parse_date(DATE.as_bytes()).unwrap());
        let text = format!("HTTP/1.1 200 OK\r\ndate: {DATE}\r\nage: 1\r\ncache-control: s-maxage=2\r\n\r\n");
        head.parse_response(text.as_bytes(), usize::MAX).unwrap().unwrap();
        for (since_date, delay, age) in [(0, 9_000, Some(1_000)), (9, 9_000, Some(1_000)), (9, 0, None)] {
            let (config, arrival) = (Cache::default(), Arrival { unix_seconds: date + since_date, delay });
            let freshness = evaluate(&config, &CredentialHeaders::default(), ANONYMOUS, &head, arrival);
            assert_eq!(freshness.map(|it| it.initial_age), age, "{since_date} {delay}");
        }
    }

    #[test]
    fn configured_lifetimes_keep_their_milliseconds() {
        let text = format!(
            "HTTP/1.1 200 OK\r\ndate: {DATE}\r\nlast-modified: Sat, 06 Nov 1993 08:39:37 GMT\r\n\r\n"
        );
        let (mut head, date) = (Head::default(), parse_date(DATE.as_bytes()).unwrap());
        head.parse_response(text.as_bytes(), usize::MAX).unwrap().unwrap();
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            // A response may arrive in a later second than that of its `Date`.
            for (unix_seconds, delay) in [(date, 0), (date, 999), (date + 1, 1)] {
                let arrival = Arrival { unix_seconds, delay };
                let with = |config: Cache| {
                    evaluate(&config, &CredentialHeaders::default(), ANONYMOUS, &head, arrival).unwrap()
                };
                let fixed =
                    with(Cache { default_ttl: setting, stale_if_unreachable: setting, ..Cache::default() });
                let derived = with(Cache { heuristic_max: setting, ..Cache::default() });
                let own = with(Cache {
                    lifetime: vec![StatusLifetime { status: vec![(200, 200)], ttl: setting }],
                    ..Cache::default()
                });
                let [fixed_ttl, own_ttl] = [&fixed, &own].map(|it| it.lifetime - it.initial_age);
                let times = [fixed_ttl, own_ttl, fixed.if_unreachable, derived.lifetime];
                assert_eq!(times.map(Duration::from_millis), [setting; 4]);
            }
        }
    }
}

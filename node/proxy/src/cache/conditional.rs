//! Evaluates a client's preconditions and byte range against a stored response (RFC 9111 §4.3.2, RFC 9110 §13 and §14).

use std::ops::Range;

use flotilla_http::head::Head;
use flotilla_rules::header_list::split_list;

use super::freshness::{first_date, parse_date};

/// The headers that describe the body, which a 304 omits (RFC 9110 §15.4.5). Others, such as those of CORS, still apply.
/// `Content-Type` is removed later, because response rules and compression depend on it.
const BODY_HEADERS: [&[u8]; 8] = [
    b"accept-ranges",
    b"content-digest",
    b"content-disposition",
    b"content-encoding",
    b"content-language",
    b"content-length",
    b"content-range",
    b"repr-digest",
];

/// The conditional headers and the `Range` header of a client's request. They are stored separately from the request,
/// because the cache replaces those headers with its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    if_none_match: Option<Vec<u8>>,
    if_modified_since: Option<u64>,
    if_range: Option<Vec<u8>>,
    range: Option<Vec<u8>>,
}

/// How a cached response is served to a possibly conditional or range request: in full, as 304 Not Modified, as a byte
/// range, or as 416 Range Not Satisfiable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Whole,
    NotModified,
    Part { range: Range<u64>, length: u64 },
    Unsatisfiable { length: u64 },
}

impl Conditions {
    pub(crate) fn of(request: &Head) -> Conditions {
        let joined = |name: &[u8]| {
            let lines: Vec<_> = request.get_all_named(name).collect();
            (!lines.is_empty()).then(|| lines.join(&b','))
        };
        Conditions {
            if_none_match: joined(b"if-none-match"),
            if_modified_since: first_date(request, b"if-modified-since"),
            if_range: joined(b"if-range"),
            // RFC 9110 §14.2: ranges are defined only for GET.
            range: joined(b"range").filter(|_| request.method() == b"GET"),
        }
    }

    /// Whether the response may be partial. Media players ask for `bytes=0-`, which is the whole body.
    pub(crate) fn has_range(&self) -> bool {
        self.range.as_deref().is_some_and(|range| range != b"bytes=0-" || self.if_range.is_some())
    }

    /// Evaluates the request's conditional and `Range` headers against a cached response, and returns whether to send a
    /// 304, a range or the whole response. `length` is the size of the body in bytes; `None` if it is not known yet.
    pub(crate) fn select(&self, response: &Head, length: Option<u64>) -> Selection {
        if matches!(response.status(), 200..300) && self.is_not_modified(response) {
            return Selection::NotModified;
        }
        let range = self.range.as_deref().filter(|_| response.status() == 200 && self.allows_range(response));
        range.zip(length).and_then(|(range, length)| select_range(range, length)).unwrap_or(Selection::Whole)
    }

    /// Weakens the entity tag of a 304 if the client's copy has the weak form of that tag, as it does when the proxy
    /// has compressed it. A 304 must have the `ETag` of the corresponding 200 (RFC 9110 §15.4.5).
    pub(crate) fn keep_weak_etag(&self, response: &mut Head) {
        let Some(tags) = self.if_none_match.as_deref().filter(|_| response.status() == 304) else { return };
        let Some(own) = response.get_all_named(b"etag").next() else { return };
        if let Some(weak) = split_list(tags).find(|tag| tag.strip_prefix(b"W/") == Some(own)) {
            response.remove_named(b"etag");
            response.add("ETag", &[weak]);
        }
    }

    fn is_not_modified(&self, response: &Head) -> bool {
        match (&self.if_none_match, self.if_modified_since) {
            (Some(tags), _) => {
                let stored = response.get_all_named(b"etag").next().map(opaque);
                split_list(tags).any(|tag| tag == b"*" || Some(opaque(tag)) == stored)
            }
            (None, Some(since)) => {
                let modified =
                    first_date(response, b"last-modified").or_else(|| first_date(response, b"date"));
                modified.is_some_and(|modified| modified <= since)
            }
            (None, None) => false,
        }
    }

    /// Whether the request's `If-Range` condition, if any, holds for the cached response, so that a range may be
    /// served. It requires a strong validator (RFC 9110 §13.1.5).
    fn allows_range(&self, response: &Head) -> bool {
        match self.if_range.as_deref() {
            // A client would try to decode the part, and a target that compresses on the fly ignores the range.
            None => response.get_all_named(b"content-encoding").next().is_none(),
            Some(tag @ [b'"', ..]) => response.get_all_named(b"etag").next() == Some(tag),
            Some(date) => {
                parse_date(date).is_some_and(|date| first_date(response, b"last-modified") == Some(date))
            }
        }
    }
}

impl Selection {
    /// Converts a copy of the cached response's head to the head of the selected response, such as a 304 or a range
    /// response. Returns the byte range of the cached body to send after it.
    pub(crate) fn apply(self, head: &mut Head) -> Range<u64> {
        match self {
            Selection::Whole => 0..u64::MAX,
            Selection::NotModified => {
                head.set_status(304);
                head.retain(|header| !BODY_HEADERS.iter().any(|name| header.name.eq_ignore_ascii_case(name)));
                0..0
            }
            Selection::Part { range, length } => {
                head.set_status(206);
                head.remove_named(b"content-range");
                // It covers the whole content (RFC 9530 §2).
                head.remove_named(b"content-digest");
                head.add(
                    "Content-Range",
                    &[format!("bytes {}-{}/{length}", range.start, range.end - 1).as_bytes()],
                );
                head.set_content_length(range.end - range.start);
                range
            }
            Selection::Unsatisfiable { length } => {
                head.set_status(416);
                head.retain(|header| header.name.eq_ignore_ascii_case(b"date"));
                head.add("Content-Range", &[format!("bytes */{length}").as_bytes()]);
                head.set_content_length(0);
                0..0
            }
        }
    }
}

/// Evaluates `If-Match` and `If-Unmodified-Since` (RFC 9110 §13.2.2), which only an origin server may do.
pub(crate) fn holds_preconditions(request: &Head, response: &Head) -> bool {
    let mut tags = request.get_all_named(b"if-match").flat_map(split_list).peekable();
    if tags.peek().is_some() {
        let own = response.get_all_named(b"etag").next();
        return tags.any(|tag| tag == b"*" || Some(tag) == own);
    }
    let since = first_date(request, b"if-unmodified-since");
    since.and_then(|since| Some(first_date(response, b"last-modified")? <= since)).unwrap_or(true)
}

/// Returns an entity tag without the prefix that marks it as weak, for the weak comparison of RFC 9110 §8.8.3.2.
pub(super) fn opaque(tag: &[u8]) -> &[u8] {
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

/// Parses a `Range` header with a single byte range, for a body of `length` bytes. Returns `None` if it has several
/// ranges or is invalid, in which case the whole response is sent.
fn select_range(header: &[u8], length: u64) -> Option<Selection> {
    let (unit, range) = std::str::from_utf8(header).ok()?.split_once('=')?;
    let (first, last) = range.trim().split_once('-').filter(|_| unit.eq_ignore_ascii_case("bytes"))?;
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u64::MAX))
    };
    let range = match (first, last) {
        // A suffix of an empty body is satisfiable, but `Content-Range` cannot express it.
        ("", _) if length == 0 => return None,
        ("", suffix) => length.saturating_sub(number(suffix)?)..length,
        (first, "") => number(first)?..length,
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then_some(first..last.saturating_add(1).min(length))?
        }
    };
    Some(if range.is_empty() {
        Selection::Unsatisfiable { length }
    } else {
        Selection::Part { range, length }
    })
}

/// Whether a 206 contains the whole representation, as it does for the `Range: bytes=0-` of media players.
pub(crate) fn is_whole_range(response: &Head) -> bool {
    let length = response.framing().content_length.filter(|length| *length > 0);
    let whole = length.map(|length| format!("bytes 0-{}/{length}", length - 1));
    whole.is_some_and(|whole| response.get_all_named(b"content-range").next() == Some(whole.as_bytes()))
}

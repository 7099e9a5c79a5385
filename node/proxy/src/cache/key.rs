//! Keys of the HTTP cache. All responses for one URL are stored under one key, so that a purge or a request with an
//! unsafe method can invalidate them all.
//!
//! Responses under the same key are distinguished by `Vary` and by a selector. The selector holds the other properties
//! that two requests must share to get the same response, such as the route and the upstream pool.

use std::{borrow::Cow, fmt::Write as _};

use flotilla_http::{
    head::{Head, KnownHeader},
    percent::decoded_bytes,
};
use flotilla_rules::{model::AppSettings, query};
use flotilla_spec::{CacheKey, template::Placeholder};

use super::freshness::Credentials;

/// Number of bytes at the start of a cache key that identify the app.
const APP_BYTES: usize = size_of::<u64>();

/// The parts of a cache key other than the URL and the headers named by `Vary`. Two requests can share a cached
/// response only if these are equal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selector {
    /// The id of the cache settings that apply to the request. It differs between config generations that may
    /// get different responses.
    pub(crate) policy: u64,
    pub(crate) route: Option<usize>,
    pub(crate) pool: usize,
    pub(crate) is_secure: bool,
}

/// Appends the cache key of a URL to `out`: the app's id, the host without its port, and the [`canonical`] form of the
/// normalised path and of the query with its `?`.
pub(crate) fn write_key(app: u64, authority: &str, url: [&str; 2], out: &mut Vec<u8>) {
    out.extend_from_slice(&app.to_le_bytes());
    out.extend(host_of(authority).bytes().map(|byte| byte.to_ascii_lowercase()));
    // No host contains a space.
    out.push(b' ');
    canonical(url).iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
}

/// Returns the query of a request with its `?`, without the parameters that do not count. Those that the route sets
/// (`own`) always do, and the signature of a link unless `drop_query` has its exact name.
#[inline]
pub(crate) fn keyed_query<'a>(request: &'a Head, key: &CacheKey, own: &[String]) -> Cow<'a, str> {
    match filters_query(key) {
        true => filter_query(request.query(), key, own).into(),
        false => request.path_and_query()[request.path_bytes().len()..].into(),
    }
}

pub(super) fn filters_query(key: &CacheKey) -> bool {
    key.keep_query.is_some() || !key.drop_query.is_empty()
}

/// Whether the key drops a parameter of `request`, and `response` is no success. A redirect often repeats parameters, and
/// an error may be caused by one.
pub(crate) fn may_depend_on_dropped(response: &Head, request: &Head, key: &CacheKey) -> bool {
    let count = |query: &str| query::pairs(query).count();
    !matches!(response.status(), 200..=299 | 304)
        && filters_query(key)
        && count(&filter_query(request.query(), key, &[])) < count(request.query())
}

/// Whether `response` sets a cookie of the key, so that it belongs to another key than its request.
pub(crate) fn sets_own_cookie(response: &Head, parts: &[Placeholder]) -> bool {
    let is_part = |name: &[u8]| {
        parts.iter().any(|part| match part {
            Placeholder::Cookie(cookie) => cookie.as_bytes() == name,
            Placeholder::Header(header) => header == "cookie",
            _ => false,
        })
    };
    let mut names =
        response.get_all_named(b"set-cookie").filter_map(|line| line.split(|byte| *byte == b'=').next());
    names.any(|name| is_part(name.trim_ascii()))
}

/// Some targets ignore the case of a name, and take `page[]` or `[page]` for `page`. PHP also reads `a.b` as `a_b`, and
/// ends a name at NUL.
fn may_be_among(name: &[u8], patterns: &[String]) -> bool {
    let simplify = |name: &[u8]| {
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default().trim_ascii_start();
        String::from_utf8_lossy(name).to_ascii_lowercase().replace(['.', ' '], "_").replace(']', "")
    };
    let patterns = Vec::from_iter(patterns.iter().map(|it| simplify(it.as_bytes()).replace('[', "_")));
    let name = simplify(name);
    let name = name.trim_start_matches('[');
    let (ends, whole) = (name.match_indices('[').map(|(at, _)| at), name.replace('[', "_"));
    ends.chain([name.len()]).any(|end| query::is_among(&whole.as_bytes()[..end], &patterns))
}

pub(super) fn filter_query(query: &str, key: &CacheKey, own: &[String]) -> String {
    let counts = |name: Vec<u8>| match &key.keep_query {
        _ if query::is_among(&name, own) => true,
        Some(names) => may_be_among(&name, names) || Credentials::may_be_in(&name),
        None if Credentials::may_be_in(&name) => !key.drop_query.iter().any(|exact| exact.as_bytes() == name),
        None => !query::is_among(&name, &key.drop_query),
    };
    // Some servers also split at `;`, so a parameter that does not count could hide one that does.
    let kept =
        Vec::from_iter(query::pairs(query).filter(|pair| pair.split(';').map(query::name).any(counts)));
    if kept.is_empty() { String::new() } else { format!("?{}", kept.join("&")) }
}

/// Whether a request lacks one of the identities among `parts`, or all of the credentials. The key would then not tell its
/// user from others.
pub(crate) fn lacks_identity(
    parts: &[Placeholder],
    app: &AppSettings,
    sent: Option<&Head>,
    has_value: impl Fn(usize, &Placeholder) -> bool,
) -> bool {
    let tokens = || app.access_configs().filter_map(|access| access.spec.jwt.as_ref());
    // An auth service does not declare where it reads credentials, nor `ext_authz` which headers it sets.
    let is_identity = |part: &Placeholder| match part {
        Placeholder::Header(_) | Placeholder::Cookie(_) if app.summary.has_auth_service => true,
        Placeholder::Header(name) => app.summary.identity_headers.contains(name),
        other => other.is_identity(),
    };
    let is_api_key = |name: &str| {
        let mut keys = app.access_configs().filter_map(|access| access.spec.api_key.as_ref());
        keys.any(|key| key.header.eq_ignore_ascii_case(name))
    };
    let cookies = || tokens().filter_map(|jwt| jwt.cookie.as_ref());
    // `None` if the part is no credential.
    let has_credential = |(index, part): (usize, &Placeholder)| match part {
        Placeholder::Header(name) if tokens().any(|jwt| jwt.header.eq_ignore_ascii_case(name)) => {
            Some(has_value(index, part))
        }
        // An access check may have removed it.
        Placeholder::Header(name) if name == "authorization" || is_api_key(name) => Some(
            has_value(index, part)
                || sent.is_some_and(|sent| sent.get_all_named(name.as_bytes()).next().is_some()),
        ),
        Placeholder::Header(name) if name == "cookie" => {
            cookies().map(|name| has_value(usize::MAX, &Placeholder::Cookie(name.clone()))).max()
        }
        Placeholder::Cookie(name) if cookies().any(|cookie| cookie == name) => Some(has_value(index, part)),
        _ => None,
    };
    let mut all = parts.iter().enumerate();
    all.clone().filter_map(has_credential).max() == Some(false)
        || all.any(|(index, part)| is_identity(part) && !has_value(index, part))
}

/// Appends the values of `parts`, with every repetition and alias that a target might read instead.
pub(crate) fn write_parts(
    parts: &[Placeholder],
    request: &Head,
    value_of: impl Fn(&Placeholder) -> Vec<u8>,
    out: &mut Vec<u8>,
) {
    for part in parts {
        let value = match part {
            Placeholder::Header(name) => super::vary::normalized(request, name.as_bytes()),
            Placeholder::Cookie(name) => {
                let pairs =
                    request.get_all_named(b"cookie").flat_map(|line| line.split(|byte| *byte == b';'));
                // Lenient parsers decode names, ignore their case, or also split at spaces and commas.
                let has_name = |pair: &&[u8]| {
                    let pair = Vec::from_iter(flotilla_http::percent::form_decoded(pair));
                    let mut words = pair.split(|byte| b" \t,=[".contains(byte));
                    words.any(|word| flotilla_http::head::protected::is_same_variable(word, name.as_bytes()))
                };
                Some(Vec::from_iter(pairs.map(<[u8]>::trim_ascii).filter(has_name)).join(&b';'))
            }
            other => Some(value_of(other)),
        };
        out.extend(value.as_ref().map_or(usize::MAX, Vec::len).to_le_bytes());
        out.extend(value.unwrap_or_default());
    }
}

/// Maps all percent-encoded spellings of a path and a query to one, so that a purge finds them all.
pub(crate) fn canonical([path, query]: [&str; 2]) -> [Cow<'_, str>; 2] {
    [decode(path, b"%#/?"), decode(query, b"%#&")]
}

/// Decodes the escapes of all visible ASCII characters except `delimiters`, and encodes the other bytes. A `+` counts as
/// a space, as it does in a form.
fn decode<'a>(text: &'a str, delimiters: &[u8]) -> Cow<'a, str> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+' | 0x80..)) {
        return text.into();
    }
    let mut decoded = String::with_capacity(text.len());
    for (byte, length) in decoded_bytes(text) {
        let is_escaped_delimiter = byte == b'%' || length > 1 && delimiters.contains(&byte);
        if byte == b'+' || is_escaped_delimiter || !byte.is_ascii_graphic() {
            let _infallible = write!(decoded, "%{:02X}", if byte == b'+' { b' ' } else { byte });
        } else {
            decoded.push(byte.into());
        }
    }
    decoded.into()
}

/// Splits a cache key into the host and the path with its query. Returns `None` if the key does not belong to the app
/// with the id `app`.
pub(crate) fn split_key(key: &[u8], app: u64) -> Option<(&[u8], &[u8])> {
    let url = key.get(APP_BYTES..).filter(|_| key.starts_with(&app.to_le_bytes()))?;
    let end = memchr::memchr(b' ', url)?;
    Some((&url[..end], &url[end + 1..]))
}

/// Removes the port and a trailing dot from the value of a `Host` header.
pub(crate) fn host_of(authority: &str) -> &str {
    let has_port = !authority.ends_with(']');
    let host = authority.rsplit_once(':').filter(|_| has_port).map_or(authority, |(host, _)| host);
    host.strip_suffix('.').unwrap_or(host)
}

impl Selector {
    /// Appends to `out` the secondary cache key (selector) of `request`, which must be in the form that is sent
    /// upstream. The key includes the exact path, query, `Host` and the forwarded headers other than their
    /// addresses. The upstream response may depend on any of them, so a client could otherwise poison the cache
    /// by varying them.
    pub(crate) fn write(self, request: &Head, (key, own): (&CacheKey, &[String]), out: &mut Vec<u8>) {
        for number in [self.policy, self.route.map_or(0, |route| route as u64 + 1), self.pool as u64] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.push(self.is_secure.into());
        match filters_query(key) {
            true => out.extend(request.path_bytes().iter().chain(keyed_query(request, key, own).as_bytes())),
            false => out.extend_from_slice(request.path_and_query_bytes()),
        }
        for header in request.iter() {
            let is_part_of_url = header.kind == KnownHeader::Host
                || header.kind == KnownHeader::XForwarded
                    && !header.name.eq_ignore_ascii_case(b"x-forwarded-for");
            if is_part_of_url {
                out.push(b'\n');
                out.extend(header.name.iter().map(u8::to_ascii_lowercase));
                out.push(b':');
                out.extend_from_slice(header.value);
            } else if header.kind == KnownHeader::Forwarded {
                for pair in header.value.split(|byte| b",;".contains(byte)).filter(|pair| !is_address(pair)) {
                    out.extend_from_slice(b"\nforwarded:");
                    out.extend_from_slice(pair);
                }
            }
        }
    }
}

/// Whether a parameter of `Forwarded` is `for=`, with nothing that a lenient parser could read as another parameter.
fn is_address(pair: &[u8]) -> bool {
    let (name, value) = pair.trim_ascii().split_at_checked(4).unwrap_or_default();
    name.eq_ignore_ascii_case(b"for=") && !value.contains(&b'=')
}

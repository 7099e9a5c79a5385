//! The parts of a request and its response that WebAssembly filters can read and change.

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_filter::{Change, Direction, HttpContext, Map, Pairs};
use flotilla_http::head::{Head, HeaderField, KnownHeader, escape_target, header_kind};
use flotilla_rules::connection_info::ConnectionInfo;
use http::{HeaderName, HeaderValue};
use tokio::time::Instant;

use super::properties;

/// Longest `:path` pseudo-header that a WebAssembly filter may set, in bytes.
const PATH_BYTES_MAX: usize = 64 * 1024;

/// A request and its response as exposed to WebAssembly filters, which can access both until the request is complete.
pub(crate) struct FilterContext {
    info: RequestInfo,
    state: Mutex<ContextState>,
}

/// The read-only properties of a request that are exposed to WebAssembly filters.
pub(crate) struct RequestInfo {
    /// The client's address, and the source port of its connection to this proxy or to a trusted proxy in front of it.
    pub(crate) source: SocketAddr,
    pub(crate) connection: Arc<ConnectionInfo>,
    pub(crate) is_secure: bool,
    pub(crate) protocol: &'static str,
    pub(crate) start: Instant,
    pub(crate) route: Option<String>,
    pub(crate) pool: String,
}

/// The mutable state of a request and its response, as exposed to WebAssembly filters.
#[derive(Default)]
pub(crate) struct ContextState {
    pub(crate) request: Head,
    pub(crate) response: Option<Head>,
    /// The trailers of the request and of the response, indexed by [`Direction`].
    pub(crate) trailers: [Pairs; 2],
    /// Whether WebAssembly filters can still change the request headers and the response headers, indexed by
    /// [`Direction`].
    pub(crate) is_mutable: [bool; 2],
    /// The address of the upstream endpoint that was picked for the request.
    pub(crate) upstream: Option<String>,
    /// Request properties that WebAssembly filters have set, which the other filters in the chain can read.
    pub(super) stored_properties: Pairs,
    /// How many bytes of the request body and of the response body have entered the WebAssembly filters, indexed by
    /// [`Direction`].
    pub(crate) body_bytes: [u64; 2],
    /// The name of a header that a filter tried to set with an invalid name or value.
    pub(crate) rejected: Option<String>,
}

impl FilterContext {
    pub(crate) fn new(info: RequestInfo, request: Head) -> FilterContext {
        let state = ContextState { request, is_mutable: [true, false], ..ContextState::default() };
        FilterContext { info, state: Mutex::new(state) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ContextState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the request line or status line as HTTP/2 pseudo-headers.
fn pseudo_header_pairs(head: &Head, is_secure: bool) -> Vec<(&'static [u8], Cow<'_, [u8]>)> {
    if head.status() != 0 {
        return vec![(b":status", head.status().to_string().into_bytes().into())];
    }
    let path = match escape_target(head.path_and_query()) {
        Cow::Borrowed(path) => Cow::Borrowed(path.as_bytes()),
        Cow::Owned(path) => Cow::Owned(path.into_bytes()),
    };
    let scheme: &[u8] = if is_secure { b"https" } else { b"http" };
    vec![
        (b":authority", head.get_all(KnownHeader::Host).next().unwrap_or_default().into()),
        (b":path", path),
        (b":method", head.method().into()),
        (b":scheme", scheme.into()),
    ]
}

/// Whether WebAssembly filters may add and remove this header. They may edit the same headers as a route's header
/// rules, and also `Content-Length`, because a filter can change the length of a body.
pub(super) fn is_end_to_end(tag: KnownHeader, name: &[u8]) -> bool {
    tag == KnownHeader::ContentLength || tag.is_editable(name)
}

/// Whether WebAssembly filters can read an HTTP header. The hop-by-hop headers `upgrade` and `te` are readable, because
/// filters use them to recognize WebSocket and gRPC.
fn is_visible(field: &HeaderField<'_>) -> bool {
    is_end_to_end(field.kind, field.name) || matches!(field.kind, KnownHeader::Upgrade | KnownHeader::Te)
}

/// Returns the number of headers, including pseudo-headers, that WebAssembly filters can read through [`pairs`].
pub(crate) fn count(head: &Head) -> usize {
    let pseudo_headers = if head.status() == 0 { 4 } else { 1 };
    pseudo_headers + head.iter().filter(is_visible).count()
}

/// Returns the current `content-length` of an HTTP message, after any changes by WebAssembly filters.
pub(crate) fn content_length(head: &Head) -> Option<u64> {
    parse_length(head.get_all(KnownHeader::ContentLength).next()?)
}

fn parse_length(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}

/// Sets the `content-length` header to `length`, or removes it for `None`. Does nothing if the header already matches.
pub(crate) fn set_content_length(head: &mut Head, length: Option<u64>) {
    if content_length(head) == length {
        return;
    }
    head.retain(|field| field.kind != KnownHeader::ContentLength);
    if let Some(length) = length {
        head.add("content-length", &[length.to_string().as_bytes()]);
    }
}

pub(crate) fn pairs(head: &Head, is_secure: bool) -> Pairs {
    let pseudo = pseudo_header_pairs(head, is_secure)
        .into_iter()
        .map(|(name, value)| (name.to_vec(), value.into_owned()));
    let fields = head.iter().filter(is_visible);
    pseudo.chain(fields.map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec()))).collect()
}

pub(super) fn value(head: &Head, is_secure: bool, name: &[u8]) -> Option<Vec<u8>> {
    if name.starts_with(b":") {
        let found = pseudo_header_pairs(head, is_secure).into_iter().find(|(key, _)| *key == name);
        return found.map(|(_, value)| value.into_owned());
    }
    if name.eq_ignore_ascii_case(b"host") {
        return head.get_all(KnownHeader::Host).next().map(<[u8]>::to_vec);
    }
    let mut named = head.iter().filter(|field| field.name.eq_ignore_ascii_case(name));
    named.find(is_visible).map(|field| field.value.to_vec())
}

/// Whether the response to a request with this method has special body framing, as for HEAD and CONNECT.
fn affects_response_framing(method: &[u8]) -> bool {
    matches!(method, b"HEAD" | b"CONNECT")
}

/// Percent-encodes the bytes that are not allowed in a request target. `None`: the input is not a valid path.
fn escape_path(path: &[u8]) -> Option<String> {
    if !path.starts_with(b"/") || path.len() > PATH_BYTES_MAX || path.iter().any(u8::is_ascii_control) {
        return None;
    }
    let mut escaped = String::with_capacity(path.len());
    for &byte in path {
        match byte {
            b' ' | b'#' | b'<' | b'>' | b'`' | 0x80.. => escaped.push_str(&format!("%{byte:02X}")),
            _ => escaped.push(byte.into()),
        }
    }
    Some(escaped)
}

/// Applies a pseudo-header set by a WebAssembly filter to the request line, `Host` header or response status. Returns
/// `false` if the value is not allowed.
fn set_pseudo_header(head: &mut Head, name: &[u8], value: &[u8]) -> bool {
    if self::value(head, false, name).is_some_and(|current| current == value) {
        return true;
    }
    let is_request = head.status() == 0;
    match name {
        b":path" if is_request => match escape_path(value) {
            Some(path) => head.set_path(&path),
            None => return false,
        },
        b":authority" if is_request && flotilla_http::head::is_host(value) => {
            head.retain(|field| field.kind != KnownHeader::Host);
            head.add("Host", &[value]);
        }
        // How the client parses the response body depends on the method that it sent.
        b":method"
            if is_request && !affects_response_framing(value) && !affects_response_framing(head.method()) =>
        {
            if http::Method::from_bytes(value).is_err() {
                return false;
            }
            head.set_method(value);
        }
        b":status" if !is_request => {
            let Some(Ok(status @ 200..1000)) = parse_length(value).map(u16::try_from) else { return false };
            head.set_status(status);
        }
        b":path" | b":authority" | b":method" if is_request => return false,
        // The pool determines `:scheme`, and other pseudo-headers are not sent.
        _ => {}
    }
    true
}

/// Adds a header for a WebAssembly filter, replacing those with the same name if `replaces` is set. Returns `false` if
/// the name or value is invalid.
fn set_header(head: &mut Head, name: &[u8], value: &[u8], replaces: bool) -> bool {
    if name.starts_with(b":") {
        return set_pseudo_header(head, name, value);
    }
    let (tag, value) = (header_kind(name), value.trim_ascii());
    match tag {
        KnownHeader::Host if head.status() == 0 => return set_pseudo_header(head, b":authority", value),
        // A non-numeric value, such as an empty one, removes the header.
        KnownHeader::ContentLength => set_content_length(head, parse_length(value)),
        // Hop-by-hop headers are managed by the proxy.
        _ if !is_end_to_end(tag, name) => {}
        _ => {
            let (Ok(parsed), Ok(_)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) else {
                return false;
            };
            if replaces {
                head.remove(name);
            }
            head.add(parsed.as_str(), &[value]);
        }
    }
    true
}

/// Applies a WebAssembly filter's change to the headers of a message. Returns the name of a header that was skipped
/// because it is invalid.
fn apply_change(head: &mut Head, change: Change<'_>) -> Option<Vec<u8>> {
    match change {
        Change::Add(name, value) => {
            head.protect(name);
            (!set_header(head, name, value, false)).then(|| name.to_vec())
        }
        Change::Replace(name, value) => (!set_header(head, name, value, true)).then(|| name.to_vec()),
        Change::Remove(name) => {
            head.retain(|field| {
                !(field.name.eq_ignore_ascii_case(name) && is_end_to_end(field.kind, field.name))
            });
            head.protect(name);
            None
        }
        Change::All(pairs) => {
            let before = head.clone();
            head.retain(|field| !is_end_to_end(field.kind, field.name));
            let rejected = pairs.into_iter().fold(None, |rejected, (name, value)| {
                if set_header(head, &name, &value, false) { rejected } else { Some(name) }
            });
            head.protect_changes(&before);
            rejected
        }
    }
}

/// Applies a WebAssembly filter's change to the trailers, like [`apply_change`] does for headers. Fields that must
/// precede the body are ignored (RFC 9110 §6.5.1).
fn change_trailers(trailers: &mut Pairs, change: Change<'_>) -> Option<Vec<u8>> {
    let add = |trailers: &mut Pairs, name: &[u8], value: &[u8]| {
        if HeaderName::from_bytes(name).is_err() || HeaderValue::from_bytes(value).is_err() {
            return Some(name.to_vec());
        }
        if header_kind(name).is_allowed_in_trailers() {
            trailers.push((name.to_ascii_lowercase(), value.trim_ascii().to_vec()));
        }
        None
    };
    if let Change::Replace(name, _) | Change::Remove(name) = change {
        trailers.retain(|(key, _)| !key.eq_ignore_ascii_case(name));
    }
    match change {
        Change::Add(name, value) | Change::Replace(name, value) => add(trailers, name, value),
        Change::Remove(_) => None,
        Change::All(pairs) => {
            trailers.clear();
            pairs.iter().fold(None, |rejected, (name, value)| add(trailers, name, value).or(rejected))
        }
    }
}

impl HttpContext for FilterContext {
    fn fields(&self, map: Map) -> Option<Pairs> {
        let state = self.state();
        match map {
            Map::RequestHeaders => Some(pairs(&state.request, self.info.is_secure)),
            Map::ResponseHeaders => state.response.as_ref().map(|head| pairs(head, false)),
            Map::RequestTrailers => Some(state.trailers[Direction::Request as usize].clone()),
            Map::ResponseTrailers => Some(state.trailers[Direction::Response as usize].clone()),
        }
    }

    fn field(&self, map: Map, name: &[u8]) -> Option<Vec<u8>> {
        let state = self.state();
        let trailer = |direction: Direction| {
            let trailers = &state.trailers[direction as usize];
            trailers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.clone())
        };
        match map {
            Map::RequestHeaders => value(&state.request, self.info.is_secure, name),
            Map::ResponseHeaders => value(state.response.as_ref()?, false, name),
            Map::RequestTrailers => trailer(Direction::Request),
            Map::ResponseTrailers => trailer(Direction::Response),
        }
    }

    fn change(&self, map: Map, mutation: Change<'_>) -> bool {
        let mut state = self.state();
        let ContextState { request, response, trailers, is_mutable, .. } = &mut *state;
        let rejected = match (map, response) {
            (Map::RequestHeaders, _) if is_mutable[Direction::Request as usize] => {
                apply_change(request, mutation)
            }
            (Map::ResponseHeaders, Some(response)) if is_mutable[Direction::Response as usize] => {
                apply_change(response, mutation)
            }
            (Map::RequestHeaders | Map::ResponseHeaders, _) => return false,
            (Map::RequestTrailers, _) => {
                change_trailers(&mut trailers[Direction::Request as usize], mutation)
            }
            (Map::ResponseTrailers, _) => {
                change_trailers(&mut trailers[Direction::Response as usize], mutation)
            }
        };
        // An error status would abort the module, and with it the requests of other clients.
        if let Some(name) = rejected {
            state.rejected = Some(name.escape_ascii().take(100).map(char::from).collect());
        }
        true
    }

    fn property(&self, path: &[&[u8]]) -> Option<Vec<u8>> {
        properties::get(&self.info, &self.state(), path)
    }

    fn set_property(&self, path: &[&[u8]], value: &[u8]) {
        let (joined, mut state) = (path.join(&b'.'), self.state());
        state.stored_properties.retain(|(key, _)| *key != joined);
        state.stored_properties.push((joined, value.to_vec()));
    }
}

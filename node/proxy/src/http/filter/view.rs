//! What filters see of an exchange, and what they may change of it.

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_filter::{Change, Map, Pairs, Subject, Way};
use http::{HeaderName, HeaderValue};
use tokio::time::Instant;

use crate::http::{
    edit::{is_editable, is_path},
    head::{Field, Head, Tag, encoded},
    headers,
    reply::is_bodiless,
};

/// An exchange for its filters. They may ask for it as long as it lasts.
pub(crate) struct View {
    facts: Facts,
    parts: Mutex<Parts>,
}

/// Facts about an exchange that do not change.
pub(crate) struct Facts {
    /// The client, and the port that it uses with the proxy or one in front.
    pub(crate) source: SocketAddr,
    pub(crate) destination_port: u16,
    pub(crate) is_secure: bool,
    pub(crate) protocol: &'static str,
    pub(crate) start: Instant,
    pub(crate) route: Option<String>,
    pub(crate) pool: String,
}

/// The parts of an exchange that come and go.
#[derive(Default)]
pub(super) struct Parts {
    pub(super) request: Head,
    pub(super) response: Option<Head>,
    /// The trailers, by [`Way`].
    pub(super) trailers: [Pairs; 2],
    /// The heads that can still be changed, by [`Way`].
    pub(super) is_open: [bool; 2],
    /// The endpoint that was chosen.
    pub(super) upstream: Option<String>,
    /// Values that one filter has left for the others.
    own: Vec<(Vec<u8>, Vec<u8>)>,
}

impl View {
    pub(super) fn new(facts: Facts, request: Head) -> View {
        let parts = Parts { request, is_open: [true, false], ..Parts::default() };
        View { facts, parts: Mutex::new(parts) }
    }

    pub(super) fn parts(&self) -> MutexGuard<'_, Parts> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time of day at `start`, in nanoseconds since 1970.
fn time_of(start: Instant) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "filters want the time of day")]
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.saturating_sub(start.elapsed()).as_nanos()).unwrap_or(i64::MAX)
}

/// Pairs for the first line of a message, in the order in which HTTP/2 has them.
fn line(head: &Head, is_secure: bool) -> Vec<(&'static [u8], Cow<'_, [u8]>)> {
    if head.status() != 0 {
        return vec![(b":status", head.status().to_string().into_bytes().into())];
    }
    let path = match encoded(head.path_and_query()) {
        Cow::Borrowed(path) => Cow::Borrowed(path.as_bytes()),
        Cow::Owned(path) => Cow::Owned(path.into_bytes()),
    };
    let scheme: &[u8] = if is_secure { b"https" } else { b"http" };
    vec![
        (b":authority", head.all(Tag::Host).next().unwrap_or_default().into()),
        (b":path", path),
        (b":method", head.method().into()),
        (b":scheme", scheme.into()),
    ]
}

/// Whether filters are shown a field. What is about one connection is the proxy's own business.
fn is_shown(field: &Field<'_>) -> bool {
    field.tag == Tag::ContentLength
        || field.tag != Tag::Host && HeaderName::from_bytes(field.name).is_ok_and(|name| is_editable(&name))
}

fn pairs(head: &Head, is_secure: bool) -> Pairs {
    let line = line(head, is_secure).into_iter().map(|(name, value)| (name.to_vec(), value.into_owned()));
    let fields = head.iter().filter(is_shown);
    line.chain(fields.map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec()))).collect()
}

fn value(head: &Head, is_secure: bool, name: &[u8]) -> Option<Vec<u8>> {
    if name.starts_with(b":") {
        let found = line(head, is_secure).into_iter().find(|(known, _)| *known == name);
        return found.map(|(_, value)| value.into_owned());
    }
    if name.eq_ignore_ascii_case(b"host") {
        return head.all(Tag::Host).next().map(<[u8]>::to_vec);
    }
    let mut named = head.iter().filter(|field| field.name.eq_ignore_ascii_case(name));
    named.find(is_shown).map(|field| field.value.to_vec())
}

/// Whether a response to this method is read in another way than those to others.
fn is_special(method: &[u8]) -> bool {
    matches!(method, b"HEAD" | b"CONNECT")
}

/// Changes what stands in the first line of a message. False: such a message could not be sent.
fn change_line(head: &mut Head, name: &[u8], value: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(value) else { return false };
    let is_request = head.status() == 0;
    match name {
        b":path" if is_request && is_path(text) => head.set_path(text),
        b":authority" if is_request && headers::is_host(value) => {
            head.retain(|field| field.tag != Tag::Host);
            head.add("Host", &[value]);
        }
        b":method" if is_request && value == head.method() => {}
        // What the client reads behind the head of a response depends on the method that it has sent.
        b":method" if is_request && !is_special(value) && !is_special(head.method()) => {
            if http::Method::from_bytes(value).is_err() {
                return false;
            }
            head.set_method(value);
        }
        // The pool decides how its endpoints are reached.
        b":scheme" => return is_request,
        b":status" if !is_request => {
            let Ok(status @ 200..600) = text.parse::<u16>() else { return false };
            if status != head.status() {
                if is_bodiless(status) || is_bodiless(head.status()) {
                    return false;
                }
                head.set_status(status);
            }
        }
        _ => return false,
    }
    true
}

/// Adds a field, in place of others of its name if `replaces`.
fn set(head: &mut Head, name: &[u8], value: &[u8], replaces: bool) -> bool {
    if name.starts_with(b":") {
        return change_line(head, name, value);
    }
    if name.eq_ignore_ascii_case(b"host") {
        return change_line(head, b":authority", value);
    }
    let value = value.trim_ascii();
    let Ok(parsed) = HeaderName::from_bytes(name) else { return false };
    if HeaderValue::from_bytes(value).is_err() {
        return false;
    }
    if !is_editable(&parsed) {
        // The proxy frames messages itself. Filters may say what is true anyway.
        let same = head.iter().any(|field| field.name.eq_ignore_ascii_case(name) && field.value == value);
        return same;
    }
    if replaces {
        head.remove(name);
    }
    head.add(parsed.as_str(), &[value]);
    true
}

fn change(head: &mut Head, change: Change<'_>) -> bool {
    match change {
        Change::Add(name, value) => {
            head.protect(name);
            set(head, name, value, false)
        }
        Change::Replace(name, value) => set(head, name, value, true),
        Change::Remove(name) => {
            let is_gone = |field: &Field<'_>| is_shown(field) && field.name.eq_ignore_ascii_case(name);
            head.retain(|field| !is_gone(&field));
            head.protect(name);
            true
        }
        Change::All(pairs) => {
            let before = head.clone();
            let has_length = pairs.iter().any(|(name, _)| name.eq_ignore_ascii_case(b"content-length"));
            head.retain(|field| !is_shown(&field) || field.tag == Tag::ContentLength && has_length);
            let others = pairs.iter().filter(|(name, _)| !name.eq_ignore_ascii_case(b"content-length"));
            // Each of them is set, even if one before it was refused.
            let done = others.fold(true, |done, (name, value)| set(head, name, value, false) && done);
            head.protect_changes(&before);
            done
        }
    }
}

fn change_trailers(trailers: &mut Pairs, change: Change<'_>) -> bool {
    let is_proper = |name: &[u8], value: &[u8]| {
        headers::is_trailer(crate::http::head::tag(name))
            && HeaderName::from_bytes(name).is_ok()
            && HeaderValue::from_bytes(value).is_ok()
    };
    match change {
        Change::Add(name, value) | Change::Replace(name, value) if !is_proper(name, value) => return false,
        Change::Add(name, value) => trailers.push((name.to_vec(), value.to_vec())),
        Change::Replace(name, value) => {
            trailers.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
            trailers.push((name.to_vec(), value.to_vec()));
        }
        Change::Remove(name) => trailers.retain(|(known, _)| !known.eq_ignore_ascii_case(name)),
        Change::All(pairs) if !pairs.iter().all(|(name, value)| is_proper(name, value)) => return false,
        Change::All(pairs) => *trailers = pairs,
    }
    true
}

impl Subject for View {
    fn fields(&self, map: Map) -> Option<Pairs> {
        let parts = self.parts();
        match map {
            Map::RequestHeaders => Some(pairs(&parts.request, self.facts.is_secure)),
            Map::ResponseHeaders => parts.response.as_ref().map(|head| pairs(head, false)),
            Map::RequestTrailers => Some(parts.trailers[Way::Request as usize].clone()),
            Map::ResponseTrailers => Some(parts.trailers[Way::Response as usize].clone()),
        }
    }

    fn field(&self, map: Map, name: &[u8]) -> Option<Vec<u8>> {
        let parts = self.parts();
        let trailer = |way: Way| {
            let trailers = &parts.trailers[way as usize];
            trailers
                .iter()
                .find(|(known, _)| known.eq_ignore_ascii_case(name))
                .map(|(_, value)| value.clone())
        };
        match map {
            Map::RequestHeaders => value(&parts.request, self.facts.is_secure, name),
            Map::ResponseHeaders => value(parts.response.as_ref()?, false, name),
            Map::RequestTrailers => trailer(Way::Request),
            Map::ResponseTrailers => trailer(Way::Response),
        }
    }

    fn change(&self, map: Map, wanted: Change<'_>) -> bool {
        let mut parts = self.parts();
        let Parts { request, response, trailers, is_open, .. } = &mut *parts;
        match (map, response) {
            (Map::RequestHeaders, _) => is_open[Way::Request as usize] && change(request, wanted),
            (Map::ResponseHeaders, Some(response)) => {
                is_open[Way::Response as usize] && change(response, wanted)
            }
            (Map::ResponseHeaders, None) => false,
            (Map::RequestTrailers, _) => change_trailers(&mut trailers[Way::Request as usize], wanted),
            (Map::ResponseTrailers, _) => change_trailers(&mut trailers[Way::Response as usize], wanted),
        }
    }

    fn property(&self, path: &[&[u8]]) -> Option<Vec<u8>> {
        let parts = self.parts();
        let joined = path.join(&b'.');
        if let Some((_, value)) = parts.own.iter().find(|(known, _)| *known == joined) {
            return Some(value.clone());
        }
        let Facts { source, destination_port, is_secure, protocol, start, route, pool } = &self.facts;
        let number = |number: i64| Some(number.to_le_bytes().to_vec());
        let text = |text: &str| Some(text.as_bytes().to_vec());
        let request = |name: &[u8]| value(&parts.request, *is_secure, name);
        match path {
            [b"request", b"headers", name] => request(name),
            [b"response", b"headers", name] => value(parts.response.as_ref()?, false, name),
            [b"request", b"path"] => request(b":path"),
            [b"request", b"url_path"] => text(parts.request.path()),
            [b"request", b"query"] => text(parts.request.query()),
            [b"request", b"host"] => request(b":authority"),
            [b"request", b"scheme"] => request(b":scheme"),
            [b"request", b"method"] => request(b":method"),
            [b"request", b"referer"] => request(b"referer"),
            [b"request", b"useragent"] => request(b"user-agent"),
            [b"request", b"id"] => request(b"x-request-id"),
            [b"request", b"protocol"] => text(protocol),
            [b"request", b"time"] => number(time_of(*start)),
            [b"response", b"code"] => number(parts.response.as_ref()?.status().into()),
            [b"source", b"address"] => text(&source.to_string()),
            [b"source", b"port"] => number(source.port().into()),
            [b"destination", b"port"] => number((*destination_port).into()),
            [b"upstream", b"address"] => parts.upstream.as_deref().and_then(text),
            [b"upstream", b"port"] => {
                let port = parts.upstream.as_deref()?.rsplit(':').next()?;
                number(port.parse().ok()?)
            }
            [b"route_name"] | [b"xds", b"route_name"] => route.as_deref().and_then(text),
            [b"cluster_name"] | [b"xds", b"cluster_name"] => text(pool),
            _ => None,
        }
    }

    fn set_property(&self, path: &[&[u8]], value: &[u8]) {
        let (joined, mut parts) = (path.join(&b'.'), self.parts());
        parts.own.retain(|(known, _)| *known != joined);
        parts.own.push((joined, value.to_vec()));
    }
}

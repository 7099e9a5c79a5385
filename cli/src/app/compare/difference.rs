//! Reduces a response to the aspects that a client depends on, and decides which of them differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use hyper::{HeaderMap, StatusCode, header::HeaderValue};

/// Headers that describe the connection, the framing, the moment or the proxy itself, and so differ between any two.
const INCIDENTAL_HEADERS: [&str; 7] =
    ["age", "connection", "content-length", "date", "keep-alive", "server", "transfer-encoding"];

/// The status of a request that could not be sent, and so proves nothing about either proxy.
pub(super) const HANDSHAKE_FAILED: &str = "TLS handshake failed";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Aspect {
    /// The status code, or why there was no response.
    Status,
    Certificate,
    Header(String),
    /// The attributes of the cookie with this name. Its value identifies a session, and is never shown.
    Cookie(String),
    Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Response(pub(super) BTreeMap<Aspect, String>);

/// The values of an aspect; `None` where a response lacks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) aspect: Aspect,
    pub(super) old: Option<String>,
    pub(super) new: Option<String>,
}

impl Response {
    /// `origin` is the scheme and the host of the request, against which a `Location` is resolved.
    pub(super) fn new(status: StatusCode, headers: &HeaderMap, body: String, origin: &str) -> Self {
        let mut aspects =
            BTreeMap::from([(Aspect::Status, status.as_str().to_owned()), (Aspect::Body, body)]);
        for (name, value) in headers.iter().filter(|(name, _)| !INCIDENTAL_HEADERS.contains(&name.as_str())) {
            let (aspect, value) = header_aspect(name.as_str(), value, origin);
            aspects.entry(aspect).and_modify(|all| *all = format!("{all}, {value}")).or_insert(value);
        }
        // Clients follow a redirect without showing its page, which each proxy words differently.
        if status.is_redirection() && headers.contains_key("location") {
            aspects.remove(&Aspect::Body);
            aspects.remove(&Aspect::Header("content-type".to_owned()));
        }
        Self(aspects)
    }

    pub(super) fn failed(reason: &str) -> Self {
        Self(BTreeMap::from([(Aspect::Status, reason.to_owned())]))
    }

    pub(super) fn has_arrived(&self) -> bool {
        self.0.get(&Aspect::Status).is_some_and(|status| status.parse::<StatusCode>().is_ok())
    }
}

impl Aspect {
    fn is_named(&self, name: &str) -> bool {
        let own = match self {
            Self::Status => return false,
            Self::Certificate => "certificate",
            Self::Header(name) => name,
            Self::Cookie(_) => "set-cookie",
            Self::Body => "body",
        };
        own.eq_ignore_ascii_case(name.trim())
    }
}

impl fmt::Display for Aspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status => f.write_str("status"),
            Self::Certificate => f.write_str("certificate"),
            Self::Header(name) => write!(f, "header {name}"),
            Self::Cookie(name) => write!(f, "cookie {name}"),
            Self::Body => f.write_str("body"),
        }
    }
}

/// Returns what `new` has differently from both responses of the old proxy.
///
/// If the status differs, so does most of the rest, and only the status is returned. A value that varies between the old
/// responses may be anything in the new one, but it must be present.
pub(super) fn find(
    old: &Response,
    old_again: &Response,
    new: &Response,
    ignored: &[String],
) -> Vec<Difference> {
    let status = new.0.get(&Aspect::Status).filter(|status| *status != HANDSHAKE_FAILED);
    let has_status = |response: &&Response| response.0.get(&Aspect::Status) == status;
    let difference = |aspect: &Aspect, old: &Response| Difference {
        aspect: aspect.clone(),
        old: old.0.get(aspect).cloned(),
        new: new.0.get(aspect).cloned(),
    };
    let comparable: Vec<_> = [old, old_again].into_iter().filter(has_status).collect();
    let (Some(first), Some(second)) = (comparable.first(), comparable.last()) else {
        return vec![difference(&Aspect::Status, old)];
    };
    let differs = |aspect: &&Aspect| match (first.0.get(aspect), second.0.get(aspect), new.0.get(aspect)) {
        (first, second, new) if first == second => first != new,
        (first, second, new) => first.is_some() && second.is_some() && new.is_none(),
    };
    let aspects: BTreeSet<_> = first.0.keys().chain(new.0.keys()).collect();
    let compared = aspects.into_iter().filter(|aspect| !ignored.iter().any(|name| aspect.is_named(name)));
    compared.filter(differs).map(|aspect| difference(aspect, first)).collect()
}

fn header_aspect(name: &str, value: &HeaderValue, origin: &str) -> (Aspect, String) {
    let value = String::from_utf8_lossy(value.as_bytes());
    let value = match name {
        "set-cookie" => return cookie_aspect(&value),
        "location" if value.starts_with('/') && !value.starts_with("//") => format!("{origin}{value}"),
        _ => value.into_owned(),
    };
    (Aspect::Header(name.to_owned()), value)
}

fn cookie_aspect(cookie: &str) -> (Aspect, String) {
    let mut parts = cookie.split(';').map(str::trim);
    let name = parts.next().and_then(|pair| pair.split_once('=')).map_or("", |(name, _)| name);
    let normalize = |attribute: &str| match attribute.split_once('=') {
        Some((name, _)) if name.eq_ignore_ascii_case("expires") => "expires".to_owned(),
        Some((name, value)) => format!("{}={value}", name.to_ascii_lowercase()),
        None => attribute.to_ascii_lowercase(),
    };
    let attributes: BTreeSet<_> = parts.map(normalize).collect();
    (Aspect::Cookie(name.to_owned()), Vec::from_iter(attributes).join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `STATUS|NAME: VALUE|…|BODY`.
    fn response(text: &'static str) -> Response {
        let parts: Vec<_> = text.split('|').collect();
        let header = |line: &&'static str| {
            let (name, value) = line.split_once(": ").unwrap();
            (name.parse().unwrap(), value.parse().unwrap())
        };
        let headers = parts[1..parts.len() - 1].iter().map(header).collect();
        Response::new(parts[0].parse().unwrap(), &headers, parts[parts.len() - 1].to_owned(), "http://a")
    }

    #[test]
    fn a_request_that_was_not_sent_is_never_equal() {
        for (reason, differences) in [(HANDSHAKE_FAILED, 1), ("connection closed", 0)] {
            let failed = Response::failed(reason);
            assert_eq!(find(&failed, &failed, &failed, &[]).len(), differences);
        }
    }

    #[test]
    fn only_what_the_old_proxy_keeps_constant_must_be_equal() {
        for (old, old_again, new, expected) in [
            ("200|date: 1|server: a|x", "200|date: 1|server: a|x", "200|date: 2|x", ""),
            ("200|a: 1|x", "200|a: 1|x", "200|b: 1|y", "header a, header b, body"),
            ("200|a: 1|x", "200|a: 1|x", "404|y", "status"),
            ("200|id: 1|x", "200|id: 3|z", "200|id: 2|y", ""),
            ("200|id: 1|x", "200|id: 3|x", "200|x", "header id"),
            ("200|hit: 1|x", "200|x", "200|x", ""),
            ("503|y", "200|x", "200|x", ""),
            ("503|y", "200|x", "404|x", "status"),
            ("200|a: 1|a: 2|x", "200|a: 1|a: 2|x", "200|a: 1, 2|x", ""),
            ("301|location: /b|x", "301|location: /b|x", "301|location: http://a/b|y", ""),
            ("301|location: /b|x", "301|location: /b|x", "301|location: https://a/b|x", "header location"),
            (
                "200|set-cookie: s=1; Secure|",
                "200|set-cookie: s=3; Secure|",
                "200|set-cookie: s=2|",
                "cookie s",
            ),
            ("200|set-cookie: s=1; A; B|", "200|set-cookie: s=1; A; B|", "200|set-cookie: s=2; b; a|", ""),
            ("200|x-ignored: 1|x", "200|x-ignored: 1|x", "200|x", ""),
        ] {
            let found = find(&response(old), &response(old_again), &response(new), &["X-Ignored".to_owned()]);
            let aspects: Vec<_> = found.iter().map(|difference| difference.aspect.to_string()).collect();
            assert_eq!(aspects.join(", "), expected, "{old} against {new}");
        }
    }
}

//! The template language of headers, redirects, rewrites, cache keys and logs. The proxy expands what this parses.

use regex::bytes::Regex;

use crate::{LogField, TextPart, claim_name, find_placeholders, split_at_groups};

/// A property of the request or its connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placeholder {
    ClientIp,
    Host,
    Method,
    Path,
    Scheme,
    Uri,
    Query,
    Protocol,
    Port,
    RequestId,
    TlsVersion,
    TlsCipher,
    TlsSni,
    ClientCertSubject,
    ClientCertSan,
    ClientCertFingerprint,
    Claim(String),
    /// In lower case.
    Header(String),
    Cookie(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Text(String),
    Placeholder(Placeholder),
    /// A capture group of the route's path regex.
    Group(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPart {
    Text(String),
    Request(Placeholder),
    Field(LogField),
    Time(Interval, Unit),
    TimeLocal,
    Connection,
    ConnectionRequests,
    User,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interval {
    Duration,
    FirstByte,
    UpstreamConnect,
    UpstreamHeader,
    UpstreamResponse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Seconds,
    Millis,
}

pub(crate) const NAMES: [(&str, Placeholder); 16] = [
    ("{client_ip}", Placeholder::ClientIp),
    ("{host}", Placeholder::Host),
    ("{method}", Placeholder::Method),
    ("{path}", Placeholder::Path),
    ("{scheme}", Placeholder::Scheme),
    ("{uri}", Placeholder::Uri),
    ("{query}", Placeholder::Query),
    ("{protocol}", Placeholder::Protocol),
    ("{port}", Placeholder::Port),
    ("{request_id}", Placeholder::RequestId),
    ("{tls_version}", Placeholder::TlsVersion),
    ("{tls_cipher}", Placeholder::TlsCipher),
    ("{tls_sni}", Placeholder::TlsSni),
    ("{client_cert_subject}", Placeholder::ClientCertSubject),
    ("{client_cert_san}", Placeholder::ClientCertSan),
    ("{client_cert_fingerprint}", Placeholder::ClientCertFingerprint),
];

impl Placeholder {
    /// `written` includes the braces.
    pub(crate) fn parse(written: &str) -> Option<Self> {
        if let Some(name) = claim_name(written) {
            return Some(Self::Claim(name.to_owned()));
        }
        match written[1..written.len() - 1]
            .split_once('.')
            .filter(|(_, name)| crate::validate::is_header_name(name))
        {
            Some(("header", name)) => Some(Self::Header(name.to_ascii_lowercase())),
            Some(("cookie", name)) => Some(Self::Cookie(name.to_owned())),
            Some(_) | None => NAMES.into_iter().find(|(name, _)| *name == written).map(|(_, found)| found),
        }
    }

    /// Whether it says who the client is.
    pub fn is_identity(&self) -> bool {
        matches!(
            self,
            Self::Claim(_) | Self::ClientCertSubject | Self::ClientCertSan | Self::ClientCertFingerprint
        )
    }

    /// Whether its value is a part of a URL, with its delimiters and escapes.
    pub fn is_url_text(&self) -> bool {
        matches!(self, Self::Path | Self::Uri | Self::Query)
    }
}

/// Braces around anything but a placeholder are text. `pattern` is the route's path regex.
pub fn parse(text: &str, pattern: Option<&Regex>) -> Vec<Part> {
    let parts =
        pattern.map_or_else(|| vec![TextPart::Literal(text)], |pattern| split_at_groups(text, pattern));
    let split_part = |part| match part {
        TextPart::Literal(text) => {
            split(text, Part::Text, |written| Placeholder::parse(written).map(Part::Placeholder))
        }
        TextPart::Group(number) => vec![Part::Group(number)],
    };
    parts.into_iter().flat_map(split_part).collect()
}

/// Whether a text has a placeholder or a capture group.
pub fn is_template(parts: &[Part]) -> bool {
    parts.iter().any(|part| !matches!(part, Part::Text(_)))
}

pub fn parse_log(text: &str) -> Vec<LogPart> {
    split(text, LogPart::Text, LogPart::parse)
}

impl LogPart {
    pub(crate) fn parse(written: &str) -> Option<Self> {
        let name = &written[1..written.len() - 1];
        let time = |suffix, unit| Some(Self::Time(Interval::parse(name.strip_suffix(suffix)?)?, unit));
        // A field also has a value in a TCP session, but `path` has the query.
        let field = |name| LogField::parse(name).filter(|field| *field != LogField::Path).map(Self::Field);
        match name {
            "time_local" => Some(Self::TimeLocal),
            "connection" => Some(Self::Connection),
            "connection_requests" => Some(Self::ConnectionRequests),
            "user" => Some(Self::User),
            "client_ip" => field("client"),
            _ => (time("_ms", Unit::Millis).or_else(|| time("_s", Unit::Seconds)))
                .or_else(|| field(name))
                .or_else(|| Placeholder::parse(written).map(Self::Request)),
        }
    }
}

impl Interval {
    fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "duration" => Self::Duration,
            "first_byte" => Self::FirstByte,
            "upstream_connect" => Self::UpstreamConnect,
            "upstream_header" => Self::UpstreamHeader,
            "upstream_response" => Self::UpstreamResponse,
            _ => return None,
        })
    }
}

fn split<T>(text: &str, literal: fn(String) -> T, parse: impl Fn(&str) -> Option<T>) -> Vec<T> {
    let (mut parts, mut start) = (Vec::new(), 0);
    for (at, written) in find_placeholders(text) {
        // `${name}` is a capture group.
        let is_free = at >= start && !text[..at].ends_with('$');
        let Some(part) = parse(written).filter(|_| is_free) else { continue };
        parts.extend((at > start).then(|| literal(text[start..at].to_owned())));
        parts.push(part);
        start = at + written.len();
    }
    parts.extend((start < text.len()).then(|| literal(text[start..].to_owned())));
    parts
}

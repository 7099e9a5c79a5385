//! Expands placeholders such as `{client_ip}`, `{header.accept}` and `$1`, encoded for where they stand. Performs no I/O.

use std::borrow::Cow;

use flotilla_http::{
    head::Head,
    percent::{decoded_bytes, write_component, write_encoded},
};
use flotilla_spec::{
    TlsVersion,
    template::{self, Part, Placeholder},
};
use regex::bytes::Regex;

use crate::{
    claims::Claims,
    connection_info::TlsSession,
    headers::{self, ClientInfo},
    identity::Identity,
    path::OriginalPath,
};

#[derive(Debug)]
pub struct Template {
    parts: Vec<(Part, Encoding)>,
    /// The route's path regex, if the template refers to one of its capture groups.
    pattern: Option<Regex>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    /// No value has a line break, so each is valid in a header.
    None,
    /// The value is a part of a URL already, and keeps its delimiters.
    UrlText,
    /// Encodes only these delimiters.
    Delimiters(&'static [u8]),
    Component,
    /// A component whose value is percent-encoded already.
    Recoded,
    /// Anything but one segment of a path makes the expansion fail.
    Segment,
}

/// The values, other than the request head, from which placeholders are expanded.
#[derive(Clone, Copy)]
pub struct TemplateInput<'a> {
    pub client_info: &'a ClientInfo,
    pub identity: Option<&'a Identity>,
    pub claims: Option<&'a Claims>,
    pub tls: Option<&'a TlsSession>,
    /// Replaces the request's host in `{host}`.
    pub host: Option<&'a str>,
    /// Empty unless a template uses it.
    pub request_id: &'a [u8],
    /// `None` for HTTP/1, whose request line has it.
    pub version: Option<&'static str>,
    pub original_path: Option<&'a OriginalPath>,
    /// Replaces the request's path in capture groups, if the route has matched the URL of a file that stands in for it.
    pub matched_path: Option<&'a str>,
}

impl Template {
    /// Returns `None` if the value has no placeholders. `pattern` is the route's path regex.
    pub(crate) fn for_header(text: &str, pattern: Option<&Regex>) -> Option<Template> {
        Template::new(template::parse(text, pattern), pattern, |_| Encoding::None).unless_literal()
    }

    pub(crate) fn for_response_header(name: &str, text: &str, pattern: Option<&Regex>) -> Option<Template> {
        match name.eq_ignore_ascii_case("location") {
            _ if !template::is_template(&template::parse(text, pattern)) => None,
            true => Template::for_url(text, pattern),
            false if name.eq_ignore_ascii_case("set-cookie") => {
                let encoding = |part: &Part| {
                    if matches!(part, Part::Text(_)) { Encoding::None } else { Encoding::Delimiters(b";") }
                };
                Some(Template::new(template::parse(text, pattern), pattern, encoding))
            }
            false => Template::for_header(text, pattern),
        }
    }

    /// In the value of a parameter, as in `?next={uri}`, a part of the request's URL is encoded like any other text.
    pub(crate) fn for_url(text: &str, pattern: Option<&Regex>) -> Option<Template> {
        let (mut is_after_path, mut is_in_value) = (false, false);
        let encoding = |part: &Part| match part {
            Part::Text(text) => {
                for byte in text.bytes() {
                    is_after_path |= matches!(byte, b'?' | b'#');
                    is_in_value =
                        is_after_path && (byte == b'=' || is_in_value && !matches!(byte, b'&' | b'#'));
                }
                Encoding::None
            }
            Part::Group(_) if is_in_value => Encoding::Delimiters(b"&+;"),
            Part::Group(_) => Encoding::None,
            Part::Placeholder(one) if !is_in_value && (one.is_url_text() || *one == Placeholder::Host) => {
                Encoding::UrlText
            }
            Part::Placeholder(_) => Encoding::Component,
        };
        Template::new(template::parse(text, pattern), pattern, encoding).unless_literal()
    }

    /// For the value of a query parameter, which is plain text as a whole.
    pub(super) fn for_parameter(text: &str, pattern: Option<&Regex>) -> Template {
        let encoding = |part: &Part| {
            if matches!(part, Part::Group(_)) { Encoding::Recoded } else { Encoding::Component }
        };
        Template::new(template::parse(text, pattern), pattern, encoding)
    }

    /// For a part of the path that a target gets. `separator` precedes each value.
    pub(super) fn for_path(text: &str, separator: &str) -> Option<Template> {
        let parts = template::parse(text, None).into_iter().flat_map(|part| {
            [matches!(part, Part::Placeholder(_)).then(|| Part::Text(separator.to_owned())), Some(part)]
        });
        let encoding =
            |part: &Part| if matches!(part, Part::Text(_)) { Encoding::None } else { Encoding::Segment };
        Template::new(parts.flatten().collect(), None, encoding).unless_literal()
    }

    fn new(
        parts: Vec<Part>,
        pattern: Option<&Regex>,
        mut encoding: impl FnMut(&Part) -> Encoding,
    ) -> Template {
        let pattern = pattern.filter(|_| parts.iter().any(|part| matches!(part, Part::Group(_)))).cloned();
        let with_encoding = |part| {
            let encoding = encoding(&part);
            (part, encoding)
        };
        Template { parts: parts.into_iter().map(with_encoding).collect(), pattern }
    }

    fn unless_literal(self) -> Option<Template> {
        self.parts.iter().any(|(part, _)| !matches!(part, Part::Text(_))).then_some(self)
    }

    pub(crate) fn uses_request_id(&self) -> bool {
        self.parts.iter().any(|(part, _)| *part == Part::Placeholder(Placeholder::RequestId))
    }

    pub(crate) fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.parts
            .iter()
            .filter_map(|(part, _)| if let Part::Placeholder(one) = part { Some(one) } else { None })
    }

    pub(super) fn copied_fields(&self) -> impl Iterator<Item = Placeholder> {
        self.placeholders()
            .filter(|one| matches!(one, Placeholder::Header(_) | Placeholder::Cookie(_)))
            .cloned()
    }

    /// Returns the client's address if the template is only `{client_ip}`. This most common one needs no buffer.
    pub(super) fn as_client_ip<'a>(&self, client_info: &'a ClientInfo) -> Option<&'a [u8]> {
        let is_client_ip = matches!(*self.parts, [(Part::Placeholder(Placeholder::ClientIp), _)]);
        is_client_ip.then(|| client_info.client_ascii()).filter(|address| !address.is_empty())
    }

    /// Appends the expansion to `out`. A placeholder without a value expands to nothing. Returns false if that was a part
    /// of an identity, or if a value is not the segment that it must be.
    pub fn expand(&self, request: &Head, input: TemplateInput<'_>, out: &mut Vec<u8>) -> bool {
        let path = || input.matched_path.map_or(request.path_bytes(), str::as_bytes);
        let groups = self.pattern.as_ref().and_then(|pattern| pattern.captures(path()));
        let mut is_complete = true;
        for (part, encoding) in &self.parts {
            let value = match part {
                Part::Text(text) => text.as_bytes().into(),
                Part::Group(number) => {
                    let group = groups.as_ref().and_then(|groups| groups.get(*number));
                    group.map_or(&[][..], |group| group.as_bytes()).into()
                }
                Part::Placeholder(placeholder) => {
                    let value = input.value(placeholder, request);
                    is_complete &= !(value.is_empty() && placeholder.is_identity());
                    // The target of `OPTIONS *` would otherwise continue the host before it.
                    let is_path = matches!(placeholder, Placeholder::Path | Placeholder::Uri);
                    if is_path && *encoding == Encoding::UrlText && !value.starts_with(b"/") {
                        b"/".into()
                    } else {
                        value
                    }
                }
            };
            is_complete &= encoding.write(&value, out);
        }
        is_complete
    }

    /// Returns the value of a response header; `None` if it must be left out.
    pub(crate) fn response_value(&self, request: &Head, input: TemplateInput<'_>) -> Option<Vec<u8>> {
        let mut value = Vec::new();
        self.expand(request, input, &mut value).then_some(())?;
        let is_url = self.parts.iter().any(|(_, encoding)| *encoding != Encoding::None);
        let names_host = matches!(self.parts.first(), Some((Part::Text(text), _)) if text.starts_with("//"));
        // Browsers read `//host` and `/\host` as another site.
        let slashes = value.iter().take_while(|byte| matches!(byte, b'/' | b'\\')).count();
        if slashes > 1 && (is_url || self.pattern.is_some()) && !names_host {
            value.splice(..slashes, *b"/");
        }
        Some(value.trim_ascii().to_vec()).filter(|value| !value.is_empty())
    }
}

impl PartialEq for Template {
    fn eq(&self, other: &Template) -> bool {
        self.parts == other.parts
            && self.pattern.as_ref().map(Regex::as_str) == other.pattern.as_ref().map(Regex::as_str)
    }
}

impl Eq for Template {}

impl Encoding {
    /// Returns whether the value is allowed.
    #[inline]
    fn write(self, value: &[u8], out: &mut Vec<u8>) -> bool {
        match self {
            Self::None => out.extend_from_slice(value),
            Self::UrlText => {
                write_encoded(value, |byte| byte.is_ascii_graphic() && !b"#\\".contains(&byte), out)
            }
            Self::Delimiters(delimiters) => write_encoded(value, |byte| !delimiters.contains(&byte), out),
            Self::Component | Self::Segment => write_component(value, out),
            Self::Recoded => {
                let text = String::from_utf8_lossy(value);
                write_component(&Vec::from_iter(decoded_bytes(&text).map(|(byte, _)| byte)), out);
            }
        }
        // Some servers decode a path before they split it, or twice, and some cut a segment at `;`.
        self != Self::Segment
            || !(value.iter().all(|byte| *byte == b'.') || value.iter().any(|byte| b"/\\%;".contains(byte)))
    }
}

impl<'a> TemplateInput<'a> {
    /// Has no more than the client's address and scheme.
    #[inline]
    pub fn new(client_info: &'a ClientInfo) -> Self {
        let (identity, claims, tls, host, version, original_path) = Default::default();
        TemplateInput {
            client_info,
            identity,
            claims,
            tls,
            host,
            request_id: b"",
            version,
            original_path,
            matched_path: None,
        }
    }

    /// Returns the path as the client sent it, unless a filter has replaced it.
    pub(crate) fn sent_path(&self, request: &'a Head) -> &'a str {
        let original = self.original_path.filter(|original| original.normalized == request.path());
        original.map_or(request.path(), |original| &original.sent)
    }

    pub fn owned_value(self, placeholder: &Placeholder, request: &Head) -> Vec<u8> {
        self.value(placeholder, request).into_owned()
    }

    pub fn value(self, placeholder: &'a Placeholder, request: &'a Head) -> Cow<'a, [u8]> {
        let TemplateInput { client_info, identity, claims, tls, host, request_id, version, .. } = self;
        Cow::Borrowed(match placeholder {
            Placeholder::RequestId => request_id,
            Placeholder::TlsVersion => match client_info.tls {
                Some(TlsVersion::V12) => b"TLSv1.2",
                Some(TlsVersion::V13) => b"TLSv1.3",
                None => b"",
            },
            Placeholder::TlsCipher => tls.and_then(|tls| tls.cipher?.as_str()).unwrap_or_default().as_bytes(),
            Placeholder::TlsSni => tls.and_then(|tls| tls.name.as_deref()).unwrap_or_default().as_bytes(),
            Placeholder::ClientCertSubject => identity.map_or(&[], |identity| identity.subject.as_bytes()),
            Placeholder::ClientCertSan => identity.map_or(&[], |identity| identity.san.as_bytes()),
            Placeholder::ClientCertFingerprint => {
                identity.map_or(&[], |identity| identity.fingerprint.as_bytes())
            }
            Placeholder::ClientIp => client_info.client_ascii(),
            Placeholder::Host => host.map_or_else(|| headers::host_bytes(request), str::as_bytes),
            Placeholder::Method => request.method(),
            Placeholder::Path => request.path_bytes(),
            Placeholder::Scheme if client_info.is_secure() => b"https",
            Placeholder::Scheme => b"http",
            Placeholder::Query => request.query().as_bytes(),
            Placeholder::Protocol => {
                version.unwrap_or(if request.is_http10() { "HTTP/1.0" } else { "HTTP/1.1" }).as_bytes()
            }
            Placeholder::Port => client_info.local_port(),
            // The proxy's own cookies are credentials.
            Placeholder::Cookie(name) if flotilla_oidc::is_own_cookie(name.as_bytes()) => b"",
            Placeholder::Cookie(name) => request.cookies(name).next().unwrap_or_default(),
            Placeholder::Uri => {
                let query = &request.path_and_query_bytes()[request.path_bytes().len()..];
                return [self.sent_path(request).as_bytes(), query].concat().into();
            }
            Placeholder::Header(name) => {
                let separator: &[u8] = if name == "cookie" { b"; " } else { b", " };
                return Vec::from_iter(request.get_all_named(name.as_bytes())).join(separator).into();
            }
            Placeholder::Claim(name) => {
                return claims
                    .map(|claims| claims.header_value(name))
                    .unwrap_or_default()
                    .into_bytes()
                    .into();
            }
        })
    }
}

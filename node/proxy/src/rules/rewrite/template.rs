//! Placeholders in request header values and redirect paths: `{client_ip}`, `{claim.sub}`, `$1`. Performs no I/O.

use flotilla_http::head::Head;
use flotilla_spec::{TextPart, claim_name, find_placeholders, split_at_groups};
use regex::bytes::Regex;

use crate::{
    auth::Claims,
    config::TlsVersion,
    rules::{
        connection_info::TlsSession,
        headers::{self, ClientInfo},
    },
    tls::identity::Identity,
};

/// A template for a header value or redirect path, with placeholders in braces. Braces around anything other than a
/// known placeholder are literal text.
#[derive(Debug)]
pub(crate) struct Template {
    parts: Vec<Part>,
    /// The route's path regex, if a placeholder in the template refers to one of its capture groups.
    pattern: Option<Regex>,
}

/// The values, other than the request head, from which the placeholders in a header or redirect template are expanded.
#[derive(Clone, Copy)]
pub(crate) struct TemplateInput<'a> {
    pub(crate) client_info: &'a ClientInfo,
    pub(crate) identity: Option<&'a Identity>,
    pub(crate) claims: Option<&'a Claims>,
    pub(crate) tls: Option<&'a TlsSession>,
    /// Replaces the request's host in `{host}`.
    pub(crate) host: Option<&'a str>,
    /// The request id for the `{request_id}` placeholder; empty unless a template uses it.
    pub(crate) request_id: &'a [u8],
}

impl<'a> TemplateInput<'a> {
    /// Creates the values for template placeholders from the client info alone, without a client certificate, JWT
    /// claims, TLS session or request id.
    pub(crate) fn new(client_info: &'a ClientInfo) -> Self {
        TemplateInput { client_info, identity: None, claims: None, tls: None, host: None, request_id: b"" }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Text(Box<str>),
    Variable(Variable),
    Claim(Box<str>),
    Group(usize),
}

/// A property of the request or its connection, such as the client's IP address, that a placeholder in a header value
/// or redirect path expands to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variable {
    ClientIp,
    Host,
    Method,
    Path,
    Scheme,
    ClientCertSubject,
    ClientCertSan,
    ClientCertFingerprint,
    RequestId,
    TlsVersion,
    TlsCipher,
    TlsSni,
}

const VARIABLES: [(&str, Variable); 12] = [
    ("{request_id}", Variable::RequestId),
    ("{tls_version}", Variable::TlsVersion),
    ("{tls_cipher}", Variable::TlsCipher),
    ("{tls_sni}", Variable::TlsSni),
    ("{client_cert_subject}", Variable::ClientCertSubject),
    ("{client_cert_san}", Variable::ClientCertSan),
    ("{client_cert_fingerprint}", Variable::ClientCertFingerprint),
    ("{client_ip}", Variable::ClientIp),
    ("{host}", Variable::Host),
    ("{method}", Variable::Method),
    ("{path}", Variable::Path),
    ("{scheme}", Variable::Scheme),
];

impl Template {
    /// Parses a configured request header value as a template; `None` if it has no placeholders such as `{client_ip}`
    /// or `$1`. `pattern` is the route's path regex, whose capture groups `$1` and the like refer to.
    pub(crate) fn for_header(text: &str, pattern: Option<&Regex>) -> Option<Template> {
        Template::parse(text, pattern, push_variables)
    }

    /// Parses a redirect path as a template in which only regex capture references such as `$1` are expanded; `None` if
    /// it contains none.
    pub(crate) fn for_path(text: &str, pattern: Option<&Regex>) -> Option<Template> {
        Template::parse(text, pattern, |text, parts| parts.push(Part::Text(text.into())))
    }

    fn parse(
        text: &str,
        pattern: Option<&Regex>,
        push_literal: fn(&str, &mut Vec<Part>),
    ) -> Option<Template> {
        let mut parts = Vec::new();
        for part in
            pattern.map_or_else(|| vec![TextPart::Literal(text)], |pattern| split_at_groups(text, pattern))
        {
            match part {
                TextPart::Literal(text) => push_literal(text, &mut parts),
                TextPart::Group(number) => parts.push(Part::Group(number)),
            }
        }
        let pattern = pattern.filter(|_| parts.iter().any(|part| matches!(part, Part::Group(_)))).cloned();
        parts.iter().any(|part| !matches!(part, Part::Text(_))).then_some(Template { parts, pattern })
    }

    pub(super) fn uses_request_id(&self) -> bool {
        self.parts.contains(&Part::Variable(Variable::RequestId))
    }

    /// Returns the client's address if a header value template consists only of the placeholder `{client_ip}`. This
    /// most common template can be expanded without a buffer.
    pub(super) fn as_client_ip<'a>(&self, client_info: &'a ClientInfo) -> Option<&'a [u8]> {
        let is_client_ip = matches!(*self.parts, [Part::Variable(Variable::ClientIp)]);
        is_client_ip.then(|| client_info.client_ascii()).filter(|address| !address.is_empty())
    }

    /// Appends the template to `out` with its placeholders expanded. A placeholder without a value expands to nothing.
    /// Stops and returns false if that was a claim or a part of the client certificate.
    pub(crate) fn expand(&self, request: &Head, input: TemplateInput<'_>, out: &mut Vec<u8>) -> bool {
        use Variable::{ClientCertFingerprint, ClientCertSan, ClientCertSubject};
        let groups = self.pattern.as_ref().and_then(|pattern| pattern.captures(request.path_bytes()));
        self.parts.iter().all(|part| {
            let start = out.len();
            match part {
                Part::Text(text) => out.extend_from_slice(text.as_bytes()),
                Part::Variable(variable) => out.extend_from_slice(variable.value(request, input)),
                Part::Claim(name) => out
                    .extend(input.claims.map(|claims| claims.header_value(name)).unwrap_or_default().bytes()),
                Part::Group(number) => {
                    let group = groups.as_ref().and_then(|groups| groups.get(*number));
                    out.extend_from_slice(group.map_or(&[], |group| group.as_bytes()));
                }
            }
            out.len() > start
                || !matches!(
                    part,
                    Part::Claim(_)
                        | Part::Variable(ClientCertSubject | ClientCertSan | ClientCertFingerprint)
                )
        })
    }
}

/// Two header or redirect templates are equal if they have the same literal text, placeholders and path regex, and so
/// expand to the same text.
impl PartialEq for Template {
    fn eq(&self, other: &Template) -> bool {
        self.parts == other.parts
            && self.pattern.as_ref().map(Regex::as_str) == other.pattern.as_ref().map(Regex::as_str)
    }
}

impl Eq for Template {}

fn push_variables(mut text: &str, parts: &mut Vec<Part>) {
    let next = |text: &str| {
        find_placeholders(text).find_map(|(start, written)| {
            let part = match claim_name(written) {
                Some(name) => Part::Claim(name.into()),
                None => Part::Variable(VARIABLES.iter().find(|(name, _)| *name == written)?.1),
            };
            Some((start, start + written.len(), part))
        })
    };
    while let Some((start, end, part)) = next(text) {
        parts.extend((start > 0).then(|| Part::Text(text[..start].into())));
        parts.push(part);
        text = &text[end..];
    }
    parts.extend((!text.is_empty()).then(|| Part::Text(text.into())));
}

impl Variable {
    fn value<'a>(self, request: &'a Head, input: TemplateInput<'a>) -> &'a [u8] {
        let TemplateInput { client_info, identity, claims: _, tls, host, request_id } = input;
        match self {
            Variable::RequestId => request_id,
            Variable::TlsVersion => match client_info.tls {
                Some(TlsVersion::V12) => b"TLSv1.2",
                Some(TlsVersion::V13) => b"TLSv1.3",
                None => b"",
            },
            Variable::TlsCipher => tls.and_then(|tls| tls.cipher?.as_str()).unwrap_or_default().as_bytes(),
            Variable::TlsSni => tls.and_then(|tls| tls.name.as_deref()).unwrap_or_default().as_bytes(),
            Variable::ClientCertSubject => identity.map_or(&[], |identity| identity.subject.as_bytes()),
            Variable::ClientCertSan => identity.map_or(&[], |identity| identity.san.as_bytes()),
            Variable::ClientCertFingerprint => {
                identity.map_or(&[], |identity| identity.fingerprint.as_bytes())
            }
            Variable::ClientIp => client_info.client_ascii(),
            Variable::Host => host.map_or_else(|| headers::host_bytes(request), str::as_bytes),
            Variable::Method => request.method(),
            Variable::Path => request.path_bytes(),
            Variable::Scheme if client_info.is_secure() => b"https",
            Variable::Scheme => b"http",
        }
    }
}

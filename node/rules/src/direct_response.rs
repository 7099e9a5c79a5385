//! Fixed responses and redirects, which a route or a listener sends without contacting an upstream.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_http::head::{Head, header_lines::write_line};
use flotilla_net::config_files::SecretValue;
use http::StatusCode;
use regex::bytes::Regex;

use crate::{
    error::ProxyError,
    headers::{self, BadRequest, ClientInfo},
    model::{AppSettings, PortSettings, RedirectConfig, RespondConfig},
    rewrite::{EditError, SecretHeaders, Template, TemplateInput, is_path, validate_header},
    sources::mark_local_response,
};

/// A configured fixed response or redirect.
#[derive(Debug)]
pub enum DirectResponse {
    Fixed(Arc<LocalResponse>),
    /// A fixed response with further headers, whose values come from secrets or placeholders.
    WithValues(LocalResponse, SecretHeaders, Vec<(Box<str>, Template)>),
    Redirect(Redirect),
    /// No response is sent. The status is for logs and metrics.
    Close(u16),
}

/// An HTTP response that the proxy generates itself instead of forwarding the request. It excludes framing headers such
/// as `Content-Length`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalResponse {
    pub status: u16,
    /// The headers of the proxy-generated response, serialised as header lines.
    pub header_lines: Vec<u8>,
    pub body: Bytes,
}

/// An HTTP redirect whose `Location` is built from the request.
#[derive(Debug)]
pub struct Redirect {
    config: RedirectConfig,
    /// The redirect's configured path, if it has placeholders.
    path: Option<Template>,
}

/// The redirect of a plain port to the same URL with `https`.
pub struct HttpsRedirect {
    redirect: Redirect,
    /// Whether it is all that keeps clients without a certificate from the app.
    is_guard: bool,
}

impl DirectResponse {
    pub(crate) fn fixed(
        config: &RespondConfig,
        pattern: Option<&Regex>,
    ) -> Result<DirectResponse, EditError> {
        let RespondConfig { status, headers, body } = config;
        if !(200..600).contains(status) {
            return Err(EditError::Status(*status, "response"));
        }
        if is_bodiless(*status) && !body.is_empty() {
            return Err(EditError::Body(*status));
        }
        let (mut header_lines, mut templates) = (Vec::new(), Vec::new());
        for (name, value) in headers.iter().filter(|(_, value)| !SecretValue::is_reference(value)) {
            let (name, value) = validate_header(name, value)?;
            match Template::for_response_header(&name, &value, pattern) {
                Some(template) => templates.push((name, template)),
                None => push_header(&mut header_lines, &name, &value),
            }
        }
        let has_type = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        if !has_type && !body.is_empty() {
            push_header(&mut header_lines, "Content-Type", "text/plain");
        }
        let response =
            LocalResponse { status: *status, header_lines, body: Bytes::copy_from_slice(body.as_bytes()) };
        let secrets = SecretHeaders::compile(headers.iter())?;
        Ok(if secrets.is_empty() && templates.is_empty() {
            DirectResponse::Fixed(Arc::new(response))
        } else {
            DirectResponse::WithValues(response, secrets, templates)
        })
    }

    /// Validates and compiles a route's redirect. `pattern` is the route's path regex, whose capture groups the
    /// redirect path may refer to.
    pub(crate) fn redirect(
        config: &RedirectConfig,
        pattern: Option<&Regex>,
    ) -> Result<DirectResponse, EditError> {
        let RedirectConfig { status, scheme, host, port, path } = config;
        if !matches!(status, 301 | 302 | 303 | 307 | 308) {
            return Err(EditError::Status(*status, "redirect"));
        }
        if scheme.is_none() && host.is_none() && port.is_none() && path.is_none() {
            return Err(EditError::Loop);
        }
        if let Some(scheme) = scheme.as_ref().filter(|scheme| !matches!(scheme.as_str(), "http" | "https")) {
            return Err(EditError::Scheme(scheme.clone()));
        }
        let is_bare =
            |host: &str| flotilla_http::head::is_host(host.as_bytes()) && headers::without_port(host) == host;
        if let Some(host) = host.as_ref().filter(|host| !is_bare(host)) {
            return Err(EditError::Host(host.clone()));
        }
        if let Some(path) = path.as_ref().filter(|path| !is_redirect_path(path)) {
            return Err(EditError::Path(path.clone()));
        }
        let path = path.as_ref().and_then(|path| Template::for_url(path, pattern));
        Ok(DirectResponse::Redirect(Redirect { config: config.clone(), path }))
    }

    pub(crate) fn has_templates(&self) -> bool {
        match self {
            DirectResponse::Fixed(_) | DirectResponse::Close(_) => false,
            DirectResponse::WithValues(_, _, templates) => !templates.is_empty(),
            DirectResponse::Redirect(redirect) => redirect.path.is_some(),
        }
    }

    /// Returns what ends the request.
    pub fn response_for(&self, request: &Head, input: TemplateInput<'_>) -> ProxyError {
        match self {
            DirectResponse::Fixed(fixed) => ProxyError::LocalResponse(Arc::clone(fixed)),
            DirectResponse::WithValues(response, secrets, templates) => {
                let mut response = response.clone();
                let mut add =
                    |name: &str, value: &[u8]| write_line(name.as_bytes(), value, &mut response.header_lines);
                for (name, template) in templates {
                    template.response_value(request, input).inspect(|value| add(name, value));
                }
                secrets.for_each(add);
                mark_local_response(
                    templates.iter().map(|(_, template)| template),
                    &mut response.header_lines,
                );
                ProxyError::from_response(response)
            }
            DirectResponse::Redirect(redirect) => redirect.response_for(request, input),
            DirectResponse::Close(status) => ProxyError::Closed(*status),
        }
    }
}

fn is_redirect_path(path: &str) -> bool {
    let slash = if path.starts_with("{uri}") || path.starts_with("{path}") { "/" } else { "" };
    is_path(&format!("{slash}{}", path.replacen('#', "?", 1)))
}

impl HttpsRedirect {
    pub fn of(port: &PortSettings, app: &AppSettings) -> Option<HttpsRedirect> {
        // 308 preserves the method and the body (RFC 9110 §15.4.9).
        let config = RedirectConfig {
            status: 308,
            scheme: Some("https".to_owned()),
            port: Some(port.redirect_https()?),
            ..RedirectConfig::default()
        };
        let is_guard = !port.listen.public && app.ports.iter().any(|it| it.required_client_ca().is_some());
        Some(HttpsRedirect { redirect: Redirect { config, path: None }, is_guard })
    }

    /// A client that has reached a proxy in front over HTTPS would be redirected for ever, and so passes any but a guard.
    #[inline]
    pub fn for_client(&self, client_info: &ClientInfo) -> Option<&Redirect> {
        (self.is_guard || !client_info.is_secure()).then_some(&self.redirect)
    }
}

impl Redirect {
    /// Header injection is not possible: the host and the target were validated when the request was parsed, and other
    /// values are encoded. The path begins with `/`, so none of them is a part of the host.
    pub fn response_for(&self, request: &Head, input: TemplateInput<'_>) -> ProxyError {
        let client_info = input.client_info;
        let RedirectConfig { status, scheme, host, port, path } = &self.config;
        let original_host = headers::original_host(request, client_info);
        let name = host.as_deref().unwrap_or_else(|| headers::without_port(original_host));
        if name.is_empty() {
            return ProxyError::BadRequest(BadRequest::MissingHost);
        }
        let request_scheme = if client_info.is_secure() { "https" } else { "http" };
        let scheme = scheme.as_deref().unwrap_or(request_scheme);
        let keeps_port = host.is_none() && scheme == request_scheme;
        let original_port =
            || original_host.rsplit_once(':').filter(|_| keeps_port).and_then(|(_, port)| port.parse().ok());
        let default_port = if scheme == "https" { 443 } else { 80 };
        let port = port.or_else(original_port).filter(|port| *port != default_port);
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        let target = request.path_and_query();
        let (request_path, query) = match target.find('?') {
            _ if !target.starts_with('/') => ("/", ""),
            at => (input.sent_path(request), &target[at.unwrap_or(target.len())..]),
        };
        let expanded = self.path.as_ref().map(|template| {
            let mut path = Vec::new();
            template.expand(request, input, &mut path);
            String::from_utf8_lossy(&path).into_owned()
        });
        let path = expanded.as_deref().or(path.as_deref()).unwrap_or(request_path);
        let (path, fragment) = path.split_at(path.find('#').unwrap_or(path.len()));
        let query = if path.contains('?') { "" } else { query };
        let mut header_lines = Vec::new();
        push_header(
            &mut header_lines,
            "Location",
            &format!("{scheme}://{name}{port}{path}{query}{fragment}"),
        );
        mark_local_response(self.path.iter(), &mut header_lines);
        ProxyError::from_response(LocalResponse { status: *status, header_lines, body: Bytes::new() })
    }
}

fn push_header(header_lines: &mut Vec<u8>, name: &str, value: &str) {
    write_line(name.as_bytes(), value.as_bytes(), header_lines);
}

/// Whether a response with this status never has a body (RFC 9110 §15.3.5, §15.3.6, §15.4.5).
pub fn is_bodiless(status: u16) -> bool {
    matches!(status, 204 | 205 | 304)
}

impl LocalResponse {
    /// Creates a plain-text response. `retry_after` is the value of `Retry-After`, in seconds; `None` omits the header.
    pub fn plain_text(status: u16, retry_after: Option<u64>, body: Bytes) -> LocalResponse {
        let retry_after = retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n"));
        let header_lines = format!("Content-Type: text/plain\r\n{}", retry_after.unwrap_or_default());
        LocalResponse { status, header_lines: header_lines.into_bytes(), body }
    }

    /// Adds those of an app's host headers that the response lacks. HSTS is only for HTTPS (RFC 6797 §7.2).
    pub fn add_host_headers(&mut self, headers: &[(String, String)], client_info: &ClientInfo) {
        for (name, value) in headers {
            let mut names = self
                .header_lines
                .split(|byte| *byte == b'\n')
                .filter_map(|line| line.split(|byte| *byte == b':').next());
            let is_allowed =
                client_info.is_secure() || !name.eq_ignore_ascii_case("strict-transport-security");
            if is_allowed && !names.any(|known| known.eq_ignore_ascii_case(name.as_bytes())) {
                push_header(&mut self.header_lines, name, value);
            }
        }
    }

    /// Appends a proxy-generated response to `out`, serialized as HTTP/1.1. `connection` is the value of the
    /// `Connection` header, if any. Returns the offset of the body in `out`.
    pub fn write(&self, date: &[u8], connection: Option<&str>, out: &mut Vec<u8>) -> usize {
        let LocalResponse { status, header_lines, body } = self;
        let reason = StatusCode::from_u16(*status).ok().and_then(|status| status.canonical_reason());
        out.extend_from_slice(format!("HTTP/1.1 {status} {}\r\n", reason.unwrap_or_default()).as_bytes());
        out.extend_from_slice(header_lines);
        // RFC 9110 §6.6.1: a server that generates a response adds `Date`.
        for part in [b"Date: ", date, b"\r\n"] {
            out.extend_from_slice(part);
        }
        // RFC 9110 §8.6: a 204 has no `Content-Length`, and in a 304 it would describe a body that is not sent.
        if !matches!(status, 204 | 304) {
            out.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
        }
        if let Some(connection) = connection {
            out.extend_from_slice(format!("Connection: {connection}\r\n").as_bytes());
        }
        out.extend_from_slice(b"\r\n");
        let head = out.len();
        out.extend_from_slice(body);
        head
    }
}

#[cfg(test)]
mod tests;

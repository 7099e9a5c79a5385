//! Answers that a route or a listener gives by itself.

use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;

use super::{
    head::{Head, header_lines::write_line},
    headers::{self, ClientInfo},
    rewrite::{EditError, SecretHeaders, is_path, validate_header},
};
use crate::{
    config::{RedirectConfig, RespondConfig},
    files::SecretValue,
};

/// An answer as it is configured.
#[derive(Debug)]
pub(crate) enum DirectResponse {
    Fixed(Arc<LocalResponse>),
    /// A fixed response, and the headers that secrets add to it.
    WithSecrets(LocalResponse, SecretHeaders),
    Redirect(Redirect),
}

/// Everything of a response except its framing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalResponse {
    pub(crate) status: u16,
    /// The fields, as complete lines.
    pub(crate) header_lines: Vec<u8>,
    pub(crate) body: Bytes,
}

/// A redirect whose address depends on the request.
#[derive(Debug)]
pub(crate) struct Redirect(RedirectConfig);

impl DirectResponse {
    pub(crate) fn fixed(config: &RespondConfig) -> Result<DirectResponse, EditError> {
        let RespondConfig { status, headers, body } = config;
        if !(200..600).contains(status) {
            return Err(EditError::Status(*status, "response"));
        }
        if is_bodiless(*status) && !body.is_empty() {
            return Err(EditError::Body(*status));
        }
        let mut header_lines = Vec::new();
        for (name, value) in headers.iter().filter(|(_, value)| !SecretValue::is_reference(value)) {
            let (name, value) = validate_header(name, value)?;
            push_header(&mut header_lines, &name, &value);
        }
        let has_type = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        if !has_type && !body.is_empty() {
            push_header(&mut header_lines, "Content-Type", "text/plain");
        }
        let response =
            LocalResponse { status: *status, header_lines, body: Bytes::copy_from_slice(body.as_bytes()) };
        let secrets = SecretHeaders::compile(headers.iter())?;
        Ok(if secrets.is_empty() {
            DirectResponse::Fixed(Arc::new(response))
        } else {
            DirectResponse::WithSecrets(response, secrets)
        })
    }

    pub(crate) fn redirect(config: &RedirectConfig) -> Result<DirectResponse, EditError> {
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
        let is_bare = |host: &str| headers::is_host(host.as_bytes()) && headers::without_port(host) == host;
        if let Some(host) = host.as_ref().filter(|host| !is_bare(host)) {
            return Err(EditError::Host(host.clone()));
        }
        if let Some(path) = path.as_ref().filter(|path| !is_path(path)) {
            return Err(EditError::Path(path.clone()));
        }
        Ok(DirectResponse::Redirect(Redirect(config.clone())))
    }

    /// The answer to a request. `None`: it would redirect to the request's host, and the request names none.
    /// `sent_path`: the client's spelling of the path, which a redirect keeps; `None`: that in `request`.
    pub(crate) fn response_for(
        &self,
        request: &Head,
        sent_path: Option<&str>,
        client_info: &ClientInfo,
    ) -> Option<Arc<LocalResponse>> {
        match self {
            DirectResponse::Fixed(fixed) => Some(Arc::clone(fixed)),
            DirectResponse::WithSecrets(response, secrets) => {
                let mut response = response.clone();
                secrets
                    .for_each(|name, value| write_line(name.as_bytes(), value, &mut response.header_lines));
                Some(Arc::new(response))
            }
            DirectResponse::Redirect(redirect) => {
                redirect.response_for(request, sent_path, client_info).map(Arc::new)
            }
        }
    }
}

impl Redirect {
    /// A redirect to the same address in `https`. 308 keeps the method and the body (RFC 9110 §15.4.9).
    pub(crate) fn to_https(port: u16) -> Redirect {
        Redirect(RedirectConfig {
            status: 308,
            scheme: Some("https".to_owned()),
            port: Some(port),
            ..RedirectConfig::default()
        })
    }

    /// The answer to a request; `None` if no host is known. Nothing in it can end a line early: the host and the target
    /// were checked when the request was read.
    pub(crate) fn response_for(
        &self,
        request: &Head,
        sent_path: Option<&str>,
        client_info: &ClientInfo,
    ) -> Option<LocalResponse> {
        let RedirectConfig { status, scheme, host, port, path } = &self.0;
        let original_host = headers::original_host(request, client_info);
        let name = host.as_deref().unwrap_or_else(|| headers::without_port(original_host));
        if name.is_empty() {
            return None;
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
            Some(at) => target.split_at(at),
            None => (target, ""),
        };
        let path = path.as_deref().or(sent_path).unwrap_or(request_path);
        let query = if path.contains('?') { "" } else { query };
        let mut header_lines = Vec::new();
        push_header(&mut header_lines, "Location", &format!("{scheme}://{name}{port}{path}{query}"));
        Some(LocalResponse { status: *status, header_lines, body: Bytes::new() })
    }
}

fn push_header(header_lines: &mut Vec<u8>, name: &str, value: &str) {
    write_line(name.as_bytes(), value.as_bytes(), header_lines);
}

/// Whether a response with this status never has a body (RFC 9110 §15.3.5, §15.3.6, §15.4.5).
pub(crate) fn is_bodiless(status: u16) -> bool {
    matches!(status, 204 | 205 | 304)
}

impl LocalResponse {
    /// Writes the answer to the end of `out`. `connection`: the value of `Connection`, if it is sent. Returns the
    /// position in `out` where the body begins.
    pub(crate) fn write(&self, date: &[u8], connection: Option<&str>, out: &mut Vec<u8>) -> usize {
        let LocalResponse { status, header_lines, body } = self;
        let reason = StatusCode::from_u16(*status).ok().and_then(|status| status.canonical_reason());
        out.extend_from_slice(format!("HTTP/1.1 {status} {}\r\n", reason.unwrap_or_default()).as_bytes());
        out.extend_from_slice(header_lines);
        // RFC 9110 §6.6.1: a server that makes a response says when.
        for part in [b"Date: ", date, b"\r\n"] {
            out.extend_from_slice(part);
        }
        // RFC 9110 §8.6: a 204 has no length, and in a 304 it would be the length of a body that is not sent.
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

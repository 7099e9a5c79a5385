//! Builds the spans of a traced request: one for the request, and one for each target selection and upstream attempt.
//! Names and attributes follow the OpenTelemetry semantic conventions for HTTP where those apply. Performs no I/O.

use std::net::SocketAddr;

use flotilla_proxy::{
    Address,
    access_log::{Attempt, AttemptDetails, Reason, Trace, is_grpc_error},
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::KeyValue,
    resource::v1::Resource,
    trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span::SpanKind, status::StatusCode},
};

use super::common::{int_attribute, scope, string_array_attribute, string_attribute, unix_nanos};

pub(super) fn request(resource: &Resource, spans: Vec<Span>) -> ExportTraceServiceRequest {
    let scope_spans = vec![ScopeSpans { scope: scope(), spans, ..ScopeSpans::default() }];
    let resource = Some(resource.clone());
    let resource_spans = vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }];
    ExportTraceServiceRequest { resource_spans }
}

/// The HTTP methods that the OpenTelemetry semantic conventions allow in `http.request.method`: those of RFC 9110, and
/// PATCH (RFC 5789).
const KNOWN_METHODS: [&str; 9] =
    ["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE"];

/// Builds the OpenTelemetry spans of one traced request, starting with the server span.
pub(super) fn from_trace(trace: &Trace<'_>) -> Vec<Span> {
    let method = String::from_utf8_lossy(trace.record.method());
    let trace_id = decode_hex(trace.record.trace_id());
    let trace_state = String::from_utf8_lossy(trace.state());
    let error = server_error(trace.record.status(), trace.record.grpc_status(), trace.record.reason());
    let mut spans = vec![Span {
        trace_id: trace_id.clone(),
        trace_state: trace_state.to_string(),
        span_id: trace.id().to_vec(),
        parent_span_id: trace.parent().map(Vec::from).unwrap_or_default(),
        name: span_name(&method, trace.record.route()),
        kind: SpanKind::Server.into(),
        start_time_unix_nano: unix_nanos(trace.began()),
        end_time_unix_nano: unix_nanos(trace.ended()),
        attributes: [common_attributes(&method, error.as_deref()), server_attributes(trace)].concat(),
        status: status(error.as_deref()),
        ..Span::default()
    }];
    let child_span = |kind: SpanKind, name: &str| Span {
        trace_id: trace_id.clone(),
        trace_state: trace_state.to_string(),
        span_id: rand::random::<[u8; 8]>().to_vec(),
        parent_span_id: trace.id().to_vec(),
        name: name.to_owned(),
        kind: kind.into(),
        ..Span::default()
    };
    for (index, (attempt, details)) in trace.attempts().zip(trace.attempt_details()).enumerate() {
        let AttemptDetails { span_id, http_version, status: response, .. } = details;
        let Attempt { target, choosing, chosen, ended, result } = attempt;
        spans.push(Span {
            start_time_unix_nano: unix_nanos(choosing),
            end_time_unix_nano: unix_nanos(chosen),
            attributes: vec![string_attribute("flotilla.target", &target.to_string())],
            ..child_span(SpanKind::Internal, "choose target")
        });
        let error = client_error(response, result);
        let mut attributes = common_attributes(&method, error.as_deref());
        attributes.extend(client_attributes(trace, target, index, result));
        attributes.extend(response.map(|status| int_attribute("http.response.status_code", status)));
        attributes.extend(http_version.map(|version| string_attribute("network.protocol.version", version)));
        spans.push(Span {
            span_id: span_id.unwrap_or_else(rand::random).to_vec(),
            start_time_unix_nano: unix_nanos(chosen),
            end_time_unix_nano: unix_nanos(ended),
            attributes,
            status: status(error.as_deref()),
            ..child_span(SpanKind::Client, &span_name(&method, ""))
        });
    }
    spans
}

/// Names a span by method and route. Paths and unknown methods are not used, because their cardinality is too high.
fn span_name(method: &str, route: &str) -> String {
    let method = if KNOWN_METHODS.contains(&method) { method } else { "HTTP" };
    if route.is_empty() { method.to_owned() } else { format!("{method} {route}") }
}

/// Returns the `error.type` of a server span, or `None` if it is not an error. A 4xx response is the client's error.
fn server_error(status: u16, grpc_status: Option<u32>, reason: Reason) -> Option<String> {
    match (status, grpc_status) {
        (500.., _) => Some(status.to_string()),
        (_, Some(code)) if is_grpc_error(code) => Some(format!("grpc_{code}")),
        _ => is_truncated(reason).then(|| reason.word().to_owned()),
    }
}

/// Returns the `error.type` of a client span, or `None` if it is not an error.
fn client_error(response: Option<u16>, result: &str) -> Option<String> {
    match response {
        Some(status) => (status >= 400).then(|| status.to_string()),
        None => (result == "failed").then(|| "no_response".to_owned()),
    }
}

/// Returns the OpenTelemetry attributes that the server span and the client spans of a traced request have in common.
fn common_attributes(method: &str, error: Option<&str>) -> Vec<KeyValue> {
    let mut attributes = match KNOWN_METHODS.contains(&method) {
        true => vec![string_attribute("http.request.method", method)],
        false => vec![
            string_attribute("http.request.method", "_OTHER"),
            string_attribute("http.request.method_original", method),
        ],
    };
    attributes.extend(error.map(|error| string_attribute("error.type", error)));
    attributes
}

fn server_attributes(trace: &Trace<'_>) -> Vec<KeyValue> {
    let record = &trace.record;
    let [path, authority, id, user_agent] =
        [record.path(), record.host(), record.request_id(), trace.user_agent()].map(String::from_utf8_lossy);
    let path = path.split('?').next().unwrap_or_default();
    let query = &redact_query(trace.query());
    let (host, port) = split_authority(&authority);
    let protocol = match record.protocol() {
        "HTTP/2.0" => "2",
        "HTTP/3.0" => "3",
        protocol => protocol.trim_start_matches("HTTP/"),
    };
    let client = record.client().map(|client| client.to_string()).unwrap_or_default();
    let texts: [(&str, &str); 11] = [
        ("flotilla.app", record.app()),
        ("flotilla.route", record.route()),
        ("flotilla.end", record.reason().word()),
        ("url.scheme", if record.tls().is_empty() { "http" } else { "https" }),
        ("url.path", path),
        ("url.query", query),
        ("server.address", host),
        ("client.address", &client),
        ("user_agent.original", &user_agent),
        ("network.protocol.version", protocol),
        ("tls.protocol.version", record.tls()),
    ];
    let texts = texts.into_iter().filter(|(_, value)| !value.is_empty());
    let numbers = [
        int_attribute("flotilla.generation", record.generation()),
        int_attribute("server.port", port.unwrap_or(record.port())),
        int_attribute("http.response.status_code", record.status()),
        int_attribute("http.request.body.size", record.received()),
        int_attribute("http.response.body.size", record.sent()),
    ];
    let mut attributes: Vec<_> =
        texts.map(|(key, value)| string_attribute(key, value)).chain(numbers).collect();
    attributes.extend(peer_attributes(trace.peer()));
    attributes.extend(record.version().map(|version| int_attribute("flotilla.version", version)));
    attributes.extend(record.grpc_status().map(|code| int_attribute("rpc.grpc.status_code", code)));
    if !id.is_empty() {
        attributes.push(string_array_attribute("http.request.header.x-request-id", &id));
    }
    attributes
}

fn peer_attributes(peer: SocketAddr) -> [KeyValue; 2] {
    [
        string_attribute("network.peer.address", &peer.ip().to_string()),
        int_attribute("network.peer.port", peer.port()),
    ]
}

/// Replaces the values of the query parameters that carry the credentials of signed URLs, as OpenTelemetry's conventions
/// for `url.query` and `url.full` recommend.
fn redact_query(query: &str) -> String {
    const KEYS: [&str; 7] = [
        "AWSAccessKeyId",
        "Signature",
        "sig",
        "X-Goog-Signature",
        "X-Amz-Signature",
        "X-Amz-Credential",
        "X-Amz-Security-Token",
    ];
    let redact = |parameter: &str| match parameter.split_once('=') {
        Some((key, _)) if KEYS.contains(&key) => format!("{key}=REDACTED"),
        Some(_) | None => parameter.to_owned(),
    };
    query.split('&').map(redact).collect::<Vec<_>>().join("&")
}

/// Splits the value of a `Host` header into the host, without the brackets of an IPv6 address, and the port.
fn split_authority(authority: &str) -> (&str, Option<u16>) {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port.parse().ok()),
        Some(_) | None => (authority, None),
    };
    (host.trim_matches(['[', ']']), port)
}

fn client_attributes(
    trace: &Trace<'_>,
    target: &Address,
    resend_count: usize,
    result: &str,
) -> Vec<KeyValue> {
    let mut attributes = Vec::new();
    let authority = match target {
        Address::Inet(address) => {
            attributes.push(string_attribute("server.address", &address.ip().to_string()));
            attributes.push(int_attribute("server.port", address.port()));
            attributes.extend(peer_attributes(*address));
            address.to_string()
        }
        Address::Unix(_) => {
            attributes.push(string_attribute("server.address", &target.to_string()));
            attributes.push(string_attribute("network.peer.address", &target.to_string()));
            "localhost".to_owned()
        }
    };
    // `OPTIONS *` and CONNECT requests have no path.
    let path = String::from_utf8_lossy(trace.upstream_path());
    let path = match path.split_once('?') {
        _ if !path.starts_with('/') => String::new(),
        Some((path, query)) => format!("{path}?{}", redact_query(query)),
        None => path.into_owned(),
    };
    attributes
        .push(string_attribute("url.full", &format!("{}://{authority}{path}", trace.upstream_scheme())));
    if resend_count > 0 {
        attributes.push(int_attribute("http.request.resend_count", resend_count));
    }
    // An empty result means that the attempt was abandoned, because another target responded first.
    attributes.push(string_attribute("flotilla.result", if result.is_empty() { "left" } else { result }));
    attributes
}

fn status(error: Option<&str>) -> Option<Status> {
    error.map(|_| Status { code: StatusCode::Error.into(), ..Status::default() })
}

/// Whether the client received the response head, but not the complete body.
fn is_truncated(reason: Reason) -> bool {
    matches!(reason, Reason::TargetBroke | Reason::FilterFailed | Reason::Idle | Reason::Cut)
}

/// Decodes hexadecimal digits; invalid digits count as 0.
fn decode_hex(digits: &[u8]) -> Vec<u8> {
    let digit =
        |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok()).unwrap_or(0);
    digits.as_chunks().0.iter().map(|&[high, low]| digit(high) << 4 | digit(low)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signatures_of_signed_urls_are_redacted() {
        assert_eq!(
            redact_query("a=1&sig=S&&design=x&X-Amz-Signature=T=&b"),
            "a=1&sig=REDACTED&&design=x&X-Amz-Signature=REDACTED&b"
        );
        assert_eq!(redact_query(""), "");
    }

    #[test]
    fn an_authority_is_split_into_host_and_port() {
        for (authority, expected) in [
            ("shop.test", ("shop.test", None)),
            ("shop.test:8080", ("shop.test", Some(8080))),
            ("shop.test:", ("shop.test", None)),
            ("[::1]", ("::1", None)),
            ("[::1]:443", ("::1", Some(443))),
        ] {
            assert_eq!(split_authority(authority), expected);
        }
    }

    #[test]
    fn a_4xx_response_is_an_error_only_in_a_client_span() {
        assert_eq!(server_error(404, None, Reason::Done), None);
        assert_eq!(server_error(502, None, Reason::Unreachable).as_deref(), Some("502"));
        assert_eq!(server_error(200, None, Reason::TargetBroke).as_deref(), Some("target_broke"));
        assert_eq!(server_error(200, Some(13), Reason::Done).as_deref(), Some("grpc_13"));
        assert_eq!(server_error(200, Some(5), Reason::Done), None);
        assert_eq!(client_error(Some(304), "served"), None);
        assert_eq!(client_error(Some(404), "served").as_deref(), Some("404"));
        assert_eq!(client_error(None, "failed").as_deref(), Some("no_response"));
        assert_eq!(client_error(None, ""), None, "an abandoned attempt has not failed");
    }

    #[test]
    fn an_unknown_method_is_in_neither_the_name_nor_the_method_attribute() {
        assert_eq!(span_name("PURGE", "api"), "HTTP api");
        assert_eq!(common_attributes("PURGE", None)[0], string_attribute("http.request.method", "_OTHER"));
    }
}

//! Builds the spans of a traced request: one for the request, and one for each target selection and upstream attempt.
//! Names and attributes follow the OpenTelemetry semantic conventions for HTTP where those apply. Performs no I/O.

use flotilla_proxy::{
    Address,
    access_log::{Attempt, Reason, Trace},
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::KeyValue,
    resource::v1::Resource,
    trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span::SpanKind, status::StatusCode},
};

use super::common::{int_attribute, scope, string_attribute, unix_nanos};

pub(super) fn request(resource: &Resource, spans: Vec<Span>) -> ExportTraceServiceRequest {
    let scope_spans = vec![ScopeSpans { scope: scope(), spans, ..ScopeSpans::default() }];
    let resource = Some(resource.clone());
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }],
    }
}

/// Returns the spans of one request, starting with the server span.
pub(super) fn from_trace(trace: &Trace<'_>) -> Vec<Span> {
    let method = String::from_utf8_lossy(trace.record.method()).into_owned();
    let trace_id = decode_hex(trace.record.trace_id());
    let mut spans = vec![Span {
        trace_id: trace_id.clone(),
        span_id: trace.id().to_vec(),
        parent_span_id: trace.parent().map(Vec::from).unwrap_or_default(),
        name: span_name(&method, trace.record.route()),
        kind: SpanKind::Server.into(),
        start_time_unix_nano: unix_nanos(trace.began()),
        end_time_unix_nano: unix_nanos(trace.ended()),
        attributes: attributes(trace, &method),
        status: status(trace.record.status() >= 500 || is_truncated(trace.record.reason())),
        ..Span::default()
    }];
    let child_span = |kind: SpanKind, name: &str| Span {
        trace_id: trace_id.clone(),
        span_id: rand::random::<[u8; 8]>().to_vec(),
        parent_span_id: trace.id().to_vec(),
        name: name.to_owned(),
        kind: kind.into(),
        ..Span::default()
    };
    for (index, attempt) in trace.attempts().enumerate() {
        let Attempt { target, choosing, chosen, ended, result } = attempt;
        spans.push(Span {
            start_time_unix_nano: unix_nanos(choosing),
            end_time_unix_nano: unix_nanos(chosen),
            attributes: vec![string_attribute("flotilla.target", &target.to_string())],
            ..child_span(SpanKind::Internal, "choose target")
        });
        spans.push(Span {
            start_time_unix_nano: unix_nanos(chosen),
            end_time_unix_nano: unix_nanos(ended),
            attributes: target_attributes(target, index, &method, result),
            status: status(matches!(result, "error" | "failed")),
            ..child_span(SpanKind::Client, &method)
        });
    }
    spans
}

/// Names a server span by method and route. Paths are not used, because their cardinality is too high.
fn span_name(method: &str, route: &str) -> String {
    if route.is_empty() { method.to_owned() } else { format!("{method} {route}") }
}

fn attributes(trace: &Trace<'_>, method: &str) -> Vec<KeyValue> {
    let record = &trace.record;
    let [path, host, id] = [record.path(), record.host(), record.request_id()].map(String::from_utf8_lossy);
    let (path, query) = path.split_once('?').unwrap_or((&path, ""));
    let protocol = match record.protocol() {
        "HTTP/2.0" => "2",
        protocol => protocol.trim_start_matches("HTTP/"),
    };
    let client = record.client().map(|client| client.to_string()).unwrap_or_default();
    let texts: [(&str, &str); 11] = [
        ("flotilla.app", record.app()),
        ("flotilla.route", record.route()),
        ("flotilla.end", record.reason().word()),
        ("http.request.method", method),
        ("url.path", path),
        ("url.query", query),
        ("server.address", &host),
        ("client.address", &client),
        ("network.protocol.version", protocol),
        ("tls.protocol.version", record.tls()),
        ("http.request.header.x-request-id", &id),
    ];
    let texts = texts.into_iter().filter(|(_, value)| !value.is_empty());
    let numbers = [
        int_attribute("flotilla.generation", record.generation()),
        int_attribute("server.port", record.port()),
        int_attribute("http.response.status_code", record.status()),
        int_attribute("http.request.body.size", record.received()),
        int_attribute("http.response.body.size", record.sent()),
    ];
    texts.map(|(key, value)| string_attribute(key, value)).chain(numbers).collect()
}

fn target_attributes(target: &Address, resend_count: usize, method: &str, result: &str) -> Vec<KeyValue> {
    let mut attributes = vec![string_attribute("http.request.method", method)];
    match target {
        Address::Inet(address) => {
            attributes.push(string_attribute("server.address", &address.ip().to_string()));
            attributes.push(int_attribute("server.port", address.port()));
        }
        Address::Unix(_) => attributes.push(string_attribute("server.address", &target.to_string())),
    }
    if resend_count > 0 {
        attributes.push(int_attribute("http.request.resend_count", resend_count));
    }
    // An empty result means that the attempt was abandoned, because another target responded first.
    attributes.push(string_attribute("flotilla.result", if result.is_empty() { "left" } else { result }));
    attributes
}

fn status(is_error: bool) -> Option<Status> {
    is_error.then(|| Status { code: StatusCode::Error.into(), ..Status::default() })
}

/// Whether the client received the response head, but not the complete body.
fn is_truncated(reason: Reason) -> bool {
    matches!(reason, Reason::TargetBroke | Reason::Idle | Reason::Cut)
}

/// Decodes hexadecimal digits; invalid digits count as 0.
fn decode_hex(digits: &[u8]) -> Vec<u8> {
    let digit =
        |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok()).unwrap_or(0);
    digits.chunks_exact(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

//! Outbound HTTP calls that WebAssembly filters make to the upstream pools of their app.

use std::{rc::Rc, time::Duration};

use flotilla_filter::{Call, CallResponse, Pairs};
use flotilla_http::head::{
    Head,
    header_lines::{parse_lines, write_line},
};
use flotilla_rules::{error::ProxyError, rewrite::is_editable};
use http::{HeaderName, HeaderValue, header::TE};

use crate::{
    http::{
        body::{BodyEncoding, MessageWriter},
        subrequest::Subrequest,
    },
    upstream::{Resolution, TargetStatus, Upstream},
    worker::{Worker, generation::WorkerConfig},
};

/// Largest response body of an HTTP call made by a filter, in bytes. A larger body makes the call fail.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Serializes an outgoing HTTP call of a WebAssembly filter as an HTTP/1.1 request head. Returns `None` if a
/// pseudo-header is missing, or if a header name or value is invalid.
fn serialize_request(call: &Call) -> Option<Vec<u8>> {
    let header =
        |name: &[u8]| call.fields.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_slice());
    let (method, path, host) = (header(b":method")?, header(b":path")?, header(b":authority")?);
    // A line break in any of them would inject a header.
    [method, path, host].into_iter().try_for_each(|part| HeaderValue::from_bytes(part).map(drop)).ok()?;
    let mut out = [method, b" ", path, b" HTTP/1.1\r\nHost: ", host, b"\r\n"].concat();
    for (name, value) in call.fields.iter().filter(|(name, _)| !name.starts_with(b":")) {
        let parsed = HeaderName::from_bytes(name).ok()?;
        HeaderValue::from_bytes(value).ok()?;
        // gRPC servers require `te: trailers`.
        if is_editable(&parsed) || parsed == TE && value == b"trailers" {
            write_line(name, value, &mut out);
        }
    }
    if !call.body.is_empty() || !matches!(method, b"GET" | b"HEAD") {
        out.extend_from_slice(format!("Content-Length: {}\r\n", call.body.len()).as_bytes());
    }
    out.extend_from_slice(b"\r\n");
    Some(out)
}

/// Builds the error response that a filter receives when its HTTP call fails. Envoy also synthesizes one, and many
/// filters cannot handle a response without a status.
fn error_response(error: &ProxyError) -> CallResponse {
    let (status, message) = error.status_and_body();
    let status: &[u8] = if status == 504 { b"504" } else { b"503" };
    let fields = vec![(b":status".to_vec(), status.to_vec())];
    CallResponse { fields, body: message.into_owned().into_bytes(), trailers: Pairs::new() }
}

/// Waits until a new pool has an endpoint, or has resolved and checked its targets. Filters start together with their pools,
/// and may not repeat their first call for a long time.
async fn wait_for_pool(pool: &Upstream) {
    let is_new =
        |target: &TargetStatus| target.resolution == Resolution::Pending || target.has_unchecked_endpoint();
    while pool.set().load().eligible().next().is_none() && pool.status().iter().any(is_new) {
        tokio::time::sleep(POOL_POLL_INTERVAL).await;
    }
}

/// Sends a WebAssembly filter's HTTP call to the upstream pool that the call names. Returns `None` if the call is
/// invalid or the response was incomplete.
pub(super) async fn run(
    worker: &Rc<Worker>,
    worker_config: &Rc<WorkerConfig>,
    call: Call,
) -> Option<CallResponse> {
    let text = serialize_request(&call)?;
    let generation = &worker_config.local.generation;
    let pool = generation.pools.iter().position(|pool| *pool.name == *call.pool)?;
    let mut request = Head::default();
    if request.parse_request(&text, usize::MAX).ok()? != Some(text.len()) {
        return None;
    }
    let mut writer = MessageWriter::default();
    writer.begin(BodyEncoding::Plain).extend_from_slice(&text);
    let _timed_out =
        tokio::time::timeout(call.timeout, wait_for_pool(&generation.pools[pool].upstream)).await;
    let policy = generation.policies.auth_service.as_deref().filter(|_| !call.timeout.is_zero());
    let subrequest = Subrequest {
        pool,
        policy: policy.unwrap_or(&generation.policies.app),
        request: &request,
        writer,
        body: &call.body,
        has_body: !call.body.is_empty(),
        is_idempotent: matches!(request.method(), b"GET" | b"HEAD" | b"OPTIONS"),
        may_queue: true,
        timeout: call.timeout,
        response_bytes_max: RESPONSE_BYTES_MAX,
    };
    let mut body = Vec::new();
    let reply = match subrequest.run(worker, worker_config, |bytes| body.extend_from_slice(bytes)).await {
        Ok(reply) => reply.filter(|reply| reply.is_complete)?,
        Err(error) => return Some(error_response(&error)),
    };
    let status = (b":status".to_vec(), reply.response.status().to_string().into_bytes());
    let fields = reply.response.iter().map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec()));
    let fields = std::iter::once(status).chain(fields).collect();
    Some(CallResponse { fields, body, trailers: parse_header_lines(&reply.trailers) })
}

/// Parses header lines into pairs, with names in lower case.
pub(super) fn parse_header_lines(lines: &[u8]) -> Pairs {
    parse_lines(lines).map(|(name, value)| (name.to_ascii_lowercase(), value.to_vec())).collect()
}

/// Serializes a WebAssembly filter's header name-value pairs as HTTP/1.1 header lines.
pub(super) fn write_header_lines(pairs: &Pairs) -> Vec<u8> {
    let mut lines = Vec::new();
    pairs.iter().for_each(|(name, value)| write_line(name, value, &mut lines));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serialized(path: &[u8], host: &[u8]) -> Option<Vec<u8>> {
        let line = [(&b":method"[..], &b"POST"[..]), (b":path", path), (b":authority", host), (b"x-a", b"1")];
        let fields = line.map(|(name, value)| (name.to_vec(), value.to_vec())).to_vec();
        serialize_request(&Call {
            id: 1,
            pool: "auth".to_owned(),
            fields,
            body: b"abc".to_vec(),
            timeout: Duration::ZERO,
        })
    }

    #[test]
    fn a_call_cannot_inject_headers_through_its_path_or_host() {
        let want = b"POST /a HTTP/1.1\r\nHost: b.test\r\nx-a: 1\r\nContent-Length: 3\r\n\r\n";
        assert_eq!(serialized(b"/a", b"b.test").unwrap(), want);
        assert_eq!(serialized(b"/a HTTP/1.1\r\nx-admin: 1\r\nx: ", b"b.test"), None);
        assert_eq!(serialized(b"/a", b"b.test\r\nx-admin: 1"), None);
    }
}

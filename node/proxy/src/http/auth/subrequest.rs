//! Sends a subrequest to an external authorization service. It goes through one of the app's pools, with that pool's
//! load balancing, health checks and limits.

use std::{future::poll_fn, task::Poll};

use flotilla_http::{
    h1::Framing,
    head::{Head, HeaderField, KnownHeader, protected::matches_pattern},
};
use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::{
    error::ProxyError,
    headers::{self, ClientInfo, loop_detection, may_be_copied},
    model::AppSettings,
    route::RouteFilters,
};

use super::super::{
    body::{BodyEncoding, BodyReader, BodySource},
    connection::{Connection, Downstream},
    forward::RequestBuffers,
    subrequest::SubrequestBody,
    upstream::{ConnectionOwner, UpstreamRequest, send_upstream},
};
use crate::worker::generation::WorkerConfig;

/// Largest response body from an authorization service, in bytes. A larger one makes the check fail.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Besides `X-Forwarded-*`, the headers in which authorization services expect a proxy to describe the request.
const ORIGINAL_REQUEST_HEADERS: [&[u8]; 10] = [
    b"x-original-*",
    b"x-envoy-*",
    b"x-auth-request-*",
    b"x-rewrite-url",
    b"x-request-uri",
    b"x-replaced-path",
    b"x-scheme",
    b"x-url-scheme",
    b"ssl-client-*",
    b"x-ssl-client-*",
];

/// A request to an authorization service.
pub(super) struct AuthRequest<'a> {
    pub(super) pool: usize,
    pub(super) head: &'a mut Head,
    pub(super) body: &'a [u8],
    /// Whether the subrequest to the authorization service is idempotent, so that it is safe to send twice.
    pub(super) is_idempotent: bool,
}

/// The body and trailers of an authorization service's response. The status and headers are in
/// [`RequestBuffers::response`].
pub(super) struct AuthResponse {
    pub(super) body: Vec<u8>,
    /// The trailers of the authorization service's response, serialized as header lines.
    pub(super) trailers: Vec<u8>,
}

/// Returns the headers that an authorization service may see: the verified client certificate, and those of the client
/// that the service cannot mistake for the proxy's.
pub(super) fn visible_headers<'a>(
    request: &'a Head,
    config: &'a AppSettings,
    filters: Option<&'a RouteFilters>,
) -> impl Iterator<Item = HeaderField<'a>> {
    request.iter().filter(move |&HeaderField { kind, name, .. }| {
        let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
        let is_forged = !(is("authorization") || is("cookie"))
            && (ORIGINAL_REQUEST_HEADERS.iter().any(|pattern| matches_pattern(pattern, name))
                || filters.is_some_and(|filters| filters.request.overwrites(name)));
        // The client's identity headers are already gone, so these come from an earlier check.
        config.summary.identity_headers.iter().any(|own| is(own))
            && may_be_copied(&String::from_utf8_lossy(name))
            || kind == KnownHeader::ClientCert && config.verifies_client_certificates()
            || headers::is_forwardable_header(request, name) && !is_forged
    })
}

/// Returns the host as routing reads it, so that no other spelling selects another rule of the service. Routing ignores
/// the port, so it stays only if it is the one that the client has connected to, and a URL needs it.
pub(super) fn routed_host(request: &Head, client_info: &ClientInfo) -> String {
    let name = headers::host_name(request).to_ascii_lowercase();
    let default = if client_info.is_secure() { "443" } else { "80" };
    match headers::host_of(request).rsplit_once(':') {
        Some((_, port)) if port != default && port.as_bytes() == client_info.local_port() => {
            format!("{name}:{port}")
        }
        Some(_) | None => name,
    }
}

/// Returns a request without headers.
pub(super) fn new_request(method: &str, path: &str) -> Result<Head, ProxyError> {
    let mut head = Head::default();
    match head.parse_request(format!("{method} {path} HTTP/1.1\r\n\r\n").as_bytes(), usize::MAX) {
        Ok(Some(_)) => Ok(head),
        Ok(None) | Err(_) => Err(ProxyError::AuthUnavailable),
    }
}

/// Sends the request to the authorization service and reads the response, within the connection's deadline.
pub(super) async fn send_auth_request<C: Downstream>(
    connection: &mut Connection<C>,
    worker_config: &WorkerConfig,
    bufs: &mut RequestBuffers,
    auth_request: AuthRequest<'_>,
) -> Result<AuthResponse, ProxyError> {
    let Connection { io, read_buf, worker, deadline, client_info, private_conns, .. } = connection;
    let RequestBuffers { request, response, upload, download, request_writer, .. } = bufs;
    let (metrics, generation) = (&worker_config.local.metrics, &worker_config.local.generation);
    // The service's address may lead back to this app.
    auth_request.head.remove_named(b"cdn-loop");
    request.get_all_named(b"cdn-loop").for_each(|hops| auth_request.head.add("CDN-Loop", &[hops]));
    if loop_detection::is_loop(auth_request.head) {
        worker.warn_of_loop(&generation.config.app);
        return Err(ProxyError::LoopDetected);
    }
    request_writer.start_request(auth_request.head, BodyEncoding::Plain);
    let mut client = BodyReader {
        io,
        read_buf,
        decoder: upload,
        buffers: &worker.buffers,
        received: &metrics.received_client,
    };
    let mut source = SubrequestBody::new(auth_request.body, |cx| client.poll_disconnected(cx));
    let req = UpstreamRequest {
        pool: auth_request.pool,
        policy: generation.policies.auth_service.as_deref().unwrap_or(&generation.policies.app),
        hash_key: None,
        request: auth_request.head,
        request_writer,
        response,
        has_body: !auth_request.body.is_empty(),
        replay_bytes_max: 0,
        is_idempotent: auth_request.is_idempotent,
        may_queue: true,
        expects_continue: false,
        tried: None,
        attempt_log: None,
        owner: Some(ConnectionOwner { connections: private_conns, address: &client_info.ip }),
    };
    let mut upstream_response = send_upstream(worker, worker_config, deadline, req, &mut source).await?;
    let is_bodiless = matches!(response.status(), 204 | 304);
    let framing =
        headers::check_response_with_trailers(response, is_bodiless).map_err(ProxyError::Upstream)?;
    download.begin_response(framing, RESPONSE_BYTES_MAX as u64);
    let mut body = Vec::new();
    let mut reader = BodyReader {
        io: &mut upstream_response.conn.stream,
        read_buf: &mut upstream_response.conn.read_buf,
        decoder: download,
        buffers: &worker.buffers,
        received: &metrics.received_upstream,
    };
    poll_fn(|cx| {
        loop {
            match reader.poll_bytes(cx) {
                Poll::Ready(Ok(())) => {
                    let n = reader.bytes().len();
                    body.extend_from_slice(reader.bytes());
                    reader.consume(n);
                    if reader.is_end() {
                        return Poll::Ready(Ok(()));
                    }
                }
                Poll::Ready(Err(_)) => {
                    return Poll::Ready(Err(ProxyError::Upstream("incomplete auth response\n")));
                }
                Poll::Pending => break,
            }
        }
        deadline.poll_expired(&worker.clock, cx).map(|expired| match expired {
            Expiry::Aborted => Err(ProxyError::Aborted),
            Expiry::Deadline => Err(ProxyError::ResponseTimeout),
        })
    })
    .await?;
    let trailers = reader.trailers().to_vec();
    upstream_response
        .release(worker, framing != Framing::UntilClose && !headers::closes_connection(response));
    Ok(AuthResponse { body, trailers })
}

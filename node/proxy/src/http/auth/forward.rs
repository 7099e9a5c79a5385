//! Forward auth: an HTTP subrequest to an external service decides whether a request is allowed. A 2xx allows it and
//! may add headers to it. Any other response is sent to the client.

use flotilla_http::head::{Head, HeaderField, header_lines::write_line, protected::matches_pattern};
use flotilla_rules::{
    direct_response::LocalResponse,
    error::ProxyError,
    headers::{ClientInfo, is_forwardable_header},
    rewrite::{HeaderEdits, TemplateInput},
    route::RouteFilters,
};
use flotilla_spec::ForwardAuth;

use super::{
    super::{
        connection::{Connection, Downstream},
        forward::{RequestBuffers, template_input},
    },
    header_mutation::AppendAction,
    subrequest::{AuthRequest, new_request, routed_host, send_auth_request, visible_headers},
};
use crate::{access_log, phases, worker::generation::WorkerConfig};

/// These refer to the target's resource or to the request's body. The service would apply them to its own.
const RESOURCE_HEADERS: [&[u8]; 5] = [b"if", b"if-*", b"range", b"content-range", b"content-encoding"];

/// Calls the authorization service. If it allows the request, the configured response headers are copied to the
/// request, and its cookies are kept for the client.
pub(super) async fn authorize<C: Downstream>(
    config: &ForwardAuth,
    edits: &HeaderEdits,
    connection: &mut Connection<C>,
    worker_config: &WorkerConfig,
    bufs: &mut RequestBuffers,
    pool: usize,
    route: Option<&RouteFilters>,
) -> Result<(), ProxyError> {
    let request = &bufs.request;
    let mut head = new_request("GET", &config.path)?;
    let fields = visible_headers(request, &worker_config.local.generation.config, route);
    let host = routed_host(request, &connection.client_info);
    describe(request, host.as_bytes(), fields, &connection.client_info, &mut head);
    bufs.auth_headers.update_cookies(&mut head);
    let request_id = edits.uses_request_id.then(|| access_log::request_id(&connection.worker, request));
    let input =
        template_input(connection, worker_config, bufs.policy_state.as_deref(), request_id.as_deref());
    edits.apply_to_subrequest(&mut head, Some(request), TemplateInput { host: Some(&host), ..input });
    phases::address_to_pool(&worker_config.local.pools[pool].config, None, &mut head);
    let auth_request = AuthRequest { pool, head: &mut head, body: &[], is_idempotent: true };
    let auth_response = send_auth_request(connection, worker_config, bufs, auth_request).await?;
    let RequestBuffers { request, response, auth_headers, .. } = bufs;
    if !(200..300).contains(&response.status()) {
        return Err(ProxyError::from_response(denial_response(response, &auth_response.body)));
    }
    let copied = |name: &[u8]| config.copy.iter().any(|copied| name.eq_ignore_ascii_case(copied.as_bytes()));
    // The client's own headers with these names are removed even if the service sends none.
    config.copy.iter().for_each(|name| request.remove(name.as_bytes()));
    for header in response.iter().filter(|header| copied(header.name)) {
        let name = std::str::from_utf8(header.name).unwrap_or_default();
        request.add(name, &[header.value]);
    }
    for cookie in response.get_all_named(b"set-cookie") {
        auth_headers.push("Set-Cookie".to_owned(), cookie.to_vec(), AppendAction::Append);
    }
    Ok(())
}

/// Describes `request` in the headers of a subrequest: with `X-Forwarded-*`, as Traefik does, and with its `fields`.
fn describe<'a>(
    request: &Head,
    host: &[u8],
    fields: impl Iterator<Item = HeaderField<'a>>,
    client_info: &ClientInfo,
    subrequest: &mut Head,
) {
    for (name, value) in [
        ("Host", if host.is_empty() { b"localhost" } else { host }),
        ("X-Forwarded-Method", request.method()),
        ("X-Forwarded-Proto", if client_info.is_secure() { b"https" } else { b"http" }),
        ("X-Forwarded-Host", host),
        ("X-Forwarded-Uri", request.path_and_query().as_bytes()),
        ("X-Forwarded-For", client_info.client_ascii()),
    ] {
        subrequest.add(name, &[value]);
    }
    for field in fields.filter(|field| !RESOURCE_HEADERS.iter().any(|name| matches_pattern(name, field.name)))
    {
        subrequest.add(&String::from_utf8_lossy(field.name), &[field.value]);
    }
}

/// Converts the authorization service's denial into the response for the client.
fn denial_response(response: &Head, body: &[u8]) -> LocalResponse {
    let mut header_lines = Vec::new();
    for header in response.iter().filter(|header| is_forwardable_header(response, header.name)) {
        write_line(header.name, header.value, &mut header_lines);
    }
    // An interim status cannot be used in a final response.
    let status = if response.status() < 200 { 503 } else { response.status() };
    LocalResponse { status, header_lines, body: bytes::Bytes::copy_from_slice(body) }
}

//! A gRPC client for Envoy's external authorization API (`ext_authz`), version 3.
//!
//! The messages below have only the fields that are used here (envoy/service/auth/v3/external_auth.proto and
//! attribute_context.proto, envoy/config/core/v3/base.proto and address.proto, google/rpc/status.proto). All others are
//! skipped when a message is read.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use flotilla_http::head::{Head, KnownHeader};
use flotilla_rules::{direct_response::LocalResponse, error::ProxyError, headers, route::RouteFilters};
use prost::Message;

use super::{
    super::{
        connection::{Connection, Downstream},
        forward::{RequestBuffers, protocol, template_input},
    },
    header_mutation::{AppendAction, HeaderMutations},
    query,
    subrequest::{AuthRequest, new_request, routed_host, send_auth_request, visible_headers},
};
use crate::{auth::unix_time, worker::generation::WorkerConfig};

const METHOD: &str = "/envoy.service.auth.v3.Authorization/Check";
/// Length in bytes of the prefix of a gRPC message, which holds a compression flag and the message's size
/// ("Length-Prefixed-Message" in the gRPC protocol over HTTP/2).
const PREFIX_BYTES: usize = 5;
/// The headers that the proxy manages, and that Envoy sends too.
const MANAGED_HEADERS: [&str; 5] =
    ["content-length", "expect", "upgrade", "x-forwarded-for", "x-forwarded-proto"];

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CheckRequest {
    #[prost(message, optional, tag = "1")]
    attributes: Option<Attributes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Attributes {
    #[prost(message, optional, tag = "1")]
    source: Option<Peer>,
    #[prost(message, optional, tag = "2")]
    destination: Option<Peer>,
    #[prost(message, optional, tag = "4")]
    request: Option<Request>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Peer {
    #[prost(message, optional, tag = "1")]
    address: Option<Address>,
    #[prost(string, tag = "4")]
    principal: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Address {
    #[prost(message, optional, tag = "1")]
    socket_address: Option<SocketAddress>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SocketAddress {
    #[prost(string, tag = "2")]
    address: String,
    #[prost(uint32, tag = "3")]
    port: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Timestamp {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(message, optional, tag = "1")]
    time: Option<Timestamp>,
    #[prost(message, optional, tag = "2")]
    http: Option<HttpRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HttpRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(map = "string, string", tag = "3")]
    headers: HashMap<String, String>,
    #[prost(string, tag = "4")]
    path: String,
    #[prost(string, tag = "5")]
    host: String,
    #[prost(string, tag = "6")]
    scheme: String,
    /// The length of the body in bytes; -1 if the request states none.
    #[prost(int64, tag = "9")]
    size: i64,
    #[prost(string, tag = "10")]
    protocol: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
    #[prost(message, optional, tag = "2")]
    denied: Option<DeniedHttpResponse>,
    #[prost(message, optional, tag = "3")]
    ok: Option<OkHttpResponse>,
    /// The HTTP response to send to the client if the `ext_authz` authorization service failed to reach a decision.
    #[prost(message, optional, tag = "5")]
    error: Option<DeniedHttpResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DeniedHttpResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<HttpStatus>,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, tag = "3")]
    body: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HttpStatus {
    #[prost(int32, tag = "1")]
    code: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct OkHttpResponse {
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderOption>,
    #[prost(string, repeated, tag = "5")]
    headers_to_remove: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    response_headers_to_add: Vec<HeaderOption>,
    #[prost(message, repeated, tag = "7")]
    query_parameters_to_set: Vec<QueryParameter>,
    #[prost(string, repeated, tag = "8")]
    query_parameters_to_remove: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct QueryParameter {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeaderOption {
    #[prost(message, optional, tag = "1")]
    header: Option<HeaderValue>,
    /// Whether a header from the `ext_authz` service is appended to existing headers of the same name instead of
    /// replacing them. If set, it takes precedence over Envoy's `append_action` field.
    #[prost(message, optional, tag = "2")]
    append: Option<BoolValue>,
    #[prost(int32, tag = "3")]
    append_action: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeaderValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
    #[prost(bytes = "vec", tag = "3")]
    raw_value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct BoolValue {
    #[prost(bool, tag = "1")]
    value: bool,
}

/// Calls the gRPC `ext_authz` authorization service, and applies its changes to the client's request.
pub(super) async fn authorize<C: Downstream>(
    connection: &mut Connection<C>,
    worker_config: &WorkerConfig,
    bufs: &mut RequestBuffers,
    pool: usize,
    route: Option<&RouteFilters>,
) -> Result<(), ProxyError> {
    let message = encode_message(&build_check_request(connection, worker_config, bufs, route));
    let mut head = new_request("POST", METHOD)?;
    let service = &worker_config.local.pools[pool];
    let host = service.config.host().unwrap_or_else(|| service.default_host());
    for (name, value) in [("Host", host), ("Content-Type", "application/grpc"), ("TE", "trailers")] {
        head.add(name, &[value.as_bytes()]);
    }
    head.set_content_length(message.len() as u64);
    let auth_request = AuthRequest { pool, head: &mut head, body: &message, is_idempotent: true };
    let auth_response = send_auth_request(connection, worker_config, bufs, auth_request).await?;
    let RequestBuffers { request, response, auth_headers, policy_state, .. } = bufs;
    if response.status() != 200 || headers::grpc_status(response, &auth_response.trailers) != Some(0) {
        return Err(ProxyError::Upstream("the ext_authz call failed\n"));
    }
    let verdict =
        decode_message(&auth_response.body).ok_or(ProxyError::Upstream("malformed ext_authz response\n"))?;
    if let Some(ok) = &verdict.ok {
        let set = ok.headers.iter().filter_map(|option| Some(&option.header.as_ref()?.key));
        let state = policy_state.get_or_insert_default();
        state.authz_headers.extend(set.chain(&ok.headers_to_remove).cloned());
        ok.query_parameters_to_set
            .iter()
            .for_each(|it| state.authz_parameters.extend(it.encode_length_delimited_to_vec()));
    }
    apply_check_response(verdict, request, auth_headers).map_err(ProxyError::from_response)
}

/// Builds the `ext_authz` `CheckRequest` message for a client request.
fn build_check_request<C: Downstream>(
    connection: &Connection<C>,
    worker_config: &WorkerConfig,
    RequestBuffers { request, auth_headers, .. }: &RequestBuffers,
    route: Option<&RouteFilters>,
) -> CheckRequest {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (client_info, mut fields) = (&connection.client_info, Head::default());
    visible_headers(request, &worker_config.local.generation.config, route)
        .for_each(|field| fields.add(&text(field.name), &[field.value]));
    for name in MANAGED_HEADERS {
        request.get_all_named(name.as_bytes()).for_each(|value| fields.add(name, &[value]));
    }
    auth_headers.update_cookies(&mut fields);
    let (method, path) = (text(request.method()), request.path_and_query().to_owned());
    let host = routed_host(request, client_info);
    let scheme = if client_info.is_secure() { "https" } else { "http" }.to_owned();
    let pseudo = [(":method", &method), (":path", &path), (":authority", &host), (":scheme", &scheme)];
    let mut headers = HashMap::from(pseudo.map(|(name, value)| (name.to_owned(), value.clone())));
    for field in fields.iter() {
        let (name, value) = (text(field.name).to_ascii_lowercase(), text(field.value));
        // Headers with the same name are joined (RFC 9110 §5.3).
        let separator = if name == "cookie" { "; " } else { "," };
        headers.entry(name).and_modify(|joined| joined.extend([separator, value.as_str()])).or_insert(value);
    }
    let id = request.get_all_named(b"x-request-id").next().map(text).unwrap_or_default();
    let size = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(-1);
    let protocol = protocol::<C>(request).to_owned();
    let http = Some(HttpRequest { id, method, headers, path, host, scheme, size, protocol });
    let now = Duration::from_secs_f64(unix_time());
    let time = Some(Timestamp { seconds: now.as_secs(), nanos: now.subsec_nanos() });
    let principal = template_input(connection, worker_config, None, None).identity.map(|identity| {
        // A comma within a name is escaped, and must not start another name.
        let names = identity.san.split(',').take_while(|name| !name.ends_with('\\'));
        let first = |kind: &str| names.clone().find_map(|name| name.strip_prefix(kind));
        first("URI:").or_else(|| first("DNS:")).unwrap_or(&identity.subject)
    });
    let peer = |address: SocketAddr, principal: &str| {
        let socket_address =
            Some(SocketAddress { address: address.ip().to_string(), port: address.port().into() });
        Some(Peer { address: Some(Address { socket_address }), principal: principal.to_owned() })
    };
    let client = client_info.split_key().address;
    let source = peer(client, principal.unwrap_or_default());
    let destination = peer(connection.listener.connection_info(client, &worker_config.shared).local, "");
    CheckRequest {
        attributes: Some(Attributes { source, destination, request: Some(Request { time, http }) }),
    }
}

/// Applies the `CheckResponse` of an `ext_authz` service: edits the request's headers, and collects the headers for the
/// client's response in `auth_headers`. Returns `Err` with the response for the client if the request is denied. If the
/// `CheckResponse` has no status, the request is allowed only if its `ok` field is set.
///
/// Where Envoy's documentation is unclear, this follows Envoy 1.40: by default headers are overwritten on requests and
/// appended to responses, and removals are applied last.
fn apply_check_response(
    verdict: CheckResponse,
    request: &mut Head,
    auth_headers: &mut HeaderMutations,
) -> Result<(), LocalResponse> {
    let CheckResponse { status, denied, ok, error } = verdict;
    if status.map_or(ok.is_none(), |status| status.code != 0) {
        let DeniedHttpResponse { status, headers, body } = denied.or(error).unwrap_or_default();
        let status = status.and_then(|status| u16::try_from(status.code).ok());
        let status = status.filter(|status| (200..600).contains(status)).unwrap_or(403);
        let mut mutations = HeaderMutations::default();
        headers.into_iter().for_each(|header| header.add_to(&mut mutations, AppendAction::Append));
        if !body.is_empty() && !mutations.contains("content-type") {
            mutations.push("Content-Type".to_owned(), b"text/plain".to_vec(), AppendAction::Append);
        }
        return Err(LocalResponse {
            status,
            header_lines: mutations.to_header_lines(),
            body: body.into_bytes().into(),
        });
    }
    let OkHttpResponse {
        headers,
        headers_to_remove,
        response_headers_to_add,
        query_parameters_to_set,
        query_parameters_to_remove,
    } = ok.unwrap_or_default();
    let mut mutations = HeaderMutations::default();
    headers.into_iter().for_each(|header| header.add_to(&mut mutations, AppendAction::Overwrite));
    mutations.apply(request);
    let is_removed =
        |name: &[u8]| headers_to_remove.iter().any(|removed| name.eq_ignore_ascii_case(removed.as_bytes()));
    request.retain(|field| field.kind != KnownHeader::Other || !is_removed(field.name));
    headers_to_remove.iter().for_each(|name| request.protect(name.as_bytes()));
    response_headers_to_add.into_iter().for_each(|header| header.add_to(auth_headers, AppendAction::Append));
    if !query_parameters_to_set.is_empty() || !query_parameters_to_remove.is_empty() {
        let set: Vec<_> = query_parameters_to_set.into_iter().map(|one| (one.key, one.value)).collect();
        let changed = query::update(request.path_and_query(), &set, &query_parameters_to_remove);
        request.set_path(&changed);
    }
    Ok(())
}

impl HeaderOption {
    /// Adds this header from the authorization service to a list of header changes. `default_action` is used if the
    /// service does not specify an append action.
    fn add_to(self, mutations: &mut HeaderMutations, default_action: AppendAction) {
        let HeaderOption { header: Some(HeaderValue { key, value, raw_value }), append, append_action } =
            self
        else {
            return;
        };
        let value = if raw_value.is_empty() { value.into_bytes() } else { raw_value };
        let action = match (append, append_action) {
            (Some(BoolValue { value: true }), _) => AppendAction::Append,
            (Some(BoolValue { value: false }), _) | (None, 2) => AppendAction::Overwrite,
            (None, 1) => AppendAction::AddIfAbsent,
            (None, 3) => AppendAction::OverwriteIfExists,
            (None, _) => default_action,
        };
        mutations.push(key, value, action);
    }
}

fn encode_message(message: &CheckRequest) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).expect("a request head is far smaller than 4 GiB");
    [&[0][..], &length.to_be_bytes(), &bytes].concat()
}

/// Decodes a length-prefixed gRPC message. `None`: it is incomplete, malformed, or compressed, which was not requested.
fn decode_message(bytes: &[u8]) -> Option<CheckResponse> {
    let (prefix, message) = bytes.split_at_checked(PREFIX_BYTES)?;
    let length = u32::from_be_bytes(prefix[1..].try_into().expect("the length has four bytes"));
    let is_complete = prefix[0] == 0 && usize::try_from(length) == Ok(message.len());
    let verdict = CheckResponse::decode(message).ok().filter(|_| is_complete)?;
    // Skipping an invalid value would pass on the client's own header of that name.
    let headers = verdict.ok.iter().flat_map(|ok| &ok.headers).filter_map(|option| option.header.as_ref());
    let is_valid = headers
        .flat_map(|header| [header.value.as_bytes(), header.raw_value.as_slice()])
        .all(|value| http::HeaderValue::from_bytes(value).is_ok());
    is_valid.then_some(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> Head {
        let text =
            b"GET /a?b HTTP/1.1\r\nHost: web\r\nX-A: 1\r\nx-a: 2\r\nX-User: spoofed\r\nConnection: x-hop\r\n\
            X-Hop: h\r\n\r\n";
        let mut head = Head::default();
        head.parse_request(text, 8192).unwrap().unwrap();
        head
    }

    fn header(key: &str, value: &str, append: bool) -> HeaderOption {
        HeaderOption {
            header: Some(HeaderValue { key: key.to_owned(), value: value.to_owned(), raw_value: Vec::new() }),
            append: Some(BoolValue { value: append }),
            append_action: 0,
        }
    }

    fn header_with_action(key: &str, value: &str, append_action: i32) -> HeaderOption {
        HeaderOption { append: None, append_action, ..header(key, value, false) }
    }

    fn lines(head: &Head) -> Vec<String> {
        head.iter()
            .map(|field| format!("{}: {}", field.name.escape_ascii(), field.value.escape_ascii()))
            .collect()
    }

    #[test]
    fn a_check_response_modifies_or_denies_the_request() {
        let ok = |headers, remove: &[&str]| CheckResponse {
            status: Some(Status { code: 0 }),
            ok: Some(OkHttpResponse {
                headers,
                headers_to_remove: remove.iter().map(|name| (*name).to_owned()).collect(),
                ..OkHttpResponse::default()
            }),
            ..CheckResponse::default()
        };
        let mut head = request();
        let headers = vec![
            header("x-user", "ann", false),
            header("x-a", "3", true),
            header("content-length", "9", false),
            header("x-b", "a\r\nb", false),
        ];
        assert_eq!(
            apply_check_response(ok(headers, &["x-hop", "host"]), &mut head, &mut HeaderMutations::default()),
            Ok(())
        );
        assert_eq!(
            lines(&head),
            ["Host: web", "X-A: 1", "x-a: 2", "Connection: x-hop", "x-user: ann", "x-a: 3"]
        );
        for (verdict, status, body) in [
            (CheckResponse::default(), 403, ""),
            (CheckResponse { status: Some(Status { code: 7 }), ..Default::default() }, 403, ""),
            (
                CheckResponse {
                    status: Some(Status { code: 16 }),
                    denied: Some(DeniedHttpResponse {
                        status: Some(HttpStatus { code: 401 }),
                        headers: vec![header("WWW-Authenticate", "x", false)],
                        body: "who?".to_owned(),
                    }),
                    ..CheckResponse::default()
                },
                401,
                "who?",
            ),
        ] {
            let denial =
                apply_check_response(verdict, &mut request(), &mut HeaderMutations::default()).unwrap_err();
            assert_eq!((denial.status, &*denial.body), (status, body.as_bytes()));
            assert_eq!(denial.header_lines.is_empty(), status == 403);
        }
    }

    #[test]
    fn headers_are_appended_or_overwritten_according_to_append_action() {
        let head = |text: &[u8]| {
            let mut head = Head::default();
            head.parse_response(text, 8192).unwrap().unwrap();
            head
        };
        let options = |name: &str| {
            (0..4)
                .map(|action| header_with_action(&format!("x-{name}{action}"), "new", action))
                .collect::<Vec<_>>()
        };
        let ok = OkHttpResponse {
            headers: options("old").into_iter().chain(options("new")).collect(),
            response_headers_to_add: options("old").into_iter().chain(options("new")).collect(),
            query_parameters_to_set: vec![QueryParameter { key: "b".to_owned(), value: "2".to_owned() }],
            query_parameters_to_remove: vec!["a".to_owned()],
            ..OkHttpResponse::default()
        };
        let existing = "x-old0: 1\r\nx-old1: 1\r\nx-old2: 1\r\nx-old3: 1\r\n\r\n";
        let mut request = Head::default();
        request
            .parse_request(format!("GET /?a=1&b=1 HTTP/1.1\r\n{existing}").as_bytes(), 8192)
            .unwrap()
            .unwrap();
        let mut response = head(format!("HTTP/1.1 200 OK\r\n{existing}").as_bytes());
        let mut auth_headers = HeaderMutations::default();
        // A verdict without a status allows the request if it has an `ok` part.
        let verdict = CheckResponse { ok: Some(ok), ..CheckResponse::default() };
        assert_eq!(apply_check_response(verdict, &mut request, &mut auth_headers), Ok(()));
        auth_headers.apply(&mut response);
        assert_eq!(request.path_and_query(), "/?b=2");
        let set = [
            "x-old1: 1",
            "x-old0: new",
            "x-old2: new",
            "x-old3: new",
            "x-new0: new",
            "x-new1: new",
            "x-new2: new",
        ];
        assert_eq!(lines(&request), set);
        let added = [
            "x-old0: 1",
            "x-old1: 1",
            "x-old0: new",
            "x-old2: new",
            "x-old3: new",
            "x-new0: new",
            "x-new1: new",
            "x-new2: new",
        ];
        assert_eq!(lines(&response), added);
    }

    #[test]
    fn malformed_grpc_messages_are_rejected() {
        for bytes in
            [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x01", b"\x01\0\0\0\0", b"\0\0\0\0\x01\xff", b"\0\0\0\0\0x"]
        {
            assert_eq!(decode_message(bytes), None, "{bytes:?}");
        }
        assert_eq!(decode_message(b"\0\0\0\0\0"), Some(CheckResponse::default()));
    }

    #[test]
    fn a_response_with_an_invalid_request_header_is_malformed() {
        for (value, is_valid) in [("ann", true), ("ann\n", false)] {
            let ok =
                Some(OkHttpResponse { headers: vec![header("x-user", value, false)], ..Default::default() });
            let message = CheckResponse { ok, ..Default::default() }.encode_length_delimited_to_vec();
            assert_eq!(decode_message(&[vec![0; 4], message].concat()).is_some(), is_valid);
        }
    }
}

//! Validates the HTTP messages that the proxy forwards, and removes and adds the headers that a proxy is responsible
//! for. Performs no I/O.
//!
//! The rules are those of RFC 9110 and RFC 9112 for a gateway; the comment on each rule cites its section. Message
//! syntax is checked in the `head` module.
//!
//! The forwarding headers of a request, such as `X-Forwarded-For`, are replaced with what this proxy observed, unless
//! the request came from a trusted proxy: see [`forwarded`].

use flotilla_http::{
    h1::Framing,
    head::{
        FramingInfo, Head, HeaderField, KnownHeader, MalformedHead, header_kind, header_lines::parse_lines,
        is_host, tokens,
    },
};
use flotilla_oidc::is_own_cookie;
use flotilla_spec::Limits;
use http::Method;

use crate::connection_auth;

mod client_info;
pub mod forwarded;
pub mod loop_detection;

pub use client_info::ClientInfo;
use forwarded::ForwardedHeaders;

/// Largest request head (request line and headers), in bytes, unless the app sets `max_header_bytes`.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Why a request is rejected before any of it is forwarded. [`BadRequest::Connect`] results in a 501, all others in a 400.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRequest {
    #[error("CONNECT is not supported")]
    Connect,
    #[error("CONNECT target is not host:port")]
    ConnectTarget,
    #[error("Host header does not match the CONNECT target")]
    ConnectHost,
    #[error("CONNECT request must not have Content-Length or Transfer-Encoding")]
    ConnectBody,
    #[error("invalid request method")]
    Method,
    #[error("request target is neither a path nor an http(s) URL")]
    Target,
    #[error("missing Host header")]
    MissingHost,
    #[error("multiple Host headers")]
    MultipleHosts,
    #[error("invalid Host header")]
    Host,
    #[error("request has both Content-Length and Transfer-Encoding")]
    LengthAndEncoding,
    #[error("invalid Content-Length: expected a single number below 2^63")]
    Length,
    #[error("unsupported Transfer-Encoding: expected `chunked`")]
    Encoding,
    #[error("Transfer-Encoding is not allowed in HTTP/1.0")]
    EncodingInHttp10,
    #[error("TRACE request must not have a body")]
    TraceBody,
    #[error(
        "the path is ambiguous: servers interpret its encoded slashes, backslashes or parameters differently"
    )]
    AmbiguousPath,
    #[error("the path escapes the prefix of its route")]
    PathEscapesPrefix,
    #[error("a value that the route puts into the path is missing, or is not one segment")]
    PathSegment,
    #[error("multiple headers with credentials")]
    RepeatedCredentials,
    #[error("the condition of a route cannot be evaluated for this request, or is ambiguous")]
    Expression,
}

impl BadRequest {
    pub fn status(self) -> u16 {
        match self {
            // RFC 9110 §9.1: a method that is known to be unsupported for every resource.
            Self::Connect => 501,
            Self::ConnectTarget
            | Self::ConnectHost
            | Self::ConnectBody
            | Self::Method
            | Self::Target
            | Self::MissingHost
            | Self::MultipleHosts
            | Self::Host
            | Self::LengthAndEncoding
            | Self::Length
            | Self::Encoding
            | Self::EncodingInHttp10
            | Self::TraceBody
            | Self::AmbiguousPath
            | Self::PathEscapesPrefix
            | Self::PathSegment
            | Self::Expression
            | Self::RepeatedCredentials => 400,
        }
    }
}

/// Rejects requests that two HTTP implementations could parse differently (RFC 9112 §3.2, §6.1-§6.3, §11.2). Returns
/// the body framing. Always rejects CONNECT; if a route accepts CONNECT, use [`check_connect`].
#[inline]
pub fn check_request(head: &Head, method: &Method) -> Result<Framing, BadRequest> {
    if *method == Method::CONNECT {
        return Err(BadRequest::Connect);
    }
    check_target(head, method)?;
    check_host(head)?;
    let body = check_framing(head.framing(), head.is_http10())?;
    // RFC 9110 §9.3.8: TRACE has no content. An origin that echoes it would reflect what the client must not see.
    if body != Framing::Length(0) && *method == Method::TRACE {
        return Err(BadRequest::TraceBody);
    }
    Ok(body)
}

/// Validates a CONNECT request (RFC 9110 §9.3.6, RFC 9112 §3.2.3), which has no body and does not exist in HTTP/1.0.
///
/// `Host` must equal the request target, with or without its port, so that app and route selection do not depend on
/// which of the two is used.
pub fn check_connect(head: &Head) -> Result<(), BadRequest> {
    if head.is_http10() {
        return Err(BadRequest::Connect);
    }
    let target = head.path_and_query();
    let Some((name, port)) = target.rsplit_once(':').filter(|_| is_host(target.as_bytes())) else {
        return Err(BadRequest::ConnectTarget);
    };
    if port.len() > 5 || port.parse::<u16>().unwrap_or(0) == 0 {
        return Err(BadRequest::ConnectTarget);
    }
    check_host(head)?;
    let host = head.get(KnownHeader::Host).unwrap_or_default();
    if ![target, name].iter().any(|named| host.eq_ignore_ascii_case(named.as_bytes())) {
        return Err(BadRequest::ConnectHost);
    }
    match (head.framing().content_length_count, head.framing().transfer_encoding_count) {
        (0, 0) => Ok(()),
        (_, _) => Err(BadRequest::ConnectBody),
    }
}

#[inline]
fn check_target(head: &Head, method: &Method) -> Result<(), BadRequest> {
    let is_valid = match head.authority() {
        None => {
            let path = head.path_and_query_bytes();
            path.starts_with(b"/") || (path == b"*" && *method == Method::OPTIONS)
        }
        // RFC 9110 §4.2.4: userinfo in a target is an error. It would make `http://good@evil/` look like `good`.
        Some(authority) => is_host(authority),
    };
    if is_valid { Ok(()) } else { Err(BadRequest::Target) }
}

/// Checks `Host` (RFC 9112 §3.2): HTTP/1.1 needs exactly one, even if the target is in absolute form.
#[inline]
fn check_host(head: &Head) -> Result<(), BadRequest> {
    match (head.framing().host_count, head.get(KnownHeader::Host)) {
        (1, Some(host)) if is_host(host) => Ok(()),
        (1, _) => Err(BadRequest::Host),
        (0, _) if head.is_http10() => Ok(()),
        (0, _) => Err(BadRequest::MissingHost),
        (_, _) => Err(BadRequest::MultipleHosts),
    }
}

/// Returns the framing of a request body. Rejects any framing that two parsers could interpret differently.
#[inline]
fn check_framing(framing: &FramingInfo, is_http10: bool) -> Result<Framing, BadRequest> {
    match (framing.transfer_encoding_count, framing.content_length_count) {
        (0, 0) if framing.has_framed_body => Ok(Framing::UntilClose),
        (0, 0) => Ok(Framing::Length(0)),
        (0, 1) => framing.content_length.map(Framing::Length).ok_or(BadRequest::Length),
        (0, _) => Err(BadRequest::Length),
        (_, 0) if is_http10 => Err(BadRequest::EncodingInHttp10),
        (1, 0) if framing.is_chunked => Ok(Framing::Chunked),
        (_, 0) => Err(BadRequest::Encoding),
        (_, _) => Err(BadRequest::LengthAndEncoding),
    }
}

/// The request's authority or `Host` header, as used for routing. Empty if it has neither.
#[inline]
pub fn host_of(head: &Head) -> &str {
    std::str::from_utf8(host_bytes(head)).unwrap_or_default()
}

/// Returns the request's authority or `Host` header as bytes. Unlike [`host_of`], it avoids the cost of validating
/// UTF-8.
#[inline]
pub(crate) fn host_bytes(head: &Head) -> &[u8] {
    head.authority().or_else(|| head.get(KnownHeader::Host)).unwrap_or_default()
}

/// Returns the port in the request's host, or 443 (the HTTPS default) if it has none.
pub fn https_port_of(head: &Head) -> u16 {
    let host = host_of(head);
    host.rsplit_once(':')
        .filter(|_| !is_bracketed(host))
        .and_then(|(_, port)| port.parse().ok())
        .unwrap_or(443)
}

/// The host that the client requested: `X-Forwarded-Host` from a trusted proxy, which may have rewritten `Host`, or
/// else [`host_of`].
#[inline]
pub fn original_host<'a>(head: &'a Head, client_info: &ClientInfo) -> &'a str {
    let forwarded_host = forwarded::host(head, client_info).and_then(|host| std::str::from_utf8(host).ok());
    forwarded_host.unwrap_or_else(|| host_of(head))
}

/// The port that a trusted proxy has reported in `X-Forwarded-Port`, unless it is the scheme's default. The forwarded
/// headers of `head` must already have been replaced.
pub fn original_port(head: &Head, client_info: &ClientInfo) -> Option<u16> {
    let port = head.get_all_named(b"x-forwarded-port").last().filter(|_| client_info.is_peer_trusted())?;
    // Otherwise this proxy has set the header, and a balancer in front may use another port.
    let is_reported = client_info.has_forwarded_scheme() || port != client_info.local_port();
    let default = if client_info.is_secure() { 443 } else { 80 };
    std::str::from_utf8(port).ok()?.parse().ok().filter(|port| is_reported && *port != default)
}

/// Removes the port and the trailing dot of a fully qualified name: `example.com:80` -> `example.com`, `[::1]:80` ->
/// `[::1]`.
#[inline]
pub fn without_port(host: &str) -> &str {
    let name = match host.bytes().rposition(|byte| !byte.is_ascii_digit()) {
        Some(colon) if host.as_bytes()[colon] == b':' => &host[..colon],
        Some(_) | None => host,
    };
    name.strip_suffix('.').unwrap_or(name)
}

#[inline]
fn is_bracketed(host: &str) -> bool {
    host.starts_with('[') && host.ends_with(']')
}

/// Whether the message requests a protocol upgrade or, with status 101, accepts one.
///
/// An upgrade to `h2c` or TLS does not count, because the client could then send requests through the tunnel and bypass
/// all of the proxy's checks. In HTTP/1.0 the `Upgrade` header is ignored (RFC 9110 §7.8).
#[inline]
pub fn is_upgrade(head: &Head) -> bool {
    head.has(KnownHeader::Upgrade)
        && head.framing().options.upgrade
        && !head.is_http10()
        && head.tokens(KnownHeader::Upgrade).any(|token| !carries_http(token))
}

/// Whether this is the sender's last message on the connection (RFC 9112 §9.3, §9.6).
#[inline]
pub fn closes_connection(head: &Head) -> bool {
    let options = head.framing().options;
    options.close || head.is_http10() && !options.keep_alive
}

#[inline]
pub fn expects_continue(head: &Head) -> bool {
    head.get(KnownHeader::Expect).is_some_and(|value| value.eq_ignore_ascii_case(b"100-continue"))
}

/// Options for [`sanitize_request`], which prepares a request for forwarding upstream.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions<'a> {
    /// Whether to forward the request's `Upgrade` header upstream, as for a WebSocket handshake.
    pub upgrade: bool,
    pub body: Framing,
    /// The `Host` value for an HTTP/1.0 request that has none. The request is forwarded as HTTP/1.1, which requires one.
    pub default_host: &'a str,
}

/// Converts the target of a validated request to origin form, with the host in `Host`, and sets `X-Forwarded-*` to what
/// this proxy observed, whatever the client sent. The values of a trusted proxy are kept, with one more hop.
#[inline]
pub fn set_forwarding_headers(head: &mut Head, client_info: &ClientInfo) {
    head.set_host_from_authority();
    let forwarded_headers =
        client_info.is_peer_trusted().then(|| ForwardedHeaders::from_request(head, client_info));
    let is_forwarding =
        |kind| matches!(kind, KnownHeader::XForwarded | KnownHeader::Forwarded | KnownHeader::XRealIp);
    if head.has(KnownHeader::XForwarded) || head.has(KnownHeader::Forwarded) || head.has(KnownHeader::XRealIp)
    {
        // With these headers a client could impersonate another one at an endpoint that trusts its proxy.
        head.retain(|header| {
            !is_forwarding(header.kind) || forwarded_headers.is_some() && forwarded::is_preserved(&header)
        });
    }
    match &forwarded_headers {
        Some(forwarded_headers) => forwarded_headers.add_to(head),
        None => {
            head.add_copy("X-Forwarded-Host", KnownHeader::Host);
            head.add_known(KnownHeader::XForwarded, "X-Forwarded-For", &[client_info.client_ascii()]);
            head.add_known(
                KnownHeader::XForwarded,
                "X-Forwarded-Proto",
                &[if client_info.is_secure { b"https" } else { b"http" }],
            );
            head.add_known(KnownHeader::XForwarded, "X-Forwarded-Port", &[client_info.local_port()]);
        }
    }
}

/// Replaces the hop-by-hop headers of a request, including those listed in `Connection`, by those for the upstream hop.
pub fn sanitize_request(head: &mut Head, options: RequestOptions<'_>) {
    let protocols = if options.upgrade { Some(offered_protocols(head)) } else { None };
    // RFC 9110 §10.1.4: `TE: trailers` describes the *client*, so it is forwarded. Transfer codings are hop-by-hop.
    let trailers = head.has(KnownHeader::Te)
        && head.tokens(KnownHeader::Te).any(|token| token.eq_ignore_ascii_case(b"trailers"));
    let has_body = options.body != Framing::Length(0);
    head.remove_connection_options();
    let is_forwarded = |header: HeaderField<'_>| match header.kind {
        KnownHeader::Other
        | KnownHeader::Date
        | KnownHeader::Host
        | KnownHeader::ContentLength
        | KnownHeader::ClientCert
        | KnownHeader::XForwarded
        | KnownHeader::Forwarded
        | KnownHeader::XRealIp => true,
        // `Expect` is dropped if there is no body, because the endpoint might wait for one.
        KnownHeader::Expect => has_body,
        // RFC 9110 §11.7.2: relayed for connection-based authentication at an upstream that is itself a proxy.
        KnownHeader::ProxyAuthorization => connection_auth::is_connection_based(header.value),
        KnownHeader::Connection
        | KnownHeader::KeepAlive
        | KnownHeader::ProxyConnection
        | KnownHeader::ProxyAuthenticate
        | KnownHeader::Te
        | KnownHeader::TransferEncoding
        | KnownHeader::Upgrade
        | KnownHeader::Http2Settings => false,
    };
    if head.has_hop_by_hop() {
        head.retain(is_forwarded);
    }
    if !head.has(KnownHeader::Host) {
        head.add("Host", &[options.default_host.as_bytes()]);
    }
    if matches!(options.body, Framing::Chunked | Framing::UntilClose) {
        head.add("Transfer-Encoding", &[b"chunked"]);
    }
    // `TE` and `Upgrade` must be listed in `Connection` again (RFC 9110 §7.6.1).
    let connection: &[u8] = match (protocols.is_some(), trailers) {
        (false, false) => return,
        (false, true) => b"te",
        (true, false) => b"upgrade",
        (true, true) => b"upgrade, te",
    };
    head.add("Connection", &[connection]);
    if trailers {
        head.add("TE", &[b"trailers"]);
    }
    if let Some(protocols) = protocols {
        head.add("Upgrade", &[&protocols]);
    }
}

/// Replaces the `Host` header of a request that [`sanitize_request`] has prepared for forwarding upstream.
pub fn set_host(head: &mut Head, host: &str) {
    head.retain(|header| header.kind != KnownHeader::Host);
    head.add("Host", &[host.as_bytes()]);
}

/// Options for [`sanitize_response`], which prepares a response for the client.
#[derive(Clone, Copy, Debug)]
pub struct ResponseOptions<'a> {
    /// Whether the response keeps its `Upgrade` header, as a 101 that switches protocols and a 426 do.
    pub upgrade: bool,
    /// Whether the response body is sent to the client with chunked transfer encoding.
    pub chunked: bool,
    /// The value of the `Connection` header in the response to the client; `None` omits the header.
    pub connection: Option<&'a str>,
    /// The `Date` header to add to a response if the upstream endpoint sent none (RFC 9110 §6.6.1). If empty, no `Date`
    /// is added, as for an interim response.
    pub date: &'a [u8],
}

/// Rejects a response with ambiguous framing (RFC 9112 §6.3), and otherwise returns the body framing. `bodiless` means
/// that the response has no body, regardless of its headers.
#[inline]
pub fn check_response(head: &Head, bodiless: bool) -> Result<Framing, &'static str> {
    let framing = head.framing();
    match (framing.transfer_encoding_count, framing.content_length_count) {
        (0, 0) if bodiless => Ok(Framing::Length(0)),
        (0, 0) => Ok(Framing::UntilClose),
        (0, 1) if framing.content_length.is_none() => Err("the target sent an invalid Content-Length\n"),
        (0, 1) if bodiless => Ok(Framing::Length(0)),
        (0, 1) => Ok(framing.content_length.map_or(Framing::UntilClose, Framing::Length)),
        (0, _) => Err("the target sent conflicting Content-Length headers\n"),
        (_, lengths) if lengths > 0 && !bodiless => {
            Err("the target sent both Content-Length and Transfer-Encoding\n")
        }
        (1, _) if framing.is_chunked => Ok(if bodiless { Framing::Length(0) } else { Framing::Chunked }),
        (_, _) => Err("the target sent an unsupported Transfer-Encoding\n"),
    }
}

/// Like [`check_response`], for a reader that needs the trailers: in HTTP/2 they may follow a body of known length.
#[inline]
pub fn check_response_with_trailers(head: &Head, bodiless: bool) -> Result<Framing, &'static str> {
    let framing = check_response(head, bodiless)?;
    Ok(if head.framing().has_framed_body && !bodiless { Framing::UntilClose } else { framing })
}

/// Prepares a response for the client: replaces the hop-by-hop headers, and adds `Date` if it is missing.
pub fn sanitize_response(head: &mut Head, options: &ResponseOptions<'_>) {
    // An endpoint without a clock omits `Date`, or leaves it empty.
    let has_date = head.get(KnownHeader::Date).is_some_and(|date| !date.is_empty());
    // RFC 9112 §6.3: `Transfer-Encoding` overrides `Content-Length`, which must then not be forwarded.
    // RFC 9110 §8.6: a 1xx or 204 has no `Content-Length`, and HTTP/2 clients reject one.
    let has_length = !head.has(KnownHeader::TransferEncoding) && !matches!(head.status(), 102..200 | 204);
    let hop_by_hop = listed_in_connection(head);
    let is_forwarded = |header: HeaderField<'_>| match header.kind {
        KnownHeader::Other
        | KnownHeader::Host
        | KnownHeader::Expect
        | KnownHeader::ClientCert
        | KnownHeader::XForwarded
        | KnownHeader::Forwarded
        | KnownHeader::XRealIp => !is_listed(&hop_by_hop, &header),
        KnownHeader::Date => has_date && !is_listed(&hop_by_hop, &header),
        KnownHeader::ContentLength => has_length,
        KnownHeader::Upgrade => options.upgrade,
        KnownHeader::ProxyAuthenticate => tokens(header.value).any(connection_auth::is_connection_based),
        KnownHeader::Connection
        | KnownHeader::KeepAlive
        | KnownHeader::ProxyConnection
        | KnownHeader::ProxyAuthorization
        | KnownHeader::Te
        | KnownHeader::TransferEncoding
        | KnownHeader::Http2Settings => false,
    };
    if head.has_hop_by_hop() || !has_length || !has_date && head.has(KnownHeader::Date) {
        head.retain(is_forwarded);
    }
    if !has_date && !options.date.is_empty() {
        head.add_known(KnownHeader::Date, "Date", &[options.date]);
    }
    if options.chunked {
        head.add("Transfer-Encoding", &[b"chunked"]);
    }
    match (options.upgrade, options.connection) {
        (true, Some(connection)) => head.add("Connection", &[b"upgrade, ", connection.as_bytes()]),
        (true, None) => head.add("Connection", &[b"upgrade"]),
        (false, Some(connection)) => head.add("Connection", &[connection.as_bytes()]),
        (false, None) => {}
    }
}

/// Advertises HTTP/3 in `Alt-Svc` (RFC 9114 §3.1.1), valid for one day, unless the endpoint has set that header.
#[inline]
pub fn advertise_http3(head: &mut Head, port: u16) {
    const NAME: &str = "Alt-Svc";
    if head.get_all_named(NAME.as_bytes()).next().is_none() {
        head.add(NAME, &[b"h3=\":", port.to_string().as_bytes(), b"\"; ma=86400"]);
    }
}

/// Returns the header names that `Connection` lists, which the proxy must remove as hop-by-hop headers. The result is
/// empty, and does not allocate, in the usual case that only standard hop-by-hop headers are listed.
///
/// Callers never look up a response's framing headers in this list, because `Connection` must not be able to remove
/// them.
fn listed_in_connection(head: &Head) -> Vec<Vec<u8>> {
    if !head.framing().options.lists_headers {
        return Vec::new();
    }
    head.tokens(KnownHeader::Connection).map(<[u8]>::to_vec).collect()
}

fn is_listed(listed: &[Vec<u8>], header: &HeaderField<'_>) -> bool {
    listed.iter().any(|name| name.eq_ignore_ascii_case(header.name))
}

/// Returns the protocols in the request's `Upgrade` header, except `h2c` and TLS.
fn offered_protocols(head: &Head) -> Vec<u8> {
    let mut values = head.get_all(KnownHeader::Upgrade);
    match (values.next(), values.next()) {
        (Some(only), None) if !tokens(only).any(carries_http) => only.to_vec(),
        _ => {
            let kept: Vec<&[u8]> =
                head.tokens(KnownHeader::Upgrade).filter(|token| !carries_http(token)).collect();
            kept.join(&b", "[..])
        }
    }
}

fn carries_http(token: &[u8]) -> bool {
    let name = token.split(|byte| *byte == b'/').next().unwrap_or_default();
    name.eq_ignore_ascii_case(b"h2c") || name.eq_ignore_ascii_case(b"tls")
}

/// Whether a header may be sent to an authorization service or copied from a response: it must be end-to-end, not
/// hop-by-hop.
pub fn is_forwardable_header(head: &Head, name: &[u8]) -> bool {
    let is_connection_option = || {
        let mut options = head.tokens(KnownHeader::Connection);
        options.any(|option| option.eq_ignore_ascii_case(name))
    };
    header_kind(name) == KnownHeader::Other
        && !(head.framing().options.lists_headers && is_connection_option())
}

/// Whether the request is gRPC: `application/grpc`, perhaps with a message format such as `+proto`. gRPC-Web is a
/// different protocol, made for HTTP/1.1 as well.
#[inline]
pub fn is_grpc(request: &Head) -> bool {
    const CONTENT_TYPE: &[u8] = b"content-type";
    const GRPC: &[u8] = b"application/grpc";
    let mut headers = request.iter().filter(|header| header.name.len() == CONTENT_TYPE.len());
    let content_type = headers.find(|header| header.name.eq_ignore_ascii_case(CONTENT_TYPE));
    content_type.and_then(|header| header.value.split_at_checked(GRPC.len())).is_some_and(|(kind, rest)| {
        kind.eq_ignore_ascii_case(GRPC) && matches!(rest.trim_ascii_start().first(), None | Some(b'+' | b';'))
    })
}

/// Whether the media type of a response, without parameters, matches a pattern such as `text/html` or `text/*`.
pub fn has_media_type(response: &Head, patterns: &[String]) -> bool {
    let Some(media_type) = response.get_all_named(b"content-type").next() else { return false };
    let media_type = media_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(family) => media_type
            .get(..family.len())
            .is_some_and(|media_type| media_type.eq_ignore_ascii_case(family.as_bytes())),
        None => media_type.eq_ignore_ascii_case(pattern.as_bytes()),
    })
}

/// Removes what a client may have written of its address, on a port whose trusted proxies report it in the header `name`.
#[cold]
pub fn keep_only_client_ip_header(head: &mut Head, name: &str, client_info: &ClientInfo) {
    head.remove(b"forwarded");
    // The proxy has appended to this one, so targets get the whole chain.
    if name.eq_ignore_ascii_case("x-forwarded-for") {
        return;
    }
    [name, "x-forwarded-for"].iter().for_each(|name| head.remove(name.as_bytes()));
    if client_info.is_peer_trusted() && client_info.client_address().is_some() {
        head.add(name, &[client_info.client_ascii()]);
    }
}

/// Returns a call's `grpc-status`, from the trailers, or from the headers if the response has no body.
pub fn grpc_status(response: &Head, trailers: &[u8]) -> Option<u32> {
    let mut headers = response.iter().map(|field| (field.name, field.value)).chain(parse_lines(trailers));
    let status = headers.find(|(name, _)| name.eq_ignore_ascii_case(b"grpc-status"))?.1;
    std::str::from_utf8(status).ok()?.parse().ok()
}

/// Returns the maximum size of a request head (request line and headers) for an app, in bytes.
#[inline]
pub fn max_head_bytes(limits: &Limits) -> usize {
    if limits.max_header_size == 0 { HEADER_BYTES_MAX } else { crate::model::size(limits.max_header_size) }
}

/// Returns the request's host without its port.
#[inline]
pub fn host_name(head: &Head) -> &str {
    without_port(host_of(head))
}

/// Removes the proxy's own OIDC cookies from a request. They are credentials, and may exceed the target's header size
/// limit.
pub fn remove_login_cookies(request: &mut Head) {
    if request.all_cookies().any(|(name, _)| is_own_cookie(name)) {
        let pairs = request.get_all_named(b"cookie").flat_map(|header| header.split(|byte| *byte == b';'));
        let kept = pairs.map(<[u8]>::trim_ascii).filter(|pair| !pair.is_empty() && !is_own_cookie(pair));
        let kept = kept.collect::<Vec<_>>().join(&b"; "[..]);
        request.remove_named(b"cookie");
        if !kept.is_empty() {
            request.add("Cookie", &[&kept]);
        }
    }
}

/// Checks a request head against the size limits of its app.
#[inline]
pub fn check_size(request: &Head, limits: &Limits) -> Result<(), MalformedHead> {
    if request.len() > max_head_bytes(limits) {
        return Err(MalformedHead::HeadTooLarge);
    }
    #[expect(clippy::cast_possible_truncation, reason = "the ranges of both settings fit")]
    let (line_bytes_max, headers_max) = (limits.max_request_line as u16, limits.max_header_fields as u8);
    request.check_size(line_bytes_max, headers_max)
}

/// Whether an authorization service or a login may set a request header: any but those that the proxy manages itself.
pub fn may_be_copied(name: &str) -> bool {
    let is_own = |own: &&str| name.eq_ignore_ascii_case(&format!("x-forwarded-{own}"));
    let kind = header_kind(name.as_bytes());
    http::HeaderName::from_bytes(name.as_bytes()).is_ok()
        && (kind == KnownHeader::Other
            || kind == KnownHeader::XForwarded && !["for", "host", "port", "proto"].iter().any(is_own))
}

#[cfg(test)]
mod tests;

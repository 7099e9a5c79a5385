//! Fuzz target for parsing and forwarding HTTP request and response heads.

use flotilla_http::{
    h1::Framing,
    head::{HEADER_COUNT_MAX, Head, builder::HeadBuilder},
};
use flotilla_rules::headers::{self, BadRequest, ClientInfo, RequestOptions, ResponseOptions};
use http::Method;

const MAX: usize = 64 * 1024;

/// A header field with its name in lower case, and its value.
type Field = (Vec<u8>, Vec<u8>);

/// The start line and the header fields of an HTTP message.
struct Message {
    line: Vec<u8>,
    fields: Vec<Field>,
}

/// Checks that forwarding preserves the meaning of a message. The first byte of the input selects how the rest is
/// parsed: as a request, as a response, or as an HTTP/2 header list.
///
/// Under a strict parser, the forwarded message must equal the received one, except for the headers that the proxy adds
/// and removes, and its framing must be unambiguous.
pub fn http_head(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match kind % 4 {
        0 => check_request(bytes, false),
        1 => check_request(bytes, true),
        2 => check_response(bytes),
        _ => check_header_list(bytes),
    }
}

fn check_request(bytes: &[u8], is_secure: bool) {
    let mut head = Head::default();
    let Ok(Some(used)) = head.parse_request(bytes, MAX) else { return };
    for n in [used / 3, used / 2, used - 1] {
        assert_eq!(Head::default().parse_request(&bytes[..n], MAX), Ok(None), "a prefix of a valid head");
    }
    let mut message = &bytes[..used];
    while let Some(rest) = message.strip_prefix(b"\r\n") {
        message = rest;
    }
    let received = parse_strict(message).expect("an accepted head passes the strict parser");
    assert_eq!(received.fields, fields_of(&head));
    let target = received.line.split(|byte| *byte == b' ').nth(1).expect("a target").to_vec();
    assert!(!target.contains(&b'#'));
    check_forwarded(&mut head, &received, is_secure);
}

/// Parses the fuzz input as a request's header list (a line with method and target, then `name: value` lines), and
/// checks how the proxy would forward that request.
fn check_header_list(bytes: &[u8]) {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let mut words = lines.next().unwrap_or_default().splitn(2, |byte| *byte == b' ');
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let (mut head, mut cookies) = (Head::default(), Vec::new());
    let mut builder = HeadBuilder::new(&mut head, &mut cookies, MAX);
    builder.push_header(b":method", method);
    builder.push_header(b":scheme", b"https");
    builder.push_header(b":path", target);
    for line in lines {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':').unwrap_or(line.len()));
        builder.push_header(&name.to_ascii_lowercase(), value.get(1..).unwrap_or_default());
    }
    if builder.finish(bytes.len().is_multiple_of(2)).is_err() {
        return;
    }
    let line = [method, b" ", target, b" HTTP/1.1"].concat();
    let received = Message { line, fields: fields_of(&head) };
    check_forwarded(&mut head, &received, true);
}

/// Prepares a fuzzed HTTP request for forwarding, and checks that the result preserves the meaning of the received
/// request.
fn check_forwarded(head: &mut Head, received: &Message, is_secure: bool) {
    let Ok(method) = Method::from_bytes(head.method()) else { return };
    let Ok(body) = validate_request(head, &method) else { return };
    if method == Method::CONNECT {
        head.parse_authority_form();
    }
    let upgrade = method != Method::CONNECT && headers::is_upgrade(head);
    let client_info = ClientInfo::new("192.0.2.7:4711".parse().expect("an address"), 8080, is_secure);
    let host = head.authority().map(<[u8]>::to_vec).or_else(|| value_of(received, "host"));
    headers::set_forwarding_headers(head, &client_info);
    headers::sanitize_request(head, RequestOptions { upgrade, body, default_host: "target" });
    let mut out = Vec::new();
    head.write_request_line(&mut out);
    head.write_headers(&mut out);
    out.extend_from_slice(b"\r\n");
    let escaped = out.escape_ascii().to_string();
    let sent = parse_strict(&out).unwrap_or_else(|| panic!("the strict parser rejects the head: {escaped}"));

    assert_eq!(sent.line, expected_request_line(&received.line), "{escaped}");
    let named = connection_options(received);
    let kept = received.fields.iter().filter(|(name, value)| {
        let is_named = named.contains(name) && *name != b"host" && *name != b"content-length";
        let is_login =
            *name == b"proxy-authorization" && flotilla_rules::connection_auth::is_connection_based(value);
        !is_named && (is_forwarded(name) || is_login) && (*name != b"expect" || body != Framing::Length(0))
    });
    let kept = kept.cloned().map(|(name, value)| match &host {
        Some(host) if name == b"host" => (name, host.clone()),
        Some(_) | None => (name, value),
    });
    let kept: Vec<Field> = kept.collect();
    let (same, added) = sent.fields.split_at(kept.len().min(sent.fields.len()));
    assert_eq!(same, kept, "{escaped}");
    let ours: [&[u8]; 8] = [
        b"host",
        b"x-forwarded-host",
        b"x-forwarded-for",
        b"x-forwarded-proto",
        b"x-forwarded-port",
        b"transfer-encoding",
        b"connection",
        b"te",
    ];
    let upgraded = added.iter().filter(|(name, _)| name == b"upgrade").count();
    assert_eq!(upgraded, usize::from(upgrade), "{escaped}");
    let is_ours = |name: &Vec<u8>| ours.contains(&name.as_slice()) || name == b"upgrade";
    assert!(added.iter().all(|(name, _)| is_ours(name)), "{escaped}");

    assert_eq!(values(&sent, "host").len(), 1, "{escaped}");
    assert_eq!(value_of(&sent, "host").unwrap_or_default(), host.unwrap_or(b"target".to_vec()), "{escaped}");
    assert_eq!(values(&sent, "x-forwarded-for"), [b"192.0.2.7"], "{escaped}");
    let (lengths, encodings) = (values(&sent, "content-length"), values(&sent, "transfer-encoding"));
    match body {
        Framing::Length(0) => {
            assert!(encodings.is_empty() && lengths.iter().all(|l| is_zero(l)), "{escaped}")
        }
        Framing::Length(_) => assert!(encodings.is_empty() && lengths.len() == 1, "{escaped}"),
        Framing::Chunked | Framing::UntilClose => {
            assert!(encodings == [b"chunked"] && lengths.is_empty(), "{escaped}");
        }
    }
    let mut again = Head::default();
    if sent.fields.len() <= HEADER_COUNT_MAX && value_of(&sent, "host").is_some_and(|host| !host.is_empty()) {
        assert_eq!(again.parse_request(&out, 2 * MAX), Ok(Some(out.len())), "{escaped}");
        let checked = validate_request(&again, &method);
        let framing = if body == Framing::UntilClose { Framing::Chunked } else { body };
        assert_eq!(checked, Ok(framing), "{escaped}");
    }
}

/// Validates a fuzzed request as the proxy does on a route that allows CONNECT. A CONNECT request has no body, and its
/// request target must match its `Host` header.
fn validate_request(head: &Head, method: &Method) -> Result<Framing, BadRequest> {
    if *method != Method::CONNECT {
        return headers::check_request(head, method);
    }
    assert_eq!(headers::check_request(head, method), Err(BadRequest::Connect), "CONNECT is opt-in");
    headers::check_connect(head)?;
    let (name, port) = head.path_and_query().rsplit_once(':').expect("host:port");
    assert!(port.parse::<u16>().is_ok_and(|port| port > 0), "{port}");
    let of = |host| headers::without_port(host).to_ascii_lowercase();
    assert_eq!(of(headers::host_of(head)), of(name));
    Ok(Framing::Length(0))
}

fn check_response(bytes: &[u8]) {
    let mut head = Head::default();
    let Ok(Some(_)) = head.parse_response(bytes, MAX) else { return };
    let bodiless = bytes.len().is_multiple_of(2);
    let Ok(framing) = headers::check_response(&head, bodiless) else { return };
    let received = Message { line: Vec::new(), fields: fields_of(&head) };
    let status = head.status();
    let chunked = !bodiless && matches!(framing, Framing::Chunked | Framing::UntilClose);
    let options = ResponseOptions { upgrade: false, chunked, connection: Some("close"), date: b"now" };
    headers::sanitize_response(&mut head, &options);
    let mut out = Vec::new();
    head.write_status_line(&mut out);
    head.write_headers(&mut out);
    out.extend_from_slice(b"\r\n");
    let escaped = out.escape_ascii().to_string();
    let sent = parse_strict(&out).unwrap_or_else(|| panic!("the strict parser rejects the head: {escaped}"));
    assert!(sent.line.starts_with(format!("HTTP/1.1 {status:03} ").as_bytes()), "{escaped}");
    let (lengths, encodings) = (values(&sent, "content-length"), values(&sent, "transfer-encoding"));
    assert_eq!(encodings.len(), usize::from(chunked), "{escaped}");
    assert!(lengths.len() <= usize::from(!chunked), "{escaped}");
    assert_eq!(values(&sent, "connection"), [b"close"], "{escaped}");
    let named = connection_options(&received);
    let may_stay = |field: &&Field| !named.contains(&field.0) && received.fields.contains(field);
    let stayed = sent.fields.iter().filter(may_stay).count();
    let is_ours =
        |(name, _): &&Field| [&b"date"[..], b"transfer-encoding", b"connection"].contains(&name.as_slice());
    let others = sent.fields.iter().filter(|field| !may_stay(field));
    assert!(others.clone().all(|field| is_ours(&field) || field.0 == b"content-length"), "{escaped}");
    assert!(stayed + others.count() == sent.fields.len());
    if sent.fields.len() <= HEADER_COUNT_MAX {
        assert_eq!(Head::default().parse_response(&out, 2 * MAX), Ok(Some(out.len())), "{escaped}");
    }
}

/// Parses an HTTP/1 start line and headers strictly by RFC 9112 §2-§5: lines end with CRLF, and the last one is empty.
fn parse_strict(bytes: &[u8]) -> Option<Message> {
    let mut lines = Vec::new();
    let mut rest = bytes;
    loop {
        let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
        let (line, after) = (&rest[..end], &rest[end + 2..]);
        if line.iter().any(|byte| matches!(byte, b'\r' | b'\n' | 0)) {
            return None;
        }
        rest = after;
        if line.is_empty() {
            break;
        }
        lines.push(line);
    }
    let (line, fields) = lines.split_first()?;
    let is_token = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let is_text = |byte: &u8| *byte == b'\t' || *byte >= b' ' && *byte != 0x7f;
    let field = |line: &&[u8]| {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
        let is_valid = !name.is_empty() && name.iter().all(is_token) && value.iter().all(is_text);
        is_valid.then(|| (name.to_ascii_lowercase(), value.to_vec()))
    };
    let fields = fields.iter().map(field).collect::<Option<Vec<_>>>()?;
    (rest.is_empty() && line.iter().all(is_text)).then(|| Message { line: line.to_vec(), fields })
}

fn fields_of(head: &Head) -> Vec<Field> {
    head.iter().map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec())).collect()
}

fn values<'a>(message: &'a Message, name: &str) -> Vec<&'a [u8]> {
    let named = message.fields.iter().filter(|(found, _)| found == name.as_bytes());
    named.map(|(_, value)| value.as_slice()).collect()
}

fn value_of(message: &Message, name: &str) -> Option<Vec<u8>> {
    values(message, name).first().map(|value| value.to_vec())
}

/// Returns the header names that `Connection` lists.
fn connection_options(message: &Message) -> Vec<Vec<u8>> {
    let members = values(message, "connection").into_iter().flat_map(|line| line.split(|byte| *byte == b','));
    members.map(|member| member.trim_ascii().to_ascii_lowercase()).collect()
}

/// Whether a request header is forwarded unchanged: it is neither hop-by-hop nor a forwarding header.
fn is_forwarded(name: &[u8]) -> bool {
    let removed: [&[u8]; 11] = [
        b"connection",
        b"keep-alive",
        b"proxy-connection",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"te",
        b"transfer-encoding",
        b"upgrade",
        b"http2-settings",
        b"forwarded",
        b"x-real-ip",
    ];
    !removed.contains(&name) && !name.starts_with(b"x-forwarded-")
}

fn is_zero(length: &[u8]) -> bool {
    !length.is_empty() && length.iter().all(|byte| *byte == b'0')
}

/// Returns the request line that the proxy is expected to forward: the target reduced to its path and query, and the
/// proxy's own HTTP version.
fn expected_request_line(received: &[u8]) -> Vec<u8> {
    let words: Vec<&[u8]> = received.split(|byte| *byte == b' ').collect();
    let target = words[1];
    let lower = target.to_ascii_lowercase();
    let path = match [&b"http://"[..], b"https://"].into_iter().find(|scheme| lower.starts_with(scheme)) {
        None => target.to_vec(),
        Some(scheme) => {
            let rest = &target[scheme.len()..];
            let path =
                rest.iter().position(|byte| matches!(byte, b'/' | b'?')).map_or(&b""[..], |at| &rest[at..]);
            if path.starts_with(b"/") { path.to_vec() } else { [b"/", path].concat() }
        }
    };
    [words[0], &path, b"HTTP/1.1"].join(&b' ')
}

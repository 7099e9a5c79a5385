//! Differential fuzz target: the same requests go to our HTTP/2 server and to that of the `h2` crate.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use h2::{RecvStream, server};
use http::{Request, Response, request};
use tokio::io::{AsyncWrite, DuplexStream, ReadBuf};

use super::{
    super::{
        frame::{DATA, END_STREAM, H2Error, PREFACE, SETTINGS},
        hpack::{Encoder, PseudoOptions, STATIC_TABLE},
    },
    connection::LocalPeer,
    decoders::split_frame,
    remote::{encode, header_frames, request},
    server::Server,
};
use crate::{
    fuzz::{
        choices::Choices,
        reference::{Header, Hpack, check_request, headers_of, sorted},
    },
    h2::Http2Limits,
    head::{Head, escape_target},
};

/// Maximum number of HTTP/2 requests generated from one fuzz input. Their bodies together fit into the initial
/// connection flow-control window.
const REQUESTS_MAX: usize = 40;

/// Sends a series of requests, with generated or arbitrary header blocks, to both servers.
///
/// - A request that we accept is accepted by `h2` with the same method, path, headers and body, except for the cases in
///   [`is_known_difference`]. We may reject more than `h2`, but only with a stream error.
/// - Each such request, re-encoded as for a target, is decoded identically by a second `h2` server.
pub fn h2_differential(data: &[u8]) {
    let mut choices = Choices(data);
    let (mut ours, mut theirs, mut client) =
        (Server::new(Http2Limits::default()), ReferenceServer::new(), Hpack::new(&STATIC_TABLE));
    let (mut encoder, mut target) = (Encoder::new(), ReferenceServer::new());
    for stream_id in (1..).step_by(2).take(REQUESTS_MAX) {
        let (is_raw, length) = (choices.one_in(2), choices.below(256));
        let block = match is_raw {
            true => choices.bytes(length).to_vec(),
            false => client.encode(&request(stream_id, &mut choices), &mut choices),
        };
        let length = choices.pick(&[0, 5, 200]);
        let body = choices.bytes(length);
        let frames = request_frames(stream_id, &block, body, &mut choices);
        let (sent, expected) = (client.decode(&block), theirs.recv_request(&frames));
        // `h2` treats an empty name as an incomplete header, and its dynamic table is wrong from then on.
        if sent.iter().flatten().any(|(name, _)| name.is_empty()) {
            return;
        }
        let slot = match recv_frames(&mut ours, &frames) {
            Ok(slot) => slot,
            Err(error) => {
                return assert!(expected.is_none() || is_flood(error), "{error:?}, but h2 accepts {sent:?}");
            }
        };
        if let Some(slot) = slot {
            let found = read_body(&mut ours, slot);
            let head = &ours.requests[&slot].1;
            if is_known_difference(&sent.expect("we have decoded it")) {
                return;
            }
            assert_eq!(
                found.as_deref(),
                expected.as_ref().map(|(_, body)| &body[..]),
                "{:?}",
                display_head(head)
            );
            if let Some((parts, _)) = expected {
                check_request(head, &header_list(&parts));
                forward(head, stream_id, body, &mut encoder, &mut target);
            }
            ours.close(slot);
        }
        if choices.0.is_empty() || theirs.is_closed {
            return;
        }
    }
}

fn is_flood(error: H2Error) -> bool {
    error == H2Error::Connection(h2::Reason::ENHANCE_YOUR_CALM)
}

/// Whether the proxy intentionally accepts these request headers, although the `h2` crate rejects them or interprets
/// them differently.
fn is_known_difference(headers: &[Header]) -> bool {
    let value = |wanted: &[u8]| headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
    // Paths may have the same characters as in HTTP/1.1, and CONNECT has none.
    let has_strict_path =
        value(b":path").is_some_and(|path| http::uri::PathAndQuery::try_from(&path[..]).is_ok());
    // RFC 9110 §10.1.4 and §8.6: the token is case-insensitive, and a length may have any number of digits.
    let is_unusual = |(name, value): &Header| {
        name == b"te" && value != b"trailers"
            || name == b"content-length" && (value.len() > 19 || value.trim_ascii() != value)
    };
    !has_strict_path || headers.iter().any(is_unusual)
}

fn display_head(head: &Head) -> String {
    let mut text = Vec::new();
    head.write_request_line(&mut text);
    head.write_headers(&mut text);
    text.escape_ascii().to_string()
}

fn request_frames(stream_id: u32, block: &[u8], body: &[u8], choices: &mut Choices<'_>) -> Vec<u8> {
    let data = if body.is_empty() { Vec::new() } else { encode(DATA, END_STREAM, stream_id, body) };
    [header_frames(stream_id, block, body.is_empty(), choices), data].concat()
}

/// Delivers the frames of one request to the proxy's HTTP/2 server. Returns the stream's index in the stream table if
/// the request headers are valid.
fn recv_frames(server: &mut Server, mut frames: &[u8]) -> Result<Option<usize>, H2Error> {
    let mut slot = None;
    while let Some(frame) = split_frame(&mut frames) {
        slot = server.recv_frame(&frame)?.or(slot);
    }
    Ok(slot)
}

/// Reads the fully received request body of an HTTP/2 stream from the fuzzed server. Returns `None` if the stream was
/// reset.
fn read_body(server: &mut Server, slot: usize) -> Option<Vec<u8>> {
    let mut memory = [0; 256];
    let mut body = ReadBuf::new(&mut memory);
    let read = server.mux().poll_read(slot, &Context::from_waker(Waker::noop()), &mut body);
    matches!(read, Poll::Ready(Ok(()))).then(|| body.filled().to_vec())
}

/// Returns the header list of a request as the `h2` crate has parsed it.
fn header_list(parts: &request::Parts) -> Vec<Header> {
    let (path, authority) = (parts.uri.path_and_query(), parts.uri.authority());
    let pseudo = [
        (":method", Some(parts.method.as_str())),
        (":path", path.map(|path| path.as_str())),
        (":authority", authority.map(|authority| authority.as_str())),
    ];
    let pseudo = pseudo.into_iter().filter_map(|(name, value)| Some((name.into(), value?.into())));
    let regular = parts.headers.iter().map(|(name, value)| (name.as_str().into(), value.as_bytes().into()));
    pseudo.chain(regular).collect()
}

/// Encodes a request as the proxy would when forwarding it upstream, and checks that a server from the `h2` crate
/// decodes the same request.
fn forward(head: &Head, stream_id: u32, body: &[u8], encoder: &mut Encoder, target: &mut ReferenceServer) {
    let mut headers = headers_of(head);
    // The proxy validates `Host` at a later stage.
    let is_host =
        |(name, value): &Header| name == b"host" && http::uri::Authority::try_from(&value[..]).is_ok();
    let Some(host) = headers.iter().position(is_host) else { return };
    headers[host].0 = b":authority".to_vec();
    headers.retain(|(name, _)| name != b"expect" && name != b"http2-settings");
    headers.push((b":method".to_vec(), head.method().to_vec()));
    headers.push((b":path".to_vec(), escape_target(head.path_and_query()).as_bytes().to_vec()));
    let mut block = Vec::new();
    encoder.encode_request(head, PseudoOptions { is_secure: false, is_websocket: false }, &mut block);
    let (parts, found) = target
        .recv_request(&request_frames(stream_id, &block, body, &mut Choices(&[])))
        .expect("h2 accepts it");
    assert_eq!((sorted(header_list(&parts)), &found[..]), (sorted(headers), body));
}

/// The reference HTTP/2 server for differential fuzzing: a server from the `h2` crate on an in-memory connection.
struct ReferenceServer {
    connection: server::Connection<DuplexStream, Bytes>,
    client: DuplexStream,
    is_closed: bool,
}

impl ReferenceServer {
    fn new() -> ReferenceServer {
        let (mut client, io) = tokio::io::duplex(1 << 20);
        write(&mut client, &[PREFACE, &encode(SETTINGS, 0, 0, &[])].concat());
        let handshake = Pin::new(&mut server::handshake(io)).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Ok(connection)) = handshake else { panic!("the preface is complete") };
        ReferenceServer { connection, client, is_closed: false }
    }

    /// Sends the frames of one request to the reference HTTP/2 server, and returns the parsed request with its body if
    /// that server accepts it.
    fn recv_request(&mut self, frames: &[u8]) -> Option<(request::Parts, Vec<u8>)> {
        let mut cx = Context::from_waker(Waker::noop());
        write(&mut self.client, frames);
        let Poll::Ready(accepted) = self.connection.poll_accept(&mut cx) else { return None };
        let Some(Ok((request, mut respond))) = accepted else {
            self.is_closed = true;
            return None;
        };
        let (parts, mut stream): (_, RecvStream) = Request::into_parts(request);
        let mut body = Vec::new();
        while let Poll::Ready(Some(data)) = stream.poll_data(&mut cx) {
            body.extend_from_slice(&data.ok()?);
        }
        respond.send_response(Response::new(()), true).ok()?;
        Some((parts, body))
    }
}

fn write(to: &mut DuplexStream, bytes: &[u8]) {
    let written = Pin::new(to).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
    assert!(matches!(written, Poll::Ready(Ok(n)) if n == bytes.len()));
}

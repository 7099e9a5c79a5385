//! HTTP/2 conformance with RFC 9113: frames are sent over a raw socket, each with the outcome that its section requires.
//!
//! Where the RFC allows either a stream error or a connection error (§5.4.2), the table has the proxy's choice.
//! Comments mark the cases in which the proxy tolerates an invalid pseudo-header instead of rejecting it.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use flotilla_proxy::model::Protocol;
use tokio::{sync::Semaphore, task::JoinSet};

use crate::{
    frames::{Outcome::*, *},
    support::*,
};

const NO_ERROR: u32 = 0;
const PROTOCOL_ERROR: u32 = 1;
const FLOW_CONTROL_ERROR: u32 = 3;
const STREAM_CLOSED: u32 = 5;
const FRAME_SIZE_ERROR: u32 = 6;
const REFUSED_STREAM: u32 = 7;
const COMPRESSION_ERROR: u32 = 9;
const ENHANCE_YOUR_CALM: u32 = 11;

/// Starts a test origin that responds to `GET /` and leaves all other requests pending. Returns it with a counter of
/// its `GET /` requests.
async fn origin() -> (Origin, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests);
    let origin = Origin::new(move |mut stream| {
        let count = Arc::clone(&count);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                if !head.starts_with("GET / ") {
                    return hold(stream).await;
                }
                count.fetch_add(1, SeqCst);
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    (origin, requests)
}

fn setting(id: u16, value: u32) -> Vec<u8> {
    frame(SETTINGS, 0, 0, &[&id.to_be_bytes()[..], &value.to_be_bytes()].concat())
}

fn complete_request(stream: u32, block: &[u8]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | END_STREAM, stream, block)
}

/// Returns the HEADERS frame of a request that the test origin never responds to. Unless `end_stream` is set, the
/// stream stays open for a request body.
fn pending_request(stream: u32, end_stream: bool) -> Vec<u8> {
    let flags = if end_stream { END_HEADERS | END_STREAM } else { END_HEADERS };
    frame(HEADERS, flags, stream, &post_header_block("/hold", &[]))
}

#[tokio::test]
async fn every_protocol_violation_gets_the_error_that_the_rfc_requires() {
    let get = get_header_block("/", &[]);
    let ping = frame(PING, 0, 0, b"abcdefgh");
    let with = |name: &str, value: &str| complete_request(1, &get_header_block("/", &[(name, value)]));
    let big = vec![0; 16_385];
    let one = &1_u32.to_be_bytes()[..];
    let max = &0x7fff_ffff_u32.to_be_bytes()[..];
    let cases = [
        ("a valid request", complete_request(1, &get), Status(200)),
        // §4.1: unknown frame types, unknown flags and the reserved bit are ignored.
        ("§4.1 an unknown type on an idle stream", frame(0xee, 0, 7, b"x"), Alive),
        (
            "§4.1 unknown flags of HEADERS",
            frame(HEADERS, END_HEADERS | END_STREAM | 0x82, 1, &get),
            Status(200),
        ),
        ("§4.1 a frame of an unknown type", frame(0xee, 0xff, 0, b"x"), Alive),
        ("§4.1 unknown flags", frame(PING, 0xfe, 0, b"abcdefgh"), Alive),
        ("§4.1 the reserved bit", frame(PING, 0, 0x8000_0000, b"abcdefgh"), Alive),
        (
            "§4.2 oversized DATA",
            [pending_request(1, false), frame(DATA, 0, 1, &big)].concat(),
            Connection(FRAME_SIZE_ERROR),
        ),
        ("§4.2 oversized HEADERS", frame(HEADERS, END_HEADERS, 1, &big), Connection(FRAME_SIZE_ERROR)),
        ("§4.2 an oversized frame of an unknown type", frame(0xee, 0, 0, &big), Connection(FRAME_SIZE_ERROR)),
        (
            "§4.2 oversized CONTINUATION",
            [frame(HEADERS, END_STREAM, 1, &get), frame(CONTINUATION, END_HEADERS, 1, &big)].concat(),
            Connection(FRAME_SIZE_ERROR),
        ),
        ("§4.3 index 0", complete_request(1, &[0x80]), Connection(COMPRESSION_ERROR)),
        (
            "§4.3 an index beyond the table",
            complete_request(1, &[0xff, 0xff, 0x01]),
            Connection(COMPRESSION_ERROR),
        ),
        (
            "§4.3 a table size update above the limit",
            complete_request(1, &[&[0x3f, 0xe2, 0xff, 0x03], &get[..]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        // RFC 7541 §4.2, §6.3: a table size update must be within the limit and at the start of a header block.
        (
            "§4.3 a table size update",
            complete_request(1, &[&[0x3f, 0xe1, 0x0f], &get[..]].concat()),
            Status(200),
        ),
        (
            "§4.3 two table size updates",
            complete_request(1, &[&[0x20, 0x3f, 0xe1, 0x1f], &get[..]].concat()),
            Status(200),
        ),
        (
            "§4.3 a table size update after a header",
            complete_request(1, &[&get[..], &[0x20]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        (
            "§4.3 a name index beyond the table",
            complete_request(1, &[&get[..], &[0x0f, 0x70, 1, b'x']].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        // RFC 7541 §5.1, §5.2: integers and Huffman codes.
        (
            "§4.3 an overlong integer",
            complete_request(1, &[&[0xff], &[0x80; 20][..], &[0]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        (
            "§4.3 a Huffman string padded with zeros",
            complete_request(1, &[&get[..], &[0, 0x81, 0x00, 0]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        (
            "§4.3 a Huffman string with a byte of padding",
            complete_request(1, &[&get[..], &[0, 0x82, 0xf3, 0xff, 0]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        (
            "§4.3 a Huffman string that contains EOS",
            complete_request(1, &[&get[..], &[0, 0x84, 0xff, 0xff, 0xff, 0xff, 0]].concat()),
            Connection(COMPRESSION_ERROR),
        ),
        ("§4.3 a truncated literal", complete_request(1, &[0x00, 0x05, b'x']), Connection(COMPRESSION_ERROR)),
        // §5.1: idle streams.
        ("§5.1 DATA on an idle stream", frame(DATA, 0, 1, b"x"), Connection(PROTOCOL_ERROR)),
        ("§5.1 RST_STREAM on an idle stream", frame(RST_STREAM, 0, 1, one), Connection(PROTOCOL_ERROR)),
        ("§5.1 WINDOW_UPDATE on an idle stream", frame(WINDOW_UPDATE, 0, 1, one), Connection(PROTOCOL_ERROR)),
        (
            "§5.1 CONTINUATION on an idle stream",
            frame(CONTINUATION, END_HEADERS, 1, &get),
            Connection(PROTOCOL_ERROR),
        ),
        ("§5.1 PRIORITY on an idle stream", frame(PRIORITY, 0, 1, &[0, 0, 0, 0, 15]), Alive),
        // Half closed.
        (
            "§5.1 PRIORITY after END_STREAM",
            [pending_request(1, true), frame(PRIORITY, 0, 1, &[0; 5])].concat(),
            Alive,
        ),
        (
            "§5.1 RST_STREAM after END_STREAM",
            [pending_request(1, true), frame(RST_STREAM, 0, 1, one)].concat(),
            Alive,
        ),
        (
            "§5.1 DATA after END_STREAM",
            [pending_request(1, true), frame(DATA, 0, 1, b"x")].concat(),
            Connection(STREAM_CLOSED),
        ),
        (
            "§5.1 HEADERS after END_STREAM",
            [pending_request(1, true), complete_request(1, &get)].concat(),
            Connection(STREAM_CLOSED),
        ),
        (
            "§5.1 WINDOW_UPDATE after END_STREAM",
            [pending_request(1, true), frame(WINDOW_UPDATE, 0, 1, one)].concat(),
            Alive,
        ),
        // Closed.
        (
            "§5.1 HEADERS after a reset",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, one), complete_request(1, &get)].concat(),
            // The proxy keeps no state for closed streams, so this counts as a reused stream ID (§5.1.1).
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§5.1 DATA after a reset",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, one), frame(DATA, 0, 1, b"x")].concat(),
            Stream(STREAM_CLOSED),
        ),
        (
            "§5.1 RST_STREAM after a reset",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, one), frame(RST_STREAM, 0, 1, one)].concat(),
            Alive,
        ),
        (
            "§5.1 WINDOW_UPDATE after a reset",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, one), frame(WINDOW_UPDATE, 0, 1, one)]
                .concat(),
            Alive,
        ),
        (
            "§5.1 PRIORITY after a reset",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, one), frame(PRIORITY, 0, 1, &[0; 5])]
                .concat(),
            Alive,
        ),
        ("§5.1.1 an even stream ID", complete_request(2, &get), Connection(PROTOCOL_ERROR)),
        (
            "§5.1.1 a decreasing stream ID",
            [complete_request(5, &get), complete_request(3, &get)].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§5.1.2 too many concurrent streams",
            (0..101).flat_map(|n| pending_request(2 * n + 1, true)).collect(),
            Stream(REFUSED_STREAM),
        ),
        // RFC 7540 §5.3.1. RFC 9113 §5.3.2 allows priorities to be ignored, but the proxy still rejects this.
        (
            "§5.3 a stream that depends on itself",
            [pending_request(1, false), frame(PRIORITY, 0, 1, &[0, 0, 0, 1, 15])].concat(),
            Stream(PROTOCOL_ERROR),
        ),
        (
            "§5.3 HEADERS with a priority",
            frame(
                HEADERS,
                END_HEADERS | END_STREAM | PRIORITIZED,
                1,
                &[&[0x80, 0, 0, 3, 255], &get[..]].concat(),
            ),
            Status(200),
        ),
        (
            "§5.5 an unknown frame inside a header block",
            [frame(HEADERS, END_STREAM, 1, &get), frame(0xee, 0, 0, b"x")].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        // §6: each frame type in turn.
        ("§6.1 DATA on stream 0", frame(DATA, 0, 0, b"x"), Connection(PROTOCOL_ERROR)),
        (
            "§6.1 more padding than DATA",
            [pending_request(1, false), frame(DATA, PADDED, 1, &[3, 0, 0])].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.1 DATA with padding",
            [pending_request(1, false), frame(DATA, PADDED, 1, &[2, b'x', 0, 0])].concat(),
            Alive,
        ),
        (
            "§6.1 DATA that is all padding",
            [pending_request(1, false), frame(DATA, PADDED, 1, &[&[255], &[0; 255][..]].concat())].concat(),
            Alive,
        ),
        (
            "§6.1 padded DATA without a pad length",
            [pending_request(1, false), frame(DATA, PADDED, 1, &[])].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.2 HEADERS with padding",
            frame(HEADERS, END_HEADERS | END_STREAM | PADDED, 1, &[&[2], &get[..], &[0, 0]].concat()),
            Status(200),
        ),
        ("§6.2 HEADERS on stream 0", complete_request(0, &get), Connection(PROTOCOL_ERROR)),
        (
            "§6.2 more padding than HEADERS",
            frame(HEADERS, END_HEADERS | END_STREAM | PADDED, 1, &[200, 0x82]),
            Connection(PROTOCOL_ERROR),
        ),
        ("§6.3 PRIORITY on stream 0", frame(PRIORITY, 0, 0, &[0; 5]), Connection(PROTOCOL_ERROR)),
        ("§6.3 PRIORITY of four bytes", frame(PRIORITY, 0, 1, &[0; 4]), Connection(FRAME_SIZE_ERROR)),
        ("§6.4 RST_STREAM on stream 0", frame(RST_STREAM, 0, 0, one), Connection(PROTOCOL_ERROR)),
        (
            "§6.4 RST_STREAM of three bytes",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, &[0; 3])].concat(),
            Connection(FRAME_SIZE_ERROR),
        ),
        (
            "§6.4 RST_STREAM with an unknown code",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, &[0xff; 4])].concat(),
            Alive,
        ),
        (
            "§6.4 RST_STREAM of five bytes",
            [pending_request(1, false), frame(RST_STREAM, 0, 1, &[0; 5])].concat(),
            Connection(FRAME_SIZE_ERROR),
        ),
        (
            "§6.5 a SETTINGS ACK with a payload",
            frame(SETTINGS, ACK, 0, &[0; 6]),
            Connection(FRAME_SIZE_ERROR),
        ),
        ("§6.5 SETTINGS on a stream", frame(SETTINGS, 0, 1, &[]), Connection(PROTOCOL_ERROR)),
        ("§6.5 SETTINGS of five bytes", frame(SETTINGS, 0, 0, &[0; 5]), Connection(FRAME_SIZE_ERROR)),
        ("§6.5.2 ENABLE_PUSH of two", setting(2, 2), Connection(PROTOCOL_ERROR)),
        ("§6.5.2 a window above the maximum", setting(4, 0x8000_0000), Connection(FLOW_CONTROL_ERROR)),
        ("§6.5.2 a frame size below the minimum", setting(5, 16_383), Connection(PROTOCOL_ERROR)),
        ("§6.5.2 a frame size above the maximum", setting(5, 0x100_0000), Connection(PROTOCOL_ERROR)),
        ("§6.5.2 ENABLE_PUSH of one", setting(2, 1), Alive),
        ("§6.5.2 MAX_CONCURRENT_STREAMS of zero", setting(3, 0), Alive),
        ("§6.5.2 the largest window", setting(4, 0x7fff_ffff), Alive),
        ("§6.5.2 the smallest frame size", setting(5, 16_384), Alive),
        ("§6.5.2 the largest frame size", setting(5, 0xff_ffff), Alive),
        (
            "§6.5.2 HEADER_TABLE_SIZE of zero",
            [setting(1, 0), complete_request(1, &get)].concat(),
            Status(200),
        ),
        (
            "§6.5.3 a repeated setting, where the last value wins",
            [
                frame(SETTINGS, 0, 0, &[&setting(5, 0xff_ffff)[9..], &setting(5, 16_384)[9..]].concat()),
                complete_request(1, &get),
            ]
            .concat(),
            Status(200),
        ),
        ("§6.5.2 an unknown setting", setting(0xeeee, 1), Alive),
        (
            "§6.6 PUSH_PROMISE from a client",
            frame(PUSH_PROMISE, END_HEADERS, 1, &[0, 0, 0, 2, 0x82]),
            Connection(PROTOCOL_ERROR),
        ),
        ("§6.7 an unsolicited PING ACK", frame(PING, ACK, 0, b"abcdefgh"), Alive),
        ("§6.7 a PING on a stream", frame(PING, 0, 1, b"abcdefgh"), Connection(PROTOCOL_ERROR)),
        ("§6.7 a PING of seven bytes", frame(PING, 0, 0, b"abcdefg"), Connection(FRAME_SIZE_ERROR)),
        ("§6.8 GOAWAY on a stream", frame(GOAWAY, 0, 1, &[0; 8]), Connection(PROTOCOL_ERROR)),
        ("§6.8 a truncated GOAWAY", frame(GOAWAY, 0, 0, &[0; 7]), Connection(PROTOCOL_ERROR)),
        (
            "§6.8 a request sent before GOAWAY gets its response",
            [complete_request(1, &get), frame(GOAWAY, 0, 0, &[0; 8])].concat(),
            Status(200),
        ),
        (
            "§6.9 the reserved bit of WINDOW_UPDATE",
            frame(WINDOW_UPDATE, 0, 0, &0x8000_0001_u32.to_be_bytes()),
            Alive,
        ),
        (
            "§6.9 a connection window increment of zero",
            frame(WINDOW_UPDATE, 0, 0, &[0; 4]),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.9 a stream window increment of zero",
            [pending_request(1, false), frame(WINDOW_UPDATE, 0, 1, &[0; 4])].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.9 WINDOW_UPDATE of three bytes",
            frame(WINDOW_UPDATE, 0, 0, &[0; 3]),
            Connection(FRAME_SIZE_ERROR),
        ),
        (
            "§6.9.1 connection window overflow",
            frame(WINDOW_UPDATE, 0, 0, max),
            Connection(FLOW_CONTROL_ERROR),
        ),
        (
            "§6.9.1 stream window overflow",
            [pending_request(1, false), frame(WINDOW_UPDATE, 0, 1, max)].concat(),
            Stream(FLOW_CONTROL_ERROR),
        ),
        (
            "§6.9.2 window overflow caused by SETTINGS",
            [
                pending_request(1, false),
                frame(WINDOW_UPDATE, 0, 1, &0x7fff_0000_u32.to_be_bytes()),
                setting(4, 0x7fff_ffff),
            ]
            .concat(),
            Connection(FLOW_CONTROL_ERROR),
        ),
        (
            "§6.10 CONTINUATION after END_HEADERS",
            [pending_request(1, false), frame(CONTINUATION, END_HEADERS, 1, &get)].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.10 CONTINUATION on another stream",
            [frame(HEADERS, END_STREAM, 1, &get), frame(CONTINUATION, END_HEADERS, 3, &[])].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.10 CONTINUATION on stream 0",
            [frame(HEADERS, END_STREAM, 1, &get), frame(CONTINUATION, END_HEADERS, 0, &[])].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.10 PING inside a header block",
            [frame(HEADERS, END_STREAM, 1, &get), ping.clone()].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.10 HEADERS inside a header block",
            [frame(HEADERS, END_STREAM, 1, &get), complete_request(3, &get)].concat(),
            Connection(PROTOCOL_ERROR),
        ),
        (
            "§6.10 a header block in several frames",
            [
                frame(HEADERS, END_STREAM, 1, &get[..3]),
                frame(CONTINUATION, 0, 1, &get[3..9]),
                frame(CONTINUATION, END_HEADERS, 1, &get[9..]),
            ]
            .concat(),
            Status(200),
        ),
        (
            "§6.10 a header block entirely in CONTINUATION",
            [frame(HEADERS, END_STREAM, 1, &[]), frame(CONTINUATION, END_HEADERS, 1, &get)].concat(),
            Status(200),
        ),
        (
            "§6.10 DATA inside a header block",
            [pending_request(1, false), frame(HEADERS, END_STREAM, 3, &get), frame(DATA, 0, 1, b"x")]
                .concat(),
            Connection(PROTOCOL_ERROR),
        ),
        // §8: messages.
        (
            "§8.1 HEADERS in the middle of a body",
            [pending_request(1, false), frame(HEADERS, END_HEADERS, 1, &header_block(&[("x", "y")]))]
                .concat(),
            Stream(PROTOCOL_ERROR),
        ),
        // Malformed according to the RFC; the proxy drops the pseudo-header and does not forward it.
        (
            "§8.1 a pseudo-header in trailers",
            [pending_request(1, false), complete_request(1, &header_block(&[(":method", "GET")]))].concat(),
            Alive,
        ),
        (
            "§8.1.1 a body longer than content-length",
            [
                frame(HEADERS, END_HEADERS, 1, &post_header_block("/hold", &[("content-length", "1")])),
                frame(DATA, END_STREAM, 1, b"xy"),
            ]
            .concat(),
            Stream(PROTOCOL_ERROR),
        ),
        (
            "§8.1.1 a body shorter than content-length",
            [
                frame(HEADERS, END_HEADERS, 1, &post_header_block("/hold", &[("content-length", "2")])),
                frame(DATA, END_STREAM, 1, b"x"),
            ]
            .concat(),
            Stream(PROTOCOL_ERROR),
        ),
        ("§8.1.1 content-length without a body", with("content-length", "3"), Stream(PROTOCOL_ERROR)),
        ("§8.1.1 a non-numeric content-length", with("content-length", "x"), Stream(PROTOCOL_ERROR)),
        ("§8.2.1 an upper case name", with("X-A", "b"), Stream(PROTOCOL_ERROR)),
        (
            "§8.2.1 an upper case name in trailers",
            [pending_request(1, false), complete_request(1, &header_block(&[("X-A", "b")]))].concat(),
            Stream(PROTOCOL_ERROR),
        ),
        ("§8.2.1 a name with a space", with("x a", "b"), Stream(PROTOCOL_ERROR)),
        ("§8.2.1 a name with a colon in it", with("x:a", "b"), Stream(PROTOCOL_ERROR)),
        ("§8.2.1 an empty name", with("", "b"), Stream(PROTOCOL_ERROR)),
        ("§8.2.1 a value with CR and LF", with("x", "a\r\nevil: b"), Stream(PROTOCOL_ERROR)),
        ("§8.2.1 a value with NUL", with("x", "a\0b"), Stream(PROTOCOL_ERROR)),
        // Malformed according to the RFC, but valid as gRPC metadata.
        ("§8.2.1 a value that begins with a space", with("x", " a"), Status(200)),
        ("§8.2.1 a value that ends with a tab", with("x", "a\t"), Status(200)),
        ("§8.2.2 Connection", with("connection", "x"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 Keep-Alive", with("keep-alive", "1"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 Proxy-Connection", with("proxy-connection", "x"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 Transfer-Encoding", with("transfer-encoding", "chunked"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 Upgrade", with("upgrade", "websocket"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 TE other than trailers", with("te", "gzip"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 TE with more than trailers", with("te", "trailers, gzip"), Stream(PROTOCOL_ERROR)),
        ("§8.2.2 TE", with("te", "trailers"), Status(200)),
        ("§8.3 an unknown pseudo-header", with(":x", "y"), Stream(PROTOCOL_ERROR)),
        ("§8.3 a response pseudo-header", with(":status", "200"), Stream(PROTOCOL_ERROR)),
        (
            "§8.3 a pseudo-header after a regular header",
            complete_request(
                1,
                &header_block(&[
                    (":method", "GET"),
                    (":scheme", "http"),
                    ("x", "y"),
                    (":path", "/"),
                    (":authority", "a"),
                ]),
            ),
            Stream(PROTOCOL_ERROR),
        ),
        ("§8.3.1 two paths", with(":path", "/"), Stream(PROTOCOL_ERROR)),
        ("§8.3.1 two methods", with(":method", "GET"), Stream(PROTOCOL_ERROR)),
        ("§8.3.1 two schemes", with(":scheme", "http"), Stream(PROTOCOL_ERROR)),
        ("§8.3.1 two authorities", with(":authority", "a"), Stream(PROTOCOL_ERROR)),
        (
            "§8.3.1 a second path after a regular header",
            complete_request(1, &[&get[..], &header_block(&[("x", "y"), (":path", "/evil")])].concat()),
            Stream(PROTOCOL_ERROR),
        ),
        (
            "§8.3.1 no method",
            complete_request(1, &header_block(&[(":scheme", "http"), (":path", "/"), (":authority", "a")])),
            Stream(PROTOCOL_ERROR),
        ),
        (
            "§8.3.1 no scheme",
            complete_request(1, &header_block(&[(":method", "GET"), (":path", "/"), (":authority", "a")])),
            Stream(PROTOCOL_ERROR),
        ),
        (
            "§8.3.1 no path",
            complete_request(
                1,
                &header_block(&[(":method", "GET"), (":scheme", "http"), (":authority", "a")]),
            ),
            Stream(PROTOCOL_ERROR),
        ),
        // Malformed according to the RFC; the proxy treats the path as `/`.
        (
            "§8.3.1 no path, and a Host",
            complete_request(1, &header_block(&[(":method", "GET"), (":scheme", "http"), ("host", "a")])),
            Status(200),
        ),
        ("§8.3.1 an empty path", complete_request(1, &get_header_block("", &[])), Stream(PROTOCOL_ERROR)),
        ("§8.3.1 a Host that differs from the authority", with("host", "b"), Stream(PROTOCOL_ERROR)),
        ("§8.3.1 a matching Host in upper case, with the default port", with("host", "A:80"), Status(200)),
        (
            "§8.5 CONNECT with a path",
            complete_request(
                1,
                &header_block(&[
                    (":method", "CONNECT"),
                    (":scheme", "http"),
                    (":path", "/"),
                    (":authority", "a"),
                ]),
            ),
            Stream(PROTOCOL_ERROR),
        ),
        // Malformed according to the RFC; the proxy rejects it with 501 instead.
        (
            "§8.5 CONNECT without an authority",
            complete_request(1, &header_block(&[(":method", "CONNECT")])),
            Status(501),
        ),
        (
            "§8.5 CONNECT",
            complete_request(1, &header_block(&[(":method", "CONNECT"), (":authority", "a:1")])),
            Status(501),
        ),
        // §10.5: floods of frames that are cheap to send. The test sends one more PING after each case.
        ("§10.5 a hundred PINGs", ping.repeat(99), Alive),
        ("§10.5 a PING flood", ping.repeat(101), Connection(ENHANCE_YOUR_CALM)),
        ("§10.5 a SETTINGS flood", frame(SETTINGS, 0, 0, &[]).repeat(101), Connection(ENHANCE_YOUR_CALM)),
        (
            "§10.5 a RST_STREAM flood",
            (0..101)
                .flat_map(|n| {
                    [pending_request(2 * n + 1, true), frame(RST_STREAM, 0, 2 * n + 1, one)].concat()
                })
                .collect(),
            // Open streams may finish, so the GOAWAY is a graceful one.
            Connection(0),
        ),
        (
            "§10.5 a CONTINUATION flood",
            [
                frame(HEADERS, END_STREAM, 1, &get),
                frame(CONTINUATION, 0, 1, &header_block(&[("x", &"y".repeat(120))]).repeat(100)).repeat(100),
            ]
            .concat(),
            Connection(ENHANCE_YOUR_CALM),
        ),
        (
            "§10.5 a flood of empty CONTINUATION frames",
            [frame(HEADERS, END_STREAM, 1, &get), frame(CONTINUATION, 0, 1, &[]).repeat(10_000)].concat(),
            Connection(ENHANCE_YOUR_CALM),
        ),
        (
            "§10.5 a flood of empty DATA frames",
            [pending_request(1, false), frame(DATA, 0, 1, &[]).repeat(10_000)].concat(),
            Connection(ENHANCE_YOUR_CALM),
        ),
    ];
    let (origin, _) = origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    // A route for CONNECT makes no difference to any of these cases.
    app.routes = vec![crate::connect::connect_route()];
    serve(&proxy, &app).await;
    let mut checks = JoinSet::new();
    for (what, frames, want) in cases {
        checks.spawn(async move {
            let mut raw = RawH2Conn::connect(listen).await;
            raw.send(&[&frames[..], &frame(PING, 0, 0, b"the last")].concat()).await;
            let got = raw.outcome(want == Alive).await;
            (got != want).then(|| format!("{what}: got {got:?}, expected {want:?}"))
        });
    }
    let wrong: Vec<String> = checks.join_all().await.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // Each violation has closed only its own stream or connection.
    let mut raw = RawH2Conn::connect(listen).await;
    raw.send(&complete_request(1, &get)).await;
    assert_eq!(raw.outcome(false).await, Status(200));
    drop(raw);
    eventually("no connection is left", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_connection_with_an_invalid_preface_is_rejected() {
    let (origin, requests) = origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let get = complete_request(1, &get_header_block("/", &[]));
    for (what, bytes) in [
        // RFC 9113 §3.4.
        (
            "a wrong second half of the preface",
            [b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n", &frame(SETTINGS, 0, 0, &[])[..], &get].concat(),
        ),
        (
            "a wrong version",
            [b"PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n", &frame(SETTINGS, 0, 0, &[])[..], &get].concat(),
        ),
        ("no SETTINGS first", [PREFACE, &get].concat()),
        ("a SETTINGS ACK first", [PREFACE, &frame(SETTINGS, ACK, 0, &[])[..], &get].concat()),
    ] {
        let mut raw = RawH2Conn(connect(listen).await);
        raw.send(&bytes).await;
        let all = read_to_end(&mut raw.0).await.unwrap_or_default();
        // Whether the proxy replies with frames or HTTP/1.1 text, no response from the origin is included.
        assert!(!all.windows(4).any(|bytes| bytes == b"200 "), "{what}: {all:?}");
        assert_eq!(requests.load(SeqCst), 0, "{what}");
    }
}

#[tokio::test]
async fn a_drain_sends_no_goaway_before_the_first_request() {
    let origin = Origin::http("ok").await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    proxy.drain_connections(Some(std::time::Duration::ZERO));
    let mut raw = RawH2Conn::connect(listen).await;
    for _ in 0..2 {
        raw.send(&frame(PING, 0, 0, &[0; 8])).await;
        loop {
            match raw.read_frame().await.expect("a PING") {
                (PING, ACK, ..) => break,
                (kind, ..) => assert_ne!(kind, GOAWAY),
            }
        }
    }
    raw.send(&complete_request(1, &get_header_block("/", &[]))).await;
    assert_eq!(read_goaway(&mut raw).await.1, NO_ERROR);
}

#[tokio::test]
async fn a_draining_port_sends_goaway_twice_and_loses_no_stream_in_between() {
    let (permits, origin) = gated_origin().await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut raw = RawH2Conn::connect(listen).await;
    raw.send(&complete_request(1, &get_header_block("/one", &[]))).await;
    eventually("the request reaches the origin", || origin.accepted() == 1).await;
    let mut shutdown = JoinSet::new();
    shutdown.spawn(async move { proxy.shutdown(TIMEOUT).await });
    // RFC 9113 §6.8: the first GOAWAY announces the shutdown, and has the highest possible stream ID.
    let (last, code) = read_goaway(&mut raw).await;
    assert_eq!((last, code), (0x7fff_ffff, NO_ERROR));
    // Another request was already in flight.
    raw.send(&complete_request(3, &get_header_block("/two", &[]))).await;
    eventually("the second request reaches the origin", || origin.accepted() == 2).await;
    // The second GOAWAY is sent once the PING that follows the first one is acknowledged.
    let ping = loop {
        if let (PING, 0, 0, payload) = raw.read_frame().await.expect("a PING") {
            break payload;
        }
    };
    raw.send(&frame(PING, ACK, 0, &ping)).await;
    assert_eq!(read_goaway(&mut raw).await, (3, NO_ERROR));
    permits.add_permits(2);
    let mut responded = Vec::new();
    while let Some((kind, _, stream, payload)) = raw.read_frame().await {
        assert!(kind != RST_STREAM && (kind != GOAWAY || payload[4..8] == [0; 4]), "{kind} {payload:?}");
        if kind == HEADERS {
            responded.push(stream);
        }
    }
    responded.sort_unstable();
    assert_eq!(responded, [1, 3]);
    shutdown.join_next().await.unwrap().unwrap();
}

/// An origin that responds to one request for each permit that is added to the returned semaphore.
async fn gated_origin() -> (Arc<Semaphore>, Origin) {
    let gate = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&gate);
    let origin = Origin::new(move |mut stream| {
        let gate = Arc::clone(&gate);
        Box::pin(async move {
            if read_head(&mut stream).await.is_ok() {
                gate.acquire().await.unwrap().forget();
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
            hold(stream).await;
        })
    })
    .await;
    (permits, origin)
}

/// Returns the last stream ID and the error code of the next GOAWAY. Frames before it are discarded.
async fn read_goaway(raw: &mut RawH2Conn) -> (u32, u32) {
    loop {
        let (kind, _, _, payload) = raw.read_frame().await.expect("a GOAWAY");
        if kind == GOAWAY {
            let number = |at: usize| u32::from_be_bytes(payload[at..at + 4].try_into().unwrap());
            return (number(0), number(4));
        }
    }
}

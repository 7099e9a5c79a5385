//! Test helpers for raw HTTP/2 frames, used to send input that no client library would produce.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::support::*;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const PADDED: u8 = 8;
pub(crate) const PRIORITIZED: u8 = 0x20;

/// Encodes an HTTP/2 frame (RFC 9113 §4.1).
pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes headers as literals without indexing (RFC 7541 §6.2.2). They are not validated.
pub(crate) fn header_block(fields: &[(&str, &str)]) -> Vec<u8> {
    let text = |text: &str| {
        // Lengths of more than seven bits are not needed here.
        assert!(text.len() < 127, "{text}");
        [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
    };
    fields.iter().flat_map(|(name, value)| [vec![0], text(name), text(value)].concat()).collect()
}

/// The header block of a GET request for `path`, followed by the headers in `more`.
pub(crate) fn get_header_block(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let get = [(":method", "GET"), (":scheme", "http"), (":path", path), (":authority", "a")];
    header_block(&[&get, more].concat())
}

/// The header block of a POST request to `path`, followed by the headers in `more`.
pub(crate) fn post_header_block(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let post = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "a")];
    header_block(&[&post, more].concat())
}

/// How the HTTP/2 peer reacted to the raw frames that a test sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The peer ended the HTTP/2 connection: GOAWAY with this error code, or 0 if it closed without GOAWAY.
    Connection(u32),
    /// The peer reset the HTTP/2 stream: RST_STREAM with this error code.
    Stream(u32),
    Status(u16),
    /// The HTTP/2 connection under test is still open: a PING ACK arrived before any response or error.
    Alive,
    TimedOut,
}

/// An HTTP/2 connection that is read and written frame by frame.
pub(crate) struct RawH2Conn(pub(crate) TcpStream);

impl RawH2Conn {
    pub(crate) async fn connect(address: SocketAddr) -> RawH2Conn {
        let mut stream = connect(address).await;
        send(&mut stream, [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await;
        RawH2Conn(stream)
    }

    /// Sends `GET /` on a new connection whose flow-control windows never run out.
    pub(crate) async fn download(mut stream: TcpStream) -> RawH2Conn {
        let request = frame(HEADERS, END_HEADERS | END_STREAM, 1, &get_header_block("/", &[]));
        let windows =
            [frame(SETTINGS, 0, 0, &[0, 4, 64, 0, 0, 0]), frame(WINDOW_UPDATE, 0, 0, &[64, 0, 0, 0])];
        send(&mut stream, [PREFACE, &windows.concat(), &request].concat()).await;
        RawH2Conn(stream)
    }

    /// Writes raw bytes to the HTTP/2 connection. Errors are ignored, because the next read shows whether the peer has
    /// closed the connection.
    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        let _ended = self.0.write_all(bytes).await;
    }

    /// Reads the next frame: its type, flags, stream ID and payload. Returns `None` once the connection is closed.
    pub(crate) async fn read_frame(&mut self) -> Option<(u8, u8, u32, Vec<u8>)> {
        let mut header = [0; 9];
        let read =
            timeout(TIMEOUT, self.0.read_exact(&mut header)).await.expect("timed out waiting for a frame");
        read.ok()?;
        let [a, b, c, kind, flags, s, t, u, v] = header;
        let mut payload = vec![0; usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c)];
        timeout(TIMEOUT, self.0.read_exact(&mut payload))
            .await
            .expect("timed out waiting for a frame")
            .ok()?;
        Some((kind, flags, u32::from_be_bytes([s, t, u, v]), payload))
    }

    /// Waits for the HTTP/2 peer's first reaction: a GOAWAY, a connection close, an RST_STREAM or a response. If
    /// `until_ping_ack` is set, a PING ACK also ends the wait.
    pub(crate) async fn outcome(&mut self, until_ping_ack: bool) -> Outcome {
        let all = async {
            loop {
                let Some((kind, flags, _, payload)) = self.read_frame().await else {
                    return Outcome::Connection(0);
                };
                let code = |at: usize| u32::from_be_bytes(payload[at..at + 4].try_into().unwrap());
                match kind {
                    GOAWAY => return Outcome::Connection(code(4)),
                    RST_STREAM => return Outcome::Stream(code(0)),
                    HEADERS => return Outcome::Status(decode_status(&payload)),
                    PING if until_ping_ack && flags & ACK != 0 => return Outcome::Alive,
                    _ => {}
                }
            }
        };
        timeout(TIMEOUT - Duration::from_secs(2), all).await.unwrap_or(Outcome::TimedOut)
    }
}

/// Decodes the `:status` at the start of a header block, assuming an empty dynamic table (RFC 7541, appendix A).
fn decode_status(block: &[u8]) -> u16 {
    // A dynamic table size update may come first.
    let block = match block {
        [first, rest @ ..] if first & 31 == 31 && first >> 5 == 1 => {
            &rest[rest.iter().position(|byte| byte >> 7 == 0).unwrap() + 1..]
        }
        [first, rest @ ..] if first >> 5 == 1 => rest,
        block => block,
    };
    match block {
        [indexed @ 0x88..=0x8e, ..] => [200, 204, 206, 304, 400, 404, 500][usize::from(indexed - 0x88)],
        [_, 3, a, b, c, ..] => std::str::from_utf8(&[*a, *b, *c]).unwrap().parse().unwrap(),
        // Three Huffman-coded digits of five or six bits each (RFC 7541, appendix B).
        [_, length, coded @ ..] if length & 0x80 != 0 => {
            let coded = &coded[..usize::from(length & 0x7f)];
            let mut bits = coded.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
            let mut take = |n| (0..n).fold(0_u8, |all, _| all << 1 | bits.next().unwrap_or(1));
            (0..3).fold(0, |status, _| {
                let five = take(5);
                let digit = if five < 3 { five } else { (five << 1 | take(1)) - 0x19 + 3 };
                status * 10 + u16::from(digit)
            })
        }
        other => panic!("no status: {other:?}"),
    }
}

#[test]
fn a_status_is_decoded_from_each_of_its_encodings() {
    for (block, want) in [
        (&[0x88][..], 200),
        (&[0x8c], 400),
        (&[0x20, 0x8c], 400),
        (&[0x3f, 0xe1, 0x0f, 0x8c], 400),
        (&[0x48, 3, b'5', b'0', b'1'], 501),
        // `302` in the Huffman code (RFC 7541 §C.6.1).
        (&[0x48, 0x82, 0x64, 0x02], 302),
        (&[0x48, 0x82, 0x64, 0x0e, 0xff], 307),
    ] {
        assert_eq!(decode_status(block), want, "{block:x?}");
    }
}

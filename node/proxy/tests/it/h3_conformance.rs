//! Tests HTTP/3 limits, and the handling of HTTP/3 protocol violations, which are sent as raw bytes.

use std::{net::UdpSocket, time::Duration};

use flotilla_proxy::model::Protocol;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use crate::{h3::*, support::*, tls_support::*};

const DATA: u8 = 0;
const HEADERS: u8 = 1;

/// Encodes an HTTP/3 frame whose payload is shorter than 64 bytes.
fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind, u8::try_from(payload.len()).unwrap()], payload].concat()
}

/// Encodes a QPACK header block: the static table entries in `indexed`, followed by the literal headers in `more`.
pub(crate) fn qpack_block(indexed: &[u8], more: &[(&str, &str)]) -> Vec<u8> {
    let mut block = vec![0, 0];
    block.extend(indexed.iter().map(|number| 0xc0 | number));
    for (name, value) in more {
        let length = |text: &str| u8::try_from(text.len()).unwrap();
        // A name length of seven or more continues in a second byte.
        match length(name) {
            short @ 0..7 => block.push(0x20 | short),
            long => block.extend([0x27, long - 7]),
        }
        block.extend(name.bytes().chain([length(value)]).chain(value.bytes()));
    }
    block
}

/// QPACK static table indexes of the `:method`, `:scheme` and `:path` pseudo-headers of minimal test requests.
const GET: [u8; 3] = [17, 23, 1];
const POST: [u8; 3] = [20, 23, 1];
const HOST: (&str, &str) = (":authority", "web.test");

fn get() -> Vec<u8> {
    frame(HEADERS, &qpack_block(&GET, &[HOST]))
}

/// Sends raw bytes on a new HTTP/3 request stream, and returns the response status or the error code of the stream
/// reset.
async fn send_raw_request(connection: &Connection, bytes: &[u8]) -> Result<u16, u64> {
    let (mut send, recv) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.finish().unwrap();
    recv_status(recv).await
}

async fn recv_status(mut recv: RecvStream) -> Result<u16, u64> {
    let mut response = vec![0; 16];
    match timeout(TIMEOUT, recv.read_exact(&mut response)).await.expect("timed out waiting for a response") {
        Err(quinn::ReadExactError::ReadError(ReadError::Reset(code))) => Err(code.into_inner()),
        other => {
            other.unwrap();
            // `:status` follows the frame header and the header block prefix, either indexed or as a literal.
            let start = response.iter().skip(1).position(|byte| *byte == 0).unwrap() + 3;
            Ok(match response[start] {
                0x5f => std::str::from_utf8(&response[start + 3..start + 6]).unwrap().parse().unwrap(),
                known => match known & 0x3f {
                    25 => 200,
                    other => panic!("unexpected static table index {other} for the status"),
                },
            })
        }
    }
}

async fn close_code(connection: &Connection) -> u64 {
    match timeout(TIMEOUT, connection.closed()).await.expect("timed out waiting for the close") {
        ConnectionError::ApplicationClosed(close) => close.error_code.into_inner(),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_malformed_request_fails_only_its_own_stream() {
    let origin = Origin::http("x").await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    let unknown = frame(0x21, b"whatever");
    for (request, want) in [
        (get(), Ok(200)),
        // Unknown frames are skipped.
        ([&unknown[..], &get(), &unknown].concat(), Ok(200)),
        (frame(HEADERS, &qpack_block(&GET, &[HOST, ("X", "1")])), Err(0x10e)),
        (frame(HEADERS, &qpack_block(&GET, &[HOST, ("te", "gzip")])), Err(0x10e)),
        (frame(HEADERS, &qpack_block(&GET[1..], &[HOST])), Err(0x10e)),
        (frame(HEADERS, &qpack_block(&GET, &[HOST, HOST])), Err(0x10e)),
        (Vec::new(), Err(0x10e)),
        // A body that is longer than its content-length, and one that is shorter.
        (
            [frame(HEADERS, &qpack_block(&POST, &[HOST, ("content-length", "2")])), frame(DATA, b"abc")]
                .concat(),
            Err(0x10e),
        ),
        (
            [frame(HEADERS, &qpack_block(&POST, &[HOST, ("content-length", "4")])), frame(DATA, b"abc")]
                .concat(),
            Err(0x10e),
        ),
        // Plain CONNECT, and extended CONNECT for WebTransport.
        (frame(HEADERS, &qpack_block(&[15], &[("host", "a"), (":authority", "a:1")])), Err(0x10e)),
        (frame(HEADERS, &qpack_block(&[15], &[(":authority", "a:1")])), Ok(501)),
        (frame(HEADERS, &qpack_block(&[15, 23, 1], &[HOST, (":protocol", "webtransport")])), Ok(501)),
    ] {
        assert_eq!(send_raw_request(&connection, &request).await, want, "{request:x?}");
    }
    let long = "y".repeat(120);
    let many: Vec<(String, &str)> = (0..600).map(|n| (format!("x-{n}"), &long[..])).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|(name, value)| (&name[..], *value)).collect();
    let block = qpack_block(&GET, &[&[HOST], &many[..]].concat());
    let length = u32::try_from(block.len()).unwrap() | 0x8000_0000;
    let request = [&[HEADERS], &length.to_be_bytes()[..], &block].concat();
    let (mut send, recv) = connection.open_bi().await.unwrap();
    // The request is rejected before it has been read completely.
    let _stopped = send.write_all(&request).await;
    assert_eq!(recv_status(recv).await, Ok(431));
    assert_eq!(send_raw_request(&connection, &get()).await, Ok(200));
}

#[tokio::test]
async fn a_connection_error_closes_the_connection() {
    let origin = Origin::http("x").await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (control, settings) = (0, [4, 0]);
    for (streams, request, want) in [
        (vec![], frame(DATA, b"abc"), 0x105),
        (vec![], frame(4, &[]), 0x105),
        (vec![], [get(), frame(2, &[])].concat(), 0x105),
        // A header block that refers to the dynamic table, and a truncated frame.
        (vec![], frame(HEADERS, &[0, 0, 0x80]), 0x200),
        (vec![], vec![HEADERS, 40, 0], 0x106),
        (vec![vec![control, 7, 1, 0]], vec![], 0x10a),
        (vec![vec![control, 4, 2, 4, 1]], vec![], 0x109),
        (vec![[&[control], &settings[..], &settings].concat()], vec![], 0x105),
        (vec![[&[control], &settings[..]].concat(), vec![control]], vec![], 0x103),
        (vec![vec![1]], vec![], 0x103),
        // The client sets a QPACK dynamic table capacity above the limit of zero.
        (vec![vec![2, 0x3f, 1]], vec![], 0x201),
    ] {
        let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
        let mut open: Vec<SendStream> = Vec::new();
        for stream in &streams {
            let mut send = connection.open_uni().await.unwrap();
            send.write_all(stream).await.unwrap();
            open.push(send);
        }
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        let _closed = send.write_all(&request).await;
        let _closed = send.finish();
        assert_eq!(close_code(&connection).await, want, "{streams:x?} {request:x?}");
    }
    let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    // A stream of an unknown type is stopped without a connection error, but the control stream must stay open.
    let mut unknown = connection.open_uni().await.unwrap();
    unknown.write_all(&[0x21, 1, 2, 3]).await.unwrap();
    assert_eq!(timeout(TIMEOUT, unknown.stopped()).await.unwrap().unwrap(), Some(VarInt::from_u32(0x103)));
    let mut send = connection.open_uni().await.unwrap();
    send.write_all(&[control, 4, 0]).await.unwrap();
    assert_eq!(send_raw_request(&connection, &get()).await, Ok(200));
    send.finish().unwrap();
    assert_eq!(close_code(&connection).await, 0x104);
}

#[tokio::test]
async fn a_cancelled_request_is_cancelled_at_the_origin_and_a_flood_closes_the_connection() {
    let (closed_tx, mut closed_rx) = tokio::sync::mpsc::channel(300);
    let origin = Origin::new(move |mut stream| {
        let closed_tx = closed_tx.clone();
        Box::pin(async move {
            if read_head(&mut stream).await.is_ok() {
                hold(stream).await;
                closed_tx.send(()).await.unwrap();
            }
        })
    })
    .await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    let cancel = async || {
        let Ok((mut send, mut recv)) = connection.open_bi().await else { return };
        let _closed = send.write_all(&get()).await;
        let _closed = (send.finish(), recv.stop(VarInt::from_u32(0x10c)));
    };
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&get()).await.unwrap();
    send.finish().unwrap();
    eventually("the origin has the request", || origin.accepted() == 1).await;
    recv.stop(VarInt::from_u32(0x10c)).unwrap();
    timeout(TIMEOUT, closed_rx.recv())
        .await
        .expect("timed out waiting for the upstream connection to close")
        .unwrap();
    for _ in 0..250 {
        cancel().await;
    }
    assert_eq!(close_code(&connection).await, 0x107);
}

#[tokio::test]
async fn stop_sending_ends_a_paused_upload_at_the_target() {
    for response in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\na"] {
        let (target, proxy) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let (mut app, listen) = app(Protocol::Http, &[target.local_addr().unwrap()]);
        app.timeouts.request_body = HOUR;
        serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
        let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
        let (mut upload, mut recv) = connection.open_bi().await.unwrap();
        upload
            .write_all(&[frame(HEADERS, &qpack_block(&POST, &[HOST])), frame(DATA, b"a")].concat())
            .await
            .unwrap();
        let (mut upstream, _) = timeout(TIMEOUT, target.accept()).await.unwrap().unwrap();
        read_head(&mut upstream).await.unwrap();
        if !response.is_empty() {
            send(&mut upstream, response).await;
            timeout(TIMEOUT, recv.read_exact(&mut [0])).await.unwrap().unwrap();
        }
        recv.stop(VarInt::from_u32(0x10c)).unwrap();
        timeout(TIMEOUT, hold(upstream)).await.expect(response);
    }
}

#[tokio::test]
async fn a_slow_request_head_gets_408_and_garbage_datagrams_are_ignored() {
    let origin = Origin::http("x").await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.timeouts.request_header = Duration::from_millis(300);
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    let (mut send, recv) = connection.open_bi().await.unwrap();
    send.write_all(&get()[..5]).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in [0, 1, 5, 30, 1200] {
        for first in [0, 0x40, 0xc0, 0xff] {
            socket.send_to(&vec![first; length], listen).unwrap();
        }
    }
    assert_eq!(recv_status(recv).await, Ok(408));
    assert_eq!(send_raw_request(&connection, &get()).await, Ok(200));
}

#[tokio::test]
async fn the_per_source_connection_limit_applies_to_quic() {
    let origin = Origin::http("x").await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy_with(|config| config.max_connections_per_source = 2);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    let one = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    let _two = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    let refused = connect_quic(ca.client(), listen, "web.test").await.unwrap_err();
    assert!(matches!(refused, ConnectionError::ConnectionClosed(_)), "{refused}");
    drop(one);
    eventually("a connection permit is released", || proxy.connections() < 2).await;
    connect_quic(ca.client(), listen, "web.test").await.unwrap();
}

#[tokio::test]
async fn a_client_may_cancel_any_number_of_responses_that_have_begun() {
    let origin = crate::h2_normal_use::endless_downloads().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (_endpoint, connection) = connect_quic(ca.client(), listen, "web.test").await.unwrap();
    for _ in 0..250 {
        // The response is cancelled when its stream is dropped.
        assert_eq!(send_raw_request(&connection, &get()).await, Ok(200));
    }
}

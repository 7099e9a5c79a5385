//! Tests bulk transfers through TCP sessions: splicing through a kernel pipe must not lose, mix up or delay data.

use std::time::Duration;

use flotilla_proxy::model::Protocol::Tcp;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::timeout,
};

use crate::{
    network::{Network, WAN},
    support::*,
};

/// Returns pseudo-random bytes without repetition, so that a lost, duplicated or displaced byte is detected.
pub(crate) fn random_bytes(bytes: usize, seed: u64) -> Vec<u8> {
    let mut x = seed;
    let mut next = || {
        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (x >> 33).to_le_bytes()
    };
    let mut stream: Vec<u8> =
        std::iter::repeat_with(&mut next).flat_map(|bytes| bytes[..4].to_vec()).take(bytes).collect();
    stream.shrink_to_fit();
    stream
}

async fn write_all(mut to: OwnedWriteHalf, bytes: Vec<u8>) {
    to.write_all(&bytes).await.unwrap();
    to.shutdown().await.unwrap();
}

async fn read_all(mut from: OwnedReadHalf) -> Vec<u8> {
    let mut bytes = Vec::new();
    timeout(TIMEOUT * 3, from.read_to_end(&mut bytes)).await.expect("EOF in time").unwrap();
    bytes
}

pub(crate) fn assert_same(got: &[u8], want: &[u8], what: &str) {
    assert_eq!(got.len(), want.len(), "{what}");
    let at = got.iter().zip(want).position(|(got, want)| got != want);
    assert_eq!(at, None, "{what}");
}

/// Starts a test origin that sends `bytes` and reads from the connection at the same time. The returned channel yields
/// the data that it has read.
async fn duplex_origin(bytes: Vec<u8>) -> (Origin, tokio::sync::mpsc::Receiver<Vec<u8>>) {
    let (tx, rx) = tokio::sync::mpsc::channel(64);
    let origin = Origin::new(move |stream| {
        let (tx, bytes) = (tx.clone(), bytes.clone());
        Box::pin(async move {
            let (read, write) = stream.into_split();
            let ((), received) = tokio::join!(write_all(write, bytes), read_all(read));
            tx.send(received).await.unwrap();
        })
    })
    .await;
    (origin, rx)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_data_arrives_intact_in_both_directions_at_once() {
    check_both_directions(Network::Loopback, 24 << 20).await;
    check_both_directions(WAN, 3 << 20).await;
}

async fn check_both_directions(network: Network, bytes: usize) {
    let (up, down) = (random_bytes(bytes, 1), random_bytes(bytes + 13, 2));
    let (origin, mut rx) = duplex_origin(down.clone()).await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let link = network.tcp(listen);
    let (read, write) = connect(link.address).await.into_split();
    let ((), received) = tokio::join!(write_all(write, up.clone()), read_all(read));
    assert_same(&received, &down, "down");
    assert_same(&rx.recv().await.unwrap(), &up, "up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sizes_around_the_switch_between_copy_and_pipe_arrive_whole() {
    let origin = Origin::echo().await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let (buffer, pipe) = (32 * 1024, 256 * 1024);
    let mut client = connect(listen).await;
    for around in [buffer / 2, buffer, 2 * buffer, buffer + pipe, 3 * pipe] {
        for size in [around - 1, around, around + 1] {
            let bytes = random_bytes(size, size as u64);
            // All sizes use one connection, so that each starts in the mode (copy or splice) that the previous one left.
            let (mut read, mut write) = client.split();
            let mut echo = vec![0; size];
            let (sent, received) =
                tokio::join!(write.write_all(&bytes), timeout(TIMEOUT, read.read_exact(&mut echo)),);
            sent.unwrap();
            received.expect("an echo in time").unwrap();
            assert_same(&echo, &bytes, &format!("{size} on an old connection"));
            let (read, write) = connect(listen).await.into_split();
            let ((), echo) = tokio::join!(write_all(write, bytes.clone()), read_all(read));
            assert_same(&echo, &bytes, &format!("{size} on a new connection"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_messages_between_bulk_transfers_are_echoed_promptly_and_in_order() {
    let origin = Origin::echo().await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    for round in 0..8 {
        for size in [64, 700 * 1024, 1] {
            let bytes = random_bytes(size, round);
            let (mut read, mut write) = client.split();
            let mut echo = vec![0; size];
            let (sent, received) =
                tokio::join!(write.write_all(&bytes), timeout(TIMEOUT, read.read_exact(&mut echo)));
            sent.unwrap();
            received.expect("an echo in time").unwrap();
            assert_same(&echo, &bytes, &format!("{size} in round {round}"));
        }
    }
}

/// Writes to a proxied TCP connection until it blocks because the client's receive window, the proxy's splice pipe and
/// the socket buffers are full. Returns the number of bytes sent.
async fn write_until_blocked(stream: &TcpStream, bytes: &[u8]) -> usize {
    let mut sent = 0;
    while sent < bytes.len() {
        match timeout(Duration::from_millis(300), stream.writable()).await {
            Err(_) => break,
            Ok(ready) => ready.unwrap(),
        }
        match stream.try_write(&bytes[sent..]) {
            Ok(n) => sent += n,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => break,
        }
    }
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eof_does_not_overtake_data_that_is_still_in_the_pipe() {
    let bytes = random_bytes(64 << 20, 3);
    let (tx, mut rx) = tokio::sync::mpsc::channel(1);
    let sent_bytes = bytes.clone();
    let origin = Origin::new(move |mut stream| {
        let (tx, bytes) = (tx.clone(), sent_bytes.clone());
        Box::pin(async move {
            let sent = write_until_blocked(&stream, &bytes).await;
            stream.shutdown().await.unwrap();
            tx.send(sent).await.unwrap();
            // The other direction is still open.
            assert_eq!(receive(&mut stream, 4).await, b"more");
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    let sent = rx.recv().await.unwrap();
    assert!(sent < bytes.len(), "all buffers must be full for this test");
    let mut received = Vec::new();
    timeout(TIMEOUT * 3, client.read_to_end(&mut received)).await.expect("EOF in time").unwrap();
    assert_same(&received, &bytes[..sent], "all that was sent before the end");
    send(&mut client, "more").await;
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_with_bytes_in_the_pipe_ends_the_session_and_leaks_nothing_to_the_next() {
    let secret = vec![b'S'; 64 << 20];
    let sent_bytes = secret.clone();
    let (tx, mut rx) = tokio::sync::mpsc::channel(1);
    let resets = Origin::new(move |stream| {
        let (tx, bytes) = (tx.clone(), sent_bytes.clone());
        Box::pin(async move {
            write_until_blocked(&stream, &bytes).await;
            reset(stream);
            tx.send(()).await.unwrap();
        })
    })
    .await;
    let proxy = proxy_with(|config| config.workers = 1);
    let (app, listen) = app(Tcp, &[resets.address]);
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    rx.recv().await.unwrap();
    assert_reset(&mut client).await;
    eventually("the session is closed", || proxy.connections() == 0).await;

    let down = random_bytes(4 << 20, 4);
    let (origin, _rx) = duplex_origin(down.clone()).await;
    let (mut next, listen) = crate::support::app(Tcp, &[origin.address]);
    next.app = "next".into();
    serve(&proxy, &next).await;
    let (read, write) = connect(listen).await.into_split();
    let ((), received) = tokio::join!(write_all(write, Vec::new()), read_all(read));
    assert_same(&received, &down, "a session on the same worker after that");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn urgent_data_in_the_middle_of_bulk_does_not_stop_the_stream() {
    let (before, after) = (random_bytes(4 << 20, 5), random_bytes(4 << 20, 6));
    let sent = (before.clone(), after.clone());
    let origin = Origin::new(move |mut stream| {
        let (before, after) = sent.clone();
        Box::pin(async move {
            send(&mut stream, &before).await;
            SockRef::from(&stream).send_out_of_band(b"!").unwrap();
            send(&mut stream, &after).await;
            stream.shutdown().await.unwrap();
            hold(stream).await;
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let client = connect(listen).await;
    let (read, _write) = client.into_split();
    let received = read_all(read).await;
    // The urgent byte itself is out of band and is not forwarded.
    assert_same(&received, &[before, after].concat(), "everything around the urgent byte");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_bulk_transfer_is_reset_after_the_idle_timeout() {
    // Filling this can block the runtime's I/O driver for longer than the timeout.
    let bytes = bytes::Bytes::from(vec![7; 64 << 20]);
    let origin = Origin::new(move |stream| {
        let bytes = bytes.clone();
        Box::pin(async move {
            write_until_blocked(&stream, &bytes).await;
            hold(stream).await;
        })
    })
    .await;
    let proxy = proxy();
    let (mut app, listen) = app(Tcp, &[origin.address]);
    app.timeouts.tcp_idle = Duration::from_millis(500);
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    eventually("the session starts", || proxy.connections() == 1).await;
    eventually("the session ends", || proxy.connections() == 0).await;
    assert_reset(&mut client).await;
}

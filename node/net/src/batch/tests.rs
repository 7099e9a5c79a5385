use std::{
    future::poll_fn,
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream as BlockingStream,
    time::Duration,
};

use futures_util::future::join_all;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::{TcpListener, TcpStream},
    task::{LocalSet, yield_now},
    time::timeout,
};

use super::{BUFFER_BYTES, BatchedSocket, OPERATIONS_MAX};
use crate::{close::reset_on_close, raw_io::clear_readiness};

/// Runs `case` on several connections at once, so that their operations share io_uring submissions. Its arguments are
/// the socket under test, the peer's socket, and the number of the connection.
async fn check(connections: usize, case: impl AsyncFn(BatchedSocket, TcpStream, usize)) {
    let Ok(submitter) = super::enable() else { return flotilla_panics::skip("io_uring is not available") };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cases = Vec::new();
    for number in 0..connections {
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        SockRef::from(&stream).set_send_buffer_size(16 * 1024).unwrap();
        // tokio assumes that an accepted socket is readable, so its first read would not be batched.
        clear_readiness(&stream, Interest::READABLE);
        cases.push(case(stream.into(), peer, number));
    }
    let all = async {
        crate::runtime::task::spawn_detached(submitter);
        timeout(Duration::from_secs(60), join_all(cases)).await.expect("a wake-up was lost");
    };
    LocalSet::new().run_until(all).await;
}

fn pattern(seed: usize, length: usize) -> Vec<u8> {
    (0..length).map(|index| (seed + index * 7 + index / 251).to_le_bytes()[0]).collect()
}

fn blocking(stream: TcpStream) -> BlockingStream {
    let stream = stream.into_std().unwrap();
    stream.set_nonblocking(false).unwrap();
    stream
}

/// Makes small writes until one of them stays queued because the peer does not read. Returns all bytes written.
async fn fill(socket: &BatchedSocket) -> Vec<u8> {
    let mut written = Vec::new();
    loop {
        let bytes = pattern(written.len(), 3001);
        match socket.try_write(&bytes) {
            Ok(n) => written.extend_from_slice(&bytes[..n]),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::WouldBlock);
                if socket.unsent_bytes() > 0 {
                    return written;
                }
            }
        }
        yield_now().await;
    }
}

#[tokio::test]
async fn each_connection_keeps_its_own_bytes_in_order() {
    check(OPERATIONS_MAX + 20, async |mut socket, mut peer, number| {
        for length in [1, 100, BUFFER_BYTES - 1, 2, BUFFER_BYTES, 3, BUFFER_BYTES + 1, 4, 3 * BUFFER_BYTES] {
            let (sent, mut echoed) = (pattern(number, length), vec![0; length]);
            let echo = async {
                let mut received = vec![0; length];
                for part in received.chunks_mut(1000) {
                    socket.read_exact(part).await.unwrap();
                }
                // A queued write precedes one that may be too large to be queued.
                socket.write_all(&received[..1]).await.unwrap();
                socket.write_all(&received[1..]).await.unwrap();
            };
            let round_trip = async {
                peer.write_all(&sent).await.unwrap();
                peer.read_exact(&mut echoed).await.unwrap();
            };
            tokio::join!(echo, round_trip);
            assert!(echoed == sent, "connection {number}, {length} bytes");
        }
    })
    .await;
}

#[tokio::test]
async fn a_queued_write_reaches_a_slow_peer_without_further_calls() {
    check(3, async |socket, mut peer, _| {
        let written = fill(&socket).await;
        let mut received = vec![0; written.len()];
        peer.read_exact(&mut received).await.unwrap();
        assert!(received == written);
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_waits_for_queued_writes() {
    check(3, async |mut socket, mut peer, _| {
        let (written, mut received) = (fill(&socket).await, Vec::new());
        tokio::try_join!(socket.shutdown(), peer.read_to_end(&mut received)).unwrap();
        assert!(received == written);
    })
    .await;
}

#[tokio::test]
async fn closing_never_looks_like_eof_if_bytes_are_lost() {
    check(3, async |socket, mut peer, _| {
        let (written, mut received) = (fill(&socket).await, Vec::new());
        drop(socket);
        match peer.read_to_end(&mut received).await {
            Ok(_) => assert!(received == written),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    })
    .await;
}

#[tokio::test]
async fn closing_sends_queued_writes_at_once() {
    check(3, async |socket, peer, _| {
        socket.try_write(b"last").unwrap();
        assert_eq!(socket.unsent_bytes(), 4);
        drop(socket);
        let mut received = String::new();
        blocking(peer).read_to_string(&mut received).unwrap();
        assert_eq!(received, "last");
    })
    .await;
}

#[tokio::test]
async fn a_reset_that_a_batched_operation_finds_is_reported_after_the_data() {
    check(4, async |mut socket, peer, number| {
        let mut peer = blocking(peer);
        peer.write_all(b"partial").unwrap();
        reset_on_close(&peer);
        drop(peer);
        while number % 2 == 0 && !socket.has_failed() {
            socket.try_write(b"request").unwrap();
            yield_now().await;
        }
        let mut received = Vec::new();
        assert_eq!(socket.read_to_end(&mut received).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(received, b"partial");
    })
    .await;
}

#[tokio::test]
async fn bytes_that_were_read_ahead_cannot_be_bypassed() {
    check(3, async |mut socket, mut peer, _| {
        tokio::try_join!(poll_fn(|cx| socket.poll_read_ready(cx)), peer.write_all(b"ab")).unwrap();
        while socket.splice_source().is_ok() {
            yield_now().await;
        }
        for expected in *b"ab" {
            assert!(socket.splice_source().is_err() && !socket.prepare_to_deregister());
            assert_eq!(socket.read_u8().await.unwrap(), expected);
        }
        socket.try_write(b"c").unwrap();
        socket.into_std().unwrap().write_all(b"d").unwrap();
        assert_eq!(peer.read_u16().await.unwrap().to_be_bytes(), *b"cd");
    })
    .await;
}

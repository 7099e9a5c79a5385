//! Tests that drive a single TCP session directly, so that its worker's pool of `splice(2)` pipes can be inspected.

use std::{iter, sync::Arc};

use flotilla_net::runtime::clock::TICK;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    time::Instant,
};

use super::*;
use crate::{
    limit::admission::Admission,
    upstream::balance::Strategies,
    worker::{HandshakeLimits, Worker, WorkerShared, overload::Overload},
};

const BULK_BYTES: usize = 6 << 20;

fn worker() -> Worker {
    let shared = WorkerShared {
        strategies: Strategies::default(),
        layers: crate::generation::layers::Layers::default(),
        filters: crate::generation::filters::Filters::new(
            crate::limit::memory::MemoryBudget::unlimited().into(),
        ),
        overload: Overload::new(Some(0)),
        admission: Arc::new(Admission::new(0, 0, 0)),
        handshake_limits: HandshakeLimits::from(&flotilla_rules::model::ProxyConfig::default()),
        lenders: Default::default(),
        shutdown_idle_millis: 0.into(),
        heartbeats: vec![0.into()],
        handoffs: Vec::new(),
        listener_restarts: 0.into(),
        config_version: 0.into(),
        request_counts: Arc::default(),
        acme_challenges: Default::default(),
        quic: Default::default(),
        reset_secret: Default::default(),
        bans: Arc::new(crate::bans::Bans::new(Arc::new(Admission::new(0, 0, 0)))),
        suspensions: Default::default(),
        log: Arc::new(crate::access_log::AccessLog::new(1).0),
        release_memory: || (),
    };
    Worker::new(0, Arc::new(shared))
}

/// Returns both ends of a new TCP connection: the peer's end, then the proxy's end.
async fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (far, near) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (far.unwrap(), near.unwrap().0)
}

/// Sends bulk data through a TCP session from the client to the upstream, and returns the received and sent byte counts
/// from the app's metrics.
async fn send_bulk(worker: &Worker) -> (u64, u64) {
    let (mut client, client_near) = pair().await;
    let (mut upstream, upstream_near) = pair().await;
    let sent: Vec<u8> = (0..BULK_BYTES).map(|i| (i / 7 + i / 4096).to_le_bytes()[0]).collect();
    let metrics = worker.apps.metrics(worker, &"app".into());
    let streams = Streams { client: client_near.into(), upstream: upstream_near.into() };
    let timer = worker.clock.timer();
    let before = (metrics.received_client.pending(), metrics.sent_upstream.pending());
    let mut received = Vec::new();
    let (result, (), ()) = tokio::join!(
        copy_streams(worker, &timer, &streams, Duration::ZERO, &metrics, [Bytes::new(), Bytes::new()]),
        async {
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
        },
        async {
            upstream.read_to_end(&mut received).await.unwrap();
            upstream.shutdown().await.unwrap();
        },
    );
    assert_eq!(result.reason, CloseReason::Done);
    assert!(received == sent, "data differs: received {} of {} bytes", received.len(), sent.len());
    (metrics.received_client.pending() - before.0, metrics.sent_upstream.pending() - before.1)
}

#[tokio::test]
async fn bulk_data_is_spliced_through_a_pooled_pipe_and_every_byte_is_counted() {
    let worker = worker();
    for _ in 0..2 {
        assert_eq!(send_bulk(&worker).await, (BULK_BYTES as u64, BULK_BYTES as u64));
        assert_eq!(worker.pipes.total_and_free(), (1, 1));
    }
}

#[tokio::test]
async fn bulk_data_is_copied_while_all_pipes_are_in_use() {
    let worker = worker();
    let in_use: Vec<Pipe> = iter::from_fn(|| worker.pipes.take()).collect();
    assert!(!in_use.is_empty());
    assert_eq!(send_bulk(&worker).await, (BULK_BYTES as u64, BULK_BYTES as u64));
    assert_eq!(worker.pipes.total_and_free(), (in_use.len(), 0));
}

#[tokio::test]
async fn upstream_socket_options_are_deferred_until_they_are_needed() {
    let worker = worker();
    let (mut client, client_near) = pair().await;
    let (mut upstream, upstream_near) = pair().await;
    let streams = Streams { client: client_near.into(), upstream: upstream_near.into() };
    let options = || {
        let socket = SockRef::from(streams.upstream.tcp());
        (socket.tcp_nodelay().unwrap(), socket.keepalive().unwrap())
    };
    let metrics = worker.apps.metrics(&worker, &"app".into());
    let timer = worker.clock.timer();
    let deferred =
        DeferredOptions { keepalive: Some(TcpKeepalive::new().with_time(Duration::from_secs(10))) };
    let (idle, prefixes) = (Duration::from_secs(60), [Bytes::new(), Bytes::new()]);
    let session = copy_bidirectional(&worker, &timer, &streams, idle, &metrics, prefixes, Some(deferred));
    let script = async {
        for (message, want) in [(b"one", (false, false)), (b"two", (true, false))] {
            client.write_all(message).await.unwrap();
            let mut got = [0; 3];
            upstream.read_exact(&mut got).await.unwrap();
            assert_eq!((&got, options()), (message, want));
        }
        let start = Instant::now();
        worker.clock.tick(start + KEEPALIVE_DELAY + TICK);
        while !options().1 {
            tokio::task::yield_now().await;
        }
        // The session must end only now, by the idle timeout.
        worker.clock.tick(start + idle + TICK);
    };
    let both = async { tokio::join!(session, script).0 };
    let result = tokio::time::timeout(Duration::from_secs(20), both).await.expect("timed out");
    assert_eq!(result.reason, CloseReason::Idle);
}

#[tokio::test]
async fn deferred_options_turn_nagle_off_also_without_keepalive() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    DeferredOptions { keepalive: None }.apply(&upstream);
    assert!(upstream.nodelay().unwrap());
}
